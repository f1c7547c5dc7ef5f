"""Flips one bit in a stopped node's journal, newest snapshot or metadata files.

A node must refuse to start with a damaged journal. The last group of records in each journal file is an exception, so
this module never damages that group. In the newest file, the damage would look like a write that a crash interrupted
(decision 14). In an older file, the group only marks the file as complete, which is not needed once the next file
exists.

A node may tolerate damage outside the journal. It can start without a damaged snapshot if its log goes back far enough,
and some bytes have no meaning.
"""

from dataclasses import dataclass
from pathlib import Path

from garbagetruck.chaos.simulator.disk import SimulatedDisk
from garbagetruck.chaos.simulator.world import RandomStream
from garbagetruck.cluster.raft.journal.format import HEADER_BYTES, decode_header
from garbagetruck.cluster.raft.journal.recovery import read_records
from garbagetruck.cluster.raft.journal.writer import SUFFIX

METADATA_FILES = ("founding.json", "peers.json", "removed.json")
"""The names of the replica's small metadata files."""


@dataclass(frozen=True, slots=True)
class Damage:
    """The location of a bit that was flipped on a disk."""

    path: Path
    offset: int
    must_refuse: bool
    """True if the node must refuse to start with this damage. Otherwise the node may either refuse or start."""


def damage(disk: SimulatedDisk, chance: RandomStream, folder: Path) -> Damage | None:
    """Flip one random bit in a file under the replica's `folder`. Return None if there is no file to damage."""
    places = [
        *(_choose_journal_byte(disk, chance, folder / "journal") for _ in range(2)),
        _choose_snapshot_byte(disk, chance, folder / "snapshots"),
        _choose_metadata_byte(disk, chance, folder),
    ]
    possible = [each for each in places if each is not None]
    if not possible:
        return None
    chosen = chance.choice(possible)
    (byte,) = disk.open(chosen.path).read(1, chosen.offset)
    flipped = byte ^ (1 << chance.randrange(8))
    disk.damage(chosen.path, chosen.offset, bytes([flipped]))
    return chosen


def _list_files(disk: SimulatedDisk, folder: Path) -> list[str]:
    try:
        return disk.list_names(folder)
    except FileNotFoundError:
        return []


def _choose_journal_byte(disk: SimulatedDisk, chance: RandomStream, folder: Path) -> Damage | None:
    segments = [each for each in _list_files(disk, folder) if each.endswith(SUFFIX)]
    if not segments:
        return None
    name = chance.choice(segments)
    file = disk.open(folder / name)
    _, seed = decode_header(file.read(HEADER_BYTES, 0))
    end = read_records(file, seed, lambda *_: None)
    if end.last_group <= HEADER_BYTES:
        return None
    return Damage(folder / name, chance.randrange(HEADER_BYTES, end.last_group), must_refuse=True)


def _choose_snapshot_byte(disk: SimulatedDisk, chance: RandomStream, folder: Path) -> Damage | None:
    names = _list_files(disk, folder)
    if not names:
        return None
    path = folder / names[-1]
    size = disk.open(path).size()
    return Damage(path, chance.randrange(size), must_refuse=False) if size else None


def _choose_metadata_byte(disk: SimulatedDisk, chance: RandomStream, folder: Path) -> Damage | None:
    names = [each for each in METADATA_FILES if each in _list_files(disk, folder)]
    if not names:
        return None
    path = folder / chance.choice(names)
    return Damage(path, chance.randrange(disk.open(path).size()), must_refuse=False)
