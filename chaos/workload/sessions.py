"""Runs sessions of the real client in a child process, so that generating a load cannot delay their heartbeats.

The child replies to each line on stdin with a line of JSON, and exits when stdin is closed.
"""

import asyncio
import json
import os
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import asdict, dataclass
from typing import Any

from garbagetruck.base.children import python
from garbagetruck.chaos.history import History
from garbagetruck.chaos.observing import record_process_stalls
from garbagetruck.client import Tls
from garbagetruck.client.session import Session
from garbagetruck.client.session.registration import Registration
from garbagetruck.client.truck import Truck, connect
from garbagetruck.client.world import boottime_ns

NAMESPACE = "sessions"
SESSIONS = 100
SESSIONS_PER_CONNECTION = 10
TTL_S = 10.0
CALL_S = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Heartbeats:
    """Statistics of the sessions' renewals since the last reset. The p99 includes failed and pending renewals."""

    sessions_lost: int
    """How many sessions have been lost, or have lost a lease, since the process started.

    Resetting the statistics does not clear this count.
    """
    renewals: int
    renewals_failed: int
    renewal_ms_p99: int
    sessions_stalled_ms: int
    """The longest freeze of the process that runs the sessions.

    That process is nearly idle, so a freeze is caused by the machine and not by the process's own work.
    """


@dataclass(frozen=True, slots=True)
class SessionProcess:
    """The parent's handle on the child process that runs the sessions."""

    process: asyncio.subprocess.Process

    async def fetch_heartbeat_stats(self, *, reset: bool = False) -> Heartbeats:
        """Return the renewal statistics. If `reset` is true, start a new measurement afterwards."""
        return Heartbeats(**await self._send_command("reset" if reset else "look"))

    async def acquire(self) -> int:
        """Make each session acquire one more lease, and return how many of these acquires failed."""
        return int(await self._send_command("acquire"))

    async def _send_command(self, command: str) -> Any:
        assert self.process.stdin is not None and self.process.stdout is not None
        self.process.stdin.write(f"{command}\n".encode())
        line = await self.process.stdout.readline()
        if not line:
            raise ChildProcessError("the process that runs the sessions has exited; see its error above")
        return json.loads(line)


@asynccontextmanager
async def run_session_process(
    endpoints: Sequence[str], count: int = SESSIONS, *, ttl_s: float = TTL_S, **tls: str
) -> AsyncIterator[SessionProcess]:
    """Run `count` sessions with two leases each in a child process, for the duration of the block.

    The sessions use `NAMESPACE`, which must exist. `tls` holds the file paths for the client's `Tls` settings.
    """
    process = await asyncio.create_subprocess_exec(
        *python(),
        "-m",
        __name__,
        str(count),
        str(ttl_s),
        ",".join(endpoints),
        json.dumps(tls),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        sessions = SessionProcess(process)
        await sessions.fetch_heartbeat_stats()
        yield sessions
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate(b"")


@dataclass(slots=True)
class _Renewal:
    began_s: float
    ended_s: float = 0.0
    ok: bool = False


def _time_renewals() -> list[_Renewal]:
    """Patch the client to time every heartbeat, including its retries. Return the list that collects the timings."""
    renewals: list[_Renewal] = []
    renew = Registration.renew

    async def renew_and_record_duration(self: Registration, within_s: float) -> None:
        renewal = _Renewal(time.monotonic())
        renewals.append(renewal)
        try:
            await renew(self, within_s)
            renewal.ok = True
        finally:
            renewal.ended_s = time.monotonic()

    Registration.renew = renew_and_record_duration  # type: ignore[method-assign]
    return renewals


def _summarise_heartbeats(sessions: Sequence[Session], renewals: Sequence[_Renewal], stalls: History) -> Heartbeats:
    took_s = sorted((each.ended_s or time.monotonic()) - each.began_s for each in renewals) or [0.0]
    return Heartbeats(
        sessions_lost=sum(each.lost.is_set() or any(one.lost.is_set() for one in each.leases) for each in sessions),
        renewals=sum(each.ok for each in renewals),
        renewals_failed=sum(bool(each.ended_s) and not each.ok for each in renewals),
        renewal_ms_p99=round(took_s[len(took_s) * 99 // 100] * 1_000),
        sessions_stalled_ms=stalls.longest_process_stall_ms(0, boottime_ns()),
    )


async def _run_sessions(count: int, ttl_s: float, endpoints: str, files: dict[str, str]) -> None:
    async def open_session(truck: Truck, number: int) -> Session:
        await asyncio.sleep(ttl_s / 3 * number / count)  # This spreads the heartbeats evenly over time.
        session = await stack.enter_async_context(truck.session(holder=f"service-{number}", ttl=ttl_s, resume=False))
        for name in ("a", "b"):
            await session.acquire(f"{number}/{name}")
        return session

    tls = Tls(**files) if files else False
    renewals = _time_renewals()
    async with AsyncExitStack() as stack:
        trucks = [
            await stack.enter_async_context(connect(endpoints, namespace=NAMESPACE, timeout=CALL_S, token="", tls=tls))
            for _ in range(0, count, SESSIONS_PER_CONNECTION)
        ]
        sessions = await asyncio.gather(*(open_session(trucks[each % len(trucks)], each) for each in range(count)))
        stalls = History()
        stack.callback(asyncio.create_task(record_process_stalls(stalls, boottime_ns)).cancel)
        while line := await asyncio.to_thread(sys.stdin.readline):
            answer: object = asdict(_summarise_heartbeats(sessions, renewals.copy(), stalls))
            if line == "reset\n":
                renewals.clear()
                stalls.records.clear()
            elif line == "acquire\n":
                taken = await asyncio.gather(*(each.acquire(each.holder) for each in sessions), return_exceptions=True)
                answer = sum(isinstance(each, BaseException) for each in taken)
            print(json.dumps(answer), flush=True)
        os._exit(0)  # The parent was killed, so there is no cluster left at which to close the sessions.


if __name__ == "__main__":
    asyncio.run(_run_sessions(int(sys.argv[1]), float(sys.argv[2]), sys.argv[3], json.loads(sys.argv[4])))
