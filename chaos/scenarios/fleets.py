"""A scenario in which services that renew their leases are cut off from the cluster."""

import asyncio
import random
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from typing_extensions import override

from garbagetruck.base.addresses import split_address
from garbagetruck.chaos.faults.fault import Fault
from garbagetruck.chaos.history import History, Outcome
from garbagetruck.chaos.processes.cluster import Cluster
from garbagetruck.chaos.processes.proxy import Direction, Wire
from garbagetruck.chaos.scenarios.scenario import scenario
from garbagetruck.chaos.stage import Stage
from garbagetruck.chaos.workload.caller import RecordingCaller, RunContext
from garbagetruck.client.connection.endpoints import Stubs
from garbagetruck.client.world import boottime_ns
from garbagetruck.v1 import cleanup_spec_pb2, cluster_pb2, namespace_pb2

SERVICES = 20
NAMESPACES = 10
"""Two services in each: too few for a namespace's own brake."""
BEAT_S = 1.0
TTL_MS, SESSION_TTL_MS, GRACE_MS = 3_000, 15_000, 10_000
"""A third of the services has no session, which is too few for the brake. However late the heartbeats are, the sessions
count as silent when the first grace is over. With heartbeats on time, none has expired by then."""
CUT_S = 20.0
LOAD_S = 1.0
SOON_S_MAX = 45.0
CALL_S = 10.0
AGAIN_S = 0.1


@scenario("cut-fleet", covers=(26,))
async def cut_fleet(stage: Stage) -> None:
    """One of twenty services crashes and is cleaned up; the rest are cut off beyond their TTLs, and lose nothing."""
    async with _fleet(stage) as fleet:
        crashed, *others = fleet.services
        await _until(stage, "every service has its lease", lambda: all(each.holds for each in fleet.services))
        crashed.has_crashed = True
        await _until(
            stage, "I4: what a crashed service left is cleaned without an operator", lambda: not crashed.is_kept
        )
        fleet.check(others, "while one service has crashed")
        async with stage.under(_FleetCut(fleet.wires)):
            await asyncio.sleep(CUT_S)
            fleet.check(others, f"after {CUT_S:g} s without the network")
            brake = await fleet.brake()
            stage.check(f"the fleet's brake is engaged: {brake.reason}", holds=brake.engaged)
            for each in others:
                each.holds = False  # until it is answered again
        await _until(stage, "every service has its lease again", lambda: all(each.holds for each in others))
        fleet.check(others, "when the network is back")
        await fleet.until_released()
        fleet.check(others, "when the fleet's brake is released")
    await stage.load(LOAD_S)


@dataclass(slots=True)
class _Service:
    """One holder, with one lease, and the file that it is about."""

    name: str
    caller: RecordingCaller
    file: Path
    has_session: bool
    holds: bool = False
    """Whether the service believes that it has its lease."""
    has_crashed: bool = False
    """Then it sends no more heartbeats."""

    @property
    def ttl_ms(self) -> int:
        return SESSION_TTL_MS if self.has_session else TTL_MS

    @property
    def is_kept(self) -> bool:
        return self.file.exists()

    async def run(self) -> None:
        """Acquire the lease whenever it is lost, and send heartbeats."""
        held = ""
        renew = self.caller.renew_session if self.has_session else self.caller.renew
        while not self.has_crashed:
            if not held:
                held = await self._acquire()
            elif (renewal := await renew(held, ttl_ms=self.ttl_ms)).outcome is Outcome.REFUSED:
                held = ""
                self.holds = False
            else:
                self.holds |= renewal.ok
            await asyncio.sleep(BEAT_S if held else AGAIN_S)

    async def _acquire(self) -> str:
        """Return the id of the session or lease to renew; empty on failure."""
        session_id = ""
        if self.has_session:
            opened = await self.caller.open_session(self.caller.fresh_request_id(), ttl_ms=self.ttl_ms)
            if not opened.ok:
                return ""
            session_id = opened.session_id
        cleanup = cleanup_spec_pb2.CleanupSpec(handler="file", parameters={"path": self.file.name})
        request_id = self.caller.fresh_request_id()
        taken = await self.caller.acquire(
            self.name, request_id, ttl_ms=self.ttl_ms, session_id=session_id, cleanup=cleanup, renewed=not session_id
        )
        self.holds = taken.ok
        return (session_id or taken.lease_id) if taken.ok else ""


class _FleetCut(Fault):
    """Nothing passes between the services and the nodes. Between nodes all is well."""

    name = "cut the fleet off"

    def __init__(self, wires: Sequence[Wire]) -> None:
        self._wires = wires

    @override
    async def inject(self, cluster: Cluster) -> None:
        for wire in self._wires:
            wire.block(*Direction)

    @override
    async def heal(self, cluster: Cluster) -> None:
        for wire in self._wires:
            wire.unblock()
            wire.cut()
        if held := sum(each.held_bytes for wire in self._wires for each in wire.conditions.values()):
            self.proof = f"{held} bytes of the services' had to wait"


@dataclass(slots=True)
class _Fleet:
    """The services, and the proxies between them and the nodes."""

    stage: Stage
    wires: Sequence[Wire]
    services: Sequence[_Service]

    def check(self, services: Sequence[_Service], when: str) -> None:
        missing = [each.name for each in services if not each.is_kept]
        self.stage.check(f"I1: {when} nothing is deleted; missing are {missing}", holds=not missing)

    async def brake(self) -> cluster_pb2.FleetBrakeStatus:
        cluster = self.stage.cluster
        status = await cluster.status(await cluster.leader())
        return cluster_pb2.FleetBrakeStatus() if status is None else status.cleanup.fleet_brake

    async def until_released(self) -> None:
        try:
            async with asyncio.timeout(SOON_S_MAX):
                while (await self.brake()).engaged:  # noqa: ASYNC110 - another process judges
                    await asyncio.sleep(AGAIN_S)
        except TimeoutError:
            self.stage.fail(f"the fleet's brake is released within {SOON_S_MAX:g} s by services that are back")


@asynccontextmanager
async def _fleet(stage: Stage) -> AsyncIterator[_Fleet]:
    """Run the services, which reach the nodes through the fleet's own proxies."""
    async with AsyncExitStack() as stack:
        wires = []
        nodes = {}
        for node_id in stage.cluster.apis:
            wire = Wire(split_address(stage.cluster.nodes[node_id].api))
            await wire.open("127.0.0.1", 0)
            stack.push_async_callback(wire.close)
            wires.append(wire)
            nodes[node_id] = Stubs(stage.cluster.channel(wire.address))
        # A history of its own: what these services do is judged here, by the files.
        context = RunContext(nodes=nodes, history=History(grace_ms=GRACE_MS), now_ns=boottime_ns)
        for number in range(NAMESPACES):
            await _set_up(stage, f"fleet-{number}")
        services = [_service(stage, context, number) for number in range(SERVICES)]
        group = await stack.enter_async_context(asyncio.TaskGroup())
        running = [group.create_task(each.run(), name=f"chaos-{each.name}") for each in services]
        try:
            yield _Fleet(stage, wires, services)
        finally:
            for task in running:
                task.cancel()


def _service(stage: Stage, context: RunContext, number: int) -> _Service:
    name = f"fleet-service-{number}"
    file = stage.cluster.files / name
    file.write_text(f"of {name}\n", encoding="utf-8")
    chance = random.Random(f"{stage.plan.seed}/{name}")
    return _Service(
        name, RecordingCaller(name, context, chance, f"fleet-{number % NAMESPACES}"), file, has_session=number % 3 != 0
    )


async def _set_up(stage: Stage, namespace: str) -> None:
    request = namespace_pb2.NamespaceServiceSetRequest(
        namespace=namespace,
        request_id=f"chaos-{namespace}",
        cleanup=namespace_pb2.CleanupSettings(grace_ms_min=GRACE_MS),
    )
    leader = stage.cluster.nodes[await stage.leader()]
    await leader.stubs.namespace.Set(request, timeout=CALL_S)


async def _until(stage: Stage, what: str, holds: Callable[[], bool]) -> None:
    await stage.until(what, SOON_S_MAX, holds)
    stage.check(what, holds=True)
