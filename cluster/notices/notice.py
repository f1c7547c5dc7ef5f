"""A notice, and the wording that the notices of all rules share."""

from dataclasses import dataclass

from garbagetruck.base.commands import PROGRAM, encode_words, flag_words
from garbagetruck.base.durations import format_remaining
from garbagetruck.base.units import HOUR_MS, MINUTE_MS
from garbagetruck.base.waits import Severity, get_row

LIST = "cleanup list"
RESUME = "cleanup resume"
# The alerts in deploy/prometheus use the same values as the next two thresholds.
BACKLOG_MS_MAX = 5 * MINUTE_MS
"""How long a due cleanup may wait in the queue before it causes a warning."""
OVERDUE_MS_MAX = HOUR_MS
"""How long a due cleanup may be blocked before it causes a warning."""


class Critical(str):
    """The text of a warning whose severity is critical. A plain `str` is an ordinary warning."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class Notice:
    """A message that tells operators why cleanups are held back.

    `CleanupNotice` in cluster.proto documents the fields.
    """

    kind: str
    description: str
    look: str
    go_on: str = ""
    namespace: str = ""
    handler: str = ""
    ends_ms: int = 0
    raised_to: Severity = Severity.INFO
    """The severity of this case, if it is worse than every wait for its reason."""
    keep_all: str = ""

    @property
    def severity(self) -> Severity:
        return min(get_row(self.kind).severity, self.raised_to, key=lambda each: each.rank)


def format_command(name: str, *words: str) -> str:
    """Return a command as a notice's field carries it. `name` is fixed text, and each of `words` is one word."""
    return encode_words((PROGRAM, *name.split(), *words))


def format_list_cleanups_command(handler: str) -> str:
    """Return the command that lists the cleanups of a handler in all namespaces."""
    return format_command(LIST, "-A", *flag_words("--handler", handler))


def format_end_time(ends_ms: int, clock_ms: int) -> str:
    """Return a clause that says when the wait ends by itself, or "" if `ends_ms` is 0."""
    return f"; this ends by itself in {format_remaining(max(0, ends_ms - clock_ms))}" if ends_ms else ""
