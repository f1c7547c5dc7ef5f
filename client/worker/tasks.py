"""A worker's task as the application sees it, and how the application's functions are called for it.

- No function starts after its task's deadline, and an asynchronous one is cancelled then.
- Only a function that has run to its end can report a deletion.
- Whatever a function returns or raises becomes an answer that the API accepts.

This module sends nothing: `protocol` does.
"""

import asyncio
import inspect
import threading
from asyncio.subprocess import Process
from collections import deque
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass, field
from functools import partial
from itertools import starmap
from numbers import Integral
from queue import SimpleQueue
from subprocess import CompletedProcess, Popen
from typing import Any, TypeVar
from uuid import UUID

from garbagetruck.client.connection.caller import hiding
from garbagetruck.client.lease import CLOCK_CHECK_S_MAX
from garbagetruck.client.logs import logger_of
from garbagetruck.client.records import Duration
from garbagetruck.client.records.translate import milliseconds
from garbagetruck.v1 import worker_pb2
from garbagetruck.v1.worker_pb2 import TaskAnswer

T = TypeVar("T")
_Call = tuple[Callable[[], object], asyncio.Future[Any]]

TEXT_CHARACTERS_MAX = 512
"""Of an identity, and of a reason. A longer reason is cut."""
BYTES_MAX = 2**53 - 1

logger = logger_of("tasks")


@hiding("answer", "clock", "sizes")
@dataclass(slots=True, eq=False, kw_only=True)
class Task:
    """One thing to delete, or to observe before that.

    The methods after `may_proceed` record how the task ends, in place of what the function returns. The last one that
    was called counts, unless the function then raises. Any thread may call them.
    """

    path: str
    """What to delete, as the lease named it. It may hold any syntax, so pass it on as a value."""
    namespace: str = ""
    resource: str = ""
    generation: int = 0
    identity: str | None = None
    """What `observe` returned before the claim; empty if nothing was there. None without `observe`, and within it."""
    fencing_token: int = 0
    """The claim's token. Whatever bears a higher one was made later, and must survive. 0 in `observe`."""
    idempotency_key: str = ""
    """The same for all attempts at this cleanup. Empty in `observe`, like `attempt` and `cluster_id`."""
    attempt: int = 0
    cluster_id: str = ""
    erase: bool = False
    """Whether an operator ran `cleanup now`. A function that has a trash must bypass it."""
    within_kept: str = ""
    """The path of the nearest kept thing that contains this one, if any. It must stay, even if it is left empty."""
    clock: Callable[[], float] = field(default=lambda: float("inf"), repr=False)
    """Gives the seconds until the deadline."""
    answer: TaskAnswer | None = field(default=None, repr=False)
    """What was recorded."""
    sizes: list[int] = field(default_factory=list, repr=False)
    """What `removed` was given, unchecked."""
    quiet_ms: int | None = field(default=None, repr=False)
    """As in the API's `Task`, like those that follow."""
    founded_ms: int = field(default=0, repr=False)
    orphaned_for_ms: int = field(default=0, repr=False)

    @property
    def remaining(self) -> float:
        """The seconds in which a deletion may still start."""
        return max(0.0, self.clock())

    def removed(self, size_bytes: int) -> None:
        """Count bytes that this attempt has deleted or trashed. Calls add up, and do not decide how the task ends."""
        self.sizes.append(size_bytes)

    def may_proceed(self) -> bool:
        """Whether a deletion may still start. A function that takes long asks before each one."""
        return self.remaining > 0

    def already_gone(self) -> None:
        """Nothing was there."""
        self.answer = _answer(worker_pb2.TASK_OUTCOME_ALREADY_GONE)

    def trashed(self, until_s: float) -> None:
        """The target is in the function's own trash until `until_s` seconds since 1970. Reports will say so."""
        self.answer = TaskAnswer(outcome=worker_pb2.TASK_OUTCOME_DONE, trash_until_wall_ms=round(until_s * 1_000))

    def accepted(self, because: str = "", again_in: Duration = 0) -> None:
        """The deletion was started and goes on elsewhere. The task comes again, and no attempt is used up."""
        self.answer = _answer(worker_pb2.TASK_OUTCOME_ACCEPTED, because, again_in)

    def goes_on(self, because: str = "") -> None:
        """A part is deleted. The task comes again at once, and no attempt is used up."""
        self.answer = _answer(worker_pb2.TASK_OUTCOME_GOES_ON, because)

    def not_yet(self, because: str, again_in: Duration = 0) -> None:
        """The target must not be deleted now, and nothing was touched. The resource can still be leased."""
        self.answer = _answer(worker_pb2.TASK_OUTCOME_NOT_YET, because, again_in)

    def keep(self, because: str) -> None:
        """The application has made the resource permanent, and nothing was touched. None of its cleanups runs."""
        self.answer = _answer(worker_pb2.TASK_OUTCOME_KEEP, because)

    def failed(
        self,
        why: str,
        retry: bool = True,
        *,
        again_in: Duration = 0,
        of_target: bool = False,
        untouched: bool = False,
    ) -> None:
        """The target is still there, or nobody knows. Without `retry` the cleanup becomes a dead letter at once.

        `of_target`: the failure concerns this target alone, so it opens no circuit breaker. `untouched`: it is certain
        that this attempt has deleted nothing and never will, so the resource can be leased again.
        """
        outcome = worker_pb2.TASK_OUTCOME_FAILED if retry else worker_pb2.TASK_OUTCOME_FAILED_PERMANENTLY
        answer = _answer(outcome, why, again_in)
        answer.of_target = of_target
        answer.untouched = untouched
        self.answer = answer


Function = Callable[[Task], object]
"""Takes a task, synchronously or asynchronously."""


def failure(why: str) -> TaskAnswer:
    return _answer(worker_pb2.TASK_OUTCOME_FAILED, why)


def not_started() -> TaskAnswer:
    return _answer(worker_pb2.TASK_OUTCOME_NOT_STARTED)


def _answer(outcome: worker_pb2.TaskOutcome.ValueType, reason: object = "", again_in: Duration = 0) -> TaskAnswer:
    text = "".join(each if each.isprintable() else " " for each in str(reason)[:TEXT_CHARACTERS_MAX])
    return TaskAnswer(outcome=outcome, reason=text.strip(), retry_after_ms=max(0, milliseconds(again_in, "again_in")))


# -- Calling a function ------------------------------------------------------------------------------------------------


class Threads:
    """Runs blocking calls on as many threads as there are calls at once, and reuses them. It belongs to one loop.

    `ThreadPoolExecutor` refuses work once the main thread has ended, and a call that hangs keeps the program alive.
    """

    def __init__(self) -> None:
        self._calls: SimpleQueue[_Call | None] = SimpleQueue()
        self._ended: deque[tuple[asyncio.Future[Any], Any, BaseException | None]] = deque()
        self._is_waking = False
        """Whether the loop is about to read `_ended`. Calls that end together wake it once."""
        self._count = self._busy = 0

    async def run(self, call: Callable[[], T]) -> T:
        ended: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        if self._busy == self._count:
            threading.Thread(target=self._serve, name="garbagetruck-function", daemon=True).start()
            self._count += 1
        self._busy += 1
        self._calls.put((partial(copy_context().run, call), ended))
        return await ended

    def close(self) -> None:
        """Let each thread end after its call."""
        for _ in range(self._count):
            self._calls.put(None)

    def _serve(self) -> None:
        while (call := self._calls.get()) is not None:
            self._call(*call)

    def _call(self, call: Callable[[], object], ended: asyncio.Future[Any]) -> None:
        try:
            self._ended.append((ended, None if ended.cancelled() else call(), None))
        except BaseException as error:  # noqa: BLE001  # the caller gets it
            self._ended.append((ended, None, error))
        if not self._is_waking:
            self._is_waking = True
            with suppress(RuntimeError):  # the loop was closed
                ended.get_loop().call_soon_threadsafe(self._report)

    def _report(self) -> None:
        self._is_waking = False
        while self._ended:
            ended, result, error = self._ended.popleft()
            self._busy -= 1
            if ended.cancelled():
                pass
            elif error is None:
                ended.set_result(result)
            else:
                ended.set_exception(error)


class _TooLate(Exception):
    """The deadline passed before the function could start."""


async def observe_with(function: Function, threads: Threads, task: Task) -> TaskAnswer:
    """Call `observe`, and return its answer."""
    return await _answer_of(function, threads, task, _observed)


async def clean_with(function: Function, threads: Threads, task: Task) -> TaskAnswer:
    """Call the function that deletes, and return its answer. A function that blocks is awaited past its deadline."""
    return await _answer_of(function, threads, task, cleaned)


async def _answer_of(
    function: Function, threads: Threads, task: Task, read: Callable[[Task, object], TaskAnswer]
) -> TaskAnswer:
    try:
        return read(task, await _result(function, threads, task))
    except _TooLate:
        return not_started()
    except (Exception, SystemExit, BaseExceptionGroup, asyncio.CancelledError) as error:
        if (current := asyncio.current_task()) is not None and current.cancelling():
            raise
        return raised(task, error)


def raised(task: Task, error: BaseException) -> TaskAnswer:
    """Log what a function has raised, and return the failure."""
    logger.warning("the function failed for %r", task.path, exc_info=error)
    text = ""
    with suppress(Exception):  # `__str__` is the application's, too
        text = str(error)
    return _with_sizes(task, failure(f"{type(error).__name__}: {text}" if text else type(error).__name__))


async def _result(function: Function, threads: Threads, task: Task) -> object:
    def start() -> object:
        if not task.may_proceed():
            raise _TooLate
        try:
            return function(task)
        except (StopIteration, KeyboardInterrupt) as error:  # neither may pass through a loop
            raise RuntimeError(f"the function raised {type(error).__name__}") from error

    result = start() if inspect.iscoroutinefunction(function) else await threads.run(start)
    while inspect.isawaitable(result) or isinstance(result, Future):
        result = await _awaited(asyncio.wrap_future(result) if isinstance(result, Future) else result, task)
    return result


def _refuse_generator(result: object) -> None:
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise TypeError("the function returned a generator, whose body has not run; use `return` in place of `yield`")
    if isinstance(result, map | filter | starmap):
        raise TypeError(f"the function returned a {type(result).__name__}, which has not run; use a loop")


async def _awaited(result: Awaitable[object], task: Task) -> object:
    if not task.may_proceed() and inspect.iscoroutine(result):
        result.close()
        raise TimeoutError("the deadline passed before the function's coroutine could start")
    loop = asyncio.get_running_loop()
    limit = asyncio.timeout(task.remaining)
    found = None
    timer: asyncio.TimerHandle

    def check_clock() -> None:
        nonlocal timer
        if not limit.expired():
            limit.reschedule(loop.time() + task.remaining)
            timer = loop.call_later(CLOCK_CHECK_S_MAX, check_clock)

    timer = loop.call_later(CLOCK_CHECK_S_MAX, check_clock)
    try:
        async with limit:
            found = await result
    except TimeoutError:
        if not limit.expired():
            raise
    finally:
        timer.cancel()
    if limit.expired():  # also if it swallowed the cancellation: it has not run to its end
        raise TimeoutError("the function was cancelled at its deadline")
    return found


def cleaned(task: Task, result: object) -> TaskAnswer:
    """The answer to a task whose function has returned `result`. Raises `TypeError` for a generator."""
    _refuse_generator(result)
    return _with_sizes(task, _ending(task, result))


def _with_sizes(task: Task, answer: TaskAnswer) -> TaskAnswer:
    """One size that is no number of bytes makes the sum unknown. It never fails the cleanup."""
    if task.sizes and all(map(_is_size, task.sizes)) and (total := sum(map(int, task.sizes))) <= BYTES_MAX:
        answer.removed_bytes = total
    elif task.sizes:
        logger.warning("the size of %r is not reported; give `removed` a whole number of bytes", task.path)
    return answer


def _is_size(value: object) -> bool:
    return not isinstance(value, bool) and isinstance(value, Integral) and 0 <= int(value) <= BYTES_MAX


def _ending(task: Task, result: object) -> TaskAnswer:
    if task.answer is not None:
        return task.answer
    if not task.may_proceed():  # it may have stopped for that reason
        return failure("the function returned after its deadline")
    if problem := _problem_in(result):
        return failure(problem)
    found_nothing = isinstance(result, int) and result == 0
    return TaskAnswer(outcome=worker_pb2.TASK_OUTCOME_ALREADY_GONE if found_nothing else worker_pb2.TASK_OUTCOME_DONE)


def _problem_in(result: object) -> str:
    """Recognise the failures that common libraries return and do not raise."""
    if isinstance(result, Future | asyncio.Future) and result.done() and not result.cancelled():
        return _problem_in(result.exception() or result.result())
    if isinstance(result, Future) or inspect.isawaitable(result):
        return "the function returned work that has not ended; wait for it"
    if isinstance(result, CompletedProcess | Popen | Process) and result.returncode != 0:
        ending = "has not ended" if result.returncode is None else f"exited with {result.returncode}"
        return f"the function returned a process that {ending}"
    if any(getattr(result, name, None) is False for name in ("ok", "is_success")):  # requests and aiohttp; httpx
        return f"the function returned a {type(result).__name__} that is no success"
    if isinstance(result, list | tuple | set):
        return next(filter(None, map(_problem_in, result)), "")
    return f"the function returned a {type(result).__name__}" if isinstance(result, BaseException) else ""


def _observed(task: Task, result: object) -> TaskAnswer:
    _refuse_generator(result)
    if task.answer is None:
        identity, size = _identity(result), getattr(result, "size_bytes", None)  # as of a handler's `SizedIdentity`
        size_bytes = size if _is_size(size) else None
        is_cached = getattr(result, "is_cached", None) is True  # as of the `file` handler's `CachedIdentity`
        return TaskAnswer(
            outcome=worker_pb2.TASK_OUTCOME_OBSERVED, identity=identity, size_bytes=size_bytes, is_cached=is_cached
        )
    if task.answer.outcome == worker_pb2.TASK_OUTCOME_ALREADY_GONE:
        return TaskAnswer(outcome=worker_pb2.TASK_OUTCOME_OBSERVED)
    if task.answer.outcome in {
        worker_pb2.TASK_OUTCOME_ACCEPTED,
        worker_pb2.TASK_OUTCOME_GOES_ON,
        worker_pb2.TASK_OUTCOME_DONE,
    }:
        raise TypeError("observe deletes nothing, so it cannot answer trashed, accepted or goes_on; return an identity")
    return task.answer


def _identity(result: object) -> str:
    if result is None:
        return ""
    if isinstance(result, bool) or not isinstance(result, str | bytes | int | UUID):
        raise TypeError(f"observe returned a {type(result).__name__}; return the target's id as text, or None")
    text = result.decode("utf-8", "surrogateescape") if isinstance(result, bytes) else str(result)
    if len(text) > TEXT_CHARACTERS_MAX or not text.isprintable():
        raise ValueError(
            f"observe returned no printable text of at most {TEXT_CHARACTERS_MAX} characters; return an id or a hash"
        )
    return text
