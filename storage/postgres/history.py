"""Stores the cleanup history in PostgreSQL, in three tables.

One table holds the rows that users can query. The others hold the period that the history covers (its extent), and the
gaps in that period.

Invariants:

- Writers are serialized by a lock on the cluster's extent row. After taking the lock, a writer checks that no restored
  cluster has replaced its own. The first append has no row to lock (see `_store_extent`). Rows, gaps and extent change
  in one transaction.
- Snapshots and the archive share no lock with the history, and need none of its tables. The history never uses more
  than half of the connections.
- One page of a search reads a limited number of rows. Searches run one at a time, so that they cannot starve the
  writer.
"""

import asyncio
import zlib
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any, override

import msgspec

from garbagetruck.storage import history, rules
from garbagetruck.storage.errors import HistoryMoved, SchemaTooNew, StorageMisconfigured
from garbagetruck.storage.history import (
    PAGE_ROWS_MAX,
    TIME_MS_MAX,
    Cursor,
    Extent,
    Gap,
    HistoryRow,
    Page,
    Position,
    Search,
    datetime_to_ms,
    ms_to_datetime,
)
from garbagetruck.storage.postgres.connections import LOCK_KEY_HIGH, Connections, Record, Session, load_migrations
from garbagetruck.storage.postgres.settings import PostgresSettings
from garbagetruck.storage.protocol import HistoryStorage
from garbagetruck.storage.records import INTEGER_MAX, Incarnation

SLICE_ROWS_MAX = 200_000
"""The most rows that a search may scan, in time order, to produce one page of results."""
NAMED_ROWS_MAX = 10_000
"""A search uses the index on resource names if fewer rows than this match its name or prefix."""
EXPIRE_ROWS_MAX = 5_000
"""The most rows that one transaction deletes. Appends are blocked while that transaction runs."""
ROWS_PER_TURN = 100
"""How many rows an append encodes before it yields to the event loop."""

TABLES = ("history", "history_extents", "history_gaps")

_COLUMNS = (
    "cluster_id",
    "number",
    "ended_at",
    "namespace",
    "resource",
    "generation",
    "step",
    "handler",
    "target",
    "outcome",
    "last_holder",
    "labels",
    "actor",
    "trash_until",
    "plain_target",
    "cause",
    "reason",
    "removed_bytes",
)
_GAP_COLUMNS = ("cluster_id", "number", "from_at", "to_at", "reason")
_AFTER_ALL_NAMES = "\U0010ffff" * 256
"""A suffix that gives the upper bound of a prefix search. No name sorts after it, as names have at most 1,024 bytes."""


class PostgresHistory(HistoryStorage):
    def __init__(self, connections: Connections, settings: PostgresSettings, cluster_id: str) -> None:
        self._connections = connections
        self._connection_limit = asyncio.Semaphore(max(1, settings.connections_max // 2))
        self._schema = HistorySchema(settings)
        self._cluster_id = cluster_id
        self._searching = asyncio.Lock()

    @override
    async def extent(self) -> Extent | None:
        async with self._transaction("reading the history's time range") as session:
            return await self._fetch_extent(session)

    @override
    async def append(
        self,
        incarnation: Incarnation,
        seen: Position | None,
        reached: Position,
        rows: Sequence[HistoryRow],
        gap: Gap | None = None,
    ) -> Extent:
        async with self._transaction("adding to the history") as session:
            before, rows_written = await self._lock_for_writing(session, incarnation)
            extent = history.extent_after_append(before, incarnation, seen, reached, rows, gap)
            await self._store_extent(session, before, extent, rows_written + len(rows))
            if rows:
                await session.copy("history", _COLUMNS, self._encode_rows(rows, rows_written))
        return extent

    @override
    async def search(self, search: Search, after: Cursor | None = None, rows_max: int = PAGE_ROWS_MAX) -> Page:
        search = history.sanitize_search(search)
        rows_max = min(rows_max, PAGE_ROWS_MAX)
        if search.name and not search.name.startswith(search.name_prefix):
            return Page([], None)
        if search.name:
            name_range = search.name, search.name
        else:
            name_range = search.name_prefix, search.name_prefix + _AFTER_ALL_NAMES
        at_ms, number = min(after or (TIME_MS_MAX, INTEGER_MAX), (search.until_ms, INTEGER_MAX))
        below = ms_to_datetime(history.clamp_time_ms(at_ms)), min(max(number, 0), INTEGER_MAX)
        next_slice = self._cluster_id, *below, ms_to_datetime(search.since_ms), SLICE_ROWS_MAX
        filters = *name_range, search.namespace, list(search.outcomes), search.plain_target
        granted = list(search.granted_namespaces), list(search.granted_names)
        causes = list(search.causes), list(search.except_causes)
        other_targets = list(search.plain_other_targets)
        async with self._searching, self._transaction("searching the history") as session:
            await session.fetch_rows("history_by_indexes")
            by_name = False
            if search.name or search.name_prefix:
                named_count = await session.fetch_value("history_count_named", *name_range, NAMED_ROWS_MAX)
                by_name = named_count < NAMED_ROWS_MAX
            rows = await session.fetch_rows(
                "history_search", *next_slice, by_name, *filters, rows_max, *granted, *causes, other_targets
            )
            if len(rows) == rows_max:
                last = rows[-1]
            elif by_name:
                last = None
            else:
                last = await session.fetch_row("history_slice_end", *next_slice)
        next_after = None if last is None else _cursor_from_record(last)
        # If rows were inserted between the two queries, the page ends sooner. Leave later results to the next page.
        page_end = next_after or (0, 0)
        return Page(
            [(_cursor_from_record(row), _row_from_record(row)) for row in rows if _cursor_from_record(row) >= page_end],
            next_after,
        )

    @override
    async def expire(self, incarnation: Incarnation, before_ms: int) -> bool:
        async with self._transaction("expiring the history") as session:
            before, rows_written = await self._lock_for_writing(session, incarnation)
            if before is None:
                return False
            extent = history.extent_after_expiry(before, before_ms)
            await self._store_extent(session, before, extent, rows_written)
            await session.fetch_rows("history_by_indexes")
            below = ms_to_datetime(history.clamp_time_ms(min(before_ms, extent.begins_at_ms)))
            deleted_count = await session.execute("history_expire", self._cluster_id, below, EXPIRE_ROWS_MAX)
            return deleted_count == EXPIRE_ROWS_MAX

    @asynccontextmanager
    async def _transaction(self, action: str) -> AsyncIterator[Session]:
        """Yield a transaction in which the history's tables are up to date. Raises StorageFailed."""
        async with self._connection_limit, self._connections.transaction(action) as session:
            try:
                await self._schema.prepare(session)
            except StorageMisconfigured as error:
                # Raising inside the transaction would close a connection that the archive also uses.
                schema_error = error
            else:
                yield session
                return
        raise schema_error

    async def _lock_for_writing(self, session: Session, incarnation: Incarnation) -> tuple[Extent | None, int]:
        """Lock out other writers, and return the period that the history covers and its count of written rows.

        Before the first append there is no row to lock, and the result is `(None, 0)`. Raises Fenced if a restored
        cluster has replaced the writer.
        """
        rows_written = await session.fetch_value("history_lock", self._cluster_id)
        fence = await session.fetch_row("incarnation_fence", self._cluster_id, incarnation.number)
        rules.require_current_incarnation(incarnation, fence["reserved_id"], fence["highest"])
        if rows_written is None:
            return None, 0
        return await self._fetch_extent(session), rows_written

    async def _fetch_extent(self, session: Session) -> Extent | None:
        rows = await session.fetch_rows("history_extent", self._cluster_id)
        if not rows:
            return None
        first = rows[0]
        return Extent(
            datetime_to_ms(first["begins_at"]),
            Position(first["incarnation"], first["index"], datetime_to_ms(first["reaches_at"])),
            tuple(
                Gap(datetime_to_ms(row["from_at"]), datetime_to_ms(row["to_at"]), row["reason"])
                for row in rows
                if row["from_at"] is not None
            ),
        )

    async def _store_extent(self, session: Session, before: Extent | None, extent: Extent, rows_written: int) -> None:
        """Store the period that the history now covers, and its gaps.

        The very first append has no row to lock yet, so two writers can race. The loser raises HistoryMoved.
        """
        cluster_id = self._cluster_id
        position = extent.position
        values = (
            ms_to_datetime(extent.begins_at_ms),
            ms_to_datetime(position.at_ms),
            position.incarnation,
            position.index,
            rows_written,
        )
        statement = "history_extent_insert" if before is None else "history_extent_update"
        if not await session.execute(statement, cluster_id, *values):
            raise HistoryMoved
        if before is None or before.gaps != extent.gaps:
            await session.execute("history_gaps_delete", cluster_id)
            gaps: list[Record] = [
                (cluster_id, number, ms_to_datetime(gap.from_ms), ms_to_datetime(gap.to_ms), gap.reason)
                for number, gap in enumerate(extent.gaps, start=1)
            ]
            await session.copy("history_gaps", _GAP_COLUMNS, gaps)

    async def _encode_rows(self, rows: Sequence[HistoryRow], rows_written: int) -> AsyncIterator[Record]:
        for number, row in enumerate(map(history.sanitize_row, rows), start=rows_written + 1):
            if number % ROWS_PER_TURN == 0:
                await asyncio.sleep(0)
            normalized_target = history.normalize_target(row.target)
            yield (
                self._cluster_id,
                number,
                ms_to_datetime(row.at_ms),
                row.namespace,
                row.resource,
                row.generation,
                row.step,
                row.handler,
                row.target,
                row.outcome,
                row.last_holder,
                msgspec.json.encode(dict(row.labels)).decode(),
                row.actor,
                ms_to_datetime(row.trash_until_ms) if row.trash_until_ms else None,
                None if normalized_target == row.target else normalized_target,
                row.cause,
                row.reason,
                row.removed_bytes,
            )


def _cursor_from_record(row: Any) -> Cursor:
    return datetime_to_ms(row["ended_at"]), row["number"]


def _row_from_record(row: Any) -> HistoryRow:
    return HistoryRow(
        at_ms=datetime_to_ms(row["ended_at"]),
        namespace=row["namespace"],
        resource=row["resource"],
        generation=row["generation"],
        step=row["step"],
        handler=row["handler"],
        target=row["target"],
        outcome=row["outcome"],
        last_holder=row["last_holder"],
        labels=msgspec.json.decode(row["labels"]),
        actor=row["actor"],
        trash_until_ms=0 if row["trash_until"] is None else datetime_to_ms(row["trash_until"]),
        cause=row["cause"],
        reason=row["reason"],
        removed_bytes=row["removed_bytes"],
    )


# -- Schema ------------------------------------------------------------------------------------------------------------

MIGRATIONS = load_migrations("history_migrations")
IGNORABLE = (2,)
"""The versions of the backward-compatible migrations, after which older nodes can still use the tables."""
ENCODINGS = ("UTF8", "SQL_ASCII")
"""The supported database encodings. Other encodings cannot store every resource name."""


class HistorySchema:
    """Checks and migrates the history's tables, which are in the storage's schema but are versioned separately."""

    def __init__(self, settings: PostgresSettings) -> None:
        self._settings = settings

    async def prepare(self, session: Session) -> None:
        """Run any pending migrations. Raise StorageMisconfigured if they are not allowed. The schema must exist."""
        if await self._find_pending_migrations(session):
            lock_key = LOCK_KEY_HIGH << 32 | zlib.crc32(f"{self._settings.schema}.history".encode())
            await session.fetch_value("schema_lock", lock_key)
            # Check again, because another node may have migrated while we waited for the lock.
            for version, name, text in await self._find_pending_migrations(session):
                await session.run_script(text)
                # Record a backward-compatible migration under a negative version, so that older nodes do not refuse
                # the tables as too new.
                recorded_version = -version if version in IGNORABLE else version
                await session.execute("history_migrated", recorded_version, name)

    async def check(self, session: Session) -> None:
        """Raise StorageMisconfigured unless a node could write the history to this schema. Changes nothing."""
        name = self._settings.schema
        if lacking := await session.fetch_value("schema_privileges_lacking", name, TABLES):
            problem = f"the role lacks {lacking} on the history's tables in schema {name}"
            raise StorageMisconfigured(f"{problem}; grant it (docs/operations/storage.md)")
        await self._find_pending_migrations(session)

    async def _find_pending_migrations(self, session: Session) -> Sequence[tuple[int, str, str]]:
        """Return the migrations that have not run yet.

        Raises StorageMisconfigured if they may not be run, the tables are too new, or the encoding is unsupported.
        """
        name = self._settings.schema
        found = 0
        required = 0
        if (encoding := await session.fetch_value("server_encoding")) not in ENCODINGS:
            raise StorageMisconfigured(f"the database's encoding is {encoding}; the history needs a database in UTF8")
        if await session.fetch_value("table_exists", name, "history_migrations"):
            found, required = await session.fetch_row("history_version")
        if required > len(MIGRATIONS):
            raise SchemaTooNew(required, len(MIGRATIONS))
        privilege_query = "history_may_alter" if found else "schema_may_create"
        if found < len(MIGRATIONS) and not (
            self._settings.migrate and await session.fetch_value(privilege_query, name)
        ):
            verb = "alter" if found else "create"
            why = f"the role may not {verb} them" if self._settings.migrate else "storage.migrate is off"
            state = "outdated" if found else "missing"
            problem = f"the history's tables in schema {name} are {state}, and {why}"
            raise StorageMisconfigured(f"{problem}; let the schema's owner run `garbagetruck snapshot migrate`")
        return MIGRATIONS[found:]
