"""Keeps one channel for each known node, and selects the node to call.

While open, exactly one endpoint is current. All calls of a connection share it, so a failed node is discovered only
once. A channel that is silent, or unavailable again and again, is replaced: its address may lead elsewhere by now. This
module does not classify failures.
"""

import itertools
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from garbagetruck.base.addresses import PORT_MAX, AddressError, split_address
from garbagetruck.base.forking import grpc, small_stack_for_poller
from garbagetruck.base.units import NS_PER_S
from garbagetruck.client.connection.credentials import Credentials
from garbagetruck.client.logs import logger_of
from garbagetruck.client.world import World
from garbagetruck.v1 import header_pb2

if TYPE_CHECKING:
    from grpc.aio import Channel

ENDPOINTS_MAX = 32
"""How many endpoints are known at once, learned ones included; leaders beyond that are not learned."""

AVOID_NS = 10 * NS_PER_S
"""How long a failed node is not preferred, even as the leader: it may be unreachable from this client."""

AVOID_FOLLOWER_NS = 60 * NS_PER_S
"""The same for watches. It is longer than trying all followers takes, so that a watch ends up at the leader."""

RECONNECT_NS = NS_PER_S // 4
"""A channel that has been unavailable for this long, times the number of endpoints, is replaced."""

RELOAD_NS = NS_PER_S
"""The credentials' files are read again before a call, at most this often."""

STREAMS_PER_CHANNEL_MAX = 50
"""A proxy allows about 100 calls on a connection. If sessions' streams took them all, heartbeats would starve."""

MESSAGE_BYTES_MAX = 64 * 1024 * 1024
"""A page of 1,000 leases with all their labels is larger than gRPC's default of 4 MiB."""

CHANNEL_OPTIONS = (
    # Only `Connection` retries, because it uses request ids.
    ("grpc.enable_retries", 0),
    ("grpc.service_config_disable_resolution", 1),
    # A name may stand for several nodes, and resolvers sort them. Each new channel would begin with the same one.
    ("grpc.service_config", '{"loadBalancingConfig": [{"pick_first": {"shuffleAddressList": true}}]}'),
    # A node that comes back should be found within a second; gRPC's defaults go up to two minutes.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    ("grpc.dns_min_time_between_resolutions_ms", 1_000),
    # Despite its name, this is how long connecting may take, with all handshakes.
    ("grpc.min_reconnect_backoff_ms", 5_000),
    # `http_proxy` is meant for the web, and gRPC would use it even for loopback.
    ("grpc.enable_http_proxy", 0),
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    # Two connections of one process must not share a socket, or they would fail together.
    ("grpc.use_local_subchannel_pool", 1),
)

logger = logger_of("endpoints")


class Stubs:
    """The services of one node."""

    def __init__(self, channel: "grpc.aio.Channel") -> None:
        from garbagetruck.v1 import (  # these import gRPC
            access_pb2_grpc,
            cleanup_pb2_grpc,
            cluster_pb2_grpc,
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
        self.cluster = cluster_pb2_grpc.ClusterServiceStub(channel)
        self.namespace = namespace_pb2_grpc.NamespaceServiceStub(channel)
        self.event = event_pb2_grpc.EventServiceStub(channel)
        self.access = access_pb2_grpc.AccessServiceStub(channel)
        self.worker = worker_pb2_grpc.WorkerServiceStub(channel)


@dataclass(frozen=True, slots=True, eq=False)
class Endpoint:
    """One node, as this client reaches it."""

    address: str
    channel: "Channel"  # Python 3.15 would load gRPC to look up `grpc.aio.Channel`
    stubs: Stubs
    number: int = field(default_factory=itertools.count().__next__)
    """Tells channels apart without keeping them alive."""
    streams: set[object] = field(default_factory=set)
    """The open streams of sessions."""
    spares: list["Endpoint"] = field(default_factory=list)
    """More channels to that address, for the streams that do not fit."""

    def is_connected(self) -> bool:
        """Whether its connection is established, as far as is known here."""
        return self.channel.get_state() is grpc.ChannelConnectivity.READY


def addresses_of(endpoints: str | Sequence[str]) -> tuple[str, ...]:
    """Read `"host:port,host:port"` or a sequence of such; a `ValueError` says what is wrong."""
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
    try:
        host, _ = split_address(address)
    except AddressError:
        return False
    return "/" not in host  # gRPC would read a URL as the name of a resolver


class Endpoints:
    """The known nodes. Belongs to the loop on which it was opened."""

    def __init__(self, addresses: Sequence[str], world: World, credentials: Credentials) -> None:
        self._credentials = credentials
        self._reloaded_ns = world.boottime_ns()
        self._successors: dict[str, Endpoint] = {}
        """Channels with new TLS files that have not connected yet, by address."""
        self._node_ids: dict[str, str] = {}
        self._term = (0, 0)
        self._leader_id = ""
        self._addresses = tuple(addresses)
        self._world = world
        self._endpoints: list[Endpoint] = []
        self._failed_ns: dict[str, int] = {}
        self._unavailable_ns: dict[str, int] = {}
        """Since when each channel has been unavailable, by address."""
        self._current = 0
        self.learned: set[str] = set()
        """The addresses that `members` has added. Calls and watches go there only after a given one has failed."""

    def open(self) -> None:
        """Make the channels; connecting happens with the first call."""
        assert not self._endpoints, "opened twice"
        with small_stack_for_poller():
            self._endpoints += map(self.make, self._addresses)
        if (
            self._credentials.has_token
            and not self._credentials.uses_tls
            and not all(map(_is_loopback, self._addresses))
        ):
            logger.warning("the token travels unencrypted; use TLS and the nodes' TLS ports")
        if self._credentials.token_problem:
            logger.warning("%s; until then calls are sent without a token", self._credentials.token_problem)
        # A random start spreads clients over the nodes.
        self._current = self._world.random.randrange(len(self._endpoints))

    async def close(self) -> None:
        """Close every channel; calls that are under way are cancelled."""
        endpoints = [*self._endpoints, *self._successors.values()]
        self._endpoints, self._successors, self.learned = [], {}, set()
        for endpoint in (each for first in endpoints for each in (first, *first.spares)):
            await endpoint.channel.close()

    def __len__(self) -> int:
        return len(self._endpoints)

    @property
    def current(self) -> Endpoint:
        """The node to ask next."""
        if not self._endpoints:
            raise RuntimeError("not connected; use `async with garbagetruck.connect(...)`")
        return self._at(self._current)

    @property
    def addresses(self) -> list[str]:
        """The given and the learned addresses. As every use of an endpoint does, it notices changed credentials."""
        known = [self._at(position).address for position in range(len(self._endpoints))]
        return known or list(self._addresses)

    @property
    def connected(self) -> list[Endpoint]:
        return [each for each in self._endpoints if each.is_connected()]

    @property
    def is_well(self) -> bool:
        """Whether the current node is connected, and has not failed lately."""
        return self.current.is_connected() and not self._failed_within(self.current.address, AVOID_NS)

    def in_turn(self) -> list[Endpoint]:
        """All nodes, beginning with the one to ask next."""
        count = len(self._endpoints)
        return [self._at((self._current + offset) % count) for offset in range(count)]

    def find(self, address: str) -> Endpoint | None:
        return next((each for each in self._endpoints if each.address == address), None)

    def learn(self, endpoint: Endpoint, header: header_pb2.ResponseHeader) -> None:
        """Add a member that has just answered, unless it is known."""
        if not self.find(endpoint.address) and 0 < len(self._endpoints) < ENDPOINTS_MAX:
            self._endpoints.append(endpoint)
            self.learned.add(endpoint.address)
            self.answered(endpoint, header)

    def forget(self, address: str) -> None:
        """Drop the address if it was learned. Calls in flight keep its channel until they end."""
        if address in self.learned:
            position = [each.address for each in self._endpoints].index(address)
            self.learned.remove(address)
            self._successors.pop(address, None)
            del self._endpoints[position]
            self._current = (self._current - (position < self._current)) % len(self._endpoints)

    def with_room_for_stream(self) -> Endpoint:
        """The current endpoint, or a spare one of it."""
        current = self.current
        for each in (current, *current.spares):
            if len(each.streams) < STREAMS_PER_CHANNEL_MAX:
                return each
        current.spares.append(self.make(current.address))
        return current.spares[-1]

    def follower(self) -> Endpoint | None:
        """A node that is not known to lead and has not failed lately; the current one if possible."""
        others = [
            position
            for position, each in enumerate(self._endpoints)
            if not self.leads(each) and not self._failed_within(each.address, AVOID_FOLLOWER_NS)
            if each.address not in self.learned or position == self._current
        ]
        if not others:
            return None
        return self._at(self._current if self._current in others else others[self._world.random.randrange(len(others))])

    def _at(self, position: int) -> Endpoint:
        """After the TLS files changed, the old channel serves until the new one has connected."""
        now_ns = self._world.boottime_ns()
        if now_ns - self._reloaded_ns >= RELOAD_NS:
            self._reloaded_ns = now_ns
            if self._credentials.reload():
                self._successors = {each.address: self.make(each.address) for each in self._endpoints}
            for index, each in enumerate(self._endpoints):  # or a failover would use a certificate of long ago
                if each.address in self._successors and each.is_connected():
                    self._switch_to_successor(index)
        self._switch_to_successor(position)
        return self._endpoints[position]

    def _switch_to_successor(self, position: int) -> None:
        """Connect the channel with the new TLS files, if there is one, and use it as soon as that loses nothing."""
        old = self._endpoints[position]
        new = self._successors.get(old.address)
        if new is not None:
            new.channel.get_state(try_to_connect=True)
            if new.is_connected() or not old.is_connected():
                self._endpoints[position] = self._successors.pop(old.address)

    def retire(self, endpoint: Endpoint) -> bool:
        """Stop using a channel whose certificate was refused, if there is a newer one. Returns whether there is."""
        if endpoint in self._endpoints and endpoint.address in self._successors:
            self._endpoints[self._endpoints.index(endpoint)] = self._successors.pop(endpoint.address)
        return endpoint not in self._endpoints

    def answered(self, endpoint: Endpoint, header: header_pb2.ResponseHeader) -> None:
        """Note which node is behind an endpoint, and which one leads."""
        if header.node_id:
            self._node_ids[endpoint.address] = header.node_id
        if header.leader_id:  # a node that is cut off still answers stale reads
            self._unavailable_ns.pop(endpoint.address, None)
        if header.leader_id and (header.incarnation, header.term) >= self._term:
            self._term, self._leader_id = (header.incarnation, header.term), header.leader_id

    def leads(self, endpoint: Endpoint) -> bool:
        return self._node_ids.get(endpoint.address) == self._leader_id

    def seek_leader(self, address: str) -> None:
        """Ask the leader next. If its `address` is no endpoint, as with TLS ports, try each until its id answers."""
        found = [named] if (named := self.find(address)) else list(filter(self.leads, self._endpoints))
        if not found and self._leader_id:
            found = [each for each in self._endpoints if each.address not in self._node_ids]
        has_left_given = self._endpoints[self._current].address in self.learned
        for each in found:
            if (has_left_given or each.address not in self.learned) and not self._failed_within(each.address, AVOID_NS):
                self._current = self._endpoints.index(each)
                return

    def _failed_within(self, address: str, span_ns: int) -> bool:
        return address in self._failed_ns and self._world.boottime_ns() - self._failed_ns[address] < span_ns

    def failed(self, endpoint: Endpoint, *, silent: bool = False) -> None:
        """Select the next node, unless another call already did.

        `silent`: the node did not answer at all. A firewall or a power loss may have killed the connection, which TCP
        takes minutes to notice, so the next call opens a new one. Calls in flight keep the old one until they end. A
        connection that is still being made is kept; otherwise a slow handshake would never finish.
        """
        self._failed_ns[endpoint.address] = self._world.boottime_ns()
        if endpoint not in self._endpoints:
            return
        position = self._endpoints.index(endpoint)
        if silent and endpoint.is_connected():
            self._endpoints[position] = self.make(endpoint.address)
        if position == self._current:
            self._current = (position + 1) % len(self._endpoints)

    def unavailable(self, endpoint: Endpoint) -> None:
        """Reconnect if this has happened for a while. A connection that is still being made is kept.

        A balancer would keep the connection at a node that is cut off. A new channel also resolves the name again, and
        connects without gRPC's backoff.
        """
        if endpoint not in self._endpoints or endpoint.channel.get_state() is grpc.ChannelConnectivity.CONNECTING:
            return
        now_ns = self._world.boottime_ns()
        if now_ns - self._unavailable_ns.setdefault(endpoint.address, now_ns) >= RECONNECT_NS * len(self._endpoints):
            self._unavailable_ns[endpoint.address] = now_ns
            self._endpoints[self._endpoints.index(endpoint)] = self.make(endpoint.address)

    def reconnect(self, address: str) -> None:
        """After an outage, replace all channels, and ask the node at this address next."""
        self._endpoints = [self.make(each.address) for each in self._endpoints]
        if found := self.find(address):
            self._current = self._endpoints.index(found)

    def prefer(self, address: str) -> None:
        """Ask this node next, unless it failed lately. Credentials never follow such a hint to a new address."""
        if self._failed_within(address, AVOID_NS):
            return
        may_add = not self._credentials.are_given and 0 < len(self._endpoints) < ENDPOINTS_MAX
        if may_add and is_endpoint(address) and not self.find(address):
            self._endpoints.append(self.make(address))
        if found := self.find(address):
            self._current = self._endpoints.index(found)

    def make(self, address: str) -> Endpoint:
        proxied = bool(os.environ.get("grpc_proxy")) and not _is_loopback(address)  # noqa: SIM112  # gRPC's name
        options = tuple({**dict(CHANNEL_OPTIONS), "grpc.enable_http_proxy": int(proxied)}.items())
        if self._credentials.uses_tls:
            channel = grpc.aio.secure_channel(address, self._credentials.for_channel(), options=options)
        else:
            channel = grpc.aio.insecure_channel(address, options=options)
        return Endpoint(address, channel, Stubs(channel))


def _is_loopback(address: str) -> bool:
    return re.fullmatch(r"(localhost|\[::1\]|127\.[0-9.]+):[0-9]+", address) is not None
