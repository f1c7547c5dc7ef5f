"""Carries clients' calls to the nodes' gateways and back, over a network that delays and loses messages.

A lost answer is distinguished from an error.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.chaos.simulator.network import Network
from garbagetruck.chaos.simulator.nodes import SimulatedNode, node_of
from garbagetruck.chaos.simulator.raft.host import Host
from garbagetruck.chaos.simulator.world import Process, World
from garbagetruck.cluster.errors import OperatingError
from garbagetruck.cluster.gateway import Consistency, ReadView
from garbagetruck.cluster.machine.model import Resource
from garbagetruck.cluster.machine.operations import ClientOperation
from garbagetruck.cluster.machine.outcomes import Outcome
from garbagetruck.cluster.machine.validation import check_operation

CALL_S = 1.5
"""The timeout that a client gives a node."""
PATIENCE_S = 2.0
"""How long it waits for the answer."""

Build = Callable[[SimulatedNode], tuple[ClientOperation, ...]]
"""Builds a call's operations as the API does: with fresh ids, derived targets, and the cluster time of entry."""
RpcResult = tuple[tuple[Outcome, ...], str]


@dataclass(frozen=True, slots=True)
class RpcReply:
    """What came back of a call: outcomes, or why none did."""

    outcomes: tuple[Outcome, ...]
    error: str
    sent_ns: int


UNHEARD_OF, CLEANED = "unknown", "cleaned"
"""Results of a read, in addition to the real states."""
UNKNOWN = "OutcomeUnknown"
"""The one error after which the operation may or may not be applied."""


class Port:
    """The clients' access to the nodes."""

    def __init__(self, world: World, network: Network, hosts: Mapping[str, Host]) -> None:
        self.world = world
        self.network = network
        self.hosts = hosts
        self.unanswered = 0
        """Calls whose outcome their caller never learned."""

    async def call(self, client: Process, name: str, build: Build) -> RpcReply:
        """Submit at a node the operations that `build` makes there."""
        return await self._send(client, name, lambda node: self._submit(node, build(node)))

    async def read_lease(self, client: Process, name: str, lease_id: str) -> str:
        """The state of a lease by a linearizable read, "unknown" for no such lease; empty when it could not be had."""

        def state_in(view: ReadView) -> str:
            lease = view.machine.lease(lease_id, view.clock_ms)
            return UNHEARD_OF if lease is None else lease.state.value

        return await self._read(client, name, state_in)

    async def read_resource(self, client: Process, name: str, namespace: str, resource: str) -> str:
        """As `read_lease`, of a resource."""

        def state_in(view: ReadView) -> str:
            found = view.machine.resource(namespace, resource)
            if found is None:
                return UNHEARD_OF
            return found.state.value if isinstance(found, Resource) else CLEANED

        return await self._read(client, name, state_in)

    async def _read(self, client: Process, name: str, state_in: Callable[[ReadView], str]) -> str:
        states: list[str] = []

        async def read(node: SimulatedNode) -> RpcResult:
            try:
                view = await node.gateway.read(Consistency.LINEARIZABLE, timeout_s=CALL_S)
            except OperatingError as error:
                return (), type(error).__name__
            states.append(state_in(view))
            return (), ""

        reply = await self._send(client, name, read)
        return states[0] if states and not reply.error else ""

    async def _submit(self, node: SimulatedNode, operations: tuple[ClientOperation, ...]) -> RpcResult:
        for operation in operations:
            refused = check_operation(operation, node.machine.bounds)
            if refused is not None:
                return (refused,), ""
        try:
            return tuple(await node.gateway.submit(operations, timeout_s=CALL_S)), ""
        except OperatingError as error:
            return (), type(error).__name__

    async def _send(
        self, client: Process, name: str, serve: Callable[[SimulatedNode], Awaitable[RpcResult]]
    ) -> RpcReply:
        sent_ns = self.world.now_ns
        host = self.hosts[name]
        node = node_of(host)
        answered: asyncio.Future[RpcResult] = asyncio.get_running_loop().create_future()

        def resolve(answer: RpcResult) -> None:
            if not answered.done():
                answered.set_result(answer)

        async def work(node: SimulatedNode) -> None:
            answer = await serve(node) if node.is_listening else ((), "NoLeader")
            self.network.send(name, client, lambda: client.loop.call_soon(resolve, answer))

        if node is not None:
            self.network.send(client.name, node.process, lambda: node.process.loop.start(work(node)))
        elif not host.station.is_dark:
            client.post(NS_PER_MS, lambda: client.loop.call_soon(resolve, ((), "NoLeader")))
        try:
            async with asyncio.timeout(PATIENCE_S):
                outcomes, error = await answered
        except TimeoutError:
            self.unanswered += 1
            return RpcReply((), UNKNOWN, sent_ns)
        return RpcReply(outcomes, error, sent_ns)
