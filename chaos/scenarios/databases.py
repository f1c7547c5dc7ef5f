"""Scenarios in which the storage, PostgreSQL, is down, slow, full or of another schema version (I10)."""

import asyncio

from garbagetruck.chaos.faults.databases import (
    KNOWN_VERSION,
    DatabaseCutOff,
    DatabaseFull,
    DatabaseKilled,
    DatabaseRefuses,
    DatabaseSlow,
    DatabaseStopped,
    UnknownSchema,
)
from garbagetruck.chaos.faults.fault import Fault
from garbagetruck.chaos.faults.processes import Kill
from garbagetruck.chaos.processes.copies import measure_worst_lag
from garbagetruck.chaos.scenarios.catching_up import check_backup_catches_up, check_password_not_leaked
from garbagetruck.chaos.scenarios.scenario import scenario
from garbagetruck.chaos.stage import Stage

CALM_S = 5.0
OUTAGE_S = 10.0
WARNED_FROM_S = 8.0
"""The shortest outage for which the status must show a warning. The status warns of a lag above five seconds."""
SLOW_S = 0.5


@scenario("postgres-killed", covers=(22,), times=1, outage_s=OUTAGE_S, postgres=True)
async def postgres_killed(stage: Stage) -> None:
    """PostgreSQL is killed under load and restarted: latency and term are unchanged, and the archive catches up."""
    for _ in range(stage.plan.times):
        await _check_clients_unaffected(stage, DatabaseKilled())


@scenario("postgres-stopped", covers=(22,), times=1, outage_s=OUTAGE_S, postgres=True)
async def postgres_stopped(stage: Stage) -> None:
    """PostgreSQL is suspended with open connections: latency and term are unchanged, and the archive catches up."""
    for _ in range(stage.plan.times):
        await _check_clients_unaffected(stage, DatabaseStopped())


@scenario("postgres-slow", covers=(22,), times=1, outage_s=OUTAGE_S, postgres=True)
async def postgres_slow(stage: Stage) -> None:
    """Every statement takes 500 ms longer: latency and term are unchanged, and the archive lags but keeps up."""
    for _ in range(stage.plan.times):
        await _check_clients_unaffected(stage, DatabaseSlow(SLOW_S), lag_s_min=SLOW_S, must_warn=False)


@scenario("postgres-cut-off", covers=(22,), times=1, outage_s=OUTAGE_S, postgres=True)
async def postgres_cut_off(stage: Stage) -> None:
    """The nodes are cut off from PostgreSQL: latency and term are unchanged, and the archive catches up."""
    for _ in range(stage.plan.times):
        await _check_clients_unaffected(stage, DatabaseCutOff())


@scenario("postgres-refuses", covers=(22,), times=1, outage_s=OUTAGE_S, postgres=True)
async def postgres_refuses(stage: Stage) -> None:
    """PostgreSQL ends all sessions and refuses new ones: latency and term are unchanged, and the archive catches up."""
    for _ in range(stage.plan.times):
        await _check_clients_unaffected(stage, DatabaseRefuses())


@scenario("postgres-full", covers=(18, 22), times=1, outage_s=OUTAGE_S, postgres=True)
async def postgres_full(stage: Stage) -> None:
    """PostgreSQL has no space left: latency and term are unchanged, and the archive catches up afterwards."""
    for _ in range(stage.plan.times):
        await _check_clients_unaffected(stage, DatabaseFull())


@scenario("postgres-schema", covers=(16, 22), times=1, outage_s=OUTAGE_S, postgres=True)
async def postgres_schema(stage: Stage) -> None:
    """The schema is too old, then too new: nothing is archived until it is fixed, and then the archive catches up."""
    for _ in range(stage.plan.times):
        for version in (KNOWN_VERSION - 1, KNOWN_VERSION + 1):
            await _check_clients_unaffected(stage, UnknownSchema(version))


@scenario("postgres-killed-with-leader", covers=(3, 22), times=1, outage_s=4.0, postgres=True)
async def postgres_killed_with_leader(stage: Stage) -> None:
    """The leader dies while PostgreSQL is down: the next leader continues the archive without a gap."""
    for _ in range(stage.plan.times):
        await check_backup_catches_up(stage)
        async with stage.with_fault(DatabaseKilled()):
            await stage.run_workload(stage.plan.outage_s)
            async with stage.with_fault(Kill([await stage.leader()]), recovers=False):
                await stage.wait_for_progress()
            await stage.run_workload(stage.plan.outage_s)
        await check_backup_catches_up(stage)


async def _check_clients_unaffected(
    stage: Stage, fault: Fault, *, lag_s_min: float | None = None, must_warn: bool | None = None
) -> None:
    """Inject a PostgreSQL fault, and check that clients do not notice it and that the backup recovers by itself.

    `lag_s_min` is the archive lag that the metrics must show, by default half of the outage. `must_warn` is whether the
    status must show a warning. By default it must if the outage lasts at least `WARNED_FROM_S`.
    """
    outage_s = stage.plan.outage_s
    await check_backup_catches_up(stage)
    term = await stage.term()
    calm_s = min(CALM_S, outage_s)
    before = await stage.measure_latency(calm_s)
    if not before.is_usable_baseline or await stage.term() != term:
        stage.abort_as_undecided(f"the fault (skipped, because the machine was already too busy: {before.summary})")
    async with stage.with_fault(fault):
        during, lag = await asyncio.gather(stage.measure_latency(outage_s), measure_worst_lag(stage.cluster, outage_s))
    await check_backup_catches_up(stage)
    after = await stage.measure_latency(calm_s)
    least_s = outage_s / 2 if lag_s_min is None else lag_s_min
    stage.check(
        f"the metrics must show a backup lag of at least {least_s:g} s; they showed {lag.lag_s:.1f} s",
        holds=lag.lag_s >= least_s,
    )
    if must_warn is None:
        must_warn = outage_s >= WARNED_FROM_S
    if must_warn:
        stage.check(f"the status warned: {lag.warning}", holds=bool(lag.warning))
    await check_password_not_leaked(stage)
    if not after.is_usable_baseline:
        stage.abort_as_undecided(
            f"the fault (not measurable, because the machine was too busy afterwards: {after.summary})"
        )
    stage.check_timing(
        f"I10: the fault must not slow down acquires;"
        f" before: {before.summary}; during: {during.summary}; after: {after.summary}",
        holds=during.is_within_noise_of(before, after),
    )
    term_now = await stage.term()
    stage.check_timing(
        f"I10: the Raft term must not change; it was {term}, and is now {term_now}", holds=term_now == term
    )
