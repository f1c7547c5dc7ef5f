"""Nodes come and go while three replicas lead, follow and acknowledge."""

from dataclasses import replace
from pathlib import Path

import pytest
import structlog

from garbagetruck.cluster.raft.errors import ChangeRefused, LogStopped, NotLeader
from garbagetruck.cluster.raft.log import AddVoter, RemoveVoter, Role
from garbagetruck.cluster.raft.settings import RaftMember
from tests.integration.raft.replicas import IDS, SETTINGS, Trio, trio
from tests.support.waiting import eventually

SMALL = replace(SETTINGS, snapshot_entries=40, segment_bytes=64 * 1024)


async def remove(nodes: Trio, node_id: str) -> None:
    """Transfer leadership, remove the voter, and update all member lists, as an operator would."""
    leader = await nodes.leader()
    if leader == node_id:
        await nodes.hand_over()
    await nodes.change(RemoveVoter(node_id))
    nodes.members.remove(node_id)
    nodes.update_members()


async def test_new_node_joins_as_learner_then_votes(tmp_path: Path) -> None:
    async with trio(tmp_path) as nodes:
        leader = await nodes.leader()
        nodes.propose(leader, b"before")
        joined = await nodes.join("n4")
        await nodes.applied(b"before")
        assert joined.status.voters == set(IDS)
        assert await nodes.change(AddVoter("n4", "disk-n4")) == leader
        await nodes.voters("n1", "n2", "n3", "n4")
        nodes.propose(leader, b"after")
        await nodes.applied(b"after")


async def test_learner_does_not_count_for_quorum(tmp_path: Path) -> None:
    async with trio(tmp_path) as nodes:
        await nodes.join("n4")
        leader = await nodes.leader()
        followers = [each for each in IDS if each != leader]
        await nodes.bell.until(lambda: "n4" in nodes.replicas[leader].status.connected)
        for follower in followers:
            await nodes.stop(follower)
        await nodes.bell.until(lambda: nodes.replicas[leader].status.role is not Role.LEADER)
        assert nodes.replicas["n4"].status.role is Role.FOLLOWER


async def test_no_leadership_transfer_to_learner(tmp_path: Path) -> None:
    async with trio(tmp_path) as nodes:
        await nodes.join("n4")
        leader = await nodes.leader()
        await nodes.bell.until(lambda: "n4" in nodes.replicas[leader].status.connected)
        assert not await nodes.replicas[leader].transfer_leadership("n4")


@pytest.mark.long
async def test_removed_voter_learns_of_removal(tmp_path: Path) -> None:
    async with trio(tmp_path) as nodes:
        leader = await nodes.leader()
        gone = next(each for each in IDS if each != leader)
        rest = [each for each in IDS if each != gone]
        await nodes.change(RemoveVoter(gone))
        await nodes.voters(*rest)
        assert nodes.replicas[gone].status.removed
        assert not any(nodes.replicas[each].status.removed for each in rest)
        nodes.members.remove(gone)
        nodes.update_members()
        await nodes.stop(gone)
        nodes.propose(leader, b"without it")
        await nodes.applied(b"without it")


@pytest.mark.long
async def test_removed_node_is_refused_and_logged_once(tmp_path: Path) -> None:
    with structlog.testing.capture_logs() as lines:
        async with trio(tmp_path) as nodes:
            await remove(nodes, "n3")
            await nodes.voters("n1", "n2", by=["n1", "n2"])
            await nodes.stop("n3")
            nodes.members.append("n3")  # so it is told, and nobody else
            await nodes.start("n3")

            def refused_often() -> bool:
                return all(nodes.replicas[each].refusals.get("no longer a member", 0) >= 3 for each in ("n1", "n2"))

            leader = await nodes.leader(but="n3")
            await eventually(refused_often)
            told = [each for each in lines if each.get("cause") == "no longer a member"]
            assert sorted((each["node"], each["peer"]) for each in told) == [("n1", "n3"), ("n2", "n3")]
            nodes.propose(leader, b"on")
            await nodes.applied(b"on", by=["n1", "n2"])


@pytest.mark.long
async def test_a_cluster_shrinks_to_one_and_grows_again(tmp_path: Path) -> None:
    async with trio(tmp_path) as nodes:
        for gone in ("n3", "n2"):
            await remove(nodes, gone)
            await nodes.stop(gone)
        await nodes.voters("n1")
        nodes.propose("n1", b"alone")
        await nodes.applied(b"alone")
        await nodes.stop("n1")
        await nodes.start("n1")
        await nodes.voters("n1")
        await nodes.leader()
        await nodes.join("n4")
        await nodes.change(AddVoter("n4", "disk-n4"))
        await nodes.voters("n1", "n4")
        nodes.propose(await nodes.leader(), b"two")
        await nodes.applied(b"two")


async def test_i2_wiped_node_rejoins_with_new_disk_id(tmp_path: Path) -> None:
    async with trio(tmp_path) as nodes:
        leader = await nodes.leader()
        wiped = next(each for each in IDS if each != leader)
        nodes.propose(leader, b"before")
        await nodes.applied(b"before")
        await nodes.stop(wiped)
        await nodes.join(wiped, folder="new", disk_id="another")
        await nodes.voters(*(set(IDS) - {wiped}), by=[wiped])
        await nodes.change(RemoveVoter(wiped), but=wiped)
        await nodes.change(AddVoter(wiped, "another"))
        await nodes.applied(b"before")
        await nodes.voters(*IDS)
        assert not nodes.replicas[wiped].status.removed, "that was the other disk"
        await nodes.hand_over(wiped)


async def test_i2_late_and_wiped_founders_form_no_quorum(tmp_path: Path) -> None:
    """It knows no disks yet. With the wiped founder it would form a majority that lacks acknowledged entries."""
    async with trio(tmp_path, starting=("n1", "n3")) as nodes:
        nodes.propose(await nodes.leader(), b"acknowledged")
        await nodes.applied(b"acknowledged")
        await nodes.stop("n1")
        await nodes.stop("n3")
        await nodes.join("n3", folder="new", disk_id="another")
        late = await nodes.start("n2")
        await eventually(lambda: late.refusals.get("joined under the name of another disk", 0) >= 2)
        assert late.status.term == 0
        await nodes.start("n1")
        await nodes.applied(b"acknowledged", by=["n1", "n2"])
        assert nodes.recorders["n2"].payloads == nodes.recorders["n1"].payloads


async def test_i3_different_founder_sets_refuse_each_other(tmp_path: Path) -> None:
    async with trio(tmp_path, starting=("n1",)) as nodes:
        other = await nodes.start("n2", founders=("n1", "n2"))
        reasons = ("founded with other nodes", "refused by peer")
        for node in (other, nodes.replicas["n1"]):
            await eventually(lambda node=node: any(each in node.refusals for each in reasons))
        assert other.status.connected == frozenset()


@pytest.mark.long
async def test_returning_node_follows_unknown_leader(tmp_path: Path) -> None:
    """Its member list lacks the leader. Its vote is needed, because one of the three voters is gone."""
    async with trio(tmp_path) as nodes:
        await nodes.leader()
        await nodes.stop("n1")
        await nodes.join("n4")
        await nodes.change(AddVoter("n4", "disk-n4"))
        await remove(nodes, "n3")
        await nodes.voters("n2", "n4", "n1", by=["n2", "n4"])
        await nodes.stop("n3")
        await nodes.hand_over("n4")
        nodes.propose(await nodes.leader(), b"while it was away")
        await nodes.applied(b"while it was away")
        await nodes.stop("n2")
        nodes.members = [*IDS]  # its outdated list; the others keep theirs
        away = await nodes.start("n1")
        await nodes.applied(b"while it was away", by=["n1"])
        await nodes.voters("n1", "n2", "n4", by=["n1"])
        assert "n4" in away.status.connected, "as a voter, though nobody told where it is"
        nodes.propose(await nodes.leader(), b"on")
        await nodes.applied(b"on")


@pytest.mark.long
async def test_returning_node_rejoins_after_all_peers_change(tmp_path: Path) -> None:
    """Its id is the greatest, so it would call the others, and it knows none of them. Here its vote is needed, too."""
    async with trio(tmp_path) as nodes:
        await nodes.leader()
        await nodes.stop("n3")
        for successor, gone in (("m1", "n1"), ("m2", "n2")):
            await nodes.join(successor)
            await nodes.change(AddVoter(successor, f"disk-{successor}"))
            await remove(nodes, gone)
            await nodes.voters(*nodes.members, by=[each for each in nodes.members if each != "n3"])
            await nodes.stop(gone)
        nodes.propose(await nodes.leader(), b"while it was away")
        await nodes.applied(b"while it was away")
        await nodes.stop("m2")
        nodes.members = [*IDS]  # its outdated list; the others keep theirs
        await nodes.start("n3")
        await nodes.applied(b"while it was away", by=["n3"])
        nodes.propose(await nodes.leader(), b"on")
        await nodes.applied(b"on")


async def test_unregistered_learner_does_not_reserve_name(tmp_path: Path) -> None:
    async with trio(tmp_path) as nodes:
        first = await nodes.join("n4", folder="first", disk_id="first")
        await nodes.bell.until(lambda: first.status.connected == set(IDS))
        nodes.disks["n4"] = "second"  # another folder was: the records tell
        nodes.update_members()
        await eventually(lambda: "another disk than before" in nodes.replicas["n1"].refusals)
        await nodes.bell.until(lambda: all("n4" not in nodes.replicas[each].status.connected for each in IDS))
        await nodes.stop("n4")
        await nodes.join("n4", folder="second", disk_id="second")
        await nodes.change(AddVoter("n4", "second"))
        await nodes.voters(*IDS, "n4")


@pytest.mark.long
async def test_returning_node_follows_leader_with_new_disk(tmp_path: Path) -> None:
    """It admits this leader, but counts its answers only after applying the change."""
    async with trio(tmp_path) as nodes:
        await nodes.join("n4")
        await nodes.change(AddVoter("n4", "disk-n4"))
        await nodes.voters(*IDS, "n4")
        await nodes.stop("n1")
        await nodes.stop("n3")
        await nodes.join("n3", folder="new", disk_id="another")
        await nodes.stop("n3")
        await nodes.start("n1")
        await remove(nodes, "n3")
        await nodes.voters("n1", "n2", "n4")
        await nodes.stop("n1")
        await nodes.join("n3", folder="new", disk_id="another")
        await nodes.change(AddVoter("n3", "another"))
        await nodes.hand_over("n3")
        nodes.propose(await nodes.leader(), b"while it was away")
        await nodes.start("n1")
        await nodes.applied(b"while it was away")
        await nodes.voters(*IDS, "n4")


@pytest.mark.long
async def test_voters_survive_restart_with_stale_founders(tmp_path: Path) -> None:
    async with trio(tmp_path, SMALL) as nodes:
        await nodes.join("n4")
        await nodes.change(AddVoter("n4", "disk-n4"))
        await remove(nodes, "n1")
        await nodes.stop("n1")
        batch = 0
        while not all([*(nodes.folder(each) / "snapshots").glob("*.snap")] for each in nodes.replicas):
            batch += 1
            payloads = [b"%d.%d" % (batch, number) for number in range(20)]
            nodes.propose(await nodes.leader(), *payloads)
            await nodes.applied(*payloads)
        running = [*nodes.replicas]
        for each in running:
            await nodes.stop(each)
        nodes.members.insert(0, "n1")  # as a configuration file still does
        for each in running:
            await nodes.start(each, founders=["n1", each])
        await nodes.voters("n2", "n3", "n4")
        nodes.propose(await nodes.leader(), b"on")
        await nodes.applied(b"on")


@pytest.mark.long
async def test_late_joiner_gets_voters_from_snapshot(tmp_path: Path) -> None:
    async with trio(tmp_path, SMALL) as nodes:
        await remove(nodes, "n3")
        await nodes.stop("n3")
        leader = nodes.replicas[await nodes.leader()]
        removed_at, batch = leader.status.applied_index, 0
        while (await leader.cursor.read(removed_at)).available_from == removed_at:
            batch += 1
            payloads = [b"%d.%d" % (batch, number) for number in range(20)]
            nodes.propose(await nodes.leader(), *payloads)
            await nodes.applied(*payloads)
        nodes.members.append("n3")  # it is told of one that has gone
        await nodes.join("n4")
        await nodes.applied(*payloads)
        assert nodes.recorders["n4"].restored
        await nodes.voters("n1", "n2")
        await nodes.change(AddVoter("n4", "disk-n4"))
        await nodes.voters("n1", "n2", "n4")
        await nodes.hand_over("n4")


async def test_follower_or_stopped_node_refuses_voter_change(tmp_path: Path) -> None:
    async with trio(tmp_path) as nodes:
        leader = await nodes.leader()
        term = nodes.replicas[leader].status.term
        follower = next(each for each in IDS if each != leader)
        with pytest.raises(NotLeader):
            await nodes.replicas[follower].change_voters(RemoveVoter(leader), term=term)
        nodes.propose(leader, b"of its own")
        await nodes.applied(b"of its own")
        with pytest.raises(ChangeRefused, match="n1 is already a voter"):
            await nodes.replicas[leader].change_voters(AddVoter("n1", "disk-n1"), term=term)
        replica = nodes.replicas[follower]
        await nodes.stop(follower)
        with pytest.raises(LogStopped):
            await replica.change_voters(RemoveVoter(leader), term=term)


async def test_plaintext_ignores_non_loopback_member(tmp_path: Path) -> None:
    """`127.1` counts as a host name. It leads to the test's own node if the check fails."""
    with structlog.testing.capture_logs() as lines:
        async with trio(tmp_path, starting=["n1"]) as nodes:
            named = RaftMember("n4", f"127.1:{nodes.port('n1')}")
            nodes.replicas["n1"].set_members([*nodes.members_as_seen_by("n1"), named])
            await eventually(lambda: any(each["event"] == "raft_member_left_out" for each in lines))
