"""Runs the blocking calls of handlers.

The composition root provides a `RunBlocking`: a thread pool in a node, a direct call in the simulator and in tests.
`GatheredCalls` batches short calls into hops. A hop is one trip to a thread and back.
"""

import asyncio
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, suppress
from functools import partial
from itertools import chain
from typing import Any, Generic, Protocol, Self, TypeVar, cast

ResultT = TypeVar("ResultT")
SharedT = TypeVar("SharedT")
_Waiting = tuple[Callable[[SharedT], Any], "Inbox", int]
_Answer = tuple[int, Any, Exception | None]

CALLS_PER_HOP_MAX = 256
"""A whole batch of cleanups. Calls that share a hop return together, so their reports share one log entry."""
HOPS_MAX = 4
STAND_BACK_S = 0.0004
"""For each call of a hop, the loop waits up to this long before it does anything else.

Every system call of the hop gives up the interpreter. A busy loop would take it each time, and keep it for
milliseconds: deleting would then be slowest when most is being leased. A removal takes 0.2 ms on a slow machine.
"""
CHECK_EVERY_S = 0.1
CALLS_PER_CHECK_MIN = 10
"""A hop that ends fewer calls between two checks is slow."""


class RunBlocking(Protocol):
    """Runs a blocking call off the event loop, and answers with its result or its exception.

    When the awaiting task is cancelled, the call may go on running: it has to ask by itself whether it may proceed.
    """

    def __call__(self, call: Callable[[], ResultT], /) -> Awaitable[ResultT]: ...


async def run_directly(call: Callable[[], ResultT]) -> ResultT:
    """Run it on the event loop: for the simulator and for tests."""
    return call()


def run_in_daemon_thread(call: Callable[[], ResultT]) -> asyncio.Future[ResultT]:
    """For a rare call that may hang: it takes no thread from a pool, and does not keep the process from ending."""
    outcome: Future[ResultT] = Future()
    outcome.set_running_or_notify_cancel()

    def run() -> None:
        try:
            outcome.set_result(call())
        except Exception as error:  # noqa: BLE001 - it goes to the caller
            outcome.set_exception(error)

    threading.Thread(target=run, name="handler-call", daemon=True).start()
    return asyncio.wrap_future(outcome)


class OneAtATime:
    """A `RunBlocking` that occupies one thread at most, even if a call hangs and its callers give up and come again."""

    def __init__(self, run_blocking: RunBlocking) -> None:
        self._run_blocking = run_blocking
        self._latest: asyncio.Future[Any] | None = None

    async def __call__(self, call: Callable[[], ResultT], /) -> ResultT:
        while self._latest is not None and not self._latest.done():
            await asyncio.wait([self._latest])
        running = self._latest = asyncio.ensure_future(self._run_blocking(call))
        return await asyncio.shield(running)


class Inbox:
    """Receives the answers to gathered calls: each call's number, and what it returned or else raised.

    It is used in a `with` block. Calls that have not begun by its end are not run.
    """

    def __init__(self) -> None:
        self.is_open = True
        self.expected = 0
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
        """Wait for at least one answer."""
        await self._arrived.wait()
        self._arrived.clear()
        answers = self._answers
        self._answers = []
        self.expected -= len(answers)
        return answers


class GatheredCalls(Generic[SharedT]):
    """Runs short blocking calls in sequence, up to `calls_per_hop` in a hop, with `HOPS_MAX` hops at once.

    For a call of a hundred microseconds, a hop of its own would cost more than the call, and a second thread would only
    compete for the interpreter. So a further hop starts only if those that run are slow. A slow hop keeps just the call
    that it is in: those before it get their answers, and those after it go to another hop. With one call for each hop,
    calls count as slow from the start.

    Each call receives the value of the context manager `shared`, which is entered once for each hop, in its thread.
    `afterwards` gets that value last, while the answers of a quick hop are already in use. An instance can be made
    without a loop, and is used on one loop.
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
        self._pump_scheduled = False

    async def __call__(self, call: Callable[[SharedT], ResultT], /) -> ResultT:
        with Inbox() as inbox:
            self.add(call, inbox, 0)
            ((_, result, error),) = await inbox.take()
        if error is not None:
            raise error
        return cast("ResultT", result)

    def add(self, call: Callable[[SharedT], object], inbox: Inbox, number: int) -> None:
        """Run the call soon, and put its answer into the inbox."""
        inbox.expected += 1
        self._waiting.append((call, inbox, number))
        if not self._pump_scheduled:
            self._pump_scheduled = True
            asyncio.get_running_loop().call_soon(self._pump)

    def _pump(self) -> None:
        self._pump_scheduled = False
        while self._waiting and len(self._hops) < HOPS_MAX:
            if not all(hop.is_slow for hop in self._hops):
                return
            hop = _Hop(self._waiting.popleft() for _ in range(min(len(self._waiting), self._calls_per_hop)))
            hop.is_slow = self._calls_per_hop == 1
            task = self._hops[hop] = asyncio.get_running_loop().create_task(self._run(hop))
            task.add_done_callback(partial(self._ended, hop))

    async def _run(self, hop: "_Hop[SharedT]") -> None:
        running: asyncio.Future[None] | None = None
        try:
            trip = self._run_blocking(partial(hop.run, self._shared, self._afterwards))
            running = asyncio.ensure_future(trip)
            if running is trip and len(self._hops) == 1:  # it was a future, so a thread has it already
                hop.ended.wait(len(hop.unanswered) * STAND_BACK_S)
                if hop.ended.is_set():
                    hop.hand_out()
            while not (await asyncio.wait([running], timeout=CHECK_EVERY_S))[0]:
                if hop.hand_out() < CALLS_PER_CHECK_MIN:
                    hop.is_slow = True
                    self._waiting.extendleft(hop.take_back())
                    self._pump()
            running.result()
        except BaseException as failure:
            if running is not None:
                running.cancel()
            hop.fail(RuntimeError(f"blocking calls cannot be run: {failure!r}"))
            raise
        hop.hand_out()

    def _ended(self, hop: "_Hop[SharedT]", task: asyncio.Task[None]) -> None:
        del self._hops[hop]
        if not task.cancelled():
            task.exception()  # mark it as retrieved: every waiter has received it
        self._pump()


class _Hop(Generic[SharedT]):
    """The calls of one hop. `run` is for its thread, and the rest for the loop. They share only deques."""

    def __init__(self, calls: Iterable[_Waiting[SharedT]]) -> None:
        self.is_slow = False
        self.ended = threading.Event()
        self.unanswered = deque(calls)
        """The loop's own list of the calls, in their order."""
        self._later = self.unanswered.copy()
        self._first = self._later.popleft()
        """It is never taken back, so that each hop makes progress, however long it waits for a thread."""
        self._answers: deque[_Answer] = deque()

    def run(self, enter: Callable[[], AbstractContextManager[SharedT]], afterwards: Callable[[SharedT], None]) -> None:
        with enter() as shared:
            for call, inbox, number in chain([self._first], _drain(self._later.popleft)):
                try:
                    self._answers.append((number, call(shared) if inbox.is_open else None, None))
                except Exception as error:  # noqa: BLE001 - it goes to this call's caller, and must not end the hop
                    self._answers.append((number, None, error))
        self.ended.set()
        afterwards(shared)

    def take_back(self) -> list[_Waiting[SharedT]]:
        """Remove the calls that have not begun, and return them, the last one first."""
        return [self.unanswered.pop() for _ in _drain(self._later.pop)]

    def hand_out(self) -> int:
        """Give out the answers so far, and return their number."""
        answers = list(_drain(self._answers.popleft))
        for answer in answers:
            self.unanswered.popleft()[1].put(answer)
        return len(answers)

    def fail(self, error: Exception) -> None:
        self.hand_out()
        self._later.clear()
        for _, inbox, number in self.unanswered:
            inbox.put((number, None, error))


def _drain(pop: Callable[[], ResultT]) -> Iterator[ResultT]:
    """Pop from a deque until it is empty. Another thread may do the same meanwhile."""
    with suppress(IndexError):
        while True:
            yield pop()
