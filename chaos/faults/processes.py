"""Faults that kill, stop, starve or drain a node's process, or wipe its data.

Except after a wipe, `heal` restarts or resumes the nodes.
"""

import asyncio
import signal
from collections.abc import Sequence
from typing import override

from garbagetruck.chaos.faults.fault import Fault
from garbagetruck.chaos.processes import proc
from garbagetruck.chaos.processes.cluster import Cluster, ClusterFailed

REFUSED_TIMEOUT_S = 30.0
STATE_TIMEOUT_S = 5.0


class Kill(Fault):
    """Kills nodes with SIGKILL, either together or `stagger_s` apart. Healing restarts them."""

    def __init__(self, nodes: Sequence[str], *, stagger_s: float = 0.0) -> None:
        self.name = f"kill -9 of {', '.join(nodes)}"
        if stagger_s:
            self.name += f", {stagger_s:g} s apart"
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
        codes = {await cluster.nodes[node_id].wait_for_exit() for node_id in self._nodes}
        if codes == {-signal.SIGKILL}:
            self.proof = f"{', '.join(self._nodes)} ended by SIGKILL"

    @override
    async def heal(self, cluster: Cluster) -> None:
        for node_id in self._nodes:
            await cluster.start(node_id)


class Stop(Fault):
    """Suspends a node with SIGSTOP, which leaves its connections open. Healing resumes it with SIGCONT."""

    def __init__(self, node_id: str) -> None:
        self.name = f"{node_id} is stopped"
        self._node_id = node_id
        self._state_at_injection = ""

    @override
    async def inject(self, cluster: Cluster) -> None:
        node = cluster.nodes[self._node_id]
        node.signal(signal.SIGSTOP)
        async with asyncio.timeout(STATE_TIMEOUT_S):
            while proc.state_of(node.pid) != proc.STOPPED:  # noqa: ASYNC110  # There is no event to wait for.
                await asyncio.sleep(0.01)
        self._state_at_injection = proc.state_of(node.pid)

    @override
    async def heal(self, cluster: Cluster) -> None:
        node = cluster.nodes[self._node_id]
        stayed_stopped = self._state_at_injection == proc.state_of(node.pid) == proc.STOPPED
        self.proof = f"{self._node_id} was stopped at both the start and the end of the fault" if stayed_stopped else ""
        node.signal(signal.SIGCONT)


class Starve(Stop):
    """Starves a node of CPU time, by letting it run for only 50 ms of each second."""

    def __init__(self, node_id: str) -> None:
        super().__init__(node_id)
        self.name = f"{node_id} is starved"

    @override
    async def inject(self, cluster: Cluster) -> None:
        await super().inject(cluster)
        self._throttling = asyncio.create_task(self._pause_and_resume_repeatedly(cluster))

    async def _pause_and_resume_repeatedly(self, cluster: Cluster) -> None:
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
    """Shuts a node down gracefully with SIGTERM, so that it hands over leadership first. Healing restarts it."""

    def __init__(self, node_id: str) -> None:
        self.name = f"{node_id} is drained"
        self._node_id = node_id

    @override
    async def inject(self, cluster: Cluster) -> None:
        node = cluster.nodes[self._node_id]
        node.signal(signal.SIGTERM)
        if await node.wait_for_exit() == 0 and node.find_log_line("stopped"):
            self.proof = f"{self._node_id} stopped by itself, with exit code 0"

    @override
    async def heal(self, cluster: Cluster) -> None:
        if cluster.nodes[self._node_id].alive:
            await cluster.kill([self._node_id])  # The node did not exit after SIGTERM.
        await cluster.start(self._node_id)


class Wipe(Fault):
    """Kills nodes, permanently deletes their data folders, and starts them again.

    The nodes are expected to refuse to start, and healing leaves them down.
    """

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
            await cluster.nodes[node_id].delete_data_folder()
            await cluster.start(node_id)
        for node_id in self._nodes:
            try:
                self.codes[node_id] = await cluster.nodes[node_id].wait_for_exit(REFUSED_TIMEOUT_S)
            except ClusterFailed:
                self.codes[node_id] = None
        ends = ", ".join(f"{node_id} ended with {code}" for node_id, code in self.codes.items())
        self.proof = f"the data folders were deleted; after a restart, {ends}"

    @property
    @override
    def cut_off_nodes(self) -> tuple[str, ...]:
        """The nodes that were not wiped, if they are too few to form a majority."""
        return self._others if len(self._others) <= len(self._nodes) else ()
