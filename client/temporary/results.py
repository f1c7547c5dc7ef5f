"""The disk's side of `keep_as`: checks a result and its destination, copies a file, and gives a result its name.

A result gets its name by one rename, after its content is on the disk. It never is a hard link, because a program
that writes to the temporary name would then change the kept file. The functions block, and raise `OSError`.
"""

import errno
import os
import re
import shutil
import stat
from collections.abc import Iterator
from contextlib import nullcontext, suppress
from itertools import islice
from pathlib import Path
from typing import BinaryIO

from garbagetruck.base.mounts import mount_id
from garbagetruck.base.nfs import steps_of
from garbagetruck.base.roots import DRAWN_NAME
from garbagetruck.client.errors import InvalidArgument, invalid
from garbagetruck.client.temporary import places
from garbagetruck.client.temporary.buffers import flush as flush  # noqa: PLC0414 - released here

PERMISSIONS = 0o777
"""What a result takes over from the file that it replaces. That file's owner may be another, so setuid is not."""
LOOK_ENTRIES_MAX = 100_000


def check_destination(destination: Path, *, is_folder: bool) -> None:
    if not os.access(folder := places.nearest(destination.parent), os.W_OK, effective_ids=os.name != "nt"):
        if hasattr(os, "statvfs") and os.statvfs(folder).f_flag & os.ST_RDONLY:
            raise OSError(errno.EROFS, os.strerror(errno.EROFS), str(folder))
        raise PermissionError(errno.EACCES, "this user may not write to that folder", str(folder))
    with suppress(FileNotFoundError):
        destination.lstat()
        if is_folder:
            raise _taken(destination)
        if destination.is_dir():
            raise IsADirectoryError(errno.EISDIR, "it is a folder; give the name of the file, too", str(destination))


def is_on_same_mount(one: Path, other: Path) -> bool:
    return len({(mount_id(each), places.nearest(each.parent).stat().st_dev) for each in (one, other)}) == 1


def other_mount(source: Path, destination: Path) -> InvalidArgument:
    problem = f"{destination} is on another mount than {source}; only a file is copied, and only into a root"
    return invalid("path", f"{problem}. Make the temporary thing in a root on that mount, with `dir`")


def _taken(destination: Path) -> FileExistsError:
    return FileExistsError(errno.EEXIST, "a folder needs a free name; choose another, or keep files", str(destination))


def _within(thing: Path) -> Iterator[tuple[Path, int]]:
    """The thing and all that can be seen in it, each with its mode. No link is followed."""
    with suppress(OSError):
        yield thing, (mode := thing.lstat().st_mode)
        with os.scandir(thing) if stat.S_ISDIR(mode) else nullcontext(()) as entries:
            for each in entries:
                yield from _within(Path(each))


def descriptors_writing(thing: Path) -> Iterator[tuple[int, str] | None]:
    """For each descriptor of this process: it and its file, if it writes to the thing or within it. Only Linux tells.

    Opening the file to ask the kernel would be quicker. But closing it ends this process's locks, such as SQLite's.
    """
    real = os.path.realpath(thing)
    with suppress(OSError), os.scandir("/proc/self/fd") as links:
        for link in links:
            with suppress(OSError):  # the mode of such a link says how its file was opened
                file = os.readlink(link)  # noqa: PTH115 - a server has thousands
                is_within = f"{file}/".startswith(f"{real}/") and os.path.lexists(file)
                is_writing = is_within and link.stat(follow_symlinks=False).st_mode & stat.S_IWUSR
                yield (int(link.name), file) if is_writing else None


def drawn_behind_links(thing: Path, stays: bool) -> dict[Path, Path]:
    """The names of temporary things that its links need, each with such a link. A rename takes its own name away."""
    real = thing.parent.resolve() / thing.name
    found = {}
    for link, mode in islice(_within(real), LOOK_ENTRIES_MAX if stays else None):
        for step in steps_of(Path(link.name), link.parent) if stat.S_ISLNK(mode) else ():
            if DRAWN_NAME.search(step.name) and real not in step.parents and not (stays and real.is_relative_to(step)):
                found[step] = link
    return found


def copy(source: Path, into: BinaryIO) -> None:
    """Closes `into`. It was opened under its lease, so a copy that outlasts its caller creates no file."""
    with into, source.open("rb") as file:
        shutil.copyfileobj(file, into)


def prepare(result: Path, source: Path, destination: Path, mode: int | None) -> None:
    """Give the result the owner, group and mode that it has to have at the destination, and write it to the disk."""
    own = result.stat()
    like = source.stat()
    parent = places.nearest(destination.parent).stat()
    is_folder = stat.S_ISDIR(own.st_mode)
    uid = like.st_uid
    gid = (parent if parent.st_mode & stat.S_ISGID else like if own.st_uid == 0 else own).st_gid
    try:
        replaced = destination.stat()
        gid, usual = replaced.st_gid, replaced.st_mode & PERMISSIONS
        if mode is None or not parent.st_mode & stat.S_IWOTH:  # or any user could get round `mode` by coming first
            uid = replaced.st_uid
    except FileNotFoundError:
        usual = (0o777 if is_folder else 0o666) & ~_umask()
    if gid != own.st_gid:
        with suppress(OSError):
            os.chown(result, -1, gid)
    for each, kind in reversed([*_within(result)]) if is_folder else ():
        if stat.S_ISREG(kind) or stat.S_ISDIR(kind):
            sync(each)
    wanted = (usual if mode is None else mode) | (own.st_mode & stat.S_ISGID if is_folder else 0)
    _sync(result, wanted, None if uid == own.st_uid else uid, is_required=mode is not None)


def _sync(path: Path, mode: int | None = None, uid: int | None = None, *, is_required: bool = False) -> None:
    """The mode is set after the file is opened, since it may forbid that. Windows syncs only what it may write."""
    if os.name == "nt" and path.is_dir():
        return
    descriptor = os.open(path, os.O_RDWR if os.name == "nt" else os.O_RDONLY)
    try:
        if mode is not None:
            with suppress(*() if is_required else (PermissionError,)):  # some storage sets all modes itself
                path.chmod(mode)
        if uid is not None:
            with suppress(OSError):  # only root may. It comes last, because it ends setuid
                os.fchown(descriptor, uid, -1)
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _umask() -> int:
    """Linux tells it. Elsewhere it has to be set for a moment, and another thread then makes a private file."""
    with suppress(OSError, IndexError):
        return int(re.findall(rb"Umask:\s*(\d+)", Path("/proc/self/status").read_bytes())[0], 8)
    os.umask(umask := os.umask(0o077))
    return umask


def rename(result: Path, destination: Path, *, is_in_root: bool) -> list[Path]:
    """Rename it, and make missing parents. Returns the folders that have to be synced."""
    present = places.nearest(destination.parent)
    mode = result.stat().st_mode
    if stat.S_ISDIR(mode) and os.path.lexists(destination):  # a rename would replace an empty folder
        raise _taken(destination)
    if is_read_only := stat.S_ISDIR(mode) and not mode & stat.S_IWUSR:  # such a folder cannot get another parent
        result.chmod(mode | stat.S_IWUSR)
    try:
        places.with_parents(destination, lambda: result.replace(destination), like_root=is_in_root)
    except OSError as error:
        if error.errno == errno.EXDEV:
            raise other_mount(result, destination) from error
        if error.errno == errno.ENOTEMPTY:
            raise _taken(destination) from error
        raise
    if is_read_only:
        destination.chmod(mode)
    return [each for each in destination.parents if each.is_relative_to(present)]


def sync(*paths: Path) -> None:
    for each in paths:
        with suppress(PermissionError):  # what cannot be opened cannot be synced
            _sync(each)
