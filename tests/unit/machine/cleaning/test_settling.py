"""Operators' verdicts apply only to what was seen, and only once no attempt can take effect."""

import pytest
from msgspec.structs import replace

from garbagetruck.cluster.machine.records import EventType, ReportResult, ResourceState, Succession, Tombstone
from garbagetruck.cluster.machine.records.features import required_batch_format
from garbagetruck.cluster.machine.records.operations import OperatorVerdict
from garbagetruck.cluster.machine.records.outcomes import CleanupReported, Reason, ResourceChanged
from garbagetruck.cluster.machine.restoring import begin_incarnation
from tests.support import integrity
from tests.support.machine_driver import MEMBER, MachineDriver, accepted, file, refused

ENDED = (OperatorVerdict.DONE, OperatorVerdict.ABANDONED)


@pytest.fixture
def log() -> MachineDriver:
    """One orphan that is due, `r`."""
    log = MachineDriver().begin()
    log.release(log.lease("r", cleanup=file("a")).id)
    return log


def is_removed(log: MachineDriver) -> bool:
    return log.machine.resource("default", "r") is None or isinstance(log.machine.resource("default", "r"), Tombstone)


@pytest.mark.parametrize("verdict", ENDED)
def test_i5_verdict_waits_for_claim_deadline(log: MachineDriver, verdict: OperatorVerdict) -> None:
    claim = log.claim("r", 5_000)
    outcome = accepted(log.one(log.settling(verdict)), ResourceChanged)
    assert outcome.state is ResourceState.CLAIMED
    log.advance(5_000)
    why = refused(log.one(log.acquiring("r", "bob")), Reason.RESOURCE_BEING_CLEANED)
    assert why.retry_after_ms >= claim.deadline_ms - log.at_ms
    refused(log.one(log.acquiring("s", "bob", cleanup=file("a"))), Reason.TARGET_IN_USE)
    log.advance(1)
    assert is_removed(log)
    assert log.lease("r", "bob", cleanup=file("a")).fencing_token > claim.token


@pytest.mark.parametrize(
    "result", set(ReportResult) - {ReportResult.DONE, ReportResult.ALREADY_GONE, ReportResult.KEEP}
)
def test_i5_failed_attempt_blocks_name_until_deadline(log: MachineDriver, result: ReportResult) -> None:
    claim = log.claim("r", 5_000)
    log.one(log.settling(OperatorVerdict.DONE))
    reported = accepted(log.one(log.reporting(claim.token, result, error="timed out")), CleanupReported)
    assert reported == CleanupReported(ResourceState.CLAIMED, claim.deadline_ms + 1)
    refused(log.one(log.acquiring("r", "bob")), Reason.RESOURCE_BEING_CLEANED)
    log.outlast(5_000)
    assert is_removed(log)
    integrity.check(log.machine)


def test_successful_attempt_overrides_verdict(log: MachineDriver) -> None:
    claim = log.claim("r")
    log.one(log.settling(OperatorVerdict.ABANDONED))
    assert log.one(log.reporting(claim.token)) == CleanupReported(ResourceState.CLEANED, 0)
    tombstone = accepted(log.machine.resource("default", "r"), Tombstone)
    assert tombstone.claim_token == claim.token, "it was cleaned, whatever was said of it"
    log.lease("r", "bob")
    log.outlast(5_000)
    assert log.resource("r").state is ResourceState.LIVE, "what was said of the former life is forgotten"


def test_i1_verdict_on_changed_resource_is_refused(log: MachineDriver) -> None:
    seen = log.resource("r")
    as_seen = log.settling(OperatorVerdict.ABANDONED, generation=seen.generation, revision=seen.revision)
    log.one(log.reporting(log.claim("r").token, ReportResult.FAILED_FOR_GOOD))
    refused(log.one(as_seen), Reason.RESOURCE_CHANGED)
    log.one(log.settling(OperatorVerdict.DONE))
    log.outlast(5_000)  # the failed attempt blocks the name until its deadline
    log.release(log.lease("r", cleanup=file("a")).id)
    why = refused(log.one(log.settling(OperatorVerdict.DONE, generation=seen.generation)), Reason.RESOURCE_CHANGED)
    assert dict(why.metadata)["generation"] == str(log.resource("r").generation)


def test_verdict_on_held_resource_is_refused(log: MachineDriver) -> None:
    log.one(log.holding("r"))
    for verdict in ENDED:
        refused(log.one(log.settling(verdict)), Reason.HOLD_CONFLICT)


def test_i1_held_resource_cannot_be_discarded(log: MachineDriver) -> None:
    log.one(log.reporting(log.claim("r").token, ReportResult.FAILED_FOR_GOOD))
    log.one(log.holding("r"))
    refused(log.one(log.discarding("r")), Reason.HOLD_CONFLICT)
    assert log.resource("r").holds


def test_i9_verdict_waits_for_pre_restore_attempt(log: MachineDriver) -> None:
    log.claim("r", 5_000)
    log.one(log.settling(OperatorVerdict.DONE))
    begin_incarnation(integrity.state_of(log.machine), Succession(2, (MEMBER,), source="a test"))
    log.enter_epoch()
    assert log.resource("r").state is ResourceState.DEAD_LETTER, "what was said before has to be said again"
    assert refused(log.one(log.settling(OperatorVerdict.DONE)), Reason.RESOURCE_BEING_CLEANED).retry_after_ms > 0
    log.one(log.resuming())
    log.outlast(10_000)
    assert accepted(log.one(log.settling(OperatorVerdict.DONE)), ResourceChanged).state is ResourceState.CLEANED


@pytest.mark.parametrize("verdict", ENDED)
def test_i1_i9_pending_verdict_stops_restored_cleanup(log: MachineDriver, verdict: OperatorVerdict) -> None:
    """Somebody else may have been told that it is theirs."""
    log.claim("r", 5_000)
    accepted(log.one(log.settling(verdict)), ResourceChanged)
    begin_incarnation(integrity.state_of(log.machine), Succession(2, (MEMBER,), source="a test"))
    log.enter_epoch()
    log.one(log.resuming())
    log.outlast(1_000_000)
    refused(log.one(log.claiming("r")), Reason.CLEANUP_NOT_DUE)
    refused(log.one(log.acquiring("r", "bob")), Reason.RESOURCE_BEING_CLEANED)
    assert "operator had said" in log.resource("r").last_error


def test_i5_i9_discard_and_forget_wait_after_restore(
    log: MachineDriver,
) -> None:
    log.release(log.lease("s", cleanup=file("b")).id)
    log.claim("r", 60_000)
    log.claim("s", 60_000)
    log.one(log.settling(OperatorVerdict.ABANDONED, "s"))
    begin_incarnation(integrity.state_of(log.machine), Succession(2, (MEMBER,), source="a test"))
    log.enter_epoch()
    for asked in (log.forgetting("r"), log.forgetting("s", force=True), log.discarding("s")):
        assert refused(log.one(asked), Reason.RESOURCE_BEING_CLEANED).retry_after_ms > 0
    log.one(log.resuming())
    log.outlast(60_000)
    log.advance(1)
    accepted(log.one(log.forgetting("r")), ResourceChanged)
    accepted(log.one(log.discarding("s")), ResourceChanged)


def test_verdict_records_actor_and_reason(log: MachineDriver) -> None:
    log.claim("r", 5_000)
    log.one(log.settling(OperatorVerdict.DONE))
    revision = log.resource("r").revision
    log.one(log.settling(OperatorVerdict.DONE))
    assert log.resource("r").revision == revision, "saying it twice is saying it once"
    told = log.machine.build_story("default", "r", log.at_ms)
    assert told is not None
    assert [each.kind for each in told.obstacles] == ["finished", "claim"]
    log.outlast(5_000)
    tombstone = accepted(log.machine.resource("default", "r"), Tombstone)
    assert (tombstone.claim_token, tombstone.attempts) == (0, 1)
    told = log.machine.build_story("default", "r", log.at_ms)
    assert told is not None
    assert [(each.type, each.holder) for each in told.events[-2:]] == [
        (EventType.CLEANUP_FINISHED, "operator"),
        (EventType.CLEANUP_DONE, "operator"),
    ]
    assert all("seen to" in each.detail for each in told.events[-2:])


def test_verdict_needs_actor_and_reason(log: MachineDriver) -> None:
    for verdict in ENDED:
        for field in ("actor", "reason"):
            without = replace(log.settling(verdict), **{field: ""})
            assert refused(log.one(without), Reason.INVALID_ARGUMENT).field == field


def test_a_verdict_that_waits_survives_a_snapshot(log: MachineDriver) -> None:
    log.claim("r", 5_000)
    log.one(log.settling(OperatorVerdict.ABANDONED))
    log.machine = integrity.restored(log.machine)
    log.outlast(5_000)
    assert log.machine.resource("default", "r") is None


def dead_letter_at_level_6() -> MachineDriver:
    log = MachineDriver().begin(level=6)
    log.release(log.lease("r", cleanup=file("a")).id)
    log.one(log.reporting(log.claim().token, ReportResult.FAILED_FOR_GOOD))
    return log


@pytest.mark.parametrize("verdict", [OperatorVerdict.RETRY, OperatorVerdict.DISCARD])
@pytest.mark.parametrize("upgraded_first", [False, True])
def test_i6_old_and_new_verdict_forms_are_one_request(verdict, upgraded_first):
    log = dead_letter_at_level_6()
    new = replace(log.settling(verdict, request_id="q"), reason="")
    old = log.in_form_of_level(new)
    assert required_batch_format([old]) == 1
    if upgraded_first:
        log.upgrade()
    first = accepted(log.one(log.in_form_of_level(new)), ResourceChanged)
    log.upgrade()
    assert log.in_form_of_level(new) == new
    digest = log.machine.digest()
    assert log.many(new, old) == (first, first)
    assert log.machine.digest() == digest


def test_i6_verdict_retry_survives_upgrade():
    log = dead_letter_at_level_6()
    retry = replace(log.settling(OperatorVerdict.RETRY, request_id="q"), reason="")
    first = accepted(log.one(retry), ResourceChanged)
    log.upgrade()
    assert log.one(retry) == first


def test_level_6_refuses_the_verdict_to_discard():
    log = dead_letter_at_level_6()
    refused(log.one(log.settling(OperatorVerdict.DISCARD)), Reason.FEATURE_NOT_ENABLED)
