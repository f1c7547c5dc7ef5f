"""The records of an erasure, which deletes a thing for good."""

from dataclasses import dataclass
from enum import StrEnum

from garbagetruck.client.records.story import Obstacle


class ErasureState(StrEnum):
    """How far an erasure has come."""

    PLANNED = "planned"
    """Nothing was changed, because this is the answer to a dry run."""
    WAITING = "waiting"
    """The thing is marked, and not erased yet."""
    ERASED = "erased"
    """No copy is left in the store or its trash."""
    CANCELLED = "cancelled"
    NOT_FOUND = "not_found"
    """Only a worker could look for the thing, and it found no trace."""
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class ErasureTarget:
    """One thing that an erasure deletes. Only a dry run sets the fields from `is_kept` to `is_folder`."""

    target: str
    """The target in its canonical form."""
    location: str
    """Its path or URL, or "" if it has none, like a row."""
    is_kept: bool
    """True if it is kept, or contains something kept."""
    exists: bool | None
    """Whether the store has it now, or None if the store was not asked."""
    trash_copies: int
    versions: int
    """How many older versions, delete markers and unfinished uploads the bucket has of it."""
    is_partial: bool
    """True if there may be more copies or versions than were counted."""
    is_folder: bool = False
    """True if it is a folder or a prefix, which is erased with everything in it."""
    mention: str = ""
    """What else refers to it in the database of its place, as a clause for people. That does not stop the erasure."""
    kept_by: str = ""
    """Who has kept it, as a clause for people, if that was a query or a worker. Only a dry run sets this."""


@dataclass(frozen=True, slots=True)
class Erasure:
    """The erasure of one thing."""

    id: int
    namespace: str
    resource: str
    """The resource that carries the mark. A thing without one gets one, usually named after its path or URL."""
    state: ErasureState
    targets: tuple[ErasureTarget, ...]
    actor: str
    """Who asked for the erasure first."""
    reason: str
    obstacles: tuple[Obstacle, ...]
    """What the erasure waits for. If there is nothing, it waits only for its turn."""
    has_begun: bool
    """True if a part of the thing may be deleted already."""
