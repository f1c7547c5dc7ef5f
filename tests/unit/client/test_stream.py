"""A session with `resume` keeps one stream open, and works as before without it."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from garbagetruck.client import connect
from garbagetruck.client.connection import endpoints
from garbagetruck.client.errors import OutcomeUnknown
from garbagetruck.cluster.api import server, session_stream
from garbagetruck.cluster.api.call import ApiLimits
from garbagetruck.cluster.machine.records.operations import RenewSessions
from garbagetruck.v1 import session_pb2
from tests.support.waiting import eventually
from tests.unit.api.callers import grant, token
from tests.unit.api.stand import closed, stand
from tests.unit.client.fake_cluster import world
from tests.unit.client.outages import TTL_S, scene_of, thing


def streams(api):
    return api.backend.session_streams


def attempts(api):
    return sum(each.endswith("/AttachSession") for each in api.tally.started)


def renewed(scene):
    return [each.session_ids[0] for each in scene.gateway.submitted if isinstance(each, RenewSessions)]


@pytest.fixture(autouse=True)
def _patient(monkeypatch):
    monkeypatch.setattr(session_stream, "QUIET_S_MIN", 0.05)
    monkeypatch.setattr(session_stream, "LATE_S_MAX", 60.0)
    monkeypatch.setattr("garbagetruck.client.session.stream.OPEN_S_MAX", 30.0)


async def test_i15_stream_counts_before_the_body_begins(scene):
    async with scene.session(resume=True) as session, session.lease(**thing("a")):
        assert renewed(scene) == [session.id]
        await scene.live(session, 2)
        assert (len(streams(scene.api)), attempts(scene.api)) == (1, 1)
    await eventually(lambda: not streams(scene.api))


async def test_no_stream_without_resume(scene):
    async with scene.session(resume=False) as session:
        await session.acquire(**thing("a"))
        assert not attempts(scene.api)


async def test_stream_follows_a_replaced_session(scene, monkeypatch):
    # During the pause after a failed stream, the next would wait for a heartbeat, and this clock stands still.
    monkeypatch.setattr("garbagetruck.client.session.stream.RETRY_S_MIN", 0.0)
    async with scene.session(resume=True) as session:
        [first] = await eventually(lambda: set(streams(scene.api)))
        scene.pass_in_cluster(TTL_S + 1)
        await session.acquire(**thing("a"))
        await eventually(lambda: len(streams(scene.api)) == 1 and first not in streams(scene.api))


async def test_broken_stream_is_opened_again_at_once(scene, monkeypatch):
    monkeypatch.setattr("garbagetruck.client.session.stream.HEALTHY_S_MIN", 0.0)
    async with scene.session(resume=True) as session:
        await session.acquire(**thing("a"))
        [first], due_in_ms = streams(scene.api), session_stream._renewal_due_in_ms

        async def ending_the_first(call, stream):
            return None if call is first else await due_in_ms(call, stream)

        monkeypatch.setattr(session_stream, "_renewal_due_in_ms", ending_the_first)
        await eventually(lambda: streams(scene.api) and first not in streams(scene.api))


@pytest.mark.parametrize("fault", ["cut off", "frozen"])
async def test_i15_stream_leaves_a_failed_node_while_calls_succeed(scene, monkeypatch, fault):
    monkeypatch.setattr(session_stream, "LATE_S_MAX", 60.0 if fault == "cut off" else 0.2)
    async with scene.session(resume=True) as session:
        await session.acquire(**thing("a"))
        if fault == "cut off":
            scene.gateway.leader_id = ""
        else:
            monkeypatch.setattr(session_stream, "_renewal_due_in_ms", lambda *_: asyncio.Event().wait())
            monkeypatch.setattr("garbagetruck.client.session.stream.OPEN_S_MAX", 0.0)

        async def is_replaced():
            await session.release(await session.acquire("b"))
            return attempts(scene.api) > 1

        await eventually(is_replaced)


async def test_i15_new_stream_stands_in_for_heartbeats_that_time_out(scene, monkeypatch):
    async def starved(*_):
        raise OutcomeUnknown("no answer before the deadline")

    async with scene.session(resume=True) as session:
        await session.acquire(**thing("a"))
        monkeypatch.setattr("garbagetruck.client.session.registration.Registration.renew", starved)
        monkeypatch.setattr("garbagetruck.client.session.stream.REOPEN_S", 0.1)
        scene.clock.advance(TTL_S)
        await eventually(lambda: len(renewed(scene)) > 2)
        assert not any(getattr(each, "by_stream", False) for each in scene.gateway.submitted)


async def test_stream_follows_a_new_token(tmp_path, clock):
    (path := tmp_path / "token").write_text(token("old"))
    access = closed(tmp_path, grant("old", "client", holders=["h"]) + grant("new", "client", holders=["h"]))
    async with (
        stand(access=access) as api,
        connect(f"127.0.0.1:{api.port}", world=world(clock), token=path) as truck,
        truck.session(holder="h", ttl=TTL_S, resume=True) as session,
    ):
        await session.acquire("a")
        path.write_text(token("new"))
        clock.advance(2)
        await session.acquire("b")
        await eventually(lambda: [each.rights.grant.name for each in streams(api)] == ["new"])


async def test_streams_that_keep_ending_cause_one_warning(scene, monkeypatch, caplog):
    monkeypatch.setattr("garbagetruck.client.session.stream.HEALTHY_S_MIN", 0.0)
    monkeypatch.setattr(session_stream, "_run_session_stream", _one_response)
    async with scene.session(resume=True):
        await eventually(lambda: attempts(scene.api) > 10)
    assert caplog.text.count("its streams keep ending") == 1


async def _one_response(*_):
    yield session_pb2.AttachSessionResponse(valid_for_ms=60_000)


async def test_refused_stream_is_rarely_tried_again(clock, monkeypatch, caplog):
    monkeypatch.setattr("garbagetruck.client.session.stream.RETRY_S_MIN", 0.0)
    async with (
        stand(ApiLimits(streams_max=0)) as api,
        connect(f"127.0.0.1:{api.port}", world=world(clock)) as truck,
        truck.session(ttl=TTL_S, resume=True) as session,
    ):
        for name in "abc":
            await session.acquire(name)
        assert attempts(api) == 1
    assert caplog.text.count("raise api.streams_max") == 1


async def test_streams_leave_room_for_heartbeats(clock, monkeypatch):
    """The node allows three calls on a connection, as a proxy allows a hundred."""
    monkeypatch.setattr(endpoints, "STREAMS_PER_CHANNEL_MAX", 2)
    monkeypatch.setitem(server.OPTIONS, "grpc.max_concurrent_streams", 3)
    async with scene_of(clock) as scene, AsyncExitStack() as stack, asyncio.timeout(20):
        for number in range(7):
            session = await stack.enter_async_context(scene.session(resume=True))
            await session.acquire(str(number))
        assert len(streams(scene.api)) == 7
