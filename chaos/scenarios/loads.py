"""Scenarios in which others load the cluster, while 100 sessions must lose nothing and the leader must stay."""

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
from garbagetruck.chaos.processes.cgroup import make_cgroup, oom_kills
from garbagetruck.chaos.processes.settings import PRODUCTION
from garbagetruck.chaos.scenarios.scenario import scenario
from garbagetruck.chaos.stage import Stage, set_up_namespace
from garbagetruck.chaos.workload import sessions
from garbagetruck.client.truck import connect

RENEWAL_BATCHES_P99_MAX = 6
"""Under load, a renewal may take as long as so many full batches took on the same cluster without it."""
TTL_BATCHES = 50
"""On a machine where so many full batches take longer than `sessions.TTL_S`, that time is the sessions' TTL."""
OPENING_BATCHES = 10
"""The silent connections are opened in the time of so many batches, or a slow machine would face a heavier load."""
TIMED_BATCHES = 5
EFFECT_S_MAX = 240.0
"""How long a load may take to show its effect."""
EVENT_BYTES_MIN = 40
"""The event of a new lease is larger: it has the lease's id and the resource's name."""

load_scenario = partial(scenario, duration_s=60.0, covers=(27,), settings=PRODUCTION, heavy=True)


@load_scenario("load-batches", size=60)
async def load_batches(stage: Stage) -> None:
    """60 callers (--size) acquire in batches of 1,000: no session is lost, and the leader stays."""
    async with with_sessions(stage) as test:
        await test.run(Batches(stage.plan.size))


@load_scenario("load-lists", size=500_000)
async def load_lists(stage: Stage) -> None:
    """20 callers list, and find nothing among 500,000 resources (--size): no session is lost, and the leader stays."""
    await set_up_namespace(stage.cluster, NAMESPACE)
    await until_effect(stage, Batches(2, total=stage.plan.size))
    async with with_sessions(stage) as test:
        await test.run(EmptyLists(20))


@load_scenario("load-watchers", size=1_000)
async def load_watchers(stage: Stage) -> None:
    """1,000 watchers (--size) see 20,000 leases being taken: no session is lost, and the leader stays."""
    async with with_sessions(stage) as test:
        await test.watch(stage.plan.size, leases=20_000)


@load_scenario("load-memory", size=300)
async def load_memory(stage: Stage) -> None:
    """Nodes capped at 300 MiB (--size) are filled until they refuse, then killed in turn: no session is lost."""
    await cap_memory(stage, stage.cluster.ids, stage.plan.size << 20)
    async with with_sessions(stage) as test:
        await test.fill_and_restart(MemoryFill(2), stage.cluster.ids)
        await until_effect(stage, Batches(1, total=BATCH))


@load_scenario("load-connections", size=2_000)
async def load_connections(stage: Stage) -> None:
    """2,000 silent connections (--size) go to each port of the leader: no session is lost, and the leader stays."""
    for node in stage.cluster.nodes.values():
        node.prelude = "ulimit -Sn 1024"  # the default of most shells and of systemd
    await stage.during(Kill(stage.cluster.ids), 0)
    async with with_sessions(stage) as test:
        await test.run(SilentConnections(stage.plan.size, spread_s=OPENING_BATCHES * test.batch_ms / 1_000))


async def cap_memory(stage: Stage, node_ids: Sequence[str], limit_bytes: int) -> None:
    """Restart nodes, each in a cgroup of its own. The run ends undecided if none can be made."""
    for node_id in node_ids:
        node = stage.cluster.nodes[node_id]
        try:
            node.cgroup = make_cgroup(limit_bytes)
        except OSError as error:
            stage.cannot_tell(f"no cgroup can be made ({error}), so the memory cap")
        node.prelude = f"echo $$ > {shlex.quote(str(node.cgroup / 'cgroup.procs'))}"
    await stage.during(Kill(node_ids), 0)


async def until_effect(stage: Stage, load: Batches) -> None:
    """Wait until the batches have their leases, or get none for `EFFECT_S_MAX`."""
    async with stage.under(load, recovers=False):
        granted = -1
        while not load.effect() and load.granted > granted:
            granted = load.granted
            await stage.within(EFFECT_S_MAX, lambda: bool(load.effect()))


async def time_a_batch(stage: Stage) -> float:
    """Return the median milliseconds of a lone caller's batch, which shows how fast this machine is today."""
    batches = Batches(1, total=TIMED_BATCHES * BATCH)
    await until_effect(stage, batches)
    if not batches.calls_ms:
        stage.fail("a lone caller's batch is answered")
    return statistics.median(batches.calls_ms)


@dataclass(slots=True)
class LoadTest:
    """Runs loads beside the sessions. Unless it is `timed`, latency and elections are reported and not judged."""

    stage: Stage
    process: sessions.SessionProcess
    batch_ms: float
    ttl_s: float
    timed: bool = True
    _lost: int = 0

    async def run(self, load: Load) -> None:
        async with self.measured(load):
            pass

    @asynccontextmanager
    async def measured(self, load: Load) -> AsyncIterator[None]:
        """Run the body under a load, which lasts for the plan's duration, until its effect, and for a TTL."""
        stage = self.stage
        loop = asyncio.get_running_loop()
        term = await stage.term()
        await self.process.heartbeats(reset=True)
        async with stage.under(load):
            end_s = loop.time() + max(stage.plan.duration_s, self.ttl_s)
            yield
            await asyncio.sleep(end_s - loop.time())
            await stage.within(EFFECT_S_MAX, lambda: bool(load.effect()))
            seen = await self._check_sessions()
        changes = await stage.term() - term
        stage.report(**asdict(seen), leader_changes=changes)
        if self.timed:
            bound = f"{RENEWAL_BATCHES_P99_MAX} lone batches of {self.batch_ms:.0f} ms"
            stage.check_timing(
                f"the p99 of {seen.renewals} renewals is under {bound}: {seen.renewal_ms_p99} ms",
                holds=seen.renewal_ms_p99 < RENEWAL_BATCHES_P99_MAX * self.batch_ms,
                stalled_ms=seen.sessions_stalled_ms,
            )
            stage.check_timing(
                f"the leader stays; new terms: {changes}", holds=not changes, stalled_ms=seen.sessions_stalled_ms
            )

    async def watch(self, count: int, *, leases: int) -> None:
        """Take leases as fast as one caller can, while all watch."""
        watchers = Watchers(count, bytes_min=leases * EVENT_BYTES_MIN)
        async with self.measured(watchers):
            await self.stage.within(EFFECT_S_MAX, lambda: watchers.watching)
            await until_effect(self.stage, Batches(1, total=leases))

    async def fill_and_restart(self, fill: MemoryFill, node_ids: Sequence[str]) -> None:
        """Fill capped nodes, restart one at a time, and release the leases."""
        stage = self.stage
        cluster = self.stage.cluster
        cluster.expected_warnings.append("memory")
        await self.run(fill)
        await self.process.heartbeats(reset=True)
        for node_id in node_ids:
            await stage.during(Kill([node_id]), 0)
            await cluster.until_caught_up(timeout_s=EFFECT_S_MAX)  # a few hundred full batches take a slow host long
        async with connect(cluster.endpoints, namespace=NAMESPACE, timeout=EFFECT_S_MAX, token="", tls=False) as truck:
            await truck.release_holder(HOLDER)
            left = (await truck.namespaces.get(NAMESPACE)).usage.leases
        stage.check(f"a full cluster releases leases; left: {left}", holds=not left)
        kills = sum(oom_kills(node.cgroup) for node in cluster.nodes.values() if node.cgroup)
        stage.check(f"no process ran out of memory; killed: {kills}", holds=not kills)
        await asyncio.sleep(self.ttl_s)
        stage.report(sessions_lost=(await self._check_sessions()).sessions_lost)

    async def _check_sessions(self) -> sessions.Heartbeats:
        """Call it a TTL after a fault began. Each session is renewed or lost by then."""
        seen = await self.process.heartbeats()
        lost = seen.sessions_lost - self._lost
        self._lost = seen.sessions_lost
        self.stage.check_timing(
            f"no session is lost; lost: {lost}", holds=not lost, stalled_ms=seen.sessions_stalled_ms
        )
        return seen


@asynccontextmanager
async def with_sessions(stage: Stage, count: int = sessions.SESSIONS) -> AsyncIterator[LoadTest]:
    """Make the namespaces, time a batch, and start sessions whose TTL fits that time."""
    for namespace in (NAMESPACE, sessions.NAMESPACE):
        await set_up_namespace(stage.cluster, namespace)
    batch_ms = await time_a_batch(stage)
    ttl_s = max(sessions.TTL_S, TTL_BATCHES * batch_ms // 1_000)
    stage.report(session_ttl_s=round(ttl_s))
    async with sessions.session_process(stage.cluster.endpoints, count, ttl_s=ttl_s) as process:
        yield LoadTest(stage, process, batch_ms, ttl_s)
