"""Two wrappers around handlers: one for replacing a handler at run time, and one for isolating a plug-in.

`Retirable` lets the registry replace a handler while calls are running. `OnOwnLoop` runs a plug-in on its own thread
and event loop, so that a slow plug-in delays only itself.

Invariants for plug-ins:

- A cancelled call returns to the node immediately, even if the plug-in ignores the cancellation.
- While `CALLS_LEFT_MAX` cancelled calls are still running, no new call starts.
- No exception in a plug-in stops its loop or the node.

The separate thread does not protect the node from native code that holds the GIL, from unbounded memory use, or from a
crash. Synchronous methods such as `canonical_target` are not isolated at all, because they run on the caller's thread.
"""

import asyncio
import concurrent.futures
import contextlib
import threading
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Any, override

import structlog

from garbagetruck.base.roots import TemporaryRoot
from garbagetruck.base.traces import Traces
from garbagetruck.cluster.handlers import AttemptError
from garbagetruck.cluster.handlers.erasing import TraceFinder
from garbagetruck.cluster.handlers.groups import GroupHandler, OnAnswer, clean_all, observe_all
from garbagetruck.cluster.handlers.interface import CleanupCall, CleanupResult, Handler, Space, Store
from garbagetruck.cluster.handlers.observations import ObserveCall

CALLS_LEFT_MAX = 16
START_S_MAX = 30.0
STOP_S_MAX = 2.0

MakeThread = Callable[[Callable[[], None], str], threading.Thread]
"""A function that takes a target and a name, and returns a daemon thread that has not been started."""


_log = structlog.get_logger(__name__)


class _Wrapper(Handler):
    """A base class that delegates every method to the wrapped handler, except `observe` and `clean`."""

    def __init__(self, inner: Handler) -> None:
        self._inner = inner
        self.scheme = inner.scheme  # type: ignore[misc]  # one class wraps handlers of any scheme

    @property
    def inner(self) -> Handler:
        return self._inner

    @override
    def check(self) -> Sequence[str]:
        return self._inner.check()

    @override
    def watched_files(self) -> Sequence[str]:
        return self._inner.watched_files()

    @override
    def canonical_target(self, parameters: Mapping[str, str]) -> str:
        return self._inner.canonical_target(parameters)

    @override
    def fences(self, parameters: Mapping[str, str]) -> bool:
        return self._inner.fences(parameters)

    @override
    def may_keep(self, parameters: Mapping[str, str]) -> bool:
        return self._inner.may_keep(parameters)

    @override
    def list_stores(self) -> Sequence[Store]:
        return self._inner.list_stores()

    @override
    def list_temporary_roots(self) -> Sequence[TemporaryRoot]:
        return self._inner.list_temporary_roots()

    @override
    def list_space(self) -> Sequence[Space]:
        return self._inner.list_space()

    @override
    async def identify_stores(self) -> Mapping[str, str]:
        return await self._inner.identify_stores()

    @override
    async def start(self) -> None:
        await self._inner.start()

    @override
    async def probe(self) -> None:
        await self._inner.probe()

    @override
    async def stop(self) -> None:
        await self._inner.stop()


# -- A loop for each plug-in -------------------------------------------------------------------------------------------


class StuckError(AttemptError):
    """Too many cancelled calls of a plug-in are still running. The message is for the operator."""


class OnOwnLoop(_Wrapper):
    """Runs a plug-in's coroutines on a separate thread and event loop, which live from `start` to `stop`."""

    def __init__(self, inner: Handler, name: str, make_thread: MakeThread) -> None:
        super().__init__(inner)
        self._name = name
        self._make_thread = make_thread
        self._loop: asyncio.AbstractEventLoop | None = None
        self._ended = asyncio.Event()
        self._unfinished_calls: set[_Call[Any]] = set()
        """The calls that have not finished. The node's thread adds them, and the plug-in's thread removes them."""
        self._awaited = 0

    @override
    async def start(self) -> None:
        node_loop = asyncio.get_running_loop()
        plug_in_loop = asyncio.new_event_loop()
        self._loop = plug_in_loop
        self._ended.clear()
        self._make_thread(lambda: self._run_plug_in_loop(node_loop, plug_in_loop), f"handler-{self._name}").start()
        limit = asyncio.timeout(START_S_MAX)
        try:
            async with limit:
                await self._call_on_plug_in_loop(self._inner.start)
        except BaseException as error:
            await self._stop_loop()
            if isinstance(error, TimeoutError) and limit.expired():
                raise OSError(f"handlers.{self._name}: the plug-in did not start in {START_S_MAX:.0f} s") from error
            raise

    @override
    async def probe(self) -> None:
        await self._call_on_plug_in_loop(self._inner.probe)

    @override
    async def identify_stores(self) -> Mapping[str, str]:
        # Call into the plug-in's loop only if the plug-in overrides this method, because a call that timed out there
        # would disable the plug-in.
        if type(self._inner).identify_stores is Handler.identify_stores:
            return {}
        return await self._call_on_plug_in_loop(self._inner.identify_stores)

    @override
    async def stop(self) -> None:
        try:
            async with asyncio.timeout(STOP_S_MAX):
                await self._call_on_plug_in_loop(self._inner.stop)
        except StuckError as error:
            _log.error("handler_not_stopped", handler=self._name, reason=str(error))
        finally:
            await self._stop_loop()

    @override
    async def observe(self, parameters: Mapping[str, str]) -> str:
        plain = dict(parameters)  # the plug-in may change its copy, or serialize it
        return await self._call_on_plug_in_loop(lambda: self._inner.observe(plain))

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        try:
            return await self._call_on_plug_in_loop(lambda: self._inner.clean(call))
        except StuckError as error:
            return error.result(untouched=True)

    async def _call_on_plug_in_loop[AnswerT](self, work: Callable[[], Awaitable[AnswerT]]) -> AnswerT:
        """Run `work` on the plug-in's loop, and await its result."""
        assert self._loop is not None, "the plug-in's event loop must have been started"
        left = len(self._unfinished_calls) - self._awaited
        if left >= CALLS_LEFT_MAX:
            message = (
                f"{left} earlier calls of the plug-in were cancelled but still run; find out what blocks it, then"
                " restart the node"
            )
            raise StuckError(message)
        call = _Call(work)
        self._unfinished_calls.add(call)
        self._awaited += 1
        try:
            self._loop.call_soon_threadsafe(call.begin, self._unfinished_calls)
            return await asyncio.wrap_future(call.answer)
        finally:
            self._awaited -= 1

    def _run_plug_in_loop(self, node_loop: asyncio.AbstractEventLoop, plug_in_loop: asyncio.AbstractEventLoop) -> None:
        """Run the plug-in's event loop until it is stopped, and then close it.

        This is the body of the plug-in's thread.
        """
        asyncio.set_event_loop(plug_in_loop)
        try:
            while self._loop is plug_in_loop:  # `_stop_loop` ends this loop by clearing `_loop`
                try:
                    plug_in_loop.run_forever()
                except (SystemExit, KeyboardInterrupt) as error:  # these escape `run_forever` from any task
                    _log.error("handler_wanted_to_end_the_process", handler=self._name, error=repr(error))
            left = asyncio.all_tasks(plug_in_loop)
            for task in left:
                task.cancel()
            if left:
                plug_in_loop.run_until_complete(asyncio.wait(left, timeout=STOP_S_MAX))
            plug_in_loop.run_until_complete(plug_in_loop.shutdown_asyncgens())
        finally:
            plug_in_loop.close()
            with contextlib.suppress(RuntimeError):  # if the node's loop is closed, nobody is waiting
                node_loop.call_soon_threadsafe(self._ended.set)

    async def _stop_loop(self) -> None:
        """Stop the plug-in's event loop, and wait a limited time for its thread to finish."""
        loop = self._loop
        self._loop = None
        if loop is None:
            return
        loop.call_soon_threadsafe(loop.stop)
        try:
            async with asyncio.timeout(2 * STOP_S_MAX):
                await self._ended.wait()
        except TimeoutError:
            _log.error(
                "handler_left_behind",
                handler=self._name,
                remedy="the plug-in is stuck; restart the node to stop its thread",
            )


class _Call[AnswerT]:
    """One call to a plug-in, which runs on the plug-in's event loop and is awaited on the node's loop."""

    def __init__(self, work: Callable[[], Awaitable[AnswerT]]) -> None:
        self.answer: concurrent.futures.Future[AnswerT] = concurrent.futures.Future()
        self._work = work
        self._task: asyncio.Task[AnswerT] | None = None

    def begin(self, unfinished: set[_Call[Any]]) -> None:
        """Start the call on the plug-in's loop, unless it was cancelled meanwhile."""
        if self.answer.cancelled():
            unfinished.discard(self)
            return
        loop = asyncio.get_running_loop()
        task = self._task = loop.create_task(self._run_work())
        task.add_done_callback(lambda _: self._on_task_done(unfinished))
        self.answer.add_done_callback(lambda answer: self._cancel(loop) if answer.cancelled() else None)

    async def _run_work(self) -> AnswerT:
        if self.answer.cancelled():  # the node cancelled the call before this task got to run
            raise asyncio.CancelledError
        try:
            return await self._work()
        except (SystemExit, KeyboardInterrupt) as error:  # these exceptions would stop the plug-in's loop
            raise RuntimeError(f"the plug-in raised {error!r}") from error

    def _cancel(self, loop: asyncio.AbstractEventLoop) -> None:
        """Forward a cancellation from the node's loop to the plug-in's task."""
        assert self._task is not None, "the call's task must have been created"
        with contextlib.suppress(RuntimeError):  # the loop is closed, and the call has ended
            loop.call_soon_threadsafe(self._task.cancel)

    def _on_task_done(self, unfinished: set[_Call[Any]]) -> None:
        """Copy the task's result to the future that the node awaits. Runs on the plug-in's loop."""
        unfinished.discard(self)
        assert self._task is not None, "the call's task must have been created"
        # The exception is retrieved even if nobody is waiting, or asyncio would log it as never retrieved.
        error = None if self._task.cancelled() else self._task.exception()
        if self._task.cancelled():
            self.answer.cancel()
        elif self.answer.set_running_or_notify_cancel():
            if error is not None:
                self.answer.set_exception(error)
            else:
                self.answer.set_result(self._task.result())


# -- Replacing a handler ----------------------------------------------------------------------------------------------


async def retire(handler: Handler, successor: Handler | None) -> None:
    """Redirect the handler's new calls to `successor`, and wait until its running calls have ended.

    An attempt that has observed its target but not yet cleaned it therefore cleans with `successor`.
    """
    if isinstance(handler, Retirable):
        handler.successor = successor
        await handler.idle.wait()


class Retirable(_Wrapper, GroupHandler):
    """A wrapper that counts a handler's running calls, so that `retire` can wait for them. Runs on the node's loop."""

    def __init__(self, inner: Handler) -> None:
        super().__init__(inner)
        self._calls = 0
        self.successor: Handler | None = None
        self.idle = asyncio.Event()
        self.idle.set()

    @override
    async def observe(self, parameters: Mapping[str, str]) -> str:
        with self._use_current_handler() as handler:
            return await handler.observe(parameters)

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        with self._use_current_handler() as handler:
            return await handler.clean(call)

    @override
    async def observe_all(self, calls: Sequence[ObserveCall], answer: OnAnswer) -> None:
        with self._use_current_handler() as handler:
            await observe_all([handler] * len(calls), calls, answer)

    @override
    async def clean_all(self, calls: Sequence[CleanupCall], answer: OnAnswer) -> None:
        with self._use_current_handler() as handler:
            await clean_all([handler] * len(calls), calls, answer)

    async def find_traces(self, parameters: Mapping[str, str], namespace: str) -> Traces | None:
        """Search the store as a `TraceFinder` does, or return None if the handler is not one."""
        with self._use_current_handler() as handler:
            return await handler.find_traces(parameters, namespace) if isinstance(handler, TraceFinder) else None

    async def list_traces(
        self, parameters: Mapping[str, str], namespace: str, limit: int
    ) -> Mapping[str, Traces] | None:
        """List the store as a `TraceFinder` does, or return None if the handler is not one."""
        with self._use_current_handler() as handler:
            return await handler.list_traces(parameters, namespace, limit) if isinstance(handler, TraceFinder) else None

    @contextlib.contextmanager
    def _use_current_handler(self) -> Iterator[Handler]:
        """Provide the handler for one call.

        If the wrapped handler has been replaced, provide its successor. Otherwise provide the wrapped handler, and
        count it as busy during the call.
        """
        if self.successor is not None:
            yield self.successor
            return
        self._calls += 1
        self.idle.clear()
        try:
            yield self._inner
        finally:
            self._calls -= 1
            if not self._calls:
                self.idle.set()
