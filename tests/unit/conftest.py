"""What every unit test gets, and the core of a node for those that ask."""

import asyncio
import gc
import signal
from collections.abc import AsyncIterator

import pytest

from tests.unit.replication.gateway_rig import Node
from tests.unit.replication.rig import Rig
from tests.unit.steady_loop import SteadyLoop


@pytest.fixture(autouse=True)
def _steady_loops(request, monkeypatch):
    """For asynchronous tests and for `asyncio.run`. The client's tests manage their own clocks."""
    if request.path.parent.name != "client":
        monkeypatch.setattr(asyncio.events, "new_event_loop", SteadyLoop)


@pytest.fixture(autouse=True)
def _process_as_it_was():
    """Some tests call a program's `main`, which takes the process for its own."""
    thresholds, on_termination = gc.get_threshold(), signal.getsignal(signal.SIGTERM)
    yield
    gc.set_threshold(*thresholds)
    signal.signal(signal.SIGTERM, on_termination)


@pytest.fixture
async def rig() -> AsyncIterator[Rig]:
    """A node whose log commits by itself; not yet a leader."""
    rig = Rig()
    await rig.start()
    yield rig
    await rig.stop()


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    """The same node, up to its gateway."""
    node = Node()
    await node.start()
    yield node
    await node.stop()
