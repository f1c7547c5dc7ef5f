"""Runs the blocking calls of handlers without blocking the event loop.

The code that assembles the node provides a `RunBlocking`. That is a thread pool in a real node, and a direct call in
the simulator and in tests. `GatheredCalls` groups short calls into *hops*. A hop is a list of calls that is sent to a
thread as one job.
"""

import asyncio
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, suppress
from functools import partial
from itertools import chain
from typing import Any, Protocol, Self, cast

type _Waiting[SharedT] = tuple[Callable[[SharedT], Any], "Inbox", int]
_Answer = tuple[int, Any, Exception | None]

CALLS_PER_HOP_MAX = 256
"""The maximum number of blocking calls that are sent to a thread as one job (a *hop*).

It is enough for a whole group of cleanups. The calls of one job return together, so their results can be reported in
one Raft log entry.
"""
HOPS_MAX = 4
"""The maximum number of threads that one `GatheredCalls` uses concurrently."""
STAND_BACK_S = 0.0004
"""The longest time, per call, for which the event loop blocks on purpose, so that a thread can finish its calls.

The thread releases the GIL at every system call. If the event loop did not block, a busy loop would take the GIL each
time and keep it for milliseconds. Deleting would then be slowest under the heaviest lease load. The value compares with
the 0.2 ms that removing a file takes on a slow machine.
"""
CHECK_EVERY_S = 0.1
CALLS_PER_CHECK_MIN = 10
"""A hop (one job for a thread) counts as slow if it completes fewer calls than this within `CHECK_EVERY_S`."""


class RunBlocking(Protocol):
    """A function that runs a blocking call outside the event loop, and returns its result or raises its exception.

    Cancelling the awaiting task may not stop the call, so the call itself has to check whether it may proceed.
    """

    def __call__[ResultT](self, call: Callable[[], ResultT], /) -> Awaitable[ResultT]: ...


async def run_directly[ResultT](call: Callable[[], ResultT]) -> ResultT:
    """Run a blocking call directly on the event loop. The simulator and tests use this as their `RunBlocking`."""
    return call()


def run_in_daemon_thread[ResultT](call: Callable[[], ResultT]) -> asyncio.Future[ResultT]:
    """Run a blocking call in a new daemon thread, and return a future for its result.

    Use this for rare calls that may hang. It occupies no pool thread, and does not keep the process from exiting.
    """
    outcome: Future[ResultT] = Future()
    outcome.set_running_or_notify_cancel()

    def run() -> None:
        try:
            outcome.set_result(call())
        except Exception as error:  # noqa: BLE001 - the caller receives it through the future
            outcome.set_exception(error)

    threading.Thread(target=run, name="handler-call", daemon=True).start()
    return asyncio.wrap_future(outcome)


class OneAtATime:
    """A `RunBlocking` that serializes its calls, so it uses at most one thread even if a call hangs and is retried."""

    def __init__(self, run_blocking: RunBlocking) -> None:
        self._run_blocking = run_blocking
        self._latest: asyncio.Future[Any] | None = None

    async def __call__[ResultT](self, call: Callable[[], ResultT], /) -> ResultT:
        while self._latest is not None and not self._latest.done():
            await asyncio.wait([self._latest])
        running = asyncio.ensure_future(self._run_blocking(call))
        self._latest = running
        return await asyncio.shield(running)


class Inbox:
    """Collects the outcomes of calls that were passed to `GatheredCalls.add`, as (number, result, exception) tuples.

    Use it as a context manager. Calls that have not started when the block ends are skipped.
    """

    def __init__(self) -> None:
        self.is_open = True
        self.expected = 0
        """The number of added calls whose outcome has not been taken yet."""
        self._answers: list[_Answer] = []
        self._arrived = asyncio.Event()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.is_open = False

    def put(self, answer: _Answer) -> None:
        if not self._answers:
            self._arrived.set()
        self._answers.append(answer)

    async def take(self) -> list[_Answer]:
        """Wait until at least one outcome has arrived, then remove and return all outcomes."""
        await self._arrived.wait()
        self._arrived.clear()
        answers = self._answers
        self._answers = []
        self.expected -= len(answers)
        return answers


class GatheredCalls[SharedT]:
    """Runs short blocking calls in *hops*. Each hop runs up to `calls_per_hop` calls on one thread.

    For a call of a hundred microseconds, switching to a thread would cost more than the call, and a second thread would
    only compete for the GIL. So another hop starts only if all running hops are slow, up to `HOPS_MAX`. A slow hop
    keeps only its current call: the finished calls are answered, and the waiting calls move to another hop. If
    `calls_per_hop` is 1, every hop counts as slow from the start.

    The context manager `shared` is entered once per hop, in the hop's thread, and each call receives its value. The
    callback `afterwards` is called with the same value when the hop ends. By then, the callers of a quick hop may
    already have received their results. An instance can be created without an event loop, and must be used on one loop
    only.
    """

    def __init__(
        self,
        run_blocking: RunBlocking,
        shared: Callable[[], AbstractContextManager[SharedT]],
        calls_per_hop: int = CALLS_PER_HOP_MAX,
        afterwards: Callable[[SharedT], None] = lambda _: None,
    ) -> None:
        self._afterwards = afterwards
        self._run_blocking = run_blocking
        self._shared = shared
        self._calls_per_hop = calls_per_hop
        self._waiting: deque[_Waiting[SharedT]] = deque()
        self._hops: dict[_Hop[SharedT], asyncio.Task[None]] = {}
        self._is_start_scheduled = False

    async def __call__[ResultT](self, call: Callable[[SharedT], ResultT], /) -> ResultT:
        with Inbox() as inbox:
            self.add(call, inbox, 0)
            ((_, result, error),) = await inbox.take()
        if error is not None:
            raise error
        return cast("ResultT", result)

    def add(self, call: Callable[[SharedT], object], inbox: Inbox, number: int) -> None:
        """Queue a call. Its outcome is put into `inbox`, labelled with `number`."""
        inbox.expected += 1
        self._waiting.append((call, inbox, number))
        if not self._is_start_scheduled:
            self._is_start_scheduled = True
            asyncio.get_running_loop().call_soon(self._dispatch_waiting_calls)

    def _dispatch_waiting_calls(self) -> None:
        """Send the waiting calls to threads, in hops.

        No new hop starts while a running hop is making fast progress, or while `HOPS_MAX` hops are running.
        """
        self._is_start_scheduled = False
        while self._waiting and len(self._hops) < HOPS_MAX:
            if not all(hop.is_slow for hop in self._hops):
                return
            hop = _Hop(self._waiting.popleft() for _ in range(min(len(self._waiting), self._calls_per_hop)))
            hop.is_slow = self._calls_per_hop == 1
            task = self._hops[hop] = asyncio.get_running_loop().create_task(self._run_hop_in_thread(hop))
            task.add_done_callback(partial(self._on_hop_done, hop))

    async def _run_hop_in_thread(self, hop: _Hop[SharedT]) -> None:
        """Run a hop in a thread, and deliver the results.

        If the hop is slow, its calls that have not started are put back into the queue.
        """
        running: asyncio.Future[None] | None = None
        try:
            trip = self._run_blocking(partial(hop.run, self._shared, self._afterwards))
            running = asyncio.ensure_future(trip)
            is_submitted = running is trip  # If `trip` is a future, the thread pool already has the job.
            if is_submitted and len(self._hops) == 1:
                hop.ended.wait(len(hop.unanswered) * STAND_BACK_S)
                if hop.ended.is_set():
                    hop.deliver_results()
            while True:
                done, _ = await asyncio.wait([running], timeout=CHECK_EVERY_S)
                if done:
                    break
                if hop.deliver_results() < CALLS_PER_CHECK_MIN:
                    hop.is_slow = True
                    self._waiting.extendleft(hop.remove_unstarted_calls())
                    self._dispatch_waiting_calls()
            running.result()
        except BaseException as failure:
            if running is not None:
                running.cancel()
            hop.fail(RuntimeError(f"blocking calls cannot be run: {failure!r}"))
            raise
        hop.deliver_results()

    def _on_hop_done(self, hop: _Hop[SharedT], task: asyncio.Task[None]) -> None:
        del self._hops[hop]
        if not task.cancelled():
            task.exception()  # Mark the exception as retrieved. Every waiting caller has already received an error.
        self._dispatch_waiting_calls()


class _Hop[SharedT]:
    """A list of calls that one thread runs in sequence.

    `run` is called in that thread, and all other methods on the event loop. The two sides pass calls and outcomes
    through deques.
    """

    def __init__(self, calls: Iterable[_Waiting[SharedT]]) -> None:
        self.is_slow = False
        self.ended = threading.Event()
        self.unanswered = deque(calls)
        """The calls whose outcomes have not been delivered yet, in order. Only the event loop uses this list."""
        self._unstarted = self.unanswered.copy()
        self._first = self._unstarted.popleft()
        """The first call of this hop.

        It is never put back into the queue, so the hop runs at least one call, however long it waits for a thread.
        """
        self._answers: deque[_Answer] = deque()

    def run(self, enter: Callable[[], AbstractContextManager[SharedT]], afterwards: Callable[[SharedT], None]) -> None:
        with enter() as shared:
            for call, inbox, number in chain([self._first], _pop_until_empty(self._unstarted.popleft)):
                try:
                    self._answers.append((number, call(shared) if inbox.is_open else None, None))
                except Exception as error:  # noqa: BLE001 - the caller receives it, and the other calls must run
                    self._answers.append((number, None, error))
        self.ended.set()
        afterwards(shared)

    def remove_unstarted_calls(self) -> list[_Waiting[SharedT]]:
        """Remove the calls that have not started, and return them in reverse order."""
        return [self.unanswered.pop() for _ in _pop_until_empty(self._unstarted.pop)]

    def deliver_results(self) -> int:
        """Put the outcomes of the finished calls into their inboxes, and return how many there were."""
        answers = list(_pop_until_empty(self._answers.popleft))
        for answer in answers:
            _, inbox, _ = self.unanswered.popleft()
            inbox.put(answer)
        return len(answers)

    def fail(self, error: Exception) -> None:
        """Deliver the outcomes of the finished calls, and fail all other calls with `error`."""
        self.deliver_results()
        self._unstarted.clear()
        for _, inbox, number in self.unanswered:
            inbox.put((number, None, error))


def _pop_until_empty[ResultT](pop: Callable[[], ResultT]) -> Iterator[ResultT]:
    """Yield items by calling a deque's `pop` until the deque is empty. Another thread may pop concurrently."""
    with suppress(IndexError):
        while True:
            yield pop()
