"""I9: nodes of two incarnations refuse each other, whichever of them dials."""

import random
from pathlib import Path

import pytest

from garbagetruck.cluster.raft.replica import Replica
from garbagetruck.cluster.raft.settings import Identity
from tests.integration.clock import loop_clock
from tests.integration.raft.replicas import IDS, PATIENCE_S, SETTINGS, Recorder, Trio, make_thread, trio
from tests.support.waiting import eventually

SHUT_OUT = {"another incarnation of the cluster", "refused by peer"}


async def start_restored(nodes: Trio, node_id: str, folder: Path) -> Replica:
    """The node of that name, restored, beside two of the former incarnation."""
    await nodes.stop(node_id)
    replica = Replica(
        identity=Identity("c", node_id, "disk-restored", incarnation=2),
        members=nodes.members_as_seen_by(node_id),
        founders=IDS,
        folder=folder,
        settings=SETTINGS,
        thread_factory=make_thread,
        monotonic_ns=loop_clock(),
        random=random.Random(),
    )
    await replica.start(Recorder(nodes.bell))
    return replica


async def refused(replica: Replica) -> None:
    await eventually(lambda: any(replica.refusals.get(cause) for cause in SHUT_OUT), PATIENCE_S)


@pytest.mark.parametrize("restored", ["n1", "n3"])
async def test_i9_two_incarnations_refuse_each_other(tmp_path: Path, restored: str) -> None:
    """n1 is called by both others first, n3 calls both."""
    async with trio(tmp_path) as nodes:
        await nodes.leader()
        replica = await start_restored(nodes, restored, tmp_path / "restored")
        try:
            for each in (replica, *nodes.replicas.values()):
                await refused(each)
            leader = await nodes.leader()
            nodes.propose(leader, b"goes on")
            await nodes.applied(b"goes on")
            assert not replica.status.connected
            assert (replica.status.leader, replica.status.commit_index) == (None, 1)
            assert all(restored not in each.status.connected for each in nodes.replicas.values())
        finally:
            await replica.stop()
