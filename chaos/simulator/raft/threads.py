"""Replacements for a node's threads that run in simulated time: the Raft loop, journal writer and snapshot executor."""

import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future
from typing import Any, cast, override

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.chaos.simulator.disk import PowerLoss
from garbagetruck.chaos.simulator.world import Process, RandomStream
from garbagetruck.cluster.raft.errors import DiskFailed
from garbagetruck.cluster.raft.journal.writer import JournalWriter

CHORES_NS = 500 * NS_PER_MS
"""How often the journal writer runs without pending records, to measure disk usage and delete old segments."""


class DiskSpeed:
    """Simulates a disk's latency. While the disk is stalled, its operations wait until it is resumed."""

    def __init__(self, chance: RandomStream) -> None:
        self._chance = chance
        self._waiting: list[tuple[Process, Callable[[], object]]] = []
        self.is_stalled = False
        self.delay_ms = (0.1, 1.0)

    def call_after_latency(self, process: Process, do: Callable[[], object]) -> None:
        """Call `do` after a random disk latency, outside the event loop.

        If the disk is stalled, wait until it resumes.
        """

        def run_unless_stalled() -> None:
            if self.is_stalled:
                self._waiting.append((process, do))
            else:
                do()

        process.post(int(self._chance.uniform(*self.delay_ms) * NS_PER_MS), run_unless_stalled)

    def end_stall(self) -> None:
        """End a stall, and run the operations that were waiting."""
        self.is_stalled = False
        waiting = self._waiting
        self._waiting = []
        for process, do in waiting:
            process.post(0, do)

    def discard_stalled_operations(self) -> None:
        """Discard the operations that are waiting for a stalled disk."""
        self._waiting.clear()


class NodeThread(Process):
    """A node's main thread or Raft thread. A `PowerLoss` exception in its event loop is not reported as a bug."""

    @override
    def _report_error(self, message: str, error: BaseException | None) -> None:
        if not isinstance(error, PowerLoss):
            super()._report_error(message, error)


class HandOffDelay:
    """Adds a random delay to callbacks between threads, while keeping their order. Long delays are rare."""

    def __init__(self, listener: Process, delay_ms: tuple[float, float], chance: RandomStream) -> None:
        self._listener = listener
        self._delay_ms = delay_ms
        self._chance = chance
        self._last_ns = 0

    def __call__(self, callback: Callable[[], None]) -> None:
        low, high = self._delay_ms
        if not high:
            callback()
            return
        now_ns = self._listener.world.now_ns
        # The fourth power keeps most delays near the low end of the range.
        delay_ms = low + (high - low) * self._chance.random() ** 4
        at_ns = now_ns + int(delay_ms * NS_PER_MS)
        self._last_ns = max(at_ns, self._last_ns + 1)
        self._listener.post(self._last_ns - now_ns, callback)


class StartedLoop:
    """A stand-in for a thread that runs an event loop.

    The scheduler runs the loop itself, so the thread's function only has to start a task on it.
    """

    def __init__(self, start: Callable[[], None]) -> None:
        self._start = start

    def start(self) -> None:
        self._start()

    def join(self) -> None:
        """Return immediately, because the loop's work has already ended when the thread is joined."""


class WriterThread:
    """Replaces the journal's writer thread."""

    def __init__(self, process: NodeThread, speed: DiskSpeed, writer: JournalWriter) -> None:
        self._process = process
        self._speed = speed
        self._writer = writer
        self._busy = False
        self._ended = False

    def start(self) -> None:
        self._process.on_turned = self._schedule_write_if_needed
        self._process.post(0, self._run_periodic_write)

    def join(self) -> None:
        self._ended = True

    @property
    def has_work(self) -> bool:
        return not self._ended and self._writer.put_count > self._writer.durable

    def _schedule_write_if_needed(self) -> None:
        if not self._busy and self.has_work:
            self._busy = True
            self._speed.call_after_latency(self._process, self._write_and_reschedule)

    def _write_and_reschedule(self) -> None:
        self._busy = False
        self.write()
        self._schedule_write_if_needed()

    def write(self) -> None:
        """Run one iteration of the writer thread, which writes the pending journal records."""
        if self._ended:
            return
        try:
            self._writer.write_pending()
        except DiskFailed, PowerLoss:
            self._ended = True  # The writer stores the error in `failure`, and the Raft thread raises it.

    def _run_periodic_write(self) -> None:
        if not self._ended:
            if not self._busy:
                self._busy = True
                self._speed.call_after_latency(self._process, self._write_and_reschedule)
            self._process.post(CHORES_NS, self._run_periodic_write)


def cast_to_thread(stand_in: StartedLoop | WriterThread) -> threading.Thread:
    """Cast a stand-in to `threading.Thread`. This is safe because callers use only `start` and `join`."""
    return cast("threading.Thread", stand_in)


class DiskExecutor(Executor):
    """Replaces the thread that writes and reads snapshots."""

    def __init__(self, process: Process, speed: DiskSpeed) -> None:
        self._process = process
        self._speed = speed
        self._jobs: deque[tuple[Callable[[], Any], Future[Any]]] = deque()

    @override
    def submit[**P, ResultT](self, fn: Callable[P, ResultT], /, *args: P.args, **kwargs: P.kwargs) -> Future[ResultT]:
        future: Future[ResultT] = Future()
        self._jobs.append((lambda: fn(*args, **kwargs), future))
        if len(self._jobs) == 1:
            self._speed.call_after_latency(self._process, self._run_and_reschedule)
        return future

    def _run_and_reschedule(self) -> None:
        self.run_next_job()
        if self._jobs:
            self._speed.call_after_latency(self._process, self._run_and_reschedule)

    @property
    def has_work(self) -> bool:
        return bool(self._jobs)

    def run_next_job(self) -> None:
        """Run the next queued job, and set its future's result or exception."""
        job, future = self._jobs.popleft()
        if not future.set_running_or_notify_cancel():
            return
        try:
            result = job()
        except BaseException as error:  # noqa: BLE001  # Standard executors also catch everything.
            future.set_exception(error)
        else:
            future.set_result(result)
