"""A backend's outage, or a few targets that cannot be deleted, block no other cleanup."""

import pytest
from msgspec.structs import replace

from garbagetruck.cluster.machine.records import ReportResult, ResourceState
from garbagetruck.cluster.machine.records.operations import OpenBreaker
from garbagetruck.cluster.machine.records.outcomes import Reason
from tests.support.integrity import restored
from tests.support.machine_driver import MachineDriver, file, refused

HOUR_MS = 3_600_000


@pytest.fixture
def log():
    return MachineDriver().begin()


def orphan(log, name):
    log.release(log.lease(name, cleanup=file(name)).id)


def attempt(log, name, result=ReportResult.FAILED, **told):
    log.advance(max(0, log.resource(name).due_ms - log.at_ms))
    log.one(log.reporting(log.claim(name).token, result, name, "no answer", **told))


def exhaust(log, name, result=ReportResult.FAILED, **told):
    orphan(log, name)
    while log.resource(name).state is not ResourceState.DEAD_LETTER:
        attempt(log, name, result, **told)


def another_is_cleaned(log):
    orphan(log, "other")
    attempt(log, "other", ReportResult.DONE)


def test_attempts_are_spread_over_hours_by_default(log):
    log.namespace = "new"
    log.one(log.setting(given=()))

    exhaust(log, "r")

    assert 4 * HOUR_MS < log.at_ms < 8 * HOUR_MS


def test_dead_letter_retries_once_handler_recovers(log):
    exhaust(log, "r")
    log.machine = restored(log.machine)

    another_is_cleaned(log)
    assert [each.name for each in log.machine.ready(10)] == ["r"]

    attempt(log, "r")
    another_is_cleaned(log)
    assert log.resource("r").state is ResourceState.DEAD_LETTER


def test_non_outage_dead_letter_waits_for_operator(log):
    exhaust(log, "refused", ReportResult.FAILED_FOR_GOOD)
    exhaust(log, "locked", of_target=True)

    another_is_cleaned(log)

    assert log.machine.ready(10) == []


def test_trial_prefers_untried_cleanup(log):
    orphan(log, "locked")
    attempt(log, "locked")
    log.one(OpenBreaker("file", "all failed", 5_000, 300_000))
    log.outlast(5_000)
    log.namespace = "photos"
    log.settings()
    orphan(log, "photo")

    assert [each.name for waiting in log.machine.claimable_by_namespace("file").values() for each in waiting] == [
        "photo"
    ]


def test_repeat_failure_in_trial_keeps_pause_length(log):
    orphan(log, "locked")
    attempt(log, "locked")
    log.one(OpenBreaker("file", "all failed", 5_000, 300_000))
    log.outlast(5_000)

    attempt(log, "locked")

    assert log.machine.breaker("file").trial_ms == log.at_ms + 5_001


def retargeting(log, target):
    return log.retargeting(file(target).target)


def test_dead_letter_retargets_only_to_free_target(log):
    exhaust(log, "r", ReportResult.FAILED_FOR_GOOD)
    log.lease("in use", ttl_ms=HOUR_MS, cleanup=file("taken"))
    told = refused(log.one(retargeting(log, "new")), Reason.RESOURCE_BEING_CLEANED)
    log.advance(told.retry_after_ms)
    refused(log.one(retargeting(log, "taken")), Reason.TARGET_IN_USE)

    log.one(retargeting(log, "new"))

    assert [each.cleanup.target for each in log.machine.ready(10)] == ["file:/new"]
    refused(log.one(log.acquiring("other", cleanup=file("new"))), Reason.TARGET_IN_USE)
    log.lease("other", cleanup=file("r"))


def test_i12_same_cleanup_is_accepted_after_root_move(log):
    log.lease(cleanup=file("r"))

    log.lease(holder="scanner", cleanup=replace(file("r"), target="file:/moved/r"))

    assert log.resource().cleanup == file("r")


def test_i1_same_cleanup_on_owned_target_is_refused(log):
    log.lease(cleanup=file("r"))
    log.lease("other", cleanup=file("moved/r"))

    refused(log.one(log.acquiring(cleanup=replace(file("r"), target="file:/moved/r"))), Reason.TARGET_IN_USE)
