"""How a program with a synchronous worker ends."""

import asyncio
import sys
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from signal import SIGINT, SIGTERM
from subprocess import PIPE

import pytest

from tests.support.waiting import eventually
from tests.unit.client.dispatcher import Dispatcher, outcome
from tests.unit.client.fake_cluster import nodes

LONG = pytest.mark.long


@asynccontextmanager
async def leaving_after(number, how):
    """Yield a program that got this signal while its function ran, and the answers that it sends."""
    async with nodes(1) as (node,):
        leader = Dispatcher(node)
        command = [sys.executable, Path(__file__).with_name("working_program.py"), node.address, how]
        process = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE)
        try:
            leader.send()
            assert await process.stdout.readline() == b"running\n"
            process.send_signal(number)
            await eventually(lambda: leader.polls[-1].concurrency == 0)
            yield process, leader.answers
        finally:
            with suppress(ProcessLookupError):
                process.kill()
            await process.communicate()


@pytest.mark.parametrize(
    ("number", "how", "code"),
    [
        (SIGTERM, "fork", -SIGTERM),
        (SIGINT, "plain", -SIGINT),
        pytest.param(SIGINT, "loop", -SIGINT, marks=LONG),
        pytest.param(SIGTERM, "exit", 7, marks=LONG),
        pytest.param(SIGTERM, "close", 0, marks=LONG),
        pytest.param(SIGTERM, "thread", 0, marks=LONG),
    ],
)
async def test_a_signal_lets_the_running_function_end(number, how, code):
    async with leaving_after(number, how) as (process, answers):
        await process.communicate(b"\n")
        assert (process.returncode, [outcome(each) for each in answers.values()]) == (code, ["done"])


@pytest.mark.parametrize(
    ("number", "how"), [(SIGINT, "plain"), (SIGINT, "preempted"), pytest.param(SIGTERM, "plain", marks=LONG)]
)
async def test_a_second_signal_does_not_wait(number, how):
    async with leaving_after(number, how) as (process, answers):
        process.send_signal(number)
        assert (await process.wait(), answers) == (-number, {})
