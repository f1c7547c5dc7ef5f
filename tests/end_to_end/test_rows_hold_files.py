"""Real nodes ask a real PostgreSQL before they delete in a place (I19)."""

import asyncio
import os
import subprocess
from contextlib import ExitStack

import asyncpg
import pytest

import garbagetruck
from garbagetruck.client import CleanupSettings
from tests.cluster_fixtures.command_line import GARBAGETRUCK
from tests.cluster_fixtures.local import LocalCluster, lay_out_one_node
from tests.cluster_fixtures.ports import free_base_port
from tests.end_to_end.places.stores import bucket_store
from tests.support import node_process
from tests.support.aws import use_test_account
from tests.support.references import PHOTOS, application_database, create_database, postgres_server
from tests.support.waiting import eventually

INSERT = "INSERT INTO photos (key, state) VALUES ($1, $2)"


@pytest.fixture(scope="module")
def server():
    with postgres_server() as server:
        yield server


@pytest.fixture
def photos(tmp_path):
    return tmp_path / "cluster/files/photos"


@pytest.fixture
async def database(server, photos):
    declaration = PHOTOS | {"place": f"{photos}/", "prefix": "photos/", "undo_window": "1s"}
    async with application_database(server, {"photos": declaration}) as database:
        yield database


@pytest.fixture
def handlers(tmp_path, database):
    (tmp_path / "handlers.toml").write_text(database.handler_toml(tmp_path))
    return tmp_path / "handlers.toml"


async def lease_file(truck, file):
    file.parent.mkdir(exist_ok=True)
    file.touch()
    return await truck.acquire(file.name, holder="app", ttl=300.0, cleanup=f"file:path={file}")


def has_logged(cluster, node_id, event):
    return any(each["event"] == event for each in cluster.log_of(node_id))


async def test_i19_file_lives_as_long_as_its_row(tmp_path, database, handlers, photos):
    application = database.application
    with LocalCluster(tmp_path / "cluster", nodes=1, handlers=handlers) as cluster:
        async with garbagetruck.connect(cluster.endpoints, timeout=30.0) as truck:
            await truck.namespaces.set("default", cleanup=CleanupSettings(grace_ms_min=0))
            await eventually(lambda: has_logged(cluster, "n1", "place_recorded"))
            for state in ("saved", "pending"):
                lease = await lease_file(truck, photos / state)
                await application.execute(INSERT, f"photos/{state}", state)
                await truck.release(lease)
            await eventually(lambda: not (photos / "pending").exists())
            await eventually(lambda: has_logged(cluster, "n1", "cleanup_referenced"))
            assert [*await application.fetchrow("SELECT array_agg(key) FROM photos")] == [["photos/saved"]]
            assert (photos / "saved").exists()

            await application.execute("DELETE FROM photos")
            await eventually(lambda: not (photos / "saved").exists())
            with pytest.raises(asyncpg.ForeignKeyViolationError):
                await application.execute(INSERT, "photos/saved", "saved")

            handlers.write_text(handlers.read_text().replace("/cluster/files/", "/elsewhere/"))
            await cluster.until_status("n1", lambda status: "is in no root" in "".join(status.warnings))
            assert has_logged(cluster, "n1", "handlers_not_taken")


async def test_config_check_fails_while_no_row_names_a_file(tmp_path, database, handlers, photos):
    config = lay_out_one_node(tmp_path / "cluster", handlers).config
    await database.application.execute("INSERT INTO photos (key) SELECT 'photos/' || generate_series(1, 20)")
    code, said = await asyncio.to_thread(node_process.check, config, dict(os.environ))
    assert code
    assert "none of 20 rows names a file that exists" in " ".join(said.split())
    photos.mkdir()
    (photos / "7").touch()
    code, said = await asyncio.to_thread(node_process.check, config, dict(os.environ))
    assert not code, said


@pytest.mark.long
def test_up_refuses_a_place_outside_its_roots(tmp_path, handlers):
    command = [*GARBAGETRUCK, "up", "--data-dir", tmp_path / "other", "--handlers", handlers]
    command += ["--nodes", "1", "--base-port", str(free_base_port(1))]
    ran = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert ran.returncode
    assert "is in no root" in " ".join(ran.stderr.split())


@pytest.mark.long
def test_config_check_samples_a_bucket(tmp_path, server, monkeypatch):
    use_test_account(monkeypatch, tmp_path)
    database = asyncio.run(create_database(server))
    database.run("INSERT INTO photos (key) SELECT 'photos/ü ' || generate_series(1, 20)")
    with ExitStack() as stack:
        store = bucket_store(stack, tmp_path)
        (handlers := tmp_path / "handlers.toml").write_text(store.handlers + database.handler_toml(tmp_path))
        config = lay_out_one_node(tmp_path / "cluster", handlers).config
        _, said = node_process.check(config, dict(os.environ))
        assert "none of 20 rows names a file that exists" in " ".join(said.split())
        store.write("photos/ü 7")
        code, said = node_process.check(config, dict(os.environ))
        assert not code, said
