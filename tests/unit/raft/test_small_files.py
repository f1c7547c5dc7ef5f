"""The checksums of the small files in a replica's folder."""

import random
from collections.abc import Callable
from pathlib import Path

import pytest

from garbagetruck.cluster.raft.disk import REAL_DISK
from garbagetruck.cluster.raft.errors import JournalDamaged
from garbagetruck.cluster.raft.storage import Founding, PeerDisks, load_or_create_founding_file, write_founding_file

FOUNDING = Founding(["n1", "n2", "n3"], is_founder=True, origin="5f0c")


def read_founding(folder: Path) -> object:
    return load_or_create_founding_file(REAL_DISK, folder, node_id="n1", members=(), founders=("n1",), has_log=True)


def write_founding(folder: Path) -> None:
    write_founding_file(REAL_DISK, folder, FOUNDING)


def read_peers(folder: Path) -> object:
    disks = PeerDisks(folder / "peers.json")
    return disks.load(), [each for each in ("d2", "d4") if disks.was_removed("n2", each)]


def write_peers(folder: Path) -> None:
    disks = PeerDisks(folder / "peers.json")
    for node_id, disk_id in (("n2", "d2"), ("n3", "d3")):
        assert disks.accepts_disk(node_id, disk_id)
    disks.record_removal("n2", "d2")
    disks.record_removal("n2", "d4")


@pytest.mark.parametrize(
    ("name", "write", "read"),
    [
        ("founding.json", write_founding, read_founding),
        ("peers.json", write_peers, read_peers),
        ("removed.json", write_peers, read_peers),
    ],
)
def test_bit_flip_is_refused_or_harmless(
    tmp_path: Path, name: str, write: Callable[[Path], None], read: Callable[[Path], object]
) -> None:
    write(tmp_path)
    whole, path = read(tmp_path), tmp_path / name
    content = path.read_bytes()
    refused: list[Path] = []
    for offset in range(len(content)):
        bit = 1 << random.Random(offset).randrange(8)
        path.write_bytes(content[:offset] + bytes([content[offset] ^ bit]) + content[offset + 1 :])
        try:
            found_there = read(tmp_path)
        except JournalDamaged as error:
            refused.append(error.path)
        else:
            assert found_there == whole, f"bit {bit} of byte {offset}"
    assert {*refused} == {path}
    assert len(refused) > len(content) // 2


def test_damaged_name_of_the_checksum_is_refused(tmp_path: Path) -> None:
    """The file would count as one without a checksum, and later damage would go unnoticed."""
    write_founding(tmp_path)
    path = tmp_path / "founding.json"
    path.write_text(path.read_text().replace("checksum", "checksul"))
    with pytest.raises(JournalDamaged, match="checksul"):
        read_founding(tmp_path)


def test_files_without_checksums_are_accepted(tmp_path: Path) -> None:
    (tmp_path / "founding.json").write_text('{"voters": ["n1", "n2"], "is_founder": true}')
    (tmp_path / "peers.json").write_text('{"n2": "d2"}')
    (tmp_path / "removed.json").write_text('[["n2", "d4"]]')
    assert read_founding(tmp_path) == Founding(["n1", "n2"], is_founder=True)
    assert read_peers(tmp_path) == ({"n2": "d2"}, ["d4"])
    (tmp_path / "removed.json").write_text('[["n2", "d4"], ["", "of another time"], ["n2", "d2"]]')
    assert read_peers(tmp_path) == ({"n2": "d2"}, ["d2", "d4"]), "it went on with a list that had one"
