"""One node of three, alone: whatever it is asked, it says within the call's time that there is no leader."""

import asyncio
import itertools
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc import aio

from garbagetruck.cluster.config.loading import load_settings
from garbagetruck.cluster.local.layout import UpOptions, plan_cluster, write_node_configs
from garbagetruck.cluster.members.identity import DataFolder
from garbagetruck.v1 import header_pb2, lease_pb2, lease_pb2_grpc, namespace_pb2, namespace_pb2_grpc
from tests.cluster_fixtures.ports import free_base_port
from tests.support.one_node import Place, node_at
from tests.unit.api.stand import refusal

DEFAULT_TIMEOUT_S = 1.0
"""What the node gives a call that brings no deadline."""


@pytest.fixture
async def alone(tmp_path: Path) -> AsyncIterator[aio.Channel]:
    """A channel to n1 of three, whose peers were never started."""
    options = UpOptions(data_dir=tmp_path, nodes=3, base_port=free_base_port(3))
    cluster = plan_cluster(options, new_cluster_id="tests")
    write_node_configs(cluster, options)
    settings = load_settings(cluster.nodes[0].config, {"GARBAGETRUCK_API_TIMEOUT": f"{DEFAULT_TIMEOUT_S:g}s"}).settings
    place = Place(tmp_path, options.base_port)
    with DataFolder(settings.node.data_dir) as folder:
        identity = folder.open(cluster_id="tests", node_id="n1", bootstrap_disk_id="disk-1")
        node = node_at(place, settings, identity)
        await node.start()
        try:
            async with aio.insecure_channel(str(settings.api_listen)) as channel:
                yield channel
        finally:
            await node.stop()
    assert place.died == []


def acquire(channel: aio.Channel, timeout_s: float | None, request_id: str) -> Any:
    request = lease_pb2.AcquireRequest(resource="r", holder="h", ttl_ms=1_000, request_id=request_id)
    return lease_pb2_grpc.LeaseServiceStub(channel).Acquire(request, timeout=timeout_s)


def get_lease(channel: aio.Channel, timeout_s: float | None, request_id: str) -> Any:
    return lease_pb2_grpc.LeaseServiceStub(channel).GetLease(
        lease_pb2.GetLeaseRequest(lease_id="unknown"), timeout=timeout_s
    )


def renew(channel: aio.Channel, timeout_s: float | None, request_id: str) -> Any:
    request = lease_pb2.BatchRenewRequest(lease_ids=["a", "b"], request_id=request_id)
    return lease_pb2_grpc.LeaseServiceStub(channel).BatchRenew(request, timeout=timeout_s)


def set_namespace(channel: aio.Channel, timeout_s: float | None, request_id: str) -> Any:
    request = namespace_pb2.NamespaceServiceSetRequest(namespace="new", request_id=request_id)
    return namespace_pb2_grpc.NamespaceServiceStub(channel).Set(request, timeout=timeout_s)


@pytest.mark.long
async def test_no_leader_is_reported_within_timeout(alone):
    async def check(ask, timeout_s, request_id):
        took_s = 60
        while took_s >= (timeout_s or DEFAULT_TIMEOUT_S):  # this process may have been stalled
            began_s = time.monotonic()
            error = await refusal(ask(alone, timeout_s, request_id))
            if error.code is not grpc.StatusCode.DEADLINE_EXCEEDED:
                took_s = time.monotonic() - began_s
        assert (error.code, error.reason) == (grpc.StatusCode.UNAVAILABLE, "NO_LEADER"), (ask, error.message)
        assert error.retry is not None
        assert "garbagetruck-leader" not in error.trailing

    await alone.channel_ready()
    cases = itertools.product((acquire, get_lease, renew, set_namespace), (1.0, None), ("", "request-1"))
    async with asyncio.timeout(60):
        await asyncio.gather(*itertools.starmap(check, cases))
        await check(acquire, 0.1, "")


async def test_stale_read_fails_before_first_leader(alone: aio.Channel) -> None:
    request = lease_pb2.ListLeasesRequest(consistency=header_pb2.READ_CONSISTENCY_STALE)
    told = await refusal(lease_pb2_grpc.LeaseServiceStub(alone).ListLeases(request))
    assert told.reason == "NO_LEADER"
