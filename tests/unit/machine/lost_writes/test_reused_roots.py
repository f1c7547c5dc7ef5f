"""While a root is reused, only the names that this cluster has drawn are cleaned (I14)."""

import pytest
from msgspec.structs import replace

from garbagetruck.base.waits import Wait
from garbagetruck.cluster.machine.records.operations import NoteReusedRoot
from garbagetruck.cluster.machine.records.outcomes import LeaseGranted, Reason
from tests.support import integrity
from tests.support.machine_driver import MachineDriver, accepted, file, refused
from tests.support.restores import restore

NOON_MS = 1_798_200_000_000


def orphan(log, name, **fields):
    granted = accepted(log.one(replace(log.acquiring(name, cleanup=file(name)), **fields)), LeaseGranted)
    log.release(granted.lease.id)


def ready(log):
    return {each.name for each in integrity.restored(log.machine).ready(10)}


def test_i14_other_cleanups_wait_until_no_root_is_reused():
    log = MachineDriver().begin()
    log.many(NoteReusedRoot("/a/progress", is_reused=True), NoteReusedRoot("/b/progress", is_reused=True))
    orphan(log, "named")
    orphan(log, "drawn-by-the-earlier-cluster", is_drawn=True, lost_generation=5)
    orphan(log, "drawn", is_drawn=True)
    log.advance(1)
    assert ready(log) == {"drawn"}
    refused(log.one(log.claiming("named")), Reason.CLEANUPS_PAUSED)
    assert ("default", Wait.HANDLER_DISABLED) in log.machine.due_since_ms({})
    log.claim("drawn")

    log.one(NoteReusedRoot("/a/progress", is_reused=False))
    assert ready(log) == set()
    log.one(NoteReusedRoot("/b/progress", is_reused=False))
    assert ready(log) == {"named", "drawn-by-the-earlier-cluster"}


def test_time_of_the_founding_outlasts_a_change_of_the_clock():
    log = MachineDriver(wall_ms=NOON_MS).begin()
    log.wall_ms -= 3_600_000
    log.advance(1)
    assert integrity.restored(log.machine).founded_unix_ms == NOON_MS


@pytest.mark.parametrize(
    ("level", "change", "founded_ms"), [(11, MachineDriver.upgrade, 0), (11, restore, 0), (12, restore, NOON_MS)]
)
def test_upgrade_and_restore_are_no_founding(level, change, founded_ms):
    log = MachineDriver(wall_ms=NOON_MS).begin(level=level)
    change(log)
    log.wall_ms += 3_600_000
    log.advance(1)
    assert log.machine.founded_unix_ms == founded_ms
