"""Provides the storage's PostgreSQL transactions, with named queries, schema migration and error translation.

Invariants:

- Every wait has a timeout. An unreachable server is retried by the next call, never in the background.
- No error message contains a secret.
- The schema's version is checked before any other query. An older schema is migrated if that is allowed, and a newer
  one is refused.
- All pending migrations run once, in one transaction, under a lock. A released migration is never edited.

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

from garbagetruck.base.printing import redact_secrets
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

# Maps a SQLSTATE code, or its two-character class, to the storage error to raise.
# See https://www.postgresql.org/docs/current/errcodes-appendix.html
_BY_SQLSTATE: dict[str, type[StorageFailed]] = {
    "08": StorageUnreachable,  # connection exceptions
    "25006": StorageUnreachable,  # the server is read-only, so the next connection must find the primary
    "25P03": StorageTimedOut,  # idle-in-transaction timeout
    "28": StorageMisconfigured,  # login refused
    "3D": StorageMisconfigured,  # no such database
    "3F": StorageMisconfigured,  # no such schema
    "40": StorageTimedOut,  # rolled back because of a conflict
    "42501": StorageMisconfigured,  # insufficient privilege
    "42P01": StorageMisconfigured,  # no such table
    "53100": StorageFull,
    "53": StorageUnreachable,  # out of memory or connections
    "55P03": StorageTimedOut,  # lock timeout
    "57014": StorageTimedOut,  # statement timeout
    "57": StorageUnreachable,  # the server is shutting down or starting up
    "58030": StorageUnreachable,  # I/O error on the server's disk
}


def to_storage_error(error: BaseException, action: str, secrets: tuple[str, ...]) -> StorageFailed | None:
    """Convert a driver or network error to a storage error, with `secrets` removed from its message.

    Returns None for a bug or a cancellation, which must propagate unchanged.
    """
    kind = _classify_error(error)
    if kind is None:
        return None
    message = str(error) or type(error).__name__
    return kind(f"{action} in PostgreSQL: {redact_secrets(message, secrets)[:MESSAGE_LENGTH_MAX]}")


def _classify_error(error: BaseException) -> type[StorageFailed] | None:
    if isinstance(error, asyncpg.DataError):
        return None  # this is our bug: a query argument does not fit its column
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
def load_queries() -> dict[str, str]:
    """Load the SQL statements in `storage/sql/queries`, keyed by the `-- name: NAME` line that precedes each."""
    found: dict[str, str] = {}
    for file in sorted((_SQL / "queries").iterdir(), key=lambda each: each.name):
        _, *parts = _NAME.split(file.read_text(encoding="utf-8"))
        for name, text in zip(parts[::2], parts[1::2], strict=True):
            assert name not in found, f"{name} is there twice"
            found[name] = text.strip()
    return found


@cache
def load_migrations(folder: str = "migrations") -> tuple[tuple[int, str, str], ...]:
    """Load the migrations in `folder` as (version, name, SQL). Their versions are consecutive, starting at 1."""
    found = sorted((file.name, file.read_text(encoding="utf-8")) for file in (_SQL / folder).iterdir())
    numbered = tuple((int(name.partition("_")[0]), name.removesuffix(".sql"), text) for name, text in found)
    assert [version for version, _, _ in numbered] == list(range(1, len(numbered) + 1))
    return numbered


# -- Connections -------------------------------------------------------------------------------------------------------

TRANSACTION_STATEMENTS_MAX = 10
"""The timeout of a whole transaction, as a multiple of the response timeout for one statement."""
ISOLATION = "read_committed"
"""The isolation level of all storage transactions, regardless of the database's default.

After waiting for a lock, a writer must see what was committed during the wait.
"""

Record = tuple[object, ...]


@dataclass
class Session:
    """Runs named queries in one open transaction. Only one task may use it, and only until the transaction ends."""

    connection: Any

    async def fetch_rows(self, name: str, *arguments: object) -> list[Any]:
        found: list[Any] = await self.connection.fetch(load_queries()[name], *arguments)
        return found

    async def fetch_row(self, name: str, *arguments: object) -> Any:
        """Run the named query, and return its first row, or None if there are no rows."""
        return await self.connection.fetchrow(load_queries()[name], *arguments)

    async def fetch_value(self, name: str, *arguments: object) -> Any:
        """Run the named query, and return the first column of its first row, or None if there are no rows."""
        return await self.connection.fetchval(load_queries()[name], *arguments)

    async def execute(self, name: str, *arguments: object) -> int:
        """Run the named statement, and return the number of rows that it inserted, updated or deleted."""
        status: str = await self.connection.execute(load_queries()[name], *arguments)
        return int(status.rpartition(" ")[2])

    async def copy(self, table: str, columns: tuple[str, ...], records: list[Record] | AsyncIterable[Record]) -> None:
        """Bulk-insert rows with a binary COPY."""
        await self.connection.copy_records_to_table(table, records=records, columns=columns)

    async def run_script(self, text: str) -> None:
        """Run raw SQL instead of a named query. Migrations use this."""
        await self.connection.execute(text)


class Connections:
    """Runs transactions on pooled connections. A connection that closed while idle is replaced silently.

    The `prepare` callback runs before the first transaction, after a StorageFailed, and on every new connection,
    because the server or its schema may have changed by then.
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
            writable=False,  # snapshots may be listed and verified on a standby
            harmless=(StorageRefused,),
        )
        self._pool = Pool(pooled, self._prepare_new_connection)

    async def open(self) -> None:
        """Create the connection pool. No connection is made until the first transaction."""
        await self._pool.open()

    async def _prepare_new_connection(self, connection: Any) -> None:
        if self._prepared:  # otherwise `transaction` is about to call `prepare` itself
            await self._prepare(Session(connection))

    async def close(self) -> None:
        await self._pool.close()

    @asynccontextmanager
    async def transaction(self, action: str) -> AsyncIterator[Session]:
        """Yield a transaction that commits when the block ends, and rolls back if the block raises.

        Raises StorageFailed. If a driver or network error caused it, its message starts with `action`.
        """
        if not self._prepared:
            async with self._preparing:
                if not self._prepared:
                    async with self._borrow_transaction(action) as session:
                        await self._prepare(session)
                    self._prepared = True
        try:
            async with self._borrow_transaction(action) as session:
                yield session
        except StorageFailed:
            self._prepared = False
            raise

    @asynccontextmanager
    async def _borrow_transaction(self, action: str) -> AsyncIterator[Session]:
        """Yield a transaction with a timeout, and translate driver errors. Unlike `transaction`, skip `prepare`."""
        answer_s = self._settings.answer_timeout_ms / 1_000
        wait_s = self._settings.connect_timeout_ms / 1_000 + answer_s
        try:
            async with (
                asyncio.timeout(TRANSACTION_STATEMENTS_MAX * answer_s),
                self._pool.transaction(ISOLATION, wait_s=wait_s) as connection,
            ):
                yield Session(connection)
        except Exception as error:
            failed = to_storage_error(error, action, self._secrets)
            if failed is None:
                raise
            has_secret = redact_secrets(str(error), self._secrets) != str(error)
            cause = None if has_secret else error
            raise failed from cause

    def _read_password(self) -> str:
        """Read the password file. The file is small and local, so it is read on the event loop."""
        try:
            password = self._settings.read_password()
        except (OSError, ValueError) as error:
            raise StorageMisconfigured(f"the password cannot be read: {error}") from error
        if not password:
            raise StorageMisconfigured(f"the password cannot be read: {self._settings.password_file} is empty")
        self._secrets = (password,)
        return password


# -- Schema ------------------------------------------------------------------------------------------------------------

KNOWN_VERSION = len(load_migrations())
TABLES = ("clusters", "incarnations", "snapshots", "snapshot_chunks", "archive_spans", "archive_entries")
LOCK_KEY_HIGH = 0x6774_7363
"""The upper 32 bits of the advisory lock's key. They avoid collisions with other programs in the same database."""


class Schema:
    """Checks and migrates the database schema that holds the snapshots and the archive."""

    def __init__(self, settings: PostgresSettings) -> None:
        self._settings = settings

    async def prepare(self, session: Session) -> None:
        """Migrate the schema if it is outdated and the settings allow it. Raises SchemaTooNew and SchemaTooOld."""
        found = await self._read_version(session)
        if found < KNOWN_VERSION and self._settings.migrate:
            lock_key = LOCK_KEY_HIGH << 32 | zlib.crc32(self._settings.schema.encode())
            await session.fetch_value("schema_lock", lock_key)
            found = await self._read_version(session)  # another node may have migrated while we waited for the lock
            if found < KNOWN_VERSION:
                await self._migrate(session, found)
                return
        _require_current_version(found)

    async def check(self, session: Session) -> None:
        """Raise StorageMisconfigured unless a node could write its backups to this schema. Changes nothing."""
        name = self._settings.schema
        if await session.fetch_value("server_is_read_only"):
            raise StorageMisconfigured("the server is a standby, or read-only for this role; use the primary's address")
        if lacking := await session.fetch_value("schema_privileges_lacking", name, TABLES):
            problem = f"the role lacks {lacking} in schema {name}"
            raise StorageMisconfigured(f"{problem}; grant it (docs/operations/storage.md)")
        found = await self._read_version(session)
        if found >= KNOWN_VERSION or not self._settings.migrate:
            _require_current_version(found)
        elif not await session.fetch_value("schema_may_create", name):
            remedy = "grant it CREATE, or let the owner run `garbagetruck snapshot migrate`"
            raise StorageMisconfigured(f"the role may not create the tables of schema {name}; {remedy}")

    async def _read_version(self, session: Session) -> int:
        """Return the schema's current version, or 0 if its tables do not exist yet."""
        if not await session.fetch_value("table_exists", self._settings.schema, "schema_migrations"):
            return 0
        version: int = await session.fetch_value("schema_version")
        return version

    async def _migrate(self, session: Session, found: int) -> None:
        if found == 0:
            name = self._settings.schema
            # Create the schema only if it is missing, because the role may lack the privilege to create schemas.
            await session.run_script(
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
        for version, name, text in load_migrations()[found:]:
            await session.run_script(text)
            await session.execute("schema_migrated", version, name)


def _require_current_version(found: int) -> None:
    if found > KNOWN_VERSION:
        raise SchemaTooNew(found, KNOWN_VERSION)
    if found < KNOWN_VERSION:
        raise SchemaTooOld(found, KNOWN_VERSION)
