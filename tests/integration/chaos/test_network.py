"""The proxy process follows orders, and carries traffic even while its owner is busy."""

import asyncio
import socket
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from garbagetruck.chaos.processes.network import Network, NetworkFailed
from garbagetruck.chaos.processes.node_proxies import ConnectionKind

HOST = "127.0.0.1"
TIMEOUT_S = 60.0


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    """Of n2."""
    with socket.create_server((HOST, 0)) as listening:
        listening.settimeout(TIMEOUT_S)
        yield listening


@pytest.fixture
async def network(tmp_path: Path, listener: socket.socket, closed_port) -> AsyncIterator[Network]:
    """Between n1, which listens nowhere, and n2."""
    laid = Network(tmp_path)
    nowhere = {("n1", kind): f"{HOST}:{closed_port}" for kind in ConnectionKind}
    there = {("n2", kind): f"{HOST}:{listener.getsockname()[1]}" for kind in ConnectionKind}
    try:
        await laid.open({**nowhere, **there})
        yield laid
    finally:
        await laid.close()


def join(network: Network, listener: socket.socket) -> tuple[socket.socket, socket.socket]:
    """Both ends of a connection from n1 to n2. This and what is said on it block the loop that owns the network."""
    host, _, port = network.address("n1", "n2", ConnectionKind.RAFT).rpartition(":")
    dialled = socket.create_connection((host, int(port)), TIMEOUT_S)
    accepted, _ = listener.accept()
    accepted.settimeout(TIMEOUT_S)
    dialled.sendall(b"!")
    assert accepted.recv(1) == b"!", "both ends know each other"
    return dialled, accepted


async def test_proxy_forwards_while_owner_is_busy(network: Network, listener: socket.socket) -> None:
    dialled, accepted = join(network, listener)
    with dialled, accepted:
        dialled.sendall(b"there")
        assert accepted.recv(16) == b"there"
        accepted.sendall(b"back")
        assert dialled.recv(16) == b"back"


async def test_block_unblock_and_cut_report_their_effect(network: Network, listener: socket.socket) -> None:
    dialled, accepted = join(network, listener)
    with dialled, accepted:
        assert (await network.block([("n1", "n2")])).held_bytes == 0
        dialled.sendall(b"late")
        accepted.sendall(b"heard")
        assert dialled.recv(16) == b"heard"
        async with asyncio.timeout(TIMEOUT_S):
            while (await network.slow(0.0)).held_bytes < len(b"late"):
                pass
        assert (await network.unblock()).held_bytes == len(b"late")
        assert accepted.recv(16) == b"late"
        assert (await network.cut()).cut == 1
        assert dialled.recv(16) == b""
        assert (await network.cut()).cut == 0


async def test_cancelled_order_does_not_mix_up_replies(network: Network, listener: socket.socket) -> None:
    dialled, accepted = join(network, listener)
    with dialled, accepted:
        cancelled = asyncio.create_task(network.cut())
        await asyncio.sleep(0)
        cancelled.cancel()
        assert (await network.cut()).cut == 0, "the first order was carried out"
        with pytest.raises(asyncio.CancelledError):
            await cancelled


async def test_dead_proxy_raises_network_failed(network: Network) -> None:
    assert network._process is not None
    network._process.kill()
    with pytest.raises(NetworkFailed, match=r"carrier\.log says why"):
        await network.unblock()


async def test_proxy_exits_with_its_owner(network: Network) -> None:
    """The owner's end of the pipe closes however it exits, also by `kill -9`."""
    assert network._process is not None
    assert network._process.stdin is not None
    network._process.stdin.close()
    async with asyncio.timeout(TIMEOUT_S):
        assert await network._process.wait() == 0
