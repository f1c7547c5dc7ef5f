"""The storage and the `sql` handler behind real PgBouncer, with several hosts, and with managed services' strings."""

import asyncio
import os
import secrets
import socket
import subprocess
import sys
from functools import partial
from pathlib import Path

import asyncpg
import pytest
from typer.testing import CliRunner

from garbagetruck.cli.app import app
from garbagetruck.cluster.handlers.interface import CleanupResult
from garbagetruck.storage.embedded.server import HOST, USER, EmbeddedPostgres
from garbagetruck.storage.errors import StorageError
from garbagetruck.storage.postgres import tls_mode
from garbagetruck.storage.postgres.address import Address
from tests import programs
from tests.contract.storage.conftest import named_binaries
from tests.contract.storage.rigs import PostgresRig
from tests.contract.storage.samples import (
    FIRST,
    archive,
    archived,
    content,
    ended,
    entries,
    found,
    header,
    record,
    store,
)
from tests.integration.cleanup.databases import FENCED, OBSERVE, Database, account, attempt, problems_of
from tests.integration.cleanup.pooler import pooler
from tests.integration.storage.storing import kept

DROPPED = (
    "search_path, options, statement_timeout, lock_timeout, idle_in_transaction_session_timeout, synchronous_commit,"
    " row_security, tcp_keepalives_idle, tcp_keepalives_interval, tcp_keepalives_count"
)
"""The usual remedy for start parameters that PgBouncer refuses is to have it drop them."""


@pytest.fixture
async def database(server):
    async with Database(server, f"t{secrets.token_hex(6)}").made() as made:
        yield made


@pytest.fixture
def pgbouncer(database, reachable_folder):
    programs.program("pgbouncer")
    return partial(pooler, database, reachable_folder)


@pytest.fixture(scope="module")
def standby(shared_server, reachable_folder):
    """A server in recovery that takes the same password."""
    folder = reachable_folder / "standby"
    with EmbeddedPostgres(folder, programs.postgres(named_binaries()), durable=False) as made:
        asyncio.run(
            PostgresRig(made).execute(f"ALTER ROLE {USER} PASSWORD '{shared_server.password_file.read_text()}'")
        )
    (folder / "data/standby.signal").touch()
    with made:
        yield made


async def stores(database, dsn, *, connect_ms=20_000, password_file=True):
    file = database.server.password_file if password_file else None
    rig = PostgresRig(database.server, database.schema)
    async with rig.open(dsn=dsn, password_file=file, connect_timeout_ms=connect_ms) as storage:
        await storage.incarnations.reserve(FIRST, by="n1")
        await archive(storage, 4)
        assert await archived(storage, 1) == entries(1, 4)
        await record(storage, ended("a"))
        assert await found(storage, name="a") == [ended("a")]


async def deletes(database, dsn, *, connect_ms=20_000, password_file=True):
    await database.write(42, 50)
    options = {"dsn": dsn, "connect_timeout": f"{connect_ms}ms"} | ({} if password_file else {"password_file": ""})
    async with database.handler(database.statement(FENCED, observe=OBSERVE), **options) as handler:
        await handler.probe()
        assert await attempt(handler) == CleanupResult.done()
    assert await database.rows() == {}


async def checked(folder, database, **storage):
    """What `config check` makes of a node with this storage."""
    config = kept(folder / secrets.token_hex(4), database.server, **storage).config
    return await asyncio.to_thread(CliRunner().invoke, app, ["config", "check", "--config", str(config)])


async def is_named_everywhere(folder, database, dsn, told, key="storage"):
    result = await checked(folder, database, dsn=dsn)
    assert (result.exit_code, f"Error: {key}: " in result.stderr, told in result.stderr) == (1, True, True), (
        result.stderr
    )
    (problem,) = await problems_of(database, database.statement(FENCED), dsn=dsn)
    assert told in problem
    async with database.handler(database.statement(FENCED), dsn=dsn) as handler:
        with pytest.raises(Exception, match=told):
            await handler.probe()


both = pytest.mark.parametrize("works", [stores, deletes])

# --- poolers ----------------------------------------------------------------------------------------------------------


@pytest.mark.long
@both
@pytest.mark.parametrize(
    ("mode", "dropped"),
    [pytest.param("session", "", marks=pytest.mark.long), ("session", DROPPED), ("transaction", "")],
    ids=len,
)
async def test_pgbouncer_works_at_every_start(database, pgbouncer, works, mode, dropped):
    async with pgbouncer(mode, dropped) as port:
        for _ in range(2):
            await works(database, database.dsn(port))


@pytest.mark.parametrize("mode", ["session", "transaction"])
async def test_i4_settings_apply_when_pooler_drops_them(database, pgbouncer, tmp_path, mode):
    await database.write(42, 50)
    await database.execute("ALTER TABLE uploads ENABLE ROW LEVEL SECURITY")
    async with account(database, tmp_path) as options, pgbouncer(mode, DROPPED) as port:
        await database.execute(f"GRANT SELECT, DELETE ON uploads TO r{database.schema}")
        options["dsn"] = options["dsn"].replace(f":{database.server.port}/", f":{port}/")
        async with database.handler(database.statement(FENCED), **options) as handler:
            assert "row-level security" in (await attempt(handler)).error
            with pytest.raises(Exception, match=r"statements\.upload.*row-level security"):
                await handler.probe()
        dsn = f"{database.dsn(port)}&options=-c%20search_path%3D{database.schema}"
        unqualified = database.statement(FENCED.replace("{schema}.", ""))
        async with database.handler(unqualified, dsn=dsn, lock_timeout="50ms") as handler:
            await database.execute("BEGIN")
            await database.execute("SELECT FROM uploads FOR UPDATE")
            result = await attempt(handler)
            await database.execute("ROLLBACK")
        assert "lock timeout" in result.error


async def test_no_session_state_leaks_through_pooler(database, pgbouncer):
    """The driver numbers its statements in each process, so one process's read could run another's DELETE."""
    server = database.server
    async with pgbouncer("transaction", DROPPED) as port:
        rig = PostgresRig(server, database.schema)
        async with rig.open(dsn=database.dsn(port), password_file=server.password_file) as storage:
            await storage.incarnations.reserve(FIRST, by="n1")
            stored = await store(storage, header(4))
            assert len(await content(storage, stored.header.snapshot_id)) == 5
        await deletes(database, database.dsn(port))
        password = server.password_file.read_text()
        other = await asyncpg.connect(database.dsn(port), password=password, statement_cache_size=0)
        left = await other.fetch("SELECT name FROM pg_prepared_statements")
        timeout = await other.fetchval("SHOW statement_timeout")
        await other.close()
    assert (left, timeout) == ([], "0")


async def test_error_explains_statement_mode_pooler(database, pgbouncer, tmp_path):
    async with pgbouncer("statement") as port:
        await is_named_everywhere(tmp_path, database, database.dsn(port), "session or transaction mode")


# --- several hosts ----------------------------------------------------------------------------------------------------


@pytest.mark.long
async def test_unresponsive_host_leaves_time_for_next(database):
    with socket.create_server((HOST, 0)) as silent:
        hosts = f"{HOST}:{silent.getsockname()[1]}" + f",{HOST}:{database.server.port}" * 2
        dsn = f"postgresql://{USER}@{hosts}/postgres?sslmode=disable"
        async with asyncio.TaskGroup() as group:
            for works in (stores, deletes):
                group.create_task(works(database, dsn, connect_ms=7_500))


async def test_cancelled_connect_tries_next_host_first(database):
    with socket.create_server((HOST, 0)) as silent:
        silent.setblocking(False)
        dsn = database.dsn().replace("@", f"@{HOST}:{silent.getsockname()[1]},")
        async with database.handler(database.statement(FENCED), dsn=dsn, connect_timeout="10m") as handler:
            first = asyncio.create_task(attempt(handler))
            accepted, _ = await asyncio.get_running_loop().sock_accept(silent)
            with accepted:
                first.cancel()
                await asyncio.wait([first])
                assert await asyncio.wait_for(attempt(handler), 20) == CleanupResult.already_gone()


@both
@pytest.mark.parametrize("form", ["{0}:{1},{0}:{2}/postgres", "/postgres?host={0},{0}&port={1},{2}"])
async def test_standby_host_is_skipped(database, standby, works, form):
    await works(database, f"postgresql://{USER}@" + form.format(HOST, standby.port, database.server.port))


async def test_error_explains_standby_only_address(database, standby, tmp_path):
    await is_named_everywhere(tmp_path, database, standby.dsn, "standby")


# --- strings as services and libpq have them --------------------------------------------------------------------------


@both
@pytest.mark.parametrize(
    "query",
    [
        "sslmode=require&channel_binding=require",
        "sslmode=require&supa=base-pooler.x&pgbouncer=true&connection_limit=1&schema=public",
        "sslrootcert=system&connect_timeout=30&keepalives=1&keepalives_idle=30&gssencmode=disable&sslsni=1",
    ],
)
async def test_managed_service_dsns_work(database, server_with_tls, reachable_folder, monkeypatch, works, query):
    monkeypatch.setenv("SSL_CERT_FILE", str(reachable_folder / "certificates/ca.pem"))
    await works(database, database.dsn().replace("sslmode=disable", query))


async def test_i21_another_machine_without_tls_learns_nothing_unless_sslmode_allows_it(database, monkeypatch):
    monkeypatch.setattr(tls_mode, "is_loopback", lambda _: False)
    heard = bytearray()

    async def decline_tls(reader, writer):
        heard.extend(await reader.read(1_000))
        writer.write(b"N")
        writer.close()

    async with await asyncio.start_server(decline_tls, HOST, 0) as plain:
        dsn = f"postgresql://annabel@{HOST}:{plain.sockets[0].getsockname()[1]}/postgres"
        with pytest.raises(StorageError, match=r"TLS is required, because .* has no sslmode"):
            await stores(database, dsn)
        assert b"annabel" not in heard
        with pytest.raises(StorageError):
            await stores(database, f"{dsn}?sslmode=prefer")
        assert b"annabel" in heard


async def test_another_machine_with_tls_needs_no_sslmode_to_connect(database, server_with_tls, monkeypatch):
    monkeypatch.setattr(tls_mode, "is_loopback", lambda _: False)
    await stores(database, database.dsn().replace("sslmode=disable", "connect_timeout=5"))


async def test_channel_binding_requires_verified_server(database, server_with_tls):
    with pytest.raises(StorageError, match="certificate verify failed"):
        await stores(database, database.dsn().replace("disable", "require&channel_binding=require"))


@pytest.mark.parametrize(
    ("host", "query", "told"),
    [
        (HOST, "sslmode=require&channel_binding=require", "channel_binding=require stands for"),
        (HOST, "sslrootcert=system", "as sslrootcert=FILE"),
        ("localhost", "sslmode=verify-full&sslrootcert={ca}", "sslmode=verify-ca"),
    ],
)
async def test_a_refused_certificate_has_a_remedy(
    database, server_with_tls, reachable_folder, tmp_path, host, query, told
):
    query = query.format(ca=reachable_folder / "certificates/ca.pem")
    dsn = database.dsn().replace(HOST, host).replace("sslmode=disable", query)
    await is_named_everywhere(tmp_path, database, dsn, told)


async def test_a_missing_socket_is_named(database, tmp_path):
    dsn = f"postgresql://{USER}@/postgres?host={tmp_path}/p:r:i"
    await is_named_everywhere(tmp_path, database, dsn, "no server or proxy has its socket in")


async def test_an_ignored_socket_is_named(database, tmp_path):
    with socket.socket() as deaf:
        deaf.bind((HOST, 0))
        dsn = f"{database.dsn(deaf.getsockname()[1])}&host=/cloudsql/p:r:i"
        await is_named_everywhere(tmp_path, database, dsn, "the parameter host is ignored")


async def test_a_socket_and_a_user_as_cloud_sql_names_them_work(reachable_folder):
    (folder := reachable_folder / "project:region:instance").mkdir()
    folder.chmod(0o777)
    binaries, options = programs.postgres(named_binaries()), {"unix_socket_directories": str(folder)}
    with EmbeddedPostgres(reachable_folder / "sockets", binaries, durable=False, options=options) as server:
        async with Database(server, "sockets").made() as database:
            await database.execute("CREATE ROLE \"ann@project.iam\" SUPERUSER LOGIN PASSWORD 'w0rd'")
            dsn = f"postgresql://ann@project.iam:w0rd@/postgres?host={folder}&port={server.port}"
            await stores(database, dsn, password_file=False)
            await deletes(database, dsn, password_file=False)


@pytest.mark.parametrize(
    ("dsn", "told"),
    [
        ("postgresql://ann:[YOUR-PASSWORD]@db/truck", "placeholder"),
        ("psql 'postgresql://ann:w0rd@db/truck'", "must begin with postgresql://"),
        ("jdbc:postgresql://ann:w0rd@db/truck", "must begin with postgresql://"),
        ("host=db user=ann@server password=w0rd", "must begin with postgresql://"),
    ],
)
def test_what_a_console_prints_around_the_address_is_named(dsn, told):
    with pytest.raises(ValueError, match=told):
        Address(dsn)


@pytest.mark.parametrize(
    ("query", "key"),
    [
        ("gssencmode=require", "storage.dsn"),
        ("channel_binding=require", "storage.dsn"),
        ("conect_timeout=5", "storage"),
    ],
)
async def test_error_names_unsupported_parameter(database, tmp_path, query, key):
    await is_named_everywhere(tmp_path, database, f"{database.dsn()}&{query}", query.partition("=")[0], key)


@both
async def test_at_sign_in_password_is_not_parsed_as_host(database, monkeypatch, works):
    def look_up(host, *_, **__):
        raise AssertionError(f"{host} was looked up")

    await database.execute(f"CREATE ROLE r{database.schema} SUPERUSER LOGIN PASSWORD 'open@sesame'")
    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    await works(database, database.dsn().replace(USER, f"r{database.schema}:open@sesame"), password_file=False)


def test_tls_works_with_unreadable_home(server_with_tls, tmp_path: Path):
    """Root reads everything, so the process becomes another user once it has loaded what it needs."""
    script = """
import asyncio, os, sys
from garbagetruck.storage.postgres.settings import PostgresSettings
from garbagetruck.storage.postgres.storage import PostgresStorage
async def ask(mode):
    async with PostgresStorage(PostgresSettings(dsn=sys.argv[1].replace("disable", mode)), "c") as storage:
        await storage.cluster_ids()
asyncio.run(ask("require"))
os.chmod(os.environ["HOME"], 0)
if os.geteuid() == 0:
    os.setuid(65534)
for mode in ("require", "prefer"):
    asyncio.run(ask(mode))
"""
    environment = os.environ | {"HOME": str(tmp_path), "PGPASSWORD": server_with_tls.password_file.read_text()}
    command = [sys.executable, "-c", script, server_with_tls.dsn]
    ran = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    tmp_path.chmod(0o700)
    assert ran.returncode == 0, ran.stderr[-300:]


# --- config check -----------------------------------------------------------------------------------------------------


async def test_config_check_verifies_schema_and_grants(database, tmp_path):
    absent = f"{database.schema}_absent"
    assert "snapshot migrate" in (await checked(tmp_path, database, schema=absent, migrate=False)).stderr
    assert (await checked(tmp_path, database, schema=absent)).exit_code == 0
    assert await database.execute("SELECT FROM pg_namespace WHERE nspname = $1", absent) == []
    await stores(database, database.dsn())
    async with account(database, tmp_path) as role:
        assert "may not create" in (await checked(tmp_path, database, schema=absent, **role)).stderr
        tables = f"ON ALL TABLES IN SCHEMA {database.schema} TO r{database.schema}"
        await database.execute(f"GRANT SELECT, INSERT, UPDATE {tables}")
        assert "lacks DELETE" in (await checked(tmp_path, database, schema=database.schema, **role)).stderr
        await database.execute(f"GRANT DELETE {tables}")
        assert (await checked(tmp_path, database, schema=database.schema, **role)).exit_code == 0


async def test_config_check_warns_of_no_history_tables(database, tmp_path):
    rig, storage = PostgresRig(database.server, database.schema), {"schema": database.schema, "migrate": False}
    async with rig.open() as older:
        await older.cluster_ids()
    result = await checked(tmp_path, database, **storage)
    assert (result.exit_code, "Warning: storage: the history's tables" in result.stderr) == (0, True)
    assert "history's" not in (await checked(tmp_path, database, history_retention="0s", **storage)).stderr
    await rig.migrate()
    assert "history's" not in (await checked(tmp_path, database, **storage)).stderr
