"""Looks at files without hiding errors, and writes small ones so that a crash leaves the old content or the new.

Every function blocks, and may raise `OSError`. A `mode` is reduced by the umask, and applies from the moment the file
is created, so that a secret is never readable by other users. Raft's files are not written by this module, but
through `cluster.raft.disk`, which can be simulated.
"""

import errno
import os
import secrets
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from fnmatch import fnmatchcase
from pathlib import Path
from typing import BinaryIO

UNFINISHED = ".tmp"
"""The suffix of a file that is still being written. A crash may leave one behind."""

PRIVATE = 0o600
"""The mode of a file that only its owner may read."""

_ORDINARY = 0o666
_NAME_CHARACTERS_MAX = 60
"""How many characters of a file's name are kept in the name of its temporary file.

This many UTF-8 characters, a random part and the suffix always fit the 255-byte limit for file names.
"""


def path_exists(path: Path) -> bool:
    """Return True if the path leads to anything. Unlike `Path.exists`, this raises if that cannot be found out."""
    return _read_mode(path, follow_links=True) != 0


def path_is_folder(path: Path) -> bool:
    """Return True if the path leads to a folder. Unlike `Path.is_dir`, this raises if that cannot be found out."""
    return stat.S_ISDIR(_read_mode(path, follow_links=True))


def path_is_file(path: Path) -> bool:
    """Return True if the path leads to a file. Unlike `Path.is_file`, this raises if that cannot be found out."""
    return stat.S_ISREG(_read_mode(path, follow_links=True))


def path_is_link(path: Path) -> bool:
    """Return True if the path is a link. Unlike `Path.is_symlink`, this raises if that cannot be found out."""
    return stat.S_ISLNK(_read_mode(path, follow_links=False))


def _read_mode(path: Path, *, follow_links: bool) -> int:
    """Return the `st_mode` of a path, or 0 if the path leads to nothing, as a dangling link or a loop of links does."""
    try:
        return path.stat(follow_symlinks=follow_links).st_mode
    except ValueError:  # no file can have this name
        return 0
    except OSError as error:
        if error.errno in {errno.ENOENT, errno.ENOTDIR, errno.ELOOP}:
            return 0
        raise


def list_folder(folder: Path, pattern: str = "*") -> list[Path]:
    """Return the entries of a folder whose names match `pattern`, or an empty list if the folder does not exist.

    Unlike `Path.glob`, this raises all other errors instead of returning nothing.
    """
    try:
        return [each for each in folder.iterdir() if fnmatchcase(each.name, pattern)]
    except FileNotFoundError:
        return []


def replace_file(path: Path, content: bytes | str, *, mode: int = _ORDINARY, shared_folder: bool = False) -> None:
    """Create or replace a file atomically and durably. Text is written as UTF-8.

    See `open_replacement_file` for `shared_folder`.
    """
    with open_replacement_file(path, mode=mode, shared_folder=shared_folder) as file:
        file.write(_to_bytes(content))


@contextmanager
def open_replacement_file(path: Path, *, mode: int = _ORDINARY, shared_folder: bool = False) -> Iterator[BinaryIO]:
    """Yield a temporary file that replaces `path` atomically and durably when the `with` block ends.

    If the block raises, `path` is unchanged. The temporary file is named `NAME.tmp`, so the next write removes one that
    a crash left behind. With `shared_folder`, where another writer may use that name, the name also gets a random part.
    """
    name = f"{path.name[:_NAME_CHARACTERS_MAX]}.{secrets.token_hex(4)}" if shared_folder else path.name
    unfinished = path.with_name(name + UNFINISHED)
    if not shared_folder:
        unfinished.unlink(missing_ok=True)
    with _create_and_sync(unfinished, mode) as file:
        yield file
    with _remove_on_failure(unfinished):
        unfinished.replace(path)
    sync_folder(path.parent)


def create_file(path: Path, content: bytes | str, *, mode: int = _ORDINARY) -> None:
    """Create a new file durably. Raise `FileExistsError` if the name exists, even as a dangling symlink.

    This is not atomic, so a crash may leave the file incomplete.
    """
    with _create_and_sync(path, mode) as file:
        file.write(_to_bytes(content))
    sync_folder(path.parent)


def sync_folder(folder: Path) -> None:
    """Flush a folder's entries to disk with fsync. This does nothing on Windows, which cannot open a folder."""
    if not hasattr(os, "O_DIRECTORY"):
        return
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


@contextmanager
def _create_and_sync(path: Path, mode: int) -> Iterator[BinaryIO]:
    """Create and yield a new file, and fsync it when the `with` block ends. Remove the file if anything fails."""
    file = open(path, "xb", opener=lambda name, flags: os.open(name, flags, mode))  # noqa: SIM115  # see `with` below
    with _remove_on_failure(path), file:
        yield file
        file.flush()
        os.fsync(file.fileno())


@contextmanager
def _remove_on_failure(path: Path) -> Iterator[None]:
    try:
        yield
    except BaseException:
        with suppress(OSError):  # a failed removal must not hide the original error
            path.unlink()
        raise


def _to_bytes(content: bytes | str) -> bytes:
    return content.encode() if isinstance(content, str) else content
