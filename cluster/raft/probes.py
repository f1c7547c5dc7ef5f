"""Tries whether large messages pass between two nodes, on a connection that carries nothing else.

A lost packet holds up all that follows it. On a working connection, it would stop heartbeats and renewals that are
small enough to pass, and so lose leases. Threads: that of its loop only.
"""

import asyncio
from contextlib import suppress

from garbagetruck.cluster.raft.network import Link, Network
from garbagetruck.cluster.raft.settings import RaftMember
from garbagetruck.cluster.raft.wire import Alive, Frame, FrameRefusedError

LARGER_THAN_JUMBO_FRAME = bytes(10 * 1024)
PROBE_BYTES_MAX = 1 << 20
"""Of one frame, and of the echoes that wait to be sent."""


class Probe:
    """The dialling side, and the owner of its link. After a small first frame, the peer sends each frame back."""

    def __init__(self) -> None:
        self.asked = self.answered = 0
        self.dialling: asyncio.Task[None] | None = None
        self.link: Link | None = None
        self._waits_since_ns = 0

    def ask(self, number: int, now_ns: int, timeout_ns: int) -> None:
        """TCP may take minutes to send a lost packet again, so a link that stays silent is ended."""
        if self.link is None or self.answered == self.asked:
            self._waits_since_ns = now_ns
        self.asked = number
        if self.link is not None and now_ns - max(self._waits_since_ns, self.link.read_ns) > timeout_ns:
            self.link.abort()
        elif self.link is not None:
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
        link.allow(PROBE_BYTES_MAX)
        link.send(Alive(asks=self.asked))
        link.send(Alive(asks=self.asked, padding=LARGER_THAN_JUMBO_FRAME))

    def on_message(self, link: Link, message: Frame) -> None:  # noqa: ARG002 - as `LinkOwner`
        if isinstance(message, Alive):
            self.answered = message.asks

    def on_malformed(self, link: Link, error: FrameRefusedError) -> None:
        """The check fails."""

    def on_lost(self, link: Link) -> None:  # noqa: ARG002 - as `LinkOwner`
        self.link = None
