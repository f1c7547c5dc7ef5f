"""The records of a *forecast*: what will be deleted if an operator makes a change."""

from collections.abc import Sequence
from dataclasses import dataclass

from garbagetruck.base.units import HOUR_MS

PERIOD_MS = HOUR_MS
"""How far a confirmation looks ahead."""
RESOURCES_MAX = 1_000
"""The most resources that one change can name."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Change:
    """What an operator is about to do. `cleanup.proto` describes the fields."""

    all_namespaces: bool = False
    ends_pause: bool = False
    releases_brake: bool = False
    ends_wait: bool = False
    handler: str = ""
    approval: str = ""
    hold_id: str = ""
    verdict: str = ""
    """A `Verdict`, or empty."""
    holder: str = ""
    session_ids: Sequence[str] = ()
    grace_ms: int | None = None
    scratch_grace_ms: int | None = None
    resources: Sequence[str] = ()
    name_prefix: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Forecast:
    """What will be deleted after a change."""

    deletions: int
    """The most resources and files that are deleted, apart from what `sentences` leave out."""
    sentences: tuple[str, ...]
    """The forecast for people. The first one has the total."""
    resources: tuple[str, ...] = ()
    """The names of the first resources."""
    files: tuple[str, ...] = ()
    """The paths or URLs of a few of the files without rows."""


UNKNOWN = Forecast(deletions=0, sentences=("The node has not said what will be deleted; see `cleanup preview`.",))
