"""The proxy process that carries all traffic between nodes: `python -m garbagetruck.chaos.processes.proxy_process RUN`.

Input and output are lines of JSON. The first line says where each node listens, and is answered with the proxies'
addresses. Each further line calls a method of `NodeProxies`, and is answered with the counters. The process exits when
its input ends, so it never outlives its run. `RUN` only labels it in process lists.

It is a separate process because a busy driver would otherwise cut the nodes off from each other.
"""

import asyncio
import json
import sys

import uvloop

from garbagetruck.chaos.processes.node_proxies import ConnectionKind, NodeProxies


async def carry() -> None:
    """Serve until the input ends. Connections close with the process."""
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    if not (listening := await reader.readline()):
        return
    wires = NodeProxies({(node, ConnectionKind(kind)): address for node, kind, address in json.loads(listening)})
    await wires.open()
    addresses = [[*pair, kind, wires.address(*pair, kind)] for pair in wires.pairs for kind in ConnectionKind]
    print(json.dumps(addresses), flush=True)
    async for line in reader:
        order, *arguments = json.loads(line)
        cut = getattr(wires, order)(*arguments) or 0
        print(
            json.dumps({"cut": cut, "held_bytes": wires.held_bytes, "delayed_bytes": wires.delayed_bytes}), flush=True
        )


if __name__ == "__main__":
    uvloop.run(carry())
