"""Generates load and turns its samples into rows of figures. It knows nothing of the system that it measures.

A closed loop sends the next call when the last is answered. It misses the waits of calls that a stalled server kept
from being sent (coordinated omission), so its worst latencies are lower bounds. A percentile is one of the samples.
An unmeasured figure is None, never 0. Failures are counted apart from the samples.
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
from garbagetruck.cli.calling import together
from garbagetruck.cli.output.render import note

WARM_UP_S = 1.0
WARM_UP_CALLS_MAX = 500

Call = Callable[[], Awaitable[int | None]]
"""Makes one gRPC call. A batch returns how many of its items were refused."""
Row = dict[str, object]
Span = tuple[int, int]
"""A beginning and an end, by `time.perf_counter_ns`."""


class BenchError(Exception):
    """The cluster cannot be started or measured."""


@dataclass(slots=True)
class Samples:
    latencies_ns: list[int] = field(default_factory=list)
    errors: Counter[str] = field(default_factory=Counter)
    """Failed calls and refused items, by kind."""
    calls: int = 0

    def percentile_ms(self, share: float) -> float | None:
        """Return the smallest latency that at least `share` of all samples do not exceed (nearest rank)."""
        ranked = sorted(self.latencies_ns)
        return milliseconds(ranked[math.ceil(share * len(ranked)) - 1]) if ranked else None


@dataclass(slots=True)
class Cost:
    elapsed_ns: int = 0
    client_cpu_s: float | None = None
    server_cpu_s: float | None = None


@dataclass(frozen=True, slots=True)
class Run:
    """One scenario against one target. Without `operations`, each row is measured for `duration_s`."""

    scenario: str
    target: str
    operations: int | None
    duration_s: float
    server_cpu_s: Callable[[], float | None] = lambda: None
    """Returns the servers' processor time so far; None if they are not processes of this machine."""

    def note(self, progress: object) -> None:
        note(f"{self.scenario}: {progress}")

    @contextlib.contextmanager
    def timed(self) -> Iterator[Cost]:
        """Yield a `Cost` that is filled in when the block ends."""
        cost = Cost()
        server_s = self.server_cpu_s()
        client_s = time.process_time()
        began_ns = time.perf_counter_ns()
        yield cost
        cost.elapsed_ns = time.perf_counter_ns() - began_ns
        cost.client_cpu_s = round(time.process_time() - client_s, 2)
        if server_s is not None and (after_s := self.server_cpu_s()) is not None:
            cost.server_cpu_s = round(after_s - server_s, 2)

    def row(self, samples: Samples, operations: int, cost: Cost, in_flight: int = 1) -> Row:
        """Return the figures that every row begins with. Scripts rely on their names."""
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
        """Warm up, then measure a closed loop. Each call does `batch` operations; `calls_max` includes the warm-up."""
        if self.operations is None:
            calls = math.inf
            duration_s = self.duration_s
            warm_up = await closed_loop(call, in_flight, calls_max, WARM_UP_S)
        else:
            calls = math.ceil(self.operations / batch)
            duration_s = math.inf
            warm_up = await closed_loop(call, in_flight, min(calls, calls_max, WARM_UP_CALLS_MAX), math.inf)
        calls = min(calls, calls_max - warm_up.calls)
        in_flight = max(1, int(min(in_flight, calls)))
        with self.timed() as cost:
            samples = await closed_loop(call, in_flight, calls, duration_s)
        row = self.row(samples, len(samples.latencies_ns) * batch, cost, in_flight)
        errors = f"; errors: {dict(samples.errors)}" if samples.errors else ""
        self.note(f"{in_flight} in flight: {row['rate_per_s']} a second, p99 {row['p99_ms']} ms{errors}")
        return row


async def closed_loop(call: Call, in_flight: int, calls_max: float, duration_s: float) -> Samples:
    samples = Samples()
    deadline_ns = time.perf_counter_ns() + duration_s * NS_PER_S

    async def worker() -> None:
        while (sent_ns := time.perf_counter_ns()) < deadline_ns and samples.calls < calls_max:
            samples.calls += 1
            try:
                if refused := await call():
                    samples.errors["ITEM_REFUSED"] += refused
                samples.latencies_ns.append(time.perf_counter_ns() - sent_ns)
            except grpc.aio.AioRpcError as failure:
                samples.errors[failure.code().name] += 1

    await together(worker() for _ in range(in_flight))
    return samples


@dataclass(slots=True)
class Probe:
    """A client that makes one call after another beside other work."""

    calls: list[Span] = field(default_factory=list)
    failures: list[tuple[int, str]] = field(default_factory=list)
    """When each failed call was sent, and its status."""

    async def run(self, call: Call) -> None:
        while True:
            sent_ns = time.perf_counter_ns()
            try:
                await call()
                self.calls.append((sent_ns, time.perf_counter_ns()))
            except grpc.aio.AioRpcError as failure:
                self.failures.append((sent_ns, failure.code().name))

    def samples(self, spans: Sequence[Span], *, within: bool = True) -> Samples:
        """Select the calls that overlap one of the spans, or those that overlap none."""

        def counts(sent_ns: int, answered_ns: int) -> bool:
            return any(answered_ns >= begin and sent_ns <= end for begin, end in spans) is within

        latencies_ns = [answered - sent for sent, answered in self.calls if counts(sent, answered)]
        return Samples(latencies_ns, Counter(kind for sent, kind in self.failures if counts(sent, sent)))


@contextlib.asynccontextmanager
async def paced(call: Callable[[], Awaitable[object]], rate_per_s: float) -> AsyncIterator[Samples]:
    """Make calls at a steady rate while the block lasts, and then wait for the last answers.

    No call waits for another, and each latency counts from when the call was due. So a stall is seen in full.
    """
    samples = Samples()
    under_way = list[asyncio.Task[None]]()

    async def send(due_ns: int) -> None:
        try:
            await call()
            samples.latencies_ns.append(time.perf_counter_ns() - due_ns)
        except grpc.aio.AioRpcError as failure:
            samples.errors[failure.code().name] += 1

    async def pace() -> None:
        for due_ns in itertools.count(time.perf_counter_ns(), round(NS_PER_S / rate_per_s)):
            await asyncio.sleep((due_ns - time.perf_counter_ns()) / NS_PER_S)
            under_way.append(asyncio.create_task(send(due_ns)))

    try:
        async with in_background(pace()):
            yield samples
        await asyncio.gather(*under_way)
    finally:
        for task in under_way:
            task.cancel()


@contextlib.asynccontextmanager
async def in_background(*loops: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
    """Run endless loops while the block lasts, and raise the error of one that failed."""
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
async def waiting(timeout_s: float, what: Callable[[], str]) -> AsyncIterator[None]:
    """Raise `BenchError` if the block takes too long. `what` describes what is still missing by then."""
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except TimeoutError as error:
        raise BenchError(f"timed out after {timeout_s:g} s waiting for {what()}") from error


def median_row(rounds: Sequence[Row]) -> Row:
    """Combine the same row of several rounds: the median of each figure, the spread of some, and all errors."""
    row = dict(rounds[0])
    for name in rounds[0] if len(rounds) > 1 else ():
        figures = [figure for each in rounds if isinstance(figure := each.get(name), int | float)]
        if figures:
            row[name] = sum(figures) if name == "errors" else statistics.median_low(figures)
            if name in ("rate_per_s", "p50_ms", "p99_ms"):
                row[f"{name}_spread"] = [min(figures), max(figures)]
    return row


def milliseconds(nanoseconds: int) -> float:
    return round(nanoseconds / NS_PER_MS, 3)


class Stream:
    """Makes calls over one stream. Answers arrive in order, so each belongs to the oldest waiter."""

    def __init__(self, call: "grpc.aio.StreamStreamCall[Any, Any]") -> None:
        self._call = call
        self._waiting: deque[asyncio.Future[Any]] = deque()
        self._writing = asyncio.Lock()

    async def ask(self, request: object) -> Any:
        waiter = asyncio.get_running_loop().create_future()
        async with self._writing:  # gRPC takes one message at a time
            self._waiting.append(waiter)
            await self._call.write(request)
        return await waiter

    async def read(self) -> None:
        """Deliver answers. If the stream ends, the measurement fails."""
        try:
            async for answer in self._call:
                if not (waiter := self._waiting.popleft()).done():
                    waiter.set_result(answer)
            details: str | None = await self._call.details()
        except grpc.aio.AioRpcError as failure:
            details = failure.details()
        finally:
            self._call.cancel()
        for waiter in self._waiting:
            if not waiter.done():
                waiter.set_exception(BenchError(f"a stream of heartbeats ended: {details}"))
