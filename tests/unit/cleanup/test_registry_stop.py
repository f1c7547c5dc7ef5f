"""The registry stops, whatever its handlers do with a cancellation."""

import asyncio

from garbagetruck.cluster.cleanup.registry import HandlerRegistry, Registered
from garbagetruck.cluster.handlers.settings import HandlerSettings
from tests.unit.cleanup.fakes import ProbeHandler


class HangsWhenCancelled(ProbeHandler):
    looking = None

    async def identify_stores(self):
        if self.looking is None:
            return {}
        self.looking.set()
        try:
            return await asyncio.Future()
        finally:
            await asyncio.Future()  # as a driver that waits for its server to confirm


async def test_stop_ends_a_look_that_outlasts_its_cancellation(monkeypatch):
    monkeypatch.setattr("garbagetruck.cluster.cleanup.registry.CANCEL_AGAIN_S", 0.01)
    handler = HangsWhenCancelled()
    registry = HandlerRegistry([Registered(HandlerSettings(name="probe", kind="probe", options={}), handler)])
    await registry.start()
    handler.looking = asyncio.Event()
    registry.poll_now("probe")
    await handler.looking.wait()
    await asyncio.wait_for(registry.stop(), 5)
