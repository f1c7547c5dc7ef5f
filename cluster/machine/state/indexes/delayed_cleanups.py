"""The index of the cleanups that are delayed.

This index contains the cleanups that were delayed individually, for example by a failure or a hold. A cleanup that
starts when it is due and then succeeds is added only if its claim is long. Once added, a cleanup stays until it is no
longer due. `reads/lateness.py` reads the oldest cleanup of each group.
"""

from functools import lru_cache
from typing import NamedTuple

import msgspec

from garbagetruck.base.waits import Wait
from garbagetruck.cluster.machine.state.indexes.ready_cleanups import Queue
from garbagetruck.cluster.machine.state.indexes.sorted_sets import SortedSets


class DelayGroup(NamedTuple):
    """The key under which delayed cleanups with the same namespace, reason and queue are grouped."""

    namespace: str
    reason: Wait
    queue: Queue
    is_timed: bool


delay_group = lru_cache(maxsize=4_096)(DelayGroup)
"""A caching constructor for `DelayGroup`, so that a million delayed cleanups share a few key objects."""


class Delay(msgspec.Struct, frozen=True, order=True, gc=False):
    """The index entry for one delayed cleanup. Entries sort by the time since which they have been waiting."""

    since_ms: int
    generation: int
    group: DelayGroup


class DelayIndex:
    """An index of delayed cleanups, which finds the longest-waiting cleanup of each group."""

    __slots__ = ("_by_group", "rows")

    def __init__(self) -> None:
        self.rows: dict[int, Delay] = {}
        """The entries, keyed by the generation of their resource."""
        self._by_group: SortedSets[DelayGroup, Delay] = SortedSets()

    def put(self, delay: Delay) -> None:
        if self.rows.get(delay.generation) != delay:
            self.discard(delay.generation)
            self.rows[delay.generation] = delay
            self._by_group.add(delay.group, delay)

    def discard(self, generation: int) -> None:
        if (delay := self.rows.pop(generation, None)) is not None:
            self._by_group.remove(delay.group, delay)

    def oldest(self) -> list[Delay]:
        """Return the longest-waiting entry of each group."""
        return [self._by_group.first(each) for each in self._by_group.counts]
