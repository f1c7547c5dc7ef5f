"""Acquires leases until the disaster, and records when each was acknowledged.

Some leases belong to sessions, which stay open. Nobody tells them of the restore, so they must continue by themselves.
"""

import asyncio
import time
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Self

import garbagetruck
from garbagetruck.client import Lease, Session, Truck
from garbagetruck.client.errors import GarbageTruckError

WORKERS = 16
FILES_EVERY = 20
"""Every 20th lease is on a file, so that a wrong deletion would show."""
TTL_S = 300.0
SESSION_EVERY = 8
"""Every 8th lease is in a session."""
SESSION_LEASES = 10
"""A new session is opened after this many leases, so that the restore misses some sessions entirely."""
SESSION_TTL_S = 90.0
"""Longer than the restore takes."""
CALL_TIMEOUT_S = 30.0


@dataclass(frozen=True, slots=True)
class Service:
    """A service that survives the disaster: its session, and its leases by their original ids."""

    session: Session
    held: dict[str, Lease]


@dataclass(slots=True)
class Load:
    """Acquires `rate_per_s` leases per second. Its sessions stay open until the `async with` ends."""

    endpoints: str
    files: Path
    rate_per_s: int
    acknowledged: dict[str, float] = field(default_factory=dict)
    """Lease id -> when it was acknowledged, in seconds of this process's monotonic clock."""
    in_use: list[Path] = field(default_factory=list)
    services: list[Service] = field(default_factory=list)
    _number: int = 0
    _opening: asyncio.Lock = field(default_factory=asyncio.Lock)
    _open: AsyncExitStack = field(default_factory=AsyncExitStack)
    _truck: Truck | None = None

    async def __aenter__(self) -> Self:
        self._truck = await self._open.enter_async_context(
            garbagetruck.connect(self.endpoints, namespace="default", token="", tls=False)
        )
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._open.__aexit__(kind, error, traceback)

    async def run(self) -> None:
        """Acquire leases until cancelled."""
        async with asyncio.TaskGroup() as group:
            for _ in range(WORKERS):
                group.create_task(self._work())

    async def _work(self) -> None:
        pace_s = WORKERS / self.rate_per_s
        due_s = time.monotonic()
        while True:
            due_s = max(due_s + pace_s, time.monotonic() - pace_s)
            await asyncio.sleep(max(0.0, due_s - time.monotonic()))
            self._number += 1
            await self._acquire(self._number)

    async def _acquire(self, number: int) -> None:
        assert self._truck is not None, "use `async with`"
        name = f"upload-{number}"
        cleanup = None
        if number % FILES_EVERY == 0:
            path = self.files / name
            path.write_text("in use")
            cleanup = garbagetruck.Cleanup("file", path=name)
        try:
            if number % SESSION_EVERY == 0:
                service = await self._service()
                lease = await service.session.acquire(name, cleanup=cleanup)
                service.held[lease.id] = lease
            else:
                lease = await self._truck.acquire(name, holder="service", ttl=TTL_S, cleanup=cleanup)
        except GarbageTruckError:
            return  # the lease was not acknowledged, so it may be lost
        self.acknowledged[lease.id] = time.monotonic()
        if cleanup is not None:
            self.in_use.append(self.files / name)

    async def _service(self) -> Service:
        """Return a service that has room for another lease."""
        assert self._truck is not None, "use `async with`"
        async with self._opening:
            if not self.services or len(self.services[-1].held) >= SESSION_LEASES:
                session = self._truck.session(holder=f"service-{len(self.services)}", ttl=SESSION_TTL_S, resume=False)
                self.services.append(Service(await self._open.enter_async_context(session), {}))
            return self.services[-1]

    async def resume_work(self) -> None:
        """Let each service acquire one more lease in its session, as if nothing had happened."""
        for number, service in enumerate(self.services):
            await service.session.acquire(f"after-{number}", timeout=CALL_TIMEOUT_S)
