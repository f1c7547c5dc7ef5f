"""The proxy process that carries all traffic between nodes: `python -m garbagetruck.chaos.processes.proxy_process RUN`.

Input and output are lines of JSON. The first input line lists the nodes' real addresses, and the reply lists the
proxies' addresses. Each further line calls a method of `NodeProxies`, and the reply has the proxies' counters. The
process exits when stdin is closed, so it never outlives its run. The argument `RUN` only serves to identify the process
in process lists.

The proxies run in a separate process because a busy chaos run would otherwise cut the nodes off from each other.
"""

import asyncio
import json
import sys

import uvloop

from garbagetruck.chaos.processes.node_proxies import ConnectionKind, NodeProxies


async def run_proxies() -> None:
    """Run the proxies and execute the commands from stdin, until stdin is closed."""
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
    uvloop.run(run_proxies())
