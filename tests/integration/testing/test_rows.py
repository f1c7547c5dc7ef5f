"""An application's test sees the file of a deleted row go, without waiting."""

import asyncio
from contextlib import nullcontext

import psycopg
import pytest

import garbagetruck
from garbagetruck.testing import ClusterError
from tests.support.references import APPLICATION, OWNER, PHOTOS, create_database, postgres_server

IN_FOLDER = PHOTOS | {"place": "/any/photos/", "prefix": "photos/"}


@pytest.fixture(scope="module")
def server():
    with postgres_server() as server:
        yield server


@pytest.fixture
def declare(cluster, server, monkeypatch):
    def declare(declaration, **changes):
        database = asyncio.run(create_database(server, {"photos": declaration}))
        monkeypatch.setenv("APP_DSN", database.dsn())
        cluster.handle("app", kind="sql", dsn={"env": "APP_DSN"}, references={"photos": declaration | changes})
        return database

    return declare


def upload(database, folder):
    folder.mkdir(exist_ok=True)
    with garbagetruck.temp_file(folder) as photo:
        database.run("INSERT INTO photos (key) VALUES ($1)", f"photos/{photo.path.name}")
    return photo.path


@pytest.mark.parametrize("root", ["relative", "tmp_path", "real handler"])
def test_file_of_a_deleted_row_goes_when_its_undo_window_is_over(cluster, declare, tmp_path, root):
    folder = (cluster.root if root == "relative" else tmp_path) / "photos"
    database = declare(IN_FOLDER, place="photos/" if root == "relative" else folder)
    if root == "real handler":
        cluster.handle("file", kind="file", roots=[tmp_path])
    photo = upload(database, folder)
    cluster.advance("30d")
    database.run("DELETE FROM photos")
    cluster.advance("6d")
    assert photo.exists()
    cluster.advance("2d")
    assert not photo.exists()


@pytest.mark.parametrize("origin", ["argument", "environment"])
def test_i19_no_file_of_a_place_falls_back(cluster, declare, monkeypatch, origin):
    declare(IN_FOLDER, place="photos/")
    folder = cluster.root / "photos"
    folder.mkdir()
    monkeypatch.setenv("GARBAGETRUCK_DIR", str(folder))
    given = [folder] if origin == "argument" else []
    for state in (nullcontext(), cluster.unavailable()):
        with state, pytest.raises(garbagetruck.InvalidArgument, match="whose files rows hold"):
            garbagetruck.temp_file(*given, fallback=True).__enter__()
        with garbagetruck.temp_file(*given) as photo:
            assert photo.lease
    with cluster.unavailable(), garbagetruck.temp_file(cluster.root, fallback=True) as elsewhere:
        assert elsewhere.lease is None


def test_object_goes_within_one_advance_and_its_tombstone_in_another(cluster, declare):
    database = declare(PHOTOS)
    with garbagetruck.temp_file("s3://media/photos/") as photo:
        database.run("INSERT INTO photos (key) VALUES ($1)", photo.key)
    database.run("DELETE FROM photos")
    cluster.advance("8d")
    assert [each.parameters for each in cluster.cleanups] == [{"bucket": "media", "key": photo.key}]
    cluster.advance("1d")
    assert database.run("SELECT value FROM garbagetruck.tombstones", role=OWNER) == []


@pytest.mark.parametrize("end", ["commit", "rollback"])
def test_open_transaction_is_not_asked_about_all_month(cluster, declare, end):
    database = declare(IN_FOLDER, place="photos/")
    folder = cluster.root / "photos"
    folder.mkdir()
    with psycopg.connect(database.dsn(APPLICATION)) as connection:
        with garbagetruck.temp_file(folder) as photo:
            connection.execute("INSERT INTO photos (key) VALUES (%s)", [f"photos/{photo.path.name}"])
        with garbagetruck.connect_sync() as truck:
            before = truck.status().nodes[0].applied_index
            cluster.advance("30d")
            assert truck.status().nodes[0].applied_index - before < 100
            (waiting,) = truck.resources.list()
            assert "still open" in truck.resources.explain(waiting.name).summary
            getattr(connection, end)()
            cluster.advance("6m")
            assert not list(truck.resources.list())
    assert photo.path.exists() == (end == "commit")


def test_place_in_no_root_fails_the_test(cluster, declare):
    declare(IN_FOLDER)
    with pytest.raises(ClusterError, match=r"references\.photos: /any/photos/ is in no root"):
        cluster.advance("1m")
