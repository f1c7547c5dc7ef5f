"""Cuts the power of a disk, to show which writes were durable.

The disk is an ext4 in an image file. What the kernel has only cached is not in that file, so a copy of it is the disk
as a power failure would leave it. The disk itself stays in use.
"""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import mkdtemp
from typing import Self

import pytest

from tests.integration.cleanup.mounting import Mounts
from tests.programs import program

SIZE = "32M"
OPTIONS = "commit=600,noauto_da_alloc"
"""With these, neither a timer nor a rename writes what a program has not synced."""


class Disk:
    """An empty file system at `path`."""

    def __init__(self, folder: Path, mounts: Mounts) -> None:
        self.path = folder / "disk"
        self._image = folder / "image"
        self._mounts = mounts

    @classmethod
    @contextmanager
    def mounted(cls, parent: Path) -> Iterator[Self]:
        """Make a disk below `parent`. The test is skipped where that is not possible."""
        mkfs = program("mkfs.ext4")
        folder = Path(mkdtemp(dir=parent)).resolve()
        folder.chmod(0o755)
        mounts = Mounts(folder)
        disk = cls(folder, mounts)
        subprocess.run([mkfs, "-q", disk._image, SIZE], check=True, capture_output=True)
        disk.path.mkdir()
        try:
            mounts.image(disk._image, disk.path, OPTIONS)
            (disk.path / "lost+found").rmdir()
            yield disk
        finally:
            mounts.take_down()

    def after_power_cut(self) -> Path:
        """Return a folder with what `path` would hold after a restart, if the power failed now."""
        point = Path(mkdtemp(dir=self.path.parent))
        image = point.with_suffix(".image")
        subprocess.run(["cp", "--sparse=always", self._image, image], check=True)
        self._mounts.image(image, point)  # this replays the journal
        return point

    def read_after_power_cut(self, file: Path) -> bytes | None:
        """Return what a file on the disk would contain, or None if it would be missing."""
        survivor = self.after_power_cut() / Path(file).relative_to(self.path)
        return survivor.read_bytes() if survivor.exists() else None


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Disk]:
    with Disk.mounted(tmp_path) as mounted:
        yield mounted
