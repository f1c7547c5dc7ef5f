"""The first state of another incarnation: a restore deletes nothing (I9)."""

import random

import pytest

from garbagetruck.base.durations import format_remaining
from garbagetruck.cluster.machine.lost_writes import doubts
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import (
    INCARNATION_MAX,
    TOKEN_COUNTER_BITS,
    EventType,
    MemberRecord,
    ReportResult,
    ResourceState,
    Succession,
)
from garbagetruck.cluster.machine.records.operations import EnterEpoch, ResumeCleanups
from garbagetruck.cluster.machine.records.outcomes import (
    Acknowledged,
    CleanupClaimed,
    LeaseGranted,
    Reason,
    ResourceChanged,
)
from garbagetruck.cluster.machine.records.sentences import format_pause_reason
from garbagetruck.cluster.machine.restoring import begin_incarnation
from tests.support import integrity
from tests.support.integrity import restored, state_of
from tests.support.machine_driver import INCARNATION, MachineDriver, accepted, file, refused
from tests.support.sizes import sized
from tests.unit.machine.replicas import Replicas
from tests.unit.machine.walker import Walker

FOUNDER = MemberRecord("n9", "127.0.0.1:7109", "127.0.0.1:7209", "127.0.0.1:7309", "", "disk-9", 1)
LONGEST_TTL_MS = 60_000


@pytest.fixture
def log() -> MachineDriver:
    return MachineDriver().begin()


def restore(log: MachineDriver, incarnation: int = INCARNATION + 1) -> None:
    """As after a disaster: all that was saved is a snapshot."""
    log.machine = restored(log.machine)
    begin_incarnation(state_of(log.machine), Succession(incarnation, (FOUNDER,), source="the disk of n1"))
    integrity.check(log.machine)
    log.machine = restored(log.machine)
    log.enter_epoch("n9")


def resume(log: MachineDriver) -> None:
    """It also ends the doubt, which would hide the wait."""
    doubts.approve_cleanups_in_namespace(state_of(log.machine), "default")
    accepted(log.one(ResumeCleanups(log.at_ms, "", "", "operator", "looked")), Acknowledged)


def test_i9_restore_replaces_incarnation_id(log: MachineDriver) -> None:
    for given in ("", "0123abcd"):
        state_of(log.machine).incarnation_id = "former"
        log.machine = restored(log.machine)
        number = log.machine.incarnation + 1
        begin_incarnation(state_of(log.machine), Succession(number, (FOUNDER,), source="a test", incarnation_id=given))
        assert restored(log.machine).incarnation_id == given


# -- what the next incarnation begins with ---------------------------------------------------------------------------


def test_i9_leases_and_sessions_get_full_ttl_again(log: MachineDriver) -> None:
    alone, session = log.lease("a", ttl_ms=9_000), log.session("bob", LONGEST_TTL_MS)
    attached = log.lease("b", "bob", session=session.id)
    log.advance(8_999)
    restore(log)
    for lease, ttl_ms in ((alone, 9_000), (attached, LONGEST_TTL_MS)):
        seen = log.machine.lease(lease.id, log.at_ms)
        assert seen is not None
        assert seen.remaining_ms == ttl_ms
    log.advance(9_000)
    assert log.machine.summary().leases == 2, "a TTL has passed only when a later stamp says so"
    log.advance(1)
    assert log.machine.summary().leases == 1


def test_i9_i5_tokens_exceed_previous_incarnation(log: MachineDriver) -> None:
    before = log.lease("a").fencing_token
    restore(log)
    after = log.lease("b").fencing_token
    assert before < 2 << TOKEN_COUNTER_BITS < after
    assert after == (2 << TOKEN_COUNTER_BITS) + 1, "also above what the first incarnation could have issued later"


def test_highest_incarnation_tokens_fit_double(log: MachineDriver) -> None:
    restore(log, INCARNATION_MAX)
    assert log.lease("a").fencing_token < 1 << 53


@pytest.mark.parametrize("incarnation", [0, INCARNATION, INCARNATION_MAX + 1])
def test_new_incarnation_must_be_higher(log: MachineDriver, incarnation: int) -> None:
    with pytest.raises(AssertionError, match="higher incarnation"):
        begin_incarnation(state_of(log.machine), Succession(incarnation, (FOUNDER,), source="nowhere"))


def test_restore_sets_members_and_pause_reason(log: MachineDriver) -> None:
    log.session("ann", LONGEST_TTL_MS)
    restore(log)
    assert log.machine.members() == (FOUNDER,)
    assert log.machine.cluster_id == "cluster-1"
    (event,) = log.events(EventType.CLUSTER_RESTORED)
    assert event.detail == "incarnation 2, from the disk of n1"
    assert log.machine.cleanups_paused
    reason = log.machine.cleanups_pause_reason
    assert "restored from the disk of n1 as incarnation 2; resume for all namespaces" in reason
    assert f"{LONGEST_TTL_MS} ms after that" in reason
    assert f"begin {format_remaining(LONGEST_TTL_MS)} after that" in format_pause_reason(reason)
    assert format_pause_reason("wait 5000 ms") == "wait 5000 ms"


def test_a_pause_from_before_is_still_reported(log: MachineDriver) -> None:
    log.one(log.pausing())
    restore(log)
    assert log.machine.cleanups_pause_reason.endswith("(they were paused before: look first)")


def test_i6_retry_after_restore_gets_first_answer(log: MachineDriver) -> None:
    asked = log.acquiring(request_id="q")
    first = accepted(log.one(asked), LeaseGranted).lease
    restore(log)
    again = accepted(log.one(asked), LeaseGranted).lease
    assert (again.id, again.fencing_token) == (first.id, first.fencing_token)


def test_holds_survive_restore(log: MachineDriver) -> None:
    log.release(log.lease("r", cleanup=file("r")).id)
    log.one(log.holding("r"))
    restore(log)
    resume(log)
    log.outlast(10_000)
    refused(log.one(log.claiming("r")), Reason.HOLD_CONFLICT)


# -- cleanups -----------------------------------------------------------------------------------------------------


def test_i9_no_claim_before_operator_resumes(log: MachineDriver) -> None:
    log.release(log.lease("r", cleanup=file("r")).id)
    restore(log)
    for wait_ms in (0, LONGEST_TTL_MS, 30 * 24 * 3_600_000):
        log.advance(wait_ms)
        assert log.machine.cleanups_paused
        assert log.machine.ready(1) == []
        refused(log.one(log.claiming("r")), Reason.CLEANUPS_PAUSED)


@pytest.mark.parametrize("resumed_after_ms", [0, 1, LONGEST_TTL_MS, 10 * LONGEST_TTL_MS])
def test_i9_quarantine_lasts_longest_ttl_from_resume(log: MachineDriver, resumed_after_ms: int) -> None:
    log.session("ann", LONGEST_TTL_MS)
    log.release(log.lease("r", cleanup=file("r")).id)
    restore(log)
    log.advance(resumed_after_ms)
    resume(log)
    log.advance(LONGEST_TTL_MS)
    assert log.machine.ready(1) == []
    waits = refused(log.one(log.claiming("r")), Reason.CLEANUPS_PAUSED)
    assert waits.retry_after_ms == log.machine.wait_left_ms("default") == 1
    log.advance(1)
    assert [each.name for each in log.machine.ready(10)] == ["r"]
    accepted(log.one(log.claiming("r")), CleanupClaimed)


def test_i9_second_pause_does_not_change_quarantine(log: MachineDriver) -> None:
    log.release(log.lease("r", cleanup=file("r")).id)
    restore(log)
    resume(log)
    log.advance(4_000)
    log.one(log.pausing())
    log.advance(2_000)
    resume(log)
    assert log.machine.wait_left_ms("default") == 10_001 - 6_000
    log.advance(4_000)
    refused(log.one(log.claiming("r")), Reason.CLEANUPS_PAUSED)
    log.advance(1)
    accepted(log.one(log.claiming("r")), CleanupClaimed)


def test_i9_namespace_resume_keeps_restore_pause(log: MachineDriver) -> None:
    log.one(log.pausing("default"))
    log.release(log.lease("r", cleanup=file("r")).id)
    restore(log)
    accepted(log.one(log.resuming("default")), Acknowledged)
    log.outlast(LONGEST_TTL_MS)
    refused(log.one(log.claiming("r")), Reason.CLEANUPS_PAUSED)


def test_i1_i9_quarantine_lets_lost_holder_reacquire(log: MachineDriver) -> None:
    """Another holder's lease may have been acknowledged, and be on no disk that is left."""
    log.session("ann", LONGEST_TTL_MS)
    log.lease("r", ttl_ms=1_000, cleanup=file("r"))
    restore(log)
    resume(log)
    log.outlast(1_000)
    assert log.resource("r").state is ResourceState.DUE
    refused(log.one(log.claiming("r")), Reason.CLEANUPS_PAUSED)
    accepted(log.one(log.acquiring("r", "back", cleanup=file("r"))), LeaseGranted)


def test_i9_ended_lease_counts_toward_longest_ttl(log: MachineDriver) -> None:
    """Its holder may know of a renewal that the saved log does not."""
    log.lease("long", ttl_ms=LONGEST_TTL_MS)
    log.outlast(LONGEST_TTL_MS)
    log.release(log.lease("r", cleanup=file("r")).id)
    restore(log)
    assert log.machine.wait_left_ms("default") == LONGEST_TTL_MS


def test_i9_open_claim_blocks_retry_until_deadline(log: MachineDriver) -> None:
    log.release(log.lease("r", ttl_ms=100, cleanup=file("r")).id)
    claim = log.claim("r", duration_ms=50_000)
    restore(log)
    seen = log.resource("r")
    assert (seen.state, seen.claims, seen.failures, seen.claim) == (ResourceState.DUE, 1, 1, None)
    assert seen.last_error == "attempt 1 by n1 was under way when the cluster was restored"
    refused(log.one(log.reporting(claim.token)), Reason.CLAIM_NOT_CURRENT)
    refused(log.one(log.acquiring("r")), Reason.RESOURCE_BEING_CLEANED)
    resume(log)
    # Not even an operator's impatience brings two attempts together.
    accepted(log.one(log.retrying("r")), ResourceChanged)
    log.at_ms = claim.deadline_ms
    refused(log.one(log.claiming("r")), Reason.CLEANUPS_PAUSED)
    log.at_ms += 1
    assert log.claim("r").token > claim.token


def test_voided_last_attempt_becomes_dead_letter(log: MachineDriver) -> None:
    log.release(log.lease("r", cleanup=file("r")).id)
    for _ in range(2):
        log.one(log.reporting(log.claim("r").token, ReportResult.FAILED))
        log.advance(10_000)
    log.claim("r")
    restore(log)
    assert log.resource("r").state is ResourceState.DEAD_LETTER
    assert log.resource("r").failures == 3


def test_i9_second_restore_keeps_quarantine_length(log: MachineDriver) -> None:
    log.lease("long", ttl_ms=LONGEST_TTL_MS)
    restore(log)
    log.outlast(2 * LONGEST_TTL_MS)
    log.outlast(LONGEST_TTL_MS)
    restore(log, 3)
    assert log.machine.wait_left_ms("default") == LONGEST_TTL_MS
    resume(log)
    log.outlast(LONGEST_TTL_MS)
    restore(log, 4)
    assert log.machine.wait_left_ms("default") == 0, "that one was over"


def test_quarantine_is_absent_until_restore(log: MachineDriver) -> None:
    assert state_of(log.machine).quarantine is None
    digest = log.machine.digest()
    begin_incarnation(state_of(log.machine), Succession(2, (FOUNDER,), source="the disk of n1"))
    assert log.machine.digest() != digest
    assert Machine(state_of(restored(log.machine))).digest() == log.machine.digest()


# -- whatever the history -----------------------------------------------------------------------------------------


@sized("histories_min", 1, 8)
def test_i9_invariants_hold_after_random_restores(histories_min, seed: int) -> None:
    rng = random.Random(seed)
    claims = 0
    for history in range(100):
        if claims and history >= histories_min:
            break
        walker = Walker(Replicas(), random.Random(rng.getrandbits(32)))
        walker.begin()
        for _ in range(rng.randrange(20, 120)):
            walker.step()
        walker.replicas.restore()
        walker.epoch += 1
        walker.write(EnterEpoch("n9"))
        for _ in range(40):
            walker.step()
        walker.write(ResumeCleanups(walker.at_ms, "", "", "op", "looked"))
        walker.at_ms += 45_000
        for _ in range(60):
            walker.step()
        claims += walker.replicas.promises.claims_after_a_restore
    assert claims, f"seed {seed} claimed nothing after a restore, so it proves nothing about one"
