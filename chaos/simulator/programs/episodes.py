"""Episodes: faults that span several actions of the operator, such as alarms, quotas, handler changes and a restore.

Episodes are grouped into *lanes*. The episodes of one lane run one after another. The lanes run concurrently with each
other and with all other faults. Each episode returns True if it had an effect on the programs.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial

from garbagetruck.base.units import MIB
from garbagetruck.chaos.simulator.nodes import is_running_leader, node_of
from garbagetruck.chaos.simulator.programs.channels import Transport
from garbagetruck.chaos.simulator.programs.faults import BETWEEN_S, LAST_S, RESET, ProgramFaults
from garbagetruck.chaos.simulator.programs.operator import Operator, retry_until_answered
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
STORE_EPISODES = ("other_store", "no_store", "reload", "reconfigure", "no_handler", "second_name", "move")
RESTORE = "restore"
EPISODES = (*PRESSURES, *STORE_EPISODES, RESTORE)
LANES = (ALARMS, QUOTAS, (*STORE_EPISODES, *(RESTORE,) * len(STORE_EPISODES)))
"""The groups of episodes. Within a group, only one episode runs at a time.

`RESTORE` is repeated so that a restore is as likely as all handler changes together.
"""

SILENT_S = (1.1 * TTL_S, 1.4 * TTL_S)
"""The range of how long a program is cut off while an alarm or quota is active.

The time is long enough for the program's session to expire, but shorter than the TTL plus `simulation.LONG_GRACE_S`.
"""
FULL_DISK_BYTES = 64 * MIB
FULL = 1
AMPLE = 100_000
LIMITS = ("leases_max", "leases_per_holder_max", "sessions_max")
LAG_S = (0.5, 6.0)
"""How long the backup storage is unreachable before all disks are lost. The backup lacks this period."""
DOWN_S = (0.2, 1.5 * TTL_S)
"""How long the cluster stays down before it is restored."""
POLL_S = 0.1
SECOND_NAME = "second"


class Episodes:
    """Runs random episodes in the operator's process.

    Only the episodes in `kinds` are run. Each is the method of this class with that name.
    """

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
        await asyncio.gather(*map(self._run_episodes_in_sequence, LANES))
        self.is_over = True

    async def _run_episodes_in_sequence(self, lane: Sequence[str]) -> None:
        """Run randomly chosen multi-step faults from the group `lane`, one after another, until the programs quit."""
        await asyncio.sleep(self._chance.uniform(*BETWEEN_S))
        while (kinds := [each for each in lane if each in self._kinds]) and not self._is_past_quit_time():
            kind = self._chance.choice(kinds)
            if kind in STORE_EPISODES:
                await _wait_until(lambda: self._is_store_recorded() or self._is_past_quit_time())
            if not self._is_past_quit_time():
                self._world.note(f"episode {kind} begins")
                self._application.bitten[kind] += await getattr(self, kind)()
                self._world.note(f"episode {kind} ends")
            await asyncio.sleep(0 if self._is_past_quit_time() else self._chance.uniform(*BETWEEN_S))

    def _is_past_quit_time(self) -> bool:
        return self._world.now_ns >= self._application.quit_ns

    # -- Alarms and quotas: these have an effect if a program resumes a running block while they apply ----------------

    async def disk_alarm(self) -> bool:
        """Leave one host little disk space, while a program is cut off and resumes its session."""
        with _override_attribute(self._chance.choice(self._hosts).disk, "capacity_bytes", FULL_DISK_BYTES):
            return await self._disconnect_resuming_program()

    async def memory_alarm(self) -> bool:
        """Fill one host's memory, while a program is cut off and resumes its session."""
        with _override_attribute(self._chance.choice(self._hosts), "is_low_on_memory", to=True):
            return await self._disconnect_resuming_program()

    async def leases_quota(self) -> bool:
        return await self._run_under_quota(self._chance.choice(LIMITS[:2]))

    async def sessions_quota(self) -> bool:
        return await self._run_under_quota("sessions_max")

    async def _run_under_quota(self, limit: str) -> bool:
        """Lower one of the namespace's limits to 1, while a program is cut off and resumes its session."""
        await retry_until_answered(partial(self._truck.namespaces.set, limits=Limits(**{limit: FULL})))
        had_effect = await self._disconnect_resuming_program()
        await retry_until_answered(partial(self._truck.namespaces.set, limits=Limits(**{limit: AMPLE})))
        return had_effect

    async def rate(self) -> bool:
        """Exhaust a program's rate limit while the program is resuming its session.

        A second client does this by making calls with the program's token.
        """
        return await self._disconnect_resuming_program(beside=self._exhaust_rate_limit)

    async def _exhaust_rate_limit(self, program: Program) -> None:
        self._operator.limit_rate(program.name, FULL)
        try:
            async with connect(self._operator.process, program.endpoints, POLL_S, grant=program.name) as truck:
                while True:
                    with suppress(GarbageTruckError):
                        await truck.resources.get("anything", stale=True)
                    await asyncio.sleep(POLL_S / 2)
        finally:
            self._operator.limit_rate(program.name, None)

    async def _disconnect_resuming_program(self, beside: Callable[[Program], Awaitable[None]] | None = None) -> bool:
        """Cut off a program whose session has `resume` for just over its TTL, and wait until the grace has passed.

        `beside` runs concurrently, if given. Return True if the program was still inside a `with` block when it was
        reconnected.
        """
        busy = [each for each in self._faults.eligible_programs if each.resume]
        if not busy:
            return False
        program = self._chance.choice(busy)
        silent_s = self._chance.uniform(*SILENT_S)
        self._faults.inject(RESET, program, silent_s)
        meanwhile = asyncio.ensure_future(beside(program) if beside else asyncio.sleep(0))
        await asyncio.sleep(silent_s)
        had_effect = bool(program.blocks)
        await asyncio.sleep(self._application.grace_s + 1)
        meanwhile.cancel()
        with suppress(asyncio.CancelledError):
            await meanwhile
        return had_effect

    # -- Handler changes: these have an effect if programs write meanwhile --------------------------------------------

    async def other_store(self) -> bool:
        return await self._mount_wrong_store(OTHER)

    async def no_store(self) -> bool:
        return await self._mount_wrong_store(NONE)

    async def _mount_wrong_store(self, store: str) -> bool:
        """Make one node find a different store, or none, at its configured location for a while."""
        host = self._choose_host()
        self._world.note(f"{host.name} finds the store {store}")
        with _override_attribute(self._stores, "mounted", {host.name: store}):
            return await self._wait_and_transfer_leader_if_advised()

    async def reload(self) -> bool:
        """Configure one running node with the wrong store location for a while."""
        return await self._misconfigure_handler(self._choose_host())

    async def reconfigure(self) -> bool:
        """Restart one node with the wrong store location in its configuration, and correct it later."""
        return await self._misconfigure_handler(self._restart_host())

    async def no_handler(self) -> bool:
        """Restart one node without the store's handler.

        This affects running `with` blocks even if they write nothing.
        """
        self._stores.has_lacked_handler = True
        has_blocks = bool(self._application.oracle.blocks)
        return await self._misconfigure_handler(self._restart_host(), "") or has_blocks

    def _restart_host(self) -> Host:
        host = self._choose_host()
        if host.is_up:
            self._world.after(0, host.kill)
            self._world.after(0, host.start)
        return host

    async def _misconfigure_handler(self, host: Host, place: str = OTHER) -> bool:
        with _override_attribute(self._stores, "mistakes", {host.name: {STORE: place}}):
            return await self._wait_and_transfer_leader_if_advised()

    async def second_name(self) -> bool:
        """Give all nodes a second handler for the same store, and let the programs use both handlers for a while."""
        # The second handler is never removed. That rules out `move`, which moves only the first handler's store.
        self._kinds -= {"second_name", "move"}
        self._stores.places[SECOND_NAME] = self._stores.places[STORE]
        with _override_attribute(self._stores, "names", [STORE, SECOND_NAME]):
            return await self._wait_and_transfer_leader_if_advised()

    async def move(self) -> bool:
        """Move the store to a new address, and have the operator accept it once all nodes use that address."""
        self._stores.places[STORE] = f"moved-{self._world.now_ns}"
        had_effect = await self._wait_and_transfer_leader_if_advised()
        await retry_until_answered(partial(self._truck.cleanups.accept_stores, STORE), despite=Refused)
        return had_effect

    def _choose_host(self) -> Host:
        """Choose a random host, preferring the leader because only the leader runs cleanups."""
        return self._chance.choice([*self._hosts, *filter(is_running_leader, self._hosts * len(self._hosts))])

    async def _wait_and_transfer_leader_if_advised(self) -> bool:
        """Wait while a fault lasts, and transfer the leadership whenever the cluster's `status` recommends a transfer.

        Return True if the simulated programs wrote new objects meanwhile.
        """
        written = len(self._application.oracle.written)
        with suppress(TimeoutError):
            async with asyncio.timeout(self._chance.choice(LAST_S)):
                while True:
                    await asyncio.sleep(1)
                    with suppress(GarbageTruckError):
                        status = await self._truck.status()
                        if any("transfer" in advice for advice in status.warning_advice.values()):
                            await self._truck.transfer_leadership()
        return len(self._application.oracle.written) > written

    def _is_store_recorded(self) -> bool:
        """Return True if a leader has recorded the handler's store. Only then can it detect a wrong store."""
        leaders = (node_of(host) for host in self._hosts if is_running_leader(host))
        records = (node.machine.stores().get(STORE) for node in leaders if node is not None)
        return any(each and each.stores for each in records)

    # -- The restore: it has an effect if the backup lacks something that programs wrote ------------------------------

    async def restore(self) -> bool:
        """Cut off the backup storage, lose all disks a little later, and restore the cluster.

        The operator follows the manual, except that it does not redo any keeps that the backup lacks. Return True if
        the backup lacks a lease under which a program wrote an object.
        """
        self._kinds.remove(RESTORE)
        disaster = self._disaster
        apart = self._transport.network.apart
        oracle = self._application.oracle
        configured = disaster.applied_index
        await asyncio.sleep(self._chance.uniform(*BETWEEN_S))
        await _wait_until(lambda: disaster.restorable_index >= configured, poll_s=1.0)
        apart.add(REMOTE_STORAGE)
        await asyncio.sleep(self._chance.uniform(*LAG_S))
        self._world.after(0, disaster.lose_all_hosts)
        with _override_attribute(self._faults, "spares_programs", to=True):
            await asyncio.sleep(self._chance.uniform(*DOWN_S))
            # Requests that the dead nodes sent to the store must arrive before the cluster is restored.
            await _wait_until(lambda: not self._stores.own.requests_in_flight)
            apart.remove(REMOTE_STORAGE)
            self._world.after(0, disaster.restore)
            await retry_until_answered(
                partial(self._truck.namespaces.set, limits=Limits(**dict.fromkeys(LIMITS, AMPLE)))
            )
            await _wait_until(lambda: not self._faults.troubled)
            await asyncio.sleep(RETURN_S)  # This gives the holders time to take their leases back.
            await retry_until_answered(partial(self._truck.cleanups.resume, all_namespaces=True))
        return any(token in oracle.lost_tokens for token in oracle.written.values())


@contextmanager
def _override_attribute(owner: object, name: str, to: object) -> Iterator[None]:
    """Set an attribute of `owner` for the duration of the block, and restore its previous value afterwards."""
    before = getattr(owner, name)
    setattr(owner, name, to)
    try:
        yield
    finally:
        setattr(owner, name, before)


async def _wait_until(condition: Callable[[], bool], poll_s: float = POLL_S) -> None:
    while not condition():  # noqa: ASYNC110 - other processes decide
        await asyncio.sleep(poll_s)
