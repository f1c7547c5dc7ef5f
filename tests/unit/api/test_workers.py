"""What the receiving node checks of a worker's calls, and what it shows of handlers."""

import asyncio

import pytest

from garbagetruck.cluster.access.grants import GrantsError, Mode, parse_grants
from garbagetruck.cluster.machine.records.operations import NoteAbsentHost
from garbagetruck.v1 import cleanup_pb2, worker_pb2
from tests.support.waiting import eventually
from tests.unit.api.callers import Caller, grant
from tests.unit.api.stand import closed, refusal, stand
from tests.unit.api.valid_requests import GOOD

HOST_A, HOST_B = "a-0123456789abcdef", "b-0123456789abcdef"
POLL = GOOD["WorkerService.Poll"]
GRANTS = (
    grant("carts", "worker", handlers=["carts"])
    + grant("host-a", "worker", cleanups=[f"worker:/scratch/{HOST_A}/tmp/"])
    + grant("app", "client", cleanups=["*"])
    + grant("viewer", "viewer")
)
TASKS = worker_pb2.PollResponse(tasks=[worker_pb2.Task(id="1", path="secret")])


@pytest.fixture
async def api(tmp_path):
    async with stand(access=closed(tmp_path, GRANTS, Mode.ENFORCE)) as built:
        yield built


def test_worker_grant_must_name_what_it_covers():
    with pytest.raises(GrantsError, match=r"w\.handlers: is missing"):
        parse_grants(grant("w", "worker").encode())


@pytest.mark.parametrize(
    ("name", "offer", "reason"),
    [
        ("carts", {}, "OK"),
        ("carts", {"handler": "carts-eu"}, "PERMISSION_DENIED"),
        ("app", {}, "PERMISSION_DENIED"),
        ("host-a", {"handler": "scratch", "host": HOST_A, "machine": "m"}, "OK"),
        ("host-a", {"handler": "scratch", "host": HOST_B, "machine": "m"}, "PERMISSION_DENIED"),
    ],
)
async def test_poll_reaches_the_leader_only_within_the_grant(api, name, offer, reason):
    assert await Caller(api.channel, name).reason("Poll", **POLL | offer) == reason
    assert [each.name for _, each in api.workers.asked] == ([name] if reason == "OK" else [])


@pytest.mark.parametrize("name", ["carts", "app", "host-a", "unknown"])
async def test_i12_leader_hears_of_a_refused_worker_of_an_absent_host(api, name):
    api.gateway.apply(NoteAbsentHost("scratch", HOST_B, is_absent=True))
    offer = {"handler": "scratch", "host": HOST_B, "machine": "m"}
    assert await Caller(api.channel, name).reason("Poll", **POLL | offer) in ("PERMISSION_DENIED", "UNAUTHENTICATED")
    assert [each for each, _ in api.workers.asked] == [worker_pb2.PollRequest(handler="scratch", host=HOST_B)]


async def test_grant_that_changed_during_a_poll_gets_no_tasks(api, tmp_path):
    async def narrow_meanwhile(*_, **__):
        (tmp_path / "grants.toml").write_text(grant("carts", "worker", ["other"], handlers=["carts"]))
        api.backend.access.refresh()
        return TASKS

    api.workers.call = narrow_meanwhile
    assert list((await Caller(api.channel, "carts")("Poll", **POLL)).tasks) == []
    assert len((await Caller(api.channel, "carts")("Poll", **POLL)).tasks) == 1


async def test_drain_ends_a_poll(api):
    waiting = []

    async def wait(*_, **__):
        waiting.append(True)
        await asyncio.Event().wait()

    api.workers.call = wait
    call = Caller(api.channel, "carts").start("Poll", **POLL)
    await eventually(lambda: waiting)
    await api.server.drain()
    assert (await refusal(call)).reason == "DRAINING"


async def test_only_readers_of_the_cluster_see_workers(api):
    carts = cleanup_pb2.Handler(name="carts", kind="worker", waiting=3, workers=[cleanup_pb2.Worker(name="web-3/1")])
    files = cleanup_pb2.Handler(name="files", kind="file")

    async def handlers(*_, **__):
        return cleanup_pb2.ListHandlersResponse(handlers=[carts, files])

    api.workers.call = handlers
    assert list((await Caller(api.channel, "viewer")("ListHandlers")).handlers) == [carts, files]
    seen = (await Caller(api.channel, "carts")("ListHandlers")).handlers
    assert list(seen) == [cleanup_pb2.Handler(name="carts", kind="worker")]
