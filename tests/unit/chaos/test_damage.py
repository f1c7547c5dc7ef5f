"""What damages a disk: one byte, in the middle of what was written, and only where it was asked for."""

from pathlib import Path

import pytest

from garbagetruck.chaos.faults.damage import (
    flip_middle_byte,
    is_first_segment_deleted,
    list_snapshots,
    select_newest_journal_segment,
    select_newest_snapshot,
)


@pytest.fixture
def data_dir(tmp_path: Path) -> Path:
    for name in ("raft/journal", "raft/snapshots"):
        (tmp_path / name).mkdir(parents=True)
    return tmp_path


def test_flip_inverts_middle_byte_of_written_data(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"abcdef" + bytes(100))
    assert flip_middle_byte(path) == 3
    assert path.read_bytes() == b"abc" + bytes([ord("d") ^ 0xFF]) + b"ef" + bytes(100)


def test_finds_newest_files_and_compacted_log(data_dir: Path) -> None:
    journal, shots = data_dir / "raft/journal", data_dir / "raft/snapshots"
    for number in (1, 2):
        (journal / f"{number:010}-{number * 7:020}.seg").touch()
        (shots / f"{number * 7:020}.snap").touch()
    (shots / f"{21:020}.snap.tmp").touch()
    assert select_newest_journal_segment(data_dir) == [journal / f"{2:010}-{14:020}.seg"]
    assert list_snapshots(data_dir) == [shots / f"{7:020}.snap", shots / f"{14:020}.snap"]
    assert select_newest_snapshot(data_dir) == [shots / f"{14:020}.snap"]
    assert not is_first_segment_deleted(data_dir)
    (journal / f"{1:010}-{7:020}.seg").unlink()
    assert is_first_segment_deleted(data_dir)
