"""The root of a worker: a folder on one host, which serves one handler and which nobody else cleans.

Its host id does what the marker does in a node's root: a folder without that id is not the root.
"""

import fcntl
import os
from itertools import chain
from pathlib import Path

from typing_extensions import override

from garbagetruck.base.hosts import HostError, ensure_host_id, host_id
from garbagetruck.base.roots import HANDLER_FILE
from garbagetruck.cluster.handlers.file.markers import conflict, hosts_above, markers_above, marks_below
from garbagetruck.cluster.handlers.file.roots import Markers, mount_points, problem_with

_FILE_CHARACTERS_MAX = 256


class HostRoot(Markers):
    """Methods block, run on any thread, and raise `HostError`. `open` is called first."""

    def __init__(self, real: str, handler: str) -> None:
        """`real` has no symbolic links."""
        super().__init__()
        self.real = real
        self.host = ""
        self._handler = handler
        self._handler_file = Path(real, HANDLER_FILE)

    def open(self) -> None:
        """Check the folder, and read or draw its host id."""
        if self.real == "/":
            raise HostError("the root is /; name a folder below that")
        if problem := problem_with(self.real):
            raise HostError(problem)
        marks = chain(hosts_above(str(Path(self.real).parent)), markers_above(self.real))
        if os.path.lexists(self._handler_file):
            self.claim()
        else:  # later, whoever comes to a folder below finds this root above it
            marks = chain(marks, marks_below(self.real, mount_points()))
        if mark := next(marks, None):
            raise HostError(conflict(self.real, mark))
        self.host = ensure_host_id(self.real)

    def claim(self) -> None:
        """Bind the root to the handler. Call it once the cluster knows the handler, so that no typo is stored."""
        try:
            with self._handler_file.open("a+", encoding="utf-8", errors="replace") as file:
                fcntl.flock(file, fcntl.LOCK_EX)
                file.seek(0)
                if not (served := file.read(_FILE_CHARACTERS_MAX).strip()):
                    file.write(f"{self._handler}\n")
                    file.flush()
                    os.fsync(file.fileno())
        except OSError as error:
            raise HostError(f"{self._handler_file}: {error.strerror}; let this user write to it") from error
        if served not in {"", self._handler}:
            raise HostError(
                f"the root {self.real} serves the handler {served!r}, so one file would have two targets; give each "
                f"handler its own folder, or, if {served!r} has no resources here any more, remove {self._handler_file}"
            )

    def verify(self) -> None:
        """Raise unless the folder at the root's path still has its host id."""
        try:
            if host_id(self.real) == self.host:
                return
        except HostError as error:
            if error.__cause__ is not None:  # it cannot be read
                raise
        raise HostError(
            f"the root is another folder now: {self.real} has lost the host id {self.host}; "
            "was it unmounted or replaced? Mount its disk, and start the worker again"
        )

    @override
    def problem(self, real: str, folder: int) -> str | None:
        try:
            self.verify()
        except HostError as error:
            return str(error)
        return None

    @override
    def is_marked(self, real: str, folder: int) -> bool:
        return True

    @override
    def keep(self, real: str, folder: int) -> str:
        """A worker leaves neither a node's marker nor a second id."""
        return ""
