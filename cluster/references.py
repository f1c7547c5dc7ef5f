"""`References`, the interface through which the API and the status learn of places, and ask their databases (I19).

`cleanup/references` implements it. Targets are spelled as the cluster stores them. Everything runs on the main loop.
"""

from collections.abc import Mapping, Sequence
from typing import Protocol

from garbagetruck.base.references import Excess, Holding, Outlook, PlaceFacts


class RowsUnavailable(Exception):
    """This node cannot ask the database of a place. The message says why, and has no secret."""

    def __init__(self, handler: str, message: str) -> None:
        super().__init__(message)
        self.handler = handler


class References(Protocol):
    """The places that this node's configuration declares, and those that the cluster has recorded."""

    def list_places(self) -> Sequence[PlaceFacts]:
        """Return every place. This performs no I/O, and is fast enough for every call if there is none."""
        ...

    def find_place_of(self, target: str) -> PlaceFacts | None:
        """Return the place that contains `target`."""
        ...

    def find_place_within(self, target: str) -> PlaceFacts | None:
        """Return a place that is `target`, or lies within it."""
        ...

    async def look_up(self, targets: Sequence[str]) -> Mapping[str, Holding]:
        """Return what holds each of the targets that are in a place. Raises `RowsUnavailable`."""
        ...

    async def find_excess(self, handler: str, name: str) -> Excess | None:
        """Return the dropped values of a declaration that wait for an approval. Raises `RowsUnavailable`."""
        ...

    async def look_ahead(self, handler: str, name: str, within_ms: int) -> Outlook:
        """Return the files of a declaration whose undo windows end within this time. Raises `RowsUnavailable`."""
        ...

    async def approve(self, handler: str, name: str, token: str) -> int:
        """Approve the values of one `Excess`, and return their number. Raises `RowsUnavailable`."""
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

    async def look_up(self, targets: Sequence[str]) -> Mapping[str, Holding]:
        del targets
        return {}

    async def find_excess(self, handler: str, name: str) -> Excess | None:
        raise RowsUnavailable(handler, f"this node lacks the references {name!r}")

    async def look_ahead(self, handler: str, name: str, within_ms: int) -> Outlook:
        del within_ms
        raise RowsUnavailable(handler, f"this node lacks the references {name!r}")

    async def approve(self, handler: str, name: str, token: str) -> int:
        del token
        raise RowsUnavailable(handler, f"this node lacks the references {name!r}")
