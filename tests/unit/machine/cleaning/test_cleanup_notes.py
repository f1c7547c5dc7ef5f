"""What a handler says of a finished cleanup reaches the story and the history (I13)."""

import pytest

from garbagetruck.cluster.cleanup.reports import build_report
from garbagetruck.cluster.handlers.interface import CleanupResult, Verdict
from garbagetruck.cluster.machine.records import EventType, ReportResult
from garbagetruck.cluster.machine.records.operations import OperatorVerdict
from tests.support.machine_driver import MachineDriver, file

NOTE = "something remains"


def finish(log, result, *, is_erased=False, name="r"):
    """Return the history's row, and the text of the event."""
    log.release(log.one(log.acquiring(name, cleanup=file(name))).lease.id)
    if is_erased:
        log.one(log.settling(OperatorVerdict.NOW, name))
    (ending,) = log.write(log.reporting(log.claim(name).token, result, name, error=NOTE)).endings
    return ending, log.events(EventType.CLEANUP_DONE)[-1].detail


@pytest.mark.parametrize(("level", "reason"), [(12, "seen to"), (13, f"seen to; {NOTE}")])
def test_i13_operators_reason_does_not_hide_the_note(level, reason):
    ending, detail = finish(MachineDriver().begin(level=level), ReportResult.DONE, is_erased=True)
    assert (ending.outcome, ending.cause, ending.reason) == ("deleted", "erased", reason)
    assert detail == f"attempt 1: {NOTE}"


@pytest.mark.parametrize(
    ("level", "reason", "told"),
    [(12, "", "nothing was there: attempt 1 by n1"), (13, NOTE, f"nothing was there: attempt 1: {NOTE}")],
)
def test_i13_target_that_was_gone_has_its_note(level, reason, told):
    ending, detail = finish(MachineDriver().begin(level=level), ReportResult.ALREADY_GONE)
    assert (ending.outcome, ending.reason, detail) == ("already_gone", reason, told)


def test_report_of_a_missing_target_carries_the_note():
    assert build_report(("default", "r"), 1, CleanupResult(Verdict.ALREADY_GONE, NOTE)).error == NOTE
