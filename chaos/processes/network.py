"""Controls the network between nodes, through the proxy process in `carrier`.

An order has been carried out when its method returns. Orders run one at a time, and complete even if the caller is
cancelled. Ctrl-C does not reach the carrier.
"""

import asyncio
import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from garbagetruck.base.children import python
from garbagetruck.chaos.processes.node_proxies import ConnectionKind, StorageLink

CARRIER = ("-m", "garbagetruck.chaos.processes.proxy_process")


class NetworkFailed(Exception):
    """The carrier has exited. The message names its log."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProxyReply:
    """The result of an order, and the proxies' counters."""

    cut: int
    """Connections that this order ended."""
    held_bytes: int
    """Bytes that waited for a blocked direction."""
    delayed_bytes: int


class Network:
    """`open` before nodes are configured: they find each other at its addresses."""

    def __init__(self, folder: Path) -> None:
        """`folder` is that of the run; the carrier's log lies in it."""
        self._folder = folder
        self._log = folder / "carrier.log"
        self._process: asyncio.subprocess.Process | None = None
        self._addresses: dict[tuple[str, str, ConnectionKind], str] = {}
        self._turn = asyncio.Lock()

    async def open(self, listening: Mapping[tuple[str, ConnectionKind], str]) -> None:
        """`listening`: where each node really listens, by node and kind."""
        with self._log.open("wb") as log:
            self._process = await asyncio.create_subprocess_exec(
                *python(),
                *CARRIER,
                str(self._folder),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=log,
                start_new_session=True,
            )
        told = await self._tell([[node, kind, address] for (node, kind), address in listening.items()])
        self._addresses = {
            (dialler, listener, ConnectionKind(kind)): address for dialler, listener, kind, address in told
        }

    async def close(self) -> None:
        """End the carrier, and with it every connection."""
        if self._process is not None:
            with suppress(ProcessLookupError):
                self._process.kill()
            await self._process.wait()

    def address(self, dialler: str, listener: str, kind: ConnectionKind) -> str:
        """Where `dialler` finds `listener`."""
        return self._addresses[dialler, listener, kind]

    # -- faults -------------------------------------------------------------------------------------------------

    async def block(self, ways: Iterable[StorageLink], above_bytes: int | None = None) -> ProxyReply:
        """Let nothing, or no larger packet, pass from the first node of each way to the second."""
        return await self._order("block", [*ways], above_bytes)

    async def unblock(self) -> ProxyReply:
        """Everything passes again, also what was held."""
        return await self._order("unblock")

    async def slow(self, delay_s: float) -> ProxyReply:
        """Delay everything by this, in each direction; 0 ends it."""
        return await self._order("slow", delay_s)

    async def cut(self) -> ProxyReply:
        """End every connection between nodes at once."""
        return await self._order("cut")

    async def _order(self, order: str, *arguments: object) -> ProxyReply:
        return ProxyReply(**await asyncio.shield(self._tell([order, *arguments])))

    async def _tell(self, what: object) -> Any:
        assert self._process is not None, "not open"
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        async with self._turn:
            self._process.stdin.write(json.dumps(what).encode() + b"\n")
            answer = await self._process.stdout.readline()
        if not answer:
            raise NetworkFailed(f"what carries everything between the nodes is gone; {self._log} says why")
        return json.loads(answer)
