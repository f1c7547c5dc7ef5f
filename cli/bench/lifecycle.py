"""The scenario `lifecycle`: callers lease a name, create its file and forget it, and the file goes.

The application is the same for every target, and the files are looked at from outside. No setting is changed. The
leases are timers, which nobody renews, so their expiry engages no brake.
"""

import asyncio
import math
import os
import time
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from pathlib import Path

import garbagetruck
from garbagetruck.base.units import NS_PER_S
from garbagetruck.cli.bench.cleanups import DELETED_PER_S_MIN, renewal_figures, renewing
from garbagetruck.cli.bench.load import BenchError, Row, Run, Samples, closed_loop, in_background, milliseconds, waiting
from garbagetruck.cli.bench.subject import LONG_WAIT_S_MAX, NAMESPACE, Subject

LIVES = 100_000
CALLERS = 64
TTL_S = 2
GRACE_S = 2
"""The default of a namespace."""
KEPT_NS = (TTL_S + GRACE_S) * NS_PER_S
STEADY_PER_S, STEADY_SHARE = 500, 0.05
"""The first row has this rate, and this share of the lives."""
WATCHED_MAX = 1_000
"""So many files of a row are looked at. Looking at all would take the processors from the target."""
POLL_S = 0.02

Lease = Callable[[str], Awaitable[object]]
"""Has the file at a path below the root deleted after `TTL_S` and `GRACE_S`. It returns when that is durable."""


@dataclass(slots=True)
class Watch:
    """Notes how long after their deadlines files are gone."""

    coming: deque[tuple[int, Path]] = field(default_factory=deque)
    """Deadlines and files, about in order."""
    overdue: list[tuple[int, Path]] = field(default_factory=list)
    overdue_max: int = 0
    lateness: Samples = field(default_factory=Samples)

    def look(self, now_ns: int) -> None:
        while self.coming and self.coming[0][0] <= now_ns:
            self.overdue.append(self.coming.popleft())
        watched = self.overdue
        self.overdue = []
        for deadline_ns, path in watched:
            if os.access(path, os.F_OK):
                self.overdue.append((deadline_ns, path))
            else:
                self.lateness.latencies_ns.append(now_ns - deadline_ns)
        self.overdue_max = max(self.overdue_max, len(self.overdue))

    async def run(self) -> None:
        while True:
            await asyncio.sleep(POLL_S)
            self.look(time.perf_counter_ns())


async def measure(subject: Subject, run: Run) -> list[Row]:
    """Through the Python client at its defaults."""
    async with garbagetruck.connect(subject.processes.endpoints, namespace=NAMESPACE) as truck:

        async def lease(path: str) -> None:
            await truck.acquire(path, holder=subject.holder, ttl=TTL_S, cleanup=garbagetruck.Cleanup("file", path=path))

        rows = []
        for count, rate_per_s in loads(run):
            async with renewing(subject) as renewals:
                try:
                    row = await live(run, lease, subject.processes.files, count, rate_per_s)
                except garbagetruck.GarbageTruckError as error:
                    raise BenchError(f"a lease could not be taken: {error}") from error
            rows.append(row | renewal_figures(renewals) | {"renewal_errors": renewals.errors.total()})
        return rows


def loads(run: Run) -> list[tuple[int, float]]:
    """Return each row's lives and their rate: a steady load, and then as much as the callers can."""
    count = run.operations or LIVES
    return [(math.ceil(count * STEADY_SHARE), STEADY_PER_S), (count, math.inf)]


async def live(run: Run, lease: Lease, root: Path, count: int, rate_per_s: float) -> Row:
    """Operations are lives; percentiles are of the leases.

    The rate's time runs from the first lease until the last file is gone, less one TTL and grace. A file's deadline
    counts from when its lease was asked for.
    """
    load = "steady" if math.isfinite(rate_per_s) else "full"
    (folder := root / load).mkdir()
    samples = Samples()
    watch = Watch()
    numbers = iter(range(count))
    step = math.ceil(count / WATCHED_MAX)

    async def begin_life() -> None:
        number = next(numbers)
        if (early_ns := began_ns + number * NS_PER_S / rate_per_s - time.perf_counter_ns()) > 0:
            await asyncio.sleep(early_ns / NS_PER_S)
        sent_ns = time.perf_counter_ns()
        await lease(f"{load}/{number}")
        if (latency_ns := time.perf_counter_ns() - sent_ns) > TTL_S * NS_PER_S:
            samples.errors["LEASE_OVER"] += 1  # a file that is created now might stay for ever
            return
        samples.latencies_ns.append(latency_ns)
        (path := folder / str(number)).write_bytes(b"garbage\n")
        if number % step == 0:
            watch.coming.append((sent_ns + KEPT_NS, path))

    run.note(f"{count} lives at {load} load")
    async with in_background(watch.run()):
        with run.timed() as cost:
            began_ns = time.perf_counter_ns()
            await closed_loop(begin_life, CALLERS, count, math.inf)
            leased_ns = time.perf_counter_ns() - began_ns
            async with waiting(LONG_WAIT_S_MAX + count / DELETED_PER_S_MIN, lambda: "the last file to go"):
                while watch.coming or watch.overdue or not _is_empty(folder):  # noqa: ASYNC110
                    await asyncio.sleep(POLL_S)
    lives = len(samples.latencies_ns)
    used_s = (cost.client_cpu_s or 0) + (cost.server_cpu_s or 0)
    return run.row(samples, lives, replace(cost, elapsed_ns=cost.elapsed_ns - KEPT_NS), CALLERS) | {
        "load": load,
        "leased_per_s": round(lives * NS_PER_S / leased_ns, 1),
        "gone_ms": milliseconds(cost.elapsed_ns),
        "late_p50_ms": watch.lateness.percentile_ms(0.50),
        "late_p99_ms": watch.lateness.percentile_ms(0.99),
        "backlog_max": watch.overdue_max * step,
        "cpu_ms_per_life": None if cost.server_cpu_s is None else round(1_000 * used_s / count, 3),
    }


def _is_empty(folder: Path) -> bool:
    with os.scandir(folder) as entries:
        return not any(entries)
