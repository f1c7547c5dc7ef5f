"""Keeps one gRPC channel for each known node, and selects the node to call.

Exactly one endpoint is *current* while the connection is open. All calls of a connection use it, so a failed node is
discovered only once. A channel that gets no response, or is repeatedly unavailable, is replaced, because its address
may lead to another host by now. This module does not classify failures.
"""

import itertools
import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from garbagetruck.base.addresses import PORT_MAX, AddressError, is_loopback, split_address
from garbagetruck.base.forking import grpc, use_small_thread_stacks
from garbagetruck.base.units import NS_PER_S
from garbagetruck.client.connection.credentials import Credentials
from garbagetruck.client.logs import get_client_logger
from garbagetruck.client.world import World
from garbagetruck.v1 import header_pb2

if TYPE_CHECKING:
    from grpc.aio import Channel

ENDPOINTS_MAX = 32
"""The maximum number of node addresses that a client uses, both configured and discovered.

Configuring more is an error. Further discovered addresses are ignored.
"""

AVOID_NS = 10 * NS_PER_S
"""How long a failed node is avoided even if it is the leader, because it may be unreachable from this client."""

AVOID_FOLLOWER_NS = 60 * NS_PER_S
"""How long `watch` streams avoid a follower that has failed.

This is longer than it takes to try all followers, so that a stream ends up at the leader if all followers fail.
"""

RECONNECT_NS = NS_PER_S // 4
"""How long a channel may be unavailable before it is replaced, per endpoint.

The actual limit is this value times the number of endpoints.
"""

RELOAD_NS = NS_PER_S
"""The minimum interval between two reloads of the token and TLS files. They are reloaded before a call."""

STREAMS_PER_CHANNEL_MAX = 50
"""The maximum number of long-lived session streams on one gRPC channel.

A proxy allows about 100 concurrent calls on a connection. If the streams used up that limit, heartbeats would block.
"""

MESSAGE_BYTES_MAX = 64 * 1024 * 1024
"""The maximum size of a response. A page of 1,000 leases with all their labels exceeds gRPC's default of 4 MiB."""

CHANNEL_OPTIONS = (
    # gRPC's own retries are off. Only `Connection` retries, because its request ids make retries safe.
    ("grpc.enable_retries", 0),
    ("grpc.service_config_disable_resolution", 1),
    # A host name may resolve to a sorted list of nodes. Without shuffling, every new channel would try the same one.
    ("grpc.service_config", '{"loadBalancingConfig": [{"pick_first": {"shuffleAddressList": true}}]}'),
    # A node that comes back should be found within a second; gRPC's defaults go up to two minutes.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    ("grpc.dns_min_time_between_resolutions_ms", 1_000),
    # Despite its name, this option sets how long connecting may take, with all handshakes.
    ("grpc.min_reconnect_backoff_ms", 5_000),
    # `http_proxy` is meant for the web, and gRPC would use it even for loopback.
    ("grpc.enable_http_proxy", 0),
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    # Two connections of one process must not share a socket, or they would fail together.
    ("grpc.use_local_subchannel_pool", 1),
)

logger = get_client_logger("endpoints")


class Stubs:
    """The gRPC stubs for all services of one node."""

    def __init__(self, channel: "grpc.aio.Channel") -> None:
        # These modules import gRPC. A `lazy import` could be resolved too early, by a tool that inspects modules.
        from garbagetruck.v1 import (
            access_pb2_grpc,
            cleanup_pb2_grpc,
            cluster_pb2_grpc,
            erasure_pb2_grpc,
            event_pb2_grpc,
            lease_pb2_grpc,
            namespace_pb2_grpc,
            resource_pb2_grpc,
            session_pb2_grpc,
            temporary_pb2_grpc,
            worker_pb2_grpc,
        )

        self.lease = lease_pb2_grpc.LeaseServiceStub(channel)
        self.session = session_pb2_grpc.SessionServiceStub(channel)
        self.temporary = temporary_pb2_grpc.TemporaryServiceStub(channel)
        self.resource = resource_pb2_grpc.ResourceServiceStub(channel)
        self.cleanup = cleanup_pb2_grpc.CleanupServiceStub(channel)
        self.erasure = erasure_pb2_grpc.ErasureServiceStub(channel)
        self.cluster = cluster_pb2_grpc.ClusterServiceStub(channel)
        self.namespace = namespace_pb2_grpc.NamespaceServiceStub(channel)
        self.event = event_pb2_grpc.EventServiceStub(channel)
        self.access = access_pb2_grpc.AccessServiceStub(channel)
        self.worker = worker_pb2_grpc.WorkerServiceStub(channel)


@dataclass(frozen=True, slots=True, eq=False)
class Endpoint:
    """A node's address, with the channel and the stubs through which this client calls the node."""

    address: str
    channel: "Channel"  # With `grpc.aio.Channel`, Python would import gRPC to evaluate the annotation.
    stubs: Stubs
    number: int = field(default_factory=itertools.count().__next__)
    """A unique number, which identifies the channel without holding a reference to it."""
    streams: set[object] = field(default_factory=set)
    """The session streams that are open on this channel."""
    spares: list["Endpoint"] = field(default_factory=list)
    """Extra channels to the same address, for the streams beyond `STREAMS_PER_CHANNEL_MAX`."""

    def is_connected(self) -> bool:
        """Return True if gRPC considers the channel connected. A connection that died silently still counts."""
        return self.channel.get_state() is grpc.ChannelConnectivity.READY


def parse_endpoints(endpoints: str | Sequence[str]) -> tuple[str, ...]:
    """Parse `"host:port,host:port"` or a sequence of `"host:port"` into unique addresses.

    Raises `ValueError` if an address is malformed, or if there are none or too many.
    """
    parts = endpoints.split(",") if isinstance(endpoints, str) else endpoints
    addresses = tuple(dict.fromkeys(part.strip() for part in parts if part.strip()))
    if not addresses:
        raise ValueError("no endpoint given; expected host:port, or several separated by commas")
    if len(addresses) > ENDPOINTS_MAX:
        raise ValueError(f"{len(addresses)} endpoints given; at most {ENDPOINTS_MAX} are allowed")
    for address in addresses:
        if not is_endpoint(address):
            raise ValueError(f"bad endpoint {address!r}; expected host:port with a port from 1 to {PORT_MAX}")
    return addresses


def is_endpoint(address: str) -> bool:
    """Return True if `address` is a valid `host:port`."""
    try:
        host, _ = split_address(address)
    except AddressError:
        return False
    return "/" not in host  # gRPC would interpret a URL's scheme as the name of a resolver.


def refuse_exposed_token(addresses: Sequence[str], credentials: Credentials) -> None:
    """Raise `ValueError` if the token would leave this machine without TLS.

    Every name but `localhost` counts as another machine, because it may resolve differently at the next connection.
    Checking the given addresses is enough: without TLS, a client that has a token adds no others, and it reaches
    loopback without a proxy.
    """
    if credentials.has_token and not credentials.uses_tls:
        for address in addresses:
            if not _is_loopback(address):
                raise ValueError(
                    f"token: would be sent to {address} without TLS; use the node's TLS port and set"
                    " GARBAGETRUCK_TLS_AUTHORITY, or set GARBAGETRUCK_INSECURE_PLAINTEXT=1 if the network is encrypted"
                )


class Endpoints:
    """The endpoints of all known nodes, one of which is current. Use it only on the event loop that opened it."""

    def __init__(self, addresses: Sequence[str], world: World, credentials: Credentials) -> None:
        self._credentials = credentials
        self._reloaded_ns = world.boottime_ns()
        self._successors: dict[str, Endpoint] = {}
        """The replacement channels that use new TLS files and have not connected yet, by address."""
        self._node_ids: dict[str, str] = {}
        self._term = (0, 0)
        self._leader_id = ""
        self._addresses = tuple(addresses)
        self._world = world
        self._endpoints: list[Endpoint] = []
        self._failed_ns: dict[str, int] = {}
        self._unavailable_ns: dict[str, int] = {}
        """The time since which each channel has been unavailable, by address."""
        self._current = 0
        self.learned: set[str] = set()
        """The addresses that the client has learned. They are used only after a configured address fails."""

    def open(self) -> None:
        """Create the channels. Each channel connects when it is first used."""
        assert not self._endpoints, "opened twice"
        with use_small_thread_stacks():
            self._endpoints += map(self.create_endpoint, self._addresses)
        if self._credentials.token_problem:
            logger.warning("%s; until that is fixed, calls are sent without a token", self._credentials.token_problem)
        # A random start spreads clients over the nodes.
        self._current = self._world.random.randrange(len(self._endpoints))

    async def close(self) -> None:
        """Close every channel, which cancels the calls in flight."""
        endpoints = [*self._endpoints, *self._successors.values()]
        self._endpoints = []
        self._successors = {}
        self.learned = set()
        for endpoint in endpoints:
            for each in (endpoint, *endpoint.spares):
                await each.channel.close()

    def __len__(self) -> int:
        return len(self._endpoints)

    @property
    def current(self) -> Endpoint:
        """The endpoint for the next call. Raises `RuntimeError` if the connection is not open."""
        if not self._endpoints:
            raise RuntimeError("not connected; use `async with garbagetruck.connect(...)`")
        return self._refresh_and_get_endpoint(self._current)

    @property
    def addresses(self) -> list[str]:
        """The configured and the discovered node addresses.

        Reading this property may reload the token and TLS files.
        """
        known = [self._refresh_and_get_endpoint(position).address for position in range(len(self._endpoints))]
        return known or list(self._addresses)

    @property
    def connected(self) -> list[Endpoint]:
        return [each for each in self._endpoints if each.is_connected()]

    @property
    def is_current_healthy(self) -> bool:
        """True if the current endpoint is connected and has not failed recently."""
        return self.current.is_connected() and not self._has_failed_within(self.current.address, AVOID_NS)

    def list_in_round_robin_order(self) -> list[Endpoint]:
        """Return all endpoints in round-robin order, starting with the current one."""
        count = len(self._endpoints)
        return [self._refresh_and_get_endpoint((self._current + offset) % count) for offset in range(count)]

    def find(self, address: str) -> Endpoint | None:
        return next((each for each in self._endpoints if each.address == address), None)

    def add_discovered_endpoint(self, endpoint: Endpoint, header: header_pb2.ResponseHeader) -> None:
        """Add the endpoint of a member that has just answered, unless its address is known or there is no room."""
        if not self.find(endpoint.address) and 0 < len(self._endpoints) < ENDPOINTS_MAX:
            self._endpoints.append(endpoint)
            self.learned.add(endpoint.address)
            self.record_response(endpoint, header)

    def remove_discovered_endpoint(self, address: str) -> None:
        """Remove the endpoint of `address`, if the client discovered that address rather than being configured with it.

        Calls in flight continue to use the endpoint's channel until they end.
        """
        if address in self.learned:
            position = [each.address for each in self._endpoints].index(address)
            self.learned.remove(address)
            self._successors.pop(address, None)
            del self._endpoints[position]
            if position < self._current:
                self._current -= 1
            self._current %= len(self._endpoints)

    def endpoint_for_stream(self) -> Endpoint:
        """Return an endpoint of the current node that has room for another stream, adding a channel if necessary."""
        current = self.current
        for each in (current, *current.spares):
            if len(each.streams) < STREAMS_PER_CHANNEL_MAX:
                return each
        current.spares.append(self.create_endpoint(current.address))
        return current.spares[-1]

    def pick_follower(self) -> Endpoint | None:
        """Return the endpoint of a node that is not known to be the leader and has not failed recently, or None.

        The current endpoint is preferred. Otherwise the choice is random.
        """
        candidates = [
            position
            for position, each in enumerate(self._endpoints)
            if not self.is_leader(each) and not self._has_failed_within(each.address, AVOID_FOLLOWER_NS)
            if each.address not in self.learned or position == self._current
        ]
        if not candidates:
            return None
        if self._current in candidates:
            return self._refresh_and_get_endpoint(self._current)
        return self._refresh_and_get_endpoint(candidates[self._world.random.randrange(len(candidates))])

    def _refresh_and_get_endpoint(self, position: int) -> Endpoint:
        """Return the endpoint at `position`, after reloading the credentials if a reload is due.

        When the TLS files have changed, the old channel stays in use until the new channel has connected.
        """
        now_ns = self._world.boottime_ns()
        if now_ns - self._reloaded_ns >= RELOAD_NS:
            self._reloaded_ns = now_ns
            if self._credentials.reload():
                self._successors = {each.address: self.create_endpoint(each.address) for each in self._endpoints}
            # Idle channels get the new TLS files too. Otherwise a failover could use a long outdated certificate.
            for index, each in enumerate(self._endpoints):
                if each.address in self._successors and each.is_connected():
                    self._switch_to_replacement_channel(index)
        self._switch_to_replacement_channel(position)
        return self._endpoints[position]

    def _switch_to_replacement_channel(self, position: int) -> None:
        """If the endpoint at `position` has a replacement channel with newer TLS files, start connecting that channel.

        The replacement takes over once it is connected, or immediately if the old channel is not connected either.
        """
        old = self._endpoints[position]
        new = self._successors.get(old.address)
        if new is not None:
            new.channel.get_state(try_to_connect=True)
            if new.is_connected() or not old.is_connected():
                self._endpoints[position] = self._successors.pop(old.address)

    def replace_refused_channel(self, endpoint: Endpoint) -> bool:
        """Replace a channel whose certificate was refused with the channel that has newer TLS files, if there is one.

        Return True if `endpoint` has been replaced, by this call or earlier.
        """
        if endpoint in self._endpoints and endpoint.address in self._successors:
            self._endpoints[self._endpoints.index(endpoint)] = self._successors.pop(endpoint.address)
        return endpoint not in self._endpoints

    def record_response(self, endpoint: Endpoint, header: header_pb2.ResponseHeader) -> None:
        """Record from a response's header which node is behind the endpoint, and which node is the leader."""
        if header.node_id:
            self._node_ids[endpoint.address] = header.node_id
        # Only a node that has a leader counts as available, because a partitioned node still answers stale reads.
        if header.leader_id:
            self._unavailable_ns.pop(endpoint.address, None)
        if header.leader_id and (header.incarnation, header.term) >= self._term:
            self._term = (header.incarnation, header.term)
            self._leader_id = header.leader_id

    def is_leader(self, endpoint: Endpoint) -> bool:
        return self._node_ids.get(endpoint.address) == self._leader_id

    def switch_to_leader(self, address: str) -> None:
        """Direct the next calls to the leader's endpoint, unless that endpoint failed recently.

        `address` is the leader's address as a follower reported it. The client may know the leader by another address,
        for example that of a TLS port. If no endpoint has `address`, the endpoints are tried in turn until one answers
        with the leader's node id. The client never leaves a configured address for one that it discovered by itself.
        """
        named = self.find(address)
        found = [named] if named else list(filter(self.is_leader, self._endpoints))
        if not found and self._leader_id:
            found = [each for each in self._endpoints if each.address not in self._node_ids]
        has_left_given = self._endpoints[self._current].address in self.learned
        for each in found:
            is_allowed = has_left_given or each.address not in self.learned
            if is_allowed and not self._has_failed_within(each.address, AVOID_NS):
                self._current = self._endpoints.index(each)
                return

    def _has_failed_within(self, address: str, span_ns: int) -> bool:
        return address in self._failed_ns and self._world.boottime_ns() - self._failed_ns[address] < span_ns

    def mark_failed(self, endpoint: Endpoint, *, silent: bool = False) -> None:
        """Record that a call to `endpoint` failed, and make the next endpoint current unless another call already did.

        `silent` means that the node did not answer at all. A firewall or a power loss may have killed the connection,
        which TCP takes minutes to notice, so the channel is replaced. Calls in flight keep the old channel until they
        end. A channel that is still connecting is not replaced, because a slow handshake would then never finish.
        """
        self._failed_ns[endpoint.address] = self._world.boottime_ns()
        if endpoint not in self._endpoints:
            return
        position = self._endpoints.index(endpoint)
        if silent and endpoint.is_connected():
            self._endpoints[position] = self.create_endpoint(endpoint.address)
        if position == self._current:
            self._current = (position + 1) % len(self._endpoints)

    def mark_unavailable(self, endpoint: Endpoint) -> None:
        """Record that the node is out of service, and replace its channel if that has lasted for a while.

        A load balancer would otherwise keep the connection pinned to a partitioned node. A new channel also resolves
        the host name again, and connects without gRPC's backoff. A channel that is still connecting is not replaced.
        """
        if endpoint not in self._endpoints or endpoint.channel.get_state() is grpc.ChannelConnectivity.CONNECTING:
            return
        now_ns = self._world.boottime_ns()
        since_ns = self._unavailable_ns.setdefault(endpoint.address, now_ns)
        if now_ns - since_ns >= RECONNECT_NS * len(self._endpoints):
            self._unavailable_ns[endpoint.address] = now_ns
            self._endpoints[self._endpoints.index(endpoint)] = self.create_endpoint(endpoint.address)

    def reconnect(self, address: str) -> None:
        """Replace all channels after an outage, and make the endpoint of `address` current."""
        self._endpoints = [self.create_endpoint(each.address) for each in self._endpoints]
        if found := self.find(address):
            self._current = self._endpoints.index(found)

    def switch_to_unless_failed(self, address: str) -> None:
        """Make the endpoint of `address` current, unless it failed recently.

        An unknown address is added only if the client has no credentials, so that a redirect cannot leak them.
        """
        if self._has_failed_within(address, AVOID_NS):
            return
        may_add = not self._credentials.has_token_or_tls and 0 < len(self._endpoints) < ENDPOINTS_MAX
        if may_add and is_endpoint(address) and not self.find(address):
            self._endpoints.append(self.create_endpoint(address))
        if found := self.find(address):
            self._current = self._endpoints.index(found)

    def create_endpoint(self, address: str) -> Endpoint:
        """Create an endpoint with a new channel to `address`, without adding it to the known endpoints."""
        proxied = bool(os.environ.get("grpc_proxy")) and not _is_loopback(address)  # noqa: SIM112  # gRPC's spelling
        options = tuple({**dict(CHANNEL_OPTIONS), "grpc.enable_http_proxy": int(proxied)}.items())
        if self._credentials.uses_tls:
            channel = grpc.aio.secure_channel(address, self._credentials.channel_credentials(), options=options)
        else:
            channel = grpc.aio.insecure_channel(address, options=options)
        return Endpoint(address, channel, Stubs(channel))


def _is_loopback(address: str) -> bool:
    host, _ = split_address(address)
    return is_loopback(host.lower())
