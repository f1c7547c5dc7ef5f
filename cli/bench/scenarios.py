"""The scenarios of `garbagetruck bench`. Each prepares the cluster, puts load on it, and returns result rows."""

import asyncio
import itertools
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import batched
from typing import Any, Protocol

import grpc.aio

import garbagetruck
from garbagetruck.base.units import NS_PER_MS, NS_PER_S
from garbagetruck.cli.bench import cleanups, keeps, lifecycle, temporary, workers
from garbagetruck.cli.bench.blocks import on_cluster
from garbagetruck.cli.bench.load import (
    WARM_UP_CALLS_MAX,
    BenchError,
    Cost,
    Probe,
    Row,
    Run,
    Samples,
    Span,
    Stream,
    fail_after,
    milliseconds,
    run_in_background,
)
from garbagetruck.cli.bench.subject import (
    BATCH_ITEMS_MAX,
    CALL_TIMEOUT_S,
    LEASE_TTL_MS,
    LONG_WAIT_S_MAX,
    NAMESPACE,
    NODES,
    SETUP_TIMEOUT_S,
    Subject,
    Throwaway,
    cpu_time_s,
    new_id,
    read_namespace_stale,
    wait_for_usage,
)
from garbagetruck.client.connection.endpoints import Stubs
from garbagetruck.v1 import cluster_pb2, lease_pb2, namespace_pb2, resource_pb2, session_pb2

Measure = Callable[[Subject, Run], Awaitable[list[Row]]]

POLL_S = 0.01
SLOW_POLL_S = 0.05
WAIT_S_MAX = 60.0


@dataclass(frozen=True, slots=True)
class Scenario:
    """A benchmark scenario: its measuring function, its description, and what it requires."""

    measure: Measure
    summary: str
    throwaway_only: bool = False
    """True if the scenario could harm a real cluster, so that it is refused with --endpoints."""
    by_name_only: bool = False
    """True if the scenario runs only when it is named, for example because it is slow or needs another program."""
    storage: str = "none"
    handlers: str = ""
    folders: bool = False
    minio: bool = False


# -- Single calls ------------------------------------------------------------------------------------------------------

LEVELS = (1, 64)
CLIENT_LEVELS = (1, 64, 512)
BATCHES = ((100, 1), (100, 8), (100, 64), (1_000, 8))
"""The cases of `renew-batch`, as (leases in each call, concurrent calls)."""
POOL = 10_000
"""The number of leases that the renewal scenarios cycle through."""
RELEASES_MAX = 15_000
"""The number of leases that the scenario `release` prepares for each measurement, unless --operations is given."""
STREAMS = 10
WINDOWS = (1, 32)
"""The numbers of unanswered messages to allow on each stream. 1 measures latency, and 32 measures throughput."""
SESSIONS = 100
LEASES_PER_SESSION = 100


async def measure_acquire(subject: Subject, run: Run) -> list[Row]:
    return [await run.measure(subject.acquire, level) for level in LEVELS]


async def measure_acquire_at_follower(subject: Subject, run: Run) -> list[Row]:
    return [await run.measure(partial(subject.acquire, subject.follower), level) for level in LEVELS]


async def measure_acquire_through_client(subject: Subject, run: Run) -> list[Row]:
    """Measure acquires through the Python client, which batches concurrent calls. Its retries count as latency."""
    async with garbagetruck.connect(subject.processes.endpoints, namespace=NAMESPACE) as truck:

        async def acquire_one() -> None:
            name = f"{subject.holder}/{next(subject.numbers)}"
            await truck.acquire(
                name, holder=subject.holder, ttl=LEASE_TTL_MS / 1_000, cleanup=garbagetruck.Cleanup("file", path=name)
            )

        return [await run.measure(acquire_one, level) for level in CLIENT_LEVELS]


async def measure_renew(subject: Subject, run: Run) -> list[Row]:
    leases = enumerate(itertools.cycle(await subject.acquire_many(POOL)))

    async def renew_one() -> None:
        number, lease_id = next(leases)
        request = lease_pb2.RenewRequest(namespace=NAMESPACE, request_id=f"renew-{number}", lease_id=lease_id)
        await subject.leader.lease.Renew(request, timeout=CALL_TIMEOUT_S)

    return [await run.measure(renew_one, level) for level in LEVELS]


async def measure_batch_renew(subject: Subject, run: Run) -> list[Row]:
    """Measure batch renewals.

    In the result row, each renewed lease counts as one operation, and the percentiles are the latencies of whole calls.
    """
    leases = await subject.acquire_many(POOL)

    async def renew_next_batch(parts: Iterator[tuple[int, Sequence[str]]]) -> int:
        number, lease_ids = next(parts)
        request = lease_pb2.BatchRenewRequest(namespace=NAMESPACE, request_id=f"renew-{number}", lease_ids=lease_ids)
        return len((await subject.leader.lease.BatchRenew(request, timeout=CALL_TIMEOUT_S)).errors)

    return [
        await run.measure(
            partial(renew_next_batch, enumerate(itertools.cycle(batched(leases, size)))), level, batch=size
        )
        | {"batch": size}
        for size, level in BATCHES
    ]


async def measure_release(subject: Subject, run: Run) -> list[Row]:
    """Measure releases of leases that were acquired beforehand. A measurement stops early if no leases are left."""
    pool = RELEASES_MAX if run.operations is None else run.operations + min(run.operations, WARM_UP_CALLS_MAX)

    async def release_one(leases: deque[str]) -> None:
        request = lease_pb2.ReleaseRequest(namespace=NAMESPACE, request_id=new_id(), lease_id=leases.popleft())
        await subject.leader.lease.Release(request, timeout=CALL_TIMEOUT_S)

    return [
        await run.measure(partial(release_one, deque(await subject.acquire_many(pool))), level, calls_max=pool)
        for level in LEVELS
    ]


async def measure_session_heartbeat(subject: Subject, run: Run) -> list[Row]:
    """Measure session heartbeats on streams.

    Each operation is one heartbeat, which renews `LEASES_PER_SESSION` leases.
    """
    stub = subject.leader.session
    sessions: list[str] = []

    async def send_heartbeat() -> int:
        number = next(subject.numbers)
        request = session_pb2.KeepSessionAliveRequest(namespace=NAMESPACE, session_ids=[sessions[number % SESSIONS]])
        return len((await streams[number % STREAMS].send_request(request)).errors)

    try:
        for _ in range(SESSIONS):
            opening = session_pb2.OpenSessionRequest(
                namespace=NAMESPACE, request_id=new_id(), holder=subject.holder, ttl_ms=LEASE_TTL_MS
            )
            sessions.append((await stub.OpenSession(opening, timeout=SETUP_TIMEOUT_S)).session.id)
        await subject.acquire_many(SESSIONS * LEASES_PER_SESSION, sessions=sessions)
        streams = [Stream(stub.KeepSessionAlive()) for _ in range(STREAMS)]
        more = {"streams": STREAMS, "leases_per_session": LEASES_PER_SESSION}
        async with run_in_background(*(stream.read_responses() for stream in streams)):
            return [await run.measure(send_heartbeat, STREAMS * window) | more for window in WINDOWS]
    finally:
        for session_id in sessions:
            closing = session_pb2.CloseSessionRequest(namespace=NAMESPACE, request_id=new_id(), session_id=session_id)
            await stub.CloseSession(closing, timeout=SETUP_TIMEOUT_S)


# -- Many leases end at once, while a probe acquires others ------------------------------------------------------------

ENDING_LEASES = 10_000
EXPIRY_TTL_MS = 4_000
POLL_BEFORE_S = 0.2
PROBED_NS = 2 * NS_PER_S
"""The minimum time after a mass expiry's deadline during which a background client's latency is still sampled."""
BYSTANDER = "bench-bystander"


async def measure_mass_expiry(subject: Subject, run: Run) -> list[Row]:
    """Measure how fast many leases expire together, and the latency of a client that acquires leases meanwhile.

    There are two cases, with one result row each. In the first, each lease has its own holder, as after a network
    outage, so the brake pauses the cleanups. In the second, all leases have one holder, as after a crash, so everything
    is cleaned. The leases count as ended when no node's local state has them.
    """
    count = run.operations or ENDING_LEASES
    cases = (("bench-many-holders", count), ("bench-one-holder", 1))
    return [await _measure_one_mass_expiry(subject, run, namespace, count, holders) for namespace, holders in cases]


async def _measure_one_mass_expiry(subject: Subject, run: Run, namespace: str, count: int, holders: int) -> Row:
    run.print_progress(f"taking {count} leases of {holders} holders")
    leases = await subject.acquire_many(count, namespace=namespace, holders=holders)
    probe = Probe()
    nodes = list(subject.nodes.values())
    sent_ns: list[int] = []

    async def shorten_ttls_of_batch(lease_ids: Sequence[str]) -> None:
        sent_ns.append(time.perf_counter_ns())
        await subject.shorten_lease_ttls(namespace, lease_ids, EXPIRY_TTL_MS)

    async with run_in_background(probe.run(subject.acquire)):
        with run.timed() as cost:
            await asyncio.gather(*map(shorten_ttls_of_batch, batched(leases, BATCH_ITEMS_MAX)))
            deadline_ns = max(sent_ns) + EXPIRY_TTL_MS * NS_PER_MS  # the earliest time at which the last lease may end
            bystander = asyncio.create_task(_measure_other_namespace_delays(subject, namespace, deadline_ns))
            async with cleanups.renew_in_background(subject) as renewals:
                await asyncio.sleep((deadline_ns - time.perf_counter_ns()) / NS_PER_S - POLL_BEFORE_S)
                ended_ns = await wait_for_usage(nodes, namespace, "leases", 0, poll_s=POLL_S)
            probed_until_ns = max(ended_ns, deadline_ns + PROBED_NS)
            await asyncio.sleep(max(0, probed_until_ns - time.perf_counter_ns()) / NS_PER_S)
        samples = probe.samples([(deadline_ns, probed_until_ns)])
        row = run.make_row(samples, count, replace(cost, elapsed_ns=ended_ns - deadline_ns)) | {
            "holders": holders,
            "ended_ms": milliseconds(ended_ns - deadline_ns),
            "deadlines_spread_ms": milliseconds(max(sent_ns) - min(sent_ns)),
            "bystander_waited_ms_max": milliseconds(max(await bystander)),
        }
        if (await read_namespace_stale(subject.leader, namespace)).brake_state.engaged:
            row["brake"] = "engaged"
        else:
            run.print_progress("waiting until everything is cleaned")
            cleaned_ns = await wait_for_usage(nodes, namespace, "resources", 0, poll_s=0.1)
            row["cleaned_ms"] = milliseconds(cleaned_ns - deadline_ns)
    return row | {
        "probe_operations": len(samples.latencies_ns),
        "probe_p99_ms": row["p99_ms"],
        "probe_max_ms": samples.percentile_ms(1),
        **cleanups.build_renewal_latency_fields(renewals),
    }


async def _measure_other_namespace_delays(subject: Subject, expiring: str, deadline_ns: int) -> list[int]:
    """Measure whether a mass expiry delays the cleanups of another namespace.

    Resources of that namespace are released one by one. Return, for each resource, the nanoseconds from the end of its
    grace until it was cleaned.
    """
    await subject.make_namespace(BYSTANDER)
    grace_ns = (await read_namespace_stale(subject.leader, BYSTANDER)).cleanup.grace_ms_min * NS_PER_MS
    await asyncio.sleep((deadline_ns - grace_ns - time.perf_counter_ns()) / NS_PER_S)
    waited_ns: list[int] = []
    while not waited_ns or (await read_namespace_stale(subject.leader, expiring)).usage.leases:
        (lease_id,) = await subject.acquire_many(1, namespace=BYSTANDER)
        request = lease_pb2.ReleaseRequest(namespace=BYSTANDER, request_id=new_id(), lease_id=lease_id)
        due_ns = time.perf_counter_ns() + grace_ns
        await subject.leader.lease.Release(request, timeout=SETUP_TIMEOUT_S)
        waited_ns.append(await wait_for_usage([subject.leader], BYSTANDER, "resources", 0) - due_ns)
    return waited_ns


# -- Failover ----------------------------------------------------------------------------------------------------------

FAILOVER_CALLERS = 16
RETRY_DELAY_S = 0.02
KILLS = 5
ATTEMPT_TIMEOUT_S = 0.25
"""The timeout of each acquire. It is short, because a call stuck at the dead leader would hide the recovery."""
LOADED_S = 1.5
"""How long the load runs on a healthy cluster before each kill."""


class Killable(Protocol):
    """The interface through which `measure_failover` uses a GarbageTruck or etcd cluster."""

    async def acquire_at_node(self, position: int) -> int:
        """Acquire a lease at the node with this index, and return the Raft term of the response."""

    async def wait_until_healthy(self) -> tuple[str, int]:
        """Wait until every node serves, and return the leader and its term."""


async def measure_failover(
    run: Run, cluster: Killable, kill: Callable[[str], None], serve: Callable[[str], None]
) -> list[Row]:
    """Repeatedly kill the leader under load, and measure each outage.

    In the result row, each kill counts as one operation, the percentiles are outage durations, and the rate is that of
    the acquires. An outage lasts until the first success in a later Raft term. A success from the old term does not
    count, because its response may already have been in transit.
    """
    outages = Samples()
    acknowledged = 0
    first_success_ns: dict[int, int] = {}  # by term

    async def acquire_repeatedly(first: int) -> None:
        nonlocal acknowledged
        for position in itertools.count(first):
            try:
                first_success_ns.setdefault(await cluster.acquire_at_node(position % NODES), time.perf_counter_ns())
                acknowledged += 1
            except grpc.aio.AioRpcError as failure:
                outages.errors[failure.code().name] += 1
                await asyncio.sleep(RETRY_DELAY_S)

    async with run_in_background(*map(acquire_repeatedly, range(FAILOVER_CALLERS))):
        with run.timed() as cost:
            for _ in range(min(run.operations or KILLS, KILLS)):
                await cluster.wait_until_healthy()
                await asyncio.sleep(LOADED_S)
                leader, last_term = await cluster.wait_until_healthy()
                killed_ns = time.perf_counter_ns()
                first_success_ns.clear()
                kill(leader)
                async with fail_after(WAIT_S_MAX, lambda: "a successful request after the leader was killed"):
                    while not (later := [at for term, at in first_success_ns.items() if term > last_term]):  # noqa: ASYNC110
                        await asyncio.sleep(POLL_S)
                serve(leader)
                outages.latencies_ns.append(min(later) - killed_ns)
                run.print_progress(f"next success after {milliseconds(outages.latencies_ns[-1])} ms")
    more = {
        "operations": len(outages.latencies_ns),
        "server_cpu_s": None,  # the CPU time of the killed nodes cannot be read
        "failover_ms": list(map(milliseconds, outages.latencies_ns)),
        "failover_max_ms": outages.percentile_ms(1),
        "load_operations": acknowledged,
    }
    return [run.make_row(outages, acknowledged, cost, FAILOVER_CALLERS) | more]


async def measure_garbagetruck_failover(subject: Subject, run: Run) -> list[Row]:
    return await measure_failover(
        run, _FailoverAdapter(subject), subject.processes.kill, subject.processes.restart_node
    )


@dataclass(frozen=True, slots=True)
class _FailoverAdapter:
    """Adapts a GarbageTruck cluster to the `Killable` interface."""

    subject: Subject

    async def acquire_at_node(self, position: int) -> int:
        node = list(self.subject.nodes.values())[position]
        return (await node.lease.Acquire(self.subject.build_acquire_request(), timeout=ATTEMPT_TIMEOUT_S)).header.term

    async def wait_until_healthy(self) -> tuple[str, int]:
        status = await _fetch_status(self.subject)
        async with fail_after(WAIT_S_MAX, lambda: f"a healthy cluster: {'; '.join(status.warnings) or 'no leader'}"):
            while not status.healthy or len(status.nodes) < NODES:
                await asyncio.sleep(SLOW_POLL_S)
                status = await _fetch_status(self.subject)
        return status.leader_id, status.term


async def _fetch_status(subject: Subject) -> cluster_pb2.ClusterStatus:
    """Return the status from the first node that answers and knows a leader."""
    for node in subject.nodes.values():
        try:
            answer = await node.cluster.GetStatus(cluster_pb2.GetStatusRequest(), timeout=CALL_TIMEOUT_S)
        except grpc.aio.AioRpcError:
            continue
        if answer.status.leader_id:
            return answer.status
    return cluster_pb2.ClusterStatus()


# -- A million leases --------------------------------------------------------------------------------------------------

BULK_LEASES = 1_000_000
BULK_NAMESPACE = "bench-bulk"
CALM_NS = 10 * NS_PER_S
"""How long a background client's normal latency is measured, while no node is writing a snapshot."""
GROWTH = (1_000, 100_000, 250_000, 500_000)
"""The numbers of existing leases at which the scenario `growth` measures acquires."""
GROWTH_IN_FLIGHT = 64
LISTED = 100_000
PAGE_SIZES = (100, 1_000)
RENEWERS = 2
RENEWALS_PER_S = 20_000
"""The combined renewal rate in the scenario `memory`. It is below saturation, so that queueing is not measured."""


async def _acquire_bulk_leases(subject: Subject, run: Run) -> tuple[list[str], Cost]:
    count = run.operations or BULK_LEASES
    run.print_progress(f"taking {count} leases")
    with run.timed() as cost:
        return await subject.acquire_many(count, namespace=BULK_NAMESPACE), cost


async def measure_memory(subject: Subject, run: Run) -> list[Row]:
    """Measure the memory that many leases need, and how snapshots affect the latency of a background client.

    In the result row, each acquired lease counts as one operation, and the percentiles cover all calls of the
    background client.
    """
    empty_mib = subject.processes.resident_mib_max()
    leases, cost = await _acquire_bulk_leases(subject, run)
    filled_mib = subject.processes.resident_mib_max()
    parts = list(batched(leases, BATCH_ITEMS_MAX))
    probe = Probe()

    async def renew_repeatedly(number: int) -> None:
        due_s = time.perf_counter()
        for lease_ids in itertools.cycle(parts[number::RENEWERS]):
            request = lease_pb2.BatchRenewRequest(namespace=BULK_NAMESPACE, lease_ids=lease_ids)
            await subject.leader.lease.BatchRenew(request, timeout=SETUP_TIMEOUT_S)
            due_s = max(due_s + RENEWERS * len(lease_ids) / RENEWALS_PER_S, time.perf_counter())
            await asyncio.sleep(due_s - time.perf_counter())

    run.print_progress("renewing the leases until every node has taken a snapshot, while another client acquires")
    async with run_in_background(probe.run(subject.acquire), *map(renew_repeatedly, range(RENEWERS))):
        spans = await _record_snapshot_time_spans(subject.processes)
    more = {
        "bytes_per_lease": round((filled_mib - empty_mib) * 2**20 / len(leases)),
        "resident_mib_max": filled_mib,
        "resident_peak_mib_max": subject.processes.resident_mib_max(peak=True),
        "snapshots": len(spans),
        "snapshot_ms_max": milliseconds(max(end - begin for begin, end in spans)),
        "probe_p99_ms_within": probe.samples(spans).percentile_ms(0.99),
        "probe_max_ms_within": probe.samples(spans).percentile_ms(1),
        "probe_p99_ms_without": probe.samples(spans, within=False).percentile_ms(0.99),
        "leader_changed": await subject.fetch_leader_id() != subject.leader_id,
    }
    return [run.make_row(probe.samples([], within=False), len(leases), cost) | more]


async def measure_restart(subject: Subject, run: Run) -> list[Row]:
    """Measure how long one follower, and then all nodes, take to serve reads after a restart with many leases."""
    leases, _ = await _acquire_bulk_leases(subject, run)
    run.print_progress("waiting until no node writes a snapshot")  # a node that is killed sooner has more to replay
    await _wait_for_no_snapshots(subject.processes)
    took_ns = []
    follower_id = min(subject.nodes.keys() - {subject.leader_id})
    for node_ids in ([follower_id], list(subject.nodes)):
        for node_id in node_ids:
            subject.processes.kill(node_id)
        took_ns.append(await _measure_restart_time(subject, node_ids, len(leases)))
        run.print_progress(f"{', '.join(node_ids)} answered after {milliseconds(took_ns[-1])} ms")
    more = {
        "leases": len(leases),
        "follower_ms": milliseconds(took_ns[0]),
        "all_nodes_ms": milliseconds(took_ns[1]),
        "resident_mib_max": subject.processes.resident_mib_max(),
    }
    return [run.make_row(Samples(took_ns), len(took_ns), Cost(sum(took_ns))) | more]


async def measure_growth(subject: Subject, run: Run) -> list[Row]:
    rows = []
    for before, leases in itertools.pairwise((0, *GROWTH)):
        run.print_progress(f"filling up to {leases} leases")
        await subject.acquire_many(leases - before, namespace=BULK_NAMESPACE)
        await _wait_for_no_snapshots(subject.processes, NS_PER_S)  # acquiring that many leases triggers snapshots
        rows.append(await run.measure(subject.acquire, GROWTH_IN_FLIGHT) | {"leases": leases})
    return rows


async def measure_listing(subject: Subject, run: Run) -> list[Row]:
    """Measure how fast one client lists all leases and resources.

    In the result, each listed item counts as one operation, and the percentiles are the latencies of whole pages.
    """
    count = run.operations or LISTED
    leader = subject.leader
    rows = []
    await _acquire_bulk_leases(subject, replace(run, operations=count))
    await _wait_for_no_snapshots(subject.processes, NS_PER_S)
    lists: dict[str, tuple[Any, Any]] = {
        "leases": (leader.lease.ListLeases, lease_pb2.ListLeasesRequest),
        "resources": (leader.resource.ListResources, resource_pb2.ListResourcesRequest),
    }
    for (kind, (method, request)), size in itertools.product(lists.items(), PAGE_SIZES):
        samples = Samples()
        listed = 0
        token = ""
        with run.timed() as cost:
            while token or not samples.latencies_ns:
                sent_ns = time.perf_counter_ns()
                page = await method(
                    request(namespace=BULK_NAMESPACE, page_size=size, page_token=token), timeout=CALL_TIMEOUT_S
                )
                samples.latencies_ns.append(time.perf_counter_ns() - sent_ns)
                listed += len(getattr(page, kind))
                token = page.next_page_token
        if listed != count:
            raise BenchError(f"{listed} of {count} {kind} were listed")
        rows.append(run.make_row(samples, count, cost) | {"listed": kind, "page_size": size})
    return rows


async def measure_backup_and_restore(subject: Subject, run: Run) -> list[Row]:
    """Measure copying snapshots to PostgreSQL, and then restoring the cluster from PostgreSQL alone.

    The row's operations are the acquired leases, and its percentiles are a probe client's latencies during the copies.
    For the restore, every node is killed, and the commands from the manual are run.
    """
    leases, filling = await _acquire_bulk_leases(subject, run)
    probe = Probe()
    processes = subject.processes
    founder = min(subject.nodes)
    async with run_in_background(probe.run(subject.acquire)):
        calm = await _wait_for_no_snapshots(processes)
        run.print_progress("asking each node for a snapshot, while another client acquires")
        with run.timed() as cost:
            spans, sizes = zip(*[await subject.copy_snapshot(each) for each in sorted(subject.nodes)], strict=True)
    row = run.make_row(probe.samples(spans), len(leases), replace(cost, elapsed_ns=filling.elapsed_ns))
    row |= {
        "copied_ms": [milliseconds(end - begin) for begin, end in spans],
        "copy_mib": round(sizes[-1] / 2**20, 1),
        "probe_p99_ms_within": row["p99_ms"],
        "probe_p99_ms_without": probe.samples([calm]).percentile_ms(0.99),
        "resident_peak_mib_max": processes.resident_mib_max(peak=True),
    }
    run.print_progress(row)
    run.print_progress("killing every node, and restoring from PostgreSQL")
    for node_id in subject.nodes:
        processes.kill(node_id)
    restored_ns, restored_cpu_s, peak_mib = await asyncio.to_thread(processes.restore, founder)
    serving_ns = await _measure_restart_time(subject, [founder], len(leases))
    row |= {
        "restored_ms": milliseconds(restored_ns),
        "restored_cpu_s": restored_cpu_s,
        "restoring_peak_mib": peak_mib,
        "serving_ms": milliseconds(serving_ns),
        "serving_cpu_s": cpu_time_s([processes.nodes[founder].pid]),
        "restored_and_serving_ms": milliseconds(restored_ns + serving_ns),
    }
    return [row]


async def _record_snapshot_time_spans(processes: Throwaway) -> list[Span]:
    """Watch the nodes write snapshots, and return the start and end time of each snapshot.

    The function returns when every node has written a snapshot, and the periods in which no node was writing add up to
    `CALM_NS`.
    """
    spans: list[Span] = []
    began_ns: dict[str, int] = {}
    missing = set(processes.nodes)
    calm_ns = 0.0
    async with fail_after(
        LONG_WAIT_S_MAX, lambda: f"snapshots of {', '.join(sorted(missing)) or 'all nodes'} to finish"
    ):
        while began_ns or missing or calm_ns < CALM_NS:
            writing = processes.nodes_writing_snapshots()
            now_ns = time.perf_counter_ns()
            for node_id in began_ns.keys() - writing:
                spans.append((began_ns[node_id], now_ns))
                missing.discard(node_id)
            began_ns = {node_id: began_ns.get(node_id, now_ns) for node_id in writing}
            if not writing:
                calm_ns += POLL_S * NS_PER_S
            await asyncio.sleep(POLL_S)
    return spans


async def _wait_for_no_snapshots(processes: Throwaway, calm_ns: int = CALM_NS) -> Span:
    """Wait until no node has been writing a snapshot for `calm_ns`, and return that time span."""
    began_ns = time.perf_counter_ns()
    async with fail_after(LONG_WAIT_S_MAX, lambda: "the nodes to stop writing snapshots"):
        while (now_ns := time.perf_counter_ns()) - began_ns < calm_ns:
            if processes.nodes_writing_snapshots():
                began_ns = now_ns
            await asyncio.sleep(SLOW_POLL_S)
    return began_ns, now_ns


async def _measure_restart_time(subject: Subject, node_ids: list[str], leases: int) -> int:
    """Restart killed nodes, and return the nanoseconds until they are all serving again.

    A node counts as serving when a linearizable read from it reports the full number of leases.
    """
    for node_id in node_ids:
        subject.processes.restart_node(node_id)
    request = namespace_pb2.NamespaceServiceGetRequest(namespace=BULK_NAMESPACE)
    began_ns = time.perf_counter_ns()

    async def count_leases(node: Stubs) -> int:
        while True:
            try:
                return (await node.namespace.Get(request, timeout=CALL_TIMEOUT_S)).namespace.usage.leases
            except grpc.aio.AioRpcError:
                await asyncio.sleep(POLL_S)

    async with fail_after(LONG_WAIT_S_MAX, lambda: f"{', '.join(node_ids)} to answer"):
        found = min(await asyncio.gather(*(count_leases(subject.nodes[node_id]) for node_id in node_ids)))
    if found < leases:
        raise BenchError(f"after a restart there are {found} of {leases} leases")
    return time.perf_counter_ns() - began_ns


_throwaway_scenario = partial(Scenario, throwaway_only=True)
_large_scenario = partial(_throwaway_scenario, by_name_only=True)
SCENARIOS = {
    "acquire": Scenario(measure_acquire, "leases on new resources, one per request, at the leader"),
    "acquire-follower": Scenario(measure_acquire_at_follower, "leases on new resources, forwarded by a follower"),
    "acquire-client": _throwaway_scenario(
        measure_acquire_through_client, "leases on new resources, through the Python client"
    ),
    "renew": Scenario(measure_renew, "renewals of one lease per request, at the leader"),
    "renew-batch": Scenario(measure_batch_renew, "renewals of 100 or 1,000 leases per request, at the leader"),
    "session-heartbeat": Scenario(measure_session_heartbeat, "streamed heartbeats of sessions with 100 leases each"),
    "release": Scenario(measure_release, "how fast the leader releases leases, with one lease in each request"),
    "mass-expiry": _throwaway_scenario(
        measure_mass_expiry, "ten thousand leases end together, while another client acquires"
    ),
    "cleanup": _throwaway_scenario(
        cleanups.measure_file_cleanups, "ten thousand files fall due at once, while another client acquires"
    ),
    "failover": _throwaway_scenario(
        measure_garbagetruck_failover, "the time from kill -9 of the leader to the next successful request"
    ),
    "memory": _large_scenario(measure_memory, "a million leases, and snapshots of them while another client acquires"),
    "restart": _large_scenario(
        measure_restart, "how long nodes with a million leases take to respond again after kill -9"
    ),
    "growth": _large_scenario(measure_growth, "how fast the leader grants new leases as the number of leases grows"),
    "copies": _large_scenario(
        measure_backup_and_restore, "a million leases copied to PostgreSQL, and restored from there", storage="postgres"
    ),
    "keeps": _large_scenario(
        keeps.measure_keeps,
        "acquires on a cluster with a million kept resources, compared with a cluster that has none",
        storage=keeps.STORAGE,
    ),
    "workers": _large_scenario(
        workers.measure_workers, "idle workers, and orphans on hosts that have no worker", handlers=workers.HANDLERS
    ),
    "cleanup-worker": _large_scenario(
        cleanups.measure_worker_cleanups,
        "ten thousand cleanups through one worker that does nothing",
        handlers=cleanups.WORKER_HANDLERS,
    ),
    "cleanup-prefix": _large_scenario(
        cleanups.measure_prefix_cleanup, "a hundred thousand objects below one prefix on MinIO", minio=True
    ),
    "cleanup-objects": _large_scenario(
        cleanups.measure_object_cleanups, "1,500 objects on MinIO, each with a lease of its own", minio=True
    ),
    "lifecycle": _large_scenario(
        lifecycle.measure_lifecycle, "files are leased, created, and deleted when their leases expire"
    ),
    "list": _large_scenario(measure_listing, "listing a hundred thousand leases and their resources, page by page"),
    "temp-file": _large_scenario(temporary.measure_temp_file, "temp_file blocks, compared with session.lease blocks"),
    "block": _large_scenario(on_cluster.measure, "four programs that each run one temp_file block at a time"),
    "scratch": _large_scenario(
        on_cluster.measure, "four programs that each run one private block at a time", folders=True
    ),
    "upload": _large_scenario(on_cluster.measure, "four programs that each pass one upload at a time with a ticket"),
}
