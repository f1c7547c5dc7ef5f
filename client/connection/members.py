"""Learns the cluster's other members in the background, so that a client outlives the nodes that it was given.

- It learns only if a given endpoint is a member's recorded address. Otherwise a balancer or another port is in between.
- With a token it learns only over TLS, and a learned address is verified as a given one is.
- A learned address gets calls only after it has answered for this cluster, and only while it can be reached.
- No call waits for the background, and its failures are no errors.
"""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from garbagetruck.base.forking import grpc
from garbagetruck.client.connection.credentials import Credentials
from garbagetruck.client.connection.endpoints import Endpoint, Endpoints, is_endpoint
from garbagetruck.client.connection.failures import is_repeatable
from garbagetruck.client.connection.process import CONNECT_S_MAX, PROCESS
from garbagetruck.client.world import grpc_timeout, monotonic_s
from garbagetruck.v1.cluster_pb2 import MEMBER_ROLE_VOTER, ListMembersRequest, ListMembersResponse
from garbagetruck.v1.header_pb2 import READ_CONSISTENCY_STALE

TICK_S = 1.0
GROWING_S = 1.5
"""Counted from an answer, so the reading comes at every second tick."""
GROWN_S = 60.0
GROWN_VOTERS_MIN = 3
"""The members are read often until the cluster has so many voters. Only then can it go on without one of them."""
ASK_S_MAX = 30.0
REFUSED_S = 10.0
"""The pause after a learned address has refused this client, or has answered for another cluster."""
CALM_S = 60.0
"""After a fork had to wait for an attempt to connect, clients make none without need for so long."""


class Known(NamedTuple):
    """The newest list of members."""

    cluster_id: str = ""
    position: tuple[int, int] = (0, 0)
    """Its incarnation and its index in the log."""
    addresses: tuple[str, ...] = ()


class Members:
    """Belongs to the loop of its endpoints."""

    def __init__(self, endpoints: Endpoints, given: Sequence[str], credentials: Credentials) -> None:
        self._endpoints = endpoints
        self._given = {each.lower() for each in given}
        self._credentials = credentials
        self._may_learn = credentials.uses_tls or not credentials.has_token
        self._tasks: dict[str, asyncio.Task[None]] = {}
        """By the address that each asks. `_follow` has the empty key."""
        self._due_s = 0.0
        self.known = Known()
        self.is_started = False
        """A refusal clears it. The cluster takes refused calls as signs of life, so an idle client sends no more."""

    def start(self) -> None:
        self.is_started = True
        self._spawn("", self._follow)

    async def close(self) -> None:
        self.is_started = False
        self._due_s = 0.0
        if any(self._tasks):  # an address is being asked
            PROCESS.connects_until_s = monotonic_s() + CONNECT_S_MAX
        while self._tasks:
            for task in self._tasks.values():
                task.cancel()
            await asyncio.wait(self._tasks.values())

    def _spawn(self, key: str, work: Callable[[], Coroutine[Any, Any, object]]) -> None:
        async def run() -> None:
            with suppress(asyncio.CancelledError):  # its traceback would keep gRPC's threads running
                await work()

        if key not in self._tasks:
            self._tasks[key] = asyncio.create_task(run())
            self._tasks[key].add_done_callback(lambda _: self._tasks.pop(key))

    async def _follow(self) -> None:
        """Read the members when that is due, or when a connection has changed: its node may have been removed."""
        connected = self._endpoints.connected
        while self._may_learn:
            before = connected
            connected = self._endpoints.connected
            if connected != before:
                self._due_s = 0.0
            if self.is_started and asyncio.get_running_loop().time() >= self._due_s:
                current = self._endpoints.current
                endpoint = connected[0] if connected and not current.is_connected() else current
                self._spawn(endpoint.address, partial(self.ask, endpoint))
            self._probe_unconnected()
            await asyncio.sleep(TICK_S)

    def _probe_unconnected(self) -> None:
        if monotonic_s() < PROCESS.fork_waited_s + CALM_S and self._endpoints.is_well:
            return
        for address in self.known.addresses:
            found = self._endpoints.find(address)
            if not found or (address in self._endpoints.learned and not found.is_connected()):
                self._spawn(address, partial(self._probe, address))

    async def _probe(self, address: str) -> None:
        found = self._endpoints.find(address)
        if not await self.ask(found or self._endpoints.make(address), waits=not found):
            await asyncio.sleep(REFUSED_S)

    async def ask(self, endpoint: Endpoint, within_s: float = ASK_S_MAX, *, waits: bool = False) -> bool:
        """Read the members there, and let that decide whether it gets calls. False: do not ask it again soon."""
        request = ListMembersRequest(consistency=READ_CONSISTENCY_STALE)
        metadata = self._credentials.metadata
        try:
            call = endpoint.stubs.cluster.ListMembers
            answer = await call(request, timeout=grpc_timeout(within_s), metadata=metadata, wait_for_ready=waits)
        except grpc.aio.AioRpcError as failure:
            if not endpoint.is_connected():
                self._endpoints.forget(endpoint.address)
            self.is_started &= waits or is_repeatable(failure)
            return is_repeatable(failure)
        before = self.known
        if before.cluster_id not in ("", answer.header.cluster_id) and endpoint.address.lower() not in self._given:
            self._endpoints.forget(endpoint.address)
            return not answer.header.cluster_id  # a node that joins has none yet
        self._take(answer)
        if endpoint.address in self.known.addresses:
            self._endpoints.learn(endpoint, answer.header)
        if self.known.addresses != before.addresses and self.is_started:
            self._probe_unconnected()
        return True

    def _take(self, answer: ListMembersResponse) -> None:
        header = answer.header
        members = answer.members
        known = self.known if header.cluster_id == self.known.cluster_id else Known()
        position = (header.incarnation, header.applied_index)
        is_grown = sum(each.role == MEMBER_ROLE_VOTER for each in members) >= GROWN_VOTERS_MIN
        self._due_s = asyncio.get_running_loop().time() + (GROWN_S if is_grown else GROWING_S)
        if position < known.position or not (known.cluster_id or any(each.id == header.node_id for each in members)):
            return  # this node lags
        recorded = {each.api.lower(): None for each in members if is_endpoint(each.api)}
        self._may_learn = bool(known.cluster_id or self._given & recorded.keys())
        others = tuple(each for each in recorded if each not in self._given)
        self.known = Known(header.cluster_id, position, others) if self._may_learn else Known()
        for address in self._endpoints.learned - set(self.known.addresses if known.cluster_id else ()):
            self._endpoints.forget(address)
