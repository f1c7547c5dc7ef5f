"""Handlers identify their stores, and act in no other."""

import asyncio
import tempfile
from contextlib import suppress
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer as Server

from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.interface import CleanupResult, ObservationError, WrongStore
from garbagetruck.cluster.handlers.kubernetes import make_kubernetes_handler_factory
from garbagetruck.cluster.handlers.s3 import handler as s3
from garbagetruck.cluster.handlers.s3.errors import StoreError
from garbagetruck.storage.embedded.server import EmbeddedPostgres
from garbagetruck.storage.errors import StorageUnreachable
from garbagetruck.storage.postgres.connections import Connections
from garbagetruck.storage.postgres.settings import PostgresSettings
from tests import programs
from tests.integration.cleanup.calls import call_of
from tests.integration.cleanup.databases import FENCED, HERE, OBSERVE, UPLOADS, Database, account, attempt
from tests.integration.cleanup.pooler import pooler
from tests.integration.cleanup.stores import Bucket
from tests.support.waiting import eventually

# -- sql ---------------------------------------------------------------------------------------------------------------


async def test_i16_other_database_is_left_alone(database):
    name = database.schema
    await database.execute(f"CREATE DATABASE {name}")
    statement = database.statement(FENCED, observe=OBSERVE)
    async with database.handler(statement, dsn=database.dsn().replace("/postgres?", f"/{name}?")) as handler:
        first = await handler.identify_stores()
        await database.execute(f"DROP DATABASE {name} WITH (FORCE)")
        await database.execute(f"CREATE DATABASE {name}")
        with pytest.raises(WrongStore):
            await handler.observe(HERE)
        with pytest.raises(WrongStore):
            await handler.clean(call_of(handler, HERE))
        assert await handler.identify_stores() not in (first, {})
        with pytest.raises(ObservationError, match="does not exist"):
            await handler.observe(HERE)
    await database.execute(f"DROP DATABASE {name} WITH (FORCE)")


async def test_i16_database_id_needs_no_right(database, tmp_path):
    ((system, oid),) = await database.execute(
        "SELECT system_identifier, oid FROM pg_control_system(), pg_database WHERE datname = 'postgres'"
    )
    statement = database.statement(FENCED, observe=OBSERVE)
    async with account(database, tmp_path) as options, database.handler(statement, **options) as handler:
        await database.execute(f"GRANT ALL ON uploads TO r{database.schema}")
        assert await handler.identify_stores() == {"": f"{system}/{oid}"}
        await database.execute("REVOKE EXECUTE ON FUNCTION pg_control_system FROM PUBLIC")
        try:
            assert await handler.identify_stores() == {}
            await database.write(42, 50)
            assert await attempt(handler) == CleanupResult.done()
        finally:
            await database.execute("GRANT EXECUTE ON FUNCTION pg_control_system TO PUBLIC")


async def test_identifying_does_not_wait_for_a_cleanup(database):
    await database.write(42, 50)
    options = {"connections_max": 1, "lock_timeout": "60s", "statement_timeout": "60s"}
    async with database.handler(database.statement(FENCED), **options) as handler, database.application() as other:
        found = await handler.identify_stores()
        async with other.transaction():
            await other.execute("LOCK uploads")
            cleanup = asyncio.create_task(attempt(handler))
            await eventually(database.has_waiter)
            assert await asyncio.wait_for(handler.identify_stores(), 10) == found
        assert await cleanup == CleanupResult.done()


@pytest.fixture
def own_folder():
    """The servers' account cannot enter pytest's own folder when the tests run as root."""
    with tempfile.TemporaryDirectory(prefix="garbagetruck-standby-") as name:
        Path(name).chmod(0o711)
        yield Path(name)


@pytest.mark.long
async def test_i16_standby_behind_pooler_is_not_asked(own_folder):
    with EmbeddedPostgres(own_folder / "server", programs.postgres(), durable=False) as server:
        database = Database(server, "public")
        async with database.application() as application:
            await application.execute(f"{UPLOADS} INSERT INTO uploads VALUES (42, 50)")
        statement = database.statement(FENCED, observe=OBSERVE, keep_if="SELECT FROM uploads WHERE owner <> ''")
        async with pooler(database, own_folder, "transaction") as port, database.handler(statement, port) as handler:
            dsn = f"{database.dsn(port)}&target_session_attrs=primary"
            storage = Connections(
                PostgresSettings(dsn=dsn, password_file=server.password_file), lambda _: asyncio.sleep(0)
            )
            await storage.open()
            async with storage.transaction("reading"):
                pass
            found = await handler.identify_stores()
            server.stop()
            (own_folder / "server/data/standby.signal").touch()
            server.start()
            with pytest.raises(WrongStore, match="no longer a primary"):
                await handler.observe(HERE)
            with pytest.raises(WrongStore, match="standby"):
                await handler.identify_stores()
            with pytest.raises(StorageUnreachable, match="no longer a primary"):
                async with storage.transaction("reading"):
                    pass
            await storage.close()
            async with database.application() as application:
                assert await application.fetchval("SELECT pg_promote()")
            assert await handler.identify_stores() == found != {}
            assert await attempt(handler) == CleanupResult.done()


# -- s3 ----------------------------------------------------------------------------------------------------------------


async def test_i16_any_answer_shows_that_s3_is_reached(monkeypatch):
    requests = []

    async def deny(request):
        requests.append(request.method)
        return web.Response(status=403)

    application = web.Application()
    application.router.add_route("*", "/{path:.*}", deny)
    async with Server(application) as server:
        bucket = Bucket(None, str(server.make_url("")), "bucket")
        async with bucket.handler("none") as handler:
            assert [await handler.identify_stores() for _ in range(3)] == [{}] * 3
        assert requests == ["HEAD"]
        monkeypatch.setattr(s3, "REACH_EVERY_S", 0)
        async with bucket.handler("none") as handler:
            await handler.identify_stores()
            await server.close()
            with pytest.raises(StoreError):
                await handler.identify_stores()


# -- kubernetes --------------------------------------------------------------------------------------------------------

FIRST, SECOND = (f"{digit * 8}-1b7d-4c39-9e84-3d2f6a1c8b70" for digit in "12")
POD = {"kind": "Pod", "name": "a"}


@pytest.fixture
async def balancer(tmp_path):
    """A server with one pod, which belongs to the cluster `uid`. Without one it denies reading it."""

    async def answer(request):
        if request.path == "/api/v1":
            return web.json_response({"resources": [{"name": "pods", "namespaced": True}]})
        if request.path.endswith("kube-system") and not server.uid:
            return web.json_response({"kind": "Status"}, status=403)
        server.deletions += request.method == "DELETE"
        metadata = {"resourceVersion": "1", "creationTimestamp": "2026-01-01T00:00:00Z", "labels": {"a": "b"}}
        return web.json_response({"metadata": {"uid": server.uid or "u", **metadata}})

    application = web.Application()
    application.router.add_route("*", "/{path:.*}", answer)
    async with Server(application) as server:
        server.uid, server.deletions = FIRST, 0
        (tmp_path / "kubeconfig").write_text(
            f"clusters: [{{name: c, cluster: {{server: '{server.make_url('')}'}}}}]\n"
            "users: [{name: u, user: {token: hush}}]\ncontexts: [{name: t, context: {cluster: c, user: u}}]"
        )
        yield server


@pytest.fixture(params=[True, False], ids=["verified", "unverified"])
async def kube(request, balancer, tmp_path):
    options = {"cluster": FIRST, "verify_cluster": request.param, "kinds": ["pods"], "namespaces": ["n"]}
    way = {"kubeconfig": f"{tmp_path}/kubeconfig", "context": "t"}
    handler = make_kubernetes_handler_factory(run_directly)(options | way | {"label": "a=b"}, "k")
    await handler.start()
    yield handler
    await handler.stop()


async def test_i16_other_cluster_is_left_alone(kube, balancer):
    assert await kube.identify_stores() == {"": FIRST}
    assert await kube.observe(POD) == FIRST
    for balancer.uid in (SECOND, ""):
        with pytest.raises(WrongStore):
            await kube.observe(POD)
        with pytest.raises(WrongStore):
            await kube.clean(call_of(kube, POD, identity=SECOND))
    assert balancer.deletions == 0
    balancer.uid = SECOND
    with suppress(ObservationError):  # where `cluster` is verified
        assert await kube.identify_stores() == {"": SECOND}


@pytest.mark.parametrize("kube", [False], indirect=True)
async def test_i16_kubeconfigs_server_stands_in_for_uid(kube, balancer):
    balancer.uid = ""
    assert await kube.identify_stores() == {"": f"localhost:{balancer.port}"}
    assert await kube.observe(POD) == "u"
