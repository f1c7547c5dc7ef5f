"""Which members the Python and the Node.js client learn from scripted nodes, and when they call them."""

import asyncio
import datetime as dt
import sys
from contextlib import AsyncExitStack, closing
from subprocess import PIPE

import grpc
import pytest

import garbagetruck
from garbagetruck.client import shared
from garbagetruck.cluster.access.issuing import make_api, make_authority, write
from garbagetruck.v1 import lease_pb2
from tests.end_to_end.client_drivers import Failed
from tests.end_to_end.scripted_members import LEASE, granting, serve
from tests.support.waiting import eventually
from tests.unit.client.dispatcher import Dispatcher
from tests.unit.client.fake_cluster import Node, _Scripted, hang, lease, nodes, refusal, unavailable

NO_LEADER = unavailable("NO_LEADER")


@pytest.fixture
async def three():
    async with nodes(3) as running:
        yield running


async def asked_again(node, times=1):
    count = len(node.requests("ListMembers")) + times
    await eventually(lambda: len(node.requests("ListMembers")) >= count)


async def meet(driver, first, *others, **options):
    """Connect to the first node alone, and wait until the client has asked each node for the members."""
    await driver("connect", first.address, **{"timeoutMs": 30_000, **options})
    assert await granting(driver) == first.address
    await eventually(lambda: all(each.requests("ListMembers") for each in (first, *others)))


async def is_stranded(driver, first):
    """Whether a call fails once the given node has lost its majority."""
    first.answer("Acquire", NO_LEADER)
    with pytest.raises(Failed, match=r"^(unavailable|outcome-unknown)"):
        await driver("acquire", "a", **LEASE, timeoutMs=400)
    return True


@pytest.mark.long
async def test_given_node_is_used_until_it_loses_its_majority(driver, three):
    for node in three:
        serve(node, three)
    await meet(driver, *three)
    assert {await granting(driver) for _ in range(5)} == {three[0].address}
    three[0].answer("Acquire", NO_LEADER)
    assert await granting(driver) != three[0].address


@pytest.mark.long
async def test_idle_client_learns_each_replacement(driver, three):
    first, second, third = three
    serve(first, [first])
    await meet(driver, first)
    for node in (first, second):
        serve(node, [first, second], applied_index=1)
    await asked_again(second)
    await first.stop()
    for node in (second, third):
        serve(node, [second, third], applied_index=2)
    await asked_again(third)
    await second.stop()
    assert await granting(driver) == third.address


@pytest.mark.long
async def test_restore_drops_members_and_lagging_list_does_not(driver, three):
    first, second, third = three
    for node in (first, second):
        serve(node, [first, second], applied_index=9)
    await meet(driver, first, second)
    serve(first, [first], applied_index=8)
    await asked_again(first, 2)
    first.answer("Acquire", NO_LEADER)
    assert await granting(driver) == second.address
    for node in three:
        serve(node, [first, third], applied_index=1, incarnation=2)
    await asked_again(third)
    first.answer("Acquire", NO_LEADER)
    assert await granting(driver) == third.address


@pytest.mark.long
async def test_nothing_is_learned_through_another_address(driver, three):
    """The node has recorded another address than the one that the client uses, as behind a balancer."""
    first, second, recorded = three
    serve(first, [recorded, second], node_id=recorded.address)
    serve(second, [recorded, second])
    await meet(driver, first)
    assert await is_stranded(driver, first)
    assert (second.calls, recorded.calls, len(first.requests("ListMembers"))) == ([], [], 1)


async def test_token_without_tls_goes_to_no_other_member(driver, three):
    for node in three:
        serve(node, three)
    await driver("connect", three[0].address, token="gtk_secret", timeoutMs=30_000)
    await granting(driver)
    assert await is_stranded(driver, three[0])
    assert three[1].calls == three[2].calls == []


async def test_member_of_another_authority_gets_no_token(driver, tmp_path):
    now, members = dt.datetime.now(dt.UTC), [Node(), Node(), Node()]
    ours, theirs = (make_authority(name, now=now, days=1) for name in ("ours", "theirs"))
    write(tmp_path, "ours", ours)
    async with AsyncExitStack() as stack:
        for name, node, authority in zip("abc", members, (ours, theirs, ours), strict=True):
            write(tmp_path, name, make_api(authority, ["localhost"], now=now, days=1))
            pair = ((tmp_path / f"{name}.key").read_bytes(), (tmp_path / f"{name}.pem").read_bytes())
            server = grpc.aio.server(handlers=[_Scripted(node)])
            node.address = f"127.0.0.1:{server.add_secure_port('127.0.0.1:0', grpc.ssl_server_credentials([pair]))}"
            await server.start()
            stack.push_async_callback(server.stop, None)
        for node in members:
            serve(node, members)
        first, stranger, third = members
        await meet(driver, first, third, token="gtk_secret", tls={"authority": tmp_path / "ours.pem"})
        first.answer("Acquire", NO_LEADER)
        assert (await granting(driver), stranger.calls) == (third.address, [])
        await driver("disconnect")


@pytest.mark.long
@pytest.mark.parametrize("was_ours", [False, True])
async def test_address_of_another_cluster_gets_no_call(driver, three, was_ours):
    first, second, _ = three
    serve(first, [first, second])
    serve(second, [first, second], cluster_id="ours" if was_ours else "theirs")
    await meet(driver, first, second)
    if was_ours:
        first.answer("Acquire", NO_LEADER)
        assert await granting(driver) == second.address
        await second.stop()
        second.calls.clear()
        serve(second, [second], cluster_id="theirs")
        await second.start()
    assert await is_stranded(driver, first)
    await eventually(lambda: second.requests("ListMembers"))
    assert second.requests("Acquire") == []


@pytest.mark.long
async def test_silent_members_take_no_time_from_a_call(driver, three):
    first, *silent = three
    serve(first, three)
    for node in silent:
        node.answer("ListMembers", hang)
        node.answer("Acquire", hang)
    await meet(driver, *three)
    first.answer("Acquire", NO_LEADER, NO_LEADER, *first.script["Acquire"])
    assert await granting(driver) == first.address
    assert [each.requests("Acquire") for each in silent] == [[], []]


@pytest.mark.long
async def test_slow_answer_of_the_given_node_is_awaited(driver, three):
    async def slowly(request, context):
        await asyncio.sleep(2.5)
        return lease_pb2.AcquireResponse(lease=lease(id="slow"))

    for node in three:
        serve(node, three)
    await meet(driver, *three)
    for node in three:
        node.answer("Acquire", slowly)
    assert await granting(driver) == "slow"


@pytest.mark.long
async def test_refused_client_asks_again_only_after_an_answer(driver, three):
    first = three[0]
    serve(first, [first])
    first.answer("ListMembers", refusal(grpc.StatusCode.UNAUTHENTICATED, "UNAUTHENTICATED"))
    await meet(driver, first)
    await asyncio.sleep(3)  # longer than the pause between two readings
    assert len(first.requests("ListMembers")) == 1
    await granting(driver)
    await eventually(lambda: len(first.requests("ListMembers")) == 2)


async def test_worker_starts_with_the_members_that_its_client_knows(three):
    for node in three:
        serve(node, three)
    dispatcher = Dispatcher(*three[1:])
    async with garbagetruck.connect(three[0].address, timeout=30) as truck:
        await truck.acquire("a", holder="tester", ttl=3_600)
        await eventually(lambda: three[1].calls)
        await three[0].stop()
        worker = asyncio.create_task(truck.work("carts", lambda task: None))
        await eventually(lambda: dispatcher.polls)
    await worker


async def test_shared_client_remembers_the_members_when_it_closes_as_for_a_fork(three, monkeypatch):
    for node in three:
        serve(node, three)
    monkeypatch.setenv("GARBAGETRUCK_ENDPOINTS", three[0].address)
    client = shared.SharedClient()

    def acquire():
        return client._get_or_open_client(shared._current_settings()).acquire("a", holder="tester", ttl=3_600).id

    try:
        await asyncio.to_thread(acquire)
        await eventually(lambda: all(each.requests("ListMembers") for each in three))
        await asyncio.to_thread(client.close_idle)
        three[0].answer("Acquire", NO_LEADER)
        three[0].answer("ListMembers", NO_LEADER)
        assert await asyncio.to_thread(acquire) != three[0].address
    finally:
        await asyncio.to_thread(client.close_idle)


FORKS = """
import os, sys, garbagetruck
def acquire():
    with garbagetruck.connect_sync(sys.argv[1], timeout=10) as truck:
        truck.acquire("a", holder="tester", ttl=3_600)
        sys.stdin.readline()
acquire()
if not os.fork():
    acquire()
    os._exit(0)
sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
"""


@pytest.mark.long
async def test_child_connects_although_its_parent_tried_a_silent_member(three):
    """gRPC's threads run on after closing, until an attempt to connect has timed out."""
    tried = asyncio.Queue()
    async with await asyncio.start_server(lambda _, writer: tried.put_nowait(writer), "127.0.0.1", 0) as silent:
        serve(three[0], [three[0], Node(f"127.0.0.1:{silent.sockets[0].getsockname()[1]}")])
        program = await asyncio.create_subprocess_exec(sys.executable, "-c", FORKS, three[0].address, stdin=PIPE)
        with closing(await tried.get()):
            await program.communicate(b"\n")
        while not tried.empty():
            tried.get_nowait().close()
    assert program.returncode == 0


FORKS_OFTEN = """
import os, sys, time, garbagetruck
for _ in range(4):
    with garbagetruck.connect_sync(sys.argv[1], timeout=10) as truck:
        truck.acquire("a", holder="tester", ttl=3_600)
        time.sleep(0.5)
    if not os.fork():
        os._exit(0)
    os.wait()
"""


@pytest.mark.long
async def test_only_the_first_fork_waits_for_a_silent_member(three):
    tried = []
    async with await asyncio.start_server(lambda _, writer: tried.append(writer), "127.0.0.1", 0) as silent:
        serve(three[0], [three[0], Node(f"127.0.0.1:{silent.sockets[0].getsockname()[1]}")])
        program = await asyncio.create_subprocess_exec(sys.executable, "-c", FORKS_OFTEN, three[0].address)
        assert await program.wait() == 0
        for each in tried:
            each.close()
    assert len(tried) == 1
