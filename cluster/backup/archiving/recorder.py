"""Writes how each cleanup ended to the storage's history (docs/decisions/0040-any-node-writes-the-history.md).

Every node finds the same endings, and keeps them until the history's position has passed them. The leader writes them.
A follower does when the position stalls.

Invariants:

- Each ending is in the history once, or within a gap. The storage refuses an append if the position has moved.
- A node writes a gap only after the other nodes have had time to continue without one.
- A node calls the storage only while it has applied something that the history may lack.
- Nothing in the cluster waits for the history (I10). Every failure to write, even a bug, is logged and retried.
"""

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import structlog
from typing_extensions import override

from garbagetruck.base.backoff import Backoff
from garbagetruck.base.durations import format_remaining
from garbagetruck.base.units import NS_PER_S
from garbagetruck.cluster.backup.archiving.archiver import ArchiveProgress
from garbagetruck.cluster.backup.archiving.backlog import Backlog, Mark
from garbagetruck.cluster.machine.endings import Ending
from garbagetruck.cluster.machine.machine import Applied, Machine
from garbagetruck.cluster.replication.applier import ApplyListener
from garbagetruck.cluster.status import HistoryFacts
from garbagetruck.storage.errors import Fenced, HistoryMoved, StorageError
from garbagetruck.storage.history import Extent, Gap, HistoryRow, Position, storable_ms
from garbagetruck.storage.protocol import Storage
from garbagetruck.storage.records import Incarnation

RUN_BYTES_MAX = 192 * 1024
"""The packed endings in one append, about a thousand. One entry is never split."""
FOLLOW_S = 1.0
"""How often a follower reads the position."""
RETRY_S_MIN = 0.5
RETRY_S_MAX = 5.0
STALL_S = 3.0
"""A follower writes once the position has stood still for this long, plus two of the leader's intervals."""
GAP_WAIT_S = 15.0
"""A gap waits this much longer, so that every other node has retried and has noticed the stall."""
GAP_WAIT_DOUBLES_AT_BITS = 16
"""The wait grows with the logarithm of the missing entries, so that a node with a much smaller gap goes first."""
EXPIRE_S = 60.0
CLOCK_TRUSTED_AFTER_MS = 86_400_000
"""When the time of day jumps ahead, rows expire by the earlier time for this long."""
LAG_WARNING_S = 60.0
GAP_WARNING_MS = 86_400_000
"""`status` warns of a gap for this long after its end."""

RESTORED = "the cluster was restored"
PUT_BACK = "the disks of the cluster were put back to an earlier time"

_log = structlog.get_logger(__name__)


@dataclass(kw_only=True, eq=False)
class Recorder(ApplyListener):
    """Listens to the applier from the node's start. `run` lasts as long as the storage is open, on the main loop."""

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
        """Where this node's last append ended."""
        self._stalled_ns: int | None = None
        """Since when the position has stood still although the storage works."""
        self._expired_ns: int | None = None
        self._logged: tuple[str, Position | None] = "", None
        """The last failure in the log. A follower's reads may succeed between its failing writes."""

    # -- collecting -------------------------------------------------------------------------------------------

    @override
    def on_applied(self, applied: Applied) -> None:
        self._backlog.add(Mark(self.applied_index(), self.machine.clock_ms), applied.endings)

    @override
    def on_progress(self) -> None:
        # A snapshot may end with one of Raft's own entries. The position must reach it, or a restart would find a gap.
        if (index := self.applied_index()) > self._backlog.last.entry:
            self._backlog.add(Mark(index, self.machine.clock_ms), ())
        self.progress.applied(index, self.monotonic_ns())

    @override
    def on_restored(self) -> None:
        self._backlog.restart(Mark(self.applied_index(), self.machine.clock_ms))

    # -- writing ----------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Write or follow, for ever. Raises nothing."""
        while True:
            await self.catch_up()
            if self.progress.failure:
                await asyncio.sleep(self._retries.next_s())
            else:
                self._retries.reset()
                await asyncio.sleep(self.interval_s if self._has_turn() else FOLLOW_S)

    async def flush(self) -> None:
        """Write the backlog without waiting for the leader, unless that fails. The caller sets a deadline."""
        self.on_progress()
        await self.catch_up(stopping=True)

    async def catch_up(self, *, stopping: bool = False) -> None:
        """Write what is applied now, if it is this node's turn. Later entries wait, since a busy log never ends."""
        up_to = self._backlog.last.entry
        try:
            while self._backlog.base.entry < up_to:
                async with self._lock:
                    if not await self._step(stopping=stopping):
                        break
        except StorageError as error:
            self._failed(str(error), is_news=not isinstance(error, Fenced))  # the archiver reports a fence
        except Exception as error:  # noqa: BLE001  # a crash would repeat on every node
            _log.exception("recorder_bug")
            self._failed(f"{type(error).__name__}: see the log", is_news=False)
        else:
            self.progress.failure = ""

    async def _step(self, *, stopping: bool) -> bool:
        """Read the position, and append one run if it is this node's turn. Returns whether to go on at once."""
        self._note(await self.storage.history.extent())
        if not (self._backlog and self.machine.incarnation_id):
            return False
        incarnation = Incarnation(self.machine.incarnation, self.machine.incarnation_id)
        seen = self._position
        try:
            if seen is None or self._can_continue(seen):
                if not (stopping or self._has_turn() or self._has_stalled_for(0.0)):
                    return False
                await self._append(incarnation, seen, self._gap_of_other_log(seen) if seen else self._first_gap())
            elif self._may_give_up(seen):
                await self._append(incarnation, seen, self._gap_before_backlog(seen))
            else:
                if seen.incarnation == incarnation.number:  # the wait counts only while the others can write
                    await self.storage.history.append(incarnation, seen, seen, ())
                return False
        except HistoryMoved:
            return stopping
        if not stopping:
            await self._expire(incarnation)
        return True

    async def _append(self, incarnation: Incarnation, seen: Position | None, gap: Gap | None) -> None:
        # The history begins with its first append, so that one ends as early as it can.
        last, endings = self._backlog.run(None if seen is None else RUN_BYTES_MAX)
        reached = Position(incarnation.number, last.entry, self._time_of(last.clock_ms))
        times_ms = {at_ms: self._time_of(at_ms) for at_ms in {each.at_ms for each in endings}}
        rows = [_row(each, times_ms[each.at_ms]) for each in endings]
        self._note(await self.storage.history.append(incarnation, seen, reached, rows, gap))
        self._written = reached
        if gap is not None:
            _log.warning("history_gap", from_ms=gap.from_ms, to_ms=gap.to_ms, reason=gap.reason)

    async def _expire(self, incarnation: Incarnation) -> None:
        """Delete some old rows, if that is due."""
        now_ns = self.monotonic_ns()
        clock_ms = self.machine.clock_ms
        back_ms = min(CLOCK_TRUSTED_AFTER_MS, self.retention_ms)
        if clock_ms < back_ms or (self._expired_ns is not None and now_ns - self._expired_ns < EXPIRE_S * NS_PER_S):
            return
        self._expired_ns = now_ns
        now_ms = min(self._time_of(clock_ms), self._time_of(clock_ms - back_ms) + back_ms)
        if await self.storage.history.expire(incarnation, storable_ms(now_ms - self.retention_ms)):
            self._expired_ns = None

    def _note(self, extent: Extent | None) -> None:
        before = self._position
        self._extent = extent
        position = self._position
        if position is not None and position.incarnation == self.machine.incarnation:
            self._backlog.drop_recorded(position.index)
            self.progress.archived(position.index)
        # Without a leader, the nodes that could continue may be down.
        must_wait = position is not None and not self._can_continue(position) and not self.knows_leader()
        if position != before or self._stalled_ns is None or must_wait:
            self._stalled_ns = self.monotonic_ns()

    def _failed(self, why: str, *, is_news: bool) -> None:
        if is_news and (why, self._position) != self._logged:
            self._logged = why, self._position
            _log.warning("history_waits", reason=why)
        self.progress.failure = why
        self._stalled_ns = None

    # -- deciding ---------------------------------------------------------------------------------------------

    @property
    def _position(self) -> Position | None:
        return None if self._extent is None else self._extent.position

    def _can_continue(self, seen: Position) -> bool:
        return (seen.incarnation, seen.index) == (self.machine.incarnation, self._backlog.base.entry)

    def _has_turn(self) -> bool:
        """A follower that has taken over goes on until another node writes."""
        return self.is_leading() or (self._written is not None and self._written == self._position)

    def _has_stalled_for(self, more_s: float) -> bool:
        wait_s = STALL_S + 2 * self.interval_s + more_s
        return self._stalled_ns is not None and self.monotonic_ns() - self._stalled_ns >= wait_s * NS_PER_S

    def _may_give_up(self, seen: Position) -> bool:
        """Whether no other node will continue."""
        if self.is_leading() and len(self.machine.members()) == 1:
            return True
        bits = (self._backlog.base.entry - seen.index).bit_length()
        return self._has_stalled_for(self.gap_wait_s * (1 + bits / GAP_WAIT_DOUBLES_AT_BITS))

    def _gap_before_backlog(self, seen: Position) -> Gap:
        # A new leader's first entry may repeat the last stamp. The time of day that it brings counts from the next one.
        to_ms = self._time_of(self._backlog.first.clock_ms + 1)
        is_restored = seen.incarnation != self.machine.incarnation
        return Gap(seen.at_ms, to_ms, RESTORED if is_restored else self._backlog.why_missing)

    def _first_gap(self) -> Gap | None:
        """A history that a restored cluster begins has the time of the backup's end, and lacks what came after that."""
        from_ms, to_ms = (self._time_of(self._backlog.first.clock_ms + each) for each in (0, 1))
        return Gap(from_ms, to_ms, RESTORED) if self.machine.incarnation > 1 and to_ms > from_ms + 1 else None

    def _gap_of_other_log(self, seen: Position) -> Gap | None:
        """Disks from a backup use the same indexes again. The entry at the position then has another time."""
        if self.machine.time_of_day(clock_ms := self._backlog.base.clock_ms) and self._time_of(clock_ms) != seen.at_ms:
            return Gap(seen.at_ms, self._time_of(clock_ms + 1), PUT_BACK)
        return None

    def _time_of(self, clock_ms: int) -> int:
        """The cluster's time of day, which is the same on every node. Where it has none, this node estimates it."""
        return storable_ms(self.machine.time_of_day(clock_ms) or self.wall_ms() - (self.machine.clock_ms - clock_ms))

    # -- reporting --------------------------------------------------------------------------------------------

    def facts(self) -> HistoryFacts:
        """For metrics."""
        gaps = () if self._extent is None else self._extent.gaps
        return HistoryFacts(
            lag_s=self.progress.lag_s(self.monotonic_ns()),
            backlog_bytes=self._backlog.size_bytes,
            gaps=len(gaps),
            last_gap_end_ms=max((each.to_ms for each in gaps), default=0),
        )

    def warnings(self) -> Iterator[str]:
        """What `status` says about a long lag and about a recent gap."""
        lag_s = self.progress.lag_s(self.monotonic_ns())
        if lag_s >= LAG_WARNING_S:
            why = f": {self.progress.failure}" if self.progress.failure else ""
            yield f"the history of cleanups is {format_remaining(int(lag_s) * 1_000)} behind{why}"
        now_ms = self._time_of(self.machine.clock_ms)
        if self._extent is not None and (recent := self._extent.gaps_within(now_ms - GAP_WARNING_MS)):
            gap = recent[-1]
            yield (
                f"the history of cleanups has a gap of {format_remaining(max(1_000, gap.to_ms - gap.from_ms))}, because"
                f" {gap.reason}; `garbagetruck cleanup history -A` says when"
            )


def _row(ending: Ending, at_ms: int) -> HistoryRow:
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
