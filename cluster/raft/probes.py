"""Checks whether large messages can pass between two nodes, using a dedicated connection.

A lost TCP packet blocks everything behind it. On the regular connection, a large message that cannot pass would block
the heartbeats and renewals that are small enough to pass, and leases would expire.

A probe may be used only on the thread of its event loop.
"""

import asyncio
from contextlib import suppress

from garbagetruck.cluster.raft.network import Link, Network
from garbagetruck.cluster.raft.settings import RaftMember
from garbagetruck.cluster.raft.wire import Alive, Frame, FrameRefusedError

LARGER_THAN_JUMBO_FRAME = bytes(10 * 1024)
PROBE_BYTES_MAX = 1 << 20
"""The size limit on a probe connection, both for a single frame and for the echoes that are waiting to be sent."""


class Probe:
    """The client side of a connection that tests whether large messages reach a peer.

    The probe opens the connection and sends a small first frame. The peer then echoes every later frame.
    """

    def __init__(self) -> None:
        self.asked = self.answered = 0
        self.dialling: asyncio.Task[None] | None = None
        self.link: Link | None = None
        self._waits_since_ns = 0

    def send_health_check(self, number: int, now_ns: int, timeout_ns: int) -> None:
        """Send a large message for the health check `number`, if the connection is open.

        If the peer has not responded for `timeout_ns`, abort the connection instead, because TCP may take minutes to
        retransmit a lost packet.
        """
        if self.link is None or self.answered == self.asked:
            self._waits_since_ns = now_ns
        self.asked = number
        if self.link is None:
            return
        silence_ns = now_ns - max(self._waits_since_ns, self.link.read_ns)
        if silence_ns > timeout_ns:
            self.link.abort()
        else:
            self.link.send(Alive(asks=number, padding=LARGER_THAN_JUMBO_FRAME))

    async def dial(self, network: Network, peer: RaftMember) -> None:
        with suppress(OSError):
            await network.dial(peer, self)

    def close(self) -> None:
        if self.dialling is not None:
            self.dialling.cancel()
        if self.link is not None:
            self.link.abort()

    def on_open(self, link: Link) -> None:
        self.link = link
        link.set_frame_limit(PROBE_BYTES_MAX)
        link.send(Alive(asks=self.asked))
        link.send(Alive(asks=self.asked, padding=LARGER_THAN_JUMBO_FRAME))

    def on_message(self, link: Link, message: Frame) -> None:  # noqa: ARG002 - as `LinkOwner`
        if isinstance(message, Alive):
            self.answered = message.asks

    def on_malformed(self, link: Link, error: FrameRefusedError) -> None:
        """Ignore a malformed frame. The health check then gets no response, and fails."""

    def on_lost(self, link: Link) -> None:  # noqa: ARG002 - as `LinkOwner`
        self.link = None
