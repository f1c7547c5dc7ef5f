"""A small in-memory file system (tmpfs) that can be filled up on purpose. Mounting it needs root.

Filling it destroys no data. All operations are idempotent.
"""

import os
import subprocess
from pathlib import Path

NAME = "small"
SIZE_BYTES = 48 << 20
BALLAST = ".ballast"
BLOCK_BYTES = 1 << 16
TIMEOUT_S = 10.0


class SmallDisk:
    """A small tmpfs that is mounted on a subfolder of `beside`. All methods make blocking system calls."""

    def __init__(self, beside: Path) -> None:
        self.path = beside / NAME

    @property
    def mounted(self) -> bool:
        return self.path.is_mount()

    def unavailable_reason(self) -> str:
        """Try to mount and unmount the file system.

        Return the reason if that is impossible, or else an empty string.
        """
        if os.geteuid() != 0:
            return "mounting a small file system needs root"
        try:
            self.mount()
        except (OSError, subprocess.SubprocessError) as error:
            return f"a small file system cannot be mounted: {error}"
        self.unmount()
        return ""

    def mount(self) -> None:
        """Mount the file system, unless it is already mounted. Raises `OSError` or `SubprocessError`."""
        self.path.mkdir(exist_ok=True)
        if not self.mounted:
            _run_command(
                "mount", "-t", "tmpfs", "-o", f"size={SIZE_BYTES},mode=0711", "garbagetruck-chaos", str(self.path)
            )

    def fill_free_space(self) -> None:
        """Use up all free space."""
        with (self.path / BALLAST).open("ab", buffering=0) as ballast:
            for block_bytes in (BLOCK_BYTES, 1):
                try:
                    while ballast.write(b"\0" * block_bytes):
                        pass
                except OSError:
                    continue

    def delete_ballast_file(self) -> None:
        """Free the space that `fill_free_space` used up."""
        (self.path / BALLAST).unlink(missing_ok=True)

    def unmount(self) -> None:
        """Unmount the file system if it is mounted. Raises `SubprocessError`."""
        if self.mounted:
            # The unmount is lazy, so files that are still open stay usable.
            _run_command("umount", "-l", str(self.path))


def _run_command(*command: str) -> None:
    subprocess.run(command, check=True, capture_output=True, timeout=TIMEOUT_S)  # noqa: S603  # fixed programs
