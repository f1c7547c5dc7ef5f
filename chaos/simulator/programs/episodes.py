"""Faults that last through several steps of the operator: alarms and quotas, changes of handlers, and a restore.

Those of one lane follow each other. The lanes run side by side, and beside all other faults.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial

from garbagetruck.base.units import MIB
from garbagetruck.chaos.simulator.nodes import leads, node_of
from garbagetruck.chaos.simulator.programs.channels import Transport
from garbagetruck.chaos.simulator.programs.faults import BETWEEN_S, LAST_S, RESET, ProgramFaults
from garbagetruck.chaos.simulator.programs.operator import Operator, insist
from garbagetruck.chaos.simulator.programs.program import RETURN_S, TTL_S, Application, Program, connect
from garbagetruck.chaos.simulator.programs.restore import Disaster
from garbagetruck.chaos.simulator.programs.stores import NONE, OTHER
from garbagetruck.chaos.simulator.raft.host import Host
from garbagetruck.chaos.simulator.remote_storage import REMOTE_STORAGE
from garbagetruck.chaos.simulator.store import STORE
from garbagetruck.client import GarbageTruckError, Limits, Refused, Truck

ALARMS = ("disk_alarm", "memory_alarm")
QUOTAS = ("leases_quota", "sessions_quota", "rate")
PRESSURES = (*ALARMS, *QUOTAS)
OF_STORES = ("other_store", "no_store", "reload", "reconfigure", "no_handler", "second_name", "move")
RESTORE = "restore"
EPISODES = (*PRESSURES, *OF_STORES, RESTORE)
LANES = (ALARMS, QUOTAS, (*OF_STORES, *(RESTORE,) * len(OF_STORES)))
"""A restore is as likely as any change of the handlers."""

SILENT_S = (1.1 * TTL_S, 1.4 * TTL_S)
"""How long a program is cut off under an alarm or quota: its session expires, and the long grace does not."""
FULL_DISK_BYTES = 64 * MIB
FULL = 1
AMPLE = 100_000
LIMITS = ("leases_max", "leases_per_holder_max", "sessions_max")
LAG_S, DOWN_S = (0.5, 6.0), (0.2, 1.5 * TTL_S)
"""How much a backup lacks, and how long the restore takes."""
LOOK_S = 0.1
SECOND_NAME = "second"


class Episodes:
    """Draws from `kinds`. It runs in the operator's process."""

    _truck: Truck

    def __init__(
        self,
        application: Application,
        transport: Transport,
        faults: ProgramFaults,
        operator: Operator,
        disaster: Disaster,
        kinds: Collection[str],
    ) -> None:
        self._application = application
        self._world = application.world
        self._stores = application.stores
        self._transport = transport
        self._hosts = transport.hosts
        self._faults = faults
        self._operator = operator
        self._disaster = disaster
        self._kinds = {*kinds}
        self._chance = self._world.random("episodes")
        self.is_over = False

    async def run(self, truck: Truck) -> None:
        self._truck = truck
        await asyncio.gather(*map(self._follow, LANES))
        self.is_over = True

    async def _follow(self, lane: Sequence[str]) -> None:
        await asyncio.sleep(self._chance.uniform(*BETWEEN_S))
        while (kinds := [each for each in lane if each in self._kinds]) and not self._has_quit():
            if (kind := self._chance.choice(kinds)) in OF_STORES:
                await _until(lambda: self._is_recorded() or self._has_quit())
            if not self._has_quit():
                self._world.note(f"episode {kind} begins")
                self._application.bitten[kind] += await getattr(self, kind)()
                self._world.note(f"episode {kind} ends")
            await asyncio.sleep(0 if self._has_quit() else self._chance.uniform(*BETWEEN_S))

    def _has_quit(self) -> bool:
        return self._world.now_ns >= self._application.quit_ns

    # -- Alarms and quotas. Each bites if a program that resumes comes back under it, with a running block -------------

    async def disk_alarm(self) -> bool:
        with _changed(self._chance.choice(self._hosts).disk, "capacity_bytes", FULL_DISK_BYTES):
            return await self._come_back()

    async def memory_alarm(self) -> bool:
        with _changed(self._chance.choice(self._hosts), "is_low_on_memory", to=True):
            return await self._come_back()

    async def leases_quota(self) -> bool:
        return await self._under_quota(self._chance.choice(LIMITS[:2]))

    async def sessions_quota(self) -> bool:
        return await self._under_quota("sessions_max")

    async def _under_quota(self, limit: str) -> bool:
        await insist(partial(self._truck.namespaces.set, limits=Limits(**{limit: FULL})))
        has_bitten = await self._come_back()
        await insist(partial(self._truck.namespaces.set, limits=Limits(**{limit: AMPLE})))
        return has_bitten

    async def rate(self) -> bool:
        """Another process with the program's token uses up the rate of their grant."""
        return await self._come_back(beside=self._use_up_rate)

    async def _use_up_rate(self, program: Program) -> None:
        self._operator.limit_rate(program.name, FULL)
        try:
            async with connect(self._operator.process, program.endpoints, LOOK_S, grant=program.name) as truck:
                while True:
                    with suppress(GarbageTruckError):
                        await truck.resources.get("anything", stale=True)
                    await asyncio.sleep(LOOK_S / 2)
        finally:
            self._operator.limit_rate(program.name, None)

    async def _come_back(self, beside: Callable[[Program], Awaitable[None]] | None = None) -> bool:
        """Cut off a program that resumes for just over its TTL, and wait until the grace is over."""
        if not (busy := [each for each in self._faults.busy if each.resume]):
            return False
        program = self._chance.choice(busy)
        silent_s = self._chance.uniform(*SILENT_S)
        self._faults.strike(RESET, program, silent_s)
        meanwhile = asyncio.ensure_future(beside(program) if beside else asyncio.sleep(0))
        await asyncio.sleep(silent_s)
        has_bitten = bool(program.blocks)
        await asyncio.sleep(self._application.grace_s + 1)
        meanwhile.cancel()
        with suppress(asyncio.CancelledError):
            await meanwhile
        return has_bitten

    # -- Handlers. Each bites if programs write while it lasts ---------------------------------------------------------

    async def other_store(self) -> bool:
        return await self._mount(OTHER)

    async def no_store(self) -> bool:
        return await self._mount(NONE)

    async def _mount(self, store: str) -> bool:
        host = self._choose_host()
        self._world.note(f"{host.name} finds the store {store}")
        with _changed(self._stores, "mounted", {host.name: store}):
            return await self._watch()

    async def reload(self) -> bool:
        """A node's configuration names another place by mistake."""
        return await self._misconfigure(self._choose_host())

    async def reconfigure(self) -> bool:
        """The same, and the node crashes before it reloads."""
        return await self._misconfigure(self._restart_host())

    async def no_handler(self) -> bool:
        """A node starts with a configuration that lacks the handler. It bites even if nobody can write."""
        self._stores.has_lacked_handler = True
        has_blocks = bool(self._application.oracle.blocks)
        return await self._misconfigure(self._restart_host(), "") or has_blocks

    def _restart_host(self) -> Host:
        if (host := self._choose_host()).is_up:
            self._world.after(0, host.kill)
            self._world.after(0, host.start)
        return host

    async def _misconfigure(self, host: Host, place: str = OTHER) -> bool:
        with _changed(self._stores, "mistakes", {host.name: {STORE: place}}):
            return await self._watch()

    async def second_name(self) -> bool:
        """All nodes get a second handler for the same place, and programs use both for a while."""
        self._kinds -= {"second_name", "move"}  # the second name stays, and would have to move, too
        self._stores.places[SECOND_NAME] = self._stores.places[STORE]
        with _changed(self._stores, "names", [STORE, SECOND_NAME]):
            return await self._watch()

    async def move(self) -> bool:
        """The store gets another address on purpose. The operator accepts that once all nodes have it."""
        self._stores.places[STORE] = f"moved-{self._world.now_ns}"
        has_bitten = await self._watch()
        await insist(partial(self._truck.cleanups.accept_stores, STORE), despite=Refused)
        return has_bitten

    def _choose_host(self) -> Host:
        """Mostly the leader, since no other node cleans."""
        return self._chance.choice([*self._hosts, *filter(leads, self._hosts * len(self._hosts))])

    async def _watch(self) -> bool:
        """Let a fault last, and hand over the leadership whenever `status` advises that."""
        written = len(self._application.oracle.written)
        with suppress(TimeoutError):
            async with asyncio.timeout(self._chance.choice(LAST_S)):
                while True:
                    await asyncio.sleep(1)
                    with suppress(GarbageTruckError):
                        if any("transfer" in each for each in (await self._truck.status()).warning_advice.values()):
                            await self._truck.transfer_leadership()
        return len(self._application.oracle.written) > written

    def _is_recorded(self) -> bool:
        """Before that, the cluster cannot know which store is the application's."""
        records = (node.machine.stores().get(STORE) for node in filter(None, map(node_of, filter(leads, self._hosts))))
        return any(each and each.stores for each in records)

    # -- The restore. It bites if the backup lacks something that programs wrote ---------------------------------------

    async def restore(self) -> bool:
        """Lose the storage, and a little later all disks. Restore as the manual says, but repeat no keeps."""
        self._kinds.remove(RESTORE)
        disaster = self._disaster
        apart = self._transport.network.apart
        oracle = self._application.oracle
        configured = disaster.applied_index
        await asyncio.sleep(self._chance.uniform(*BETWEEN_S))
        await _until(lambda: disaster.restorable_index >= configured, look_s=1.0)
        apart.add(REMOTE_STORAGE)
        await asyncio.sleep(self._chance.uniform(*LAG_S))
        self._world.after(0, disaster.strike)
        with _changed(self._faults, "spares_programs", to=True):
            await asyncio.sleep(self._chance.uniform(*DOWN_S))
            await _until(lambda: not self._stores.own.under_way)  # nothing is left of the old nodes
            apart.remove(REMOTE_STORAGE)
            self._world.after(0, disaster.restore)
            await insist(partial(self._truck.namespaces.set, limits=Limits(**dict.fromkeys(LIMITS, AMPLE))))
            await _until(lambda: not self._faults.troubled)
            await asyncio.sleep(RETURN_S)  # the holders are back
            await insist(partial(self._truck.cleanups.resume, all_namespaces=True))
        return any(token in oracle.lost_tokens for token in oracle.written.values())


@contextmanager
def _changed(owner: object, name: str, to: object) -> Iterator[None]:
    before = getattr(owner, name)
    setattr(owner, name, to)
    try:
        yield
    finally:
        setattr(owner, name, before)


async def _until(is_so: Callable[[], bool], look_s: float = LOOK_S) -> None:
    while not is_so():  # noqa: ASYNC110 - other processes decide
        await asyncio.sleep(look_s)
