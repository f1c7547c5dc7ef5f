"""Discovers the cluster's other members in the background, so that a client keeps working when its nodes are replaced.

- Addresses are learned only if a given address is in that list. Otherwise the client reaches the cluster through a load
  balancer or another port.
- A client with a token learns addresses only over TLS. A learned address is verified in the same way as a given one.
- A learned address receives calls only after it has answered with this cluster's id, and only while it is reachable.
- No call waits for the discovery, and a failure of the discovery is never raised.
"""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from garbagetruck.base.forking import grpc
from garbagetruck.client.connection.credentials import Credentials
from garbagetruck.client.connection.endpoints import Endpoint, Endpoints, is_endpoint
from garbagetruck.client.connection.failures import is_retryable
from garbagetruck.client.connection.process import CONNECT_S_MAX, PROCESS
from garbagetruck.client.world import grpc_timeout, monotonic_s
from garbagetruck.v1.cluster_pb2 import MEMBER_ROLE_VOTER, ListMembersRequest, ListMembersResponse
from garbagetruck.v1.header_pb2 import READ_CONSISTENCY_STALE

TICK_S = 1.0
"""The interval at which the background task checks whether the list of members must be refreshed."""
SMALL_CLUSTER_REFRESH_S = 1.5
"""How often the list of members is refreshed while the cluster has fewer than `FAULT_TOLERANT_VOTERS_MIN` voters.

The interval starts at the last response. Its end is checked only every `TICK_S`, so in effect it lasts twice `TICK_S`.
"""
REFRESH_S = 60.0
"""The refresh interval once the cluster has `FAULT_TOLERANT_VOTERS_MIN` voters."""
FAULT_TOLERANT_VOTERS_MIN = 3
"""The number of voters that a cluster needs to survive the loss of one.

The list of members is refreshed more often until the cluster has this many.
"""
POLL_S_MAX = 30.0
PAUSE_AFTER_REFUSAL_S = 10.0
"""How long to wait before polling a discovered node again, if it refused this client or is in another cluster."""
PAUSE_AFTER_SLOW_FORK_S = 60.0
"""How long clients do not connect to spare nodes after a fork had to wait for a connection attempt to end."""


class Known(NamedTuple):
    """The newest list of members that the client has received."""

    cluster_id: str = ""
    position: tuple[int, int] = (0, 0)
    """How recent the list of members is.

    The pair is (a counter that each restore from a backup raises, the Raft log index at which the list was read).
    """
    addresses: tuple[str, ...] = ()
    """The members' API addresses, except for those that were passed to `connect`."""


class Members:
    """Keeps a connection's endpoints up to date with the cluster's members.

    Use it only on the event loop on which the endpoints were opened.
    """

    def __init__(self, endpoints: Endpoints, given: Sequence[str], credentials: Credentials) -> None:
        self._endpoints = endpoints
        self._given_addresses = {each.lower() for each in given}
        self._credentials = credentials
        self._may_learn = credentials.uses_tls or not credentials.has_token
        self._tasks: dict[str, asyncio.Task[None]] = {}
        """The running background tasks, by the address that each one polls. `_refresh_loop` has the key ""."""
        self._next_refresh_s = 0.0
        self.known = Known()
        self.is_started = False
        """True while the list of members is refreshed periodically.

        The refreshing stops when a node refuses a request. The cluster takes refused calls as evidence that a holder is
        still running, so an idle client must not keep sending them.
        """

    def start(self) -> None:
        """Start refreshing the list of members in the background."""
        self.is_started = True
        self._start_task("", self._refresh_loop)

    async def close(self) -> None:
        """Cancel the background tasks, and wait for them to end."""
        self.is_started = False
        self._next_refresh_s = 0.0
        if any(self._tasks):  # A non-empty key means that an address is being polled.
            PROCESS.connects_until_s = monotonic_s() + CONNECT_S_MAX
        while self._tasks:
            for task in self._tasks.values():
                task.cancel()
            await asyncio.wait(self._tasks.values())

    def _start_task(self, key: str, work: Callable[[], Coroutine[Any, Any, object]]) -> None:
        """Run `work` in a background task, unless a task with this key is already running."""

        async def run() -> None:
            with suppress(asyncio.CancelledError):  # A stored traceback would keep gRPC's threads running.
                await work()

        if key not in self._tasks:
            self._tasks[key] = asyncio.create_task(run())
            self._tasks[key].add_done_callback(lambda _: self._tasks.pop(key))

    async def _refresh_loop(self) -> None:
        """Refresh the list of members periodically and whenever a connection opens or closes.

        A closed connection may mean that its node was removed.
        """
        connected = self._endpoints.connected
        while self._may_learn:
            before = connected
            connected = self._endpoints.connected
            if connected != before:
                self._next_refresh_s = 0.0
            if self.is_started and asyncio.get_running_loop().time() >= self._next_refresh_s:
                current = self._endpoints.current
                endpoint = current
                if connected and not current.is_connected():
                    endpoint = connected[0]
                self._start_task(endpoint.address, partial(self.fetch_members_from, endpoint))
            self._probe_unconnected_members()
            await asyncio.sleep(TICK_S)

    def _probe_unconnected_members(self) -> None:
        """Start polling each known member that has no endpoint yet, or whose discovered endpoint is disconnected."""
        if monotonic_s() < PROCESS.fork_waited_s + PAUSE_AFTER_SLOW_FORK_S and self._endpoints.is_current_healthy:
            return
        for address in self.known.addresses:
            found = self._endpoints.find(address)
            if not found or (address in self._endpoints.learned and not found.is_connected()):
                self._start_task(address, partial(self._probe_member, address))

    async def _probe_member(self, address: str) -> None:
        """Fetch the list of members from this address, and sleep for a while if the node refuses the request."""
        found = self._endpoints.find(address)
        # A new endpoint is not stored in a local variable, so that its gRPC channel is freed before the sleep below.
        may_retry_soon = await self.fetch_members_from(
            found or self._endpoints.create_endpoint(address), wait_for_ready=not found
        )
        if not may_retry_soon:
            await asyncio.sleep(PAUSE_AFTER_REFUSAL_S)

    async def fetch_members_from(
        self, endpoint: Endpoint, within_s: float = POLL_S_MAX, *, wait_for_ready: bool = False
    ) -> bool:
        """Fetch the list of members from `endpoint`, and add or drop that endpoint according to the result.

        Return False if the node refused the request or belongs to another cluster, and so should not be polled again
        soon.
        """
        request = ListMembersRequest(consistency=READ_CONSISTENCY_STALE)
        metadata = self._credentials.metadata
        try:
            call = endpoint.stubs.cluster.ListMembers
            response = await call(
                request, timeout=grpc_timeout(within_s), metadata=metadata, wait_for_ready=wait_for_ready
            )
        except grpc.aio.AioRpcError as failure:
            if not endpoint.is_connected():
                self._endpoints.remove_discovered_endpoint(endpoint.address)
            if not wait_for_ready and not is_retryable(failure):
                self.is_started = False
            return is_retryable(failure)
        before = self.known
        is_other_cluster = before.cluster_id not in ("", response.header.cluster_id)
        if is_other_cluster and endpoint.address.lower() not in self._given_addresses:
            self._endpoints.remove_discovered_endpoint(endpoint.address)
            return not response.header.cluster_id  # A joining node has no cluster id yet.
        self._update_known_members(response)
        if endpoint.address in self.known.addresses:
            self._endpoints.add_discovered_endpoint(endpoint, response.header)
        if self.known.addresses != before.addresses and self.is_started:
            self._probe_unconnected_members()
        return True

    def _update_known_members(self, response: ListMembersResponse) -> None:
        """Store the response's list of members unless it is outdated, and schedule the next refresh.

        Addresses that were discovered earlier, and are not in the new list, are dropped.
        """
        header = response.header
        members = response.members
        known = self.known if header.cluster_id == self.known.cluster_id else Known()
        position = (header.incarnation, header.applied_index)
        voter_count = sum(each.role == MEMBER_ROLE_VOTER for each in members)
        refresh_s = REFRESH_S if voter_count >= FAULT_TOLERANT_VOTERS_MIN else SMALL_CLUSTER_REFRESH_S
        self._next_refresh_s = asyncio.get_running_loop().time() + refresh_s
        lists_itself = any(each.id == header.node_id for each in members)
        if position < known.position or not (known.cluster_id or lists_itself):
            return  # The node is behind, so its list is outdated.
        recorded = {each.api.lower(): None for each in members if is_endpoint(each.api)}
        self._may_learn = bool(known.cluster_id or self._given_addresses & recorded.keys())
        others = tuple(each for each in recorded if each not in self._given_addresses)
        self.known = Known(header.cluster_id, position, others) if self._may_learn else Known()
        still_members = self.known.addresses if known.cluster_id else ()
        for address in self._endpoints.learned - set(still_members):
            self._endpoints.remove_discovered_endpoint(address)
