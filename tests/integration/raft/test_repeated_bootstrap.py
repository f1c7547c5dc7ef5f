"""A founder loses its disk and is bootstrapped again. It gets no vote, and its new log never mixes with the old one."""

from pathlib import Path

import pytest

from garbagetruck.cluster.raft.connections import FOUNDED_APART
from garbagetruck.cluster.raft.errors import FoundedTwice
from garbagetruck.cluster.raft.log import Role
from tests.integration.raft.replicas import IDS, Trio, trio
from tests.support.waiting import eventually

# A failing node may leak a connection that it had just accepted. A real process exits at that point.
pytestmark = pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")


async def ended_as_founded_twice(nodes: Trio, node_id: str) -> None:
    """Wait for the node's fatal error."""
    fatal = nodes.recorders[node_id].fatal
    await nodes.bell.until(lambda: bool(fatal))
    assert isinstance(fatal.pop(), FoundedTwice)
    await nodes.stop(node_id)


@pytest.mark.parametrize("lost", ["n1", "n3"], ids=["is called", "calls"])
async def test_i2_rebootstrapped_founder_exits_on_contact(tmp_path: Path, lost: str) -> None:
    rest = [each for each in IDS if each != lost]
    async with trio(tmp_path) as nodes:
        nodes.propose(await nodes.leader(), b"before")
        await nodes.applied(b"before")
        await nodes.stop(lost)
        await nodes.found_again(lost, folder="new", disk_id="another")
        await ended_as_founded_twice(nodes, lost)
        assert nodes.recorders[lost].payloads == []
        for node_id in rest:
            await nodes.stop(node_id)
        with pytest.raises(FoundedTwice):
            await nodes.found_again(lost, folder="new", disk_id="another")
        for node_id in rest:
            await nodes.start(node_id)
        nodes.propose(await nodes.leader(), b"after")
        await nodes.applied(b"before", b"after")


async def test_i3_second_bootstrap_never_mixes_logs(tmp_path: Path) -> None:
    """What cannot be prevented: n3 never ran before, and n1, which has everything, is away."""
    async with trio(tmp_path, starting=("n1", "n2")) as nodes:
        nodes.propose(await nodes.leader(), b"first")
        await nodes.applied(b"first")
        await nodes.stop("n1")
        await nodes.stop("n2")
        await nodes.start("n3")
        await nodes.found_again("n2", folder="new", disk_id="another")
        nodes.propose(await nodes.leader(), b"second")
        await nodes.applied(b"second")
        first = await nodes.start("n1")
        await ended_as_founded_twice(nodes, "n2")
        third = nodes.replicas["n3"]
        await eventually(lambda: first.refusals.get(FOUNDED_APART, 0) + third.refusals.get(FOUNDED_APART, 0) > 0)
        await nodes.bell.until(lambda: third.status.role is not Role.LEADER)
        assert nodes.recorders["n3"].payloads == [b"second"]
        assert nodes.recorders["n1"].payloads in ([], [b"first"]), "it has no majority that would tell it more"
        await nodes.bell.until(lambda: not first.status.connected and not third.status.connected)
