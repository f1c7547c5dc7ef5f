"""Skips time for the cluster's clients in the test's process, and crashes their sessions.

It moves deadlines, not the clients' clock: a jump of the clock would also end the sessions that live through a skip.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import wait
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakSet

from typing_extensions import override

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.client.calls.leases import HeldLeases
from garbagetruck.client.connection.process import PROCESS
from garbagetruck.client.observer import Observer
from garbagetruck.client.session import Session
from garbagetruck.client.worker import Offer

BEAT_S_MAX = 30.0
CLOSED_POLL_S = 0.05


@dataclass(eq=False)
class Clients(Observer):
    """Any thread may add to its collections, so iterate over copies. Sessions and workers come with their loops."""

    leases: WeakSet[HeldLeases] = field(default_factory=WeakSet)
    sessions: dict[Session, asyncio.AbstractEventLoop] = field(default_factory=dict)
    workers: list[tuple[Offer, asyncio.AbstractEventLoop]] = field(default_factory=list)

    @override
    def client_made(self, leases: HeldLeases) -> None:
        self.leases.add(leases)

    @override
    def session_opened(self, session: Session) -> None:
        self.sessions[session] = asyncio.get_running_loop()

    @override
    @contextmanager
    def working(self, offer: Offer) -> Iterator[None]:
        self.workers.append(worker := (offer, asyncio.get_running_loop()))
        try:
            yield
        finally:
            self.workers.remove(worker)

    def skip(self, duration_ms: int) -> None:
        """Time passes for the leases without a session. Sessions beat instead, unless an outage prevents that."""
        PROCESS.wait_for_exits()
        for lease in (each for held in self.leases.copy() for each in held.all() if not each.session_id):
            lease.deadline.until_ns -= duration_ms * NS_PER_MS
        if self.outage:
            for session in self.sessions.copy():
                session.skip(duration_ms)
        else:
            self.beat()

    def beat(self) -> None:
        self._on_sessions(lambda each: each.beat_now(BEAT_S_MAX), None)

    def crash(self, holder: str | None) -> None:
        self._on_sessions(lambda each: each.crash("the test has crashed its holder"), holder)

    def _on_sessions(self, act: Callable[[Session], Coroutine[Any, Any, None]], holder: str | None) -> None:
        for session, loop in self.sessions.copy().items():
            if session.is_beating and holder in (None, session.holder):
                _run_for(session, act(session), loop)


def _run_for(session: Session, work: Coroutine[Any, Any, None], loop: asyncio.AbstractEventLoop) -> None:
    """Another thread may close the session or its client meanwhile. That is no error, and ends the wait."""
    ended = asyncio.run_coroutine_threadsafe(work, loop)
    while not ended.done() and not loop.is_closed():
        wait([ended], CLOSED_POLL_S)
    if not ended.done():
        work.close()
    elif session.is_beating and not ended.cancelled():
        ended.result()
