"""What the built-in handlers tell the API about a thing that somebody wants erased (I20).

An erasure itself is an ordinary cleanup, whose calls are marked: `Doubted.is_erasure` for `observe`, and
`CleanupCall.is_final` for `clean`.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Protocol, runtime_checkable


@dataclass(frozen=True, slots=True, kw_only=True)
class Traces:
    """Everything that a store and its trash have of one target."""

    exists: bool = False
    """True if something is at the target now: a file, a folder, a link, an object, or an object below a prefix."""
    is_folder: bool = False
    """True if a folder is at the target now, or the target is a prefix."""
    is_link: bool = False
    trash_copies: int = 0
    """The namespace's trash entries that are the target, lie within it, or are folders that contain it."""
    is_only_within: bool = False
    """True if all of those entries lie within the target, which was thus a folder that no cleanup has named."""
    foreign_copies: int = 0
    """Such entries of other namespaces."""
    versions: int = 0
    """Older versions, delete markers and unfinished uploads."""
    is_partial: bool = False
    """True if the counts stopped at a limit."""

    @property
    def are_found(self) -> bool:
        return self.exists or self.trash_copies > 0 or self.versions > 0


@runtime_checkable
class TraceFinder(Protocol):
    """A handler that can search its store. This is not offered to plug-ins."""

    async def find_traces(self, parameters: Mapping[str, str], namespace: str) -> Traces:
        """Return what an erasure of this target would find, and change nothing. Any node may call this.

        Raises `ObservationError` if the store does not answer, or a right is missing.
        """
        ...
