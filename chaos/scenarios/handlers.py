"""Scenarios in which a leader is suspended or killed while its handler is in the middle of a cleanup."""

from garbagetruck.chaos.faults.processes import Kill, Stop
from garbagetruck.chaos.history import Attempt
from garbagetruck.chaos.processes.vault import Decision, Deletion, Point, Vault
from garbagetruck.chaos.scenarios.scenario import scenario
from garbagetruck.chaos.stage import Stage

LOAD_S = 1.0
SHORT_MS = 500
LONG_MS = 600_000
"""A TTL that is longer than any scenario, so that the lease never expires."""
WAIT_TIMEOUT_S = 45.0
"""The timeout for a cleanup to finish. It allows for an attempt, an election, and the expiry of the old claim."""


@scenario("stale-handler", covers=(6,), times=2)
async def stale_handler(stage: Stage) -> None:
    """A leader is suspended before its delete, and the name is cleaned and leased again: the stale delete is fenced."""
    for number in range(1, stage.plan.times + 1):
        await stage.run_workload(LOAD_S)
        await _check_stale_delete_is_fenced(stage, f"vault-{number}")
    await stage.run_workload(LOAD_S)


@scenario("kill-mid-cleanup", covers=(13,), times=1)
async def kill_mid_cleanup(stage: Stage) -> None:
    """The leader is killed before a delete, then after one: the next leader finishes, and it is deleted only once."""
    for number in range(1, stage.plan.times + 1):
        for point in Point:
            await stage.run_workload(LOAD_S)
            await _check_next_leader_finishes(stage, f"vault-{point}-{number}", point)
    await stage.run_workload(LOAD_S)


async def _check_stale_delete_is_fenced(stage: Stage, key: str) -> None:
    """Suspend a leader just before it deletes an object, and create the object again.

    Then check that the leader's delayed delete spares the new object.
    """
    vault, stale_pid = await _block_cleanup_at(stage, key, Point.CLAIMED)
    async with stage.with_fault(Stop(stage.cluster.find_node_by_pid(stale_pid))):
        vault.open_gate(Point.CLAIMED, key)
        await stage.require_condition_within(
            f"another leader deletes {key}", WAIT_TIMEOUT_S, lambda: vault.read_object_token(key) is None
        )
        new_lease = await _acquire_vault_lease(stage, key, LONG_MS)
        vault.put(key, new_lease.token)
    await stage.require_condition_within(
        f"the stale handler tries to delete {key}",
        WAIT_TIMEOUT_S,
        lambda: stale_pid in _pids_that_tried_deleting(vault, key),
    )
    fenced = [each for each in vault.list_delete_requests(key) if each.pid == stale_pid]
    stage.check(
        f"I5: the stale handler's deletions of {key} were refused: {_format_deletions(fenced)};"
        f" the object was recreated with token {new_lease.token}",
        holds=all(each.decision is Decision.FENCED and each.token < new_lease.token for each in fenced),
    )
    stage.check(f"I1: {key} still exists under its new lease", holds=vault.read_object_token(key) == new_lease.token)
    await stage.caller.release(new_lease.lease_id)
    await stage.require_condition_within(
        f"I4: {key} is deleted after its last lease", WAIT_TIMEOUT_S, lambda: vault.read_object_token(key) is None
    )


async def _check_next_leader_finishes(stage: Stage, key: str, point: Point) -> None:
    """Kill the leader at `point` of a cleanup, and check that the next leader finishes the cleanup."""
    vault, killed_pid = await _block_cleanup_at(stage, key, point)
    again = await stage.caller.acquire(key, f"again-{key}", ttl_ms=SHORT_MS)
    stage.check(f"{key} cannot be leased during its cleanup: {again.outcome} {again.reason}", holds=not again.ok)
    async with stage.with_fault(Kill([stage.cluster.find_node_by_pid(killed_pid)])):
        vault.open_gate(point, key)
        await stage.require_condition_within(
            f"another leader must finish the cleanup of {key}",
            WAIT_TIMEOUT_S,
            lambda: bool(_pids_that_tried_deleting(vault, key) - {killed_pid}),
        )
    deletions = vault.list_delete_requests(key)
    once = sum(each.decision is Decision.DELETED for each in deletions) == 1
    stage.check(
        f"I4: {key} was deleted exactly once: {_format_deletions(deletions)}",
        holds=once and vault.read_object_token(key) is None,
    )
    tokens = [each.token for each in deletions]
    stage.check(f"I5: later claims of {key} have higher tokens", holds=tokens == sorted(set(tokens)))
    new_lease = await _acquire_vault_lease(stage, key, SHORT_MS)
    stage.check(f"{key} can be leased again after its cleanup", holds=new_lease.ok)


async def _block_cleanup_at(stage: Stage, key: str, point: Point) -> tuple[Vault, int]:
    """Create an object, let its lease expire, and wait until the handler is held up at `point` of the object's cleanup.

    Return the vault, and the pid of the node that runs the handler.
    """
    vault = Vault(stage.cluster.vault)
    vault.close_gate(point, key)
    first = await _acquire_vault_lease(stage, key, SHORT_MS)
    vault.put(key, first.token)
    await stage.require_condition_within(
        f"the cleanup of {key} must reach the point where the scenario blocks it",
        WAIT_TIMEOUT_S,
        lambda: vault.pid_at_gate(point, key) is not None,
    )
    pid = vault.pid_at_gate(point, key)
    assert pid is not None, "a handler must be blocked once the wait has succeeded"
    return vault, pid


async def _acquire_vault_lease(stage: Stage, key: str, ttl_ms: int) -> Attempt:
    return await stage.acquire(key, ttl_ms=ttl_ms, handler="vault", parameters={"key": key})


def _pids_that_tried_deleting(vault: Vault, key: str) -> set[int]:
    return {each.pid for each in vault.list_delete_requests(key)}


def _format_deletions(deletions: list[Deletion]) -> str:
    return ", ".join(f"{each.decision} under {each.token}" for each in deletions)
