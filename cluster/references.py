"""`References`, the interface through which the API and the status learn of places and their files (I19).

`cleanup/references` implements it. Targets are spelled as the cluster stores them. Everything runs on the main loop.
"""

from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Protocol

import msgspec

from garbagetruck.base.references import Holding, PlaceFacts, Summary

SUMMARIES_CACHED_MAX = 1_000
"""As many as a cluster can have places."""


@lru_cache(maxsize=SUMMARIES_CACHED_MAX)
def read_summary(stored: str) -> Summary | None:
    """Decode the summary that the replicated state has of a place's last survey, if there was one."""
    return msgspec.json.decode(stored, type=Summary) if stored else None


class RowsUnavailable(Exception):
    """This node cannot read a place or its databases. The message says why, and has no secret."""

    def __init__(self, handler: str, message: str) -> None:
        super().__init__(message)
        self.handler = handler


class References(Protocol):
    """The places that this node's configuration declares, and those that the cluster has recorded."""

    def list_places(self) -> Sequence[PlaceFacts]:
        """Return every declaration. This performs no I/O, and is fast enough for every call if there is none."""
        ...

    def find_place_of(self, target: str) -> PlaceFacts | None:
        """Return the place that contains `target`."""
        ...

    def find_place_within(self, target: str) -> PlaceFacts | None:
        """Return a place that is `target`, or lies within it."""
        ...

    def is_excepted(self, target: str) -> bool:
        """Return True if the option `except` covers the target. In a place that cannot be surveyed, that is unknown."""
        ...

    async def look_up(self, targets: Sequence[str]) -> Mapping[str, Holding]:
        """Return what the last survey has found for each of the targets that are in a place. Raises `RowsUnavailable`.

        This asks no database.
        """
        ...

    async def find_naming_columns(self, targets: Sequence[str]) -> Mapping[str, str]:
        """Return a column for each target in a place that a row names now. Raises `RowsUnavailable`.

        This reads the declared columns whole, so it is only for erasures.
        """
        ...


class NoReferences:
    """The `References` of a node that knows no place."""

    def list_places(self) -> Sequence[PlaceFacts]:
        return ()

    def find_place_of(self, target: str) -> PlaceFacts | None:
        del target
        return None

    def find_place_within(self, target: str) -> PlaceFacts | None:
        del target
        return None

    def is_excepted(self, target: str) -> bool:
        del target
        return False

    async def look_up(self, targets: Sequence[str]) -> Mapping[str, Holding]:
        del targets
        return {}

    async def find_naming_columns(self, targets: Sequence[str]) -> Mapping[str, str]:
        del targets
        return {}
