"""What the observer records of a node's status."""

from types import SimpleNamespace

import pytest

from garbagetruck.chaos.history import History, StatusSample
from garbagetruck.chaos.observing import _sample_status
from garbagetruck.v1 import cluster_pb2


@pytest.mark.parametrize(("term_at_the_end", "recorded"), [(6, [(6, 25_000)]), (7, [])])
async def test_clock_is_not_recorded_under_a_term_that_ended_during_the_answer(term_at_the_end, recorded) -> None:
    own = cluster_pb2.NodeStatus(id="n2", role=cluster_pb2.NODE_ROLE_LEADER, term=6)

    async def status(_node_id):
        return cluster_pb2.ClusterStatus(nodes=[own], term=term_at_the_end, clock_ms=25_000)

    history = History()
    node = SimpleNamespace(id="n2", running=True)
    assert await _sample_status(SimpleNamespace(status=status), node, history, lambda: 0)
    assert [(each.term, each.clock_ms) for each in history.records_of(StatusSample)] == recorded
