"""Three wrappers around handlers.

`reloading` replaces a handler when a file that it reads changes. `Retirable` lets the registry replace one while calls
run. `OnOwnLoop` runs a plug-in on a thread and an event loop of its own, so that it can delay only itself; `here` is
the node's loop and `there` is the plug-in's.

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
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Generic, TypeVar

import structlog
from typing_extensions import override

from garbagetruck.base.following import FilesVersion, version_of
from garbagetruck.cluster.handlers import AttemptError, Replaceable
from garbagetruck.cluster.handlers.batches import BatchHandler, OnAnswer, clean_all, observe_all
from garbagetruck.cluster.handlers.blocking import RunBlocking
from garbagetruck.cluster.handlers.interface import CleanupCall, CleanupResult, Handler
from garbagetruck.cluster.handlers.settings import HandlerSettings, HandlerSettingsError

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
        here, there = asyncio.get_running_loop(), asyncio.new_event_loop()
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
        return await self._forward(lambda: self._inner.observe(parameters))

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
        loop, self._loop = self._loop, None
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


# -- Reloading a handler when its files change -------------------------------------------------------------------------

CHECK_EVERY_S = 1.0
"""The files are checked before a call, at most this often."""

Make = Callable[[HandlerSettings], Handler]
"""Performs no I/O. Raises `HandlerSettingsError`."""


def reloading(settings: HandlerSettings, make: Make, run_blocking: RunBlocking) -> Handler:
    """Make a handler. If it reads files, wrap it so that it reloads on a change. Raises `HandlerSettingsError`."""
    first = make(settings)
    try:
        files = (*settings.secret_files(), *first.watched_files())
    except Exception as error:  # plug-in code
        problem, remedy = f"its watched_files() raised {error!r}", "correct the distribution it comes from"
        raise HandlerSettingsError(settings.name, "", problem, remedy) from error
    return _Reloading(first, settings, files, make, run_blocking) if files else first


class _Reloading(_Wrapper):
    """Replaces its handler with a new instance when a file changes. Runs on the node's loop.

    A call finishes on the instance on which it began, and a replaced instance is stopped after its last call. The old
    instance stays in use while a new one cannot be made, started or probed.
    """

    def __init__(
        self, first: Handler, settings: HandlerSettings, files: Sequence[str], make: Make, run_blocking: RunBlocking
    ) -> None:
        super().__init__(first)
        self._adopt(first)
        self._settings = settings
        self._look = partial(version_of, [Path(each) for each in files])
        self._make = make
        self._run_blocking = run_blocking
        self._seen: FilesVersion | None = None
        """The version of the files when the current instance was made; None if unknown."""
        self._check_at_s = 0.0
        self._reloading = asyncio.Lock()
        self._logged = ""

    @override
    async def start(self) -> None:
        """Read the files again first, since they may have changed after the settings were read."""
        try:
            self._seen, handler = await self._remake()
            self._adopt(handler)
        except HandlerSettingsError as error:
            self._log_once(error)
        await self._inner.start()

    @override
    async def probe(self) -> None:
        async with self._current() as handler:
            await handler.probe()

    @override
    async def observe(self, parameters: Mapping[str, str]) -> str:
        async with self._current() as handler:
            return await handler.observe(parameters)

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        async with self._current() as handler:
            return await handler.clean(call)

    @contextlib.asynccontextmanager
    async def _current(self) -> AsyncIterator[Handler]:
        """The handler for one call."""
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._check_at_s and not self._reloading.locked():
            async with self._reloading:
                await self._reload_if_changed()
                self._check_at_s = now_s + CHECK_EVERY_S
        async with self._instance.use() as handler:
            yield handler

    def _adopt(self, handler: Handler) -> None:
        self._inner = handler
        self._instance = Replaceable(handler, self._stop_replaced)

    async def _reload_if_changed(self) -> None:
        """Hand over to a new handler if a file has changed."""
        if await self._run_blocking(self._look) == self._seen:
            return
        try:
            seen, handler = await self._remake()
            try:
                await handler.start()
                await handler.probe()
            except BaseException:
                with contextlib.suppress(Exception):
                    await handler.stop()
                raise
        except Exception as error:  # noqa: BLE001 - plug-in code, and the old one goes on
            self._log_once(error)
            return
        old, self._seen, self._logged = self._instance, seen, ""
        self._adopt(handler)
        _log.info("cleanup_handler_renewed", handler=self._settings.name, reason="a file that it reads has changed")
        await old.release()

    async def _remake(self) -> tuple[FilesVersion, Handler]:
        """A new handler, which has not started, and the files that it is made from. Raises `HandlerSettingsError`."""
        seen = await self._run_blocking(self._look)
        read_again = self._settings.read_again
        options = self._settings.options if read_again is None else await self._run_blocking(read_again)
        return seen, self._make(replace(self._settings, options=options))

    async def _stop_replaced(self, handler: Handler) -> None:
        try:
            await handler.stop()
        except Exception:  # noqa: BLE001 - plug-in code, which must not fail an unrelated attempt
            _log.exception("handler_stop_failed", handler=self._settings.name)

    def _log_once(self, error: Exception) -> None:
        if str(error) != self._logged:
            self._logged = str(error)
            remedy = "correct the file; until then the handler uses what it read before"
            _log.warning("cleanup_handler_not_renewed", handler=self._settings.name, reason=self._logged, remedy=remedy)


# -- Replacing a handler when its options change -----------------------------------------------------------------------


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
