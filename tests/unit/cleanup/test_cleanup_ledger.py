"""What the executor is told: candidates, work, and whether this node leads for certain."""

import asyncio

import pytest

from garbagetruck.cluster.cleanup import adapters
from garbagetruck.cluster.cleanup.adapters import NodeLedger
from garbagetruck.cluster.cleanup.ledger import NotProposedError, ProposalUnknownError
from garbagetruck.cluster.machine.records import CleanupSettings, CleanupSpec, NamespaceLimits, Resource
from garbagetruck.cluster.machine.records.operations import (
    AcquireLease,
    ClaimCleanup,
    ReleaseLeases,
    RenewLeases,
    SetNamespace,
)
from garbagetruck.cluster.machine.records.outcomes import CleanupClaimed
from tests.unit.replication.rig import Rig, turns


async def rig_with_ledger() -> tuple[Rig, NodeLedger]:
    """A leader of a cluster without grace."""
    rig = Rig()
    ledger = NodeLedger(machine=rig.machine, queue=rig.queue, leadership=rig.leadership, clock=rig.clock)
    rig.applier.add_listeners(ledger)
    await rig.start()
    await rig.lead()
    await rig.create()
    settings = rig.machine.namespace("default")
    assert settings is not None
    no_grace = CleanupSettings(grace_ms_min=0)
    await rig.queue.submit(
        (SetNamespace(0, "default", "", "tests", NamespaceLimits(), no_grace, settings.brake),), timeout_s=1
    )
    return rig, ledger


async def orphan(rig: Rig, name: str, handler: str) -> None:
    spec = CleanupSpec(handler, (("path", name),), f"{handler}:/{name}")
    acquire = AcquireLease(0, "default", name, f"lease-{name}", name, "holder", 60_000, cleanup=spec)
    release = ReleaseLeases(0, "default", (f"lease-{name}",))
    await rig.queue.submit((acquire, release), timeout_s=20)
    rig.monotonic.advance_ms(5)
    rig.queue.tick()
    await turns()


def claim(resource: Resource) -> ClaimCleanup:
    return ClaimCleanup("default", resource.name, resource.generation, resource.revision, "n1", 1_000, "")


def names_of(ledger: NodeLedger, handler: str) -> dict[str, list[str]]:
    return {namespace: [each.name for each in found] for namespace, found in ledger.waiting(handler).items()}


async def test_waiting_cleanups_are_grouped_oldest_first() -> None:
    rig, ledger = await rig_with_ledger()
    for name, handler in (("a", "file"), ("b", "http"), ("c", "file")):
        await orphan(rig, name, handler)
    assert ledger.waiting_counts() == {"file": 2, "http": 1}
    assert names_of(ledger, "file") == {"default": ["a", "c"]}
    assert names_of(ledger, "http") == {"default": ["b"]}
    assert names_of(ledger, "unknown") == {}
    await rig.stop()


async def test_due_cleanup_signals_work_until_consumed() -> None:
    rig, ledger = await rig_with_ledger()
    waiting = asyncio.create_task(ledger.wait_for_work())
    await turns()
    assert not waiting.done()
    await orphan(rig, "a", "file")
    await asyncio.wait_for(waiting, timeout=20)
    await orphan(rig, "b", "file")
    await asyncio.wait_for(ledger.wait_for_work(), timeout=20)
    await rig.stop()


async def test_only_a_recent_call_counts_as_a_caller() -> None:
    rig, ledger = await rig_with_ledger()
    assert not ledger.has_recent_client_writes()
    await orphan(rig, "a", "file")
    assert ledger.has_recent_client_writes()
    called_ms = ledger.clock_ms()
    while ledger.clock_ms() < called_ms + adapters.CALLED_WITHIN_MS:
        rig.monotonic.advance_ms(100)
        rig.clock.record_probe(rig.monotonic())
    (resource,) = ledger.waiting("file")["default"]
    await ledger.propose((claim(resource),))
    await rig.queue.submit((RenewLeases(0, "default", ("lease-a",)),), timeout_s=20)
    assert not ledger.has_recent_client_writes()
    await rig.stop()


async def test_failed_proposal_says_whether_it_was_sent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rig, ledger = await rig_with_ledger()
    await orphan(rig, "a", "file")
    (resource,) = ledger.waiting("file")["default"]
    (outcome,) = await ledger.propose((claim(resource),))
    assert isinstance(outcome, CleanupClaimed)
    monkeypatch.setattr(adapters, "PROPOSAL_TIMEOUT_S", 0.01)
    rig.log.automatic = False
    with pytest.raises(ProposalUnknownError):
        await ledger.propose((claim(resource),))
    rig.log.follow(2, "n2")
    with pytest.raises(NotProposedError):
        await ledger.propose((claim(resource),))
    await rig.stop()


async def test_i8_paused_leader_needs_new_majority_answer() -> None:
    rig, ledger = await rig_with_ledger()
    assert ledger.is_leading()
    rig.log.confirms = False
    rig.monotonic.advance_ms(adapters.PROVED_WITHIN_MS + 1)
    assert rig.leadership.leading
    assert not ledger.is_leading()
    rig.clock.record_probe(rig.monotonic())
    assert ledger.is_leading()
    rig.log.follow(2, "n2")
    assert not ledger.is_leading()
    await rig.stop()


async def test_i3_node_in_doubt_offers_no_cleanups() -> None:
    rig, _ = await rig_with_ledger()
    held = [False]
    ledger = NodeLedger(
        machine=rig.machine, queue=rig.queue, leadership=rig.leadership, clock=rig.clock, held=lambda: held[0]
    )
    await orphan(rig, "r1", "file")
    assert ledger.is_leading()
    assert names_of(ledger, "file") == {"default": ["r1"]}
    held[0] = True
    assert not ledger.is_leading()
    assert names_of(ledger, "file") == {}
    await rig.stop()
