"""The process's own client, which serves `garbagetruck.temp_dir` and its three siblings.

It is made at first use, from the usual variables, and again when those change. While no block is open, it closes before
a fork and at the program's end. With an open block it never closes (I15).
"""

import atexit
import os
import threading
from collections import OrderedDict

from typing_extensions import override

from garbagetruck.client.calls.keeps import Kept, Key
from garbagetruck.client.connection.process import FORKED, PROCESS, is_forked
from garbagetruck.client.observer import OBSERVERS
from garbagetruck.client.sync import SyncTruck, connect_sync
from garbagetruck.client.temporary import TemporaryCalls
from garbagetruck.client.temporary.blocks import FORKED_IN_BLOCK, Temporary
from garbagetruck.client.temporary.leasing import Leasing

VARIABLES = tuple(
    f"GARBAGETRUCK_{name}"
    for name in ("ENDPOINTS", "NAMESPACE", "TOKEN", "TOKEN_FILE", "TLS_AUTHORITY", "TLS_CERTIFICATE", "TLS_KEY")
)


class SharedClient(TemporaryCalls):
    """Any thread may use it."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._trucks: dict[tuple[object, ...], SyncTruck] = {}
        """By what decides whom a new client calls. An outdated one stays while it has blocks."""
        self._keeps: tuple[object, OrderedDict[Key, Kept]] | None = None
        """Those of the latest client, with its key."""
        self._has_hooks = False

    @override
    def _borrow(self, block: Temporary) -> Leasing:
        key = (*map(os.environ.get, VARIABLES), *(each for each in OBSERVERS.copy() if each.redirect))
        if is_forked():
            raise RuntimeError(FORKED_IN_BLOCK if self._trucks and PROCESS.refusal == FORKED else PROCESS.refusal)
        with self._lock:
            if key not in self._trucks:
                self.close_idle()
                self._trucks[key] = connect_sync().open()
                if self._keeps is None or self._keeps[0] != key:
                    self._keeps = (key, OrderedDict())
                self._trucks[key].wrapped.keeps.latest = self._keeps[1]
                self._add_hooks()
            leasing = self._trucks[key].wrapped.leasing
            leasing.blocks.add(block)
        return leasing

    def close_idle(self) -> None:
        """Close each client that has no open block. The next block opens another."""
        if is_forked():
            return
        PROCESS.wait_for_exits()
        with self._lock:
            for key in [key for key, truck in self._trucks.items() if not truck.wrapped.leasing.is_busy]:
                self._trucks.pop(key).close()

    def _add_hooks(self) -> None:
        """After the first connection's own hook, so that this one runs before it."""
        if not self._has_hooks:
            self._has_hooks = True
            atexit.register(self.close_idle)
            if hasattr(os, "register_at_fork"):
                os.register_at_fork(
                    before=self._before_fork, after_in_parent=self._after_fork, after_in_child=self._after_fork_in_child
                )

    def _before_fork(self) -> None:
        self._lock.acquire()  # until after the fork, so that no other thread connects again
        self.close_idle()

    def _after_fork(self) -> None:
        self._lock.release()

    def _after_fork_in_child(self) -> None:
        self._lock, self._keeps = threading.RLock(), None


SHARED = SharedClient()
temp_dir = SHARED.temp_dir
temp_file = SHARED.temp_file
use = SHARED.use
take_over = SHARED.take_over
