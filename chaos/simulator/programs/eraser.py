"""A simulated operator who erases what the programs have just written, and cancels some of those erasures.

A thing may be leased, handed over, kept, untracked or cleaned by then. The eraser also writes things under long timers.
"""

import asyncio
import itertools
from collections.abc import Sequence
from contextlib import suppress

from garbagetruck.chaos.simulator.programs.program import OPERATOR, Application, connect
from garbagetruck.chaos.simulator.programs.stores import BUCKET, ROW, key_of_target
from garbagetruck.chaos.simulator.programs.temporary import PART
from garbagetruck.chaos.simulator.store import STORE
from garbagetruck.chaos.simulator.world import Process, ProcessClock
from garbagetruck.client import (
    Cleanup,
    GarbageTruckError,
    NotErased,
    OutcomeUnknown,
    ResourceNotFound,
    ServerFault,
    Truck,
)
from garbagetruck.v1.erasure_pb2 import Thing

AT_ONCE = 3
LATEST = 10
"""The eraser picks from this many most recent things, so that it meets the programs that still use them."""
PAUSE_S = (0.1, 1.5)
TIMEOUT_S = 3.0
LONG_TIMER_S = 7_200
LONG_TIMER_SHARE = 0.15
CANCEL_SHARE = 0.35
CANCEL_AFTER_S = (0.0, 0.02, 0.3, 2.0)
REASON = "somebody wants it gone"


class Eraser:
    """Erases things until the programs quit, and then removes what its erasures wait for."""

    def __init__(self, application: Application, endpoints: Sequence[str]) -> None:
        self._application = application
        self._world = application.world
        self._oracle = application.erasures
        self._store = application.stores.own
        self._endpoints = endpoints
        self._process = Process(self._world, "eraser", ProcessClock(self._world, offset_ns=0, drift_ppm=0))
        self._chance = self._world.random("eraser")
        self._numbers = itertools.count()

    def start(self) -> None:
        self._process.loop.start(self._run())

    async def _run(self) -> None:
        async with connect(self._process, self._endpoints, grant=OPERATOR) as truck:
            erasing = [self._erase_until_quit(truck) for _ in range(AT_ONCE)]
            await asyncio.gather(*erasing, self._help_erasures_to_end(truck))

    async def _erase_until_quit(self, truck: Truck) -> None:
        while self._world.now_ns < self._application.quit_ns:
            try:
                if self._chance.happens(LONG_TIMER_SHARE):
                    await self._erase_under_long_timer(truck)
                elif things := self._list_recent_things():
                    await self._erase_and_maybe_cancel(truck, self._chance.choice(things))
            except ServerFault as error:
                self._world.fail(f"the eraser meets a bug: {error.message}")
            except GarbageTruckError as error:
                self._world.note(f"the eraser fails: {error!r}")
            await asyncio.sleep(self._chance.uniform(*PAUSE_S))

    def _list_recent_things(self) -> Sequence[str]:
        """Return URLs and names of resources. A row has no URL."""
        oracle = self._application.oracle
        keys = [each for each in oracle.written if not each.endswith(ROW)][-LATEST:]
        urls = [f"{BUCKET}/{each}/" if each + PART in oracle.written else f"{BUCKET}/{each}" for each in keys]
        names = [min(each) for each in oracle.names.values()][-LATEST // 2 :]
        return [*urls, *names]

    async def _erase_under_long_timer(self, truck: Truck) -> None:
        thing = f"archives/{next(self._numbers)}"
        lease = await truck.acquire(thing, ttl=LONG_TIMER_S, cleanup=Cleanup(STORE, path=thing))
        self._store.write(thing, lease.fencing_token)
        await self._erase_and_maybe_cancel(truck, thing)
        await asyncio.sleep(self._chance.uniform(*PAUSE_S))
        await truck.release(lease)

    async def _erase_and_maybe_cancel(self, truck: Truck, text: str) -> None:
        """Take the steps of `Truck.erase`, with a cancellation between them at times."""
        erasing = truck.erasing
        asked_ns = self._world.now_ns
        before = self._store.list_versions()
        self._world.note(f"the eraser asks for {text}")
        try:
            erasure = await erasing.mark(Thing(text=text), REASON, erasing.start_deadline(TIMEOUT_S))
        except ResourceNotFound as error:
            if any(each.field == "id" for each in error.violations):
                self._oracle.check_reported_lost(text, asked_ns)
            raise
        if self._chance.happens(CANCEL_SHARE):
            await asyncio.sleep(self._chance.choice(CANCEL_AFTER_S))
            with suppress(GarbageTruckError):
                await erasing.cancel(Thing(text=text), "a mistake", erasing.start_deadline(TIMEOUT_S))
        try:
            await erasing.wait(erasure, erasing.start_deadline(TIMEOUT_S))
        except NotErased as error:
            self._world.note(f"the eraser hears: {error.message}")
        except OutcomeUnknown:
            self._oracle.check_reported_lost(erasure.resource, asked_ns)
        else:
            self._oracle.check_called_erased([key_of_target(each.target) for each in erasure.targets], before)

    async def _help_erasures_to_end(self, truck: Truck) -> None:
        """Once the programs have quit, take back the commits that hold marked things, and erase dead letters again."""
        erasing = truck.erasing
        while True:
            await asyncio.sleep(1)
            if self._world.now_ns < self._application.quit_ns:
                continue
            for mark in self._oracle.standing.values():
                self._store.confirmed.difference_update(mark.things)
                self._application.oracle.take_back_commit(mark.things)
            for resource in sorted(self._oracle.interrupted):
                with suppress(GarbageTruckError):
                    await erasing.mark(Thing(text=resource), REASON, erasing.start_deadline(TIMEOUT_S))
