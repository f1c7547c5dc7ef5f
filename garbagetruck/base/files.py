"""Writes small files so that a crash or a power loss leaves either the old content or the new.

Every function blocks, and raises `OSError`. A `mode` is reduced by the umask, and holds from the file's creation on, so
that a secret is never readable by others. Raft's files are written through `cluster.raft.disk`, which can be simulated.
"""

import os
import secrets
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
"""With a random part and the suffix, so many characters of UTF-8 still fit into the 255 bytes of a name."""


def is_there(path: Path) -> bool:
    """False only if the file system says that nothing is there. `exists` is also false after other errors."""
    try:
        path.stat()
    except (FileNotFoundError, NotADirectoryError):
        return False
    return True


def listed(folder: Path, pattern: str = "*") -> list[Path]:
    """The entries whose names match; none if the folder is missing. `glob` also finds none after other errors."""
    try:
        return [each for each in folder.iterdir() if fnmatchcase(each.name, pattern)]
    except FileNotFoundError:
        return []


def replace_file(path: Path, content: bytes | str, *, mode: int = _ORDINARY, shared_folder: bool = False) -> None:
    """Create or replace `path`, atomically and durably. Text is written as UTF-8. See `replacing`."""
    with replacing(path, mode=mode, shared_folder=shared_folder) as file:
        file.write(_encoded(content))


@contextmanager
def replacing(path: Path, *, mode: int = _ORDINARY, shared_folder: bool = False) -> Iterator[BinaryIO]:
    """Yield a new file, which replaces `path` atomically and durably when the block ends. If it raises, `path` stays.

    The new file is `NAME.tmp`, so the next write removes what a crash has left. In a `shared_folder`, where another
    writer may use that name, the name also has a random part.
    """
    name = f"{path.name[:_NAME_CHARACTERS_MAX]}.{secrets.token_hex(4)}" if shared_folder else path.name
    unfinished = path.with_name(name + UNFINISHED)
    if not shared_folder:
        unfinished.unlink(missing_ok=True)
    with _creating(unfinished, mode) as file:
        yield file
    with _removed_on_failure(unfinished):
        unfinished.replace(path)
    sync_folder(path.parent)


def create_file(path: Path, content: bytes | str, *, mode: int = _ORDINARY) -> None:
    """Create `path` durably. Raises FileExistsError if the name is taken, even by a dangling link.

    This is not atomic: a crash may leave the file incomplete.
    """
    with _creating(path, mode) as file:
        file.write(_encoded(content))
    sync_folder(path.parent)


def sync_folder(folder: Path) -> None:
    """Make the names in `folder` durable. Windows cannot open a folder."""
    if not hasattr(os, "O_DIRECTORY"):
        return
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


@contextmanager
def _creating(path: Path, mode: int) -> Iterator[BinaryIO]:
    file = open(path, "xb", opener=lambda name, flags: os.open(name, flags, mode))  # noqa: SIM115  # closed below
    with _removed_on_failure(path), file:
        yield file
        file.flush()
        os.fsync(file.fileno())


@contextmanager
def _removed_on_failure(path: Path) -> Iterator[None]:
    try:
        yield
    except BaseException:
        with suppress(OSError):  # the first error is the one to report
            path.unlink()
        raise


def _encoded(content: bytes | str) -> bytes:
    return content.encode() if isinstance(content, str) else content
