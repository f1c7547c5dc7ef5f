"""An answer names its incarnation, and answers from an earlier incarnation are ignored."""

import pytest

from garbagetruck.client.connection.connection import UNKNOWN_INCARNATION, Incarnation, LatestIncarnation
from garbagetruck.client.errors import Unavailable
from garbagetruck.v1 import cluster_pb2, header_pb2
from tests.unit.client.fake_cluster import FakeClock, Node, truck_of


async def test_answer_from_older_incarnation_is_rejected(node: Node, clock: FakeClock, monkeypatch) -> None:
    latest = LatestIncarnation()
    answers = [("", 0), ("c", 2), ("c", 1), ("d", 1), ("", 0), ("c", 3), ("c", 2)]
    assert [each for each in answers if latest.is_outdated_else_record(Incarnation(*each))] == [("c", 1), ("c", 2)]
    assert latest.number == 3
    header = header_pb2.ResponseHeader(cluster_id="c", incarnation=3)
    node.answer("GetStatus", cluster_pb2.GetStatusResponse(header=header))
    async with truck_of([node], clock) as truck:
        await truck.status()
        header.incarnation = 2
        monkeypatch.setattr("garbagetruck.client.connection.connection.LAST_ATTEMPT_S_MIN", 60)  # no retries
        node.answer("GetStatus", cluster_pb2.GetStatusResponse(header=header))
        with pytest.raises(Unavailable, match="incarnation 2 of cluster c"):
            await truck.status(timeout=30)


def test_incarnations_are_ordered_within_one_cluster() -> None:
    assert Incarnation("c", 2).follows(Incarnation("c", 1))
    for later, earlier in (
        (Incarnation("c", 1), Incarnation("c", 1)),
        (Incarnation("c", 1), Incarnation("c", 2)),
        (Incarnation("d", 2), Incarnation("c", 1)),
        (Incarnation("", 2), Incarnation("", 1)),
        (Incarnation("c", 2), UNKNOWN_INCARNATION),
        (UNKNOWN_INCARNATION, Incarnation("c", 1)),
    ):
        assert not later.follows(earlier)
