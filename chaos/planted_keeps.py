"""Writes many keeps into a snapshot, which is far faster than making them by API."""

from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from msgspec.structs import replace

from garbagetruck.cluster.machine import keeping
from garbagetruck.cluster.machine.records import CleanupSpec
from garbagetruck.cluster.machine.state.tables.keep_table import KEEP_WEIGHT
from garbagetruck.cluster.raft.disk import READ_ONLY_DISK
from garbagetruck.cluster.raft.snapshots.format import HEADER_BYTES, Framing, decode_header, read_chunks
from garbagetruck.cluster.replication.machine_snapshots import decode_state, encode_as_pieces


def plant_keeps(path: Path, count: int, resident_mib: Callable[[], float]) -> float:
    """Add `count` keeps to the snapshot at `path`, and return by how many MiB they grew this process's memory.

    The kept targets are named after the target of the snapshot's first resource.
    """
    with closing(READ_ONLY_DISK.open(path)) as file:
        header, chain = decode_header(path, file.read(HEADER_BYTES, 0))
        state = decode_state(read_chunks(file, chain))
    template = next(state.resources.values())
    assert template.cleanup is not None, "the snapshot's resource must have a cleanup"
    needed_mib = (2 * count * KEEP_WEIGHT) >> 20
    keeping.set_budget(state, max(keeping.KEEPS_MIB_DEFAULT, needed_mib))
    before_mib = resident_mib()
    for number in range(count):
        cleanup = CleanupSpec(template.cleanup.handler, (), f"{template.cleanup.target}-kept-{number}")
        keeping.remember(state, replace(template, name=f"/kept-{number}", cleanup=cleanup))
        state.digest.flush_if_needed()
    grown_mib = resident_mib() - before_mib
    framing = Framing(header)
    with path.open("wb") as output:
        output.write(framing.page)
        output.writelines(map(framing.frame, filter(None, encode_as_pieces(state, header.index, header.term))))
        output.write(framing.frame(b""))
    return grown_mib
