"""The cluster's operator, who uses the real client too: writes the grants, revokes sessions, and reads `status`."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from pathlib import Path

from garbagetruck.chaos.simulator.programs.jobs import FOLDERS
from garbagetruck.chaos.simulator.programs.program import connect, token_of
from garbagetruck.chaos.simulator.programs.stores import DATABASE
from garbagetruck.chaos.simulator.store import STORE
from garbagetruck.chaos.simulator.world import Process
from garbagetruck.client import Brake, CleanupSettings, GarbageTruckError, Resource, Truck
from garbagetruck.cluster.access.grants import proof_line
from garbagetruck.cluster.machine.features import LEVEL_NEWEST
from garbagetruck.cluster.machine.model import TICKET_HOLDER

OPERATOR = "operator"
CLEANUP = CleanupSettings(attempts_max=1_000, retry_delay_ms_min=20, retry_delay_ms_max=500)
LIMITS = {
    "admin": 'cleanups = ["*"]\nholders = ["*"]',
    "client": 'cleanups = ["*"]',
    "worker": f'handlers = ["{STORE}", "{DATABASE}"]',
}
"""The last lines of a grant, by role."""
CONFINED = ("p3", "p4")
"""These programs need a ticket for the temporary things of others."""
NOTICES = {"hold": "holder_refused", "contains_kept": "contains_kept"}
"""The notice of `status` for each reason why a cleanup is blocked. Nobody places holds of their own here."""


class Operator:
    """`grants` is the file that all nodes read."""

    def __init__(self, process: Process, endpoints: Sequence[str], grants: Path) -> None:
        self.process = process
        self._endpoints = endpoints
        self._grants = grants
        self._lines: dict[str, str] = {}
        self._rates: dict[str, str] = {}
        self.named: list[str] = []
        """The things and folders that `status` named at the last `look`."""
        self.is_settled = False
        """Whether it named every resource that was left then, and had no ticket or hold."""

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

    def set_up(self, grace_s: float, then: Callable[[], None]) -> None:
        """Set the grace, and turn the brakes off, which would hide wrong deletions."""

        async def configure(truck: Truck) -> None:
            while (await truck.status()).feature_level < LEVEL_NEWEST:  # noqa: ASYNC110 - the cluster decides
                await asyncio.sleep(0.1)
            await truck.namespaces.set(
                cleanup=replace(CLEANUP, grace_ms_min=int(grace_s * 1_000)), brake=Brake(enabled=False)
            )
            await truck.cleanups.set_fleet_brake(enabled=False)
            then()

        self.run(configure)

    def revoke(self, session_id: str) -> None:
        self.run(lambda truck: truck.sessions.close(session_id))

    def look(self) -> None:
        """Read `status`, and list what its notices are about."""
        self.run(self._look)

    async def _look(self, truck: Truck) -> None:
        kinds = {notice.kind for notice in (await truck.status()).cleanup.held_back}
        left = [each async for each in truck.cleanups.preview(within="1h", with_timers=False)]
        named = [each.resource for each in left if NOTICES.get(each.blocked_by) in kinds]
        resources = [each async for each in truck.resources.list()]
        self.named = [thing for each in resources if each.name in named for thing in _things_of(each)]
        handed_over = [each.resource async for each in truck.list_leases(holder=TICKET_HOLDER)]
        self.is_settled = all(each.holds or each.name in (*named, *handed_over) for each in resources)

    def run(self, command: Callable[[Truck], Awaitable[object]]) -> None:
        async def run() -> None:
            try:
                async with connect(self.process, self._endpoints) as truck:
                    await command(truck)
            except GarbageTruckError as error:
                self.process.world.note(f"a command of the operator fails: {error!r}")

        self.process.loop.start(run())


def _things_of(resource: Resource) -> list[str]:
    cleanups = [resource.cleanup, *(step.cleanup for step in resource.steps)]
    return [each.parameters["path"] for each in cleanups if each is not None]
