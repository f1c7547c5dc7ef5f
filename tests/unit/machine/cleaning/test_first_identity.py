"""A resource remembers the first thing that its current cleanup saw."""

from msgspec.structs import replace

from garbagetruck.cluster.machine.records import CleanupSpec, ReportResult
from garbagetruck.cluster.machine.records.outcomes import CleanupClaimed, CleanupReported, LeaseGranted, ResourceChanged
from tests.support.machine_driver import MachineDriver, accepted


def orphan(driver):
    first, second = (CleanupSpec(each, (), f"{each}:/r") for each in ("file", "other"))
    acquiring = replace(driver.acquiring(cleanup=first, grace_ms=0), later=(second,))
    driver.release(accepted(driver.one(acquiring), LeaseGranted).lease.id)
    return driver


def attempt(driver, identity, result=ReportResult.FAILED):
    """The first identity after an attempt that has observed this one."""
    driver.outlast(60_000)
    token = accepted(driver.one(driver.claiming(identity=identity)), CleanupClaimed).token
    accepted(driver.one(driver.reporting(token, result, untouched=result is ReportResult.FAILED)), CleanupReported)
    return driver.resource().first_identity


def test_the_first_identity_outlasts_later_attempts():
    driver = orphan(MachineDriver().begin())
    assert [attempt(driver, each) for each in ("", "a", "b")] == ["", "a", "a"]


def test_lease_retarget_or_next_step_resets_identity():
    driver = orphan(MachineDriver().begin())
    assert attempt(driver, "a") == "a"
    assert attempt(orphan(driver), "b") == "b"
    accepted(driver.one(driver.retargeting("file:/elsewhere")), ResourceChanged)
    assert attempt(driver, "c") == "c"
    assert attempt(driver, "c", ReportResult.DONE) == ""


def test_level_7_remembers_no_identity():
    assert attempt(orphan(MachineDriver().begin(level=7)), "a") == ""
