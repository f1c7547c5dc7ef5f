"""Scenarios in which a running cluster is mistaken for dead, and is restored elsewhere (I9, I10)."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace

import grpc.aio

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.chaos.faults.databases import DatabaseCutOff
from garbagetruck.chaos.faults.processes import Kill
from garbagetruck.chaos.faults.restores import RESTORED_PAUSE_REASON, RestoredElsewhere
from garbagetruck.chaos.history import Attempt
from garbagetruck.chaos.processes import operating, restored_node
from garbagetruck.chaos.scenarios.catching_up import check_backup_catches_up, check_password_not_leaked
from garbagetruck.chaos.scenarios.scenario import scenario
from garbagetruck.chaos.stage import Stage
from garbagetruck.chaos.workload.caller import RecordingCaller
from garbagetruck.client.connection.endpoints import Stubs
from garbagetruck.v1 import resource_pb2

FILES = 6
"""The number of files whose holders move to the restored cluster. The same number of files have holders that vanish."""
SHORT_MS = 500
TTL_MS = 15_000
"""A TTL that is longer than a restore takes."""
LONGER_MS = 60_000
"""A TTL that also outlasts the time for which the old cluster is cut off from PostgreSQL."""
LOAD_S = 2.0
WAIT_TIMEOUT_S = 30.0
RESUMED_S = 12.0
"""How long to wait for the old cluster to poll PostgreSQL again. This is longer than its polling interval."""
LANDED_S = 3.0
"""How long to wait after cleanups are paused, so that any attempt that was already running has finished."""
POLL_S = 0.2


@scenario("mistaken-loss", covers=(19, 22), postgres=True, ends_serving=False)
async def mistaken_loss(stage: Stage) -> None:
    """A running cluster is restored elsewhere: the old cluster pauses cleanups, and deletes nothing even if resumed."""
    await _check_restore_of_running_cluster(stage, TTL_MS, cut_off=False)


@scenario("mistaken-loss-cut-off", covers=(19, 22), postgres=True, ends_serving=False)
async def mistaken_loss_cut_off(stage: Stage) -> None:
    """Like mistaken-loss, with the old cluster cut off from PostgreSQL: it still pauses before the leases expire."""
    await _check_restore_of_running_cluster(stage, LONGER_MS, cut_off=True)


async def _check_restore_of_running_cluster(stage: Stage, ttl_ms: int, *, cut_off: bool) -> None:
    """Restore the running cluster on a new node, move some holders there, and check that the old one deletes nothing.

    If `cut_off` is true, the old cluster cannot reach PostgreSQL during the restore.
    """
    await stage.run_workload(LOAD_S)
    await _lease_and_write(stage, "control", SHORT_MS)
    await stage.require_condition_within(
        "a file whose lease has ended is deleted", WAIT_TIMEOUT_S, lambda: "control" not in stage.object_folder.keys
    )
    holders = _Holders([await _lease_and_write(stage, f"moves-{number}", ttl_ms) for number in range(FILES)])
    left = [await _lease_and_write(stage, f"left-{number}", ttl_ms) for number in range(FILES)]
    await check_backup_catches_up(stage)
    keys = [each.key for each in (*holders.leases, *left)]
    restored = RestoredElsewhere()
    async with AsyncExitStack() as away:
        if cut_off:
            await away.enter_async_context(stage.with_fault(DatabaseCutOff(noticed=True), recovers=False))
        async with stage.with_fault(restored, recovers=False), asyncio.TaskGroup() as moved:
            assert restored.elsewhere is not None, "the fault must have started the restored cluster"
            context = replace(stage.caller.context, nodes={restored_node.ID: restored.elsewhere.stubs})
            holding = moved.create_task(holders.renew_forever(RecordingCaller("moved", context, stage.random), ttl_ms))
            await away.aclose()
            await _check_old_cluster_deletes_nothing(stage, keys)
            # Run this slow check while the fault is still active. The old cluster never resumes its cleanups, so any
            # time spent after the fault would be counted as lateness of those cleanups.
            await check_password_not_leaked(stage)
            holding.cancel()
    all_renewed = holders.renewed >= len(holders.leases) and not holders.refused
    stage.check(
        f"renewals at the restored cluster must succeed; {holders.renewed} succeeded, {holders.refused} failed",
        holds=all_renewed,
    )


async def _check_old_cluster_deletes_nothing(stage: Stage, keys: list[str]) -> None:
    """Check that the old cluster deletes nothing, even under a new leader or after an operator resumes cleanups."""
    await _wait_until_paused(stage, "the old cluster pauses its cleanups")
    await asyncio.sleep(LANDED_S)
    before = stage.deleted_count
    await _wait_until_cleanups_are_due(stage, keys)
    async with stage.with_fault(Kill([await stage.leader()]), recovers=False):
        await stage.leader()
    await _wait_until_paused(stage, "the old cluster is still paused under its next leader")
    await asyncio.sleep(RESUMED_S)  # Wait until the new leader has slowed its polling of PostgreSQL to the slowest.
    await operating.resume_cleanups(stage.cluster)
    await asyncio.sleep(RESUMED_S)
    await _wait_until_paused(stage, "the old cluster pauses again after an operator resumed its cleanups")
    gone = [key for key in keys if key not in stage.object_folder.keys]
    stage.check(
        f"I9, I10: the old cluster must not delete anything; it deleted {len(gone)} of {len(keys)} due files, and"
        f" {stage.deleted_count - before} files in total",
        holds=not gone and stage.deleted_count == before,
    )


@dataclass(slots=True)
class _Holders:
    """The holders that move to the restored cluster, with counts of their successful and failed renewals."""

    leases: list[Attempt]
    renewed: int = 0
    refused: int = 0

    async def renew_forever(self, caller: RecordingCaller, ttl_ms: int) -> None:
        """Renew all leases through `caller` at regular intervals, until cancelled."""
        while True:
            for each in self.leases:
                attempt = await caller.renew(each.lease_id, ttl_ms=ttl_ms)
                if attempt.ok:
                    self.renewed += 1
                else:
                    self.refused += 1
            await asyncio.sleep(ttl_ms / 5_000)


async def _lease_and_write(stage: Stage, key: str, ttl_ms: int) -> Attempt:
    """Acquire a lease on `key`, write its file, and return the successful attempt."""
    lease = await stage.acquire(key, ttl_ms=ttl_ms, handler="file", parameters={"path": key})
    until_ns = lease.sent_ns + lease.remaining_ms * NS_PER_MS
    stage.object_folder.put(key, client=lease.client, lease_id=lease.lease_id, token=lease.token, until_ns=until_ns)
    return lease


async def _wait_until_paused(stage: Stage, what: str) -> None:
    """Wait until the old cluster reports that it paused its cleanups because it was restored elsewhere."""
    reason = ""
    try:
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while RESTORED_PAUSE_REASON not in reason:
                await asyncio.sleep(POLL_S)
                status = await stage.cluster.status(await stage.leader())
                reason = status.cleanup.pause_reason if status is not None else ""
    except TimeoutError:
        stage.fail(f"{what} within {WAIT_TIMEOUT_S:g} s; its pause reason is {reason!r}")
    stage.check(f"{what}: {reason}", holds=True)


async def _wait_until_cleanups_are_due(stage: Stage, keys: list[str]) -> None:
    """Wait until all these resources are due at the old cluster, which would delete them if it were not paused."""
    waiting = set(keys)
    within_s = LONGER_MS / 1_000 + WAIT_TIMEOUT_S
    try:
        async with asyncio.timeout(within_s):
            while waiting:
                stubs = stage.cluster.nodes[await stage.leader()].stubs
                waiting = {key for key in waiting if not await _is_cleanup_due(stubs, key)}
                await asyncio.sleep(POLL_S)
    except TimeoutError:
        stage.fail(f"{', '.join(sorted(waiting))} must become due at the old cluster within {within_s:g} s")
    stage.check(f"{len(keys)} files are due at the old cluster", holds=True)


async def _is_cleanup_due(stubs: Stubs, key: str) -> bool:
    request = resource_pb2.GetResourceRequest(resource=key)
    try:
        answer = await stubs.resource.GetResource(request, timeout=2.0)
    except grpc.aio.AioRpcError:
        return False
    return bool(answer.resource.state == resource_pb2.RESOURCE_STATE_DUE)
