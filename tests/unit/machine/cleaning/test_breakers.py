"""Breakers: an outage behind a handler makes no dead letters, and one cleanup at a time finds out when it is over."""

import pytest
from msgspec.structs import replace

from garbagetruck.cluster.machine import restoring
from garbagetruck.cluster.machine.cleaning import breakers
from garbagetruck.cluster.machine.records import CleanupSpec, EventType, ReportResult, ResourceState, Succession
from garbagetruck.cluster.machine.records.operations import CloseBreaker, OpenBreaker
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, CleanupClaimed, CleanupReported, Reason
from tests.support import integrity
from tests.support.machine_driver import AT_ONCE, MEMBER, NO_BRAKE, MachineDriver, accepted, file, refused

PAUSE_MS = 5_000
OPEN = OpenBreaker("http", "12 of 12 attempts failed", PAUSE_MS, 4 * PAUSE_MS)


def http(name: str) -> CleanupSpec:
    return CleanupSpec("http", (), f"http:/{name}")


@pytest.fixture
def log() -> MachineDriver:
    """Three cleanups of `http` and one of `file` are due."""
    log = MachineDriver().begin()
    for number in range(3):
        log.release(log.lease(f"r{number}", cleanup=http(f"r{number}")).id)
    log.release(log.lease("other", cleanup=file("other")).id)
    return log


def closing(log: MachineDriver, handler: str = "http") -> CloseBreaker:
    return CloseBreaker(log.at_ms, "", "ann", handler, "it is up again")


def claimable(log: MachineDriver) -> list[str]:
    return sorted(each.name for each in log.machine.ready(10))


def test_open_breaker_blocks_only_its_handler(log: MachineDriver) -> None:
    accepted(log.one(OPEN), Acknowledged)
    assert claimable(log) == ["other"]
    assert log.machine.claimable_by_namespace("http") == {}
    refusal = refused(log.one(log.claiming("r0")), Reason.CLEANUPS_PAUSED)
    assert refusal.retry_after_ms == PAUSE_MS + 1
    log.claim("other")
    assert log.machine.ready_counts() == {"http": 3}
    assert [each.detail for each in log.events(EventType.BREAKER_OPENED)] == [
        "handler http: 12 of 12 attempts failed; a trial in 5000 ms"
    ]


def test_blocked_cleanups_do_not_count_as_overdue(log: MachineDriver) -> None:
    log.claim("other")
    assert log.machine.oldest_claimable_age_ms(log.at_ms + 1) > 0
    log.one(OPEN)
    assert log.machine.oldest_claimable_age_ms(log.at_ms + 1) == 0


def test_one_trial_runs_after_pause(log: MachineDriver) -> None:
    log.one(OPEN)
    log.advance(PAUSE_MS)
    refused(log.one(log.claiming("r0")), Reason.CLEANUPS_PAUSED)
    log.advance(1)
    assert claimable(log) == ["other", "r0", "r1", "r2"]
    first, second = log.many(log.claiming("r1"), log.claiming("r2"))
    accepted(first, CleanupClaimed)
    refused(second, Reason.CLEANUPS_PAUSED)


def test_successful_trial_closes_breaker(log: MachineDriver) -> None:
    log.one(OPEN)
    log.outlast(PAUSE_MS)
    log.one(log.reporting(log.claim("r0").token, name="r0"))
    assert log.machine.breakers() == ()
    assert claimable(log) == ["other", "r1", "r2"]
    assert [each.detail for each in log.events(EventType.BREAKER_CLOSED)] == ["handler http: the trial was done"]


@pytest.mark.parametrize(
    ("tried", "factors"),
    [(("r0", "r1", "r2"), (2, 4, 4)), (("r0", "r0", "r1"), (2, 2, 4))],
    ids=["up to the maximum", "not for a cleanup that failed before"],
)
def test_a_failed_trial_doubles_the_pause(log: MachineDriver, tried: tuple[str, ...], factors: tuple[int, ...]) -> None:
    log.one(OPEN)
    for name, factor in zip(tried, factors, strict=True):
        log.outlast(log.machine.breaker("http").trial_ms - log.at_ms)
        log.one(log.reporting(log.claim(name).token, ReportResult.FAILED, name, "still down"))
        assert log.machine.breaker("http").trial_ms == log.at_ms + factor * PAUSE_MS + 1
        assert not breakers.breaker_allows(integrity.state_of(log.machine), "http")
    assert [each.failed_trials for each in log.machine.breakers()] == [3]


def test_unreported_trial_counts_as_failed(log: MachineDriver) -> None:
    log.one(OPEN)
    log.outlast(PAUSE_MS)
    log.claim("r0", duration_ms=1_000)
    log.outlast(1_000)
    seen = log.machine.breaker("http")
    assert seen is not None
    assert (seen.failed_trials, seen.trial_token) == (1, 0)


@pytest.mark.parametrize("result", [ReportResult.NOT_ATTEMPTED, ReportResult.FAILED_FOR_GOOD])
def test_inconclusive_trial_allows_next_trial(log: MachineDriver, result: ReportResult) -> None:
    log.one(OPEN)
    log.outlast(PAUSE_MS)
    log.one(log.reporting(log.claim("r0").token, result, "r0"))
    seen = log.machine.breaker("http")
    assert seen is not None
    assert (seen.failed_trials, seen.trial_token) == (0, 0)
    log.claim("r1")


def test_earlier_claim_does_not_close_breaker(log: MachineDriver) -> None:
    before = log.claim("r0")
    log.one(OPEN)
    log.one(log.reporting(before.token, name="r0"))
    assert log.machine.breaker("http") is not None
    accepted(log.one(OPEN), Acknowledged)
    assert len(log.events(EventType.BREAKER_OPENED)) == 1, "a second time changes nothing"


def test_operator_closes_breaker_with_reason(log: MachineDriver) -> None:
    log.one(OPEN)
    accepted(log.one(closing(log)), Acknowledged)
    assert claimable(log) == ["other", "r0", "r1", "r2"]
    (told,) = log.events(EventType.BREAKER_CLOSED)
    assert (told.holder, told.detail) == ("ann", "handler http: by ann: it is up again")
    refused(log.one(closing(log)), Reason.NOT_PAUSED)
    refused(log.one(closing(log, "x" * 65)), Reason.INVALID_ARGUMENT)


def test_number_of_breakers_is_bounded(log: MachineDriver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(breakers, "BREAKERS_MAX", 1)
    log.one(OPEN)
    refused(log.one(replace(OPEN, handler="another")), Reason.QUOTA_EXCEEDED)
    refused(log.one(replace(OPEN, handler="")), Reason.INVALID_ARGUMENT)


def test_i3_breaker_is_in_snapshot_and_digest(log: MachineDriver) -> None:
    before = log.machine.digest()
    log.one(OPEN)
    assert log.machine.digest() != before
    other = integrity.restored(log.machine)
    assert other.breakers() == log.machine.breakers()
    integrity.check(other)
    integrity.check(log.machine)


def test_level_3_has_no_breakers() -> None:
    refused(MachineDriver().begin(level=3).one(OPEN), Reason.FEATURE_NOT_ENABLED)


def test_i9_restore_ends_trial_but_keeps_breaker(log: MachineDriver) -> None:
    log.one(OPEN)
    log.outlast(PAUSE_MS)
    log.claim("r0")
    state = integrity.state_of(log.machine)
    restoring.begin_incarnation(state, Succession(2, (MEMBER,), source="a test"))
    seen = log.machine.breaker("http")
    assert seen is not None
    assert (seen.trial_token, seen.failed_trials) == (0, 0)


def test_i4_long_outage_makes_no_dead_letters(log: MachineDriver) -> None:
    """Half a minute of outage, and three attempts each: without a breaker all three would be dead letters."""
    log.settings(cleanup=AT_ONCE, brake=NO_BRAKE)
    log.one(OPEN)
    end_ms = log.at_ms + 30_000
    while log.at_ms < end_ms:
        log.advance(500)
        for resource in log.machine.ready(10):
            if resource.name != "other" and breakers.breaker_allows(integrity.state_of(log.machine), "http"):
                token = log.claim(resource.name).token
                log.one(log.reporting(token, ReportResult.FAILED, resource.name, "down"))
    assert [log.resource(f"r{number}").state for number in range(3)] == [ResourceState.DUE] * 3
    accepted(log.one(closing(log)), Acknowledged)
    log.advance(60_000)
    for number in range(3):
        done = log.reporting(log.claim(f"r{number}").token, name=f"r{number}")
        accepted(log.one(done), CleanupReported)
