"""How the command line and the console word the history. Times are rounded so that it claims no more than it covers."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from garbagetruck.base.plurals import counted
from garbagetruck.base.printing import format_bytes

MAY_HAVE_REMOVED = ("deleted", "unreported")
"""The outcomes for which a missing size is unknown, and not zero."""
LIMITED_BY_GRANT = "Resources that your grant does not cover were left out."


@dataclass
class Sums:
    """The sizes of the listed rows."""

    deleted_bytes: int = 0
    trashed_bytes: int = 0
    unknown_sizes: int = 0

    def add(self, outcome: str, removed_bytes: int | None, *, is_trashed: bool) -> None:
        if removed_bytes is None:
            self.unknown_sizes += outcome in MAY_HAVE_REMOVED
        elif is_trashed:
            self.trashed_bytes += removed_bytes
        else:
            self.deleted_bytes += removed_bytes

    def lines(self) -> Iterator[str]:
        parts = {
            f"{format_bytes(self.deleted_bytes)} freed": self.deleted_bytes,
            f"{format_bytes(self.trashed_bytes)} moved to a trash, which only a purge frees": self.trashed_bytes,
            f"{counted(self.unknown_sizes, 'cleanup')} of unknown size": self.unknown_sizes,
        }
        if any(parts.values()):
            yield f"In these rows: {'; '.join(text for text, count in parts.items() if count)}."


def size_words(outcome: str, removed_bytes: int | None, *, is_trashed: bool = False) -> str:
    if removed_bytes is None:
        return "unknown" if outcome in MAY_HAVE_REMOVED else ""
    return format_bytes(removed_bytes) + (" to the trash" if is_trashed else "")


def cause_words(cause: str, actor: str | None) -> str:
    return f"{cause} by {actor}" if actor else cause


def reach_words(since_ms: int, until_ms: int, written: Callable[[int], str]) -> str:
    """`written` writes milliseconds since 1970, and drops the fraction of a second."""
    since = written(since_ms + 1_000)
    until = written(until_ms - 1)
    return f"The history reaches from {since} to {until}. It says nothing of other times."


def gap_words(since_ms: int, until_ms: int, reason: str, written: Callable[[int], str]) -> str:
    """The end of a sentence whose subject is the history."""
    return f"may lack cleanups from {written(since_ms)} to {written(until_ms + 999)}: {reason}"


def target_hints(target: str) -> Iterator[str]:
    if target and not target.startswith("/") and ":" not in target:
        yield "To learn whether a folder above it was deleted, search for the whole path."
