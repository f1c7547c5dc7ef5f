"""This machine's side of a place: which root a path lies in, whether its cleaner can delete there, and making things.

The functions block. They run on the program's thread, so that a hanging disk delays no heartbeat.
"""

import os
import stat
from collections.abc import Collection
from contextlib import suppress
from importlib import import_module
from pathlib import Path

from garbagetruck.base.hosts import HOST_FILE
from garbagetruck.base.roots import BUCKET_SCHEME, HANDLER_FILE, ID_FILE
from garbagetruck.client.connection.caller import build_message
from garbagetruck.client.errors import invalid
from garbagetruck.v1.temporary_pb2 import FindFolderResponse, Place

Location = str | os.PathLike[str]
"""A path, or a URL that begins with `s3://` or `file://`."""

MARK_BYTES_MAX = 256
CREATE_TRIES_MAX = 5
"""A handler with `remove_empty_folders` may remove the parent folder just before a thing is made in it."""


def resolved(location: object, field: str) -> str:
    """The URL, or the absolute path without symbolic links. Raises `InvalidArgument`."""
    text = os.fsdecode(location) if isinstance(location, str | bytes | os.PathLike) else ""
    if not text or "\0" in text:
        raise invalid(field, f"is {location!r}; give a path, or a URL such as s3://bucket/tmp/")
    if text.startswith(BUCKET_SCHEME):
        return text
    if text.startswith("file:///"):
        text = import_module("urllib.request").url2pathname(text.removeprefix("file://"))
    elif "://" in text or text.startswith("s3:/"):  # `Path` drops the second slash
        raise invalid(field, f"{text!r} is neither a path nor a text that begins with s3://; give one of those")
    return os.path.realpath(Path(text).expanduser() if text.startswith("~/") else text)


def place_of(location: str) -> Place:
    """`location` is `resolved`."""
    if location.startswith(BUCKET_SCHEME):
        bucket, _, key = location.removeprefix(BUCKET_SCHEME).partition("/")
        return build_message("", Place, root=BUCKET_SCHEME + bucket, path=key)
    path = Path(location)
    for root in map(str, (path, *path.parents)):
        root_id, host = _mark(root, ID_FILE), _mark(root, HOST_FILE)
        if root_id or host:
            below, handler = "/".join(path.relative_to(root).parts), _mark(root, HANDLER_FILE)
            return build_message("", Place, root=root, path=below, root_id=root_id, host=host, handler=handler)
    return build_message("", Place, path=location)


def _mark(root: str, name: str) -> str:
    try:
        with open(f"{root}/{name}", "rb", buffering=0) as file:  # noqa: PTH123 - each block comes here
            return file.read(MARK_BYTES_MAX).decode(errors="replace").strip()
    except OSError:
        return ""


def is_in_bucket(place: Place) -> bool:
    return place.root.startswith(BUCKET_SCHEME)


def location_of(place: Place) -> str:
    return f"{place.root}/{place.path}" if is_in_bucket(place) else str(Path(place.root, place.path))


def is_missing(place: Place) -> bool:
    """The nodes look into buckets."""
    return not is_in_bucket(place) and not Path(place.root, place.path).exists()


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


def cleaner_problem(folder: FindFolderResponse, *, for_folders: bool) -> str:
    """Why a thing that this process makes in the folder could not be deleted; empty if it could."""
    place = folder.place
    if is_in_bucket(place):
        return ""
    root, wanted = Path(place.root), Path(place.root, place.path)
    present = next(each for each in (wanted, *wanted.parents) if each == root or each.exists())
    if present != root and present.stat().st_dev != root.stat().st_dev:
        return f"{present} is on another file system than its root {root}, and cleanups stay on that one"
    if place.host:
        worker = Path(root, HANDLER_FILE).stat()
        uid, gids = worker.st_uid, [worker.st_gid]
    else:
        uid, gids = folder.cleaner_uid, list(folder.cleaner_gids)
    if not hasattr(os, "geteuid") or uid in (0, os.geteuid()):
        return ""
    cleaner = f"user {uid}, who cleans {root},"
    if for_folders:
        remedy = "run this program as that user, or start a `garbagetruck worker --root` as this one"
        return f"{cleaner} could not delete the private folders of user {os.geteuid()}; {remedy}"
    closed = _closed_folder(root, present, uid, gids, is_new=present != wanted)
    return closed and f"{cleaner} could not delete files in {closed}; share its group, with mode 2770"


def _closed_folder(root: Path, last: Path, uid: int, gids: Collection[int], *, is_new: bool) -> str:
    """The folder that keeps a user from deleting in `last`, or in a new folder with its group and mode."""
    for folder in (last, *last.parents[: len(last.parts) - len(root.parts)]):
        found, is_last = folder.stat(), folder == last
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
    for tries_left in reversed(range(CREATE_TRIES_MAX)):
        try:
            if is_folder:
                path.mkdir(0o700)
            else:
                os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
            break
        except FileNotFoundError:
            if not tries_left:
                raise
            with suppress(FileNotFoundError):
                _create_like_parent(path.parent)
    if mode is not None:
        path.chmod(mode | (path.stat().st_mode & stat.S_ISGID))


def _create_like_parent(folder: Path) -> None:
    """With the parent's group and mode, so that the same users can write and clean there."""
    if not folder.parent.exists():
        _create_like_parent(folder.parent)
    parent = folder.parent.stat()
    with suppress(FileExistsError):
        folder.mkdir()
        if hasattr(os, "chown"):
            with suppress(PermissionError):
                os.chown(folder, -1, parent.st_gid)
        folder.chmod(stat.S_IMODE(parent.st_mode))
