"""Three replicas elect, replicate, fail over and come back."""

import asyncio
from pathlib import Path

import pytest

from garbagetruck.cluster.raft.errors import LogStopped, NotLeader, ProposalTooLarge
from garbagetruck.cluster.raft.log import Role
from garbagetruck.cluster.raft.settings import RaftSettings
from tests.integration.raft.replicas import CALM, IDS, SETTINGS, trio
from tests.support.waiting import eventually


async def test_i3_all_nodes_apply_same_entries_in_order(tmp_path: Path) -> None:
    async with trio(tmp_path) as nodes:
        leader = await nodes.leader()
        payloads = [b"%d" % number for number in range(200)]
        for start in range(0, 200, 20):
            nodes.propose(leader, *payloads[start : start + 20])
            await asyncio.sleep(0)
        await nodes.applied(payloads[-1])
        assert all(nodes.recorders[node_id].payloads == payloads for node_id in IDS)
        assert len({tuple(nodes.recorders[node_id].entries) for node_id in IDS}) == 1


async def test_payloads_are_accepted_up_to_size_limit(tmp_path: Path) -> None:
    """Hazard 11."""
    async with trio(tmp_path, CALM) as nodes:
        leader = await nodes.leader()
        payloads = [bytes([number]) * SETTINGS.proposal_bytes_max for number in range(10)]
        nodes.propose(leader, *payloads)
        await nodes.applied(*payloads)
        assert nodes.replicas[leader].journal_bytes > 10 * SETTINGS.proposal_bytes_max
        with pytest.raises(ProposalTooLarge):
            nodes.propose(leader, b"x" * (SETTINGS.proposal_bytes_max + 1))


async def test_a_proposal_for_another_term_is_dropped(tmp_path: Path) -> None:
    """Hazard 16."""
    async with trio(tmp_path) as nodes:
        leader = await nodes.leader()
        term = nodes.replicas[leader].status.term
        follower = next(node_id for node_id in IDS if node_id != leader)
        for wrong in (term - 1, term + 1):
            nodes.replicas[leader].propose(b"foreign", term=wrong)
        nodes.replicas[follower].propose(b"not a leader", term=term)
        nodes.propose(leader, b"right")
        await nodes.applied(b"right")
        assert all(nodes.recorders[node_id].payloads == [b"right"] for node_id in IDS)
        assert nodes.replicas[leader].dropped_proposals == 2
        await eventually(lambda: nodes.replicas[follower].dropped_proposals == 1)


async def test_i2_leader_stop_loses_no_acknowledged_entry(tmp_path: Path) -> None:
    async with trio(tmp_path) as nodes:
        leader = await nodes.leader()
        nodes.propose(leader, b"before")
        await nodes.applied(b"before", by=[leader])
        await nodes.stop(leader)
        successor = await nodes.leader()
        assert successor != leader
        nodes.propose(successor, b"after")
        await nodes.applied(b"after")
        assert all(nodes.recorders[node_id].payloads == [b"before", b"after"] for node_id in nodes.replicas)


@pytest.mark.long
async def test_restarted_node_replays_whole_log(tmp_path: Path) -> None:
    async with trio(tmp_path, CALM) as nodes:
        leader = await nodes.leader()
        payloads = [b"%d" % number for number in range(1_200)]
        for start in range(0, len(payloads), 100):
            nodes.propose(leader, *payloads[start : start + 100])
            await nodes.applied(payloads[start + 99])
        follower = next(node_id for node_id in IDS if node_id != leader)
        term = nodes.replicas[leader].status.term
        await nodes.stop(follower)
        nodes.propose(leader, b"meanwhile")
        await nodes.applied(b"meanwhile")
        await nodes.start(follower)
        await nodes.applied(b"meanwhile")
        assert nodes.recorders[follower].payloads == [*payloads, b"meanwhile"]
        assert nodes.recorders[follower].entries == nodes.recorders[leader].entries
        assert await nodes.leader() == leader, "coming back deposes nobody"
        assert nodes.replicas[leader].status.term == term


@pytest.mark.long
async def test_idle_followers_stay_connected(tmp_path: Path) -> None:
    """Else the first election after a quiet time would lose its first round."""
    async with trio(tmp_path, RaftSettings(connection_timeout_ms=1_500)) as nodes:
        leader = await nodes.leader()
        await nodes.bell.until(lambda: all(len(each.status.connected) == 2 for each in nodes.replicas.values()))
        heard = {node_id: len(each.statuses) for node_id, each in nodes.recorders.items()}
        await asyncio.sleep(3.5)  # longer than two connections may be silent
        for node_id, each in nodes.recorders.items():
            assert all(len(status.connected) == 2 for status in each.statuses[heard[node_id] :])
        await nodes.stop(leader)
        assert await nodes.leader() != leader


@pytest.mark.long
async def test_lone_node_reports_no_leader(tmp_path: Path) -> None:
    async with trio(tmp_path) as nodes:
        leader = await nodes.leader()
        follower, last = (node_id for node_id in IDS if node_id != leader)
        await nodes.bell.until(lambda: nodes.replicas[last].status.leader == leader)
        await nodes.stop(follower)
        await nodes.stop(leader)
        await nodes.bell.until(lambda: nodes.replicas[last].status.leader is None)
        await nodes.start(follower)
        await nodes.bell.until(lambda: nodes.replicas[last].status.leader is not None)


async def test_leadership_transfers_to_named_node(tmp_path: Path) -> None:
    async with trio(tmp_path) as nodes:
        for _ in range(3):
            leader = await nodes.leader()
            target = next(node_id for node_id in IDS if node_id != leader)
            term = nodes.replicas[leader].status.term
            nodes.propose(leader, b"%d" % term)
            assert await nodes.replicas[leader].transfer_leadership(target)
            assert nodes.replicas[leader].status.term > term
            assert nodes.replicas[leader].status.leader == target
            assert await nodes.leader() == target
            await nodes.applied(b"%d" % term)


async def test_impossible_transfer_keeps_leader(tmp_path: Path) -> None:
    async with trio(tmp_path, CALM) as nodes:
        leader = await nodes.leader()
        follower, other = (node_id for node_id in IDS if node_id != leader)
        assert not await nodes.replicas[follower].transfer_leadership(leader)
        assert not await nodes.replicas[leader].transfer_leadership(leader)
        assert not await nodes.replicas[leader].transfer_leadership("n9")
        await nodes.stop(follower)
        await nodes.bell.until(lambda: nodes.replicas[leader].status.connected == {other})
        assert not await nodes.replicas[leader].transfer_leadership(follower)
        assert await nodes.leader() == leader
        nodes.propose(leader, b"still leading")
        await nodes.applied(b"still leading")


async def test_confirm_succeeds_only_on_leader(tmp_path: Path) -> None:
    async with trio(tmp_path, CALM) as nodes:
        leader = await nodes.leader()
        nodes.propose(leader, b"a")
        await nodes.applied(b"a", by=[leader])
        status = nodes.replicas[leader].status
        confirmations = await asyncio.gather(*(nodes.replicas[leader].confirm() for _ in range(50)))
        assert {confirmation.term for confirmation in confirmations} == {status.term}
        assert min(confirmation.commit_index for confirmation in confirmations) >= status.commit_index
        follower = next(node_id for node_id in IDS if node_id != leader)
        with pytest.raises(NotLeader) as raised:
            await nodes.replicas[follower].confirm()
        assert raised.value.leader == leader


async def test_i8_isolated_leader_cannot_confirm(tmp_path: Path) -> None:
    async with trio(tmp_path) as nodes:
        leader = await nodes.leader()
        replica, loop = nodes.replicas[leader], asyncio.get_running_loop()
        await replica.confirm()
        nodes.isolate(leader)
        cut_at = loop.time()
        with pytest.raises(NotLeader):
            await replica.confirm()
        print(f"stepped down after {(loop.time() - cut_at) * 1_000:.0f} ms")
        assert replica.status.role is not Role.LEADER
        successor = await nodes.leader(but=leader)
        nodes.propose(leader, b"from the past")
        nodes.propose(successor, b"present")
        await nodes.applied(b"present", by=[successor])
        nodes.mend()
        await nodes.applied(b"present")
        assert await nodes.leader() in IDS
        assert all(nodes.recorders[node_id].payloads == [b"present"] for node_id in IDS)


@pytest.mark.long
async def test_partitioned_follower_causes_no_election(tmp_path: Path) -> None:
    """Hazard 13. Longer than several election timeouts, and longer than connections last."""
    async with trio(tmp_path, CALM) as nodes:
        leader = await nodes.leader()
        term = nodes.replicas[leader].status.term
        follower = next(node_id for node_id in IDS if node_id != leader)
        nodes.isolate(follower)
        await asyncio.sleep(3 * CALM.election_timeout_ms_max / 1_000)
        assert nodes.replicas[follower].status.term == term, "it asks, and does not stand"
        nodes.propose(leader, b"meanwhile")
        nodes.mend()
        await nodes.applied(b"meanwhile")
        nodes.propose(leader, b"after")
        await nodes.applied(b"after")
        assert await nodes.leader() == leader
        assert {each.status.term for each in nodes.replicas.values()} == {term}


async def test_i3_uncommitted_entries_are_never_applied(tmp_path: Path) -> None:
    async with trio(tmp_path) as nodes:
        leader = await nodes.leader()
        nodes.isolate(leader)
        nodes.propose(leader, b"lost", b"lost too")
        successor = await nodes.leader(but=leader)
        nodes.propose(successor, b"kept")
        nodes.mend()
        await nodes.applied(b"kept")
        assert all(nodes.recorders[node_id].payloads == [b"kept"] for node_id in IDS)


async def test_stopped_replica_refuses_calls_and_is_silent(tmp_path: Path) -> None:
    async with trio(tmp_path) as nodes:
        leader = await nodes.leader()
        replica = nodes.replicas[leader]
        nodes.isolate(leader)
        confirmation = asyncio.create_task(replica.confirm())
        await asyncio.sleep(0)
        await nodes.stop(leader)
        with pytest.raises(LogStopped):
            await confirmation
        with pytest.raises(LogStopped):
            replica.propose(b"late", term=1)
        with pytest.raises(LogStopped):
            await replica.confirm()
        with pytest.raises(LogStopped):
            await replica.transfer_leadership()
        heard = len(nodes.recorders[leader].statuses)
        await replica.stop()
        nodes.mend()
        await nodes.leader(but=leader)
        assert len(nodes.recorders[leader].statuses) == heard
