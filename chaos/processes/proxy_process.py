"""The proxy process that carries all traffic between nodes: `python -m garbagetruck.chaos.processes.proxy_process RUN`.

Input and output are lines of JSON. The first line says where each node listens, and is answered with the proxies'
addresses. Each further line is an order, and is answered with the counters. The process exits when its input ends, so
it never outlives its run. `RUN` only labels it in process lists.

It is a separate process because a busy driver would otherwise cut the nodes off from each other.
"""

import asyncio
import json
import sys
from typing import Any

import uvloop

from garbagetruck.chaos.processes.node_proxies import ConnectionKind, NodeProxies


async def carry() -> None:
    """Serve until the input ends. Connections close with the process."""
    reader, wires = await _input(), None
    async for line in reader:
        told = json.loads(line)
        if wires is None:
            wires = NodeProxies({(node, ConnectionKind(kind)): address for node, kind, address in told})
            await wires.open()
            answer: Any = [[*pair, kind, wires.address(*pair, kind)] for pair in wires.pairs for kind in ConnectionKind]
        else:
            answer = _follow(wires, **told)
        sys.stdout.write(json.dumps(answer) + "\n")
        sys.stdout.flush()


def _follow(wires: NodeProxies, order: str, **how: Any) -> dict[str, int]:
    cut = 0
    match order:
        case "block":
            wires.block(map(tuple, how["ways"]), how["above_bytes"])
        case "unblock":
            wires.unblock()
        case "slow":
            wires.slow(how["delay_s"])
        case "cut":
            cut = wires.cut()
        case _:
            raise ValueError(order)
    return {"cut": cut, "held_bytes": wires.held_bytes, "delayed_bytes": wires.delayed_bytes}


async def _input() -> asyncio.StreamReader:
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    return reader


if __name__ == "__main__":
    uvloop.run(carry())
