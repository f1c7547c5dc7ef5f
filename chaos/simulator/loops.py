"""An asyncio event loop without a thread, selector or clock of its own. The simulator's `World` drives it.

Callbacks run only within `run_once`. Tasks and futures have deterministic hashes, so that sets of them have the same
order in every run.
"""

import asyncio
import asyncio.events
import contextlib
import heapq
import itertools
import math
from collections.abc import Callable, Coroutine, Generator
from contextvars import Context, copy_context
from typing import Any, override

RESOLUTION_S = 1e-6
UNWINDINGS_MAX = 8
"""How many times `GeneratorExit` is thrown into a coroutine that keeps awaiting while it is being closed."""


class _Hashed:
    """A mixin whose hash is the object's creation number, and so does not depend on its memory address."""

    _number: int

    @override
    def __hash__(self) -> int:
        return self._number


class SimulatedTask(_Hashed, asyncio.Task[Any]):
    """A task with the same hash in every run."""

    def __init__(self, coroutine: Coroutine[Any, Any, Any], *, number: int, **options: Any) -> None:
        self._number = number
        super().__init__(coroutine, **options)


class SimulatedFuture(_Hashed, asyncio.Future[Any]):
    """A future with the same hash in every run."""

    def __init__(self, *, number: int, loop: asyncio.AbstractEventLoop) -> None:
        self._number = number
        super().__init__(loop=loop)


class Callback:
    """A cheaper replacement for asyncio's `Handle` and `TimerHandle`. A run creates about 40,000 callbacks."""

    __slots__ = ("arguments", "context", "function", "when_s")
    when_s: float

    def __init__(self, function: Callable[..., object], arguments: tuple[Any, ...], context: Context | None) -> None:
        self.function: Callable[..., object] | None = function
        self.arguments = arguments
        self.context = copy_context() if context is None else context

    def cancel(self) -> None:
        self.function = None
        self.arguments = ()

    def cancelled(self) -> bool:
        return self.function is None

    def when(self) -> float:
        return self.when_s


class SimulatedLoop(asyncio.BaseEventLoop):
    """The event loop of one simulated process. `monotonic_s` is that process's clock.

    `on_error` receives the errors that asyncio would only log: a callback that raised, or a failed task that nobody
    awaited. `on_work_added` is called when an idle loop gets work.
    """

    def __init__(
        self,
        *,
        monotonic_s: Callable[[], float],
        on_error: Callable[[str, BaseException | None], None],
        on_work_added: Callable[[], None],
    ) -> None:
        super().__init__()
        self.ready: list[Callback] = []
        self.is_idle = True
        """True if the scheduler will not run this loop until it gets work or its next timer fires."""
        self._timers: list[tuple[float, int, Callback]] = []
        self._monotonic_s = monotonic_s
        self._on_error = on_error
        self._on_work_added = on_work_added
        self._numbers = itertools.count(1)
        self._tasks: dict[int, asyncio.Task[Any]] = {}
        self._abandoned = False
        self.set_task_factory(self._make_task)
        super().set_exception_handler(self._handle_exception)

    @override
    def time(self) -> float:
        return self._monotonic_s()

    @override
    def create_future(self) -> asyncio.Future[Any]:
        return SimulatedFuture(number=next(self._numbers), loop=self)

    @override
    def call_soon[*Ts](self, callback: Callable[[*Ts], object], *arguments: *Ts, context: Context | None = None) -> Any:
        handle = Callback(callback, arguments, context)
        self.ready.append(handle)
        if self.is_idle:
            self._on_work_added()
        return handle

    call_soon_threadsafe = call_soon

    @override
    def call_at[*Ts](
        self, when: float, callback: Callable[[*Ts], object], *arguments: *Ts, context: Context | None = None
    ) -> Any:
        timer = Callback(callback, arguments, context)
        timer.when_s = when
        heapq.heappush(self._timers, (when, next(self._numbers), timer))
        if self.is_idle:
            self._on_work_added()
        return timer

    @override
    def call_later[*Ts](
        self, delay: float, callback: Callable[[*Ts], object], *arguments: *Ts, context: Context | None = None
    ) -> Any:
        return self.call_at(self._monotonic_s() + delay, callback, *arguments, context=context)

    def run_once(self, timers_due: bool) -> float:
        """Run one iteration of the loop, and return the time of the next timer, or infinity if there is none.

        The iteration runs the ready callbacks, and also the due timers if `timers_due` is set.
        """
        timers = self._timers
        batch = self.ready
        self.ready = []
        if timers_due:
            end_s = self._monotonic_s() + RESOLUTION_S
            while timers and timers[0][0] < end_s:
                batch.append(heapq.heappop(timers)[2])
        for handle in batch:
            function = handle.function
            if function is None or self._abandoned:
                continue
            try:
                handle.context.run(function, *handle.arguments)
            except SystemExit, KeyboardInterrupt:
                raise
            except BaseException as error:  # noqa: BLE001  # asyncio's loop also catches everything here.
                self._handle_exception(self, {"message": "a callback failed", "exception": error})
        while timers and timers[0][2].function is None:
            heapq.heappop(timers)
        return timers[0][0] if timers else math.inf

    def start(self, coroutine: Coroutine[Any, Any, object]) -> None:
        """Start a task, from inside or outside the loop. If the task raises, the exception is passed to `on_error`."""
        self.create_task(coroutine).add_done_callback(self._report_task_failure)

    def _report_task_failure(self, task: asyncio.Task[Any]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None and not self._abandoned:
            self._on_error("a task failed", error)

    def abandon(self) -> None:
        """Stop the loop of a dead process. No callback runs again, and leftover tasks are not reported."""
        self._abandoned = True
        self.ready.clear()
        self._timers.clear()

    def close_all(self) -> None:
        """Close an abandoned loop and its unfinished tasks now, instead of leaving them to the garbage collector."""
        before = asyncio.events._get_running_loop()  # noqa: SLF001 - a loop is driven by hand here
        asyncio.events._set_running_loop(self)  # noqa: SLF001 - a loop is driven by hand here
        try:
            while self._tasks:  # A task may start other tasks while it is being closed.
                _force_task_to_exit(self._tasks.pop(next(iter(self._tasks))))
        finally:
            asyncio.events._set_running_loop(before)  # noqa: SLF001 - a loop is driven by hand here
        self.ready.clear()
        self._timers.clear()
        self.close()

    def _make_task(
        self,
        loop: asyncio.AbstractEventLoop,
        coroutine: Coroutine[Any, Any, Any] | Generator[Any, None, Any],
        **options: Any,
    ) -> asyncio.Task[Any]:
        assert isinstance(coroutine, Coroutine)
        number = next(self._numbers)
        task = SimulatedTask(coroutine, number=number, loop=loop, **options)
        self._tasks[number] = task
        task.add_done_callback(lambda _: self._tasks.pop(number, None))
        return task

    def _handle_exception(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        del loop
        if not self._abandoned:
            self._on_error(str(context["message"]), context.get("exception"))

    @override
    def set_exception_handler(self, handler: Any) -> None:
        """Ignore the given exception handler, and keep the simulator's own.

        An exception that production would only log must count as a bug in a simulation.
        """


def _force_task_to_exit(task: asyncio.Task[Any]) -> None:
    """Force an unfinished task to exit by throwing `GeneratorExit` into each coroutine that it is awaiting."""
    task._log_destroy_pending = False  # type: ignore[attr-defined]  # noqa: SLF001 - it is pending on purpose
    chain: list[Any] = [task.get_coro()]
    while isinstance(inner := getattr(chain[-1], "cr_await", None), Coroutine):
        chain.append(inner)
    for coroutine in reversed(chain):  # The innermost goes first, because each may await again while it exits.
        with contextlib.suppress(BaseException):  # The run is over, so errors during this teardown do not matter.
            for _ in range(UNWINDINGS_MAX):
                coroutine.throw(GeneratorExit())  # `close` would not reach an asynchronous generator.
