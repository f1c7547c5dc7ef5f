"""Simulates the passing of time, and crashes, for the test cluster's clients in the test's own process.

Time is skipped by moving lease deadlines earlier. Moving the clients' clock instead would also expire the sessions that
should survive the skip.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import wait
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, override
from weakref import WeakSet

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.client.calls.leases import HeldLeases
from garbagetruck.client.connection.process import PROCESS
from garbagetruck.client.observer import Observer
from garbagetruck.client.session import Session
from garbagetruck.client.worker.protocol import Offer

BEAT_S_MAX = 30.0
CLOSED_POLL_S = 0.05


@dataclass(eq=False)
class Clients(Observer):
    """Tracks the leases, sessions and workers of every client in this process that connects to the test cluster.

    Each session and worker is stored with its event loop. Any thread may add to these collections, so iterate over
    copies.
    """

    leases: WeakSet[HeldLeases] = field(default_factory=WeakSet)
    sessions: dict[Session, asyncio.AbstractEventLoop] = field(default_factory=dict)
    workers: list[tuple[Offer, asyncio.AbstractEventLoop]] = field(default_factory=list)

    @override
    def on_client_created(self, leases: HeldLeases) -> None:
        self.leases.add(leases)

    @override
    def on_session_opened(self, session: Session) -> None:
        self.sessions[session] = asyncio.get_running_loop()

    @override
    @contextmanager
    def track_worker(self, offer: Offer) -> Iterator[None]:
        worker = (offer, asyncio.get_running_loop())
        self.workers.append(worker)
        try:
            yield
        finally:
            self.workers.remove(worker)

    def skip(self, duration_ms: int) -> None:
        """Simulate that `duration_ms` has passed for the clients in this process.

        The deadline of each lease without a session moves earlier by that time. Each session sends a heartbeat instead.
        During a simulated outage, a session's deadline moves earlier too.
        """
        PROCESS.wait_for_background_block_exits()
        for held in self.leases.copy():
            for lease in held.all_leases():
                if not lease.session_id:
                    lease.deadline.until_ns -= duration_ms * NS_PER_MS
        if self.outage:
            for session in self.sessions.copy():
                session.skip(duration_ms)
        else:
            self.send_heartbeats()

    def send_heartbeats(self) -> None:
        self._run_on_live_sessions(lambda each: each.beat_now(BEAT_S_MAX), None)

    def crash(self, holder: str | None) -> None:
        """Stop the heartbeats of this holder's sessions, or of all sessions if `holder` is None."""
        self._run_on_live_sessions(
            lambda each: each.crash("the test has simulated a crash of the session's holder"), holder
        )

    def _run_on_live_sessions(self, act: Callable[[Session], Coroutine[Any, Any, None]], holder: str | None) -> None:
        for session, loop in self.sessions.copy().items():
            if session.is_beating and holder in (None, session.holder):
                _run_on_session_loop(session, act(session), loop)


def _run_on_session_loop(session: Session, work: Coroutine[Any, Any, None], loop: asyncio.AbstractEventLoop) -> None:
    """Run `work` on the session's event loop, and wait for it.

    If another thread closes the session or its client meanwhile, this returns without an error.
    """
    ended = asyncio.run_coroutine_threadsafe(work, loop)
    while not ended.done() and not loop.is_closed():
        wait([ended], CLOSED_POLL_S)
    if not ended.done():
        work.close()
    elif session.is_beating and not ended.cancelled():
        ended.result()
