"""Detects other nodes, workers and clusters that clean in a root, or in a folder above or below it.

A node leaves a marker file in its roots, and a worker leaves a host id file. If a node and a worker, or two workers,
can reach the same file, the file has two targets, and could be deleted under one while it is leased under the other. So
whichever starts second is refused.

Two clusters must not share a root either, since neither knows the other's leases. But a new cluster may take over the
roots of a cluster that is gone. So each root has a cluster file, which holds the cluster's id and is touched regularly
while that cluster runs. Only a recently touched cluster file keeps another cluster out.

The search is bounded, and sees only this process's mounts, so it catches mistakes but guarantees nothing. All functions
block.
"""

import contextlib
import hashlib
import os
import time
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from itertools import islice
from pathlib import Path

from garbagetruck.base.hosts import HOST_FILE, write_marker_file
from garbagetruck.base.privileged import open_regular_file, pin_folder
from garbagetruck.base.roots import CLUSTER_FILE, DRAWN_NAME
from garbagetruck.cluster.handlers import RESERVED_PREFIX
from garbagetruck.cluster.handlers.file.trash import TRASH
from garbagetruck.cluster.handlers.file.walk import closing

MARKER_PREFIX = f"{RESERVED_PREFIX}fence-root-"
"""The name prefix of a root's marker file.

It starts like the lock file's name, so that a script that skips the lock file also skips the marker.
"""
ENTRIES_MAX = 10_000
"""The maximum number of directory entries to read while searching for the marker files of other roots.

The limit applies once to everything below a root, and separately to each folder above the root.
"""
TOUCHED_S_MAX = 10.0
"""How long a cluster counts as running after it last updated the mtime of the file that holds its id in a root.

Running nodes update that mtime every two seconds.
"""
_CLUSTER_BYTES_MAX = 128


def hash_root_path(real: str) -> str:
    """Return the hash of a root's real path, which follows `MARKER_PREFIX` in the name of the root's marker file."""
    return hashlib.blake2b(os.fsencode(real), digest_size=6).hexdigest()


def find_host_files_above(real: str) -> Iterator[Path]:
    """Yield the workers' host id files in the folder `real` and in its ancestors."""
    return filter(os.path.lexists, (folder / HOST_FILE for folder in path_and_ancestors(real)))


def find_markers_above(real: str) -> Iterator[Path]:
    """Yield the nodes' marker files in the folder `real` and in its ancestors.

    Each folder is also listed, because a node that mounts it at a different path gives its marker a different name.
    """
    for folder in path_and_ancestors(real):
        yield from filter(os.path.lexists, [folder / f"{MARKER_PREFIX}{hash_root_path(str(folder))}"])
        names = (each.name for each in islice(_scan_ignoring_errors(folder), ENTRIES_MAX))
        yield from (folder / name for name in names if name.startswith(MARKER_PREFIX))


def find_root_markers_below(real: str, mount_points: Collection[str]) -> Iterator[Path]:
    """Yield the files with which workers and nodes have marked their roots, in the folders below the root `real`.

    The search is breadth-first, and reads at most `ENTRIES_MAX` entries. It does not enter symbolic links, mount points
    or a trash.
    """
    folders = deque([real])
    left = ENTRIES_MAX
    while folders:
        folder = folders.popleft()
        with contextlib.suppress(OSError), pin_folder(folder) as held:
            if folder != real and os.path.lexists(held / HOST_FILE):
                yield Path(folder, HOST_FILE)
        if not left:
            continue
        for entry in islice(_scan_ignoring_errors(folder), left):
            left -= 1
            path = f"{folder}/{entry.name}"
            if folder != real and entry.name.startswith(MARKER_PREFIX):
                yield Path(path)
            with contextlib.suppress(OSError):
                if entry.name != TRASH and path not in mount_points and entry.is_dir(follow_symlinks=False):
                    folders.append(path)


def read_cluster_file(folder: Path, owners: Collection[int] = ()) -> tuple[str, bool]:
    """Return the id of the cluster that last cleaned a root, and whether that cluster is still running.

    The id is "" if unknown.
    """
    with contextlib.suppress(OSError), closing(open_regular_file(folder / CLUSTER_FILE, os.O_RDONLY, owners)) as file:
        is_running = abs(time.time() - os.fstat(file).st_mtime) < TOUCHED_S_MAX
        return os.read(file, _CLUSTER_BYTES_MAX).decode(errors="replace").strip(), is_running
    return "", False


def find_cluster_conflict(real: str, own: str, folders: Iterable[Path], owners: Collection[int] = ()) -> str | None:
    """Return an error message for the root `real` if a cluster other than `own` is running in one of `folders`.

    It is not a conflict if one cluster runs inside another cluster's temporary folder, as in a test. Both clusters then
    expect the inner cluster's files to be deleted together with that folder.
    """
    for folder in folders:
        is_across_temporary_folder = DRAWN_NAME.findall(str(folder)) != DRAWN_NAME.findall(real)
        if is_across_temporary_folder:
            continue
        cluster, is_running = read_cluster_file(folder, owners)
        if is_running and cluster not in ("", own):
            return (
                f"another cluster, {cluster!r}, cleans {folder} now, so either cluster could delete files in {real} "
                "that the other protects; use separate folders, "
                "or first remove that root from the other cluster's configuration"
            )
    return None


def touch_cluster_file(folder: Path, own: str, owners: Collection[int] = ()) -> None:
    """Write or touch a root's cluster file, to show that the cluster `own` is running there. Disk errors are ignored.

    Call this only if `find_cluster_conflict` has found no conflict.
    """
    path = folder / CLUSTER_FILE
    with contextlib.suppress(OSError):
        recorded_cluster, _ = read_cluster_file(folder, owners)
        if recorded_cluster == own:
            with contextlib.suppress(PermissionError):  # If another user owns the file, it is replaced below.
                os.utime(path, follow_symlinks=False)
                return
        try:
            write_marker_file(path, own, replace=True)
        except OSError:  # On a full disk, overwriting the existing file may still work.
            with closing(open_regular_file(path, os.O_WRONLY, owners)) as file:
                written = os.write(file, f"{own}\n".encode())
                os.ftruncate(file, written)


def release_root_reservation(folder: Path, own: str, owners: Collection[int] = (), *, after_s: float = 0.0) -> None:
    """Let another cluster take over a root in `after_s` seconds, by backdating the file that holds this cluster's id.

    This has no effect if a node or worker of the cluster `own` touches that file again in the meantime.
    """
    with contextlib.suppress(OSError):
        if read_cluster_file(folder, owners) == (own, True):
            touched_s = time.time() - TOUCHED_S_MAX + after_s
            os.utime(folder / CLUSTER_FILE, (touched_s, touched_s), follow_symlinks=False)


def format_overlap_error(real: str, mark: Path) -> str:
    """Format the error for a root that overlaps the root of the node or worker that left the file `mark`."""
    who = "worker" if mark.name == HOST_FILE else "node"
    if mark.parent == Path(real):
        relation = f"is a {who}'s root"
    elif mark.is_relative_to(real):
        relation = f"contains the {who}'s root {mark.parent}"
    else:
        relation = f"lies within the {who}'s root {mark.parent}"
    return (
        f"the root {real} {relation}, so one file would have two targets; use separate folders. If that {who} and its"
        f" leases are gone for good, you can instead remove {mark}"
    )


def path_and_ancestors(real: str) -> list[Path]:
    return [Path(real), *Path(real).parents]


def _scan_ignoring_errors(folder: str | Path) -> Iterator[os.DirEntry[str]]:
    with contextlib.suppress(OSError), pin_folder(folder) as held, os.scandir(held) as entries:
        yield from entries
