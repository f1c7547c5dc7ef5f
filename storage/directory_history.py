"""The history in a folder, as JSON Lines that other programs can read.

::

    FOLDER/cluster-ID/history/
      lock
      head.json            the extent, and how many bytes of each day's file count
      2026-03-14.jsonl     the rows of one UTC day, in the order in which they were written

Invariants:

- The head lists a file before that is created, and counts its rows after they are durable. Bytes beyond that count were
  never acknowledged: no search reads them, and the next write removes them.
- People may shorten or delete a day's file. The history then goes on with what is left, and states a gap for that day.
  A file that the head does not list was put there by people, and counts as it is.
- Writers hold the history's own lock, and check the fence under it. Readers take no lock.

Threads: callers are on the event loop. Writes run on one thread, and reads on another.
"""

import asyncio
import datetime as dt
import os
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, TypeVar

import msgspec
from typing_extensions import override

from garbagetruck.base.files import PRIVATE, replace_file
from garbagetruck.base.units import DAY_MS
from garbagetruck.storage import history
from garbagetruck.storage.directory_files import locked, storage_errors, write_all
from garbagetruck.storage.errors import StorageDamaged
from garbagetruck.storage.history import (
    PAGE_ROWS_MAX,
    Cursor,
    Extent,
    Gap,
    HistoryRow,
    Page,
    Position,
    Search,
    milliseconds,
    moment,
)
from garbagetruck.storage.protocol import HistoryStorage
from garbagetruck.storage.records import Incarnation

BLOCK_BYTES = 128 * 1024
"""A search reads this much at once, and more only for a longer line."""
SLICE_BYTES_MAX = 8 * 1024 * 1024
"""One page of a search ends once it has read this much."""
EXPIRE_FILES_MAX = 10

HEAD = "head.json"
SUFFIX = ".jsonl"
FILE_CHANGED = "the file of this day was changed or deleted"

R = TypeVar("R")
Moment = Annotated[dt.datetime, msgspec.Meta(tz=True)]


class Line(msgspec.Struct, gc=False):
    """A row in a file. The fields are named as the columns in PostgreSQL. A reader ignores those it lacks."""

    ended_at: Moment
    namespace: str
    resource: str
    generation: int
    step: int
    handler: str
    target: str
    outcome: str
    last_holder: str
    labels: dict[str, str]
    actor: str
    trash_until: Moment | None
    cause: str = ""
    reason: str = ""
    removed_bytes: int | None = None


@dataclass(frozen=True, slots=True)
class Head:
    """The only authority on what the history holds."""

    extent: Extent | None
    sizes: dict[dt.date, int]
    """The bytes that count, of each day's file."""


class DirectoryHistory(HistoryStorage):
    """`require` blocks, and raises Fenced. The threads start with the first calls, and end after `close`."""

    def __init__(self, folder: Path, require: Callable[[Incarnation], None]) -> None:
        self._folder = folder
        self._require = require
        self._writing = ThreadPoolExecutor(1, thread_name_prefix="history-write")
        self._reading = ThreadPoolExecutor(1, thread_name_prefix="history-read")

    def close(self) -> None:
        for executor in (self._writing, self._reading):
            executor.shutdown(wait=False, cancel_futures=True)

    @override
    async def extent(self) -> Extent | None:
        return await self._run(self._reading, "looking at the history in", lambda: self._head().extent)

    @override
    async def append(
        self,
        incarnation: Incarnation,
        seen: Position | None,
        reached: Position,
        rows: Sequence[HistoryRow],
        gap: Gap | None = None,
    ) -> Extent:
        def job() -> Extent:
            with self._locked(incarnation) as head:
                extent = history.appended(head.extent, incarnation, seen, reached, rows, gap)
                self._put(Head(extent, self._write(head, rows)))
                return extent

        return await self._run(self._writing, "adding to the history in", job)

    @override
    async def search(self, search: Search, after: Cursor | None = None, rows_max: int = PAGE_ROWS_MAX) -> Page:
        search = history.storable_search(search)
        rows_max = min(rows_max, PAGE_ROWS_MAX)
        return await self._run(self._reading, "searching the history in", lambda: self._page(search, after, rows_max))

    @override
    async def expire(self, incarnation: Incarnation, before_ms: int) -> bool:
        def job() -> bool:
            with self._locked(incarnation) as head:
                if head.extent is None:
                    return False
                extent = history.expired(head.extent, before_ms - before_ms % DAY_MS)
                below = _day(history.storable_ms(min(before_ms, extent.begins_at_ms)))
                old = sorted(day for day in head.sizes if day < below)
                if extent != head.extent:
                    self._put(replace(head, extent=extent))
                for day in old[:EXPIRE_FILES_MAX]:
                    self._file(day).unlink(missing_ok=True)
                return len(old) > EXPIRE_FILES_MAX

        return await self._run(self._writing, "expiring the history in", job)

    async def _run(self, executor: Executor, doing: str, job: Callable[[], R]) -> R:
        with storage_errors(doing, self._folder):
            return await asyncio.get_running_loop().run_in_executor(executor, job)

    def _file(self, day: dt.date) -> Path:
        return self._folder / f"{day}{SUFFIX}"

    # --- the head -----------------------------------------------------------------------------------------------------

    def _head(self) -> Head:
        """The stored head, corrected for what people did to the files."""
        return self._corrected(self._stored_head(), self._sizes_on_disk())

    def _stored_head(self) -> Head:
        path = self._folder / HEAD
        try:
            return msgspec.json.decode(path.read_bytes(), type=Head)
        except FileNotFoundError:
            return Head(None, {})
        except (msgspec.MsgspecError, UnicodeError) as error:
            remedy = "delete it: the rows stay, and the history counts as complete only from then on"
            raise StorageDamaged(f"{path} cannot be read: {error}; {remedy}") from error

    def _sizes_on_disk(self) -> dict[dt.date, int]:
        sizes = {}
        with suppress(FileNotFoundError), os.scandir(self._folder) as entries:
            for entry in entries:
                with suppress(ValueError, FileNotFoundError):  # not one of our files, or expired meanwhile
                    day = dt.date.fromisoformat(entry.name.removesuffix(SUFFIX))
                    if entry.name == f"{day}{SUFFIX}":
                        sizes[day] = entry.stat().st_size
        return sizes

    def _corrected(self, head: Head, on_disk: dict[dt.date, int]) -> Head:
        extent = head.extent
        sizes = {}
        for day in sorted({*head.sizes, *on_disk}):
            path = self._file(day)
            counted = head.sizes.get(day)
            size = on_disk.get(day, 0)
            # Bytes beyond the count are a crash's, unless no line ends at the count any more.
            is_intact = counted == size or (
                counted is not None and counted < size and _whole_lines(path, counted) == counted
            )
            if day in on_disk:
                sizes[day] = (counted or 0) if is_intact else _whole_lines(path, size)
            if counted and not is_intact and extent is not None:
                from_ms = max(_number(day) * DAY_MS, extent.begins_at_ms)
                to_ms = min((_number(day) + 1) * DAY_MS - 1, extent.position.at_ms)
                if from_ms <= to_ms:
                    extent = history.with_gap(extent, Gap(from_ms, to_ms, FILE_CHANGED))
        return Head(extent, sizes)

    def _put(self, head: Head) -> None:
        """This also makes the names of new files durable, since it syncs the folder."""
        replace_file(self._folder / HEAD, msgspec.json.encode(head) + b"\n")

    # --- writing ------------------------------------------------------------------------------------------------------

    @contextmanager
    def _locked(self, incarnation: Incarnation) -> Iterator[Head]:
        """Exclude other writers, remove what a crash has left, and yield the head. Raises Fenced."""
        with locked(self._folder):
            self._require(incarnation)
            stored = self._stored_head()
            on_disk = self._sizes_on_disk()
            head = self._corrected(stored, on_disk)
            if head != stored:
                self._put(head)
            for day, size in head.sizes.items():
                if on_disk.get(day, 0) > size:
                    os.truncate(self._file(day), size)
            yield head

    def _write(self, head: Head, rows: Sequence[HistoryRow]) -> dict[dt.date, int]:
        """Write the rows durably, and return the sizes that count them."""
        lines = defaultdict(list)
        for row in map(history.storable_row, rows):
            lines[_day(row.at_ms)].append(_encoded(row))
        sizes = dict.fromkeys(lines, 0) | head.sizes
        if sizes != head.sizes:
            self._put(replace(head, sizes=sizes))
        for day, of_day in lines.items():
            content = b"".join(of_day)
            fd = os.open(self._file(day), os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, PRIVATE)
            try:
                write_all(fd, content, sizes[day])
                os.fdatasync(fd)
            finally:
                os.close(fd)
            sizes[day] += len(content)
        return sizes

    # --- searching ----------------------------------------------------------------------------------------------------

    def _page(self, search: Search, after: Cursor | None, rows_max: int) -> Page:
        """A cursor is a day's number and an offset in its file."""
        found = []
        read_bytes = 0
        for day, size in sorted(self._head().sizes.items(), reverse=True):
            number = _number(day)
            if not _day(search.since_ms) <= day <= _day(search.until_ms) or (after and number > after[0]):
                continue
            end = min(size, after[1]) if after and number == after[0] else size
            for start, block in _blocks(self._file(day), end):
                for offset, row in _matching(search, block, start, self._file(day)):
                    found.append(((number, offset), row))
                    if len(found) == rows_max:
                        return Page(found, (number, offset))
                read_bytes += len(block)
                if read_bytes >= SLICE_BYTES_MAX:
                    return Page(found, (number, start))
        return Page(found, None)


def _day(at_ms: int) -> dt.date:
    return moment(at_ms).date()


def _number(day: dt.date) -> int:
    """Days since 1970."""
    return (day - dt.date(1970, 1, 1)).days


# -- Lines -------------------------------------------------------------------------------------------------------------

_LINE = msgspec.json.Decoder(Line)


def _encoded(row: HistoryRow) -> bytes:
    line = Line(
        ended_at=moment(row.at_ms),
        namespace=row.namespace,
        resource=row.resource,
        generation=row.generation,
        step=row.step,
        handler=row.handler,
        target=row.target,
        outcome=row.outcome,
        last_holder=row.last_holder,
        labels=dict(row.labels),
        actor=row.actor,
        trash_until=moment(row.trash_until_ms) if row.trash_until_ms else None,
        cause=row.cause,
        reason=row.reason,
        removed_bytes=row.removed_bytes,
    )
    return msgspec.json.encode(line) + b"\n"


def _row(line: Line) -> HistoryRow:
    return HistoryRow(
        at_ms=milliseconds(line.ended_at),
        namespace=line.namespace,
        resource=line.resource,
        generation=line.generation,
        step=line.step,
        handler=line.handler,
        target=line.target,
        outcome=line.outcome,
        last_holder=line.last_holder,
        labels=line.labels,
        actor=line.actor,
        trash_until_ms=0 if line.trash_until is None else milliseconds(line.trash_until),
        cause=line.cause,
        reason=line.reason,
        removed_bytes=line.removed_bytes,
    )


def _matching(search: Search, block: bytes, start: int, path: Path) -> Iterator[tuple[int, HistoryRow]]:
    """Yield the block's matching rows with their offsets, the last first. Raises StorageDamaged."""
    offset = start + len(block)
    prefix = search.name or search.name_prefix
    for text in reversed(block.split(b"\n")[:-1]):
        offset -= len(text) + 1
        try:
            line = _LINE.decode(text)
        except (msgspec.MsgspecError, UnicodeError) as error:
            raise StorageDamaged(f"the line at byte {offset} of {path} is no row: {error}; delete that line") from error
        # Making a row costs more than decoding its line, so the filters that most lines fail come first.
        if (
            search.grants(line.namespace, line.resource)
            and line.resource.startswith(prefix)
            and search.matches_target(line.target)
            and search.matches(row := _row(line))
        ):
            yield offset, row


def _blocks(path: Path, end: int) -> Iterator[tuple[int, bytes]]:
    """Yield the whole lines before `end` in blocks, the last block first, each with its offset."""
    with suppress(FileNotFoundError), path.open("rb") as file:  # it may have expired meanwhile
        length = BLOCK_BYTES
        while end > 0:
            start = max(0, end - length)
            block = os.pread(file.fileno(), end - start, start)
            first, last = block.find(b"\n") + 1 if start else 0, block.rfind(b"\n") + 1
            if first < last:
                yield start + first, block[first:last]
                end = start + first
                length = BLOCK_BYTES
            elif start:
                length *= 2
            else:
                return


def _whole_lines(path: Path, end: int) -> int:
    """The offset after the last whole line before `end`."""
    return next((start + len(block) for start, block in _blocks(path, end)), 0)
