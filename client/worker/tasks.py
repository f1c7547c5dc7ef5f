"""The `Task` that a worker's functions receive, and the code that calls those functions.

- No function starts after its task's deadline, and an asynchronous function is cancelled at the deadline.
- Only a function that has run to completion can report a deletion.
- Whatever a function returns or raises is converted to an answer that the API accepts.

This module sends nothing. The `protocol` module does that.
"""

import asyncio
import inspect
import threading
from collections import deque
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import starmap
from numbers import Integral
from queue import SimpleQueue
from typing import Any
from uuid import UUID

from garbagetruck.base.printing import truncate_message
from garbagetruck.client.connection.caller import hide_attributes
from garbagetruck.client.lease import CLOCK_CHECK_S_MAX
from garbagetruck.client.logs import get_client_logger
from garbagetruck.client.records.leases import Duration
from garbagetruck.client.records.translate import to_milliseconds
from garbagetruck.client.worker import results
from garbagetruck.v1 import worker_pb2
from garbagetruck.v1.worker_pb2 import TaskAnswer

_Call = tuple[Callable[[], object], asyncio.Future[Any]]

TEXT_CHARACTERS_MAX = 512
"""The maximum length of a target's id or of a reason in a task's result.

A longer reason is truncated, and a longer id is an error.
"""
BYTES_MAX = 2**53 - 1

logger = get_client_logger("tasks")


@hide_attributes("answer", "clock", "sizes")
@dataclass(slots=True, eq=False, kw_only=True)
class Task:
    """One target that a worker's function must delete, or that its `observe` function must identify first.

    The function returns None or True when it has deleted the target, and False or 0 if the target did not exist. It may
    also return a process that has exited with 0, an HTTP response with the status 200 or 204, or a list of such values.
    If it returns a count, it is called again, and must then return 0. Any other value counts as a failure, and the
    cleanup is retried. So does an exception, or returning after the deadline.

    For any other outcome, call `already_gone`, `trashed`, `accepted`, `goes_on`, `not_yet`, `keep` or `failed`. The
    last of these calls replaces the function's return value, unless the function then raises an exception. Any thread
    may call these methods.

    Example:
        def delete(task: garbagetruck.Task) -> None:
            if store.is_busy(task.path):
                task.not_yet("an export is reading it", again_in="1m")
            else:
                store.delete(task.path)

        await truck.work("worker", delete)
    """

    path: str
    """The target to delete, as given in the lease's cleanup.

    It can contain any special characters, so pass it as a value, and never insert it into a command or query.
    """
    namespace: str = ""
    resource: str = ""
    """The name of the resource whose cleanup this is."""
    generation: int = 0
    """The generation of the resource, which distinguishes resources that had the same name at different times."""
    identity: str | None = None
    """The id that the worker's `observe` function returned for the target before the cleanup started.

    It is "" if the target did not exist. It is None if the worker has no `observe` function, and while that function
    runs.
    """
    fencing_token: int = 0
    """The fencing token of this cleanup attempt. Data that carries a higher token is newer, and must not be deleted.

    The value is 0 if the task is passed to the worker's `observe` function, which only identifies the target.
    """
    idempotency_key: str = ""
    """A key that is the same for all attempts at this cleanup.

    The value is "" if the task is passed to the worker's `observe` function, which only identifies the target.
    """
    attempt: int = 0
    """The number of this attempt to delete the target, starting at 1.

    The value is 0 if the task is passed to the worker's `observe` function, which only identifies the target.
    """
    cluster_id: str = ""
    """The id of the cluster that sent the task. Fencing tokens of different clusters cannot be compared.

    The value is "" if the task is passed to the worker's `observe` function, which only identifies the target.
    """
    erase: bool = False
    """True if an operator ran `cleanup now` or `erase`.

    The function must then delete the target for good, with any copies in its trash.
    """
    within_kept: str = ""
    """The path of the nearest permanent folder or prefix that contains the target, or "" if there is none.

    Do not remove that folder, even if it becomes empty.
    """
    clock: Callable[[], float] = field(default=lambda: float("inf"), repr=False)
    """A function that returns the seconds until the deadline. For internal use."""
    answer: TaskAnswer | None = field(default=None, repr=False)
    """The outcome that the function has recorded, if any. For internal use."""
    sizes: list[int] = field(default_factory=list, repr=False)
    """The values that were passed to `removed`, not yet validated. For internal use."""
    quiet_ms: int | None = field(default=None, repr=False)
    """For how many milliseconds the target must have been unchanged before it may be deleted.

    The worker's `observe` function, which checks the target before the cleanup, should call `not_yet` if the target is
    locked or has changed more recently. The value is None if no such check is wanted, as when an operator has ordered
    the cleanup.
    """
    founded_ms: int = field(default=0, repr=False)
    """The time at which the cluster was founded, in milliseconds since 1970.

    The value is 0 if the time is unknown, or if the task is passed to the worker's `observe` function.
    """
    orphaned_for_ms: int = field(default=0, repr=False)
    """The milliseconds since the last lease on a temporary target ended.

    If the target is a folder that has changed within that time, the worker's `observe` function (which inspects the
    target before the cleanup) should call `not_yet`. A value of 0 means that this check is not needed.
    """
    is_final: bool = field(default=False, repr=False)
    """True if the task belongs to an erasure, and not only to `cleanup now`. For internal use."""

    @property
    def remaining(self) -> float:
        """The number of seconds until the task's deadline. No deletion may start after that."""
        return max(0.0, self.clock())

    def removed(self, size_bytes: int) -> None:
        """Report the size of what this attempt has deleted or moved to a trash.

        Several calls add up. They do not affect the task's outcome.

        Args:
            size_bytes: The size in bytes.
        """
        self.sizes.append(size_bytes)

    def may_proceed(self) -> bool:
        """Return True if the deadline has not passed.

        A long-running function should check this before each deletion.
        """
        return self.remaining > 0

    def already_gone(self) -> None:
        """Report that the target did not exist."""
        self.answer = _build_answer(worker_pb2.TASK_OUTCOME_ALREADY_GONE)

    def trashed(self, until_s: float) -> None:
        """Report that the function has moved the target to its own trash instead of deleting it.

        Args:
            until_s: The time until which the target stays in the trash, in seconds since 1970. The cluster shows this
                time, but the worker must purge the trash itself.
        """
        self.answer = TaskAnswer(outcome=worker_pb2.TASK_OUTCOME_DONE, trash_until_wall_ms=round(until_s * 1_000))

    def accepted(self, because: str = "", again_in: Duration = 0) -> None:
        """Report that the deletion has started and continues elsewhere, for example in another service.

        The task is sent again later, and this does not count as a failed attempt.

        Args:
            because: An explanation for operators.
            again_in: The delay before the task is sent again. 0 lets the cluster choose.
        """
        self.answer = _build_answer(worker_pb2.TASK_OUTCOME_ACCEPTED, because, again_in)

    def goes_on(self, because: str = "") -> None:
        """Report that a part of the target has been deleted, and that more remains.

        The task is sent again immediately, and this does not count as a failed attempt.

        Args:
            because: An explanation for operators.
        """
        self.answer = _build_answer(worker_pb2.TASK_OUTCOME_GOES_ON, because)

    def not_yet(self, because: str, again_in: Duration = 0) -> None:
        """Report that the target must not be deleted yet, and that nothing was deleted.

        The task is sent again later. Until then, a new lease can still cancel the cleanup, unless an earlier attempt
        may have deleted something.

        Args:
            because: An explanation for operators.
            again_in: The delay before the task is sent again. 0 lets the cluster choose.
        """
        self.answer = _build_answer(worker_pb2.TASK_OUTCOME_NOT_YET, because, again_in)

    def keep(self, because: str) -> None:
        """Report that the application has made the resource permanent, and that nothing was deleted.

        None of the resource's cleanups will run.

        Args:
            because: An explanation for operators.
        """
        self.answer = _build_answer(worker_pb2.TASK_OUTCOME_KEEP, because)

    def failed(
        self,
        why: str,
        retry: bool = True,
        *,
        again_in: Duration = 0,
        of_target: bool = False,
        untouched: bool = False,
    ) -> None:
        """Report that the attempt failed, so the target may still exist.

        Args:
            why: The error message for operators. It is stored and shown, so it must not contain secrets.
            retry: Whether to retry the cleanup. If False, the cleanup becomes a dead letter immediately.
            again_in: The delay before the retry. 0 lets the cluster choose.
            of_target: The failure concerns only this target, so it does not count towards the handler's circuit
                breaker.
            untouched: This attempt has certainly deleted nothing and never will, so it does not prevent a new lease.
        """
        outcome = worker_pb2.TASK_OUTCOME_FAILED if retry else worker_pb2.TASK_OUTCOME_FAILED_PERMANENTLY
        answer = _build_answer(outcome, why, again_in)
        answer.of_target = of_target
        answer.untouched = untouched
        self.answer = answer


Function = Callable[[Task], object]
"""A worker's function, which takes a `Task`. It may be synchronous or asynchronous."""


def build_failed_answer(why: str) -> TaskAnswer:
    return _build_answer(worker_pb2.TASK_OUTCOME_FAILED, why)


def build_not_started_answer() -> TaskAnswer:
    return _build_answer(worker_pb2.TASK_OUTCOME_NOT_STARTED)


def _build_answer(outcome: worker_pb2.TaskOutcome.ValueType, reason: object = "", again_in: Duration = 0) -> TaskAnswer:
    text = "".join(each if each.isprintable() else " " for each in truncate_message(str(reason), TEXT_CHARACTERS_MAX))
    return TaskAnswer(
        outcome=outcome, reason=text.strip(), retry_after_ms=max(0, to_milliseconds(again_in, "again_in"))
    )


# -- Calling a function ------------------------------------------------------------------------------------------------


class Threads:
    """A thread pool for blocking calls, with one daemon thread for each concurrent call. Use it from one event loop.

    `ThreadPoolExecutor` is not suitable: it refuses work once the main thread has ended, and a call that hangs keeps
    the program from exiting.
    """

    def __init__(self) -> None:
        self._calls: SimpleQueue[_Call | None] = SimpleQueue()
        self._ended: deque[tuple[asyncio.Future[Any], Any, BaseException | None]] = deque()
        self._is_waking = False
        """True if the loop has been scheduled to read `_ended`, so that calls that end together wake it only once."""
        self._count = 0
        self._busy = 0

    async def run[T](self, call: Callable[[], T]) -> T:
        """Run `call` on a thread of the pool, and return its result."""
        ended: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        if self._busy == self._count:
            threading.Thread(target=self._thread_main, name="garbagetruck-function", daemon=True).start()
            self._count += 1
        self._busy += 1
        self._calls.put((partial(copy_context().run, call), ended))
        return await ended

    def close(self) -> None:
        """Make each thread exit after its current call. This does not wait for the threads."""
        for _ in range(self._count):
            self._calls.put(None)

    def _thread_main(self) -> None:
        while (call := self._calls.get()) is not None:
            self._run_call(*call)

    def _run_call(self, call: Callable[[], object], ended: asyncio.Future[Any]) -> None:
        try:
            result = None if ended.cancelled() else call()
            self._ended.append((ended, result, None))
        except BaseException as error:  # noqa: BLE001  # The error is passed on to the caller.
            self._ended.append((ended, None, error))
        if not self._is_waking:
            self._is_waking = True
            with suppress(RuntimeError):  # The loop may have been closed.
                ended.get_loop().call_soon_threadsafe(self._deliver_results)

    def _deliver_results(self) -> None:
        """Resolve the futures of the finished calls. This runs on the event loop."""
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
    """Raised when the task's deadline passed before the function could start."""


async def call_observe_function(function: Function, threads: Threads, task: Task) -> TaskAnswer:
    """Call the program's `observe` function for the task, and return the answer for the cluster."""
    return await _await_answer(task, _call_function(function, threads, task), _build_observe_answer)


async def call_clean_function(function: Function, threads: Threads, task: Task) -> TaskAnswer:
    """Call the program's delete function for the task, and return the answer for the cluster.

    A synchronous function cannot be cancelled, so it is awaited even past its deadline.
    """
    return await _await_answer(task, _call_and_confirm_count(function, threads, task), build_clean_answer)


async def _call_and_confirm_count(function: Function, threads: Threads, task: Task) -> object:
    result = await _call_function(function, threads, task)
    if task.answer is not None or not results.needs_second_call(result):
        return result
    with suppress(_TooLate):  # The first call has begun, so the task must not be answered as not started.
        again = replace(task, sizes=[])
        return combine_calls(result, again, await _call_function(function, threads, again))
    return result


def combine_calls(first: object, again: Task, second: object) -> object:
    """Return the result of a function that was called a second time, with the task `again`."""
    if again.answer is None:
        return results.combine(first, second)
    return True if again.answer.outcome == worker_pb2.TASK_OUTCOME_ALREADY_GONE else first


async def _await_answer(
    task: Task, call: Awaitable[object], build_answer: Callable[[Task, object], TaskAnswer]
) -> TaskAnswer:
    """Await the function's call, and convert its result with `build_answer`, or its exception to a failure."""
    try:
        return build_answer(task, await call)
    except _TooLate:
        return build_not_started_answer()
    except (Exception, SystemExit, BaseExceptionGroup, asyncio.CancelledError) as error:
        current = asyncio.current_task()
        if current is not None and current.cancelling():
            raise  # The worker itself is being cancelled.
        return build_exception_answer(task, error)


def build_exception_answer(task: Task, error: BaseException) -> TaskAnswer:
    """Log the exception that a function raised, and return a failure answer that describes it."""
    logger.warning("the function failed for %r", task.path, exc_info=error)
    text = ""
    with suppress(Exception):  # The exception's `__str__` is application code, and may fail too.
        text = str(error)
    error_type = type(error).__name__
    reason = f"{error_type}: {text}" if text else error_type
    return _add_removed_bytes(task, build_failed_answer(reason))


async def _call_function(function: Function, threads: Threads, task: Task) -> object:
    """Call the function, on a thread if it is synchronous, and await any awaitable or future that it returns."""

    def call_unless_deadline_passed() -> object:
        if not task.may_proceed():
            raise _TooLate
        try:
            return function(task)
        except (StopIteration, KeyboardInterrupt) as error:  # Neither can safely propagate through an event loop.
            raise RuntimeError(f"the function raised {type(error).__name__}") from error

    if inspect.iscoroutinefunction(function):
        result = call_unless_deadline_passed()
    else:
        result = await threads.run(call_unless_deadline_passed)
    while inspect.isawaitable(result) or isinstance(result, Future):
        awaitable = asyncio.wrap_future(result) if isinstance(result, Future) else result
        result = await _await_until_deadline(awaitable, task)
    return result


def _reject_lazy_result(result: object) -> None:
    """Raise `TypeError` if the function returned a generator or a lazy iterator, whose work has not been done."""
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise TypeError("the function returned a generator, whose body has not run; use `return` in place of `yield`")
    if isinstance(result, map | filter | starmap):
        raise TypeError(f"the function returned a {type(result).__name__}, which is lazy and has not run; use a loop")


async def _await_until_deadline(result: Awaitable[object], task: Task) -> object:
    """Await `result`, but cancel it and raise `TimeoutError` at the task's deadline."""
    if not task.may_proceed() and inspect.iscoroutine(result):
        result.close()
        raise TimeoutError("the deadline passed before the function's coroutine could start")
    loop = asyncio.get_running_loop()
    limit = asyncio.timeout(task.remaining)
    found = None
    timer: asyncio.TimerHandle

    def refresh_timeout() -> None:
        """Recompute the timeout from the task's clock, because the loop's timers do not count a system suspend."""
        nonlocal timer
        if not limit.expired():
            limit.reschedule(loop.time() + task.remaining)
            timer = loop.call_later(CLOCK_CHECK_S_MAX, refresh_timeout)

    timer = loop.call_later(CLOCK_CHECK_S_MAX, refresh_timeout)
    try:
        async with limit:
            found = await result
    except TimeoutError:
        if not limit.expired():
            raise
    finally:
        timer.cancel()
    if limit.expired():  # A function that swallowed the cancellation has not run to completion either.
        raise TimeoutError("the function was cancelled at its deadline")
    return found


def build_clean_answer(task: Task, result: object) -> TaskAnswer:
    """Return the answer for a task whose delete function returned `result`. Raises `TypeError` for a generator."""
    _reject_lazy_result(result)
    return _add_removed_bytes(task, _decide_clean_outcome(task, result))


def _add_removed_bytes(task: Task, answer: TaskAnswer) -> TaskAnswer:
    """Add the total of the sizes passed to `Task.removed` to the answer, and return the answer.

    If any size is invalid, a warning is logged and no total is reported. That never fails the cleanup.
    """
    if not task.sizes:
        return answer
    are_valid = all(map(_is_valid_size, task.sizes))
    if are_valid and (total := sum(map(int, task.sizes))) <= BYTES_MAX:
        answer.removed_bytes = total
    else:
        logger.warning("the size of %r is not reported; call `removed` with a whole number of bytes", task.path)
    return answer


def _is_valid_size(value: object) -> bool:
    return not isinstance(value, bool) and isinstance(value, Integral) and 0 <= int(value) <= BYTES_MAX


def _decide_clean_outcome(task: Task, result: object) -> TaskAnswer:
    """Return the outcome that the function recorded on the task, or else derive one from its return value."""
    if task.answer is not None:
        return task.answer
    if not task.may_proceed():  # The function may have returned early because its time ran out.
        return build_failed_answer("the function returned after its deadline")
    try:
        is_deleted = results.has_deleted(result)
    except results.NoSuccessError as error:
        return build_failed_answer(str(error))
    return TaskAnswer(outcome=worker_pb2.TASK_OUTCOME_DONE if is_deleted else worker_pb2.TASK_OUTCOME_ALREADY_GONE)


def _build_observe_answer(task: Task, result: object) -> TaskAnswer:
    """Return the answer for a task whose `observe` function returned `result`."""
    _reject_lazy_result(result)
    if task.answer is None:
        identity = _format_identity(result)
        # A function may return a handler's identity, whose class a client cannot import (handlers/observations.py).
        size = getattr(result, "size_bytes", None)
        size_bytes = size if _is_valid_size(size) else None
        is_cached = getattr(result, "is_cached", None) is True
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
        raise TypeError("observe deletes nothing, so it cannot call trashed, accepted or goes_on; return an identity")
    return task.answer


def _format_identity(result: object) -> str:
    """Convert the result of `observe` to a string. Raises `TypeError` or `ValueError` if it is not a usable id."""
    if result is None:
        return ""
    if isinstance(result, bool) or not isinstance(result, str | bytes | int | UUID):
        raise TypeError(f"observe returned a {type(result).__name__}; return the target's id as text, or None")
    text = result.decode("utf-8", "surrogateescape") if isinstance(result, bytes) else str(result)
    if len(text) > TEXT_CHARACTERS_MAX or not text.isprintable():
        raise ValueError(
            f"observe's result must be printable text of at most {TEXT_CHARACTERS_MAX} characters; return an id or hash"
        )
    return text
