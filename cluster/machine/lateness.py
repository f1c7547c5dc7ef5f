"""How long has the oldest thing been due and not deleted, by namespace and reason? `status` and the alert ask here.

A thing counts from the end of its grace until it is cleaned, settled, kept or leased again. Nothing here changes the
state, and the cost follows the number of namespaces, handlers and hosts, never that of the resources:

- A cleanup that waits for its first attempt is in `State.ready`, whose queues begin with their oldest.
- One that has met any delay of its own, such as a failure or a hold, is in `State.delays`.
- A first attempt with a short claim is only sampled. It ends soon, or becomes a delay.
"""

from collections.abc import Iterator, Mapping
from itertools import islice

from garbagetruck.base.waits import REPEATED, Wait
from garbagetruck.cluster.machine import obstacles
from garbagetruck.cluster.machine.indexes import TimerKind
from garbagetruck.cluster.machine.model import CLAIMED, Resource
from garbagetruck.cluster.machine.state import State

CLAIMS_SAMPLED_MAX = 8
"""Of each namespace, those of the oldest resources."""


def oldest(state: State, missing: Mapping[str, Wait]) -> dict[tuple[str, Wait], int]:
    """(namespace, reason) -> when its oldest thing first fell due. `missing`: the handlers that cannot run, and why."""
    found: dict[tuple[str, Wait], int] = {}
    for resource, own, since_ms in _candidates(state):
        key = resource.namespace, _reason(state, resource, own, missing)
        if since_ms <= found.get(key, state.clock_ms):  # a grace that follows a hold may still run
            found[key] = since_ms
    return found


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


def _reason(state: State, resource: Resource, own: Wait, missing: Mapping[str, Wait]) -> Wait:
    """What would stop the next attempt counts more than the wait for that attempt."""
    if own is not Wait.DUE and own not in REPEATED:
        return own
    assert resource.cleanup is not None, "what is due has a cleanup"
    if stops := obstacles.stops_of(state, resource):
        return stops[0]
    handler = resource.cleanup.handler
    return missing.get(handler) or (Wait.BREAKER if handler in state.breakers else own)
