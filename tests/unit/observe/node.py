"""The status of a healthy leader."""

from dataclasses import replace

from garbagetruck.cluster.status import ArchiveFacts, HistoryFacts, NodeRole, NodeStatus

LEADER_OF_THREE = NodeStatus(
    node_id="n1",
    role=NodeRole.LEADER,
    term=3,
    applied_index=40,
    commit_index=42,
    version="0.1.0",
    digest=0,
    clock_ms=1_000,
    leader_id="n1",
    cluster_id="c-1",
    last_index=43,
    operations_waiting=0,
    batches_in_flight=1,
    peers_connected=2,
    feature_level=2,
    digest_agreed_index=960,
    digest_differences=0,
    not_ready=(),
    archive=ArchiveFacts(archived_index=39, lag_s=0.25),
    history=HistoryFacts(lag_s=0.5, backlog_bytes=48),
)


def a_node(**differently):
    return replace(LEADER_OF_THREE, **differently)
