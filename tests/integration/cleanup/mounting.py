"""Real mounts below a test's folder."""

import subprocess
from pathlib import Path

import pytest

from tests.folders import mounts_in


class Mounts:
    """What a test mounts below its folder; `take_down` leaves nothing of it."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def memory(self, point: Path, options: str = "size=16m") -> None:
        """Another device."""
        self._mount("-t", "tmpfs", "-o", options, "tmpfs", str(point))

    def image(self, image: Path, point: Path, options: str = "defaults") -> None:
        """A file system in a file."""
        self._mount("-o", f"loop,{options}", str(image), str(point))

    def bind(self, source: Path, point: Path) -> None:
        """Another place of the same device, whose number does not tell."""
        self._mount("--bind", str(source), str(point))

    def unmount(self, point: Path) -> None:
        # At once, although a handler keeps its fence open there.
        subprocess.run(["umount", "--lazy", str(point)], check=True, capture_output=True)

    def take_down(self) -> None:
        """The last first, wherever they are by now: a folder that was renamed took its mount along."""
        for point in reversed(mounts_in(self._folder)):
            self.unmount(point)

    def _mount(self, *arguments: str) -> None:
        done = subprocess.run(["mount", *arguments], check=False, capture_output=True, text=True)
        if done.returncode:
            pytest.skip(f"mounting is not allowed here: {done.stderr.strip()}")
