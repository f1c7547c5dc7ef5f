"""`Ruling`, what a survey means for one resource's cleanup, and the operations that follow from it. This is pure.

Invariants (I19):

- A ruling covers every remaining cleanup of a resource. So a row that holds one file ends all of them.
- An orphan that a survey has made is withdrawn unless its file is due. The record of the place still knows the file.
"""

import enum
from collections.abc import Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from garbagetruck.base.references import Standing
from garbagetruck.base.units import MS_PER_S
from garbagetruck.cluster.cleanup.reports import (
    build_keep_operation,
    build_keep_report,
    build_postponement,
    build_report,
)
from garbagetruck.cluster.handlers.interface import CleanupResult, Keep, NotYet
from garbagetruck.cluster.machine.records import Resource
from garbagetruck.cluster.machine.records.operations import KeepCleanup, PostponeCleanup, ReportCleanup
from garbagetruck.survey.rounds.orders import Verdict

NEXT_SURVEY = "it waits for the next survey"

_NEEDS = frozendict(
    {
        Standing.NAMED: "a row refers to the file in {}",
        Standing.WANTED_BACK: "a row refers to the file in {}",
        Standing.MENTIONED: "the file is mentioned in {}",
        Standing.HELD: "the value of a row may mean the file",
        Standing.EXCEPTED: "the option `except` of its place covers the file",
        Standing.LINKED: "a symbolic link leads to the file, or the database needs it",
        Standing.NEVER_NAMED: "the file was replaced, or the declaration was changed, and no row has named it since",
        Standing.KEPT: "the file is kept",
    }
)
_WAITS = frozendict(
    {
        Standing.LEASED: "another resource protects the file, because it is being read, or has a ticket or a hold",
        Standing.UNCONFIRMED: "no row has ever named the file, so it stays until a row names a newer one",
        Standing.WAITING: "no row needs the file, but its undo window is not over",
        Standing.EXCESS: "more files have lost their rows than `rows_max` allows, so it waits for `handler approve`",
    }
)


@dataclass(frozen=True, slots=True)
class Claimed:
    """A resource whose current cleanup is claimed, and about to run."""

    resource: Resource
    identity: str
    """What the handler has observed of the target."""
    sighted: tuple[int, int] | None
    """See `Observation`."""


class Course(enum.Enum):
    CLEAN = "clean"
    FORGET = "forget"
    """The cluster forgets the resource, and runs none of its cleanups."""
    WAIT = "wait"
    """This does not count as a failure."""
    REFUSE = "refuse"
    """The cleanup must never run, and becomes a dead letter."""


@dataclass(frozen=True, slots=True)
class Ruling:
    course: Course
    reason: str = ""
    again_in_ms: int | None = None
    is_intended: bool = False
    """With WAIT: True if the wait is a part of the rules, so that the cleanup is not stuck."""
    needs_undo: bool = False
    """With CLEAN: see `PlaceCall`."""

    def to_operation(self, resource: Resource) -> KeepCleanup | PostponeCleanup:
        """Return what to propose instead of a claim."""
        if self.course is Course.FORGET:
            return replace(build_keep_operation(resource, Keep(self.reason)), is_referenced=True)
        assert self.course is Course.WAIT, self
        postponement = build_postponement(resource, NotYet(self.reason, again_in_s=self._again_in_s))
        return replace(postponement, is_timed=self.is_intended, is_undo_window=self.is_intended)

    def to_report(self, resource: Resource, token: int) -> ReportCleanup:
        """Return the report that ends the claim `token` without a call of the handler."""
        if self.course is Course.FORGET:
            return replace(build_keep_report(resource.key, token, Keep(self.reason)), is_referenced=True)
        if self.course is Course.WAIT:
            # No survey can shorten this wait, so it is short, and the gate then postpones the cleanup without a claim.
            result = CleanupResult.accepted(self.reason, put_off=True, untouched=True)
        else:
            assert self.course is Course.REFUSE, self
            result = CleanupResult.failed(self.reason, retryable=False, of_target=True, untouched=True)
        return build_report(resource.key, token, result)

    @property
    def _again_in_s(self) -> float | None:
        return None if self.again_in_ms is None else self.again_in_ms / MS_PER_S


CLEAN = Ruling(Course.CLEAN)


def rule(verdicts: Sequence[Verdict], now_ms: int, *, is_made_by_survey: bool) -> Ruling:
    """Return the ruling for a resource whose files have these verdicts."""
    for each in verdicts:
        if each.standing in _NEEDS:
            return Ruling(Course.FORGET, _NEEDS[each.standing].format(each.column or "a column"))
    for each in verdicts:
        if each.standing in _WAITS and is_made_by_survey:
            return Ruling(Course.FORGET, f"a later survey has withdrawn this cleanup: {_WAITS[each.standing]}")
        if each.standing in _WAITS:
            left_ms = None if each.goes_ms is None else each.goes_ms - now_ms
            return Ruling(Course.WAIT, _WAITS[each.standing], left_ms, is_intended=True)
    return CLEAN
