"""The state that the consecutive removals of one hop share: the open folder, the root's lock, and the open trash.

Each system call releases the GIL, and may have to wait to get it back. So files in the same folder are removed without
releasing the lock in between, and whatever cannot change while the lock is held is looked up only once.

Invariants:

- The lock is held only for calls that a single removal would also make under the lock. It is released before a
  target's parent folder is opened or closed. The disk blocks of a removed file are normally freed after the release.
- No removal starts after the lock has been held for `HOLD_S_MAX`. So other processes get the lock soon, and a process
  that was paused between two files checks again that the lock file is still in place.

All methods block.
This module does not deal with the steps of a removal, which are in removal.py.
"""

import contextlib
import os
import socket
import time
from typing import Self

from garbagetruck.base.nfs import is_exported, is_nfs
from garbagetruck.base.privileged import open_regular_file
from garbagetruck.cluster.handlers.file.fence import Fence, FenceTable
from garbagetruck.cluster.handlers.file.trash import TRASH, Trash, open_trash
from garbagetruck.cluster.handlers.file.walk import Folders, lstat_at

HOLD_S_MAX = 0.01
FILES_PER_HOLD_MAX = 32
"""The maximum number of files to remove before the root's lock is released.

The limit is needed because a descriptor stays open for each removed file until the lock is released.
"""


class HopState:
    """The open folder, lock and trash that the consecutive removals of one hop share.

    Use it as a context manager, and call `free_disk_blocks` afterwards. Its methods raise the errors of `Folders` and
    `Fence`.
    """

    def __init__(self, folders: Folders) -> None:
        self.folders = folders
        self._fence: Fence | None = None
        self._table: FenceTable | None = None
        """The fencing token table of the locked root, or None while no lock is held."""
        self._hold = contextlib.ExitStack()
        self._hold_ends_s = 0.0
        self._descriptors: list[int] = []
        self._sockets: tuple[socket.socket, ...] = ()
        self._id_file: int | None = None
        self._has_trash: bool | None = None
        self._trash: Trash | None = None
        self._has_nfs_clients: bool | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._id_file is not None:
            os.close(self._id_file)
        self.reset()

    def open_id_file(self, name: str) -> int | None:
        """Return a cached read-only descriptor of the root's id file, or None if the file cannot be opened."""
        if self._id_file is None:
            with contextlib.suppress(OSError):
                self._id_file = open_regular_file(name, os.O_RDONLY, dir_fd=self.folders.root())
        return self._id_file

    def has_nfs_clients(self, real: str, device: int) -> bool:
        """Return True if the root at this path and device is mounted over NFS, or is exported by this machine."""
        if self._has_nfs_clients is None:
            self._has_nfs_clients = is_nfs(device) or is_exported(real)
        return self._has_nfs_clients

    def open_folder(self, parents: list[bytes]) -> int | None:
        """Return a descriptor of a folder below the root, or None if the folder does not exist.

        `parents` are the segments of the folder's path. The root's lock is released first, unless the folder is already
        open.
        """
        if not self.folders.is_cached(parents):
            self.unlock()
        return self.folders.open_folder(parents)

    def reset(self) -> None:
        """Release the root's lock, and close the cached folder."""
        try:
            self.unlock()
        finally:
            self.folders.clear_cache()

    def lock(self, fence: Fence) -> FenceTable:
        """Take the root's lock, and return its table of fencing tokens.

        A lock that is already held is reused, unless it has reached `HOLD_S_MAX` or `FILES_PER_HOLD_MAX`.
        """
        is_full = len(self._descriptors) >= FILES_PER_HOLD_MAX
        if self._table is None or fence is not self._fence or is_full or time.monotonic() >= self._hold_ends_s:
            self.unlock()
            self._hold_ends_s = time.monotonic() + HOLD_S_MAX
            self._fence, self._table = fence, self._hold.enter_context(fence)
        return self._table

    def unlock(self, *, free_now: bool = False) -> None:
        """Release the lock if it is held, and close the descriptors that were passed to `close_after_unlock`.

        The disk blocks of removed files are normally freed later, by `free_disk_blocks`. With `free_now`, they are
        freed immediately.
        """
        if self._table is None:
            return
        self._table = self._has_trash = self._trash = None
        try:
            self._hold.close()
        finally:
            if self._descriptors and not free_now:
                self._park_descriptors_in_socket()
            while self._descriptors:
                os.close(self._descriptors.pop())

    def _park_descriptors_in_socket(self) -> None:
        """Send the descriptors of the removed files into a socket pair.

        The socket keeps the files allocated, so that closing it later frees them all in one system call.
        """
        with contextlib.suppress(OSError):  # If sending fails, closing each descriptor frees its file instead.
            self._sockets = self._sockets or socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
            socket.send_fds(self._sockets[0], [b"."], self._descriptors)

    def free_disk_blocks(self) -> None:
        """Free the disk blocks of the removed files.

        This may wait for the disk, but does so without holding the GIL.
        """
        for each in self._sockets:
            each.close()

    def close_after_unlock(self, descriptor: int) -> None:
        """Close a descriptor later, when the root's lock is released.

        Closing is postponed because it can be slow: closing the last descriptor of a removed file frees its disk
        blocks.
        """
        self._descriptors.append(descriptor)

    def close_last_deferred_descriptor(self) -> None:
        """Immediately close the descriptor that was most recently passed to `close_after_unlock`."""
        os.close(self._descriptors.pop())

    def has_trash(self) -> bool:
        """Return True if the root may have a trash folder.

        The result is cached while this thread holds the root's lock, because nobody else can move this cluster's files
        into the trash during that time.
        """
        if self._has_trash is None:
            self._has_trash = lstat_at(self.folders.root(), TRASH.encode()) is not None
        return self._has_trash

    def open_trash(self, owner: int | None) -> Trash:
        """Open the root's trash, creating it if necessary. The result is valid until the lock is released.

        Raises `UntrustedTrashError` or `OSError`.
        """
        if self._trash is None:
            self._has_trash = True
            self._trash = self._hold.enter_context(open_trash(self.folders.root(), create=True, owner=owner))
        return self._trash
