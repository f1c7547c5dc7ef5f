"""The gate through which every cleanup in or around a place passes: before its attempt, and under its claim (I19).

The first question needs no slot and no handler, so a file that a row holds costs its store nothing. Only a resource
that no row holds is *cleared* for an attempt. A clearance allows no deletion: that is decided under the claim.

Invariants:

- Without a place, the gate looks at no resource.
- A slow or dead database delays only the cleanups of its place. Their questions wait in a *lane* of their own, those
  that do not fit into it are postponed, and an attempt gives up its slot if its decision is slow.
- The postponed cleanups of a place fall due again at a bounded rate, so that they do not flood the log.

This module does not deal with what the answers mean (`questions.py`).
"""

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import takewhile

import structlog

from garbagetruck.base.units import NS_PER_S
from garbagetruck.cluster.cleanup.attempt import Next
from garbagetruck.cluster.cleanup.ledger import Ledger, ProposalError
from garbagetruck.cluster.cleanup.references import questions
from garbagetruck.cluster.cleanup.references.places import Place, PlaceKey
from garbagetruck.cluster.cleanup.references.rulings import Claimed, Course, Ruling
from garbagetruck.cluster.cleanup.references.watch import Watches
from garbagetruck.cluster.config.executor import GROUP_MAX
from garbagetruck.cluster.machine.records import Resource, ResourceKey
from garbagetruck.cluster.machine.records.outcomes import Refused
from garbagetruck.cluster.machine.state.indexes import parent_paths

LANE_MAX = 4 * GROUP_MAX
"""The most resources that wait for their first question in one lane, and also the most that wait for a decision."""
SLOW_S = 0.2
"""A database is slow if it takes longer than this for a group."""
PATIENCE_S = 1.0
"""How long a database may stay slow before the files that do not fit into its lane are postponed.

Until then they delay the cleanups behind them. But postponed files return slowly, so one slow answer must not do that.
"""
TOO_SLOW = "the database answers too slowly for all files that are due"
HAS_GUESTS = "another resource protects the file, because it is being read, or has a ticket or a hold"
CLEARED_S = 10.0
"""How long a clearance lasts. A resource that gets no attempt in that time is asked about again."""
WAIT_SHARE = 0.1
"""A cleanup is postponed by this share of the time that it has waited so far, within the next two limits."""
WAIT_MS_MIN = 1_000
WAIT_MS_MAX = 300_000
WAITS_PER_S_MAX = 500
"""The most postponed cleanups of one lane that fall due again in a second."""

LaneKey = tuple[PlaceKey, ...]

_log = structlog.get_logger(__name__)


@dataclass(slots=True)
class _Lane:
    """The resources that touch the same places, and wait for their first question."""

    key: LaneKey
    asked: deque[Resource] = field(default_factory=deque)
    turned_away: deque[Resource] = field(default_factory=deque)
    """The resources that wait to be postponed, because the database is slow and `asked` is full."""
    is_slow: bool = False
    """True once the database has been slow for `PATIENCE_S`, and until it answers quickly."""
    patience: asyncio.TimerHandle | None = None
    """The timer that sets `is_slow`. None unless the database has been slow since its last quick answer."""
    slow_calls: int = 0
    """The number of calls that are slow and still running."""
    deciding: int = 0
    returning: Counter[int] = field(default_factory=Counter)
    """How many postponed cleanups fall due again in each second of cluster time."""
    full_until_s: int = 0
    """The last second that postponed cleanups have overflowed into."""


class Gate:
    """The gate for one term of this node as leader. Runs on the executor's loop.

    `busy` is the executor's set of resources that must get no attempt. The gate adds those that it asks about, and
    gives each back through `on_end`. `wake` makes the executor look
    for work again. `spawn` starts a task that is cancelled when the leadership ends.
    """

    def __init__(
        self,
        watches: Watches,
        *,
        ledger: Ledger,
        busy: set[ResourceKey],
        on_end: Callable[[ResourceKey, Next], None],
        wake: Callable[[], None],
        spawn: Callable[[Coroutine[None, None, None]], asyncio.Task[None]],
        monotonic_ns: Callable[[], int],
    ) -> None:
        self._watches = watches
        self._places = watches.places
        self._ledger = ledger
        self._busy = busy
        self._on_end = on_end
        self._wake = wake
        self._spawn = spawn
        self._monotonic_ns = monotonic_ns
        self._lanes: dict[LaneKey, _Lane] = {}
        self._cleared: dict[tuple[int, int], int] = {}
        """When each clearance ends, by the resource's generation and revision. The oldest comes first."""

    def has_places(self) -> bool:
        return self._places.has_declarations or bool(self._places.recorded)

    def find_lane(self, resource: Resource) -> LaneKey:
        """Return the places that have a say in the resource's cleanups. Most resources have none."""
        return tuple(each.key for each in questions.find_places(resource, self._places.list_all()))

    def count_removable_folders(self, folder: str) -> int | None:
        """Return how many folders, from this one upwards, are neither in nor around a place. None if all are so."""
        places = self._places.list_all()
        for count, each in enumerate((folder, *parent_paths(folder))):
            if any(place.touches(each) for place in places):
                return count
        return None

    # -- Before the attempt -----------------------------------------------------------------------------------------

    def sift(self, waiting: Mapping[str, Iterator[Resource]]) -> Mapping[str, Iterator[Resource]]:
        """Return the waiting resources that may get an attempt now. The gate takes the others as they are read."""
        if not (self._places.has_declarations or self._places.recorded):
            return waiting
        places = self._places.list_all()
        self._drop_old_clearances()
        return {namespace: self._sift_queue(queue, places) for namespace, queue in waiting.items()}

    def has_cleared(self, resource: Resource) -> bool:
        return (resource.generation, resource.revision) in self._cleared

    def _sift_queue(self, queue: Iterator[Resource], places: Sequence[Place]) -> Iterator[Resource]:
        for resource in queue:
            if resource.key in self._busy:
                continue
            key = tuple(each.key for each in questions.find_places(resource, places))
            if not key:
                yield resource
                continue
            lane = self._get_lane(key)
            is_cleared = self.has_cleared(resource)
            if is_cleared and lane.deciding < LANE_MAX:
                yield resource
            elif not is_cleared and len(lane.asked) < LANE_MAX:
                self._take(resource, lane.asked, partial(self._ask, lane))
            elif lane.is_slow and len(lane.turned_away) < LANE_MAX:
                self._take(resource, lane.turned_away, partial(self._turn_away, lane))
            else:
                return  # the lane is full, but moves quickly

    def _get_lane(self, key: LaneKey) -> _Lane:
        if key not in self._lanes:
            self._lanes[key] = _Lane(key)
        return self._lanes[key]

    def _drop_old_clearances(self) -> None:
        now_ns = self._monotonic_ns()
        for key, _ in [*takewhile(lambda each: each[1] <= now_ns, self._cleared.items())]:
            del self._cleared[key]

    def _take(
        self,
        resource: Resource,
        queue: deque[Resource],
        settle: Callable[[Sequence[Resource]], Coroutine[None, None, set[ResourceKey]]],
    ) -> None:
        """Add the resource to a queue. A task passes the queue to `settle` in groups, as long as it is not empty."""

        async def work_off_queue() -> None:
            while queue:
                group = [queue[at] for at in range(min(len(queue), GROUP_MAX))]
                failed = await settle(group)
                for _ in group:
                    key = queue.popleft().key
                    self._on_end(key, Next.REST if key in failed else Next.FREE)

        def give_back_if_cancelled(task: asyncio.Task[None]) -> None:
            while task.cancelled() and queue:
                self._on_end(queue.popleft().key, Next.FREE)

        if not queue:
            self._spawn(work_off_queue()).add_done_callback(give_back_if_cancelled)
        queue.append(resource)
        self._busy.add(resource.key)

    async def _ask(self, lane: _Lane, group: Sequence[Resource]) -> set[ResourceKey]:
        """Clear, forget or postpone each resource. Return those for which that has failed."""
        with self._timing(lane, lambda: None):
            rulings = await questions.ask(group, self._watches, self._ledger)
        until_ns = self._monotonic_ns() + round(CLEARED_S * NS_PER_S)
        stopped = []
        for resource, ruling in zip(group, rulings, strict=True):
            if ruling.course is not Course.CLEAN:
                stopped.append((resource, ruling))
            elif self._ledger.has_guests(resource):
                stopped.append((resource, Ruling(Course.WAIT, HAS_GUESTS)))
            else:
                self._cleared[resource.generation, resource.revision] = until_ns
        return await self._propose(lane, stopped)

    async def _turn_away(self, lane: _Lane, group: Sequence[Resource]) -> set[ResourceKey]:
        ruling = Ruling(Course.WAIT, f"rows decide about the file, but {TOO_SLOW}")
        return await self._propose(lane, [(each, ruling) for each in group])

    async def _propose(self, lane: _Lane, stopped: Sequence[tuple[Resource, Ruling]]) -> set[ResourceKey]:
        """Forget or postpone each resource, and return those for which that has failed."""
        failed = {resource.key for resource, _ in stopped}
        for namespace in sorted({namespace for namespace, _ in failed}):  # a proposal serves one namespace
            own = [(resource, ruling) for resource, ruling in stopped if resource.namespace == namespace]
            operations = [self._schedule(lane, *each).to_operation(each[0]) for each in own]
            try:
                outcomes = await self._ledger.propose(operations)
            except ProposalError:
                break
            for (resource, ruling), outcome in zip(own, outcomes, strict=True):
                if isinstance(outcome, Refused):
                    continue
                failed.remove(resource.key)
                if ruling.held_in is not None:
                    self._places.files_held[ruling.held_in] += 1
                    _log.info("cleanup_referenced", namespace=namespace, resource=resource.name, because=ruling.reason)
        return failed

    def _schedule(self, lane: _Lane, resource: Resource, ruling: Ruling) -> Ruling:
        """Add to a ruling to wait when to ask again: at a whole second that has room, so that groups form."""
        if ruling.course is not Course.WAIT or ruling.again_in_s is not None:
            return ruling
        if resource.erasure_id:  # The machine chooses a shorter wait for it, and bounds that rate itself.
            return ruling
        now_ms = self._ledger.clock_ms()
        waited_ms = now_ms - resource.orphaned_ms - resource.grace_ms
        wait_ms = min(max(WAIT_MS_MIN, round(waited_ms * WAIT_SHARE)), WAIT_MS_MAX)
        second = round((now_ms + wait_ms) / 1_000)
        if second not in lane.returning:
            lane.returning = Counter({at: count for at, count in lane.returning.items() if at * 1_000 > now_ms})
        if lane.returning[second] >= WAITS_PER_S_MAX:
            second = max(second, lane.full_until_s)
            while lane.returning[second] >= WAITS_PER_S_MAX:
                second += 1
            lane.full_until_s = second
        lane.returning[second] += 1
        return replace(ruling, again_in_s=second - now_ms / 1_000)

    # -- Under the claim --------------------------------------------------------------------------------------------

    async def decide(
        self, key: LaneKey, claimed: Sequence[Claimed], remaining_s: Callable[[], float], on_slow: Callable[[], None]
    ) -> list[Ruling]:
        """Return the final ruling for each claimed resource of one lane. Call `on_slow` if that takes long."""
        lane = self._get_lane(key)
        lane.deciding += len(claimed)
        try:
            with self._timing(lane, on_slow):
                rulings = await questions.decide(claimed, self._watches, self._ledger, remaining_s)
        finally:
            lane.deciding -= len(claimed)
        self._places.files_held.update(each.held_in for each in rulings if each.held_in is not None)
        return [self._schedule(lane, each.resource, ruling) for each, ruling in zip(claimed, rulings, strict=True)]

    @contextmanager
    def _timing(self, lane: _Lane, on_slow: Callable[[], None]) -> Iterator[None]:
        """Call `on_slow` once the body has taken too long, and keep `lane.is_slow` up to date."""
        loop = asyncio.get_running_loop()
        is_quick = True

        def lose_patience() -> None:
            lane.is_slow = True
            self._wake()

        def note_slow_answer() -> None:
            nonlocal is_quick
            is_quick = False
            lane.slow_calls += 1
            lane.patience = lane.patience or loop.call_later(PATIENCE_S, lose_patience)
            on_slow()

        timer = loop.call_later(SLOW_S, note_slow_answer)
        try:
            yield
        finally:
            timer.cancel()
            if not is_quick:
                lane.slow_calls -= 1
            elif lane.patience is not None and not lane.slow_calls:
                lane.patience.cancel()
                lane.patience = None
                lane.is_slow = False
