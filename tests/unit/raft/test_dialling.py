"""Who is called, and when."""

import asyncio
import random
from itertools import cycle
from typing import override

from garbagetruck.cluster.raft.connections import Admission, Peering
from garbagetruck.cluster.raft.network import LinkOwner, Network, Refusals
from garbagetruck.cluster.raft.settings import Identity, RaftMember, RaftSettings
from tests.unit.raft.links import NOBODY
from tests.unit.raft.stage import Stage

QUICK = RaftSettings(
    heartbeat_ms=10,
    election_timeout_ms_min=40,
    election_timeout_ms_max=60,
    leader_fallback_ms=30,
    connection_retry_ms=10,
    connection_retry_ms_max=40,
)
TURNS = 10
"""Of the loop: more than it takes to call somebody without waiting."""


class NobodyAnswers(Network):
    """Notes which addresses were called."""

    def __init__(self) -> None:
        self.called: set[str] = set()

    @override
    async def listen(self, own: RaftMember, owner: LinkOwner) -> None:
        """Nobody calls."""

    @override
    async def dial(self, peer: RaftMember, owner: LinkOwner) -> None:
        self.called.add(peer.address)
        raise ConnectionRefusedError

    @override
    async def close(self) -> None:
        """Nothing is open."""


async def dialler(stage, network, bugs, own_id="n1", *, start_ms=0):
    identity = Identity("c", own_id, "disk")
    peering = Peering(
        identity=identity,
        members=[RaftMember(each, f"127.0.0.1:{each[1]}") for each in (own_id, "n3")],
        make_admission=lambda peer_ids: Admission(identity, peer_ids, None),
        settings=QUICK,
        refusals=Refusals(own_id, stage.clock.monotonic_ns),
        monotonic_ns=stage.clock.monotonic_ns,
        random=random.Random(1),
        listener=NOBODY,
        on_bug=bugs.append,
    )
    stage.clock.advance(start_ms)
    await peering.start(network)
    return peering


async def test_peer_with_alternating_addresses_is_dialled(
    stage: Stage,
) -> None:
    """As long as it is missing, the configuration's address takes its turn with the one that the records tell."""
    network, bugs = NobodyAnswers(), list[BaseException]()
    calling = await dialler(stage, network, bugs)
    places = {"127.0.0.1:1", "127.0.0.1:2"}
    turn_ms = QUICK.fallback_dial_delay_ms // 2
    for place, _ in zip(cycle(sorted(places)), range(8), strict=False):
        calling.set_members([RaftMember("n3", place)])
        await asyncio.sleep(turn_ms / 1_000)
        stage.clock.advance(turn_ms)
    await calling.stop_connecting()
    assert (network.called, bugs) == (places, [])


async def test_slow_start_still_waits_for_higher_id_to_dial(stage: Stage) -> None:
    network, bugs = NobodyAnswers(), list[BaseException]()
    calling = await dialler(stage, network, bugs, "n2", start_ms=60_000)
    calling.set_members([RaftMember("n1", "127.0.0.1:1"), RaftMember("n3", "127.0.0.1:3")])
    for _ in range(TURNS):
        await asyncio.sleep(0)
    await calling.stop_connecting()
    assert (network.called, bugs) == ({"127.0.0.1:1"}, []), "the lesser one at once, the greater one not yet"
