"""Resolves a root's path to a folder, and checks that cleanups there are safe. Each problem comes with a remedy.

A folder is refused as a root if:

- its disk is not mounted, or it has lost its marker: every file would seem already gone;
- its file system caches missing names: a new file could seem already gone;
- it accepts two spellings of one name: a file would have two targets, and could be deleted while in use;
- a worker or another cluster cleans it, or a folder above or below it: likewise;
- a trial cleanup fails there (rehearsal.py).

Must not know: targets, claims.
"""

import contextlib
import os
import re
import secrets
import shlex
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path

from garbagetruck.base.files import is_there, replace_file
from garbagetruck.base.hosts import HOST_FILE
from garbagetruck.base.in_use import lacks_locks
from garbagetruck.base.mounts import MOUNTS, rows
from garbagetruck.base.nfs import refresh_path, share_kind
from garbagetruck.base.platforms import O_PATH
from garbagetruck.base.reasons import WarningReason, with_reason
from garbagetruck.base.roots import CLUSTER_FILE, ID_FILE
from garbagetruck.cluster.handlers.file.markers import (
    MARKER_PREFIX,
    cluster_at,
    conflict,
    digest_of,
    hosts_above,
    marks_below,
    other_cluster,
    show_cluster,
    upwards,
)
from garbagetruck.cluster.handlers.file.paths import Root
from garbagetruck.cluster.handlers.file.rehearsal import PROBE_PREFIX, owner_of_new_files, probe_name, rehearse
from garbagetruck.cluster.handlers.file.rehearsal import spelling_problem as spelling_problem  # noqa: PLC0414 - released
from garbagetruck.cluster.handlers.file.walk import (
    RootChangedError,
    RootIdentity,
    closing,
    identify_root,
    look,
    rename_no_replace,
)

FSTAB = "/etc/fstab"
SEEN_FOLDER = "roots"
"""In a node's data folder: one file for each root in which the node has seen the marker. It holds the root's id."""
_ID_FORM = re.compile(r"[0-9a-f]{32}")
_ID_BYTES_MAX = 64
MOVED = "moved"
"""An operator writes this in place of an old copy's id. Running nodes would put a removed id or marker back."""
WAIT_FOR_ID_S = 10.0
"""How long a node that is new to a marked root leaves it to the others to put a missing id back."""
_SAFE_LOOKUPS = frozenset({"lookupcache=pos", "lookupcache=positive", "lookupcache=none"})
"""The kernel shows `positive` as `pos`, and the default, `all`, not at all."""
_UNSAFE_OPTIONS = {
    **dict.fromkeys(
        ("local_lock=all", "local_lock=flock"), "`nolock` or `local_lock`, so its lock stops no other node"
    ),
    **dict.fromkeys(("soft", "softerr"), "`soft` or `softerr`, so a deletion may take effect after it has failed"),
    "nocto": "`nocto`, so a node may not see what the others write",
}
"""Of NFS. They do harm only together with another fault, so they get a warning."""
NO_LOCKS = (
    "the kernel has no OFD locks, so a cleanup cannot see that a stopped program still uses a file, and cannot lock out"
    " nodes that mount this disk over NFS; use Linux 3.15 or newer, or update the sandbox, such as gVisor"
)


class Markers:
    """Distinguishes a root from the bare mount point at its path. Methods block, and run on any thread.

    Every node, leader or not, puts an empty marker file into each root and records that in its data folder. From then
    on a folder at that real path without the marker is not the root. The marker's name holds a digest of the path, so
    another root's disk does not pass either.

    The root's id tells whether all nodes see the same folder. It is random, and moves with the folder. A marker without
    an id says that an operator has vouched for the folder, so it gets the id that this node last saw at its path.
    """

    ID_NAME = ID_FILE

    def __init__(self, data_dir: Path | None = None, *, joined: bool = False, cluster_id: str = "") -> None:
        """Without `data_dir` it remembers until the process ends. `joined`: other nodes had the roots first."""
        self.cluster_id = cluster_id
        """Names the roots' lock. Empty while it is not known."""
        self.owners: tuple[int, ...] = ()
        """The users whose lock is trusted. Empty: any."""
        self.rivals: dict[str, str | None] = {}
        """The latest answer of `rival`, by the root's real path."""
        self._folder = None if data_dir is None else data_dir / SEEN_FOLDER
        self._joined = joined
        self._seen: dict[str, str] = {}
        """The latest id, by the digest of the root's path. Empty if none is known."""
        self._waits_until_s: dict[str, float] = {}

    def resolve(self, configured: str) -> str:
        return os.path.realpath(configured)

    def is_marked(self, real: str, folder: int) -> bool:
        """Whether the open `folder` has the marker of the root at the path `real`. Raises `OSError`."""
        return look(folder, f"{MARKER_PREFIX}{digest_of(real)}".encode(), refresh=False) is not None

    def problem(self, real: str, folder: int) -> str | None:
        """Why the open `folder` cannot be taken for the root at the path `real`. Changes nothing. Raises `OSError`."""
        if mark := next(hosts_above(real), None):
            return conflict(real, mark)
        if problem := self.rival(real):
            return problem
        if self.is_marked(real, folder):
            return None
        digest = digest_of(real)
        command = shlex.join(["touch", f"{real}/{MARKER_PREFIX}{digest}"])
        remedy = f"Mount its disk, or, if this is the right folder, go on with `{command}`"
        if digest in self._seen or self._stored(digest) is not None:
            return f"the root is another folder now: {real} has lost its marker; was it unmounted or replaced? {remedy}"
        if self._joined and _is_empty(real):
            problem = f"the root {real} is empty, and no other node has left its marker there. {remedy}"
            return with_reason(problem, WarningReason.ROOT_NOT_MARKED)
        # Only a new root is searched. A worker that comes later finds the marker above its own root.
        below = (each for each in marks_below(real, mount_points()) if each.name == HOST_FILE)
        return next((conflict(real, each) for each in below), None)

    def rival(self, real: str) -> str | None:
        """Why the root is refused, if another cluster runs there. It searches below only if this one does not."""
        if not self.cluster_id:
            return None
        is_newcomer = cluster_at(Path(real)) != (self.cluster_id, True)
        below = (each.parent for each in marks_below(real, mount_points())) if is_newcomer else ()
        self.rivals[real] = problem = other_cluster(real, self.cluster_id, chain(upwards(real), below))
        return problem

    def keep(self, real: str, folder: int) -> str:
        """Give the open `folder` an id and the marker, and record both. Raises as `read_id` does.

        Returns the id, or "" if there is none yet. If the disk is full, the next call tries again.
        """
        # By descriptor: if the disk was unmounted just now, its path leads to the folder that must not be marked.
        digest = digest_of(real)
        is_marked = self.is_marked(real, folder)
        stored = self._stored(digest)
        if is_marked and stored is None:
            self._waits_until_s.setdefault(digest, time.monotonic() + WAIT_FOR_ID_S)
        known = self._seen.get(digest) or stored or ""
        found = read_id(real, folder)
        if not found and (known or time.monotonic() >= self._waits_until_s.get(digest, 0)):
            _offer_id(folder, known or secrets.token_hex(16))
            found = read_id(real, folder)
        known = self._seen[digest] = found or known
        with contextlib.suppress(OSError):
            if not is_marked:
                _create(f"{MARKER_PREFIX}{digest}", folder)
            if self._folder is not None and known != stored:
                self._folder.mkdir(exist_ok=True)
                replace_file(self._folder / digest, known)
        if self.cluster_id and not other_cluster(real, self.cluster_id, [Path(real)]):
            show_cluster(Path(f"/proc/self/fd/{folder}"), self.cluster_id)
        return found

    def _stored(self, digest: str) -> str | None:
        """The id in the data folder; "" if that records only the marker, and None if it does not know the root."""
        if self._folder is None or not is_there(self._folder / digest):
            return None
        found = _ID_FORM.fullmatch((self._folder / digest).read_text(encoding="ascii", errors="replace"))
        return found[0] if found else ""


def read_id(real: str, folder: int) -> str:
    """The id of an open root; "" if it has none. Raises `OSError`, and `RootChangedError` if it is damaged."""
    try:
        with closing(os.open(ID_FILE, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=folder)) as file:
            found = os.read(file, _ID_BYTES_MAX).decode(errors="replace").strip()
    except FileNotFoundError:
        return ""
    except PermissionError:
        if look(folder, ID_FILE.encode()) is None:
            raise
        raise RootChangedError(f"{real}/{ID_FILE} cannot be read; let every user read it") from None
    if found == MOVED:
        remedy = "mount its new volume there, and restart the node if it keeps its mounts"
        raise RootChangedError(f"{real} is the old copy of a root that was moved; {remedy}")
    if not _ID_FORM.fullmatch(found):
        raise RootChangedError(f"{real}/{ID_FILE} holds no id; remove it, and the nodes write it again")
    return found


def _offer_id(folder: int, drawn: str) -> None:
    """Store an id, unless another node is faster or the disk is full. It gets its name only when it is complete."""
    unfinished = probe_name()
    with contextlib.suppress(OSError):
        _create(unfinished, folder, f"{drawn}\n")
        rename_no_replace(folder, unfinished.encode(), ID_FILE.encode(), by_link=True)
        with closing(os.open(".", os.O_RDONLY, dir_fd=folder)) as listed:
            os.fsync(listed)
    with contextlib.suppress(OSError):
        os.unlink(unfinished, dir_fd=folder)


def _is_empty(folder: str) -> bool:
    with os.scandir(folder) as entries:
        return all(entry.name.startswith((PROBE_PREFIX, ID_FILE, CLUSTER_FILE)) for entry in entries)


def _create(name: str, folder: int, text: str = "") -> None:
    """Create a file that every user can read, whatever the umask."""
    with os.fdopen(os.open(name, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o644, dir_fd=folder), "w") as file:
        with contextlib.suppress(OSError):  # some file systems set all modes themselves
            os.fchmod(file.fileno(), 0o644)
        file.write(text)
        file.flush()
        os.fsync(file)


@dataclass(frozen=True, slots=True)
class RootState:
    """What the latest look at a root found."""

    root: Root
    identity: RootIdentity | None = None
    """None while nothing may be cleaned there; `problem` says why."""
    problem: str = ""
    id: str = ""
    """Empty while it has none."""
    owner: int | None = None
    """The user to whom this process's new files belong there. None while it cannot create one."""
    warning: str = ""

    def confirm(self, folder: int) -> None:
        """Raise `RootChangedError` unless the open root still has this id, and can be written."""
        with contextlib.suppress(OSError):
            if read_id(self.root.real, folder) == self.id and os.access(".", os.W_OK, dir_fd=folder):
                return
        raise RootChangedError(f"the root {self.root.configured} has just changed")


def examine(before: RootState, markers: Markers, *, closely: bool = False, with_trash: bool = False) -> RootState:
    """Look a root up anew. Takes a few system calls while it is the same folder; another one is checked in full.

    While its path leads nowhere, as between the removal of a link and its creation, the root keeps its real path.
    `closely` reads the id of the same folder again, and asks its file system something that no cache can answer.
    """
    root = before.root
    if root.configured != root.real:
        refresh_path(root.configured, is_polling=True)
    try:
        with _opened(root.configured) as (real, folder):
            root = replace(root, real=real)
            found = replace(before, root=root, identity=identify_root(folder), problem="")
            problem, owner = None, before.owner
            if found != before:
                share_kind.cache_clear()  # the kernel gives a new mount the device number of an earlier one
                problem, owner = _try_root(real, folder, markers, with_trash=with_trash)
            elif closely:
                os.fstatvfs(folder)
                problem = problem_with(real) or _lookup_problem(real, os.fstat(folder).st_dev) or markers.rival(real)
            elif markers.is_marked(real, folder) and owner is not None:
                return before
            if problem:
                return RootState(root, problem=problem)
            owner = owner_of_new_files(folder) if owner is None else owner
            return replace(found, id=markers.keep(real, folder), owner=owner, warning=mount_warning(real))
    except RootChangedError as error:
        return RootState(root, problem=str(error))
    except OSError as error:
        return RootState(root, problem=_unreachable(root.configured, error))


def check_root(configured: str, markers: Markers, *, with_trash: bool = False) -> str | None:
    """Return the problem that `examine` would find. Leaves nothing in the root."""
    try:
        with _opened(configured) as (real, folder):
            return _try_root(real, folder, markers, with_trash=with_trash)[0]
    except OSError as error:
        return _unreachable(configured, error)


@contextlib.contextmanager
def _opened(configured: str) -> Iterator[tuple[str, int]]:
    real = os.path.realpath(configured, strict=True)
    with closing(os.open(real, O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)) as descriptor:
        yield real, descriptor


def _unreachable(root: str, error: OSError) -> str:
    return (
        f"the root {root} is not a folder that can be used ({error.strerror}); mount what belongs there, or create it"
    )


def _try_root(real: str, folder: int, markers: Markers, *, with_trash: bool) -> tuple[str | None, int | None]:
    """Return its problem, and the owner of its new files. Nothing is written to a folder that is not the root."""
    if problem := _problem_in(real, folder, markers):
        return problem, None
    owner = owner_of_new_files(folder)
    return rehearse(real, folder, owner, with_trash=with_trash), owner


def _problem_in(real: str, folder: int, markers: Markers) -> str | None:
    if real == "/":
        return "a root is a link to /; point it to a folder below that"
    return problem_with(real) or _lookup_problem(real, os.fstat(folder).st_dev) or markers.problem(real, folder)


def _lookup_problem(real: str, device: int) -> str | None:
    """By default an NFS client caches that a name is missing, and does not see the file that another client made."""
    point, kind, options = mount_of(real, device)
    if kind not in ("nfs", "nfs4") or _SAFE_LOOKUPS.intersection(options):
        return None
    return (
        f"the root {real} is on NFS that caches missing names, so a new file could pass for already gone; "
        f"mount {point} with the option lookupcache=positive"
    )


def mount_warning(real: str) -> str:
    """What makes cleanups in a root less safe than they should be, with the remedy."""
    if lacks_locks(real):
        return NO_LOCKS
    point, kind, options = mount_of(real, 0)
    risks = [_UNSAFE_OPTIONS[each] for each in options if each in _UNSAFE_OPTIONS and kind in ("nfs", "nfs4")]
    return f"{point} is mounted with {', and with '.join(risks)}; mount it without that" if risks else ""


def mount_of(real: str, device: int) -> tuple[str, str, list[str]]:
    """The point, the kind of file system and the options of the mount that holds a path. Empty if none is known."""
    number = f"{os.major(device)}:{os.minor(device)}"
    above = [(point, fields) for point, fields in rows(MOUNTS, 4) if _contains(point, real)]
    if not above:
        return "", "", []
    # Of several mounts at one point, the last is on top.
    point, fields = max(reversed(above), key=lambda row: (row[1][2] == number, len(row[0])))
    return point, fields[fields.index("-") + 1], fields[-1].split(",")


def mount_points() -> frozenset[str]:
    """Where something is mounted, as this process sees it."""
    return frozenset(_mount_points(MOUNTS, 4))


def mount_within(directory: str) -> str | None:
    """A mount point at or below a real path, if there is one."""
    return next((point for point in _mount_points(MOUNTS, 4) if _contains(directory, point)), None)


def problem_with(root: str, fstab: str = FSTAB, mounts: str = MOUNTS) -> str | None:
    """Return why a folder cannot be a root, without writing to it."""
    if not Path(root).is_dir():
        return f"the root {root} is not a folder; mount what belongs there, or create it"
    missing = _missing_mount(os.path.realpath(root), fstab, mounts)
    if missing is not None:
        return f"the root {root} is missing its disk: {fstab} names {missing}, where nothing is mounted; mount it"
    if not os.access(root, os.W_OK | os.X_OK):
        remedy = "mount its disk if that is missing or read-only, and otherwise let this user write to it"
        return with_reason(f"the root {root} cannot be written by this user; {remedy}", WarningReason.ROOT_NOT_WRITABLE)
    return None


def _missing_mount(root: str, fstab: str, mounts: str) -> str | None:
    """Return a mount point at or above the root that fstab names, and where nothing is mounted.

    A mount nearer to the root wins: with a disk at `/mnt/data`, a stale line for `/mnt` does not matter.
    """
    mounted = [*_mount_points(mounts, 4)]
    nearest = max((len(each) for each in mounted if _contains(each, root)), default=0)
    wanted = (each for each in _mount_points(fstab, 1) if each != "/" and _contains(each, root))
    return next((each for each in wanted if mounted and len(each) > nearest), None)


def _contains(point: str, root: str) -> bool:
    return point == "/" or f"{root}/".startswith(f"{point}/")


def _mount_points(table: str, column: int) -> Iterator[str]:
    return (point for point, _ in rows(table, column))
