"""How PostgreSQL is reached: log-in, TLS, several hosts, the schema's version; and what errors do not say."""

import asyncio
import re
import secrets
from pathlib import Path
from typing import Any

import pytest

from garbagetruck.storage.embedded.server import HOST, USER, EmbeddedPostgres
from garbagetruck.storage.errors import (
    SchemaTooNew,
    SchemaTooOld,
    StorageError,
    StorageMisconfigured,
    StorageUnreachable,
)
from garbagetruck.storage.postgres import connections as schemas
from garbagetruck.storage.postgres.connections import load_migrations, load_queries
from garbagetruck.storage.postgres.settings import PostgresSettings
from garbagetruck.storage.postgres.storage import PostgresStorage
from tests.contract.storage.rigs import PostgresRig
from tests.contract.storage.samples import FIRST
from tests.support.waiting import eventually

SECRET = "s3cret-w0rd"


def all_messages(error: BaseException | None) -> str:
    told = ""
    while error is not None:
        told += f"{error!r} {error} "
        error = error.__cause__ or (None if error.__suppress_context__ else error.__context__)
    return told


def address(server: EmbeddedPostgres, query: str = "sslmode=disable", hosts: str = "", login: str = USER) -> str:
    return f"postgresql://{login}@{hosts or f'{HOST}:{server.port}'}/postgres?{query}"


async def refused(settings: PostgresSettings) -> StorageError:
    async with PostgresStorage(settings, "c-1") as storage:
        with pytest.raises(StorageError) as caught:
            await storage.incarnations.list_reservations()
    return caught.value


async def test_wrong_password_error_hides_password(server: EmbeddedPostgres, tmp_path: Path) -> None:
    file = tmp_path / "password"
    file.write_text(SECRET + "\n", encoding="utf-8")
    for settings in (
        PostgresSettings(dsn=address(server), password_file=file),
        PostgresSettings(dsn=address(server, login=f"{USER}:{SECRET}")),
        PostgresSettings(dsn=address(server, query=f"sslmode=disable&password={SECRET}")),
    ):
        error = await refused(settings)
        assert isinstance(error, StorageMisconfigured)
        assert SECRET not in all_messages(error)
        assert SECRET not in repr(settings) + settings.described
        assert f"{USER}@{HOST}:{server.port}/postgres" in settings.described


async def test_password_echoed_by_server_is_hidden(server: EmbeddedPostgres) -> None:
    """No server echoes a password, but hiding must not rely on that. A database of that name provokes it."""
    password = server.password_file.read_text(encoding="utf-8")
    dsn = f"postgresql://{USER}:{password}@{HOST}:{server.port}/{password}?sslmode=disable"
    error = await refused(PostgresSettings(dsn=dsn))
    assert isinstance(error, StorageMisconfigured)
    assert "[hidden]" in str(error)
    assert password not in all_messages(error)


async def test_newer_schema_is_refused_after_reconnect(
    server: EmbeddedPostgres,
) -> None:
    """The driver's pool replaces such a one by itself, and nothing fails on the way."""
    rig = PostgresRig(server, schema=f"newer_{secrets.token_hex(4)}")
    name = f"newer-{secrets.token_hex(4)}"
    async with rig.open(application_name=name) as storage:
        await storage.incarnations.reserve(FIRST, by="n1")
        await rig.execute(
            f"INSERT INTO schema_migrations (version, name) VALUES ({len(load_migrations()) + 1}, 'later')"
        )
        await rig.execute(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = '{name}'")

        async def ended() -> bool:
            return not await rig.execute(f"SELECT FROM pg_stat_activity WHERE application_name = '{name}'")

        await eventually(ended)
        for _ in range(3):
            with pytest.raises((SchemaTooNew, StorageUnreachable)):
                await storage.incarnations.list_reservations()
        with pytest.raises(SchemaTooNew):
            await storage.incarnations.list_reservations()


async def test_password_file_is_reread_on_connect(postgres_rig: PostgresRig, tmp_path: Path) -> None:
    file = tmp_path / "password"
    async with postgres_rig.open(password_file=file) as storage:
        with pytest.raises(StorageMisconfigured, match="cannot be read"):
            await storage.incarnations.list_reservations()
        file.write_text("", encoding="utf-8")
        with pytest.raises(StorageMisconfigured, match="is empty"):
            await storage.incarnations.list_reservations()
        file.write_bytes(postgres_rig.server.password_file.read_bytes() + b"\r\n")
        assert await storage.incarnations.list_reservations() == []


async def test_closed_port_is_unreachable_at_first_call(closed_port) -> None:
    dsn = f"postgresql://{USER}:{SECRET}@{HOST}:{closed_port}/postgres?sslmode=disable"
    error = await refused(PostgresSettings(dsn=dsn))
    assert isinstance(error, StorageUnreachable)
    assert SECRET not in all_messages(error)


@pytest.mark.parametrize(
    "bad",
    [
        {"dsn": "mysql://u@h/d"},
        {"dsn": f"postgresql://u:{SECRET}@[::1/d"},
        {"dsn": f"postgresql://u:{SECRET}@h/d", "password_file": Path("password")},
        {"dsn": "postgresql://u@h/d", "connections_max": 0},
        {"dsn": "postgresql://u@h/d", "schema": 'public"; --'},
        {"dsn": "postgresql://u@h/d", "statement_timeout_ms": 30_000},
        {"dsn": "postgresql://u@h/d", "lock_timeout_ms": 0},
        {"dsn": "postgresql://u@h/d", "connect_timeout_ms": 0},
    ],
)
def test_contradictory_settings_are_refused(bad: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=r".") as caught:
        PostgresSettings(**bad)
    assert SECRET not in all_messages(caught.value)


# --- TLS ------------------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("server_with_tls")
@pytest.mark.parametrize("mode", ["require", "verify-ca", "verify-full"])
async def test_tls_follows_sslmode(postgres_rig: PostgresRig, reachable_folder: Path, mode: str) -> None:
    query = f"sslmode={mode}" + ("" if mode == "require" else f"&sslrootcert={reachable_folder}/certificates/ca.pem")
    file = postgres_rig.server.password_file
    async with postgres_rig.open(dsn=address(postgres_rig.server, query), password_file=file) as storage:
        await storage.incarnations.reserve(FIRST, by="n1")
        async with storage.connections.transaction("looking") as session:
            encrypted = await session.connection.fetchval("SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()")
    assert encrypted is True


@pytest.mark.usefixtures("server_with_tls")
async def test_server_with_untrusted_ca_is_refused(postgres_rig: PostgresRig, reachable_folder: Path) -> None:
    query = f"sslmode=verify-full&sslrootcert={reachable_folder}/certificates/stranger.pem"
    error = await refused(
        postgres_rig.settings(dsn=address(postgres_rig.server, query), password_file=postgres_rig.server.password_file)
    )
    assert isinstance(error, StorageMisconfigured)


# --- several hosts --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("query", ["sslmode=disable", "sslmode=disable&target_session_attrs=any"])
async def test_multi_host_dsn_skips_dead_host(postgres_rig: PostgresRig, query: str, closed_port) -> None:
    dsn = address(postgres_rig.server, query, hosts=f"{HOST}:{closed_port},{HOST}:{postgres_rig.server.port}")
    async with postgres_rig.open(dsn=dsn, password_file=postgres_rig.server.password_file) as storage:
        await storage.incarnations.reserve(FIRST, by="n1")


async def test_multi_host_dsn_refuses_read_only_hosts(postgres_rig: PostgresRig, closed_port) -> None:
    """By itself: an archive needs one that writes."""
    role = f"reads_{secrets.token_hex(4)}"
    await postgres_rig.execute(f"CREATE ROLE {role} LOGIN PASSWORD '{SECRET}'")
    await postgres_rig.execute(f"ALTER ROLE {role} SET default_transaction_read_only = on")
    hosts = f"{HOST}:{closed_port},{HOST}:{postgres_rig.server.port}"
    error = await refused(
        postgres_rig.settings(dsn=address(postgres_rig.server, hosts=hosts, login=f"{role}:{SECRET}"))
    )
    assert isinstance(error, StorageUnreachable)
    assert SECRET not in all_messages(error)


# --- the schema -----------------------------------------------------------------------------------------------------


@pytest.fixture
def fresh(server: EmbeddedPostgres) -> PostgresRig:
    """With a schema that is not there yet."""
    return PostgresRig(server, schema=f"other_{secrets.token_hex(4)}")


async def test_the_schema_is_made_at_the_first_call(fresh: PostgresRig) -> None:
    async with fresh.open() as storage:
        assert await storage.incarnations.list_reservations() == []


async def test_an_old_schema_is_refused_without_migrate(fresh: PostgresRig) -> None:
    async with fresh.open(migrate=False) as storage:
        with pytest.raises(SchemaTooOld):
            await storage.incarnations.list_reservations()
        async with fresh.open() as owner:
            await owner.incarnations.reserve(FIRST, by="n1")
        assert len(await storage.incarnations.list_reservations()) == 1, "once it is there, no restart is needed"


async def test_newer_schema_is_left_unchanged(server: EmbeddedPostgres) -> None:
    rig = PostgresRig(server, schema=f"later_{secrets.token_hex(4)}")
    async with rig.open() as storage:
        await storage.incarnations.list_reservations()
    await rig.execute("INSERT INTO schema_migrations (version, name) VALUES (99, 'of the future')")
    async with rig.open() as storage:
        with pytest.raises(SchemaTooNew) as caught:
            await storage.incarnations.reserve(FIRST, by="n1")
    assert caught.value.found == 99
    assert await rig.execute("SELECT FROM incarnations") == []


async def test_dropped_schema_is_recreated(fresh: PostgresRig) -> None:
    async with fresh.open() as storage:
        await storage.incarnations.reserve(FIRST, by="n1")
        await fresh.execute(f"DROP SCHEMA {fresh.schema} CASCADE")
        with pytest.raises(StorageMisconfigured):
            await storage.incarnations.list_reservations()
        assert await storage.incarnations.list_reservations() == []


async def test_an_older_schema_is_brought_up_to_date(server: EmbeddedPostgres, monkeypatch: pytest.MonkeyPatch) -> None:
    rig = PostgresRig(server, schema=f"older_{secrets.token_hex(4)}")
    async with rig.open() as storage:
        await storage.incarnations.reserve(FIRST, by="n1")
    known = load_migrations()
    later = (*known, (len(known) + 1, "0002_next", "ALTER TABLE clusters ADD COLUMN next text"))
    monkeypatch.setattr("garbagetruck.storage.postgres.connections.load_migrations", lambda: later)
    monkeypatch.setattr(schemas, "KNOWN_VERSION", len(later))
    async with rig.open() as one, rig.open() as two, rig.open() as three:
        await asyncio.gather(*(each.incarnations.list_reservations() for each in (one, two, three)))
    versions = await rig.execute("SELECT version FROM schema_migrations ORDER BY version")
    assert [row["version"] for row in versions] == list(range(1, len(later) + 1))


async def test_concurrent_schema_creation_succeeds(fresh: PostgresRig) -> None:
    storages = [fresh.open() for _ in range(4)]
    for storage in storages:
        await storage.__aenter__()
    try:
        await asyncio.gather(*(storage.incarnations.reserve(FIRST, by="all") for storage in storages))
    finally:
        for storage in storages:
            await storage.__aexit__(None, None, None)


async def test_every_named_statement_can_be_prepared(postgres_rig: PostgresRig) -> None:
    await postgres_rig.migrate()
    async with postgres_rig.open() as storage, storage.connections.transaction("preparing") as session:
        for name, text in load_queries().items():
            try:
                await session.connection.prepare(text)
            except Exception as error:
                raise AssertionError(f"{name}: {error}") from error


def test_every_named_statement_is_used() -> None:
    folder = Path(schemas.__file__).parent
    source = "".join(path.read_text(encoding="utf-8") for path in folder.glob("*.py"))
    assert {name for name in load_queries() if not re.search(rf'"{name}"', source)} == set()


@pytest.mark.parametrize("schema", ["user", "order"])
async def test_a_reserved_word_can_name_the_schema(server, schema):
    rig = PostgresRig(server, schema=schema)
    for _ in range(2):
        async with rig.open() as storage:
            assert not await storage.incarnations.list_reservations()
    await rig.execute(f'DROP TABLE "{schema}".schema_migrations')
