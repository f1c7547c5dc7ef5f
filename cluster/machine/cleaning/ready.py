"""Puts the cleanups that may be claimed in a fair order, from which the leader chooses.

`State.ready` indexes the resources that are due and have no hold. So the cost depends on the number of namespaces and
of results, never on the size of the backlog.
"""

from collections.abc import Iterator
from itertools import takewhile

from garbagetruck.cluster.machine.cleaning import stopping
from garbagetruck.cluster.machine.records import Resource
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.machine.state.indexes import Queue


def find_claimable_queues(state: State, name: str, host: str = "") -> list[Queue]:
    """Return the namespace's queues of ready cleanups in which the first cleanup is not blocked.

    Only namespace-wide blocks count, such as a pause or a brake. The caller must still check the breakers, and whether
    the cluster is behind with processing expiries.
    """
    queues = state.ready.queues(name, host)
    namespace = state.namespaces[name]
    if not stopping.find_namespace_wait_reasons(state, namespace):
        return list(queues)
    if stopping.find_namespace_wait_reasons(state, namespace, with_brakes=False, with_wait=False, with_reuse=False):
        return []  # Every resource in the namespace is blocked, so none has to be decoded and checked.
    return [each for each in queues if next(iter_cleanups_until_blocked(state, name, each, host), None) is not None]


def iter_cleanups_until_blocked(state: State, name: str, queue: Queue, host: str = "") -> Iterator[Resource]:
    """Iterate over a queue of ready cleanups, up to the first one that a pause, a brake or a similar reason blocks.

    The cleanups behind that one became due even later, so they are blocked too.
    """
    waiting = (state.resources[name, each] for each in state.ready.queues(name, host)[queue])
    if not stopping.find_namespace_wait_reasons(state, state.namespaces[name]):
        return waiting
    return takewhile(lambda each: not stopping.find_stops(state, each), waiting)
