"""What is known of the attempts of one call, and answers to those that were given up already."""

import asyncio
from typing import Never

import grpc.aio
import pytest

from garbagetruck.client.connection.connection import Attempts


async def silence() -> Never:
    await asyncio.Event().wait()
    raise AssertionError


def connected() -> bool:
    return True


async def test_i1_late_answer_counts_from_its_send_time() -> None:
    may_answer = asyncio.Event()

    async def slow() -> str:
        await may_answer.wait()
        return "renewed"

    async with Attempts[str]() as attempts, asyncio.timeout(60.0):
        with pytest.raises(grpc.aio.AioRpcError):
            await attempts.run_overlapping(slow(), 1, 0.01, connected)
        may_answer.set()
        assert await attempts.run_overlapping(silence(), 2, 60.0, connected) == ("renewed", 1)


async def test_earlier_failure_does_not_end_later_attempt() -> None:
    may_fail = asyncio.Event()
    earlier: list[asyncio.Task[object]] = []

    async def broken() -> str:
        earlier.extend(filter(None, [asyncio.current_task()]))
        await may_fail.wait()
        raise ConnectionError

    async def answered() -> str:
        may_fail.set()
        await asyncio.wait(earlier)  # whoever waits for both attempts hears of this one first
        return "renewed"

    async with Attempts[str]() as attempts, asyncio.timeout(60.0):
        with pytest.raises(grpc.aio.AioRpcError):
            await attempts.run_overlapping(broken(), 1, 0.01, connected)
        assert await attempts.run_overlapping(answered(), 2, 60.0, connected) == ("renewed", 2)


async def test_exit_leaves_no_running_task() -> None:
    before = asyncio.all_tasks()
    async with Attempts[str]() as attempts:
        with pytest.raises(grpc.aio.AioRpcError):
            await attempts.run_overlapping(silence(), 1, 0.01, connected)
    assert asyncio.all_tasks() == before


async def test_unconnected_attempt_waits_for_its_error() -> None:
    """As a second attempt, it would only hide that the first was never sent."""
    asked_whether_connected = 0
    given_up = asyncio.Event()

    def connecting() -> bool:
        nonlocal asked_whether_connected
        asked_whether_connected += 1
        if asked_whether_connected > 1:
            given_up.set()
        return False

    async def refused() -> str:
        await given_up.wait()
        raise ConnectionRefusedError

    async with Attempts[str]() as attempts, asyncio.timeout(60.0):
        with pytest.raises(ConnectionRefusedError):
            await attempts.run_overlapping(refused(), 1, 0.01, connecting)


def refusal(code: grpc.StatusCode, details: str) -> grpc.aio.AioRpcError:
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata(), details)


@pytest.mark.parametrize(
    ("code", "details", "uncertain_since_ns"),
    [
        (grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded", 1),
        (grpc.StatusCode.UNAVAILABLE, "Connection reset", 1),
        (grpc.StatusCode.UNAVAILABLE, "failed to connect to all addresses; last error: refused", None),
        (grpc.StatusCode.NOT_FOUND, "no such lease", None),
    ],
)
async def test_i11_abandoned_attempt_may_stay_uncertain(
    code: grpc.StatusCode, details: str, uncertain_since_ns: int | None
) -> None:
    may_end = asyncio.Event()

    async def refused() -> str:
        await may_end.wait()
        raise refusal(code, details)

    async with Attempts[str]() as attempts, asyncio.timeout(60.0):
        with pytest.raises(grpc.aio.AioRpcError):
            await attempts.run_overlapping(refused(), 1, 0.01, connected)
        assert attempts.uncertain_since_ns == 1
        may_end.set()
        assert await attempts.wait_for_attempts_in_flight(60.0) is None
        assert attempts.uncertain_since_ns == uncertain_since_ns


async def test_late_answer_counts_after_last_attempt_fails() -> None:
    may_answer = asyncio.Event()

    async def slow() -> str:
        await may_answer.wait()
        return "acquired"

    async def refused() -> str:
        raise refusal(grpc.StatusCode.UNAVAILABLE, "no leader")

    async with Attempts[str]() as attempts, asyncio.timeout(60.0):
        with pytest.raises(grpc.aio.AioRpcError):
            await attempts.run_overlapping(slow(), 1, 0.01, connected)
        with pytest.raises(grpc.aio.AioRpcError, match="no leader"):
            await attempts.run_overlapping(refused(), 2, 60.0, connected)
        may_answer.set()
        assert await attempts.wait_for_attempts_in_flight(60.0) == ("acquired", 1)
