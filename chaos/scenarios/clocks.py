"""Scenarios in which the nodes' clocks jump, or run too fast or too slow."""

import asyncio
import itertools

from garbagetruck.base.units import DAY_S, NS_PER_MS
from garbagetruck.chaos.faults.clocks import ClockRate, WallClock
from garbagetruck.chaos.faults.fault import Fault
from garbagetruck.chaos.faults.operators import Transfer
from garbagetruck.chaos.history import Attempt, Outcome
from garbagetruck.chaos.scenarios.scenario import scenario
from garbagetruck.chaos.stage import Stage

LOAD_S = 1.0
NTP_STEP_S = 0.128
"""The clock offset above which NTP daemons step a clock instead of slewing it."""
DRIFT_PPM = 50_000
"""The injected clock drift. It is 100 times that of real clocks, so that it exceeds the noise of a busy machine."""
TTL_MS = 5_000
LATE_MS_MAX = 5_000
"""How much later than expected a lease may expire, after allowing for a slow clock. An idle machine needs 100 ms."""
END_S_MAX = 60.0
POLL_S = 0.02


@scenario("wall-clock-jumps", covers=(11,), times=1)
async def wall_clock_jumps(stage: Stage) -> None:
    """The wall clocks of one or all nodes jump by a day or by an NTP step: no lease expires early or late."""
    for _ in range(stage.plan.times):
        await stage.run_workload(LOAD_S)
        await _check_lease_lifetimes(stage, WallClock([await stage.leader()], DAY_S))
        await _check_lease_lifetimes(stage, WallClock([await stage.leader()], -DAY_S))
        await _check_lease_lifetimes(stage, WallClock([await stage.pick_follower()], NTP_STEP_S))
        await _check_lease_lifetimes(stage, WallClock(stage.cluster.ids, -DAY_S))
        # Transfer leadership during a jump, because the jump must not affect the next leader either.
        successor = await stage.pick_follower()
        async with stage.with_fault(WallClock([await stage.leader()], DAY_S)):
            await stage.run_fault(Transfer(successor), LOAD_S)


@scenario("clock-rates", covers=(11,), times=1, settings={"clock": {"drift_ppm_max": DRIFT_PPM}})
async def clock_rates(stage: Stage) -> None:
    """The leader's clock drifts by `clock.drift_ppm_max` both ways, then a follower's drifts: no lease ends early."""
    for _ in range(stage.plan.times):
        await stage.run_workload(LOAD_S)
        await _check_lease_lifetimes(stage, ClockRate(await stage.leader(), DRIFT_PPM))
        await _check_lease_lifetimes(stage, ClockRate(await stage.leader(), -DRIFT_PPM))
        await _check_lease_lifetimes(stage, ClockRate(await stage.pick_follower(), DRIFT_PPM))


async def _check_lease_lifetimes(stage: Stage, fault: Fault) -> None:
    """Check that a clock fault makes leases expire neither early nor much too late, by reading them at every node.

    One lease is acquired before the fault and one during it. Neither is renewed.
    """
    leases = [await _acquire_test_lease(stage)]
    async with stage.with_fault(fault):
        leases.append(await _acquire_test_lease(stage))
        answered = set[str]()
        for lived_ms in await asyncio.gather(*(_measure_lifetime_ms(stage, each, answered) for each in leases)):
            stage.check(
                f"I7: a lease must last for its TTL of {TTL_MS} ms; it lasted {lived_ms} ms", holds=lived_ms >= TTL_MS
            )
            # Cluster time can be 10% slow: the clock may be 5% slow, and the leader subtracts another 5% for drift.
            stage.check_timing("the lease ends soon after its TTL", holds=lived_ms <= TTL_MS * 1.12 + LATE_MS_MAX)
        silent_nodes = ", ".join(sorted({*stage.cluster.ids} - answered)) or "nobody"
        stage.check(
            f"every node responds during the fault; no response from: {silent_nodes}", holds=silent_nodes == "nobody"
        )


async def _acquire_test_lease(stage: Stage) -> Attempt:
    key = f"scenario-{stage.random.getrandbits(32):08x}"
    return await stage.acquire(key, ttl_ms=TTL_MS, handler="file", parameters={"path": key})


async def _measure_lifetime_ms(stage: Stage, lease: Attempt, answered: set[str]) -> int:
    """Poll the nodes in turn until the lease has ended, and return the milliseconds since it was requested.

    Each node that responds is added to `answered`.
    """
    nodes = itertools.cycle(stage.cluster.ids)
    async with stage.time_limit(f"a lease with a TTL of {TTL_MS} ms must expire", END_S_MAX):
        while True:
            seen = await stage.caller.read(lease.lease_id, next(nodes))
            if seen.outcome in {Outcome.OK, Outcome.REFUSED}:
                answered.add(seen.node)
            if seen.outcome is Outcome.REFUSED:
                return (seen.ended_ns - lease.sent_ns) // NS_PER_MS
            await asyncio.sleep(POLL_S)
