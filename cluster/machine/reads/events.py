"""The lists of recent events."""

from collections.abc import Callable
from itertools import islice

from garbagetruck.cluster.machine.reads import pages
from garbagetruck.cluster.machine.reads.pages import Page
from garbagetruck.cluster.machine.records import Event
from garbagetruck.cluster.machine.state.reader import StateReader


class EventsGone(Exception):
    """Raised when requested events have already been dropped from the ring buffer of recent events."""

    def __init__(self, oldest_index: int) -> None:
        super().__init__(f"events before index {oldest_index} are no longer available")
        self.oldest_index = oldest_index


class EventQueries(StateReader):
    """Lists the recent events."""

    @property
    def event_index(self) -> int:
        return self._state.event_index

    def events_before(self, before: int, limit: int, matches: Callable[[Event], bool] = bool) -> Page[Event]:
        """Return a page of the stored events with an index below `before`, newest first.

        0 starts at the newest event.
        """
        newer_count = max(0, self._state.event_index - before + 1) if before else 0
        older = ((each.index, each) for each in islice(reversed(self._state.events), newer_count, None))
        return pages.build_page(older, lambda each: each if matches(each) else None, before, limit)

    def events_after(self, index: int, limit: int) -> tuple[Event, ...]:
        """Return up to `limit` events after `index`, oldest first. Raise `EventsGone` if some were already dropped."""
        events = self._state.events
        newest = self._state.event_index
        if index >= newest:
            return ()
        oldest = events[0].index if events else newest + 1
        if index + 1 < oldest:
            raise EventsGone(oldest)
        start = index + 1 - oldest
        return tuple(map(events.__getitem__, range(start, min(start + limit, len(events)))))
