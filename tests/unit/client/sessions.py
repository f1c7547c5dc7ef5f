"""Lets a scripted node serve a session, and counts its heartbeats."""

import asyncio
from typing import Any

from google.protobuf.message import Message

from garbagetruck.client import Session, Truck
from garbagetruck.v1 import lease_pb2, session_pb2
from tests.unit.client.fake_cluster import FakeClock, Node, acquired, truck_of
from tests.unit.client.idle_time import loop_ns


class Beats:
    """Answers heartbeats, and lets a test wait for them."""

    def __init__(self, ttl_ms: int) -> None:
        self.ttl_ms = ttl_ms
        self.count = 0
        self._beat = asyncio.Event()

    async def __call__(self, request: Any, context: Any) -> Message:
        self.count += 1
        self._beat.set()
        return session_pb2.RenewSessionResponse(remaining_ms=self.ttl_ms)

    async def wait_for(self, count: int) -> None:
        while self.count < count:
            self._beat.clear()
            await self._beat.wait()

    async def cause(self, count: int, clock: FakeClock) -> None:
        """Advance the clock from one heartbeat to the next."""
        for _ in range(count):
            clock.advance(0.35 * self.ttl_ms / 1_000)
            await self.wait_for(self.count + 1)


def serve_session(node: Node, ttl_ms: int) -> Beats:
    """Let a node open, renew and close sessions, and grant and release leases in them."""
    beats = Beats(ttl_ms)
    opened = session_pb2.Session(id="session-1", holder="resizer-7", ttl_ms=ttl_ms, remaining_ms=ttl_ms)
    node.answer("OpenSession", session_pb2.OpenSessionResponse(session=opened))
    node.answer("RenewSession", beats)
    node.answer("CloseSession", session_pb2.CloseSessionResponse())
    node.answer("Acquire", acquired(session_id="session-1", ttl_ms=ttl_ms, remaining_ms=ttl_ms))
    node.answer("Release", lease_pb2.ReleaseResponse())
    return beats


def truck_to(*nodes: Node, timeout: float = 5.0) -> Truck:
    return truck_of(list(nodes), loop_ns, timeout=timeout)


async def outlives(session: Session, beats: Beats, count: int) -> bool:
    """Whether so many more heartbeats get through before it is lost."""
    more = asyncio.create_task(beats.wait_for(beats.count + count))
    lost = asyncio.create_task(session.lost.wait())
    await asyncio.wait([more, lost], return_when=asyncio.FIRST_COMPLETED)
    lost.cancel()
    more.cancel()
    return not session.lost.is_set()
