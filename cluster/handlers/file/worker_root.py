"""Manages a worker's root: a folder on one host, which belongs to one handler and which nobody else cleans.

A file in the root holds a random host id, and a folder without that id is refused. The marker file in a node's root has
the same purpose.

The worker may run as the superuser while ordinary users can write to the root. The worker then trusts only files that
belong to its own user or to the folder's owner, who may have run the worker before.
"""

import os
import stat
import time
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import override

from garbagetruck.base import pods
from garbagetruck.base.hosts import HOST_FILE, HostError, ensure_host_id, host_id, write_marker_file
from garbagetruck.base.mounts import Mount, find_mounts_at, mount_id
from garbagetruck.base.platforms import O_PATH
from garbagetruck.base.privileged import is_root, open_marker_file, pin_folder
from garbagetruck.base.roots import HANDLER_FILE
from garbagetruck.cluster.handlers.file.fence import NOT_OURS
from garbagetruck.cluster.handlers.file.markers import (
    TOUCHED_S_MAX,
    find_cluster_conflict,
    find_host_files_above,
    find_markers_above,
    find_root_markers_below,
    format_overlap_error,
    read_cluster_file,
    release_root_reservation,
    touch_cluster_file,
)
from garbagetruck.cluster.handlers.file.rehearsal import owner_of_new_files
from garbagetruck.cluster.handlers.file.roots import Markers, find_root_problem, mount_points
from garbagetruck.cluster.handlers.file.trash import TRASH
from garbagetruck.cluster.handlers.file.walk import closing, read_descriptor_path
from garbagetruck.cluster.handlers.problems import HandlerProblem

_FILE_BYTES_MAX = 256
_POLL_S = 0.2
LEAVE_S = 2.5
"""How long a root stays reserved for its cluster after a worker stops.

Any other running worker of that cluster renews the reservation within this time.
"""
RIVALRIES_MAX = 10
"""How many checks in a row may find another cluster using a worker's root before the worker reports an error.

The error is delayed because the other cluster may just have replaced the worker's cluster at the same addresses. In
that case the worker is about to switch to the new cluster.
"""


class HostRoot(Markers):
    """The root folder of a worker. Call `open` before any other method.

    Methods block, may run on any thread, and raise `HostError`.
    """

    ID_NAME = HOST_FILE

    def __init__(self, real: str, handler: str) -> None:
        """Prepare to use the folder `real`, whose path must contain no symbolic links."""
        super().__init__()
        self.real = real
        self.host = ""
        self._handler = handler
        self._owner = -1
        """The user id that owns the files which this process creates in the root."""
        self._served: set[str] = set()
        self._rivalries = 0
        self._mount: Mount | None = None
        """The mount table's entry for the root, or None if the root is not a mount point.

        In a systemd unit, the root is a mount point. A bind mount keeps working when its source folder is moved
        elsewhere, so `verify` needs this entry to detect such a move.
        """

    def open(self, label: str = "") -> None:
        """Check that the folder can be a worker's root, and read or generate its host id.

        `label` is passed to `ensure_host_id`, and becomes the start of a newly generated id.
        """
        if self.real == "/":
            raise HostError("a worker's root cannot be /; choose another folder")
        if problem := find_root_problem(self.real):
            raise HostError(problem.text)
        try:
            with pin_folder(self.real) as folder, closing(os.open(folder, O_PATH)) as descriptor:
                owner = owner_of_new_files(descriptor)
                self._owner = os.geteuid() if owner is None else owner
                self.owners = (0, self._owner, folder.stat().st_uid) if is_root() else ()
                has_id = self._read_trusted_file(folder, HOST_FILE)
                is_bound = self._is_bound(folder)
        except OSError as error:
            raise HostError(f"the root {self.real} cannot be opened: {error.strerror}") from error
        above = str(Path(self.real).parent)
        # Search for overlapping roots at or below this folder only if no worker has used it yet. Any node or worker
        # that starts there later finds this root's host id, and detects the overlap itself.
        first_searched = above if has_id and is_bound else self.real
        marks = chain(find_host_files_above(above), find_markers_above(first_searched))
        if not is_bound:
            marks = chain(marks, find_root_markers_below(self.real, mount_points()))
        if mark := next(marks, None):
            raise HostError(format_overlap_error(self.real, mark))
        self.host = ensure_host_id(self.real, label)
        self._mount = find_mounts_at(self.real).get(mount_id(Path(self.real)))

    def bind_to_handler(self) -> None:
        """Bind the root to this worker's handler, by writing the handler's name to a file in the root.

        Call this only after the cluster has accepted the name, so that a typo is never stored. Programs of all users
        read the file, and treat its owner as the user who cleans in this root.
        """
        try:
            with pin_folder(self.real) as folder:
                file = folder / HANDLER_FILE
                if not os.path.lexists(file):
                    write_marker_file(file, self._handler)
                is_bound = self._is_bound(folder)
                status = file.lstat()
                is_readable_by_all = status.st_mode & 0o444 == 0o444  # noqa: PLR2004 - permission bits
                has_safe_mode = is_readable_by_all and not status.st_mode & stat.S_IWOTH
                try:
                    if not is_bound or status.st_uid != self._owner or not has_safe_mode:
                        write_marker_file(file, self._handler, replace=True)
                except OSError:  # Use the existing file if possible, so that the worker can start on a full disk.
                    if not (is_bound and os.access(file, os.W_OK)):
                        raise
        except OSError as error:
            remedy = pods.advise_on_write_error(self.real, error) or "let this user write to it"
            raise HostError(f"{self.real}/{HANDLER_FILE}: {error.strerror}; {remedy}") from error

    def _is_bound(self, folder: Path) -> bool:
        """Return True if the root is bound to this worker's handler.

        Raises `HostError` if the root is bound to a different handler.
        """
        served = self._read_trusted_file(folder, HANDLER_FILE)
        if served not in {"", self._handler}:
            raise HostError(
                f"the root {self.real} serves the handler {served!r}, so one file would have two targets; give each "
                f"handler its own folder, or, if {served!r} has no resources here any more, remove "
                f"{self.real}/{HANDLER_FILE}"
            )
        return bool(served)

    def _read_trusted_file(self, folder: Path, name: str) -> str:
        try:
            with closing(open_marker_file(folder / name, os.O_RDONLY, self.owners)) as file:
                return os.read(file, _FILE_BYTES_MAX).decode(errors="replace").strip()
        except FileNotFoundError:
            return ""
        except OSError as error:
            raise HostError(f"{self.real}/{name} cannot be used: {error.strerror}; {NOT_OURS}") from error

    def make_trash(self) -> None:
        """Create the trash folder now, so that no other user can take its name first.

        Errors are ignored here, because the first cleanup reports them.
        """
        with suppress(OSError), pin_folder(self.real) as folder:
            (folder / TRASH).mkdir(0o700)

    def reserve_for_cluster(self, cluster_id: str) -> None:
        """Start using the root for a cluster.

        If another cluster has used the root recently, the root is still reserved for that cluster. In that case, wait
        up to `TOUCHED_S_MAX` for it to become free.
        """
        until_s = time.monotonic() + TOUCHED_S_MAX
        while problem := self._check_for_other_cluster(cluster_id):
            if time.monotonic() > until_s:
                raise HostError(problem)
            time.sleep(_POLL_S)
        self.renew_reservation(cluster_id)

    def renew_reservation(self, cluster_id: str) -> None:
        """Record again that this cluster is using the root, which keeps other clusters out. Call this every second.

        Raises `HostError` if another cluster keeps using the root.
        """
        problem = self._check_for_other_cluster(cluster_id)
        self._rivalries = self._rivalries + 1 if problem else 0
        if problem and self._rivalries > RIVALRIES_MAX:
            raise HostError(problem)
        if not problem:
            self.cluster_id = cluster_id
            self._served.add(cluster_id)
            with suppress(OSError), pin_folder(self.real) as folder:
                touch_cluster_file(folder, cluster_id, self.owners)

    def release_reservation(self) -> None:
        """Let other clusters use the root once `LEAVE_S` has passed."""
        with suppress(OSError), pin_folder(self.real) as folder:
            release_root_reservation(folder, self.cluster_id, self.owners, after_s=LEAVE_S)

    def _check_for_other_cluster(self, cluster_id: str) -> str | None:
        """Return an error message if a different cluster is using this root, and otherwise None.

        A cluster that this worker served earlier is ignored, because the addresses that the worker connects to may now
        belong to a new cluster.
        """
        with suppress(OSError), pin_folder(self.real) as folder:
            recorded_cluster, _ = read_cluster_file(folder, self.owners)
            if recorded_cluster not in self._served:
                return find_cluster_conflict(self.real, cluster_id, [Path(self.real)], self.owners)
        return None

    def verify(self) -> None:
        """Raise `HostError` unless the folder at the root's path is still in place, and still has its host id."""
        original = self._mount
        if original:
            current = find_mounts_at(self.real).get(original.id, original)
            if current.folder != original.folder:
                raise HostError(f"the folder that is mounted at {self.real} was moved; start the worker again")
        try:
            if host_id(self.real) == self.host:
                return
        except HostError as error:
            if error.__cause__ is not None:  # The id file could not be read, so report that error.
                raise
        remedy = pods.choose_remedy(
            "Mount its disk, and start the worker again",
            in_pod="Check its entry in the pod's `volumes`, and delete the pod, so that it mounts the volume again",
        )
        raise HostError(
            f"the root is another folder now: {self.real} has lost the host id {self.host}; "
            f"was it unmounted or replaced? {remedy}"
        )

    @override
    def resolve(self, configured: str) -> str:
        return self.real

    @override
    def find_problem(self, real: str, folder: int) -> HandlerProblem | None:
        if real != self.real or read_descriptor_path(folder) != real:
            return HandlerProblem(
                f"the root is another folder now: {self.real} leads through a symbolic link; start the worker again"
            )
        try:
            self.verify()
        except HostError as error:
            return HandlerProblem(str(error))
        return None

    @override
    def find_rival_cluster(self, real: str) -> str | None:
        """Return None, because a worker detects other clusters in `renew_reservation`, and exits if it finds one."""
        return None

    @override
    def is_marked(self, real: str, folder: int) -> bool:
        return True

    @override
    def ensure_marked(self, real: str, folder: int) -> str:
        """Do nothing and return "".

        Nodes identify their roots by a marker file and a root id, but a worker's root is identified by its host id
        instead.
        """
        return ""
