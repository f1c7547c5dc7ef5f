"""A refusal shows the program's frames and one message. A bug shows everything."""

import pickle
import traceback
from contextlib import asynccontextmanager

import grpc
import pytest

import garbagetruck
from garbagetruck.client.connection.connection import Connection
from garbagetruck.client.connection.portal import Portal, SyncContext
from garbagetruck.client.connection.tracebacks import ShortTracebacks

CLEANUP = "blobs:path=a"


def assert_short(raised, *, own_frames=0):
    text = "".join(traceback.format_exception(raised.value))
    files = [each.filename for each in traceback.extract_tb(raised.value.__traceback__)]
    assert text.count("Traceback") == 1, text
    assert __file__ in files
    assert len([each for each in files if each != __file__]) <= own_frames, text
    assert str(raised.getrepr()).count("\nE ") == 1, "pytest shows one error"


def enter(context):
    with context:
        pass


async def enter_async(context):
    async with context:
        pass


CALLS = {
    "acquire": lambda truck, _: truck.acquire("b", ttl="1m", cleanup=CLEANUP),
    "duration": lambda truck, _: truck.acquire("b", ttl="soon"),
    "type": lambda truck, _: truck.resources.get(5),
    "get": lambda truck, _: truck.resources.get("unknown"),
    "session acquire": lambda _, session: session.acquire("b", cleanup=CLEANUP),
    "page": lambda truck, _: truck.list_leases().page("no token"),
    "no await": lambda truck, _: truck.session(ttl="soon"),
}
BLOCKS = {
    "lease": lambda _, session: session.lease("b", cleanup=CLEANUP),
    "cleanup": lambda _, session: session.lease("b", cleanup=5),
    "session": lambda truck, _: truck.session(ttl="9999d"),
    "temp_dir": lambda truck, _: truck.temp_dir("/no/root"),
    "prefix": lambda truck, _: truck.temp_file(prefix="a/b"),
    "use": lambda truck, _: truck.use("gtt_no ticket"),
}


@pytest.fixture(autouse=True)
def _target_in_use(truck):
    truck.acquire("a", ttl="1h", cleanup=CLEANUP)


@pytest.mark.long
def test_sync_refusals_are_short(truck, subtests):
    with truck.session() as session:
        for name, call in CALLS.items():
            with subtests.test(name):
                with pytest.raises(garbagetruck.Refused) as raised:
                    call(truck, session)
                assert_short(raised)
        for name, block in BLOCKS.items():
            with subtests.test(name):
                with pytest.raises(garbagetruck.Refused) as raised:
                    enter(block(truck, session))
                assert_short(raised)


async def test_async_refusals_are_short(subtests):
    async with garbagetruck.connect() as truck, truck.session() as session:
        for name, call in CALLS.items():
            with subtests.test(name):
                with pytest.raises(garbagetruck.Refused) as raised:
                    await call(truck, session)
                assert_short(raised)
        for name, block in BLOCKS.items():
            with subtests.test(name):
                with pytest.raises(garbagetruck.Refused) as raised:
                    await enter_async(block(truck, session))
                assert_short(raised)


def test_other_sync_calls_are_short(truck):
    for call in (
        lambda: list(truck.list_leases(page_size=-1)),
        lambda: next(truck.watch(types=["unknown"])),
        lambda: truck.renew("unknown"),
        lambda: truck.work("", print),
    ):
        with pytest.raises(garbagetruck.Refused) as raised:
            call()
        assert_short(raised, own_frames=1)


async def test_async_iterations_are_short(cluster):
    async with garbagetruck.connect() as truck:
        for items in (truck.list_leases(), truck.watch(patience=0)):
            with cluster.unavailable(), pytest.raises(garbagetruck.Unavailable) as raised:
                await anext(aiter(items))
            assert_short(raised, own_frames=2)


def test_unavailable_is_short(cluster):
    endpoints = cluster.endpoints
    with cluster.unavailable(), garbagetruck.connect_sync(endpoints) as truck:
        with pytest.raises(garbagetruck.Unavailable) as raised:
            truck.status()
        assert_short(raised)


def test_grpc_error_stays_reachable(truck):
    with pytest.raises(garbagetruck.ResourceNotFound) as raised:
        truck.resources.get("unknown")
    assert raised.value.__context__.code() is grpc.StatusCode.NOT_FOUND
    assert raised.value.__context__.__traceback__ is None, "its frames would keep gRPC's threads running"
    assert pickle.loads(pickle.dumps(raised.value)).reason == raised.value.reason


def test_bug_keeps_its_frames(truck, monkeypatch):
    monkeypatch.setattr(Connection, "_send_attempt", lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError) as raised:
        truck.status()
    assert {"status", "read", "call", "_call_with_retries"} <= {each.name for each in raised.traceback}


def test_refusal_in_a_body_keeps_the_programs_frames():
    @asynccontextmanager
    async def block():
        yield

    def refuse():
        raise garbagetruck.NotFound("no") from KeyError("the program's own")

    with Portal() as portal, pytest.raises(garbagetruck.NotFound) as raised, SyncContext(portal, block(), print):
        refuse()
    assert raised.traceback[-1].name == "refuse"
    assert isinstance(raised.value.__cause__, KeyError)


def test_callback_keeps_its_frames_and_cause():
    class Calls(ShortTracebacks):
        def run(self, callback):
            callback()

    def callback():
        try:
            {}["key"]
        except KeyError as error:
            raise garbagetruck.NotFound("no") from error

    with pytest.raises(garbagetruck.NotFound) as raised:
        Calls().run(callback)
    assert raised.traceback[-1].name == "callback"
    assert raised.value.__cause__.__traceback__ is not None
