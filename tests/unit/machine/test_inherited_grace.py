"""A new namespace begins with the grace of `default`."""

from msgspec.structs import replace

from garbagetruck.cluster.machine.records import CleanupSettings
from tests.support.machine_driver import MachineDriver


def set_grace(log, namespace, grace_ms=None):
    """Create or change a namespace, and return its grace."""
    given = () if grace_ms is None else ("cleanup.grace_ms_min",)
    log.one(replace(log.setting(namespace), cleanup=CleanupSettings(grace_ms_min=grace_ms or 0), given=given))
    return log.machine.namespace(namespace).cleanup.grace_ms_min


def test_i21_a_new_namespace_begins_with_the_grace_of_default():
    log = MachineDriver().begin()
    set_grace(log, "default", 900_000)
    assert (set_grace(log, "billing"), set_grace(log, "scratch", 10_000)) == (900_000, 10_000)
    set_grace(log, "default", 3_600_000)
    assert [set_grace(log, each) for each in ("billing", "scratch", "later")] == [900_000, 10_000, 3_600_000]


def test_a_namespace_from_before_level_14_keeps_its_grace():
    log = MachineDriver().begin(level=13)
    set_grace(log, "default", 900_000)
    assert set_grace(log, "billing") == 2_000
    log.upgrade()
    assert (set_grace(log, "billing"), set_grace(log, "later")) == (2_000, 900_000)
