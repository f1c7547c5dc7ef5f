"""Writes how each cleanup ended to the storage's history (docs/decisions/0040-any-node-writes-the-history.md).

The history's *position* is the last log entry that it covers. Every node computes the same cleanup results (*endings*)
from the log, and buffers them until the position has passed them. Normally the leader writes the results. A follower
takes over if the position stops advancing.

Invariants:

- Each result is in the history exactly once, or falls in a period that the history marks as incomplete (a *gap*).
  The storage refuses an append if the position has moved since the writer read it.
- A node that lacks the next entries does not record a gap at once. It first gives any other nodes time to continue
  the history without a gap.
- A node calls the storage only while it has applied entries that may not be in the history yet.
- Nothing in the cluster waits for the history (I10). Every failure to write, even a bug, is logged and retried.
"""

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import override

import structlog

from garbagetruck.base.backoff import Backoff
from garbagetruck.base.durations import format_remaining
from garbagetruck.base.units import NS_PER_S
from garbagetruck.cluster.backup.archiving.archiver import ArchiveProgress
from garbagetruck.cluster.backup.archiving.backlog import Backlog, Mark
from garbagetruck.cluster.machine.machine import Applied, Machine
from garbagetruck.cluster.machine.records.endings import Ending
from garbagetruck.cluster.replication.applier import ApplyListener
from garbagetruck.cluster.status import HistoryFacts
from garbagetruck.storage.errors import Fenced, HistoryMoved, StorageError
from garbagetruck.storage.history import Extent, Gap, HistoryRow, Position, clamp_time_ms
from garbagetruck.storage.protocol import Storage
from garbagetruck.storage.records import Incarnation

RUN_BYTES_MAX = 192 * 1024
"""The size limit of one append, which fits about a thousand rows. The rows of one log entry are never split."""
FOLLOW_S = 1.0
"""How often a follower polls the storage for the last log entry that the history covers."""
RETRY_S_MIN = 0.5
RETRY_S_MAX = 5.0
STALL_S = 3.0
"""A follower starts writing once the history has not advanced for this long, plus two write intervals."""
GAP_WAIT_S = 15.0
"""The extra wait before a node records a gap in the history, so that a node with the missing rows can write first."""
GAP_WAIT_DOUBLES_AT_BITS = 16
"""Scales the wait before a node records a gap in the history: with about 2**16 missing entries, the wait is doubled.

The wait grows with the logarithm of the number of entries that the node lacks. So if one node lacks far fewer entries
than the others, that node writes first.
"""
EXPIRE_S = 60.0
CLOCK_TRUSTED_AFTER_MS = 86_400_000
"""How long a forward jump of the wall clock is ignored when old history rows are deleted.

The delay keeps a wrong clock from deleting rows early. If the history's retention period is shorter, the jump is
ignored only for that period.
"""
LAG_WARNING_S = 60.0
GAP_WARNING_MS = 86_400_000
"""How long `status` keeps warning about a gap after the gap's end."""

RESTORED = "the cluster was restored"
FOUNDED_AGAIN = "the cluster was founded again"
PUT_BACK = "the disks of the cluster were put back to an earlier time"

_log = structlog.get_logger(__name__)


@dataclass(kw_only=True, eq=False)
class Recorder(ApplyListener):
    """Collects the results of cleanups from applied log entries, and writes them to the history.

    It must be registered with the applier from the node's start. `run` runs on the main loop while the storage is open.
    """

    storage: Storage
    machine: Machine
    applied_index: Callable[[], int]
    is_leading: Callable[[], bool]
    knows_leader: Callable[[], bool]
    interval_s: float
    gap_wait_s: float
    retention_ms: int
    backlog_bytes_max: int
    monotonic_ns: Callable[[], int]
    wall_ms: Callable[[], int]

    def __post_init__(self) -> None:
        self.progress = ArchiveProgress()
        self._backlog = Backlog(self.backlog_bytes_max)
        self._lock = asyncio.Lock()
        self._retries = Backoff(RETRY_S_MIN, RETRY_S_MAX)
        self._extent: Extent | None = None
        self._written: Position | None = None
        """The last log entry that the history covered after this node's most recent append."""
        self._stalled_ns: int | None = None
        """The time since which the history has not advanced although the storage is working. None after a failure."""
        self._expired_ns: int | None = None
        self._logged: tuple[str, Position | None] = "", None
        """The last failure that was logged, as (message, the history's position), so that the warning is not repeated.

        `progress.failure` cannot serve this purpose, because a follower's reads may succeed between its failing writes.
        """

    # -- collecting -------------------------------------------------------------------------------------------

    @override
    def on_applied(self, applied: Applied) -> None:
        self._backlog.add(Mark(self.applied_index(), self.machine.clock_ms), applied.endings)

    @override
    def on_progress(self) -> None:
        # The history must cover Raft's internal entries too. A snapshot may end at such an entry, and a node that
        # restarts from that snapshot would otherwise find a gap.
        index = self.applied_index()
        if index > self._backlog.last.entry:
            self._backlog.add(Mark(index, self.machine.clock_ms), ())
        self.progress.record_applied(index, self.monotonic_ns())

    @override
    def on_restored(self) -> None:
        self._backlog.restart(Mark(self.applied_index(), self.machine.clock_ms))

    # -- writing ----------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Keep writing the history, or polling it while another node writes, until cancelled.

        All errors are retried.
        """
        while True:
            await self.catch_up()
            if self.progress.failure:
                await asyncio.sleep(self._retries.next_s())
            else:
                self._retries.reset()
                await asyncio.sleep(self.interval_s if self._is_current_writer() else FOLLOW_S)

    async def flush(self) -> None:
        """At shutdown, write this node's buffered cleanup results to the history, without waiting for the leader.

        The caller must set a timeout. If a write fails, the remaining results are not written.
        """
        self.on_progress()
        await self.catch_up(stopping=True)

    async def catch_up(self, *, stopping: bool = False) -> None:
        """Write the entries applied so far to the history, if this node should be the one to write.

        Entries that are applied meanwhile are left to the next call, so that this call ends even on a busy cluster.
        """
        up_to = self._backlog.last.entry
        try:
            while self._backlog.base.entry < up_to:
                async with self._lock:
                    if not await self._write_next_batch(stopping=stopping):
                        break
        except StorageError as error:
            # A Fenced error is not logged here, because the archiver logs it.
            self._record_failure(str(error), should_log=not isinstance(error, Fenced))
        except Exception as error:  # noqa: BLE001  # a crash here would happen on every node
            _log.exception("recorder_bug")
            self._record_failure(f"{type(error).__name__}: see the log", should_log=False)
        else:
            self.progress.failure = ""

    async def _write_next_batch(self, *, stopping: bool) -> bool:
        """Read how far the history has been written, and append some rows if this node should be the one to write.

        Returns True if the caller should continue immediately with the next rows.
        """
        self._update_extent(await self.storage.history.extent())
        if not (self._backlog and self.machine.incarnation_id):
            return False
        incarnation = Incarnation(self.machine.incarnation, self.machine.incarnation_id)
        seen = self._position
        try:
            if seen is None or self._can_continue_without_gap(seen):
                should_write = stopping or self._is_current_writer() or self._has_stalled_for(0.0)
                if not should_write:
                    return False
                gap = self._find_rollback_gap(seen) if seen else self._find_initial_gap()
                await self._append_batch(incarnation, seen, gap)
            elif self._should_accept_gap(seen):
                await self._append_batch(incarnation, seen, self._build_gap_before_backlog(seen))
            else:
                # This node is waiting for another one to write the missing entries. An empty append tests the storage
                # meanwhile. If the append fails, other nodes cannot write either, so the wait starts again.
                if seen.incarnation == incarnation.number:
                    await self.storage.history.append(incarnation, seen, seen, ())
                return False
        except HistoryMoved:
            return stopping
        if not stopping:
            await self._expire_old_rows(incarnation)
        return True

    async def _append_batch(self, incarnation: Incarnation, seen: Position | None, gap: Gap | None) -> None:
        # The very first append sets the history's start time. It covers only one entry, to make that time the earliest.
        last, endings = self._backlog.peek_batch(None if seen is None else RUN_BYTES_MAX)
        reached = Position(incarnation.number, last.entry, self._to_wall_ms(last.clock_ms))
        times_ms = {at_ms: self._to_wall_ms(at_ms) for at_ms in {each.at_ms for each in endings}}
        rows = [_row_from_ending(each, times_ms[each.at_ms]) for each in endings]
        self._update_extent(await self.storage.history.append(incarnation, seen, reached, rows, gap))
        self._written = reached
        if gap is not None:
            _log.warning("history_gap", from_ms=gap.from_ms, to_ms=gap.to_ms, reason=gap.reason)

    async def _expire_old_rows(self, incarnation: Incarnation) -> None:
        """Delete a batch of rows that are past their retention. Runs every `EXPIRE_S`, or sooner if more are left."""
        now_ns = self.monotonic_ns()
        clock_ms = self.machine.clock_ms
        lookback_ms = min(CLOCK_TRUSTED_AFTER_MS, self.retention_ms)
        if clock_ms < lookback_ms:
            return
        if self._expired_ns is not None and now_ns - self._expired_ns < EXPIRE_S * NS_PER_S:
            return
        self._expired_ns = now_ns
        # If the wall clock has recently jumped forward, rows must not be deleted early. So also compute the current
        # time from an earlier wall-clock time, and use the lower of the two results.
        now_ms = min(self._to_wall_ms(clock_ms), self._to_wall_ms(clock_ms - lookback_ms) + lookback_ms)
        if await self.storage.history.expire(incarnation, clamp_time_ms(now_ms - self.retention_ms)):
            self._expired_ns = None

    def _update_extent(self, extent: Extent | None) -> None:
        """Remember how far the history reaches, and drop the buffered entries that it covers.

        Also update the timer that measures how long the history has not advanced.
        """
        before = self._position
        self._extent = extent
        position = self._position
        if position is not None and position.incarnation == self.machine.incarnation:
            self._backlog.drop_entries_up_to(position.index)
            self.progress.record_archived(position.index)
        # Time without a leader does not count towards the wait before a gap is recorded, because the nodes that have
        # the missing entries may be down.
        must_wait = position is not None and not self._can_continue_without_gap(position) and not self.knows_leader()
        if position != before or self._stalled_ns is None or must_wait:
            self._stalled_ns = self.monotonic_ns()

    def _record_failure(self, why: str, *, should_log: bool) -> None:
        if should_log and (why, self._position) != self._logged:
            self._logged = why, self._position
            _log.warning("history_waits", reason=why)
        self.progress.failure = why
        self._stalled_ns = None

    # -- deciding ---------------------------------------------------------------------------------------------

    @property
    def _position(self) -> Position | None:
        return None if self._extent is None else self._extent.position

    def _can_continue_without_gap(self, seen: Position) -> bool:
        """Return True if this node's buffered entries start exactly where the history ends, leaving no gap."""
        return (seen.incarnation, seen.index) == (self.machine.incarnation, self._backlog.base.entry)

    def _is_current_writer(self) -> bool:
        """Return True if this node is the leader, or is a follower that made the most recent append."""
        return self.is_leading() or (self._written is not None and self._written == self._position)

    def _has_stalled_for(self, more_s: float) -> bool:
        """Return True if the history has not advanced for a follower's usual wait, plus `more_s` seconds.

        The usual wait is the time after which a follower starts writing the history itself.
        """
        wait_s = STALL_S + 2 * self.interval_s + more_s
        return self._stalled_ns is not None and self.monotonic_ns() - self._stalled_ns >= wait_s * NS_PER_S

    def _should_accept_gap(self, seen: Position) -> bool:
        """Return True if this node should accept a gap in the history.

        The node lacks the entries for that gap, and until then it waits for another node to supply them.
        """
        if self.is_leading() and len(self.machine.members()) == 1:
            return True
        bits = (self._backlog.base.entry - seen.index).bit_length()
        return self._has_stalled_for(self.gap_wait_s * (1 + bits / GAP_WAIT_DOUBLES_AT_BITS))

    def _build_gap_before_backlog(self, seen: Position) -> Gap:
        """Return the gap between the end of the history and the first log entry that this node has buffered."""
        # Add 1 ms, because a new leader's first entry may have the same cluster time as the entry before it. The new
        # leader's mapping to wall-clock time applies only from 1 ms later.
        to_ms = self._to_wall_ms(self._backlog.first.clock_ms + 1)
        if seen.incarnation == self.machine.incarnation:
            return Gap(seen.at_ms, to_ms, self._backlog.why_missing)
        return Gap(seen.at_ms, to_ms, RESTORED if self.machine.was_ever_restored else FOUNDED_AGAIN)

    def _find_initial_gap(self) -> Gap | None:
        """Return the gap to record if a restored cluster starts a new history, or None.

        Such a history starts at the time when the backup ended, and has no rows from then until the restore.
        """
        first_clock_ms = self._backlog.first.clock_ms
        from_ms = self._to_wall_ms(first_clock_ms)
        to_ms = self._to_wall_ms(first_clock_ms + 1)
        if self.machine.was_ever_restored and to_ms > from_ms + 1:
            return Gap(from_ms, to_ms, RESTORED)
        return None

    def _find_rollback_gap(self, seen: Position) -> Gap | None:
        """Return the gap to record in the history if the cluster's disks were rolled back since the last append.

        Return None if they were not. After a rollback, new log entries reuse old indexes. To detect that, this method
        compares two times for the last index that the history covers: the time in the log, and the time that the
        history recorded.
        """
        clock_ms = self._backlog.base.clock_ms
        if self.machine.time_of_day(clock_ms) and self._to_wall_ms(clock_ms) != seen.at_ms:
            return Gap(seen.at_ms, self._to_wall_ms(clock_ms + 1), PUT_BACK)
        return None

    def _to_wall_ms(self, clock_ms: int) -> int:
        """Convert a cluster time to wall-clock time.

        The conversion uses the mapping between the two clocks in the replicated state, so every node gets the same
        result. If the state has no such mapping, this node's clock is used.
        """
        return clamp_time_ms(self.machine.time_of_day(clock_ms) or self.wall_ms() - (self.machine.clock_ms - clock_ms))

    # -- reporting --------------------------------------------------------------------------------------------

    def facts(self) -> HistoryFacts:
        """Return the history's lag, backlog size and gaps, for metrics."""
        gaps = () if self._extent is None else self._extent.gaps
        return HistoryFacts(
            lag_s=self.progress.lag_s(self.monotonic_ns()),
            backlog_bytes=self._backlog.size_bytes,
            gaps=len(gaps),
            last_gap_end_ms=max((each.to_ms for each in gaps), default=0),
        )

    def warnings(self) -> Iterator[str]:
        """Yield warnings for `status` if the history lags far behind or has a recent gap."""
        lag_s = self.progress.lag_s(self.monotonic_ns())
        if lag_s >= LAG_WARNING_S:
            why = f": {self.progress.failure}" if self.progress.failure else ""
            yield f"the history of cleanups is {format_remaining(int(lag_s) * 1_000)} behind{why}"
        now_ms = self._to_wall_ms(self.machine.clock_ms)
        if self._extent is not None and (recent := self._extent.gaps_within(now_ms - GAP_WARNING_MS)):
            gap = recent[-1]
            if gap.to_ms < self.machine.founded_unix_ms:
                return  # the gap is an earlier cluster's
            yield (
                f"the history of cleanups has a gap of {format_remaining(max(1_000, gap.to_ms - gap.from_ms))}, because"
                f" {gap.reason}; `garbagetruck cleanup history -A` says when"
            )


def _row_from_ending(ending: Ending, at_ms: int) -> HistoryRow:
    return HistoryRow(
        at_ms=at_ms,
        namespace=ending.namespace,
        resource=ending.resource,
        generation=ending.generation,
        step=ending.step,
        handler=ending.handler,
        target=ending.target,
        outcome=ending.outcome.value,
        last_holder=ending.last_holder,
        labels=dict(ending.labels),
        actor=ending.actor,
        trash_until_ms=ending.trash_until_ms,
        cause=ending.cause.value,
        reason=ending.reason,
        removed_bytes=ending.removed_bytes,
    )
