"""A run begins only when the cluster has the feature level that it was started with."""

from unittest.mock import AsyncMock

import pytest

from garbagetruck.chaos.processes.cluster import Cluster, Node
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.v1.cluster_pb2 import ClusterStatus


@pytest.mark.parametrize(("asked", "level"), [(None, LEVEL_NEWEST), (13, 13)])
async def test_start_waits_for_feature_level(tmp_path, monkeypatch, asked, level):
    nodes = [{"id": each} for each in ("n1", "n2", "n3")]
    early = ClusterStatus(nodes=nodes, feature_level=1, warnings=["n3 can do more"])
    status = AsyncMock(side_effect=[early, ClusterStatus(nodes=nodes, feature_level=level, healthy=True)])
    monkeypatch.setattr(Cluster, "start", AsyncMock())
    monkeypatch.setattr(Cluster, "status", status)
    monkeypatch.setattr(Node, "running", True)

    async with Cluster(tmp_path, feature_level=asked):
        assert status.await_count == 2
