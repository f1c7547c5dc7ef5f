"""A fault in which a running cluster is mistaken for dead, and is restored from its backup on another node.

The old cluster is not touched. `heal` stops only the restored cluster.
"""

from typing import override

from garbagetruck.chaos.faults.databases import DatabaseFault
from garbagetruck.chaos.processes.cluster import Cluster, fetch_status
from garbagetruck.chaos.processes.database import Database
from garbagetruck.chaos.processes.restored_node import RestoredCluster

RESTORED_PAUSE_REASON = "it was restored elsewhere"
"""Part of the reason that a cluster gives for pausing its cleanups once it detects the restored cluster."""


class RestoredElsewhere(DatabaseFault):
    """Restores the cluster on a new node, as an operator would who wrongly believes that it is dead."""

    name = "the cluster is mistaken for dead, and restored elsewhere"

    def __init__(self) -> None:
        self.elsewhere: RestoredCluster | None = None

    @override
    async def break_database(self, database: Database, cluster: Cluster) -> None:
        self.elsewhere = RestoredCluster(cluster)
        await self.elsewhere.open()

    @override
    async def repair_database(self, database: Database, cluster: Cluster) -> None:
        if self.elsewhere is None or not self.elsewhere.report:
            return  # The restore did not finish.
        restored = await fetch_status(self.elsewhere.stubs)
        await self.elsewhere.close()
        old = await cluster.status(await cluster.leader())
        reason = old.cleanup.pause_reason if old is not None else ""
        if restored is not None and restored.incarnation > 1 and RESTORED_PAUSE_REASON in reason:
            self.proof = (
                f"incarnation {restored.incarnation} serves, and the old cluster has paused its cleanups: {reason}"
            )
