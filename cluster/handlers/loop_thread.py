"""An event loop on a thread of its own, for Azure's library, and for callers that block.

That library takes most of a second to import, and a millisecond for each request. On the node's main loop, that would
delay Raft and the renewals of leases.
"""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future


class LoopThread:
    """Runs coroutines on its own event loop, from its creation until `stop`."""

    def __init__(self, name: str) -> None:
        self._loop = asyncio.new_event_loop()
        self._stopping = asyncio.Event()
        self._ended: Future[None] = Future()
        self._ended.set_running_or_notify_cancel()
        threading.Thread(target=self._serve, name=name, daemon=True).start()

    async def run[ResultT](self, work: Callable[[], Awaitable[ResultT]]) -> ResultT:
        """Run `work` on the thread's loop, and return its result. Cancelling this call cancels the work."""
        return await asyncio.wrap_future(self.submit(work))

    def submit[ResultT](self, work: Callable[[], Awaitable[ResultT]]) -> Future[ResultT]:
        """Start `work` on the thread's loop."""

        async def await_work() -> ResultT:
            return await work()

        return asyncio.run_coroutine_threadsafe(await_work(), self._loop)

    async def stop(self) -> None:
        """Cancel whatever still runs, and wait until the loop is closed."""
        await asyncio.wrap_future(self.end())

    def end(self) -> Future[None]:
        """Cancel whatever still runs. The future is done when the loop is closed."""
        self._loop.call_soon_threadsafe(self._stopping.set)
        return self._ended

    def _serve(self) -> None:
        try:
            with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
                runner.run(self._stopping.wait())
        finally:
            self._ended.set_result(None)
