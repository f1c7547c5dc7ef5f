"""Hazards 20 and 21: frames, accepting, connecting, and names; on a real loop, over loopback."""

import asyncio
import errno
import os
import socket
from collections.abc import AsyncIterator
from typing import Any, override

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pysyncobj.pipe_notifier import PipeNotifier

from garbagetruck.cluster.raft import network as network_module
from garbagetruck.cluster.raft import wire
from garbagetruck.cluster.raft.network import Link, TcpNetwork
from garbagetruck.cluster.raft.pysyncobj import NoPoller
from garbagetruck.cluster.raft.settings import APPEND_BATCH_BYTES, PROPOSAL_BYTES_MAX, RaftMember
from garbagetruck.cluster.raft.transport import ENTRIES_MAX
from garbagetruck.cluster.raft.wire import RAFT, Frame, FrameReader, FrameRefusedError, encode_frame
from tests.support.waiting import eventually
from tests.unit.raft.stage import Stage, appending


class TestFrames:
    MESSAGES: tuple[wire.Message, ...] = (wire.Vote(3), wire.Alive(), appending(3, 4, 2, [2, 3]), wire.Probe(3, 2**40))

    @given(st.lists(st.integers(1, 7), max_size=200))
    def test_frames_survive_any_stream_split(self, cuts: list[int]) -> None:
        stream = b"".join(encode_frame(message) for message in self.MESSAGES)
        reader, begin = FrameReader(4_096), 0
        read: list[Frame] = []
        for cut in [*cuts, len(stream)]:
            read += reader.feed(stream[begin : begin + cut])
            begin += cut
        assert read == list(self.MESSAGES)

    def test_oversize_frame_is_refused_by_length_prefix(self) -> None:
        reader = FrameReader(10)
        assert list(reader.feed((10).to_bytes(4, "big"))) == []
        with pytest.raises(FrameRefusedError) as caught:
            list(FrameReader(10).feed((11).to_bytes(4, "big")))
        assert caught.value.cause == "oversize frame"

    def test_frames_before_malformed_one_are_delivered(self) -> None:
        feed = FrameReader(4_096).feed(encode_frame(wire.Vote(3)) + (1).to_bytes(4, "big") + b"\xc1")
        assert next(feed) == wire.Vote(3)
        with pytest.raises(FrameRefusedError) as caught:
            next(feed)
        assert caught.value.cause == "malformed frame"

    def test_the_fullest_message_of_entries_fits_a_frame(self) -> None:
        size_bytes = (APPEND_BATCH_BYTES - 1) // (ENTRIES_MAX - 1)
        far = 2**62
        entries = [(bytes(size_bytes), far + number, far) for number in range(1, ENTRIES_MAX)]
        entries.append((b"\0" * (PROPOSAL_BYTES_MAX + 1), far + ENTRIES_MAX, far))
        encode_frame(wire.AppendEntries(far, far, far, far, entries))


class Host:
    """Owns links, and remembers what happened."""

    def __init__(self) -> None:
        self.opened: asyncio.Queue[Link] = asyncio.Queue()
        self.links: list[Link] = []
        self.heard: list[Frame] = []
        self.lost = 0

    def on_open(self, link: Link) -> None:
        self.links.append(link)
        self.opened.put_nowait(link)

    def on_message(self, link: Link, message: Frame) -> None:
        self.heard.append(message)

    def on_malformed(self, link: Link, error: FrameRefusedError) -> None: ...

    def on_lost(self, link: Link) -> None:
        self.lost += 1


@pytest.fixture
def refused() -> list[str]:
    return []


@pytest.fixture
async def host() -> AsyncIterator[Host]:
    host = Host()
    yield host
    for link in host.links:
        link.abort()
    await eventually(lambda: host.lost >= len(host.links), 20)


@pytest.fixture
async def network(refused: list[str]) -> AsyncIterator[TcpNetwork]:
    bugs: list[BaseException] = []
    made = TcpNetwork(
        tls=None,
        own_user_only=False,
        handshake_s=5.0,
        strangers_max=4,
        monotonic_ns=lambda: 0,
        refuse=lambda cause, address, why: refused.append(cause),
        on_bug=bugs.append,
    )
    yield made
    await made.close()
    assert bugs == []


@pytest.fixture
def member():
    """Its port stays bound, so the kernel gives it to nobody else. A listener can still bind it by number."""
    with socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        yield RaftMember("n1", f"127.0.0.1:{reserved.getsockname()[1]}")


class ClosedUnawares(asyncio.Transport):
    """Like uvloop's transport when its socket is closed and that is not reported yet."""

    aborted = False

    @override
    def is_closing(self) -> bool:
        return False

    @override
    def write(self, data: object) -> None:
        raise RuntimeError("unable to perform operation on <TCPTransport closed=True>; the handler is closed")

    @override
    def abort(self) -> None:
        self.aborted = True


def test_send_on_closed_socket_aborts_link() -> None:
    host, bugs = Host(), list[BaseException]()
    transport = ClosedUnawares()
    link = Link(wire_format=RAFT, owner=host, expected="n2", address="", monotonic_ns=lambda: 0, on_bug=bugs.append)
    link.connection_made(transport)
    link.send(wire.Alive())
    assert (transport.aborted, bugs) == (True, [])


class TestAccepting:
    async def test_listener_survives_failed_accept(
        self, network: TcpNetwork, host: Host, member: RaftMember, refused: list[str], monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """pysyncobj alone stops listening for good (tcp_server.py 62)."""
        monkeypatch.setattr(network_module, "ACCEPT_PAUSE_S", 0.001)
        accept, failures = (
            socket.socket.accept,
            [
                OSError(errno.EMFILE, "no descriptors"),
                OSError(errno.ECONNABORTED, ""),
                BlockingIOError(),
            ],
        )

        def failing(listening: socket.socket) -> Any:
            if failures:
                raise failures.pop(0)
            return accept(listening)

        monkeypatch.setattr(socket.socket, "accept", failing)
        await network.listen(member, host)
        await network.dial(member, host)
        for _ in range(2):
            async with asyncio.timeout(20):
                await host.opened.get()
        assert refused == ["accept failed"]

    async def test_connection_during_close_leaks_no_socket(
        self, network: TcpNetwork, host: Host, member: RaftMember, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """The loop's own `sock_accept` accepts once more after it was cancelled, and tells nobody."""
        accept, accepted = socket.socket.accept, list[socket.socket]()

        def noting(listening: socket.socket) -> Any:
            came = accept(listening)
            accepted.append(came[0])
            return came

        monkeypatch.setattr(socket.socket, "accept", noting)
        await network.listen(member, host)
        await asyncio.sleep(0)
        with socket.socket() as calling:
            closing = asyncio.create_task(network.close())
            asyncio.get_running_loop().call_soon(calling.connect, (member.host, member.port))
            await closing
        assert [each for each in accepted if each.fileno() != -1] == []
        assert host.links == []

    async def test_early_cancelled_handshake_closes_socket(
        self, network: TcpNetwork, host: Host, member: RaftMember
    ) -> None:
        """A task that is cancelled before its first step runs none of its own handlers."""
        sockets: list[socket.socket] = []
        ended = asyncio.Event()

        class Cancelling(set[Any]):
            def add(self, task: Any) -> None:
                super().add(task)
                sockets.append(task.get_coro().cr_frame.f_locals["accepted"])
                task.add_done_callback(lambda _: ended.set())
                task.cancel()

        network._securing = Cancelling()
        await network.listen(member, host)
        await network.dial(member, host)
        async with asyncio.timeout(20):
            await ended.wait()
        assert [each.fileno() for each in sockets] == [-1]
        assert not network._securing

    async def test_message_sent_before_close_is_delivered(
        self, network: TcpNetwork, host: Host, member: RaftMember
    ) -> None:
        await network.listen(member, host)
        await network.dial(member, host)
        links = [await host.opened.get(), await host.opened.get()]
        (calling,) = (link for link in links if link.expected == "n1")
        calling.send(wire.Vote(3))
        calling.close()
        await eventually(lambda: host.lost >= 2, 20)
        assert host.heard == [wire.Vote(3)]


class TestConnecting:
    async def test_a_name_is_resolved_anew_for_every_attempt(
        self, network: TcpNetwork, host: Host, member: RaftMember, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """A member may have moved. pysyncobj alone remembers names, and resolves them while it ticks."""
        loop = asyncio.get_running_loop()
        await network.listen(member, host)
        resolved: list[Any] = []
        addresses = iter(["127.0.0.2", "127.0.0.1"])

        async def getaddrinfo(name: Any, port: Any, **_: Any) -> list[Any]:
            resolved.append(name)
            return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (next(addresses), port))]

        monkeypatch.setattr(loop, "getaddrinfo", getaddrinfo)
        moved = RaftMember("n1", f"n1.example:{member.port}")
        with pytest.raises(OSError, match=r"127\.0\.0\.2"):
            await network.dial(moved, host)
        await network.dial(moved, host)
        await eventually(lambda: len(host.links) == 2)  # or the accepted end would stay open
        assert resolved == ["n1.example", "n1.example"]

    async def test_slow_name_resolution_times_out(self, network: TcpNetwork, monkeypatch: pytest.MonkeyPatch) -> None:
        async def getaddrinfo(*_: Any, **__: Any) -> list[Any]:
            await asyncio.sleep(3_600)
            return []

        monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", getaddrinfo)
        network._handshake_s = 0.01
        with pytest.raises(TimeoutError):
            await network.dial(RaftMember("n1", "n1.example:7301"), Host())


class TestNoPipe:
    """Hazard 21: pysyncobj's notifier writes to a pipe that nobody reads here."""

    def test_pysyncobj_has_no_notifier(self, stage: Stage) -> None:
        assert not hasattr(stage.node("n1").consensus, "_SyncObj__pipeNotifier")

    def test_pysyncobj_alone_fails_when_the_pipe_is_full(self) -> None:
        notifier = PipeNotifier(NoPollerThatSubscribes())
        for _ in range(65_536):
            notifier.notify()
        with pytest.raises(BlockingIOError):
            notifier.notify()
        for side in ("R", "W"):
            os.close(getattr(notifier, f"_PipeNotifier__pipe{side}"))


class NoPollerThatSubscribes(NoPoller):
    def subscribe(self, *_: object) -> None:
        """Never calls back."""


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this machine has no IPv6")
async def test_the_ipv6_wildcard_accepts_ipv4_too(network, host, member, monkeypatch):
    create = socket.create_server
    own = RaftMember("n1", f"[::]:{member.port}")
    # The test stays on loopback. Only a socket for both families can bind this address.
    monkeypatch.setattr(socket, "create_server", lambda _, **options: create(("::ffff:127.0.0.1", own.port), **options))
    await network.listen(own, host)
    await network.dial(RaftMember("n1", f"127.0.0.1:{own.port}"), host)
    await eventually(lambda: len(host.links) == 2)
