"""Formats the history of past cleanups, for both the command line and the web console.

Times are rounded so that the text never claims that the history covers a longer period than it does.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from garbagetruck.base.plurals import counted
from garbagetruck.base.printing import format_bytes

MAY_HAVE_REMOVED = ("deleted", "unreported")
"""The cleanup outcomes that may have removed data. For these, a missing size means "unknown" instead of zero."""
CAUSES_OF_ROWS = {"referenced": "left to rows", "dropped": "needed by no row"}
SPARED = "spared"
"""What people read for the outcome `kept` with the cause `referenced`, which makes nothing permanent."""
SPARED_MEANS = (
    "A spared file was left in its place at that time, or brought back to it. It is not permanent, and may have been"
    " deleted since; `resource explain` with its path says what became of it."
)
LIMITED_BY_GRANT = "Resources that your grant does not cover were left out."


@dataclass
class Sums:
    """The total sizes of the cleanups in a history listing."""

    deleted_bytes: int = 0
    trashed_bytes: int = 0
    unknown_sizes: int = 0
    has_spared: bool = False

    def to_json(self) -> dict[str, int]:
        return {name: getattr(self, name) for name in ("deleted_bytes", "trashed_bytes", "unknown_sizes")}

    def add(self, outcome: str, removed_bytes: int | None, *, is_trashed: bool) -> None:
        """Count one row. `outcome` is what `name_outcome` returns."""
        self.has_spared |= outcome == SPARED
        if removed_bytes is None:
            if outcome in MAY_HAVE_REMOVED:
                self.unknown_sizes += 1
        elif is_trashed:
            self.trashed_bytes += removed_bytes
        else:
            self.deleted_bytes += removed_bytes

    def format_summary(self) -> Iterator[str]:
        """Yield a line that summarizes the totals, unless all are zero, and one that explains the spared files."""
        parts = {
            f"{format_bytes(self.deleted_bytes)} freed": self.deleted_bytes,
            f"{format_bytes(self.trashed_bytes)} moved to a trash (not freed until it is purged)": self.trashed_bytes,
            f"{counted(self.unknown_sizes, 'cleanup')} of unknown size": self.unknown_sizes,
        }
        if any(parts.values()):
            summary = "; ".join(text for text, count in parts.items() if count)
            yield f"In these rows: {summary}."
        if self.has_spared:
            yield SPARED_MEANS


def format_removed_size(outcome: str, removed_bytes: int | None, *, is_trashed: bool = False) -> str:
    """Format the amount of data that one cleanup removed, for a row of the history."""
    if removed_bytes is None:
        return "unknown" if outcome in MAY_HAVE_REMOVED else ""
    return format_bytes(removed_bytes) + (" to the trash" if is_trashed else "")


def name_outcome(outcome: str, cause: str) -> str:
    """Return the word that people read for a row's outcome."""
    return SPARED if (outcome, cause) == ("kept", "referenced") else outcome


def format_reason(cause: str, reason: str | None) -> str:
    """Return a row's reason. What a survey has found is stored in the present tense, but may not be true any more."""
    if reason and cause in CAUSES_OF_ROWS:
        return f"at that time: {reason}"
    return reason or ""


def format_cause(cause: str, actor: str | None) -> str:
    return f"{cause} by {actor}" if actor else CAUSES_OF_ROWS.get(cause, cause)


def describe_coverage(since_ms: int, until_ms: int, format_time: Callable[[int], str]) -> str:
    """Return a sentence that states the time range which the history covers.

    `format_time` formats a Unix time in milliseconds, and must truncate it to whole seconds.
    """
    since = format_time(since_ms + 1_000)
    until = format_time(until_ms - 1)
    return f"The history reaches from {since} to {until}. It has no records outside that range."


def describe_gap(since_ms: int, until_ms: int, reason: str, format_time: Callable[[int], str]) -> str:
    """Describe a time range in which the history may be incomplete.

    The text starts with "may lack", so the caller must put a subject in front of it.
    """
    return f"may lack cleanups from {format_time(since_ms)} to {format_time(until_ms + 999)}: {reason}"


def suggest_search_tips(target: str) -> Iterator[str]:
    """Yield a tip to search for the whole path, if the user searched the history for only a part of a path.

    A partial path would not match the cleanup of a parent folder, which deleted the file too.
    """
    if target and not target.startswith("/") and ":" not in target:
        yield "To learn whether a parent folder of the target was deleted, search for the whole path."
