"""How long has the oldest thing been due and not deleted, by namespace and reason? `status` and the alert ask here.

A thing counts from the end of its grace until it is cleaned, settled, kept or leased again. Nothing here changes the
state, and the cost follows the number of namespaces, handlers and hosts, never that of the resources:

- A cleanup that waits for its first attempt is in `State.ready`, whose queues begin with their oldest.
- One that has met any delay of its own, such as a failure or a hold, is in `State.delays`.
- A first attempt with a short claim is only sampled. It ends soon, or becomes a delay.
"""

from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from functools import cache, partial
from itertools import islice

from garbagetruck.base.waits import REPEATED, Wait
from garbagetruck.cluster.machine import brake_status, brakes, doubts, obstacles, quarantine
from garbagetruck.cluster.machine.brake_scopes import FLEET
from garbagetruck.cluster.machine.indexes import TimerKind
from garbagetruck.cluster.machine.model import CLAIMED, FleetBrake, Resource
from garbagetruck.cluster.machine.state import State

CLAIMS_SAMPLED_MAX = 8
"""Of each namespace, those of the oldest resources."""
RETRY_LAG_MS_MAX = 60_000
"""A retry that has not begun this long after its time has no worker."""


def oldest(state: State, missing: Mapping[str, Wait]) -> dict[tuple[str, Wait], int]:
    """(namespace, reason) -> when its oldest thing first fell due. `missing`: the handlers that cannot run, and why."""
    return _earliest(state, _candidates(state), missing)


def oldest_stuck(
    state: State, missing: Mapping[str, Wait], discarding: Container[str] | None
) -> dict[tuple[str, Wait], int]:
    """As `oldest`, without the waits that are intended or end by themselves, and without the time spent in a brake.

    `discarding`: the handlers that give up absent hosts. Only the leader knows; with None, each is assumed to.
    """
    needs_operator = cache(partial(brake_status.needs_operator, state))
    stuck = []
    for resource, own, due_ms in _candidates(state):
        stops = obstacles.stops_of(state, resource) if _awaits_attempt(own) else []
        if stops:
            is_stuck = not all(_stop_ends_by_itself(state, resource, each, needs_operator) for each in stops)
        else:
            is_stuck = not (
                _is_intended(state, resource, own) or _awaits_discard(state, resource, own, missing, discarding)
            )
        if is_stuck:
            stuck.append((resource, own, max(due_ms, _stops_ended_ms(state, resource))))
    return _earliest(state, stuck, missing)


def _earliest(
    state: State, candidates: Iterable[tuple[Resource, Wait, int]], missing: Mapping[str, Wait]
) -> dict[tuple[str, Wait], int]:
    found: dict[tuple[str, Wait], int] = {}
    for resource, own, since_ms in candidates:
        key = resource.namespace, _reason(state, resource, own, missing)
        if since_ms <= found.get(key, state.clock_ms):  # a grace that follows a hold may still run
            found[key] = since_ms
    return found


def _stop_ends_by_itself(state: State, resource: Resource, stop: Wait, needs_operator: Callable[[str], bool]) -> bool:
    match stop:
        case Wait.BRAKE:
            return not needs_operator(resource.namespace)
        case Wait.FLEET_BRAKE:
            return not needs_operator(FLEET)
        case Wait.RESTORED:
            return not doubts.covers(state, resource)
        case _:
            return False


def _is_intended(state: State, resource: Resource, own: Wait) -> bool:
    """Whether it waits for a hold, which may be right for years, or for a handler's wait that has an end."""
    if own is Wait.NOT_YET and (answer := state.answers.get(resource.key)):
        return answer.is_timed
    return own is Wait.HOLD


def _awaits_discard(
    state: State, resource: Resource, own: Wait, missing: Mapping[str, Wait], discarding: Container[str] | None
) -> bool:
    """Whether it waits for an absent host that will be given up. One that is still being retried has a worker."""
    cleanup = resource.cleanup
    if cleanup is None or not cleanup.host or not _awaits_attempt(own):
        return False
    if own is not Wait.DUE and state.clock_ms < resource.due_ms + RETRY_LAG_MS_MAX:
        return False
    if discarding is None:
        return True
    return cleanup.handler in discarding and missing.get(cleanup.handler) is Wait.NO_WORKER


def _stops_ended_ms(state: State, resource: Resource) -> int:
    """When a brake or the wait after a restore last stopped holding this resource. 0: never."""
    ends_ms = [quarantine.until_ms(state, resource.namespace)]
    if resource.lost_a_lease:
        namespace = state.namespaces[resource.namespace]
        fleet = state.fleet or FleetBrake()
        ends_ms += [namespace.cleanups_not_before_ms, fleet.cleanups_not_before_ms]
        if namespace.brake_engaged or fleet.engaged:
            ends_ms.append(brakes.limit_ms(state, resource))
    return max((each for each in ends_ms if each <= state.clock_ms), default=0)


def oldest_claimable_ms(state: State) -> int | None:
    """A part of that: since when the oldest cleanup waits that the state lets any worker claim."""
    waiting = (each.due_ms for each in _first_ready(state, "") if _reason(state, each, Wait.DUE, {}) is Wait.DUE)
    return min(waiting, default=None)


def _candidates(state: State) -> Iterator[tuple[Resource, Wait, int]]:
    """The oldest of each group of similar things, with the reason that it has by itself."""
    of_generation = state.resources.of_generation
    for host in state.ready.hosts():
        yield from ((each, Wait.DUE, each.due_ms) for each in _first_ready(state, host))
    for each in state.delays.oldest():
        yield of_generation(each.generation), each.group.reason, each.since_ms
    for key in state.generations.counts:
        if key[1] is CLAIMED:
            claimed = map(of_generation, islice(state.generations.after(key, 0), CLAIMS_SAMPLED_MAX))
            yield from ((each, Wait.CLAIM, state.first_due_ms(each)) for each in claimed)
    for lane in state.timers.lanes(state.clock_ms):
        kind, name = (not lane[1] and state.timers.next_due(lane, state.clock_ms)) or (None, "")
        if kind is TimerKind.CLEANUP_DUE and isinstance(name, tuple):
            yield state.resources[name], Wait.SWEEP, state.resources[name].due_ms


def _first_ready(state: State, host: str) -> Iterator[Resource]:
    for name in state.ready.namespaces(host):
        for names in state.ready.queues(name, host).values():
            yield state.resources[name, next(iter(names))]


def _awaits_attempt(own: Wait) -> bool:
    return own is Wait.DUE or own in REPEATED


def _reason(state: State, resource: Resource, own: Wait, missing: Mapping[str, Wait]) -> Wait:
    """What would stop the next attempt counts more than the wait for that attempt."""
    if not _awaits_attempt(own):
        return own
    assert resource.cleanup is not None, "what is due has a cleanup"
    if stops := obstacles.stops_of(state, resource):
        return stops[0]
    handler = resource.cleanup.handler
    return missing.get(handler) or (Wait.BREAKER if handler in state.breakers else own)
