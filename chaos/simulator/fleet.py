"""Holders with sessions that are all cut off for up to three TTLs. The brakes must keep their objects.

If they share one namespace, that namespace's brake must engage. If there are two in each of several, only the fleet's
brake can. The promise applies only if all had a recent heartbeat, because a holder that went silent earlier may have
crashed. Two return late, after the others have released the brake. Streams keep some sessions alive through the cut.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from garbagetruck.base.units import NS_PER_S
from garbagetruck.chaos.simulator.oracle import Span
from garbagetruck.chaos.simulator.programs.channels import Transport
from garbagetruck.chaos.simulator.programs.program import Application, connect
from garbagetruck.chaos.simulator.store import STORE
from garbagetruck.chaos.simulator.world import Process, ProcessClock
from garbagetruck.client import Cleanup, GarbageTruckError, Lease, Truck

MEMBERS = ("f1", "f2", "f3", "f4", "f5", "f6")
TTL_S = 3.0
HEARD_S = 1.1
GRACE_S = 2.5
"""Longer than the time between the first and the last expiry of their leases."""
BEGINS_S = (1.5, 4.0)
CUT_S = (7.0, 10.0)
LATEST_S = 10
"""If they have not all had a recent heartbeat by then, they are not cut off."""
LOOK_S = 0.1
LATE_MEMBERS, LATE_S = 2, 7.0
"""Longer than the grace, and shorter than the brake's window."""
RESUMES = 0.2


class Fleet:
    """`namespaces` has that of each member. `promised` counts the objects that the brakes had to save."""

    def __init__(self, application: Application, transport: Transport) -> None:
        self._application = application
        self._world = application.world
        self._oracle = application.leases
        self._transport = transport
        self._apart = transport.network.apart
        self._chance = self._world.random("fleet")
        names = self._chance.choice((("fleet",), ("fleet-1", "fleet-2", "fleet-3")))
        self.namespaces = {name: names[position % len(names)] for position, name in enumerate(MEMBERS)}
        self._resuming = [name for name in MEMBERS[1:] if self._chance.happens(RESUMES)]
        self._leases: dict[str, Lease] = {}
        self._spans: list[Span] = []

    @property
    def promised(self) -> int:
        return len(self._spans)

    def start(self) -> None:
        for name in MEMBERS:
            process = Process(self._world, name, ProcessClock(self._world, offset_ns=NS_PER_S, drift_ppm=0))
            process.loop.start(self._run(process))
        self._after(self._chance.uniform(*BEGINS_S), self._cut)

    async def _run(self, process: Process) -> None:
        async with connect(process, self._transport.addresses) as truck:
            while self._world.now_ns < self._application.quit_ns:
                with suppress(GarbageTruckError):
                    await self._hold(truck.in_namespace(self.namespaces[process.name]), process.name)
                await asyncio.sleep(LOOK_S)

    async def _hold(self, truck: Truck, name: str) -> None:
        """Hold one object until the session is lost, or the programs quit."""
        key = f"fleet/{name}"
        store = self._application.stores.own
        async with (
            truck.session(holder=name, ttl=TTL_S, resume=name in self._resuming) as session,
            session.lease(key, cleanup=Cleanup(STORE, path=key)) as lease,
        ):
            if self._oracle.protected(lease.id) and store.write(key, lease.fencing_token):
                self._leases[name], self._application.oracle.written[key] = lease, lease.fencing_token
            with suppress(TimeoutError):
                async with asyncio.timeout((self._application.quit_ns - self._world.now_ns) / NS_PER_S):
                    await lease.lost
            while name in self._apart:  # noqa: ASYNC110 - a release would look like the end of its work
                await asyncio.sleep(LOOK_S)

    def _was_heard(self, name: str) -> bool:
        promise = self._oracle.model.by_lease.get(self._leases[name].id) if name in self._leases else None
        return promise is not None and promise.relied_on(self._world.now_ns + int((TTL_S - HEARD_S) * NS_PER_S))

    def _cut(self) -> None:
        if not all(map(self._was_heard, MEMBERS)):
            if self._world.now_ns < LATEST_S * NS_PER_S:
                self._after(LOOK_S, self._cut)
            return
        last_s = self._chance.uniform(*CUT_S)
        self._world.note(f"the fleet is cut off for {last_s:.1f} s")
        self._application.bitten["fleet"] += 1
        self._apart.update(MEMBERS)
        self._spans = [
            self._oracle.spare(f"fleet/{name}", "its holder was cut off with all others") for name in MEMBERS
        ]
        self._after(last_s, self._join_first)

    def _join_first(self) -> None:
        if not all(self._leases[name].id in self._oracle.ended for name in MEMBERS if name not in self._resuming):
            self._join()  # cluster time stood still, so no brake has engaged, and late members would count as crashed
            return
        self._world.note("most of the fleet is back")
        self._apart.difference_update(MEMBERS[LATE_MEMBERS:])
        for span in self._spans[LATE_MEMBERS:]:
            span.until_ns = self._world.now_ns
        self._after(min(LATE_S, max(0, self._application.quit_ns - self._world.now_ns) / NS_PER_S), self._join)

    def _join(self) -> None:
        self._world.note("the fleet is back")
        self._apart.difference_update(MEMBERS)
        for span in self._spans:
            span.until_ns = min(span.until_ns, self._world.now_ns)

    def _after(self, delay_s: float, action: Callable[[], None]) -> None:
        self._world.after(int(delay_s * NS_PER_S), action)
