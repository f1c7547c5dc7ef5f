"""The benchmark scenario `temp-file`: compares a `temp_file` block with the equivalent `session.lease` block.

One client runs the different kinds of `with` block in turn, and cycles through all their possible orders. A load spike
on the machine therefore affects all kinds equally.
"""

import asyncio
import itertools
import math
import statistics
import time
from collections.abc import Awaitable, Callable

import garbagetruck
from garbagetruck.cli.bench.load import WARM_UP_S, BenchError, Cost, Row, Run, Samples, run_closed_loop
from garbagetruck.cli.bench.subject import NAMESPACE, Subject, new_id
from garbagetruck.cli.bench.syncs import measure_syncs

KINDS = ("temp_file", "lease", "lease_without_file")


async def measure_temp_file(subject: Subject, run: Run) -> list[Row]:
    """Measure `temp_file` blocks with the async client, then with the sync client, and then the cost of a keep."""
    endpoints = subject.processes.endpoints
    root = subject.processes.files

    async def time_async_block(kind: str, name: str) -> int:
        began_ns = time.perf_counter_ns()
        async with truck.temp_file() if kind == "temp_file" else session.lease(name, cleanup=_build_file_cleanup(name)):
            if kind == "lease":
                (root / name).touch(exist_ok=False)
        return time.perf_counter_ns() - began_ns

    def time_sync_block(kind: str, name: str) -> int:
        began_ns = time.perf_counter_ns()
        with (
            sync_truck.temp_file()
            if kind == "temp_file"
            else sync_session.lease(name, cleanup=_build_file_cleanup(name))
        ):
            if kind == "lease":
                (root / name).touch(exist_ok=False)
        return time.perf_counter_ns() - began_ns

    try:
        async with garbagetruck.connect(endpoints, namespace=NAMESPACE) as truck, truck.session() as session:
            first = await _measure_block_kinds_alternately(run, "async", time_async_block)
        sync_truck = garbagetruck.connect_sync(endpoints, namespace=NAMESPACE)
        with sync_truck, sync_truck.session() as sync_session:
            second = await _measure_block_kinds_alternately(
                run, "sync", lambda *given: asyncio.to_thread(time_sync_block, *given)
            )
            return [first, second, *await asyncio.to_thread(measure_syncs, sync_truck, root, run)]
    except garbagetruck.GarbageTruckError as error:
        raise BenchError(f"a block failed: {error}") from error


def _build_file_cleanup(name: str) -> garbagetruck.Cleanup:
    return garbagetruck.Cleanup("file", path=name)


async def _measure_block_kinds_alternately(run: Run, style: str, block: Callable[[str, str], Awaitable[int]]) -> Row:
    """Run the kinds of block alternately, and return the row for `temp_file`, with its ratio to the other kinds.

    `block` takes a kind and a new resource name, runs one block, and returns its duration in nanoseconds.
    """
    samples = {kind: Samples() for kind in KINDS}
    orders = itertools.cycle(itertools.permutations(KINDS))

    async def time_each_block_kind_once() -> None:
        for kind in next(orders):
            samples[kind].latencies_ns.append(await block(kind, new_id()))

    await run_closed_loop(time_each_block_kind_once, 1, math.inf, WARM_UP_S)
    samples = {kind: Samples() for kind in KINDS}
    duration_s = math.inf if run.operations else run.duration_s
    await run_closed_loop(time_each_block_kind_once, 1, run.operations or math.inf, duration_s)
    own_ns = samples["temp_file"].latencies_ns
    row = run.make_row(samples.pop("temp_file"), len(own_ns), Cost(sum(own_ns))) | {"block": style}
    for kind, other in samples.items():
        row[f"{kind}_p50_ms"] = other.percentile_ms(0.50)
        row[f"ratio_to_{kind}"] = round(statistics.median_low(own_ns) / statistics.median_low(other.latencies_ns), 3)
    return row
