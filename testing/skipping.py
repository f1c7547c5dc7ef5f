"""Skips a node's time: a clock that moves only when it is told to, and the steps in which `advance` moves it.

- The clock stops at each deadline of the machine, and the executor finishes all that is due before the next step. So
  things happen in the order, and at the cluster times, at which they would in real time.
- A month of heartbeats would take minutes. The machine is told instead until when the living sessions are renewed.
  That is the one change of its state that is not in the log, which this node never reads again.
"""

import asyncio
from collections.abc import Callable, Collection, Iterator

from msgspec.structs import replace
from typing_extensions import override

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.cluster.machine.machine import Applied, Machine
from garbagetruck.cluster.machine.model import EventType, Resource
from garbagetruck.cluster.node.compose import NodeParts
from garbagetruck.cluster.replication.clock import ClusterClock
from garbagetruck.testing.messages import Attempt, ClusterError

ROUNDING_MS = 10
"""The machine ends each span a millisecond late. Deadlines this far past the end still count, so that TTL and grace
together are enough to clean an orphan."""
WAIT_MS_MIN = 1_000
"""A due cleanup that a brake, a breaker or a rate holds back has no deadline. The steps then double from this."""
LAST_LOOK_MS = 60_000
"""One such step ends this long before the end, because the leader must see twice that a worker is absent."""
OWN_WORKER_S_MAX = 20.0
WORKER_S_MAX = 3.0
"""How long `advance` waits in real time for a worker to connect: one of the test's process, and any other."""
WORKER_POLL_S = 0.005


class Time:
    """How much was skipped, in milliseconds."""

    def __init__(self) -> None:
        self.skipped_ms = 0

    def added_to(self, clock_ns: Callable[[], int]) -> Callable[[], int]:
        return lambda: clock_ns() + self.skipped_ms * NS_PER_MS


class SkippingClock(ClusterClock):
    """Shows the skipped time and no other."""

    def __init__(self, time: Time, *, monotonic_ns: Callable[[], int], step_ms: int, drift_ppm: int) -> None:
        super().__init__(monotonic_ns=monotonic_ns, step_ms=step_ms, drift_ppm=drift_ppm)
        self._time = time

    @override
    def now_ms(self) -> int:
        return self._time.skipped_ms

    @override
    def out_of_credit(self) -> bool:
        return True  # so the ticker sets no timer


class SkippingMachine(Machine):
    """Notes what is cleaned. It renews the living sessions while time is skipped, and offers cleanups only then."""

    def __init__(self, time: Time, *, level: int) -> None:
        super().__init__(level=level)
        self._time = time
        self.until_ms: int | None = None
        """The end of the time that is being skipped."""
        self.silent: set[str] = set()
        """The sessions that are not renewed."""
        self.cleaned_names: list[str] = []
        self.attempts: list[Attempt] = []

    @override
    def apply(self, payload: bytes) -> Applied:
        self.renew_sessions()  # before each entry, because a real heartbeat shortens a deadline again
        seen = self.event_index
        applied = super().apply(payload)
        if self.until_ms is None and self.event_index > seen:
            self._time.skipped_ms += 1  # so what a test releases first is cleaned first
        for event in self.events_after(seen, self.event_index - seen):
            if event.type is EventType.CLEANUP_DONE:
                self.cleaned_names.append(event.resource)
            elif event.type is EventType.CLEANUP_CLAIMED:
                claimed = self.resource(event.namespace, event.resource)
                if isinstance(claimed, Resource) and (spec := claimed.cleanup) is not None:
                    self.attempts.append(Attempt(event.namespace, event.resource, spec.handler, dict(spec.parameters)))
        return applied

    @override
    def waiting(self, handler: str, host: str = "") -> dict[str, Iterator[Resource]]:
        return {} if self.until_ms is None else super().waiting(handler, host)

    @override
    def stream_due_in_ms(self, session_id: str, clock_ms: int) -> None:
        """Every stream ends at once, because only the test decides which sessions live."""

    @override
    def quiet_ms(self, resource: Resource) -> None:
        """No store is asked, because the process of a crashed holder runs on, and files know only real time."""

    def renew_sessions(self) -> None:
        if (until_ms := self.until_ms) is None:
            return
        for each in self.silent:  # a crash is no silence
            self._state.streams.discard(each)
        sessions = self._state.sessions
        short = [each for each in sessions.values() if each.deadline_ms < until_ms + each.ttl_ms]
        living = [each for each in short if each.id not in self.silent]
        sessions.prolong({each.id: replace(each, deadline_ms=until_ms + each.ttl_ms) for each in living})

    def first_deadline_ms(self, until_ms: int) -> int | None:
        """As `next_deadline_ms`, without the obsolete timers up to `until_ms`, each of which would cost a step."""
        for lane in self._state.timers.lanes(until_ms):
            self._state.timers.next_due(lane, until_ms)
        return self.next_deadline_ms()

    def holders_of_sessions(self) -> dict[str, str]:
        """The holder of each living session, by id."""
        return {each.id: each.holder for each in self._state.sessions.values() if each.id not in self.silent}

    def holders_of_leases(self) -> set[str]:
        return {each.holder for each in self._state.leases.values()}

    def names_handler(self, name: str) -> bool:
        return any(spec.handler == name for each in self._state.resources.values() for spec in each.cleanups_left)


class Skip:
    """One `advance`, on the node's main loop. `own_workers` names the handlers that the test's process serves."""

    def __init__(self, node: NodeParts, machine: SkippingMachine, time: Time, own_workers: Collection[str]) -> None:
        self._own_workers = own_workers
        self._node = node
        self._machine = machine
        self._time = time
        self._awaited: set[str] = set()
        """The handlers for whose workers it has waited."""

    async def run(self, duration_ms: int) -> None:
        machine = self._machine
        time = self._time
        machine.until_ms = end_ms = time.skipped_ms + duration_ms
        try:
            wait_ms = WAIT_MS_MIN
            while True:
                seen = machine.event_index
                await self._do_what_is_due()
                wait_ms = WAIT_MS_MIN if machine.event_index > seen else 2 * wait_ms
                if (next_ms := self._next_stop_ms(end_ms, wait_ms)) is None:
                    return
                time.skipped_ms = next_ms
        finally:
            machine.until_ms = None

    def _next_stop_ms(self, end_ms: int, wait_ms: int) -> int | None:
        now_ms = self._time.skipped_ms
        deadline_ms = self._machine.first_deadline_ms(end_ms + ROUNDING_MS)
        stops = [end_ms]
        if deadline_ms is not None and deadline_ms <= end_ms + ROUNDING_MS:
            stops.append(max(deadline_ms, now_ms + 1))
        stops += [each for each in self._node.executor.absences.deadlines_ms() if each <= end_ms + ROUNDING_MS]
        if self._machine.ready_counts():
            stops += [min(now_ms + wait_ms, end_ms), end_ms - LAST_LOOK_MS]
        return min((each for each in stops if each > now_ms), default=None)

    async def _do_what_is_due(self) -> None:
        machine = self._machine
        queue = self._node.core.queue
        while True:
            queue.tick()
            await queue.probe()
            if machine.sweep_backlog():
                continue
            await self._wait_for_workers()
            await self._node.executor.run_until_idle()
            if not machine.sweep_backlog():
                return

    async def _wait_for_workers(self) -> None:
        executor = self._node.executor
        waiting = self._machine.ready_counts()
        needed = {*waiting, *filter(executor.absences.discards, self._own_workers)}

        def unattended() -> set[str]:
            return {each.name for each in executor.listing.facts() if each.waiting_for_worker}

        def unconnected() -> list[str]:
            return [each for each in self._own_workers if each in needed and not executor.roster.hosts(each)]

        if not await _becomes_true(lambda: not unconnected(), OWN_WORKER_S_MAX):
            raise ClusterError(
                f"the worker for {unconnected()[0]!r} does not connect; its event loop may be blocked, or frozen "
                "without `real_asyncio=True`"
            )
        if waiting and (handlers := unattended() - self._awaited):
            self._awaited |= handlers
            await _becomes_true(lambda: not handlers & unattended(), WORKER_S_MAX)


async def _becomes_true(condition: Callable[[], bool], within_s: float) -> bool:
    """Polls, because the roster announces no arrivals."""
    loop = asyncio.get_running_loop()
    until_s = loop.time() + within_s
    while not condition() and loop.time() < until_s:  # noqa: ASYNC110
        await asyncio.sleep(WORKER_POLL_S)
    return condition()
