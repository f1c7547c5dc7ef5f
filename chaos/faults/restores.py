"""A cluster is mistaken for dead, and a new incarnation is restored beside it.

The old cluster is not touched. `heal` stops only the new incarnation.
"""

from typing_extensions import override

from garbagetruck.chaos.faults.databases import DatabaseFault
from garbagetruck.chaos.processes.cluster import Cluster, status_at
from garbagetruck.chaos.processes.database import Database
from garbagetruck.chaos.processes.restored_node import RestoredCluster

FOLLOWED = "it was restored elsewhere"


class RestoredElsewhere(DatabaseFault):
    """An operator says that the cluster is dead, and restores it."""

    name = "the cluster is taken for dead, and restored elsewhere"

    def __init__(self) -> None:
        self.elsewhere: RestoredCluster | None = None

    @override
    async def hurt(self, database: Database, cluster: Cluster) -> None:
        self.elsewhere = RestoredCluster(cluster)
        await self.elsewhere.open()

    @override
    async def cure(self, database: Database, cluster: Cluster) -> None:
        if self.elsewhere is None or not self.elsewhere.report:
            return  # it did not come to that
        restored = await status_at(self.elsewhere.stubs)
        await self.elsewhere.close()
        old = await cluster.status(await cluster.leader())
        reason = old.cleanup.pause_reason if old is not None else ""
        if restored is not None and restored.incarnation > 1 and FOLLOWED in reason:
            self.proof = f"incarnation {restored.incarnation} serves, and the old one knows: {reason}"
