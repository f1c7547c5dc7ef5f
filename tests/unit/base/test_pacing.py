"""The token bucket, and periodic sleeps that end together."""

import asyncio
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from garbagetruck.base.pacing import TokenBucket, seconds_until_in_step


@pytest.mark.parametrize("start_ns", [-1_000, 0, 10**15])
def test_bucket_starts_full_and_refills_up_to_its_burst(start_ns):
    bucket = TokenBucket(interval_ns=10, burst=2)
    assert [bucket.take(start_ns) for _ in range(3)] == [True, True, False]
    assert bucket.ns_until_token(start_ns + 3) == 7
    assert [bucket.take(start_ns + 10) for _ in range(2)] == [True, False]
    assert [bucket.take(start_ns + 1_000) for _ in range(3)] == [True, True, False]


def wake_s(now_s, period_s):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio, "get_running_loop", lambda: SimpleNamespace(time=lambda: now_s))
        return now_s + seconds_until_in_step(period_s)


@given(st.floats(0, 1e7), st.sampled_from([0.1, 0.2, 0.5, 1.0]))
def test_sleep_is_about_a_period(now_s, period_s):
    assert 0.499 * period_s < wake_s(now_s, period_s) - now_s < 1.501 * period_s


@pytest.mark.parametrize("woke_s", [99.999, 100.0, 100.04])
def test_timer_that_fires_early_or_late_keeps_the_step(woke_s):
    assert wake_s(woke_s, 0.2) == pytest.approx(100.2)


def test_tasks_of_different_periods_wake_together():
    assert wake_s(100.43, 1.0) == pytest.approx(wake_s(100.61, 0.5)) == pytest.approx(wake_s(100.77, 0.2))
