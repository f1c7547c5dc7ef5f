"""Process faults: kill, stop, starve, drain, wipe. `heal` restarts killed nodes and resumes stopped ones."""

import asyncio
import signal
from collections.abc import Sequence

from typing_extensions import override

from garbagetruck.chaos.faults.fault import Fault
from garbagetruck.chaos.processes import proc
from garbagetruck.chaos.processes.cluster import Cluster, ClusterFailed

REFUSED_TIMEOUT_S = 30.0
STATE_TIMEOUT_S = 5.0


class Kill(Fault):
    """`kill -9`, one after the other with `stagger_s` between."""

    def __init__(self, nodes: Sequence[str], *, stagger_s: float = 0.0) -> None:
        self.name = f"kill -9 of {', '.join(nodes)}{f', {stagger_s:g} s apart' if stagger_s else ''}"
        self._nodes = tuple(nodes)
        self._stagger_s = stagger_s

    @override
    async def inject(self, cluster: Cluster) -> None:
        if self._stagger_s:
            for node_id in self._nodes:
                await cluster.kill([node_id])
                await asyncio.sleep(self._stagger_s)
        else:
            await cluster.kill(self._nodes)
        codes = {await cluster.nodes[node_id].ended() for node_id in self._nodes}
        if codes == {-signal.SIGKILL}:
            self.proof = f"{', '.join(self._nodes)} ended by SIGKILL"

    @override
    async def heal(self, cluster: Cluster) -> None:
        for node_id in self._nodes:
            await cluster.start(node_id)


class Stop(Fault):
    """SIGSTOP, and SIGCONT to heal. The connections stay open."""

    def __init__(self, node_id: str) -> None:
        self.name = f"{node_id} is stopped"
        self._node_id = node_id
        self._seen = ""

    @override
    async def inject(self, cluster: Cluster) -> None:
        node = cluster.nodes[self._node_id]
        node.signal(signal.SIGSTOP)
        async with asyncio.timeout(STATE_TIMEOUT_S):
            while proc.state_of(node.pid) != proc.STOPPED:  # noqa: ASYNC110  # nobody tells us
                await asyncio.sleep(0.01)
        self._seen = proc.state_of(node.pid)

    @override
    async def heal(self, cluster: Cluster) -> None:
        node = cluster.nodes[self._node_id]
        stood = self._seen == proc.state_of(node.pid) == proc.STOPPED
        self.proof = f"{self._node_id} was stopped at the beginning and at the end" if stood else ""
        node.signal(signal.SIGCONT)


class Starve(Stop):
    """The node runs for only a twentieth of each second."""

    def __init__(self, node_id: str) -> None:
        super().__init__(node_id)
        self.name = f"{node_id} is starved"

    @override
    async def inject(self, cluster: Cluster) -> None:
        await super().inject(cluster)
        self._throttling = asyncio.create_task(self._throttle(cluster))

    async def _throttle(self, cluster: Cluster) -> None:
        while True:
            await asyncio.sleep(0.95)
            await super().heal(cluster)
            await asyncio.sleep(0.05)
            await super().inject(cluster)

    @override
    async def heal(self, cluster: Cluster) -> None:
        self._throttling.cancel()
        cluster.nodes[self._node_id].signal(signal.SIGCONT)


class Drain(Fault):
    """SIGTERM: the node hands over leadership and exits. `heal` restarts it."""

    def __init__(self, node_id: str) -> None:
        self.name = f"{node_id} is drained"
        self._node_id = node_id

    @override
    async def inject(self, cluster: Cluster) -> None:
        node = cluster.nodes[self._node_id]
        node.signal(signal.SIGTERM)
        if await node.ended() == 0 and node.said("stopped"):
            self.proof = f"{self._node_id} stopped by itself, with exit code 0"

    @override
    async def heal(self, cluster: Cluster) -> None:
        if cluster.nodes[self._node_id].alive:
            await cluster.kill([self._node_id])  # it did not heed the signal
        await cluster.start(self._node_id)


class Wipe(Fault):
    """Kills nodes and deletes their data folders for good. They must refuse to start again, and stay down."""

    def __init__(self, nodes: Sequence[str]) -> None:
        self.name = f"{', '.join(nodes)} killed and wiped"
        self._nodes = tuple(nodes)
        self._others: tuple[str, ...] = ()
        self.codes: dict[str, int | None] = {}
        """Each node's exit code after its restart, or None if it did not exit."""

    @override
    async def inject(self, cluster: Cluster) -> None:
        self._others = tuple(node_id for node_id in cluster.ids if node_id not in self._nodes)
        await cluster.kill(self._nodes)
        for node_id in self._nodes:
            await cluster.nodes[node_id].wipe()
            await cluster.start(node_id)
        for node_id in self._nodes:
            try:
                self.codes[node_id] = await cluster.nodes[node_id].ended(REFUSED_TIMEOUT_S)
            except ClusterFailed:
                self.codes[node_id] = None
        ends = ", ".join(f"{node_id} ended with {code}" for node_id, code in self.codes.items())
        self.proof = f"the folders are gone; started again, {ends}"

    @property
    @override
    def cut_off(self) -> tuple[str, ...]:
        """The remaining nodes, if they are no majority."""
        return self._others if len(self._others) <= len(self._nodes) else ()
