"""Gives the storage its PostgreSQL transactions: named queries, a current schema, and translated errors.

Invariants:

- Every wait is bounded. An unreachable server is retried by the next call, never in the background.
- No error message contains a secret.
- The schema's version is checked before any other query. An older one is migrated if allowed; a newer one is refused.
- All missing migrations run once, in one transaction, under a lock. A released migration is never edited.

Threads: one event loop.
"""

import asyncio
import re
import ssl
import zlib
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import cache
from importlib.resources import files
from typing import Any

import asyncpg

from garbagetruck.base.printing import without_secrets
from garbagetruck.storage.errors import (
    SchemaTooNew,
    SchemaTooOld,
    StorageFailed,
    StorageFull,
    StorageMisconfigured,
    StorageRefused,
    StorageTimedOut,
    StorageUnreachable,
)
from garbagetruck.storage.postgres.address import Address
from garbagetruck.storage.postgres.pool import Pool, PoolSettings
from garbagetruck.storage.postgres.settings import PostgresSettings

# -- Translating errors ------------------------------------------------------------------------------------------------

MESSAGE_LENGTH_MAX = 500

# By SQLSTATE, whole or its class: https://www.postgresql.org/docs/current/errcodes-appendix.html
_BY_SQLSTATE: dict[str, type[StorageFailed]] = {
    "08": StorageUnreachable,  # connection exceptions
    "25006": StorageUnreachable,  # read-only: not the primary (any more); the next connection looks for it
    "25P03": StorageTimedOut,  # idle in a transaction
    "28": StorageMisconfigured,  # log-in refused
    "3D": StorageMisconfigured,  # no such database
    "3F": StorageMisconfigured,  # no such schema
    "40": StorageTimedOut,  # rolled back because of a conflict
    "42501": StorageMisconfigured,  # privileges
    "42P01": StorageMisconfigured,  # tables that are not there
    "53100": StorageFull,
    "53": StorageUnreachable,  # memory, connections
    "55P03": StorageTimedOut,  # a lock
    "57014": StorageTimedOut,  # a statement
    "57": StorageUnreachable,  # shutting down, starting up
    "58030": StorageUnreachable,  # its disk
}


def translated(error: BaseException, doing: str, secrets: tuple[str, ...]) -> StorageFailed | None:
    """The storage error for `error`; None for a bug or a cancellation, which must propagate unchanged."""
    kind = _kind_of(error)
    if kind is None:
        return None
    message = str(error) or type(error).__name__
    return kind(f"{doing} in PostgreSQL: {without_secrets(message, secrets)[:MESSAGE_LENGTH_MAX]}")


def _kind_of(error: BaseException) -> type[StorageFailed] | None:
    if isinstance(error, asyncpg.DataError):
        return None  # an argument of ours that does not fit its column
    if isinstance(error, asyncpg.PostgresError):
        state = str(error.sqlstate or "")
        return _BY_SQLSTATE.get(state) or _BY_SQLSTATE.get(state[:2]) or StorageFailed
    if isinstance(error, TimeoutError):
        return StorageTimedOut
    if isinstance(error, ssl.SSLCertVerificationError | asyncpg.ClientConfigurationError):
        return StorageMisconfigured
    if isinstance(error, OSError | asyncpg.InterfaceError | asyncpg.InternalClientError | EOFError):
        return StorageUnreachable
    return None


# -- Named queries -----------------------------------------------------------------------------------------------------

_NAME = re.compile(r"^-- name: ([a-z_]+)$", re.MULTILINE)
_SQL = files("garbagetruck.storage") / "sql"


@cache
def queries() -> dict[str, str]:
    """The statements in `storage/sql/queries` by name. Each follows a line `-- name: NAME`."""
    found: dict[str, str] = {}
    for file in sorted((_SQL / "queries").iterdir(), key=lambda each: each.name):
        _, *parts = _NAME.split(file.read_text(encoding="utf-8"))
        for name, text in zip(parts[::2], parts[1::2], strict=True):
            assert name not in found, f"{name} is there twice"
            found[name] = text.strip()
    return found


@cache
def migrations(folder: str = "migrations") -> tuple[tuple[int, str, str], ...]:
    """Version, name and text of each, ascending from 1 without a gap."""
    found = sorted((file.name, file.read_text(encoding="utf-8")) for file in (_SQL / folder).iterdir())
    numbered = tuple((int(name.partition("_")[0]), name.removesuffix(".sql"), text) for name, text in found)
    assert [version for version, _, _ in numbered] == list(range(1, len(numbered) + 1))
    return numbered


# -- Connections -------------------------------------------------------------------------------------------------------

TRANSACTION_STATEMENTS_MAX = 10
"""A transaction is given up after as long as this many statements may take."""
ISOLATION = "read_committed"
"""Overrides the database's default: after waiting for a lock, a writer must see what was committed meanwhile."""

Record = tuple[object, ...]


@dataclass
class Session:
    """One transaction on one connection, for one task, while it is lent."""

    connection: Any

    async def rows(self, name: str, *arguments: object) -> list[Any]:
        found: list[Any] = await self.connection.fetch(queries()[name], *arguments)
        return found

    async def row(self, name: str, *arguments: object) -> Any:
        """The first row; None without one."""
        return await self.connection.fetchrow(queries()[name], *arguments)

    async def value(self, name: str, *arguments: object) -> Any:
        """The first column of the first row; None without one."""
        return await self.connection.fetchval(queries()[name], *arguments)

    async def change(self, name: str, *arguments: object) -> int:
        """How many rows were inserted, changed or deleted."""
        status: str = await self.connection.execute(queries()[name], *arguments)
        return int(status.rpartition(" ")[2])

    async def copy(self, table: str, columns: tuple[str, ...], records: list[Record] | AsyncIterable[Record]) -> None:
        """Insert many rows, with COPY in its binary format."""
        await self.connection.copy_records_to_table(table, records=records, columns=columns)

    async def script(self, text: str) -> None:
        """Statements that are not among the queries: those of a migration."""
        await self.connection.execute(text)


class Connections:
    """Lends transactions from a pool. A connection that closed while idle is replaced silently.

    `prepare` runs before the first transaction, after a failure, and on every new connection, because the server or its
    schema may have changed by then.
    """

    def __init__(self, settings: PostgresSettings, prepare: Callable[[Session], Awaitable[None]]) -> None:
        self._settings = settings
        self._prepare = prepare
        self._prepared = False
        self._preparing = asyncio.Lock()
        self._secrets: tuple[str, ...] = tuple(filter(None, [settings.password]))
        pooled = PoolSettings(
            address=Address(settings.dsn),
            read_password=None if settings.password_file is None else self._read_password,
            application_name=settings.application_name,
            connections_max=settings.connections_max,
            connect_timeout_s=settings.connect_timeout_ms / 1_000,
            answer_timeout_s=settings.answer_timeout_ms / 1_000,
            in_transaction={
                "search_path": f"{settings.schema}, pg_temp",
                "statement_timeout": str(settings.statement_timeout_ms),
                "lock_timeout": str(settings.lock_timeout_ms),
                "idle_in_transaction_session_timeout": str(settings.idle_in_transaction_timeout_ms),
            },
            writable=False,  # copies may be listed and verified on a standby
            harmless=(StorageRefused,),
        )
        self._pool = Pool(pooled, self._prepare_new)

    async def open(self) -> None:
        """Connects to nothing yet."""
        await self._pool.open()

    async def _prepare_new(self, connection: Any) -> None:
        if self._prepared:  # otherwise `transaction` is about to prepare
            await self._prepare(Session(connection))

    async def close(self) -> None:
        await self._pool.close()

    @asynccontextmanager
    async def transaction(self, doing: str) -> AsyncIterator[Session]:
        """One transaction, committed when the block ends, rolled back by a refusal in it. Raises StorageFailed."""
        if not self._prepared:
            async with self._preparing:
                if not self._prepared:
                    async with self._lent(doing) as session:
                        await self._prepare(session)
                    self._prepared = True
        try:
            async with self._lent(doing) as session:
                yield session
        except StorageFailed:
            self._prepared = False
            raise

    @asynccontextmanager
    async def _lent(self, doing: str) -> AsyncIterator[Session]:
        answer_s = self._settings.answer_timeout_ms / 1_000
        wait_s = self._settings.connect_timeout_ms / 1_000 + answer_s
        try:
            async with (
                asyncio.timeout(TRANSACTION_STATEMENTS_MAX * answer_s),
                self._pool.transaction(ISOLATION, wait_s=wait_s) as connection,
            ):
                yield Session(connection)
        except Exception as error:
            failed = translated(error, doing, self._secrets)
            if failed is None:
                raise
            has_secret = without_secrets(str(error), self._secrets) != str(error)
            raise failed from (None if has_secret else error)

    def _read_password(self) -> str:
        """Read the password file. It is small and local, so this runs on the loop."""
        try:
            password = self._settings.read_password()
        except (OSError, ValueError) as error:
            raise StorageMisconfigured(f"the password cannot be read: {error}") from error
        if not password:
            raise StorageMisconfigured(f"the password cannot be read: {self._settings.password_file} is empty")
        self._secrets = (password,)
        return password


# -- Schema ------------------------------------------------------------------------------------------------------------

KNOWN_VERSION = len(migrations())
TABLES = ("clusters", "incarnations", "snapshots", "snapshot_chunks", "archive_spans", "archive_entries")
LOCK_KEY_HIGH = 0x6774_7363
"""The upper half of the advisory lock's key, so that other programs in the database have other ones."""


class Schema:
    """The schema that the settings name."""

    def __init__(self, settings: PostgresSettings) -> None:
        self._settings = settings

    async def prepare(self, session: Session) -> None:
        """Raises SchemaTooNew and SchemaTooOld."""
        found = await self._version(session)
        if found < KNOWN_VERSION and self._settings.migrate:
            await session.value("schema_lock", LOCK_KEY_HIGH << 32 | zlib.crc32(self._settings.schema.encode()))
            found = await self._version(session)  # another may have migrated while we waited
            if found < KNOWN_VERSION:
                await self._migrate(session, found)
                return
        _require_known(found)

    async def check(self, session: Session) -> None:
        """Raises StorageMisconfigured unless a node could write its copies here. Changes nothing."""
        name = self._settings.schema
        if await session.value("server_is_read_only"):
            raise StorageMisconfigured("the server is a standby, or read-only for this role; name the primary")
        if lacking := await session.value("schema_privileges_lacking", name, TABLES):
            problem = f"the role lacks {lacking} in schema {name}"
            raise StorageMisconfigured(f"{problem}; grant it (docs/operations/storage.md)")
        found = await self._version(session)
        if found >= KNOWN_VERSION or not self._settings.migrate:
            _require_known(found)
        elif not await session.value("schema_may_create", name):
            remedy = "grant it CREATE, or let the owner run `garbagetruck snapshot migrate`"
            raise StorageMisconfigured(f"the role may not create the tables of schema {name}; {remedy}")

    async def _version(self, session: Session) -> int:
        """0 without a schema."""
        if not await session.value("table_exists", self._settings.schema, "schema_migrations"):
            return 0
        version: int = await session.value("schema_version")
        return version

    async def _migrate(self, session: Session, found: int) -> None:
        if found == 0:
            name = self._settings.schema
            # A role that may not create schemas can be given an existing one.
            await session.script(
                f"""
                DO $$ BEGIN
                    IF NOT EXISTS (SELECT FROM pg_catalog.pg_namespace WHERE nspname = '{name}') THEN
                        CREATE SCHEMA "{name}";
                    END IF;
                END $$;
                CREATE TABLE schema_migrations (
                    version     bigint      PRIMARY KEY,
                    name        text        NOT NULL,
                    migrated_at timestamptz NOT NULL DEFAULT clock_timestamp()
                )
                """
            )
        for version, name, text in migrations()[found:]:
            await session.script(text)
            await session.change("schema_migrated", version, name)


def _require_known(found: int) -> None:
    if found > KNOWN_VERSION:
        raise SchemaTooNew(found, KNOWN_VERSION)
    if found < KNOWN_VERSION:
        raise SchemaTooOld(found, KNOWN_VERSION)
