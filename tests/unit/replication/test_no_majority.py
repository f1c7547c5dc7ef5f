"""Asked while nothing can be decided, a node says which it is: no leader, no majority, or not caught up yet."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from garbagetruck.cluster.errors import NoLeader, NoQuorum, OutcomeUnknown, Starting
from garbagetruck.cluster.gateway import Consistency
from garbagetruck.cluster.machine.records.outcomes import LeaseGranted
from garbagetruck.cluster.replication.peers.wire import FailureResponse, PeerRequest, PeerResponse, SubmitRequest
from tests.unit.replication.gateway_rig import Node, ScriptedPeer
from tests.unit.replication.rig import acquire, turns

TIMEOUT_S = 1.0
SILENCE_MS = 1_000
"""Longer than a leader accepts operations without an answer from a majority."""

Ask = Callable[[Node], Awaitable[object]]


@pytest.fixture(autouse=True)
async def fast_time():
    """Timeouts take no real time."""

    async def advance():
        while True:
            await turns()
            asyncio.get_running_loop().advance(0.01)

    advancing = asyncio.create_task(advance())
    yield
    advancing.cancel()


def submit(node: Node) -> Awaitable[object]:
    return node.gateway.submit((acquire(1),), timeout_s=TIMEOUT_S)


def read(node: Node) -> Awaitable[object]:
    return node.gateway.read(Consistency.LINEARIZABLE, timeout_s=TIMEOUT_S)


def elapsed_s(started_s: float) -> float:
    return asyncio.get_running_loop().time() - started_s


async def silenced(node: Node) -> None:
    """Make `node` lead, and its peers silent for a while."""
    await node.lead()
    node.log.confirms = False
    node.log.automatic = False
    await turns()
    node.monotonic.advance_ms(SILENCE_MS)


@pytest.mark.parametrize("ask", [submit, read])
async def test_no_leader_is_raised_within_timeout(node: Node, ask: Ask) -> None:
    started_s = asyncio.get_running_loop().time()
    with pytest.raises(NoLeader):
        await ask(node)
    assert elapsed_s(started_s) < TIMEOUT_S


@pytest.mark.parametrize("ask", [submit, read])
async def test_i8_isolated_leader_raises_no_quorum_in_time(node: Node, ask: Ask) -> None:
    await silenced(node)
    before = len(node.log.proposed)
    started_s = asyncio.get_running_loop().time()
    with pytest.raises(NoQuorum):
        await ask(node)
    assert elapsed_s(started_s) < TIMEOUT_S
    assert node.queue.waiting_operations == 0
    assert len(node.log.proposed) == before, "nothing is handed to a log that cannot commit it"


async def test_i8_isolated_leader_refuses_linearizable_read(node: Node) -> None:
    await node.lead()
    node.log.confirms = False
    with pytest.raises(NoQuorum):
        await node.gateway.read(Consistency.LINEARIZABLE, timeout_s=0.1)
    stale = await node.gateway.read(Consistency.STALE, timeout_s=0.1)
    assert stale.applied_index == node.applier.applied_index
    assert stale.age_ms >= 0


async def test_i11_proposed_write_has_unknown_outcome(node: Node) -> None:
    await node.lead()
    await node.create()
    node.log.automatic = False
    with pytest.raises(OutcomeUnknown):
        await submit(node)


async def test_call_waits_through_brief_quorum_loss(node: Node) -> None:
    await node.lead()
    await node.create()
    node.log.confirms = False
    await turns()
    node.monotonic.advance_ms(SILENCE_MS)
    task = asyncio.create_task(node.gateway.submit((acquire(1),), timeout_s=20))
    await turns()
    assert not task.done()
    assert not node.leadership.has_recent_majority_contact
    node.log.confirms = True
    node.log.echo()
    assert isinstance((await task)[0], LeaseGranted)


@pytest.mark.parametrize("ask", [submit, read])
async def test_uncommitted_first_entry_raises_no_quorum(node: Node, ask: Ask) -> None:
    node.log.automatic = False
    node.log.lead(1)
    with pytest.raises(NoQuorum):
        await ask(node)


async def test_forwarded_request_gets_no_quorum(node: Node) -> None:
    await silenced(node)
    response = await node.handler.handle(SubmitRequest(1, b"", 1_000))
    assert isinstance(response, FailureResponse)
    assert response.reason == "NO_QUORUM"


@pytest.mark.parametrize("ask", [submit, read])
async def test_follower_relays_no_quorum(node: Node, ask: Ask) -> None:
    node.link.handlers["n2"] = ScriptedPeer(*["NO_QUORUM"] * 100)
    node.log.follow(2, "n2")
    started_s = asyncio.get_running_loop().time()
    with pytest.raises(NoQuorum) as caught:
        await ask(node)
    assert elapsed_s(started_s) < TIMEOUT_S
    assert caught.value.leader == "127.0.0.1:7102"


class SilentPeer:
    """A leader elsewhere that is stopped."""

    async def handle(self, request: PeerRequest) -> PeerResponse:
        await asyncio.Event().wait()


async def test_read_from_silent_leader_raises_no_leader(node: Node) -> None:
    node.link.handlers["n2"] = SilentPeer()
    node.log.follow(2, "n2")
    with pytest.raises(NoLeader, match="n2, did not answer in time"):
        await read(node)


async def test_lagging_follower_read_raises_starting(node: Node) -> None:
    node.link.handlers["n2"] = ScriptedPeer("index")
    node.log.follow(2, "n2")
    node.log.commit_foreign(b"unreadable, but an entry")
    with pytest.raises(Starting, match="it has applied 1 of 3"):
        await read(node)
