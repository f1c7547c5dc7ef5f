"""How long the oldest thing has been due and not deleted, whatever holds it back."""

import pytest
from msgspec.structs import replace

from garbagetruck.base.units import DAY_MS, HOUR_MS
from garbagetruck.base.waits import Wait
from garbagetruck.cluster.machine.reads import lateness
from garbagetruck.cluster.machine.records import (
    Bounds,
    BrakeSettings,
    CleanupSpec,
    ReportResult,
    Succession,
    worker_prefix,
)
from garbagetruck.cluster.machine.records.operations import NoteRefusal, OpenBreaker, OperatorVerdict
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, ResourceChanged
from garbagetruck.cluster.machine.restoring import begin_incarnation
from garbagetruck.cluster.machine.state.tables import resource_table
from tests.support import integrity
from tests.support.machine_driver import AT_ONCE, MachineDriver, accepted, file

GRACE_MS = 7 * DAY_MS
PATIENT = replace(AT_ONCE, attempts_max=100)


@pytest.fixture(params=[9, 10])
def log(request):
    return MachineDriver().begin(level=request.param, cleanup=PATIENT)


def ages(log, missing=None):
    """By reason. A node that loads a snapshot must find the same."""
    integrity.check(log.machine)
    found = log.machine.due_since_ms(missing or {})
    assert integrity.restored(log.machine).due_since_ms(missing or {}) == found
    return {reason: log.at_ms - since_ms for (_, reason), since_ms in found.items()}


def fall_due(log, name="r", cleanup=None):
    log.release(log.lease(name, cleanup=cleanup or file(name), grace_ms=GRACE_MS).id)
    log.outlast(GRACE_MS)


def report(log, result, name="r"):
    log.one(log.reporting(log.claim(name).token, result, name, "why", again_in_ms=HOUR_MS))


def test_nothing_counts_before_its_grace_ends_or_after_it_is_cleaned(log):
    log.release(log.lease(cleanup=file("r"), grace_ms=GRACE_MS).id)
    log.one(log.holding())
    log.advance(GRACE_MS)
    assert ages(log) == {}
    log.one(log.unholding())
    log.advance(501)
    assert ages(log) == {Wait.DUE: 500}
    report(log, ReportResult.FAILED)
    log.advance(HOUR_MS)
    report(log, ReportResult.DONE)
    assert ages(log) == {}


@pytest.mark.parametrize(
    ("reason", "attempt"),
    [
        (Wait.BACKOFF, lambda log: report(log, ReportResult.FAILED)),
        (Wait.BACKOFF, lambda log: report(log, ReportResult.NOT_ATTEMPTED)),
        (Wait.BACKOFF, lambda log: (log.claim(), log.advance(5_001))),
        (Wait.ACCEPTED, lambda log: report(log, ReportResult.ACCEPTED)),
        (Wait.GOES_ON, lambda log: report(log, ReportResult.GOES_ON)),
        (Wait.NOT_YET, lambda log: log.one(log.postponing(again_in_ms=HOUR_MS))),
        (Wait.DEAD_LETTER, lambda log: (log.one(log.retrying()), report(log, ReportResult.FAILED_FOR_GOOD))),
    ],
)
def test_retries_do_not_reset_the_age(log, reason, attempt):
    fall_due(log)
    due_ms = log.at_ms
    for _ in range(30):
        log.advance(HOUR_MS)
        attempt(log)
    assert ages(log)[reason] == log.at_ms - due_ms


def test_a_later_step_keeps_the_age(log):
    lease = log.one(replace(log.acquiring(cleanup=file("a")), later=(file("b"),))).lease
    log.release(lease.id)
    log.advance(HOUR_MS)
    report(log, ReportResult.DONE)
    assert ages(log) == {Wait.DUE: HOUR_MS}


def test_the_age_survives_the_upgrade():
    log = MachineDriver().begin(level=9, cleanup=PATIENT)
    fall_due(log)
    for step in (lambda: None, log.upgrade):
        step()
        report(log, ReportResult.FAILED)
        log.advance(HOUR_MS)
    assert ages(log)[Wait.BACKOFF] == 2 * HOUR_MS


def test_an_erasure_counts_from_its_order_and_a_new_grace_resets_nothing():
    log = MachineDriver().begin(cleanup=PATIENT)
    log.release(log.lease(cleanup=file("r"), grace_ms=GRACE_MS).id)
    log.advance(DAY_MS)
    accepted(log.one(log.settling(OperatorVerdict.NOW)), ResourceChanged)
    log.advance(0)
    report(log, ReportResult.FAILED)
    log.settings(cleanup=replace(PATIENT, grace_ms_min=GRACE_MS))
    log.advance(500)
    assert ages(log) == {Wait.BACKOFF: 500}


def test_a_new_lease_begins_a_new_count(log):
    fall_due(log)
    log.one(log.postponing())
    lease = log.lease()
    assert ages(log) == {}
    log.release(lease.id)
    log.outlast(GRACE_MS)
    log.one(log.postponing())
    assert ages(log) == {Wait.NOT_YET: 0}


@pytest.mark.parametrize("has_failed", [False, True])
@pytest.mark.parametrize(
    ("reason", "stop"),
    [
        (Wait.PAUSED, lambda log: log.pausing()),
        (Wait.PAUSED, lambda log: log.pausing("default")),
        (Wait.BREAKER, lambda _: OpenBreaker("file", "it fails", 5_000, 5_000)),
        (Wait.HOLD, lambda log: log.holding()),
    ],
)
def test_what_stops_a_cleanup_is_its_reason(log, reason, stop, has_failed):
    fall_due(log)
    if has_failed:
        report(log, ReportResult.FAILED)
    log.one(stop(log))
    log.advance(DAY_MS)
    assert ages(log) == {reason: DAY_MS}


def test_a_brake_is_the_reason_of_only_what_it_holds(log):
    log.settings(brake=BrakeSettings())
    for holder in "abc":
        log.lease(holder, holder, cleanup=file(holder), renewed=True)
    log.outlast(10_000)
    log.advance(HOUR_MS)
    log.release(log.lease(cleanup=file("r")).id)
    log.advance(500)
    assert ages(log) == {Wait.BRAKE: HOUR_MS + 500, Wait.DUE: 500}


def test_the_wait_after_a_restore_counts(log):
    log.lease("timer", ttl_ms=30 * DAY_MS)
    fall_due(log)
    log.claim()
    begin_incarnation(integrity.state_of(log.machine), Succession(2, log.machine.members(), "a backup"))
    log.enter_epoch()
    log.advance(HOUR_MS)
    assert ages(log) == {Wait.PAUSED: HOUR_MS}
    log.one(log.resuming())
    log.advance(DAY_MS)
    assert ages(log) == {Wait.RESTORED: HOUR_MS + DAY_MS}


def test_the_cleanups_of_one_host_count(log):
    fall_due(log, cleanup=CleanupSpec("scratch", (("host", "a"),), f"{worker_prefix('scratch', 'a')}r"))
    log.advance(DAY_MS)
    assert ages(log, {"scratch": Wait.NO_WORKER}) == {Wait.NO_WORKER: DAY_MS}


def test_a_long_claim_is_found_among_many(log):
    names = [str(each) for each in range(lateness.CLAIMS_SAMPLED_MAX)]
    leases = [log.lease(each, ttl_ms=2 * DAY_MS, cleanup=file(each)) for each in names]
    log.release(log.lease(cleanup=file("r")).id)
    log.claim("r", DAY_MS)
    log.advance(HOUR_MS)
    log.release(*(each.id for each in leases))
    for each in names:
        log.claim(each)
    assert ages(log) == {Wait.CLAIM: HOUR_MS}


def test_a_refused_holder_counts_unless_somebody_holds_the_thing_on_purpose(log):
    lease = log.lease(cleanup=file("r"))
    accepted(log.one(NoteRefusal(log.at_ms, "default", "", lease_ids=(lease.id,))), Acknowledged)
    log.outlast(10_000)
    log.advance(DAY_MS)
    assert ages(log) == {Wait.HOLDER_REFUSED: DAY_MS}
    log.one(log.holding())
    assert ages(log) == {Wait.HOLD: DAY_MS}


def test_the_grace_after_a_hold_does_not_count(log):
    fall_due(log)
    report(log, ReportResult.FAILED)
    log.one(replace(log.holding(), duration_ms=DAY_MS))
    log.outlast(DAY_MS)
    assert ages(log) == {}
    log.outlast(GRACE_MS)
    assert set(ages(log).values()) == {0}


def test_a_kept_thing_never_counts_but_the_orphan_around_it_does(log):
    log.budget_keeps(1)
    log.release(log.lease("inner", cleanup=file("r/inner")).id, keep=True)
    log.advance(DAY_MS)
    assert ages(log) == {}
    fall_due(log)
    log.advance(DAY_MS)
    assert ages(log) == {Wait.CONTAINS_KEPT: DAY_MS}
    log.one(log.forgetting())
    assert ages(log) == {}


def test_a_sweep_that_is_behind_counts(log):
    log.bounds(Bounds(expirations_per_batch_max=1))
    log.release(*(log.lease(each, cleanup=file(each), grace_ms=1_000).id for each in "abc"))
    log.advance(1_501)
    assert ages(log)[Wait.SWEEP] == 500


def test_the_cost_does_not_grow_with_the_backlog(log, monkeypatch):
    for name in map(str, range(200)):
        log.release(log.lease(name, cleanup=file(name)).id)
        if int(name) % 2:
            report(log, ReportResult.FAILED, name)
    decoded = []
    monkeypatch.setattr(
        resource_table, "_decode", lambda row, decode=resource_table._decode: decoded.append(row) or decode(row)
    )
    assert len(log.machine.due_since_ms({})) == 2
    assert 0 < len(decoded) <= 2


def test_timed_wait_is_not_stuck_and_hides_no_other():
    log = MachineDriver().begin()
    fall_due(log, "retained")
    log.one(replace(log.postponing("retained", again_in_ms=HOUR_MS), is_timed=True))
    assert not log.machine.stuck_since_ms({}, ())
    log.advance(1_000)
    log.release(log.lease("unpaid", cleanup=file("unpaid")).id)
    log.one(log.postponing("unpaid"))
    for machine in log.machine, integrity.restored(log.machine):
        assert machine.stuck_since_ms({}, ()) == {("default", Wait.NOT_YET): log.at_ms}


@pytest.mark.parametrize(("discarding", "is_stuck"), [((), True), (("scratch",), False), (None, False)])
def test_wait_for_a_host_that_will_be_given_up_is_not_stuck(discarding, is_stuck):
    log = MachineDriver().begin()
    host = "a-0123456789abcdef"
    missing = {"scratch": Wait.NO_WORKER}
    fall_due(log, cleanup=CleanupSpec("scratch", (("host", host),), f"worker:/scratch/{host}/r"))
    assert bool(log.machine.stuck_since_ms(missing, discarding)) is is_stuck
    report(log, ReportResult.FAILED)
    assert log.machine.stuck_since_ms(missing, discarding), "a host that fails is not absent"
