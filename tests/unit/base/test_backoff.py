"""Delays between attempts."""

from random import Random

from garbagetruck.base.backoff import Backoff


def test_delays_double_up_to_the_longest():
    backoff = Backoff(0.5, 3)
    assert [backoff.next_s() for _ in range(5)] == [0.5, 1, 2, 3, 3]


def test_reset_returns_to_the_first_delay():
    backoff = Backoff(0.5, 3)
    backoff.next_s()
    backoff.reset()
    assert [backoff.next_s(), backoff.next_s()] == [0.5, 1]


def test_jitter_shortens_a_delay_by_at_most_half(seed):
    plain, jittered = Backoff(0.1, 1), Backoff(0.1, 1, jitter=Random(seed))
    shares = [jittered.next_s() / plain.next_s() for _ in range(200)]
    assert 0.5 <= min(shares) < 0.6
    assert 0.9 < max(shares) <= 1


def test_long_outage_does_not_overflow():
    backoff = Backoff(0.1, 1)
    assert [backoff.next_s() for _ in range(5_000)][-1] == 1
