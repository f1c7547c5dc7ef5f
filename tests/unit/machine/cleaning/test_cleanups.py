"""Cleanups: claimed by one, reported by that one, tried again, parked, settled."""

import pytest
from msgspec.structs import replace

from garbagetruck.cluster.machine.records import (
    Bounds,
    CleanupOutcome,
    CleanupSettings,
    EventType,
    ReportResult,
    ResourceState,
    Tombstone,
)
from garbagetruck.cluster.machine.records.operations import OperatorVerdict
from garbagetruck.cluster.machine.records.outcomes import CleanupClaimed, CleanupReported, Reason, ResourceChanged
from tests.support.machine_driver import AT_ONCE, MachineDriver, accepted, file, refused

FAILED, FOR_GOOD, UNTRIED = ReportResult.FAILED, ReportResult.FAILED_FOR_GOOD, ReportResult.NOT_ATTEMPTED
HOUR_MS = 3_600_000


@pytest.fixture
def log() -> MachineDriver:
    """One orphan that is due: `r`."""
    log = MachineDriver().begin()
    log.release(log.lease("r", cleanup=file("a")).id)
    return log


def attempt(log: MachineDriver, result: ReportResult, error: str = "no such host", **details: int) -> CleanupReported:
    """Claim as soon as possible, and report."""
    wait_ms = max(0, log.resource("r").due_ms - log.at_ms)
    log.advance(wait_ms)
    return accepted(log.one(log.reporting(log.claim("r").token, result, error=error, **details)), CleanupReported)


# -- claims -------------------------------------------------------------------------------------------------------


def test_i4_orphan_is_due_exactly_after_grace() -> None:
    log = MachineDriver().begin(cleanup=CleanupSettings(grace_ms_min=2_000))
    log.lease("r", ttl_ms=1_000, cleanup=file("a"))
    log.outlast(1_000)
    assert log.resource("r").due_ms == log.at_ms + 2_001
    log.advance(2_000)
    refused(log.one(log.claiming("r")), Reason.CLEANUP_NOT_DUE)
    log.advance(1)
    log.claim("r")


def test_claim_of_changed_resource_is_refused(log: MachineDriver) -> None:
    stale = log.claiming("r")
    log.lease("r", "bob")
    refused(log.one(stale), Reason.CLEANUP_NOT_DUE)
    log.release_holder("bob")
    refused(log.one(stale), Reason.CLEANUP_NOT_DUE)
    log.claim("r")


def test_i1_acquire_before_claim_in_batch_wins(log: MachineDriver) -> None:
    outcomes = log.many(log.acquiring("r", "bob"), log.claiming("r"))
    refused(outcomes[1], Reason.CLEANUP_NOT_DUE)
    assert log.resource("r").state is ResourceState.LIVE


def test_acquire_after_claim_in_batch_loses(log: MachineDriver) -> None:
    outcomes = log.many(log.claiming("r"), log.acquiring("r", "bob"))
    accepted(outcomes[0], CleanupClaimed)
    refused(outcomes[1], Reason.RESOURCE_BEING_CLEANED)


def test_only_one_claim_is_open_at_a_time(log: MachineDriver) -> None:
    first = log.claiming("r")
    log.claim("r")
    refused(log.one(first), Reason.CLEANUP_NOT_DUE)
    refused(log.one(log.claiming("r")), Reason.CLEANUP_NOT_DUE)


@pytest.mark.parametrize(("level", "most_ms"), [(8, 15 * 60_000), (9, 25 * 3_600_000)])
def test_a_claim_lasts_for_a_bounded_time(level: int, most_ms: int) -> None:
    log = MachineDriver().begin(level=level)
    log.release(log.lease("r", cleanup=file("a")).id)
    for duration_ms in (0, -1, most_ms + 1, 1 << 63):
        refused(log.one(log.claiming("r", duration_ms)), Reason.INVALID_ARGUMENT)
    assert log.claim("r", most_ms).deadline_ms == log.at_ms + most_ms


def test_claim_of_missing_resource_is_refused(log: MachineDriver) -> None:
    gone = log.claiming("r")
    attempt(log, ReportResult.DONE)
    refused(log.one(gone), Reason.RESOURCE_NOT_FOUND)


@pytest.mark.parametrize("where", ["", "default"])
def test_no_claim_is_made_while_cleanups_are_paused(log: MachineDriver, where: str) -> None:
    log.one(log.pausing(where))
    assert log.machine.ready(10) == []
    refused(log.one(log.claiming("r")), Reason.CLEANUPS_PAUSED)
    log.one(log.resuming(where))
    log.claim("r")


def test_running_claim_finishes_while_paused(log: MachineDriver) -> None:
    claim = log.claim("r")
    log.one(log.pausing())
    assert log.one(log.reporting(claim.token)) == CleanupReported(ResourceState.CLEANED, 0)


def test_level_8_claims_wait_until_the_sweep_has_caught_up() -> None:
    log = MachineDriver().begin(level=8)
    log.release(log.lease("r", cleanup=file("r")).id)
    log.bounds(Bounds(expirations_per_batch_max=1))
    for number in range(3):
        log.lease(f"x{number}", f"h{number}", ttl_ms=1_000)
    log.outlast(1_000)
    assert log.machine.ready(10) == []
    why = refused(log.one(log.claiming("r")), Reason.SWEEP_BEHIND)
    assert why.retry_after_ms == 0
    log.settle()
    log.claim("r")


def test_release_in_same_batch_does_not_block_claim(log: MachineDriver) -> None:
    """Otherwise a namespace without grace, where something is always given back, would never clean anything."""
    other = log.lease("other", cleanup=file("b"))
    outcomes = log.many(log.releasing(other.id), log.claiming("r"))
    accepted(outcomes[1], CleanupClaimed)
    assert [each.name for each in log.machine.ready(10)] == ["other"]


# -- reports ------------------------------------------------------------------------------------------------------


def test_a_cleaned_resource_leaves_a_tombstone(log: MachineDriver) -> None:
    claim = log.claim("r")
    assert log.one(log.reporting(claim.token)) == CleanupReported(ResourceState.CLEANED, 0)
    tombstone = accepted(log.machine.resource("default", "r"), Tombstone)
    assert (tombstone.claim_token, tombstone.attempts, tombstone.cleaned_ms) == (claim.token, 1, log.at_ms)
    assert [each.token for each in log.events(EventType.CLEANUP_DONE)] == [claim.token]


def test_i5_report_needs_current_claim_token(log: MachineDriver) -> None:
    first = log.claim("r", 1_000)
    refused(log.one(log.reporting(first.token + 1)), Reason.CLAIM_NOT_CURRENT)
    log.outlast(1_000)
    refused(log.one(log.reporting(first.token)), Reason.CLAIM_NOT_CURRENT)
    log.outlast(10_000)
    second = log.claim("r", 1_000)
    refused(log.one(log.reporting(first.token)), Reason.CLAIM_NOT_CURRENT)
    accepted(log.one(log.reporting(second.token)), CleanupReported)
    refused(log.one(log.reporting(second.token)), Reason.CLAIM_NOT_CURRENT)
    refused(log.one(log.reporting(second.token, name="never")), Reason.CLAIM_NOT_CURRENT)


def test_report_on_overdue_unswept_claim_counts(log: MachineDriver) -> None:
    log.bounds(Bounds(expirations_per_batch_max=1))
    log.release(log.lease("x", cleanup=file("x"), grace_ms=999).id)
    claim = log.claim("r", 1_000)
    log.at_ms += 1_001
    assert log.one(log.reporting(claim.token)) == CleanupReported(ResourceState.CLEANED, 0)


def test_failures_back_off_until_dead_letter(log: MachineDriver) -> None:
    log.settings(
        cleanup=CleanupSettings(grace_ms_min=0, attempts_max=6, retry_delay_ms_min=1_000, retry_delay_ms_max=5_000)
    )
    for expected_ms in (1_000, 2_000, 4_000, 5_000, 5_000):
        reported = attempt(log, FAILED)
        delay_ms = reported.due_ms - log.at_ms
        assert reported.state is ResourceState.DUE
        assert expected_ms // 2 <= delay_ms <= expected_ms
        assert log.machine.ready(10) == []
        refused(log.one(log.claiming("r")), Reason.CLEANUP_NOT_DUE)
        log.advance(delay_ms - 1)
        assert log.machine.ready(10) == []
        log.advance(1)
        assert [each.name for each in log.machine.ready(10)] == ["r"]
    assert attempt(log, FAILED) == CleanupReported(ResourceState.DEAD_LETTER, 0)
    assert log.resource("r").failures == log.resource("r").claims == 6
    assert len(log.events(EventType.CLEANUP_DEAD_LETTER)) == 1


def test_retry_jitter_is_spread_and_deterministic() -> None:
    delays = []
    for _ in range(2):
        log = MachineDriver().begin(cleanup=CleanupSettings(grace_ms_min=0, retry_delay_ms_min=60_000))
        names = [f"r{number}" for number in range(50)]
        for name in names:
            log.lease(name, cleanup=file(name))
        log.release_holder("h")
        claims = [(name, log.claim(name)) for name in names]
        log.many(*(log.reporting(claim.token, FAILED, name) for name, claim in claims))
        delays.append([log.resource(name).due_ms - log.at_ms for name in names])
    assert delays[0] == delays[1]
    assert all(30_000 <= delay <= 60_000 for delay in delays[0])
    assert len(set(delays[0])) > 40
    assert min(delays[0]) < 36_000
    assert max(delays[0]) > 54_000


def test_permanent_failure_is_dead_letter_at_once(log: MachineDriver) -> None:
    assert attempt(log, FOR_GOOD, "no permission") == CleanupReported(ResourceState.DEAD_LETTER, 0)
    assert log.resource("r").last_error == "no permission"


def test_not_attempted_report_costs_no_attempt(log: MachineDriver) -> None:
    for number in range(1, 10):
        assert attempt(log, UNTRIED).state is ResourceState.DUE
        assert (log.resource("r").failures, log.resource("r").claims) == (0, number)


def test_lapsed_claim_counts_as_failure(log: MachineDriver) -> None:
    for failures in (1, 2):
        log.advance(max(0, log.resource("r").due_ms - log.at_ms))
        log.claim("r", 1_000)
        log.outlast(1_000)
        assert log.resource("r").failures == failures
        assert "did not report" in log.resource("r").last_error
    log.outlast(10_000)
    log.claim("r", 1_000)
    log.outlast(1_000)
    assert log.resource("r").state is ResourceState.DEAD_LETTER


@pytest.mark.parametrize("when", ["after the next leader began", "with its very first batch"])
def test_lapsed_claim_of_old_leader_costs_attempt(log: MachineDriver, when: str) -> None:
    """Nobody knows why it is gone: it may be that the handler took it down."""
    log.claim("r", 1_000)
    if when == "after the next leader began":
        log.enter_epoch("n2")
        assert log.resource("r").state is ResourceState.CLAIMED, "the next leader waits the deadline out"
        refused(log.one(log.claiming("r")), Reason.CLEANUP_NOT_DUE)
        log.outlast(1_000)
    else:
        log.at_ms += 1_001
        log.enter_epoch("n2")
    assert (log.resource("r").state, log.resource("r").failures) == (ResourceState.DUE, 1)
    assert "no longer leads" in log.resource("r").last_error


def test_i4_repeated_leader_crashes_make_dead_letter(log: MachineDriver) -> None:
    for _ in range(3):
        assert log.resource("r").state is ResourceState.DUE
        log.advance(max(0, log.resource("r").due_ms - log.at_ms))
        log.claim("r", 1_000)
        log.enter_epoch("another")
        log.outlast(1_000)
    assert (log.resource("r").state, log.resource("r").failures) == (ResourceState.DEAD_LETTER, 3)


def test_report_from_deposed_leader_counts(log: MachineDriver) -> None:
    claim = log.claim("r")
    log.enter_epoch("n2")
    assert log.one(log.reporting(claim.token)) == CleanupReported(ResourceState.CLEANED, 0)


def test_stored_error_is_truncated(log: MachineDriver) -> None:
    attempt(log, FAILED, "ä" * 10_000 + "x")
    assert log.resource("r").last_error == "ä" * 512, "1,024 bytes, and never half a character"


# -- detailed reports ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("result", "outcome"),
    [
        (ReportResult.DONE, CleanupOutcome.DELETED),
        (ReportResult.ALREADY_GONE, CleanupOutcome.ALREADY_GONE),
    ],
)
def test_i13_deleted_differs_from_already_gone(
    log: MachineDriver, result: ReportResult, outcome: CleanupOutcome
) -> None:
    assert attempt(log, result, "") == CleanupReported(ResourceState.CLEANED, 0)
    assert accepted(log.machine.resource("default", "r"), Tombstone).outcome is outcome
    assert log.events(EventType.CLEANUP_DONE)[-1].outcome is outcome


def test_progress_report_resets_attempts_and_delay(log: MachineDriver) -> None:
    for _ in range(3 * AT_ONCE.attempts_max):
        attempt(log, FAILED)
        assert attempt(log, ReportResult.GOES_ON, "9 objects are left") == CleanupReported(ResourceState.DUE, log.at_ms)
        assert [each.name for each in log.machine.ready(10)] == ["r"]


def test_i1_accepted_delete_keeps_name_blocked(log: MachineDriver) -> None:
    for _ in range(3 * AT_ONCE.attempts_max):
        assert attempt(log, ReportResult.ACCEPTED, "202", again_in_ms=HOUR_MS).due_ms == log.at_ms + HOUR_MS
        refused(log.one(log.acquiring("r")), Reason.RESOURCE_BEING_CLEANED)
    log.one(log.settling(OperatorVerdict.ABANDONED))
    refused(log.one(log.acquiring("r")), Reason.RESOURCE_BEING_CLEANED)


def test_backend_retry_delay_is_capped_at_one_day(
    log: MachineDriver,
) -> None:
    assert attempt(log, FAILED, "503", again_in_ms=HOUR_MS).due_ms == log.at_ms + HOUR_MS
    assert attempt(log, FAILED, "503", again_in_ms=365 * 24 * HOUR_MS).due_ms == log.at_ms + 24 * HOUR_MS


def test_accepted_delete_is_polled_with_backoff(log: MachineDriver) -> None:
    waits_ms = [attempt(log, ReportResult.ACCEPTED, "202").due_ms - log.at_ms for _ in range(6)]
    assert waits_ms == [1_000, 1_000, 2_000, 4_000, 8_000, 8_000]
    assert attempt(log, ReportResult.ALREADY_GONE, "").state is ResourceState.CLEANED
    tombstone = accepted(log.machine.resource("default", "r"), Tombstone)
    assert tombstone.outcome is CleanupOutcome.DELETED, "it was there when it was asked for first"


# -- not yet ------------------------------------------------------------------------------------------------------


def test_i1_postponed_resource_can_be_leased(log: MachineDriver) -> None:
    for _ in range(3 * AT_ONCE.attempts_max):
        put_off = accepted(log.one(log.postponing("r", "invoice 7 is unpaid", again_in_ms=HOUR_MS)), CleanupReported)
        assert put_off == CleanupReported(ResourceState.DUE, log.at_ms + HOUR_MS)
        refused(log.one(log.claiming("r")), Reason.CLEANUP_NOT_DUE)
        log.advance(HOUR_MS)
    assert (log.resource("r").claims, log.resource("r").failures) == (0, 0)
    assert len(log.events(EventType.CLEANUP_POSTPONED)) == 1, "it is told when it begins"
    log.one(log.postponing("r"))
    log.lease("r", "bob")
    assert log.machine.summary().postponed == 0
    log.release_holder("bob")
    log.claim("r")


def test_stale_postponement_is_refused(log: MachineDriver) -> None:
    stale = log.postponing("r")
    log.lease("r", "bob")
    refused(log.one(stale), Reason.CLEANUP_NOT_DUE)
    log.release_holder("bob")
    refused(log.one(stale), Reason.CLEANUP_NOT_DUE)


def test_long_postponement_is_counted_and_retryable(log: MachineDriver) -> None:
    for _ in range(9):
        log.one(log.postponing("r", again_in_ms=24 * HOUR_MS))
        summary = log.machine.summary()
        log.advance(24 * HOUR_MS)
    assert (summary.postponed, summary.postponed_long) == (1, 1)
    log.one(log.postponing("r", again_in_ms=24 * HOUR_MS))
    accepted(log.one(log.retrying("r")), ResourceChanged)
    log.claim("r")


# -- wrong paths --------------------------------------------------------------------------------------------------


def test_i13_mostly_already_gone_is_flagged(log: MachineDriver) -> None:
    def clean(name: str, result: ReportResult) -> None:
        log.release(log.lease(name, cleanup=file(name)).id)
        log.one(log.reporting(log.claim(name).token, result, name))

    clean("b", ReportResult.DONE)
    for name in ("c", "d"):
        clean(name, ReportResult.ALREADY_GONE)
    found = log.machine.cleanup_counts("default")
    assert (found.deleted, found.already_gone, found.are_most_targets_already_gone, found.example) == (1, 2, True, "d")
    for number in range(2):
        clean(f"e{number}", ReportResult.DONE)
    assert not log.machine.cleanup_counts("default").are_most_targets_already_gone


def test_renamed_temporary_things_neither_raise_nor_hide_the_alarm(log: MachineDriver) -> None:
    def find_nothing(name: str, *, moved_away: bool) -> bool:
        granted = log.one(log.acquiring(name, cleanup=file(name)))
        log.one(replace(log.releasing(granted.lease.id), moved_away=moved_away))
        log.one(log.reporting(log.claim(name).token, ReportResult.ALREADY_GONE, name))
        return log.machine.cleanup_counts("default").are_most_targets_already_gone

    assert not any(find_nothing(f"renamed{number}", moved_away=True) for number in range(5))
    assert [find_nothing(name, moved_away=False) for name in "xyz"] == [False, False, True]
    assert find_nothing("renamed", moved_away=True)
    found = log.machine.cleanup_counts("default")
    assert (found.already_gone, found.sample_size, found.example) == (9, 3, "z")


@pytest.mark.parametrize(("level", "looked_at"), [(11, 1), (12, 0)])
def test_upload_that_its_library_removed_raises_no_alarm(level, looked_at):
    log = MachineDriver().begin(level=level)
    granted = log.one(replace(log.acquiring("upload", cleanup=file("rows")), later=(file("folder"),)))
    log.one(replace(log.releasing(granted.lease.id), moved_away=True))
    for _ in range(2):
        log.one(log.reporting(log.claim("upload").token, ReportResult.ALREADY_GONE, "upload"))
    found = log.machine.cleanup_counts("default")
    assert (found.already_gone, found.sample_size) == (1, looked_at)


@pytest.mark.parametrize("is_leased_again", [False, True])
def test_a_move_counts_until_the_next_acquire(log: MachineDriver, *, is_leased_again: bool) -> None:
    mover, other = (log.lease("m", cleanup=file("m")).id for _ in range(2))
    log.one(replace(log.releasing(mover), moved_away=True))
    if is_leased_again:
        log.release(log.lease("m").id)
    log.release(other)
    log.one(log.reporting(log.claim("m").token, ReportResult.ALREADY_GONE, "m"))
    assert log.machine.cleanup_counts("default").sample_size == is_leased_again


# -- dead letters -------------------------------------------------------------------------------------------------


def test_i4_dead_letter_stays_until_settled(log: MachineDriver) -> None:
    attempt(log, FOR_GOOD)
    log.outlast(365 * 86_400_000)
    assert log.resource("r").state is ResourceState.DEAD_LETTER
    assert log.machine.summary().dead_letter == 1
    assert [each.name for each in log.machine.cleanups(None, None, 0, 10).items] == ["r"]
    why = refused(log.one(log.acquiring("r")), Reason.RESOURCE_BEING_CLEANED)
    assert why.retry_after_ms < 0, "waiting does not help"


def test_retried_dead_letter_gets_all_attempts(log: MachineDriver) -> None:
    attempt(log, FOR_GOOD)
    changed = accepted(log.one(log.retrying("r")), ResourceChanged)
    assert changed.state is ResourceState.DUE
    for _ in range(AT_ONCE.attempts_max - 1):
        assert attempt(log, FAILED).state is ResourceState.DUE
    assert attempt(log, FAILED).state is ResourceState.DEAD_LETTER
    assert log.resource("r").claims == 1 + AT_ONCE.attempts_max, "attempts are numbered on"


def test_retry_ends_backoff_of_failed_cleanup(log: MachineDriver) -> None:
    attempt(log, FAILED)
    assert log.machine.ready(10) == []
    log.one(log.retrying("r"))
    assert [each.name for each in log.machine.ready(10)] == ["r"]
    log.claim("r")


def test_discard_frees_name_after_claim_deadline(log: MachineDriver) -> None:
    attempt(log, FOR_GOOD)
    log.one(log.discarding("r"))
    assert log.machine.resource("default", "r") is None
    assert [each.holder for each in log.events(EventType.CLEANUP_DISCARDED)] == ["operator"]
    refused(log.one(log.discarding("r")), Reason.RESOURCE_NOT_FOUND)
    refused(log.one(log.acquiring("r")), Reason.RESOURCE_BEING_CLEANED)
    log.outlast(5_000)
    log.lease("r", cleanup=file("a"))
