"""A backup that lags, and the restore from it: the product's code makes the first snapshot of the next incarnation.

The backup is the log up to one entry, as the storage's archive would have it.
"""

from msgspec.structs import replace

from garbagetruck.chaos.simulator.addresses import new_member
from garbagetruck.chaos.simulator.nodes import SimulatedNode
from garbagetruck.chaos.simulator.programs.oracle import ApplicationOracle
from garbagetruck.chaos.simulator.raft.host import Host
from garbagetruck.chaos.simulator.raft.node import CLUSTER_ID, FOLDER, Cluster
from garbagetruck.cluster.machine.features import LEVEL_NEWEST
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.model import TOKEN_COUNTER_BITS, Succession
from garbagetruck.cluster.machine.restoring import begin_incarnation
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.raft.snapshots.format import SnapshotHeader
from garbagetruck.cluster.raft.snapshots.store import SnapshotStore
from garbagetruck.cluster.raft.storage import Storage
from garbagetruck.cluster.replication.machine_snapshots import pieces

INCARNATION = 2


class Backup:
    """It has each new entry, until it is stopped. A run restores it at most once."""

    def __init__(self, cluster: Cluster, oracle: ApplicationOracle) -> None:
        self._cluster = cluster
        self._oracle = oracle
        self._index = self._taken_ns = 0
        self.is_stopped = False
        self.stops_between_steps = False
        """Whether it stops by itself when some of a resource's cleanups are done, and others are not."""

    def applied(self, node: SimulatedNode) -> None:
        if not self.is_stopped:
            self._index, self._taken_ns = node.applier.applied_index, self._cluster.world.now_ns
            if self.stops_between_steps:
                self.is_stopped = bool(node.machine.cleanups(None, None, 0, 1, lambda each: each.step > 0).items)

    def restore(self, founder: Host) -> None:
        """Give all machines, which are off, an empty disk. Write the founder's snapshot, as `snapshot restore` does."""
        cluster, state = self._cluster, self._state()
        cluster.world.note(f"{founder.name} is restored at entry {self._index} of {cluster.oracle.applied_max}")
        self._oracle.restored(self._taken_ns, range(state.next_token(), INCARNATION << TOKEN_COUNTER_BITS))
        for host in cluster.hosts.values():
            host.replace_disk(incarnation=INCARNATION)
        founder.founders = founder.told
        record = replace(new_member(founder.name, founder.disk_id), feature_level=LEVEL_NEWEST)
        begin_incarnation(state, Succession(INCARNATION, (record,), "the backup", "restored"))
        index, term, voters = self._index + 1, state.epoch, {founder.name: founder.disk_id}
        snapshots = SnapshotStore(founder.disk, Storage(FOLDER, founder.disk).snapshots_folder, cluster_id=CLUSTER_ID)
        snapshots.open()
        writer = snapshots.begin(SnapshotHeader(CLUSTER_ID, INCARNATION, "0" * 32, index, term, term, voters=voters))
        for piece in pieces(state, index, term):
            writer.write(piece)
        writer.finish()
        cluster.oracle = cluster.oracle.after_restore(index)

    def _state(self) -> State:
        state = State()
        machine = Machine(state, level=LEVEL_NEWEST)
        for payload in filter(None, map(self._cluster.oracle.payload_at, range(self._index + 1))):
            machine.apply(payload)
        return state
