"""`snapshot list` and `verify` read the folder of a running node, which deletes old snapshots at any moment."""

import subprocess

import pytest

from garbagetruck.cluster.backup.recovery.snapshots import find_snapshot_files, read_header, verify
from garbagetruck.cluster.raft.disk import ReadOnlyDisk
from tests.architecture.checkout import ROOT


@pytest.mark.parametrize("read", [read_header, verify])
def test_snapshot_deleted_during_read_is_no_error(read, tmp_path, monkeypatch):
    subprocess.run(
        ["tar", "--no-same-owner", "-xzf", ROOT / "tests/released/28842f1/node.tgz", "-C", tmp_path], check=True
    )
    path, open_file = find_snapshot_files(tmp_path / "n1")[0], ReadOnlyDisk.open
    whole = read(path)

    def open_and_delete(disk, opened):
        file = open_file(disk, opened)
        opened.unlink()
        return file

    monkeypatch.setattr(ReadOnlyDisk, "open", open_and_delete)
    assert read(path) in (whole, None)
    assert not path.exists()
