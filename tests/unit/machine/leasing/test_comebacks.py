"""A comeback passes every quota, once for each lease that expired, and for nobody else (I12)."""

import pytest
from msgspec.structs import replace

from garbagetruck.cluster.machine.leasing import comebacks
from garbagetruck.cluster.machine.records import Bounds, NamespaceLimits, Succession
from garbagetruck.cluster.machine.records.outcomes import LeaseGranted, Reason, SessionOpened
from garbagetruck.cluster.machine.restoring import begin_incarnation
from tests.support.integrity import check, restored, state_of
from tests.support.machine_driver import MEMBER, MachineDriver, accepted, file, refused

FULL = NamespaceLimits(leases_max=0, sessions_max=0)
TTL_MS = 10_000


@pytest.fixture
def log():
    log = MachineDriver().begin()
    yield log
    check(log.machine)
    assert restored(log.machine).digest() == log.machine.digest()


def back(log, holder="h", name="r", **fields):
    return log.one(replace(log.acquiring(name, holder, **fields), generation=log.resource(name).generation))


def reopened(log, holder="h", *, resumes=True):
    return log.one(replace(log.opening(holder), resumes=resumes))


def expired(log, **fields):
    lease = log.lease(cleanup=file("r"), **fields)
    log.outlast(TTL_MS)
    log.settings(limits=FULL)
    return lease


def test_i12_one_comeback_for_each_expired_lease(log):
    log.lease(cleanup=file("r"))
    expired(log)
    log.machine = restored(log.machine)
    refused(back(log, "stranger"), Reason.QUOTA_EXCEEDED)
    refused(log.one(log.acquiring()), Reason.QUOTA_EXCEEDED)
    for _ in range(2):
        log.release(accepted(back(log), LeaseGranted).lease.id)
    refused(back(log), Reason.QUOTA_EXCEEDED)


def test_i12_one_session_for_a_comeback(log):
    expired(log, session=log.session().id)
    refused(reopened(log, "stranger"), Reason.QUOTA_EXCEEDED)
    refused(reopened(log, resumes=False), Reason.QUOTA_EXCEEDED)
    accepted(reopened(log), SessionOpened)
    log.machine = restored(log.machine)
    refused(reopened(log), Reason.QUOTA_EXCEEDED)
    log.outlast(TTL_MS)
    session = accepted(reopened(log), SessionOpened).session
    accepted(back(log, session=session.id), LeaseGranted)
    refused(reopened(log), Reason.QUOTA_EXCEEDED)


def test_i12_comeback_does_not_wait_for_the_sweep(log):
    log.bounds(Bounds(expirations_per_batch_max=1))
    session = log.session().id
    for name in [*"abcdefg", "r"]:
        log.lease(name, session=session, cleanup=file(name))
    log.settings(limits=FULL)
    log.outlast(TTL_MS)
    session = accepted(reopened(log), SessionOpened).session
    assert log.resource().leases
    lease = accepted(back(log, session=session.id), LeaseGranted).lease
    assert log.resource().leases == (lease.id,)
    log.settle()
    refused(back(log), Reason.QUOTA_EXCEEDED)


def test_revoked_lease_gives_no_comeback(log):
    log.one(log.revoking(log.lease(cleanup=file("r")).id))
    log.settings(limits=FULL)
    refused(back(log), Reason.QUOTA_EXCEEDED)


def test_full_leader_admits_only_the_first_of_two_comebacks(log):
    expired(log)
    log.settings()
    asked = [replace(log.acquiring(), generation=log.resource().generation, only_comeback=True) for _ in range(2)]
    first, second = log.many(*asked)
    accepted(first, LeaseGranted)
    refused(second, Reason.OVERLOADED)


def test_absences_end_with_their_resource_or_with_age(log):
    log.lease(ttl_ms=2 * comebacks.ABSENT_MS_MAX)
    log.lease()
    log.outlast(TTL_MS)
    log.lease(ttl_ms=comebacks.ABSENT_MS_MAX)
    log.outlast(comebacks.ABSENT_MS_MAX)
    assert len(state_of(log.machine).absences) == 1
    log.one(log.forgetting(force=True))
    assert not state_of(log.machine).absences


def test_no_comebacks_before_their_level():
    log = MachineDriver().begin(level=8)
    expired(log)
    refused(back(log), Reason.QUOTA_EXCEEDED)


@pytest.mark.parametrize("meanwhile", ["held", "leased", "quarantine over", "other namespace", "same generation"])
def test_i9_only_an_earlier_life_is_forgotten(log, meanwhile):
    log.settings("team")
    log.release(log.lease(cleanup=file("r")).id)
    generation = log.resource().generation
    begin_incarnation(state_of(log.machine), Succession(2, (replace(MEMBER, feature_level=9),), "a test"))
    if meanwhile == "held":
        log.one(log.holding())
    elif meanwhile == "leased":
        log.lease()
    elif meanwhile == "quarantine over":
        log.one(log.resuming())
        log.outlast(log.machine.wait_left_ms("default"))
    asked = replace(log.acquiring(cleanup=file("r")), lost_generation=generation + (meanwhile != "same generation"))
    log.one(replace(asked, namespace="team") if meanwhile == "other namespace" else asked)
    assert log.resource().generation == generation
