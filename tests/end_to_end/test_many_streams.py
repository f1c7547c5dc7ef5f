"""What the streams of idle sessions cost a node. `make measurements` runs it with ten thousand of them."""

import asyncio
import itertools
import os
import sys
import time
from contextlib import asynccontextmanager, contextmanager
from itertools import batched

import psutil
import pytest
from grpc import aio

from garbagetruck.client.session.stream import NO_ROOM_S
from garbagetruck.v1 import lease_pb2, lease_pb2_grpc, session_pb2, session_pb2_grpc
from tests.cluster_fixtures.local import lay_out_one_node, ready_node
from tests.support.figures import print_figures
from tests.support.waiting import eventually

SESSIONS = int(os.environ.get("IDLE_SESSIONS", "1000"))
STREAMS_MAX = 5_000
STREAMS = min(SESSIONS, STREAMS_MAX)
SESSIONS_PER_CONNECTION = 50
TTL_MS = 10_000
MEASURED_S = SESSIONS / 250
COST_FACTOR_MAX = 4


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


async def costs(*processes):
    """Each one's share of a core during the same seconds, and its memory in MiB."""
    watched = [psutil.Process(each.pid) for each in processes]
    before = [sum(each.cpu_times()[:2]) for each in watched]
    await asyncio.sleep(MEASURED_S)
    return [
        ((sum(each.cpu_times()[:2]) - used_s) / MEASURED_S, each.memory_info().rss / 2**20)
        for each, used_s in zip(watched, before, strict=True)
    ]


@contextmanager
def started_node(folder):
    """Yields its process and its address. A stop that waited for streams would time out."""
    planned = lay_out_one_node(folder)
    command = [sys.executable, "-m", "garbagetruck.cluster.node", "--config", planned.config, "--bootstrap"]
    with ready_node(command, folder / "log", os.environ | {"GARBAGETRUCK_NODE_DRAIN_TIMEOUT": "10m"}) as process:
        yield process, planned.api


@pytest.fixture
def nodes(tmp_path):
    """A start blocks the event loop, so both nodes are ready before any session needs a heartbeat."""
    with started_node(tmp_path / "plain") as plain, started_node(tmp_path / "streams") as streaming:
        yield plain, streaming


@asynccontextmanager
async def node_with_sessions(process, address):
    """Yields the process, and each connection with its sessions. Then it stops the node."""
    options = [("grpc.use_local_subchannel_pool", 1)]
    channels = [aio.insecure_channel(address, options) for _ in range(SESSIONS // SESSIONS_PER_CONNECTION)]
    ids = []
    beating = asyncio.create_task(beat(channels[0], ids))
    try:
        await open_sessions(channels[0], ids)
        yield process, list(zip(channels, batched(ids, SESSIONS_PER_CONNECTION), strict=True))
        assert not beating.done()
        beating.cancel()
        process.terminate()
        await eventually(lambda: process.poll() is not None)
    finally:
        beating.cancel()
        await asyncio.gather(beating, *(each.close() for each in channels), return_exceptions=True)


@pytest.mark.long
async def test_idle_sessions_are_cheap_and_delay_no_stop(nodes):
    """Two nodes run side by side with the same sessions, and only one has their streams."""
    async with (
        node_with_sessions(*nodes[0]) as (plain, _),
        node_with_sessions(*nodes[1]) as (streaming, groups),
    ):
        streams = [each for group in groups for each in await attach(*group)]
        retrying = asyncio.create_task(retry(groups[STREAMS_MAX // SESSIONS_PER_CONNECTION :]))
        (plain_cores, plain_mib), (cores, mib) = await costs(plain, streaming)
        retrying.cancel()
        assert sum(not each.done() for each in streams) == STREAMS
    print(f"without and with streams: {plain_cores:.3f} and {cores:.3f} cores, {plain_mib:.0f} and {mib:.0f} MiB")
    print_figures(streams=STREAMS, connections=len(groups), added_cores=cores - plain_cores, added_mib=mib - plain_mib)
    assert cores < COST_FACTOR_MAX * plain_cores
    assert mib < COST_FACTOR_MAX * plain_mib
