"""Adds keeps to a saved snapshot with the machine's own code, far faster than clients could make them."""

from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from msgspec.structs import replace

from garbagetruck.cluster.machine import keeps
from garbagetruck.cluster.machine.keep_table import KEEP_WEIGHT
from garbagetruck.cluster.machine.model import CleanupSpec
from garbagetruck.cluster.raft.disk import READ_ONLY_DISK
from garbagetruck.cluster.raft.snapshots.format import HEADER_BYTES, Framing, decode_header, read_chunks
from garbagetruck.cluster.replication.machine_snapshots import decode_state, pieces


def plant_keeps(path: Path, count: int, resident_mib: Callable[[], float]) -> float:
    """Rewrite the file with keeps of targets beside that of its first resource. Return the MiB that they took."""
    with closing(READ_ONLY_DISK.open(path)) as file:
        header, chain = decode_header(path, file.read(HEADER_BYTES, 0))
        state = decode_state(read_chunks(file, chain))
    model = next(state.resources.values())
    assert model.cleanup is not None, "the snapshot's resource has a cleanup"
    keeps.set_budget(state, max(keeps.KEEPS_MIB_DEFAULT, 2 * count * KEEP_WEIGHT >> 20))
    before_mib = resident_mib()
    for number in range(count):
        cleanup = CleanupSpec(model.cleanup.handler, (), f"{model.cleanup.target}-kept-{number}")
        keeps.remember(state, replace(model, name=f"kept-{number}", cleanup=cleanup))
        state.digest.flush_if_needed()
    grown_mib = resident_mib() - before_mib
    framing = Framing(header)
    with path.open("wb") as output:
        output.write(framing.page)
        output.writelines(map(framing.frame, filter(None, pieces(state, header.index, header.term))))
        output.write(framing.frame(b""))
    return grown_mib
