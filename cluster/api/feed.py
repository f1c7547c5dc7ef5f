"""What the watches of one node share.

Invariants:
- An event is encoded once. Watches with the same filter and position also share the work of filtering.
- An event wakes only the watches of its namespace and resource. The others skip it, however late their turn comes.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import TypeVar

from garbagetruck.cluster.api import translate
from garbagetruck.cluster.gateway import Gateway
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.model import Event
from garbagetruck.cluster.machine.queries import EventsGone
from garbagetruck.v1 import event_pb2

K = TypeVar("K")

EVENTS_PER_SLICE = 400
"""The longest names, details and targets of so many events fit gRPC's 4 MiB."""
EVENTS_CACHED_MAX = 10_000
SLICES_CACHED_MAX = 32


@dataclass(slots=True, eq=False)
class Cursor:
    """The position of one watch."""

    topic: tuple[str, str]
    """Its namespace and resource; empty: any."""
    after: int
    behind: asyncio.Event = field(default_factory=asyncio.Event)
    """While this is not set, no event that the feed has scanned is new to the watch."""


class EventFeed:
    """Runs on the node's main loop. It has a task only while there are watches."""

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
        if self._task is None:
            self._scanned = self._machine.event_index
            self._task = asyncio.create_task(self._scan(), name="event-feed")
        cursor = Cursor((namespace, resource), after)
        self._watches += 1
        self._move(cursor, after)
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
        """Move past the next slice, and return its wanted events, encoded as a `WatchResponse`.

        Slices end at round indexes, so that watches which lag fall into step. Raises `EventsGone`.
        """
        after = cursor.after if cursor.behind.is_set() else max(cursor.after, self._scanned)
        last = min(self._machine.event_index, after + EVENTS_PER_SLICE - after % EVENTS_PER_SLICE)
        self._move(cursor, max(after, last))
        if last <= after:
            return b""

        def encode() -> bytes:
            return b"".join(map(self._encoded, filter(wanted, self._machine.events_after(after, last - after))))

        return _cached(self._slices, (after, last, filter_key), encode, SLICES_CACHED_MAX)

    def _encoded(self, event: Event) -> bytes:
        def encode() -> bytes:
            return event_pb2.WatchResponse(events=[translate.event_message(event, self._machine)]).SerializeToString()

        return _cached(self._events, event.index, encode, EVENTS_CACHED_MAX)

    async def wait(self, cursor: Cursor, until_s: float) -> None:
        """Wait until there may be something to read, or until a time of the loop."""
        with suppress(TimeoutError):
            async with asyncio.timeout_at(until_s):
                await cursor.behind.wait()

    def _move(self, cursor: Cursor, after: int) -> None:
        cursor.after = after
        if after < self._scanned:
            cursor.behind.set()
        else:
            cursor.behind.clear()
            self._caught_up.setdefault(cursor.topic, set()).add(cursor)

    def _wake(self, cursors: set[Cursor]) -> None:
        for each in cursors:
            each.after = max(each.after, self._scanned)
            each.behind.set()

    async def _scan(self) -> None:
        machine = self._machine
        caught_up = self._caught_up
        while True:
            await self._gateway.wait_applied_past(self._scanned)
            try:
                for event in machine.events_after(self._scanned, machine.event_index - self._scanned):
                    for key in (event.namespace, event.resource), (event.namespace, ""), ("", event.resource), ("", ""):
                        if key in caught_up:
                            self._wake(caught_up.pop(key))
                    self._scanned = event.index
            except EventsGone:  # each watch finds that out for itself
                while caught_up:
                    self._wake(caught_up.popitem()[1])
                self._scanned = machine.event_index


def _cached(cache: OrderedDict[K, bytes], key: K, make: Callable[[], bytes], most: int) -> bytes:
    found = cache.get(key)
    if found is None:
        found = cache[key] = make()
        if len(cache) > most:
            cache.popitem(last=False)
    return found
