"""A job runs in a process of its own, which gives a result or an error, and outlives no wait for it."""

import asyncio
import os
import signal
from functools import partial
from pathlib import Path

import pytest

from garbagetruck.cluster.cleanup.references import child
from garbagetruck.cluster.cleanup.references.child import JobError, Urgent, run_in_child
from garbagetruck.survey.databases.opening import open_database
from tests.support.waiting import eventually


async def test_job_runs_at_a_low_priority():
    assert await run_in_child(partial(os.nice, 0)) == child.NICENESS


async def test_an_urgent_job_has_the_priority_of_the_node():
    assert await run_in_child(Urgent(os.nice, 0)) == os.nice(0)


async def test_what_a_job_prints_does_not_spoil_its_result():
    assert await run_in_child(partial(os.write, 1, b"a warning\n")) == len("a warning\n")


async def test_error_of_a_survey_arrives_with_its_message(tmp_path):
    with pytest.raises(JobError, match=r"absent\.db"):
        await run_in_child(partial(open_database, f"sqlite:{tmp_path}/absent.db"))


async def test_killed_child_is_an_error():
    with pytest.raises(JobError, match="ended without a result"):
        await run_in_child(partial(signal.raise_signal, signal.SIGKILL))


@pytest.mark.parametrize("end", ["silence", "cancellation"])
async def test_hanging_child_is_ended(monkeypatch, end):
    started = []
    start = child._start
    monkeypatch.setattr(child, "_start", lambda niceness: started.append(start(niceness)) or started[0])
    monkeypatch.setattr(child, "SILENCE_S_MAX", 0.01 if end == "silence" else 900)
    job = asyncio.ensure_future(run_in_child(signal.pause))
    await eventually(lambda: started)
    if end == "cancellation":
        job.cancel()
    with pytest.raises(JobError if end == "silence" else asyncio.CancelledError):
        await job
    await eventually(lambda: not Path(f"/proc/{started[0].pid}").exists())
