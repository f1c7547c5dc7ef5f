"""What the built-in handlers do for places whose files rows hold (I19). None of it is offered to plug-ins.

A survey runs in a child process. So a handler gives it no connection, but an *opener*: a function that can be pickled,
and that connects when it is called. Describing performs no I/O. An opener blocks, and raises `SurveyError`.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from garbagetruck.base.references import Declaration
from garbagetruck.cluster.handlers.interface import CleanupCall
lazy from garbagetruck.survey.databases.interface import Database
lazy from garbagetruck.survey.places.interface import PlaceStore


@runtime_checkable
class DeclaresPlaces(Protocol):
    """The `sql` handler."""

    @property
    def declarations(self) -> Sequence[Declaration]: ...

    def describe_database(self) -> Callable[[], Database]: ...


class NotBroughtBackError(Exception):
    """The store has a copy, but does not bring it back. The message has the remedy, and no secret."""


@runtime_checkable
class HoldsPlaces(Protocol):
    """A handler in whose store a place can lie. It also sets `Observation.sighted`, and obeys `PlaceCall`."""

    def describe_place(self, root: Mapping[str, str], folder: str) -> Callable[[], PlaceStore]:
        """`root` has the parameters of a `TemporaryRoot`. `folder` lies in it, and is empty or ends with a slash."""

    async def bring_back(self, parameters: Mapping[str, str], handle: str, may_proceed: Callable[[], bool]) -> bool:
        """Put a `Copy` back at the target of these parameters, but never over another file.

        Return False if the copy is gone, the target exists, or `may_proceed` has said no. Raise `NotBroughtBackError`.
        """


@dataclass(frozen=True, slots=True, kw_only=True)
class PlaceCall(CleanupCall):
    """A `CleanupCall` for a target that has a folder above it in or around a place."""

    folders_removable: int
    """How many of the folders above the target, from the nearest one upwards, may be removed once they are empty."""
    is_in_place: bool = False
    """True if the target lies in a place. Only an erasure deletes its old versions then."""
    needs_undo: bool = False
    """True if the target must go only in a way that `bring_back` can undo. Where that is impossible, it waits."""
