"""Calls handlers for a group of cleanups, and passes each result to a callback as soon as it is available.

An ordinary `Handler` is called once per cleanup, each time in a separate task. A `GroupHandler` receives the whole
group in one call. In both cases, a call that hangs does not delay the other results.

This module does not deal with what happens to a result after the callback has received it.
"""

import asyncio
from abc import abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from garbagetruck.cluster.handlers.interface import CleanupCall, CleanupResult, Handler
from garbagetruck.cluster.handlers.observations import ObserveCall, observe_one

NOT_USED = "the claim could not be used: it was committed too late, or this node could not confirm its leadership"
OnAnswer = Callable[[int, object, BaseException | None], None]
"""A callback that receives a cleanup's position in its group, the call's result, and its exception or None."""
Call = Callable[[], Awaitable[object]]


class NotStarted(Exception):
    """Raised when the handler's work never began, so nothing was changed. This does not count as an attempt."""


class GroupHandler(Handler):
    """A built-in handler that processes whole groups, because one task per cleanup would cost more than the cleanup.

    `observe_all` and `clean_all` call `answer` exactly once per item, unless they are cancelled. They pass errors to
    `answer`, and never raise them.
    """

    @abstractmethod
    async def observe_all(self, calls: Sequence[ObserveCall], answer: OnAnswer) -> None:
        """Inspect the target of each cleanup, as `Handler.observe` does.

        Each target's `Observation`, or the exception, is passed to the callback `answer`.
        """

    @abstractmethod
    async def clean_all(self, calls: Sequence[CleanupCall], answer: OnAnswer) -> None:
        """Run each cleanup, as `Handler.clean` does, and pass its result or exception to the callback `answer`."""


async def observe_all(handlers: Sequence[Handler], calls: Sequence[ObserveCall], answer: OnAnswer) -> None:
    """Inspect the targets of a group of cleanups, and pass each `Observation` or exception to the callback `answer`.

    `handlers` has one entry per call. The entries are all the same handler, unless workers run the cleanups.
    """
    if isinstance(handlers[0], GroupHandler):
        await handlers[0].observe_all(calls, answer)
        return
    async with open_call_task_group(answer) as start:
        for position, (handler, call) in enumerate(zip(handlers, calls, strict=True)):
            start(position, partial(observe_one, handler, call))


async def clean_all(handlers: Sequence[Handler], calls: Sequence[CleanupCall], answer: OnAnswer) -> None:
    """Run a group of cleanups, and pass each result or exception to the callback `answer`.

    `handlers` has one entry per call. The entries are all the same handler, unless workers run the cleanups.
    """
    if isinstance(handlers[0], GroupHandler):
        await handlers[0].clean_all(calls, answer)
        return
    async with open_call_task_group(answer) as start:
        for position, (handler, call) in enumerate(zip(handlers, calls, strict=True)):
            start(position, partial(clean_if_permitted, handler, call))


async def clean_if_permitted(handler: Handler, call: CleanupCall) -> CleanupResult:
    """Run one cleanup. Raise `NotStarted` if its attempt may no longer proceed."""
    if not call.may_proceed():  # Time has passed since this task was created, so check again.
        raise NotStarted(NOT_USED)
    return await handler.clean(call)


@asynccontextmanager
async def open_call_task_group(answer: OnAnswer) -> AsyncIterator[Callable[[int, Call], None]]:
    """Yield a function `start(position, call)` that runs a call in a new task and passes its outcome to `answer`.

    Leaving the block waits for all started tasks.
    """
    tasks: list[asyncio.Task[None]] = []
    async with asyncio.TaskGroup() as task_group:
        try:
            yield lambda position, call: tasks.append(task_group.create_task(_call_and_report(call, position, answer)))
            if tasks:
                await asyncio.wait(tasks)
        except asyncio.CancelledError:
            # Cancel the tasks in a fixed order. The TaskGroup would cancel them in the order of their memory addresses.
            for task in tasks:
                task.cancel()
            raise


async def run_in_two_phases(
    first_phases: Iterable[Coroutine[None, None, Any]],
    second_phase: Callable[[int, Awaitable[Any]], Awaitable[object]],
    wait_s: float,
    answer: OnAnswer,
) -> None:
    """Run two-phase calls concurrently, and start their second phases together.

    The first phases all start immediately. When all have finished, or every `wait_s` seconds, the second phase starts
    for each one that has finished. It receives the call's position and the task of its first phase.
    """
    tasks = [asyncio.create_task(first) for first in first_phases]
    waiting = dict(enumerate(tasks))
    try:
        async with open_call_task_group(answer) as start:
            while waiting:
                await asyncio.wait(waiting.values(), timeout=wait_s)
                finished = [position for position, task in waiting.items() if task.done()]
                for position in finished:
                    start(position, partial(second_phase, position, waiting.pop(position)))
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _call_and_report(call: Call, position: int, answer: OnAnswer) -> None:
    """Await one handler call, and pass its result or exception to the callback `answer`.

    If the call is cancelled, that is also reported immediately. Waiting for the rest of the group could take forever,
    because another call may ignore its cancellation.
    """
    try:
        result = await call()
    except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - plug-in code
        answer(position, None, error)
    else:
        answer(position, result, None)
