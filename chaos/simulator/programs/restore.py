"""Simulates the loss of all disks, and the restore from the backup storage.

The product's code builds the snapshot with which the restored cluster starts.
"""

from msgspec.structs import replace

from garbagetruck.chaos.simulator.addresses import build_new_member_record
from garbagetruck.chaos.simulator.archive_check import build_restored_snapshot, find_restore_source
from garbagetruck.chaos.simulator.log_check import LogCheck
from garbagetruck.chaos.simulator.member_operator import MemberOperator
from garbagetruck.chaos.simulator.raft.host import Cluster, Host
from garbagetruck.chaos.simulator.raft.node import CLUSTER_ID, FOLDER
from garbagetruck.chaos.simulator.remote_storage import run_without_loop
from garbagetruck.cluster.machine.records import Succession
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.machine.restoring import read_without_finishing_restore
from garbagetruck.cluster.raft.snapshots.format import SnapshotHeader
from garbagetruck.cluster.raft.snapshots.store import SnapshotStore
from garbagetruck.cluster.raft.storage import Storage
from garbagetruck.cluster.replication.machine_snapshots import reassemble_chunks
from garbagetruck.storage.records import Incarnation

RESTORED = Incarnation(2, "2" * 32)


class Disaster:
    """The loss of all disks, followed by a restore. A run has at most one disaster.

    Afterwards, the only membership changes are those with which the machines rejoin the cluster.
    """

    def __init__(self, cluster: Cluster, hosts: list[Host], members: MemberOperator, check: LogCheck) -> None:
        self._cluster = cluster
        self._hosts = hosts
        self._members = members
        self._check = check

    @property
    def applied_index(self) -> int:
        return self._cluster.oracle.applied_max

    @property
    def restorable_index(self) -> int:
        """The last log index that a restore from the storage would recover now, or 0 if there is no backup."""
        source = None if self._check.storage is None else find_restore_source(self._check.storage)
        return source.last_index if source else 0

    def lose_all_hosts(self) -> None:
        """Power off all machines until the restore. Call this outside any simulated process."""
        self._members.stop()
        for host in (*self._hosts, *self._cluster.hosts.values()):
            host.power_off_permanently()

    def restore(self) -> None:
        """Restore the first machine as `snapshot restore` does, and let the others join with empty disks."""
        cluster = self._cluster
        storage = self._check.storage
        founder, *others = self._hosts
        assert storage is not None, "a simulation with a restore must have a storage"
        run_without_loop(storage.incarnations.reserve(RESTORED, by="a restore"))
        source = find_restore_source(storage, before=RESTORED.number)
        assert source is not None, "the storage must contain a backup before the restore"
        cluster.world.note(f"{founder.name} is restored at entry {source.last_index} of {self.applied_index}")
        cluster.incarnation = RESTORED.number
        for host in self._hosts:
            host.replace_disk()
            host.is_retired = False
            host.known_members = tuple(each.name for each in self._hosts)
            cluster.hosts[host.name] = host
        founder.founders = founder.known_members
        record = replace(build_new_member_record(founder.name, founder.disk_id), feature_level=LEVEL_NEWEST)
        pieces = build_restored_snapshot(
            storage, source, Succession(RESTORED.number, (record,), "the storage", RESTORED.id)
        )
        state, _ = read_without_finishing_restore(reassemble_chunks(pieces))
        self._check.on_cluster_restored(state, source.last_index)
        self._write_snapshot(founder, pieces, source.last_index + 1, source.term)
        for host in self._hosts:
            host.start()
        for host in others:
            self._members.add_host_to_restored_cluster(host)

    @staticmethod
    def _write_snapshot(founder: Host, pieces: list[bytes], index: int, term: int) -> None:
        """Write the restored snapshot to the disk of `founder`, the first node of the restored cluster."""
        snapshots = SnapshotStore(founder.disk, Storage(FOLDER, founder.disk).snapshots_folder, cluster_id=CLUSTER_ID)
        snapshots.open()
        voters = {founder.name: founder.disk_id}
        writer = snapshots.create_writer(
            SnapshotHeader(CLUSTER_ID, RESTORED.number, "0" * 32, index, term, term, voters=voters)
        )
        for piece in pieces:
            writer.write(piece)
        writer.finish()
