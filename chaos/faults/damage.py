"""File corruption: kill a node, flip bits in its files, start it again, and record how it exits.

Only the files of a dead node are touched. If the node refuses to start, the scenario has to replace it.
"""

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import override

from garbagetruck.chaos.faults.fault import Fault
from garbagetruck.chaos.processes.cluster import Cluster, ClusterFailed

REFUSES_S_MAX = 20.0
FLIPPED = 0xFF

Choice = Callable[[Path], Sequence[Path]]
"""A function that selects the files to corrupt from a node's data folder."""


class Damage(Fault):
    """Kills a node, flips one byte in the middle of each chosen file, and restarts the node.

    Healing does not repair the files.
    """

    def __init__(self, node_id: str, what: str, choose: Choice, *, refuses: bool) -> None:
        """If `refuses` is true, the node is expected to refuse to start, and `inject` waits for it to exit."""
        self.name = f"{what} of {node_id} is damaged"
        self.code: int | None = None
        self.log_line = ""
        """The log line in which the node explained why it refused to start."""
        self._node_id = node_id
        self._choose = choose
        self._refuses = refuses

    @override
    async def inject(self, cluster: Cluster) -> None:
        node = cluster.nodes[self._node_id]
        await cluster.kill([self._node_id])
        damaged = [
            f"byte {await asyncio.to_thread(flip_middle_byte, path)} of {path.name}"
            for path in self._choose(node.data_dir)
        ]
        if damaged:
            self.proof = f"{', '.join(damaged)} flipped"
        await cluster.start(self._node_id)
        if not self._refuses:
            return
        try:
            self.code = await node.wait_for_exit(REFUSES_S_MAX)
        except ClusterFailed:
            return
        self.log_line = node.find_log_line("storage_refused")


def flip_middle_byte(path: Path) -> int:
    """Invert the middle byte of a file, ignoring the file's zero padding at the end. Return that byte's offset."""
    content = path.read_bytes()
    offset = len(content.rstrip(b"\0")) // 2
    with path.open("r+b") as stream:
        stream.seek(offset)
        stream.write(bytes([content[offset] ^ FLIPPED]))
    return offset


def select_newest_journal_segment(data_dir: Path) -> Sequence[Path]:
    return sorted((data_dir / "raft/journal").glob("*.seg"))[-1:]


def list_snapshots(data_dir: Path) -> Sequence[Path]:
    """Return the node's snapshot files, from the oldest to the newest."""
    return sorted((data_dir / "raft/snapshots").glob("*.snap"))


def is_first_segment_deleted(data_dir: Path) -> bool:
    """Return True if the journal's first segment has been deleted, so that the node needs a snapshot to start."""
    return not any((data_dir / "raft/journal").glob("0000000001-*.seg"))


def select_newest_snapshot(data_dir: Path) -> Sequence[Path]:
    return list_snapshots(data_dir)[-1:]
