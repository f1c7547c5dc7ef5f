"""The process-wide client behind `garbagetruck.temp_dir`, `temp_file`, `use` and `erase`.

The client is created at first use from the GARBAGETRUCK_* environment variables, and again whenever they change. If no
`with` block is open and no keep is pending, it closes before a fork and at exit. It never closes while a block is open
(I15).

If the client has kept a file, it reopens in the parent soon after a fork. It has to be connected to repeat that keep,
in case the cluster is restored from an older backup.

If blocks have ended and left calls unsent, as in an outage, a fork only *pauses* the client. It closes, so that the
child can use gRPC. The parent then reopens the same client, which goes on with its sessions and calls (I15).
"""

import atexit
import math
import os
import threading
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, override

from garbagetruck.base.forking import ForkStep, at_fork
from garbagetruck.client.calls.keeps import Kept, Key
from garbagetruck.client.connection.members import Known
from garbagetruck.client.connection.postponed import LAST_TRY_S
from garbagetruck.client.connection.process import (
    CONNECT_S_MAX,
    FORKED,
    POLL_S,
    PROCESS,
    is_forked,
    wait_for_grpc_threads,
)
from garbagetruck.client.connection.tracebacks import short_traceback
from garbagetruck.client.erasing.things import Erasable
from garbagetruck.client.observer import OBSERVERS
from garbagetruck.client.records.erasure import Erasure
from garbagetruck.client.records.leases import NOTHING, Duration
from garbagetruck.client.sync import SyncTruck, connect_sync
from garbagetruck.client.temporary import TTL_S_DEFAULT, TemporaryCalls
from garbagetruck.client.temporary.blocks import Temporary
from garbagetruck.client.temporary.leasing import Leasing
from garbagetruck.client.temporary.places import Location
from garbagetruck.client.temporary.state import FORKED_IN_BLOCK, BlockState
from garbagetruck.client.world import monotonic_s

VARIABLES = tuple(
    f"GARBAGETRUCK_{name}"
    for name in (
        "ENDPOINTS",
        "NAMESPACE",
        "TOKEN",
        "TOKEN_FILE",
        "INSECURE_PLAINTEXT",
        "TLS_AUTHORITY",
        "TLS_CERTIFICATE",
        "TLS_KEY",
        "FAIL_FAST",
        "PREFER_LEADER",
    )
)
"""The environment variables that configure the shared client."""
REOPEN_AFTER_S = 2.0
"""How long after a fork the parent process reopens the shared client."""
REOPEN_AFTER_S_MIN = 0.3
"""The shortest delay between any fork and the reopening of the shared client.

Forks come in bursts. The first fork schedules the reopening after `REOPEN_AFTER_S`. A later fork postpones the
reopening only as far as this minimum requires.
"""
JOIN_S_MAX = 0.1
"""How long to wait for the timer that reopens the shared client to exit, after that timer was cancelled.

The wait is limited, because a timer that has just fired is blocked on the client's lock. Leaving such a timer behind is
harmless: once it gets the lock, it does nothing.
"""
OPEN_ERRORS = (ValueError, RuntimeError)
"""Opening a client fails if the credential files have become unusable, or if the interpreter is shutting down."""


class SharedClient(TemporaryCalls):
    """Opens and closes the process-wide client on demand. It is thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._trucks: dict[tuple[object, ...], SyncTruck] = {}
        """The open clients, by their settings. A client with outdated settings stays open while it has open blocks."""
        self._lent: list[SyncTruck] = []
        """The client of each running call of `erase`."""
        self._keeps: tuple[object, OrderedDict[Key, Kept]] | None = None
        """The latest client's settings, and its record of what it has recently made permanent.

        A new client with the same settings inherits that record, so that it can send those keeps again after a restore.
        """
        self._members: tuple[object, Known] | None = None
        """The settings of the client that closed last, and the cluster members that it had discovered."""
        self._has_hooks = False
        self._reopening: threading.Timer | None = None
        self._reopen_at_s = math.inf
        self._paused: dict[tuple[object, ...], tuple[SyncTruck, Callable[[], Awaitable[None]]]] = {}
        """The clients that a fork has paused, by their settings, each with the function that lets it go on."""
        self._try_due_s = -math.inf
        """From when a fork waits again for unsent calls, so that a long burst of forks does not hold them up."""

    @override
    def _borrow(self, block: BlockState) -> Leasing:
        self._refuse_if_forked()
        with self._lock:
            leasing = self._get_or_open_client(_current_settings()).wrapped.leasing
            leasing.blocks.add(block)
        return leasing

    @contextmanager
    def lend_for_call(self) -> Iterator[SyncTruck]:
        """Yield the client, and keep it open until the body ends, as an open block does."""
        self._refuse_if_forked()
        with self._lock:
            truck = self._get_or_open_client(_current_settings())
            self._lent.append(truck)
        try:
            yield truck
        finally:
            with self._lock:
                self._lent.remove(truck)

    def _refuse_if_forked(self) -> None:
        if is_forked():
            if self._trucks and PROCESS.refusal == FORKED:
                raise RuntimeError(FORKED_IN_BLOCK)
            raise RuntimeError(PROCESS.refusal)

    def _find_clients_without_calls(self) -> dict[tuple[object, ...], SyncTruck]:
        return {key: truck for key, truck in self._trucks.copy().items() if truck not in self._lent}

    def _get_or_open_client(self, key: tuple[object, ...]) -> SyncTruck:
        """Return the open client for these settings, and create it if needed. The caller must hold the lock."""
        if key not in self._trucks:
            self._unpause()
        if key not in self._trucks:
            self.close_idle()
            if self._keeps is None or self._keeps[0] != key:
                self._keeps = (key, OrderedDict())
            truck = connect_sync()
            truck.wrapped.keeps.latest = self._keeps[1]
            if self._members is not None and self._members[0] == key:
                truck.wrapped.leasing.caller.connection.members.known = self._members[1]
            self._trucks[key] = truck.open()
            self._register_fork_and_exit_hooks()
        return self._trucks[key]

    def _reopen(self) -> None:
        """Reopen the clients after a fork, unless this timer was superseded, and wait briefly for their unsent calls.

        A client that has only kept something is not reopened if the settings have changed.
        """
        timer = threading.current_thread()
        with self._lock, suppress(*OPEN_ERRORS):
            if self._reopening is not timer:
                return
            self._unpause()
            key = _current_settings()
            if self._keeps and self._keeps[1] and self._keeps[0] == key:
                self._reopen_at_s = math.inf
                self._get_or_open_client(key)
        self._wait_for_unsent_calls(gives_up=lambda: self._reopening is not timer)

    def _find_clients_with_unsent_calls(self) -> list[tuple[object, ...]]:
        trucks = self._find_clients_without_calls()
        return [key for key, truck in trucks.items() if truck.wrapped.leasing.has_only_unsent_calls]

    def _wait_for_unsent_calls(self, gives_up: Callable[[], bool] = lambda: False) -> None:
        until_s = monotonic_s() + LAST_TRY_S
        while self._find_clients_with_unsent_calls() and monotonic_s() < until_s and not gives_up():
            time.sleep(POLL_S)

    def _pause(self) -> None:
        """Pause each client that has unsent calls, after a brief wait for them. The caller must hold the lock."""
        PROCESS.wait_for_background_block_exits()
        if (self._paused or self._find_clients_with_unsent_calls()) and monotonic_s() >= self._try_due_s:
            self._try_due_s = math.inf
            self._unpause()
            self._wait_for_unsent_calls()
        for key in self._find_clients_with_unsent_calls():
            truck = self._trucks.pop(key)
            try:
                self._paused[key] = (truck, truck.portal.run(truck.wrapped.leasing.pause()))
            finally:
                truck.close()

    def _unpause(self) -> None:
        """Reopen the clients that a fork has paused. The caller must hold the lock."""
        while self._paused:
            key, (truck, unpause) = self._paused.popitem()
            with suppress(*OPEN_ERRORS):
                self._trucks[key] = truck.open()
                truck.portal.run(unpause())

    def _close_before_fork_or_exit(self) -> None:
        """Close the idle clients, stop their checks for the end of an outage, and cancel a scheduled reopening."""
        timer = self._reopening
        self._reopening = None
        self.close_idle()
        PROCESS.stop_unused_probes()
        if timer is not None and timer.is_alive():
            timer.cancel()
            timer.join(JOIN_S_MAX)

    def close_idle(self) -> None:
        """Close each client that has no open block and no pending keep. The next block opens a new client."""
        if is_forked():
            return
        PROCESS.wait_for_background_block_exits()
        with self._lock:
            trucks = self._find_clients_without_calls()
            idle_keys = [key for key, truck in trucks.items() if not truck.wrapped.leasing.is_busy]
            for key in idle_keys:
                self._members = (key, self._trucks[key].wrapped.leasing.caller.connection.members.known)
                self._trucks.pop(key).close()

    def _register_fork_and_exit_hooks(self) -> None:
        if not self._has_hooks:
            self._has_hooks = True
            atexit.register(self._close_before_fork_or_exit)
            at_fork(
                ForkStep.SHARED_CLIENT,
                before=self._before_fork,
                in_parent=self._after_fork,
                in_child=self._reset_in_child,
            )

    def _before_fork(self) -> None:
        self._lock.acquire()  # held until after the fork, so that no other thread reconnects
        if not is_forked():
            self._pause()
        keep_trackers = [each.wrapped.keeps for each in self._trucks.values()]
        self._close_before_fork_or_exit()
        was_connecting = not self._trucks and any(each.may_be_connecting for each in keep_trackers)
        keep_trackers.clear()  # gRPC stops its threads only after all its channels have been freed
        if was_connecting:
            wait_for_grpc_threads(CONNECT_S_MAX)

    def _after_fork(self) -> None:
        """In the parent process, release the lock, and schedule the client's reopening if it has recently kept a file.

        The client must be connected to send that keep again, in case the cluster is restored from an older backup. A
        paused client reopens sooner, and also if the program is about to exit.
        """
        self._try_due_s = min(self._try_due_s, monotonic_s() + REOPEN_AFTER_S)
        if self._paused:
            self._schedule_reopening(REOPEN_AFTER_S_MIN, delays_exit=True)
        elif self._keeps and self._keeps[1] and not self._trucks:
            self._reopen_at_s = min(self._reopen_at_s, time.monotonic() + REOPEN_AFTER_S)
            self._schedule_reopening(max(self._reopen_at_s - time.monotonic(), REOPEN_AFTER_S_MIN), delays_exit=False)
        with suppress(RuntimeError):  # the lock is not held if the fork hooks were registered mid-fork
            self._lock.release()

    def _schedule_reopening(self, delay_s: float, *, delays_exit: bool) -> None:
        self._reopening = threading.Timer(delay_s, self._reopen)
        self._reopening.daemon = not delays_exit
        with suppress(RuntimeError):  # the interpreter is shutting down
            self._reopening.start()

    def _reset_in_child(self) -> None:
        self._lock = threading.RLock()
        self._paused = {}
        self._try_due_s = -math.inf
        self._keeps = None


def _current_settings() -> tuple[object, ...]:
    """Return the current settings that determine which cluster a new client calls, as a dictionary key."""
    return (*map(os.environ.get, VARIABLES), *(each for each in OBSERVERS.copy() if each.redirect))


SHARED = SharedClient()


def erase(thing: Erasable | Erasure, *, reason: str = "", timeout: Duration | None = None) -> Erasure:
    """Delete a thing for good, with its copies in the trash and its versions in a bucket, and wait for that.

    From now on, new leases, tickets and keeps of the thing are refused. Open blocks, locks, heartbeats and timers
    of up to an hour finish first, so call this after your own block. Holds, pauses and brakes delay it, too. A
    file that a row names is refused with `TargetInUse`. Each call erases whatever has the name then. It needs a
    grant with the verb `operate`.

    This function blocks. In asynchronous code, await `Truck.erase` instead.

    Args:
        thing: A path, an object's URL, the name of a tracked resource, or the `Temporary` of a block. Given the
            `erasure` of a `NotErased`, the call marks nothing, and only waits for that erasure.
        reason: Why the thing is erased, for the history. It is required, except to wait for an erasure.
        timeout: The limit for the whole call, in seconds or as a string such as "5m". The default is 30 seconds.

    Returns:
        The finished erasure.

    Raises:
        NotErased: `timeout` has passed, and the erasure stands; or somebody has cancelled it.
        ResourceNotFound: There is no trace of the thing in the cluster, the store or the trash.
        InvalidArgument: An argument is not valid, or the thing cannot be erased, such as an untracked folder.
        PreconditionFailed: Another namespace or resource has the thing, or a part of it.
        Unavailable: The cluster or the store did not answer, and the thing is not marked.
        OutcomeUnknown: The thing may or may not be marked or erased. If it is still there, call again.

    Example:
        with garbagetruck.temp_file() as report:
            report.keep()
        garbagetruck.erase(report.path, reason="request 4711")
    """
    with short_traceback, SHARED.lend_for_call() as truck:
        return truck.erase(thing, reason=reason, timeout=timeout)


# Editors that use Jedi show no help for an assignment, so the four functions are also declared here. The declarations
# are copies from `TemporaryCalls`, and tests/unit/client/test_docstrings.py checks that they stay equal.
if TYPE_CHECKING:

    def temp_dir(
        dir: Location | None = None,  # noqa: A002 - as in `tempfile`
        *,
        prefix: str | None = "",
        suffix: str | None = "",
        mode: int | None = None,
        grace: Duration | None = None,
        ttl: Duration = TTL_S_DEFAULT,
        labels: Mapping[str, str] = NOTHING,
        fallback: bool = False,
    ) -> Temporary:
        """Create a temporary folder, which the cluster deletes after the block, even if this process is killed.

        Use the result in `with` or `async with`. In a bucket, you get a new key prefix instead of a folder.

        Args:
            dir: Where to create the folder: a folder in a root (a place that the cluster cleans), or
                `s3://bucket/prefix/` or `az://container/prefix/`. The default is GARBAGETRUCK_DIR, or else the
                cluster's default root.
            prefix: The text before the random part of the name.
            suffix: The text after the random part of the name.
            mode: The folder's permissions, such as 0o750, regardless of the umask. By default only you have access.
            grace: How long the folder stays after its last use, in seconds or as a string such as "1h". The namespace
                sets the default and the minimum.
            ttl: How long the lease lasts after this process is killed. If the process is only suspended or cut off, the
                cluster waits longer, by default for an extra hour. The lease is renewed while the block runs.
            labels: Key-value labels for the lease. The default is a label that names this program.
            fallback: Whether the folder is private scratch. Such a block makes no call, deletes the folder at once, and
                uses the system's temporary folder during an outage. It refuses `keep`, `hand_over` and buckets. Its
                `keep_as` accepts only a file, and a path in a root.

        Returns:
            A context manager that creates the folder on entering, and has its `path`.

        Raises:
            InvalidArgument: An argument is not valid, or the cluster could not delete a folder in `dir`.
            TargetOverlaps: On entering, if `dir` is inside another temporary folder.
            Unavailable: On entering, if the cluster cannot be reached.
            LeaseLost: On leaving, if the folder may have been deleted during the block.

        Example:
            with garbagetruck.temp_dir() as work:
                (work.path / "notes.txt").write_text("in use")
        """

    def temp_file(
        dir: Location | None = None,  # noqa: A002 - as in `tempfile`
        *,
        prefix: str | None = "",
        suffix: str | None = "",
        mode: int | None = None,
        grace: Duration | None = None,
        ttl: Duration = TTL_S_DEFAULT,
        labels: Mapping[str, str] = NOTHING,
        fallback: bool = False,
    ) -> Temporary:
        """Create an empty temporary file, which the cluster deletes after the block, even if this process is killed.

        Use the result in `with` or `async with`. To save the file, call `keep`, `keep_as` or `hand_over` in the block.
        In a bucket, you get a new key instead of a file, and write the object yourself.

        Args:
            dir: Where to create the file: a folder in a root (a place that the cluster cleans), or
                `s3://bucket/prefix/` or `az://container/prefix/`. The default is GARBAGETRUCK_DIR, or else the
                cluster's default root.
            prefix: The text before the random part of the name.
            suffix: The text after the random part of the name, such as ".jpg".
            mode: The file's permissions, such as 0o640, regardless of the umask. By default only you have access.
            grace: How long the file stays after its last use, in seconds or as a string such as "1h". The namespace
                sets the default and the minimum.
            ttl: How long the lease lasts after this process is killed. If the process is only suspended or cut off, the
                cluster waits longer, by default for an extra hour. The lease is renewed while the block runs.
            labels: Key-value labels for the lease. The default is a label that names this program.
            fallback: Whether the file is private scratch. Such a block makes no call, deletes the file at once, and
                uses the system's temporary folder during an outage. It refuses `keep`, `hand_over` and buckets. Its
                `keep_as` accepts only a path in a root.

        Returns:
            A context manager that creates the file on entering, and has its `path`. It is not an open file.

        Raises:
            InvalidArgument: An argument is not valid, or the cluster could not delete a file in `dir`.
            TargetOverlaps: On entering, if `dir` is inside a temporary folder.
            Unavailable: On entering, if the cluster cannot be reached.
            LeaseLost: On leaving, if the file may have been deleted during the block.

        Example:
            with garbagetruck.temp_file(suffix=".txt") as report:
                report.path.write_text("done")
                report.keep_as(report.path.parent / "report.txt")
        """

    def use(
        path: Location | bytes | Temporary,
        *,
        grace: Duration | None = None,
        ttl: Duration = TTL_S_DEFAULT,
        labels: Mapping[str, str] = NOTHING,
    ) -> Temporary:
        """Protect an existing file, folder or object from deletion during the block, whichever program created it.

        Use the result in `with` or `async with`. A path inside a temporary folder protects that whole folder. A
        permanent file needs no lease, but an erasure of it waits for the block. A ticket stays valid after the block,
        unless you call `end_ticket`.

        Args:
            path: A path, an object's URL, a ticket from `hand_over`, or the `Temporary` of another block.
            grace: How long the file stays after its last use, in seconds or as a string such as "1h". The namespace
                sets the default and the minimum.
            ttl: How long the lease lasts after this process is killed. If the process is only suspended or cut off, the
                cluster waits longer, by default for an extra hour. The lease is renewed while the block runs.
            labels: Key-value labels for the lease. The default is a label that names this program.

        Returns:
            A context manager that protects the file on entering, and has its `path`.

        Raises:
            Gone: On entering, if the file has been deleted or is being deleted, or the ticket has been forgotten.
            ResourceBeingCleaned: On entering with a ticket, if the file is being erased. That may still be cancelled.
            InvalidArgument: On entering, if the path or ticket is not valid, or this program cannot see the file's
                root.
            TargetInUse: On entering, if the file is leased in another namespace.
            TargetOverlaps: On entering, if the path is a permanent folder that contains temporary files.
            PreconditionFailed: On entering, if the file may be deleted, but no lease can protect it.
            Unavailable: On entering, if the cluster cannot be reached.
            LeaseLost: On leaving, if the file may have been deleted during the block.

        Example:
            with garbagetruck.use(ticket) as upload:
                print(upload.path.read_bytes())
                upload.end_ticket()
        """


else:
    temp_dir = SHARED.temp_dir
    temp_file = SHARED.temp_file
    use = SHARED.use
