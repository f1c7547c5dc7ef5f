"""The loss of all disks, and the restore from the storage: the product's code makes the next incarnation's snapshot."""

from msgspec.structs import replace

from garbagetruck.chaos.simulator.addresses import new_member
from garbagetruck.chaos.simulator.archive_check import pieces_of, source_of
from garbagetruck.chaos.simulator.log_check import LogCheck
from garbagetruck.chaos.simulator.member_operator import MemberOperator
from garbagetruck.chaos.simulator.raft.host import Cluster, Host
from garbagetruck.chaos.simulator.raft.node import CLUSTER_ID, FOLDER
from garbagetruck.chaos.simulator.remote_storage import at_once
from garbagetruck.cluster.machine.features import LEVEL_NEWEST
from garbagetruck.cluster.machine.model import Succession
from garbagetruck.cluster.machine.restoring import read_without_succession
from garbagetruck.cluster.raft.snapshots.format import SnapshotHeader
from garbagetruck.cluster.raft.snapshots.store import SnapshotStore
from garbagetruck.cluster.raft.storage import Storage
from garbagetruck.cluster.replication.machine_snapshots import framed
from garbagetruck.storage.records import Incarnation

RESTORED = Incarnation(2, "2" * 32)


class Disaster:
    """A run has at most one. Members do not change after it, except that the machines join again."""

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
        """How far a restore would get now."""
        source = None if self._check.storage is None else source_of(self._check.storage)
        return source.last_index if source else 0

    def strike(self) -> None:
        """Turn off all machines. Call it outside of any process."""
        self._members.stop()
        for host in (*self._hosts, *self._cluster.hosts.values()):
            host.retire()

    def restore(self) -> None:
        """Restore the first machine as `snapshot restore` does, and let the others join with empty disks."""
        cluster, storage, (founder, *others) = self._cluster, self._check.storage, self._hosts
        assert storage is not None, "a run with a restore has a storage"
        at_once(storage.incarnations.reserve(RESTORED, by="a restore"))
        source = source_of(storage, before=RESTORED.number)
        assert source is not None, "the disaster has waited for a backup"
        cluster.world.note(f"{founder.name} is restored at entry {source.last_index} of {self.applied_index}")
        cluster.incarnation = RESTORED.number
        for host in self._hosts:
            host.replace_disk()
            host.is_retired, host.told = False, tuple(each.name for each in self._hosts)
            cluster.hosts[host.name] = host
        founder.founders = founder.told
        record = replace(new_member(founder.name, founder.disk_id), feature_level=LEVEL_NEWEST)
        pieces = pieces_of(storage, source, Succession(RESTORED.number, (record,), "the storage", RESTORED.id))
        self._check.began_again(read_without_succession(framed(pieces))[0], source.last_index)
        self._write(founder, pieces, source.last_index + 1, source.term)
        for host in self._hosts:
            host.start()
        for host in others:
            self._members.add_again(host)

    @staticmethod
    def _write(founder: Host, pieces: list[bytes], index: int, term: int) -> None:
        snapshots = SnapshotStore(founder.disk, Storage(FOLDER, founder.disk).snapshots_folder, cluster_id=CLUSTER_ID)
        snapshots.open()
        voters = {founder.name: founder.disk_id}
        writer = snapshots.begin(
            SnapshotHeader(CLUSTER_ID, RESTORED.number, "0" * 32, index, term, term, voters=voters)
        )
        for piece in pieces:
            writer.write(piece)
        writer.finish()
