"""What the built-in handlers tell the API about a thing that somebody wants erased (I20).

An erasure itself is an ordinary cleanup, whose `ObserveCall` and `CleanupCall` are marked with `is_final`.
"""

from collections.abc import Mapping
from typing import Protocol, runtime_checkable

from garbagetruck.base.traces import Traces


@runtime_checkable
class TraceFinder(Protocol):
    """A handler that can search its store. This is not offered to plug-ins."""

    async def find_traces(self, parameters: Mapping[str, str], namespace: str) -> Traces:
        """Return what an erasure of this target would find, and change nothing. Any node may call this.

        Raises `ObservationError` if the store does not answer, or a right is missing.
        """
        ...
