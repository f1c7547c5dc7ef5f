"""Resolves a root's path to a folder, and checks that it is safe to delete there. Each problem comes with a remedy.

A folder is refused as a root if:

- its disk is not mounted, or it has lost its marker file, because every file would then seem to be already gone;
- it is on NFS that caches failed lookups, because a new file could then seem to be already gone;
- its file system accepts two spellings of one name, because a file would then have two targets, and could be deleted
  under one while it is leased under the other;
- a worker or another cluster cleans the folder, or one above or below it, because a file could then also be deleted
  while it is leased;
- a trial cleanup fails there (see rehearsal.py).

This module does not deal with individual cleanups, their targets or their claims.
"""

import contextlib
import errno
import os
import re
import secrets
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path

from garbagetruck.base import pods
from garbagetruck.base.commands import format_inline
from garbagetruck.base.files import path_exists, path_is_folder, replace_file
from garbagetruck.base.hosts import HOST_FILE
from garbagetruck.base.in_use import lacks_file_lock_support
from garbagetruck.base.mounts import MOUNTS, Mount, find_mount_of, read_table_rows
from garbagetruck.base.nfs import get_remote_fs_type, refresh_cached_path
from garbagetruck.base.platforms import O_PATH
from garbagetruck.base.reasons import WarningReason
from garbagetruck.base.roots import CLUSTER_FILE, ID_FILE
from garbagetruck.cluster.handlers.file.markers import (
    MARKER_PREFIX,
    find_cluster_conflict,
    find_host_files_above,
    find_root_markers_below,
    format_overlap_error,
    hash_root_path,
    path_and_ancestors,
    read_cluster_file,
    touch_cluster_file,
)
from garbagetruck.cluster.handlers.file.paths import Root
from garbagetruck.cluster.handlers.file.rehearsal import (
    PROBE_PREFIX,
    generate_probe_file_name,
    owner_of_new_files,
    run_trial_cleanup,
)
from garbagetruck.cluster.handlers.file.walk import (
    RootChangedError,
    RootIdentity,
    closing,
    lstat_at,
    read_root_device_and_inode,
    rename_no_replace,
)
from garbagetruck.cluster.handlers.problems import HandlerProblem

FSTAB = "/etc/fstab"
SEEN_FOLDER = "roots"
"""The subfolder of a node's data folder that records the roots in which the node has seen a marker file.

It contains one file per root, which holds that root's id.
"""
_ID_FORM = re.compile(r"[0-9a-f]{32}")
_ID_BYTES_MAX = 64
MOVED = "moved"
"""The text that disables the old copy of a root that was moved. An operator writes it into that copy's id file.

Deleting the id file or the marker file would not disable the copy, because running nodes would write the file again.
"""
WAIT_FOR_ID_S = 10.0
"""How long a node waits for a root's missing id file to reappear before it generates a new id.

The node waits if it sees the root for the first time, and the root has a marker file (so it has been used before) but
no id. The other nodes then have time to write the previous id back.
"""
_SAFE_LOOKUPS = frozenset({"lookupcache=pos", "lookupcache=positive", "lookupcache=none"})
"""The NFS mount options that disable the caching of failed lookups.

The kernel shows `positive` as `pos`, and does not show the default, `all`.
"""
_UNSAFE_OPTIONS = {
    **dict.fromkeys(
        ("local_lock=all", "local_lock=flock"), ("`nolock` or `local_lock`", "other nodes do not see this node's locks")
    ),
    **dict.fromkeys(("soft", "softerr"), ("`soft` or `softerr`", "a deletion may take effect after it has failed")),
    "nocto": ("`nocto`", "a node may not see what the others write"),
}
"""Risky NFS mount options as the kernel shows them, each with the names that an operator writes, and its risk.

These options cause only a warning, because they do harm only if something else fails as well.
"""
_BUCKET_RISKS = "so other nodes do not see this node's locks, and a new file could seem to be already gone"
NO_LOCKS = (
    "the kernel has no OFD locks, so a cleanup cannot see that a stopped program still uses a file, and cannot lock out"
    " nodes that mount this disk over NFS; use Linux 3.15 or newer, or update the sandbox, such as gVisor"
)


class Markers:
    """Manages the marker and id files that distinguish a real root from an empty mount point at the same path.

    Every node, leader or not, creates an empty marker file in each root, and records this in its data folder. From then
    on, a folder at that real path without the marker is refused. The marker's name contains a hash of the path, so the
    disk of a different root is refused too.

    The id file holds a random id, which moves with the folder, and shows whether all nodes see the same folder. If a
    folder has a marker but no id, an operator has confirmed that it is the right folder. It then gets the id that this
    node last saw at that path.

    Methods block, and may run on any thread.
    """

    ID_NAME = ID_FILE

    def __init__(self, data_dir: Path | None = None, *, joined: bool = False, cluster_id: str = "") -> None:
        """Record the known roots in `data_dir`, or only in memory if it is None.

        `joined` is True if this node joined an existing cluster, so other nodes should already have marked the roots.
        """
        self.cluster_id = cluster_id
        """The cluster's id, from which the name of each root's lock file is derived. Empty until it is known."""
        self.owners: tuple[int, ...] = ()
        """The user ids that may own a root's lock file. If this is empty, any owner is trusted."""
        self.rivals: dict[str, str | None] = {}
        """For each root's real path, an error message if another running cluster also cleans there, or else None."""
        self._folder = None if data_dir is None else data_dir / SEEN_FOLDER
        self._joined = joined
        self._seen: dict[str, str] = {}
        """The last id seen in each root, or "" if none is known, by the digest of the root's path."""
        self._waits_until_s: dict[str, float] = {}

    def resolve(self, configured: str) -> str:
        return os.path.realpath(configured)

    def is_marked(self, real: str, folder: int) -> bool:
        """Return True if the open `folder` contains the marker file of the root at the path `real`.

        Raises `OSError`.
        """
        return lstat_at(folder, f"{MARKER_PREFIX}{hash_root_path(real)}".encode(), refresh=False) is not None

    def find_problem(self, real: str, folder: int) -> HandlerProblem | None:
        """Return why the open `folder` cannot be used as the root at the path `real`, or None if it can.

        This changes nothing on disk. Raises `OSError`.
        """
        if mark := next(find_host_files_above(real), None):
            return HandlerProblem(format_overlap_error(real, mark))
        if rival := self.find_rival_cluster(real):
            return HandlerProblem(rival)
        if self.is_marked(real, folder):
            return None
        digest = hash_root_path(real)
        command = format_inline("touch", f"{real}/{MARKER_PREFIX}{digest}")
        remedy = pods.choose_remedy(
            f"Mount its disk, or, if this is the right folder, confirm it with {command}",
            in_pod=f"For this root, {pods.SHARE_ONE_CLAIM}."
            f" If this is the right folder, confirm it with {command}, through `kubectl exec`",
        )
        if digest in self._seen or self._read_recorded_id(digest) is not None:
            return HandlerProblem(
                f"the root is another folder now: {real} has lost its marker; was it unmounted or replaced? {remedy}"
            )
        if self._joined and _has_only_internal_files(real):
            problem = f"the root {real} is empty, and no other node has left its marker there. {remedy}"
            return HandlerProblem(problem, WarningReason.ROOT_NOT_MARKED)
        # Search for workers' roots below this folder only while it has no marker. A worker that starts later finds
        # the marker, and detects the overlap itself.
        below = (each for each in find_root_markers_below(real, mount_points()) if each.name == HOST_FILE)
        return next((HandlerProblem(format_overlap_error(real, each)) for each in below), None)

    def find_rival_cluster(self, real: str) -> str | None:
        """Return an error message if another running cluster cleans this root or a folder above or below it, else None.

        The folders below the root are searched only if this cluster is not already active in the root.
        """
        if not self.cluster_id:
            return None
        is_newcomer = read_cluster_file(Path(real)) != (self.cluster_id, True)
        below = (each.parent for each in find_root_markers_below(real, mount_points())) if is_newcomer else ()
        problem = find_cluster_conflict(real, self.cluster_id, chain(path_and_ancestors(real), below))
        self.rivals[real] = problem
        return problem

    def ensure_marked(self, real: str, folder: int) -> str:
        """Make sure that the open `folder` has an id file and a marker file, and record both in the data folder.

        Returns the id, or "" if there is none yet. If the disk is full, the next call tries again. Raises `OSError`, or
        `RootChangedError` if the id file is damaged.
        """
        # Write through the descriptor. If the disk has just been unmounted, the path leads to the empty mount point,
        # which must not be marked.
        digest = hash_root_path(real)
        is_marked = self.is_marked(real, folder)
        stored = self._read_recorded_id(digest)
        if is_marked and stored is None:
            self._waits_until_s.setdefault(digest, time.monotonic() + WAIT_FOR_ID_S)
        known = self._seen.get(digest) or stored or ""
        found = read_root_id(real, folder)
        if not found and (known or time.monotonic() >= self._waits_until_s.get(digest, 0)):
            _try_create_id_file(folder, known or secrets.token_hex(16))
            found = read_root_id(real, folder)
        known = found or known
        self._seen[digest] = known
        with contextlib.suppress(OSError):
            if not is_marked:
                _create_public_file(f"{MARKER_PREFIX}{digest}", folder)
            if self._folder is not None and known != stored:
                self._folder.mkdir(exist_ok=True)
                replace_file(self._folder / digest, known)
        if self.cluster_id and not find_cluster_conflict(real, self.cluster_id, [Path(real)]):
            touch_cluster_file(Path(f"/proc/self/fd/{folder}"), self.cluster_id)
        return found

    def _read_recorded_id(self, digest: str) -> str | None:
        """Return the id that the node's data folder records for a root.

        Returns "" if the record says only that the root had a marker file, and None if the root was never recorded.
        """
        if self._folder is None or not path_exists(self._folder / digest):
            return None
        found = _ID_FORM.fullmatch((self._folder / digest).read_text(encoding="ascii", errors="replace"))
        return found[0] if found else ""


def read_root_id(real: str, folder: int) -> str:
    """Return the id of an open root, or "" if it has none.

    Raises `OSError`, or `RootChangedError` if the id file is damaged or marks the root as moved.
    """
    try:
        with closing(os.open(ID_FILE, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=folder)) as file:
            found = os.read(file, _ID_BYTES_MAX).decode(errors="replace").strip()
    except FileNotFoundError:
        return ""
    except PermissionError:
        if lstat_at(folder, ID_FILE.encode()) is None:
            raise
        raise RootChangedError(f"{real}/{ID_FILE} cannot be read; let every user read it") from None
    if found == MOVED:
        remedy = pods.choose_remedy(
            "mount the new volume at this path, and restart the node if it does not see new mounts",
            in_pod="name the new claim as `claimName` in the pod's `volumes`",
        )
        raise RootChangedError(f"{real} is the old copy of a root that was moved; {remedy}")
    if not _ID_FORM.fullmatch(found):
        raise RootChangedError(f"{real}/{ID_FILE} holds no id; remove the file, and the nodes will write a new one")
    return found


def _try_create_id_file(folder: int, root_id: str) -> None:
    """Try to create the root's id file. Do nothing if another node creates it first, or if the disk is full.

    The file is written under a temporary name and then renamed, so readers never see a partial id.
    """
    temporary_name = generate_probe_file_name()
    with contextlib.suppress(OSError):
        _create_public_file(temporary_name, folder, f"{root_id}\n")
        rename_no_replace(folder, temporary_name.encode(), ID_FILE.encode(), by_link=True)
        with closing(os.open(".", os.O_RDONLY, dir_fd=folder)) as listed:
            os.fsync(listed)
    with contextlib.suppress(OSError):
        os.unlink(temporary_name, dir_fd=folder)


def _has_only_internal_files(folder: str) -> bool:
    """Return True if a folder contains nothing but the handler's probe, id and cluster files."""
    with os.scandir(folder) as entries:
        return all(entry.name.startswith((PROBE_PREFIX, ID_FILE, CLUSTER_FILE)) for entry in entries)


def _create_public_file(name: str, folder: int, text: str = "") -> None:
    """Create a file that every user can read, whatever the umask."""
    with os.fdopen(os.open(name, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o644, dir_fd=folder), "w") as file:
        with contextlib.suppress(OSError):  # Some file systems do not support chmod.
            os.fchmod(file.fileno(), 0o644)
        file.write(text)
        file.flush()
        os.fsync(file)


@dataclass(frozen=True, slots=True)
class RootState:
    """The result of the latest check of a root."""

    root: Root
    identity: RootIdentity | None = None
    """The root folder's device and inode, or None while the root is unusable. `problem` then gives the reason."""
    problem: HandlerProblem | None = None
    id: str = ""
    """The content of the root's id file, or "" while it has none."""
    owner: int | None = None
    """The user id that owns the files which this process creates in the root. None while it cannot create any."""
    warning: str = ""

    def require_unchanged(self, folder: int) -> None:
        """Raise `RootChangedError` unless the open root still has this id, and is writable."""
        with contextlib.suppress(OSError):
            if read_root_id(self.root.real, folder) == self.id and os.access(".", os.W_OK, dir_fd=folder):
                return
        raise RootChangedError(f"the root {self.root.configured} has just changed")


def examine_root(before: RootState, markers: Markers, *, closely: bool = False, with_trash: bool = False) -> RootState:
    """Check a root again, and return its current state.

    If the root's path still leads to the same folder, this takes only a few system calls. A different folder is checked
    in full. If the path does not exist, as while a symbolic link is being replaced, the root keeps its last real path.

    With `closely`, even an unchanged folder gets more checks. Its id is read again, and its file system is sent a
    request that bypasses all caches. Its mount and its permissions are checked too, and so is whether another cluster
    cleans there.
    """
    root = before.root
    if root.configured != root.real:
        refresh_cached_path(root.configured, is_polling=True)
    try:
        with _open_root(root.configured) as (real, folder):
            root = replace(root, real=real)
            found = replace(before, root=root, identity=read_root_device_and_inode(folder), problem=None)
            problem = None
            owner = before.owner
            if found != before:
                get_remote_fs_type.cache_clear()  # The kernel may reuse an earlier mount's device number for a new one.
                problem, owner = _check_root_fully(real, folder, markers, with_trash=with_trash)
            elif closely:
                os.fstatvfs(folder)
                problem = (
                    find_root_problem(real)
                    or _as_problem(_check_nfs_lookup_cache(real, os.fstat(folder).st_dev))
                    or _as_problem(markers.find_rival_cluster(real))
                )
            elif markers.is_marked(real, folder) and owner is not None:
                return before
            if problem:
                return RootState(root, problem=problem)
            if owner is None:
                owner = owner_of_new_files(folder)
            return replace(found, id=markers.ensure_marked(real, folder), owner=owner, warning=find_mount_warning(real))
    except RootChangedError as error:
        return RootState(root, problem=HandlerProblem(str(error)))
    except OSError as error:
        return RootState(root, problem=HandlerProblem(_format_unreachable(root.configured, error)))


def check_root(configured: str, markers: Markers, *, with_trash: bool = False) -> str | None:
    """Check a root in full, except for its id file, and return its problem or None. This leaves no files there."""
    try:
        with _open_root(configured) as (real, folder):
            problem, _ = _check_root_fully(real, folder, markers, with_trash=with_trash)
            return problem.text if problem else None
    except OSError as error:
        return _format_unreachable(configured, error)


@contextlib.contextmanager
def _open_root(configured: str) -> Iterator[tuple[str, int]]:
    """Resolve and open a root, and yield its real path and descriptor."""
    real = os.path.realpath(configured, strict=True)
    with closing(os.open(real, O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)) as descriptor:
        yield real, descriptor


def _format_unreachable(root: str, error: OSError) -> str:
    return f"the root {root} is not a folder that can be used ({error.strerror}); {_advise_on_root(root, error)}"


def _advise_on_root(root: str, error: OSError | None = None) -> str:
    """Return the remedy for a root that is missing, or that `error` has kept this process from opening."""
    if not pods.is_in_pod():
        return "mount what belongs there, or create it"
    if isinstance(error, PermissionError):
        return pods.advise_on_writing(root)
    if error is not None and error.errno in (errno.ESTALE, errno.ENOTCONN, errno.EIO):
        return "check its PersistentVolume and its file server, and then delete the pod, so that it mounts it again"
    return (
        "add its volume to the pod's `volumes` and the container's `volumeMounts`, with a `mountPath` at or above the"
        " root; if the volume is there, create the folder in it"
    )


def _check_root_fully(
    real: str, folder: int, markers: Markers, *, with_trash: bool
) -> tuple[HandlerProblem | None, int | None]:
    """Check a root in full, including a trial cleanup. Return its problem or None, and the owner of its new files.

    Nothing is written to a folder that fails the read-only checks, since it may not be the real root.
    """
    if problem := _check_without_writing(real, folder, markers):
        return problem, None
    owner = owner_of_new_files(folder)
    return _as_problem(run_trial_cleanup(real, folder, owner, with_trash=with_trash)), owner


def _check_without_writing(real: str, folder: int, markers: Markers) -> HandlerProblem | None:
    if real == "/":
        return HandlerProblem("a root is a symbolic link to /; point it to a folder other than /")
    return (
        find_root_problem(real)
        or _as_problem(_check_nfs_lookup_cache(real, os.fstat(folder).st_dev))
        or markers.find_problem(real, folder)
    )


def _as_problem(text: str | None) -> HandlerProblem | None:
    return HandlerProblem(text) if text else None


def _check_nfs_lookup_cache(real: str, device: int) -> str | None:
    """Return an error message if the root is on an NFS mount that caches failed lookups, and otherwise None.

    Such caching is the default, and can hide a file that another client has just created.
    """
    mount = find_mount_of(real, device)
    if mount is None or not mount.is_nfs or _SAFE_LOOKUPS.intersection(mount.options):
        return None
    # A new mount takes a restart of pods, so everything that is wrong with this one is named at once.
    change = "add `lookupcache=positive` to"
    if unsafe := _name_unsafe_options(mount):
        change += f", and remove {unsafe} from,"
    remedy = pods.choose_remedy(
        f"mount {mount.point} with the option lookupcache=positive",
        in_pod=pods.advise_on_mount_options(change, mount.point),
    )
    return f"the root {real} is on NFS that caches missing names, so a new file could seem to be already gone; {remedy}"


def find_mount_warning(real: str) -> str:
    """Return a warning, with its remedy, if the root's mount or kernel makes cleanups less safe, and otherwise ""."""
    if lacks_file_lock_support(real):
        return NO_LOCKS + pods.choose_remedy("", in_pod=", or choose another `runtimeClassName` for the pod")
    mount = find_mount_of(real)
    if mount and mount.is_bucket:
        remedy = pods.choose_remedy(
            "give the bucket to an `s3` or `azure` handler instead", in_pod=pods.advise_on_file_system(real)
        )
        return f"{mount.point} is mounted through FUSE, {_BUCKET_RISKS}; {remedy}"
    if mount is None or not mount.is_nfs:
        return ""
    risks = [f"{names}, so {risk}" for names, risk in _list_unsafe_options(mount)]
    if not risks:
        return ""
    change = pods.advise_on_mount_options(f"remove {_name_unsafe_options(mount)} from", mount.point)
    remedy = pods.choose_remedy(
        "mount it again without such options",
        in_pod=f"{change}. If its driver adds such options itself, use another StorageClass",
    )
    return f"{mount.point} is mounted with {', and with '.join(risks)}; {remedy}"


def _name_unsafe_options(mount: Mount) -> str:
    """Return the mount's risky options as an operator may have written them, or "" if it has none."""
    return " and ".join(names for names, _ in _list_unsafe_options(mount))


def _list_unsafe_options(mount: Mount) -> list[tuple[str, str]]:
    return [_UNSAFE_OPTIONS[each] for each in mount.options if each in _UNSAFE_OPTIONS]


def mount_points() -> frozenset[str]:
    """Return all mount points that this process can see."""
    return frozenset(_read_mount_points(MOUNTS, 4))


def find_mount_within(directory: str) -> str | None:
    """Return a mount point at or below the real path `directory`, or None if there is none."""
    return next((point for point in _read_mount_points(MOUNTS, 4) if _is_ancestor_or_same(directory, point)), None)


def find_root_problem(root: str, fstab: str = FSTAB, mounts: str = MOUNTS) -> HandlerProblem | None:
    """Return why a folder cannot be used as a root, or None if it can. This does not write to the folder."""
    try:
        is_folder = path_is_folder(Path(root))
    except OSError as error:
        return HandlerProblem(_format_unreachable(root, error))
    if not is_folder:
        return HandlerProblem(f"the root {root} is not a folder; {_advise_on_root(root)}")
    missing = _find_missing_mount(os.path.realpath(root), fstab, mounts)
    if missing is not None:
        remedy = pods.choose_remedy("mount it", in_pod="add a volume with that `mountPath` to `volumeMounts`")
        return HandlerProblem(
            f"the root {root} is missing its disk: {fstab} names {missing}, where nothing is mounted; {remedy}"
        )
    if not os.access(root, os.W_OK | os.X_OK):
        remedy = "mount its disk if that is missing or read-only, and otherwise let this user write to it"
        if pods.is_in_pod():
            remedy = pods.advise_on_file_system(os.path.realpath(root)) or pods.advise_on_writing(root)
        return HandlerProblem(
            f"the root {root} cannot be written by this user; {remedy}", WarningReason.ROOT_NOT_WRITABLE
        )
    return None


def _find_missing_mount(root: str, fstab: str, mounts: str) -> str | None:
    """Return a mount point at or above the root that is listed in fstab but is not mounted, or None.

    Entries above the root's actual mount are ignored: with a disk at `/mnt/data`, a stale line for `/mnt` is harmless.
    """
    mounted = [*_read_mount_points(mounts, 4)]
    nearest = max((len(each) for each in mounted if _is_ancestor_or_same(each, root)), default=0)
    wanted = (each for each in _read_mount_points(fstab, 1) if each != "/" and _is_ancestor_or_same(each, root))
    return next((each for each in wanted if mounted and len(each) > nearest), None)


def _is_ancestor_or_same(point: str, root: str) -> bool:
    """Return True if the path `root` is equal to or below the path `point`."""
    return point == "/" or f"{root}/".startswith(f"{point}/")


def _read_mount_points(table: str, column: int) -> Iterator[str]:
    return (point for point, _ in read_table_rows(table, column))
