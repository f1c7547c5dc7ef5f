"""A cluster with the recorded place `photos`, for the tests of references."""

from msgspec.structs import replace

from garbagetruck.cluster.machine.records.outcomes import LeaseGranted
from tests.support import integrity
from tests.support.machine_driver import AT_ONCE, MachineDriver, accepted, file

PHOTO = "photos/a.jpg"
GRACE_MS = 5_000
WITH_GRACE = replace(AT_ONCE, grace_ms_min=GRACE_MS)


def with_place(**settings):
    log = MachineDriver().begin(**settings)
    log.budget_keeps(1)
    log.record_place()
    return log


def acquire(log, name=PHOTO, **fields):
    """Lease a file in the ordinary way, and return the lease."""
    return accepted(log.one(replace(log.acquiring(name, cleanup=file(name)), **fields)), LeaseGranted).lease


def orphan(log, name=PHOTO, **fields):
    log.release(acquire(log, name, **fields).id)


def is_tracked(log, name=PHOTO):
    return log.machine.resource(log.namespace, name) is not None


def ready(log):
    """The names of the cleanups that may start, which are the same on a node that has loaded a snapshot."""
    machines = log.machine, integrity.restored(log.machine)
    for each in machines:
        integrity.check(each)
    assert len({each.digest() for each in machines}) == 1
    (names,) = {frozenset(resource.name for resource in each.ready(100)) for each in machines}
    return names


def history(applied):
    return [(each.target, each.outcome, each.cause) for each in applied.endings]
