"""A node's own ports can listen on `[::]`, whether or not the machine has IPv6."""

import socket

import pytest
from aiohttp import web

from garbagetruck.cluster.observe.listener import Listener
from garbagetruck.cluster.raft.network import TcpNetwork
from garbagetruck.cluster.raft.settings import RaftMember


async def test_the_ipv6_wildcard_needs_no_ipv6(monkeypatch):
    create, asked = socket.create_server, []

    def create_on_loopback(address, **options):
        asked.append(address[0])
        return create(("127.0.0.1", 0), **options)

    monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: False)
    monkeypatch.setattr(socket, "create_server", create_on_loopback)
    network = TcpNetwork(
        tls=None,
        own_user_only=False,
        handshake_s=1,
        strangers_max=1,
        monotonic_ns=int,
        refuse=print,
        on_bug=pytest.fail,
    )
    await network.listen(RaftMember("n1", "[::]:7301"), None)
    await network.close()
    listener = Listener(web.Application(), None)
    await listener.start("::", 7201)
    await listener.stop()
    assert asked == ["0.0.0.0"] * 2
