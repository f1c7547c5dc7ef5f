"""Stores the cleanup history in a folder, as JSON Lines files that other programs can read.

::

    FOLDER/cluster-ID/history/
      lock
      head.json            the head: the period that the history covers, and the committed size of each day's file
      2026-03-14.jsonl     the rows of one UTC day, in the order in which they were written

Invariants:

- The head lists a file before the file is created, and its committed size grows only after the rows are durable. Bytes
  beyond that size were never acknowledged: no search reads them, and the next write removes them.
- Users may truncate or delete a day's file. The history then continues with what is left, and reports a gap for that
  day. A file that the head does not list was put there by a user, and is accepted as it is.
- Writers hold a lock that only the history uses. While they hold it, they check that no restored cluster has replaced
  theirs. Readers take no lock.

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
from typing import Annotated, override

import msgspec

from garbagetruck.base.files import PRIVATE, replace_file
from garbagetruck.base.units import DAY_MS
from garbagetruck.storage import history
from garbagetruck.storage.directory_files import lock_folder, translate_os_errors, write_all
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
    datetime_to_ms,
    ms_to_datetime,
)
from garbagetruck.storage.protocol import HistoryStorage
from garbagetruck.storage.records import Incarnation

BLOCK_BYTES = 128 * 1024
"""How many bytes a search reads at a time. It reads more only if a line does not fit."""
SLICE_BYTES_MAX = 8 * 1024 * 1024
"""The number of bytes after which a search stops reading and returns the current page."""
EXPIRE_FILES_MAX = 10

HEAD = "head.json"
SUFFIX = ".jsonl"
FILE_CHANGED = "the file of this day was changed or deleted"

Moment = Annotated[dt.datetime, msgspec.Meta(tz=True)]


class Line(msgspec.Struct, gc=False):
    """A history row as it is written to a JSON Lines file.

    The fields have the same names as the columns in PostgreSQL. Unknown fields are ignored when reading.
    """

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
    """The content of `head.json`, which is the authoritative record of what the history contains."""

    extent: Extent | None
    sizes: dict[dt.date, int]
    """The committed size in bytes of each day's file. Any bytes beyond it are ignored."""


class DirectoryHistory(HistoryStorage):
    """The cleanup history of the directory backend.

    `require` is a blocking callback that raises Fenced if a restored cluster has replaced the writing one. The reader
    and writer threads start on first use, and exit after `close`.
    """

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
        return await self._run_on_thread(
            self._reading, "reading the history's time range in", lambda: self._read_current_head().extent
        )

    @override
    async def append(
        self,
        incarnation: Incarnation,
        seen: Position | None,
        reached: Position,
        rows: Sequence[HistoryRow],
        gap: Gap | None = None,
    ) -> Extent:
        def append_rows() -> Extent:
            with self._lock_for_writing(incarnation) as head:
                extent = history.extent_after_append(head.extent, incarnation, seen, reached, rows, gap)
                sizes = self._write_rows(head, rows)
                self._save_head(Head(extent, sizes))
                return extent

        return await self._run_on_thread(self._writing, "adding to the history in", append_rows)

    @override
    async def search(self, search: Search, after: Cursor | None = None, rows_max: int = PAGE_ROWS_MAX) -> Page:
        search = history.sanitize_search(search)
        rows_max = min(rows_max, PAGE_ROWS_MAX)
        return await self._run_on_thread(
            self._reading, "searching the history in", lambda: self._search_page(search, after, rows_max)
        )

    @override
    async def expire(self, incarnation: Incarnation, before_ms: int) -> bool:
        def delete_old_files() -> bool:
            with self._lock_for_writing(incarnation) as head:
                if head.extent is None:
                    return False
                start_of_day_ms = before_ms - before_ms % DAY_MS
                extent = history.extent_after_expiry(head.extent, start_of_day_ms)
                first_kept_day = _to_utc_date(history.clamp_time_ms(min(before_ms, extent.begins_at_ms)))
                old = sorted(day for day in head.sizes if day < first_kept_day)
                if extent != head.extent:
                    self._save_head(replace(head, extent=extent))
                for day in old[:EXPIRE_FILES_MAX]:
                    self._path_for_day(day).unlink(missing_ok=True)
                return len(old) > EXPIRE_FILES_MAX

        return await self._run_on_thread(self._writing, "expiring the history in", delete_old_files)

    async def _run_on_thread[R](self, executor: Executor, action: str, job: Callable[[], R]) -> R:
        with translate_os_errors(action, self._folder):
            return await asyncio.get_running_loop().run_in_executor(executor, job)

    def _path_for_day(self, day: dt.date) -> Path:
        return self._folder / f"{day}{SUFFIX}"

    # --- the head -----------------------------------------------------------------------------------------------------

    def _read_current_head(self) -> Head:
        """Read `head.json`, and adjust its content for any history files that users have changed, added or deleted."""
        return self._reconcile_with_files(self._read_stored_head(), self._read_file_sizes())

    def _read_stored_head(self) -> Head:
        path = self._folder / HEAD
        try:
            return msgspec.json.decode(path.read_bytes(), type=Head)
        except FileNotFoundError:
            return Head(None, {})
        except (msgspec.MsgspecError, UnicodeError) as error:
            remedy = "delete it: no rows are lost by that, but the history then counts as complete only from now on"
            raise StorageDamaged(f"{path} cannot be read: {error}; {remedy}") from error

    def _read_file_sizes(self) -> dict[dt.date, int]:
        sizes = {}
        with suppress(FileNotFoundError), os.scandir(self._folder) as entries:
            for entry in entries:
                with suppress(ValueError, FileNotFoundError):  # the file is not a day's file, or was just deleted
                    day = dt.date.fromisoformat(entry.name.removesuffix(SUFFIX))
                    if entry.name == f"{day}{SUFFIX}":
                        sizes[day] = entry.stat().st_size
        return sizes

    def _reconcile_with_files(self, head: Head, on_disk: dict[dt.date, int]) -> Head:
        """Return `head` adjusted to the actual file sizes, with a gap for each day whose file has lost rows."""
        extent = head.extent
        sizes = {}
        for day in sorted({*head.sizes, *on_disk}):
            path = self._path_for_day(day)
            committed = head.sizes.get(day)
            size = on_disk.get(day, 0)
            # If a line ends exactly at the committed size, any extra bytes are from a crash. If not, a user edited
            # the file.
            is_intact = committed == size or (
                committed is not None and committed < size and _find_last_line_end(path, committed) == committed
            )
            if day in on_disk:
                if is_intact:
                    sizes[day] = committed or 0
                else:
                    sizes[day] = _find_last_line_end(path, size)
            if committed and not is_intact and extent is not None:
                from_ms = max(_days_since_epoch(day) * DAY_MS, extent.begins_at_ms)
                to_ms = min((_days_since_epoch(day) + 1) * DAY_MS - 1, extent.position.at_ms)
                if from_ms <= to_ms:
                    extent = history.add_gap(extent, Gap(from_ms, to_ms, FILE_CHANGED))
        return Head(extent, sizes)

    def _save_head(self, head: Head) -> None:
        """Replace `head.json` durably. This syncs the folder, which also makes the names of new files durable."""
        replace_file(self._folder / HEAD, msgspec.json.encode(head) + b"\n")

    # --- writing ------------------------------------------------------------------------------------------------------

    @contextmanager
    def _lock_for_writing(self, incarnation: Incarnation) -> Iterator[Head]:
        """Lock out other writers, truncate what a crash left, and yield the content of `head.json`. Raises Fenced."""
        with lock_folder(self._folder):
            self._require(incarnation)
            stored = self._read_stored_head()
            on_disk = self._read_file_sizes()
            head = self._reconcile_with_files(stored, on_disk)
            if head != stored:
                self._save_head(head)
            for day, size in head.sizes.items():
                if on_disk.get(day, 0) > size:
                    os.truncate(self._path_for_day(day), size)
            yield head

    def _write_rows(self, head: Head, rows: Sequence[HistoryRow]) -> dict[dt.date, int]:
        """Durably append each row to the file for its day, and return the new file sizes to store in `head.json`."""
        lines = defaultdict(list)
        for row in map(history.sanitize_row, rows):
            lines[_to_utc_date(row.at_ms)].append(_encode_row(row))
        sizes = dict.fromkeys(lines, 0) | head.sizes
        if sizes != head.sizes:
            self._save_head(replace(head, sizes=sizes))
        for day, day_lines in lines.items():
            content = b"".join(day_lines)
            fd = os.open(self._path_for_day(day), os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, PRIVATE)
            try:
                write_all(fd, content, sizes[day])
                os.fdatasync(fd)
            finally:
                os.close(fd)
            sizes[day] += len(content)
        return sizes

    # --- searching ----------------------------------------------------------------------------------------------------

    def _search_page(self, search: Search, after: Cursor | None, rows_max: int) -> Page:
        """Return one page of search results. A cursor is (days since 1970, byte offset in that day's file)."""
        found = []
        read_bytes = 0
        for day, size in sorted(self._read_current_head().sizes.items(), reverse=True):
            number = _days_since_epoch(day)
            is_in_period = _to_utc_date(search.since_ms) <= day <= _to_utc_date(search.until_ms)
            was_searched = after and number > after[0]
            if not is_in_period or was_searched:
                continue
            end = min(size, after[1]) if after and number == after[0] else size
            for start, block in _read_blocks_backwards(self._path_for_day(day), end):
                for offset, row in _iter_matching_rows(search, block, start, self._path_for_day(day)):
                    found.append(((number, offset), row))
                    if len(found) == rows_max:
                        return Page(found, (number, offset))
                read_bytes += len(block)
                if read_bytes >= SLICE_BYTES_MAX:
                    return Page(found, (number, start))
        return Page(found, None)


def _to_utc_date(at_ms: int) -> dt.date:
    return ms_to_datetime(at_ms).date()


def _days_since_epoch(day: dt.date) -> int:
    return (day - dt.date(1970, 1, 1)).days


# -- Lines -------------------------------------------------------------------------------------------------------------

_LINE = msgspec.json.Decoder(Line)


def _encode_row(row: HistoryRow) -> bytes:
    line = Line(
        ended_at=ms_to_datetime(row.at_ms),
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
        trash_until=ms_to_datetime(row.trash_until_ms) if row.trash_until_ms else None,
        cause=row.cause,
        reason=row.reason,
        removed_bytes=row.removed_bytes,
    )
    return msgspec.json.encode(line) + b"\n"


def _row_from_line(line: Line) -> HistoryRow:
    return HistoryRow(
        at_ms=datetime_to_ms(line.ended_at),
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
        trash_until_ms=0 if line.trash_until is None else datetime_to_ms(line.trash_until),
        cause=line.cause,
        reason=line.reason,
        removed_bytes=line.removed_bytes,
    )


def _iter_matching_rows(search: Search, block: bytes, start: int, path: Path) -> Iterator[tuple[int, HistoryRow]]:
    """Yield (offset, row) for each matching row in the block, last row first. Raises StorageDamaged."""
    offset = start + len(block)
    prefix = search.name or search.name_prefix
    for text in reversed(block.split(b"\n")[:-1]):
        offset -= len(text) + 1
        try:
            line = _LINE.decode(text)
        except (msgspec.MsgspecError, UnicodeError) as error:
            raise StorageDamaged(
                f"the line at byte {offset} of {path} is not a valid history row: {error}; delete that line"
            ) from error
        # Building a row costs more than decoding its line, so the filters that reject most lines run first.
        if (
            search.is_granted(line.namespace, line.resource)
            and line.resource.startswith(prefix)
            and search.matches_target(line.target)
            and search.matches(row := _row_from_line(line))
        ):
            yield offset, row


def _read_blocks_backwards(path: Path, end: int) -> Iterator[tuple[int, bytes]]:
    """Read the complete lines before offset `end` backwards, and yield them in blocks as (offset, block)."""
    with suppress(FileNotFoundError), path.open("rb") as file:  # the file may have just expired
        length = BLOCK_BYTES
        while end > 0:
            start = max(0, end - length)
            block = os.pread(file.fileno(), end - start, start)
            first = block.find(b"\n") + 1 if start else 0  # the block may start in the middle of a line
            last = block.rfind(b"\n") + 1
            if first < last:
                yield start + first, block[first:last]
                end = start + first
                length = BLOCK_BYTES
            elif start:
                length *= 2
            else:
                return


def _find_last_line_end(path: Path, end: int) -> int:
    """Return the offset just past the last complete line before `end`, or 0 if there is none."""
    return next((start + len(block) for start, block in _read_blocks_backwards(path, end)), 0)
