"""When a node calls itself ready, so that a balancer sends it clients."""

from types import SimpleNamespace

from garbagetruck.cluster.node.health import Health


def health_under(leader):
    log = SimpleNamespace(status=SimpleNamespace(leader=leader, commit_index=7))
    return Health(log, SimpleNamespace(applied_index=7), SimpleNamespace(complete=True), can_reach=bool)


def test_not_ready_if_leader_peer_port_is_unreachable() -> None:
    """Raft's connections have a port of their own: that they work says nothing of those that clients' calls take."""
    health = health_under("n1")
    assert health.ready
    health.can_reach = lambda node_id: node_id != "n1"
    assert health.reasons_not_ready() == ("the leader, n1, cannot be reached at its peer address",)
    assert health_under(None).reasons_not_ready() == ("no leader is known",)
