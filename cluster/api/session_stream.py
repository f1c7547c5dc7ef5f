"""Serves `AttachSession`: while a session's stream is open, this node renews the session if its heartbeats are late.

`machine/holders/overdue.py` decides what such a renewal does, and `stream_closes.py` decides what it means when the
stream closes. While the heartbeats are on time, an open stream adds nothing to the Raft log.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, suppress

from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.api import access, errors, lease
from garbagetruck.cluster.api.call import Call, require
from garbagetruck.cluster.api.stream_closes import Watched, on_time_ms
from garbagetruck.cluster.errors import OperatingError
from garbagetruck.cluster.gateway import Consistency
from garbagetruck.cluster.machine.records.operations import RenewSessions
from garbagetruck.v1.session_pb2 import AttachSessionRequest, AttachSessionResponse

QUIET_S_MIN = 5.0
QUIET_S_MAX = 20.0
RESPONSES_PER_S = 250
"""The total rate of keep-alive responses on all session streams.

A proxy closes a stream that is idle for long, often after 30 s, so each stream gets periodic responses. The interval on
one stream stays between `QUIET_S_MIN` and `QUIET_S_MAX`.
"""
AGE_MS_MAX = 1_000
"""The limit on the elapsed time that a node adds to its last log entry's time, to estimate the current cluster time.

A follower must estimate, because its clock advances only with log entries. If the last entry is older than this limit,
an outage is likely, and cluster time stops during an outage.
"""
LATE_S_MAX = 2.0
"""How late a keep-alive response may be. Each response adds this margin for the next one to its `valid_for_ms`."""
PROBE_S = 0.1
"""The delay between sending a response on a session's stream and renewing the session.

If the client is dead, a proxy notices when it forwards the response. The delay lets the proxy close the stream first.
"""
PROBE_EVERY_S = 1.0
"""The shortest interval between the responses that a node sends to test whether a session's client is alive.

The node sends one before it renews the session, because a proxy may notice a killed client only when it forwards a
response. The interval is long enough for an hour's responses to fit into the client's HTTP/2 flow control window.
"""
RETRY_S_MIN = 0.05
RETRY_S_MAX = 0.5
DENIED_S_MAX = 60.0
"""How long a session's stream stays open after the caller has lost its permission to lease.

The delay lets the stream survive a brief mistake in the grants file. If the stream were closed, the client might be
unable to open another one.
"""


async def attach_session(call: Call, request: AttachSessionRequest) -> AsyncIterator[AttachSessionResponse]:
    """Keep a stream open for a session, and renew the session while its heartbeats are late.

    If the client's side closes the stream, `StreamCloses` decides whether to report that the holder has exited.
    """
    require("session_id", request.session_id)
    if not 0 <= request.heartbeat_ms <= DAY_MS:
        raise errors.invalid("heartbeat_ms", f"is {request.heartbeat_ms}; it must be 0 (not known) to {DAY_MS}")
    began_s = asyncio.get_running_loop().time()
    stream_id = call.node.draw_id()
    opening = RenewSessions(
        call.entered_ms,
        call.namespace,
        (request.session_id,),
        stream_id=stream_id,
        on_time_ms=on_time_ms(request.heartbeat_ms),
    )
    ttl_ms = await lease.renew_one_session(call, opening)
    on_time_s = min(ttl_ms // 2, on_time_ms(request.heartbeat_ms)) / 1_000
    stream = Watched(call.namespace, request.session_id, stream_id, ttl_ms / 1_000, on_time_s, began_s)
    own_streams = call.node.streams.own_streams
    with own_streams.serving(request.session_id):
        if await _renewal_due_in_ms(call, stream) is None:
            await call.read()  # The session has not been replicated to this node yet.
        try:
            async with aclosing(_run_session_stream(call, request, stream)) as responses:
                async for response in responses:
                    yield response
        except asyncio.CancelledError, GeneratorExit:
            if not call.node.stream_closes.is_stopped:
                own_streams.record_stream_end(stream_id)
            if not call.has_deadline:  # A gRPC deadline can end the stream although the program still runs.
                call.node.stream_closes.add(stream)
            raise


async def _run_session_stream(
    call: Call, request: AttachSessionRequest, stream: Watched
) -> AsyncGenerator[AttachSessionResponse]:
    """Yield keep-alive responses, and renew the session whenever that is due, until the session has ended."""
    loop = asyncio.get_running_loop()
    respond_at_s = 0.0
    probe_at_s = 0.0
    retry_s = RETRY_S_MIN
    allowed_s = responded_s = loop.time()
    while (due_in_ms := await _renewal_due_in_ms(call, stream)) is not None:
        if not call.rights.is_lease_access_revoked(call.namespace):
            allowed_s = loop.time()
        elif loop.time() > allowed_s + DENIED_S_MAX:
            await access.authorize(call, request)
        should_probe = due_in_ms <= 0 and loop.time() >= probe_at_s
        if should_probe or loop.time() >= min(respond_at_s, stream.next_probe_time_s(responded_s)):
            quiet_s = min(max(len(call.node.session_streams) / RESPONSES_PER_S, QUIET_S_MIN), QUIET_S_MAX)
            valid_for_s = quiet_s + LATE_S_MAX if call.node.gateway.header().leader_id else 0
            yield AttachSessionResponse(valid_for_ms=round(valid_for_s * 1_000))
            responded_s = loop.time()
            respond_at_s = loop.time() + quiet_s
        if should_probe:
            probe_at_s = loop.time() + PROBE_EVERY_S
            await asyncio.sleep(PROBE_S)
        if due_in_ms > 0:
            wait_s = due_in_ms / 1_000
            retry_s = RETRY_S_MIN
        else:
            wait_s = retry_s
            retry_s = min(2 * retry_s, RETRY_S_MAX)
            # A failed renewal is retried, because access or a leader may be restored before the session expires.
            with suppress(errors.CallError, OperatingError):
                await _renew_attached_session(call, request)
        await asyncio.sleep(min(wait_s, min(respond_at_s, stream.next_probe_time_s(responded_s)) - loop.time()))


async def _renewal_due_in_ms(call: Call, stream: Watched) -> int | None:
    """Return the time until the stream should renew its session, or None if the local state has no such session."""
    view = await call.node.gateway.read(Consistency.STALE, timeout_s=RETRY_S_MAX)
    stream.update_last_heartbeat(view)
    clock_ms = max(view.clock_ms, view.machine.clock_ms + min(view.age_ms, AGE_MS_MAX))
    return view.machine.stream_due_in_ms(stream.session_id, clock_ms)


async def _renew_attached_session(call: Call, request: AttachSessionRequest) -> None:
    """Authorize the stream against the current grants, and renew its session. Raise `CallError` if that is refused."""
    call.restart_timeout()
    if call.rights.checked:
        call.rights.identify()
        await access.authorize(call, request)
    renewal = RenewSessions(call.entered_ms, call.namespace, (request.session_id,), by_stream=True)
    await lease.renew_one_session(call, renewal)
