"""Scenarios in which other clients overload the cluster. 100 sessions must survive, and the leader must not change."""

import asyncio
import shlex
import statistics
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import asdict, dataclass
from functools import partial

from garbagetruck.chaos.faults.loads import (
    BATCH,
    HOLDER,
    NAMESPACE,
    Batches,
    EmptyLists,
    Load,
    MemoryFill,
    SilentConnections,
    Watchers,
)
from garbagetruck.chaos.faults.processes import Kill
from garbagetruck.chaos.processes.cgroup import count_oom_kills, make_cgroup
from garbagetruck.chaos.processes.settings import PRODUCTION
from garbagetruck.chaos.scenarios.scenario import scenario
from garbagetruck.chaos.stage import Stage, set_up_namespace
from garbagetruck.chaos.workload import sessions
from garbagetruck.client.truck import connect

RENEWAL_BATCHES_P99_MAX = 6
"""The p99 latency of renewals under load may be this many times the duration of a batch acquire on an idle cluster."""
TTL_BATCHES = 50
"""The sessions' TTL, as a multiple of the time that one batch acquire takes. The TTL is at least `sessions.TTL_S`."""
OPENING_BATCHES = 10
"""The idle connections are opened gradually, over this many times the duration of one batch acquire.

A fixed time would be a heavier load on a slow machine than on a fast one.
"""
TIMED_BATCHES = 5
EFFECT_S_MAX = 240.0
"""How long a load may take to show its effect."""
EVENT_BYTES_MIN = 40
"""A lower bound for the size of the event for a new lease, which contains the lease id and the resource name."""

load_scenario = partial(scenario, duration_s=60.0, covers=(27,), settings=PRODUCTION, heavy=True)


@load_scenario("load-batches", size=60)
async def load_batches(stage: Stage) -> None:
    """60 callers (--size) acquire in batches of 1,000: no session is lost, and the leader stays."""
    async with run_load_test_sessions(stage) as test:
        await test.run(Batches(stage.plan.size))


@load_scenario("load-lists", size=500_000)
async def load_lists(stage: Stage) -> None:
    """20 callers list 500,000 resources (--size) with filters that match none: no session is lost, the leader stays."""
    await set_up_namespace(stage.cluster, NAMESPACE)
    await run_load_until_done_or_stuck(stage, Batches(2, total=stage.plan.size))
    async with run_load_test_sessions(stage) as test:
        await test.run(EmptyLists(20))


@load_scenario("load-watchers", size=1_000)
async def load_watchers(stage: Stage) -> None:
    """1,000 watchers (--size) receive the events of 20,000 new leases: no session is lost, and the leader stays."""
    async with run_load_test_sessions(stage) as test:
        await test.run_watchers_under_load(stage.plan.size, leases=20_000)


@load_scenario("load-memory", size=300)
async def load_memory(stage: Stage) -> None:
    """Nodes limited to 300 MiB (--size) are filled until they refuse leases, then killed in turn: no session is
    lost.
    """
    await restart_with_memory_limit(stage, stage.cluster.ids, stage.plan.size << 20)
    async with run_load_test_sessions(stage) as test:
        await test.fill_memory_and_restart_nodes(MemoryFill(2), stage.cluster.ids)
        await run_load_until_done_or_stuck(stage, Batches(1, total=BATCH))


@load_scenario("load-connections", size=2_000)
async def load_connections(stage: Stage) -> None:
    """2,000 idle connections (--size) are opened to each port of the leader: no session is lost, the leader stays."""
    for node in stage.cluster.nodes.values():
        node.prelude = "ulimit -Sn 1024"  # This is the default limit in most shells and in systemd.
    await stage.run_fault(Kill(stage.cluster.ids), 0)
    async with run_load_test_sessions(stage) as test:
        await test.run(SilentConnections(stage.plan.size, spread_s=OPENING_BATCHES * test.batch_ms / 1_000))


async def restart_with_memory_limit(stage: Stage, node_ids: Sequence[str], limit_bytes: int) -> None:
    """Restart each node in a separate cgroup with a memory limit. End the run as undecided if that is impossible."""
    for node_id in node_ids:
        node = stage.cluster.nodes[node_id]
        try:
            node.cgroup = make_cgroup(limit_bytes)
        except OSError as error:
            stage.abort_as_undecided(f"the memory limit (no cgroup could be created: {error})")
        node.prelude = f"echo $$ > {shlex.quote(str(node.cgroup / 'cgroup.procs'))}"
    await stage.run_fault(Kill(node_ids), 0)


async def run_load_until_done_or_stuck(stage: Stage, load: Batches) -> None:
    """Run the load until it has acquired all its leases, or until it has acquired none for `EFFECT_S_MAX`."""
    async with stage.with_fault(load, recovers=False):
        granted = -1
        while not load.describe_effect() and load.granted > granted:
            granted = load.granted
            await stage.poll_until(EFFECT_S_MAX, lambda: bool(load.describe_effect()))


async def measure_batch_acquire_ms(stage: Stage) -> float:
    """Return the median duration of a batch acquire from one caller in milliseconds, to gauge the machine's speed."""
    batches = Batches(1, total=TIMED_BATCHES * BATCH)
    await run_load_until_done_or_stuck(stage, batches)
    if not batches.calls_ms:
        stage.fail("a batch from a single caller gets a response")
    return statistics.median(batches.calls_ms)


@dataclass(slots=True)
class LoadTest:
    """Runs loads against the cluster, and checks that the sessions survive them."""

    stage: Stage
    process: sessions.SessionProcess
    batch_ms: float
    ttl_s: float
    _lost: int = 0

    async def run(self, load: Load) -> None:
        """Run a load, and check its effect on the sessions and the leader."""
        async with self.apply_load(load):
            pass

    @asynccontextmanager
    async def apply_load(self, load: Load) -> AsyncIterator[None]:
        """Run a load during the block, and then check its effect on the sessions and the leader.

        The load lasts for at least the plan's duration and one session TTL, and until it has shown its effect.
        """
        stage = self.stage
        loop = asyncio.get_running_loop()
        term = await stage.term()
        await self.process.fetch_heartbeat_stats(reset=True)
        async with stage.with_fault(load):
            end_s = loop.time() + max(stage.plan.duration_s, self.ttl_s)
            yield
            await asyncio.sleep(end_s - loop.time())
            await stage.poll_until(EFFECT_S_MAX, lambda: bool(load.describe_effect()))
            seen = await self._check_no_session_was_lost()
        changes = await stage.term() - term
        stage.add_measurements_to_report(**asdict(seen), leader_changes=changes)
        bound = f"{RENEWAL_BATCHES_P99_MAX} times the {self.batch_ms:.0f} ms of an unloaded batch"
        stage.check_timing(
            f"the p99 of {seen.renewals} renewals is under {bound}: {seen.renewal_ms_p99} ms",
            holds=seen.renewal_ms_p99 < RENEWAL_BATCHES_P99_MAX * self.batch_ms,
            stalled_ms=seen.sessions_stalled_ms,
        )
        stage.check_timing(
            f"the leader must not change; new terms: {changes}",
            holds=not changes,
            stalled_ms=seen.sessions_stalled_ms,
        )

    async def run_watchers_under_load(self, count: int, *, leases: int) -> None:
        """Run `count` watchers while one caller acquires `leases` leases as fast as it can."""
        watchers = Watchers(count, bytes_min=leases * EVENT_BYTES_MIN)
        async with self.apply_load(watchers):
            await self.stage.poll_until(EFFECT_S_MAX, lambda: watchers.are_all_watchers_connected)
            await run_load_until_done_or_stuck(self.stage, Batches(1, total=leases))

    async def fill_memory_and_restart_nodes(self, fill: MemoryFill, node_ids: Sequence[str]) -> None:
        """Fill the memory of nodes that have a memory limit, and restart them one at a time.

        Then check that the leases can be released.
        """
        stage = self.stage
        cluster = self.stage.cluster
        cluster.expected_warnings.append("memory")
        await self.run(fill)
        await self.process.fetch_heartbeat_stats(reset=True)
        for node_id in node_ids:
            await stage.run_fault(Kill([node_id]), 0)
            # A slow host needs a long time to replay a few hundred full batches.
            await cluster.wait_until_caught_up(timeout_s=EFFECT_S_MAX)
        async with connect(cluster.endpoints, namespace=NAMESPACE, timeout=EFFECT_S_MAX, token="", tls=False) as truck:
            await truck.release_holder(HOLDER)
            left = (await truck.namespaces.get(NAMESPACE)).usage.leases
        stage.check(f"leases can be released while the cluster's memory is full; leases left: {left}", holds=not left)
        kills = sum(count_oom_kills(node.cgroup) for node in cluster.nodes.values() if node.cgroup)
        stage.check(f"no process ran out of memory; killed: {kills}", holds=not kills)
        await asyncio.sleep(self.ttl_s)
        stage.add_measurements_to_report(sessions_lost=(await self._check_no_session_was_lost()).sessions_lost)

    async def _check_no_session_was_lost(self) -> sessions.Heartbeats:
        """Check that no session was lost since the previous check, and return the renewal statistics.

        Call this at least one TTL after the fault began, when every session has either been renewed or been lost.
        """
        seen = await self.process.fetch_heartbeat_stats()
        lost = seen.sessions_lost - self._lost
        self._lost = seen.sessions_lost
        self.stage.check_timing(
            f"no session may be lost; sessions lost: {lost}", holds=not lost, stalled_ms=seen.sessions_stalled_ms
        )
        return seen


@asynccontextmanager
async def run_load_test_sessions(stage: Stage, count: int = sessions.SESSIONS) -> AsyncIterator[LoadTest]:
    """Run `count` client sessions during the `with` block, and yield a `LoadTest` that checks that they survive.

    First create the namespaces, and time a batch acquire to choose a session TTL that suits the machine's speed.
    """
    for namespace in (NAMESPACE, sessions.NAMESPACE):
        await set_up_namespace(stage.cluster, namespace)
    batch_ms = await measure_batch_acquire_ms(stage)
    ttl_s = max(sessions.TTL_S, TTL_BATCHES * batch_ms // 1_000)
    stage.add_measurements_to_report(session_ttl_s=round(ttl_s))
    async with sessions.run_session_process(stage.cluster.endpoints, count, ttl_s=ttl_s) as process:
        yield LoadTest(stage, process, batch_ms, ttl_s)
