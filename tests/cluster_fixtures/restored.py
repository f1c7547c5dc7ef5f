"""What a node will begin with that nobody has served yet."""

from pathlib import Path

from garbagetruck.cluster.backup.recovery.snapshots import find_snapshot_files
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.raft.disk import READ_ONLY_DISK
from garbagetruck.cluster.raft.snapshots.format import HEADER_BYTES, decode_header, read_chunks
from garbagetruck.cluster.replication.machine_snapshots import decode_state


def machine_in(data_dir: Path) -> Machine:
    """Made as the node does at its first start."""
    (path,) = find_snapshot_files(data_dir)
    file = READ_ONLY_DISK.open(path)
    try:
        return Machine(decode_state(read_chunks(file, decode_header(path, file.read(HEADER_BYTES, 0))[1])))
    finally:
        file.close()


def leases_in(data_dir: Path) -> int:
    return machine_in(data_dir).summary().leases
