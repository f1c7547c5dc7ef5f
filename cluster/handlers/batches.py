"""Asks handlers about a batch of cleanups, and passes each answer on as soon as it is known.

An ordinary `Handler` gets one call for each cleanup, each in a task of its own. A `BatchHandler` gets the whole batch.
Either way, a call that hangs delays no other answer.

Must not know: what is done with an answer.
"""

import asyncio
from abc import abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from garbagetruck.cluster.handlers.interface import CleanupCall, CleanupResult, Handler

NOT_USED = "the claim could not be used: committed too late, or leadership could not be proved"
OnAnswer = Callable[[int, object, BaseException | None], None]
"""Takes a cleanup's position in its batch, and what its call returned or else raised."""
Call = Callable[[], Awaitable[object]]


class NotStarted(Exception):
    """Raised in place of an answer: the work did not begin, so nothing was touched. It uses up no attempt."""


class BatchHandler(Handler):
    """A built-in handler for which a task would cost more than a cleanup.

    Its two methods mean `observe` and `clean` for each item. They answer each once, unless they are cancelled, and
    raise nothing.
    """

    @abstractmethod
    async def observe_all(self, parameters: Sequence[Mapping[str, str]], answer: OnAnswer) -> None: ...

    @abstractmethod
    async def clean_all(self, calls: Sequence[CleanupCall], answer: OnAnswer) -> None: ...


async def observe_all(handlers: Sequence[Handler], parameters: Sequence[Mapping[str, str]], answer: OnAnswer) -> None:
    """Each cleanup has its handler. Only those of workers differ within a batch."""
    if isinstance(handlers[0], BatchHandler):
        await handlers[0].observe_all(parameters, answer)
        return
    async with separate_calls(answer) as start:
        for position, (handler, each) in enumerate(zip(handlers, parameters, strict=True)):
            start(position, partial(handler.observe, each))


async def clean_all(handlers: Sequence[Handler], calls: Sequence[CleanupCall], answer: OnAnswer) -> None:
    """As `observe_all`."""
    if isinstance(handlers[0], BatchHandler):
        await handlers[0].clean_all(calls, answer)
        return
    async with separate_calls(answer) as start:
        for position, (handler, call) in enumerate(zip(handlers, calls, strict=True)):
            start(position, partial(_clean, handler, call))


async def _clean(handler: Handler, call: CleanupCall) -> CleanupResult:
    if not call.may_proceed():  # other tasks have run since this one was made
        raise NotStarted(NOT_USED)
    return await handler.clean(call)


@asynccontextmanager
async def separate_calls(answer: OnAnswer) -> AsyncIterator[Callable[[int, Call], None]]:
    """Yield a function that starts a position's call in a task of its own. The block ends when all have ended."""
    tasks: list[asyncio.Task[None]] = []
    async with asyncio.TaskGroup() as group:
        try:
            yield lambda position, call: tasks.append(group.create_task(_ask(call, position, answer)))
            if tasks:
                await asyncio.wait(tasks)
        except asyncio.CancelledError:
            for task in tasks:  # so that they are reported in order; the group would go by their addresses in memory
                task.cancel()
            raise


async def in_step(
    firsts: Iterable[Coroutine[None, None, Any]],
    then: Callable[[int, Awaitable[Any]], Awaitable[object]],
    wait_s: float,
    answer: OnAnswer,
) -> None:
    """Make calls of two steps. The second steps begin together, when all first ones have ended or every `wait_s`."""
    tasks = [asyncio.create_task(first) for first in firsts]
    waiting = dict(enumerate(tasks))
    try:
        async with separate_calls(answer) as start:
            while waiting:
                await asyncio.wait(waiting.values(), timeout=wait_s)
                for position in [position for position, task in waiting.items() if task.done()]:
                    start(position, partial(then, position, waiting.pop(position)))
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _ask(call: Call, position: int, answer: OnAnswer) -> None:
    """The task of one call. A cancellation is an answer, too: another call of the batch may ignore its own."""
    try:
        result = await call()
    except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - plug-in code
        answer(position, None, error)
    else:
        answer(position, result, None)
