"""The cluster's operator, who uses the real client too: sets up, writes the grants, reads, and tidies up at the end."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from garbagetruck.base.waits import Wait
from garbagetruck.chaos.simulator.fleet import GRACE_S, Fleet
from garbagetruck.chaos.simulator.programs.jobs import FOLDERS, LONG_GRACE_S
from garbagetruck.chaos.simulator.programs.program import CONFINED, OPERATOR, TTL_S, Application, connect, token_of
from garbagetruck.chaos.simulator.programs.stores import DATABASE
from garbagetruck.chaos.simulator.programs.workers import WORKERS
from garbagetruck.chaos.simulator.store import STORE
from garbagetruck.chaos.simulator.world import Process, ProcessClock
from garbagetruck.client import Brake, Cleanup, CleanupSettings, GarbageTruckError, Refused, Resource, Truck
from garbagetruck.client.errors import Gone, PreconditionFailed, RequestTooOld
from garbagetruck.cluster.access.grants import proof_line
from garbagetruck.cluster.machine.features import LEVEL_NEWEST
from garbagetruck.cluster.machine.model import DEFAULT_NAMESPACE, TICKET_HOLDER

CLEANUP = CleanupSettings(attempts_max=1_000, retry_delay_ms_min=20, retry_delay_ms_max=500)
LIMITS = {
    "admin": 'cleanups = ["*"]\nholders = ["*"]',
    "client": 'cleanups = ["*"]',
    "worker": f'handlers = ["{STORE}", "{DATABASE}"]',
}
"""The last lines of a grant, by role."""
BRAKE = Brake(enabled=True, holders_min=2, share=0.3, window_ms=2_000)
BRAKE_OF_FLEET = Brake(enabled=True, holders_min=3, share=0.5, window_ms=10_000)
READ_S, RECENT = (0.05, 0.5), 8
"""The pause between two reads, each of one of so many latest leases."""
AGAIN_S = 0.1
LAST_TTL_S = 1.5


class Operator:
    """`grants` is the file that all nodes read."""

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
        """The things and folders that `status` named when it last tidied up."""
        self.is_settled = False
        """Whether it named every resource that was left then, and had no ticket."""

    def write_grants(self, programs: Sequence[str], fleet: Fleet | None) -> None:
        clients = (*programs, *(fleet.namespaces if fleet else ()))
        for role, names in (("admin", [OPERATOR]), ("client", clients), ("worker", WORKERS)):
            for name in names:
                self.grant(name, role)

    def grant(self, name: str, role: str = "client", *, valid: bool = True) -> None:
        """Write the grant of a program. One that is not valid has the proof of another token."""
        proof = proof_line(token_of(name if valid else f"another-{name}"))
        self._lines[name] = f'[{name}]\nrole = "{role}"\n{proof}\nnamespaces = ["*"]\n{LIMITS[role]}\n'
        if role == "client":  # the client takes the first for its own session, in place of the machine's name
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

    def set_up(self, fleet: Fleet | None, *, has_brakes: bool, then: Callable[[], None]) -> None:
        """Set the graces and the brakes. With a fleet, only its namespaces have one, so that no other holder counts."""
        brake = replace(BRAKE, enabled=has_brakes and not fleet)
        fleets = dict.fromkeys(fleet.namespaces.values() if fleet else (), (GRACE_S, BRAKE_OF_FLEET))
        namespaces = {DEFAULT_NAMESPACE: (self._application.grace_s, brake), **fleets}
        of_all = replace(BRAKE_OF_FLEET, enabled=len(fleets) > 1) if fleet else brake
        silence_wait_ms = int(self._application.silence_wait_s * 1_000)
        self._braked = [name for name, (_, each) in namespaces.items() if each.enabled]

        async def configure(truck: Truck) -> None:
            while (await truck.status()).feature_level < LEVEL_NEWEST:  # noqa: ASYNC110 - the cluster decides
                await asyncio.sleep(AGAIN_S)
            for name, (grace_s, each) in namespaces.items():
                cleanup = replace(CLEANUP, grace_ms_min=int(grace_s * 1_000), silence_wait_ms=silence_wait_ms)
                await truck.namespaces.set(name, cleanup=cleanup, brake=each)
            await truck.cleanups.set_fleet_brake(
                enabled=of_all.enabled, holders_min=of_all.holders_min, share=of_all.share
            )
            then()

        self.run(lambda truck: insist(partial(configure, truck), despite=Refused))

    def revoke(self, session_id: str) -> None:
        self.run(lambda truck: truck.sessions.close(session_id))

    def read_leases(self) -> None:
        """Read protected leases at any node until the programs quit. The oracle sees an answer that is stale."""
        self.process.loop.start(self._read_leases())

    async def _read_leases(self) -> None:
        chance = self._world.random("reads")
        oracle = self._application.leases

        async def read(truck: Truck, lease_id: str) -> None:
            with suppress(GarbageTruckError):
                await truck.get_lease(lease_id)

        async with AsyncExitStack() as stack:
            trucks = [await stack.enter_async_context(connect(self.process, [each], 1.5)) for each in self._endpoints]
            async with asyncio.TaskGroup() as reads:
                while self._world.now_ns < self._application.quit_ns:
                    await asyncio.sleep(chance.uniform(*READ_S))
                    latest = list(oracle.model.by_lease.values())[-RECENT:]
                    if ids := [each.lease_id for each in latest if not each.key.startswith("fleet/")]:
                        reads.create_task(read(chance.choice(trucks), chance.choice(ids)))

    def leave_timer(self, thing: str) -> None:
        """Write a thing under a short timer."""

        async def leave(truck: Truck) -> None:
            lease = await truck.acquire(thing, ttl=LAST_TTL_S, cleanup=Cleanup(STORE, path=thing))
            if self._application.leases.protected(lease.id) and self._application.stores.own.write(
                thing, lease.fencing_token
            ):
                self._application.oracle.written[thing] = lease.fencing_token

        self.run(leave)

    def tidy(self) -> None:
        """Do what `status` advises, end the long graces, and empty the queue of tickets. Call it when no job runs."""
        if not self._is_tidying:
            self.run(self._tidy)

    async def _tidy(self, truck: Truck) -> None:
        self._is_tidying = True
        try:
            await self._let_go(truck)
            await self._look(truck)
        finally:
            self._is_tidying = False

    async def _let_go(self, truck: Truck) -> None:
        for name in [*self._braked, ""] if self._braked else []:
            with suppress(Refused):
                await truck.in_namespace(name).cleanups.resume(
                    all_namespaces=not name, release_brake=True, reason="all is well"
                )
        while self._braked:  # a released brake may still wait a minute for late holders
            await truck.namespaces.set(self._braked[-1], brake=Brake(enabled=False))
            self._braked.pop()
        for ticket in self._application.oracle.waiting_tickets():
            ticket.may_have_ended = True
            with suppress(Gone, *(PreconditionFailed,) if self._application.oracle.lost_tokens else ()):
                async with truck.take_over(ticket.text, ttl=TTL_S):
                    ticket.has_ended = lambda: True
        notices = (await truck.status()).cleanup.held_back if self._application.oracle.ends_waits else ()
        for name in sorted({each.namespace for each in notices if each.kind == Wait.RESTORED} - {""}):
            await truck.in_namespace(name).cleanups.resume(end_wait=True, reason="the run ends")

    async def _look(self, truck: Truck) -> None:
        kinds = {notice.kind for notice in (await truck.status()).cleanup.held_back}
        left = [each async for each in truck.cleanups.preview(within="1h", with_timers=False)]
        named = [each.resource for each in left if each.blocked_by == "contains_kept" and each.blocked_by in kinds]
        ends_waits = self._application.oracle.ends_waits
        resources = [each async for each in truck.resources.list() if ends_waits or not each.in_doubt]
        self.named = [thing for each in resources if each.name in named for thing in _things_of(each)]
        handed_over = [each.resource async for each in truck.list_leases(holder=TICKET_HOLDER)]
        self.is_settled = all(each.name in (*named, *handed_over) for each in resources)
        for each in resources:
            with suppress(Refused):
                for hold in each.holds if "holder_refused" in kinds else ():
                    await truck.resources.unhold(each.name, hold.id)
                if each.grace_ms == LONG_GRACE_S * 1_000:
                    await truck.cleanups.now(each.name, reason="the run ends")

    def run(self, command: Callable[[Truck], Awaitable[object]]) -> None:
        async def run() -> None:
            try:
                async with connect(self.process, self._endpoints) as truck:
                    await command(truck)
            except GarbageTruckError as error:
                self.process.world.note(f"a command of the operator fails: {error!r}")

        self.process.loop.start(run())


async def insist(command: Callable[[], Awaitable[object]], despite: type[Refused] = RequestTooOld) -> None:
    """Repeat a command until it is answered. Most refusals count, since an earlier try may have had the effect."""
    while True:
        await asyncio.sleep(AGAIN_S)
        try:
            await command()
        except GarbageTruckError as error:
            if isinstance(error, despite) or not isinstance(error, Refused):
                continue
        return


def _things_of(resource: Resource) -> list[str]:
    cleanups = [resource.cleanup, *(step.cleanup for step in resource.steps)]
    return [each.parameters["path"] for each in cleanups if each is not None]
