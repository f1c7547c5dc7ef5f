"""The records of the cleanup history, which the cluster writes to its backup storage.

See `records.leases` for the conventions of time fields.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum


class HistoryOutcome(StrEnum):
    """How a cleanup ended."""

    DELETED = "deleted"
    """A handler deleted the target, or moved it to a trash (see `HistoryRow.trash_until_wall_ms`)."""
    ALREADY_GONE = "already_gone"
    """The target did not exist when the handler checked."""
    SETTLED = "settled"
    """An operator declared that the target is gone."""
    KEPT = "kept"
    """The target was kept, or a row refers to it, so it was not deleted."""
    ABANDONED = "abandoned"
    """An operator discarded the cleanup, or made the cluster forget the resource. The target may still exist."""
    UNREPORTED = "unreported"
    """The target is gone, but it is unknown whether this cleanup deleted it or found it missing.

    Either an earlier attempt may have deleted the target, or the difference was not recorded.
    """
    UNKNOWN = "unknown"


class HistoryCause(StrEnum):
    """Why a cleanup was started, or was given up."""

    RELEASED = "released"
    """The last holder released its lease, or closed its session."""
    EXPIRED = "expired"
    """The last lease expired, because its holder stopped renewing it or because it was a timer."""
    REVOKED = "revoked"
    """Somebody other than the holder ended the last lease."""
    ERASED = "erased"
    """An operator ordered the cleanup to run immediately."""
    KEPT = "kept"
    """Somebody kept the target."""
    FINISHED = "finished"
    """An operator declared the cleanup done or abandoned."""
    DISCARDED = "discarded"
    """An operator discarded the cleanup."""
    FORGOTTEN = "forgotten"
    """An operator made the cluster forget the resource."""
    REFERENCED = "referenced"
    """A row of a database refers to the file, so the cluster forgot the resource and deleted nothing."""
    DROPPED = "dropped"
    """A row that referred to the file was deleted or changed, and its undo window ended."""
    UNKNOWN = "unknown"
    """The cause was not recorded, or this version does not know it."""


@dataclass(frozen=True, slots=True)
class HistoryRow:
    """The record of how one cleanup of one resource ended."""

    at_wall_ms: int
    """The time at which the cleanup ended, in milliseconds since 1970."""
    namespace: str
    resource: str
    generation: int
    step: int
    """The position of this cleanup among the resource's cleanups, starting at 0."""
    handler: str
    target: str
    outcome: HistoryOutcome
    last_holder: str
    """The holder of the resource's last lease, or "" if unknown."""
    labels: Mapping[str, str]
    actor: str
    """The operator who caused the cleanup or gave it up, or "" if there is none or the operator is unknown."""
    trash_until_wall_ms: int
    """The time until which the handler meant to keep the target in its trash, or 0 if it was not moved to a trash."""
    cause: HistoryCause = HistoryCause.UNKNOWN
    reason: str = ""
    """The reason that the operator gave, or that a handler gave for keeping the target or bypassing its trash.

    For database rows that were deleted in batches, the text ends with their number.
    """
    removed_bytes: int | None = None
    """The number of bytes that were deleted or moved to the trash, or None if unknown."""


@dataclass(frozen=True, slots=True)
class HistoryGap:
    """A period for which the history may be incomplete."""

    since_wall_ms: int
    until_wall_ms: int
    reason: str
    """A human-readable explanation of the gap."""


@dataclass(frozen=True, slots=True)
class History:
    """The result of `Cleanups.history`: the matching rows, and the period that the history covers.

    A cleanup that ended outside that period, or within one of the `gaps`, may be missing.
    """

    rows: tuple[HistoryRow, ...]
    next_page_token: str
    """The `page_token` that continues the search if it stopped at its `limit`, and otherwise ""."""
    history_since_wall_ms: int
    """The start of the period that the history covers, in milliseconds since 1970, or 0 if nothing is recorded."""
    history_until_wall_ms: int
    """The end of the period that the history covered when the search began, in milliseconds since 1970."""
    gaps: tuple[HistoryGap, ...]
    """The gaps in the history that overlap the requested period, the oldest first."""
    limited_by_grant: bool
    """True if the caller's grant covers only a part of the search, so that rows outside the grant are omitted."""
