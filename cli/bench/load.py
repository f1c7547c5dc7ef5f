"""Generates load, and turns the latency samples into result rows. It is independent of the system that it measures.

A *closed loop* sends the next call only when the previous one has completed. It does not measure the calls that a
stalled server prevented from being sent (coordinated omission), so its worst latencies are lower bounds.

Percentiles are actual samples, without interpolation. A value that was not measured is None, never 0. Failures are
counted separately from the samples.
"""

import asyncio
import contextlib
import itertools
import math
import statistics
import time
from collections import Counter, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import grpc.aio

from garbagetruck.base.units import NS_PER_MS, NS_PER_S
from garbagetruck.cli.calling import run_concurrently
from garbagetruck.cli.output.render import print_note

WARM_UP_S = 1.0
WARM_UP_CALLS_MAX = 500

Call = Callable[[], Awaitable[int | None]]
"""A function that performs one measured operation. For a batch, it returns the number of items that were refused."""
Row = dict[str, object]
Span = tuple[int, int]
"""A time interval, as (start, end) values of `time.perf_counter_ns`."""


class BenchError(Exception):
    """Raised when the benchmarked cluster cannot be started or measured."""


@dataclass(slots=True)
class Samples:
    latencies_ns: list[int] = field(default_factory=list)
    errors: Counter[str] = field(default_factory=Counter)
    """The number of failed calls and refused items, by kind of error."""
    calls: int = 0

    def percentile_ms(self, share: float) -> float | None:
        """Return the smallest latency that at least `share` of all samples do not exceed (nearest rank)."""
        ranked = sorted(self.latencies_ns)
        return milliseconds(ranked[math.ceil(share * len(ranked)) - 1]) if ranked else None


@dataclass(slots=True)
class Cost:
    """The elapsed time and the CPU time of one measurement."""

    elapsed_ns: int = 0
    client_cpu_s: float | None = None
    server_cpu_s: float | None = None


@dataclass(frozen=True, slots=True)
class Run:
    """The settings for running one scenario against one system, with helpers that measure it.

    If `operations` is None, each row is measured for `duration_s`.
    """

    scenario: str
    target: str
    operations: int | None
    duration_s: float
    server_cpu_s: Callable[[], float | None] = lambda: None
    """A function that returns the servers' total CPU time so far, or None if they do not run on this machine."""

    def print_progress(self, progress: object) -> None:
        print_note(f"{self.scenario}: {progress}")

    @contextlib.contextmanager
    def timed(self) -> Iterator[Cost]:
        """Measure the block's elapsed time and CPU time. The yielded `Cost` is filled in when the block ends."""
        cost = Cost()
        server_s = self.server_cpu_s()
        client_s = time.process_time()
        began_ns = time.perf_counter_ns()
        yield cost
        cost.elapsed_ns = time.perf_counter_ns() - began_ns
        cost.client_cpu_s = round(time.process_time() - client_s, 2)
        if server_s is not None and (after_s := self.server_cpu_s()) is not None:
            cost.server_cpu_s = round(after_s - server_s, 2)

    def make_row(self, samples: Samples, operations: int, cost: Cost, in_flight: int = 1) -> Row:
        """Return a result row with the fields that all scenarios share. Scripts depend on the field names."""
        return {
            "scenario": self.scenario,
            "target": self.target,
            "in_flight": in_flight,
            "operations": operations,
            "rate_per_s": round(operations * NS_PER_S / cost.elapsed_ns, 1) if cost.elapsed_ns > 0 else None,
            "p50_ms": samples.percentile_ms(0.50),
            "p99_ms": samples.percentile_ms(0.99),
            "client_cpu_s": cost.client_cpu_s,
            "server_cpu_s": cost.server_cpu_s,
            "errors": samples.errors.total(),
        }

    async def measure(self, call: Call, in_flight: int, *, batch: int = 1, calls_max: float = math.inf) -> Row:
        """Warm up, and then measure `call` with `in_flight` callers that each make one call after another.

        Return the result row. Each call counts as `batch` operations. `calls_max` limits the total number of calls,
        including the warm-up.
        """
        if self.operations is None:
            calls = math.inf
            duration_s = self.duration_s
            warm_up = await run_closed_loop(call, in_flight, calls_max, WARM_UP_S)
        else:
            calls = math.ceil(self.operations / batch)
            duration_s = math.inf
            warm_up = await run_closed_loop(call, in_flight, min(calls, calls_max, WARM_UP_CALLS_MAX), math.inf)
        calls = min(calls, calls_max - warm_up.calls)
        in_flight = max(1, int(min(in_flight, calls)))
        with self.timed() as cost:
            samples = await run_closed_loop(call, in_flight, calls, duration_s)
        row = self.make_row(samples, len(samples.latencies_ns) * batch, cost, in_flight)
        errors = f"; errors: {dict(samples.errors)}" if samples.errors else ""
        self.print_progress(f"{in_flight} in flight: {row['rate_per_s']} a second, p99 {row['p99_ms']} ms{errors}")
        return row


async def run_closed_loop(call: Call, in_flight: int, calls_max: float, duration_s: float) -> Samples:
    """Run `in_flight` loops that each repeat `call`, until `calls_max` calls were made or `duration_s` has passed."""
    samples = Samples()
    deadline_ns = time.perf_counter_ns() + duration_s * NS_PER_S

    async def call_repeatedly() -> None:
        while (sent_ns := time.perf_counter_ns()) < deadline_ns and samples.calls < calls_max:
            samples.calls += 1
            try:
                if refused := await call():
                    samples.errors["ITEM_REFUSED"] += refused
                samples.latencies_ns.append(time.perf_counter_ns() - sent_ns)
            except grpc.aio.AioRpcError as failure:
                samples.errors[failure.code().name] += 1

    await run_concurrently(call_repeatedly() for _ in range(in_flight))
    return samples


@dataclass(slots=True)
class Probe:
    """A background client that makes one call after another, to measure how other work affects its latency."""

    calls: list[Span] = field(default_factory=list)
    failures: list[tuple[int, str]] = field(default_factory=list)
    """The failed calls, as (time sent, gRPC status name)."""

    async def run(self, call: Call) -> None:
        while True:
            sent_ns = time.perf_counter_ns()
            try:
                await call()
                self.calls.append((sent_ns, time.perf_counter_ns()))
            except grpc.aio.AioRpcError as failure:
                self.failures.append((sent_ns, failure.code().name))

    def samples(self, spans: Sequence[Span], *, within: bool = True) -> Samples:
        """Return the latencies and errors of the calls that overlap any of these time spans.

        If `within` is False, return those of all other calls instead.
        """

        def is_call_selected_by_time_spans(sent_ns: int, answered_ns: int) -> bool:
            return any(answered_ns >= begin and sent_ns <= end for begin, end in spans) is within

        latencies_ns = [
            answered - sent for sent, answered in self.calls if is_call_selected_by_time_spans(sent, answered)
        ]
        return Samples(
            latencies_ns, Counter(kind for sent, kind in self.failures if is_call_selected_by_time_spans(sent, sent))
        )


@contextlib.asynccontextmanager
async def call_at_fixed_rate(call: Callable[[], Awaitable[object]], rate_per_s: float) -> AsyncIterator[Samples]:
    """Make calls at a fixed rate while the block runs, and then wait for the outstanding responses.

    This is an open loop: no call waits for another, and each latency is measured from when the call was due. So a stall
    of the server is measured in full.
    """
    samples = Samples()
    under_way = list[asyncio.Task[None]]()

    async def call_and_record(due_ns: int) -> None:
        try:
            await call()
            samples.latencies_ns.append(time.perf_counter_ns() - due_ns)
        except grpc.aio.AioRpcError as failure:
            samples.errors[failure.code().name] += 1

    async def schedule_calls() -> None:
        for due_ns in itertools.count(time.perf_counter_ns(), round(NS_PER_S / rate_per_s)):
            await asyncio.sleep((due_ns - time.perf_counter_ns()) / NS_PER_S)
            under_way.append(asyncio.create_task(call_and_record(due_ns)))

    try:
        async with run_in_background(schedule_calls()):
            yield samples
        await asyncio.gather(*under_way)
    finally:
        for task in under_way:
            task.cancel()


@contextlib.asynccontextmanager
async def run_in_background(*loops: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
    """Run these endless coroutines as tasks while the block runs. Then cancel them, and re-raise any task's error."""
    tasks = [asyncio.create_task(each) for each in loops]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        for ended in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(ended, Exception):
                raise ended


@contextlib.asynccontextmanager
async def fail_after(timeout_s: float, what: Callable[[], str]) -> AsyncIterator[None]:
    """Raise `BenchError` if the block exceeds the timeout.

    `what` returns a description of what was being waited for.
    """
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except TimeoutError as error:
        raise BenchError(f"timed out after {timeout_s:g} s waiting for {what()}") from error


def merge_rounds_by_median(rounds: Sequence[Row]) -> Row:
    """Merge the result rows that several rounds of the same measurement produced into one row.

    Each number becomes its median, and `errors` becomes the sum. For the rate, the percentiles and a program's time
    and ratio, the range over the rounds is reported too.
    """
    row = dict(rounds[0])
    if len(rounds) == 1:
        return row
    for name in rounds[0]:
        figures = [figure for each in rounds if isinstance(figure := each.get(name), int | float)]
        if figures:
            row[name] = sum(figures) if name == "errors" else statistics.median_low(figures)
            if name in ("rate_per_s", "p50_ms", "p99_ms", "took_ms", "ratio"):
                row[f"{name}_spread"] = [min(figures), max(figures)]
    return row


def milliseconds(nanoseconds: int) -> float:
    return round(nanoseconds / NS_PER_MS, 3)


class Stream:
    """Makes request-response calls over one gRPC stream. Responses arrive in the order of the requests."""

    def __init__(self, call: grpc.aio.StreamStreamCall[Any, Any]) -> None:
        self._call = call
        self._waiting: deque[asyncio.Future[Any]] = deque()
        self._writing = asyncio.Lock()

    async def send_request(self, request: object) -> Any:
        waiter = asyncio.get_running_loop().create_future()
        async with self._writing:  # gRPC allows only one write at a time
            self._waiting.append(waiter)
            await self._call.write(request)
        return await waiter

    async def read_responses(self) -> None:
        """Deliver each response to its waiting caller. When the stream ends, pending calls fail with `BenchError`."""
        try:
            async for answer in self._call:
                waiter = self._waiting.popleft()
                if not waiter.done():
                    waiter.set_result(answer)
            details: str | None = await self._call.details()
        except grpc.aio.AioRpcError as failure:
            details = failure.details()
        finally:
            self._call.cancel()
        for waiter in self._waiting:
            if not waiter.done():
                waiter.set_exception(BenchError(f"a stream of heartbeats ended: {details}"))
