"""Acquires with options, releases on a holder's behalf, keeps, and what an operator does to leased resources."""

import pytest
from msgspec.structs import replace

from garbagetruck.cluster.machine.records import ResourceState
from garbagetruck.cluster.machine.records.operations import ReleaseHolder
from garbagetruck.cluster.machine.records.outcomes import LeaseGranted, Reason, ResourceChanged
from tests.support.machine_driver import MachineDriver, accepted, file, refused


@pytest.fixture
def log():
    return MachineDriver().begin()


def test_acquire_with_existing_creates_no_resource(log):
    asked = replace(log.acquiring(), existing=True)
    refused(log.one(asked), Reason.RESOURCE_NOT_FOUND)
    log.lease()
    accepted(log.one(asked), LeaseGranted)


def test_i6_retry_may_differ_in_renewed_flag(log):
    first = accepted(log.one(log.acquiring(request_id="q")), LeaseGranted)
    assert log.one(replace(log.acquiring(request_id="q"), renewed=True)) == first


@pytest.mark.parametrize("revoked", ["lease", "holder", "session"])
def test_i1_a_revoked_lease_protects_until_its_deadline(log, revoked):
    lease = log.lease(session=log.session("h", 10_000).id, cleanup=file("a"))
    operations = {
        "lease": log.revoking(lease.id),
        "holder": ReleaseHolder(log.at_ms, "default", "h", 10, on_behalf=True),
        "session": replace(log.closing(lease.session_id), on_behalf=True),
    }
    log.one(operations[revoked])
    log.advance(10_000)
    assert log.resource().state is ResourceState.ORPHANED
    log.advance(1)
    assert log.resource().state is ResourceState.DUE


def test_first_keeping_holder_is_recorded(log):
    ann, bob, _ = (log.lease(holder=each, cleanup=file("a")) for each in ("ann", "bob", "cid"))
    assert log.release(ann.id, bob.id, keep=True).released == 2
    assert log.machine.kept_by(log.resource()) == "ann"


def test_forget_preserves_unswept_lease_end_reason(log):
    lease = log.lease(session=log.session().id)
    accepted(log.many(log.closing(lease.session_id), log.forgetting(force=True))[1], ResourceChanged)
    assert log.machine.lease(lease.id, log.at_ms).end_reason == "session_closed"


def test_i1_a_leased_resource_is_not_retargeted(log):
    log.lease(cleanup=file("a"))
    refused(log.one(log.retargeting("file:/b")), Reason.NOT_DEAD_LETTER)
    assert log.resource().cleanup == file("a")
