"""Reports to the cluster that a session's stream has closed, if the close shows that the holder's program has exited.

gRPC does not give the reason why a call was cancelled. So a close is reported only if it has no other explanation:

- The holder's last heartbeat was so recent that no heartbeat was overdue, and no ping can have timed out.
- This node is not stopping, and has not answered a heartbeat for the session since the close.

A lost report only delays the cleanup, because the holder then counts as silent, and the cluster waits for it.
`machine/holders/streams.py` records the reports that arrive.
"""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from math import inf

from garbagetruck.cluster.errors import OperatingError
from garbagetruck.cluster.gateway import Consistency, Gateway, ReadView
from garbagetruck.cluster.machine.holders import ON_TIME_MS_MAX
from garbagetruck.cluster.machine.records.operations import NoteStreamClosed

PING_TIMEOUT_MS = 25_000
FIRST_PROBE_SHARE = 0.75
"""The delay between a heartbeat and the first probe, as a fraction of `Watched.on_time_s`.

A probe is an extra response on the session's stream, which makes a proxy notice that the client was killed.
"""
NEXT_PROBE_SHARE = 0.06
"""The interval between the responses that test whether a client is still there, as a fraction of `Watched.on_time_s`.

One such response is not enough, because HAProxy notices a killed client only when it forwards the second one.
"""
SETTLE_S_MAX = 1.0
"""The longest delay before the close of a session's stream is reported to the cluster a second time.

The second report is needed because the program's last calls may have renewed the session after the first report.
"""
TIMEOUT_S = 3.0
RETRY_S = 0.2


def on_time_ms(heartbeat_ms: int) -> int:
    """Return how long after a heartbeat the next one counts as late. Callers also cap this at half of the TTL.

    The result plus the interval between heartbeats should be less than the timeout of gRPC's keep-alive pings. The
    reason is that a heartbeat can still arrive after a ping was lost. If that heartbeat still counted as recent when
    the ping timed out and closed the stream, the close could be mistaken for the program's exit.
    """
    if not heartbeat_ms:
        return int(ON_TIME_MS_MAX)
    return int(min(ON_TIME_MS_MAX, 1.5 * heartbeat_ms))


@dataclass(slots=True)
class Watched:
    """A session's stream, with the time of its holder's last heartbeat.

    That time is tracked on this node's clock, because cluster time stops during an outage.
    """

    namespace: str
    session_id: str
    stream_id: str
    ttl_s: float
    on_time_s: float
    """The time after a heartbeat within which the stream must close for that to count as the program's exit."""
    heard_s: float
    """The time of the last heartbeat, on the event loop's clock."""
    heard_ms: int | None = None
    """The time of the last heartbeat in cluster time, or None if the session is not known."""
    offset_s: float = inf
    """The event loop's clock minus cluster time, as of the last `update_last_heartbeat`.

    The offset converts a heartbeat's cluster time to the loop's clock. The true offset only grows, so an outdated value
    can make a heartbeat seem older than it is, but never newer.
    """

    def next_probe_time_s(self, responded_s: float) -> float:
        """Return when to send the next extra response, which makes a proxy notice that the client was killed.

        The proxy must notice within `on_time_s` of the last heartbeat. Return infinity if it is already too late for
        that.
        """
        due_s = max(self.heard_s + FIRST_PROBE_SHARE * self.on_time_s, responded_s + NEXT_PROBE_SHARE * self.on_time_s)
        return due_s if due_s < self.heard_s + self.on_time_s else inf

    def update_last_heartbeat(self, view: ReadView) -> None:
        """Update the time of the last heartbeat from a view of the state."""
        now_s = asyncio.get_running_loop().time()
        heard_ms = view.machine.last_session_renewal_ms(self.session_id)
        offset_s = now_s - (view.age_ms + view.machine.clock_ms) / 1_000 if view.age_ms >= 0 else -inf
        if self.heard_ms is not None and heard_ms is not None and heard_ms != self.heard_ms:
            self.heard_s = heard_ms / 1_000 + min(self.offset_s, offset_s)
        self.heard_ms = heard_ms
        self.offset_s = offset_s


class StreamCloses:
    """Reports closed session streams to the cluster, with one background task for each pending report."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._reports: dict[str, set[asyncio.Task[None]]] = {}
        """The pending reports by session id.

        A session can have several, as an older stream may close after the newest.
        """
        self._is_stopped = False

    def __len__(self) -> int:
        return len(self._reports)

    @property
    def is_stopped(self) -> bool:
        """True if this node is stopping, in which case the end of a stream shows nothing about its client."""
        return self._is_stopped

    def add(self, stream: Watched) -> None:
        """Start reporting the close of a stream. Call this when gRPC has cancelled the stream."""
        if self._is_stopped:
            return
        report = self._report_close(stream, asyncio.get_running_loop().time())
        task = asyncio.create_task(report, name="stream-close")
        self._reports.setdefault(stream.session_id, set()).add(task)
        task.add_done_callback(partial(self._remove_report, stream.session_id))

    def cancel_reports(self, session_id: str) -> None:
        """Cancel the pending reports that this session's stream has closed. Call this after answering its heartbeat.

        The heartbeat proves that the program is alive, because a dead program's calls are cancelled together with its
        stream.
        """
        for task in self._reports.get(session_id, ()):
            task.cancel()

    async def stop(self) -> None:
        """Cancel all pending reports of closed streams, and ignore streams that close later.

        Call this method before this node ends any stream itself.
        """
        self._is_stopped = True
        tasks = [task for some in self._reports.values() for task in some]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _remove_report(self, session_id: str, task: asyncio.Task[None]) -> None:
        self._reports[session_id].remove(task)
        if not self._reports[session_id]:
            del self._reports[session_id]

    async def _report_close(self, stream: Watched, closed_s: float) -> None:
        await self._submit_with_retries(stream, closed_s)
        await asyncio.sleep(min(stream.ttl_s / 4, SETTLE_S_MAX))
        await self._submit_with_retries(stream, closed_s)

    async def _submit_with_retries(self, stream: Watched, closed_s: float) -> None:
        """Submit the report, and retry for as long as the cluster is unavailable."""
        while True:
            # A retry cannot come too late, because no session expires while there is no leader.
            with suppress(OperatingError):
                return await self._submit_report(stream, closed_s)
            await asyncio.sleep(RETRY_S)

    async def _submit_report(self, stream: Watched, closed_s: float) -> None:
        """Report the closed stream to the cluster, by committing `NoteStreamClosed`.

        This is done only if the stream closed soon enough after a heartbeat, and the report would change the state.
        """
        view = await self._gateway.read(Consistency.LINEARIZABLE, timeout_s=TIMEOUT_S)
        stream.update_last_heartbeat(view)
        if stream.heard_ms is None or not view.machine.stream_close_changes_state(stream.session_id, stream.stream_id):
            return
        if closed_s - stream.heard_s < stream.on_time_s:
            entered_ms = self._gateway.entered_ms()
            note = NoteStreamClosed(entered_ms, stream.namespace, stream.session_id, stream.stream_id, stream.heard_ms)
            await self._gateway.submit([note], timeout_s=TIMEOUT_S)
