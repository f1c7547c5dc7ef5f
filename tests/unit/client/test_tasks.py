"""What a worker's functions return or raise becomes the right answer."""

import asyncio
import os
import sys
import threading
import uuid
from collections import namedtuple
from concurrent.futures import Future
from contextlib import suppress
from subprocess import CompletedProcess, Popen
from types import SimpleNamespace

import pytest

from garbagetruck import Task
from garbagetruck.client.worker.tasks import Threads, call_clean_function, call_observe_function
from tests.unit.client.dispatcher import outcome


@pytest.fixture
def threads():
    made = Threads()
    yield made
    made.close()


async def later(result):
    await asyncio.sleep(0)
    return result


async def forgets_to_await(task):
    return later(0)


def settled(result):
    future = Future()
    future.set_result(result)
    return future


def generator(task):
    yield


async def asynchronous_generator(task):
    yield


def raising(error):
    def function(task):
        raise error

    return function


async def exits(task):
    sys.exit(3)


def keeps_and_raises(task):
    task.keep("paid")
    raise OSError("lost")


class Unprintable(Exception):
    def __str__(self):
        raise TypeError


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (lambda task: None, "done"),
        (lambda task: True, "done"),
        *[(lambda task, value=value: value, "failed") for value in ("", "error", b"", 768, 2, -9, 1.0, {}, object())],
        (lambda task: [1, 256], "failed"),
        (lambda task: [0, False], "already_gone"),
        (lambda task: iter([None]), "failed"),
        (lambda task: raising, "failed"),
        (lambda task: 0, "already_gone"),
        (lambda task: False, "already_gone"),
        (lambda task: later(True), "done"),
        (lambda task: later(0), "already_gone"),
        (lambda task: settled(0), "already_gone"),
        (forgets_to_await, "already_gone"),
        (Task.already_gone, "already_gone"),
        (Task.goes_on, "goes_on"),
        (Task.accepted, "accepted"),
        (lambda task: task.not_yet("open") or 1, "not_yet"),
        (lambda task: task.keep("paid"), "keep"),
        (lambda task: task.failed("no"), "failed"),
        (lambda task: task.failed("no", retry=False), "failed_permanently"),
        (lambda task: task.not_yet("open", again_in="soon"), "failed"),
        (lambda task: CompletedProcess([], 0), "done"),
        (lambda task: CompletedProcess([], 1), "failed"),
        (lambda task: [CompletedProcess([], 0), (None, 0)], "done"),
        (lambda task: [None, CompletedProcess([], 1)], "failed"),
        (lambda task: [None, OSError()], "failed"),
        (lambda task: Popen(["false"]).communicate(), "failed"),
        (lambda task: [None, None], "done"),
        (lambda task: namedtuple("Result", "ok")(ok=False), "failed"),  # noqa: PYI024
        (lambda task: [Future()], "failed"),
        (lambda task: map(print, "a"), "failed"),
        (lambda task: SimpleNamespace(ok=True, status=204), "done"),
        (lambda task: SimpleNamespace(is_success=True, status_code=200, history=[]), "done"),
        (lambda task: SimpleNamespace(ok=True, status_code=200, history=["a redirect"]), "failed"),
        (lambda task: SimpleNamespace(ok=True, status_code=202), "failed"),
        (lambda task: SimpleNamespace(ok=True, status_code=302), "failed"),
        (lambda task: SimpleNamespace(ok=False), "failed"),
        (lambda task: SimpleNamespace(is_success=False), "failed"),
        (lambda task: OSError("returned"), "failed"),
        (keeps_and_raises, "failed"),
        (generator, "failed"),
        (asynchronous_generator, "failed"),
        (exits, "failed"),
        *[
            (raising(error), "failed")
            for error in (SystemExit(0), StopIteration(), KeyboardInterrupt(), asyncio.CancelledError(), Unprintable())
        ],
    ],
)
async def test_function_result_decides_answer(threads, function, expected):
    assert outcome(await call_clean_function(function, threads, Task(path="a"))) == expected


async def test_i13_exit_code_fails_with_a_remedy(threads):
    answer = await call_clean_function(lambda task: os.system("exit 3"), threads, Task(path="a"))
    assert outcome(answer) == "failed"
    assert "returned 768, which may be an exit code; raise" in answer.reason


@pytest.mark.parametrize(
    ("returned", "expected"),
    [
        ((1, 0), "done"),
        ((3, 0), "done"),
        (([1, 0], [0, 0]), "done"),
        ((1, 1), "failed"),
        ((3, 1), "failed"),
        ((1, None), "failed"),
        ((True,), "done"),
    ],
)
async def test_i13_number_is_a_count_only_if_a_second_call_finds_nothing(threads, returned, expected):
    left = list(returned)

    def function(task):
        task.removed(7)
        return left.pop(0)

    answer = await call_clean_function(function, threads, Task(path="a"))
    assert (outcome(answer), answer.removed_bytes, left) == (expected, 7, [])


async def test_returned_text_is_not_quoted(threads):
    answer = await call_clean_function(lambda task: "hunter2", threads, Task(path="a"))
    assert "of the type str; return None or True" in answer.reason
    assert "hunter2" not in answer.reason


async def test_a_failure_carries_its_details(threads):
    def function(task):
        task.failed("busy", again_in="2s", of_target=True, untouched=True)

    answer = await call_clean_function(function, threads, Task(path="a"))
    assert (answer.reason, answer.retry_after_ms, answer.of_target, answer.untouched) == ("busy", 2_000, True, True)


async def test_exception_text_is_sanitized(threads, caplog):
    caplog.set_level("ERROR", "garbagetruck.client.tasks")  # pytest cannot pass such a log between its processes
    answer = await call_clean_function(raising(OSError("a\udcffb\n\u202e" + "x" * 10_000)), threads, Task(path="a"))
    assert answer.reason.startswith("OSError: a b  xxx")
    assert len(answer.reason) == 512
    assert (answer.of_target, answer.untouched) == (False, False)


async def test_exception_is_logged_with_its_traceback(threads, caplog):
    await call_clean_function(raising(OSError("full")), threads, Task(path="a"))
    assert caplog.records[0].exc_info
    caplog.clear()  # the report of a test cannot hold that text


@pytest.mark.parametrize(
    ("result", "identity"),
    [(None, ""), ("v1", "v1"), (b"v1", "v1"), (0, "0"), (uuid.UUID(int=0), "00000000-0000-0000-0000-000000000000")],
)
async def test_observe_returns_an_identity(threads, result, identity):
    answer = await call_observe_function(lambda task: result, threads, Task(path="a"))
    assert (outcome(answer), answer.identity) == ("observed", identity)


@pytest.mark.parametrize("result", [True, (1,), b"\xff", "a\nb", "x" * 513], ids=range(5))
async def test_identity_that_cannot_round_trip_fails(threads, result):
    answer = await call_observe_function(lambda task: result, threads, Task(path="a"))
    assert outcome(answer) == "failed"
    assert "; return " in answer.reason


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (lambda task: task.not_yet("open"), "not_yet"),
        (lambda task: task.keep("paid"), "keep"),
        (Task.already_gone, "observed"),
        (Task.accepted, "failed"),
    ],
)
async def test_observe_verdicts_map_to_outcomes(threads, function, expected):
    assert outcome(await call_observe_function(function, threads, Task(path="a"))) == expected


async def test_deadline_is_checked_on_function_thread(threads):
    called, loop_thread = [], threading.current_thread()
    task = Task(path="a", clock=lambda: 1.0 if threading.current_thread() is loop_thread else 0.0)
    assert outcome(await call_clean_function(called.append, threads, task)) == "not_started"
    assert not called


async def test_return_after_deadline_is_failure(threads):
    left = iter([1.0, 0.0, 0.0])
    answer = await call_clean_function(Task.may_proceed, threads, Task(path="a", clock=lambda: next(left)))
    assert (outcome(answer), answer.reason) == ("failed", "the function returned after its deadline")


async def test_a_returned_coroutine_does_not_start_late(threads):
    left, started = [1.0], []

    async def delete():
        started.append(True)

    def function(task):
        left[0] = 0.0
        return delete()

    assert outcome(await call_clean_function(function, threads, Task(path="a", clock=lambda: left[0]))) == "failed"
    assert not started


async def test_swallowed_cancellation_is_failure(threads):
    async def function(task):
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()

    answer = await call_clean_function(function, threads, Task(path="a", clock=lambda: 0.01))
    assert (outcome(answer), answer.untouched) == ("failed", False)
    assert "deadline" in answer.reason


async def test_threads_are_reused_and_end(threads):
    (used,) = {await threads.run(threading.current_thread) for _ in range(20)}
    threads.close()
    used.join(60)
    assert not used.is_alive()
