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
    """What the last survey of a place has found for one file."""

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
    """Why no survey can be read, or "". If it is set, the fields after `is_folder` say nothing."""
    is_folder: bool
    """True for a folder in or around the place, which is never deleted."""
    is_held: bool
    """True if the database or the declaration needs the file."""
    columns: tuple[str, ...]
    """A column in which a row names the file, such as "photos.key", or "query". Further ones may name it, too."""
    undo_left_ms: int | None
    """In how long the file is expected to become an orphan. It is 0 if due, and None unless it has lost its row."""
    undo_until_wall_ms: int
    """When that is, in milliseconds since 1970, or 0 if the file is due or the time is unknown."""
    awaits_approval: bool
    """True if the file waits for an operator's approval, in order to go or to come back."""
    is_excepted: bool
    """True if the option `except` covers the file, so that it is never deleted."""
    standing: str
    """A word such as "named", "mentioned", "waiting" or "never_named", or "" if the survey has not seen the file.

    `FileRows` in resource.proto lists all words. Later versions may add more.
    """
    mentioned_in: str
    """The column that mentions the file, or ""."""
    surveyed_wall_ms: int
    """When the survey ended, in milliseconds since 1970, or 0 if that is unknown."""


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
    """What the last survey says of each of the thing's targets that is in or around a place whose files rows hold."""
