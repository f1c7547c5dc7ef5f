"""`AttachSession`: while its stream is open, this node renews a session whose heartbeats are overdue.

`machine/overdue.py` decides what such a renewal does, and `stream_closes` what the stream's close means. A stream
that waits adds nothing to the log.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, suppress

from msgspec.structs import replace

from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.api import access, errors, lease
from garbagetruck.cluster.api.call import Call, require
from garbagetruck.cluster.api.stream_closes import Watched, on_time_ms
from garbagetruck.cluster.errors import OperatingError
from garbagetruck.cluster.gateway import Consistency
from garbagetruck.cluster.machine.operations import RenewSessions
from garbagetruck.v1.session_pb2 import AttachSessionRequest, AttachSessionResponse

QUIET_S_MIN = 5.0
QUIET_S_MAX = 20.0
RESPONSES_PER_S = 250
"""A proxy closes a stream that is quiet for long, often after 30 s. So each gets a response now and then: at this rate
for all streams together, within those bounds."""
AGE_MS_MAX = 1_000
"""A follower's clock moves only with entries. An older entry suggests an outage, in which cluster time stands still."""
LATE_S_MAX = 2.0
PROBE_S = 0.1
PROBE_EVERY_S = 1.0
"""A proxy may notice that a client was killed only when it passes on a response. So one comes shortly before each
renewal, but so rarely that an hour's responses fit into the client's window."""
RETRY_S_MIN = 0.05
RETRY_S_MAX = 0.5
DENIED_S_MAX = 60.0
"""A stream outlasts a mistake in the grants, because its client may be unable to open another. But not for longer."""


async def attach_session(call: Call, request: AttachSessionRequest) -> AsyncIterator[AttachSessionResponse]:
    require("session_id", request.session_id)
    if not 0 <= request.heartbeat_ms <= DAY_MS:
        raise errors.invalid("heartbeat_ms", f"is {request.heartbeat_ms}; it must be 0 (not known) to {DAY_MS}")
    if refusal := call.node.machine.check_feature_level([_by_stream(call, request)]):
        raise errors.of_refusal(refusal)
    began_s = asyncio.get_running_loop().time()
    stream_id = call.node.draw_id()
    opening = RenewSessions(call.entered_ms, call.namespace, (request.session_id,), stream_id=stream_id)
    if call.node.machine.features.silence_waits:
        opening = replace(opening, on_time_ms=on_time_ms(request.heartbeat_ms))
    ttl_ms = await lease.renew_one_session(call, opening)
    on_time_s = min(ttl_ms // 2, on_time_ms(request.heartbeat_ms)) / 1_000
    stream = Watched(call.namespace, request.session_id, stream_id, ttl_ms / 1_000, on_time_s, began_s)
    own_streams = call.node.streams.own_streams
    with own_streams.serving(request.session_id):
        if await _due_in_ms(call, stream) is None:
            await call.read()  # the session has not reached this node yet
        try:
            async with aclosing(_serve(call, request, stream)) as responses:
                async for response in responses:
                    yield response
        except (asyncio.CancelledError, GeneratorExit):
            if not call.node.stream_closes.is_stopped:
                own_streams.record_stream_end(stream_id)
            if not call.has_deadline:  # that would end the stream of a program that runs on
                call.node.stream_closes.add(stream)
            raise


async def _serve(
    call: Call, request: AttachSessionRequest, stream: Watched
) -> AsyncGenerator[AttachSessionResponse, None]:
    loop = asyncio.get_running_loop()
    respond_at_s = 0.0
    probe_at_s = 0.0
    retry_s = RETRY_S_MIN
    allowed_s = responded_s = loop.time()
    while (due_in_ms := await _due_in_ms(call, stream)) is not None:
        if not call.rights.is_revoked(call.namespace):
            allowed_s = loop.time()
        elif loop.time() > allowed_s + DENIED_S_MAX:
            await access.authorize(call, request)
        probes = due_in_ms <= 0 and loop.time() >= probe_at_s
        if probes or loop.time() >= min(respond_at_s, stream.probe_s(responded_s)):
            quiet_s = min(max(len(call.node.session_streams) / RESPONSES_PER_S, QUIET_S_MIN), QUIET_S_MAX)
            valid_for_s = quiet_s + LATE_S_MAX if call.node.gateway.header().leader_id else 0
            yield AttachSessionResponse(valid_for_ms=round(valid_for_s * 1_000))
            responded_s = loop.time()
            respond_at_s = loop.time() + quiet_s
        if probes:
            probe_at_s = loop.time() + PROBE_EVERY_S
            await asyncio.sleep(PROBE_S)
        if due_in_ms > 0:
            wait_s = due_in_ms / 1_000
            retry_s = RETRY_S_MIN
        else:
            wait_s = retry_s
            retry_s = min(2 * retry_s, RETRY_S_MAX)
            with suppress(errors.CallError, OperatingError):  # the grant or the leader may be back in time
                await _renew(call, request)
        await asyncio.sleep(min(wait_s, min(respond_at_s, stream.probe_s(responded_s)) - loop.time()))


async def _due_in_ms(call: Call, stream: Watched) -> int | None:
    view = await call.node.gateway.read(Consistency.STALE, timeout_s=RETRY_S_MAX)
    stream.look(view)
    clock_ms = max(view.clock_ms, view.machine.clock_ms + min(view.age_ms, AGE_MS_MAX))
    return view.machine.stream_due_in_ms(stream.session_id, clock_ms)


async def _renew(call: Call, request: AttachSessionRequest) -> None:
    """Judge the stream by the grants of this moment, and renew the session if that is due. Raises a refusal."""
    call.restart_timeout()
    if call.rights.checked:
        call.rights.identify()
        await access.authorize(call, request)
    await lease.renew_one_session(call, _by_stream(call, request))


def _by_stream(call: Call, request: AttachSessionRequest) -> RenewSessions:
    return RenewSessions(call.entered_ms, call.namespace, (request.session_id,), by_stream=True)
