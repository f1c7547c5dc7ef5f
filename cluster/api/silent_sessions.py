"""Asks every node whether a session's holder is still connected, before `CloseSilentSession` closes the session (I18).

The holder could connect between these questions and the close. So the close operation carries the time of the last
heartbeat that was known before the nodes were asked. Opening a stream counts as a heartbeat, so the state machine
refuses the close if the holder has connected since then.
"""

import asyncio
from collections.abc import Mapping

from garbagetruck.base.durations import format_duration
from garbagetruck.cluster.api import errors
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.gateway import PeerUnreachable
from garbagetruck.cluster.machine.holders import Spared, build_silent_close_refusal
from garbagetruck.cluster.machine.records import MemberRole
from garbagetruck.cluster.open_streams import RECONNECT_MS, Sighting

ASK_S_MAX = 2.0


async def require_holder_disconnected(call: Call, session_id: str) -> int:
    """Raise `CallError` if the session's holder has, or may have, an open stream to a node.

    Otherwise return the time of the session's last heartbeat, or 0 if the session is unknown or has ended.
    """
    view = await call.read()
    session = view.machine.session(session_id, view.clock_ms)
    heard_ms = view.machine.last_session_renewal_ms(session_id)
    if session is None or heard_ms is None or session.namespace != call.namespace:
        return 0  # The session is unknown or has ended. The state machine handles both cases.
    stream_id = view.machine.latest_stream_id(session_id)
    if not stream_id:
        return heard_ms
    # A learner that has not announced its feature level has never served a client, so it is not asked.
    nodes = [each.id for each in view.machine.members() if each.feature_level or each.role is not MemberRole.LEARNER]
    answers = await asyncio.gather(*(_query_stream_state(call, each, session_id, stream_id) for each in nodes))
    if found := _reason_to_keep_session(dict(zip(nodes, answers, strict=True))):
        raise errors.from_refusal(build_silent_close_refusal(session.holder, *found))
    return heard_ms


async def _query_stream_state(call: Call, node_id: str, session_id: str, stream_id: str) -> Sighting | None:
    """Ask one node about the state of the session's stream. Return None if the node does not answer in time."""
    try:
        async with asyncio.timeout(min(ASK_S_MAX, call.timeout_s / 2)):
            return await call.node.streams.query_stream_state(node_id, session_id, stream_id)
    except PeerUnreachable, TimeoutError:
        return None


def _reason_to_keep_session(answers: Mapping[str, Sighting | None]) -> tuple[Spared, str] | None:
    """Return (reason, explanation) if the nodes' answers show that the holder may be connected, or else None."""

    def nodes_that_answered(answer: Sighting | None) -> str:
        return " or ".join(sorted(node_id for node_id, each in answers.items() if each is answer))

    if nodes := nodes_that_answered(Sighting.OPEN):
        return Spared.CONNECTED, f"is connected: its stream to {nodes} is open"
    if nodes_that_answered(Sighting.ENDED):
        return None
    if nodes := nodes_that_answered(None):
        return Spared.NODE_UNREACHABLE, f"may be connected to {nodes}, which did not answer"
    if nodes := nodes_that_answered(Sighting.RESTARTED):
        ago = format_duration(RECONNECT_MS)
        cause = f"may only have lost its stream when {nodes} restarted, less than {ago} ago"
        return Spared.NODE_RESTARTED, f"{cause}; try again when that time has passed"
    return None
