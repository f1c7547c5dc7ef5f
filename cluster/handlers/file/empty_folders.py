"""Removes a folder only if no file is in it, as the last step of the erasure of a prefix (I20).

Invariant: only `rmdir` is used, so a file that is saved meanwhile is never deleted.
"""

import errno
import os
from collections.abc import Callable

from garbagetruck.cluster.handlers import STOPPED, AttemptError

FOLDER_HAS_FILES = (
    "it is a folder with files, which nobody has asked to erase; "
    "cancel this erasure, and use `erase --prefix` if they are to go"
)


def remove_if_empty(parent: int, name: bytes, may_proceed: Callable[[], bool]) -> None:
    """Remove a folder with the empty folders in it. Raise `AttemptError` if anything else is there, or `OSError`."""
    if any(files for _, _, files, _ in os.fwalk(name, dir_fd=parent)):
        raise AttemptError(FOLDER_HAS_FILES, retryable=False, of_target=True)
    for _, folders, _, descriptor in os.fwalk(name, topdown=False, dir_fd=parent):
        for each in folders:
            _remove(descriptor, each, may_proceed)
    _remove(parent, name, may_proceed)


def _remove(parent: int, name: bytes, may_proceed: Callable[[], bool]) -> None:
    if not may_proceed():
        raise AttemptError(STOPPED)
    try:
        os.rmdir(name, dir_fd=parent)
    except OSError as error:
        if error.errno in (errno.ENOTEMPTY, errno.EEXIST, errno.ENOTDIR):
            raise AttemptError(FOLDER_HAS_FILES, retryable=False, of_target=True) from None
        raise
