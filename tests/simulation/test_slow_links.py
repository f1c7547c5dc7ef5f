"""Cluster time on a slow network and slow disks: it keeps up, and still stops when no renewal gets through."""

import asyncio
import itertools
from contextlib import contextmanager, suppress

import pytest

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.chaos.simulator.nodes import is_running_leader, node_of
from garbagetruck.chaos.simulator.simulation import Simulation
from garbagetruck.cluster.config.settings import ClockSection, RaftSection
from garbagetruck.cluster.errors import OperatingError
from garbagetruck.cluster.machine.records.operations import RenewLeases

STEP_MS = ClockSection().step_ms
DEFAULTS_SEED = 8


class Distant(Simulation):
    """Three nodes with the default timeouts, without the simulator's programs and faults."""

    def __init__(self, folder):
        super().__init__(DEFAULTS_SEED, ("cut",), folder / "grants")
        settings = self._settings
        assert (settings.clock.tick_ms, settings.raft.heartbeat_ms) == (1_000, RaftSection().heartbeat_ms)
        assert len(self._hosts) == 3

    @contextmanager
    def running(self, round_trip_ms, *, sync_ms=1, loaded=False):
        with self._simulated_environment():
            for host in self._hosts:
                host.start()
            self.wait(3_000)
            self.leader = node_of(next(filter(is_running_leader, self._hosts)))
            self._network.conditions.delay_ms = (round_trip_ms * 0.49, round_trip_ms * 0.51)
            for host in self._hosts:
                host.speed.delay_ms = (sync_ms * 0.8, sync_ms * 1.2)
            for number in range(8 * loaded):
                self.leader.process.loop.start(self._renew(pause_s=0.02 * (number + 1)))
            self.wait(2_000)
            yield self
            assert not self._world.failures

    async def _renew(self, pause_s):
        while True:
            renewal = RenewLeases(self.leader.gateway.entered_ms(), "default", ("none",))
            with suppress(OperatingError):
                await self.leader.gateway.submit((renewal,), timeout_s=5)
            await asyncio.sleep(pause_s)

    def wait(self, ms):
        self._world.run_until(self._world.now_ns + ms * NS_PER_MS)

    def watch(self, ms):
        """How far cluster time advances, and for which share of the time the leader admits writes and cleans."""
        leadership, clock = self.leader.leadership, self.leader.parts.core.clock
        times, admits, cleans = [leadership.clock_ms()], [], []
        for _ in range(ms // 10):
            self.wait(10)
            times.append(leadership.clock_ms())
            admits.append(leadership.has_recent_majority_contact)
            cleans.append(
                leadership.leading and clock.time_since_last_probe_ms() <= RaftSection().election_timeout_ms_max
            )
        return max(times) - times[0], sum(admits) / len(admits), sum(cleans) / len(cleans)

    def stall_disks(self):
        for host in self._hosts:
            host.speed.is_stalled = True

    def cut_network(self):
        self._network.conditions.cut.update(itertools.permutations(self._plan.nodes, 2))


@pytest.mark.long
@pytest.mark.parametrize(
    ("round_trip_ms", "sync_ms", "loaded"), [(80, 1, True), (150, 50, True), (250, 1, False), (250, 50, True)]
)
def test_cluster_time_keeps_up(round_trip_ms, sync_ms, loaded, tmp_path):
    with Distant(tmp_path).running(round_trip_ms, sync_ms=sync_ms, loaded=loaded) as cluster:
        advanced_ms, admits, cleans = cluster.watch(5_000)
    assert 4_950 <= advanced_ms <= 5_000
    assert min(admits, cleans) >= 0.95


@pytest.mark.parametrize("outage", [Distant.stall_disks, Distant.cut_network])
@pytest.mark.parametrize(("round_trip_ms", "steps"), [(20, 1), (250, 2)])
def test_i7_i8_cluster_time_stops_in_an_outage(outage, round_trip_ms, steps, tmp_path):
    """Answers that were on their way still count, and the last of them grants its steps."""
    with Distant(tmp_path).running(round_trip_ms, loaded=True) as cluster:
        outage(cluster)
        advanced_ms, _, _ = cluster.watch(1_500)
    assert advanced_ms <= 2 * round_trip_ms + steps * STEP_MS
