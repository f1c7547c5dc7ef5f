"""Puts the cleanups that may be claimed in a fair order, from which the leader chooses.

`State.ready` indexes the resources that are due and have no hold. So the cost depends on the number of namespaces and
of results, never on the size of the backlog.
"""

import heapq
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice, takewhile

from garbagetruck.cluster.machine import backlog
from garbagetruck.cluster.machine.cleaning import breakers, stopping
from garbagetruck.cluster.machine.records import Resource
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.machine.state.indexes import Queue
from garbagetruck.cluster.machine.state.reader import StateReader


def find_claimable_queues(state: State, name: str, host: str = "") -> list[Queue]:
    """Return the namespace's queues of ready cleanups in which the first cleanup is not blocked.

    Only stops count. The caller must still check the breakers, and whether the sweep has a backlog.
    """
    queues = state.ready.queues(name, host)
    namespace = state.namespaces[name]
    if not stopping.find_namespace_wait_reasons(state, namespace):
        return list(queues)
    if stopping.find_namespace_wait_reasons(state, namespace, with_brakes=False, with_wait=False, with_reuse=False):
        return []  # Every resource in the namespace is blocked, so none has to be decoded and checked.
    return [each for each in queues if next(iter_cleanups_until_blocked(state, name, each, host), None) is not None]


def iter_cleanups_until_blocked(state: State, name: str, queue: Queue, host: str = "") -> Iterator[Resource]:
    """Iterate over a queue of ready cleanups, up to the first one that a stop blocks.

    The cleanups behind that one became due even later, so they are blocked too.
    """
    waiting = (state.resources[name, each] for each in state.ready.queues(name, host)[queue])
    if not stopping.find_namespace_wait_reasons(state, state.namespaces[name]):
        return waiting
    return takewhile(lambda each: not stopping.find_stops(state, each), waiting)


class ReadyQueries(StateReader):
    """The questions by which the leader chooses the next cleanups."""

    def ready(self, limit: int) -> list[Resource]:
        """Return up to `limit` claimable cleanups, round-robin over the namespaces, and within each over the handlers.

        Cleanups that need the worker of a specific host are left out.
        """
        state = self._state

        def claimable_in_namespace(name: str) -> Iterator[Resource]:
            queues = find_claimable_queues(state, name)
            handlers = dict.fromkeys(each.handler for each in queues if breakers.breaker_allows(state, each.handler))
            return round_robin(
                _merge_by_due_time(state, name, [each for each in queues if each.handler == handler])
                for handler in handlers
            )

        return list(islice(round_robin(map(claimable_in_namespace, _claimable_namespaces(state))), limit))

    def has_ready_cleanups(self) -> bool:
        """Return True if any cleanup may be claimed now, or is waiting for a host's worker.

        Circuit breakers are ignored. The cost depends on the number of namespaces, not on the number of cleanups.
        """
        return any(self._state.ready.hosts()) or next(_claimable_namespaces(self._state), None) is not None

    def claimable_by_namespace(self, handler: str, host: str = "") -> dict[str, Iterator[Resource]]:
        """Return the claimable cleanups of this handler and `CleanupSpec.host` by namespace, the earliest due first.

        An open circuit breaker lets one trial through. For that, cleanups that were never attempted are preferred,
        because a cleanup that has failed before may fail for reasons of its own.

        The iterators are lazy, so read them before the state changes.
        """
        state = self._state
        if not breakers.breaker_allows(state, handler) or backlog.blocks_all_claims(state):
            return {}
        found = {
            name: [each for each in find_claimable_queues(state, name, host) if each.handler == handler]
            for name in state.ready.namespaces(host)
        }
        if handler in state.breakers:
            untried = {name: [each for each in queues if not each.tried] for name, queues in found.items()}
            found = untried if any(untried.values()) else found
        return {name: _merge_by_due_time(state, name, queues, host) for name, queues in found.items() if queues}

    def ready_counts(self) -> Mapping[str, int]:
        """Return for each handler how many cleanups are due, have no hold, and are not waiting for a retry.

        Paused cleanups are included.
        """
        return self._state.ready.counts()

    def ready_counts_by_host(self, handler: str) -> Mapping[str, int]:
        """Return the number of this handler's ready cleanups for each `CleanupSpec.host`: see `ready_counts`."""
        return self._state.ready.counts_by_host(handler)

    def ready_counts_by_namespace(self, handler: str, host: str) -> dict[str, int]:
        """Return the number of ready cleanups of this handler and host for each namespace: see `ready_counts`."""
        ready = self._state.ready
        counts = {}
        for name in ready.namespaces(host):
            queues = ready.queues(name, host)
            counts[name] = sum(len(names) for queue, names in queues.items() if queue.handler == handler)
        return counts


def _claimable_namespaces(state: State) -> Iterator[str]:
    """Iterate over the namespaces that have a cleanup which is ready to start and needs no specific host.

    A namespace is left out if all its cleanups are stopped, for example by a pause.
    """
    if backlog.blocks_all_claims(state):
        return iter(())
    return (name for name in state.ready.namespaces() if find_claimable_queues(state, name))


def _merge_by_due_time(state: State, name: str, queues: list[Queue], host: str = "") -> Iterator[Resource]:
    """Merge the claimable cleanups from these queues of a namespace into one iterator, the earliest due first."""
    waiting = (iter_cleanups_until_blocked(state, name, each, host) for each in queues)
    return iter(heapq.merge(*waiting, key=lambda each: each.due_ms))


def round_robin[T](lists: Iterable[Iterator[T]]) -> Iterator[T]:
    """Yield one item from each iterator in turn, until all of them are exhausted."""
    active = list(lists)
    while active:
        still_active = []
        for items in active:
            for item in items:
                yield item
                still_active.append(items)
                break
        active = still_active
