"""Empties the folder of a test that has passed."""

import os
import re
import shutil
from pathlib import Path

MOUNTS = Path("/proc/self/mountinfo")


def empty(folder):
    """A folder with a mount in it stays as it is, because what is mounted there may be the checkout."""
    real = folder.resolve()
    if not any(each.is_relative_to(real) for each in _mount_points()):
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(mode=0o700, exist_ok=True)  # so that no later test gets the same path


def _mount_points():
    """The kernel writes spaces and backslashes in octal."""
    for line in MOUNTS.read_bytes().splitlines() if MOUNTS.exists() else ():
        yield Path(os.fsdecode(re.sub(rb"\\([0-7]{3})", lambda match: bytes([int(match[1], 8)]), line.split(b" ")[4])))
