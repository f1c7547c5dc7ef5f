"""The index of the cleanups that are ready to start.

A cleanup is ready when it is due, has no hold, and is not waiting for a retry. Cleanups that can be blocked by the same
causes share a queue. So a backlog that is blocked by a pause, a brake, or an unavailable handler or host does not slow
down the other queues. The index itself ignores pauses and brakes. A queue contains only resource names, in the order in
which they became due, and is removed when it is empty.
"""

from collections import OrderedDict
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import lru_cache
from types import MappingProxyType
from typing import NamedTuple

from garbagetruck.cluster.machine.records import TOKEN_COUNTER_BITS, Resource, ResourceKey


class Queue(NamedTuple):
    """The key of a queue of cleanups that are ready to start.

    Cleanups with the same host and namespace share a queue if they agree in all of these fields.
    """

    handler: str
    lost_a_lease: bool
    is_unrelated: bool
    is_unrelated_by_older_rule: bool
    """True if `Resource.is_unrelated` is set, but stops counting with `Features.lasting_losses`."""
    tried: bool
    drawn_in: int
    incarnation: int
    doubt_token: int
    erased_in: int
    """A copy of `Resource.erased_in`.

    After a restore from a backup, some cleanups need an operator's approval. This field, `incarnation` and
    `doubt_token` together determine whether the cleanups in this queue do: see `is_in_doubt` in
    `lost_writes/doubts.py`.
    """


_cached_queue = lru_cache(maxsize=256)(Queue)
"""A caching constructor for `Queue`.

There are few distinct keys, and a lookup is three times as fast as building one.
"""


def queue_of(resource: Resource) -> Queue:
    """Return the key of the queue in which the resource's cleanup belongs."""
    assert resource.cleanup is not None, "a resource that is due must have a cleanup"
    return _cached_queue(
        resource.cleanup.handler,
        resource.lost_a_lease,
        resource.is_unrelated,
        resource.is_unrelated and resource.lost_a_renewed_lease,
        resource.attempts > 0,
        resource.drawn_in,
        resource.generation >> TOKEN_COUNTER_BITS,
        resource.doubt_token,
        resource.erased_in,
    )


class ReadyIndex:
    """An index of the cleanups that are ready to start, in queues by host and namespace.

    The host is "" unless the cleanup can run only on the worker of one specific host.
    """

    __slots__ = ("_by_host", "_counts", "_queues")

    def __init__(self) -> None:
        self._queues: dict[str, dict[str, dict[Queue, OrderedDict[str, None]]]] = {}
        """Maps host -> namespace -> queue key -> resource names, with the longest-waiting resource first.

        The names are in an OrderedDict, because a plain dict has to skip over all removed entries to find its first
        one.
        """
        self._counts: dict[str, int] = {}
        """The total number of ready cleanups for each handler."""
        self._by_host: dict[str, dict[str, int]] = {}
        """Maps handler -> host -> the number of ready cleanups across all namespaces."""

    def __contains__(self, resource: Resource) -> bool:
        return resource.name in self.queues(resource.namespace, _host_of(resource)).get(queue_of(resource), ())

    def add(self, resource: Resource) -> None:
        queue = queue_of(resource)
        host = _host_of(resource)
        queues = self._queues.setdefault(host, {}).setdefault(resource.namespace, {})
        if (names := queues.get(queue)) is None:
            names = queues[queue] = OrderedDict()
        if resource.name not in names:
            names[resource.name] = None
            self._adjust_counts(queue.handler, host, 1)

    def discard(self, resource: Resource) -> None:
        queue = queue_of(resource)
        host = _host_of(resource)
        try:
            namespaces = self._queues[host]
            queues = namespaces[resource.namespace]
            names = queues[queue]
            del names[resource.name]
        except KeyError:
            return
        self._adjust_counts(queue.handler, host, -1)
        if not names:
            del queues[queue]
        if not queues:
            del namespaces[resource.namespace]
        if not namespaces:
            del self._queues[host]

    def _adjust_counts(self, handler: str, host: str, change: int) -> None:
        by_host = self._by_host.setdefault(handler, {})
        by_host[host] = by_host.get(host, 0) + change
        self._counts[handler] = self._counts.get(handler, 0) + change
        if not by_host[host]:
            del by_host[host]
        if not by_host:
            del self._counts[handler], self._by_host[handler]

    def hosts(self) -> Collection[str]:
        """Return the hosts that have at least one ready cleanup."""
        return self._queues.keys()

    def namespaces(self, host: str = "") -> Iterator[str]:
        """Iterate over the namespaces that have a ready cleanup for this host."""
        return iter(self._queues.get(host, ()))

    def queues(self, namespace: str, host: str = "") -> Mapping[Queue, Collection[str]]:
        """Return a namespace's queues for this host.

        Each queue lists resource names, with the longest-waiting first.
        """
        return self._queues.get(host, {}).get(namespace, {})

    def counts(self) -> Mapping[str, int]:
        """Return the number of ready cleanups across all namespaces, for each handler that has any."""
        return MappingProxyType(self._counts)

    def counts_by_host(self, handler: str) -> Mapping[str, int]:
        return MappingProxyType(self._by_host.get(handler, {}))

    def sort(self, due_ms: Callable[[ResourceKey], int]) -> None:
        """Sort every queue by due time. Call this after loading a snapshot."""
        for namespaces in self._queues.values():
            for namespace, queues in namespaces.items():
                for queue, names in queues.items():
                    oldest_first = sorted((due_ms((namespace, name)), name) for name in names)
                    queues[queue] = OrderedDict.fromkeys(name for _, name in oldest_first)


def _host_of(resource: Resource) -> str:
    return "" if resource.cleanup is None else resource.cleanup.host
