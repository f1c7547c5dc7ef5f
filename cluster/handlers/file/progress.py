"""The file in which a root remembers how far its cluster had come. Only a leader writes it. All of this blocks.

It is written in place and at one size, which works on a full disk and disturbs no copy of the root. It is not synced:
an older content can only miss an alarm.

Must not know: what follows from its content (`cleanup/root_watch.py`).
"""

import contextlib
import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import msgspec

from garbagetruck.base.hosts import store_mark
from garbagetruck.base.platforms import O_PATH
from garbagetruck.base.privileged import is_root, open_plain
from garbagetruck.cluster.handlers import RESERVED_PREFIX
from garbagetruck.cluster.handlers.file.roots import read_id
from garbagetruck.cluster.handlers.file.walk import RootChangedError, closing

FILE_BYTES = 512
Number = Annotated[int, msgspec.Meta(ge=0, lt=2**62)]


class Progress(msgspec.Struct, frozen=True):
    """FORMAT, as JSON."""

    incarnation: Number
    incarnation_id: str
    """Tells apart two restores that chose one number. It may be empty."""
    index: Number
    """The writer had applied the log up to here."""
    clock_ms: Number
    time_of_day_ms: int
    """What the state gave as the time of day of that cluster time. A state with another history gives another one."""
    writer: str
    """A process."""
    written_ms: int
    """The writer's time of day, so it differs with each write."""
    founded_ms: int = 0
    """When the writer's cluster was founded, which also tells two foundings apart. 0: its state does not say."""
    is_reused: bool = False
    """The writer's cluster has taken this file over from an earlier cluster with the same id."""

    def predates(self, founded_ms: int) -> bool:
        """Whether another cluster wrote this before the founding at `founded_ms`.

        The time alone would prove nothing, because a cluster's clock can be set back to before its own founding.
        """
        return self.founded_ms != founded_ms and self.written_ms < founded_ms


@dataclass(frozen=True, slots=True)
class ProgressFile:
    """`read` and `write` raise `RootChangedError` unless the folder at `root` has the id `root_id`."""

    root: str
    root_id: str
    cluster_id: str

    @property
    def path(self) -> Path:
        return Path(self.root, f"{RESERVED_PREFIX}fence-progress-{self.cluster_id}")

    def present_id(self) -> str:
        """The id that the folder has now, whichever that is. Raises as `read_id` does."""
        with closing(os.open(self.root, O_PATH | os.O_DIRECTORY)) as folder:
            return read_id(self.root, folder)

    def read(self) -> Progress | None:
        """None if there is no such file. Raises `OSError`, and `ValueError` if it is damaged."""
        with (
            self._pinned() as path,
            contextlib.suppress(FileNotFoundError),
            closing(open_plain(path, os.O_RDONLY)) as file,
        ):
            return msgspec.json.decode(os.read(file, FILE_BYTES), type=Progress)
        return None

    def write(self, progress: Progress) -> None:
        """Raises `OSError`. A folder without an id may be a bare mount point, and gets nothing."""
        line = msgspec.json.encode(progress).ljust(FILE_BYTES - 1)
        with self._pinned() as path:
            try:
                with closing(open_plain(path, os.O_WRONLY, (0,) if is_root() else ())) as file:
                    os.write(file, line)
            except (FileNotFoundError, PermissionError) as error:
                # Removing the file of a reused root is an operator's decision, which this write must not undo.
                was_removed = progress.is_reused and isinstance(error, FileNotFoundError)
                if self.root_id and not was_removed:
                    store_mark(path, line.decode(), replace=True)

    @contextlib.contextmanager
    def _pinned(self) -> Iterator[Path]:
        with closing(os.open(self.root, O_PATH | os.O_DIRECTORY)) as folder:
            if read_id(self.root, folder) != self.root_id:
                raise RootChangedError(f"the root {self.root} has just changed")
            yield Path(f"/proc/self/fd/{folder}", self.path.name)
