"""Runs calls and heartbeats on the client's own thread, where the program cannot block them.

`blocking`, `iterating` and `entering` turn an asynchronous method into a synchronous one with the same types.

- All open portals of a process share one thread, which ends with the last of them.
- A caller that is interrupted cancels the work it waits for.
- A forked child neither uses nor closes anything that its parent had open.

This module knows nothing of leases, sessions or calls.
"""

import asyncio
import gc
import os
import selectors
import sys
import threading
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import CancelledError, Future
from contextlib import AbstractAsyncContextManager, closing, suppress
from contextvars import copy_context
from functools import partial, wraps
from importlib import import_module
from pathlib import Path
from types import TracebackType
from typing import Any, Concatenate, Generic, NoReturn, ParamSpec, Self, TypeVar

from typing_extensions import override

from garbagetruck.base.forking import fork_handlers_are_off
from garbagetruck.client.connection.tracebacks import ShortTracebacks, short_traceback
from garbagetruck.client.logs import logger_of
from garbagetruck.client.world import monotonic_s

T = TypeVar("T")
S = TypeVar("S")
P = ParamSpec("P")

FORKED = (
    "this process was forked while its parent had a gRPC connection open, and gRPC does not survive that: "
    "connect only after forking, close first, or use spawn"
)
NOT_CONNECTED = "not connected; use `async with garbagetruck.connect(...)` or `with garbagetruck.connect_sync(...)`"

WAKE_S_MAX = 0.25
"""A program's loop polls this often while it waits for the client's thread.

Other threads cannot wake it once a forked child has closed its copy of that loop.
"""
GRPC_STOP_S_MAX = 2.0
"""How long the first fork after closing waits for gRPC's threads to end, in seconds."""
GRPC_STOP_POLL_S = 0.005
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


class _Thread(threading.Thread):
    """Runs a loop. A daemon, so that a program that forgets to close its client can end."""

    def __init__(self) -> None:
        super().__init__(target=self._work, name="garbagetruck-client", daemon=True)
        self.loop = _Loop()
        self.stopping = asyncio.Event()

    def _work(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self.loop) as runner:
            runner.run(self.stopping.wait())


class _Process:
    """What the portals of a process share, and what a fork does to it."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.portals: set[Portal] = set()
        self.thread: _Thread | None = None
        self.inherited_grpc = False
        self.closed_since_fork = False
        self._forks_with_grpc = False
        self._first_pid = os.getpid()
        self._watches_forks = False

    def watch_forks(self) -> None:
        """Begins with the first connection, since an import must change nothing."""
        if self._watches_forks or not hasattr(os, "register_at_fork"):
            return
        self._watches_forks = True
        os.register_at_fork(before=self.before_fork, after_in_child=self.after_fork_in_child)
        # No hook saw earlier forks. Python still knows the threads that they left behind, but has no public list.
        threads = getattr(threading, "_dangling", ()) if os.getpid() != self._first_pid else ()
        self.inherited_grpc = any(GRPC_POLLER in each.name for each in set(threads) - set(threading.enumerate()))

    def before_fork(self) -> None:
        if self.portals and not fork_handlers_are_off():
            logger.warning(
                "forking while connected: gRPC's fork handlers may crash the child; set GRPC_ENABLE_FORK_SUPPORT=0"
            )
        if self.closed_since_fork and not self.portals:
            self.closed_since_fork = False
            if _grpc_is_running():
                gc.collect()  # gRPC stops when its last object is freed, which may be part of a reference cycle
            until = monotonic_s() + GRPC_STOP_S_MAX
            while _grpc_is_running() and monotonic_s() < until:
                time.sleep(GRPC_STOP_POLL_S)
        self._forks_with_grpc = _grpc_is_running()
        if self.portals or self._forks_with_grpc:
            import_module("ctypes")  # only a fork needs it, and the child of a threaded process should load no library

    def after_fork_in_child(self) -> None:
        self.lock = threading.RLock()
        if self.portals or self._forks_with_grpc:
            self.inherited_grpc = True
            ctypes = import_module("ctypes")
            # Never freed, not even at exit: gRPC's finalizers would shut down sockets that the parent uses.
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(self))


def _grpc_is_running() -> bool:
    """Whether gRPC has threads that a forked child would lack. gRPC has no API for this, so thread names decide."""
    if any(GRPC_POLLER in thread.name for thread in threading.enumerate()):
        return True
    for task in Path("/proc/self/task").glob("*") if fork_handlers_are_off() else ():
        with suppress(OSError):  # it has just ended
            if (task / "comm").read_bytes().startswith(GRPC_THREAD_NAMES):
                return True
    return False


_process = _Process()


def is_forked() -> bool:
    """Whether this process was forked from one in which gRPC ran. Whatever is open here belongs to that one."""
    return _process.inherited_grpc


def refuse_if_forked() -> None:
    """Raise a `RuntimeError` that says what to do, where using gRPC would hang or harm the parent process."""
    if is_forked():
        raise RuntimeError(FORKED)


class _Job(Generic[T]):
    """A task on the client's loop, as another thread sees it. That loop calls `notify` when the task has ended."""

    __slots__ = ("awaitable", "context", "loop", "notify", "task")
    loop: asyncio.AbstractEventLoop
    task: asyncio.Future[T]

    def __init__(self, awaitable: Awaitable[T], notify: Callable[["_Job[T]"], None]) -> None:
        self.awaitable = awaitable
        self.notify = notify
        self.context = copy_context()

    def cancel(self, undo: Callable[[T], object] | None = None) -> None:
        """Cancel the task after its first step, so that its `finally` clauses run. Only `undo` gets its result."""

        def discard(task: asyncio.Future[T]) -> None:
            if not task.cancelled() and task.exception() is None and undo is not None:
                undo(task.result())

        def cancel() -> None:
            self.task.add_done_callback(discard)
            self.task.cancel()

        self.loop.call_soon_threadsafe(self.loop.call_soon, cancel)


class _Bridge:
    """Carries jobs from a program's loop to the client's and back. Those of one turn cross with a single wake-up."""

    def __init__(self, submit: Callable[[list[_Job[Any]]], None], forget: Callable[[], object]) -> None:
        self._loop = asyncio.get_running_loop()
        self._submit = submit
        self._forget = forget
        self._waiters: dict[_Job[Any], asyncio.Future[None]] = {}
        self._outgoing: list[_Job[Any]] = []
        self._ended: list[_Job[Any]] = []
        """Belongs to the client's thread."""
        self._timer = self._loop.call_later(WAKE_S_MAX, self._poll)

    async def run(self, awaitable: Awaitable[T]) -> T:
        job = _Job(awaitable, self._notify)
        if not self._outgoing:
            self._loop.call_soon(self._send)
        self._outgoing.append(job)
        try:
            await self._wait(job)
        except asyncio.CancelledError:
            self._send()
            if hasattr(job, "loop") and not is_forked():
                job.cancel()
                if job in self._waiters:
                    await self._wait(job)
            raise
        with short_traceback:
            return job.task.result()

    def _wait(self, job: _Job[Any]) -> asyncio.Future[None]:
        waiter = self._waiters[job] = self._loop.create_future()
        return waiter

    def _send(self) -> None:
        jobs, self._outgoing = self._outgoing, []
        try:
            if jobs:
                self._submit(jobs)
        except RuntimeError as error:
            self._wake(jobs, str(error))

    def _notify(self, job: _Job[Any]) -> None:
        self._ended.append(job)
        if len(self._waiters) == 1:  # no other job can end in this turn
            self._send_back()
        elif len(self._ended) == 1:
            job.loop.call_soon(self._send_back)

    def _send_back(self) -> None:
        jobs, self._ended = self._ended, []
        with suppress(RuntimeError):  # the program's loop was closed
            self._loop.call_soon_threadsafe(self._wake, jobs)

    def _wake(self, jobs: list[_Job[Any]], problem: str = "") -> None:
        for job in jobs:
            waiter = self._waiters.pop(job, None)
            if waiter is None or waiter.done():
                continue
            if problem:
                waiter.set_exception(RuntimeError(problem))
            else:
                waiter.set_result(None)
        if not self._waiters:
            self._timer.cancel()
            self._forget()

    def _poll(self) -> None:
        self._timer = self._loop.call_later(WAKE_S_MAX, self._poll)
        if is_forked():
            self._wake(list(self._waiters), FORKED)


class Portal:
    """Submits work to the client's thread. `with` opens and closes it; closing cancels work in flight.

    `owner` is kept from being finalized while the portal is open, and for ever in a process that is forked meanwhile.
    """

    def __init__(self, owner: object = None) -> None:
        self._owner = owner
        self._thread: _Thread | None = None
        self._jobs: set[_Job[Any]] = set()
        self._bridges: dict[asyncio.AbstractEventLoop, _Bridge] = {}

    def __enter__(self) -> Self:
        with _process.lock:
            _process.watch_forks()
            refuse_if_forked()
            assert self._thread is None, "started twice"
            if _process.thread is None:
                thread = _Thread()
                thread.start()
                _process.thread = thread
            self._thread = _process.thread
            _process.portals.add(self)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        thread = self._thread
        if thread is None or not self.is_open:
            return
        with _process.lock:
            self._thread = None
            for job in self._jobs.copy():
                job.cancel()
            _process.portals.discard(self)
            if _process.portals:
                return
            _process.thread, _process.closed_since_fork = None, True
        thread.loop.call_soon_threadsafe(thread.stopping.set)
        if thread is not threading.current_thread():
            thread.join()

    @property
    def is_open(self) -> bool:
        """Whether the thread can take work. It cannot in a forked child, or while the interpreter shuts down."""
        return self._thread is not None and not sys.is_finalizing() and not is_forked()

    def run(self, awaitable: Awaitable[T], undo: Callable[[T], object] | None = None) -> T:
        """Block until something is done on the client's thread; returns or raises what it does.

        If the caller is interrupted and the work succeeds all the same, that thread calls `undo` with the result.
        """
        ended: Future[asyncio.Future[T]] = Future()
        job = _Job(awaitable, lambda job: ended.set_result(job.task))
        self._submit([job])
        try:
            task = ended.result()
        except BaseException:
            job.cancel(undo)
            raise
        if task.cancelled():
            raise CancelledError
        with short_traceback:
            return task.result()

    def run_async(self, awaitable: Awaitable[T]) -> Awaitable[T]:
        """As `run`, from any event loop. When cancelled, it waits until the work has ended."""
        if is_forked():
            self._refuse([awaitable])
        loop = asyncio.get_running_loop()
        if (thread := self._thread) is not None and thread.loop is loop:
            return awaitable
        if loop not in self._bridges:
            self._bridges[loop] = _Bridge(self._submit, partial(self._bridges.pop, loop, None))
        return self._bridges[loop].run(awaitable)

    def iterate(self, iterator: AsyncIterator[T]) -> Iterator[T]:
        """Advance an asynchronous iterator on the client's thread, and yield its items."""
        try:
            with short_traceback:
                while found := self.run(_next(iterator)):
                    yield found[0]
        finally:
            # The garbage collector may come here on the client's thread, whose loop then closes the iterator itself.
            if self.is_open and self._thread is not threading.current_thread():
                self.run(_close(iterator))

    async def iterate_async(self, iterator: AsyncIterator[T]) -> AsyncGenerator[T, None]:
        """As `iterate`, from any event loop."""
        try:
            with short_traceback:
                while found := await self.run_async(_next(iterator)):
                    yield found[0]
        finally:
            if self.is_open:
                await self.run_async(_close(iterator))

    def _submit(self, jobs: list[_Job[Any]]) -> None:
        with _process.lock:
            if self._thread is None or not self.is_open:
                self._refuse([job.awaitable for job in jobs])
            for job in jobs:
                job.loop = self._thread.loop
            self._jobs.update(jobs)
            self._thread.loop.call_soon_threadsafe(self._start, jobs)

    def _refuse(self, work: list[Awaitable[Any]]) -> NoReturn:
        for each in work:
            if isinstance(each, Coroutine):
                each.close()
        raise RuntimeError(FORKED if is_forked() else NOT_CONNECTED)

    def _start(self, jobs: list[_Job[Any]]) -> None:
        for job in jobs:
            job.task = job.context.run(asyncio.ensure_future, job.awaitable, loop=job.loop)
            job.task.add_done_callback(partial(self._end, job))

    def _end(self, job: _Job[Any], _: object) -> None:
        self._jobs.discard(job)
        job.notify(job)


class SyncWrapper(ShortTracebacks, Generic[T]):
    """The synchronous side of an object that lives on a portal's loop."""

    def __init__(self, portal: Portal, wrapped: T) -> None:
        self.portal = portal
        self.wrapped = wrapped
        """The asynchronous object itself; touch it on its loop only."""


class SyncContext(ShortTracebacks, Generic[T, S]):
    """The synchronous side of an asynchronous context manager."""

    def __init__(
        self,
        portal: Portal,
        context: AbstractAsyncContextManager[T],
        wrap: Callable[[Portal, T], S],
        undo: Callable[[T], object] | None = None,
    ) -> None:
        self._undo = undo
        self._portal = portal
        self._context = context
        self._wrap = wrap

    def __enter__(self) -> S:
        return self._wrap(self._portal, self._portal.run(self._context.__aenter__(), self._undo))

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        if is_forked():
            return None
        leaving = self._context.__aexit__(kind, error, traceback)
        if self._portal.is_open:
            return self._portal.run(leaving)
        with closing(leaving), suppress(StopIteration):  # it may have nothing left to wait for
            leaving.send(None)
            raise RuntimeError(NOT_CONNECTED)
        return None


class SyncMethod(Generic[P, S]):
    """A method of a `SyncWrapper`, made from one of the object that it wraps."""

    def __init__(self, method: Callable[..., Any], act: Callable[[SyncWrapper[Any], Any], S]) -> None:
        self._method = method
        self._act = act
        self.__doc__ = method.__doc__

    def __get__(self, wrapper: SyncWrapper[Any], owner: type[SyncWrapper[Any]]) -> Callable[P, S]:
        @wraps(self._method)
        def bound(*args: P.args, **kwargs: P.kwargs) -> S:
            with short_traceback:
                return self._act(wrapper, self._method(wrapper.wrapped, *args, **kwargs))

        return bound


def blocking(method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]) -> SyncMethod[P, T]:
    """Make a method that blocks until the asynchronous one is done."""
    return SyncMethod(method, lambda wrapper, coroutine: wrapper.portal.run(coroutine))


def blocking_as(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
    wrap: Callable[[Portal, T], S],
    undo: Callable[[Any, T], object] = lambda _wrapped, _result: None,
) -> SyncMethod[P, S]:
    """As `blocking`; `wrap` converts the result. `undo` is a method of the wrapped object, as for `Portal.run`."""

    def act(wrapper: SyncWrapper[Any], coroutine: Awaitable[T]) -> S:
        return wrap(wrapper.portal, wrapper.portal.run(coroutine, partial(undo, wrapper.wrapped)))

    return SyncMethod(method, act)


def plain_as(method: Callable[Concatenate[Any, P], T], wrap: Callable[[Portal, T], S]) -> SyncMethod[P, S]:
    """Make a method from one that needs no `await`; `wrap` converts the result."""
    return SyncMethod(method, lambda wrapper, result: wrap(wrapper.portal, result))


def iterating(method: Callable[Concatenate[Any, P], AsyncIterator[T]]) -> SyncMethod[P, Iterator[T]]:
    """Make a method that returns an iterator in place of an asynchronous one."""
    return SyncMethod(method, lambda wrapper, iterator: wrapper.portal.iterate(iterator))


def entering(
    method: Callable[Concatenate[Any, P], AbstractAsyncContextManager[T]],
    wrap: Callable[[Portal, T], S],
    undo: Callable[[Any, T], object],
) -> SyncMethod[P, SyncContext[T, S]]:
    """Make a method that returns a context manager in place of an asynchronous one. `undo`: as for `blocking_as`."""
    return SyncMethod(
        method, lambda wrapper, context: SyncContext(wrapper.portal, context, wrap, partial(undo, wrapper.wrapped))
    )


async def _next(iterator: AsyncIterator[T]) -> list[T]:
    """The next item; none at the end."""
    try:
        return [await anext(iterator)]
    except StopAsyncIteration:
        return []


async def _close(iterator: AsyncIterator[T]) -> None:
    if isinstance(iterator, AsyncGenerator):
        await iterator.aclose()
