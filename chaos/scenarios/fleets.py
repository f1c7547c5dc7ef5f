"""A scenario in which services that renew their leases are cut off from the cluster."""

import asyncio
import random
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import override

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
"""The number of namespaces. Each gets only two services, which is too few to engage the namespace's own brake."""
BEAT_S = 1.0
# The cluster-wide brake must engage before the first grace ends. Only a third of the services have leases without a
# session. They are too few to engage the brake, so the services with sessions must count too. The times below ensure
# two things at the end of that grace. Every session counts as silent, however late its heartbeats were. And no session
# whose heartbeats were on time has expired yet.
TTL_MS = 3_000
SESSION_TTL_MS = 15_000
GRACE_MS = 10_000
CUT_S = 20.0
LOAD_S = 1.0
WAIT_TIMEOUT_S = 45.0
CALL_S = 10.0
RETRY_S = 0.1


@scenario("cut-fleet", covers=(26,))
async def cut_fleet(stage: Stage) -> None:
    """One of twenty services crashes and is cleaned up; the rest are cut off beyond their TTLs, and lose nothing."""
    async with _run_fleet(stage) as fleet:
        crashed, *others = fleet.services
        await _check_condition_becomes_true(
            stage, "every service has its lease", lambda: all(each.holds for each in fleet.services)
        )
        crashed.has_crashed = True
        await _check_condition_becomes_true(
            stage, "I4: the file of a crashed service is cleaned without an operator", lambda: not crashed.file_exists
        )
        fleet.check_files_exist(others, "while one service has crashed")
        async with stage.with_fault(_FleetCut(fleet.wires)):
            await asyncio.sleep(CUT_S)
            fleet.check_files_exist(others, f"after {CUT_S:g} s without the network")
            brake = await fleet.fetch_brake_status()
            stage.check(f"the fleet's brake is engaged: {brake.reason}", holds=brake.engaged)
            for each in others:
                each.holds = False  # The service sets this again after its next successful call.
        await _check_condition_becomes_true(
            stage, "every service has its lease again", lambda: all(each.holds for each in others)
        )
        fleet.check_files_exist(others, "when the network is back")
        await fleet.wait_for_brake_release()
        fleet.check_files_exist(others, "when the fleet's brake is released")
    await stage.run_workload(LOAD_S)


@dataclass(slots=True)
class _Service:
    """A simulated service that holds one lease on one file."""

    name: str
    caller: RecordingCaller
    file: Path
    has_session: bool
    holds: bool = False
    """True if the service believes that it holds its lease."""
    has_crashed: bool = False
    """Set this to simulate a crash, after which the service sends no more heartbeats."""

    @property
    def ttl_ms(self) -> int:
        return SESSION_TTL_MS if self.has_session else TTL_MS

    @property
    def file_exists(self) -> bool:
        return self.file.exists()

    async def run(self) -> None:
        """Send heartbeats until the service crashes, and acquire the lease again whenever it is lost."""
        held = ""
        renew = self.caller.renew_session if self.has_session else self.caller.renew
        while not self.has_crashed:
            if not held:
                held = await self._acquire()
            elif (renewal := await renew(held, ttl_ms=self.ttl_ms)).outcome is Outcome.REFUSED:
                held = ""
                self.holds = False
            elif renewal.ok:
                self.holds = True
            await asyncio.sleep(BEAT_S if held else RETRY_S)

    async def _acquire(self) -> str:
        """Acquire the lease. Return the id of the session or lease to renew, or an empty string on failure."""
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
        if not taken.ok:
            return ""
        return session_id or taken.lease_id


class _FleetCut(Fault):
    """Blocks all traffic between the services and the nodes. The nodes can still reach each other."""

    name = "all services are cut off from the nodes"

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
            self.proof = f"{held} bytes of the services' traffic were held back"


@dataclass(slots=True)
class _Fleet:
    """The scenario's simulated services, and the proxies between them and the nodes."""

    stage: Stage
    wires: Sequence[Wire]
    services: Sequence[_Service]

    def check_files_exist(self, services: Sequence[_Service], when: str) -> None:
        """Check that the files of these services still exist. `when` describes the moment, for the report."""
        missing = [each.name for each in services if not each.file_exists]
        self.stage.check(f"I1: no file in use is deleted {when}; missing: {missing}", holds=not missing)

    async def fetch_brake_status(self) -> cluster_pb2.FleetBrakeStatus:
        cluster = self.stage.cluster
        status = await cluster.status(await cluster.leader())
        return cluster_pb2.FleetBrakeStatus() if status is None else status.cleanup.fleet_brake

    async def wait_for_brake_release(self) -> None:
        try:
            async with asyncio.timeout(WAIT_TIMEOUT_S):
                while (await self.fetch_brake_status()).engaged:  # noqa: ASYNC110 - the state is in another process
                    await asyncio.sleep(RETRY_S)
        except TimeoutError:
            self.stage.fail(f"the fleet's brake is released within {WAIT_TIMEOUT_S:g} s after the services are back")


@asynccontextmanager
async def _run_fleet(stage: Stage) -> AsyncIterator[_Fleet]:
    """Run the scenario's test services, which reach the nodes through TCP proxies of their own."""
    async with AsyncExitStack() as stack:
        wires = []
        nodes = {}
        for node_id in stage.cluster.apis:
            wire = Wire(split_address(stage.cluster.nodes[node_id].api))
            await wire.open("127.0.0.1", 0)
            stack.push_async_callback(wire.close)
            wires.append(wire)
            nodes[node_id] = Stubs(stage.cluster.channel(wire.address))
        # The services' calls are recorded apart from the run's, because this scenario checks their files directly.
        context = RunContext(nodes=nodes, history=History(grace_ms=GRACE_MS), now_ns=boottime_ns)
        for number in range(NAMESPACES):
            await _set_namespace_grace(stage, f"fleet-{number}")
        services = [_create_service(stage, context, number) for number in range(SERVICES)]
        group = await stack.enter_async_context(asyncio.TaskGroup())
        running = [group.create_task(each.run(), name=f"chaos-{each.name}") for each in services]
        try:
            yield _Fleet(stage, wires, services)
        finally:
            for task in running:
                task.cancel()


def _create_service(stage: Stage, context: RunContext, number: int) -> _Service:
    name = f"fleet-service-{number}"
    file = stage.cluster.files / name
    file.write_text(f"of {name}\n", encoding="utf-8")
    chance = random.Random(f"{stage.plan.seed}/{name}")
    return _Service(
        name, RecordingCaller(name, context, chance, f"fleet-{number % NAMESPACES}"), file, has_session=number % 3 != 0
    )


async def _set_namespace_grace(stage: Stage, namespace: str) -> None:
    request = namespace_pb2.NamespaceServiceSetRequest(
        namespace=namespace,
        request_id=f"chaos-{namespace}",
        cleanup=namespace_pb2.CleanupSettings(grace_ms_min=GRACE_MS),
    )
    leader = stage.cluster.nodes[await stage.leader()]
    await leader.stubs.namespace.Set(request, timeout=CALL_S)


async def _check_condition_becomes_true(stage: Stage, what: str, holds: Callable[[], bool]) -> None:
    """Wait until the condition holds, and record it as a passed check. Fail the run on timeout."""
    await stage.require_condition_within(what, WAIT_TIMEOUT_S, holds)
    stage.check(what, holds=True)
