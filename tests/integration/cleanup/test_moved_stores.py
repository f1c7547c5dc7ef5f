"""Three real nodes whose database or bucket is another one, or has another name (I16)."""

import asyncio
import signal
import tempfile
from pathlib import Path

import asyncpg
import pytest
import tomlkit

import garbagetruck
from garbagetruck.client import Cleanup
from garbagetruck.client.errors import InvalidArgument
from garbagetruck.storage.embedded.server import USER, EmbeddedPostgres
from tests import programs
from tests.cluster_fixtures.local import STEADY, LocalCluster
from tests.integration.cleanup.databases import FENCED, OBSERVE, UPLOADS, Database
from tests.integration.cleanup.stores import CREDENTIALS
from tests.support.waiting import eventually

pytestmark = pytest.mark.long


def saved(file, **handlers):
    file.write_text(tomlkit.dumps({"handlers": handlers}))
    return file


async def until_recorded(cluster):
    await eventually(lambda: any("stores_recorded" in each.log.read_text() for each in cluster.nodes.values()))


async def until_advised(cluster, command):
    await cluster.until_status("n1", lambda status: [*status.warning_advice.values()] == [command] * cluster.size)


async def test_i16_a_crash_is_no_consent_to_another_database(tmp_path, database):
    await database.write(42, 1, owner="confirmed")
    await database.execute(f"CREATE DATABASE staging_{database.schema}")
    wrong_dsn = database.dsn().replace("/postgres?", f"/staging_{database.schema}?")
    keep_if = "SELECT FROM {schema}.uploads WHERE id = :id AND owner <> ''"
    statement = database.statement(FENCED, observe=OBSERVE, keep_if=keep_if)
    table = {"kind": "sql", "password_file": str(database.server.password_file), "statements": {"upload": statement}}
    other = await asyncpg.connect(wrong_dsn, password=database.server.password_file.read_text())
    await other.execute(f"CREATE SCHEMA {database.schema}; SET search_path TO {database.schema}; {UPLOADS}")
    await other.close()
    (dsn := tmp_path / "dsn").write_text(database.dsn())
    file = saved(tmp_path / "handlers.toml", orders=table | {"dsn": {"file": str(dsn)}})
    with LocalCluster(tmp_path / "cluster", environ=STEADY, handlers=file) as cluster:
        async with garbagetruck.connect(cluster.endpoints, timeout=30.0) as truck:
            steps = [Cleanup("orders", id="42"), Cleanup("file", path="42")]
            lease = await truck.acquire("upload", ttl=300.0, cleanup=steps)
            (cluster.files / "42").write_text("content")
            await until_recorded(cluster)
            dsn.write_text(wrong_dsn)
            for node_id in cluster.nodes:
                cluster.signal(node_id, signal.SIGKILL)
                cluster.serve(node_id)
            await truck.release(lease)
            await until_advised(cluster, "handler accept orders")
            await truck.release(await truck.acquire("leases go on", ttl=300.0, cleanup="orders:id=43"))
            await cluster.until_status("n1", lambda status: status.cleanup.due == 2)

            dsn.write_text(database.dsn())
            await cluster.until_status("n1", lambda status: status.healthy and not status.resources)
            assert ((cluster.files / "42").exists(), await database.rows()) == (True, {42: 1})


async def test_i14_second_name_of_a_bucket_sees_its_keeps(tmp_path, versioned):
    (key := tmp_path / "key").write_text(CREDENTIALS["secret_access_key"])
    credentials = CREDENTIALS | {"secret_access_key": {"file": str(key)}}
    table = {"kind": "s3", "endpoint_url": versioned.url, "fence": "version", "credentials": credentials}
    table["buckets"] = {versioned.name: ["*"]}
    file = saved(tmp_path / "handlers.toml", blobs=table)
    with LocalCluster(tmp_path / "cluster", environ=STEADY, handlers=file) as cluster:
        async with garbagetruck.connect(cluster.endpoints, timeout=30.0) as truck:
            await cluster.until_status("n1", lambda status: status.keeps.remembered)
            await asyncio.gather(versioned.write("kept"), versioned.write("temporary"))
            await truck.release(await truck.acquire("a", ttl=300.0, cleanup="blobs:key=kept"), keep_resource=True)
            await until_recorded(cluster)
            saved(file, media=table)
            await until_advised(cluster, "handler accept media")
            with pytest.raises(InvalidArgument, match="recorded for the handler 'blobs'"):
                await truck.acquire("b", ttl=300.0, cleanup="media:key=kept")

            assert (await truck.cleanups.accept_stores("media"))[0].keeps_lost == ()
            await cluster.until_all_serve()
            for key in ("kept", "temporary"):
                await truck.release(await truck.acquire(key, ttl=300.0, cleanup=f"media:key={key}"))
            await cluster.until_status("n1", lambda status: not status.resources)
            assert await versioned.keys() == {"kept"}


async def test_failover_and_new_password_need_no_operator(tmp_path):
    with tempfile.TemporaryDirectory(prefix="garbagetruck-failover-") as name:
        (folder := Path(name)).chmod(0o711)
        with EmbeddedPostgres(folder / "server", programs.postgres(), durable=False) as server:
            database = Database(server, "public")
            async with database.application() as application:
                await application.execute(f"{UPLOADS} INSERT INTO uploads SELECT generate_series(0, 20), 1")
                await application.execute("CREATE USER cleaner PASSWORD 'first'; GRANT ALL ON uploads TO cleaner")
            (dsn := tmp_path / "dsn").write_text(database.dsn().replace(f"{USER}@", "cleaner:first@"))
            statements = {"upload": database.statement(FENCED, observe=OBSERVE)}
            file = saved(tmp_path / "handlers.toml", sql={"dsn": {"file": str(dsn)}, "statements": statements})
            with LocalCluster(tmp_path / "cluster", environ=STEADY, handlers=file) as cluster:
                async with garbagetruck.connect(cluster.endpoints, timeout=30.0) as truck:
                    await truck.acquire("0", ttl=300.0, cleanup="sql:id=0")
                    await until_recorded(cluster)
                    server.stop()
                    (folder / "server/data/standby.signal").touch()
                    server.start()
                    for key in range(1, 21):
                        await truck.release(await truck.acquire(str(key), ttl=300.0, cleanup=f"sql:id={key}"))
                    await cluster.until_status("n1", lambda status: str(status.warnings).count("standby") >= 3)
                    async with database.application() as application:
                        assert await application.fetchval("SELECT pg_promote()")
                        await application.execute("ALTER USER cleaner PASSWORD 'second'")
                    dsn.write_text(dsn.read_text().replace("first", "second"))
                    await cluster.until_status("n1", lambda status: status.healthy and status.cleanup.deleted == 20)
