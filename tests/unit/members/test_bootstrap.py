"""Registration: a node refuses to serve in another cluster, or in one that has recorded another disk."""

import asyncio
import dataclasses
from pathlib import Path

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from garbagetruck.cluster.config.loading import load_settings
from garbagetruck.cluster.fatal import CopyServed
from garbagetruck.cluster.gateway import Consistency, ReadView
from garbagetruck.cluster.local.layout import UpOptions, plan_cluster, write_node_configs
from garbagetruck.cluster.machine.records.features import required_feature_level
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.machine.records.operations import (
    AddMember,
    AdoptLevel,
    CreateCluster,
    Operation,
    RegisterMember,
    RemoveMember,
    SettleMember,
)
from garbagetruck.cluster.machine.records.outcomes import Refused
from garbagetruck.cluster.members.identity import IdentityError, NodeIdentity
from garbagetruck.cluster.members.membership import Enrolment
from garbagetruck.cluster.replication.level_gate import LevelGate
from tests.support.machine_driver import member
from tests.unit.replication.gateway_rig import Node
from tests.unit.replication.rig import NODE, turns

PORTS = (7_100, 7_150)
"""Of a node, and of the same one served from a copy of its folder."""


def enrolment(
    node: Node,
    folder: Path,
    *,
    cluster_id: str,
    disk_id: str,
    joined: bool = False,
    base_port: int = 7_100,
    nodes: int = 1,
) -> Enrolment:
    folder.mkdir(exist_ok=True)
    options = UpOptions(data_dir=folder, nodes=nodes, base_port=base_port)
    cluster = plan_cluster(options, new_cluster_id=cluster_id)
    write_node_configs(cluster, options)
    settings = load_settings(cluster.nodes[0].config, {}).settings
    identity = NodeIdentity(
        cluster_id=cluster_id, node_id=NODE, disk_id=disk_id, incarnation=1, has_journal=True, joined=joined
    )
    gate = LevelGate(machine=node.machine, has_caught_up=bool, has_refused_old_member=bool)
    return Enrolment(settings=settings, identity=identity, machine=node.machine, gate=gate, version="1")


@pytest.mark.parametrize(
    ("cluster_id", "disk_id", "told"),
    [
        ("c1", "another", "knows node n1 with disk disk, but this folder has the disk id another"),
        ("c2", "disk", "the log is that of cluster c1, and this folder belongs to c2"),
    ],
)
async def test_unknown_data_folder_is_refused(
    node: Node, tmp_path: Path, cluster_id: str, disk_id: str, told: str
) -> None:
    await node.lead()
    await node.create()
    enrolling = enrolment(node, tmp_path, cluster_id=cluster_id, disk_id=disk_id)
    assert not enrolling.complete
    with pytest.raises(IdentityError, match=told):
        await enrolling.register(node.gateway)


async def test_known_data_folder_registers_new_addresses(node: Node, tmp_path: Path) -> None:
    await node.lead()
    await node.create()
    enrolling = enrolment(node, tmp_path, cluster_id="c1", disk_id="disk")
    assert not enrolling.complete, "its addresses are others"
    await enrolling.register(node.gateway)
    assert enrolling.complete


async def test_earlier_record_counts_only_after_catch_up(
    node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that was started with other settings in between meets its two records one after the other."""
    await node.lead()
    await node.create()
    enrolling = enrolment(node, tmp_path, cluster_id="c1", disk_id="disk")
    await enrolling.register(node.gateway)
    (record,) = node.machine.members()
    still_to_come = [RegisterMember(replace(record, feature_level=1))]
    read = node.gateway.read

    async def caught_up(consistency: Consistency, *, timeout_s: float) -> ReadView:
        if still_to_come:
            await node.queue.submit((still_to_come.pop(),), timeout_s=20)
        return await read(consistency, timeout_s=timeout_s)

    monkeypatch.setattr(node.gateway, "read", caught_up)
    assert enrolling.complete
    await enrolling.register(node.gateway)
    assert enrolling.complete
    assert node.machine.members() == (record,)


# -- nodes that come later, and nodes that go ---------------------------------------------------------------------


async def committed(node: Node, *operations: Operation) -> None:
    outcomes = await node.queue.submit(operations, timeout_s=20)
    assert not any(isinstance(each, Refused) for each in outcomes), outcomes
    await asyncio.sleep(0)  # whoever looks at the machine does so after this was answered


async def test_a_node_that_joined_founds_no_cluster(node: Node, tmp_path: Path) -> None:
    founder = enrolment(node, tmp_path / "a", cluster_id="c1", disk_id="disk")
    joiner = enrolment(node, tmp_path / "b", cluster_id="c1", disk_id="disk", joined=True)
    assert [type(each) for each in founder.build_first_batch_operations()] == [CreateCluster, RegisterMember]
    assert [type(each) for each in joiner.build_first_batch_operations()] == [RegisterMember]


async def test_founders_that_have_not_started_hold_no_level_back(node: Node, tmp_path: Path) -> None:
    await node.lead()
    founder = enrolment(node, tmp_path, cluster_id="c1", disk_id="disk", nodes=3)
    await committed(node, *founder.build_first_batch_operations())
    assert [each.version for each in node.machine.members()] == ["1", "", ""]
    assert node.machine.level_to_adopt == LEVEL_NEWEST


async def test_i3_founder_writes_only_level_1_operations(node: Node, tmp_path: Path) -> None:
    """A leader repeats them if it has not replayed its log yet, and its peers may have a lower level."""
    opening = enrolment(node, tmp_path, cluster_id="c1", disk_id="disk").build_first_batch_operations()
    assert {required_feature_level(each) for each in opening} == {1}


async def test_joiner_with_other_disk_is_refused(node: Node, tmp_path: Path) -> None:
    await node.lead()
    await node.create()
    enrolling = enrolment(node, tmp_path, cluster_id="c1", disk_id="new", joined=True)
    registering = asyncio.create_task(enrolling.register(node.gateway))
    with pytest.raises(IdentityError, match="registered with another data folder"):
        await registering  # it asked the leader, which knows


async def test_peer_address_is_registered_once_gate_opens(node: Node, tmp_path: Path) -> None:
    await node.lead()
    await node.create()
    enrolling = enrolment(node, tmp_path, cluster_id="c1", disk_id="disk")
    node.applier.add_listeners(enrolling)
    await enrolling.register(node.gateway)
    assert node.machine.members()[0].peer == ""
    assert node.machine.feature_level == LEVEL_NEWEST
    keeping = asyncio.create_task(enrolling.keep_record_current(node.gateway))
    await committed(node, AdoptLevel(LEVEL_NEWEST))
    await turns(30)
    assert node.machine.members()[0].peer == "127.0.0.1:7501"
    assert enrolling.complete
    keeping.cancel()


async def test_node_with_taken_address_is_refused(node: Node, tmp_path: Path) -> None:
    await node.lead()
    await node.create()
    await enrolment(node, tmp_path / "a", cluster_id="c1", disk_id="disk").register(node.gateway)
    await committed(node, AddMember(node.machine.clock_ms, "", "op", member(2)))
    moved = enrolment(node, tmp_path / "b", cluster_id="c1", disk_id="disk", base_port=7_101)
    with pytest.raises(IdentityError, match=r"refuses this node.*member\.api: 127\.0\.0\.1:7102 is an address of n2"):
        await moved.register(node.gateway)


async def test_refused_record_update_is_not_retried(node: Node, tmp_path: Path) -> None:
    await node.lead()
    await node.create()
    enrolling = enrolment(node, tmp_path, cluster_id="c1", disk_id="disk")
    node.applier.add_listeners(enrolling)
    await enrolling.register(node.gateway)
    keeping = asyncio.create_task(enrolling.keep_record_current(node.gateway))
    taker = replace(member(2), http="127.0.0.1:7501")
    await committed(node, AdoptLevel(LEVEL_NEWEST), AddMember(node.machine.clock_ms, "", "op", taker))
    await turns(30)
    assert keeping.done()
    assert keeping.exception() is None
    assert node.machine.members()[0].peer == ""


async def test_i2_node_exits_if_folder_copy_is_served(node: Node, tmp_path: Path) -> None:
    await node.lead()
    await node.create()
    places = [enrolment(node, tmp_path / f"{port}", cluster_id="c1", disk_id="disk", base_port=port) for port in PORTS]
    node.applier.add_listeners(*places)
    keeping = []
    for each in places:
        await each.register(node.gateway)
        await committed(node, AdoptLevel(LEVEL_NEWEST))
        keeping.append(asyncio.create_task(each.keep_record_current(node.gateway)))
        await turns(30)
    ended = [each for each in keeping if each.done()]
    assert len(ended) == 1, "the other has the disk for itself then"
    assert isinstance(ended[0].exception(), CopyServed)
    for task in keeping:
        task.cancel()


async def test_readded_node_accepts_respelled_addresses(node: Node, tmp_path: Path) -> None:
    await node.lead()
    await node.create()
    enrolling = enrolment(node, tmp_path, cluster_id="c1", disk_id="disk")
    node.applier.add_listeners(enrolling)
    await enrolling.register(node.gateway)
    keeping = asyncio.create_task(enrolling.keep_record_current(node.gateway))
    await committed(node, AdoptLevel(LEVEL_NEWEST), AddMember(node.machine.clock_ms, "", "op", member(2)))
    await committed(node, RegisterMember(member(2, version="1", disk_id="disk-2")), SettleMember("n2", "voter"))
    for _ in range(3):
        await committed(node, RemoveMember(node.machine.clock_ms, "", "op", NODE))
        spelled = replace(enrolling.record, api="localhost:7101", version="", feature_level=0)
        await committed(node, AddMember(node.machine.clock_ms, "", "op", spelled), SettleMember(NODE, "voter"))
        await turns(30)
        assert enrolling.complete
    assert not keeping.done()
    keeping.cancel()


async def go(node: Node) -> None:
    """Another comes, and the node is removed."""
    await committed(node, AddMember(node.machine.clock_ms, "", "op", member(2)))
    await committed(node, RegisterMember(member(2, version="1", disk_id="disk-2")), SettleMember("n2", "voter"))
    await committed(node, RemoveMember(node.machine.clock_ms, "", "op", NODE))
    await committed(node, SettleMember(NODE, "gone"))


async def test_deleted_member_record_signals_removal(node: Node, tmp_path: Path) -> None:
    await node.lead()
    await node.create()
    enrolling = enrolment(node, tmp_path, cluster_id="c1", disk_id="disk")
    node.applier.add_listeners(enrolling)
    await enrolling.register(node.gateway)
    await committed(node, AddMember(node.machine.clock_ms, "", "op", member(2)))
    await committed(node, RegisterMember(member(2, version="1", disk_id="disk-2")), SettleMember("n2", "voter"))
    await committed(node, RemoveMember(node.machine.clock_ms, "", "op", NODE))
    assert not enrolling.removed.is_set(), "it votes as yet"
    assert not enrolling.gone.is_set(), "and the others may count on its vote"
    await committed(node, SettleMember(NODE, "gone"))
    assert enrolling.removed.is_set()
    assert enrolling.gone.is_set()


async def test_readded_learner_ignores_earlier_removal(node: Node, tmp_path: Path) -> None:
    """It was away, and comes back with its old folder: it never voted, so that folder is as good as any."""
    await node.lead()
    await node.create()
    await enrolment(node, tmp_path / "a", cluster_id="c1", disk_id="disk").register(node.gateway)
    enrolling = enrolment(node, tmp_path / "b", cluster_id="c1", disk_id="disk")
    node.applier.add_listeners(enrolling)
    await go(node)
    assert enrolling.gone.is_set()
    assert not enrolling.removed.is_set(), "this may be of former days"
    again = replace(enrolling.record, version="", feature_level=0)
    await committed(node, AddMember(node.machine.clock_ms, "", "op", again))
    await enrolling.register(node.gateway)
    assert enrolling.complete
    assert not enrolling.removed.is_set()
    assert not enrolling.gone.is_set()


async def test_early_joiner_waits_until_added(node: Node, tmp_path: Path) -> None:
    """Its predecessor under the name was just removed: others still talk to it, and it can ask the leader."""
    await node.lead()
    await node.create()
    await enrolment(node, tmp_path / "a", cluster_id="c1", disk_id="disk").register(node.gateway)
    await go(node)
    enrolling = enrolment(node, tmp_path / "b", cluster_id="c1", disk_id="new", joined=True)
    with capture_logs() as logs:
        registering = asyncio.create_task(enrolling.register(node.gateway))
        await turns()
    assert [line["event"] for line in logs] == ["waiting_to_be_let_in"]
    await committed(
        node, AddMember(node.machine.clock_ms, "", "op", replace(enrolling.record, version="", feature_level=0))
    )
    await registering
    assert enrolling.complete


async def test_raft_status_signals_removal(node: Node, tmp_path: Path) -> None:
    enrolling = enrolment(node, tmp_path, cluster_id="c1", disk_id="disk")
    enrolling.on_status(node.log.status)
    assert not enrolling.removed.is_set()
    enrolling.on_status(dataclasses.replace(node.log.status, removed=True))
    assert enrolling.removed.is_set()


async def test_removed_node_leaves_successor_record_alone(node: Node, tmp_path: Path) -> None:
    """It was removed while down. The new record is meant for another folder, which it must not lock out."""
    await node.lead()
    await node.create()
    await enrolment(node, tmp_path / "a", cluster_id="c1", disk_id="disk").register(node.gateway)
    await go(node)
    enrolling = enrolment(node, tmp_path / "b", cluster_id="c1", disk_id="disk")
    other = replace(enrolling.record, version="", disk_id="", feature_level=0)
    await committed(node, AddMember(node.machine.clock_ms, "", "op", other))
    enrolling.on_status(dataclasses.replace(node.log.status, removed=True))
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.3):
            await enrolling.register(node.gateway)
    known = node.machine.member(NODE)
    assert known is not None
    assert known.disk_id == ""
