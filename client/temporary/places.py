"""This machine's side of a place: which root a path lies in, whether its cleaner can delete there, and making things.

The functions block. They run on the program's thread, so that a hanging disk delays no heartbeat.
"""

import errno
import os
import re
import shlex
import stat
import sys
import tempfile
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import suppress
from copy import copy
from functools import cache
from importlib import import_module
from itertools import count
from pathlib import Path

from garbagetruck.base import mounts, nfs
from garbagetruck.base.hosts import HOST_FILE, machine_of
from garbagetruck.base.in_use import Lock
from garbagetruck.base.printing import printable
from garbagetruck.base.roots import BUCKET_SCHEME, CLUSTER_FILE, DRAWN_NAME, HANDLER_FILE, ID_FILE
from garbagetruck.client.connection.caller import build_message
from garbagetruck.client.errors import Gone, InvalidArgument, PermissionDenied, PreconditionFailed, invalid
from garbagetruck.client.logs import logger_of
from garbagetruck.v1.temporary_pb2 import FindFolderResponse, FindOwnerResponse, Place

Location = str | os.PathLike[str]
"""A path, or a URL that begins with `s3://` or `file://`."""

MARK_BYTES_MAX = 256
CREATE_TRIES_MAX = 5
"""A handler with `remove_empty_folders` may remove the parent folder just before a thing is made in it."""
PROBE_PREFIX = ".garbagetruck-probe-"
UNIT_FILES = ("/etc/systemd/system/garbagetruck-worker@.service", "/etc/garbagetruck/worker.env")
NOT_THERE = (errno.ENOENT, errno.ENOTDIR, errno.ENAMETOOLONG)
"""The only errors that say that nothing has this name."""

lock_logger = logger_of("locks")


def as_typed(location: object, field: str) -> str:
    """The URL of an object, or the absolute path with its links. Raises `InvalidArgument`."""
    text = os.fsdecode(location) if isinstance(location, str | bytes | os.PathLike) else ""
    if not text or "\0" in text:
        raise invalid(field, f"is {location!r}; give a path, or a URL such as s3://bucket/tmp/")
    if text.startswith(BUCKET_SCHEME):
        return text
    if text.startswith("file:///"):
        text = import_module("urllib.request").url2pathname(text.removeprefix("file://"))
    elif "://" in text or text.startswith("s3:/"):  # `Path` drops the second slash
        raise invalid(field, f"{text!r} is neither a path nor a text that begins with s3://; give one of those")
    path = (Path(text).expanduser() if text.startswith("~/") else Path(text)).absolute()
    nfs.refresh_path(path)  # before any of its links is read
    return str(path)


def resolved(location: object, field: str) -> str:
    """The URL, or the absolute path without symbolic links. Raises `InvalidArgument`."""
    text = as_typed(location, field)
    return text if text.startswith(BUCKET_SCHEME) else os.path.realpath(text)


def place_of(location: str) -> Place:
    """`location` has no links, except as its last name. A bind mount is followed to where this process sees more."""
    if location.startswith(BUCKET_SCHEME):
        bucket, _, key = location.removeprefix(BUCKET_SCHEME).partition("/")
        return build_message("", Place, root=BUCKET_SCHEME + bucket, path=key)
    path = Path(location)
    place = _below_marks(path)
    if place.root and mounts.mount_id(Path(place.root)) == mounts.mount_id(path):
        return place
    views = mounts.views(path)
    if found := next((each for each in (_below_marks(other) for other, _ in views[1:]) if each.root), None):
        return found
    if views:
        (widest, mount), own = views[-1], views[0][1]
        named = own.source if own.folder == "/" else f"{own.source}[{own.folder}]"
        if DRAWN_NAME.search(f"{named} {widest if len(views) > 1 else ''}") or not (
            mount.is_whole or mount.point == "/"
        ):
            place.mount, place.mount_point = printable(named), printable(mount.point)
    return place


async def in_known_root(place: Place, find_owner: Callable[[Place], Awaitable[FindOwnerResponse]]) -> Place:
    """The place in the outermost root that the cluster knows. The marks within that one are only copies.

    The nodes take any worker's marks for true, and any user can put some into /tmp. So those need an owner or a keep.
    """
    root = Path(place.root)
    with suppress(InvalidArgument):
        if root.name and not is_in_bucket(place) and (outer := place_of(str(root.parent))).root:
            outer.path = Path(outer.path, root.name, place.path).as_posix()
            outer = await in_known_root(outer, find_owner)
            with suppress(PermissionDenied, PreconditionFailed, Gone):  # the cluster knows what is there
                found = await find_owner(outer)
                if sight_problem(found.place, outer) or (outer.host and not (found.resource or found.is_kept)):
                    return place
            return outer
    return place


def place_of_name(typed: Path) -> Place:
    """Where a rename to this path puts a thing. It replaces a link, and does not follow it."""
    return place_of(os.path.realpath(typed) if typed.name == ".." else str(typed.parent.resolve() / typed.name))


def refreshed(place: Place) -> Place:
    """The same place, which an NFS client now sees as the server and the nodes do."""
    with suppress(OSError):
        if place.root and not is_in_bucket(place) and nfs.is_nfs(os.stat(place.root).st_dev):  # noqa: PTH116
            nfs.refresh_path(path_of(place))
    return place


def spelled_like(place: Place, typed: Path) -> Place:
    """The place with its root as the program has typed it, so that a keep is named as the program knows it."""
    named = copy(place)
    root = str(typed).removesuffix(f"/{place.path}")
    if place.root and root != str(typed) and os.path.realpath(root) == place.root:
        named.root = root
    return named


def _below_marks(path: Path) -> Place:
    """A link is a thing of its own, also if it leads to a root."""
    for root in map(str, path.parents if os.path.islink(path) else (path, *path.parents)):  # noqa: PTH114 - never raises
        host = _mark(root, HOST_FILE)
        root_id = "" if host else _mark(root, ID_FILE)  # in a worker's root, any user may have made that file
        if root_id or host:
            below = "/".join(path.relative_to(root).parts)
            handler = _mark(root, HANDLER_FILE)
            return build_message("", Place, root=root, path=below, root_id=root_id, host=host, handler=handler)
    return build_message("", Place, path=str(path))


def _mark(root: str, name: str) -> str:
    """Empty if there is none, or if the folder is closed to this user. Raises `InvalidArgument` if nobody can tell."""
    try:
        with open(f"{root}/{name}", "rb", buffering=0, opener=_without_waiting) as file:
            return (file.read(MARK_BYTES_MAX) or b"").decode(errors="replace").strip()
    except OSError as error:
        is_closed = isinstance(error, PermissionError) and not os.path.lexists(f"{root}/{name}")
        if is_closed or error.errno in (*NOT_THERE, errno.ELOOP, errno.EINVAL):
            return ""
        problem = f"{root}/{name} says whether that folder is a root, but cannot be read: {error.strerror}"
        raise invalid("", f"{problem}; mend that, and try again") from error


def _without_waiting(path: str, flags: int) -> int:
    """Any user can put a pipe into /tmp."""
    return os.open(path, flags | getattr(os, "O_NONBLOCK", 0))


def places_on_the_way(typed: str) -> Iterator[Place]:
    """What a path needs besides its end, and may be temporary: the links in it, and the folders that `..` leaves."""
    for step in () if typed.startswith(BUCKET_SCHEME) else nfs.steps_of(Path(typed), Path()):
        if step.name == ".." and DRAWN_NAME.search(step.parent.name):
            yield place_of(str(step.parent))
        elif os.path.islink(step):  # noqa: PTH114, SIM102 - never raises
            if (place := place_of(str(step))).root or DRAWN_NAME.search(f"{place.path} {place.mount}"):
                yield place


def is_in_bucket(place: Place) -> bool:
    return place.root.startswith(BUCKET_SCHEME)


def path_of(place: Place) -> Path:
    return Path(place.root, place.path)


def location_of(place: Place) -> str:
    return f"{place.root}/{place.path}" if is_in_bucket(place) else str(path_of(place))


def lock(place: Place, *, is_part: bool = False) -> Lock:
    """Lock a local thing, or for a part each folder that may be its owner."""
    paths = map(str, Path(place.path).parents[:-1]) if is_part else [place.path]
    taken = Lock(f"{place.root}/{HOST_FILE if place.host else ID_FILE}", paths)
    if place.root and not is_in_bucket(place):
        taken.take()
        if taken.refusal:
            _warn_once_of_no_lock(taken.refusal)
    return taken


@cache
def _warn_once_of_no_lock(reason: str) -> None:
    lock_logger.warning(
        "this program cannot lock its files: %s. Its leases still protect them, but it can lose them if it is stopped"
        " or cut off for longer than the silence wait; see `garbagetruck docs lifetimes`",
        reason,
    )


def is_missing(place: Place) -> bool:
    """The nodes look into buckets. Raises `OSError` if nobody can tell."""
    return not is_in_bucket(place) and not _exists(path_of(refreshed(place)))


def is_name_gone(place: Place) -> bool:
    """Whether the file system says so. After any other error the name may still be there."""
    try:
        if not is_in_bucket(place):
            path_of(place).lstat()
    except OSError as error:
        return error.errno == errno.ENOENT
    return False


def _exists(path: Path) -> bool:
    """`Path.exists` is false after other errors, too."""
    try:
        path.stat()
    except OSError as error:
        if error.errno not in NOT_THERE:
            raise
        return False
    return True


def nearest(path: Path) -> Path:
    """The path, or the nearest folder above it that exists."""
    return next(filter(_exists, (path, *path.parents)))


def seen_root(place: Place) -> tuple[str, str, str] | None:
    """For `LeaseRequest.root`. Call it after `sight_problem`."""
    if is_in_bucket(place):
        return None
    return place.root, place.root_id or place.host, place.host and machine_of(place.root)


def sight_problem(place: Place, asked: Place | None = None) -> str:
    """Why this process must not use a place that a node gave it for the place `asked`; empty if it may."""
    if not place.root or is_in_bucket(place):
        return ""
    if place.host:
        return "" if _mark(place.root, HOST_FILE) == place.host else f"{place.root} is on the disk of {place.host} only"
    if _mark(place.root, ID_FILE) != place.root_id:
        return f"this program does not see the nodes' root {place.root}; mount it at that path, readable for this user"
    if asked is not None and asked.root != place.root and not Path(asked.root).samefile(place.root):
        return f"{asked.root} is only a copy of the nodes' root {place.root}"
    return ""


def cluster_problem(place: Place, cluster_id: str) -> str:
    """Why this cluster can neither clean nor keep at a place; empty if it can."""
    other = _mark(place.root, CLUSTER_FILE) if place.host else ""
    remedy = f"connect to that one, or if it is gone for good, delete {CLUSTER_FILE} there"
    return "" if other in ("", cluster_id) else f"{place.root} is a root of another cluster, {other!r}; {remedy}"


def access_problem(location: str, choices: str, *, for_folders: bool, access: tuple[str, bool]) -> str:
    """The true cause of a refusal, if this user cannot enter a folder on the way. It then sees no root's id."""
    for folder in reversed((Path(location), *Path(location).parents)) if location.startswith("/") else ():
        if os.path.isdir(folder) and not os.access(folder, os.X_OK):  # noqa: PTH112 - never raises
            remedy = _remedy(choices, *access) if for_folders else "add this user to its group"
            return f"{folder} is closed to this user; {remedy}"
    return ""


def owner_of_new_files(folder: FindFolderResponse) -> int | None:
    """Some storage assigns an owner of its own choice, so this makes a file without a name. None: it is not known."""
    place = folder.place
    if not is_in_bucket(place) and (place.host or folder.cleaner_uid):
        with (
            suppress(OSError),
            tempfile.TemporaryFile(prefix=PROBE_PREFIX, dir=nearest(path_of(place))) as file,
        ):
            return os.fstat(file.fileno()).st_uid
    return None


def cleaner_problem(
    folder: FindFolderResponse, *, for_folders: bool, owner: int | None = None, access: tuple[str, bool] = ("", False)
) -> str:
    """Why a thing that this process makes in the folder could not be deleted, with a remedy; empty if it could.

    `access` is as `Connection.access`.
    """
    place = folder.place
    choices = f"your roots are: {folder.choices}"
    if is_in_bucket(place):
        return ""
    root = Path(place.root)
    wanted = path_of(place)
    present = nearest(wanted) if place.path else root
    if present != root and (problem := _detour(root, present)):
        return f"{problem}; {choices}"
    if place.host:
        worker = Path(root, HANDLER_FILE).stat()
        uid = worker.st_uid
        gids = [worker.st_gid]
    else:
        uid = folder.cleaner_uid
        gids = list(folder.cleaner_gids)
    if not hasattr(os, "geteuid") or uid in (0, owner := os.geteuid() if owner is None else owner):
        return ""
    cleaner = f"user {uid}, who cleans {root},"
    if for_folders:
        return f"{cleaner} could not delete the private folders of user {owner}; {_remedy(folder.choices, *access)}"
    closed = _closed_folder(root, present, uid, gids, is_new=present != wanted)
    return closed and f"{cleaner} could not delete files in {closed}; share its group, with mode 2770; {choices}"


def _remedy(choices: str, endpoints: str, has_credentials: bool) -> str:
    """A command that starts a worker for this user's folders, and its root."""
    manual = "see `garbagetruck docs deploy/any-user`"
    handlers = re.findall(r"worker (\S+) --root", choices)
    if not handlers:
        return f"run this program as that user, or ask the operator to let you use a worker's root: {manual}"
    missing = [each for each in UNIT_FILES if not os.path.lexists(each)]
    if has_credentials and not missing and "host" in handlers:
        root = next(filter(_is_for_any_user, (f"/var/scratch{each or ''}" for each in count())))
        return f"run `sudo systemctl enable --now garbagetruck-worker@var-{Path(root).name}`, and use the folder {root}"
    root, beside = f"/var/tmp/garbagetruck-{os.geteuid()}", Path(sys.executable).with_name("garbagetruck")  # noqa: S108
    program = str(beside) if beside.exists() else beside.name
    handler = "host" if "host" in handlers else handlers[0]
    worker = shlex.join([program, "worker", handler, "--root", root, "--endpoints", endpoints])
    remedy = f"keep `install -d -m 700 {root} && {worker}` running, and use the folder {root}"
    lack = f"This host lacks {' and '.join(missing) or 'a unit for that handler'}"
    needs = "so that command needs the TLS files and a worker's token in its variables"
    return f"{remedy}. {lack}, {needs}; {manual}" if has_credentials else remedy


def _is_for_any_user(root: str) -> bool:
    """Whether the folder is missing, or is one that the unit has made. Another one may hold somebody's files."""
    with suppress(OSError, InvalidArgument):
        is_public = Path(root).stat().st_mode & stat.S_IWOTH
        return bool(is_public) and Path(root, HANDLER_FILE).stat().st_uid == 0 and _mark(root, HANDLER_FILE) == "host"
    return not os.path.lexists(root)


def _detour(root: Path, folder: Path) -> str:
    """Why the cleaner, on its way from the root, would not come to this folder."""
    real = root.resolve() / folder.relative_to(root)
    if folder.resolve() != real:
        return f"{folder} leads through a link, and cleanups follow none"
    if folder.stat().st_dev != root.stat().st_dev:
        return f"{folder} is on another file system than its root {root}, and cleanups stay on that one"
    is_mounted = mounts.mount_id(real) != mounts.mount_id(root.resolve())
    if is_mounted and real not in (each for each, _ in mounts.views(real)[1:]):
        return f"another folder is mounted at {folder}, which the cleaner of {root} may not see"
    return ""


def _closed_folder(root: Path, last: Path, uid: int, gids: Collection[int], *, is_new: bool) -> str:
    """The folder that keeps a user from deleting in `last`, or in a new folder with its group and mode."""
    for folder in (last, *last.parents[: len(last.parts) - len(root.parts)]):
        found = folder.stat()
        is_last = folder == last
        if found.st_uid == uid and not (is_last and is_new):
            continue
        granted = found.st_mode >> 3 if found.st_gid in gids else found.st_mode
        needed = stat.S_IWOTH | stat.S_IXOTH if is_last else stat.S_IXOTH
        is_rehearsed = folder == root and not (is_last and is_new)  # by the cleaner, so an access list may allow it
        if (granted & needed != needed and not is_rehearsed) or (is_last and found.st_mode & stat.S_ISVTX):
            return str(folder)
    return ""


def create(path: Path, mode: int | None, *, is_folder: bool) -> None:
    """Make a new file or folder, and its missing parents. It is private, or has `mode` whatever the umask."""
    with_parents(path, lambda: path.mkdir(0o700) if is_folder else path.touch(0o600, exist_ok=False), like_root=True)
    if mode is not None:
        path.chmod(mode | (path.stat().st_mode & stat.S_ISGID))


def with_parents(path: Path, make: Callable[[], object], *, like_root: bool) -> None:
    """Call `make`, and again after the missing parents of `path` were made."""
    for _ in range(CREATE_TRIES_MAX - 1):
        with suppress(FileNotFoundError):
            make()
            return
        with suppress(FileNotFoundError):
            _create_like_parent(path.parent) if like_root else path.parent.mkdir(parents=True, exist_ok=True)
    make()


def _create_like_parent(folder: Path) -> None:
    """With the parent's group and mode, so that the same users can write and clean there."""
    if not _exists(folder.parent):
        _create_like_parent(folder.parent)
    parent = folder.parent.stat()
    with suppress(FileExistsError):
        folder.mkdir()
        if hasattr(os, "chown"):
            with suppress(PermissionError):
                os.chown(folder, -1, parent.st_gid)
        folder.chmod(stat.S_IMODE(parent.st_mode))
