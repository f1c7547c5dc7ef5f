"""Runs the functions that a test gives in place of handlers, and reads their results as a worker does."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from garbagetruck.client.worker import tasks
from garbagetruck.testing.messages import Call
from garbagetruck.v1.worker_pb2 import TaskAnswer


@dataclass(slots=True, eq=False, kw_only=True)
class Task(tasks.Task):
    """A worker's task, with all parameters of the cleanup. `path` is empty if it has no such parameter."""

    parameters: Mapping[str, str] = field(default_factory=dict)


Function = Callable[[Task], object]


class Calls:
    """The calls of one `advance`, on its thread. `loop` runs what they return; without it, a new loop does."""

    def __init__(self, functions: Mapping[str, Function], loop: asyncio.AbstractEventLoop | None) -> None:
        self._functions = functions
        self._loop = loop
        self.error: BaseException | None = None
        """A failed assertion, or whatever else is to end the test. No function is called after it."""

    def answer(self, call: Call) -> bytes:
        task = Task(**call.fields)
        return self._answer(self._functions[call.handler], task).SerializeToString()

    def _answer(self, function: Function, task: Task) -> TaskAnswer:
        try:
            if self.error is None:
                result = function(task)
                return tasks.cleaned(task, self._wait(result) if inspect.isawaitable(result) else result)
        except BaseException as error:  # noqa: BLE001 - `advance` raises it
            if isinstance(error, Exception) and not isinstance(error, AssertionError):
                return tasks.raised(task, error)
            self.error = error
        task.failed("the test has failed", retry=False)
        return tasks.cleaned(task, None)

    def _wait(self, result: Awaitable[object]) -> object:
        async def caught() -> tuple[object, BaseException | None]:
            try:
                return await result, None
            except BaseException as error:  # noqa: BLE001 - raised again on the thread of `advance`
                return None, error

        if self._loop is not None:
            value, error = asyncio.run_coroutine_threadsafe(caught(), self._loop).result()
        else:
            with ThreadPoolExecutor(1) as thread:  # this one may have a loop, which `advance` blocks
                value, error = thread.submit(asyncio.run, caught()).result()
        if error is not None:
            raise error
        return value
