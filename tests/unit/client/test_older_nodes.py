"""A node of an earlier version ignores new fields of a request. The client says so."""

import time

import pytest

from garbagetruck.client.errors import FeatureNotBuilt, GarbageTruckError
from garbagetruck.v1 import cleanup_pb2, resource_pb2
from tests.unit.client.fake_cluster import nodes, truck_of


async def test_hold_that_got_no_end_raises():
    async with nodes(1) as running, truck_of(running, time.monotonic_ns) as truck:
        running[0].answer("Hold", resource_pb2.HoldResponse(hold_id="h"))
        with pytest.raises(GarbageTruckError, match="without an end") as raised:
            await truck.resources.hold("r", reason="later", duration="60d")
    assert raised.value.metadata == {"hold_id": "h"}


async def test_preview_without_timers_warns_and_without_labels_raises(caplog):
    async with nodes(1) as running, truck_of(running, time.monotonic_ns) as truck:
        running[0].answer("Preview", cleanup_pb2.PreviewResponse(cleanups=[{"resource": "r"}]))
        assert [each.expected_end async for each in truck.cleanups.preview(within=60)] == [None]
        assert "omits resources whose timers" in caplog.text
        with pytest.raises(FeatureNotBuilt):
            await truck.cleanups.preview(within=60, labels={"owner": "ada"}).page("")
