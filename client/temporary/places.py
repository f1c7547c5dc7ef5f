"""Finds the root that a local path lies in, checks that the cluster can delete there, and creates files and folders.

A `Place` is a location given as a root and a path within that root. A root is recognized by the *marker files* at its
top, such as `ID_FILE`. The *cleaner* is the node or worker that deletes files in the root.

The functions block. They run on the program's thread, so that a hanging disk does not delay heartbeats.
"""

import errno
import os
import re
import stat
import sys
import tempfile
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from copy import copy
from functools import cache, partial
from itertools import count
from pathlib import Path
lazy from urllib.parse import quote
lazy from urllib.request import url2pathname

from garbagetruck.base import mounts, nfs, pods
from garbagetruck.base.commands import format_words
from garbagetruck.base.files import path_exists
from garbagetruck.base.hosts import HOST_FILE, fingerprint_root_folder
from garbagetruck.base.in_use import Lock
from garbagetruck.base.object_stores import (
    URL_CHOICES,
    URL_STARTS,
    advise_on_url,
    is_object_target,
    parse_object_url,
)
from garbagetruck.base.printing import printable
from garbagetruck.base.roots import CLUSTER_FILE, DRAWN_NAME, HANDLER_FILE, ID_FILE
from garbagetruck.client.connection.caller import build_message
from garbagetruck.client.errors import Gone, InvalidArgument, PermissionDenied, PreconditionFailed, invalid
from garbagetruck.client.logs import get_client_logger
from garbagetruck.v1.temporary_pb2 import FindFolderResponse, FindOwnerResponse, Place

Location = str | os.PathLike[str]
"""A path, or a `file://` URL, or the URL of an object, such as `s3://bucket/key`."""

MARK_BYTES_MAX = 256
CREATE_TRIES_MAX = 5
"""How many times to try creating a file.

Retries are needed because a handler with `remove_empty_folders` may just have removed the file's parent folder.
"""
PROBE_PREFIX = ".garbagetruck-probe-"
UNIT_FILES = ("/etc/systemd/system/garbagetruck-worker@.service", "/etc/garbagetruck/worker.env")
NOT_THERE = (errno.ENOENT, errno.ENOTDIR, errno.ENAMETOOLONG)
"""The error numbers that prove that a path does not exist. After any other error, it may still exist."""

lock_logger = get_client_logger("locks")


def parse_location(location: object, field: str) -> str:
    """Return a location as the URL of an object, or as an absolute path whose symbolic links are not resolved.

    Raises `InvalidArgument`, naming `field`, if the location is neither a path nor a supported URL.
    """
    text = os.fsdecode(location) if isinstance(location, str | bytes | os.PathLike) else ""
    if not text or "\0" in text:
        raise invalid(field, f"is {location!r}; give a path, or a URL such as s3://bucket/tmp/")
    if text.startswith(URL_STARTS):
        return text
    if text.startswith("file:///"):
        # Only the escapes are decoded. Cutting off a query, a fragment or a space would leave another file's path.
        text = url2pathname(quote(text.removeprefix("file:"), safe="/:%", errors="surrogateescape"))
    elif "://" in text or is_object_target(text):  # A URL looks like a target once `Path` has dropped a slash.
        shown = text.partition("?")[0]  # A query may be a signature.
        remedy = advise_on_url(text) or "give one of those"
        raise invalid(field, f"{shown!r} is neither a path nor a URL that begins with {URL_CHOICES}; {remedy}")
    path = Path(text).expanduser() if text.startswith("~/") else Path(text)
    path = path.absolute()
    nfs.refresh_cached_path(path)  # the NFS cache must be fresh before any link in the path is read
    return str(path)


def resolve_location(location: object, field: str) -> str:
    """Return a location as an object's URL, or as an absolute path without links. Raises `InvalidArgument`."""
    text = parse_location(location, field)
    return text if text.startswith(URL_STARTS) else os.path.realpath(text)


def split_into_root_and_path(location: str) -> Place:
    """Split a path or URL into its root and the path within that root. The root is empty if none is found.

    Only the last component of `location` may be a symbolic link. If the path is on a bind mount, the root is also
    searched for under the other mounts of the same file system. If there is still no root, but a mount may be hiding
    one, the result names that mount.
    """
    if url := parse_object_url(location):
        return build_message("", Place, root=url.root, path=url.key, root_id=url.store.root_id)
    path = Path(location)
    place = _place_from_markers(path)
    if place.root and mounts.mount_id(Path(place.root)) == mounts.mount_id(path):
        return place
    views = mounts.find_equivalent_paths(path)
    for other_path, _ in views[1:]:
        found = _place_from_markers(other_path)
        if found.root:
            return found
    if views:
        widest_path, widest_mount = views[-1]
        own_mount = views[0][1]
        source = own_mount.source if own_mount.folder == "/" else f"{own_mount.source}[{own_mount.folder}]"
        path_elsewhere = widest_path if len(views) > 1 else ""
        has_temporary_name = DRAWN_NAME.search(f"{source} {path_elsewhere}")
        if has_temporary_name or not (widest_mount.is_whole or widest_mount.point == "/"):
            place.mount = printable(source)
            place.mount_point = printable(widest_mount.point)
    return place


async def rebase_on_outermost_root(place: Place, find_owner: Callable[[Place], Awaitable[FindOwnerResponse]]) -> Place:
    """Return the same location, but relative to the outermost enclosing root that the cluster knows.

    A root is recognized by its marker files. Marker files deeper inside a known root are only copies, for example from
    an unpacked archive, and do not make a root.

    An outer root that belongs to a worker counts only if the location is leased or permanent there. The nodes cannot
    verify a worker's marker files, and any user could put such files into /tmp.
    """
    root = Path(place.root)
    with suppress(InvalidArgument):
        if not root.name or is_in_bucket(place):
            return place
        outer = split_into_root_and_path(str(root.parent))
        if outer.root:
            outer.path = Path(outer.path, root.name, place.path).as_posix()
            outer = await rebase_on_outermost_root(outer, find_owner)
            # these errors prove that the cluster knows the root
            with suppress(PermissionDenied, PreconditionFailed, Gone):
                found = await find_owner(outer)
                is_unverified_worker_root = outer.host and not (found.resource or found.is_kept)
                if describe_root_mismatch(found.place, outer) or is_unverified_worker_root:
                    return place
            return outer
    return place


def place_of_destination(typed: Path) -> Place:
    """Return the root and path of what a rename to `typed` would replace. A final symbolic link is not followed."""
    if typed.name == "..":
        return split_into_root_and_path(os.path.realpath(typed))
    return split_into_root_and_path(str(_resolve_unless_loop(typed.parent) / typed.name))


def _resolve_unless_loop(folder: Path) -> Path:
    """Return the real path of a folder, which may be missing or closed. Raise `OSError` for a loop of links."""
    try:
        return folder.resolve(strict=True)
    except OSError as error:
        if error.errno == errno.ELOOP:
            raise
        return folder.resolve()


def refresh_nfs_cache(place: Place) -> Place:
    """If the place is on NFS, refresh the cache so that this host sees what the nodes see. Return `place`."""
    with suppress(OSError):
        if place.root and not is_in_bucket(place) and nfs.is_nfs(os.stat(place.root).st_dev):  # noqa: PTH116
            nfs.refresh_cached_path(to_local_path(place))
    return place


def use_callers_root_spelling(place: Place, typed: Path) -> Place:
    """Return a copy of `place` whose root is written as in `typed`, the path that the program passed.

    The cluster then records the kept file under a name that the user recognizes.
    """
    named = copy(place)
    root = str(typed).removesuffix(f"/{place.path}")
    if place.root and root != str(typed) and os.path.realpath(root) == place.root:
        named.root = root
    return named


def _place_from_markers(path: Path) -> Place:
    """Return `path` relative to the nearest folder that has a root's marker file, or without a root if there is none.

    A symbolic link is never treated as a root, even if it points to one.
    """
    candidates = path.parents if os.path.islink(path) else (path, *path.parents)  # noqa: PTH114 - never raises
    for root in map(str, candidates):
        host = _read_marker(root, HOST_FILE)
        root_id = "" if host else _read_marker(root, ID_FILE)  # in a worker's root, any user could forge `ID_FILE`
        if root_id or host:
            below = "/".join(path.relative_to(root).parts)
            handler = _read_marker(root, HANDLER_FILE)
            return build_message("", Place, root=root, path=below, root_id=root_id, host=host, handler=handler)
    return build_message("", Place, path=str(path))


def _read_marker(root: str, name: str) -> str:
    """Return the content of the marker file `name` in `root`, or "" if it is missing or the folder is inaccessible.

    Raises `InvalidArgument` if the file may exist but cannot be read.
    """
    try:
        with open(f"{root}/{name}", "rb", buffering=0, opener=_open_nonblocking) as file:
            return (file.read(MARK_BYTES_MAX) or b"").decode(errors="replace").strip()
    except OSError as error:
        is_closed = isinstance(error, PermissionError) and not os.path.lexists(f"{root}/{name}")
        if is_closed or error.errno in (*NOT_THERE, errno.ELOOP, errno.EINVAL):
            return ""
        problem = f"{root}/{name} shows whether its folder is a root, but cannot be read: {error.strerror}"
        raise invalid("", f"{problem}; make it readable") from error


def _open_nonblocking(path: str, flags: int) -> int:
    """Open a file without blocking, because any user could create a FIFO with a marker file's name in /tmp."""
    return os.open(path, flags | getattr(os, "O_NONBLOCK", 0))


def iter_traversed_places(typed: str) -> Iterator[Place]:
    """Yield the locations that a path depends on and that may be temporary.

    They are the symbolic links along the path, and each folder from which a `..` component steps back out.
    """
    if typed.startswith(URL_STARTS):
        return
    for step in nfs.iter_path_lookups(Path(typed), Path()):
        if step.name == ".." and DRAWN_NAME.search(step.parent.name):
            yield split_into_root_and_path(str(step.parent))
        elif os.path.islink(step):  # noqa: PTH114 - never raises
            place = split_into_root_and_path(str(step))
            if place.root or DRAWN_NAME.search(f"{place.path} {place.mount}"):
                yield place


def is_in_bucket(place: Place) -> bool:
    return place.root.startswith(URL_STARTS)


def to_local_path(place: Place) -> Path:
    return Path(place.root, place.path)


def format_path_or_url(place: Place) -> str:
    return f"{place.root}/{place.path}" if is_in_bucket(place) else str(to_local_path(place))


def lock_against_deletion(place: Place, *, is_part: bool = False) -> Lock:
    """Lock a local file or folder against deletion, and return the lock.

    Pass `is_part` for a file that lies in a leased folder. Each folder between the file and the root is then locked
    instead of the file.
    """
    paths = map(str, Path(place.path).parents[:-1]) if is_part else [place.path]
    taken = Lock(f"{place.root}/{HOST_FILE if place.host else ID_FILE}", paths)
    if place.root and not is_in_bucket(place):
        taken.take()
        if taken.refusal:
            _warn_once_that_locking_failed(taken.refusal)
    return taken


@cache
def _warn_once_that_locking_failed(reason: str) -> None:
    lock_logger.warning(
        "this program cannot lock its files: %s. Leases still protect the files, but they can be deleted if the"
        " program is stopped or cut off for longer than the cluster waits for silent holders;"
        " see `garbagetruck docs lifetimes`",
        reason,
    )


def is_missing(place: Place) -> bool:
    """Return True if a local path does not exist. Raise `OSError` if that cannot be determined.

    For a bucket this returns False, because the nodes check objects themselves.
    """
    return not is_in_bucket(place) and not _exists(to_local_path(refresh_nfs_cache(place)))


def is_local_path_absent(place: Place) -> bool:
    """Return True only if the file system reports that a local path does not exist. Other errors give False."""
    try:
        if not is_in_bucket(place):
            to_local_path(place).lstat()
    except OSError as error:
        return error.errno == errno.ENOENT
    return False


def _exists(path: Path) -> bool:
    """Return whether `path` exists. Unlike `Path.exists`, raise every error that does not prove the path missing."""
    try:
        path.stat()
    except OSError as error:
        if error.errno not in NOT_THERE:
            raise
        return False
    return True


def nearest_existing_path(path: Path) -> Path:
    """Return `path` if it exists, and else the nearest folder above it that exists."""
    return next(filter(_exists, (path, *path.parents)))


def read_root_identity(place: Place) -> tuple[str, str, str] | None:
    """Return the root's path, id and machine as this process sees them, for `LeaseRequest.root`. None for a bucket.

    Call `describe_root_mismatch` first, which verifies the root's id.
    """
    if is_in_bucket(place):
        return None
    return place.root, place.root_id or place.host, place.host and fingerprint_root_folder(place.root)


def describe_root_mismatch(place: Place, asked: Place | None = None) -> str:
    """Return an error message if this process does not see the same root folder as the cluster does, and else "".

    `place` is the location (root and path) in a node's response, and `asked` is the location that the request named.
    """
    if not place.root or is_in_bucket(place):
        return ""
    if place.host:
        if _read_marker(place.root, HOST_FILE) == place.host:
            return ""
        remedy = "; run this pod on that host with `nodeAffinity`, and put that folder into `volumes` as a `hostPath`"
        return f"{place.root} is on the disk of {place.host} only{pods.choose_remedy('', in_pod=remedy)}"
    if _read_marker(place.root, ID_FILE) != place.root_id:
        remedy = pods.choose_remedy("mount it at that path, readable for this user", in_pod=pods.MOUNT_LIKE_NODES)
        return f"this program does not see the nodes' root {place.root}; {remedy}"
    if asked is not None and asked.root != place.root and not Path(asked.root).samefile(place.root):
        return f"{asked.root} is only a copy of the nodes' root {place.root}"
    return ""


@contextmanager
def advising_on_unseen_root(place: Place | None) -> Iterator[None]:
    """In a pod, add a remedy if a node refuses a local path above which this process has found no root.

    The node cannot give that remedy, because it does not know where its caller runs.
    """
    try:
        yield
    except InvalidArgument as error:
        is_rootless = place is not None and not place.root
        if not (is_rootless and pods.is_in_pod()):
            raise
        message = f"{error.message}. If the path should be in a root, {pods.MOUNT_LIKE_NODES}"
        raise InvalidArgument(
            message, reason=error.reason, metadata=error.metadata, violations=error.violations
        ) from None


def describe_cluster_mismatch(place: Place, cluster_id: str) -> str:
    """Return an error message if `place` is in a worker's root that belongs to another cluster, and else ""."""
    other = _read_marker(place.root, CLUSTER_FILE) if place.host else ""
    if other in ("", cluster_id):
        return ""
    remedy = f"connect to that cluster, or if it is gone for good, delete {CLUSTER_FILE} in that root"
    return f"{place.root} is a root of another cluster, {other!r}; {remedy}"


def describe_inaccessible_folder(location: str, choices: str, *, for_folders: bool, access: tuple[str, bool]) -> str:
    """Return an error message if this user cannot enter `location` or a folder above it, and else "".

    The client then cannot read the files that mark a root. So if the cluster refuses the location, the inaccessible
    folder is the real cause.
    """
    if not location.startswith("/"):
        return ""
    for folder in reversed((Path(location), *Path(location).parents)):
        if os.path.isdir(folder) and not os.access(folder, os.X_OK):  # noqa: PTH112 - never raises
            remedy = _suggest_worker_command(choices, *access) if for_folders else "add this user to the folder's group"
            if pods.is_in_pod():
                remedy = _advise_on_entering(folder, for_folders=for_folders)
            return f"this user has no permission to enter {folder}; {remedy}"
    return ""


def _advise_on_entering(folder: Path, *, for_folders: bool) -> str:
    """Return how a pod gets into a closed folder. One that makes private folders there also needs the right user."""
    remedy = pods.advise_on_writing(folder)
    return f"{remedy}. For temporary folders, the pod also needs the nodes' `runAsUser`" if for_folders else remedy


def owner_of_new_files(folder: FindFolderResponse) -> int | None:
    """Return the uid that owns the files that this process creates in the folder, or None if that is unknown.

    Some file systems assign their own owner, so this finds out by creating an unnamed temporary file.
    """
    place = folder.place
    if not is_in_bucket(place) and (place.host or folder.cleaner_uid):
        with (
            suppress(OSError),
            tempfile.TemporaryFile(prefix=PROBE_PREFIX, dir=nearest_existing_path(to_local_path(place))) as file,
        ):
            return os.fstat(file.fileno()).st_uid
    return None


def describe_why_folder_cannot_be_cleaned(
    folder: FindFolderResponse, *, for_folders: bool, owner: int | None = None, access: tuple[str, bool] = ("", False)
) -> str:
    """Return an error message if the cluster could not delete what this process creates in the folder, and else "".

    `owner` is the uid that will own new files. `access` is the value of `Connection.access_summary`, which is used to
    build a command that the message suggests.
    """
    place = folder.place
    choices = f"your roots are: {folder.choices}"
    if is_in_bucket(place):
        return ""
    root = Path(place.root)
    wanted = to_local_path(place)
    present = nearest_existing_path(wanted) if place.path else root
    if present != root and (problem := _describe_blocking_link_or_mount(root, present)):
        return f"{problem}; {choices}"
    if place.host:
        worker = Path(root, HANDLER_FILE).stat()
        uid = worker.st_uid
        gids = [worker.st_gid]
    else:
        uid = folder.cleaner_uid
        gids = list(folder.cleaner_gids)
    if not hasattr(os, "geteuid"):
        return ""
    if owner is None:
        owner = os.geteuid()
    if uid in (0, owner):
        return ""
    cleaner = f"user {uid}, who cleans {root},"
    if for_folders:
        remedy = pods.choose_remedy(
            _suggest_worker_command(folder.choices, *access),
            in_pod=f"set this container's `securityContext.runAsUser: {uid}`",
        )
        return f"{cleaner} could not delete the private folders of user {owner}; {remedy}"
    closed = _find_folder_denying_deletion(root, present, uid, gids, is_new=present != wanted)
    if not closed:
        return ""
    remedy = pods.choose_remedy(
        "give it mode 2770 and a group of both users",
        in_pod=f"set this container's `securityContext.runAsUser: {uid}`, or have the folder's owner give it mode 2770"
        " and a group that both pods have as `fsGroup` or in `supplementalGroups`",
    )
    return f"{cleaner} could not delete files in {closed}; {remedy}; {choices}"


def _suggest_worker_command(choices: str, endpoints: str, has_credentials: bool) -> str:
    """Return advice on how to start a worker that can delete this user's private folders, and which root to use."""
    manual = "see `garbagetruck docs deploy/any-user`"
    handlers = re.findall(r"worker (\S+) --root", choices)
    if not handlers:
        return f"run this program as that user, or ask the operator to let you use a worker's root: {manual}"
    missing = [each for each in UNIT_FILES if not os.path.lexists(each)]
    if has_credentials and not missing and "host" in handlers:
        candidates = (f"/var/scratch{number or ''}" for number in count())
        root = next(filter(_is_safe_as_shared_root, candidates))
        return f"run `sudo systemctl enable --now garbagetruck-worker@var-{Path(root).name}`, and use the folder {root}"
    root = f"/var/tmp/garbagetruck-{os.geteuid()}"  # noqa: S108
    script = Path(sys.executable).with_name("garbagetruck")
    program = str(script) if path_exists(script) else script.name
    handler = "host" if "host" in handlers else handlers[0]
    worker = format_words([program, "worker", handler, "--root", root, "--endpoints", endpoints])
    remedy = f"keep `install -d -m 700 {root} && {worker}` running, and use the folder {root}"
    lack = f"This host lacks {' and '.join(missing) or 'a unit for that handler'}"
    needs = "so that command needs the TLS files and a worker's token in its environment variables"
    return f"{remedy}. {lack}, {needs}; {manual}" if has_credentials else remedy


def _is_safe_as_shared_root(root: str) -> bool:
    """Return True if the folder does not exist, or was set up by the systemd worker unit as a root for all users.

    Any other folder may contain somebody's files, and so must not be suggested as a root.
    """
    with suppress(OSError, InvalidArgument):
        is_public = Path(root).stat().st_mode & stat.S_IWOTH
        return (
            bool(is_public)
            and Path(root, HANDLER_FILE).stat().st_uid == 0
            and _read_marker(root, HANDLER_FILE) == "host"
        )
    return not os.path.lexists(root)


def _describe_blocking_link_or_mount(root: Path, folder: Path) -> str:
    """Return an error message if a symbolic link or a mount point lies between `root` and `folder`, and else "".

    The node or worker that deletes files in the root would not pass through it.
    """
    real = root.resolve() / folder.relative_to(root)
    if folder.resolve() != real:
        return f"{folder} leads through a link, and cleanups never follow symbolic links"
    if folder.stat().st_dev != root.stat().st_dev:
        return (
            f"{folder} is on another file system than its root {root}, and cleanups never leave the root's file system"
        )
    is_mounted = mounts.mount_id(real) != mounts.mount_id(root.resolve())
    if is_mounted and real not in (each for each, _ in mounts.find_equivalent_paths(real)[1:]):
        return f"another folder is mounted at {folder}, which the node or worker that cleans {root} may not see"
    return ""


def _find_folder_denying_deletion(root: Path, last: Path, uid: int, gids: Collection[int], *, is_new: bool) -> str:
    """Return the folder whose permissions keep user `uid` from deleting files in `last`, or "" if there is none.

    With `is_new`, the files will be in a new subfolder of `last`, which gets the same group and mode.
    """
    for folder in (last, *last.parents[: len(last.parts) - len(root.parts)]):
        found = folder.stat()
        is_last = folder == last
        if found.st_uid == uid and not (is_last and is_new):
            continue
        granted = found.st_mode >> 3 if found.st_gid in gids else found.st_mode
        needed = stat.S_IWOTH | stat.S_IXOTH if is_last else stat.S_IXOTH
        # The root's own mode is not checked. The node or worker has tested its access to the root, which an ACL may
        # grant despite the mode bits.
        is_tested_root = folder == root and not (is_last and is_new)
        lacks_permission = granted & needed != needed and not is_tested_root
        is_sticky = is_last and found.st_mode & stat.S_ISVTX
        if lacks_permission or is_sticky:
            return str(folder)
    return ""


def create_file_or_folder(path: Path, mode: int | None, *, is_folder: bool, with_parents: bool = True) -> None:
    """Create a file or folder, and by default any missing parents.

    It gets the permissions `mode`, regardless of the umask. If `mode` is None, only its owner can access it.
    """
    make = partial(path.mkdir, 0o700) if is_folder else partial(path.touch, 0o600, exist_ok=False)
    try:
        if with_parents:
            create_with_parents(path, make, like_root=True)
        else:
            make()
    except OSError as error:
        add_write_remedy(error, path.parent)
        raise
    if mode is not None:
        path.chmod(mode | (path.stat().st_mode & stat.S_ISGID))


def add_write_remedy(error: OSError, folder: Path) -> None:
    """In a pod, add what to change to the error of a write in `folder`."""
    if remedy := pods.advise_on_write_error(folder, error):
        error.strerror = f"{error.strerror}; {remedy}"


def create_with_parents(path: Path, make: Callable[[], object], *, like_root: bool) -> None:
    """Call `make` to create `path`. If a parent folder is missing, create the parents and try again.

    With `like_root`, each new parent gets the group and mode of the folder above it.
    """
    for _ in range(CREATE_TRIES_MAX - 1):
        with suppress(FileNotFoundError):
            make()
            return
        with suppress(FileNotFoundError):
            if like_root:
                _create_folder_with_parent_permissions(path.parent)
            else:
                path.parent.mkdir(parents=True, exist_ok=True)
    make()


def _create_folder_with_parent_permissions(folder: Path) -> None:
    """Create a folder with its parent's group and mode, so that the same users can write and delete in it."""
    if not _exists(folder.parent):
        _create_folder_with_parent_permissions(folder.parent)
    parent = folder.parent.stat()
    with suppress(FileExistsError):
        folder.mkdir()
        if hasattr(os, "chown"):
            with suppress(PermissionError):
                os.chown(folder, -1, parent.st_gid)
        folder.chmod(stat.S_IMODE(parent.st_mode))
