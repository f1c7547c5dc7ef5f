"""Runs calls and heartbeats on the client's background thread, where the program cannot block them.

A *portal* passes work from any thread or event loop to that thread, like anyio's `BlockingPortal`. Functions such as
`make_blocking` use a portal to turn an asynchronous method into a synchronous one with the same types.

- If a caller is interrupted, or finds that the client's thread is stuck, the work that it waits for is cancelled.
- If the caller cannot wait for the exit of a `with` block, the exit runs in the background.

This module does not depend on leases, sessions or RPCs.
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
from typing import Any, Concatenate, NoReturn, Protocol, Self, cast
from weakref import WeakValueDictionary

from garbagetruck.client.connection.process import (
    CHECK_S,
    PROCESS,
    ClientThread,
    is_forked,
    logger,
    may_block_this_thread,
)
from garbagetruck.client.connection.tracebacks import ShortTracebacks, short_traceback
from garbagetruck.client.errors import OutcomeUnknown

Leave = Callable[[BaseException | None], Awaitable[bool | None]]
"""A function that runs the exit of a `with` block. It takes the body's exception, or None."""

NOT_CONNECTED = "not connected; use `async with garbagetruck.connect(...)` or `with garbagetruck.connect_sync(...)`"
CANNOT_WAIT = "a finalizer that runs on the client's own thread cannot wait for a call"

WAKE_S_MAX = 0.25
"""The interval at which the program's event loop wakes up while it waits for the client's background thread.

The loop has to poll. If the process forks and the child closes its copy of the loop, other threads can no longer wake
the parent's loop.
"""
CLOSED_GENERATOR_S_MAX = 0.5
"""How long a generator that is closed inside a `with` block waits for that block to exit.

The wait must be short, because the garbage collector may close the generator while any lock is held.
"""


class _Job[T]:
    """Another thread's handle for a task on the client's event loop. The loop calls `notify` when the task ends."""

    __slots__ = ("awaitable", "context", "loop", "notify", "task")
    loop: asyncio.AbstractEventLoop
    task: asyncio.Future[T]

    def __init__(self, awaitable: Awaitable[T], notify: Callable[[_Job[T]], None]) -> None:
        self.awaitable = awaitable
        self.notify = notify
        self.context = copy_context()

    def give_up(self, undo: Callable[[T], object] | None = None, *, cancels: bool = True) -> None:
        """Abandon the task, and cancel it unless `cancels` is False.

        The task is cancelled only after it has begun to run, so that its `finally` clauses run. If the task succeeds
        anyway, `undo` is called with the result.
        """

        def undo_result(task: asyncio.Future[T]) -> None:
            if not task.cancelled() and task.exception() is None and undo is not None:
                undo(task.result())

        def cancel_on_loop() -> None:
            self.task.add_done_callback(undo_result)
            if cancels:
                self.task.cancel()

        self.loop.call_soon_threadsafe(self.loop.call_soon, cancel_on_loop)


class _Bridge:
    """Passes jobs from one of the program's event loops to the client's loop, and passes their results back.

    All jobs of one loop iteration are passed together, so the other thread is woken only once.
    """

    def __init__(self, submit: Callable[[list[_Job[Any]]], ClientThread], on_idle: Callable[[], object]) -> None:
        self._loop = asyncio.get_running_loop()
        self._submit = submit
        self._on_idle = on_idle
        self._thread: ClientThread | None = None
        self._waiters: dict[_Job[Any], asyncio.Future[None]] = {}
        self._outgoing: list[_Job[Any]] = []
        self._ended: list[_Job[Any]] = []
        """The finished jobs that have not been passed back yet. Only the client's thread uses this list."""
        self._timer = self._loop.call_later(WAKE_S_MAX, self._fail_waiters_if_forked_or_stuck)

    async def run[T](self, awaitable: Awaitable[T]) -> T:
        """Run `awaitable` on the client's loop. If the caller is cancelled, cancel the job and wait for it to end."""
        job = _Job(awaitable, self._on_job_done)
        if not self._outgoing:
            self._loop.call_soon(self._submit_queued_jobs)
        self._outgoing.append(job)
        try:
            await self._add_waiter(job)
        except asyncio.CancelledError:
            self._submit_queued_jobs()
            if hasattr(job, "loop") and not is_forked():
                job.give_up()
                if job in self._waiters:
                    await self._add_waiter(job)
            raise
        with short_traceback:
            return job.task.result()

    def _add_waiter(self, job: _Job[Any]) -> asyncio.Future[None]:
        waiter = self._waiters[job] = self._loop.create_future()
        return waiter

    def _submit_queued_jobs(self) -> None:
        jobs = self._outgoing
        self._outgoing = []
        try:
            if jobs:
                self._thread = self._submit(jobs)
        except RuntimeError as error:
            self._wake_waiters(jobs, partial(RuntimeError, str(error)))

    def _on_job_done(self, job: _Job[Any]) -> None:
        """Queue a finished job to be passed back to the program's loop. This runs on the client's thread."""
        self._ended.append(job)
        if len(self._waiters) == 1:  # No other job can end in this iteration, so waiting would gain nothing.
            self._notify_waiters_of_ended_jobs()
        elif len(self._ended) == 1:
            job.loop.call_soon(self._notify_waiters_of_ended_jobs)

    def _notify_waiters_of_ended_jobs(self) -> None:
        jobs = self._ended
        self._ended = []
        with suppress(RuntimeError):  # The program's loop may have been closed.
            self._loop.call_soon_threadsafe(self._wake_waiters, jobs)

    def _wake_waiters(self, jobs: list[_Job[Any]], error: Callable[[], Exception] | None = None) -> None:
        """Wake the callers that wait for these jobs. If `error` is given, they raise the exception that it builds."""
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
            self._on_idle()

    def _fail_waiters_if_forked_or_stuck(self) -> None:
        """Fail the waiting callers if the process was forked or the client's thread is stuck.

        This runs periodically.
        """
        self._timer = self._loop.call_later(WAKE_S_MAX, self._fail_waiters_if_forked_or_stuck)
        if is_forked():
            self._wake_waiters(list(self._waiters), partial(RuntimeError, PROCESS.refusal))
        elif self._thread is not None and (problem := self._thread.describe_if_stuck()):
            stuck = [each for each in self._waiters if hasattr(each, "loop")]
            for job in stuck:
                job.give_up()
            self._wake_waiters(stuck, partial(OutcomeUnknown, problem))


class Portal:
    """Submits work to the client's background thread.

    A `with` block opens and closes this object, and closing cancels the work in flight. While open, it keeps the object
    `owner` from being garbage collected. A child that is forked during that time never frees `owner`.
    """

    def __init__(self, owner: object = None) -> None:
        self._owner = owner
        self._thread: ClientThread | None = None
        self._jobs: set[_Job[Any]] = set()
        self._bridges = WeakValueDictionary[asyncio.AbstractEventLoop, _Bridge]()
        """For each of the program's event loops, the bridge that passes its jobs to the client's loop.

        The references are weak, and each loop keeps its bridge alive. After a loop is closed, the garbage collector
        must be able to finalize its tasks, so that their `with` blocks end.
        """

    def __enter__(self) -> Self:
        is_forked()  # Only the side effect is needed: a forked child gets a new `PROCESS.lock`.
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
        """True if work can be submitted. This is False in a forked child, and while the interpreter shuts down."""
        return self._thread is not None and not sys.is_finalizing() and not is_forked()

    def run[T](self, awaitable: Awaitable[T], undo: Callable[[T], object] | None = None) -> T:
        """Run `awaitable` on the client's thread, block until it finishes, and return its result or raise its error.

        If the caller stops waiting but the work still succeeds, the client's thread calls `undo` with the result.
        Raises `OutcomeUnknown` if the client's thread is stuck, or if the calling thread must not wait (see
        `may_block_this_thread`).
        """
        # Wait on a plain lock instead of an `Event`, because a finalizer may call `run` while any other lock is held.
        ended = threading.Lock()
        ended.acquire()
        job = _Job(awaitable, lambda _: ended.release())
        thread = self._submit([job])
        if not may_block_this_thread():
            job.give_up(undo, cancels=False)
            raise OutcomeUnknown(f"{CANNOT_WAIT}, so the call was sent, but its outcome is unknown")
        try:
            _wait_for_job_or_stuck_thread(ended, thread)
        except BaseException:
            job.give_up(undo)
            raise
        if job.task.cancelled():
            raise CancelledError
        with short_traceback:
            return job.task.result()

    def run_block_exit(self, leave: Leave, error: BaseException | None) -> bool | None:
        """Run the exit of a synchronous `with` block, and wait for it.

        Where waiting could block forever, the exit runs in the background instead.
        """
        if may_wait_for_block_exit(error):
            return self.run(leave(error))
        may_wait_briefly = may_block_this_thread() and not PROCESS.exits
        wait_s = CLOSED_GENERATOR_S_MAX if may_wait_briefly else 0.0
        self.exit_in_background(leave, error, wait_s=wait_s)
        return None

    def exit_in_background(self, leave: Leave, error: BaseException | None, *, wait_s: float = 0.0) -> None:
        """Start the exit of a `with` block in the background, and wait at most `wait_s` for it. Failures are logged."""

        def on_exit_done(job: _Job[Any]) -> None:
            PROCESS.exits.discard(job)
            ended.release()
            if not job.task.cancelled() and (failure := job.task.exception()) is not None:
                logger.warning("a `with` block's exit ran in the background, and failed: %s", failure)

        ended = threading.Lock()
        ended.acquire()
        if isinstance(error, GeneratorExit):
            # The block's exit must not receive `GeneratorExit`, which would make it move itself to the background
            # again.
            error = asyncio.CancelledError()
        job = _Job(leave(error), on_exit_done)
        PROCESS.exits.add(job)
        try:
            self._submit([job])
        except RuntimeError:  # Another thread has just closed the client, which also ends the block.
            PROCESS.exits.discard(job)
            return
        ended.acquire(timeout=wait_s)

    def run_async[T](self, awaitable: Awaitable[T]) -> Awaitable[T]:
        """Run `awaitable` on the client's thread, and return an awaitable for the current event loop.

        If the caller is cancelled, it cancels the work and waits for it to end.
        """
        if is_forked():
            self._raise_not_connected([awaitable])
        loop = asyncio.get_running_loop()
        thread = self._thread
        if thread is not None and thread.loop is loop:
            return awaitable
        if (bridge := self._bridges.get(loop)) is None:
            bridge = self._bridges[loop] = _Bridge(self._submit, partial(self._bridges.pop, loop, None))
        return bridge.run(awaitable)

    def iterate[T](self, iterator: AsyncIterator[T]) -> Iterator[T]:
        """Advance an asynchronous iterator on the client's thread, and yield its items."""
        try:
            with short_traceback:
                while found := self.run(_next_item(iterator)):
                    yield found[0]
        finally:
            if self.is_open:
                self.run_block_exit(lambda _: _close_iterator(iterator), sys.exception())

    async def iterate_async[T](self, iterator: AsyncIterator[T]) -> AsyncGenerator[T]:
        """Advance an asynchronous iterator on the client's thread, and yield its items on the current event loop."""
        try:
            with short_traceback:
                while found := await self.run_async(_next_item(iterator)):
                    yield found[0]
        finally:
            if self.is_open:
                await self.run_async(_close_iterator(iterator))

    def _submit(self, jobs: list[_Job[Any]]) -> ClientThread:
        """Schedule the jobs on the client's thread, and return that thread.

        Raises `RuntimeError` if this `Portal` is closed.
        """
        is_forked()  # Only the side effect is needed: a forked child gets a new `PROCESS.lock`.
        with PROCESS.lock:
            thread = self._thread
            if thread is None or not self.is_open:
                self._raise_not_connected([job.awaitable for job in jobs])
            for job in jobs:
                job.loop = thread.loop
            self._jobs.update(jobs)
            thread.loop.call_soon_threadsafe(self._start_jobs, jobs)
        return thread

    def _raise_not_connected(self, work: list[Awaitable[Any]]) -> NoReturn:
        """Close the coroutines in `work`, which will never run, and raise `RuntimeError`."""
        for each in work:
            if isinstance(each, Coroutine):
                each.close()
        raise RuntimeError(PROCESS.refusal or NOT_CONNECTED)

    def _start_jobs(self, jobs: list[_Job[Any]]) -> None:
        for job in jobs:
            job.task = job.context.run(asyncio.ensure_future, job.awaitable, loop=job.loop)
            job.task.add_done_callback(partial(self._finish_job, job))

    def _finish_job(self, job: _Job[Any], _: object) -> None:
        self._jobs.discard(job)
        job.notify(job)


def may_wait_for_block_exit(error: BaseException | None) -> bool:
    """Return True if the current thread may wait while a synchronous `with` block is being exited.

    `error` is the exception that the block's body raised, if any.
    """
    return may_block_this_thread() and not isinstance(error, GeneratorExit)


def _wait_for_job_or_stuck_thread(ended: threading.Lock, thread: ClientThread) -> None:
    """Block until the lock `ended` is released. Raises `OutcomeUnknown` if the client's thread is stuck."""
    while not ended.acquire(timeout=CHECK_S):
        if problem := thread.describe_if_stuck():
            raise OutcomeUnknown(problem)


class SyncWrapper[T](ShortTracebacks):
    """The base class of synchronous wrappers around objects that live on the client's event loop."""

    def __init__(self, portal: Portal, wrapped: T) -> None:
        self.portal = portal
        self.wrapped = wrapped
        """The wrapped asynchronous object. Use it only on the client's event loop."""


class SyncContext[T, S](ShortTracebacks):
    """A synchronous context manager that enters and exits an asynchronous one on the client's thread."""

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
            return self._portal.run_block_exit(
                lambda given: self._context.__aexit__(None if given is None else type(given), given, traceback), error
            )
        leaving = self._context.__aexit__(kind, error, traceback)
        # There is no event loop any more, so the exit coroutine is stepped directly. That works if it awaits nothing.
        with closing(leaving), suppress(StopIteration):
            leaving.send(None)
            raise RuntimeError(NOT_CONNECTED)
        return None


class SyncMethod[**P, ResultT](Protocol):
    """The type of the method that `make_sync_method` returns, for type checkers."""

    def __get__(self, wrapper: SyncWrapper[Any], owner: type[SyncWrapper[Any]], /) -> Callable[P, ResultT]: ...


def make_sync_method[**P, S](
    method: Callable[Concatenate[Any, P], Any], finish_call: Callable[[SyncWrapper[Any], Any], S]
) -> SyncMethod[P, S]:
    """Build a method for a `SyncWrapper` that calls `method` on the wrapped object.

    `finish_call` receives the wrapper and what `method` returned, and produces the new method's result.

    The new method is a plain function, because `unittest.mock` recognizes nothing else as a method. It has no
    `__wrapped__` attribute, through which `mock` would find a coroutine function.
    """

    def call(self: SyncWrapper[Any], /, *args: P.args, **kwargs: P.kwargs) -> S:
        with short_traceback:
            return finish_call(self, method(self.wrapped, *args, **kwargs))

    for name in WRAPPER_ASSIGNMENTS:
        setattr(call, name, getattr(method, name))
    call.__signature__ = inspect.signature(method)  # type: ignore[attr-defined]  # `inspect` reads this.
    return cast("SyncMethod[P, S]", call)


def make_blocking[**P, T](method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]) -> SyncMethod[P, T]:
    """Build a synchronous method that runs the asynchronous `method` and blocks until it finishes."""
    return make_sync_method(method, lambda wrapper, coroutine: wrapper.portal.run(coroutine))


def make_blocking_with_converter[**P, T, S](
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
    wrap: Callable[[Portal, T], S],
    undo: Callable[[Any, T], object] = lambda _wrapped, _result: None,
) -> SyncMethod[P, S]:
    """Build a synchronous method that runs the asynchronous `method` and converts the result with `wrap`.

    `undo` is a method of the wrapped object. It receives the result if the caller has stopped waiting (see
    `Portal.run`).
    """

    def finish_call(wrapper: SyncWrapper[Any], coroutine: Awaitable[T]) -> S:
        return wrap(wrapper.portal, wrapper.portal.run(coroutine, partial(undo, wrapper.wrapped)))

    return make_sync_method(method, finish_call)


def make_converting_method[**P, T, S](
    method: Callable[Concatenate[Any, P], T], wrap: Callable[[Portal, T], S]
) -> SyncMethod[P, S]:
    """Build a wrapper method that calls the synchronous `method` and converts the result with `wrap`."""
    return make_sync_method(method, lambda wrapper, result: wrap(wrapper.portal, result))


def make_sync_iterator[**P, T](method: Callable[Concatenate[Any, P], AsyncIterator[T]]) -> SyncMethod[P, Iterator[T]]:
    """Build a synchronous method that returns an iterator where `method` returns an asynchronous iterator."""
    return make_sync_method(method, lambda wrapper, iterator: wrapper.portal.iterate(iterator))


def make_sync_context[**P, T, S](
    method: Callable[Concatenate[Any, P], AbstractAsyncContextManager[T]],
    wrap: Callable[[Portal, T], S],
    undo: Callable[[Any, T], object],
) -> SyncMethod[P, SyncContext[T, S]]:
    """Build a synchronous method that returns a context manager where `method` returns an asynchronous one.

    `wrap` and `undo` apply to the result of entering, as in `make_blocking_with_converter`.
    """
    return make_sync_method(
        method, lambda wrapper, context: SyncContext(wrapper.portal, context, wrap, partial(undo, wrapper.wrapped))
    )


async def _next_item[T](iterator: AsyncIterator[T]) -> list[T]:
    """Return a list that contains the iterator's next item, or an empty list if the iterator is exhausted."""
    try:
        return [await anext(iterator)]
    except StopAsyncIteration:
        return []


async def _close_iterator[T](iterator: AsyncIterator[T]) -> None:
    if isinstance(iterator, AsyncGenerator):
        await iterator.aclose()
