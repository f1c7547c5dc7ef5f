"""The scenario `temp-file`: a `temp_file` block against the `session.lease` block that it replaces.

One caller takes turns block by block, in every order, so that a busy moment of the machine hits all kinds alike.
"""

import asyncio
import itertools
import math
import statistics
import time
from collections.abc import Awaitable, Callable

import garbagetruck
from garbagetruck.cli.bench.load import WARM_UP_S, BenchError, Cost, Row, Run, Samples, closed_loop
from garbagetruck.cli.bench.subject import NAMESPACE, Subject, new_id

KINDS = ("temp_file", "lease", "lease_without_file")


async def measure(subject: Subject, run: Run) -> list[Row]:
    """Operations and percentiles are of the `temp_file` blocks: under `async with`, and then under `with`."""
    endpoints = subject.processes.endpoints
    root = subject.processes.files

    async def async_block(kind: str, name: str) -> int:
        began_ns = time.perf_counter_ns()
        async with truck.temp_file() if kind == "temp_file" else session.lease(name, cleanup=_cleanup(name)):
            if kind == "lease":
                (root / name).touch(exist_ok=False)
        return time.perf_counter_ns() - began_ns

    def sync_block(kind: str, name: str) -> int:
        began_ns = time.perf_counter_ns()
        with sync_truck.temp_file() if kind == "temp_file" else sync_session.lease(name, cleanup=_cleanup(name)):
            if kind == "lease":
                (root / name).touch(exist_ok=False)
        return time.perf_counter_ns() - began_ns

    try:
        async with garbagetruck.connect(endpoints, namespace=NAMESPACE) as truck, truck.session() as session:
            first = await _in_turns(run, "async", async_block)
        sync_truck = garbagetruck.connect_sync(endpoints, namespace=NAMESPACE)
        with sync_truck, sync_truck.session() as sync_session:
            return [first, await _in_turns(run, "sync", lambda *given: asyncio.to_thread(sync_block, *given))]
    except garbagetruck.GarbageTruckError as error:
        raise BenchError(f"a block failed: {error}") from error


def _cleanup(name: str) -> garbagetruck.Cleanup:
    return garbagetruck.Cleanup("file", path=name)


async def _in_turns(run: Run, style: str, block: Callable[[str, str], Awaitable[int]]) -> Row:
    """`block` gets a kind and a new name, and returns its time in nanoseconds."""
    samples = {kind: Samples() for kind in KINDS}
    orders = itertools.cycle(itertools.permutations(KINDS))

    async def turn() -> None:
        for kind in next(orders):
            samples[kind].latencies_ns.append(await block(kind, new_id()))

    await closed_loop(turn, 1, math.inf, WARM_UP_S)
    samples = {kind: Samples() for kind in KINDS}
    await closed_loop(turn, 1, run.operations or math.inf, math.inf if run.operations else run.duration_s)
    own_ns = samples["temp_file"].latencies_ns
    row = run.row(samples.pop("temp_file"), len(own_ns), Cost(sum(own_ns))) | {"block": style}
    for kind, other in samples.items():
        row[f"{kind}_p50_ms"] = other.percentile_ms(0.50)
        row[f"ratio_to_{kind}"] = round(statistics.median_low(own_ns) / statistics.median_low(other.latencies_ns), 3)
    return row
