"""Clock faults: wall clocks that jump, and monotonic clocks that drift.

Healing resets a wall clock to the correct time, which is a second jump. A drifting clock returns to its normal rate,
but keeps the time that it has gained or lost.
"""

from abc import ABC
from collections.abc import Sequence
from typing import override

import aiohttp

from garbagetruck.chaos.faults.fault import Fault
from garbagetruck.chaos.processes.clocks import FOLLOWED, RATE, WALL
from garbagetruck.chaos.processes.cluster import Cluster, ClusterFailed, Node
from garbagetruck.chaos.processes.waiting import poll_until

FOLLOWED_S_MAX = 10.0
CALL_S = 10.0


class _ClockFault(Fault, ABC):
    """The base class for faults that make the clocks of some nodes wrong."""

    _PROOF_FORMAT: str
    """The format string for the text that shows that the fault had an effect on one node.

    It gets the node id, the number of wrong clock readings (`times`), and the `last` wrong reading.
    """

    def __init__(self, nodes: Sequence[str], order: str, name: str) -> None:
        self.name = name
        self._nodes = tuple(nodes)
        self._order = order

    @override
    async def inject(self, cluster: Cluster) -> None:
        nodes = [cluster.nodes[node_id] for node_id in self._nodes]
        for node in nodes:
            node.clocks.write_order(self._order)
        for node in nodes:
            if not await poll_until(FOLLOWED_S_MAX, node.clocks.read_effects):
                raise ClusterFailed(f"{node.id} did not apply the clock fault within {FOLLOWED_S_MAX:g} s")

    @override
    async def heal(self, cluster: Cluster) -> None:
        effects = {node_id: cluster.nodes[node_id].clocks.end_fault_and_read_effects() for node_id in self._nodes}
        readings = {node_id: [each for each in own if each != FOLLOWED] for node_id, own in effects.items()}
        if all(readings.values()):
            proofs = (
                self._PROOF_FORMAT.format(node_id, times=len(own), last=own[-1]) for node_id, own in readings.items()
            )
            self.proof = "; ".join(proofs)


class WallClock(_ClockFault):
    """Makes the wall clocks of the given nodes jump by `seconds`."""

    _PROOF_FORMAT = "{0} read the wrong clock {times} times: {last}"

    def __init__(self, nodes: Sequence[str], seconds: float) -> None:
        super().__init__(nodes, f"{WALL} {seconds}", f"the wall clock of {', '.join(nodes)} jumps by {seconds:+g} s")
        self._http_dates: dict[str, str] = {}

    @override
    async def inject(self, cluster: Cluster) -> None:
        await super().inject(cluster)
        async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=CALL_S)) as http:
            for node_id in self._nodes:
                self._http_dates[node_id] = await _fetch_http_date(http, cluster.nodes[node_id])

    @override
    async def heal(self, cluster: Cluster) -> None:
        await super().heal(cluster)
        if self.proof:
            self.proof += "; " + ", ".join(
                f"{node_id} sent the HTTP date {date}" for node_id, date in self._http_dates.items()
            )


class ClockRate(_ClockFault):
    """Makes the monotonic clocks of one node run fast or slow, by `ppm` parts per million."""

    _PROOF_FORMAT = "{0}, in the end: {last}"

    def __init__(self, node_id: str, ppm: int) -> None:
        super().__init__([node_id], f"{RATE} {ppm}", f"the clock of {node_id} drifts by {ppm:+d} ppm")


async def _fetch_http_date(http: aiohttp.ClientSession, node: Node) -> str:
    """Return the `Date` header of an HTTP response from the node, which shows the node's wall clock."""
    try:
        async with http.get(f"http://{node.places.http}/livez") as answer:
            return answer.headers.get("Date", "(missing)")
    except (aiohttp.ClientError, TimeoutError) as error:
        raise ClusterFailed(f"{node.id} does not respond to HTTP requests: {error}") from error
