"""Invalid traffic on a Raft port is refused, counted and logged once, and costs no memory."""

import asyncio
import gc
import random
import socket
import tracemalloc
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest
import structlog

from garbagetruck.cluster.raft import wire
from garbagetruck.cluster.raft.log import Role
from garbagetruck.cluster.raft.network import Link
from garbagetruck.cluster.raft.wire import FRAME_BYTES_MAX, GREETING_BYTES_MAX, encode_frame
from tests.integration.raft.replicas import CALM, IDS, PATIENCE_S, Trio, trio

SETTINGS = replace(CALM, strangers_max=8)


@contextmanager
def keeping_little_memory():
    """The resident size would not do: it includes garbage, and whatever the allocator keeps."""
    tracemalloc.start()
    try:
        yield
        gc.collect()
        assert tracemalloc.get_traced_memory()[0] < 4 * 2**20
    finally:
        tracemalloc.stop()


def hello(node_id: str, to: str, **different: object) -> wire.Hello:
    return replace_hello(wire.Hello(wire.PROTOCOL, "c", 1, node_id, f"disk-{node_id}", to, wire.FORMAT), **different)


def replace_hello(message: wire.Hello, **different: object) -> wire.Hello:
    return msgspec.structs.replace(message, **different)


async def say(port: int, data: bytes, after_answer: bytes = b"") -> bytes:
    """Send `data`, and return the answer up to the close, or up to the reset that unread data causes."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    answer = b""
    try:
        with suppress(ConnectionError):
            writer.write(data)
            async with asyncio.timeout(PATIENCE_S):
                while piece := await reader.read(GREETING_BYTES_MAX):
                    if not answer:
                        writer.write(after_answer)
                    answer += piece
        return answer
    finally:
        writer.close()


@asynccontextmanager
async def working(folder: Path) -> AsyncIterator[tuple[Trio, str]]:
    """A cluster that works, and goes on working under its leader and term; and the id of the node to be abused."""
    async with trio(folder, SETTINGS) as nodes:
        leader = await nodes.leader()
        term = nodes.replicas[leader].status.term
        nodes.propose(leader, b"before")
        await nodes.applied(b"before")
        yield nodes, "n1"
        nodes.propose(leader, b"after")
        await nodes.applied(b"after")
        assert nodes.replicas[leader].status.role is Role.LEADER
        assert nodes.replicas[leader].status.term == term


REFUSED: dict[str, list[Callable[[], bytes]]] = {
    "another cluster": [lambda: encode_frame(hello("n3", "n1", cluster_id="other"))],
    "another incarnation of the cluster": [lambda: encode_frame(hello("n3", "n1", incarnation=2))],
    "another protocol": [lambda: encode_frame(hello("n3", "n1", protocol=wire.PROTOCOL + 1))],
    "not a member": [lambda: encode_frame(hello("n9", "n1"))],
    "meant for another node": [lambda: encode_frame(hello("n3", "n2"))],
    "another disk than before": [lambda: encode_frame(hello("n3", "n1", disk_id="wiped"))],
    "no greeting": [lambda: encode_frame(wire.RequestVote(99, 99, 99, transfer=True))],
    "oversize frame": [
        lambda: (2**32 - 1).to_bytes(4, "big"),
        lambda: (GREETING_BYTES_MAX + 1).to_bytes(4, "big") + b"x" * 100,
        lambda: b"GET / HTTP/1.1\r\nHost: n1\r\n\r\n",
    ],
    "malformed frame": [lambda: (3).to_bytes(4, "big") + b"abc", lambda: (0).to_bytes(4, "big")],
}
TIMES = 3


async def test_invalid_traffic_is_counted_and_logged_once(tmp_path: Path) -> None:
    async with working(tmp_path) as (nodes, victim):
        before = dict(nodes.replicas[victim].refusals)
        with structlog.testing.capture_logs() as logs:
            for each in (data for ways in REFUSED.values() for data in ways):
                for _ in range(TIMES):
                    await say(nodes.port(victim), each())
        counted = {cause: nodes.replicas[victim].refusals.get(cause, 0) - before.get(cause, 0) for cause in REFUSED}
        assert counted == {cause: TIMES * len(ways) for cause, ways in REFUSED.items()}
        told = Counter(line["cause"] for line in logs if line["event"] == "raft_refused" and line["node"] == victim)
        assert {cause: told[cause] for cause in REFUSED} == dict.fromkeys(REFUSED, 1)


@pytest.mark.long
async def test_random_bytes_are_refused_and_cost_no_memory(tmp_path: Path) -> None:
    chance = random.Random(2026)
    async with working(tmp_path) as (nodes, victim):
        with keeping_little_memory():
            for _ in range(200):
                await say(nodes.port(victim), chance.randbytes(chance.randrange(1, 100_000)) + b"\xff" * 4)
        counts = nodes.replicas[victim].refusals
        assert sum(counts.values()) >= 200


@pytest.mark.long
async def test_silent_connections_are_limited_and_time_out(tmp_path: Path) -> None:
    async with working(tmp_path) as (nodes, victim):
        silent = [await asyncio.open_connection("127.0.0.1", nodes.port(victim)) for _ in range(50)]
        async with asyncio.timeout(PATIENCE_S):
            for reader, writer in silent:
                with suppress(ConnectionError):
                    assert await reader.read() == b""
                writer.close()
        counts = nodes.replicas[victim].refusals
        assert counts["too many strangers"] >= 50 - SETTINGS.strangers_max - 2
        assert counts["greeting too slow"] >= SETTINGS.strangers_max - 2


@pytest.mark.long
async def test_slow_handshake_times_out(tmp_path: Path) -> None:
    async with working(tmp_path) as (nodes, victim):
        reader, writer = await asyncio.open_connection("127.0.0.1", nodes.port(victim))

        frame = encode_frame(hello("n3", "n1"))

        async def greet() -> None:
            for byte in frame:
                writer.write(bytes([byte]))
                await asyncio.sleep(3 * SETTINGS.handshake_ms_max / 1_000 / len(frame))

        greeting = asyncio.create_task(greet())
        async with asyncio.timeout(PATIENCE_S):
            with suppress(ConnectionError):
                await reader.read()
        assert not greeting.done(), "the end did not wait for the greeting's"
        greeting.cancel()
        writer.close()
        assert nodes.replicas[victim].refusals["greeting too slow"] == 1


@pytest.mark.long
async def test_oversize_frame_is_refused_before_buffering(tmp_path: Path) -> None:
    """The test connects as the member n3."""
    async with trio(tmp_path, SETTINGS) as nodes:
        await nodes.leader()
        await nodes.stop("n3")
        too_much = (FRAME_BYTES_MAX + 1).to_bytes(4, "big") + b"x" * 650_000
        with keeping_little_memory():
            for _ in range(20):
                assert b"hello" in await say(nodes.port("n1"), encode_frame(hello("n3", "n1")), after_answer=too_much)
        assert nodes.replicas["n1"].refusals["oversize frame"] == 20
        await nodes.leader()


@pytest.mark.long
async def test_send_buffer_to_stalled_member_is_bounded(tmp_path, monkeypatch) -> None:
    """The peer sends keep-alives, and reads nothing."""
    buffered, send = [], Link.send

    def measured_send(link, message):
        buffered.append(link.waiting_bytes)
        send(link, message)

    monkeypatch.setattr(Link, "send", measured_send)
    settings = replace(SETTINGS, outgoing_bytes_max=16 * 2**20)
    async with trio(tmp_path, settings) as nodes:
        await nodes.leader()
        await nodes.stop("n3")
        leader = await nodes.leader()
        with socket.socket() as deaf:
            deaf.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
            deaf.connect(("127.0.0.1", nodes.port(leader)))
            deaf.sendall(encode_frame(hello("n3", leader)))
            await nodes.bell.until(lambda: "n3" in nodes.replicas[leader].status.connected)
            payload = b"x" * 500_000
            for number in range(60):  # 30 MB, of which n3 takes none
                nodes.propose(leader, payload + b"%d" % number)
                await nodes.applied(payload + b"%d" % number, by=[leader])
                with suppress(OSError):
                    deaf.sendall(encode_frame(wire.Alive()))
            replica = nodes.replicas[leader]
            assert settings.outgoing_bytes_max // 4 < max(buffered) <= settings.outgoing_bytes_max
        await nodes.bell.until(lambda: "n3" not in replica.status.connected)
        await nodes.start("n3")
        await nodes.applied(payload + b"59", by=["n3"])
        assert set(IDS) - {"n3"} <= set(nodes.replicas)
