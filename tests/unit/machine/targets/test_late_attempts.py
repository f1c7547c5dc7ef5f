"""A failed attempt may still take effect, and an operator's verdict must be safe anyway (I1, I5)."""

from collections.abc import Callable

import pytest

from garbagetruck.cluster.machine.records import ReportResult, ResourceState
from garbagetruck.cluster.machine.records.operations import Operation, OperatorVerdict
from garbagetruck.cluster.machine.records.outcomes import Reason, ResourceChanged
from tests.support import integrity
from tests.support.machine_driver import MachineDriver, accepted, file, refused

CLAIM_MS = 5_000
FAILED = (ReportResult.FAILED, ReportResult.FAILED_FOR_GOOD)
WORDS: dict[str, Callable[[MachineDriver], Operation]] = {
    "done": lambda log: log.settling(OperatorVerdict.DONE),
    "abandoned": lambda log: log.settling(OperatorVerdict.ABANDONED),
    "forget": lambda log: log.forgetting("r"),
    "discard": lambda log: log.discarding("r"),
}
"""The operations that remove a resource whose cleanup was attempted."""


@pytest.fixture
def log() -> MachineDriver:
    """One orphan that is due, `r`."""
    log = MachineDriver().begin()
    log.release(log.lease("r", cleanup=file("a")).id)
    return log


def obstacles(log: MachineDriver) -> dict[str, int]:
    told = log.machine.build_story("default", "r", log.at_ms)
    assert told is not None
    return {each.kind: each.until_ms for each in told.obstacles}


@pytest.mark.parametrize("word", WORDS)
def test_i1_i5_verdict_waits_out_failed_attempt(log: MachineDriver, word: str) -> None:
    """It may have timed out. An abandoned target can be leased unchanged, and then no fence protects it."""
    claim = log.claim("r", CLAIM_MS)
    log.one(log.reporting(claim.token, ReportResult.FAILED_FOR_GOOD, error="timed out"))
    accepted(log.one(WORDS[word](log)), ResourceChanged)
    log.advance(CLAIM_MS)
    why = refused(log.one(log.acquiring("r", "bob")), Reason.RESOURCE_BEING_CLEANED)
    assert why.retry_after_ms == claim.deadline_ms + 1 - log.at_ms
    refused(log.one(log.acquiring("s", "bob", cleanup=file("a"))), Reason.RESOURCE_BEING_CLEANED)
    integrity.check(log.machine)
    log.advance(1)
    log.lease("r", "bob", cleanup=file("a"))
    integrity.check(log.machine)


@pytest.mark.parametrize("result", FAILED)
def test_abandon_with_late_attempt_reports_claimed(log: MachineDriver, result: ReportResult) -> None:
    log.one(log.reporting(log.claim("r", CLAIM_MS).token, result))
    assert accepted(log.one(log.settling(OperatorVerdict.ABANDONED)), ResourceChanged).state is ResourceState.CLAIMED


@pytest.mark.parametrize("result", FAILED)
def test_i1_held_resource_shows_late_attempt(log: MachineDriver, result: ReportResult) -> None:
    claim = log.claim("r", CLAIM_MS)
    log.one(log.reporting(claim.token, result))
    accepted(log.one(log.holding("r")), ResourceChanged)
    assert obstacles(log)["straggler"] == claim.deadline_ms + 1
    log.advance(CLAIM_MS)
    assert "straggler" in obstacles(log)
    log.advance(1)
    assert "straggler" not in obstacles(log)


def test_the_longest_of_several_attempts_counts(log: MachineDriver) -> None:
    first = log.claim("r", 60_000)
    log.one(log.reporting(first.token, ReportResult.FAILED))
    log.advance(log.resource("r").due_ms - log.at_ms)
    log.one(log.reporting(log.claim("r", 1_000).token, ReportResult.FAILED))
    log.outlast(1_000)
    log.one(log.settling(OperatorVerdict.DONE))
    assert refused(log.one(log.acquiring("r")), Reason.RESOURCE_BEING_CLEANED).retry_after_ms == (
        first.deadline_ms + 1 - log.at_ms
    )


def test_unstarted_attempt_does_not_block_name(log: MachineDriver) -> None:
    log.one(log.reporting(log.claim("r", CLAIM_MS).token, ReportResult.NOT_ATTEMPTED))
    assert accepted(log.one(log.settling(OperatorVerdict.DONE)), ResourceChanged).state is ResourceState.CLEANED
    log.lease("r", "bob")


def test_successful_retry_frees_name_at_once(log: MachineDriver) -> None:
    """What is made anew then is newer than what the first one meant, and its handler fences."""
    log.one(log.reporting(log.claim("r", 60_000).token, ReportResult.FAILED))
    log.advance(log.resource("r").due_ms - log.at_ms)
    log.one(log.reporting(log.claim("r", 60_000).token))
    log.lease("r", "bob", cleanup=file("a"))
    assert obstacles(log).keys() == {"lease"}, "nothing of the former life is left"


def test_i3_late_attempts_survive_snapshot(log: MachineDriver) -> None:
    claim = log.claim("r", CLAIM_MS)
    log.one(log.reporting(claim.token, ReportResult.FAILED))
    log.machine = integrity.restored(log.machine)
    integrity.check(log.machine)
    log.one(log.forgetting("r"))
    refused(log.one(log.acquiring("r", "bob")), Reason.RESOURCE_BEING_CLEANED)


def test_i3_level_4_records_no_late_attempts() -> None:
    log = MachineDriver().begin(level=4)
    log.release(log.lease("r", cleanup=file("a")).id)
    log.one(log.reporting(log.claim("r", CLAIM_MS).token, ReportResult.FAILED_FOR_GOOD))
    accepted(log.one(log.discarding("r")), ResourceChanged)
    log.lease("r", "bob")
