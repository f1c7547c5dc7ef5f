"""Immutable records of the history: how cleanups ended. The conventions of `records` apply."""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum


class HistoryOutcome(StrEnum):
    """How a cleanup ended."""

    DELETED = "deleted"
    """Also what went to a trash: see `HistoryRow.trash_until_wall_ms`."""
    ALREADY_GONE = "already_gone"
    SETTLED = "settled"
    """An operator said that the target is gone."""
    KEPT = "kept"
    ABANDONED = "abandoned"
    """An operator discarded the cleanup, or had the resource forgotten. The target may still exist."""
    UNREPORTED = "unreported"
    """Deleted or already gone: a member was too old to record which."""
    UNKNOWN = "unknown"


class HistoryCause(StrEnum):
    """Why a cleanup came about, or was given up. The manual's page on the history explains each."""

    RELEASED = "released"
    EXPIRED = "expired"
    REVOKED = "revoked"
    ERASED = "erased"
    KEPT = "kept"
    FINISHED = "finished"
    DISCARDED = "discarded"
    FORGOTTEN = "forgotten"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class HistoryRow:
    """The end of one cleanup of one resource."""

    at_wall_ms: int
    namespace: str
    resource: str
    generation: int
    step: int
    """Which of the resource's cleanups it was, from 0."""
    handler: str
    target: str
    outcome: HistoryOutcome
    last_holder: str
    labels: Mapping[str, str]
    actor: str
    """The operator behind its cause."""
    trash_until_wall_ms: int
    """Until when the handler meant to keep the target in its trash; 0: it went to no trash."""
    cause: HistoryCause = HistoryCause.UNKNOWN
    reason: str = ""
    """The operator's, or that of a handler that kept the target. It also counts rows that went in batches."""
    removed_bytes: int | None = None
    """What was deleted, or moved into the trash, where it is not yet freed. None: not known."""


@dataclass(frozen=True, slots=True)
class HistoryGap:
    """A period of which the history may lack rows."""

    since_wall_ms: int
    until_wall_ms: int
    reason: str


@dataclass(frozen=True, slots=True)
class History:
    """The rows that a search found, and the time that it covers. It says nothing of other times, or of the gaps."""

    rows: tuple[HistoryRow, ...]
    next_page_token: str
    """Empty, unless the search stopped at its `limit`."""
    history_since_wall_ms: int
    """It is complete after this; 0: nothing has been recorded."""
    history_until_wall_ms: int
    """It was complete before this when the search began."""
    gaps: tuple[HistoryGap, ...]
    """Those that overlap the period asked for."""
    limited_by_grant: bool
    """The caller's grant covers only a part of what was asked for, and rows of the rest are left out."""
