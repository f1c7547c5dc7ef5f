"""Manages the client's background thread, and protects it against forks, green threads and finalizers.

- All open clients of a process share one thread, which ends when the last client closes. Each client reaches the thread
  through a handle called a *portal* (see `portal`).
- A forked child neither uses nor closes anything that its parent had open, even if no fork hook ran.
- The garbage collector can run the program's finalizers on any thread, including the client's thread and gRPC's polling
  thread. So these two threads never wait for a call to the cluster. If a finalizer blocks one of them, callers on other
  threads stop waiting for it.
"""

import asyncio
import atexit
import gc
import os
import selectors
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from itertools import takewhile
from pathlib import Path
from traceback import walk_stack
from typing import Any, override

from garbagetruck.base.files import path_exists
from garbagetruck.base.forking import SETTING, ForkStep, at_fork, fork_handlers_are_off, turn_fork_handlers_off
from garbagetruck.client.connection.tracebacks import HIDDEN
from garbagetruck.client.logs import CLIENT_THREAD, get_client_logger
from garbagetruck.client.world import monotonic_s

FORKED = (
    "this process was forked while its parent had a gRPC connection open, and gRPC does not survive that: "
    "connect only after forking, close the client before forking, or use the start method 'spawn'"
)
FORKED_FROM_C = (
    "this process was forked from C, as by uWSGI, after its parent had used the client, and gRPC does not survive "
    "that: start uWSGI with --lazy-apps, or use the client only after the fork"
)
GREEN_THREADS = (
    "{library} has replaced Python's threads or selectors, and gRPC would freeze this process: use real threads, "
    "as with `gunicorn --threads 8` or `celery worker --pool threads`, or processes, or asyncio"
)

CHECK_S = 1.0
"""The interval at which a waiting caller checks whether the client's thread is stuck."""
STUCK_S_MAX = 15.0
"""How long a finalizer may block the client's thread before waiting callers give up."""
GRPC_STOP_S_MAX = 2.0
"""How long the first fork after closing a client waits for gRPC's threads to end."""
CONNECT_S_MAX = 6.0
"""The longest time that gRPC's threads keep running for an abandoned connection attempt.

A child that is forked during that time cannot use gRPC.
"""
SLOW_FORK_S = 0.5
"""A fork that waits longer than this for a gRPC connection attempt to end is recorded as slow."""
EXITS_S_MAX = 6.0
"""How long a fork or the program's exit waits for `with` blocks whose leases are being released in the background.

This is a little more than a release takes during an outage.
"""
POLL_S = 0.005
GRPC_THREAD_NAMES = (
    b"event_engine",
    b"lifeguard",
    b"grpc_global_tim",
    b"grpc_shutdown",
    b"default-exec",
    b"resolver-exec",
)
GRPC_POLLER = "_poll_wrapper"
"""A substring of the name of the Python thread that polls for `grpc.aio`."""
PROC_TASK_FOLDER = Path("/proc/self/task")

logger = get_client_logger("portal")


class _Loop(asyncio.SelectorEventLoop):
    """The event loop of the client's thread."""

    def __init__(self) -> None:
        # epoll is avoided because a forked child would share its registrations, and remove them on closing its copy.
        super().__init__(getattr(selectors, "PollSelector", selectors.SelectSelector)())

    @override
    def time(self) -> float:
        """Return the real monotonic time, so that heartbeats continue while the program freezes time in a test."""
        return monotonic_s()

    def call_soon_threadsafe(self, *args: Any, **kwargs: Any) -> Any:  # type: ignore[override, explicit-override]
        """Schedule a callback, or ignore it if the loop is closed.

        grpc.aio can deliver the end of a cancelled call from another loop after this loop has closed.
        """
        try:
            return super().call_soon_threadsafe(*args, **kwargs)
        except RuntimeError:
            if not self.is_closed():
                raise
            return None


class ClientThread(threading.Thread):
    """The background thread whose event loop runs all calls and heartbeats.

    It is a daemon thread, so that a program can exit even if it forgets to close its client.
    """

    def __init__(self) -> None:
        super().__init__(target=self._run_loop, name=CLIENT_THREAD, daemon=True)
        self.loop = _Loop()
        self._stopping = asyncio.Event()
        self._checked_s = 0.0
        self._stuck_s = 0.0

    def _run_loop(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self.loop) as runner:
            runner.run(self._stopping.wait())

    def stop(self) -> None:
        """Stop the event loop, and wait for the thread to end unless waiting could block forever."""
        self.loop.call_soon_threadsafe(self._stopping.set)
        while may_block_this_thread() and self.is_alive() and not self.describe_if_stuck():
            self.join(CHECK_S)

    def describe_if_stuck(self) -> str:
        """Return an error message if the thread is stuck, or "" if the caller should keep waiting.

        Call this method at least every `CHECK_S` while waiting. A long gap between two such calls does not count as
        time spent stuck. The gap can mean that native code held the GIL, which stalls all threads, not only this one.
        """
        now_s = monotonic_s()
        if now_s - self._checked_s >= CHECK_S / 2:
            self._stuck_s += min(now_s - self._checked_s, CHECK_S)
            self._checked_s = now_s
            self.loop.call_soon_threadsafe(self._reset_stuck_time)
        if self._stuck_s > CHECK_S and _describe_program_frame(self) is None:
            self._stuck_s = 0.0  # The thread is only running a slow import, as in a throttled container.
        if self._stuck_s <= STUCK_S_MAX:
            return ""
        locations = map(_describe_program_frame, (self, *_grpc_poller_threads()))
        where = "".join(filter(None, locations))
        return f"the client's thread is stuck{where}"

    def _reset_stuck_time(self) -> None:
        """Record that the event loop is responsive, unless an object's finalizer is blocking gRPC's polling thread."""
        if not any(map(_describe_program_frame, _grpc_poller_threads())):
            self._stuck_s = 0.0


def _grpc_poller_threads() -> list[threading.Thread]:
    return [each for each in threading.enumerate() if GRPC_POLLER in each.name]


def _describe_program_frame(thread: threading.Thread) -> str | None:
    """Return a phrase for an error message that says where `thread` is running the program's code.

    `thread` is the client's thread or gRPC's polling thread, on which the program's code can only run as a finalizer.
    Return "" if the thread runs none of the program's code.

    An import legitimately runs modules and import hooks. So return None during an import, unless a finalizer has
    interrupted it.
    """
    top = sys._current_frames().get(thread.ident or 0)  # noqa: SLF001 - This function is documented.
    frames = walk_stack(top) if top else ()
    stack = list(takewhile(lambda each: each[0].f_code.co_qualname != "Thread.run", frames))
    is_finalizing = any(frame.f_code.co_qualname.endswith(("__del__", "finalize.__call__")) for frame, _ in stack)
    if not is_finalizing and any(frame.f_code.co_filename.startswith("<frozen importlib") for frame, _ in stack):
        return None
    for frame, line in stack:
        module_name = frame.f_globals.get("__name__")
        if not f"{module_name}.".startswith((*HIDDEN, "threading.", "selectors.")):
            return f" in a finalizer of this program, at {frame.f_code.co_filename}:{line}"
    return ""


def may_block_this_thread() -> bool:
    """Return True if the current thread may block until a call to the cluster finishes.

    The client's background thread and gRPC's polling thread must not block, because they execute those calls.
    """
    name = threading.current_thread().name
    return name != CLIENT_THREAD and GRPC_POLLER not in name


class _Process:
    """The state that all clients in a process share, and the fork hooks that protect that state."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.portals: set[object] = set()
        self.thread: ClientThread | None = None
        self.exits: set[object] = set()
        """The jobs of the `with` blocks that are currently ending in the background."""
        self.probe_stoppers: set[Callable[[], None]] = set()
        """One callback for each background task that polls for the end of an outage.

        The callback stops the task, unless an open client still needs it.
        """
        self.connects_until_s = 0.0
        """The time until which a closed client's connection attempt may still be running."""
        self.fork_waited_s = float("-inf")
        """The last time that a fork was noticeably delayed by a connection attempt."""
        self.pid = os.getpid()
        self.refusal = ""
        """The error message that explains why this forked child cannot use gRPC, or "" if it can."""
        self._closed_since_fork = False
        self._forks_with_grpc = False
        self._has_hooks = False
        self._forks_in_progress = 0
        """The number of forks for which the `before` hook has run, but the `after` hook has not."""

    def add(self, portal: object) -> ClientThread:
        """Register an open portal, and return that thread.

        The thread is started if necessary. The caller must hold `lock`. Raises `RuntimeError` where the client would
        hang: after an unsafe fork, or with green threads.
        """
        refuse_if_forked()
        if library := _find_green_thread_library():
            raise RuntimeError(GREEN_THREADS.format(library=library))
        self._register_hooks()
        if self.thread is None:
            thread = ClientThread()
            thread.start()
            self.thread = thread
        self.portals.add(portal)
        return self.thread

    def remove(self, portal: object) -> bool:
        """Unregister a portal, and return True if it was the last one.

        The caller must hold `lock`, and must stop the thread if the result is True.
        """
        self.portals.discard(portal)
        if not self.portals:
            self.thread = None
            self._closed_since_fork = True
        return not self.portals

    def wait_for_background_block_exits(self) -> None:
        """Wait up to `EXITS_S_MAX` for `with` blocks whose leases are being released in the background.

        This is done, for example, before the process forks or exits.
        """
        until_s = monotonic_s() + EXITS_S_MAX
        while not is_forked() and self.exits and may_block_this_thread() and monotonic_s() < until_s:
            time.sleep(POLL_S)

    def stop_unused_probes(self) -> None:
        """Stop the background tasks that poll for the end of an outage, unless an open client needs them.

        Call this before a fork or an exit: a program that has closed its clients expects gRPC to have stopped.
        """
        if not is_forked() and may_block_this_thread():
            for stop in self.probe_stoppers.copy():
                stop()

    def _register_hooks(self) -> None:
        """Register the fork and exit hooks, once.

        This happens on the first connection, because importing the package must have no side effects.
        """
        if not self._has_hooks:
            self._has_hooks = True
            at_fork(ForkStep.CONNECTIONS, before=self._before_fork, in_parent=self._after_fork, in_child=is_forked)
            atexit.register(self.stop_unused_probes)
            # This hook also detects a fork from C that the child has not noticed yet.
            atexit.register(self.wait_for_background_block_exits)

    def _before_fork(self) -> None:
        """Let gRPC stop if no client is open, and record whether the child will be able to use gRPC."""
        is_forked()
        self._forks_in_progress += 1
        if self.refusal:
            return
        self.wait_for_background_block_exits()
        self.stop_unused_probes()
        if self.portals and not fork_handlers_are_off():
            logger.warning("forking while connected: gRPC's fork handlers may crash the child; set %s=0", SETTING)
        if self._closed_since_fork and not self.portals:
            self._closed_since_fork = False
            _wait_for_grpc_to_stop()
        self._forks_with_grpc = _grpc_is_running()
        if self.portals or self._forks_with_grpc:
            # The child needs ctypes, and the child of a threaded process should not load a library itself.
            import_module("ctypes")

    def _after_fork(self) -> None:
        self._forks_in_progress -= 1

    def reset_after_fork(self) -> None:
        """Reset the state in a forked child, and set `refusal` if the child cannot use gRPC.

        This runs in the child's fork hook. If no hook ran, it runs when the child first uses the client.
        """
        self.lock = threading.RLock()
        if self.portals or self._was_grpc_running_at_fork():
            is_from_c = not self._forks_in_progress and (self._has_hooks or "uwsgi" in sys.modules)
            if not self.refusal:
                self.refusal = FORKED_FROM_C if is_from_c else FORKED
            ctypes = import_module("ctypes")
            # This object must never be freed, even at exit: gRPC's finalizers would shut down the parent's sockets.
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(self))
        self.pid = os.getpid()
        self._forks_in_progress = 0

    def _was_grpc_running_at_fork(self) -> bool:
        if self._forks_in_progress:  # The `before` fork hook has recorded whether gRPC was running.
            return self._forks_with_grpc
        return _is_grpc_poller_missing()


def _find_green_thread_library() -> str:
    """Return "gevent" or "eventlet" if that library has monkey-patched threads or selectors, and otherwise "".

    Patched sockets alone do no harm.
    """
    for library, module, check_name, parts in (
        ("gevent", "gevent.monkey", "is_module_patched", ("threading", "selectors")),
        ("eventlet", "eventlet.patcher", "is_monkey_patched", ("thread",)),
    ):
        is_patched = getattr(sys.modules.get(module), check_name, None)
        if is_patched and any(map(is_patched, parts)):
            return library
    return ""


def wait_for_grpc_threads(within_s: float) -> None:
    """Wait up to `within_s` seconds for gRPC's threads to end."""
    if _grpc_is_running():
        gc.collect()  # gRPC stops when its last object is freed, and that object may be in a reference cycle.
    began_s = monotonic_s()
    while _grpc_is_running() and monotonic_s() < began_s + within_s:
        time.sleep(POLL_S)
    if min(monotonic_s(), PROCESS.connects_until_s) > began_s + SLOW_FORK_S:
        PROCESS.fork_waited_s = monotonic_s()


def _wait_for_grpc_to_stop() -> None:
    """Wait for gRPC's threads to end before a fork, and warn if another library keeps them running."""
    wait_for_grpc_threads(max(GRPC_STOP_S_MAX, PROCESS.connects_until_s - monotonic_s()))
    if _grpc_is_running() and turn_fork_handlers_off():
        logger.warning(
            "another library uses gRPC, and its calls will hang in the forked child, because this client has turned "
            "gRPC's fork handlers off; import that library before the first connection, or set %s=1",
            SETTING,
        )


def _grpc_is_running() -> bool:
    """Return True if gRPC has threads that a forked child would lack.

    gRPC has no API for this, so the check is based on thread names.
    """
    if _grpc_poller_threads():
        return True
    if not fork_handlers_are_off():
        return False
    for task in PROC_TASK_FOLDER.glob("*"):
        with suppress(OSError):  # The thread may have just ended.
            if (task / "comm").read_bytes().startswith(GRPC_THREAD_NAMES):
                return True
    return False


def _is_grpc_poller_missing() -> bool:
    """Return True if gRPC's polling thread was lost in a fork for which the client's fork hooks did not run.

    If C code made the fork, Python still lists the lost thread as running. If Python code made it, the lost thread
    appears only in the private set `threading._dangling`.
    """
    if path_exists(PROC_TASK_FOLDER) and any(
        not path_exists(PROC_TASK_FOLDER / str(each.native_id)) for each in _grpc_poller_threads()
    ):
        return True
    other_threads = set(getattr(threading, "_dangling", ())) - set(_grpc_poller_threads())
    return any(GRPC_POLLER in each.name for each in other_threads)


PROCESS = _Process()


def is_forked() -> bool:
    """Return True if this process was forked while gRPC was running in its parent.

    Any client that is open in such a process belongs to the parent.
    """
    if os.getpid() != PROCESS.pid:
        PROCESS.reset_after_fork()
    return bool(PROCESS.refusal)


def refuse_if_forked() -> None:
    """Raise `RuntimeError` if this is a forked child in which using gRPC would hang or harm the parent process."""
    if is_forked():
        raise RuntimeError(PROCESS.refusal)
