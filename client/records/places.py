"""The records of places, which are folders, or prefixes in buckets, whose files are held by the rows of databases.

See `records.leases` for the conventions of time fields.
"""

from collections.abc import Mapping
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class FileCount:
    """A number of files, with the sum of their sizes."""

    files: int
    size_bytes: int


@dataclass(frozen=True, slots=True)
class PlaceSurvey:
    """What a complete survey of a place has found."""

    ended_wall_ms: int
    """When it ended, in milliseconds since 1970, or 0 if that is unknown."""
    age_ms: int
    took_ms: int
    held: FileCount
    """The files that stay, because a row, a mention, a lease, a keep or the declaration needs them."""
    waiting: FileCount
    """The files that have lost their rows."""
    never_named: FileCount
    """The files that no survey has seen a row name."""
    deleted: FileCount
    """The deleted files that can still come back."""
    standings: Mapping[str, FileCount]
    """The files of each standing that occurs. See `FileRows.standing`."""
    missing: int
    """The number of values in the declared columns that name no file."""
    skipped: int
    """The number of folders that could not be read."""
    mentioning: tuple[str, ...]
    """The columns that mention most files."""
    next_going_in_ms: int | None
    """In how long the next file is expected to become an orphan, or None if none is expected."""


@dataclass(frozen=True, slots=True)
class HandlerPlace:
    """One declaration of a place."""

    name: str
    """The name of the declaration."""
    location: str
    """The place's path or URL."""
    target: str
    """The place's target, or "" if it matches no single store."""
    blocked_because: str
    """The reason why nothing is deleted in the place, with the remedy, or "" if its cleanups go on."""
    entries: int
    """The number of files that have lost their rows, and wait."""
    awaiting_approval: int
    """The number of files that wait for `Cleanups.approve`, in order to go or to come back."""
    removed: bool
    """True if no node has the declaration any more, so that `Cleanups.accept_stores` would end it."""
    resources: int
    """If `removed`: the number of resources that ending it keeps: those in or around it that no other place covers."""
    handler: str
    namespace: str
    """The namespace in which the files are cleaned, or "" if no node has the declaration."""
    survey: PlaceSurvey | None
    """The last complete survey, if there is one."""
    needs_approval: bool
    """True if files, or a rise of the values that name no file, wait for `Cleanups.approve`."""
    rival: str
    """The other cluster that has marked the place as its own, or ""."""
    shared_with: tuple[str, ...]
    """The place's other declarations that are not `removed`. With any, the place goes on after this one has ended."""
    undo_window_ms: int
    """How long a file stays after it has lost its row, or 0 if no node has the declaration."""


@dataclass(frozen=True, slots=True)
class EndedPlace:
    """A declaration whose rows no longer hold the files of its place."""

    name: str
    location: str
    kept: int
    """The number of resources that were tracked in or around the place, and are now permanent."""


@dataclass(frozen=True, slots=True)
class PlaceApproval:
    """What waits for an operator's approval in one place, or what `Cleanups.approve` has approved there."""

    name: str
    """The name of the place's declaration."""
    location: str
    undo_window_ms: int
    """How long a file stays after it has lost its row. An approval does not shorten that time."""
    values: int
    """The number of files that wait because more than `rows_max` have lost their rows within a day."""
    rows_max: int
    first_wall_ms: int
    """When a survey first missed the first of those files, or 0 if there is none."""
    last_wall_ms: int
    examples: tuple[str, ...]
    """The paths of a few of those files, relative to the place."""
    token: str
    """Identifies the survey, and what was shown of it."""
    size_bytes: int
    """The sum of the sizes of those files."""
    returning: int
    """The number of deleted files that would come back. Rows name them again, but that may be chance."""
    returning_examples: tuple[str, ...]
    missing: int
    """The number of values that name no file, if it has risen so much that nothing goes. Otherwise 0."""
    missing_before: int
    """With `missing`: that number at the last approval, or else at the first survey."""
