"""Two ordinary users, who need no account, and a way to see that nobody has touched a folder."""

import os

import pytest

ANN, BOB = 61_101, 61_102

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="it acts for other users")


def state_of(folder):
    """The content, mode, owner and mtime of a folder and of all that is in it."""
    return {
        path: (path.is_file() and path.read_bytes(), found.st_mode, found.st_uid, found.st_gid, found.st_mtime_ns)
        for path in (folder, *folder.rglob("*"))
        for found in [path.lstat()]
    }
