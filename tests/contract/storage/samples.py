"""Records to store."""

import secrets
from collections.abc import AsyncIterator, Sequence
from typing import Any

from garbagetruck.storage.history import Extent, Gap, HistoryRow, Position, Search
from garbagetruck.storage.protocol import Storage
from garbagetruck.storage.records import ArchivedEntry, Incarnation, SnapshotHeader, Span, StoredSnapshot, Writer

FIRST = Incarnation(1, "first")
SECOND = Incarnation(2, "second")
LEADER = Writer(FIRST, 3)
SUCCESSOR = Writer(FIRST, 4)
DAY_MS = 86_400_000
NOON_MS = 1_773_489_600_000
"""Of 14 March 2026, in UTC."""


def header(index: int = 10, **changes: Any) -> SnapshotHeader:
    given: dict[str, Any] = {
        "snapshot_id": secrets.token_hex(8),
        "incarnation": FIRST,
        "node_id": "n1",
        "index": index,
        "term": 3,
        "clock_ms": 1_000 * index,
        "format": 1,
        "digest": "d1g357",
        "taken_at_ms": 1_000_000 + index,
    }
    return SnapshotHeader(**(given | changes))


def entries(first: int, last: int, term: int = 3) -> list[ArchivedEntry]:
    return [ArchivedEntry(index, term, f"{index}/{term}".encode(), 7_000 + index) for index in range(first, last + 1)]


def chunks_of(snapshot_id: str, count: int = 5, size_bytes: int = 100) -> list[bytes]:
    return [f"{snapshot_id}:{number}:".encode().ljust(size_bytes, b"x") for number in range(count)]


async def store(storage: Storage, of: SnapshotHeader, chunks: Sequence[bytes] | None = None) -> StoredSnapshot:
    """A whole snapshot."""
    sink = await storage.snapshots.begin(of)
    for chunk in chunks_of(of.snapshot_id) if chunks is None else chunks:
        await sink.write(chunk)
    return await sink.finish()


async def archive(storage: Storage, last: int, writer: Writer = LEADER) -> Span:
    """An archive from the first entry on."""
    await storage.archive.resume(writer)
    await storage.archive.begin_span(writer, 1)
    return await storage.archive.append(writer, entries(1, last, writer.term))


async def collect[T](found: AsyncIterator[T], into: list[T]) -> None:
    """What comes before it ends, however it ends."""
    async for each in found:
        into.append(each)  # noqa: PERF401  # what came before an error is to be seen


async def content(storage: Storage, snapshot_id: str) -> list[bytes]:
    return [chunk async for chunk in storage.snapshots.read(snapshot_id)]


async def archived(storage: Storage, first: int, last: int | None = None, incarnation: int = 1) -> list[ArchivedEntry]:
    return [entry async for entry in storage.archive.read(incarnation, first, last)]


def ended(resource: str, after_noon_ms: int = 0, **changes: Any) -> HistoryRow:
    given: dict[str, Any] = {"namespace": "default", "generation": 1, "step": 0, "handler": "file"}
    given |= {"target": f"file:/data/{resource}", "outcome": "deleted"}
    return HistoryRow(at_ms=NOON_MS + after_noon_ms, resource=resource, **(given | changes))


async def record(storage: Storage, *rows: HistoryRow, gap: Gap | None = None) -> Extent:
    """Append to the history, as the endings of the next log entry."""
    extent = await storage.history.extent()
    seen = extent and extent.position
    reached = Position(1, seen.index + 1 if seen else 1, rows[-1].at_ms)
    return await storage.history.append(FIRST, seen, reached, rows, gap)


async def found(storage: Storage, rows_max: int = 1_000, **filters: Any) -> list[HistoryRow]:
    """The rows of all pages."""
    rows, after = [], None
    while True:
        page = await storage.history.search(Search(**filters), after, rows_max)
        assert len(page.rows) <= rows_max
        rows += page.rows
        if (after := page.next_after) is None:
            return rows
