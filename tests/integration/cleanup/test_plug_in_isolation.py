"""A plug-in on a loop of its own: whatever it does there, the node's loop and the other handlers go on."""

import asyncio
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from types import MappingProxyType
from typing import override

import pytest

from garbagetruck.cluster.cleanup import wrappers
from garbagetruck.cluster.cleanup.registry import build_registry
from garbagetruck.cluster.cleanup.wrappers import CALLS_LEFT_MAX, OnOwnLoop
from garbagetruck.cluster.config.executor import ExecutorSettings
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.interface import CleanupCall, CleanupResult, Handler, ObservationError, Verdict
from garbagetruck.cluster.handlers.observations import Observation, ObserveCall, observe_one
from garbagetruck.cluster.handlers.settings import HandlerSettings
from garbagetruck.cluster.handlers.witnesses import Witness
from garbagetruck.cluster.machine.records import ReportResult
from tests.integration.cleanup.calls import call_of
from tests.unit.cleanup.fakes import FakeLedger, ProbeHandler, due
from tests.unit.cleanup.stage import Stage, leading

NAMED = {"name": "x"}


def make_thread(target: Callable[[], None], name: str) -> threading.Thread:
    return threading.Thread(target=target, name=name, daemon=True)


async def its_thread_has_ended() -> None:
    for thread in threading.enumerate():
        if thread.name == "handler-probe":
            await asyncio.to_thread(thread.join, 10)
            assert not thread.is_alive()


@asynccontextmanager
async def started(inner: Handler) -> AsyncIterator[Handler]:
    handler = OnOwnLoop(inner, "probe", make_thread)
    await handler.start()
    try:
        yield handler
    finally:
        await handler.stop()
        await its_thread_has_ended()


def cleaning(clean: Callable[[CleanupCall], Awaitable[CleanupResult]]) -> ProbeHandler:
    probe = ProbeHandler()
    probe.on_clean = clean
    return probe


async def test_calls_run_on_separate_thread() -> None:
    threads: list[str] = []

    async def note(_call: CleanupCall) -> CleanupResult:
        threads.append(threading.current_thread().name)
        return CleanupResult.already_gone()

    async with started(cleaning(note)) as handler:
        assert handler.scheme == "probe"
        assert handler.canonical_target(NAMED) == "probe:/x"
        assert await handler.observe(NAMED) == "seen-x"
        assert await handler.clean(call_of(handler, NAMED)) == CleanupResult.already_gone()
    assert threads == ["handler-probe"]


async def test_plug_in_observes_a_plain_dict() -> None:
    async def name_type(parameters):
        return type(parameters).__name__

    probe = ProbeHandler()
    probe.on_observe = name_type
    async with started(probe) as handler:
        call = ObserveCall(parameters=MappingProxyType(NAMED), witness=Witness(0))
        assert await observe_one(handler, call) == Observation("dict")


@pytest.mark.parametrize("error", [RuntimeError("boom"), SystemExit(3), KeyboardInterrupt()])
async def test_plug_in_loop_survives_any_exception(error: BaseException) -> None:
    async def fall_over(_call: CleanupCall) -> CleanupResult:
        raise error

    probe = cleaning(fall_over)
    async with started(probe) as handler:
        with pytest.raises(RuntimeError):
            await handler.clean(call_of(handler, NAMED))
        probe.on_clean = None
        assert await handler.clean(call_of(handler, NAMED)) == CleanupResult.done()


async def test_i4_system_exit_in_task_fails_one_attempt() -> None:
    async def leave() -> None:
        sys.exit(3)

    async def share_out(_call: CleanupCall) -> CleanupResult:
        await asyncio.gather(leave(), asyncio.sleep(0))
        return CleanupResult.done()

    probe = cleaning(share_out)
    async with started(probe) as handler, asyncio.timeout(10):
        with pytest.raises(RuntimeError, match="SystemExit"):
            await handler.clean(call_of(handler, NAMED))
        probe.on_clean = None
        assert await handler.clean(call_of(handler, NAMED)) == CleanupResult.done()


async def test_blocked_plug_in_does_not_block_node_loop() -> None:
    release, returned = threading.Event(), threading.Event()

    async def block(_call: CleanupCall) -> CleanupResult:
        release.wait(60)
        returned.set()
        return CleanupResult.done()

    async with started(cleaning(block)) as handler:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.1):
                await handler.clean(call_of(handler, NAMED))
        assert not returned.is_set(), "nobody waited for the plug-in"
        release.set()
        assert await handler.observe(NAMED) == "seen-x", "it goes on when it can"


async def test_cancelled_queued_calls_never_start() -> None:
    release, blocked = threading.Event(), threading.Event()
    begun: list[int] = []

    async def block_first(call: CleanupCall) -> CleanupResult:
        begun.append(call.attempt)
        if call.attempt == 1:
            blocked.set()
            release.wait(30)
        return CleanupResult.done()

    async with started(cleaning(block_first)) as handler:
        attempts = [
            asyncio.create_task(handler.clean(call_of(handler, NAMED, attempt=number)))
            for number in range(1, CALLS_LEFT_MAX + 1)
        ]
        assert await asyncio.to_thread(blocked.wait, 10)
        for attempt in attempts:
            attempt.cancel()
        await asyncio.wait(attempts)
        assert (await handler.clean(call_of(handler, NAMED, attempt=98))).verdict is Verdict.FAILED
        release.set()
        async with asyncio.timeout(10):
            while (await handler.clean(call_of(handler, NAMED, attempt=99))).verdict is Verdict.FAILED:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
    assert begun == [1, 99]


async def test_cancellation_reaches_plug_in_loop() -> None:
    began, ended = asyncio.Event(), threading.Event()
    here = asyncio.get_running_loop()

    async def wait(_call: CleanupCall) -> CleanupResult:
        here.call_soon_threadsafe(began.set)
        try:
            await asyncio.Event().wait()
        finally:
            ended.set()
        raise AssertionError

    async with started(cleaning(wait)) as handler:
        attempt = asyncio.create_task(handler.clean(call_of(handler, NAMED)))
        await began.wait()
        attempt.cancel()
        with pytest.raises(asyncio.CancelledError):
            await attempt
        assert await asyncio.to_thread(ended.wait, 10)


async def test_calls_ignoring_cancellation_are_bounded() -> None:
    release = threading.Event()

    began = asyncio.Semaphore(0)
    here = asyncio.get_running_loop()

    async def ignore_cancellation(_call: CleanupCall) -> CleanupResult:
        here.call_soon_threadsafe(began.release)
        while not release.is_set():
            try:
                await asyncio.sleep(0.01)
            except asyncio.CancelledError:
                continue
        return CleanupResult.done()

    probe = cleaning(ignore_cancellation)
    async with started(probe) as handler:
        for _ in range(CALLS_LEFT_MAX):
            attempt = asyncio.create_task(handler.clean(call_of(handler, NAMED)))
            await began.acquire()
            attempt.cancel()
            with pytest.raises(asyncio.CancelledError):
                await attempt
        result = await handler.clean(call_of(handler, NAMED))
        assert (result.verdict, result.retryable) == (Verdict.FAILED, True)
        assert "16 earlier calls of the plug-in were cancelled but still run" in result.error
        with pytest.raises(ObservationError, match="16 earlier calls"):
            await handler.observe(NAMED)
        release.set()
        probe.on_clean = None
        async with asyncio.timeout(10):
            while (await handler.clean(call_of(handler, NAMED))).verdict is not Verdict.DONE:  # noqa: ASYNC110 - nothing tells
                await asyncio.sleep(0.01)


async def test_failed_start_raises_and_leaves_no_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    class Refusing(ProbeHandler):
        @override
        async def start(self) -> None:
            raise OSError("no disk")

    class Hanging(ProbeHandler):
        @override
        async def start(self) -> None:
            await asyncio.Event().wait()

    with pytest.raises(OSError, match="no disk"):
        await OnOwnLoop(Refusing(), "probe", make_thread).start()
    monkeypatch.setattr(wrappers, "START_S_MAX", 0.1)
    with pytest.raises(OSError, match=r"handlers\.probe: the plug-in did not start in"):
        await OnOwnLoop(Hanging(), "probe", make_thread).start()
    await its_thread_has_ended()


async def test_stop_abandons_blocked_plug_in(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    release, blocked = threading.Event(), threading.Event()

    async def block(_call: CleanupCall) -> CleanupResult:
        blocked.set()
        release.wait(30)
        return CleanupResult.done()

    monkeypatch.setattr(wrappers, "STOP_S_MAX", 0.05)
    handler = OnOwnLoop(cleaning(block), "probe", make_thread)
    await handler.start()
    attempt = asyncio.create_task(handler.clean(call_of(handler, NAMED)))
    assert await asyncio.to_thread(blocked.wait, 10)
    attempt.cancel()
    with pytest.raises(TimeoutError):
        await handler.stop()
    release.set()
    await its_thread_has_ended()


async def test_i4_blocked_plug_in_delays_no_other_handler() -> None:
    """With the executor around them: the blocked one's attempts fail at their time, the others are done meanwhile."""
    release, returned = threading.Event(), threading.Event()

    async def block(_call: CleanupCall) -> CleanupResult:
        release.wait(60)
        returned.set()
        return CleanupResult.done()

    ledger = FakeLedger(
        *(due(f"b{number}", "blocking", target=f"probe:/b{number}") for number in range(4)),
        *(due(f"q{number}", "quick", target=f"probe:/q{number}") for number in range(100)),
    )
    settings = ExecutorSettings(slots_max=8, attempt_timeout_ms=1_500)
    async with started(cleaning(block)) as blocking:
        stage = Stage(ledger, {"blocking": blocking, "quick": ProbeHandler("quick")}, settings)
        async with leading(stage):
            await ledger.reports_reach(100)
            assert {report.resource[0] for report in ledger.reports} == {"q"}
            await ledger.reports_reach(104)
        release.set()
    late = [report for report in ledger.reports if report.resource.startswith("b")]
    assert {report.result for report in late} == {ReportResult.FAILED}
    assert all("timed out after 1500 ms" in report.error or "TimeoutError" in report.error for report in late)


def test_only_plug_ins_get_a_loop_of_their_own() -> None:
    made: list[Mapping[str, object]] = []

    def factory(options: Mapping[str, object], name: str) -> Handler:
        made.append(options)
        return ProbeHandler(name)

    settings = [
        HandlerSettings(name="mine", kind="probe", options={}),
        HandlerSettings(name="files", kind="file", options={"roots": ["/srv/files"]}),
    ]
    registry = build_registry(
        settings, run_blocking=run_directly, find_factory=lambda _kind: factory, make_thread=make_thread
    )
    kinds = {name: type(found.handler._inner).__name__ for name in registry.names if (found := registry.find(name))}
    assert kinds == {"mine": "OnOwnLoop", "files": "FileHandler"}
    assert made == [{}]
