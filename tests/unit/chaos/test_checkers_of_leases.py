"""I2, I5, I6 and I7 on histories told by hand: each check lets pass what is right, and finds what is not."""

import pytest

from garbagetruck.chaos.checkers.leases import (
    check_no_lease_ends_early,
    check_no_lease_is_lost,
    check_retries_are_idempotent,
    check_tokens_increase,
)
from garbagetruck.chaos.history import Outcome, Verb
from tests.unit.chaos.telling import Story


@pytest.fixture
def story() -> Story:
    """A lease that its holder may rely on from 10 to 1,000."""
    told = Story()
    told.acquired("L", "a", 0, 10, token=5)
    return told


@pytest.mark.parametrize("verb", [Verb.READ, Verb.RENEW])
def test_i2_detects_lost_lease(story: Story, verb: Verb) -> None:
    story.refused(verb, "L", 500, 510, "LEASE_NOT_FOUND")
    assert len(list(check_no_lease_is_lost(story.history))) == 1


@pytest.mark.parametrize("reason", ["NAMESPACE_NOT_FOUND", "HOLDER_MISMATCH", "INVALID_ARGUMENT"])
@pytest.mark.parametrize("verb", [Verb.READ, Verb.RENEW])
def test_i2_other_refusals_count_as_lost_lease(story: Story, verb: Verb, reason: str) -> None:
    """With its namespace all of a tenant's leases are lost."""
    story.refused(verb, "L", 500, 510, reason)
    (found,) = check_no_lease_is_lost(story.history)
    assert reason in found


def test_i2_request_too_old_is_no_lost_lease(story: Story) -> None:
    story.refused(Verb.RENEW, "L", 500, 510, "REQUEST_TOO_OLD")
    assert list(check_no_lease_is_lost(story.history)) == []


def test_i2_expired_lease_may_be_forgotten(story: Story) -> None:
    story.refused(Verb.READ, "L", 990, 1_000, "LEASE_NOT_FOUND")
    assert list(check_no_lease_is_lost(story.history)) == []


def test_i2_lost_session_loses_all_its_leases() -> None:
    story = Story()
    story.acquired("L", "a", 0, 10, session="S")
    story.acquired("M", "b", 20, 30, session="S", token=2)
    story.attempt(Verb.RENEW_SESSION, 500, 510, Outcome.REFUSED, session="S", reason="SESSION_NOT_FOUND")
    assert len(list(check_no_lease_is_lost(story.history))) == 2


@pytest.mark.parametrize(("verb", "reason"), [(Verb.READ, "ended"), (Verb.RENEW, "LEASE_ENDED")])
def test_i7_detects_early_lease_end(story: Story, verb: Verb, reason: str) -> None:
    story.refused(verb, "L", 990, 999, reason)
    assert len(list(check_no_lease_ends_early(story.history))) == 1
    assert list(check_no_lease_is_lost(story.history)) == [], "that is another invariant"


def test_i7_accepts_expired_or_released_lease(story: Story) -> None:
    story.refused(Verb.READ, "L", 990, 1_000, "ended")
    story.acquired("M", "a", 0, 10, token=6)
    story.released("M", 20, 30)
    story.refused(Verb.READ, "M", 40, 50, "ended")
    assert list(check_no_lease_ends_early(story.history)) == []


def test_i5_accepts_rising_tokens(story: Story) -> None:
    story.acquired("M", "b", 11, 20, token=6)
    story.acquired("N", "a", 15, 30, token=7)
    assert list(check_tokens_increase(story.history)) == []


def test_i5_overlapping_calls_allow_any_token_order(story: Story) -> None:
    story.acquired("M", "b", 5, 20, token=4)
    assert list(check_tokens_increase(story.history)) == []


def test_i5_detects_falling_token(story: Story) -> None:
    story.acquired("K", "c", 0, 3_000, token=9)
    story.acquired("M", "b", 11, 20, token=4)
    (found,) = check_tokens_increase(story.history)
    assert "token 4 of M is not above 5 of L" in found


def test_i5_detects_duplicate_token(story: Story) -> None:
    story.acquired("M", "b", 5, 20, token=5)
    (found,) = check_tokens_increase(story.history)
    assert "token 5 was issued to" in found


def test_i5_retry_is_ordered_from_first_attempt(story: Story) -> None:
    story.attempt(Verb.ACQUIRE, 0, 5, Outcome.UNKNOWN, key="b", request="r")
    story.acquired("M", "b", 50, 60, token=4, request="r")
    assert list(check_tokens_increase(story.history)) == []


def test_i6_detects_retry_with_second_lease(story: Story) -> None:
    story.acquired("L", "a", 20, 30, token=5)
    assert list(check_retries_are_idempotent(story.history)) == []
    story.acquired("M", "a", 40, 50, token=6, request="request of L")
    assert len(list(check_retries_are_idempotent(story.history))) == 1


def test_i6_detects_duplicate_lease_in_read(story: Story) -> None:
    story.acquired("M", "a", 20, 30, token=6)
    story.looked("a", 40, 50, "L", "M")
    assert list(check_retries_are_idempotent(story.history)) == []
    story.looked("a", 60, 70, "L", "M", "L")
    assert len(list(check_retries_are_idempotent(story.history))) == 1
