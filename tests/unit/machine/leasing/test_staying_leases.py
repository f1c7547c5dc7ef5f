"""A keep with `lease_stays`: the resource is permanent at once, and an erasure still waits for the lease."""

import pytest
from msgspec.structs import replace

from garbagetruck.base.units import HOUR_MS
from garbagetruck.cluster.machine.records import Cause, ResourceState, Succession
from garbagetruck.cluster.machine.records.endings import End
from garbagetruck.cluster.machine.records.outcomes import CleanupClaimed, LeaseGranted, LeasesReleased, Reason
from garbagetruck.cluster.machine.restoring import begin_incarnation
from tests.support import integrity
from tests.support.integrity import state_of
from tests.support.machine_driver import MEMBER, MachineDriver, accepted, file, refused

PHOTO = file("photo")


@pytest.fixture
def log():
    driver = MachineDriver().begin()
    yield driver
    integrity.check(driver.machine)


@pytest.fixture
def lease(log):
    return log.lease(cleanup=PHOTO, ttl_ms=10_000)


def keep(log, lease):
    """Return the refusals."""
    return accepted(log.one(replace(log.releasing(lease.id, keep=True), lease_stays=True)), LeasesReleased).refusals


def restore(log):
    log.advance(1)
    begin_incarnation(state_of(log.machine), Succession(2, (MEMBER,), source="a test"))
    log.enter_epoch()


def test_i20_erasure_waits_until_the_lease_ends(log, lease):
    assert not keep(log, lease)
    log.erase()
    assert log.resource().state is ResourceState.LIVE
    assert not log.release(lease.id, keep=True).refusals
    accepted(log.one(log.claiming()), CleanupClaimed)


@pytest.mark.parametrize("end", ["release", "keep", "revocation", "expiry"])
def test_i14_file_stays_kept_and_its_resource_goes_however_the_lease_ends(log, lease, end):
    keep(log, lease)
    assert log.machine.is_kept(PHOTO.target)
    if end == "expiry":
        log.advance(HOUR_MS)
    else:
        asked = log.revoking(lease.id) if end == "revocation" else log.releasing(lease.id, keep=end == "keep")
        assert [(each.outcome, each.cause) for each in log.write(asked).endings] == [(End.KEPT, Cause.KEPT)]
    assert log.machine.resource(log.namespace, "r") is None
    assert log.machine.is_kept(PHOTO.target)


def test_i6_retry_succeeds_under_a_mark_and_after_an_expiry(log, lease):
    keep(log, lease)
    log.erase()
    assert not keep(log, lease)
    log.advance(HOUR_MS)
    assert not keep(log, lease)
    accepted(log.one(log.claiming()), CleanupClaimed)


def test_i6_neither_a_retry_nor_the_end_undoes_an_unkeep(log, lease):
    keep(log, lease)
    accepted(log.one(replace(log.acquiring(cleanup=PHOTO), unkeep=True)), LeaseGranted)
    assert not keep(log, lease)
    assert not log.release(lease.id, keep=True).refusals
    assert not log.machine.is_kept(PHOTO.target)


def test_i20_keep_is_refused_under_a_mark(log, lease):
    log.erase()
    ((_, refusal),) = keep(log, lease)
    assert refusal.reason is Reason.RESOURCE_BEING_CLEANED


def test_lease_of_another_namespace_is_not_found(log, lease):
    keep(log, lease)
    log.one(replace(log.setting(), namespace="other"))
    ((_, refusal),) = log.one(replace(log.releasing(lease.id, keep=True), namespace="other")).refusals
    assert refusal.reason is Reason.LEASE_NOT_FOUND


@pytest.mark.parametrize("is_in_backup", [False, True])
def test_i14_restore_has_lost_the_keep_unless_the_backup_has_it(log, lease, is_in_backup):
    if is_in_backup:
        keep(log, lease)
    restore(log)
    key = (log.namespace, "r")
    assert log.machine.was_keep_lost_in_restore(lease.fencing_token, lease.id, key) is not is_in_backup
    log.release(lease.id, keep=True)
    assert log.machine.is_kept(PHOTO.target)


def test_level_13_refuses_it():
    log = MachineDriver().begin(level=13)
    asked = replace(log.releasing(log.lease(cleanup=PHOTO).id, keep=True), lease_stays=True)
    refused(log.machine.check_feature_level((asked,)), Reason.FEATURE_NOT_ENABLED)
