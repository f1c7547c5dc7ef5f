"""Scenarios of cleanups whose handlers are held up in the middle."""

from garbagetruck.chaos.faults.processes import Kill, Stop
from garbagetruck.chaos.history import Attempt
from garbagetruck.chaos.processes.vault import Decision, Deletion, Point, Vault
from garbagetruck.chaos.scenarios.scenario import scenario
from garbagetruck.chaos.stage import Stage

LOAD_S = 1.0
SHORT_MS = 500
LONG_MS = 600_000
"""Longer than every scenario, so such a lease never expires."""
SOON_S_MAX = 45.0
"""An attempt's time, an election, a claim's deadline, and the second after it."""


@scenario("stale-handler", covers=(6,), times=2)
async def stale_handler(stage: Stage) -> None:
    """A leader stops between claim and delete; the resource is cleaned and leased anew: the stale delete is fenced."""
    for number in range(1, stage.plan.times + 1):
        await stage.load(LOAD_S)
        await _overtaken(stage, f"vault-{number}")
    await stage.load(LOAD_S)


@scenario("kill-mid-cleanup", covers=(13,), times=1)
async def kill_mid_cleanup(stage: Stage) -> None:
    """Kill -9 of the leader after its claim, then before its report: the next leader finishes the cleanup once."""
    for number in range(1, stage.plan.times + 1):
        for point in Point:
            await stage.load(LOAD_S)
            await _ended_by_another(stage, f"vault-{point}-{number}", point)
    await stage.load(LOAD_S)


async def _overtaken(stage: Stage, key: str) -> None:
    vault, stale_pid = await _held_up(stage, key, Point.CLAIMED)
    async with stage.under(Stop(stage.cluster.node_of(stale_pid))):
        vault.open(Point.CLAIMED, key)
        await stage.until(f"another leader deletes {key}", SOON_S_MAX, lambda: vault.token_of(key) is None)
        anew = await _leased(stage, key, LONG_MS)
        vault.put(key, anew.token)
    await stage.until(f"the stale handler comes to {key}", SOON_S_MAX, lambda: stale_pid in _pids(vault, key))
    fenced = [each for each in vault.deletions(key) if each.pid == stale_pid]
    stage.check(
        f"I5: the stale handler's deletions of {key} were refused: {_told(fenced)}; it was made anew under {anew.token}",
        holds=all(each.decision is Decision.FENCED and each.token < anew.token for each in fenced),
    )
    stage.check(f"I1: {key} is there, under its new lease", holds=vault.token_of(key) == anew.token)
    await stage.caller.release(anew.lease_id)
    await stage.until(f"I4: {key} is deleted after its last lease", SOON_S_MAX, lambda: vault.token_of(key) is None)


async def _ended_by_another(stage: Stage, key: str, point: Point) -> None:
    vault, killed_pid = await _held_up(stage, key, point)
    again = await stage.caller.acquire(key, f"again-{key}", ttl_ms=SHORT_MS)
    stage.check(f"no acquire adopts {key} any more: {again.outcome} {again.reason}", holds=not again.ok)
    async with stage.under(Kill([stage.cluster.node_of(killed_pid)])):
        vault.open(point, key)
        await stage.until(
            f"another leader ends the cleanup of {key}", SOON_S_MAX, lambda: bool(_pids(vault, key) - {killed_pid})
        )
    told = vault.deletions(key)
    once = sum(each.decision is Decision.DELETED for each in told) == 1
    stage.check(f"I4: {key} was deleted, and once: {_told(told)}", holds=once and vault.token_of(key) is None)
    tokens = [each.token for each in told]
    stage.check(f"I5: later claims of {key} have higher tokens", holds=tokens == sorted(set(tokens)))
    anew = await _leased(stage, key, SHORT_MS)
    stage.check(f"{key} can be made anew after it", holds=anew.ok)


async def _held_up(stage: Stage, key: str, point: Point) -> tuple[Vault, int]:
    """Create an object, let its lease end, and return the node whose handler arrives at the gate."""
    vault = Vault(stage.cluster.vault)
    vault.shut(point, key)
    first = await _leased(stage, key, SHORT_MS)
    vault.put(key, first.token)
    await stage.until(f"a handler comes to {key}", SOON_S_MAX, lambda: vault.waiting(point, key) is not None)
    pid = vault.waiting(point, key)
    assert pid is not None, "it would have been a failure"
    return vault, pid


async def _leased(stage: Stage, key: str, ttl_ms: int) -> Attempt:
    return await stage.acquire(key, ttl_ms=ttl_ms, handler="vault", parameters={"key": key})


def _pids(vault: Vault, key: str) -> set[int]:
    return {each.pid for each in vault.deletions(key)}


def _told(deletions: list[Deletion]) -> str:
    return ", ".join(f"{each.decision} under {each.token}" for each in deletions)
