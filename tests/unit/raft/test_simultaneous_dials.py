"""Two nodes that call each other: one connection is left, and both agree on which."""

import asyncio

from msgspec.structs import replace

from garbagetruck.cluster.raft import wire
from tests.unit.raft.stage import SETTINGS, Stage

FROM_N1 = wire.Hello(wire.PROTOCOL, "c", 1, "n1", "disk-n1", "n2", wire.FORMAT)
FROM_N2 = replace(FROM_N1, node_id="n2", disk_id="disk-n2", to="n1")


def test_lower_id_is_accepted_if_not_connected(stage: Stage) -> None:
    """The greater one may not know where it is, or that there is such a node."""
    node = stage.node("n2", connected=False)
    link = node.accept()
    link.hear(FROM_N1)
    assert link.is_open
    assert node.connections.connected == {"n1"}
    assert not node.connections.vacant["n1"].is_set()


def test_higher_id_refuses_duplicate_connection(stage: Stage) -> None:
    node = stage.node("n2", connected=False)
    own = node.dial("n1")
    early, late = node.accept(), node.accept()
    early.hear(FROM_N1)
    own.hear(FROM_N1)
    late.hear(FROM_N1)
    assert early.sent == late.sent == [wire.Refused("connected already")]
    assert (early.is_open, late.is_open, own.is_open) == (False, False, True)
    assert node.connections.connected == {"n1"}


def test_lower_id_drops_own_duplicate_connection(stage: Stage) -> None:
    node = stage.node("n1", connected=False)
    own, called = node.dial("n2"), node.accept()
    called.hear(FROM_N2)
    own.hear(wire.Refused("connected already"))
    assert (own.is_open, called.is_open) == (False, True)
    assert node.connections.connected == {"n2"}
    assert not node.connections.vacant["n2"].is_set()


async def test_i2_late_dial_of_lower_id_replaces_connection(stage: Stage) -> None:
    """It has lost that connection, or runs on a copy of the folder. Connecting first must not shut it out."""
    node = stage.node("n2", connected=False)
    former = node.dial("n1")
    former.hear(FROM_N1)
    dialling = asyncio.create_task(node.connections.vacant["n1"].wait())
    await asyncio.sleep(0)  # it waits: also a vacancy of a moment would wake it
    for _ in range(2):
        stage.clock.advance(SETTINGS.handshake_ms_max)
        later = node.accept()
        later.hear(FROM_N1)
        assert (former.is_open, later.is_open) == (False, True)
        assert node.connections.connected == {"n1"}
        former = later
    await asyncio.sleep(0)
    assert not dialling.done(), "nobody is to be called"
    dialling.cancel()
