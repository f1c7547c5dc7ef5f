"""A client that acquires leases continuously, so that every fault hits new leases, and often a call in flight.

However long the run is, the client releases all but its newest `HELD_MAX` leases. Its resources have no cleanup.
"""

import asyncio
import random
from collections import deque

from garbagetruck.chaos.history import Outcome
from garbagetruck.chaos.workload.caller import RecordingCaller, RunContext
from garbagetruck.chaos.workload.clients import LONG_TTL_MS

HELD_MAX = 200
PAUSE_S = 0.01
RETRY_S = 0.05
TRIES_MAX = 40


class LongHolder:
    """A holder that acquires long-lived leases continuously. Call `run` once, which returns after `stop`."""

    def __init__(self, name: str, seed: int, context: RunContext) -> None:
        self.name = name
        self._call = RecordingCaller(name, context, random.Random(f"{seed}/{name}"))
        self._held: deque[str] = deque()
        self._stopping = False

    def stop(self) -> None:
        self._stopping = True

    async def run(self) -> None:
        while not self._stopping:
            request_id = self._call.fresh_request_id()
            for _ in range(TRIES_MAX):
                attempt = await self._call.acquire(f"hoard/{request_id}", request_id, ttl_ms=LONG_TTL_MS)
                if attempt.ok:
                    self._held.append(attempt.lease_id)
                if attempt.ok or attempt.outcome is Outcome.REFUSED or self._stopping:
                    break
                await asyncio.sleep(RETRY_S)
            while len(self._held) > HELD_MAX:
                await self._call.release(self._held.popleft())
            await asyncio.sleep(PAUSE_S)

    async def release_long_leases(self) -> None:
        """Do nothing. This holder's leases have no files to clean, so they can stay until the cluster is stopped."""
