"""The file operations of `keep_as`. The *result* is the file or folder that will get the permanent name.

The result gets its name in a single rename, after its content has been synced to disk. A hard link is never used,
because a program that still writes to the temporary name would then change the kept file. All functions here block, and
can raise `OSError`.
"""

import errno
import os
import re
import shutil
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from garbagetruck.base.files import path_is_folder
from garbagetruck.base.mounts import mount_id
from garbagetruck.base.nfs import iter_path_lookups
from garbagetruck.base.roots import DRAWN_NAME
from garbagetruck.client.durability import syncing
from garbagetruck.client.durability.descriptors import OpenFile
from garbagetruck.client.errors import InvalidArgument, invalid
from garbagetruck.client.temporary import places

PERMISSIONS = 0o777
"""The mode bits that a file from `keep_as` inherits from the file that it replaces.

Setuid is excluded, because the two files may have different owners.
"""


def check_destination(destination: Path, *, is_folder: bool) -> None:
    """Raise `OSError` if `keep_as` could not rename a file, or with `is_folder` a folder, to `destination`.

    Either this user cannot write to the destination's folder, or something is there that cannot be replaced.
    """
    folder = places.nearest_existing_path(destination.parent)
    if not os.access(folder, os.W_OK, effective_ids=os.name != "nt"):
        if hasattr(os, "statvfs") and os.statvfs(folder).f_flag & os.ST_RDONLY:
            error = OSError(errno.EROFS, os.strerror(errno.EROFS), str(folder))
        else:
            error = PermissionError(errno.EACCES, "this user may not write to that folder", str(folder))
        places.add_write_remedy(error, folder)
        raise error
    with suppress(FileNotFoundError):
        destination.lstat()
        if is_folder:
            raise _build_file_exists_error(destination)
        if path_is_folder(destination):
            raise IsADirectoryError(errno.EISDIR, "it is a folder; give the name of the file, too", str(destination))


def is_on_same_mount(one: Path, other: Path) -> bool:
    return (
        len({(mount_id(each), places.nearest_existing_path(each.parent).stat().st_dev) for each in (one, other)}) == 1
    )


def build_other_mount_error(source: Path, destination: Path) -> InvalidArgument:
    problem = f"{destination} is on another mount than {source}; keep_as copies only files, and only into a root"
    return invalid("path", f"{problem}. Use `dir` to create the temporary file or folder in a root on that mount")


def _build_file_exists_error(destination: Path) -> FileExistsError:
    return FileExistsError(
        errno.EEXIST,
        "a folder cannot replace an existing path; choose another name, or keep its files one by one",
        str(destination),
    )


def _walk(thing: Path) -> Iterator[tuple[Path, int]]:
    """Yield `thing` and every readable entry below it, each with its mode. Symbolic links are not followed."""
    with suppress(OSError):
        mode = thing.lstat().st_mode
        yield thing, mode
        if stat.S_ISDIR(mode):
            with os.scandir(thing) as entries:
                for each in entries:
                    yield from _walk(Path(each))


def find_links_to_temporary(thing: Path, stays: bool) -> dict[Path, Path]:
    """Find the symbolic links in `thing` that lead to or through a temporary file or folder outside it.

    Returns one link for each such temporary path. `stays` is False if `thing` is about to be renamed. A link then also
    counts if it uses the current name of `thing`, or of a temporary folder above it.
    """
    real = thing.parent.resolve() / thing.name
    found = {}
    for link, mode in _walk(real):
        if not stat.S_ISLNK(mode):
            continue
        for step in iter_path_lookups(Path(link.name), link.parent):
            is_temporary_outside = DRAWN_NAME.search(step.name) and real not in step.parents
            if is_temporary_outside and not (stays and real.is_relative_to(step)):
                found[step] = link
    return found


def copy_into_open_file(source: Path, into: BinaryIO) -> None:
    """Copy `source` into the open file `into`, and close `into`.

    The destination is passed already open so that the caller can create it while it holds the lease. If the caller is
    then cancelled and the copy continues, the copy creates no new file.
    """
    with into, source.open("rb") as file:
        shutil.copyfileobj(file, into)


def set_permissions_and_sync(
    result: Path, source: Path, destination: Path, mode: int | None, open_files: Iterable[OpenFile] = ()
) -> None:
    """Give the file or folder `result` the owner, group and mode that it must have at `destination`, and fsync it."""
    result_stat = result.stat()
    source_stat = source.stat()
    parent = places.nearest_existing_path(destination.parent).stat()
    is_folder = stat.S_ISDIR(result_stat.st_mode)
    uid = source_stat.st_uid
    if parent.st_mode & stat.S_ISGID:
        gid = parent.st_gid
    elif result_stat.st_uid == 0:
        gid = source_stat.st_gid
    else:
        gid = result_stat.st_gid
    try:
        replaced = destination.stat()
        gid = replaced.st_gid
        default_mode = replaced.st_mode & PERMISSIONS
        # In a world-writable folder, any user could create the replaced file first, and so become the result's owner.
        # If the caller has given a `mode`, that owner is therefore not copied.
        if mode is None or not parent.st_mode & stat.S_IWOTH:
            uid = replaced.st_uid
    except FileNotFoundError:
        default_mode = (0o777 if is_folder else 0o666) & ~_umask()
    if gid != result_stat.st_gid:
        with suppress(OSError):
            os.chown(result, -1, gid)
    if is_folder:
        syncing.sync_tree(result, open_files)
    new_mode = default_mode if mode is None else mode
    if is_folder:
        new_mode |= result_stat.st_mode & stat.S_ISGID
    new_uid = None if uid == result_stat.st_uid else uid
    _set_attributes_and_sync(result, new_mode, new_uid, is_required=mode is not None)


def _set_attributes_and_sync(path: Path, mode: int, uid: int | None, *, is_required: bool) -> None:
    """Set the mode and any given owner of `path`, and fsync it. A refused `chmod` raises only if `is_required`.

    The file is opened before its mode is changed, because the new mode may forbid opening it. On Windows, it must be
    opened for writing, or it cannot be synced.
    """
    if os.name == "nt" and path_is_folder(path):
        return
    descriptor = os.open(path, os.O_RDWR if os.name == "nt" else os.O_RDONLY)
    try:
        ignored_errors = () if is_required else (PermissionError,)  # some file systems do not allow `chmod`
        with suppress(*ignored_errors):
            path.chmod(mode)
        if uid is not None:
            with suppress(OSError):  # only root may change the owner; doing so last clears the setuid bit
                os.fchown(descriptor, uid, -1)
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _umask() -> int:
    """Return the process's umask.

    Linux shows it in /proc. On other systems, the only way to read the umask is to change it briefly. If another thread
    creates a file in that moment, only the file's owner gets access to it.
    """
    with suppress(OSError, IndexError):
        return int(re.findall(rb"Umask:\s*(\d+)", Path("/proc/self/status").read_bytes())[0], 8)
    umask = os.umask(0o077)
    os.umask(umask)
    return umask


def rename_to_destination(result: Path, destination: Path, *, is_in_root: bool) -> None:
    """Rename the file or folder `result` to `destination`, and create any missing parent folders."""
    mode = result.stat().st_mode
    if stat.S_ISDIR(mode) and os.path.lexists(destination):  # a rename would replace an empty folder
        raise _build_file_exists_error(destination)
    is_read_only = stat.S_ISDIR(mode) and not mode & stat.S_IWUSR
    if is_read_only:  # a read-only folder cannot be moved to another parent
        result.chmod(mode | stat.S_IWUSR)
    try:
        places.create_with_parents(destination, lambda: result.replace(destination), like_root=is_in_root)
    except OSError as error:
        if error.errno == errno.EXDEV:
            raise build_other_mount_error(result, destination) from error
        if error.errno == errno.ENOTEMPTY:
            raise _build_file_exists_error(destination) from error
        raise
    if is_read_only:
        destination.chmod(mode)
