"""What the built-in handlers tell the API about a thing that somebody wants erased (I20).

An erasure itself is an ordinary cleanup, whose `ObserveCall` and `CleanupCall` are marked with `is_final`.
"""

from collections.abc import Iterable, Mapping
from typing import Protocol, runtime_checkable

from garbagetruck.base.traces import Traces

type Sighting = tuple[str, Traces]
"""A path below a prefix, and one thing that the store has of it."""


@runtime_checkable
class TraceFinder(Protocol):
    """A handler that can search its store. This is not offered to plug-ins."""

    async def find_traces(self, parameters: Mapping[str, str], namespace: str) -> Traces:
        """Return what an erasure of this target would find, and change nothing. Any node may call this.

        Raises `ObservationError` if the store does not answer, or a right is missing.
        """
        ...

    async def list_traces(self, parameters: Mapping[str, str], namespace: str, limit: int) -> Mapping[str, Traces]:
        """Return the traces of each file, link or object below a folder or prefix, by its path relative to that.

        It stops at `limit + 1` paths. Raises `ObservationError` rather than leave out a path below that limit.
        """
        ...


class TraceListing:
    """Adds up what a store has of each path, until there are more than `limit` paths."""

    def __init__(self, limit: int) -> None:
        self.traces: dict[str, Traces] = {}
        self._limit = limit

    @property
    def is_full(self) -> bool:
        return len(self.traces) > self._limit

    def extend(self, sightings: Iterable[Sighting]) -> None:
        """Read `sightings` no further than the limit requires."""
        if self.is_full:
            return
        for path, seen in sightings:
            self.traces[path] = self.traces[path].plus(seen) if path in self.traces else seen
            if len(self.traces) > self._limit:
                return
