"""What the machine knows of a cleanup that commits batches of rows, also when its reports are lost."""

import pytest
from msgspec.structs import replace

from garbagetruck.base.waits import Wait
from garbagetruck.cluster.api import translate
from garbagetruck.cluster.cleanup.row_batches import count_row_batches_to_reserve
from garbagetruck.cluster.machine.records import ReportResult, ResourceState, RowBatchReport
from garbagetruck.cluster.machine.records.endings import End
from garbagetruck.cluster.machine.records.operations import OperatorVerdict
from garbagetruck.cluster.machine.records.outcomes import CleanupClaimed, Reason, ResourceChanged
from garbagetruck.v1 import event_pb2
from tests.support.machine_driver import MachineDriver, accepted, file, refused
from tests.support.restores import restore

TWO_BATCHES = RowBatchReport(used=(2,), batches=2, rows=20_000)


@pytest.fixture
def driver():
    made = MachineDriver().begin()
    made.settings()
    made.release(made.lease(cleanup=file("job")).id)
    made.advance(1)
    return made


def claim(driver, batches=(5,)):
    return accepted(driver.one(replace(driver.claiming(), batches=batches)), CleanupClaimed).token


def report(driver, token, result=ReportResult.GOES_ON, batches=TWO_BATCHES):
    return driver.write(driver.reporting(token, result, batches=batches))


def lapse(driver):
    driver.outlast(5_000)
    driver.advance(600_000)


def progress(driver):
    return driver.machine.row_batch_progress(driver.resource())


def test_i13_lost_first_report_leaves_it_partly_deleted(driver):
    claim(driver)
    lapse(driver)
    refused(driver.one(driver.acquiring()), Reason.RESOURCE_BEING_CLEANED)
    assert translate.current_cleanup_outcome(driver.resource(), driver.machine) == event_pb2.CLEANUP_OUTCOME_GOES_ON
    assert event_pb2.CLEANUP_OUTCOME_FAILED in translate.matching_outcome_filters(driver.resource(), driver.machine)
    driver.one(driver.keeping(whole=True))
    assert driver.resource().state is ResourceState.DEAD_LETTER


def test_lost_reports_never_allow_more_than_batches_max(driver):
    possible = 0
    while (reserved := count_row_batches_to_reserve((103,), progress(driver), has_rate=False)) != (0,):
        claim(driver, reserved)
        possible += reserved[0]
        lapse(driver)
        driver.one(driver.retrying())
    assert possible == 103


def test_progress_resets_failures_and_frees_unused_batches(driver):
    claim(driver)
    lapse(driver)
    assert driver.resource().failures == 1
    report(driver, claim(driver))
    assert driver.resource().failures == 0
    assert progress(driver).used == (7,)


@pytest.mark.parametrize(("is_lost", "reason"), [(False, ""), (True, "at least ")])
def test_i13_history_has_the_rows(driver, is_lost, reason):
    report(driver, claim(driver))
    if is_lost:
        claim(driver)
        lapse(driver)
    (ending,) = report(driver, claim(driver), ReportResult.ALREADY_GONE, RowBatchReport()).endings
    assert ending.outcome is End.DELETED
    assert ending.reason == f"{reason}20,000 rows in 2 batches"
    assert ending.removed_bytes is None


def test_i13_history_of_an_abandoned_job_has_its_deleted_rows(driver):
    report(driver, claim(driver))
    (ending,) = driver.write(driver.settling(OperatorVerdict.ABANDONED)).endings
    assert ending.reason == "seen to; 20,000 rows in 2 batches"


def test_repeated_report_under_a_verdict_counts_once(driver):
    token = claim(driver)
    driver.one(driver.settling(OperatorVerdict.ABANDONED))
    refused(driver.one(driver.holding()), Reason.HOLD_CONFLICT)
    report(driver, token)
    report(driver, token)
    assert progress(driver).rows == 20_000


def test_hold_during_a_claim_warns_until_the_report(driver):
    def obstacles():
        return {each.kind for each in driver.machine.build_story("default", "r", driver.at_ms).obstacles}

    token = claim(driver)
    accepted(driver.one(driver.holding()), ResourceChanged)
    assert Wait.STRAGGLER in obstacles()
    report(driver, token)
    assert obstacles() == {Wait.HOLD}


def test_keep_waits_for_a_hold_that_came_during_the_claim(driver):
    token = claim(driver)
    driver.one(driver.holding())
    report(driver, token, ReportResult.KEEP, RowBatchReport())
    assert driver.resource().holds
    assert driver.resource().is_intact


def test_claim_that_was_not_used_leaves_no_trace(driver):
    report(driver, claim(driver), ReportResult.NOT_ATTEMPTED, None)
    assert progress(driver) is None
    assert driver.resource().is_intact


def test_i13_wait_after_other_progress_still_tells_of_it(driver):
    driver.one(driver.reporting(driver.claim().token, ReportResult.GOES_ON))
    driver.one(driver.postponing(because="the rest is retained"))
    told = translate.describe_progress(driver.resource(), driver.machine)
    assert told == "possibly partly deleted; not yet, because the rest is retained"


@pytest.fixture
def restored():
    """The second of two cleanups was partly done. After the restore, the first one is asked again."""
    driver = MachineDriver().begin()
    driver.settings()
    driver.release(driver.one(replace(driver.acquiring(cleanup=file("first")), later=(file("job"),))).lease.id)
    driver.one(driver.reporting(driver.claim().token, ReportResult.ALREADY_GONE))
    report(driver, claim(driver))
    restore(driver)
    driver.one(driver.resuming("default", end_wait=True))
    driver.advance(86_400_000)
    assert driver.resource().interrupted
    return driver


def test_i13_half_a_job_is_not_kept_after_a_restore(restored):
    restored.one(restored.keeping(whole=True))
    assert restored.resource().state is ResourceState.DEAD_LETTER
    first, job = restored.write(restored.settling(OperatorVerdict.ABANDONED)).endings
    assert first.reason == "seen to"
    assert job.reason == "seen to; at least 20,000 rows in 2 batches"


def test_progress_outlasts_a_first_cleanup_that_is_asked_again(restored):
    token = accepted(restored.one(restored.claiming(identity="")), CleanupClaimed).token
    assert not report(restored, token, ReportResult.ALREADY_GONE, None).endings
    assert progress(restored).used == (2,)
