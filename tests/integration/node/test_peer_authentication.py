"""The peer port refuses callers that are not members."""

import asyncio
import contextlib
from dataclasses import replace
from pathlib import Path

import pytest

from garbagetruck.cluster.raft import wire
from garbagetruck.cluster.raft.wire import Frame, encode_frame
from garbagetruck.cluster.replication.peers.mesh import MemberDisks
from garbagetruck.cluster.replication.peers.wire import FRAME_BYTES_MAX, PEER, StatusRequest, SubmitRequest
from tests.integration.node.peer_nodes import (
    SETTINGS,
    Node,
    free_members,
    record,
)
from tests.integration.raft.authorities import certificates


def hello(**changes: object) -> wire.Hello:
    fields = {
        "protocol": PEER.protocol,
        "cluster_id": "c",
        "incarnation": 1,
        "node_id": "n2",
        "disk_id": "disk-n2",
        "to": "n1",
        "format": wire.FORMAT,
    }
    return wire.Hello(**(fields | changes))  # type: ignore[arg-type]


async def call(address: str, *messages: Frame) -> bytes:
    """Connect, say something, and return what is answered until the other side ends it."""
    host, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    for message in messages:
        writer.write(encode_frame(message, PEER))
    try:
        return await reader.read()
    except ConnectionError:
        return b""
    finally:
        writer.close()


@pytest.mark.parametrize(
    ("greeting", "reason"),
    [
        (hello(cluster_id="other"), b"another cluster"),
        (hello(incarnation=2), b"another incarnation"),
        (hello(protocol=wire.PROTOCOL), b"another protocol"),
        (hello(node_id="n9"), b"not a member"),
        (hello(to="n3"), b"meant for another node"),
        (hello(disk_id="another"), b"another disk"),
        (StatusRequest(1), b"no greeting"),
    ],
)
async def test_unknown_peer_is_refused_with_reason(greeting: Frame, reason: bytes) -> None:
    members = free_members()
    node = Node("n1", members, SETTINGS, disks=MemberDisks(lambda: (record("n2", "disk-n2"),)))
    await node.mesh.start()
    answer = await call(members[0].address, greeting, SubmitRequest(1, b"\x90", 1_000))
    assert reason in answer
    assert node.handler.asked == 0
    await node.stop()


async def test_oversize_or_invalid_frame_closes_connection() -> None:
    members = free_members()
    node = Node("n1", members, SETTINGS)
    await node.mesh.start()
    for rest in ((FRAME_BYTES_MAX + 1).to_bytes(4, "big"), b"\0\0\0\x01\xc1"):
        reader, writer = await asyncio.open_connection("127.0.0.1", members[0].port)
        writer.write(encode_frame(hello(), PEER) + rest)
        async with asyncio.timeout(20):
            with contextlib.suppress(ConnectionError):
                await reader.read()
        writer.close()
    assert node.handler.asked == 0
    await node.stop()


async def test_peer_without_certificate_is_refused(tmp_path: Path) -> None:
    members = free_members()
    node = Node("n1", members, replace(SETTINGS, tls=certificates(tmp_path, "n1")("n1")))
    await node.mesh.start()
    assert await call(members[0].address, hello(), SubmitRequest(1, b"\x90", 1_000)) == b""
    assert node.handler.asked == 0
    assert node.mesh.connected == frozenset()
    await node.stop()


def test_peer_disk_is_checked_against_member_record() -> None:
    disks = MemberDisks(lambda: (record("n1", "disk-1"), record("n2", "")))
    assert disks.accepts_disk("n1", "disk-1")
    assert not disks.accepts_disk("n1", "disk-2")
    assert disks.accepts_disk("n2", "any"), "it was never met"
    assert disks.accepts_disk("n3", "any"), "the log is not applied so far yet"
