"""Injects faults into the network between nodes, by sending commands to the proxy process (`proxy_process`).

A command has taken effect by the time its method returns. Commands run one at a time, and complete even if the caller
is cancelled. Ctrl-C does not reach the proxy process.
"""

import asyncio
import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from garbagetruck.base.children import python
from garbagetruck.chaos.processes.node_proxies import ConnectionKind, NodeLink

PROXY_PROCESS = ("-m", "garbagetruck.chaos.processes.proxy_process")


class NetworkFailed(Exception):
    """Raised when the proxy process has exited. The message gives the path of its log."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProxyReply:
    """The proxy process's reply to a command, with the current counters of all proxies."""

    cut: int
    """The number of connections that this command aborted."""
    held_bytes: int
    """The total number of bytes that blocked links have held back so far."""
    delayed_bytes: int


class Network:
    """Controls the proxies between the nodes.

    Call `open` before configuring the nodes, because their configuration needs the proxies' addresses.
    """

    def __init__(self, folder: Path) -> None:
        """`folder` is the folder of the chaos run, in which the proxy process writes its log."""
        self._folder = folder
        self._log = folder / "carrier.log"
        self._process: asyncio.subprocess.Process | None = None
        self._addresses: dict[tuple[str, str, ConnectionKind], str] = {}
        self._lock = asyncio.Lock()

    async def open(self, listening: Mapping[tuple[str, ConnectionKind], str]) -> None:
        """Start the proxy process. `listening` maps each node id and kind of connection to the node's real address."""
        with self._log.open("wb") as log:
            self._process = await asyncio.create_subprocess_exec(
                *python(),
                *PROXY_PROCESS,
                str(self._folder),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=log,
                start_new_session=True,
            )
        proxies = await self._exchange_json([[node, kind, address] for (node, kind), address in listening.items()])
        self._addresses = {
            (dialler, listener, ConnectionKind(kind)): address for dialler, listener, kind, address in proxies
        }

    async def close(self) -> None:
        """Kill the proxy process, which closes every connection between nodes."""
        if self._process is not None:
            with suppress(ProcessLookupError):
                self._process.kill()
            await self._process.wait()

    def address(self, dialler: str, listener: str, kind: ConnectionKind) -> str:
        """Return the address of the proxy through which the node `dialler` reaches the node `listener`."""
        return self._addresses[dialler, listener, kind]

    # -- faults -------------------------------------------------------------------------------------------------

    async def block(self, links: Iterable[NodeLink], above_bytes: int | None = None) -> ProxyReply:
        """Block the given (source, destination) links. With `above_bytes`, block only packets larger than that."""
        return await self._send_command("block", [*links], above_bytes)

    async def unblock(self) -> ProxyReply:
        """Unblock all links, and deliver the data that was held back."""
        return await self._send_command("unblock")

    async def slow(self, delay_s: float) -> ProxyReply:
        """Delay all traffic by `delay_s` in each direction. A delay of 0 ends the fault."""
        return await self._send_command("slow", delay_s)

    async def cut(self) -> ProxyReply:
        """Abort every connection between nodes."""
        return await self._send_command("cut")

    async def _send_command(self, command: str, *arguments: object) -> ProxyReply:
        return ProxyReply(**await asyncio.shield(self._exchange_json([command, *arguments])))

    async def _exchange_json(self, message: object) -> Any:
        """Send one line of JSON to the proxy process, and return its parsed reply. Raises `NetworkFailed`."""
        assert self._process is not None, "the network must be opened first"
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        async with self._lock:
            self._process.stdin.write(json.dumps(message).encode() + b"\n")
            answer = await self._process.stdout.readline()
        if not answer:
            raise NetworkFailed(f"the proxy process between the nodes has exited; {self._log} says why")
        return json.loads(answer)
