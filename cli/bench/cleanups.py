"""Benchmark scenarios for cleanup throughput: cleanups are paused until all are due, and then resumed.

The measured time runs from the resume until all the resources are gone from the cluster. The benchmark ends the leases
by releasing them, because letting them expire could engage the brake. During the cleanups, one other lease is renewed
at a fixed rate, to show how the cleanups affect live holders.
"""

import asyncio
import secrets
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from itertools import batched

from garbagetruck.cli.bench import minio
from garbagetruck.cli.bench.load import (
    BenchError,
    Cost,
    Probe,
    Row,
    Run,
    Samples,
    call_at_fixed_rate,
    milliseconds,
    run_in_background,
)
from garbagetruck.cli.bench.subject import (
    BATCH_ITEMS_MAX,
    CALL_TIMEOUT_S,
    LONG_WAIT_S_MAX,
    NAMESPACE,
    SETUP_TIMEOUT_S,
    Subject,
    cpu_time_s,
    new_id,
    run_program,
    wait_for_usage,
)
from garbagetruck.cluster.config.executor import CALLED_WITHIN_MS
from garbagetruck.v1 import cleanup_pb2, lease_pb2

CLEANUPS = 10_000
OBJECTS = 100_000
LEASED_OBJECTS = 1_500
PREFIX = "garbage/"
REQUEST_KINDS = {"lists": "List", "heads": "HeadObject", "deletes": "Delete", "gets": "Get"}
"""Maps each kind of S3 request to the prefix of its names in MinIO's metrics."""
CLEANED = "bench-cleanup"
"""The namespace of the resources that these scenarios clean."""
RENEWALS_PER_S = 20
DELETED_PER_S_MIN = 50
"""The lowest expected number of deletions per second, from which the benchmark's timeout is computed."""
WORKER_HANDLER = "idle"
WORKER_HANDLERS = f'[handlers.{WORKER_HANDLER}]\nkind = "worker"\n'
WORKERS = {
    "async": """
import asyncio, sys, garbagetruck

async def nothing(task):
    pass

async def main():
    async with garbagetruck.connect(sys.argv[1], namespace="default", token="", tls=False) as truck:
        await truck.work(sys.argv[2], nothing, on_ready=lambda: print("ready", flush=True))

asyncio.run(main())
""",
    "sync": """
import sys, garbagetruck

with garbagetruck.connect_sync(sys.argv[1], namespace="default", token="", tls=False) as truck:
    truck.work(sys.argv[2], lambda task: None, on_ready=lambda: print("ready", flush=True))
""",
}
"""The source code of an async and a sync worker that do nothing.

They are strings, because they may have to run in the Python of another checkout.
"""


async def measure_file_cleanups(subject: Subject, run: Run) -> list[Row]:
    """Measure the cleanup of many files, once while another client acquires leases, and once undisturbed.

    The result row counts each cleanup as an operation. Its percentiles are the latencies of the other client.
    """
    count = run.operations or CLEANUPS
    async with _create_files_due_for_cleanup(subject, run, count):
        row = await _measure_cleanups_with_probe(subject, run, count)
    async with _create_files_due_for_cleanup(subject, run, count):
        cost, renewals = await _resume_and_time_cleanups(subject, run, count)
    return [row | {"undisturbed_per_s": run.make_row(renewals, count, cost)["rate_per_s"]}]


@asynccontextmanager
async def _create_files_due_for_cleanup(subject: Subject, run: Run, count: int) -> AsyncIterator[None]:
    """Create files whose cleanups are due but paused. After the block, check that the files were deleted."""
    run.print_progress(f"making {count} files and their leases")
    folder = subject.processes.files / subject.holder / secrets.token_hex(4)
    folder.mkdir(parents=True)
    for number in range(count):
        (folder / str(number)).write_bytes(b"garbage\n")
    await _pause_cleanups_and_release_leases(
        subject, await subject.acquire_many(count, namespace=CLEANED, group=folder.name)
    )
    yield
    if left := list(folder.glob("*")):
        raise BenchError(f"the cluster reports everything as cleaned, but {len(left)} files still exist")


async def measure_worker_cleanups(subject: Subject, run: Run) -> list[Row]:
    """Measure cleanups through one worker process that does nothing, with one row for each kind of worker.

    The operations are cleanups, and the percentiles are the latencies of a client that acquires leases meanwhile.
    """
    count = run.operations or CLEANUPS
    cluster = subject.processes
    rows = []
    log = cluster.files.with_name("worker.log")
    for function, program in WORKERS.items():
        run.print_progress(f"taking {count} leases for a worker whose function is {function}")
        with run_program(cluster.python, program, [cluster.endpoints, WORKER_HANDLER], log) as (pid, _):
            await _pause_cleanups_and_release_leases(
                subject, await subject.acquire_many(count, namespace=CLEANED, handler=WORKER_HANDLER)
            )
            worker_s = cpu_time_s([pid])
            row = await _measure_cleanups_with_probe(subject, run, count)
            rows.append(row | {"function": function, "worker_cpu_s": cpu_time_s([pid], since_s=worker_s)})
    return rows


async def measure_prefix_cleanup(subject: Subject, run: Run) -> list[Row]:
    """Measure one cleanup that deletes all objects under an S3 prefix.

    The result row counts each object as an operation. Its percentiles are the latencies of lease renewals that run
    meanwhile. No client acquires leases in the background, because that would take CPU time from MinIO.
    """
    return [await _measure_bucket_cleanup(subject, run, run.operations or OBJECTS, [{"prefix": PREFIX}])]


async def measure_object_cleanups(subject: Subject, run: Run) -> list[Row]:
    """Measure the cleanup of S3 objects that each have a lease. For comparison, also time deleting them directly."""
    count = run.operations or LEASED_OBJECTS
    store = subject.processes.minio
    assert store is not None, "the scenario must set minio=True"
    row = await _measure_bucket_cleanup(subject, run, count, [{"key": f"{PREFIX}{number}"} for number in range(count)])
    store.create_objects(PREFIX, count)
    with run.timed() as bare:
        store.delete_objects(PREFIX, count)
    return [row | {"bare_delete_ms": milliseconds(bare.elapsed_ns)}]


async def _measure_bucket_cleanup(subject: Subject, run: Run, count: int, places: Sequence[dict[str, str]]) -> Row:
    """Create `count` objects, and measure their cleanup. `places` has the cleanup parameters of each lease."""
    store = subject.processes.minio
    assert store is not None, "the scenario must set minio=True"
    run.print_progress(f"making {count} objects and their leases")
    store.create_objects(PREFIX, count)
    await subject.make_namespace(CLEANED)
    leases = await subject.acquire_leases_with_cleanups(
        CLEANED, minio.HANDLER, {str(n): each for n, each in enumerate(places)}
    )
    await _pause_cleanups_and_release_leases(subject, leases)
    before = store.request_counts()
    store_s = cpu_time_s([store.pid])
    cost, renewals = await _resume_and_time_cleanups(subject, run, count)
    more = {"cleaned_ms": milliseconds(cost.elapsed_ns), "store_cpu_s": cpu_time_s([store.pid], since_s=store_s)}
    sent = store.request_counts() - before
    for kind, name in REQUEST_KINDS.items():
        more[f"{kind}_per_object"] = round(sum(sent[each] for each in sent if each.startswith(name)) / count, 3)
    if not store.is_empty():
        raise BenchError("the cluster reports everything as cleaned, but objects still exist")
    return run.make_row(renewals, count, cost) | more | build_renewal_latency_fields(renewals)


@asynccontextmanager
async def renew_in_background(subject: Subject) -> AsyncIterator[Samples]:
    """Acquire one lease and renew it at a fixed rate while the block runs. Yield the renewals' latencies."""
    (lease_id,) = await subject.acquire_many(1)
    request = lease_pb2.RenewRequest(namespace=NAMESPACE, lease_id=lease_id)
    async with call_at_fixed_rate(
        partial(subject.leader.lease.Renew, request, timeout=CALL_TIMEOUT_S), RENEWALS_PER_S
    ) as renewals:
        yield renewals


async def _pause_cleanups_and_release_leases(subject: Subject, leases: Sequence[str]) -> None:
    """Pause cleanups, release the leases, and wait until the resource of each is due."""
    pause = cleanup_pb2.PauseRequest(namespace=CLEANED, request_id=new_id(), reason="bench")
    await subject.leader.cleanup.Pause(pause, timeout=SETUP_TIMEOUT_S)
    for lease_ids in batched(leases, BATCH_ITEMS_MAX):
        request = lease_pb2.BatchReleaseRequest(namespace=CLEANED, request_id=new_id(), lease_ids=lease_ids)
        await subject.leader.lease.BatchRelease(request, timeout=SETUP_TIMEOUT_S)
    await wait_for_usage([subject.leader, subject.follower], CLEANED, "due", len(leases))


async def _resume_and_time_cleanups(
    subject: Subject, run: Run, things: int, probe: Probe | None = None
) -> tuple[Cost, Samples]:
    """Resume cleanups, and wait until all have finished.

    Return the time they took, and the concurrent renewals' latencies.
    """
    resume = cleanup_pb2.ResumeRequest(namespace=CLEANED, request_id=new_id(), reason="bench")
    wait_s = LONG_WAIT_S_MAX + things / DELETED_PER_S_MIN
    run.print_progress("resuming cleanups")
    async with renew_in_background(subject) as renewals:
        # The cluster slows cleanups down briefly after any acquire, including the one just made. Wait that out.
        await asyncio.sleep(CALLED_WITHIN_MS / 1_000)
        renewals.latencies_ns.clear()
        probe_loops = [probe.run(subject.acquire)] if probe else []
        async with run_in_background(*probe_loops):
            with run.timed() as cost:
                await subject.leader.cleanup.Resume(resume, timeout=SETUP_TIMEOUT_S)
                await wait_for_usage([subject.leader], CLEANED, "resources", 0, wait_s=wait_s)
    return cost, renewals


def build_renewal_latency_fields(renewals: Samples) -> Row:
    return {"renewal_p99_ms": renewals.percentile_ms(0.99), "renewal_max_ms": renewals.percentile_ms(1)}


async def _measure_cleanups_with_probe(subject: Subject, run: Run, count: int) -> Row:
    probe = Probe()
    cost, renewals = await _resume_and_time_cleanups(subject, run, count, probe)
    samples = probe.samples([], within=False)
    samples.errors += renewals.errors
    more = {
        "cleaned_ms": milliseconds(cost.elapsed_ns),
        "probe_operations": len(samples.latencies_ns),
        "probe_max_ms": samples.percentile_ms(1),
    }
    return run.make_row(samples, count, cost) | more | build_renewal_latency_fields(renewals)
