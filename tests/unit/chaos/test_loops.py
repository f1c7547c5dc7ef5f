"""What a simulated loop does with the tasks that are left when the world ends."""

import asyncio
from contextlib import asynccontextmanager

from garbagetruck.base.units import NS_PER_S
from garbagetruck.chaos.simulator.world import Process, ProcessClock, World


def test_shutdown_unwinds_task_blocked_in_aexit():
    steps = []

    @asynccontextmanager
    async def slow_to_end():
        try:
            yield
            steps.append("waiting")
            await asyncio.Event().wait()
        finally:
            try:
                await asyncio.Event().wait()
            finally:
                steps.append("unwound")

    async def task():
        async with slow_to_end():
            pass

    world = World(1)
    Process(world, "n1", ProcessClock(world, offset_ns=0, drift_ppm=0)).loop.start(task())
    world.run_until(NS_PER_S)
    assert steps == ["waiting"]
    world.close_all()
    assert steps == ["waiting", "unwound"]
