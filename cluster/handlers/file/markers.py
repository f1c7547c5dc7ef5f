"""Finds the marks of others who clean at, above or below a root.

A node leaves a marker in its roots, and a worker its host id. If two of them reach one file, it has two targets, and is
deleted under one while it is leased under the other. So whoever comes second is refused.

Two clusters must not share a root either, since neither knows the other's leases. But a new cluster may take over the
roots of one that is gone. So a root names its cluster in a file that is touched while that runs, and only a recent
touch refuses another one.

The search is bounded, and sees only this process's mounts: it catches mistakes, and proves nothing. All of it blocks.
"""

import contextlib
import hashlib
import os
import time
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from itertools import islice
from pathlib import Path

from garbagetruck.base.hosts import HOST_FILE, store_mark
from garbagetruck.base.privileged import open_plain, pinned
from garbagetruck.base.roots import CLUSTER_FILE, DRAWN_NAME
from garbagetruck.cluster.handlers import RESERVED_PREFIX
from garbagetruck.cluster.handlers.file.trash import TRASH
from garbagetruck.cluster.handlers.file.walk import closing

MARKER_PREFIX = f"{RESERVED_PREFIX}fence-root-"
"""Begins like the name of the lock, so that a script which spares the lock spares the marker, too."""
ENTRIES_MAX = 10_000
"""How many entries are read below a root in all, and in each folder above it."""
TOUCHED_S_MAX = 10.0
"""How long a touch counts. Nodes touch their roots whenever they compare their stores, every two seconds."""
_CLUSTER_BYTES_MAX = 128


def digest_of(real: str) -> str:
    """What follows `MARKER_PREFIX` in the marker of the root at this path."""
    return hashlib.blake2b(os.fsencode(real), digest_size=6).hexdigest()


def hosts_above(real: str) -> Iterator[Path]:
    """The host files at and above a folder."""
    return filter(os.path.lexists, (folder / HOST_FILE for folder in upwards(real)))


def markers_above(real: str) -> Iterator[Path]:
    """The nodes' markers at and above a folder. Those of a node that has it under another path take a search."""
    for folder in upwards(real):
        yield from filter(os.path.lexists, [folder / f"{MARKER_PREFIX}{digest_of(str(folder))}"])
        names = (each.name for each in islice(_entries(folder), ENTRIES_MAX))
        yield from (folder / name for name in names if name.startswith(MARKER_PREFIX))


def marks_below(real: str, mount_points: Collection[str]) -> Iterator[Path]:
    """The host files and markers in the nearest folders below a root. Links and mount points are not entered."""
    folders = deque([real])
    left = ENTRIES_MAX
    while folders:
        folder = folders.popleft()
        with contextlib.suppress(OSError), pinned(folder) as held:
            if folder != real and os.path.lexists(held / HOST_FILE):
                yield Path(folder, HOST_FILE)
        for entry in islice(_entries(folder), left) if left else ():
            left = left - 1
            path = f"{folder}/{entry.name}"
            if folder != real and entry.name.startswith(MARKER_PREFIX):
                yield Path(path)
            with contextlib.suppress(OSError):
                if entry.name != TRASH and path not in mount_points and entry.is_dir(follow_symlinks=False):
                    folders.append(path)


def cluster_at(folder: Path, owners: Collection[int] = ()) -> tuple[str, bool]:
    """The cluster that cleans a root, or did so last, and whether it runs. Empty if none is known."""
    with contextlib.suppress(OSError), closing(open_plain(folder / CLUSTER_FILE, os.O_RDONLY, owners)) as file:
        is_running = abs(time.time() - os.fstat(file).st_mtime) < TOUCHED_S_MAX
        return os.read(file, _CLUSTER_BYTES_MAX).decode(errors="replace").strip(), is_running
    return "", False


def other_cluster(real: str, own: str, folders: Iterable[Path], owners: Collection[int] = ()) -> str | None:
    """Why the root `real` is refused, if another cluster runs in one of these folders.

    A cluster may run within another's temporary folder, as in a test. Both then mean its files to go with that folder.
    """
    for folder in (each for each in folders if DRAWN_NAME.findall(str(each)) == DRAWN_NAME.findall(real)):
        cluster, is_running = cluster_at(folder, owners)
        if is_running and cluster not in ("", own):
            return (
                f"another cluster, {cluster!r}, cleans {folder} now, and each could delete in {real} what the other "
                "protects; use separate folders, or first take that root out of the other cluster"
            )
    return None


def show_cluster(folder: Path, own: str, owners: Collection[int] = ()) -> None:
    """Show that this cluster runs in a root, as far as the disk allows. Call it unless `other_cluster` refuses."""
    path = folder / CLUSTER_FILE
    with contextlib.suppress(OSError):
        if cluster_at(folder, owners)[0] == own:
            with contextlib.suppress(PermissionError):  # another user has made it
                os.utime(path, follow_symlinks=False)
                return
        try:
            store_mark(path, own, replace=True)
        except OSError:  # on a full disk, the old file's block may still do
            with closing(open_plain(path, os.O_WRONLY, owners)) as file:
                os.ftruncate(file, os.write(file, f"{own}\n".encode()))


def leave_root(folder: Path, own: str, owners: Collection[int] = (), *, after_s: float = 0.0) -> None:
    """Let the next cluster in after this time, unless somebody of this one touches the root meanwhile."""
    with contextlib.suppress(OSError):
        if cluster_at(folder, owners) == (own, True):
            touched_s = time.time() - TOUCHED_S_MAX + after_s
            os.utime(folder / CLUSTER_FILE, (touched_s, touched_s), follow_symlinks=False)


def conflict(real: str, mark: Path) -> str:
    """Why the root `real` is refused, with the remedy."""
    who = "worker" if mark.name == HOST_FILE else "node"
    if mark.parent == Path(real):
        relation = f"is a {who}'s root"
    else:
        relation = f"{'contains' if mark.is_relative_to(real) else 'lies within'} the {who}'s root {mark.parent}"
    return (
        f"the root {real} {relation}, so one file would have two targets; "
        f"use separate folders, or, if that {who} and its leases are gone for good, remove {mark}"
    )


def upwards(real: str) -> list[Path]:
    return [Path(real), *Path(real).parents]


def _entries(folder: str | Path) -> Iterator[os.DirEntry[str]]:
    with contextlib.suppress(OSError), pinned(folder) as held, os.scandir(held) as entries:
        yield from entries
