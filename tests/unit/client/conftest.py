"""Fixtures of the client's tests: nodes that a test scripts, and a clock that it moves."""

from collections.abc import AsyncIterator

import pytest

from tests.unit.client.fake_cluster import FakeClock, Node, nodes
from tests.unit.client.idle_time import count_idle_time_only
from tests.unit.client.outages import Scene, scene_of
from tests.unit.client.restorable import TTL_S, Cluster


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> FakeClock:
    """A jump of this clock is like a suspend, which a heartbeat would notice only after a second."""
    monkeypatch.setattr("garbagetruck.client.session.heartbeat.CLOCK_CHECK_S_MAX", 0.01)
    return FakeClock()


@pytest.fixture
async def _idle_time() -> AsyncIterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        count_idle_time_only(patch)
        yield


@pytest.fixture
async def three(_idle_time) -> AsyncIterator[list[Node]]:
    async with nodes(3) as running:
        yield running


@pytest.fixture
async def node(_idle_time) -> AsyncIterator[Node]:
    async with nodes(1) as running:
        yield running[0]


@pytest.fixture
async def scene(clock: FakeClock, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Scene]:
    monkeypatch.setattr(
        "garbagetruck.client.connection.connection.CallBackoff.next_delay_s", lambda _, asked_s: asked_s or 0.01
    )
    monkeypatch.setattr("garbagetruck.client.session.heartbeat.RETRY_SHARE_MAX", 0.0002)
    monkeypatch.setattr("garbagetruck.client.session.holdings.KEEP_RETRY_S_MAX", 0.01)
    async with scene_of(clock) as built:
        yield built


@pytest.fixture
def cluster(node: Node) -> Cluster:
    """Served by `node`."""
    served = Cluster(ttl_ms=round(TTL_S * 1_000))
    served.serve(node)
    return served
