"""Delays between attempts."""

import random

from garbagetruck.client.connection import connection


def test_delays_grow_to_bound_with_jitter() -> None:
    backoff = connection.CallBackoff(random.Random(3))
    delays = [backoff.next_delay_s(None) for _ in range(5_000)]  # a heartbeat may be tried for days
    assert connection.RETRY_DELAY_S_MIN / 2 <= delays[0] <= connection.RETRY_DELAY_S_MIN
    assert all(delay <= connection.RETRY_DELAY_S_MAX for delay in delays)
    assert min(delays[10:]) >= connection.RETRY_DELAY_S_MAX / 2
    assert len(set(delays[10:])) > 30


def test_delay_respects_server_retry_after() -> None:
    backoff = connection.CallBackoff(random.Random(3))
    assert all(2.0 <= backoff.next_delay_s(2.0) <= 2.2 for _ in range(20))


def test_zero_retry_after_still_backs_off() -> None:
    """A node that is far behind finds each request too old, and writes each to the log that it has to catch up with."""
    backoff = connection.CallBackoff(random.Random(3))
    assert [backoff.next_delay_s(0.0) for _ in range(10)][-1] >= connection.RETRY_DELAY_S_MAX / 2


def test_single_endpoint_first_gets_half_the_timeout() -> None:
    assert connection.attempt_timeout_s(30.0, 30.0, 1) == 15.0
    assert connection.attempt_timeout_s(5.0, 2.4, 1) == 2.4


def test_endpoints_share_timeout_within_bounds() -> None:
    assert connection.attempt_timeout_s(6.0, 6.0, 3) == 1.5
    assert connection.attempt_timeout_s(60.0, 60.0, 3) == connection.ATTEMPT_S_MAX
    assert connection.attempt_timeout_s(0.3, 0.3, 3) == connection.ATTEMPT_S_MIN
    assert connection.attempt_timeout_s(4.5, 0.1, 3) == 0.1
