"""Runs the functions that a test has passed to `Cluster.handle`, and interprets their results as a worker would."""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace

from garbagetruck.client.worker import results, tasks
from garbagetruck.testing.messages import Call
from garbagetruck.v1.worker_pb2 import TaskAnswer


@dataclass(slots=True, eq=False, kw_only=True)
class Task(tasks.Task):
    """The argument of a function that was passed to `Cluster.handle`: a `garbagetruck.Task` that also has `parameters`.

    `path` is empty if the cleanup has no parameter of that name.
    """

    parameters: Mapping[str, str] = field(default_factory=dict)
    """All parameters of the cleanup, such as `{"id": "42"}` for the cleanup "rows:id=42"."""


Function = Callable[[Task], object]


class Calls:
    """Calls the test's handler functions during one `advance`, on the thread of that `advance`.

    An awaitable that a function returns runs on `loop`, or on a new event loop if `loop` is None.
    """

    def __init__(self, functions: Mapping[str, Function], loop: asyncio.AbstractEventLoop | None) -> None:
        self._functions = functions
        self._loop = loop
        self.error: BaseException | None = None
        """A failed assertion, or another exception that must end the test. Once it is set, no function is called."""

    def answer(self, call: Call) -> bytes:
        """Run the test's function for one cleanup, and return its outcome as a serialized `TaskAnswer`."""
        task = Task(**call.fields)
        return self._run_function(self._functions[call.handler], task).SerializeToString()

    def _run_function(self, function: Function, task: Task) -> TaskAnswer:
        try:
            if self.error is None:
                result = self._call(function, task)
                if task.answer is None and results.needs_second_call(result):
                    again = replace(task, sizes=[])
                    result = tasks.combine_calls(result, again, self._call(function, again))
                is_removed_value = isinstance(result, str | bytes | dict)  # as `rows.pop(key)` returns it
                return tasks.build_clean_answer(task, None if is_removed_value else result)
        except BaseException as error:  # noqa: BLE001 - `advance` raises it
            if isinstance(error, Exception) and not isinstance(error, AssertionError):
                return tasks.build_exception_answer(task, error)
            self.error = error
        task.failed("the test has failed", retry=False)
        return tasks.build_clean_answer(task, None)

    def _call(self, function: Function, task: Task) -> object:
        result = function(task)
        return self._await_blocking(result) if inspect.isawaitable(result) else result

    def _await_blocking(self, result: Awaitable[object]) -> object:
        async def capture_outcome() -> tuple[object, BaseException | None]:
            try:
                return await result, None
            except BaseException as error:  # noqa: BLE001 - raised again on the thread of `advance`
                return None, error

        if self._loop is not None:
            value, error = asyncio.run_coroutine_threadsafe(capture_outcome(), self._loop).result()
        else:
            with ThreadPoolExecutor(1) as thread:  # the current thread may already be running an event loop
                value, error = thread.submit(asyncio.run, capture_outcome()).result()
        if error is not None:
            raise error
        return value
