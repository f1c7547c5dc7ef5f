"""Tells the cluster when a session's stream was closed in a way that shows that its program is gone.

gRPC does not say why a call was cancelled. So a close is reported only if nothing else explains it:

- The holder was heard so shortly before that no heartbeat was overdue, and no ping has timed out.
- This node is not stopping, and has not answered a heartbeat of the session since.

A report that is lost only delays: the holder then counts as silent, and is waited for.
`machine/departures.py` records the others.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from math import inf

from garbagetruck.cluster.errors import OperatingError
from garbagetruck.cluster.gateway import Consistency, Gateway, ReadView
from garbagetruck.cluster.machine.departures import ON_TIME_MS_MAX
from garbagetruck.cluster.machine.operations import NoteStreamClosed

PING_TIMEOUT_MS = 25_000
FIRST_PROBE_SHARE, NEXT_PROBE_SHARE = 0.75, 0.06
"""Of the time in which a close shows an exit. HAProxy notices a kill only when it passes on the second response."""
SETTLE_S_MAX = 1.0
"""A close is reported at once, and again after this time: the program's last calls may have renewed the session."""
TIMEOUT_S = 3.0
RETRY_S = 0.2


def on_time_ms(heartbeat_ms: int) -> int:
    """After how long a heartbeat is late, unless half of the TTL is shorter.

    One may still arrive after a ping was lost. So this time and the pause before it should be below the ping's timeout.
    """
    return int(min(ON_TIME_MS_MAX, 1.5 * heartbeat_ms or inf))


@dataclass(slots=True)
class Watched:
    """A stream, and when its holder was last heard by this node's clock. Cluster time stands still in an outage."""

    namespace: str
    session_id: str
    stream_id: str
    ttl_s: float
    on_time_s: float
    """For how long after a heartbeat a close shows an exit."""
    heard_s: float
    heard_ms: int | None = None
    offset_s: float = inf
    """This node's clock minus cluster time, at the last look. It only grows, so a later heartbeat is dated early."""

    def probe_s(self, responded_s: float) -> float:
        """When a response is due that lets a proxy notice a kill in time. Infinite once it is too late for that."""
        due_s = max(self.heard_s + FIRST_PROBE_SHARE * self.on_time_s, responded_s + NEXT_PROBE_SHARE * self.on_time_s)
        return due_s if due_s < self.heard_s + self.on_time_s else inf

    def look(self, view: ReadView) -> None:
        now_s = asyncio.get_running_loop().time()
        heard_ms = view.machine.session_heard_ms(self.session_id)
        offset_s = now_s - (view.age_ms + view.machine.clock_ms) / 1_000 if view.age_ms >= 0 else -inf
        if self.heard_ms is not None and heard_ms is not None and heard_ms != self.heard_ms:
            self.heard_s = heard_ms / 1_000 + min(self.offset_s, offset_s)
        self.heard_ms = heard_ms
        self.offset_s = offset_s


class StreamCloses:
    """One task for each close that is still to be reported."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._reports: dict[str, set[asyncio.Task[None]]] = {}
        """By session. Its earlier stream may close after its latest."""
        self._is_stopped = False

    def __len__(self) -> int:
        return len(self._reports)

    @property
    def is_stopped(self) -> bool:
        """Whether this node is stopping, so that the end of a stream says nothing about its client."""
        return self._is_stopped

    def add(self, stream: Watched) -> None:
        """Call it when gRPC has cancelled the stream."""
        if self._is_stopped:
            return
        report = self._report(stream, asyncio.get_running_loop().time())
        task = asyncio.create_task(report, name="stream-close")
        self._reports.setdefault(stream.session_id, set()).add(task)
        task.add_done_callback(partial(self._forget, stream.session_id))

    def withdraw(self, session_id: str) -> None:
        """Call it when a heartbeat is answered. A dead program's calls were cancelled with its stream."""
        for task in self._reports.get(session_id, ()):
            task.cancel()

    async def stop(self) -> None:
        """Call it before this node ends any stream."""
        self._is_stopped = True
        tasks = [task for some in self._reports.values() for task in some]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _forget(self, session_id: str, task: asyncio.Task[None]) -> None:
        self._reports[session_id].remove(task)
        if not self._reports[session_id]:
            del self._reports[session_id]

    async def _report(self, stream: Watched, closed_s: float) -> None:
        await self._insist(stream, closed_s)
        await asyncio.sleep(min(stream.ttl_s / 4, SETTLE_S_MAX))
        await self._insist(stream, closed_s)

    async def _insist(self, stream: Watched, closed_s: float) -> None:
        while True:
            with suppress(OperatingError):  # the session cannot expire without a leader either
                return await self._submit(stream, closed_s)
            await asyncio.sleep(RETRY_S)

    async def _submit(self, stream: Watched, closed_s: float) -> None:
        view = await self._gateway.read(Consistency.LINEARIZABLE, timeout_s=TIMEOUT_S)
        stream.look(view)
        if stream.heard_ms is None or not view.machine.stream_close_changes_state(stream.session_id, stream.stream_id):
            return
        if closed_s - stream.heard_s < stream.on_time_s:
            entered_ms = self._gateway.entered_ms()
            note = NoteStreamClosed(entered_ms, stream.namespace, stream.session_id, stream.stream_id, stream.heard_ms)
            await self._gateway.submit([note], timeout_s=TIMEOUT_S)
