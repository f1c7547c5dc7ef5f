"""The scenarios in which cleanups fall due during a pause, and then all run.

The time runs from the resume until the cluster has none of the resources. Releases do not engage the brake. Meanwhile a
lease is renewed at a steady pace, to show what the cleanups cost the holders that are still alive.
"""

import asyncio
import secrets
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial

from garbagetruck.base.batching import batched
from garbagetruck.cli.bench import minio
from garbagetruck.cli.bench.load import BenchError, Cost, Probe, Row, Run, Samples, in_background, milliseconds, paced
from garbagetruck.cli.bench.subject import (
    BATCH_ITEMS_MAX,
    CALL_TIMEOUT_S,
    LONG_WAIT_S_MAX,
    NAMESPACE,
    SETUP_TIMEOUT_S,
    Subject,
    new_id,
    processor_s,
    running,
    until_usage,
)
from garbagetruck.cluster.config.executor import CALLED_WITHIN_MS
from garbagetruck.v1 import cleanup_pb2, lease_pb2

CLEANUPS = 10_000
OBJECTS = 100_000
LEASED_OBJECTS = 1_500
PREFIX = "garbage/"
REQUEST_KINDS = {"lists": "List", "heads": "HeadObject", "deletes": "Delete", "gets": "Get"}
"""How MinIO's names for the requests of each kind begin."""
CLEANED = "bench-cleanup"
"""The namespace of the resources."""
RENEWALS_PER_S = 20
DELETED_PER_S_MIN = 50
"""The wait for the end grows with the number of things, so that only a slower cluster runs out of time."""
WORKER_HANDLER = "idle"
WORKER_HANDLERS = f'[handlers.{WORKER_HANDLER}]\nkind = "worker"\n'
WORKERS = {
    "async": """
import asyncio, sys, garbagetruck

async def nothing(task):
    pass

async def main():
    async with garbagetruck.connect(sys.argv[1]) as truck:
        await truck.work(sys.argv[2], nothing, on_ready=lambda: print("ready", flush=True))

asyncio.run(main())
""",
    "sync": """
import sys, garbagetruck

with garbagetruck.connect_sync(sys.argv[1]) as truck:
    truck.work(sys.argv[2], lambda task: None, on_ready=lambda: print("ready", flush=True))
""",
}
"""Programs, by the kind of their function. They are text, because another checkout's Python may have to run them."""


async def files(subject: Subject, run: Run) -> list[Row]:
    """Operations are cleanups of files; percentiles are the probe's. As many files then go without a probe."""
    count = run.operations or CLEANUPS
    async with _due_files(subject, run, count):
        row = await _clean_beside_probe(subject, run, count)
    async with _due_files(subject, run, count):
        cost, renewals = await _clean(subject, run, count)
    return [row | {"undisturbed_per_s": run.row(renewals, count, cost)["rate_per_s"]}]


@asynccontextmanager
async def _due_files(subject: Subject, run: Run, count: int) -> AsyncIterator[None]:
    """Make files that are due, and check after the block that they are gone."""
    run.note(f"making {count} files and their leases")
    folder = subject.processes.files / subject.holder / secrets.token_hex(4)
    folder.mkdir(parents=True)
    for number in range(count):
        (folder / str(number)).write_bytes(b"garbage\n")
    await _make_due(subject, await subject.acquire_many(count, namespace=CLEANED, group=folder.name))
    yield
    if left := list(folder.glob("*")):
        raise BenchError(f"the cluster reports everything as cleaned, but {len(left)} files still exist")


async def through_worker(subject: Subject, run: Run) -> list[Row]:
    """Operations are cleanups; percentiles are the probe's. Each row has one worker, in a process of its own."""
    count = run.operations or CLEANUPS
    cluster = subject.processes
    rows = []
    log = cluster.files.with_name("worker.log")
    for function, program in WORKERS.items():
        run.note(f"taking {count} leases for a worker whose function is {function}")
        with running(cluster.python, program, [cluster.endpoints, WORKER_HANDLER], log) as (pid, _):
            await _make_due(subject, await subject.acquire_many(count, namespace=CLEANED, handler=WORKER_HANDLER))
            worker_s = processor_s([pid])
            row = await _clean_beside_probe(subject, run, count)
            rows.append(row | {"function": function, "worker_cpu_s": processor_s([pid], since_s=worker_s)})
    return rows


async def prefix(subject: Subject, run: Run) -> list[Row]:
    """Operations are objects, all of one cleanup; percentiles are the renewals'. A probe would starve the store."""
    return [await _clean_bucket(subject, run, run.operations or OBJECTS, [{"prefix": PREFIX}])]


async def objects(subject: Subject, run: Run) -> list[Row]:
    """As `prefix`, with a lease for each object. The same objects are then deleted without a cluster."""
    count = run.operations or LEASED_OBJECTS
    store = subject.processes.minio
    assert store is not None, "the scenario asks for it"
    row = await _clean_bucket(subject, run, count, [{"key": f"{PREFIX}{number}"} for number in range(count)])
    store.fill(PREFIX, count)
    with run.timed() as bare:
        store.delete(PREFIX, count)
    return [row | {"bare_delete_ms": milliseconds(bare.elapsed_ns)}]


async def _clean_bucket(subject: Subject, run: Run, count: int, places: Sequence[dict[str, str]]) -> Row:
    """Make `count` objects, and clean them through one lease for each place."""
    store = subject.processes.minio
    assert store is not None, "the scenario asks for it"
    run.note(f"making {count} objects and their leases")
    store.fill(PREFIX, count)
    await subject.make_namespace(CLEANED)
    leases = await subject.acquire_cleanups(CLEANED, minio.HANDLER, {str(n): each for n, each in enumerate(places)})
    await _make_due(subject, leases)
    before = store.requests()
    store_s = processor_s([store.pid])
    cost, renewals = await _clean(subject, run, count)
    more = {"cleaned_ms": milliseconds(cost.elapsed_ns), "store_cpu_s": processor_s([store.pid], since_s=store_s)}
    sent = store.requests() - before
    for kind, name in REQUEST_KINDS.items():
        more[f"{kind}_per_object"] = round(sum(sent[each] for each in sent if each.startswith(name)) / count, 3)
    if not store.is_empty():
        raise BenchError("the cluster reports everything as cleaned, but objects still exist")
    return run.row(renewals, count, cost) | more | renewal_figures(renewals)


@asynccontextmanager
async def renewing(subject: Subject) -> AsyncIterator[Samples]:
    """Renew a lease of its own at a steady pace while the block lasts."""
    (lease_id,) = await subject.acquire_many(1)
    request = lease_pb2.RenewRequest(namespace=NAMESPACE, lease_id=lease_id)
    async with paced(partial(subject.leader.lease.Renew, request, timeout=CALL_TIMEOUT_S), RENEWALS_PER_S) as renewals:
        yield renewals


async def _make_due(subject: Subject, leases: Sequence[str]) -> None:
    """Pause cleanups, release the leases, and wait until the resource of each is due."""
    pause = cleanup_pb2.PauseRequest(namespace=CLEANED, request_id=new_id(), reason="bench")
    await subject.leader.cleanup.Pause(pause, timeout=SETUP_TIMEOUT_S)
    for lease_ids in batched(leases, BATCH_ITEMS_MAX):
        request = lease_pb2.BatchReleaseRequest(namespace=CLEANED, request_id=new_id(), lease_ids=lease_ids)
        await subject.leader.lease.BatchRelease(request, timeout=SETUP_TIMEOUT_S)
    await until_usage([subject.leader, subject.follower], CLEANED, "due", len(leases))


async def _clean(subject: Subject, run: Run, things: int, probe: Probe | None = None) -> tuple[Cost, Samples]:
    """Resume cleanups, and wait until all are done. Return their cost, and the renewals meanwhile."""
    watched = subject.follower if subject.processes.minio else subject.leader  # an older leader may be too busy
    resume = cleanup_pb2.ResumeRequest(namespace=CLEANED, request_id=new_id(), reason="bench")
    wait_s = LONG_WAIT_S_MAX + things / DELETED_PER_S_MIN
    run.note("resuming cleanups")
    async with renewing(subject) as renewals:
        await asyncio.sleep(CALLED_WITHIN_MS / 1_000)  # cleanups would yield to the acquire of that lease
        renewals.latencies_ns.clear()
        async with in_background(*([probe.run(subject.acquire)] if probe else [])):
            with run.timed() as cost:
                await subject.leader.cleanup.Resume(resume, timeout=SETUP_TIMEOUT_S)
                await until_usage([watched], CLEANED, "resources", 0, wait_s=wait_s)
    return cost, renewals


def renewal_figures(renewals: Samples) -> Row:
    return {"renewal_p99_ms": renewals.percentile_ms(0.99), "renewal_max_ms": renewals.percentile_ms(1)}


async def _clean_beside_probe(subject: Subject, run: Run, count: int) -> Row:
    probe = Probe()
    cost, renewals = await _clean(subject, run, count, probe)
    samples = probe.samples([], within=False)
    samples.errors += renewals.errors
    more = {
        "cleaned_ms": milliseconds(cost.elapsed_ns),
        "probe_operations": len(samples.latencies_ns),
        "probe_max_ms": samples.percentile_ms(1),
    }
    return run.row(samples, count, cost) | more | renewal_figures(renewals)
