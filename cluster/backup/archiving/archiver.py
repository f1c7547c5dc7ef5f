"""Writes backups to the storage: `Archiver` appends committed log entries, and `SnapshotCopier` copies snapshots.

A new leader takes over the archive, continues after its last index, and appends entries in portions of limited size. If
the log has already been compacted past the next entry, the archive gets a gap. A new span then begins once a snapshot
covers the gap. A follower only tracks the archive's progress.

Invariants:

- Entries are archived in order, each once. The storage refuses anything else.
- No entry and no snapshot is added to an archive from which this log is found to have diverged, even if the same
  nodes wrote it. `log_diverges_from_archive` has the limits of that check.
- Nothing in the cluster waits for the storage (I10). Every failure here, even a bug, is logged and retried.
- Once its storage is open, every node keeps unarchived entries up to `backlog_bytes_max`, because any node may become
  the next leader.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from concurrent.futures import Executor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import override

import structlog

from garbagetruck.base.backoff import Backoff
from garbagetruck.base.units import NS_PER_MS, NS_PER_S
from garbagetruck.cluster.errors import OperatingError
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records.operations import NameIncarnation, PauseCleanups
from garbagetruck.cluster.machine.snapshots.chunk_format import Header
from garbagetruck.cluster.raft.cursor import CommittedEntry, LogCursor, Run
from garbagetruck.cluster.raft.disk import Disk, DiskFile
from garbagetruck.cluster.raft.snapshots.format import HEADER_BYTES, SnapshotHeader, decode_header, read_chunks
from garbagetruck.cluster.raft.snapshots.store import snapshot_file_name
from garbagetruck.cluster.replication.commit_queue import CommitQueue
from garbagetruck.cluster.replication.leadership import LeadershipObserver
from garbagetruck.cluster.replication.machine_snapshots import parse_snapshot_header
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
# Only the leader makes the reservation. Invariants:
#
# - Nothing is written before the incarnation is reserved.
# - A cluster that was never restored reserves nothing in a storage that another cluster has used.
# - The storage's only possible effect on the cluster is to pause cleanups (the one exception to I10).
# - Such a pause has two parts. The cluster-wide pause is in the log, and an operator can end it. The pause in this
#   process lasts until the process exits.


class StorageConfirmation:
    """Tracks when the storage last confirmed that the cluster has not been restored elsewhere.

    This implements `storage.cleanups_pause_after`. Only a successful write by this process counts as a confirmation.
    Its time is when the write was sent, because a restore could happen at any moment after that. The clock includes
    time spent suspended. Runs on the node's main loop, but any thread may read `is_overdue`.
    """

    def __init__(self, pause_after_ms: int, boottime_ns: Callable[[], int]) -> None:
        """If `pause_after_ms` is 0, no confirmation from the storage is required, and `is_overdue` is always False."""
        self._pause_after_ns = pause_after_ms * NS_PER_MS
        self._boottime_ns = boottime_ns
        self._confirmed_ns: int | None = None

    @contextmanager
    def confirm_on_success(self) -> Iterator[None]:
        """Record a confirmation if the block succeeds.

        The block must make a write that the storage would refuse if the cluster had been restored elsewhere.
        """
        sent_ns = self._boottime_ns()
        yield
        self._confirmed_ns = sent_ns

    @property
    def is_overdue(self) -> bool:
        """True if the storage has not recently confirmed that the cluster has not been restored elsewhere.

        That is the case if the last confirmation is older than `pause_after_ms`, or there has been none yet.
        """
        if not self._pause_after_ns:
            return False
        confirmed_ns = self._confirmed_ns
        return confirmed_ns is None or self._boottime_ns() - confirmed_ns > self._pause_after_ns


ID_BYTES = 16
SUBMIT_TIMEOUT_S = 5.0
ACTOR = "storage"

_log = structlog.get_logger(__name__)


class IncarnationNotReady(Exception):
    """Nothing can be written to the storage, because the current incarnation has no id yet, or must not use it.

    The message gives the reason.
    """


@dataclass(kw_only=True, eq=False)
class IncarnationKeeper:
    """Stops cleanups if the storage shows that a restored cluster has replaced this one.

    Each life of the cluster, from its creation or a restore until the next restore, is an *incarnation*. This class
    gives the current incarnation its id, and reserves it in the storage. Runs on the node's main loop.
    """

    node_id: str
    machine: Machine
    queue: CommitQueue
    storage: Storage
    random: Random
    now_ms: Callable[[], int]
    """A callback that returns the current cluster time on the leader."""
    confirmation: StorageConfirmation

    def __post_init__(self) -> None:
        self._finding = ""
        """The message if this process stopped cleanups because the storage has a conflicting cluster, or else ""."""
        self.superseded = False
        """True once this process has found a conflicting copy of the cluster in the storage.

        This process then starts no more cleanups. Any thread may read this flag.
        """

    @property
    def holds_cleanups(self) -> bool:
        """True if cleanups must not start, because the cluster may have been restored elsewhere. Thread-safe."""
        return self.superseded or self.confirmation.is_overdue

    @property
    def current_incarnation(self) -> Incarnation | None:
        """The current incarnation in the log, or None if it has no id yet."""
        machine = self.machine
        return Incarnation(machine.incarnation, machine.incarnation_id) if machine.incarnation_id else None

    @property
    def pause_reason(self) -> str:
        """The reason why cleanups are paused, or an empty string if they are not.

        If this process has found a conflicting copy of the cluster in the storage, that conflict is returned instead of
        the reason in the log. Otherwise the conflict could go unnoticed, because resuming cleanups clears the reason in
        the log.
        """
        return self._finding or self.machine.cleanups_pause_reason

    async def reserve(self) -> Incarnation:
        """Reserve this cluster's incarnation number in the storage, so that no other cluster writes under that number.

        Returns the incarnation. Raises IncarnationNotReady, IncarnationTaken, StorageFailed, OperatingError.
        """
        machine = self.machine
        if not machine.incarnation_id:
            naming = NameIncarnation(self.random.randbytes(ID_BYTES).hex())
            await self.queue.submit((naming,), timeout_s=SUBMIT_TIMEOUT_S)
        incarnation = self.current_incarnation
        if incarnation is None:
            raise IncarnationNotReady("the cluster's incarnation has no id yet")
        if incarnation.number > 1 and not machine.was_ever_restored:
            await self._require_no_earlier_cluster(incarnation)
        # Success here does not confirm that this cluster is still the current one. Repeating the call succeeds even
        # after a restore has created a successor.
        await self.storage.incarnations.reserve(incarnation, by=self.node_id)
        return incarnation

    async def _require_no_earlier_cluster(self, founded_as: Incarnation) -> None:
        """Stop cleanups and raise IncarnationNotReady if the storage has only lower numbers than this new cluster.

        The storage would take this cluster for a restore of that one. It refuses an equal or lower number by itself.
        """
        reserved = await self.storage.incarnations.list_reservations()
        highest = max((each.incarnation.number for each in reserved), default=0)
        if 0 < highest < founded_as.number:
            finding = (
                f"the storage holds incarnation {highest} of another cluster with this id, and this one was founded as"
                f" incarnation {founded_as.number}, not restored from it"
            )
            raise IncarnationNotReady(await self.stop_cleanups(finding))

    async def handle_refused_write(self, error: Fenced | IncarnationTaken) -> str:
        """Return an explanation of why the storage refused a write.

        Pause cleanups if the cause is another incarnation of this cluster, such as a copy that was restored elsewhere.
        """
        own = self.machine.incarnation
        highest = error.highest if isinstance(error, IncarnationTaken) else error.incarnation
        if isinstance(error, Fenced) and highest == own and error.term:
            return str(error)  # a normal change of leader within this cluster, and not a restore
        if highest < own:
            return str(error)
        if highest > own:
            finding = (
                f"the storage holds incarnation {highest} of this cluster, and this is {own}: it was restored elsewhere"
            )
        else:
            finding = (
                f"the storage holds incarnation {highest} of this cluster, and this is incarnation {own} of another id"
            )
        return await self.stop_cleanups(finding)

    async def stop_cleanups(self, finding: str) -> str:
        """Stop all cleanups, because the storage holds a conflicting copy of this cluster. Returns `finding`."""
        self._finding = finding
        self.superseded = True  # this takes effect immediately, and an operator's resume does not undo it
        await self._submit_pause(finding)
        return finding

    async def _submit_pause(self, finding: str) -> None:
        """Pause cleanups cluster-wide through the log, unless they are already paused for this reason."""
        known = self.machine.cleanups_pause_reason
        if finding in known:
            return
        # Replace any existing pause reason with this finding. Once the log is compacted, `log_diverges_from_archive`
        # depends on the stored reason.
        _log.error("another_incarnation", reason=finding, what="cleanups are paused")
        reason = f"{finding}; if the other copy of the cluster is in use, stop this one"
        try:
            pausing = PauseCleanups(self.now_ms(), "", "", ACTOR, reason)
            await self.queue.submit((pausing,), timeout_s=SUBMIT_TIMEOUT_S)
        except OperatingError as error:
            _log.warning("cleanups_not_paused", reason=str(error))  # the next refused write retries the pause


# -- Detecting rolled-back disks ---------------------------------------------------------------------------------------
# If all disks are rolled back to a backup, the log continues from an earlier entry with the same nodes, the same
# incarnation and often the same terms. Only comparing the log's entries with the archive's reveals that.

PUT_BACK = (
    "the disks of this cluster were put back to an earlier time, and it has forgotten what was acknowledged since: see"
    " docs/operations/disaster-recovery.md"
)


def format_rollback_message(span: Span) -> str:
    """Return the message that reports a disk rollback.

    The message is stored in the reason for pausing cleanups, where `log_diverges_from_archive` searches for it.
    """
    return f"the archive has other entries up to {span.last_index}; {PUT_BACK}"


async def log_diverges_from_archive(
    storage: Storage, cursor: LogCursor, incarnation: int, span: Span, pause_reason: str, up_to: int | None = None
) -> bool:
    """Return True if the log and the archive have different entries at the same index, as after a disk rollback.

    The compared index is the last index of `span`, or `up_to` if that is lower. Returns False if the log or the archive
    has no entry there, or if the archived entry is damaged. If the log's entry was already compacted away, returns True
    only if `pause_reason` (why cleanups are paused) records an earlier mismatch. Raises StorageError.
    """
    index = span.last_index if up_to is None else min(span.last_index, up_to)
    run = await cursor.read(index)
    if not run.entries and run.available_from > index:
        return format_rollback_message(span) in pause_reason
    if run.entries and span.first_index <= index:
        own = run.entries[0]
        with suppress(ArchiveDamaged):  # a damaged entry does not show that the log has diverged
            async for entry in storage.archive.read(incarnation, index, index):
                return (entry.term, entry.payload) != (own.term, own.payload)
    return False


# -- Copying snapshots -------------------------------------------------------------------------------------------------

TAKE_TIMEOUT_S = 60.0
"""How long the copier waits for this node to take a snapshot."""


class NothingToCopy(Exception):
    """No snapshot was copied, because this node has no usable one or the copy is no longer needed."""


@dataclass(kw_only=True, eq=False)
class SnapshotCopier:
    """Copies this node's snapshot files to the storage, one file at a time.

    A copy is either complete or absent. Files are streamed, so memory holds one chunk plus what the backend buffers.
    Runs on the node's main loop, and reads the disk on `executor`.
    """

    node_id: str
    storage: Storage
    cursor: LogCursor
    folder: Path
    """The folder that contains this node's snapshot files."""
    executor: Executor
    retention: Retention
    random: Random
    wall_ms: Callable[[], int]
    pause_reason: Callable[[], str]
    """A callback that returns why cleanups are paused.

    The reason may show that the nodes' disks were once rolled back to an older state.
    """
    disk: Disk

    def __post_init__(self) -> None:
        self._lock = asyncio.Lock()
        self._latest: StoredSnapshot | None = None
        self._latest_local = ""

    async def copy(self, incarnation: Incarnation, *, fresh: bool) -> StoredSnapshot:
        """Copy the newest snapshot, after taking one if `fresh`, and then prune the stored snapshots.

        If this process has already copied the same snapshot, and the copy still exists, it is reused and nothing is
        pruned. Raises NothingToCopy, StorageError, and errors from reading the disk.
        """
        async with self._lock:
            # Fail early if the storage is unreachable. Otherwise each retry would take a snapshot for nothing.
            await self.storage.archive.spans(incarnation.number)
            header = await self._get_or_take_snapshot(fresh=fresh)
            state_header = await self._run_on_executor(lambda: self._read_state_header(header))
            if state_header.succession is not None:
                # This snapshot was written by a restore. It does not hold the state, but only the data from which to
                # rebuild it, so take an ordinary snapshot.
                header = await self._get_or_take_snapshot(fresh=True)
            await self._require_log_matches_archive(incarnation.number, header.index)
            latest = self._latest if self._latest_local == header.snapshot_id else None
            if latest is not None and latest in await self.storage.snapshots.list_complete():
                return latest
            self._latest = stored = await self._upload_snapshot(incarnation, header)
            self._latest_local = header.snapshot_id
            _log.info("snapshot_copied", index=header.index, size_bytes=stored.size_bytes)
            await self.storage.snapshots.prune(incarnation, self.retention, self.wall_ms())
            return stored

    async def _require_log_matches_archive(self, incarnation: int, index: int) -> None:
        """Raise NothingToCopy if this node's log has diverged from the archive at or before the snapshot's `index`.

        It is not enough to compare the archive's last entry, because a log that was rolled back may not have reached
        that entry's index again. If the divergence went unnoticed, a restore would replay the archived entries on top
        of this snapshot.
        """
        for span in await self.storage.archive.spans(incarnation):
            if await log_diverges_from_archive(
                self.storage, self.cursor, incarnation, span, self.pause_reason(), index
            ):
                raise NothingToCopy(format_rollback_message(span))

    async def _get_or_take_snapshot(self, *, fresh: bool) -> SnapshotHeader:
        """Return the header of this node's newest snapshot. Take a snapshot first if `fresh` or if there is none."""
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

    async def _upload_snapshot(self, incarnation: Incarnation, header: SnapshotHeader) -> StoredSnapshot:
        file = await self._run_on_executor(lambda: self.disk.open(self.folder / snapshot_file_name(header)))
        try:
            pieces = self._read_verified_chunks(file, header)
            first = await anext(pieces)
            state = parse_snapshot_header(first)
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
                raise NothingToCopy(
                    "other nodes stored newer snapshots before this one was complete; try again"
                ) from error
            finally:
                await sink.abandon()  # this does nothing if the snapshot was finished
        finally:
            await self._run_on_executor(file.close)

    def _read_state_header(self, header: SnapshotHeader) -> Header:
        file = self.disk.open(self.folder / snapshot_file_name(header))
        try:
            _, chain = decode_header(file.path, file.read(HEADER_BYTES, 0))
            first_chunk = next(read_chunks(file, chain))
            return parse_snapshot_header(first_chunk)
        finally:
            file.close()

    async def _read_verified_chunks(self, file: DiskFile, header: SnapshotHeader) -> AsyncIterator[bytes]:
        """Yield the snapshot file's chunks, verifying each checksum. Raises the Raft package's SnapshotDamaged."""

        def read_file_header() -> tuple[SnapshotHeader, int]:
            return decode_header(file.path, file.read(HEADER_BYTES, 0))

        found, chain = await self._run_on_executor(read_file_header)
        assert found.snapshot_id == header.snapshot_id, "the snapshot file has another id than expected"
        pieces = read_chunks(file, chain)
        while (piece := await self._run_on_executor(lambda: next(pieces, None))) is not None:
            yield piece

    async def _run_on_executor[ResultT](self, job: Callable[[], ResultT]) -> ResultT:
        return await asyncio.wrap_future(self.executor.submit(job))


# -- Archiving the log -------------------------------------------------------------------------------------------------

SAMPLES_MAX = 512


class ArchiveProgress:
    """Tracks how far the archive lags behind the applied log, by this node's clock. Runs on the main loop.

    The lag is computed from samples of when entries were applied. To limit memory use during a long outage, only the
    oldest samples and the newest sample are kept.
    """

    def __init__(self) -> None:
        self._waiting: deque[tuple[int, int]] = deque()
        """Samples of unarchived entries in ascending order, as (index, when this node noticed that it was applied)."""
        self.archived_index = 0
        """The last log index that this node knows to be archived.

        The index can decrease after the cluster is restored.
        """
        self.failure = ""
        """The reason why archiving is currently failing, or an empty string if it works."""

    def record_applied(self, index: int, now_ns: int) -> None:
        """Record that this node has applied all entries up to `index`."""
        waiting = self._waiting
        last_index = waiting[-1][0] if waiting else self.archived_index
        if index <= last_index:
            return
        if len(waiting) >= SAMPLES_MAX:
            waiting.pop()  # drop the newest sample, because the oldest ones determine the lag
        waiting.append((index, now_ns))

    def record_archived(self, index: int) -> None:
        """Record that all entries up to `index` are archived."""
        self.archived_index = index
        while self._waiting and self._waiting[0][0] <= index:
            self._waiting.popleft()

    def lag_s(self, now_ns: int) -> float:
        """Return how many seconds the oldest unarchived entry has been waiting, or 0 if everything is archived."""
        return (now_ns - self._waiting[0][1]) / NS_PER_S if self._waiting else 0.0


FOLLOW_S = 5.0
"""How often a follower polls the storage for the archive's progress."""
RETRY_S_MIN = 0.5
RETRY_S_MAX = 10.0
TRIM_S = 60.0


@dataclass(kw_only=True, eq=False)
class Archiver(LeadershipObserver):
    """Appends committed log entries to the archive while this node is the leader.

    `run` is a background task on the node's main loop for as long as the node runs.
    """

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
        """Archive entries as the leader, or poll the archive as a follower, until cancelled. All errors are retried."""
        self.cursor.keep_from(0, self.backlog_bytes_max)  # keep all entries until the archive's end is known
        while True:
            try:
                if self._epoch:
                    await self._archive_while_leader(self._epoch)
                else:
                    await self._poll_archive_progress()
                    await self._sleep_until_woken(FOLLOW_S)
            except (Fenced, IncarnationTaken) as error:
                await self._record_failure_and_back_off(await self.keeper.handle_refused_write(error))
            except (StorageError, IncarnationNotReady, NothingToCopy, OperatingError) as error:
                await self._record_failure_and_back_off(str(error))
            except Exception as error:  # noqa: BLE001  # a crash here would also crash each new leader
                _log.exception("archiver_bug")
                await self._record_failure_and_back_off(f"{type(error).__name__}: see the log")

    async def catch_up(self) -> None:
        """Wait until all entries that this node has applied so far are archived. The caller must set a timeout."""
        applied_index = (await self.cursor.read(INTEGER_MAX)).applied_index
        while self.progress.archived_index < applied_index:
            self._changed.set()
            await asyncio.sleep(self.interval_s / 4)

    # -- leading ----------------------------------------------------------------------------------------------

    async def _archive_while_leader(self, epoch: int) -> None:
        """Archive entries until this node stops being the leader, or its log no longer matches the archive.

        Errors propagate to `run`, which retries.
        """
        writer = Writer(await self.keeper.reserve(), epoch)
        with self.keeper.confirmation.confirm_on_success():
            span = await self.storage.archive.resume(writer)
        if span is not None and not await self._log_matches_archive(writer, span):
            await self._record_failure_and_back_off(await self.keeper.stop_cleanups(format_rollback_message(span)))
            return
        _log.info("archiving", from_index=1 if span is None else span.next_index)
        while self._epoch == epoch:
            span = await self._archive_pending_entries(writer, span)
            self._record_success()
            await self._trim_archive_if_due(writer)
            await self._sleep_until_woken(self.interval_s)

    async def _log_matches_archive(self, writer: Writer, span: Span) -> bool:
        """Return True if this node's log agrees with the archive's last entry.

        That entry was committed, so every later leader must have it unless the disks were rolled back.
        """
        if (await self.cursor.read(span.last_index)).applied_index < span.last_index:
            return False
        reason = self.keeper.pause_reason
        return not await log_diverges_from_archive(self.storage, self.cursor, writer.incarnation.number, span, reason)

    async def _archive_pending_entries(self, writer: Writer, span: Span | None) -> Span | None:
        """Archive the log entries applied so far, and return the archive's last contiguous range of entries.

        Entries that are applied meanwhile are left to the next call, so that this call ends even on a busy cluster.
        """
        up_to: int | None = None
        while up_to is None or span is None or span.last_index < up_to:
            next_index = 1 if span is None else span.next_index
            run = await self.cursor.read(next_index)
            self.progress.record_applied(run.applied_index, self.monotonic_ns())
            if up_to is None:
                up_to = run.applied_index
            was_compacted = not run.entries and run.available_from > next_index
            if span is None or was_compacted:
                if run.available_from > run.applied_index and not run.entries:
                    return span  # the log has no entry yet with which a new span could start
                span = await self._begin_span(writer, run)
                continue
            # The log may already contain entries of a newer leader. Leave those for that leader to archive.
            entries = [each for each in run.entries if each.term <= writer.term]
            if not entries:
                return span
            span = await self._append_entries(writer, entries)
        return span

    async def _append_entries(self, writer: Writer, entries: Sequence[CommittedEntry]) -> Span:
        now_ms = self.wall_ms()
        with self.keeper.confirmation.confirm_on_success():
            span = await self.storage.archive.append(
                writer, [ArchivedEntry(each.index, each.term, each.payload, now_ms) for each in entries]
            )
        self._record_archive_progress(span)
        return span

    async def _begin_span(self, writer: Writer, run: Run) -> Span:
        """Start a new span at the first entry that the log still has.

        A snapshot is stored first if necessary, to cover the entries that are missing before the new span.
        """
        index = run.available_from
        if index > 1:
            _log.warning("archive_gap", begins_anew_at=index)
            await self._ensure_snapshot_covers(writer.incarnation, index - 1)
        span = await self.storage.archive.begin_span(writer, index)
        self._record_archive_progress(span)
        return span

    async def _ensure_snapshot_covers(self, incarnation: Incarnation, index: int) -> None:
        """Make sure that the storage has a snapshot at `index` or later, by copying one if necessary."""
        for stored in await self.storage.snapshots.list_complete():
            if stored.header.incarnation == incarnation and stored.header.index >= index:
                return
        stored = await self.copier.copy(incarnation, fresh=False)
        if stored.header.index < index:
            await self.copier.copy(incarnation, fresh=True)

    async def _trim_archive_if_due(self, writer: Writer) -> None:
        """Delete the archived entries that no snapshot needs, at most once every `TRIM_S`."""
        now_ns = self.monotonic_ns()
        if self._trimmed_ns is None or now_ns - self._trimmed_ns > TRIM_S * NS_PER_S:
            self._trimmed_ns = now_ns
            await self.storage.archive.trim(writer, INTEGER_MAX)

    # -- following --------------------------------------------------------------------------------------------

    async def _poll_archive_progress(self) -> None:
        """As a follower, read how far the leader has archived, so that this node can compact its log."""
        incarnation = self.keeper.current_incarnation
        await self.sample_applied_index()
        if incarnation is None:
            return
        reserved = await self.storage.incarnations.list_reservations()
        if all(each.incarnation != incarnation for each in reserved):
            return
        spans = await self.storage.archive.spans(incarnation.number)
        if spans:
            self._record_archive_progress(spans[-1])
        self._record_success()

    # -- shared by leader and follower ------------------------------------------------------------------------

    def _record_archive_progress(self, span: Span) -> None:
        """Record that the archive reaches the end of `span`, and allow the log to be compacted up to there."""
        self.progress.record_archived(span.last_index)
        # The log must also keep the last archived entry, because `log_diverges_from_archive` compares that entry.
        self.cursor.keep_from(span.last_index, self.backlog_bytes_max)

    def _record_success(self) -> None:
        if self.progress.failure:
            _log.info("archive_reached", archived_index=self.progress.archived_index)
        self.progress.failure = ""
        self._retries.reset()

    async def _record_failure_and_back_off(self, why: str) -> None:
        if self._epoch and self.keeper.confirmation.is_overdue:
            why += "; cleanups wait for the storage, because storage.cleanups_pause_after is set"
        if self.progress.failure != why:
            _log.warning("archive_waits", reason=why, archived_index=self.progress.archived_index)
        self.progress.failure = why
        await self.sample_applied_index()  # sampling keeps the reported lag accurate during an outage
        await self._sleep_until_woken(self._retries.next_s())

    async def sample_applied_index(self) -> None:
        """Record the current applied index, from which the archive's lag is computed."""
        self.progress.record_applied((await self.cursor.read(INTEGER_MAX)).applied_index, self.monotonic_ns())

    async def _sleep_until_woken(self, delay_s: float) -> None:
        """Sleep for `delay_s`, but wake early if leadership has changed or `catch_up` was called since the last one."""
        with suppress(TimeoutError):
            async with asyncio.timeout(delay_s):
                await self._changed.wait()
        self._changed.clear()
