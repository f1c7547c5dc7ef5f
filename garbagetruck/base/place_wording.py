"""The words for the state of a place and its last survey, which `status`, `handler list`, `up` and the console share.

The functions take the API's messages as well as the client's records, which have the same fields.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Protocol

from garbagetruck.base.durations import format_duration, format_remaining
from garbagetruck.base.plurals import counted
from garbagetruck.base.printing import format_bytes
from garbagetruck.base.units import MS_PER_S

NOT_SURVEYED = "no survey is complete yet, so nothing is deleted"


class Files(Protocol):
    """A `FileCount`."""

    @property
    def files(self) -> int: ...
    @property
    def size_bytes(self) -> int: ...


class Survey(Protocol):
    """A `PlaceSurvey`."""

    @property
    def age_ms(self) -> int: ...
    @property
    def held(self) -> Files: ...
    @property
    def waiting(self) -> Files: ...
    @property
    def never_named(self) -> Files: ...
    @property
    def deleted(self) -> Files: ...
    @property
    def standings(self) -> Mapping[str, Files]: ...
    @property
    def missing(self) -> int: ...
    @property
    def skipped(self) -> int: ...
    @property
    def mentioning(self) -> Sequence[str]: ...
    @property
    def next_going_in_ms(self) -> int | None: ...


class Place(Protocol):
    """A `HandlerPlace`. Its survey is passed separately, because a message has no None."""

    @property
    def location(self) -> str: ...
    @property
    def target(self) -> str: ...
    @property
    def removed(self) -> bool: ...
    @property
    def blocked_because(self) -> str: ...
    @property
    def needs_approval(self) -> bool: ...
    @property
    def undo_window_ms(self) -> int: ...


def merge_declarations[PlaceT: Place](places: Iterable[PlaceT]) -> list[PlaceT]:
    """Return one declaration of each place. If they differ, that is one which says why the place is blocked."""
    merged: dict[str, PlaceT] = {}
    for each in places:
        key = each.target or each.location
        if key not in merged or (each.blocked_because and not merged[key].blocked_because):
            merged[key] = each
    return list(merged.values())


def name_problem(place: Place) -> str:
    """Return a few words for what an operator must see to, or ""."""
    if place.removed:
        return "no longer declared"
    if place.blocked_because:
        return "blocked"
    return "needs an approval" if place.needs_approval else ""


def describe_survey(place: Place, survey: Survey | None) -> str:
    """Return a clause that says when the place was last surveyed, and how long its files outlive their rows."""
    if survey is None:
        return NOT_SURVEYED
    surveyed = f"surveyed {format_age(survey.age_ms)}"
    if not place.undo_window_ms:
        return surveyed
    return f"{surveyed}; a file stays for at least {format_duration(place.undo_window_ms)} after its last row has gone"


def list_findings(place: Place, survey: Survey | None) -> Iterator[tuple[str, str]]:
    """Yield a title and a clause for each kind of file. The rarer kinds are left out unless they occur."""
    if survey is None:
        return
    yield "held", format_files(survey.held) + _describe_mentions(survey)
    yield "waiting", format_files(survey.waiting) + _describe_going(place, survey)
    yield "never named", format_files(survey.never_named) + _describe_staying(survey)
    if survey.deleted.files:
        yield "deleted", format_files(survey.deleted) + _describe_returning(place, survey)
    if survey.missing:
        yield "missing", f"there is no file for {counted(survey.missing, 'value')} of the declared columns"
    if survey.skipped:
        yield "skipped", f"{counted(survey.skipped, 'folder')} that the leader may not read"


def format_age(age_ms: int) -> str:
    return f"{format_remaining(age_ms)} ago" if age_ms >= MS_PER_S else "just now"


def format_files(count: Files) -> str:
    return f"{counted(count.files, 'file')} ({format_bytes(count.size_bytes)})" if count.files else "none"


def _describe_mentions(survey: Survey) -> str:
    mentioned = _count(survey, "mentioned")
    if not mentioned:
        return ""
    where = f", as in {survey.mentioning[0]}" if survey.mentioning else ""
    return f", {mentioned:,} of them only by a mention{where}"


def _describe_going(place: Place, survey: Survey) -> str:
    if not survey.waiting.files:
        return ""
    excess = _count(survey, "excess")
    clauses = [" that no row needs"]
    if excess and place.needs_approval:
        clauses.append(f"an approval is needed for {excess:,}")
    if survey.waiting.files > excess and not place.blocked_because:
        in_ms = survey.next_going_in_ms or 0
        if in_ms >= MS_PER_S:
            clauses.append(f"the next undo window ends in {format_remaining(in_ms)}")
        else:
            clauses.append("an undo window is over")
    return "; ".join(clauses)


def _describe_staying(survey: Survey) -> str:
    if unconfirmed := _count(survey, "unconfirmed"):
        return f"; {unconfirmed:,} may go once a row names a newer file"
    return " that the cluster leaves alone" if survey.never_named.files else ""


def _describe_returning(place: Place, survey: Survey) -> str:
    wanted = _count(survey, "wanted_back")
    if wanted and place.needs_approval:
        return f"; an approval would bring back {wanted:,} that rows name again"
    return " that a row can still bring back"


def _count(survey: Survey, standing: str) -> int:
    return survey.standings[standing].files if standing in survey.standings else 0
