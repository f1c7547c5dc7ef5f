"""How a function's sizes become a part of its answer."""

from types import SimpleNamespace

import pytest

from garbagetruck.cli.processes.worker_files import FileCleaner
from garbagetruck.client.worker.tasks import Task, Threads, call_clean_function, call_observe_function
from garbagetruck.cluster.cleanup.workers.assignment import convert_worker_answer
from garbagetruck.cluster.handlers.interface import CleanupResult, SizedIdentity, Verdict
from garbagetruck.cluster.handlers.observations import Observation
from garbagetruck.v1.worker_pb2 import TaskAnswer


async def answer_of(call, function):
    async def on_the_loop(task):
        return function(task)

    return await call(on_the_loop, Threads(), Task(path="p", clock=lambda: 60.0))


@pytest.mark.parametrize(
    ("function", "verdict", "size"),
    [
        (lambda task: True, Verdict.DONE, None),
        (lambda task: task.removed(0), Verdict.DONE, 0),
        (lambda task: [task.removed(7), task.removed(2**40)], Verdict.DONE, 2**40 + 7),
        (lambda task: [task.trashed(1e9), task.removed(7)], Verdict.DONE, 7),
        (lambda task: [task.removed(7), task.goes_on()], Verdict.GOES_ON, 7),
        (lambda task: [task.removed(7), task.accepted()], Verdict.ACCEPTED, 7),
        (lambda task: [task.removed(7), 1 / 0], Verdict.FAILED, 7),
        (lambda task: task.removed(7) or 0, Verdict.ALREADY_GONE, None),
    ],
)
async def test_sizes_reach_the_result(function, verdict, size):
    result = convert_worker_answer(await answer_of(call_clean_function, function), "")
    assert (result.verdict, result.removed_bytes) == (verdict, size)


@pytest.mark.parametrize("size", [-1, 1.5, float("nan"), True, None, "7", 2**53 - 1, 10**30])
async def test_bad_size_is_unknown_and_fails_nothing(size, caplog):
    answer = await answer_of(call_clean_function, lambda task: [task.removed(7), task.removed(size)])
    assert answer == TaskAnswer(outcome="TASK_OUTCOME_DONE")
    assert "whole number of bytes" in caplog.text


@pytest.mark.parametrize("size", [-1, 2**53])
def test_leader_drops_bad_size(size):
    result = convert_worker_answer(TaskAnswer(outcome="TASK_OUTCOME_DONE", removed_bytes=size), "")
    assert (result.verdict, result.removed_bytes) == (Verdict.DONE, None)


@pytest.mark.parametrize(
    ("identity", "fields"),
    [
        ("v1", {}),
        (SizedIdentity("v1", 0), {"size_bytes": 0}),
        (SizedIdentity("v1", -1), {}),
        (Observation("v1", 7, is_cached=True).to_text(), {"size_bytes": 7, "is_cached": True}),
    ],
)
async def test_observed_size_is_answered(identity, fields):
    answer = await answer_of(call_observe_function, lambda task: identity)
    assert answer == TaskAnswer(outcome="TASK_OUTCOME_OBSERVED", identity="v1", **fields)


@pytest.mark.parametrize("size", [None, 0, 7])
async def test_file_worker_passes_sizes_on(size):
    async def clean(call):
        return CleanupResult.done(removed_bytes=size)

    cleaner = FileCleaner(SimpleNamespace(clean=clean, canonical_target=str))
    assert convert_worker_answer(await answer_of(call_clean_function, cleaner.clean), "").removed_bytes == size
