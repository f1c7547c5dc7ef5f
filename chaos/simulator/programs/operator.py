"""The simulated operator, who configures the cluster, writes its grants, reads leases, and tidies up after a run.

Like the programs, the operator uses the real Python client.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from garbagetruck.base.waits import Wait
from garbagetruck.chaos.simulator.fleet import GRACE_S, Fleet
from garbagetruck.chaos.simulator.programs.jobs import FOLDERS, LONG_GRACE_S
from garbagetruck.chaos.simulator.programs.program import (
    CONFINED,
    OPERATOR,
    TTL_S,
    Application,
    access_token_for,
    connect,
)
from garbagetruck.chaos.simulator.programs.stores import DATABASE
from garbagetruck.chaos.simulator.programs.workers import WORKERS
from garbagetruck.chaos.simulator.store import STORE
from garbagetruck.chaos.simulator.world import Process, ProcessClock
from garbagetruck.client import Brake, Cleanup, CleanupSettings, GarbageTruckError, Refused, Resource, Truck
from garbagetruck.client.errors import Gone, PreconditionFailed, RequestTooOld, ResourceBeingCleaned
from garbagetruck.cluster.access.grants import format_proof_line
from garbagetruck.cluster.machine.records import DEFAULT_NAMESPACE, TICKET_HOLDER

CLEANUP = CleanupSettings(attempts_max=1_000, retry_delay_ms_min=20, retry_delay_ms_max=500)
LIMITS = {
    "admin": 'cleanups = ["*"]\nholders = ["*"]',
    "client": 'cleanups = ["*"]',
    "worker": f'handlers = ["{STORE}", "{DATABASE}"]',
}
"""The role-specific lines of a grant in the grants file, by role."""
BRAKE = Brake(enabled=True, holders_min=2, share=0.3, window_ms=2_000)
BRAKE_OF_FLEET = Brake(enabled=True, holders_min=3, share=0.5, window_ms=10_000)
READ_S = (0.05, 0.5)
"""The range of the random pause between two reads of a lease."""
RECENT = 8
"""How many of the most recent leases the operator chooses from, each time that it reads a lease."""
RETRY_S = 0.1
LAST_TTL_S = 1.5


class Operator:
    """Runs an operator's commands in a simulated process.

    `grants` is the path of the grants file that all nodes read.
    """

    def __init__(self, application: Application, endpoints: Sequence[str], grants: Path) -> None:
        self._application = application
        self._world = application.world
        self.process = Process(self._world, OPERATOR, ProcessClock(self._world, offset_ns=0, drift_ppm=0))
        self._endpoints = endpoints
        self._grants = grants
        self._braked: list[str] = []
        self._is_tidying = False
        self._lines: dict[str, str] = {}
        self._rates: dict[str, str] = {}
        self.named: list[str] = []
        """The objects and folders that `status` last reported as impossible to clean, because a keep protects them."""
        self.is_settled = False
        """True if the latest check found nothing more to do for the remaining resources.

        That means that each of them was reported by `status` as blocked, or had a ticket.
        """

    def write_grants(self, programs: Sequence[str], fleet: Fleet | None) -> None:
        clients = (*programs, *(fleet.namespaces if fleet else ()))
        for role, names in (("admin", [OPERATOR]), ("client", clients), ("worker", WORKERS)):
            for name in names:
                self.write_grant(name, role)

    def write_grant(self, name: str, role: str = "client", *, valid: bool = True) -> None:
        """Write a client's grant to the grants file. If `valid` is False, the grant is for a different access token."""
        proof = format_proof_line(access_token_for(name if valid else f"another-{name}"))
        self._lines[name] = f'[{name}]\nrole = "{role}"\n{proof}\nnamespaces = ["*"]\n{LIMITS[role]}\n'
        if role == "client":
            # The client uses the first holder name below for its implicit session, instead of this machine's name.
            self._lines[name] += f'holders = ["{name}-temp", "{name}"]\n'
        if name in CONFINED:
            self._lines[name] += f"resources = {[f'{each}/' for each in (name, *FOLDERS)]}\n"
        self._write_grants()

    def limit_rate(self, name: str, requests_per_second: int | None) -> None:
        self._rates[name] = f"requests_per_second = {requests_per_second}\n" if requests_per_second else ""
        self._write_grants()

    def _write_grants(self) -> None:
        grants = (lines + self._rates.get(name, "") for name, lines in self._lines.items())
        self._grants.write_text("".join(grants), encoding="utf-8")

    def configure_namespaces(self, fleet: Fleet | None, *, has_brakes: bool, then: Callable[[], None]) -> None:
        """Configure the namespaces' graces and brakes, and then call `then`.

        `fleet` is a group of holders that will be cut off together. If there is one, only its namespaces get a brake,
        so that other holders cannot affect that brake.
        """
        brake = replace(BRAKE, enabled=has_brakes and not fleet)
        fleets = dict.fromkeys(fleet.namespaces.values() if fleet else (), (GRACE_S, BRAKE_OF_FLEET))
        namespaces = {DEFAULT_NAMESPACE: (self._application.grace_s, brake), **fleets}
        fleet_brake = replace(BRAKE_OF_FLEET, enabled=len(fleets) > 1) if fleet else brake
        silence_wait_ms = int(self._application.silence_wait_s * 1_000)
        self._braked = [name for name, (_, each) in namespaces.items() if each.enabled]

        async def apply_namespace_and_brake_settings(truck: Truck) -> None:
            for name, (grace_s, each) in namespaces.items():
                cleanup = replace(CLEANUP, grace_ms_min=int(grace_s * 1_000), silence_wait_ms=silence_wait_ms)
                await truck.namespaces.set(name, cleanup=cleanup, brake=each)
            await truck.cleanups.set_fleet_brake(
                enabled=fleet_brake.enabled, holders_min=fleet_brake.holders_min, share=fleet_brake.share
            )
            then()

        self.run(
            lambda truck: retry_until_answered(partial(apply_namespace_and_brake_settings, truck), despite=Refused)
        )

    def close_session(self, session_id: str) -> None:
        self.run(lambda truck: truck.sessions.close(session_id))

    def start_reading_leases(self) -> None:
        """Start reading recent leases at random nodes, until the simulated programs quit.

        The reads give the simulator's checks a chance to catch a node that returns stale data.
        """
        self.process.loop.start(self._read_leases_until_quit())

    async def _read_leases_until_quit(self) -> None:
        chance = self._world.random("reads")
        oracle = self._application.leases

        async def read_lease_ignoring_errors(truck: Truck, lease_id: str) -> None:
            with suppress(GarbageTruckError):
                await truck.get_lease(lease_id)

        async with AsyncExitStack() as stack:
            trucks = [await stack.enter_async_context(connect(self.process, [each], 1.5)) for each in self._endpoints]
            async with asyncio.TaskGroup() as reads:
                while self._world.now_ns < self._application.quit_ns:
                    await asyncio.sleep(chance.uniform(*READ_S))
                    latest = list(oracle.model.by_lease.values())[-RECENT:]
                    if ids := [each.lease_id for each in latest if not each.key.startswith("fleet/")]:
                        reads.create_task(read_lease_ignoring_errors(chance.choice(trucks), chance.choice(ids)))

    def write_object_with_timer_lease(self, thing: str) -> None:
        """Write an object under a short timer lease, which is left to expire."""

        async def acquire_and_write(truck: Truck) -> None:
            lease = await truck.acquire(thing, ttl=LAST_TTL_S, cleanup=Cleanup(STORE, path=thing))
            store = self._application.stores.own
            if self._application.leases.is_protected(lease.id) and store.write(thing, lease.fencing_token):
                self._application.oracle.written[thing] = lease.fencing_token

        self.run(acquire_and_write)

    def start_removing_cleanup_obstacles(self) -> None:
        """Start removing whatever still delays cleanups at the end of a run. Call this only when no job is running.

        The operator follows the advice of `status`, ends the long graces, and uses up the remaining tickets.
        """
        if not self._is_tidying:
            self.run(self._remove_cleanup_obstacles)

    async def _remove_cleanup_obstacles(self, truck: Truck) -> None:
        self._is_tidying = True
        try:
            await self._unblock_cleanups(truck)
            await self._expedite_remaining_cleanups(truck)
        finally:
            self._is_tidying = False

    async def _unblock_cleanups(self, truck: Truck) -> None:
        """Release the brakes, and use up the remaining tickets.

        In some runs, also end the waiting period that a restore imposes on cleanups.
        """
        # The empty name stands for all namespaces.
        braked = [*self._braked, ""] if self._braked else []
        for name in braked:
            with suppress(Refused):
                await truck.in_namespace(name).cleanups.resume(
                    all_namespaces=not name, release_brake=True, reason="all is well"
                )
        # Releasing a brake is not enough, because it may still wait a minute for late holders. So disable it too.
        while self._braked:
            await truck.namespaces.set(self._braked[-1], brake=Brake(enabled=False))
            self._braked.pop()
        for ticket in self._application.oracle.list_open_long_lived_tickets():
            ticket.may_have_ended = True
            errors_after_restore = (PreconditionFailed,) if self._application.oracle.lost_tokens else ()
            with suppress(Gone, ResourceBeingCleaned, *errors_after_restore):
                async with truck.use(ticket.text, ttl=TTL_S) as received:
                    await received.end_ticket()
                    ticket.has_ended = lambda: True
        notices = (await truck.status()).cleanup.held_back if self._application.oracle.ends_waits else ()
        for name in sorted({each.namespace for each in notices if each.kind == Wait.RESTORED} - {""}):
            await truck.in_namespace(name).cleanups.resume(end_wait=True, reason="the run ends")

    async def _expedite_remaining_cleanups(self, truck: Truck) -> None:
        """Go through the resources that are left at the end of a run, and let their cleanups start where possible.

        This removes all holds if `status` reports a holder whose renewals were denied, and cuts long graces short. It
        also records which resources stay blocked, in `named` and `is_settled`.
        """
        kinds = {notice.kind for notice in (await truck.status()).cleanup.held_back}
        left = [each async for each in truck.cleanups.preview(within="1h", with_timers=False)]
        named = [each.resource for each in left if each.blocked_by == "contains_kept" and each.blocked_by in kinds]
        ends_waits = self._application.oracle.ends_waits
        resources = [each async for each in truck.resources.list() if ends_waits or not each.in_doubt]
        self.named = [thing for each in resources if each.name in named for thing in _list_cleanup_paths(each)]
        handed_over = [each.resource async for each in truck.list_leases(holder=TICKET_HOLDER)]
        self.is_settled = all(each.name in (*named, *handed_over) for each in resources)
        for each in resources:
            with suppress(Refused):
                if "holder_refused" in kinds:
                    for hold in each.holds:
                        await truck.resources.unhold(each.name, hold.id)
                if each.grace_ms == LONG_GRACE_S * 1_000:
                    await truck.cleanups.now(each.name, reason="the run ends")

    def run(self, command: Callable[[Truck], Awaitable[object]]) -> None:
        """Start a task that runs `command` with a new client.

        A `GarbageTruckError` is only noted in the history. Any other exception fails the run.
        """

        async def connect_and_run() -> None:
            try:
                async with connect(self.process, self._endpoints) as truck:
                    await command(truck)
            except GarbageTruckError as error:
                self.process.world.note(f"a command of the operator fails: {error!r}")

        self.process.loop.start(connect_and_run())


async def retry_until_answered(
    command: Callable[[], Awaitable[object]], despite: type[Refused] = RequestTooOld
) -> None:
    """Retry a command until it succeeds or is refused. A refusal of the type `despite` is retried too.

    Any other refusal ends the retries, because an earlier attempt may already have had the desired effect.
    """
    while True:
        await asyncio.sleep(RETRY_S)
        try:
            await command()
        except GarbageTruckError as error:
            if isinstance(error, despite) or not isinstance(error, Refused):
                continue
        return


def _list_cleanup_paths(resource: Resource) -> list[str]:
    """Return the keys of the objects that a resource's cleanup steps delete."""
    cleanups = [resource.cleanup, *(step.cleanup for step in resource.steps)]
    return [each.parameters["path"] for each in cleanups if each is not None]
