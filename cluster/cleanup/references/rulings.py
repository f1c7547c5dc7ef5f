"""`Ruling`, what the rows mean for one resource's cleanup, and the operations that follow from it. This is pure."""

import enum
from dataclasses import dataclass

from msgspec.structs import replace

from garbagetruck.cluster.cleanup.reports import (
    build_keep_operation,
    build_keep_report,
    build_postponement,
    build_report,
)
from garbagetruck.cluster.handlers.interface import CleanupResult, Keep, NotYet
from garbagetruck.cluster.machine.records import ReportResult, Resource
from garbagetruck.cluster.machine.records.operations import KeepCleanup, PostponeCleanup, ReportCleanup


@dataclass(frozen=True, slots=True)
class Claimed:
    """A resource whose current cleanup is claimed, and about to run."""

    resource: Resource
    identity: str
    """What the handler has observed of the target."""
    may_keep: bool
    """True if the handler may still keep the whole resource."""


class Course(enum.Enum):
    CLEAN = "clean"
    FORGET = "forget"
    """A row holds a file of the resource, so the cluster forgets the resource, and runs none of its cleanups."""
    WAIT = "wait"
    """The question is asked again later. This does not count as a failure."""
    REFUSE = "refuse"
    """The cleanup must never run, and becomes a dead letter."""


@dataclass(frozen=True, slots=True)
class Ruling:
    course: Course
    reason: str = ""
    again_in_s: float | None = None
    has_changed_rows: bool = False
    """True if pending rows were deleted and tombstones written, or may have been."""
    held_in: tuple[str, str] | None = None
    """With FORGET: the key of the place whose rows hold the file."""
    undo_left_ms: int | None = None
    """With FORGET, if only an entry holds the file: how much longer its undo window lasts."""
    is_inexact: bool = False
    """With FORGET: True if the file is held only under another spelling of its name."""
    is_undo_window: bool = False
    """With WAIT: True if the wait is an undo window, which ends by itself, so that the cleanup is not stuck."""

    def to_operation(self, resource: Resource) -> KeepCleanup | PostponeCleanup:
        """Return what to propose instead of a claim."""
        if self.course is Course.FORGET:
            return replace(build_keep_operation(resource, Keep(self.reason)), is_referenced=True)
        assert self.course is Course.WAIT, self
        postponement = build_postponement(resource, NotYet(self.reason, again_in_s=self.again_in_s))
        return replace(postponement, is_timed=self.is_undo_window, is_undo_window=self.is_undo_window)

    def to_report(self, resource: Resource, token: int) -> ReportCleanup:
        """Return the report that ends the claim `token` without a call of the handler."""
        if self.course is Course.FORGET:
            return replace(build_keep_report(resource.key, token, Keep(self.reason)), is_referenced=True)
        if self.course is Course.WAIT:
            result = CleanupResult.accepted(self.reason, again_in_s=self.again_in_s, put_off=True, untouched=True)
        else:
            assert self.course is Course.REFUSE, self
            result = CleanupResult.failed(self.reason, retryable=False, of_target=True, untouched=True)
        return build_report(resource.key, token, result)


CLEAN = Ruling(Course.CLEAN)


def mark_as_touched(report: ReportCleanup) -> ReportCleanup:
    """Return a report that does not say that its attempt has changed nothing, so that the resource cannot be leased.

    A new holder could not save the file, since its tombstone is written and its pending rows are gone.
    """
    if report.batches is not None and report.batches.is_untouched:
        report = replace(report, batches=None)
    if report.result is ReportResult.NOT_ATTEMPTED:
        return replace(report, result=ReportResult.ACCEPTED, put_off=True)
    return replace(report, untouched=False)
