"""Tests the brakes with a *fleet*: six holders with sessions, which are all disconnected together for about three TTLs.

The brakes must prevent the deletion of their objects. If the holders share one namespace, that namespace's brake must
engage. If they are spread over several namespaces, two in each, only the cluster-wide brake can engage.

The objects are guaranteed to survive only if every holder had a recent heartbeat, because a holder that went silent
earlier may have crashed.

Two holders reconnect late, after the return of the others has released the brake. Some sessions survive the
disconnection, because their streams to the cluster keep them alive.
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
HEARTBEAT_AGE_S_MAX = 1.1
"""The greatest age at which a holder's last heartbeat still counts as recent."""
GRACE_S = 2.5
"""The grace for the resources of the holders that the simulation disconnects together.

It is longer than the time between the first and the last expiry of these holders' leases.
"""
BEGINS_S = (1.5, 4.0)
CUT_S = (7.0, 10.0)
LATEST_S = 10
"""The latest time at which the simulation disconnects all holders from the cluster.

It does so only when every holder has had a recent heartbeat. If that has not happened by this time, all stay connected.
"""
POLL_S = 0.1
LATE_MEMBERS = 2
LATE_S = 7.0
"""How much later than the other holders the two late holders reconnect.

The delay is longer than the grace, but no longer than the time window within which the brake counts expiries.
"""
RESUME_SHARE = 0.2
"""The probability that a holder opens its session with `resume`, so that it takes its leases again after an expiry."""


class Fleet:
    """A group of holders that lose the network together. `namespaces` maps each holder to its namespace."""

    def __init__(self, application: Application, transport: Transport) -> None:
        self._application = application
        self._world = application.world
        self._oracle = application.leases
        self._transport = transport
        self._apart = transport.network.apart
        self._chance = self._world.random("fleet")
        names = self._chance.choice((("fleet",), ("fleet-1", "fleet-2", "fleet-3")))
        self.namespaces = {name: names[position % len(names)] for position, name in enumerate(MEMBERS)}
        self._resuming = [name for name in MEMBERS[1:] if self._chance.happens(RESUME_SHARE)]
        self._leases: dict[str, Lease] = {}
        self._spans: list[Span] = []

    @property
    def protected_object_count(self) -> int:
        """The number of objects that the brakes had to protect."""
        return len(self._spans)

    def start(self) -> None:
        for name in MEMBERS:
            process = Process(self._world, name, ProcessClock(self._world, offset_ns=NS_PER_S, drift_ppm=0))
            process.loop.start(self._run(process))
        self._call_later(self._chance.uniform(*BEGINS_S), self._disconnect_all)

    async def _run(self, process: Process) -> None:
        async with connect(process, self._transport.addresses) as truck:
            while self._world.now_ns < self._application.quit_ns:
                with suppress(GarbageTruckError):
                    await self._hold_object(truck.in_namespace(self.namespaces[process.name]), process.name)
                await asyncio.sleep(POLL_S)

    async def _hold_object(self, truck: Truck, name: str) -> None:
        """Lease and write one object, and hold the lease until it is lost or the programs quit."""
        key = f"fleet/{name}"
        store = self._application.stores.own
        async with (
            truck.session(holder=name, ttl=TTL_S, resume=name in self._resuming) as session,
            session.lease(key, cleanup=Cleanup(STORE, path=key)) as lease,
        ):
            if self._oracle.is_protected(lease.id) and store.write(key, lease.fencing_token):
                self._leases[name] = lease
                self._application.oracle.written[key] = lease.fencing_token
            with suppress(TimeoutError):
                async with asyncio.timeout((self._application.quit_ns - self._world.now_ns) / NS_PER_S):
                    await lease.lost
            while name in self._apart:  # noqa: ASYNC110 - a release would look like the end of its work
                await asyncio.sleep(POLL_S)

    def _has_recent_heartbeat(self, name: str) -> bool:
        """Return True if the holder has a lease that was renewed within the last `HEARTBEAT_AGE_S_MAX`."""
        promise = self._oracle.model.by_lease.get(self._leases[name].id) if name in self._leases else None
        return promise is not None and promise.is_relied_on_at(
            self._world.now_ns + int((TTL_S - HEARTBEAT_AGE_S_MAX) * NS_PER_S)
        )

    def _disconnect_all(self) -> None:
        """Disconnect all holders from the cluster if each has had a recent heartbeat.

        Otherwise try again shortly, unless the simulated time has reached `LATEST_S`.
        """
        if not all(map(self._has_recent_heartbeat, MEMBERS)):
            if self._world.now_ns < LATEST_S * NS_PER_S:
                self._call_later(POLL_S, self._disconnect_all)
            return
        last_s = self._chance.uniform(*CUT_S)
        self._world.note(f"the fleet is cut off for {last_s:.1f} s")
        self._application.bitten["fleet"] += 1
        self._apart.update(MEMBERS)
        self._spans = [
            self._oracle.forbid_cleanup(f"fleet/{name}", "its holder was cut off with all others") for name in MEMBERS
        ]
        self._call_later(last_s, self._reconnect_all_but_late_holders)

    def _reconnect_all_but_late_holders(self) -> None:
        """Reconnect the disconnected holders, except those that are meant to return late. Schedule their return."""
        if not all(self._leases[name].id in self._oracle.ended for name in MEMBERS if name not in self._resuming):
            # Cluster time stood still, so some leases have not expired, and no brake has engaged. Without a brake,
            # a holder that returned late would be treated as crashed.
            self._reconnect_all()
            return
        self._world.note("most of the fleet is back")
        self._apart.difference_update(MEMBERS[LATE_MEMBERS:])
        for span in self._spans[LATE_MEMBERS:]:
            span.until_ns = self._world.now_ns
        until_quit_s = max(0, self._application.quit_ns - self._world.now_ns) / NS_PER_S
        self._call_later(min(LATE_S, until_quit_s), self._reconnect_all)

    def _reconnect_all(self) -> None:
        self._world.note("the fleet is back")
        self._apart.difference_update(MEMBERS)
        for span in self._spans:
            span.until_ns = min(span.until_ns, self._world.now_ns)

    def _call_later(self, delay_s: float, action: Callable[[], None]) -> None:
        self._world.after(int(delay_s * NS_PER_S), action)
