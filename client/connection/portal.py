"""Runs calls and heartbeats on the client's own thread, where the program cannot block them.

`blocking`, `iterating` and `entering` turn an asynchronous method into a synchronous one with the same types.

- A caller that is interrupted cancels the work it waits for. So does one that finds the thread stuck.
- The exit of a block is never lost. Where nobody can wait for it, it is sent, and goes on by itself.

This module knows nothing of leases, sessions or calls.
"""

import asyncio
import inspect
import sys
import threading
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from concurrent.futures import CancelledError
from contextlib import AbstractAsyncContextManager, closing, suppress
from contextvars import copy_context
from functools import WRAPPER_ASSIGNMENTS, partial
from types import TracebackType
from typing import Any, Concatenate, Generic, NoReturn, ParamSpec, Protocol, Self, TypeVar, cast
from weakref import WeakValueDictionary

from garbagetruck.client.connection.process import CHECK_S, PROCESS, ClientThread, is_forked, logger, may_wait
from garbagetruck.client.connection.tracebacks import ShortTracebacks, short_traceback
from garbagetruck.client.errors import OutcomeUnknown

T = TypeVar("T")
S = TypeVar("S")
ResultT_co = TypeVar("ResultT_co", covariant=True)
P = ParamSpec("P")

Leave = Callable[[BaseException | None], Awaitable[bool | None]]
"""The exit of a block. It takes the body's exception."""

NOT_CONNECTED = "not connected; use `async with garbagetruck.connect(...)` or `with garbagetruck.connect_sync(...)`"
CANNOT_WAIT = "a finalizer that runs on the client's own thread cannot wait for a call"

WAKE_S_MAX = 0.25
"""A program's loop polls this often while it waits for the client's thread.

Other threads cannot wake it once a forked child has closed its copy of that loop.
"""
CLOSED_GENERATOR_S_MAX = 0.5
"""How long a generator that is closed waits for its block's exit. The garbage collector may close it under any lock."""


class _Job(Generic[T]):
    """A task on the client's loop, as another thread sees it. That loop calls `notify` when the task has ended."""

    __slots__ = ("awaitable", "context", "loop", "notify", "task")
    loop: asyncio.AbstractEventLoop
    task: asyncio.Future[T]

    def __init__(self, awaitable: Awaitable[T], notify: Callable[["_Job[T]"], None]) -> None:
        self.awaitable = awaitable
        self.notify = notify
        self.context = copy_context()

    def give_up(self, undo: Callable[[T], object] | None = None, *, cancels: bool = True) -> None:
        """Cancel the task after its first step, so that its `finally` clauses run. Only `undo` gets its result."""

        def discard(task: asyncio.Future[T]) -> None:
            if not task.cancelled() and task.exception() is None and undo is not None:
                undo(task.result())

        def give_up() -> None:
            self.task.add_done_callback(discard)
            if cancels:
                self.task.cancel()

        self.loop.call_soon_threadsafe(self.loop.call_soon, give_up)


class _Bridge:
    """Carries jobs from a program's loop to the client's and back. Those of one turn cross with a single wake-up."""

    def __init__(self, submit: Callable[[list[_Job[Any]]], ClientThread], forget: Callable[[], object]) -> None:
        self._loop = asyncio.get_running_loop()
        self._submit = submit
        self._forget = forget
        self._thread: ClientThread | None = None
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
                job.give_up()
                if job in self._waiters:
                    await self._wait(job)
            raise
        with short_traceback:
            return job.task.result()

    def _wait(self, job: _Job[Any]) -> asyncio.Future[None]:
        waiter = self._waiters[job] = self._loop.create_future()
        return waiter

    def _send(self) -> None:
        jobs = self._outgoing
        self._outgoing = []
        try:
            if jobs:
                self._thread = self._submit(jobs)
        except RuntimeError as error:
            self._wake(jobs, partial(RuntimeError, str(error)))

    def _notify(self, job: _Job[Any]) -> None:
        self._ended.append(job)
        if len(self._waiters) == 1:  # no other job can end in this turn
            self._send_back()
        elif len(self._ended) == 1:
            job.loop.call_soon(self._send_back)

    def _send_back(self) -> None:
        jobs = self._ended
        self._ended = []
        with suppress(RuntimeError):  # the program's loop was closed
            self._loop.call_soon_threadsafe(self._wake, jobs)

    def _wake(self, jobs: list[_Job[Any]], error: Callable[[], Exception] | None = None) -> None:
        for job in jobs:
            waiter = self._waiters.pop(job, None)
            if waiter is None or waiter.done():
                continue
            if error:
                waiter.set_exception(error())
            else:
                waiter.set_result(None)
        if not self._waiters:
            self._timer.cancel()
            self._forget()

    def _poll(self) -> None:
        self._timer = self._loop.call_later(WAKE_S_MAX, self._poll)
        if is_forked():
            self._wake(list(self._waiters), partial(RuntimeError, PROCESS.refusal))
        elif self._thread is not None and (problem := self._thread.problem()):
            stuck = [each for each in self._waiters if hasattr(each, "loop")]
            for job in stuck:
                job.give_up()
            self._wake(stuck, partial(OutcomeUnknown, problem))


class Portal:
    """Submits work to the client's thread. `with` opens and closes it; closing cancels work in flight.

    `owner` is kept from being finalized while the portal is open, and for ever in a process that is forked meanwhile.
    """

    def __init__(self, owner: object = None) -> None:
        self._owner = owner
        self._thread: ClientThread | None = None
        self._jobs: set[_Job[Any]] = set()
        self._bridges = WeakValueDictionary[asyncio.AbstractEventLoop, _Bridge]()
        """Its loop keeps each alive. After that is closed, the garbage collector must reach its tasks' blocks."""

    def __enter__(self) -> Self:
        is_forked()  # a child needs a new lock
        with PROCESS.lock:
            assert self._thread is None or is_forked(), "started twice"
            self._thread = PROCESS.add(self)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        thread = self._thread
        if thread is None or not self.is_open:
            return
        with PROCESS.lock:
            self._thread = None
            for job in self._jobs.copy():
                job.give_up()
            was_last = PROCESS.remove(self)
        if was_last:
            thread.stop()

    @property
    def is_open(self) -> bool:
        """Whether the thread can take work. It cannot in a forked child, or while the interpreter shuts down."""
        return self._thread is not None and not sys.is_finalizing() and not is_forked()

    def run(self, awaitable: Awaitable[T], undo: Callable[[T], object] | None = None) -> T:
        """Block until something is done on the client's thread; returns or raises what it does.

        If the caller stops waiting and the work succeeds all the same, that thread calls `undo` with the result. Raises
        `OutcomeUnknown` if that thread is stuck, or if the caller is one that cannot wait for it.
        """
        (ended := threading.Lock()).acquire()  # a bare lock, because a finalizer may run while any other is held
        job = _Job(awaitable, lambda _: ended.release())
        thread = self._submit([job])
        if not may_wait():
            job.give_up(undo, cancels=False)
            raise OutcomeUnknown(f"{CANNOT_WAIT}, so the call was sent, but its outcome is unknown")
        try:
            _wait_for(ended, thread)
        except BaseException:
            job.give_up(undo)
            raise
        if job.task.cancelled():
            raise CancelledError
        with short_traceback:
            return job.task.result()

    def leave(self, leave: Leave, error: BaseException | None) -> bool | None:
        """As `run`, for the exit of a synchronous block. It is only sent where waiting could block for ever."""
        if waits_for_exit(error):
            return self.run(leave(error))
        self.send(leave, error, wait_s=CLOSED_GENERATOR_S_MAX if may_wait() and not PROCESS.exits else 0.0)
        return None

    def send(self, leave: Leave, error: BaseException | None, *, wait_s: float = 0.0) -> None:
        """Begin the exit of a block, which goes on by itself. Only the log hears of its failure."""

        def end(job: _Job[Any]) -> None:
            PROCESS.exits.discard(job)
            ended.release()
            if not job.task.cancelled() and (failure := job.task.exception()) is not None:
                logger.warning("a block was ended in the background, and that failed: %s", failure)

        (ended := threading.Lock()).acquire()
        # With `GeneratorExit` itself, the exit would be sent on once more.
        job = _Job(leave(asyncio.CancelledError() if isinstance(error, GeneratorExit) else error), end)
        PROCESS.exits.add(job)
        try:
            self._submit([job])
        except RuntimeError:  # another thread has just closed the client, which ends the block
            PROCESS.exits.discard(job)
            return
        ended.acquire(timeout=wait_s)

    def run_async(self, awaitable: Awaitable[T]) -> Awaitable[T]:
        """As `run`, from any event loop. When cancelled, it waits until the work has ended."""
        if is_forked():
            self._refuse([awaitable])
        loop = asyncio.get_running_loop()
        if (thread := self._thread) is not None and thread.loop is loop:
            return awaitable
        if (bridge := self._bridges.get(loop)) is None:
            bridge = self._bridges[loop] = _Bridge(self._submit, partial(self._bridges.pop, loop, None))
        return bridge.run(awaitable)

    def iterate(self, iterator: AsyncIterator[T]) -> Iterator[T]:
        """Advance an asynchronous iterator on the client's thread, and yield its items."""
        try:
            with short_traceback:
                while found := self.run(_next(iterator)):
                    yield found[0]
        finally:
            if self.is_open:
                self.leave(lambda _: _close(iterator), sys.exception())

    async def iterate_async(self, iterator: AsyncIterator[T]) -> AsyncGenerator[T, None]:
        """As `iterate`, from any event loop."""
        try:
            with short_traceback:
                while found := await self.run_async(_next(iterator)):
                    yield found[0]
        finally:
            if self.is_open:
                await self.run_async(_close(iterator))

    def _submit(self, jobs: list[_Job[Any]]) -> ClientThread:
        is_forked()  # a child needs a new lock
        with PROCESS.lock:
            if (thread := self._thread) is None or not self.is_open:
                self._refuse([job.awaitable for job in jobs])
            for job in jobs:
                job.loop = thread.loop
            self._jobs.update(jobs)
            thread.loop.call_soon_threadsafe(self._start, jobs)
        return thread

    def _refuse(self, work: list[Awaitable[Any]]) -> NoReturn:
        for each in work:
            if isinstance(each, Coroutine):
                each.close()
        raise RuntimeError(PROCESS.refusal or NOT_CONNECTED)

    def _start(self, jobs: list[_Job[Any]]) -> None:
        for job in jobs:
            job.task = job.context.run(asyncio.ensure_future, job.awaitable, loop=job.loop)
            job.task.add_done_callback(partial(self._end, job))

    def _end(self, job: _Job[Any], _: object) -> None:
        self._jobs.discard(job)
        job.notify(job)


def waits_for_exit(error: BaseException | None) -> bool:
    """Whether this thread waits for the exit of a synchronous block whose body raised `error`."""
    return may_wait() and not isinstance(error, GeneratorExit)


def _wait_for(ended: threading.Lock, thread: ClientThread) -> None:
    while not ended.acquire(timeout=CHECK_S):
        if problem := thread.problem():
            raise OutcomeUnknown(problem)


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
        if self._portal.is_open:
            return self._portal.leave(
                lambda given: self._context.__aexit__(None if given is None else type(given), given, traceback), error
            )
        leaving = self._context.__aexit__(kind, error, traceback)
        with closing(leaving), suppress(StopIteration):  # it may have nothing left to wait for
            leaving.send(None)
            raise RuntimeError(NOT_CONNECTED)
        return None


class SyncMethod(Protocol[P, ResultT_co]):
    """How a type checker sees the result of `sync_method`."""

    def __get__(self, wrapper: SyncWrapper[Any], owner: type[SyncWrapper[Any]], /) -> Callable[P, ResultT_co]: ...


def sync_method(
    method: Callable[Concatenate[Any, P], Any], act: Callable[[SyncWrapper[Any], Any], S]
) -> SyncMethod[P, S]:
    """Make a method of a `SyncWrapper` from one of the object that it wraps. `act` gets that one's result.

    It is a plain function, because `unittest.mock` takes nothing else for a method. It has no `__wrapped__`, behind
    which `mock` would find a coroutine function.
    """

    def call(self: SyncWrapper[Any], /, *args: P.args, **kwargs: P.kwargs) -> S:
        with short_traceback:
            return act(self, method(self.wrapped, *args, **kwargs))

    for name in WRAPPER_ASSIGNMENTS:
        setattr(call, name, getattr(method, name))
    call.__signature__ = inspect.signature(method)  # type: ignore[attr-defined]  # read by inspect
    return cast("SyncMethod[P, S]", call)


def blocking(method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]) -> SyncMethod[P, T]:
    """Make a method that blocks until the asynchronous one is done."""
    return sync_method(method, lambda wrapper, coroutine: wrapper.portal.run(coroutine))


def blocking_as(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
    wrap: Callable[[Portal, T], S],
    undo: Callable[[Any, T], object] = lambda _wrapped, _result: None,
) -> SyncMethod[P, S]:
    """As `blocking`; `wrap` converts the result. `undo` is a method of the wrapped object, as for `Portal.run`."""

    def act(wrapper: SyncWrapper[Any], coroutine: Awaitable[T]) -> S:
        return wrap(wrapper.portal, wrapper.portal.run(coroutine, partial(undo, wrapper.wrapped)))

    return sync_method(method, act)


def plain_as(method: Callable[Concatenate[Any, P], T], wrap: Callable[[Portal, T], S]) -> SyncMethod[P, S]:
    """Make a method from one that needs no `await`; `wrap` converts the result."""
    return sync_method(method, lambda wrapper, result: wrap(wrapper.portal, result))


def iterating(method: Callable[Concatenate[Any, P], AsyncIterator[T]]) -> SyncMethod[P, Iterator[T]]:
    """Make a method that returns an iterator in place of an asynchronous one."""
    return sync_method(method, lambda wrapper, iterator: wrapper.portal.iterate(iterator))


def entering(
    method: Callable[Concatenate[Any, P], AbstractAsyncContextManager[T]],
    wrap: Callable[[Portal, T], S],
    undo: Callable[[Any, T], object],
) -> SyncMethod[P, SyncContext[T, S]]:
    """Make a method that returns a context manager in place of an asynchronous one. `undo`: as for `blocking_as`."""
    return sync_method(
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
