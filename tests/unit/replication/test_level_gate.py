"""A leader of a cluster with an old feature level does nothing but wait for its members, and then raise the level."""

import asyncio
from types import SimpleNamespace
from unittest import mock

import pytest
from msgspec.structs import replace

from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST, LEVEL_SERVED_MIN
from garbagetruck.cluster.machine.records.operations import (
    AdoptLevel,
    CreateCluster,
    RegisterMember,
    RemoveMember,
    SettleMember,
)
from garbagetruck.cluster.replication.leadership import PAUSE_MS, BackgroundProposal, LeaderDefaults
from garbagetruck.cluster.replication.level_gate import REFUSING, LevelGate
from tests.support.machine_driver import member
from tests.support.waiting import eventually
from tests.unit.replication.rig import Rig, turns

OLD = LEVEL_SERVED_MIN - 1
OWN = replace(member(1), peer="", feature_level=LEVEL_NEWEST)
OTHER = replace(member(2), peer="", feature_level=OLD)


def observer(seen, name):
    return SimpleNamespace(
        started_leading=lambda _: seen.append(f"{name} started"),
        stopped_leading=lambda _: seen.append(f"{name} stopped"),
    )


@pytest.fixture
async def rig():
    """An elected node in a cluster of two, whose other member has not been upgraded."""
    rig = Rig()
    rig.gate = LevelGate(machine=rig.machine, has_caught_up=lambda: True, has_refused_old_member=lambda: False)
    rig.is_gate_open = rig.gate.is_open
    rig.seen = []
    rig.leadership.add_observers(observer(rig.seen, "cleanups"))
    rig.leadership.add_election_observers(observer(rig.seen, "members"))
    proposal = BackgroundProposal(monotonic_ns=rig.monotonic, on_fatal=rig.fatal.append)
    await rig.start()
    await rig.lead()
    await rig.queue.submit((CreateCluster("c1", 1, (OWN, OTHER)),), timeout_s=20)
    await rig.queue.submit((AdoptLevel(OLD),), timeout_s=20)
    defaults = LeaderDefaults(
        machine=rig.machine, leading=rig.leadership, queue=rig.queue, clock=rig.clock, proposal=proposal
    )
    rig.applier.add_listeners(defaults)
    retrying = asyncio.create_task(defaults.retry_until(rig.gate.is_open))
    await eventually(lambda: rig.machine.stories_ms_max)  # so the leader now pauses before its next proposal
    yield rig
    retrying.cancel()
    await proposal.stop()
    await rig.stop()


async def elapsed_ms(rig):
    """The cluster time that passes during five probes, which succeed."""
    began_ms = rig.clock.now_ms()
    for _ in range(5):
        rig.monotonic.advance_ms(rig.clock_settings.probe_interval_ms)
        with mock.patch.object(rig.log, "confirm", wraps=rig.log.confirm) as confirm:
            await eventually(lambda: confirm.called)
        await turns()
    return rig.clock.now_ms() - began_ms


async def test_elected_node_only_manages_members_behind_the_gate(rig):
    assert (rig.leadership.is_elected, rig.leadership.leading) == (True, False)
    await rig.leadership.stop()
    assert rig.seen == ["members started", "members stopped"]


async def test_i7_time_stands_until_the_gate_opens(rig):
    assert await elapsed_ms(rig) <= rig.clock_settings.step_ms
    await rig.queue.submit((RegisterMember(replace(OTHER, feature_level=LEVEL_NEWEST)),), timeout_s=20)
    rig.monotonic.advance_ms(PAUSE_MS)
    await eventually(rig.gate.is_open)
    assert await elapsed_ms(rig) > rig.clock_settings.step_ms


@pytest.mark.parametrize(
    "operations",
    [
        [RegisterMember(replace(OTHER, feature_level=LEVEL_SERVED_MIN))],
        [RemoveMember(0, "", "ann", OTHER.id), SettleMember(OTHER.id, "gone")],
    ],
    ids=["upgraded", "removed"],
)
async def test_gate_opens_with_the_last_old_member(rig, operations):
    await rig.queue.submit(operations, timeout_s=20)
    await turns()
    rig.monotonic.advance_ms(PAUSE_MS)
    await eventually(rig.gate.is_open)
    assert rig.gate.reason_closed() == ""
    assert rig.leadership.leading
    await rig.leadership.stop()
    assert rig.seen == ["members started", "cleanups started", "members stopped", "cleanups stopped"]


async def test_reason_names_old_members_unless_the_records_may_be_outdated(rig):
    assert f"level {OLD}, but this version needs {LEVEL_SERVED_MIN}: start n2 with" in rig.gate.reason_closed()
    assert "`garbagetruck member remove ID`" in rig.gate.reason_closed()
    rig.gate.has_caught_up = lambda: False
    assert rig.gate.reason_closed() == "this node has not caught up with the cluster yet"
    rig.gate.has_refused_old_member = lambda: True
    assert rig.gate.reason_closed() == REFUSING
