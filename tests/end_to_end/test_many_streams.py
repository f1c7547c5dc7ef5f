"""What the streams of ten thousand idle sessions cost a node. Run it with `-s` to see the figures."""

import asyncio
import itertools
import sys
import time

import psutil
import pytest
from grpc import aio

from garbagetruck.base.batching import batched
from garbagetruck.client.session.stream import NO_ROOM_S
from garbagetruck.v1 import lease_pb2, lease_pb2_grpc, session_pb2, session_pb2_grpc
from tests.cluster_fixtures.local import lay_out_one_node, ready_node

SESSIONS = 10_000
STREAMS_MAX = 5_000
SESSIONS_PER_CONNECTION = 50
TTL_MS = 10_000
MEASURED_S = 40


async def open_sessions(channel, ids):
    sessions, leases = session_pb2_grpc.SessionServiceStub(channel), lease_pb2_grpc.LeaseServiceStub(channel)

    async def one(number):
        opened = await sessions.OpenSession(session_pb2.OpenSessionRequest(holder=f"h{number}", ttl_ms=TTL_MS))
        ids.append(opened.session.id)
        await leases.Acquire(lease_pb2.AcquireRequest(resource=f"r{number}", session_id=opened.session.id))

    for numbers in batched(range(SESSIONS), 100):
        await asyncio.gather(*map(one, numbers))


async def beat(channel, ids):
    """In batches, so that the heartbeats' own cost hides nothing."""
    stream = session_pb2_grpc.SessionServiceStub(channel).KeepSessionAlive()
    while True:
        began_s = time.monotonic()
        for batch in batched(ids, 500):
            await stream.write(session_pb2.KeepSessionAliveRequest(session_ids=batch))
            assert not (await stream.read()).errors
            await asyncio.sleep(0.1)
        await asyncio.sleep(began_s + 3 - time.monotonic())


async def attach(channel, ids):
    stub = session_pb2_grpc.SessionServiceStub(channel)
    streams = [stub.AttachSession(session_pb2.AttachSessionRequest(session_id=each)) for each in ids]
    await asyncio.gather(*(each.read() for each in streams), return_exceptions=True)
    return streams


async def retry(groups):
    """As the clients beyond the node's limit do."""
    for group in itertools.cycle(groups):
        await asyncio.gather(attach(*group), asyncio.sleep(NO_ROOM_S / len(groups)))


async def cost(node):
    """Its share of a core, and its memory in MiB."""
    before = sum(node.cpu_times()[:2])
    await asyncio.sleep(MEASURED_S)
    return (sum(node.cpu_times()[:2]) - before) / MEASURED_S, node.memory_info().rss / 2**20


@pytest.mark.long
@pytest.mark.timeout(400)
async def test_ten_thousand_sessions_are_cheap_and_delay_no_stop(tmp_path):
    planned = lay_out_one_node(tmp_path)
    command = [sys.executable, "-m", "garbagetruck.cluster.node", "--config", planned.config, "--bootstrap"]
    options = [("grpc.use_local_subchannel_pool", 1)]
    with ready_node(command, tmp_path / "log") as process:
        channels = [aio.insecure_channel(planned.api, options) for _ in range(SESSIONS // SESSIONS_PER_CONNECTION)]
        node, ids, streams = psutil.Process(process.pid), [], []
        beating = asyncio.create_task(beat(channels[0], ids))
        try:
            await open_sessions(channels[0], ids)
            cores_before, mib_before = await cost(node)
            groups = list(zip(channels, batched(ids, SESSIONS_PER_CONNECTION), strict=True))
            for group in groups:
                streams += await attach(*group)
            retrying = asyncio.create_task(retry(groups[STREAMS_MAX // SESSIONS_PER_CONNECTION :]))
            cores, mib = await cost(node)
            retrying.cancel()
            assert not beating.done()
            assert sum(not each.done() for each in streams) == STREAMS_MAX
            beating.cancel()
            began_s = time.monotonic()
            process.terminate()
            await asyncio.to_thread(process.wait)
            stop_s = time.monotonic() - began_s
        finally:
            beating.cancel()
            await asyncio.gather(beating, *(each.close() for each in channels), return_exceptions=True)
    print(f"{cores_before:.3f} to {cores:.3f} cores, {mib_before:.0f} to {mib:.0f} MiB, stopped in {stop_s:.2f} s")
    assert cores - cores_before <= 0.1
    assert mib - mib_before <= 200
    assert stop_s < 2
