"""A holder records that it has saved a copy of what it leases."""

from garbagetruck.cluster.machine.records.operations import NoteCopy
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, Reason
from tests.support.machine_driver import MachineDriver, file, refused


def note(log, lease, namespace="default"):
    return log.one(NoteCopy(log.releasing().entered_ms, namespace, lease.id))


def test_i20_copy_is_remembered_beyond_its_lease():
    log = MachineDriver().begin()
    copier = log.lease(cleanup=file("a"))
    log.lease(cleanup=file("a"))
    assert note(log, copier) == note(log, copier) == Acknowledged()
    log.release(copier.id)
    assert log.resource().is_copied


def test_copy_needs_an_active_lease_of_the_namespace():
    log = MachineDriver().begin()
    ended = log.lease(cleanup=file("a"))
    active = log.lease(cleanup=file("a"))
    log.release(ended.id)
    assert refused(note(log, ended), Reason.LEASE_ENDED)
    assert refused(note(log, active, "other"), Reason.NAMESPACE_NOT_FOUND)
    assert not log.resource().is_copied


def test_copy_of_a_kept_file_costs_it_no_later_undo():
    log = MachineDriver().begin()
    reader = log.lease(cleanup=file("a"))
    log.release(log.lease(cleanup=file("a")).id, keep=True)
    assert note(log, reader) == Acknowledged()
    assert not log.resource().is_copied
