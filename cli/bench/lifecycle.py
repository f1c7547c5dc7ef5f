"""The benchmark scenario `lifecycle`: clients create leased files, which are deleted when the leases expire.

One *life* is one such file, from its lease to its deletion. The workload is the same for every benchmarked system, and
deletions are detected by polling the file system. All settings are at their defaults. The leases are timers, which
nobody renews, so their expiry does not engage the brake.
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
from garbagetruck.cli.bench.cleanups import DELETED_PER_S_MIN, build_renewal_latency_fields, renew_in_background
from garbagetruck.cli.bench.load import (
    BenchError,
    Row,
    Run,
    Samples,
    fail_after,
    milliseconds,
    run_closed_loop,
    run_in_background,
)
from garbagetruck.cli.bench.subject import LONG_WAIT_S_MAX, NAMESPACE, Subject

LIVES = 100_000
CALLERS = 64
TTL_S = 2
GRACE_S = 2
"""The grace before a deletion, which equals a namespace's default."""
KEPT_NS = (TTL_S + GRACE_S) * NS_PER_S
STEADY_PER_S = 500
"""The number of files that are created per second under the steady load."""
STEADY_SHARE = 0.05
"""The number of files under the steady load, as a fraction of the number under the full load."""
WATCHED_MAX = 1_000
"""The most files whose deletion time is sampled. Polling all files would take CPU from the benchmarked system."""
POLL_S = 0.02

Lease = Callable[[str], Awaitable[object]]
"""A function that schedules a path for deletion after `TTL_S` plus `GRACE_S`, and returns once that is durable."""


@dataclass(slots=True)
class Watch:
    """Polls files to measure how long after their deadlines they are deleted."""

    coming: deque[tuple[int, Path]] = field(default_factory=deque)
    """The files whose deadlines have not passed yet, as (deadline, path), roughly in order of deadline."""
    overdue: list[tuple[int, Path]] = field(default_factory=list)
    overdue_max: int = 0
    lateness: Samples = field(default_factory=Samples)

    def check_files(self, now_ns: int) -> None:
        """Check the files that are past their deadlines, and record the delay of each that has been deleted."""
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

    async def poll_files_forever(self) -> None:
        while True:
            await asyncio.sleep(POLL_S)
            self.check_files(time.perf_counter_ns())


async def measure_lifecycle(subject: Subject, run: Run) -> list[Row]:
    """Run the lifecycle scenario against GarbageTruck, using the Python client with its default settings."""
    async with garbagetruck.connect(subject.processes.endpoints, namespace=NAMESPACE) as truck:

        async def acquire_lease(path: str) -> None:
            await truck.acquire(path, holder=subject.holder, ttl=TTL_S, cleanup=garbagetruck.Cleanup("file", path=path))

        rows = []
        for count, rate_per_s in plan_file_counts_and_rates(run):
            async with renew_in_background(subject) as renewals:
                try:
                    row = await run_workload(run, acquire_lease, subject.processes.files, count, rate_per_s)
                except garbagetruck.GarbageTruckError as error:
                    raise BenchError(f"a lease could not be taken: {error}") from error
            rows.append(row | build_renewal_latency_fields(renewals) | {"renewal_errors": renewals.errors.total()})
        return rows


def plan_file_counts_and_rates(run: Run) -> list[tuple[int, float]]:
    """Return (number of files, files per second) for each of two runs: one at a steady rate, and one at full speed."""
    count = run.operations or LIVES
    return [(math.ceil(count * STEADY_SHARE), STEADY_PER_S), (count, math.inf)]


async def run_workload(run: Run, lease: Lease, root: Path, count: int, rate_per_s: float) -> Row:
    """Lease and create `count` files at the given rate, wait until all are deleted, and return the result row.

    The percentiles are the latencies of taking a lease. The rate is computed over the time from the first lease until
    the last deletion, minus one TTL and grace. A file's deadline is counted from when its lease was requested.
    """
    load = "steady" if math.isfinite(rate_per_s) else "full"
    folder = root / load
    folder.mkdir()
    samples = Samples()
    watch = Watch()
    numbers = iter(range(count))
    step = math.ceil(count / WATCHED_MAX)

    async def lease_and_create_file() -> None:
        number = next(numbers)
        due_ns = began_ns + number * NS_PER_S / rate_per_s
        early_ns = due_ns - time.perf_counter_ns()
        if early_ns > 0:
            await asyncio.sleep(early_ns / NS_PER_S)
        sent_ns = time.perf_counter_ns()
        await lease(f"{load}/{number}")
        latency_ns = time.perf_counter_ns() - sent_ns
        if latency_ns > TTL_S * NS_PER_S:
            samples.errors["LEASE_OVER"] += 1  # the lease may have expired, so a new file might never be deleted
            return
        samples.latencies_ns.append(latency_ns)
        path = folder / str(number)
        path.write_bytes(b"garbage\n")
        if number % step == 0:
            watch.coming.append((sent_ns + KEPT_NS, path))

    run.print_progress(f"leasing and creating {count} files at {load} load")
    async with run_in_background(watch.poll_files_forever()):
        with run.timed() as cost:
            began_ns = time.perf_counter_ns()
            await run_closed_loop(lease_and_create_file, CALLERS, count, math.inf)
            leased_ns = time.perf_counter_ns() - began_ns
            async with fail_after(LONG_WAIT_S_MAX + count / DELETED_PER_S_MIN, lambda: "the last file to be deleted"):
                while watch.coming or watch.overdue or not _is_empty(folder):  # noqa: ASYNC110
                    await asyncio.sleep(POLL_S)
    lives = len(samples.latencies_ns)
    used_s = (cost.client_cpu_s or 0) + (cost.server_cpu_s or 0)
    return run.make_row(samples, lives, replace(cost, elapsed_ns=cost.elapsed_ns - KEPT_NS), CALLERS) | {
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
