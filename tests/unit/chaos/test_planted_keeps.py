"""The keeps that the benchmark plants in a snapshot."""

import tracemalloc

from garbagetruck.chaos.planted_keeps import plant_keeps
from garbagetruck.cluster.raft.snapshots.format import Framing, SnapshotHeader
from garbagetruck.cluster.replication.machine_snapshots import encode_as_pieces
from tests.support.integrity import state_of
from tests.support.machine_driver import MachineDriver, file
from tests.unit.machine.lives import acquire


def test_planting_holds_no_earlier_versions_of_the_blocks(tmp_path):
    log, path = MachineDriver().begin(), tmp_path / "keeps.snap"
    acquire(log, "model", file("d/model"))
    framing = Framing(SnapshotHeader("cluster", 1, "snapshot", 9, 1, 1))
    chunks = [*filter(None, encode_as_pieces(state_of(log.machine), 9, 1)), b""]
    path.write_bytes(framing.page + b"".join(map(framing.frame, chunks)))

    tracemalloc.start()
    try:
        grown_mib = plant_keeps(path, 3_000, lambda: tracemalloc.get_traced_memory()[0] / 2**20)
    finally:
        tracemalloc.stop()

    assert 0.5 < grown_mib < 2  # the empty index takes 0.5 MiB, and all versions would take 10
