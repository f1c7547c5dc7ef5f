"""Short blocking calls share hops, and nothing else."""

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from garbagetruck.cluster.handlers import blocking
from garbagetruck.cluster.handlers.blocking import CALLS_PER_HOP_MAX, HOPS_MAX, GatheredCalls, run_directly
from tests.integration.cleanup.held_calls import HeldCalls
from tests.unit.cleanup.stage import turns


def fail(_: None) -> None:
    raise OSError("its own")


def number(of: int, _: None) -> int:
    return of


async def test_each_call_gets_its_own_result_or_exception() -> None:
    gathered = GatheredCalls(run_directly, contextlib.nullcontext)
    answers = await asyncio.gather(
        gathered(partial(number, 1)), gathered(fail), gathered(partial(number, 3)), return_exceptions=True
    )
    assert [answers[0], answers[2]] == [1, 3]
    assert isinstance(answers[1], OSError)


@pytest.mark.parametrize(("calls_per_hop", "at_once"), [(CALLS_PER_HOP_MAX, 1), (1, HOPS_MAX)])
async def test_waiting_calls_are_batched_within_bounds(monkeypatch, calls_per_hop, at_once) -> None:
    monkeypatch.setattr(blocking, "CHECK_EVERY_S", 60)
    hops: list[int] = []
    in_flight = in_flight_max = 0

    async def count[T](call: Callable[[], T]) -> T:
        nonlocal in_flight, in_flight_max
        in_flight += 1
        in_flight_max = max(in_flight_max, in_flight)
        await asyncio.sleep(0.001)
        in_flight -= 1
        return call()

    def shared():
        hops.append(0)
        return contextlib.nullcontext()

    def counted(of, _):
        hops[-1] += 1
        return of

    gathered = GatheredCalls(count, shared, calls_per_hop)
    count_of_calls = 10 * calls_per_hop
    assert await asyncio.gather(*(gathered(partial(counted, each)) for each in range(count_of_calls))) == list(
        range(count_of_calls)
    )
    assert hops == [calls_per_hop] * 10
    assert in_flight_max == at_once


async def test_call_cancelled_while_queued_is_not_run() -> None:
    gate, ran = asyncio.Event(), list[int]()

    async def wait[T](call: Callable[[], T]) -> T:
        await gate.wait()
        return call()

    gathered = GatheredCalls(wait, contextlib.nullcontext)
    tasks = [asyncio.create_task(gathered(partial(lambda each, _: ran.append(each), each))) for each in range(3)]
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    tasks[1].cancel()
    await asyncio.sleep(0)
    gate.set()
    await asyncio.gather(*tasks, return_exceptions=True)
    assert ran == [0, 2]


async def test_shut_down_pool_fails_calls_not_loop() -> None:
    (pool := ThreadPoolExecutor(1)).shutdown()
    gathered = GatheredCalls(partial(asyncio.get_running_loop().run_in_executor, pool), contextlib.nullcontext)
    with pytest.raises(RuntimeError, match="cannot be run"):
        await gathered(partial(number, 1))


async def test_calls_of_one_hop_share_one_context() -> None:
    steps: list[str] = []

    @contextlib.contextmanager
    def shared() -> Iterator[int]:
        steps.append("entered")
        yield len(steps)
        steps.append("left")

    gathered = GatheredCalls(run_directly, shared, calls_per_hop=2)

    def note(given: int) -> int:
        steps.append("called")
        return given

    assert await asyncio.gather(*(gathered(note) for _ in range(4))) == [1, 1, 5, 5]
    assert steps == ["entered", "called", "called", "left"] * 2


@pytest.fixture
async def in_threads(monkeypatch):
    """Real threads, and an event on which a call may hang."""
    monkeypatch.setattr(blocking, "CHECK_EVERY_S", 0.005)
    goes_on = threading.Event()
    with ThreadPoolExecutor(HOPS_MAX) as pool:
        yield partial(asyncio.get_running_loop().run_in_executor, pool), goes_on
        goes_on.set()


@pytest.mark.parametrize("hanging", [[0], [20], [39], [3, 4, 30]])
async def test_hung_call_blocks_no_other_call(in_threads, hanging) -> None:
    run_blocking, goes_on = in_threads
    ran = []

    def call(name, _):
        ran.append(name)
        assert name not in hanging or goes_on.wait(60)
        return name

    gathered = GatheredCalls(run_blocking, contextlib.nullcontext)
    tasks = [asyncio.create_task(gathered(partial(call, name))) for name in range(40)]
    others = [name for name in range(40) if name not in hanging]
    assert await asyncio.gather(*(tasks[name] for name in others)) == others
    assert await gathered(partial(number, 40)) == 40, "nor one that comes later"
    assert not any(tasks[name].done() for name in hanging)
    goes_on.set()
    assert await asyncio.gather(*tasks) == list(range(40))
    assert sorted(ran) == list(range(40)), "each ran once"


async def test_event_loop_pauses_during_hop(in_threads, monkeypatch) -> None:
    monkeypatch.setattr(blocking, "STAND_BACK_S", 60)
    loop, steps = asyncio.get_running_loop(), []

    def call(_):
        loop.call_soon_threadsafe(steps.append, "loop")
        time.sleep(0.001)  # a system call, during which the loop could take its turn
        steps.append("call")

    gathered = GatheredCalls(in_threads[0], contextlib.nullcontext)
    await asyncio.gather(*(gathered(call) for _ in range(5)))
    assert steps == ["call"] * 5 + ["loop"] * 5


@pytest.mark.parametrize("stand_back_s", [0, 60])
async def test_hung_post_hop_hook_blocks_no_call(in_threads, monkeypatch, stand_back_s):
    monkeypatch.setattr(blocking, "STAND_BACK_S", stand_back_s)
    run_blocking, goes_on = in_threads
    gathered = GatheredCalls(run_blocking, contextlib.nullcontext, afterwards=lambda _: goes_on.wait(600))
    assert [await gathered(partial(number, each)) for each in range(2)] == [0, 1]


async def test_calls_that_come_during_a_hop_share_the_next(monkeypatch) -> None:
    monkeypatch.setattr(blocking, "CHECK_EVERY_S", 60)
    held, hops = HeldCalls(), []

    def shared():
        hops.append([])
        return contextlib.nullcontext(hops[-1])

    gathered, tasks = GatheredCalls(held, shared), []
    held.hold()
    for name in range(4):
        tasks.append(asyncio.create_task(gathered(partial(lambda name, hop: hop.append(name), name))))
        await turns()
    held.let_go()
    await asyncio.gather(*tasks)
    assert hops == [[0], [1, 2, 3]]
