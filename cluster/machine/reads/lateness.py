"""Finds the longest-waiting cleanup for each namespace and reason for waiting. `status` and the alerts use this.

A resource counts as waiting from the end of its grace until it is cleaned, settled by an operator, kept or leased
again. This module only reads the state. Its cost grows with the number of namespaces, handlers and hosts, but not with
the number of resources, because it reads only the oldest entries of indexes:

- A cleanup that is waiting for its first attempt is in `State.ready`, whose queues are ordered oldest first.
- A cleanup that was delayed individually, for example by a failure or a hold, is in `State.delays`.
- First attempts with a short claim are only sampled. They either end soon, or move to `State.delays`.

The stops come from `cleaning/stopping.py`.
"""

from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from functools import cache, partial
from itertools import islice

from garbagetruck.base.waits import REPEATED, Wait
from garbagetruck.cluster.machine import cleaning, lost_writes
from garbagetruck.cluster.machine.holders import brakes
from garbagetruck.cluster.machine.holders.brakes import FLEET
from garbagetruck.cluster.machine.records import CLAIMED, FleetBrake, Resource
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.machine.state.indexes import TimerKind
from garbagetruck.cluster.machine.state.reader import StateReader

CLAIMS_SAMPLED_MAX = 8
"""How many running cleanups of each namespace are examined to find the one that has been due the longest.

The sample consists of the cleanups of the oldest resources.
"""
RETRY_LAG_MS_MAX = 60_000
"""How long a retry may be overdue before its host is assumed to have no worker."""


def oldest_due_times(
    state: State, missing: Mapping[str, Wait], blocked_places: tuple[str, ...]
) -> dict[tuple[str, Wait], int]:
    """Return, for each (namespace, reason for waiting), the time at which the longest-waiting cleanup became due.

    `missing` maps each handler that cannot run to the reason why. `blocked_places` has the targets of the places in
    which the leader cleans nothing.
    """
    return _earliest_time_by_wait_reason(state, _oldest_waiting_cleanup_per_group(state), missing, blocked_places)


def oldest_stuck_times(
    state: State, missing: Mapping[str, Wait], discarding: Container[str] | None, blocked_places: tuple[str, ...]
) -> dict[tuple[str, Wait], int]:
    """Return, for each (namespace, reason for waiting), since when the oldest stuck cleanup has been waiting.

    Time that a cleanup spent waiting for a brake, or after a restore, is not counted.

    `missing` maps each handler that cannot run to the reason why. `discarding` contains the handlers that discard the
    resources of absent hosts. Only the leader knows which handlers do that. Other nodes pass None, which stands for all
    handlers.
    """
    needs_operator = cache(partial(brakes.needs_operator, state))
    stuck = []
    for resource, own_reason, due_ms in _oldest_waiting_cleanup_per_group(state):
        stops = cleaning.find_stops(state, resource) if _awaits_attempt(own_reason) else []
        if stops:
            is_stuck = not all(_wait_ends_without_operator(state, resource, each, needs_operator) for each in stops)
        else:
            is_intended = _is_wait_intended(state, resource, own_reason)
            is_stuck = not is_intended and not _will_be_discarded_for_absent_host(
                state, resource, own_reason, missing, discarding
            )
        if is_stuck:
            stuck.append((resource, own_reason, max(due_ms, _brake_or_restore_wait_end_ms(state, resource))))
    return _earliest_time_by_wait_reason(state, stuck, missing, blocked_places)


def _earliest_time_by_wait_reason(
    state: State,
    candidates: Iterable[tuple[Resource, Wait, int]],
    missing: Mapping[str, Wait],
    blocked_places: tuple[str, ...],
) -> dict[tuple[str, Wait], int]:
    """Return the earliest time among the candidates for each (namespace, reason for waiting)."""
    found: dict[tuple[str, Wait], int] = {}
    for resource, own_reason, since_ms in candidates:
        reason = _effective_wait_reason(state, resource, own_reason, missing)
        if blocked_places and reason is Wait.NOT_YET and _is_in_place(resource, blocked_places):
            reason = Wait.PLACE
        key = resource.namespace, reason
        # Skip times in the future, which occur while the grace period after a hold is still running.
        if since_ms <= found.get(key, state.clock_ms):
            found[key] = since_ms
    return found


def _is_in_place(resource: Resource, places: tuple[str, ...]) -> bool:
    """Return True if one of the resource's cleanups would delete within one of these places."""
    return any(each.target.startswith(f"{place}/") for each in resource.cleanups for place in places)


def _wait_ends_without_operator(
    state: State, resource: Resource, stop: Wait, needs_operator: Callable[[str], bool]
) -> bool:
    """Return True if this stop will end without an operator's action."""
    match stop:
        case Wait.BRAKE:
            return not needs_operator(resource.namespace)
        case Wait.FLEET_BRAKE:
            return not needs_operator(FLEET)
        case Wait.RESTORED:
            return not lost_writes.is_in_doubt(state, resource)
        case _:
            return False


def _is_wait_intended(state: State, resource: Resource, own_reason: Wait) -> bool:
    """Return True if the cleanup is delayed on purpose.

    That is the case if the resource has a hold, which may last years, or if its handler has asked to wait for a set
    time.
    """
    if own_reason is Wait.NOT_YET and (answer := state.answers.get(resource.key)):
        return answer.is_timed
    return own_reason is Wait.HOLD


def _will_be_discarded_for_absent_host(
    state: State, resource: Resource, own_reason: Wait, missing: Mapping[str, Wait], discarding: Container[str] | None
) -> bool:
    """Return True if the cleanup is waiting for a host that has no worker, and will be discarded automatically.

    Retries that still start on time show that the host does have a worker.
    """
    cleanup = resource.cleanup
    if cleanup is None or not cleanup.host or not _awaits_attempt(own_reason):
        return False
    if own_reason is not Wait.DUE and state.clock_ms < resource.due_ms + RETRY_LAG_MS_MAX:
        return False
    if discarding is None:
        return True
    return cleanup.handler in discarding and missing.get(cleanup.handler) is Wait.NO_WORKER


def _brake_or_restore_wait_end_ms(state: State, resource: Resource) -> int:
    """Return the end of the last delay that a brake or a restore imposed on this resource's cleanup, or 0 if none."""
    ends_ms = [lost_writes.wait_end_ms(state, resource.namespace)]
    if resource.lost_a_lease:
        namespace = state.namespaces[resource.namespace]
        fleet = state.fleet or FleetBrake()
        ends_ms += [namespace.cleanups_not_before_ms, fleet.cleanups_not_before_ms]
        if namespace.brake_engaged or fleet.engaged:
            ends_ms.append(brakes.latest_brake_delay_end_ms(state, resource))
    return max((each for each in ends_ms if each <= state.clock_ms), default=0)


def oldest_claimable_ms(state: State) -> int | None:
    """Return the due time of the oldest cleanup that could start now, or None if there is none.

    Cleanups that need the worker of a specific host are ignored.
    """
    ready = _first_of_each_ready_queue(state, "")
    claimable = (each for each in ready if _effective_wait_reason(state, each, Wait.DUE, {}) is Wait.DUE)
    return min((each.due_ms for each in claimable), default=None)


def _oldest_waiting_cleanup_per_group(state: State) -> Iterator[tuple[Resource, Wait, int]]:
    """Yield (resource, reason for waiting, due time) for the oldest resource in each group of similar waiting cleanups.

    The reason comes from the resource's own state. It does not take pauses, brakes or unavailable handlers into
    account.
    """
    get_by_generation = state.resources.get_by_generation
    for host in state.ready.hosts():
        yield from ((each, Wait.DUE, each.due_ms) for each in _first_of_each_ready_queue(state, host))
    for each in state.delays.oldest():
        yield get_by_generation(each.generation), each.group.reason, each.since_ms
    for key in state.generations.counts:
        if key[1] is CLAIMED:
            claimed = map(get_by_generation, islice(state.generations.after(key, 0), CLAIMS_SAMPLED_MAX))
            yield from ((each, Wait.CLAIM, state.first_due_ms(each)) for each in claimed)
    for lane in state.timers.due_lanes(state.clock_ms):
        _, is_lease_lane = lane
        if is_lease_lane:
            continue
        kind, name = state.timers.next_due(lane, state.clock_ms) or (None, "")
        if kind is TimerKind.CLEANUP_DUE and isinstance(name, tuple):
            yield state.resources[name], Wait.SWEEP, state.resources[name].due_ms


def _first_of_each_ready_queue(state: State, host: str) -> Iterator[Resource]:
    """Yield the longest-waiting resource of each of the host's queues of ready cleanups."""
    for name in state.ready.namespaces(host):
        for names in state.ready.queues(name, host).values():
            yield state.resources[name, next(iter(names))]


def _awaits_attempt(own_reason: Wait) -> bool:
    """Return True if this reason means that the cleanup is waiting for its first or next attempt."""
    return own_reason is Wait.DUE or own_reason in REPEATED


def _effective_wait_reason(state: State, resource: Resource, own_reason: Wait, missing: Mapping[str, Wait]) -> Wait:
    """Return the reason to report for a waiting cleanup.

    If the cleanup is waiting for an attempt, anything that would block that attempt takes precedence over `own_reason`:
    a pause or brake, an unavailable handler, or an open circuit breaker.
    """
    if not _awaits_attempt(own_reason):
        return own_reason
    assert resource.cleanup is not None, "a resource that is due must have a cleanup"
    if stops := cleaning.find_stops(state, resource):
        return stops[0]
    handler = resource.cleanup.handler
    if handler_reason := missing.get(handler):
        return handler_reason
    return Wait.BREAKER if handler in state.breakers else own_reason


class LatenessQueries(StateReader):
    """The questions of how long cleanups have been waiting."""

    def due_since_ms(
        self, missing: Mapping[str, Wait], blocked_places: tuple[str, ...] = ()
    ) -> dict[tuple[str, Wait], int]:
        """Return when the oldest unfinished cleanup first fell due, by (namespace, reason for the delay).

        `missing` maps each handler that cannot run to the reason. `blocked_places` has the targets of the places in
        which the leader cleans nothing.
        """
        return oldest_due_times(self._state, missing, blocked_places)

    def stuck_since_ms(
        self, missing: Mapping[str, Wait], discarding: Container[str] | None, blocked_places: tuple[str, ...] = ()
    ) -> dict[tuple[str, Wait], int]:
        """Return since when the oldest stuck cleanup has been waiting, by (namespace, reason for the delay).

        See `oldest_stuck_times` for the parameters.
        """
        return oldest_stuck_times(self._state, missing, discarding, blocked_places)

    def oldest_claimable_age_ms(self, clock_ms: int) -> int:
        """Return how long the oldest cleanup that could be claimed now has been due, or 0 if there is none.

        Cleanups that need the worker of a specific host are ignored.
        """
        since_ms = oldest_claimable_ms(self._state)
        return 0 if since_ms is None else max(0, clock_ms - since_ms)
