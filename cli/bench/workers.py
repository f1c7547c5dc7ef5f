"""The benchmark scenario `workers`: measures what idle workers and offline hosts cost the leader.

An offline host has no running worker, so its orphans wait indefinitely. The scenario also measures whether idle workers
and these orphans delay other cleanups. Each worker uses the Python client, with its own host id and connection. All
workers run in this process, so that one clock can time both a release and the start of its cleanup. A second cluster,
without workers or orphans, is the baseline.
"""

import asyncio
import itertools
import math
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from itertools import batched
from pathlib import Path

import grpc.aio

import garbagetruck
from garbagetruck.base.hosts import ensure_host_id
from garbagetruck.base.units import NS_PER_MS, NS_PER_S
from garbagetruck.cli.bench.load import BenchError, Row, Run, Samples, fail_after, milliseconds, run_in_background
from garbagetruck.cli.bench.subject import (
    BATCH_ITEMS_MAX,
    NAMESPACE,
    NODES,
    SETUP_TIMEOUT_S,
    Subject,
    cpu_time_s,
    new_id,
    start_second_cluster,
)
from garbagetruck.v1 import cleanup_pb2, lease_pb2, namespace_pb2

HANDLER = "scratch"
HANDLERS = f'[handlers.{HANDLER}]\nkind = "worker"\nper_host = true\n'
ORPHANS = 100_000
ORPHANS_PER_HOST = 100
# The next four constants apply to a run with `ORPHANS` orphans. A smaller run scales them down in proportion.
WORKERS = 200
RELEASING_S = 20.0
REST_S = 60.0
SHORTENING_S = 10.0
HOLDERS = 8
PAUSE_S = 0.2
ABSENT = "bench-absent"
"""The namespace of the orphans whose hosts have no running worker."""
WAIT_S_MAX = 300.0
POLL_S = 0.2


@dataclass(slots=True)
class Hosts:
    """The simulated hosts that have a running worker, and the time at which each path's cleanup started."""

    subject: Subject
    stack: AsyncExitStack
    ids: list[str] = field(default_factory=list)
    started_ns: dict[str, asyncio.Future[int]] = field(default_factory=dict)

    def make_root(self, name: str) -> Path:
        folder = self.subject.processes.files.with_name("hosts") / name
        folder.mkdir(parents=True, exist_ok=True)
        return folder

    async def start_worker(self, name: str) -> None:
        """Start a worker for a host.

        Workers are spread over the nodes round-robin, and each stays connected to its node.
        """
        nodes = list(self.subject.processes.nodes.values())
        root = self.make_root(name)
        ready = asyncio.Event()
        api = nodes[len(self.ids) % NODES].api
        client = garbagetruck.connect(api, namespace="default", prefer_leader=False, token="", tls=False)
        truck = await self.stack.enter_async_context(client)
        work = truck.work(HANDLER, self._record_cleanup_start, root=root, name=name, on_ready=ready.set)
        await self.stack.enter_async_context(run_in_background(work))
        async with fail_after(SETUP_TIMEOUT_S, lambda: f"the worker {name} to be accepted"):
            await ready.wait()
        self.ids.append(garbagetruck.host_id(root))

    def get_cleanup_start_future(self, path: str) -> asyncio.Future[int]:
        return self.started_ns.setdefault(path, asyncio.get_running_loop().create_future())

    async def _record_cleanup_start(self, task: garbagetruck.Task) -> None:
        started = self.get_cleanup_start_future(task.path)
        if not started.done():
            started.set_result(time.perf_counter_ns())


async def measure_workers(subject: Subject, run: Run) -> list[Row]:
    """Run the scenario `workers`, and return a result row for each of its three phases.

    The percentiles are the delays until a worker starts a cleanup. A delay is measured from the release of the lease,
    except in the last phase. There an absent host returns, and the delay is measured from the start of its worker.
    """
    count = run.operations or ORPHANS
    share = min(1.0, count / ORPHANS)
    term = (await subject.status()).term
    async with AsyncExitStack() as stack:
        twin = await stack.enter_async_context(start_second_cluster(subject))
        hosts = Hosts(subject, stack)
        absent = [ensure_host_id(hosts.make_root(f"absent-{n}")) for n in range(math.ceil(count / ORPHANS_PER_HOST))]
        for namespace in (NAMESPACE, ABSENT):
            await subject.make_namespace(namespace, namespace_pb2.CleanupSettings(grace_ms_min=0))
        run.print_progress(
            f"taking {count} leases for {len(absent)} hosts without a worker, and starting the other hosts' workers"
        )
        places = ({"host": absent[n // ORPHANS_PER_HOST], "path": f"orphan-{n}"} for n in range(count))
        leases = await subject.acquire_leases_with_cleanups(ABSENT, HANDLER, {each["path"]: each for each in places})
        for number in range(max(NODES, round(WORKERS * share))):
            await hosts.start_worker(f"present-{number}")
        falling = await _measure_delays_during_mass_expiry(hosts, run, leases, max(1.0, SHORTENING_S * share))
        facts = await _verify_worker_and_orphan_counts(hosts, orphans=count, absent_hosts=len(absent))
        rest = await _measure_idle_leaders([twin, subject], run, max(1.0, REST_S * share))
        run.print_progress("releasing leases of the hosts that have a worker")
        with run.timed() as cost:
            async with _release_in_background(hosts) as samples:
                await asyncio.sleep(max(1.0, RELEASING_S * share))
        resting = run.make_row(samples, len(samples.latencies_ns), cost, HOLDERS) | _build_phase_result_fields(
            "at rest", samples
        )
        rows = [resting | facts | rest, falling, await _measure_cleanups_after_host_returns(hosts, run, count)]
        if (await subject.status()).term != term:
            run.print_progress("Warning: there was an election: discard these figures")
        return rows


async def _measure_delays_during_mass_expiry(hosts: Hosts, run: Run, leases: Sequence[str], shortening_s: float) -> Row:
    """Let the leases of all offline hosts expire together, and measure how much that delays other cleanups.

    The measurement lasts until all the resulting orphans are due. The other cleanups have to wait, because the leader
    starts no cleanup while it is processing the expiries.
    """
    run.print_progress(
        "letting all leases of the hosts without a worker expire, while releasing leases of the other hosts"
    )
    subject = hosts.subject
    deadline_ns = time.perf_counter_ns() + round((1 + shortening_s) * NS_PER_S)
    for lease_ids in batched(leases, BATCH_ITEMS_MAX):
        ttl_ms = max(1_000, (deadline_ns - time.perf_counter_ns()) // NS_PER_MS)
        await subject.shorten_lease_ttls(ABSENT, lease_ids, ttl_ms)
    await asyncio.sleep((deadline_ns - time.perf_counter_ns()) / NS_PER_S)
    with run.timed() as cost:
        async with _release_in_background(hosts) as samples:
            await _wait_until_orphans_are_due(subject, len(leases))
            due_ms = milliseconds(time.perf_counter_ns() - deadline_ns)
    more = _build_phase_result_fields("falling due", samples) | {"all_due_ms": due_ms}
    return run.make_row(samples, len(samples.latencies_ns), cost, HOLDERS) | more


async def _measure_idle_leaders(pair: Sequence[Subject], run: Run, rest_s: float) -> Row:
    """Compare the leaders of the two clusters, one with idle workers and one without, while no other client calls.

    The comparison covers their CPU use and the growth of their logs.
    """
    run.print_progress(f"waiting for snapshots, and then measuring both idle clusters for {rest_s:g} s")
    await asyncio.sleep(rest_s / 4)  # this lets the snapshots that the orphans triggered finish
    pair = [replace(each, leader_id=await each.fetch_leader_id()) for each in pair]
    first_indexes = [await _fetch_highest_applied_index(each) for each in pair]
    before_s = [_leader_cpu_s(each) for each in pair]
    began_s = time.perf_counter()
    await asyncio.sleep(rest_s)
    after_s = [_leader_cpu_s(each) for each in pair]
    elapsed_s = time.perf_counter() - began_s
    without, among = (100 * (after - before) / elapsed_s for before, after in zip(before_s, after_s, strict=True))
    entries = [
        await _fetch_highest_applied_index(each) - first for each, first in zip(pair, first_indexes, strict=True)
    ]
    return {
        "rest_s": round(elapsed_s, 1),
        "leader_cpu_percent": round(among, 2),
        "leader_cpu_percent_without": round(without, 2),
        "log_entries": entries[1],
        "log_entries_without": entries[0],
    }


async def _measure_cleanups_after_host_returns(hosts: Hosts, run: Run, count: int) -> Row:
    run.print_progress("starting a worker for a host that had none")
    paths = [f"orphan-{number}" for number in range(min(count, ORPHANS_PER_HOST))]
    with run.timed() as cost:
        began_ns = time.perf_counter_ns()
        await hosts.start_worker("absent-0")
        async with fail_after(WAIT_S_MAX, lambda: "the cleanups of a host that has returned"):
            samples = Samples([await hosts.get_cleanup_start_future(path) - began_ns for path in paths])
    await _wait_until_orphans_are_due(hosts.subject, count - len(paths))
    if strays := {path for path in hosts.started_ns if path.startswith("orphan-")}.difference(paths):
        raise BenchError(
            f"workers were given {len(strays)} cleanups that belong to hosts without a worker, such as {min(strays)}"
        )
    return run.make_row(samples, len(paths), cost) | _build_phase_result_fields("a host returns", samples)


@asynccontextmanager
async def _release_in_background(hosts: Hosts) -> AsyncIterator[Samples]:
    """During the block, repeatedly acquire and release leases on each host, and sample the delay until each cleanup.

    When the block ends, wait for the outstanding cleanups.
    """
    subject = hosts.subject
    samples = Samples()
    in_turn = itertools.cycle(hosts.ids)
    is_over = asyncio.Event()

    async def release_one() -> None:
        path = f"released-{next(subject.numbers)}"
        (lease_id,) = await subject.acquire_leases_with_cleanups(
            NAMESPACE, HANDLER, {path: {"host": next(in_turn), "path": path}}
        )
        request = lease_pb2.ReleaseRequest(namespace=NAMESPACE, request_id=new_id(), lease_id=lease_id)
        sent_ns = time.perf_counter_ns()
        await subject.leader.lease.Release(request, timeout=SETUP_TIMEOUT_S)
        samples.latencies_ns.append(await hosts.get_cleanup_start_future(path) - sent_ns)

    async def release_repeatedly(number: int) -> None:
        await asyncio.sleep(PAUSE_S * number / HOLDERS)
        while not is_over.is_set():
            try:
                await release_one()
            except grpc.aio.AioRpcError as failure:
                samples.errors[failure.code().name] += 1
            await asyncio.sleep(PAUSE_S)

    holding = asyncio.gather(*map(release_repeatedly, range(HOLDERS)))
    try:
        yield samples
        is_over.set()
        async with fail_after(WAIT_S_MAX, lambda: "the cleanups of the hosts that have a worker"):
            await holding
    finally:
        holding.cancel()
        await asyncio.gather(holding, return_exceptions=True)


def _build_phase_result_fields(name: str, samples: Samples) -> Row:
    return {"max_ms": samples.percentile_ms(1), "phase": name}


async def _verify_worker_and_orphan_counts(hosts: Hosts, *, orphans: int, absent_hosts: int) -> Row:
    """Return the numbers of workers, orphans and absent hosts.

    Raise `BenchError` if the leader reports other numbers.
    """
    answer = await hosts.subject.leader.cleanup.ListHandlers(cleanup_pb2.ListHandlersRequest(), timeout=SETUP_TIMEOUT_S)
    (handler,) = (each for each in answer.handlers if each.name == HANDLER)
    wanted: Row = {"workers": len(hosts.ids), "orphans": orphans, "absent_hosts": absent_hosts}
    found = (handler.worker_count, handler.waiting_for_worker, handler.absent_host_count)
    if found != tuple(wanted.values()):
        raise BenchError(f"expected the counts {wanted}, but the leader reports {found}")
    return wanted


async def _wait_until_orphans_are_due(subject: Subject, count: int) -> None:
    """Wait until the orphans' namespace has exactly `count` resources, and all of them are due."""
    request = namespace_pb2.NamespaceServiceGetRequest(namespace=ABSENT)
    async with fail_after(WAIT_S_MAX, lambda: f"{count} orphans to be due"):
        while True:
            await asyncio.sleep(POLL_S)
            usage = (await subject.leader.namespace.Get(request, timeout=SETUP_TIMEOUT_S)).namespace.usage
            if usage.due == usage.resources == count:
                return


async def _fetch_highest_applied_index(subject: Subject) -> int:
    return max(node.applied_index for node in (await subject.status()).nodes)


def _leader_cpu_s(subject: Subject) -> float:
    return cpu_time_s([subject.processes.nodes[subject.leader_id].pid])
