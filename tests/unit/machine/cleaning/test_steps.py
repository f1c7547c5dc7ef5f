"""Several cleanups of one resource run in order, and only forward."""

import pytest
from msgspec.structs import replace

from garbagetruck.cluster import notices
from garbagetruck.cluster.machine.records import (
    CleanupOutcome,
    CleanupSpec,
    EventType,
    ReportResult,
    ResourceState,
    Steps,
    Succession,
)
from garbagetruck.cluster.machine.records.operations import OperatorVerdict
from garbagetruck.cluster.machine.records.outcomes import LeaseGranted, Reason
from garbagetruck.cluster.machine.records.sentences import TARGET_MOVED
from garbagetruck.cluster.machine.restoring import begin_incarnation
from tests.support import integrity
from tests.support.machine_driver import MEMBER, MachineDriver, accepted, file, refused, unfenced
from tests.unit.machine import lives

ALL = A, B, C = file("a"), CleanupSpec("sql", (("id", "b"),), "sql:/b"), file("c")


@pytest.fixture
def log():
    log = MachineDriver().begin()
    yield log
    integrity.check(log.machine)


def acquire(log, first, *later, **options):
    return log.one(replace(log.acquiring(cleanup=first, **options), later=later))


def orphan(log):
    log.release(acquire(log, *ALL).lease.id)


def attempt(log, result=ReportResult.DONE, error=""):
    return log.one(log.reporting(log.claim().token, result, error=error))


def test_steps_run_in_order_with_fresh_attempts(log):
    orphan(log)
    for step, result in zip(ALL, (ReportResult.DONE, ReportResult.ALREADY_GONE, ReportResult.DONE), strict=True):
        for _ in range(2):
            assert [each.cleanup for each in log.machine.ready(9)] == [step]
            attempt(log, ReportResult.FAILED)
            log.advance(8_000)
        attempt(log, result)
    assert log.machine.resource("default", "r").steps == Steps(ALL, 3)
    recorded = [(each.cleanup, each.outcome) for each in log.machine.deletions(bool, 0, 9).items]
    assert recorded == [(A, "deleted"), (B, CleanupOutcome.UNREPORTED), (C, "deleted")]
    assert [len(log.events(kind)) for kind in (EventType.CLEANUP_STEP_DONE, EventType.CLEANUP_DONE)] == [2, 1]


def test_all_targets_stay_owned_until_last_step(log):
    lease = acquire(log, *ALL).lease
    for advance in (lambda log: log.release(lease.id), attempt, attempt, attempt):
        log.machine = integrity.restored(log.machine)
        for step in ALL:
            refused(acquire(log, file("free"), step, resource="other"), Reason.TARGET_IN_USE)
        advance(log)
    accepted(acquire(log, *ALL, resource="other"), LeaseGranted)


def test_later_lease_needs_same_steps_or_none(log):
    log.lease()
    for same in (ALL, ALL, (None,), (A, B, replace(C, target="file:/moved/c"))):
        accepted(acquire(log, *same), LeaseGranted)
    for other in ((A,), (A, B), (A, C, B), (*ALL, file("d"))):
        refused(acquire(log, *other), Reason.CLEANUP_CONFLICT)
    assert log.resource().cleanups == ALL


def test_step_list_is_part_of_request_identity(log):
    assert acquire(log, *ALL, request_id="q") == acquire(log, *ALL, request_id="q")
    refused(acquire(log, A, B, request_id="q"), Reason.REQUEST_ID_REUSED)


def test_partly_settled_resource_cannot_be_leased(log):
    orphan(log)
    assert log.one(log.settling(OperatorVerdict.DONE)).state is ResourceState.DUE
    assert log.machine.ready_counts() == {"sql": 1}
    refused(log.one(log.acquiring()), Reason.RESOURCE_BEING_CLEANED)


@pytest.mark.parametrize("reports", [True, False])
def test_done_on_a_running_step_skips_no_other(log, reports):
    orphan(log)
    claim = log.claim()
    log.one(log.settling(OperatorVerdict.DONE))
    if reports:
        log.many(*[log.reporting(claim.token, ReportResult.DONE)] * 2)
    log.outlast(5_000)
    assert [each.cleanup for each in log.machine.ready(9)] == [B]


def test_abandon_skips_remaining_steps(log):
    orphan(log)
    claim = log.claim()
    log.one(log.settling(OperatorVerdict.ABANDONED))
    log.one(log.reporting(claim.token, ReportResult.DONE))
    assert log.machine.resource("default", "r") is None
    assert log.events(EventType.RESOURCE_FORGOTTEN)[0].detail.endswith("not cleaned: sql:/b, file:/c")


def test_keep_covers_all_steps(log):
    lease, other = acquire(log, *ALL).lease, log.lease()
    log.release(lease.id, keep=True)
    log.release(other.id)
    assert log.events(EventType.RESOURCE_FORGOTTEN)[0].detail.endswith("not cleaned: file:/a, sql:/b, file:/c")


def test_step_embargo_covers_name_and_all_targets(log):
    orphan(log)
    attempt(log)
    log.one(log.reporting(log.one(unfenced(log.claiming(), 20_000)).token, ReportResult.DONE))
    attempt(log)
    log.machine = integrity.restored(log.machine)
    refused(log.one(log.acquiring()), Reason.RESOURCE_BEING_CLEANED)
    for step in ALL:
        refused(acquire(log, step, resource="other"), Reason.RESOURCE_BEING_CLEANED)
    log.outlast(25_000)
    accepted(acquire(log, *ALL), LeaseGranted)


def test_a_restore_repeats_the_step_that_was_running(log):
    orphan(log)
    attempt(log)
    claim = log.claim()
    begin_incarnation(integrity.state_of(log.machine), Succession(2, (MEMBER,), "a test"))
    refused(log.one(log.reporting(claim.token, ReportResult.DONE)), Reason.CLAIM_NOT_CURRENT)
    log.many(log.resuming(), replace(log.resuming("default"), end_wait=True))
    log.outlast(10_000)
    assert [each.cleanup for each in log.machine.ready(9)] == [A], "it is asked again"
    assert log.write(log.keeping()).endings == ()
    assert [each.cleanup for each in log.machine.ready(9)] == [B]


@pytest.mark.parametrize(("error", "flag"), [(TARGET_MOVED, "--retarget"), ("denied", "--all")])
def test_dead_letter_blocks_later_steps(log, error, flag):
    orphan(log)
    attempt(log, ReportResult.FAILED_FOR_GOOD, error)
    log.outlast(5_000)
    assert not log.machine.has_ready_cleanups()
    (notice,) = notices.held_back_notices(log.machine, log.at_ms, {}, {})
    assert notice.go_on == f"garbagetruck cleanup retry -n default {flag}"
    log.one(log.retargeting("file:/new"))
    assert [each.target for each in log.resource().cleanups] == ["file:/new", B.target, C.target]


@pytest.mark.parametrize("by_hand", [False, True])
def test_each_step_counts_its_attempts_from_one(log, by_hand):
    orphan(log)
    log.one(log.settling(OperatorVerdict.DONE) if by_hand else log.reporting(log.claim().token, ReportResult.DONE))
    for number, result in (1, ReportResult.FAILED), (2, ReportResult.DONE), (1, ReportResult.ALREADY_GONE):
        log.machine = integrity.restored(log.machine)
        claim = log.claim()
        assert claim.attempt == number
        log.one(log.reporting(claim.token, result))
        log.advance(8_000)
    assert [each.attempts for each in log.machine.deletions(bool, 0, 9).items] == [0 if by_hand else 1, 2, 1]


@pytest.mark.parametrize(
    ("results", "outcome"),
    [
        ((ReportResult.DONE, ReportResult.ALREADY_GONE), CleanupOutcome.DELETED),
        ((ReportResult.ALREADY_GONE, ReportResult.DONE), CleanupOutcome.DELETED),
        ((ReportResult.DONE, ReportResult.DONE), CleanupOutcome.DELETED),
        ((ReportResult.ALREADY_GONE, ReportResult.ALREADY_GONE), CleanupOutcome.ALREADY_GONE),
    ],
)
def test_i13_already_gone_needs_all_steps_gone(results, outcome):
    log = MachineDriver().begin()
    for _ in range(3):
        lives.abandon(log, "r", lives.row(1), file("blob"))
        for result in results:
            lives.clean(log, result=result)
    found_nothing, cleaned = outcome is CleanupOutcome.ALREADY_GONE, log.machine.cleanup_counts("default")
    assert log.events(EventType.CLEANUP_DONE)[-1].outcome is outcome
    assert (cleaned.deleted, cleaned.already_gone) == ((0, 3) if found_nothing else (3, 0))
    assert cleaned.are_most_targets_already_gone == found_nothing
    recorded = [each.outcome is CleanupOutcome.DELETED for each in log.machine.deletions(bool, 0, 2).items]
    assert recorded == [each is ReportResult.DONE for each in results], "the record tells each target's own outcome"
