"""The client's place in its host program: its one thread, and what forks, green threads and finalizers do to that.

- All open portals of a process share one thread, which ends with the last of them.
- A forked child neither uses nor closes anything that its parent had open, also if no fork hook ran.
- The garbage collector runs the program's finalizers on any thread, also on ours and on gRPC's. Those two never wait
  for a call, and a caller stops waiting for them when a finalizer blocks them.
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
from typing import Any

from typing_extensions import override

from garbagetruck.base.forking import SETTING, ForkStep, at_fork, fork_handlers_are_off, turn_fork_handlers_off
from garbagetruck.client.connection.tracebacks import HIDDEN
from garbagetruck.client.logs import CLIENT_THREAD, logger_of
from garbagetruck.client.world import monotonic_s

FORKED = (
    "this process was forked while its parent had a gRPC connection open, and gRPC does not survive that: "
    "connect only after forking, close first, or use spawn"
)
FORKED_FROM_C = (
    "this process was forked from C, as by uWSGI, after its parent had used the client, and gRPC does not survive "
    "that: start uWSGI with --lazy-apps, or use the client only after the fork"
)
GREEN_THREADS = (
    "{library} has replaced Python's threads or selectors, and gRPC would freeze this process: use real threads, as with "
    "`gunicorn --threads 8` or `celery worker --pool threads`, or processes, or asyncio"
)

CHECK_S = 1.0
STUCK_S_MAX = 15.0
"""A caller that waits checks the thread this often, and gives up when a finalizer has blocked it for this long."""
GRPC_STOP_S_MAX = 2.0
"""How long the first fork after closing waits for gRPC's threads to end, in seconds."""
CONNECT_S_MAX = 6.0
"""gRPC's threads run on until an attempt to connect has timed out, and a child of that time could not use gRPC."""
NOTICED_WAIT_S = 0.5
EXITS_S_MAX = 6.0
"""A little more than a release takes during an outage."""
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
"""Part of the name of the Python thread that serves `grpc.aio`."""
TASKS = Path("/proc/self/task")

logger = logger_of("portal")


class _Loop(asyncio.SelectorEventLoop):
    """The loop of the client's thread."""

    def __init__(self) -> None:
        # Not epoll: a forked child would share its registrations, and remove them when it closes its copy.
        super().__init__(getattr(selectors, "PollSelector", selectors.SelectSelector)())

    @override
    def time(self) -> float:
        """Heartbeats go on while the program has frozen its time."""
        return monotonic_s()

    def call_soon_threadsafe(self, *args: Any, **kwargs: Any) -> Any:  # type: ignore[override, explicit-override]
        """Drop what comes after closing: grpc.aio delivers the end of a cancelled call by way of any other loop."""
        try:
            return super().call_soon_threadsafe(*args, **kwargs)
        except RuntimeError:
            if not self.is_closed():
                raise
            return None


class ClientThread(threading.Thread):
    """Runs a loop. A daemon, so that a program that forgets to close its client can end."""

    def __init__(self) -> None:
        super().__init__(target=self._work, name=CLIENT_THREAD, daemon=True)
        self.loop = _Loop()
        self._stopping = asyncio.Event()
        self._checked_s = self._stuck_s = 0.0

    def _work(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self.loop) as runner:
            runner.run(self._stopping.wait())

    def stop(self) -> None:
        self.loop.call_soon_threadsafe(self._stopping.set)
        while may_wait() and self.is_alive() and not self.problem():
            self.join(CHECK_S)

    def problem(self) -> str:
        """Why a caller should stop waiting; empty if it should go on. Ask again at least every `CHECK_S`.

        Only the time in which callers asked counts. A native call that holds the GIL stops them, too.
        """
        now_s = monotonic_s()
        if now_s - self._checked_s >= CHECK_S / 2:
            self._stuck_s += min(now_s - self._checked_s, CHECK_S)
            self._checked_s = now_s
            self.loop.call_soon_threadsafe(self._note_progress)
        if self._stuck_s > CHECK_S and _program_on(self) is None:
            self._stuck_s = 0.0  # an import is only slow, as in a throttled container
        if self._stuck_s <= STUCK_S_MAX:
            return ""
        return f"the client's thread is stuck{''.join(filter(None, map(_program_on, (self, *_pollers()))))}"

    def _note_progress(self) -> None:
        if not any(map(_program_on, _pollers())):
            self._stuck_s = 0.0


def _pollers() -> list[threading.Thread]:
    return [each for each in threading.enumerate() if GRPC_POLLER in each.name]


def _program_on(thread: threading.Thread) -> str | None:
    """Where a thread of ours or of gRPC runs the program's code, as a clause; empty if it runs none.

    None within an import, which runs modules and import hooks, unless a finalizer has interrupted that.
    """
    if pauses_collector := sys.version_info < (3, 11, 9) and gc.isenabled():
        gc.disable()  # there a finalizer within the next call can freeze Python
    try:
        top = sys._current_frames().get(thread.ident or 0)  # noqa: SLF001 - documented, despite its name
    finally:
        if pauses_collector:
            gc.enable()
    stack = list(takewhile(lambda each: each[0].f_code.co_qualname != "Thread.run", walk_stack(top) if top else ()))
    is_finalizing = any(frame.f_code.co_qualname.endswith(("__del__", "finalize.__call__")) for frame, _ in stack)
    if not is_finalizing and any(frame.f_code.co_filename.startswith("<frozen importlib") for frame, _ in stack):
        return None
    for frame, line in stack:
        if not f"{frame.f_globals.get('__name__')}.".startswith((*HIDDEN, "threading.", "selectors.")):
            return f" in a finalizer of this program, at {frame.f_code.co_filename}:{line}"
    return ""


def may_wait() -> bool:
    """Whether this thread can wait for a call. The two that carry calls cannot."""
    name = threading.current_thread().name
    return name != CLIENT_THREAD and GRPC_POLLER not in name


class _Process:
    """What the portals of a process share, and what a fork does to it."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.portals: set[object] = set()
        self.thread: ClientThread | None = None
        self.exits: set[object] = set()
        """The exits of blocks that were sent, and have not ended."""
        self.probe_stoppers: set[Callable[[], None]] = set()
        """Each stops the probe of an outage, unless an open client needs it."""
        self.connects_until_s = 0.0
        """Until when a client that has closed may still be connecting."""
        self.fork_waited_s = float("-inf")
        """When a fork last had to wait long for that."""
        self.pid = os.getpid()
        self.refusal = ""
        """Why this forked child cannot use gRPC; empty if it can."""
        self._closed_since_fork = self._forks_with_grpc = self._watches_forks = False
        self._forks = 0
        """How many are between their hooks."""

    def add(self, portal: object) -> ClientThread:
        """Call it under `lock`. Raises a `RuntimeError` that says what to do, where the client would hang."""
        refuse_if_forked()
        if library := _green_library():
            raise RuntimeError(GREEN_THREADS.format(library=library))
        self._watch_forks()
        if self.thread is None:
            thread = ClientThread()
            thread.start()
            self.thread = thread
        self.portals.add(portal)
        return self.thread

    def remove(self, portal: object) -> bool:
        """Call it under `lock`. Returns whether it was the last one, whose thread has to be stopped."""
        self.portals.discard(portal)
        if not self.portals:
            self.thread = None
            self._closed_since_fork = True
        return not self.portals

    def wait_for_exits(self) -> None:
        """Wait for them, before something for which their blocks must be over."""
        until_s = monotonic_s() + EXITS_S_MAX
        while not is_forked() and self.exits and may_wait() and monotonic_s() < until_s:
            time.sleep(POLL_S)

    def stop_unused_probes(self) -> None:
        """Call it before a fork or an exit. A program that has closed its clients expects gRPC to have stopped."""
        if not is_forked() and may_wait():
            for stop in self.probe_stoppers.copy():
                stop()

    def _watch_forks(self) -> None:
        """Begins with the first connection, since an import must change nothing."""
        if not self._watches_forks:
            self._watches_forks = True
            at_fork(ForkStep.CONNECTIONS, before=self._before_fork, in_parent=self._after_fork, in_child=is_forked)
            atexit.register(self.stop_unused_probes)
            atexit.register(self.wait_for_exits)  # also, a child that was forked from C may not have found out yet

    def _before_fork(self) -> None:
        is_forked()
        self._forks += 1
        if self.refusal:
            return
        self.wait_for_exits()
        self.stop_unused_probes()
        if self.portals and not fork_handlers_are_off():
            logger.warning("forking while connected: gRPC's fork handlers may crash the child; set %s=0", SETTING)
        if self._closed_since_fork and not self.portals:
            self._closed_since_fork = False
            _wait_for_grpc_to_stop()
        self._forks_with_grpc = _grpc_is_running()
        if self.portals or self._forks_with_grpc:
            import_module("ctypes")  # only a fork needs it, and the child of a threaded process should load no library

    def _after_fork(self) -> None:
        self._forks -= 1

    def note_fork(self) -> None:
        """Runs in the child: in its fork hook, or else when it first uses the client."""
        self.lock = threading.RLock()
        if self.portals or (self._forks_with_grpc if self._forks else _lacks_a_poller()):
            is_from_c = not self._forks and (self._watches_forks or "uwsgi" in sys.modules)
            self.refusal = self.refusal or (FORKED_FROM_C if is_from_c else FORKED)
            ctypes = import_module("ctypes")
            # Never freed, not even at exit: gRPC's finalizers would shut down sockets that the parent uses.
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(self))
        self.pid = os.getpid()
        self._forks = 0


def _green_library() -> str:
    """The library that has replaced what the client's loop needs; empty if none has. Green sockets alone do no harm."""
    for library, module, ask, parts in (
        ("gevent", "gevent.monkey", "is_module_patched", ("threading", "selectors")),
        ("eventlet", "eventlet.patcher", "is_monkey_patched", ("thread",)),
    ):
        if (is_patched := getattr(sys.modules.get(module), ask, None)) and any(map(is_patched, parts)):
            return library
    return ""


def let_grpc_stop(within_s: float) -> None:
    if _grpc_is_running():
        gc.collect()  # gRPC stops when its last object is freed, which may be part of a reference cycle
    began_s = monotonic_s()
    while _grpc_is_running() and monotonic_s() < began_s + within_s:
        time.sleep(POLL_S)
    if min(monotonic_s(), PROCESS.connects_until_s) > began_s + NOTICED_WAIT_S:
        PROCESS.fork_waited_s = monotonic_s()


def _wait_for_grpc_to_stop() -> None:
    let_grpc_stop(max(GRPC_STOP_S_MAX, PROCESS.connects_until_s - monotonic_s()))
    if _grpc_is_running() and turn_fork_handlers_off():
        logger.warning(
            "another library uses gRPC, and its calls will hang in the forked child, because this client has turned "
            "gRPC's fork handlers off; import that library before the first connection, or set %s=1",
            SETTING,
        )


def _grpc_is_running() -> bool:
    """Whether gRPC has threads that a forked child would lack. gRPC has no API for this, so thread names decide."""
    if _pollers():
        return True
    for task in TASKS.glob("*") if fork_handlers_are_off() else ():
        with suppress(OSError):  # it has just ended
            if (task / "comm").read_bytes().startswith(GRPC_THREAD_NAMES):
                return True
    return False


def _lacks_a_poller() -> bool:
    """Whether a fork that none of our hooks saw has left gRPC's poller behind.

    After a fork from C, Python still lists that thread. After another one it knows it, but has no public list.
    """
    if TASKS.exists() and any(not (TASKS / str(each.native_id)).exists() for each in _pollers()):
        return True
    return any(GRPC_POLLER in each.name for each in set(getattr(threading, "_dangling", ())) - set(_pollers()))


PROCESS = _Process()


def is_forked() -> bool:
    """Whether this process was forked from one in which gRPC ran. Whatever is open here belongs to that one."""
    if os.getpid() != PROCESS.pid:
        PROCESS.note_fork()
    return bool(PROCESS.refusal)


def refuse_if_forked() -> None:
    """Raise a `RuntimeError` that says what to do, where using gRPC would hang or harm the parent process."""
    if is_forked():
        raise RuntimeError(PROCESS.refusal)
