"""The simulated storage outside the nodes: calls go wrong there until all is healed, and then no more."""

import random

from garbagetruck.base.units import NS_PER_S
from garbagetruck.chaos.simulator.network import Network
from garbagetruck.chaos.simulator.remote_storage import RemoteStorage
from garbagetruck.chaos.simulator.world import Process, ProcessClock, World
from garbagetruck.storage.errors import StorageTimedOut
from garbagetruck.storage.memory import MemoryStorage, Vault

CALLS = 300


def unanswered(seed: int, calm_from_ms: int) -> int:
    """How many of `CALLS` calls, one after the other."""
    world = World(seed)
    process = Process(world, "n1", ProcessClock(world, offset_ns=0, drift_ppm=0))
    storage = RemoteStorage(MemoryStorage(Vault(), "c1"), Network(world), process, world.random("depot"), calm_from_ms)
    lost: list[bool] = []

    async def call() -> None:
        for _ in range(CALLS):
            try:
                await storage.cluster_ids()
            except StorageTimedOut:
                lost.append(True)
            else:
                lost.append(False)

    process.loop.start(call())
    world.run_until(2 * CALLS * NS_PER_S)
    world.close_all()
    assert len(lost) == CALLS
    return sum(lost)


def test_storage_calls_hang_only_until_healed(seed: int) -> None:
    drawn = random.Random(seed).getrandbits(32)
    assert unanswered(drawn, calm_from_ms=3_600_000) > 0
    assert unanswered(drawn, calm_from_ms=0) == 0
