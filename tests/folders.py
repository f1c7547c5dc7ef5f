"""Empties the folder of a test that has passed."""

import shutil
from pathlib import Path

from garbagetruck.base.mounts import MOUNTS, read_table_rows


def empty(folder):
    """A folder with a mount in it stays as it is, because what is mounted there may be the checkout."""
    if not mounts_in(folder):
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(mode=0o700, exist_ok=True)  # so that no later test gets the same path


def mounts_in(folder):
    """The mount points at or below a folder, the oldest first."""
    prefix = f"{folder.resolve()}/"  # this runs after thousands of tests, and comparing paths is slow
    return [Path(point) for point, _ in read_table_rows(MOUNTS, 4) if f"{point}/".startswith(prefix)]
