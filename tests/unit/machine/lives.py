"""Whole lives of resources on a `MachineDriver`, each in one call."""

from msgspec.structs import replace

from garbagetruck.cluster.machine.records import CleanupSpec, ReportResult
from garbagetruck.cluster.machine.records.outcomes import CleanupReported, LeaseGranted
from tests.support.machine_driver import accepted, file


def row(number):
    return CleanupSpec("sql", (("id", str(number)),), f"sql:/rows/{number}")


def acquiring(log, name, *cleanups, **options):
    return replace(log.acquiring(name, cleanup=cleanups[0] if cleanups else None), later=cleanups[1:], **options)


def acquire(log, name, *cleanups, **options):
    return accepted(log.one(acquiring(log, name, *cleanups, **options)), LeaseGranted)


def keep(log, name, *cleanups):
    assert log.release(acquire(log, name, *cleanups).lease.id, keep=True).released == 1


def keep_many(log, targets):
    for start in range(0, len(targets), 500):
        granted = log.many(*(acquiring(log, each, file(each)) for each in targets[start : start + 500]))
        assert log.release(*(each.lease.id for each in granted), keep=True).released == len(granted)


def abandon(log, name, *cleanups, **options):
    granted = acquire(log, name, *cleanups, **options)
    log.release(granted.lease.id)
    return granted


def clean(log, name="r", result=ReportResult.DONE):
    return accepted(log.one(log.reporting(log.claim(name).token, result, name)), CleanupReported)
