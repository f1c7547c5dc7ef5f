"""A handler's circuit breaker: which attempts count, when it opens, and what the executor does then."""

import asyncio

import pytest

from garbagetruck.cluster.cleanup.breaker import WINDOW_ATTEMPTS_MAX, FailureWatch
from garbagetruck.cluster.cleanup.ledger import NotProposedError
from garbagetruck.cluster.config.executor import BreakerSettings, ExecutorSettings
from garbagetruck.cluster.handlers.interface import CleanupCall, CleanupResult
from garbagetruck.cluster.machine.records import ReportResult
from garbagetruck.cluster.machine.records.operations import OpenBreaker, ReportCleanup
from tests.unit.cleanup.fakes import FakeLedger, ManualClock, ProbeHandler, due
from tests.unit.cleanup.stage import Stage, leading, turns

SETTINGS = BreakerSettings(failures_min=4, share=0.5, window_ms=10_000)


def report(result: ReportResult, *, of_target: bool = False) -> ReportCleanup:
    return ReportCleanup("default", "r", 1, result, of_target=of_target)


def watch_of(*ends: ReportResult, settings: BreakerSettings = SETTINGS) -> FailureWatch:
    watch = FailureWatch(settings, ManualClock())
    for end in ends:
        watch.record_attempt("http", report(end))
    return watch


@pytest.mark.parametrize(
    ("done", "failed", "opens"), [(0, 3, False), (0, 4, True), (4, 4, False), (3, 4, True), (100, 50, False)]
)
def test_breaker_opens_above_failure_thresholds(done: int, failed: int, opens: bool) -> None:
    watch = watch_of(*[ReportResult.DONE] * done, *[ReportResult.FAILED] * failed)
    assert (watch.get_reason_to_open("http") is not None) is opens
    assert watch.get_reason_to_open("file") is None


@pytest.mark.parametrize("end", [ReportResult.FAILED_FOR_GOOD, ReportResult.ACCEPTED, ReportResult.NOT_ATTEMPTED])
def test_neutral_results_do_not_count(end: ReportResult) -> None:
    assert watch_of(*[end] * 50).get_reason_to_open("http") is None
    assert (
        watch_of(*[end] * 50, *[ReportResult.FAILED] * 4).get_reason_to_open("http")
        == "4 of 4 attempts within 10000 ms failed"
    )


def test_failures_of_single_targets_do_not_count() -> None:
    watch = watch_of()
    for _ in range(50):
        watch.record_attempt("http", report(ReportResult.FAILED, of_target=True))
    assert watch.get_reason_to_open("http") is None


def test_attempts_before_the_window_do_not_count() -> None:
    clock = ManualClock()
    watch = FailureWatch(SETTINGS, clock)
    for _ in range(4):
        watch.record_attempt("http", report(ReportResult.FAILED))
        clock.advance_ms(4_000)
    assert watch.get_reason_to_open("http") is None


def test_a_minimum_of_zero_disables_the_breaker() -> None:
    assert (
        watch_of(*[ReportResult.FAILED] * 50, settings=BreakerSettings(failures_min=0)).get_reason_to_open("http")
        is None
    )


def test_a_window_keeps_only_the_latest_attempts() -> None:
    watch = watch_of(*[ReportResult.DONE] * 5_000, *[ReportResult.FAILED] * WINDOW_ATTEMPTS_MAX)
    assert (
        watch.get_reason_to_open("http")
        == f"{WINDOW_ATTEMPTS_MAX} of {WINDOW_ATTEMPTS_MAX} attempts within 10000 ms failed"
    )
    watch.reset_counts("http")
    assert watch.get_reason_to_open("http") is None


def failing(name: str = "http") -> ProbeHandler:
    handler = ProbeHandler(name)

    async def fail(_call: CleanupCall) -> CleanupResult:
        return CleanupResult.failed("connection refused")

    handler.on_clean = fail
    return handler


def two_handlers(handler: ProbeHandler, ledger: FakeLedger) -> Stage:
    settings = ExecutorSettings(slots_max=4, breaker=SETTINGS)
    return Stage(ledger, {"http": handler, "file": ProbeHandler("file")}, settings)


async def test_breaker_opens_only_for_failing_handler() -> None:
    ledger = FakeLedger(*(due(f"h{number}", "http", target=f"probe:/h{number}") for number in range(100)))
    handler = failing()
    async with leading(two_handlers(handler, ledger)):
        await ledger.reports_reach(4)
        await turns(50)
        assert list(ledger.breakers) == ["http"]
        assert "attempts within 10000 ms failed" in ledger.breakers["http"]
        tried = len(handler.calls)
        ledger.add(*(due(f"f{number}", "file", target=f"probe:/f{number}") for number in range(20)))
        await ledger.reports_reach(tried + 20)
        await turns(50)
    opened = [each for operations in ledger.proposals for each in operations if isinstance(each, OpenBreaker)]
    assert len(opened) == 1
    assert len(handler.calls) == tried
    assert tried < 10, "only attempts that had begun when the breaker opened"


async def test_open_breaker_allows_one_attempt_at_a_time() -> None:
    ledger = FakeLedger(*(due(f"h{number}", "http", target=f"probe:/h{number}") for number in range(10)))
    ledger.breakers["http"], ledger.is_trial = "it failed", True
    handler, release = ProbeHandler("http"), asyncio.Event()

    async def wait(_call: CleanupCall) -> CleanupResult:
        await release.wait()
        return CleanupResult.done()

    handler.on_clean = wait
    async with leading(two_handlers(handler, ledger)):
        await turns(50)
        assert (handler.running, len(ledger.claims)) == (1, 1)
        del ledger.breakers["http"]
        release.set()
        await ledger.reports_reach(10)


async def test_failed_trials_do_not_reopen_a_closed_breaker() -> None:
    ledger = FakeLedger(*(due(f"h{number}", "http", target=f"probe:/h{number}") for number in range(8)))
    ledger.breakers["http"], ledger.is_trial = "it failed", True
    handler = failing()
    async with leading(two_handlers(handler, ledger)):
        await ledger.reports_reach(8)
        await turns()
        handler.on_clean = None
        del ledger.breakers["http"]
        ledger.add(*(due(f"m{number}", "http", target=f"probe:/m{number}") for number in range(2)))
        await ledger.reports_reach(10)
        await turns()
    assert ledger.breakers == {}


async def test_refused_breaker_opening_is_retried() -> None:
    ledger = FakeLedger(*(due(f"h{number}", "http", target=f"probe:/h{number}") for number in range(12)))
    asked = 0

    async def refuse(operations: object) -> None:
        nonlocal asked
        if isinstance(operations, tuple) and isinstance(operations[0], OpenBreaker):
            asked += 1
            raise NotProposedError("the queue is full")

    ledger.before_proposal = refuse
    async with leading(two_handlers(failing(), ledger)):
        await ledger.reports_reach(12)
        await turns()
    assert asked > 1
    assert ledger.breakers == {}


async def test_failed_last_attempt_counts_for_breaker() -> None:
    """A handler that gives each cleanup one attempt would else turn all of them into dead letters while it is down."""
    ledger = FakeLedger(*(due(f"h{number}", "http", target=f"probe:/h{number}") for number in range(100)))
    stage = two_handlers(failing(), ledger)
    stage.attempts = {"http": 1}
    async with leading(stage):
        await ledger.reports_reach(4)
        await turns(50)
    assert list(ledger.breakers) == ["http"]
    assert [each.result for each in ledger.reports][:4] == [ReportResult.FAILED_FOR_GOOD] * 4


async def test_breaker_trial_never_fails_permanently() -> None:
    ledger = FakeLedger(due("h", "http", target="probe:/h"))
    ledger.breakers["http"], ledger.is_trial = "it failed", True
    stage = two_handlers(failing(), ledger)
    stage.attempts = {"http": 1}
    async with leading(stage):
        await ledger.reports_reach(1)
    assert [each.result for each in ledger.reports] == [ReportResult.FAILED]
