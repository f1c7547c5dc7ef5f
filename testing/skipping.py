"""Simulated time for the test node: a clock that moves during `advance`, and the steps in which it moves.

- Outside `advance`, the clock moves only by a millisecond for each log entry that causes an event.
- The clock stops at each deadline of the state machine, and all due cleanups finish before the next step. So events
  happen in the same order, and at the same cluster times, as they would in real time.
- Replaying a month of heartbeats would take minutes. So the deadlines of live sessions are extended directly in the
  state machine. So are those of cleanups that wait for a survey, which ends that wait itself. These are the only
  state changes that bypass the Raft log, which this node never replays.
"""

import asyncio
from collections.abc import Callable, Collection, Iterator
from typing import override

from msgspec.structs import replace

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.cluster.machine.machine import Applied, Machine
from garbagetruck.cluster.machine.records import EventType, Resource, ResourceKey, ResourceState, SurveyedPlace
from garbagetruck.cluster.machine.state import transitions
from garbagetruck.cluster.node.compose import NodeParts
from garbagetruck.cluster.replication.clock import ClusterClock
from garbagetruck.testing.messages import Attempt, ClusterError
from garbagetruck.testing.rows import Rows

ROUNDING_MS = 10
"""A deadline up to this many milliseconds after the end of an `advance` is still processed by that `advance`.

The state machine ends each TTL and each grace a millisecond late. Without this margin, advancing by exactly the TTL
plus the grace would not clean a resource.
"""
WAIT_MS_MIN = 1_000
"""The first jump of the simulated clock while a brake, a circuit breaker or a rate limit delays a due cleanup.

Such a delay has no deadline to jump to, so each further jump is twice as long, until something happens.
"""
LAST_CHECK_MS = 60_000
"""How long before the end of an `advance` the clock makes an extra stop, if due cleanups are waiting.

The extra stop is needed because the leader counts a worker as absent only after it has seen the absence twice.
"""
LONG_AGO_MS = -86_400_000
OWN_WORKER_S_MAX = 20.0
"""How long `advance` waits, in real time, for a worker in the test's process to connect."""
WORKER_S_MAX = 3.0
"""How long `advance` waits, in real time, for a worker in another process to connect."""
WORKER_POLL_S = 0.005
_PLACE_WAIT = "rows decide about"
"""The words with which the gate of the places explains a postponement."""


class Time:
    """The total simulated time that has passed in the test cluster, in milliseconds."""

    def __init__(self) -> None:
        self.skipped_ms = 0

    def wrap_clock(self, clock_ns: Callable[[], int]) -> Callable[[], int]:
        """Return a clock that reads `clock_ns`, and adds the skipped time."""
        return lambda: clock_ns() + self.skipped_ms * NS_PER_MS


class SkippingClock(ClusterClock):
    """A cluster clock that reports only the skipped time, and ignores real time."""

    def __init__(self, time: Time, *, monotonic_ns: Callable[[], int], step_ms: int, drift_ppm: int) -> None:
        super().__init__(monotonic_ns=monotonic_ns, step_ms=step_ms, drift_ppm=drift_ppm)
        self._time = time

    @override
    def now_ms(self) -> int:
        return self._time.skipped_ms

    @override
    def is_waiting_for_probe(self) -> bool:
        return True  # this keeps the node from scheduling a real-time timer to advance the cluster clock


class SkippingMachine(Machine):
    """The test cluster's state machine, which also records every cleanup.

    While `advance` is moving the simulated clock, this machine keeps live sessions renewed, and lets due cleanups
    start. At other times it does neither.
    """

    def __init__(self, time: Time, *, level: int) -> None:
        super().__init__(level=level)
        self._time = time
        self.until_ms: int | None = None
        """The cluster time at which the current `advance` ends, or None outside `advance`."""
        self.silent: set[str] = set()
        """The ids of the crashed sessions, which are left to expire."""
        self.cleaned_names: list[str] = []
        self.attempts: list[Attempt] = []

    @override
    def apply(self, payload: bytes) -> Applied:
        # The sessions are extended again for each log entry, because a real heartbeat resets a session's deadline.
        self.renew_sessions()
        seen = self.event_index
        applied = super().apply(payload)
        if self.until_ms is None and self.event_index > seen:
            self._time.skipped_ms += 1  # distinct times make cleanups run in the order of the releases
        for event in self.events_after(seen, self.event_index - seen):
            if event.type is EventType.CLEANUP_DONE:
                self.cleaned_names.append(event.resource)
            elif event.type is EventType.CLEANUP_CLAIMED:
                claimed = self.resource(event.namespace, event.resource)
                if isinstance(claimed, Resource) and (spec := claimed.cleanup) is not None:
                    self.attempts.append(Attempt(event.namespace, event.resource, spec.handler, dict(spec.parameters)))
        return applied

    @override
    def claimable_by_namespace(self, handler: str, host: str = "") -> dict[str, Iterator[Resource]]:
        return {} if self.until_ms is None else super().claimable_by_namespace(handler, host)

    @override
    def stream_due_in_ms(self, session_id: str, clock_ms: int) -> None:
        """Return None, so that an open stream never keeps a session alive.

        Only the test decides which sessions live.
        """

    @override
    def required_unchanged_ms(self, resource: Resource) -> None:
        """Return None, so that no cleanup checks whether its file is locked or was written recently.

        Those checks would be misleading in a test: a holder whose crash is simulated keeps running, and file timestamps
        follow real time instead of simulated time.
        """

    @override
    def find_keep_of_target_ms(self, namespace: str, target: str) -> int | None:
        """Report every keep as old. An erasure would otherwise wait for a recent `keep_as`, while no time passes."""
        return None if super().find_keep_of_target_ms(namespace, target) is None else LONG_AGO_MS

    @override
    def surveys_of(self, target: str) -> SurveyedPlace:
        """Overrule no rival. Not even `handler accept` lets a test take over the place of a real cluster."""
        return replace(super().surveys_of(target), overruled="")

    def renew_sessions(self) -> None:
        """During `advance`, extend the deadline of each live session to one TTL past the end of the skipped time."""
        until_ms = self.until_ms
        if until_ms is None:
            return
        for each in self.silent:  # a crashed program has no open stream, so its session expires on time
            self._state.streams.discard(each)
        sessions = self._state.sessions
        short = [each for each in sessions.values() if each.deadline_ms < until_ms + each.ttl_ms]
        living = [each for each in short if each.id not in self.silent]
        sessions.prolong({each.id: replace(each, deadline_ms=until_ms + each.ttl_ms) for each in living})

    def list_waits_for_places(self) -> set[tuple[ResourceKey, int]]:
        """Return the key and the due time of each resource whose cleanup a place has postponed."""
        state = self._state
        waiting = (state.resources[key] for key, each in state.answers.rows.items() if _PLACE_WAIT in each.because)
        return {
            (each.key, each.due_ms)
            for each in waiting
            if each.state is ResourceState.DUE and each.due_ms > state.clock_ms
        }

    def prolong_waits(self, waits: Collection[tuple[ResourceKey, int]], until_ms: int) -> None:
        for key, due_ms in sorted(waits):
            if due_ms < until_ms:
                transitions.postpone(self._state, self._state.resources[key], until_ms)

    def first_deadline_ms(self, until_ms: int) -> int | None:
        """Return the state machine's next deadline, or None.

        Obsolete timers up to `until_ms` are discarded first, because the simulated clock would otherwise stop at each
        of them.
        """
        for lane in self._state.timers.due_lanes(until_ms):
            self._state.timers.next_due(lane, until_ms)
        return self.next_deadline_ms()

    def holders_of_sessions(self) -> dict[str, str]:
        """Return the holder of each session that has not been crashed, by session id."""
        return {each.id: each.holder for each in self._state.sessions.values() if each.id not in self.silent}

    def holders_of_leases(self) -> set[str]:
        return {each.holder for each in self._state.leases.values()}

    def is_handler_in_use(self, name: str) -> bool:
        return any(spec.handler == name for each in self._state.resources.values() for spec in each.cleanups_left)


class Skip:
    """One run of `advance`, on the node's event loop.

    `own_workers` lists the handlers with a worker in the test's process.
    """

    def __init__(
        self, node: NodeParts, machine: SkippingMachine, time: Time, own_workers: Collection[str], rows: Rows
    ) -> None:
        self._rows = rows
        self._own_workers = own_workers
        self._node = node
        self._machine = machine
        self._time = time
        self._awaited: set[str] = set()
        """The handlers whose external workers this run has already waited for, so that it waits only once for each."""

    async def run(self, duration_ms: int) -> None:
        machine = self._machine
        time = self._time
        end_ms = time.skipped_ms + duration_ms
        machine.until_ms = end_ms
        earlier_waits = machine.list_waits_for_places()  # the test may have removed their cause, so they end on time
        try:
            await self._rows.begin_advance()
            wait_ms = WAIT_MS_MIN
            while True:
                seen = machine.event_index
                await self._run_due_work()
                while await self._rows.survey_where_due(end_ms):
                    await self._run_due_work()
                machine.prolong_waits(machine.list_waits_for_places() - earlier_waits, end_ms)
                wait_ms = WAIT_MS_MIN if machine.event_index > seen else 2 * wait_ms
                next_ms = self._next_stop_ms(end_ms, wait_ms)
                if next_ms is None:
                    return
                time.skipped_ms = next_ms
        finally:
            machine.until_ms = None

    def _next_stop_ms(self, end_ms: int, wait_ms: int) -> int | None:
        """Return the cluster time to jump to next, or None if this `advance` is complete."""
        now_ms = self._time.skipped_ms
        deadline_ms = self._machine.first_deadline_ms(end_ms + ROUNDING_MS)
        stops = [end_ms, *self._rows.list_stops_ms(end_ms)]
        if deadline_ms is not None and deadline_ms <= end_ms + ROUNDING_MS:
            stops.append(max(deadline_ms, now_ms + 1))
        stops += [
            each for each in self._node.executor.absences.list_discard_deadlines_ms() if each <= end_ms + ROUNDING_MS
        ]
        if self._machine.ready_counts():
            stops += [min(now_ms + wait_ms, end_ms), end_ms - LAST_CHECK_MS]
        return min((each for each in stops if each > now_ms), default=None)

    async def _run_due_work(self) -> None:
        """Expire the leases and run the cleanups that are due at the current time, until none are left."""
        machine = self._machine
        queue = self._node.core.queue
        while True:
            queue.tick()
            await queue.probe()
            if machine.has_sweep_backlog():
                continue
            await self._wait_for_workers()
            await self._node.executor.run_until_idle()
            if not machine.has_sweep_backlog():
                return

    async def _wait_for_workers(self) -> None:
        executor = self._node.executor
        waiting = self._machine.ready_counts()
        needed = {*waiting, *filter(executor.absences.discards_when_absent, self._own_workers)}

        def handlers_without_worker() -> set[str]:
            return {each.name for each in executor.listing.list_statuses() if each.waiting_for_worker}

        def unconnected_own_workers() -> list[str]:
            return [each for each in self._own_workers if each in needed and not executor.roster.hosts(each)]

        if not await _poll_until(lambda: not unconnected_own_workers(), OWN_WORKER_S_MAX):
            handler = unconnected_own_workers()[0]
            raise ClusterError(
                f"the worker for {handler!r} does not connect; its event loop may be blocked, or frozen "
                "without `real_asyncio=True`"
            )
        if waiting and (handlers := handlers_without_worker() - self._awaited):
            self._awaited |= handlers
            await _poll_until(lambda: not handlers & handlers_without_worker(), WORKER_S_MAX)


async def _poll_until(condition: Callable[[], bool], within_s: float) -> bool:
    """Wait up to `within_s` for `condition` to hold, and return whether it does.

    This polls because it is used to wait for a worker to connect, which no event signals.
    """
    loop = asyncio.get_running_loop()
    until_s = loop.time() + within_s
    while not condition() and loop.time() < until_s:  # noqa: ASYNC110
        await asyncio.sleep(WORKER_POLL_S)
    return condition()
