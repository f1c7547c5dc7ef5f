"""Scenarios of clocks that jump, or go too fast or too slow."""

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
"""The offset from which NTP daemons step a clock instead of slewing it."""
DRIFT_PPM = 50_000
"""A hundred times the drift of real oscillators, so that it exceeds the noise of a busy machine."""
TTL_MS = 5_000
LATE_MS_MAX = 5_000
"""How late a lease may be seen to end, beyond what a slow clock explains. A tenth of a second on an idle machine."""
END_S_MAX = 60.0
LOOK_S = 0.02


@scenario("wall-clock-jumps", covers=(11,), times=1)
async def wall_clock_jumps(stage: Stage) -> None:
    """Wall clocks of the leader, a follower or all jump by a day or an NTP step: no lease ends early or late."""
    for _ in range(stage.plan.times):
        await stage.load(LOAD_S)
        await _leases_live_their_time(stage, WallClock([await stage.leader()], DAY_S))
        await _leases_live_their_time(stage, WallClock([await stage.leader()], -DAY_S))
        await _leases_live_their_time(stage, WallClock([await stage.follower()], NTP_STEP_S))
        await _leases_live_their_time(stage, WallClock(stage.cluster.ids, -DAY_S))
        # The jump must not affect the next leader either.
        successor = await stage.follower()
        async with stage.under(WallClock([await stage.leader()], DAY_S)):
            await stage.during(Transfer(successor), LOAD_S)


@scenario("clock-rates", covers=(11,), times=1, settings={"clock": {"drift_ppm_max": DRIFT_PPM}})
async def clock_rates(stage: Stage) -> None:
    """The leader's clock drifts by `clock.drift_ppm_max` both ways, then a follower's drifts: no lease ends early."""
    for _ in range(stage.plan.times):
        await stage.load(LOAD_S)
        await _leases_live_their_time(stage, ClockRate(await stage.leader(), DRIFT_PPM))
        await _leases_live_their_time(stage, ClockRate(await stage.leader(), -DRIFT_PPM))
        await _leases_live_their_time(stage, ClockRate(await stage.follower(), DRIFT_PPM))


async def _leases_live_their_time(stage: Stage, fault: Fault) -> None:
    """Check at every node the lifetime of two unrenewed leases, taken before and after the clocks went wrong."""
    leases = [await _lease(stage)]
    async with stage.under(fault):
        leases.append(await _lease(stage))
        answered = set[str]()
        for lived_ms in await asyncio.gather(*(_lived_ms(stage, each, answered) for each in leases)):
            stage.check(
                f"I7: a lease of {TTL_MS} ms lasts that long; it lasted {lived_ms} ms", holds=lived_ms >= TTL_MS
            )
            # The slowest allowed clock, with the assumed drift subtracted as well, is a tenth late.
            stage.check_timing("it ends soon after its time", holds=lived_ms <= TTL_MS * 1.12 + LATE_MS_MAX)
        unheard = ", ".join(sorted({*stage.cluster.ids} - answered)) or "nobody"
        stage.check(f"every node answers meanwhile; silent: {unheard}", holds=unheard == "nobody")


async def _lease(stage: Stage) -> Attempt:
    key = f"scenario-{stage.random.getrandbits(32):08x}"
    return await stage.acquire(key, ttl_ms=TTL_MS, handler="file", parameters={"path": key})


async def _lived_ms(stage: Stage, lease: Attempt, answered: set[str]) -> int:
    """Measure the time from the acquire until the lease is seen to have ended."""
    nodes = itertools.cycle(stage.cluster.ids)
    async with stage.in_time(f"a lease of {TTL_MS} ms is over", END_S_MAX):
        while True:
            seen = await stage.caller.read(lease.lease_id, next(nodes))
            if seen.outcome in {Outcome.OK, Outcome.REFUSED}:
                answered.add(seen.node)
            if seen.outcome is Outcome.REFUSED:
                return (seen.ended_ns - lease.sent_ns) // NS_PER_MS
            await asyncio.sleep(LOOK_S)
