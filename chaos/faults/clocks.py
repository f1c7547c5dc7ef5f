"""Clock faults: wall clocks that jump, and oscillators that drift.

Healing sets a wall clock right, which is another jump. A node keeps the time that its oscillator gained.
"""

from abc import ABC
from collections.abc import Sequence

import aiohttp
from typing_extensions import override

from garbagetruck.chaos.faults.fault import Fault
from garbagetruck.chaos.processes.clocks import FOLLOWED, RATE, WALL
from garbagetruck.chaos.processes.cluster import Cluster, ClusterFailed, Node
from garbagetruck.chaos.processes.waiting import within

FOLLOWED_S_MAX = 10.0
CALL_S = 10.0


class _ClockFault(Fault, ABC):
    _TOLD: str
    """The proof of one node: its id, how many `times` its clock was read, and the `last` reading."""

    def __init__(self, nodes: Sequence[str], order: str, name: str) -> None:
        self.name = name
        self._nodes = tuple(nodes)
        self._order = order

    @override
    async def inject(self, cluster: Cluster) -> None:
        nodes = [cluster.nodes[node_id] for node_id in self._nodes]
        for node in nodes:
            node.clocks.give(self._order)
        for node in nodes:
            if not await within(FOLLOWED_S_MAX, node.clocks.effects):
                raise ClusterFailed(f"{node.id} reads no clock within {FOLLOWED_S_MAX:g} s")

    @override
    async def heal(self, cluster: Cluster) -> None:
        effects = {node_id: cluster.nodes[node_id].clocks.take_back() for node_id in self._nodes}
        bites = {node_id: [each for each in own if each != FOLLOWED] for node_id, own in effects.items()}
        if all(bites.values()):
            told = (self._TOLD.format(node_id, times=len(own), last=own[-1]) for node_id, own in bites.items())
            self.proof = "; ".join(told)


class WallClock(_ClockFault):
    """The wall clocks of some nodes jump by so much."""

    _TOLD = "{0} read it {times} times: {last}"

    def __init__(self, nodes: Sequence[str], seconds: float) -> None:
        super().__init__(nodes, f"{WALL} {seconds}", f"the wall clock of {', '.join(nodes)} jumps by {seconds:+g} s")
        self._dated: dict[str, str] = {}

    @override
    async def inject(self, cluster: Cluster) -> None:
        await super().inject(cluster)
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=CALL_S)) as http:
            for node_id in self._nodes:
                self._dated[node_id] = await _date_of(http, cluster.nodes[node_id])

    @override
    async def heal(self, cluster: Cluster) -> None:
        await super().heal(cluster)
        if self.proof:
            self.proof += "; " + ", ".join(f"{node_id} dated an answer {date}" for node_id, date in self._dated.items())


class ClockRate(_ClockFault):
    """The oscillator of a node is fast, or slow."""

    _TOLD = "{0}, in the end: {last}"

    def __init__(self, node_id: str, ppm: int) -> None:
        super().__init__([node_id], f"{RATE} {ppm}", f"the clock of {node_id} goes wrong by {ppm:+d} ppm")


async def _date_of(http: aiohttp.ClientSession, node: Node) -> str:
    """Read a node's date. No other answer of a node carries its wall clock."""
    try:
        async with http.get(f"http://{node.places.http}/livez") as answer:
            return answer.headers.get("Date", "not at all")
    except (aiohttp.ClientError, TimeoutError) as error:
        raise ClusterFailed(f"{node.id} answers no HTTP request: {error}") from error
