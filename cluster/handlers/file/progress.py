"""Reads and writes a root's progress file, which records how far the cluster's log had advanced.

Only the leader writes the file. It has a fixed size and is overwritten in place, which works on a full disk and does
not disturb a program that copies the root. It is not synced, because stale content can only cause a missed alarm. All
functions block.

This module does not interpret the file's content. `cleanup/root_watch.py` does that.
"""

import contextlib
import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import msgspec

from garbagetruck.base.hosts import write_marker_file
from garbagetruck.base.platforms import O_PATH
from garbagetruck.base.privileged import is_root, open_regular_file
from garbagetruck.cluster.handlers import RESERVED_PREFIX
from garbagetruck.cluster.handlers.file.roots import read_root_id
from garbagetruck.cluster.handlers.file.walk import RootChangedError, closing

FILE_BYTES = 512
Number = Annotated[int, msgspec.Meta(ge=0, lt=2**62)]


class Progress(msgspec.Struct, frozen=True):
    """The content of a root's progress file. FORMAT: it is stored as JSON, and other versions read it."""

    incarnation: Number
    incarnation_id: str
    """The id of the cluster's incarnation, which is its lifetime since its last restore from a backup. May be empty.

    The id distinguishes two restores that chose the same incarnation number.
    """
    index: Number
    """The index of the last Raft log entry that the node which wrote the file had applied."""
    clock_ms: Number
    time_of_day_ms: int
    """The wall-clock time that corresponds to the cluster time `clock_ms`, according to the node that wrote the file.

    It helps to recognise a cluster state with a different history, because such a state would give a different
    wall-clock time for the same cluster time.
    """
    writer: str
    """An id of the process that wrote the file."""
    written_ms: int
    """The wall-clock time at which the file was written. It makes the file's content differ on each write."""
    founded_ms: int = 0
    """When the cluster that wrote the file was founded, or 0 if unknown.

    It tells apart two clusters with the same id.
    """
    is_reused: bool = False
    """True if the cluster that wrote this file took it over from an earlier cluster with the same id."""

    def predates(self, founded_ms: int) -> bool:
        """Return True if another cluster wrote this record before `founded_ms`, the time when this cluster was founded.

        The record's write time alone would not prove that, because this cluster's clock can be set back to before its
        founding.
        """
        return self.founded_ms != founded_ms and self.written_ms < founded_ms


@dataclass(frozen=True, slots=True)
class ProgressFile:
    """The progress file of one cluster in one root.

    `read` and `write` raise `RootChangedError` unless the folder at `root` still has the id `root_id`.
    """

    root: str
    root_id: str
    cluster_id: str

    @property
    def path(self) -> Path:
        return Path(self.root, f"{RESERVED_PREFIX}fence-progress-{self.cluster_id}")

    def read_current_root_id(self) -> str:
        """Return the id that the root folder currently has, or "" if it has none. `root_id` is not compared.

        Raises `OSError`, or `RootChangedError` if the id file is damaged, is unreadable, or marks the root as moved.
        """
        with closing(os.open(self.root, O_PATH | os.O_DIRECTORY)) as folder:
            return read_root_id(self.root, folder)

    def read(self) -> Progress | None:
        """Return the file's content, or None if it does not exist.

        Raises `OSError`, or `ValueError` if it is damaged.
        """
        with (
            self._path_in_verified_root() as path,
            contextlib.suppress(FileNotFoundError),
            closing(open_regular_file(path, os.O_RDONLY)) as file,
        ):
            return msgspec.json.decode(os.read(file, FILE_BYTES), type=Progress)
        return None

    def write(self, progress: Progress) -> None:
        """Overwrite or create the progress file. Raises `OSError`.

        The file is not created in a folder without a root id, because that folder may be a mount point without its
        disk.
        """
        line = msgspec.json.encode(progress).ljust(FILE_BYTES - 1)
        with self._path_in_verified_root() as path:
            owners = (0,) if is_root() else ()
            try:
                with closing(open_regular_file(path, os.O_WRONLY, owners)) as file:
                    os.write(file, line)
            except (FileNotFoundError, PermissionError) as error:
                # Do not re-create a file that came from an earlier cluster, as an operator removed it on purpose.
                was_removed = progress.is_reused and isinstance(error, FileNotFoundError)
                if self.root_id and not was_removed:
                    write_marker_file(path, line.decode(), replace=True)

    @contextlib.contextmanager
    def _path_in_verified_root(self) -> Iterator[Path]:
        """Open the root, check its id, and yield a path to the progress file through the open descriptor."""
        with closing(os.open(self.root, O_PATH | os.O_DIRECTORY)) as folder:
            if read_root_id(self.root, folder) != self.root_id:
                raise RootChangedError(f"the root {self.root} has just changed: its id is no longer the expected one")
            yield Path(f"/proc/self/fd/{folder}", self.path.name)
