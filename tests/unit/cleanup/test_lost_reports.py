"""What is told of a target that is found gone after earlier attempts (I13)."""

import pytest
from structlog.testing import capture_logs

from garbagetruck.cluster.handlers import interface
from garbagetruck.cluster.machine.records import NOT_OBSERVED, CleanupOutcome, CleanupSettings, ReportResult
from garbagetruck.cluster.machine.records.endings import End
from garbagetruck.cluster.machine.records.outcomes import CleanupClaimed, CleanupReported
from tests.support.machine_driver import MachineDriver, accepted, file
from tests.unit.cleanup.workplace import ATTEMPT_S, workplace

LOST = None
FAILED = {"result": ReportResult.FAILED}
TIMED_OUT = FAILED | {"unanswered": True}
UNTOUCHED = FAILED | {"untouched": True}
ACCEPTED = {"result": ReportResult.ACCEPTED}


def claim(log, identity):
    log.outlast(60_000)
    return accepted(log.one(log.claiming(identity=identity)), CleanupClaimed).token


def ending_after(attempts, level=9):
    log = MachineDriver().begin(level=level)
    log.settings(cleanup=CleanupSettings(grace_ms_min=0, retry_delay_ms_max=1_000))
    log.release(log.lease(cleanup=file("r")).id)
    for identity, report in attempts:
        token = claim(log, identity)
        if report is LOST:
            log.outlast(5_000)
        else:
            accepted(log.one(log.reporting(token, **report)), CleanupReported)
    (ending,) = log.write(log.reporting(claim(log, ""), ReportResult.ALREADY_GONE)).endings
    return log, ending.outcome


@pytest.mark.parametrize(
    ("attempts", "end"),
    [
        ([("v1", LOST)], End.DELETED),
        ([("v1", TIMED_OUT)], End.DELETED),
        ([("v1", LOST), ("", LOST), ("", UNTOUCHED)], End.DELETED),
        ([("v1", ACCEPTED), ("v1", UNTOUCHED)], End.DELETED),
        ([("v1", ACCEPTED | {"put_off": True})], End.ALREADY_GONE),
        ([(NOT_OBSERVED, ACCEPTED), (NOT_OBSERVED, LOST)], End.DELETED),
        ([(NOT_OBSERVED, LOST)], End.UNREPORTED),
        ([(NOT_OBSERVED, TIMED_OUT), (NOT_OBSERVED, UNTOUCHED)], End.UNREPORTED),
        ([("v1", FAILED)], End.UNREPORTED),
        ([], End.ALREADY_GONE),
        ([("", LOST)], End.ALREADY_GONE),
        ([("v1", UNTOUCHED)], End.ALREADY_GONE),
        ([("v1", {"result": ReportResult.NOT_ATTEMPTED})], End.ALREADY_GONE),
        ([("v1", LOST), ("v1", UNTOUCHED)], End.UNREPORTED),
    ],
)
def test_i13_missing_target_ends_by_what_is_known(attempts, end):
    log, ended = ending_after(attempts)
    assert ended is End.from_outcome(log.machine.resource("default", "r").outcome) is end
    tally = log.machine.cleanup_counts("default")
    assert (tally.deleted, tally.already_gone, tally.recent) == (end is End.DELETED, *[end is End.ALREADY_GONE] * 2)


def test_level_8_says_that_nothing_was_there():
    assert ending_after([("v1", LOST)], level=8)[1] is End.ALREADY_GONE


def test_machine_and_handlers_spell_not_observed_alike():
    assert NOT_OBSERVED == interface.NOT_OBSERVED


@pytest.mark.parametrize(
    ("before", "after", "outcome"),
    [("v1", "", CleanupOutcome.DELETED), (NOT_OBSERVED, NOT_OBSERVED, CleanupOutcome.UNREPORTED)],
)
async def test_i13_worker_dies_after_deleting(before, after, outcome):
    async with workplace() as place:
        place.orphan("r")
        dying = await place.join()
        assert dying.begin(await dying.observe(before)) > 0
        await place.pass_s(ATTEMPT_S + 2)
        assert "no answer within" in place.find().last_error
        worker = await place.join()
        task = await worker.observe(after)
        assert worker.begin(task) > 0
        with capture_logs() as logs:
            worker.answer(task, "ALREADY_GONE")
            await place.until_over()
        assert place.find().outcome is outcome
        assert [each["outcome"] for each in logs if each["event"] == "cleanup_done"] == [End.from_outcome(outcome)]
