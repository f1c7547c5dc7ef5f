"""Blocking helpers that the directory backend uses for locking, durable writes and error translation."""

import errno
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from garbagetruck.base.files import path_is_folder, sync_folder
from garbagetruck.base.platforms import fcntl
from garbagetruck.storage.errors import StorageFull, StorageMisconfigured, StorageTimedOut, StorageUnreachable

LOCK_TIMEOUT_MS = 5_000
LOCK_POLL_S = 0.005


@contextmanager
def translate_os_errors(action: str, path: Path) -> Iterator[None]:
    """Translate an OSError into the matching StorageFailed, with a message that starts with `action` and `path`."""
    try:
        yield
    except OSError as error:
        message = f"{action} {path}: {error.strerror or error}"
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise StorageFull(message) from error
        if error.errno in (errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOTDIR, errno.EEXIST):
            raise StorageMisconfigured(message) from error
        raise StorageUnreachable(message) from error


@contextmanager
def lock_folder(folder: Path) -> Iterator[None]:
    """Lock the folder against all other threads and processes of this machine. Raises StorageTimedOut."""
    make_folder(folder)
    fd = os.open(folder / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        deadline_s = time.monotonic() + LOCK_TIMEOUT_MS / 1_000
        while not _try_lock(fd):
            if time.monotonic() > deadline_s:
                raise StorageTimedOut(f"{folder} was locked by another writer for {LOCK_TIMEOUT_MS / 1_000:g} s")
            time.sleep(LOCK_POLL_S)
        yield
    finally:
        os.close(fd)


def _try_lock(fd: int) -> bool:
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def make_folder(folder: Path) -> None:
    """Create the folder and its missing parents durably."""
    if path_is_folder(folder):
        return
    make_folder(folder.parent)
    folder.mkdir(mode=0o700, exist_ok=True)
    sync_folder(folder.parent)


def write_all(fd: int, content: bytes, offset: int) -> None:
    left = memoryview(content)
    while left:
        written = os.pwrite(fd, left, offset)
        left = left[written:]
        offset = offset + written
