"""A TCP proxy between a client and a node, whose connections can go silent without closing."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress

from tests.unit.client.fake_cluster import Node


class Between:
    """Between a client and a node, one connection at a time."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._open: list[asyncio.Event] = []
        self._serving: list[asyncio.Task] = []
        self.address = ""
        self.connecting_s = 0.0
        """How long after a client has come the node hears of it."""

    @asynccontextmanager
    async def running(self, host="127.0.0.1") -> AsyncIterator[Between]:
        async with await asyncio.start_server(self._serve, host, 0) as server:
            self.address = f"{host}:{server.sockets[0].getsockname()[1]}"
            try:
                yield self
            finally:  # a socket that is left to the garbage collector warns in a later test
                for task in self._serving:
                    task.cancel()
                await asyncio.gather(*self._serving)

    def forget(self) -> None:
        """Hand over nothing more on what is connected now."""
        for dead in self._open:
            dead.set()

    @property
    def connections(self) -> int:
        return len(self._open)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        dead = asyncio.Event()
        self._open.append(dead)
        self._serving.append(asyncio.current_task())
        with closing(writer), suppress(asyncio.CancelledError, ConnectionError):
            await asyncio.sleep(self.connecting_s)
            host, _, port = self._node.address.partition(":")
            from_node, to_node = await asyncio.open_connection(host, int(port))
            with closing(to_node):
                await asyncio.gather(self._carry(reader, to_node, dead), self._carry(from_node, writer, dead))

    async def _carry(self, source: asyncio.StreamReader, target: asyncio.StreamWriter, dead: asyncio.Event) -> None:
        while data := await source.read(65_536):
            if not dead.is_set():
                target.write(data)
        if not dead.is_set():
            target.close()


@asynccontextmanager
async def behind(nodes: list[Node]) -> AsyncIterator[list[Between]]:
    async with AsyncExitStack() as stack:
        yield [await stack.enter_async_context(Between(node).running()) for node in nodes]
