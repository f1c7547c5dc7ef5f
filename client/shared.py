"""The process's own client, which serves `garbagetruck.temp_dir` and its three siblings.

It is made at first use, from the usual variables, and again when those change. While no block is open, it closes before
a fork and at the program's end. With an open block it never closes (I15). If it has kept something, it opens again
soon after a fork, because a restore may lose that keep.
"""

import atexit
import math
import os
import threading
import time
from collections import OrderedDict
from contextlib import suppress

from typing_extensions import override

from garbagetruck.base.forking import ForkStep, at_fork
from garbagetruck.client.calls.keeps import Kept, Key
from garbagetruck.client.connection.members import Known
from garbagetruck.client.connection.process import CONNECT_S_MAX, FORKED, PROCESS, is_forked, let_grpc_stop
from garbagetruck.client.observer import OBSERVERS
from garbagetruck.client.sync import SyncTruck, connect_sync
from garbagetruck.client.temporary import TemporaryCalls
from garbagetruck.client.temporary.blocks import FORKED_IN_BLOCK, Temporary
from garbagetruck.client.temporary.leasing import Leasing

VARIABLES = tuple(
    f"GARBAGETRUCK_{name}"
    for name in (
        "ENDPOINTS",
        "NAMESPACE",
        "TOKEN",
        "TOKEN_FILE",
        "TLS_AUTHORITY",
        "TLS_CERTIFICATE",
        "TLS_KEY",
        "FAIL_FAST",
    )
)
REOPEN_AFTER_S = 2.0
REOPEN_AFTER_S_MIN = 0.3
"""Forks come in bursts. A later one puts the reopening off only by the minimum."""
JOIN_S_MAX = 0.1
"""A timer that has just fired waits for the lock, and then does nothing."""


class SharedClient(TemporaryCalls):
    """Any thread may use it."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._trucks: dict[tuple[object, ...], SyncTruck] = {}
        """By what decides whom a new client calls. An outdated one stays while it has blocks."""
        self._keeps: tuple[object, OrderedDict[Key, Kept]] | None = None
        """Those of the latest client, with its key."""
        self._members: tuple[object, Known] | None = None
        """What the client that closed last has learned, with its key."""
        self._has_hooks = False
        self._reopening: threading.Timer | None = None
        self._reopen_at_s = math.inf

    @override
    def _borrow(self, block: Temporary) -> Leasing:
        key = _key()
        if is_forked():
            raise RuntimeError(FORKED_IN_BLOCK if self._trucks and PROCESS.refusal == FORKED else PROCESS.refusal)
        with self._lock:
            leasing = self._truck(key).wrapped.leasing
            leasing.blocks.add(block)
        return leasing

    def _truck(self, key: tuple[object, ...]) -> SyncTruck:
        if key not in self._trucks:
            self.close_idle()
            if self._keeps is None or self._keeps[0] != key:
                self._keeps = (key, OrderedDict())
            (truck := connect_sync()).wrapped.keeps.latest = self._keeps[1]
            if self._members is not None and self._members[0] == key:
                truck.wrapped.leasing.caller.connection.members.known = self._members[1]
            self._trucks[key] = truck.open()
            self._add_hooks()
        return self._trucks[key]

    def _reopen(self) -> None:
        with self._lock, suppress(ValueError, RuntimeError):  # its files have changed, or the program is ending
            if self._reopening is threading.current_thread() and self._keeps and self._keeps[0] == (key := _key()):
                self._reopen_at_s = math.inf
                self._truck(key)

    def _close_for_now(self) -> None:
        timer = self._reopening
        self._reopening = None
        self.close_idle()
        PROCESS.stop_unused_probes()
        if timer is not None and timer.is_alive():
            timer.cancel()
            timer.join(JOIN_S_MAX)

    def close_idle(self) -> None:
        """Close each client that has no open block. The next block opens another."""
        if is_forked():
            return
        PROCESS.wait_for_exits()
        with self._lock:
            for key in [key for key, truck in self._trucks.items() if not truck.wrapped.leasing.is_busy]:
                self._members = (key, self._trucks[key].wrapped.leasing.caller.connection.members.known)
                self._trucks.pop(key).close()

    def _add_hooks(self) -> None:
        if not self._has_hooks:
            self._has_hooks = True
            atexit.register(self._close_for_now)
            at_fork(ForkStep.SHARED_CLIENT, before=self._before_fork, in_parent=self._after_fork, in_child=self._forget)

    def _before_fork(self) -> None:
        self._lock.acquire()  # until after the fork, so that no other thread connects again
        asked = [each.wrapped.keeps for each in self._trucks.values()]
        self._close_for_now()
        was_connecting = not self._trucks and any(each.may_be_connecting for each in asked)
        asked.clear()  # gRPC stops only when its objects are freed
        if was_connecting:
            let_grpc_stop(CONNECT_S_MAX)

    def _after_fork(self) -> None:
        if self._keeps and self._keeps[1] and not self._trucks:
            self._reopen_at_s = min(self._reopen_at_s, time.monotonic() + REOPEN_AFTER_S)
            self._reopening = threading.Timer(
                max(self._reopen_at_s - time.monotonic(), REOPEN_AFTER_S_MIN), self._reopen
            )
            self._reopening.daemon = True
            with suppress(RuntimeError):  # the program is ending
                self._reopening.start()
        with suppress(RuntimeError):  # another thread has added the hooks during this fork
            self._lock.release()

    def _forget(self) -> None:
        self._lock = threading.RLock()
        self._keeps = None


def _key() -> tuple[object, ...]:
    return (*map(os.environ.get, VARIABLES), *(each for each in OBSERVERS.copy() if each.redirect))


SHARED = SharedClient()
temp_dir = SHARED.temp_dir
temp_file = SHARED.temp_file
use = SHARED.use
take_over = SHARED.take_over
