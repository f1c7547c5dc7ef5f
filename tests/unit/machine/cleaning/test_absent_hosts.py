"""What is given up for a host whose worker stays away, and what is not."""

import pytest
from msgspec.structs import replace

from garbagetruck.base.units import DAY_MS, HOUR_MS
from garbagetruck.cluster.machine.records import BrakeSettings, CleanupSpec, EventType, ReportResult
from garbagetruck.cluster.machine.records.endings import End
from garbagetruck.cluster.machine.records.operations import DiscardAbsent, NoteAbsentHost
from garbagetruck.cluster.machine.records.outcomes import LeaseGranted, Reason, ResourceChanged
from tests.support import integrity
from tests.support.machine_driver import MachineDriver, accepted, file, refused
from tests.support.restores import restore

HOST = "a-0123456789abcdef"
ABSENT = NoteAbsentHost("scratch", HOST, is_absent=True)
BACK = NoteAbsentHost("scratch", HOST, is_absent=False)


@pytest.fixture
def log():
    log = MachineDriver().begin()
    log.one(ABSENT)
    yield log
    integrity.check(log.machine)


def on_host(path="r", host=HOST):
    return CleanupSpec("scratch", (("host", host), ("path", path)), f"worker:/scratch/{host}/{path}")


def orphan(log, *later):
    granted = accepted(log.one(replace(log.acquiring(cleanup=on_host()), later=later)), LeaseGranted)
    log.release(granted.lease.id)


def discarding(log):
    return DiscardAbsent("default", "r", log.resource().generation, HOUR_MS, "no worker")


def assert_stays(log):
    refused(log.one(discarding(log)), Reason.CLEANUP_NOT_DUE)


def assert_goes(log):
    accepted(log.one(discarding(log)), ResourceChanged)
    assert log.machine.resource("default", "r") is None


def test_i13_discarded_cleanups_end_as_abandoned(log):
    orphan(log, on_host("second"))
    log.outlast(HOUR_MS)
    endings = log.write(discarding(log)).endings
    told = [(each.outcome, each.actor, each.reason) for each in endings]
    assert told == [(End.ABANDONED, "when_absent", "no worker")] * 2
    assert log.events(EventType.CLEANUP_DONE) == []
    assert log.machine.summary().deleted == 0


def test_absence_outlasts_an_election(log):
    orphan(log)
    log.advance(HOUR_MS)
    log.enter_epoch("n2")
    log.one(ABSENT)
    assert_stays(log)
    log.advance(1)
    assert_goes(log)


def test_return_begins_the_wait_anew(log):
    orphan(log)
    log.advance(DAY_MS)
    log.one(BACK)
    assert_stays(log)
    log.one(ABSENT)
    assert_stays(log)
    log.outlast(HOUR_MS)
    assert_goes(log)


@pytest.mark.parametrize("is_ticket", [False, True])
def test_timer_or_ticket_ends_unless_it_is_new(log, is_ticket):
    log.advance(DAY_MS)
    log.one(replace(log.acquiring(cleanup=on_host(), ttl_ms=DAY_MS), is_ticket=is_ticket))
    assert_stays(log)
    log.outlast(HOUR_MS)
    assert_goes(log)


def test_i15_renewed_thing_stays_and_waits_after_its_release(log):
    lease = log.lease(cleanup=on_host(), ttl_ms=DAY_MS, renewed=True)
    log.outlast(HOUR_MS)
    assert_stays(log)
    log.release(lease.id)
    assert_stays(log)
    log.outlast(HOUR_MS)
    assert_goes(log)


@pytest.mark.parametrize(("stop", "go_on"), [("holding", "unholding"), ("pausing", "resuming")])
def test_hold_or_pause_puts_it_off(log, stop, go_on):
    orphan(log)
    log.one(getattr(log, stop)())
    log.advance(DAY_MS)
    assert_stays(log)
    log.one(getattr(log, go_on)())
    assert_goes(log)


def test_brake_puts_it_off_without_a_second_wait(log):
    log.settings(brake=BrakeSettings())
    for name in "rstuvwxyz":
        log.lease(name, name, cleanup=on_host(name), renewed=True)
    log.outlast(10_000)
    log.advance(2 * HOUR_MS)
    assert_stays(log)
    log.advance(DAY_MS)
    assert_goes(log)


@pytest.mark.parametrize("elsewhere", [file("r"), on_host(host="b-0123456789abcdef")])
def test_i4_cleanup_elsewhere_is_not_given_up(log, elsewhere):
    orphan(log, elsewhere)
    log.advance(DAY_MS)
    assert_stays(log)


def test_running_attempt_stays_and_dead_letter_goes(log):
    orphan(log)
    log.advance(DAY_MS)
    claim = log.claim()
    assert_stays(log)
    log.one(log.reporting(claim.token, ReportResult.FAILED_FOR_GOOD, error="broken"))
    assert_goes(log)


def test_i18_restore_forgets_absences_and_doubt_waits(log):
    orphan(log)
    restore(log)
    assert not log.machine.absent_hosts()
    log.one(ABSENT)
    log.advance(7 * DAY_MS)
    assert_stays(log)
    log.one(log.resuming("default", end_wait=True))
    assert_goes(log)
