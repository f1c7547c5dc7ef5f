"""What consecutive removals in one thread share: the open folder, the root's lock, and the open trash.

Each system call gives up the interpreter, and may have to wait to get it back. So the files in one folder are
removed under one hold of the lock, and what cannot change during a hold is looked up once.

Invariants:

- The lock is held only for calls that a lone removal makes under it, too. It is released before a folder is opened or
  closed, and removed files are freed after it.
- No removal begins under a hold that is older than `HOLD_S_MAX`. So others soon get their turn, and a process that was
  paused between two files checks again that the lock's file is still in place.

All of this blocks. Must not know: the steps of a removal.
"""

import contextlib
import os
import socket
import time
from typing import Self

from garbagetruck.base.nfs import is_exported, is_nfs
from garbagetruck.base.privileged import open_plain
from garbagetruck.cluster.handlers.file.fence import Fence, FenceTable
from garbagetruck.cluster.handlers.file.trash import TRASH, Trash, opened_trash
from garbagetruck.cluster.handlers.file.walk import Folders, look

HOLD_S_MAX = 0.01
FILES_PER_HOLD_MAX = 32
"""Each keeps a descriptor open until the hold ends."""


class Batch:
    """Used by one thread, as a context manager that `free` follows. Raises what `Folders` and `Fence` raise."""

    def __init__(self, folders: Folders) -> None:
        self.folders = folders
        self._fence: Fence | None = None
        self._table: FenceTable | None = None
        """None while no lock is held."""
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
        self.forget()

    def id_file(self, name: str) -> int | None:
        """The root's id file, open for reading; None if it cannot be opened."""
        if self._id_file is None:
            with contextlib.suppress(OSError):
                self._id_file = open_plain(name, os.O_RDONLY, dir_fd=self.folders.root())
        return self._id_file

    def has_nfs_clients(self, real: str, device: int) -> bool:
        """Whether the root, which has this path and device, is mounted over NFS, or exported by this machine."""
        if self._has_nfs_clients is None:
            self._has_nfs_clients = is_nfs(device) or is_exported(real)
        return self._has_nfs_clients

    def opened(self, parents: list[bytes]) -> int | None:
        """As `Folders.opened`."""
        if not self.folders.has_open(parents):
            self.release()
        return self.folders.opened(parents)

    def forget(self) -> None:
        """Release the lock, and close the cached folder."""
        try:
            self.release()
        finally:
            self.folders.forget()

    def lock(self, fence: Fence) -> FenceTable:
        """Hold a fence's lock until `release`."""
        is_full = len(self._descriptors) >= FILES_PER_HOLD_MAX
        if self._table is None or fence is not self._fence or is_full or time.monotonic() >= self._hold_ends_s:
            self.release()
            self._hold_ends_s = time.monotonic() + HOLD_S_MAX
            self._fence, self._table = fence, self._hold.enter_context(fence)
        return self._table

    def release(self, *, free_now: bool = False) -> None:
        """End the hold, if there is one. With `free_now` its removed files do not wait for `free`."""
        if self._table is None:
            return
        self._table = self._has_trash = self._trash = None
        try:
            self._hold.close()
        finally:
            if self._descriptors and not free_now:
                self._put_aside()
            while self._descriptors:
                os.close(self._descriptors.pop())

    def _put_aside(self) -> None:
        """Keep the descriptors' files in a socket's queue, so that one call can free them all."""
        with contextlib.suppress(OSError):  # then closing frees them, one by one
            self._sockets = self._sockets or socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
            socket.send_fds(self._sockets[0], [b"."], self._descriptors)

    def free(self) -> None:
        """Free the blocks of the removed files. That may wait for the disk, and does not need the interpreter."""
        for each in self._sockets:
            each.close()

    def close_later(self, descriptor: int) -> None:
        """Close a descriptor after the hold. The last one of a removed file frees its blocks, which can take long."""
        self._descriptors.append(descriptor)

    def close_last(self) -> None:
        os.close(self._descriptors.pop())

    def has_trash(self) -> bool:
        """Whether the root may have a trash. Only a holder of the lock puts this cluster's things into one."""
        if self._has_trash is None:
            self._has_trash = look(self.folders.root(), TRASH.encode()) is not None
        return self._has_trash

    def trash(self, owner: int | None) -> Trash:
        """The root's trash, which is created if need be. Valid during the hold. Raises as `opened_trash`."""
        if self._trash is None:
            self._has_trash = True
            self._trash = self._hold.enter_context(opened_trash(self.folders.root(), create=True, owner=owner))
        return self._trash
