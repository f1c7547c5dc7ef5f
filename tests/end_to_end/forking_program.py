"""A user's program that forks, for test_holders.py: `forking_program.py SCENARIO ENDPOINTS`.

It has a process of its own because the tests' process uses gRPC. It prints what its children saw, one line each.
"""

import asyncio
import multiprocessing
import os
import signal
import sys
import threading
from pathlib import Path

import garbagetruck
from garbagetruck.client.connection import process

SCENARIO, ENDPOINTS = sys.argv[1:]
PATIENCE_S = 30
process.GRPC_STOP_S_MAX = PATIENCE_S  # on a busy machine gRPC's threads may end late


def connect_anew():
    with (
        garbagetruck.connect_sync(ENDPOINTS, timeout=PATIENCE_S) as truck,
        truck.session(holder="child", ttl=60.0) as session,
    ):
        session.acquire("forked/child")


def report(attempt):
    signal.alarm(PATIENCE_S)  # a child that hangs does not outlive the test
    assert len(list(Path("/proc/self/task").iterdir())) == 1, "gRPC's threads crash a child now and then"
    try:
        attempt()
    except RuntimeError as error:
        print(error, flush=True)
    else:
        print("works", flush=True)


def in_multiprocessing(method, attempt):
    child = multiprocessing.get_context(method).Process(target=report, args=(attempt,))
    child.start()
    child.join()
    assert child.exitcode == 0, child.exitcode


def in_forked_child(attempt):
    """The child leaves every `with` block of its parent, and then runs finalizers."""
    if (child := os.fork()) == 0:
        report(attempt)
        sys.exit(0)
    assert os.waitpid(child, 0)[1] == 0


def connected():
    with (
        garbagetruck.connect_sync(ENDPOINTS, timeout=PATIENCE_S) as truck,
        truck.session(holder="parent", ttl=60.0) as session,
        session.lease("forked/parent") as lease,
    ):
        in_multiprocessing("fork", connect_anew)
        in_forked_child(lambda: session.release(lease))
        assert truck.get_lease(lease.id).state == "active"
    asyncio.run(connected_with_asyncio())


async def connected_with_asyncio():
    try:
        await fork_in_a_session()
    except SystemExit as leaving:
        os._exit(leaving.code)  # asyncio itself hangs when a forked child ends a task of its parent


async def fork_in_a_session():
    async with (
        garbagetruck.connect(ENDPOINTS, timeout=PATIENCE_S) as truck,
        truck.session(holder="parent", ttl=60.0) as session,
        session.lease("forked/parent") as lease,
    ):
        in_multiprocessing("fork", lambda: asyncio.run(session.release(lease)))
        in_forked_child(lambda: garbagetruck.connect(ENDPOINTS))
        assert (await truck.get_lease(lease.id)).state == "active"


def advised():
    client = garbagetruck.connect_sync(ENDPOINTS, timeout=PATIENCE_S)
    in_forked_child(connect_anew)
    kept = []  # errors and unfinished iterators refer to gRPC's objects
    with client as truck:
        try:
            truck.get_lease("none")
        except garbagetruck.NotFound as error:
            kept.append(error)
        oldest = 1
        while True:
            try:
                next(events := truck.watch(from_index=oldest))
                break
            except garbagetruck.EventsLost as error:  # the leases of other tests still cause events
                oldest = int(error.metadata["oldest_index"])
        kept.append(events)
    in_forked_child(connect_anew)
    with garbagetruck.connect_sync(ENDPOINTS, timeout=PATIENCE_S) as truck:
        truck.status()
        in_multiprocessing("spawn", connect_anew)


def beside_another_library():
    """Its channel is open at one fork before our first connection, and at one after it."""
    os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"
    import grpc.aio

    async def fork_twice():
        async with grpc.aio.insecure_channel(ENDPOINTS.split(",")[0]) as channel:
            await channel.channel_ready()
            in_multiprocessing("fork", connect_anew)
            process.GRPC_STOP_S_MAX = 0.1  # that channel's threads will not end
            connect_anew()
            in_multiprocessing("fork", connect_anew)

    asyncio.run(fork_twice())


def threads():
    """gRPC has no public way to tell whether it runs, so the client knows its threads by their names."""
    with garbagetruck.connect_sync(ENDPOINTS, timeout=PATIENCE_S) as truck:
        truck.status()
        ours = {each.native_id for each in threading.enumerate()}
        names = {
            (each / "comm").read_bytes() for each in Path("/proc/self/task").iterdir() if int(each.name) not in ours
        }
        print(any(process.GRPC_POLLER in each.name for each in threading.enumerate()))
    print(bool(names), [each for each in names if not each.startswith(process.GRPC_THREAD_NAMES)])


if __name__ == "__main__":
    {"connected": connected, "advised": advised, "beside": beside_another_library, "threads": threads}[SCENARIO]()
