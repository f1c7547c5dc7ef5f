"""A folder that cannot be read never passes for an empty one (I17).

A link to an overlong name stands for EACCES and EIO. It fails for root too, and `exists` and `glob` hide that.
"""

import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from garbagetruck.cluster.handlers.file.roots import SEEN_FOLDER, Markers
from garbagetruck.storage.directory import DirectoryStorage
from garbagetruck.storage.errors import StorageFailed


def unreadable(path):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.symlink_to("x" * 300)


@pytest.mark.parametrize(
    ("folder", "read"),
    [
        ("incarnations", lambda storage: storage.incarnations.list_reservations()),
        ("incarnations", lambda storage: storage.cluster_ids()),
        ("archive", lambda storage: storage.incarnations.activity()),
        ("snapshots", lambda storage: storage.snapshots.list_complete()),
    ],
)
async def test_i17_unreadable_storage_is_not_empty(tmp_path, folder, read):
    with ThreadPoolExecutor(1) as executor:
        storage = DirectoryStorage(tmp_path, "c", executor)
        await read(storage)
        unreadable(storage.cluster.folder / folder)
        with pytest.raises(StorageFailed):
            await read(storage)


def test_i16_unreadable_record_does_not_make_a_root_new(tmp_path):
    """An unmounted disk's empty folder would be marked, and everything in it would be already gone."""
    unreadable(tmp_path / "data" / SEEN_FOLDER)
    (root := tmp_path / "root").mkdir()
    folder = os.open(root, os.O_RDONLY)
    with pytest.raises(OSError, match="name too long"):
        Markers(tmp_path / "data").find_problem(str(root), folder)
    os.close(folder)
