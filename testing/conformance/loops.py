"""An event loop on a thread of its own, so that plain tests can call coroutines."""

import asyncio
import threading
from collections.abc import Coroutine
from concurrent.futures import Future
from typing import Any, Self

STOP_S_MAX = 2.0
"""How long the end of the block waits for the thread. A thread that is stuck is left behind."""


class BackgroundLoop:
    """A context manager that runs an event loop. At its end, the tasks that are left are cancelled."""

    _loop: asyncio.AbstractEventLoop

    def __init__(self) -> None:
        self._stopping = asyncio.Event()
        self._thread = threading.Thread(target=self._run_until_stopped, name="conformance", daemon=True)

    def __enter__(self) -> Self:
        self._loop = asyncio.new_event_loop()
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._stopping.set)
        self._thread.join(STOP_S_MAX)

    def submit[T](self, work: Coroutine[Any, Any, T]) -> Future[T]:
        """Start a coroutine on the loop."""
        return asyncio.run_coroutine_threadsafe(work, self._loop)

    def _run_until_stopped(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._stopping.wait())
