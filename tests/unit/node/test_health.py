"""When a node calls itself ready, so that a balancer sends it clients."""

import asyncio
from types import SimpleNamespace

import pytest

from garbagetruck.cluster.node.health import Health, NodeStatusBoard
from garbagetruck.cluster.raft.replica import Vitals
from garbagetruck.cluster.status import REACH, NodeRole, NodeStatus
from tests.support.waiting import eventually


def health_under(leader):
    log = SimpleNamespace(status=SimpleNamespace(leader=leader, commit_index=7))
    gate = SimpleNamespace(reason_closed=str)
    return Health(log, SimpleNamespace(applied_index=7), SimpleNamespace(complete=True), gate, can_reach=bool)


def test_not_ready_if_leader_peer_port_is_unreachable() -> None:
    """Raft's connections have a port of their own: that they work says nothing of those that clients' calls take."""
    health = health_under("n1")
    assert health.ready
    health.can_reach = lambda node_id: node_id != "n1"
    assert health.reasons_not_ready() == ("the leader cannot be reached at its peer address",)
    assert health_under(None).reasons_not_ready() == ("no leader is known",)


@pytest.mark.parametrize(("peer", "failures"), [("stays", ((REACH, "n2"),)), ("starts", ()), ("stops", ())])
async def test_a_restarting_peer_fails_no_routine_check(monkeypatch, peer, failures):
    """n2 answers no check."""
    monkeypatch.setattr("garbagetruck.cluster.node.health.ROUTINE_CHECK_S", 0)
    monkeypatch.setattr("garbagetruck.cluster.node.health.CHECK_S_MAX", 0)
    raft = SimpleNamespace(connected=set() if peer == "starts" else {"n2"})
    published = []

    def status():
        published.append(board.routine_failures)
        raft.connected = {"n2"}
        return NodeStatus("n1", NodeRole.LEADER, 1, 7, 7, "", 0, 0)

    def check(number):
        if peer == "stops":
            raft.connected = set()
        return Vitals(synced=number)

    peers = SimpleNamespace(connected=set(), check_links=lambda _: {})
    board = NodeStatusBoard("n1", status, None, peers, SimpleNamespace(status=raft, poll_health_check=check))
    async with asyncio.TaskGroup() as tasks:
        checking = tasks.create_task(board.run_periodic_checks(health_under("n1")))
        await eventually(lambda: len(published) > 1)
        checking.cancel()
    assert published[1] == failures
