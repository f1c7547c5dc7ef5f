"""Lets the steps of a block serve both `with` and `async with`.

Each step is written once, as a coroutine. Under a plain `with`, the coroutine makes blocking calls instead of awaiting,
so it never suspends and needs no event loop.
"""

import asyncio
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError, Future
from typing import Any

from garbagetruck.client.connection.connection import Connection
from garbagetruck.client.connection.outage import BriefWait
from garbagetruck.client.errors import OutcomeUnknown
from garbagetruck.client.temporary.calls import has_running_loop


class Runner:
    """Waits for one block's requests and slow file operations, either by awaiting or by blocking."""

    brief_wait: BriefWait | None = None
    """The short time limit on requests while a fallback thing is being leased. Otherwise None."""

    def __init__(self, connection: Connection, *, is_async: bool) -> None:
        self._connection = connection
        self.is_async = is_async
        """True if the block was entered with `async with`."""

    def may_suspend(self) -> bool:
        """Return True if the program awaits the steps: under `async with`, on a thread that has an event loop."""
        return self.is_async and has_running_loop()

    async def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the client's background thread. Await its result, or block for it under a plain `with`.

        Closing the client cancels the coroutine. That raises `OutcomeUnknown`, because nobody has cancelled the caller.
        """
        if self.brief_wait:
            work = self.brief_wait.run(work)
        try:
            return await self._connection.run(work) if self.may_suspend() else self._connection.run_blocking(work)
        except asyncio.CancelledError, CancelledError:
            caller = asyncio.current_task() if self.may_suspend() else None
            if self._connection.is_open or (caller is not None and caller.cancelling()):
                raise
            raise OutcomeUnknown("the client was closed during the call; let your blocks end before that") from None

    async def run_on_disk[T](self, work: Callable[..., T], *arguments: object) -> T:
        """Call a slow file system function. Under `async with`, use a thread, so that the event loop keeps running."""
        return await run_on_new_thread(work, *arguments) if self.may_suspend() else work(*arguments)


async def run_on_new_thread[T](work: Callable[..., T], *arguments: object) -> T:
    """Call a blocking function on a thread of its own, because the event loop's pool may be full or shut down."""
    outcome: Future[T] = Future()
    outcome.set_running_or_notify_cancel()

    def run() -> None:
        try:
            outcome.set_result(work(*arguments))
        except BaseException as error:  # noqa: BLE001 - the caller gets it
            outcome.set_exception(error)

    threading.Thread(target=run, name="garbagetruck-disk").start()
    return await asyncio.wrap_future(outcome)
