"""Runs the driver on a thread of its own, and hands what it reads to a caller that blocks.

So the server works while the caller searches, and a transaction ends on time however slow the caller is.
"""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from concurrent.futures import Future
from typing import Any

OFFERED_BYTES_MIN = 1 << 20
"""The caller is not woken for less, because both threads are slow while they compete for the interpreter."""
HELD_BYTES_MAX = 8 << 20
"""The reading pauses while so much waits for the caller."""
CANCEL_TIMEOUT_S = 2.0


class Outlet[T]:
    """What has been read, and waits for the caller. All calls come from the background's loop."""

    def __init__(self) -> None:
        self._items: list[T] = []
        self._bytes = 0
        self._is_closed = False
        self._offered = asyncio.Event()
        self._taken = asyncio.Event()

    def put(self, items: Iterable[T], size: int) -> None:
        self._items += items
        self._bytes += size

    def offer(self) -> None:
        """Wake the caller if that is worth it. The best moment is when the server gets its next statement."""
        if self._bytes >= OFFERED_BYTES_MIN:
            self._offered.set()

    async def wait_for_room(self) -> None:
        while self._bytes >= HELD_BYTES_MAX:
            self._offered.set()
            self._taken.clear()
            await self._taken.wait()

    def close(self) -> None:
        self._is_closed = True
        self._offered.set()

    async def take(self) -> list[T]:
        """Return the next items, or none at the end."""
        await self._offered.wait()
        if not self._is_closed:
            self._offered.clear()
        items, self._items = self._items, []
        self._bytes = 0
        self._taken.set()
        return items


class Background:
    """An event loop on another thread. A call that is interrupted, as by Ctrl-C, cancels its work."""

    def __init__(self) -> None:
        self._loop: Future[asyncio.AbstractEventLoop] = Future()
        self._stopping = asyncio.Event()
        self._thread = threading.Thread(target=self._serve, name="survey-postgres", daemon=True)
        self._calls: set[asyncio.Task[Any]] = set()

    def start(self) -> None:
        self._thread.start()

    def stop(self, clean_up: Callable[[], Awaitable[None]]) -> None:
        """Cancel all work, run `clean_up`, and end the thread. A second call does nothing."""
        if self._thread.is_alive():
            self._submit(self._finish(clean_up))
            self._thread.join()

    def run[T](self, work: Callable[[], Awaitable[T]]) -> T:
        future = self._submit(self._call(work))
        try:
            return future.result()
        finally:
            future.cancel()

    def stream[T](self, produce: Callable[[Outlet[T]], Awaitable[None]]) -> Iterator[T]:
        """Yield what `produce` puts into its outlet, and then raise its error if it has one."""
        outlet: Outlet[T] = Outlet()

        async def fill() -> None:
            try:
                await produce(outlet)
            finally:
                outlet.close()

        producer = self._submit(self._call(fill))
        try:
            while items := self.run(outlet.take):
                yield from items
            producer.result()
        finally:
            producer.cancel()

    def _serve(self) -> None:
        with asyncio.Runner() as runner:
            self._loop.set_result(runner.get_loop())
            runner.run(self._stopping.wait())

    def _submit[T](self, work: Coroutine[Any, Any, T]) -> Future[T]:
        return asyncio.run_coroutine_threadsafe(work, self._loop.result())

    async def _call[T](self, work: Callable[[], Awaitable[T]]) -> T:
        task = asyncio.current_task()
        assert task is not None
        self._calls.add(task)
        task.add_done_callback(self._calls.discard)
        return await work()

    async def _finish(self, clean_up: Callable[[], Awaitable[None]]) -> None:
        try:
            for call in self._calls:
                if not call.cancelling():  # a second request would interrupt it while it tells the server to stop
                    call.cancel()
            if self._calls:
                await asyncio.wait(self._calls, timeout=CANCEL_TIMEOUT_S)
            await clean_up()
        finally:
            self._stopping.set()
