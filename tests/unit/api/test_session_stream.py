"""`AttachSession`: a node renews an overdue session while its stream is open, and may do so."""

import asyncio
import math

import grpc
import pytest

from garbagetruck.client.connection.connection import ATTEMPT_S_MAX
from garbagetruck.client.session.stream import HEARTBEAT_S_MAX
from garbagetruck.cluster.api import session_stream, stream_closes
from garbagetruck.cluster.api.call import ApiLimits
from garbagetruck.cluster.api.server import OPTIONS
from garbagetruck.cluster.errors import NoLeader
from garbagetruck.cluster.machine.records.operations import NoteRefusal, NoteStreamClosed
from tests.support.waiting import eventually
from tests.unit.api.callers import Caller, file, grant
from tests.unit.api.stand import closed, stand

TTL_MS = 200
GRANTS = grant("app", "client", cleanups=["*"]) + grant("other", "client")


async def attached(api, name="", ttl_ms=TTL_MS):
    """A session with a lease, and its open stream."""
    caller = Caller(api.channel, name)
    session = (await caller("OpenSession", holder="app", ttl_ms=ttl_ms)).session.id
    await caller.acquire(session, holder="app", session_id=session, cleanup=file(session))
    stream = caller.start("AttachSession", session_id=session)
    assert await stream.read() is not grpc.aio.EOF
    return session, stream


def left_ms(api, session):
    return api.gateway.machine.session(session, api.gateway.clock_ms).remaining_ms


def pass_time(api, by_ms):
    api.gateway.apply(at_ms=api.gateway.clock_ms + by_ms)


async def test_i15_open_stream_renews_overdue_session(api):
    session, stream = await attached(api)
    for _ in range(3):
        pass_time(api, 150)
        await eventually(lambda: left_ms(api, session) == TTL_MS)
    stream.cancel()
    await eventually(lambda: not api.backend.session_streams)
    assert left_ms(api, session) == TTL_MS, "the end of a stream ends nothing"


async def test_idle_stream_gets_responses_and_writes_nothing(api, monkeypatch):
    monkeypatch.setattr(session_stream, "QUIET_S_MIN", 0.01)
    _, stream = await attached(api)
    with api.untouched():
        for _ in range(3):
            assert await stream.read() is not grpc.aio.EOF


async def test_response_comes_before_a_renewal(api):
    """A proxy may need it to notice that the client is gone."""
    session, stream = await attached(api)
    pass_time(api, 150)
    await eventually(lambda: left_ms(api, session) == TTL_MS)
    async with asyncio.timeout(session_stream.QUIET_S_MIN / 2):
        assert (await stream.read()).valid_for_ms


async def test_two_responses_come_while_a_close_would_show_an_exit():
    """HAProxy needs both to notice a kill."""
    for on_time_s, beat_s in ((0.5, 1 / 3), (10.5, 7)):
        stream = stream_closes.Watched("default", "session", "stream", 2 * on_time_s, on_time_s, heard_s=100.0)
        first_s = stream.next_probe_time_s(responded_s=99.0)
        assert 100 + beat_s < first_s < stream.next_probe_time_s(first_s) < 100 + stream.on_time_s
        assert stream.next_probe_time_s(100 + stream.on_time_s) == math.inf


def test_i18_heartbeats_that_pass_after_a_lost_ping_show_no_exit():
    """When only answers are dropped, one heartbeat gets through on each connection."""
    last_ms = 1_000 * (HEARTBEAT_S_MAX + 2 * ATTEMPT_S_MAX)
    assert last_ms + stream_closes.on_time_ms(1_000 * HEARTBEAT_S_MAX) < stream_closes.PING_TIMEOUT_MS
    assert stream_closes.on_time_ms(0) > 20_000, "an older client beats that often with a TTL of a minute"


async def test_stream_outlasts_an_election(api):
    session, _stream = await attached(api)
    api.gateway.failure = NoLeader("none")
    pass_time(api, 150)
    await api.gateway.asked(len(api.gateway.timeouts_s) + 2)
    api.gateway.failure = None
    await eventually(lambda: left_ms(api, session) == TTL_MS)


async def test_stream_ends_with_its_session(api):
    session, stream = await attached(api)
    await Caller(api.channel)("CloseSession", session_id=session)
    assert await stream.read() is grpc.aio.EOF
    assert await Caller(api.channel).reason("AttachSession", session_id=session) == "SESSION_ENDED"


async def test_i12_each_renewal_is_judged_by_the_grants_of_its_moment(tmp_path):
    access = closed(tmp_path, GRANTS)
    async with stand(access=access) as api:
        session, _stream = await attached(api, "app")
        assert await Caller(api.channel, "other").reason("AttachSession", session_id=session) == "PERMISSION_DENIED"
        await Caller(api.channel, "app")("RenewSession", session_id=session)
        (tmp_path / "grants.toml").write_text(grant("other", "client"))
        access.refresh()
        api.gateway.submitted.clear()
        pass_time(api, 150)
        await eventually(lambda: api.gateway.submitted)
        assert {type(each) for each in api.gateway.submitted} == {NoteRefusal}
        pass_time(api, 100)
        assert api.gateway.machine.resource("default", session).holds


async def test_streams_have_their_own_limit():
    async with stand(ApiLimits(streams_max=1)) as api:
        (session, _stream), caller = await attached(api), Caller(api.channel)
        assert await caller.reason("AttachSession", session_id=session) == "OVERLOADED"
        assert await caller.reason("KeepSessionAlive", session_ids=[session]) == "OK"


async def test_i15_one_tenant_cannot_take_all_streams(tmp_path):
    async with stand(ApiLimits(streams_max=20), access=closed(tmp_path, GRANTS)) as api:
        (session, _first), greedy, other = (
            await attached(api, "app", 60_000),
            *(Caller(api.channel, each) for each in ("app", "other")),
        )
        streams = [greedy.start("AttachSession", session_id=session) for _ in range(9)]
        await asyncio.gather(*(each.read() for each in streams))
        assert await greedy.reason("AttachSession", session_id=session) == "OVERLOADED"
        assert await greedy.reason("AttachSession", session_id=session, namespace="team") == "OVERLOADED"
        own = (await other("OpenSession", holder="other", ttl_ms=60_000)).session.id
        assert await other.reason("AttachSession", session_id=own) == "OK"


async def test_idle_stream_ends_after_its_token_was_revoked(tmp_path, monkeypatch):
    monkeypatch.setattr(session_stream, "DENIED_S_MAX", 0.05)
    monkeypatch.setattr(session_stream, "QUIET_S_MIN", 0.02)
    access = closed(tmp_path, GRANTS)
    async with stand(access=access) as api:
        _, _stream = await attached(api, "app", 60_000)
        (tmp_path / "grants.toml").write_text(grant("other", "client"))
        access.refresh()
        await eventually(lambda: not api.backend.session_streams)
        assert await reports(api) == 0


async def test_stream_does_not_delay_a_stop(api):
    _, _stream = await attached(api)
    async with asyncio.timeout(10):
        await api.server.leave(grace_s=60)


# -- Closes ------------------------------------------------------------------------------------------------------------


@pytest.fixture
def settle(monkeypatch):
    monkeypatch.setattr(stream_closes, "SETTLE_S_MAX", 0.2)


async def close(api, stream):
    stream.cancel()
    await eventually(lambda: not api.backend.session_streams, period_s=0.001)


async def reports(api):
    await eventually(lambda: not api.backend.stream_closes)
    return sum(isinstance(each, NoteStreamClosed) for each in api.gateway.submitted)


async def test_close_is_reported_once_there_is_a_leader(api, settle):
    _, stream = await attached(api, ttl_ms=60_000)
    api.gateway.failure, reads = NoLeader("none"), len(api.gateway.reads)
    await close(api, stream)
    await eventually(lambda: len(api.gateway.reads) >= reads + 2)
    api.gateway.failure = None
    assert await reports(api) == 1


@pytest.mark.parametrize(("then", "is_exit"), [("Acquire", True), ("RenewSession", False), ("AttachSession", False)])
async def test_close_is_reported_at_once_and_again_after_a_last_call(api, then, is_exit):
    session, stream = await attached(api, ttl_ms=60_000)
    await close(api, stream)
    await eventually(lambda: isinstance(api.gateway.submitted[-1], NoteStreamClosed), period_s=0.001)
    pass_time(api, 5)
    call = Caller(api.channel).start(then, session_id=session, **({"resource": "last"} if then == "Acquire" else {}))
    await (call.read() if then == "AttachSession" else call)
    assert await reports(api) == 1 + is_exit


async def test_i1_close_after_a_long_silence_may_be_a_timeout(api, settle, monkeypatch):
    """Cluster time stands still here, as in an outage."""
    assert min(each for key, each in OPTIONS.items() if "timeout" in key) > stream_closes.ON_TIME_MS_MAX
    monkeypatch.setattr(stream_closes, "ON_TIME_MS_MAX", 50)
    monkeypatch.setattr(stream_closes, "FIRST_PROBE_SHARE", 1.0)
    monkeypatch.setattr(session_stream, "QUIET_S_MIN", 0.06)
    _, stream = await attached(api, ttl_ms=3_600_000)
    await stream.read()
    await close(api, stream)
    assert await reports(api) == 0


async def test_i1_streams_that_the_node_ends_are_no_exits(api, settle):
    _, _stream = await attached(api, ttl_ms=60_000)
    await api.server.stop(grace_s=0)
    await eventually(lambda: not api.backend.session_streams)
    assert await reports(api) == 0
