"""Holders with sessions that are all cut off for up to three TTLs. The brakes must keep their objects.

If they share one namespace, that namespace's brake must engage. If there are two in each of several, only the fleet's
brake can. The promise applies only if all had a heartbeat in the last second, because a holder that went silent earlier
may have crashed. Two return late, after the others have released the brake.
"""

import asyncio
from collections.abc import Sequence

from typing_extensions import override

from garbagetruck.base.units import NS_PER_MS, NS_PER_S
from garbagetruck.chaos.simulator.clients import Client
from garbagetruck.chaos.simulator.network import Network
from garbagetruck.chaos.simulator.oracle import Oracle
from garbagetruck.chaos.simulator.world import World
from garbagetruck.cluster.machine.model import BrakeSettings, FleetSettings

MEMBERS = ("f1", "f2", "f3", "f4", "f5", "f6")
TTL_MS = 3_000
HEARTBEAT_S = 0.7
GRACE_MS = 2_500
"""Longer than the time between the first and the last expiry of their leases."""
CUT_MS = (7_000, 10_000)
BEGINS_MS = (3_000, 6_000)
LATEST_MS = 8_000
"""If they have not all had a recent heartbeat by then, they are cut off without a promise."""
LOOK_MS = 100
LATE_MEMBERS = 2
LATE_MS = 7_000
"""Longer than the grace, and shorter than the brake's window."""
WHY = "its holder was cut off with all others"

OWN_BRAKE = BrakeSettings(enabled=True, holders_min=3, share=0.5, window_ms=10_000)
FLEET_BRAKE = FleetSettings(enabled=True, holders_min=3, share=0.5)


class FleetClient(Client):
    """One holder that leases two objects for as long as it runs."""

    session_id = ""

    @override
    async def _work_loop(self) -> None:
        while not self._stopping:
            session_id, _ = await self._open_session(TTL_MS)
            leases = [await self._acquire(key, session_id=session_id) for key in self._keys] if session_id else []
            if leases and all(lease is not None and self._write(lease) for lease in leases):
                self.session_id = session_id
            renewed = bool(session_id)
            while renewed and not self._stopping:
                await asyncio.sleep(HEARTBEAT_S)
                renewed = await self._renew_session(session_id)
            self.session_id = ""
            await asyncio.sleep(0.1)

    def was_heard(self) -> bool:
        """Whether all that it has is leased, and its last heartbeat was answered and is no older than a second."""
        heard_ns = self._oracle.heard_ns(self.session_id, TTL_MS) if self.session_id else 0
        return bool(self.session_id) and heard_ns > self._world.now_ns - NS_PER_S


class Fleet:
    """All members and their keys. `promised` counts the objects that the brakes had to save."""

    def __init__(
        self, world: World, network: Network, oracle: Oracle, members: Sequence[FleetClient], keys: Sequence[str]
    ) -> None:
        self._world = world
        self._network = network
        self._oracle = oracle
        self._keys = keys
        self._members = members
        self._chance = world.random("fleet-cut")
        self.promised = 0

    def schedule(self, quit_ms: int) -> None:
        """All are back by `quit_ms`, when an operator releases the brakes."""
        self._quit_ns = quit_ms * NS_PER_MS
        self._world.after(self._chance.randint(*BEGINS_MS) * NS_PER_MS, self._cut)

    def _cut(self) -> None:
        heard = all(member.was_heard() for member in self._members)
        if not heard and self._world.now_ns < LATEST_MS * NS_PER_MS:
            self._world.after(LOOK_MS * NS_PER_MS, self._cut)
            return
        last_ms = self._chance.randint(*CUT_MS)
        self._world.note(f"fleet cut off for {last_ms} ms, {'all' if heard else 'not all'} heard before")
        self._network.apart.update(member.name for member in self._members)
        if heard:
            self.promised = len(self._keys)
            for key in self._keys:
                self._oracle.spare(key, WHY)
        self._world.after(last_ms * NS_PER_MS, self._join_first)

    def _join_first(self) -> None:
        leases = [each for key in self._keys for each in self._oracle.model.by_key.get(key, ())]
        if not all(each.lease_id in self._oracle.ended for each in leases):
            self._join()  # cluster time stood still, so no brake has engaged, and late members would count as crashed
            return
        self._world.note("most of the fleet is back")
        self._network.apart.difference_update(member.name for member in self._members[LATE_MEMBERS:])
        self._world.after(min(LATE_MS * NS_PER_MS, self._quit_ns - self._world.now_ns), self._join)

    def _join(self) -> None:
        self._world.note("fleet is back")
        self._network.apart.difference_update(member.name for member in self._members)
        for key in self._keys:
            self._oracle.spare_no_more(key, WHY)
