"""Words the cluster's prediction of when a resource goes, and why. The lists, `explain` and the console all show this.

The prediction itself comes from `cluster/machine/reads/expectations.py`, and the node converts it to the time of day.
Nothing here computes a moment of its own. The arguments are the API's messages, or the client's records of them.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from garbagetruck.base.durations import format_remaining
from garbagetruck.base.waits import REPEATED, EndedBy, Severity, Wait, WaitRow, get_row

_WITHOUT_OPERATOR = (EndedBy.BACKEND, EndedBy.ATTEMPT)
_OBVIOUS = (Wait.LEASE, Wait.GRACE, Wait.DUE, Wait.CLAIM)
"""The reasons that a resource's state already tells."""


class Outlook(NamedTuple):
    """When a resource goes, in words."""

    brief: str
    """A phrase for the column "ends", such as "in 3d (timer)"."""
    headline: str
    """The same as a sentence, such as "It goes in 3d"."""


class Cause(NamedTuple):
    """One reason why a resource waits, as an explanation shows it."""

    row: WaitRow
    description: str
    """The facts of the case. It is empty if the summary has them already."""
    advice: Sequence[str]
    """The commands that the rule advises for this case."""


def describe_end(kind: str, in_ms: int | None, asks_first: str = "", moment: str = "") -> Outlook:
    """Word an expected end. `in_ms` is None if it has no time. `moment` is its time of day, if that is to be shown."""
    row = get_row(kind)
    condition = f", if {asks_first} agrees" if asks_first else ""
    if kind == Wait.LEASE:
        return Outlook(f"after its use{condition}", "It stays while it is in use")
    if row.is_permanent:
        return Outlook(f"never ({row.title})", "It stays")
    if in_ms is None and row.ended_by in _WITHOUT_OPERATOR:
        return Outlook(f"waiting ({row.title})", "It waits, and the cluster tries again by itself")
    if in_ms is None and row.ended_by is EndedBy.PERSON:
        return Outlook(f"blocked ({row.title})", "It does not go by itself")
    if in_ms is None:
        return Outlook(f"blocked ({row.title})", "It stays as long as it is blocked")
    if not in_ms:
        return Outlook(f"now{condition}", f"It goes now{condition}")
    when = f"in {format_remaining(in_ms)}"
    brief = f"{when} ({row.title})"
    rest = f", at {moment}" if moment else ""
    if kind == Wait.SILENT:  # The holder may come back, and a stopped program keeps its lock.
        rest += ", or later" if moment else " or later"
    rest += condition
    if kind in REPEATED:
        return Outlook(f"next try {brief}{rest}", f"It is tried again {when}{rest}")
    return Outlook(f"{brief}{rest}", f"It goes {when}{rest}")


def describe_expected_end(end: Any, format_moment: Callable[[int], str] | None = None) -> Outlook:
    """Word an `ExpectedEnd`. With `format_moment`, also give its time of day, if the cluster knows that."""
    moment = format_moment(end.at_wall_ms) if format_moment and end.at_wall_ms else ""
    return describe_end(end.kind, end.in_ms if end.at_ms else None, end.asks_first, moment)


def describe_fate(resource: Any, rows: Sequence[Any], format_moment: Callable[[int], str]) -> Outlook:
    """Word the expected end of a tracked resource, unless the rows decide about its file, and not its cleanup."""
    if not resource.erasure and resource.expected_end.kind != Wait.KEPT:
        if any(each.is_folder for each in rows):
            return Outlook("never (rows hold files there)", "It stays, because rows hold files there")
        if resource.only_protects or any(each.is_held for each in rows):
            return Outlook("when its rows let it go", "Rows decide when it goes")
    return describe_expected_end(resource.expected_end, format_moment)


def mark_severity(severity: str) -> str:
    """Return the mark that follows a title or an outlook in plain text, such as " [warning]", or ""."""
    return "" if severity == Severity.INFO else f" [{severity}]"


def list_causes(end: Any, obstacles: Sequence[Any], summary: str) -> list[Cause]:
    """Return why a tracked resource waits, without repeating the summary. The cause of the expected end comes first."""
    deciding = next((each for each in obstacles if _is_same_wait(each, end)), None)
    if deciding is None:
        description = "" if end.kind in _OBVIOUS else end.description
        first = Cause(get_row(end.kind), description, ())
    else:
        first = _build_cause(deciding, summary)
        addition = end.description[len(deciding.description) :].removeprefix("; ")
        if addition not in summary:
            first = first._replace(description="; ".join(filter(None, (first.description, addition))))
    others = [_build_cause(each, summary) for each in obstacles if each is not deciding and each.kind not in _OBVIOUS]
    return [first, *(each for each in others if each.description or each.advice or each.row != first.row)]


def _is_same_wait(obstacle: Any, end: Any) -> bool:
    """Return True if the expected end is that of this obstacle. Either description may have one more clause."""
    return bool(end.description.startswith(obstacle.description) or obstacle.description.startswith(end.description))


def _build_cause(obstacle: Any, summary: str) -> Cause:
    is_last_answer = obstacle.kind in (*REPEATED, Wait.PLACE) and not obstacle.advice  # Every summary quotes that.
    is_said = is_last_answer or obstacle.kind == Wait.NO_CLEANUP or obstacle.description in summary
    return Cause(get_row(obstacle.kind), "" if is_said else obstacle.description, obstacle.advice)


def list_remedies(causes: Sequence[Cause]) -> list[str]:
    """Return the remedies of the causes' rows. Where a rule advises a more exact one, its description has that."""
    advised = {each.row for each in causes if each.advice}
    return list(dict.fromkeys(each.row.remedy for each in causes if each.row.remedy and each.row not in advised))
