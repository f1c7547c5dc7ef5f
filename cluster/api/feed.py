"""The event feed that all `Watch` calls on one node share, so that many watches cost little more than one.

Invariants:
- Serialized events are cached. Watches with the same filter and position also share the work of filtering.
- An event wakes only the watches for its namespace and resource. Other watches never have to read that event.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

from garbagetruck.cluster.api import translate
from garbagetruck.cluster.gateway import Gateway
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.reads import EventsGone
from garbagetruck.cluster.machine.records import Event
from garbagetruck.v1 import event_pb2

EVENTS_PER_SLICE = 400
"""The most events in one response.

This many fit into gRPC's 4 MiB, even if all their fields have maximum length.
"""
EVENTS_CACHED_MAX = 10_000
SLICES_CACHED_MAX = 32


@dataclass(slots=True, eq=False)
class Cursor:
    """The position of one `Watch` call in the stream of events."""

    topic: tuple[str, str]
    """The (namespace, resource) that the watch is for. An empty string matches any value."""
    after: int
    behind: asyncio.Event = field(default_factory=asyncio.Event)
    """An `asyncio.Event` that is set when there may be new cluster events for this watch.

    While it is not set, the feed has found no new cluster event that matches the watch.
    """


class EventFeed:
    """Wakes watches when matching events are applied, and caches the serialized events.

    It runs on the node's main loop. Its background task exists only while there is at least one watch.
    """

    def __init__(self, gateway: Gateway, machine: Machine) -> None:
        self._gateway = gateway
        self._machine = machine
        self._events: OrderedDict[int, bytes] = OrderedDict()
        self._slices: OrderedDict[Hashable, bytes] = OrderedDict()
        self._caught_up: dict[tuple[str, str], set[Cursor]] = {}
        self._scanned = self._watches = 0
        self._task: asyncio.Task[None] | None = None

    @contextmanager
    def cursor(self, namespace: str, resource: str, after: int) -> Iterator[Cursor]:
        """Register a watch that starts after the event index `after`, and yield its cursor."""
        if self._task is None:
            self._scanned = self._machine.event_index
            self._task = asyncio.create_task(self._scan_new_events(), name="event-feed")
        cursor = Cursor((namespace, resource), after)
        self._watches += 1
        self._move_cursor(cursor, after)
        try:
            yield cursor
        finally:
            self._watches -= 1
            self._caught_up.get(cursor.topic, set()).discard(cursor)
            if not self._caught_up.get(cursor.topic):
                self._caught_up.pop(cursor.topic, None)
            if not self._watches:
                self._task.cancel()
                self._task = None

    def read(self, cursor: Cursor, wanted: Callable[[Event], bool], filter_key: Hashable) -> bytes:
        """Advance the cursor past the next slice of events, and return the wanted ones as a serialized `WatchResponse`.

        A slice is a range of events that ends at a multiple of `EVENTS_PER_SLICE`. Lagging watches therefore reach the
        same positions, and can share cached slices. Raise `EventsGone` if the events have already been discarded.
        """
        after = cursor.after if cursor.behind.is_set() else max(cursor.after, self._scanned)
        last = min(self._machine.event_index, after + EVENTS_PER_SLICE - after % EVENTS_PER_SLICE)
        self._move_cursor(cursor, max(after, last))
        if last <= after:
            return b""

        def encode() -> bytes:
            return b"".join(map(self._serialize_event, filter(wanted, self._machine.events_after(after, last - after))))

        return _get_or_compute(self._slices, (after, last, filter_key), encode, SLICES_CACHED_MAX)

    def _serialize_event(self, event: Event) -> bytes:
        def encode() -> bytes:
            return event_pb2.WatchResponse(events=[translate.event_message(event, self._machine)]).SerializeToString()

        return _get_or_compute(self._events, event.index, encode, EVENTS_CACHED_MAX)

    async def wait(self, cursor: Cursor, until_s: float) -> None:
        """Wait until the cursor may have new events, or until the event loop's time reaches `until_s`."""
        with suppress(TimeoutError):
            async with asyncio.timeout_at(until_s):
                await cursor.behind.wait()

    def _move_cursor(self, cursor: Cursor, after: int) -> None:
        cursor.after = after
        if after < self._scanned:
            cursor.behind.set()
        else:
            cursor.behind.clear()
            self._caught_up.setdefault(cursor.topic, set()).add(cursor)

    def _wake_cursors(self, cursors: set[Cursor]) -> None:
        for each in cursors:
            each.after = max(each.after, self._scanned)
            each.behind.set()

    async def _scan_new_events(self) -> None:
        """Scan each newly applied event, and wake the watches for its namespace and resource. Runs until cancelled."""
        machine = self._machine
        caught_up = self._caught_up
        while True:
            await self._gateway.wait_applied_past(self._scanned)
            try:
                for event in machine.events_after(self._scanned, machine.event_index - self._scanned):
                    for key in (event.namespace, event.resource), (event.namespace, ""), ("", event.resource), ("", ""):
                        if key in caught_up:
                            self._wake_cursors(caught_up.pop(key))
                    self._scanned = event.index
            except EventsGone:  # Wake all watches, so that each gets this error from its own read.
                while caught_up:
                    self._wake_cursors(caught_up.popitem()[1])
                self._scanned = machine.event_index


def _get_or_compute[K](cache: OrderedDict[K, bytes], key: K, make: Callable[[], bytes], most: int) -> bytes:
    """Return `cache[key]`, and compute it with `make` on a miss. Beyond `most` entries, evict the oldest."""
    found = cache.get(key)
    if found is None:
        found = cache[key] = make()
        if len(cache) > most:
            cache.popitem(last=False)
    return found
