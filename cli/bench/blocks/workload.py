"""Measures callers at fixed rates, in the same way for every system.

A row's figures come from a *window*, which opens only when the load has run for longer than the grace. The system then
deletes files as fast as the callers create them, so the window's processor time includes the cleanups.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field

from garbagetruck.base.units import NS_PER_S
from garbagetruck.cli.bench.blocks.callers import Callers, Done, plan_times
from garbagetruck.cli.bench.blocks.processor import tree_cpu_s
from garbagetruck.cli.bench.lifecycle import GRACE_S, Watch
from garbagetruck.cli.bench.load import WARM_UP_S, Cost, Row, Run, Samples, fail_after

RATES_PER_S = (0, 20, 200)
"""The rates of all callers together. At 0 they have made no call yet."""
SCRATCH_RATES_PER_S = (200, None)
"""The rates of the scenario `scratch`. None means as fast as possible."""
POLL_S = 0.01
GONE_S_MAX = 60.0
"""How long after the load the last file may still exist."""
KEPT_SHARE_MIN = 0.95
"""The share of the asked rate that counts as keeping it."""
LATE_MS_MAX = 1_000
"""If the p99 of the files outlasts the grace by more than this, the cleanups have fallen behind."""


@dataclass(frozen=True, slots=True)
class System:
    """What the workload needs to know of the servers."""

    leader_cpu_s: Callable[[], float]
    followers_cpu_s: Callable[[], float]
    count_entries: Callable[[], Awaitable[int]] | None
    """Returns the length of the replicated log, if the system has one."""


@dataclass(frozen=True, slots=True)
class Reading:
    """The counters at one edge of a window."""

    at_ns: int
    cpu_s: dict[str, float]
    entries: int | None


@dataclass(slots=True)
class Files:
    """Follows the temporary files of one row, from the callers' reports until they are gone."""

    callers: Callers
    opens_ns: int
    closes_ns: int
    done: list[Done] = field(default_factory=list)
    measured: Watch = field(default_factory=Watch)
    """The files whose grace ends within the window."""
    others: Watch = field(default_factory=Watch)

    @property
    def left(self) -> int:
        return sum(len(watch.coming) + len(watch.overdue) for watch in (self.measured, self.others))

    async def poll(self) -> None:
        await asyncio.sleep(POLL_S)
        for each in sorted(self.callers.collect(), key=lambda each: each.ended_ns):
            self.done.append(each)
            deadline_ns = each.ended_ns + round(GRACE_S * NS_PER_S)
            watch = self.measured if self.opens_ns <= deadline_ns < self.closes_ns else self.others
            watch.coming.append((deadline_ns, each.path))
        for watch in (self.measured, self.others):
            watch.check_files(time.perf_counter_ns())

    async def poll_until(self, moment_ns: int) -> None:
        while time.perf_counter_ns() < moment_ns:
            await self.poll()


async def measure_rates(run: Run, system: System, callers: Callers) -> list[Row]:
    """Return a row for each rate. Raises `BenchError` if a call fails, or a file is left."""
    rates = SCRATCH_RATES_PER_S if run.scenario == "scratch" else RATES_PER_S
    return [await _measure_rate(run, system, callers, rate_per_s) for rate_per_s in rates]


async def _measure_rate(run: Run, system: System, callers: Callers, rate_per_s: int | None) -> Row:
    run.print_progress(f"{run.target} at " + ("full speed" if rate_per_s is None else f"{rate_per_s} a second"))
    window_s = run.operations / rate_per_s if run.operations and rate_per_s else run.duration_s
    began_ns = time.perf_counter_ns()
    opens_ns = began_ns + round((WARM_UP_S + (0 if rate_per_s == 0 else GRACE_S)) * NS_PER_S)
    closes_ns = opens_ns + round(window_s * NS_PER_S)
    files = Files(callers, opens_ns, closes_ns)
    callers.begin(None if rate_per_s is None else plan_times((began_ns, closes_ns), rate_per_s), closes_ns)
    await files.poll_until(opens_ns)
    first = await _read_counters(system, callers)
    await files.poll_until(closes_ns)
    last = await _read_counters(system, callers)
    async with fail_after(GONE_S_MAX, lambda: f"{callers.busy} callers to finish, and {files.left} files to go"):
        while callers.busy or files.left:
            await files.poll()
    within = [each for each in files.done if first.at_ns <= each.ended_ns < last.at_ns]
    row = build_row(run, within, first, last) | {
        "in_flight": len(callers.processes),
        "version": callers.version,
        "asked_per_s": rate_per_s,
        "late_p50_ms": files.measured.lateness.percentile_ms(0.50),
        "late_p99_ms": files.measured.lateness.percentile_ms(0.99),
    }
    # Each caller may be in the middle of an operation when the window closes.
    is_slow = len(within) + len(callers.processes) < KEPT_SHARE_MIN * (rate_per_s or 0) * window_s
    is_behind = (files.measured.lateness.percentile_ms(0.99) or 0) > LATE_MS_MAX
    if is_slow:
        run.print_progress(f"Warning: {run.target} reached only {row['rate_per_s']} of {rate_per_s} a second")
    if is_behind:
        run.print_progress(f"Warning: the cleanups of {run.target} fell behind at {row['rate_per_s']} a second")
    return row | {"rate_kept": not (is_slow or is_behind)}


async def _read_counters(system: System, callers: Callers) -> Reading:
    at_ns = time.perf_counter_ns()
    cpu_s = {
        "clients": tree_cpu_s(each.pid for each in callers.processes),
        "leader": system.leader_cpu_s(),
        "followers": system.followers_cpu_s(),
    }
    return Reading(at_ns, cpu_s, await system.count_entries() if system.count_entries else None)


def build_row(run: Run, done: Sequence[Done], first: Reading, last: Reading) -> Row:
    """Return the figures of a window, in which these operations have ended."""

    def for_each(total: float | None) -> float | None:
        return round(total / len(done), 3) if done and total is not None else None

    elapsed_ns = last.at_ns - first.at_ns
    used_s = {part: last.cpu_s[part] - before_s for part, before_s in first.cpu_s.items()}
    servers_s = used_s["leader"] + used_s["followers"]
    entries = None if first.entries is None or last.entries is None else last.entries - first.entries
    cost = Cost(elapsed_ns, round(used_s["clients"], 3), round(servers_s, 3))
    unqueued = Samples([each.ended_ns - each.began_ns for each in done])
    return run.make_row(Samples([each.ended_ns - each.due_ns for each in done]), len(done), cost) | {
        "cpu_ms_each": for_each(1_000 * sum(used_s.values())),
        **{f"{part}_cpu_ms_each": for_each(1_000 * each_s) for part, each_s in used_s.items()},
        "server_cpu_percent": round(100 * servers_s * NS_PER_S / elapsed_ns, 2),
        "entries_each": for_each(entries),
        "entries_per_s": None if entries is None else round(entries * NS_PER_S / elapsed_ns, 1),
        "unqueued_p50_ms": unqueued.percentile_ms(0.50),
        "unqueued_p99_ms": unqueued.percentile_ms(0.99),
    }
