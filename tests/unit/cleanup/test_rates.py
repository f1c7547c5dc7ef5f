"""How often attempts may begin: bursts, even flow, and the executor that keeps to it."""

import asyncio

import pytest
from hypothesis import given
from hypothesis import strategies as st

from garbagetruck.cluster.cleanup.scheduling import Rates
from garbagetruck.cluster.handlers.settings import Rate
from tests.unit.cleanup.fakes import FakeLedger, ManualClock, ProbeHandler, due
from tests.unit.cleanup.stage import Stage, leading, turns


def take_all(rates: Rates, handler: str = "a") -> int:
    taken = 0
    while rates.allows_attempt(handler):
        rates.consume_token(handler)
        taken += 1
    return taken


def test_burst_is_followed_by_steady_rate() -> None:
    clock = ManualClock()
    rates = Rates({"a": Rate(10, 1_000, 5)}, clock)
    assert take_all(rates) == 5
    assert rates.seconds_until_next_token() == pytest.approx(0.1)
    clock.advance_ms(99)
    assert take_all(rates) == 0
    clock.advance_ms(1)
    assert take_all(rates) == 1
    clock.advance_ms(350)
    assert take_all(rates) == 3


def test_unused_rate_accumulates_up_to_burst() -> None:
    clock = ManualClock()
    rates = Rates({"a": Rate(10, 1_000, 5)}, clock)
    take_all(rates)
    clock.advance_ms(3_600_000)
    assert take_all(rates) == 5


def test_handler_without_rate_is_unlimited() -> None:
    rates = Rates({"a": Rate(1, 60_000, 1), "b": None}, ManualClock())
    assert take_all(rates) == 1
    for _ in range(1_000):
        assert rates.allows_attempt("b")
        rates.consume_token("b")
    assert rates.seconds_until_next_token() == pytest.approx(60.0)
    assert Rates({"b": None}, ManualClock()).seconds_until_next_token() is None


@given(
    st.integers(1, 1_000),
    st.sampled_from([1_000, 60_000, 3_600_000]),
    st.integers(1, 50),
    st.lists(st.integers(0, 10_000), max_size=50),
)
def test_no_interval_exceeds_rate_plus_burst(attempts: int, period_ms: int, burst: int, pauses_ms: list[int]) -> None:
    clock = ManualClock()
    rate = Rate(attempts, period_ms, burst)
    rates = Rates({"a": rate}, clock)
    began_ns: list[int] = []
    for pause_ms in pauses_ms:
        clock.advance_ms(pause_ms)
        began_ns += [clock.now_ns] * take_all(rates)
    for first in range(len(began_ns)):
        for last in range(first, len(began_ns)):
            stretch_ns = began_ns[last] - began_ns[first]
            assert last - first + 1 <= burst + stretch_ns / rate.interval_ns


# -- the executor -----------------------------------------------------------------------------------------------


async def test_executor_throttles_only_limited_handler() -> None:
    ledger = FakeLedger(
        *(due(f"s{number}", "slow", target=f"probe:/s{number}") for number in range(1_000)),
        *(due(f"q{number}", "quick", target=f"probe:/q{number}") for number in range(100)),
    )
    handlers = {"slow": ProbeHandler("slow"), "quick": ProbeHandler("quick")}
    stage = Stage(ledger, handlers, rates={"slow": Rate(1, 1_000, 3)})
    async with leading(stage):
        await ledger.reports_reach(103)
        await turns()
        assert len(ledger.claims) == 103, "a claim is proposed only for what may begin"
        stage.clock.advance_ms(2_000)
        ledger.add()
        await ledger.reports_reach(105)
        await turns()
    assert sum(report.resource.startswith("s") for report in ledger.reports) == 5


async def test_executor_wakes_when_rate_allows() -> None:
    ledger = FakeLedger(*(due(f"r{number}") for number in range(6)))
    stage = Stage(ledger, rates={"probe": Rate(50, 1_000, 1)})
    executor = stage.executor(monotonic_ns=lambda: int(asyncio.get_running_loop().time() * 1e9))
    executor.started_leading(1)
    await ledger.reports_reach(6)
    await executor.stop()
    assert stage.errors == []
