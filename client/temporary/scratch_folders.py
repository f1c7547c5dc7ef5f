"""Keeps a client's *scratch folders*, in which blocks with `fallback=True` make their things without a call.

A scratch folder is the thing of an ordinary `temp_dir` block, which the client has entered for itself. At any time, one
folder is *current* for each `dir` and set of terms. A folder that is *retired* gets no new things, and its lease is
released when the last of its things has ended (I15). So a long block pins only its own folder.

Nothing here writes to the disk or waits for the cluster. Any thread may call the methods that are not coroutines.
"""

import asyncio
import os
import threading
from collections.abc import Hashable
from concurrent.futures import Future

from garbagetruck.base.in_use import Lock
from garbagetruck.client.connection.connection import Connection
from garbagetruck.client.session import Session
from garbagetruck.client.session.holdings import Block
from garbagetruck.client.temporary import places
from garbagetruck.client.world import monotonic_s
from garbagetruck.v1.temporary_pb2 import Place

AGE_S_MAX = 60.0
"""How long a folder stays current. Whatever a program has left in it can go only after that."""
UNUSED_S = 5.0
"""A folder is retired after it has been unused for this long, or up to twice as long."""
CURRENT_MAX = 16
"""The most current folders. A further one retires the oldest."""


class ScratchFolder:
    """One leased folder, and a count of its things. It begins with the thing for which it was made."""

    def __init__(self, place: Place, session: Session, lease_block: Block, file_lock: Lock | None) -> None:
        path = places.to_local_path(place)
        self.place = place
        self.real_path = os.path.realpath(path)
        self.name = path.name
        self.session = session
        self.lease_block = lease_block
        self.is_left_to_child = False
        """True if this process is exiting, and a forked child may still use what is in the folder."""
        self._file_lock = file_lock
        self.markers: set[str] = set()
        """The names of the marker files that were made in it."""
        self._made_s = self._used_s = monotonic_s()
        self._things = 1
        self._is_retired = False
        self._lock = threading.RLock()

    def join(self) -> bool:
        """Count a new thing, and return True. Return False if the folder takes no more things."""
        lease = self.lease_block.lease
        if lease.in_doubt or lease.lost.is_set() or monotonic_s() > self._made_s + AGE_S_MAX:
            self.retire()
        with self._lock:
            if self._is_retired:
                return False
            self._things += 1
            return True

    def leave(self) -> None:
        """Count one thing fewer."""
        with self._lock:
            self._things -= 1
            self._used_s = monotonic_s()
            self._release_if_done()

    def retire(self) -> None:
        with self._lock:
            if not self._is_retired:
                self._is_retired = True
                self._release_if_done()

    def note_exit(self) -> None:
        """If the process has forked since the folder was made, leave its things and its lock to the child (I18)."""
        if self._file_lock and self._file_lock.may_be_inherited:
            self.is_left_to_child = True
            self.retire()

    @property
    def is_unused(self) -> bool:
        return self._things == 0 and monotonic_s() >= self._used_s + UNUSED_S

    def _release_if_done(self) -> None:
        if self._is_retired and self._things == 0:
            if self._file_lock:
                self._file_lock.release(is_exit=self.is_left_to_child)
            self.lease_block.release_with_next_heartbeat()


class ScratchFolders:
    """The current scratch folders of one client. A key stands for a `dir` and the terms of a lease."""

    def __init__(self, connection: Connection) -> None:
        self.is_enabled = True
        """False if every block needs a lease and a lock of its own."""
        self.openings: dict[Hashable, Future[None]] = {}
        """For each folder that a block is making, a future that ends with that attempt."""
        self._connection = connection
        self._current: dict[Hashable, ScratchFolder] = {}
        self._refused_s: dict[Hashable, float] = {}
        self._timer: asyncio.TimerHandle | None = None

    def join_current(self, key: Hashable) -> ScratchFolder | None:
        """Count a new thing in the current folder, and return that. Return None if a new folder is needed."""
        folder = self._current.get(key)
        is_usable = self._connection.is_open and not self._connection.outage.is_suspected  # a fork closes it, too
        return folder if folder and is_usable and folder.join() else None

    def add(self, key: Hashable, folder: ScratchFolder) -> None:
        """Make a new folder the current one."""
        if self._connection.observer.skips_time:
            folder.retire()
            return
        self._retire(key)
        if self._current.setdefault(key, folder) is not folder:  # another thread was faster
            folder.retire()
        for oldest in list(self._current)[:-CURRENT_MAX]:
            self._retire(oldest)

    def note_refusal(self, key: Hashable) -> None:
        """Remember for a while that no folder can be made, so that the next blocks do not ask again."""
        if len(self._refused_s) >= CURRENT_MAX:
            self._refused_s.clear()
        self._refused_s[key] = monotonic_s()

    def may_open(self, key: Hashable) -> bool:
        refused_s = self._refused_s.get(key)
        return self.is_enabled and (refused_s is None or monotonic_s() > refused_s + AGE_S_MAX)

    def retire_all(self) -> None:
        for key in list(self._current):
            self._retire(key)

    def _retire(self, key: Hashable) -> None:
        if folder := self._current.pop(key, None):
            folder.retire()

    # -- On the client's thread ----------------------------------------------------------------------------------------

    async def watch(self) -> None:
        """Retire unused folders from now on, until the client closes."""
        if self._timer is None:
            self._connection.closers.add(self._stop_watching)
            self._retire_unused()

    def _retire_unused(self) -> None:
        for key, folder in self._current.copy().items():
            if folder.is_unused:
                self._retire(key)
        self._timer = asyncio.get_running_loop().call_later(UNUSED_S, self._retire_unused)

    async def _stop_watching(self) -> None:
        self._connection.closers.discard(self._stop_watching)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
