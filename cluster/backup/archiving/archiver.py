"""Writes to the storage: `Archiver` appends committed entries, and `SnapshotCopier` copies snapshots.

A new leader takes the archive over, continues after its last index, and appends entries in bounded runs. If the log has
already dropped the next entry, the archive gets a gap, and a new span begins once a snapshot covers it. A follower only
tracks how far the archive is.

Invariants:

- Entries are archived in order, each once. The storage refuses anything else.
- No entry and no snapshot is added to the archive of another history, even one of the same nodes.
- Nothing in the cluster waits for the storage (I10). Every failure here, even a bug, is logged and retried.
- Every node keeps unarchived entries up to `backlog_bytes_max`, because any node may lead next.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from concurrent.futures import Executor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import TypeVar

import structlog
from typing_extensions import override

from garbagetruck.base.backoff import Backoff
from garbagetruck.base.units import NS_PER_MS, NS_PER_S
from garbagetruck.cluster.errors import OperatingError
from garbagetruck.cluster.machine.features import Features
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.operations import NameIncarnation, PauseCleanups
from garbagetruck.cluster.machine.snapshot import Header
from garbagetruck.cluster.raft.cursor import CommittedEntry, LogCursor, Run
from garbagetruck.cluster.raft.disk import Disk, DiskFile
from garbagetruck.cluster.raft.snapshots.format import HEADER_BYTES, SnapshotHeader, decode_header, read_chunks
from garbagetruck.cluster.raft.snapshots.store import name_of
from garbagetruck.cluster.replication.commit_queue import CommitQueue
from garbagetruck.cluster.replication.leadership import LeadershipObserver
from garbagetruck.cluster.replication.machine_snapshots import header_in
from garbagetruck.storage.errors import ArchiveDamaged, Fenced, IncarnationTaken, SnapshotUnknown, StorageError
from garbagetruck.storage.protocol import Storage
from garbagetruck.storage.records import (
    INTEGER_MAX,
    ArchivedEntry,
    Incarnation,
    Retention,
    Span,
    StoredSnapshot,
    Writer,
)
from garbagetruck.storage.records import SnapshotHeader as StoredHeader

# -- Incarnation -------------------------------------------------------------------------------------------------------
# Reserves the cluster's incarnation in the storage, and stops cleanups when another incarnation has replaced it.
#
# Only the leader reserves. Invariants:
#
# - Nothing is written before the incarnation is reserved.
# - The storage can cause nothing but a pause of cleanups (the one exception to I10).
# - There are two such pauses. The cluster's is in the log, and an operator can end it. This process's lasts until the
#   process ends.


class StorageConfirmation:
    """Tracks when the storage last confirmed that it holds no later incarnation (`storage.cleanups_pause_after`).

    Only a write by this process confirms. It counts from when it was sent, because any later reservation is newer than
    that. The clock includes suspend. Runs on the node's main loop; any thread may read `is_overdue`.
    """

    def __init__(self, pause_after_ms: int, boottime_ns: Callable[[], int]) -> None:
        """With `pause_after_ms` 0 it is never overdue."""
        self._pause_after_ns = pause_after_ms * NS_PER_MS
        self._boottime_ns = boottime_ns
        self._confirmed_ns: int | None = None

    @contextmanager
    def asking(self) -> Iterator[None]:
        """Wrap a call that the storage refuses to a replaced incarnation. The call confirms if it does not raise."""
        asked_ns = self._boottime_ns()
        yield
        self._confirmed_ns = asked_ns

    @property
    def is_overdue(self) -> bool:
        """Whether the last confirmation is too old, or there has been none yet."""
        if not self._pause_after_ns:
            return False
        confirmed_ns = self._confirmed_ns
        return confirmed_ns is None or self._boottime_ns() - confirmed_ns > self._pause_after_ns


ID_BYTES = 16
SUBMIT_TIMEOUT_S = 5.0
ACTOR = "storage"

_log = structlog.get_logger(__name__)


class IncarnationNotReady(Exception):
    """Nothing can be written yet; the message says what it waits for."""


@dataclass(kw_only=True, eq=False)
class IncarnationKeeper:
    """Names the incarnation in the log, reserves it, and reacts to refusals. Runs on the node's main loop."""

    node_id: str
    machine: Machine
    queue: CommitQueue
    storage: Storage
    random: Random
    now_ms: Callable[[], int]
    """The leader's cluster time."""
    confirmation: StorageConfirmation

    def __post_init__(self) -> None:
        self._finding = ""
        """What this process has found out about another incarnation."""
        self.superseded = False
        """Whether another incarnation was seen. This process then starts no more cleanups. Any thread may read it."""

    @property
    def holds_cleanups(self) -> bool:
        """Whether no cleanup may start because the cluster may have been restored elsewhere. Thread-safe."""
        return self.superseded or self.confirmation.is_overdue

    @property
    def present(self) -> Incarnation | None:
        """The incarnation according to the log; None while it has no id."""
        machine = self.machine
        return Incarnation(machine.incarnation, machine.incarnation_id) if machine.incarnation_id else None

    @property
    def pause_reason(self) -> str:
        """Why cleanups are paused: this process's finding, or else the reason in the log. Empty if they are not.

        The finding comes first because an operator's resume clears the logged reason, which may be the only evidence.
        """
        return self._finding or self.machine.cleanups_pause_reason

    async def reserve(self) -> Incarnation:
        """Reserve this cluster's incarnation and return it.

        Raises IncarnationNotReady, IncarnationTaken, StorageFailed, OperatingError.
        """
        machine = self.machine
        if not machine.incarnation_id:
            if not machine.readable_features.incarnation_ids:
                needed = Features.incarnation_ids.level
                raise IncarnationNotReady(
                    f"every member has to read feature level {needed}, and the cluster is at {machine.feature_level}"
                )
            drawn = NameIncarnation(self.random.randbytes(ID_BYTES).hex())
            await self.queue.submit((drawn,), timeout_s=SUBMIT_TIMEOUT_S)
        incarnation = self.present
        if incarnation is None:
            raise IncarnationNotReady("the cluster's incarnation has no id yet")
        # This is no confirmation: repeating a reservation succeeds even when a later incarnation exists.
        await self.storage.incarnations.reserve(incarnation, by=self.node_id)
        return incarnation

    async def refused(self, error: Fenced | IncarnationTaken) -> str:
        """Explain a refusal in a clause. Pause cleanups if another incarnation caused it."""
        own = self.machine.incarnation
        highest = error.highest if isinstance(error, IncarnationTaken) else error.incarnation
        if isinstance(error, Fenced) and highest == own and error.term:
            return str(error)  # a later leader of the same incarnation
        if highest < own:
            return str(error)
        finding = (
            f"the storage holds incarnation {highest} of this cluster, and this is incarnation {own} of another id"
        )
        if highest > own:
            finding = (
                f"the storage holds incarnation {highest} of this cluster, and this is {own}: it was restored elsewhere"
            )
        return await self.stop_cleanups(finding)

    async def stop_cleanups(self, finding: str) -> str:
        """Stop all cleanups because another history of this cluster exists. Returns the given finding."""
        self._finding = finding
        self.superseded = True  # takes effect at once, and outlasts an operator's resume
        await self._pause(finding)
        return finding

    async def _pause(self, finding: str) -> None:
        known = self.machine.cleanups_pause_reason
        if finding in known:
            return
        # Replace any other reason for a pause: `contradicts` needs this one after the log is compacted.
        _log.error("another_incarnation", reason=finding, what="cleanups are paused")
        reason = f"{finding}; stop this cluster if that one is served"
        try:
            pausing = PauseCleanups(self.now_ms(), "", "", ACTOR, reason)
            await self.queue.submit((pausing,), timeout_s=SUBMIT_TIMEOUT_S)
        except OperatingError as error:
            _log.warning("cleanups_not_paused", reason=str(error))  # the next refusal retries


# -- Detecting disks that were put back --------------------------------------------------------------------------------
# Disks from a backup continue the log from an earlier entry, with the same nodes, the same incarnation and often the
# same terms. Only a comparison of entries shows that.

PUT_BACK = (
    "the disks of this cluster were put back to an earlier time, and it has forgotten what was acknowledged since: see"
    " docs/operations/disaster-recovery.md"
)


def put_back(span: Span) -> str:
    """The clause that reports it. It is stored in the reason of the pause, where `contradicts` looks for it."""
    return f"the archive has other entries up to {span.last_index}; {PUT_BACK}"


async def contradicts(
    storage: Storage, cursor: LogCursor, incarnation: int, span: Span, pause_reason: str, up_to: int | None = None
) -> bool:
    """Whether log and archive differ at the end of `span`, or at `up_to` if that is earlier. Raises StorageError.

    False if either has no entry there. If the log has already dropped the entry, an earlier finding counts:
    `pause_reason`, the reason why the cluster's cleanups are paused, records it.
    """
    index = span.last_index if up_to is None else min(span.last_index, up_to)
    run = await cursor.read(index)
    if not run.entries and run.available_from > index:
        return put_back(span) in pause_reason
    if run.entries and span.first_index <= index:
        own = run.entries[0]
        with suppress(ArchiveDamaged):  # a damaged entry proves nothing
            async for entry in storage.archive.read(incarnation, index, index):
                return (entry.term, entry.payload) != (own.term, own.payload)
    return False


# -- Copying snapshots -------------------------------------------------------------------------------------------------

TAKE_TIMEOUT_S = 60.0
"""How long the copier waits for this node to take a snapshot."""

ResultT = TypeVar("ResultT")


class NothingToCopy(Exception):
    """This node has no usable snapshot and could not take one, or the copy is no longer needed."""


@dataclass(kw_only=True, eq=False)
class SnapshotCopier:
    """Copies this node's snapshot files to the storage, one at a time and piece by piece.

    A copy is complete or absent. Memory holds one piece, plus what the backend buffers. Runs on the node's main loop;
    `executor` reads the disk.
    """

    node_id: str
    storage: Storage
    cursor: LogCursor
    folder: Path
    """Holds this node's snapshots."""
    executor: Executor
    retention: Retention
    random: Random
    wall_ms: Callable[[], int]
    pause_reason: Callable[[], str]
    """For `contradicts`."""
    disk: Disk

    def __post_init__(self) -> None:
        self._lock = asyncio.Lock()
        self._latest: StoredSnapshot | None = None
        self._latest_local = ""

    async def copy(self, incarnation: Incarnation, *, fresh: bool) -> StoredSnapshot:
        """Copy the newest snapshot, after taking one if `fresh`. An existing copy of the same snapshot is reused.

        Raises NothingToCopy, StorageError, and errors from reading the disk.
        """
        async with self._lock:
            # Fail early while the storage is away. Otherwise each retry would take a snapshot.
            await self.storage.archive.spans(incarnation.number)
            header = await self._newest(fresh=fresh)
            if (await self._run(lambda: self._state_in(header))).succession is not None:
                # A restored node's first snapshot holds only the inputs of its state.
                header = await self._newest(fresh=True)
            await self._require_one_history(incarnation.number, header.index)
            latest = self._latest if self._latest_local == header.snapshot_id else None
            if latest is not None and latest in await self.storage.snapshots.whole():
                return latest
            self._latest = stored = await self._copy(incarnation, header)
            self._latest_local = header.snapshot_id
            _log.info("snapshot_copied", index=header.index, size_bytes=stored.size_bytes)
            await self.storage.snapshots.prune(incarnation, self.retention, self.wall_ms())
            return stored

    async def _require_one_history(self, incarnation: int, index: int) -> None:
        """Raise NothingToCopy if the archive has other entries up to the snapshot's `index`.

        Comparing at the archive's end is not enough. A log that was put back may not have reached that end again, and a
        restore would replay the archived entries on top of this snapshot.
        """
        for span in await self.storage.archive.spans(incarnation):
            if await contradicts(self.storage, self.cursor, incarnation, span, self.pause_reason(), index):
                raise NothingToCopy(put_back(span))

    async def _newest(self, *, fresh: bool) -> SnapshotHeader:
        header = self.cursor.newest_snapshot
        if fresh or header is None:
            try:
                async with asyncio.timeout(TAKE_TIMEOUT_S):
                    header = await self.cursor.take_snapshot()
            except TimeoutError as error:
                raise NothingToCopy("this node could not take a snapshot in time") from error
        if header is None:
            raise NothingToCopy("this node has no snapshot yet")
        return header

    async def _copy(self, incarnation: Incarnation, header: SnapshotHeader) -> StoredSnapshot:
        file = await self._run(lambda: self.disk.open(self.folder / name_of(header)))
        try:
            pieces = self._pieces(file, header)
            first = await anext(pieces)
            state = header_in(first)
            if state.succession is not None:
                raise NothingToCopy("this node has no snapshot of its own yet")
            sink = await self.storage.snapshots.begin(
                StoredHeader(
                    snapshot_id=self.random.randbytes(ID_BYTES).hex(),
                    incarnation=incarnation,
                    node_id=self.node_id,
                    index=header.index,
                    term=header.term,
                    clock_ms=state.clock_ms,
                    format=state.format,
                    digest=f"{state.digest:016x}",
                    taken_at_ms=self.wall_ms(),
                )
            )
            try:
                await sink.write(first)
                async for piece in pieces:
                    await sink.write(piece)
                return await sink.finish()
            except SnapshotUnknown as error:
                raise NothingToCopy("others had copied later snapshots before this one was whole; ask again") from error
            finally:
                await sink.abandon()  # without effect when it was finished
        finally:
            await self._run(file.close)

    def _state_in(self, header: SnapshotHeader) -> Header:
        file = self.disk.open(self.folder / name_of(header))
        try:
            return header_in(next(read_chunks(file, decode_header(file.path, file.read(HEADER_BYTES, 0))[1])))
        finally:
            file.close()

    async def _pieces(self, file: DiskFile, header: SnapshotHeader) -> AsyncIterator[bytes]:
        """The file's pieces, each verified by the file's own checksums. Raises raft's SnapshotDamaged."""

        def begin() -> tuple[SnapshotHeader, int]:
            return decode_header(file.path, file.read(HEADER_BYTES, 0))

        found, chain = await self._run(begin)
        assert found.snapshot_id == header.snapshot_id, "a snapshot keeps its name"
        pieces = read_chunks(file, chain)
        while (piece := await self._run(lambda: next(pieces, None))) is not None:
            yield piece

    async def _run(self, job: Callable[[], ResultT]) -> ResultT:
        return await asyncio.wrap_future(self.executor.submit(job))


# -- Archiving the log -------------------------------------------------------------------------------------------------

SAMPLES_MAX = 512


class ArchiveProgress:
    """Tracks how far the archive lags behind the applied log, by this node's clock. Runs on the main loop.

    Memory is bounded: of a long outage, only the first samples and the last one are kept.
    """

    def __init__(self) -> None:
        self._waiting: deque[tuple[int, int]] = deque()
        """(applied index, when this node saw it applied) for unarchived entries, ascending."""
        self.archived_index = 0
        """The last archived index that this node knows. It falls when another incarnation begins."""
        self.failure = ""
        """Why nothing can be archived at present, as a clause; empty when it can."""

    def applied(self, index: int, now_ns: int) -> None:
        """Everything up to `index` is applied here."""
        waiting = self._waiting
        if index <= (waiting[-1][0] if waiting else self.archived_index):
            return
        if len(waiting) >= SAMPLES_MAX:
            waiting.pop()  # the oldest samples matter most
        waiting.append((index, now_ns))

    def archived(self, index: int) -> None:
        """Everything up to `index` is archived."""
        self.archived_index = index
        while self._waiting and self._waiting[0][0] <= index:
            self._waiting.popleft()

    def lag_s(self, now_ns: int) -> float:
        """Seconds since the oldest unarchived entry was seen applied here; 0 if there is none."""
        return (now_ns - self._waiting[0][1]) / NS_PER_S if self._waiting else 0.0


FOLLOW_S = 5.0
"""How often a node that does not lead asks how far the archive is."""
RETRY_S_MIN = 0.5
RETRY_S_MAX = 10.0
TRIM_S = 60.0


@dataclass(kw_only=True, eq=False)
class Archiver(LeadershipObserver):
    """Archives the log while this node leads. `run` lasts as long as the node, on its main loop."""

    storage: Storage
    keeper: IncarnationKeeper
    cursor: LogCursor
    copier: SnapshotCopier
    interval_s: float
    backlog_bytes_max: int
    monotonic_ns: Callable[[], int]
    wall_ms: Callable[[], int]

    def __post_init__(self) -> None:
        self.progress = ArchiveProgress()
        self.leading_since_ns = 0
        self._epoch = 0
        self._changed = asyncio.Event()
        self._retries = Backoff(RETRY_S_MIN, RETRY_S_MAX)
        self._trimmed_ns: int | None = None

    @override
    def started_leading(self, epoch: int) -> None:
        self.leading_since_ns = self.monotonic_ns()
        self._epoch = epoch
        self._changed.set()

    @override
    def stopped_leading(self, epoch: int) -> None:
        # An append in flight may still succeed. That is safe: its entries are committed, and the storage enforces their
        # order.
        self._epoch = 0
        self._changed.set()

    async def run(self) -> None:
        """Lead or follow, for ever. Raises nothing."""
        self.cursor.keep_from(0, self.backlog_bytes_max)  # nothing is known to be archived
        while True:
            try:
                if self._epoch:
                    await self._lead(self._epoch)
                else:
                    await self._follow()
                    await self._pause(FOLLOW_S)
            except (Fenced, IncarnationTaken) as error:
                await self._failed(await self.keeper.refused(error))
            except (StorageError, IncarnationNotReady, NothingToCopy, OperatingError) as error:
                await self._failed(str(error))
            except Exception as error:  # noqa: BLE001  # a crash would repeat on each next leader
                _log.exception("archiver_bug")
                await self._failed(f"{type(error).__name__}: see the log")

    async def catch_up(self) -> None:
        """Wait until the leader has archived all that is applied here now. The caller sets a deadline."""
        applied_index = (await self.cursor.read(INTEGER_MAX)).applied_index
        while self.progress.archived_index < applied_index:
            self._changed.set()
            await asyncio.sleep(self.interval_s / 4)

    # -- leading ----------------------------------------------------------------------------------------------

    async def _lead(self, epoch: int) -> None:
        """Archive until this node stops leading. `run` handles the errors."""
        writer = Writer(await self.keeper.reserve(), epoch)
        with self.keeper.confirmation.asking():
            span = await self.storage.archive.resume(writer)
        if span is not None and not await self._continues_archive(writer, span):
            await self._failed(await self.keeper.stop_cleanups(put_back(span)))
            return
        _log.info("archiving", from_index=1 if span is None else span.next_index)
        while self._epoch == epoch:
            span = await self._archive_waiting(writer, span)
            self._succeeded()
            await self._trim(writer)
            await self._pause(self.interval_s)

    async def _continues_archive(self, writer: Writer, span: Span) -> bool:
        """Whether this log contains the archive's last entry. It was committed, so every later leader must have it."""
        if (await self.cursor.read(span.last_index)).applied_index < span.last_index:
            return False
        reason = self.keeper.pause_reason
        return not await contradicts(self.storage, self.cursor, writer.incarnation.number, span, reason)

    async def _archive_waiting(self, writer: Writer, span: Span | None) -> Span | None:
        """Append the entries that are applied now. Later ones wait for the next call, since a busy log never ends."""
        up_to: int | None = None
        while up_to is None or span is None or span.last_index < up_to:
            next_index = 1 if span is None else span.next_index
            run = await self.cursor.read(next_index)
            self.progress.applied(run.applied_index, self.monotonic_ns())
            up_to = run.applied_index if up_to is None else up_to
            if span is None or (not run.entries and run.available_from > next_index):
                if run.available_from > run.applied_index and not run.entries:
                    return span  # nothing is there yet that a span could begin with
                span = await self._begin_span(writer, run)
                continue
            # The log may already follow a later leader, unknown to this loop. That leader archives the rest.
            entries = [each for each in run.entries if each.term <= writer.term]
            if not entries:
                return span
            span = await self._append(writer, entries)
        return span

    async def _append(self, writer: Writer, entries: Sequence[CommittedEntry]) -> Span:
        now_ms = self.wall_ms()
        with self.keeper.confirmation.asking():
            span = await self.storage.archive.append(
                writer, [ArchivedEntry(each.index, each.term, each.payload, now_ms) for each in entries]
            )
        self._note(span)
        return span

    async def _begin_span(self, writer: Writer, run: Run) -> Span:
        """Begin a span at the log's first available entry, after making sure that a snapshot covers the gap."""
        index = run.available_from
        if index > 1:
            _log.warning("archive_gap", begins_anew_at=index)
            await self._cover(writer.incarnation, index - 1)
        span = await self.storage.archive.begin_span(writer, index)
        self._note(span)
        return span

    async def _cover(self, incarnation: Incarnation, index: int) -> None:
        for stored in await self.storage.snapshots.whole():
            if stored.header.incarnation == incarnation and stored.header.index >= index:
                return
        stored = await self.copier.copy(incarnation, fresh=False)
        if stored.header.index < index:
            await self.copier.copy(incarnation, fresh=True)

    async def _trim(self, writer: Writer) -> None:
        now_ns = self.monotonic_ns()
        if self._trimmed_ns is None or now_ns - self._trimmed_ns > TRIM_S * NS_PER_S:
            self._trimmed_ns = now_ns
            await self.storage.archive.trim(writer, INTEGER_MAX)

    # -- following --------------------------------------------------------------------------------------------

    async def _follow(self) -> None:
        incarnation = self.keeper.present
        await self.sample_applied()
        if incarnation is None:
            return
        reserved = await self.storage.incarnations.reserved()
        if all(each.incarnation != incarnation for each in reserved):
            return
        spans = await self.storage.archive.spans(incarnation.number)
        if spans:
            self._note(spans[-1])
        self._succeeded()

    # -- both -------------------------------------------------------------------------------------------------

    def _note(self, span: Span) -> None:
        self.progress.archived(span.last_index)
        # Keep the last archived entry, too: `contradicts` compares it.
        self.cursor.keep_from(span.last_index, self.backlog_bytes_max)

    def _succeeded(self) -> None:
        if self.progress.failure:
            _log.info("archive_reached", archived_index=self.progress.archived_index)
        self.progress.failure = ""
        self._retries.reset()

    async def _failed(self, why: str) -> None:
        if self._epoch and self.keeper.confirmation.is_overdue:
            why += "; cleanups wait for the storage, as storage.cleanups_pause_after has it"
        if self.progress.failure != why:
            _log.warning("archive_waits", reason=why, archived_index=self.progress.archived_index)
        self.progress.failure = why
        await self.sample_applied()  # so that the lag stays visible during an outage
        await self._pause(self._retries.next_s())

    async def sample_applied(self) -> None:
        self.progress.applied((await self.cursor.read(INTEGER_MAX)).applied_index, self.monotonic_ns())

    async def _pause(self, delay_s: float) -> None:
        """Wait for `delay_s`, or until this node has started or stopped leading since the last pause."""
        with suppress(TimeoutError):
            async with asyncio.timeout(delay_s):
                await self._changed.wait()
        self._changed.clear()
