"""Puts a silent session into the state behind a test's API."""

from garbagetruck.cluster.machine.records.operations import RenewSessions
from tests.unit.api.callers import Caller, file


async def silent_session(api):
    """Return its id. It has a lease, and has had a stream that this node does not know."""
    caller, gateway = Caller(api.channel), api.gateway
    session = (await caller("OpenSession", holder="app", ttl_ms=1_000)).session.id
    await caller.acquire(session, holder="app", session_id=session, cleanup=file(session))
    gateway.apply(RenewSessions(gateway.clock_ms, "default", (session,), stream_id="elsewhere"))
    gateway.apply(at_ms=gateway.clock_ms + 5_000)
    return session
