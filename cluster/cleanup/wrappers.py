"""Two wrappers around handlers.

`Retirable` lets the registry replace a handler while calls run. `OnOwnLoop` runs a plug-in on a thread and an event
loop of its own, so that it can delay only itself; `here` is the node's loop and `there` is the plug-in's.

Invariants for plug-ins:

- A cancelled call returns to the node at once, even if the plug-in ignores the cancellation.
- While `CALLS_LEFT_MAX` such calls still run, no new call starts.
- No exception of a plug-in ends its loop or the node.

This does not protect the node from native code that holds the interpreter, unbounded memory use, or a crash. Nor does
it cover `canonical_target`, which has to run on the node's loop.
"""

import asyncio
import concurrent.futures
import contextlib
import inspect
import threading
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Any, Generic, TypeVar

import structlog
from typing_extensions import override

from garbagetruck.base.roots import TemporaryRoot
from garbagetruck.cluster.handlers import AttemptError
from garbagetruck.cluster.handlers.batches import BatchHandler, OnAnswer, clean_all, observe_all
from garbagetruck.cluster.handlers.interface import CleanupCall, CleanupResult, Handler, Space, Store

CALLS_LEFT_MAX = 16
START_S_MAX = 30.0
STOP_S_MAX = 2.0

MakeThread = Callable[[Callable[[], None], str], threading.Thread]
"""A thread that is not started, and does not keep the process from ending."""

AnswerT = TypeVar("AnswerT")

_log = structlog.get_logger(__name__)


class _Wrapper(Handler):
    """Passes all methods on but `observe` and `clean`."""

    def __init__(self, inner: Handler) -> None:
        self._inner = inner
        self.scheme = inner.scheme  # type: ignore[misc]  # one class wraps handlers of any scheme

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
    """Too many earlier calls have not ended. `str()` is for the operator."""


class OnOwnLoop(_Wrapper):
    """A proxy on the node's loop that forwards coroutines to the plug-in's loop, which runs from `start` to `stop`."""

    def __init__(self, inner: Handler, name: str, make_thread: MakeThread) -> None:
        super().__init__(inner)
        self._name = name
        self._make_thread = make_thread
        self._loop: asyncio.AbstractEventLoop | None = None
        self._ended = asyncio.Event()
        self._there: set[_Call[Any]] = set()
        """Unfinished calls. The node's thread adds them, and the plug-in's removes them."""
        self._awaited = 0

    @override
    async def start(self) -> None:
        here = asyncio.get_running_loop()
        there = asyncio.new_event_loop()
        self._loop = there
        self._ended.clear()
        self._make_thread(lambda: self._run(here, there), f"handler-{self._name}").start()
        limit = asyncio.timeout(START_S_MAX)
        try:
            async with limit:
                await self._forward(self._inner.start)
        except BaseException as error:
            await self._end()
            if isinstance(error, TimeoutError) and limit.expired():
                raise OSError(f"handlers.{self._name}: it did not start in {START_S_MAX:.0f} s") from error
            raise

    @override
    async def probe(self) -> None:
        await self._forward(lambda: _probe(self._inner))

    @override
    async def identify_stores(self) -> Mapping[str, str]:
        if type(self._inner).identify_stores is Handler.identify_stores:  # so a busy plug-in is not taken for lost
            return {}
        return await self._forward(self._inner.identify_stores)

    @override
    async def stop(self) -> None:
        try:
            async with asyncio.timeout(STOP_S_MAX):
                await self._forward(self._inner.stop)
        except StuckError as error:
            _log.error("handler_not_stopped", handler=self._name, reason=str(error))
        finally:
            await self._end()

    @override
    async def observe(self, parameters: Mapping[str, str]) -> str:
        plain = dict(parameters)  # a plug-in may serialize them, which fails for a subclass such as `Doubted`
        return await self._forward(lambda: self._inner.observe(plain))

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        try:
            return await self._forward(lambda: self._inner.clean(call))
        except StuckError as error:
            return error.result(untouched=True)

    async def _forward(self, work: Callable[[], Awaitable[AnswerT]]) -> AnswerT:
        """Run `work` on the plug-in's loop, and await its result."""
        assert self._loop is not None, "it was started"
        left = len(self._there) - self._awaited
        if left >= CALLS_LEFT_MAX:
            message = f"{left} earlier calls of the plug-in were cancelled but still run; find out what blocks it, then restart the node"
            raise StuckError(message)
        call = _Call(work)
        self._there.add(call)
        self._awaited += 1
        try:
            self._loop.call_soon_threadsafe(call.begin, self._there)
            return await asyncio.wrap_future(call.answer)
        finally:
            self._awaited -= 1

    def _run(self, here: asyncio.AbstractEventLoop, there: asyncio.AbstractEventLoop) -> None:
        """The body of the plug-in's thread."""
        asyncio.set_event_loop(there)
        try:
            while self._loop is there:  # until `_end` is called
                try:
                    there.run_forever()
                except (SystemExit, KeyboardInterrupt) as error:  # from any task, these end `run_forever`
                    _log.error("handler_wanted_to_end_the_process", handler=self._name, error=repr(error))
            left = asyncio.all_tasks(there)
            for task in left:
                task.cancel()
            if left:
                there.run_until_complete(asyncio.wait(left, timeout=STOP_S_MAX))
            there.run_until_complete(there.shutdown_asyncgens())
        finally:
            there.close()
            with contextlib.suppress(RuntimeError):  # the node's loop is closed: nobody waits
                here.call_soon_threadsafe(self._ended.set)

    async def _end(self) -> None:
        loop = self._loop
        self._loop = None
        if loop is None:
            return
        loop.call_soon_threadsafe(loop.stop)
        try:
            async with asyncio.timeout(2 * STOP_S_MAX):
                await self._ended.wait()
        except TimeoutError:
            _log.error("handler_left_behind", handler=self._name, remedy="it blocks its loop; it ends with the process")


async def _probe(plug_in: Handler) -> None:
    """Call the hook. Version 0.1 had none, so a plug-in may use its name for an attribute or another method."""
    try:
        inspect.signature(plug_in.probe).bind()
    except TypeError:
        return
    if inspect.isawaitable(answer := plug_in.probe()):
        await answer


class _Call(Generic[AnswerT]):
    """One call, which the node's loop awaits and the plug-in's loop runs."""

    def __init__(self, work: Callable[[], Awaitable[AnswerT]]) -> None:
        self.answer: concurrent.futures.Future[AnswerT] = concurrent.futures.Future()
        self._work = work
        self._task: asyncio.Task[AnswerT] | None = None

    def begin(self, there: "set[_Call[Any]]") -> None:
        """Start the call on the plug-in's loop, unless it was cancelled meanwhile."""
        if self.answer.cancelled():
            there.discard(self)
            return
        loop = asyncio.get_running_loop()
        task = self._task = loop.create_task(self._do())
        task.add_done_callback(lambda _: self._ended(there))
        self.answer.add_done_callback(lambda answer: self._cancel(loop) if answer.cancelled() else None)

    async def _do(self) -> AnswerT:
        if self.answer.cancelled():  # while this waited for the loop
            raise asyncio.CancelledError
        try:
            return await self._work()
        except (SystemExit, KeyboardInterrupt) as error:  # which would end the loop
            raise RuntimeError(f"the plug-in raised {error!r}") from error

    def _cancel(self, loop: asyncio.AbstractEventLoop) -> None:
        """Forward a cancellation from the node's loop to the plug-in's task."""
        assert self._task is not None, "it has begun"
        with contextlib.suppress(RuntimeError):  # the loop is closed, and the call has ended
            loop.call_soon_threadsafe(self._task.cancel)

    def _ended(self, there: "set[_Call[Any]]") -> None:
        """Pass the task's result on. Runs on the plug-in's loop."""
        there.discard(self)
        assert self._task is not None, "it has begun"
        error = None if self._task.cancelled() else self._task.exception()  # retrieved even if nobody waits
        if self._task.cancelled():
            self.answer.cancel()
        elif self.answer.set_running_or_notify_cancel():
            if error is not None:
                self.answer.set_exception(error)
            else:
                self.answer.set_result(self._task.result())


# -- Replacing a handler ----------------------------------------------------------------------------------------------


async def retire(handler: Handler, successor: Handler | None) -> None:
    """Return when the handler's calls have ended. An attempt that has only observed so far cleans with `successor`."""
    if isinstance(handler, Retirable):
        handler.successor = successor
        await handler.idle.wait()


class Retirable(_Wrapper, BatchHandler):
    """Counts the calls that run, so that `retire` can take the handler out of service. Runs on the node's loop."""

    def __init__(self, inner: Handler) -> None:
        super().__init__(inner)
        self._calls = 0
        self.successor: Handler | None = None
        self.idle = asyncio.Event()
        self.idle.set()

    @override
    async def observe(self, parameters: Mapping[str, str]) -> str:
        with self._current() as handler:
            return await handler.observe(parameters)

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        with self._current() as handler:
            return await handler.clean(call)

    @override
    async def observe_all(self, parameters: Sequence[Mapping[str, str]], answer: OnAnswer) -> None:
        with self._current() as handler:
            await observe_all([handler] * len(parameters), parameters, answer)

    @override
    async def clean_all(self, calls: Sequence[CleanupCall], answer: OnAnswer) -> None:
        with self._current() as handler:
            await clean_all([handler] * len(calls), calls, answer)

    @contextlib.contextmanager
    def _current(self) -> Iterator[Handler]:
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
