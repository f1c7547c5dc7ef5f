"""The records that `Resources.explain` returns.

See `records.leases` for the conventions of time fields.
"""

from dataclasses import dataclass

from garbagetruck.client.records.leases import LeaseSummary, Resource
from garbagetruck.client.records.overview import Event


@dataclass(frozen=True, slots=True)
class Obstacle:
    """A reason why a resource is not being cleaned at this moment."""

    kind: str
    """The kind of obstacle, such as "lease", "hold" or "grace".

    `Obstacle` in resource.proto lists all kinds. Later versions may add more.
    """
    description: str
    until_ms: int
    """The cluster time at which the obstacle ends by itself, or 0 if it does not."""
    advice: tuple[str, ...] = ()
    """The `garbagetruck` commands that would remove the obstacle, such as "resource forget"."""


@dataclass(frozen=True, slots=True)
class FileRows:
    """The rows of a database that refer to one file in a place whose files rows hold."""

    target: str
    place: str
    """The folder or the bucket's prefix, with a slash at its end."""
    handler: str
    """The `sql` handler that declares the place."""
    name: str
    """The name of that declaration."""
    description: str
    """What holds the file and what becomes of it, as a clause for people."""
    problem: str
    """Why the database could not be asked, or "". If it is set, the fields after `is_folder` say nothing."""
    is_folder: bool
    """True for a folder in or around the place, which is never deleted."""
    is_held: bool
    """True if a row, a deleted or changed row, or the option `except` holds the file."""
    columns: tuple[str, ...]
    """The columns in which a row that is not pending refers to the file, such as "photos.key"."""
    pending_columns: tuple[str, ...]
    """The columns in which a pending row names the file. Such a row holds nothing."""
    undo_left_ms: int | None
    """How much longer a deleted or changed row holds the file. It is 0 after the undo window, and None without one."""
    undo_until_wall_ms: int
    """When the undo window ends, in milliseconds since 1970, or 0 if it is over or unknown."""
    awaits_approval: bool
    """True if more rows went than `rows_max` allows, so that the file stays until an operator approves."""
    is_excepted: bool
    """True if the option `except` covers the file, so that it is never deleted."""
    has_tombstone: bool
    """True if the file's deletion was decided within about a day, so that no row can refer to it."""


@dataclass(frozen=True, slots=True)
class Story:
    """The result of `Resources.explain`: the state and the recent history of a resource's latest generation."""

    resource: Resource | None
    """The resource, or None if the cluster no longer tracks it. `history` then shows why."""
    summary: str
    """A one-sentence, human-readable summary."""
    obstacles: tuple[Obstacle, ...]
    """Everything that currently prevents the resource's cleanup."""
    history: tuple[Event, ...]
    """The remembered events of the resource, the oldest first, at most 200."""
    ended_leases: tuple[LeaseSummary, ...]
    """The remembered leases of the resource that have ended, the oldest first, at most 50."""
    clock_ms: int
    """The cluster time of the response, from which the ages of the other times can be computed."""
    embargo_until_ms: int
    """The cluster time until which the name cannot be leased again, or 0 if it can be leased now.

    The name is blocked while a delayed request of an earlier cleanup attempt might still delete the target.
    """
    kept: bool = False
    """True if the cluster remembers that a resource of this name was kept."""
    kept_wall_ms: int = 0
    """The time at which the resource was kept, in milliseconds since 1970, or 0 if unknown."""
    owner: str = ""
    """The name of another resource whose target is, was or contains the requested path or URL, or "" if unknown."""
    is_by_target: bool = False
    """True if no resource has the requested name, so that this story is about the thing at that path or URL."""
    rows: tuple[FileRows, ...] = ()
    """What the database says of each of the thing's targets that is in or around a place whose files rows hold."""
