"""Maintains one authenticated connection to each peer.

`Admission` checks each peer's *greeting* (its `Hello` message), `Connections` owns the open connections, and `Peering`
listens and reconnects. One set of these objects handles one kind of connection. `Refusals` counts and logs refusals.

Invariants:

- The first frame of either side is a `Hello` of at most `GREETING_BYTES_MAX`. Only two other frames are accepted
  before it: a `Refused`, and the first frame of a test connection (a *probe*, see `probes.py`).
- On a test connection, frames are only echoed back. There are at most `GUESTS_MAX` test connections.
- A peer has at most one established connection. The old one is closed before any message of a new one is delivered.
- When two nodes dial each other at once, the connection from the node with the lesser id is refused.
- A peer is disconnected once more than `outgoing_bytes_max` bytes are waiting to be sent to it.
- A *stranger* has not greeted yet. There are at most `strangers_max`, each for at most `handshake_ms_max`.
- A *guest* is admitted without being a known member (`Admission.is_allowed_sender`). There are at most `GUESTS_MAX`.

Each object may be used only on the thread of its event loop.
"""

import asyncio
import ssl
from collections.abc import Callable, Coroutine, Iterable
from random import Random
from typing import Protocol

import structlog

from garbagetruck.base.backoff import Backoff
from garbagetruck.base.units import NS_PER_MS
from garbagetruck.cluster.raft import wire
from garbagetruck.cluster.raft.network import Link, Network, Refusals, TcpNetwork, choose_connection_to_evict
from garbagetruck.cluster.raft.probes import PROBE_BYTES_MAX, Probe
from garbagetruck.cluster.raft.settings import Identity, RaftMember, RaftSettings, is_address_allowed
from garbagetruck.cluster.raft.storage import Origin
from garbagetruck.cluster.raft.tls import Credentials, PeerNames, describe_handshake_error
from garbagetruck.cluster.raft.voters import VOTERS_MAX, Voters
from garbagetruck.cluster.raft.wire import FORMAT, PROTOCOL, RAFT, Frame, FrameRefusedError, Hello, WireFormat

_log = structlog.get_logger(__name__)


# -- Admission ---------------------------------------------------------------------------------------------------------

NO_LONGER = "no longer a member"
"""The reason for refusing a connection from a node that was removed from the cluster.

These refusals are logged separately for each node id. There are few former members, so this cannot flood the log.
"""
JOINED_AS_ANOTHER = "joined under the name of another disk"
"""The refusal reason for a node that joined with an empty data folder under the name of an existing voter."""
FOUNDED_ANEW = "bootstrapped in the place of another disk"
"""The reason for refusing one of the cluster's initial voters that was bootstrapped again on a new disk.

Only a node that has a Raft log refuses for this reason. The refused node then exits (`Origin.on_duplicate_bootstrap`).
"""
FOUNDED_APART = "founded apart: this is another log of the same cluster"
"""The refusal reason for a node whose log comes from a separate bootstrap.

An operator must decide which log is valid.
"""
OTHER_INCARNATION = "another incarnation of the cluster"
TOO_OLD = "a feature level from before version 0.8; stop every node, and start all on the new version"
"""The refusal reason for a member whose log entries are too old. It holds the remedy, which that member logs, too."""
_ADVICE = {
    TOO_OLD: (
        "a cluster from before 0.8 cannot be upgraded node by node: stop all its nodes, and then start each with this"
        " version, and without node.feature_level. Until a majority has done so, you can go back to the old version"
    ),
    OTHER_INCARNATION: (
        "if one of the two nodes is to join the other's cluster, correct cluster.incarnation to the number that"
        " `garbagetruck status -o json` shows for that cluster. The joining node's data folder keeps its wrong number,"
        " so move it aside, and start that node again with --join and an empty folder"
    ),
}
"""What an operator can do about a refusal, by its reason. Both sides log it."""


def _get_advice(reason: str) -> dict[str, str]:
    """Return the field that the log line of a refusal gets if there is advice for it."""
    return {"advice": _ADVICE[reason]} if reason in _ADVICE else {}


class Disks(Protocol):
    """The interface for checking a peer's disk id, which is the random id of its data folder."""

    def accepts_disk(self, node_id: str, disk_id: str, *, is_founder: bool = True) -> bool:
        """Return True if `node_id` is on record with `disk_id`, or may use that disk because none is on record.

        `is_founder` is the peer's own claim to be one of the initial voters.
        """

    def has_different_disk(self, node_id: str, disk_id: str) -> bool:
        """Return True if a disk other than `disk_id` is on record for `node_id`. This never changes the record."""


class Admission:
    """Decides whether to accept a connection, by checking the peer's `Hello` and certificate. Both sides do this.

    For Raft's connections, `voters` is given, and one more kind of peer is admitted: a peer that says it became a voter
    through a change that this node has not applied yet. Such a peer is admitted even if its id or its data folder is
    unknown. The reason is that the peer may be the leader, which alone can deliver that change, or may need this node's
    vote. The peer's own votes and acknowledgements are ignored until the change is applied (`should_count_responses`).
    """

    def __init__(
        self,
        identity: Identity,
        peer_ids: frozenset[str],
        disks: Disks,
        *,
        entry_format: int = FORMAT,
        entry_format_min: int = FORMAT,
        protocol: int = PROTOCOL,
        voters: Voters | None = None,
        origin: Origin | None = None,
    ) -> None:
        """`entry_format` is the newest format of log entries that this node reads, and `origin` identifies its log.

        A peer must read at least `entry_format_min`.
        """
        self._origin = origin
        self._protocol = protocol
        self._entry_format = entry_format
        self._entry_format_min = entry_format_min
        self._voters = voters
        self._identity = identity
        self._peer_ids = peer_ids
        self._disks = disks
        self._former: set[str] = set()
        """The ids of nodes that used to be peers. Their connections are refused as "no longer a member"."""

    def set_peers(self, peer_ids: frozenset[str]) -> None:
        self._former = (self._former | self._peer_ids) - peer_ids
        self._peer_ids = peer_ids

    @property
    def peer_ids(self) -> frozenset[str]:
        return self._peer_ids

    def build_hello(self, *, to: str) -> Hello:
        own = self._identity
        since = 0 if self._voters is None else self._voters.voting_since
        return Hello(
            protocol=self._protocol,
            cluster_id=own.cluster_id,
            incarnation=own.incarnation,
            node_id=own.node_id,
            disk_id=own.disk_id,
            to=to,
            format=self._entry_format,
            voting_since=since,
            founding=None if self._origin is None else self._origin.founders_digest,
            origin="" if self._origin is None else self._origin.name,
        )

    def should_keep_incoming_connection(self, hello: Hello) -> bool:
        """When two nodes dial each other at once, return True if the connection that the sender opened is kept.

        The connection from the node with the greater id is kept.
        """
        return hello.node_id > self._identity.node_id

    def should_count_responses(self, hello: Hello) -> bool:
        """Return True if the sender's votes and acknowledgements count.

        They count if the sender is a known peer, and the id of its data folder is acceptable. The check may read or
        write this node's record of those ids, and propagates any error from doing so.
        """
        if hello.node_id not in self._peer_ids and not self._is_voter(hello):
            return False
        return self._disks.accepts_disk(hello.node_id, hello.disk_id, is_founder=hello.founding != "")

    def is_allowed_sender(self, hello: Hello) -> bool:
        """Return True if the sender is a peer or a voter.

        Also return True if the sender says that it became a voter in a log entry that this node has not applied yet.
        """
        if hello.node_id == self._identity.node_id:
            return False
        return hello.node_id in self._peer_ids or self._is_voter(hello) or self._claims_unapplied_promotion(hello)

    def _is_voter(self, hello: Hello) -> bool:
        return self._voters is not None and hello.node_id in self._voters.others

    def _claims_unapplied_promotion(self, hello: Hello) -> bool:
        return self._voters is not None and hello.voting_since > self._voters.index

    def reason_to_refuse(self, hello: Hello, expected: str | None, names: PeerNames | None) -> str | None:
        """Return the reason for refusing a peer's `Hello`, or None if the peer is admitted.

        `expected` is the node that was dialled, or None for an incoming connection. `names` come from the peer's
        certificate. Without TLS they are None, and the `Hello` is trusted. Running without TLS requires loopback or
        `insecure_plaintext`.

        On Raft's connections, the first `Hello` of an initial voter sets the data folder id that is expected of that
        voter from then on. Errors from reading or writing these ids are propagated.
        """
        own = self._identity
        mismatch = self._find_cluster_mismatch(hello)
        if mismatch is not None:
            return mismatch
        if not self.is_allowed_sender(hello):
            return NO_LONGER if hello.node_id in self._former else "not a member"
        if names is not None and not names.matches_node(cluster_id=own.cluster_id, node_id=hello.node_id):
            return "certificate of another node"
        if expected is not None and expected != hello.node_id:
            return "another node at this address"
        if hello.format < self._entry_format_min:
            return TOO_OLD
        return self._find_disk_or_log_mismatch(hello)

    def _find_disk_or_log_mismatch(self, hello: Hello) -> str | None:
        """Return a refusal reason if the sender's data folder has an unexpected id, or its log is a different one.

        Otherwise return None.
        """
        origin = self._origin
        is_different_log = origin is not None and origin.is_different_log(hello.origin)
        if is_different_log and not self._disks.has_different_disk(hello.node_id, hello.disk_id):
            return FOUNDED_APART
        if not is_different_log and (self._claims_unapplied_promotion(hello) or self.should_count_responses(hello)):
            return None
        if hello.founding == "":
            return JOINED_AS_ANOTHER
        has_log = origin is not None and origin.name != ""
        return FOUNDED_ANEW if has_log and hello.founding else "another disk than before"

    def on_refusal(self, reason: str, by: str, names: PeerNames | None) -> None:
        """Handle the peer `by` refusing this node. Raises FoundedTwice if the reason means that this node must exit."""
        is_authenticated = names is None or names.matches_node(cluster_id=self._identity.cluster_id, node_id=by)
        if reason == FOUNDED_ANEW and self._origin is not None and is_authenticated:
            self._origin.on_duplicate_bootstrap(by)

    def _find_cluster_mismatch(self, hello: Hello) -> str | None:
        """Return the refusal reason if the `Hello` is for another protocol, cluster or node, and otherwise None."""
        own = self._identity
        if hello.protocol != self._protocol:
            return "another protocol"
        if hello.cluster_id != own.cluster_id:
            return "another cluster"
        if hello.incarnation != own.incarnation:
            return OTHER_INCARNATION
        if hello.to != own.node_id:
            return "meant for another node"
        founded_with = None if self._origin is None else self._origin.founders_digest
        if founded_with and hello.founding and hello.founding != founded_with:
            return "founded with other nodes"
        return None


# -- Open connections --------------------------------------------------------------------------------------------------


GUESTS_MAX = VOTERS_MAX
"""The most nodes that may be connected without being known members.

The limit equals the largest possible number of voters.
"""


class PeerConnection:
    """The state of one connection to a peer. If it is incoming, `peer_id` is None until its `Hello` is accepted."""

    def __init__(self, link: Link, *, opened_ns: int) -> None:
        self.link = link
        self.peer_id = link.expected
        self.opened_ns = opened_ns
        self.sent_ns = opened_ns
        self.hello: wire.Hello | None = None
        """The peer's `Hello` message, or None until the peer has been admitted."""
        self.counts = True
        """True if the peer has the expected node id and data folder, so that its votes and acknowledgements count."""
        self.asked = self.answered = 0
        """The numbers of the last health check that was sent to the peer, and of the last that it answered."""

    @property
    def name(self) -> str:
        """The peer's name for log messages: its node id if that is known, and otherwise its address."""
        return self.peer_id or self.link.address


class ConnectionListener(Protocol):
    """The callbacks for events on connections whose peer has been admitted."""

    def on_connected(self, connection: PeerConnection) -> None:
        """Handle a new connection to a peer.

        If the peer's votes and acknowledgements are ignored at first, this is called again when they start to count.
        """

    def on_peer_message(self, connection: PeerConnection, message: Frame) -> None: ...

    def on_disconnected(self, connection: PeerConnection) -> None: ...


class Connections:
    """Owns a node's open connections, and handles their handshakes, timeouts and keep-alives."""

    def __init__(
        self,
        *,
        admission: Admission,
        settings: RaftSettings,
        refusals: Refusals,
        monotonic_ns: Callable[[], int],
        listener: ConnectionListener,
        wire_format: WireFormat = RAFT,
    ) -> None:
        self._wire_format = wire_format
        self._admission = admission
        self._settings = settings
        self._refusals = refusals
        self._monotonic_ns = monotonic_ns
        self._listener = listener
        self._greeting: dict[Link, PeerConnection] = {}
        self._established: dict[str, PeerConnection] = {}
        self._by_link: dict[Link, PeerConnection] = {}
        self._probe_links: list[Link] = []
        self._recently_connected: set[str] = set()
        self._is_closed = False
        self.connected: frozenset[str] = frozenset()
        """The ids of the connected peers whose responses count: those with the expected node id and data folder."""
        self.vacant: dict[str, asyncio.Event] = {}
        """For each peer, an event that is set while there is no connection to it, not even one in its handshake.

        The task that dials the peer waits for this event.
        """
        self._vacant_ns: dict[str, int] = {}
        """For each peer, the time since which there has been no connection to it."""
        self.set_peers(admission.peer_ids)

    def set_peers(self, peer_ids: frozenset[str]) -> None:
        """Replace the set of peers.

        A connected node that is no longer allowed gets a `Refused`, and is disconnected.
        """
        self._admission.set_peers(peer_ids)
        for peer_id in self.vacant.keys() - peer_ids:
            del self.vacant[peer_id]
            self._vacant_ns.pop(peer_id, None)
        for peer_id in peer_ids - self.vacant.keys():
            self.vacant[peer_id] = asyncio.Event()
            if peer_id not in self._established:  # a node may have connected before it became a known member
                self._mark_unconnected(peer_id)
        for connection in [*self._by_link.values()]:
            if (
                connection.peer_id is not None
                and connection.peer_id not in peer_ids
                and not self._is_peer_still_allowed(connection)
            ):
                self._send_refusal(connection, NO_LONGER)

    def _is_peer_still_allowed(self, connection: PeerConnection) -> bool:
        return connection.hello is not None and self._admission.is_allowed_sender(connection.hello)

    def recheck_admission(self) -> None:
        """Check every established connection again, after the voters or the ids of their data folders have changed.

        This disconnects peers whose data folder has been replaced, and unknown nodes that turned out not to be voters.
        """
        for connection in [*self._established.values()]:
            assert connection.hello is not None
            assert connection.peer_id is not None
            if not self._is_peer_still_allowed(connection):
                self._send_refusal(connection, NO_LONGER)
                continue
            counts = self._admission.should_count_responses(connection.hello)
            if counts and not connection.counts:
                connection.counts = True
                self.connected |= {connection.peer_id}
                self._listener.on_connected(connection)
            elif connection.counts and not counts:
                self._abort_connection(connection, "another disk than before")

    def get(self, peer_id: str) -> PeerConnection | None:
        return self._established.get(peer_id)

    def get_hello(self, peer_id: str) -> Hello:
        """Return the `Hello` message that a connected peer sent."""
        hello = self._established[peer_id].hello
        assert hello is not None
        return hello

    def unconnected_for_ms(self, peer_id: str) -> int:
        """Return how long a peer has been without a connection. The result is valid only while it has none."""
        return (self._monotonic_ns() - self._vacant_ns[peer_id]) // NS_PER_MS

    def check_and_clear_connected_flag(self, peer_id: str) -> bool:
        """Return True if a connection to this peer was established since the previous call, and reset that flag."""
        met = peer_id in self._recently_connected
        self._recently_connected.discard(peer_id)
        return met

    def send(self, connection: PeerConnection, message: Frame) -> None:
        """Send `message`, and disconnect the peer if its write buffer exceeds `outgoing_bytes_max`."""
        link = connection.link
        connection.sent_ns = self._monotonic_ns()
        link.send(message)
        if link.waiting_bytes > self._settings.outgoing_bytes_max:
            self._abort_connection(connection, "peer does not read")

    def check_timeouts(self) -> None:
        """Close connections whose handshake or peer has timed out, and send keep-alives. Call this regularly."""
        now_ns = self._monotonic_ns()
        settings = self._settings
        for connection in [*self._greeting.values()]:
            if now_ns - connection.opened_ns >= settings.handshake_ms_max * NS_PER_MS:
                self._abort_connection(connection, "greeting too slow")
        for connection in [*self._established.values()]:
            if now_ns - connection.link.read_ns >= settings.connection_timeout_ms * NS_PER_MS:
                self._abort_connection(connection, "peer went silent")
            elif now_ns - connection.sent_ns >= settings.keep_alive_ms * NS_PER_MS:
                self.send(connection, wire.Alive())

    def send_health_checks(self, number: int) -> dict[str, int]:
        """Send the health check `number` to each peer, at most once.

        Return the last check that each peer has answered.
        """
        for each in [*self._established.values()]:
            if each.asked < number:
                each.asked = number
                self.send(each, wire.Alive(asks=number))
        return {peer_id: each.answered for peer_id, each in self._established.items()}

    def extend_timeouts(self) -> None:
        """Extend the timeouts after this process was suspended, because unread messages may have arrived meanwhile."""
        now_ns = self._monotonic_ns()
        for connection in self._by_link.values():
            connection.opened_ns = max(connection.opened_ns, now_ns - self._settings.handshake_ms_max * NS_PER_MS // 2)
            connection.link.read_ns = max(connection.link.read_ns, now_ns - self._settings.keep_alive_ms * NS_PER_MS)

    def close(self) -> None:
        """Abort all connections, including those that open later."""
        self._is_closed = True
        for link in [*self._by_link, *self._probe_links]:
            link.abort()

    # -- Links ---------------------------------------------------------------------------------------------------------

    def on_open(self, link: Link) -> None:
        connection = PeerConnection(link, opened_ns=self._monotonic_ns())
        strangers = {each: each.link.address for each in self._greeting.values() if each.peer_id is None}
        if connection.peer_id is None and len(strangers) >= self._settings.strangers_max:
            self._abort_connection(choose_connection_to_evict(strangers), "too many strangers")
        if self._is_closed or (connection.peer_id is not None and connection.peer_id not in self.vacant):
            link.abort()  # the peer was removed, or this node shut down, while the link was opening
            return
        self._greeting[link] = self._by_link[link] = connection
        if connection.peer_id is not None:
            self.vacant[connection.peer_id].clear()
            self.send(connection, self._admission.build_hello(to=connection.peer_id))

    def on_message(self, link: Link, message: Frame) -> None:
        connection = self._by_link.get(link)
        if connection is None:  # this is a test connection, or it was closed while this message was in flight
            if link in self._probe_links and isinstance(message, wire.Alive) and link.waiting_bytes < PROBE_BYTES_MAX:
                link.send(message)
        elif connection.peer_id is None and isinstance(message, wire.Alive) and message.asks:
            self._remove_connection(connection)
            link.set_frame_limit(PROBE_BYTES_MAX)
            self._probe_links.append(link)
            if len(self._probe_links) > GUESTS_MAX:
                self._probe_links.pop(0).abort()
        elif isinstance(message, wire.Refused):
            self._on_refused(connection, message.reason)
        elif connection.hello is None:
            self._on_hello(connection, message if isinstance(message, Hello) else None)
        elif isinstance(message, Hello):
            self._abort_connection(connection, "greeting out of place")
        elif not isinstance(message, wire.Alive):
            self._listener.on_peer_message(connection, message)
        elif message.asks:
            self.send(connection, wire.Alive(answers=message.asks))
        elif message.answers:
            connection.answered = message.answers

    def _on_refused(self, connection: PeerConnection, reason: str) -> None:
        self._abort_connection(connection, "refused by peer", why=reason[:200], **_get_advice(reason))
        if connection.peer_id is not None:
            self._admission.on_refusal(reason, connection.peer_id, connection.link.names)

    def on_malformed(self, link: Link, error: FrameRefusedError) -> None:
        connection = self._by_link.get(link)
        self._refusals.refuse(
            error.cause, link.address if connection is None else connection.name, why=str(error)[:200]
        )

    def on_lost(self, link: Link) -> None:
        self._probe_links = [each for each in self._probe_links if each is not link]
        connection = self._by_link.get(link)
        if connection is not None:
            if connection.hello is None:
                self._refusals.refuse("greeting broken off", connection.name)
            self._remove_connection(connection)

    def _abort_connection(self, connection: PeerConnection, cause: str, **details: object) -> None:
        self._refusals.refuse(cause, connection.name, **details)
        self._remove_connection(connection)
        connection.link.abort()

    def _send_refusal(self, connection: PeerConnection, reason: str) -> None:
        self.send(connection, wire.Refused(reason))
        self._remove_connection(connection)
        connection.link.close()

    def _remove_connection(self, connection: PeerConnection) -> None:
        if self._by_link.pop(connection.link, None) is None:
            return
        self._greeting.pop(connection.link, None)
        peer_id = connection.peer_id
        if peer_id is None:
            return
        if self._established.get(peer_id) is connection:
            del self._established[peer_id]
            self.connected -= {peer_id}
            self._listener.on_disconnected(connection)
        if not self._has_connection_to(peer_id) and peer_id in self.vacant:
            self._mark_unconnected(peer_id)

    def _mark_unconnected(self, peer_id: str) -> None:
        self._vacant_ns[peer_id] = self._monotonic_ns()
        self.vacant[peer_id].set()

    # -- The handshake -------------------------------------------------------------------------------------------------

    def _on_hello(self, connection: PeerConnection, hello: Hello | None) -> None:
        link = connection.link
        reason: str | None = "no greeting"
        if hello is not None:
            reason = self._admission.reason_to_refuse(hello, link.expected, link.names)
            reason = reason or self._find_temporary_refusal_reason(connection, hello)
            if reason is None:
                self._establish_connection(connection, hello)
                return
        assert reason is not None
        name = hello.node_id if hello is not None and reason == NO_LONGER else connection.name
        self._refusals.refuse(reason, name, greeting=hello, **_get_advice(reason))
        self._send_refusal(connection, reason)

    def _find_temporary_refusal_reason(self, connection: PeerConnection, hello: wire.Hello) -> str | None:
        """Return the reason for temporarily refusing a node that is otherwise allowed to connect, or None."""
        is_incoming = connection.link.expected is None
        if (
            is_incoming
            and not self._admission.should_keep_incoming_connection(hello)
            and self._dialled_recently(hello.node_id)
        ):
            return "connected already"
        return "too many guests" if self._exceeds_guest_limit(hello.node_id) else None

    def _dialled_recently(self, peer_id: str) -> bool:
        """Return True if this node dialled the peer so recently that both may have been dialling concurrently.

        If a connection from the peer arrives later than that, there are two possible causes. Either the peer has lost
        the first connection, or a second process runs on a copy of the peer's data folder. Such a copy can be detected
        only if the connections of both processes are accepted.
        """
        since_ns = self._monotonic_ns() - self._settings.handshake_ms_max * NS_PER_MS
        return any(each.link.expected == peer_id and each.opened_ns > since_ns for each in self._by_link.values())

    def _has_connection_to(self, peer_id: str) -> bool:
        return any(each.peer_id == peer_id for each in self._by_link.values())

    def _exceeds_guest_limit(self, node_id: str) -> bool:
        guests = self._established.keys() - self.vacant.keys()
        return node_id not in self.vacant and node_id not in guests and len(guests) >= GUESTS_MAX

    def _establish_connection(self, connection: PeerConnection, hello: wire.Hello) -> None:
        peer_id = hello.node_id
        greet = connection.peer_id is None
        connection.peer_id = peer_id
        connection.hello = hello
        former = self._established.get(peer_id)
        if former is not None:
            # The old connection is closed first, so that messages from the two connections cannot be reordered.
            self._remove_connection(former)
            former.link.abort()
        del self._greeting[connection.link]
        connection.link.set_frame_limit(self._wire_format.frame_bytes_max)
        self._established[peer_id] = connection
        if peer_id in self.vacant:
            self._recently_connected.add(peer_id)
            self.vacant[peer_id].clear()
        connection.counts = self._admission.should_count_responses(hello)
        if connection.counts:
            self.connected |= {peer_id}
        if greet:
            self.send(connection, self._admission.build_hello(to=peer_id))
        if self._established.get(peer_id) is connection:
            self._listener.on_connected(connection)


# -- Dialling ----------------------------------------------------------------------------------------------------------


class Peering:
    """Accepts incoming connections, and keeps dialling every peer that is not connected.

    Call `start` first, and at the end `stop_connecting` and `close`.

    `members` are all nodes, voters or not, including this one. A member whose address is unsafe without TLS is left out
    and logged. Given a set of peers, `make_admission` builds the object that decides which connections to accept.
    `on_bug` receives unexpected exceptions.

    Of two nodes, the one with the greater id dials first. That node may have a wrong address for the other, or none, so
    the other node dials too after `fallback_dial_delay_ms`.
    """

    def __init__(
        self,
        *,
        identity: Identity,
        members: Iterable[RaftMember],
        make_admission: Callable[[frozenset[str]], Admission],
        settings: RaftSettings,
        refusals: Refusals,
        monotonic_ns: Callable[[], int],
        random: Random,
        listener: ConnectionListener,
        on_bug: Callable[[BaseException], None],
        wire_format: WireFormat = RAFT,
    ) -> None:
        self._identity = identity
        self._settings = settings
        self._refusals = refusals
        self._monotonic_ns = monotonic_ns
        self._random = random
        self._on_bug = on_bug
        self._network: Network | None = None
        self._wire_format = wire_format
        self._own, self._peers = self._split_into_self_and_peers(members)
        self.connections = Connections(
            admission=make_admission(self._peer_ids),
            settings=settings,
            refusals=refusals,
            monotonic_ns=monotonic_ns,
            listener=listener,
            wire_format=wire_format,
        )
        self._is_listening = False
        self._began_s = 0.0
        self._dialling: dict[RaftMember, asyncio.Task[None]] = {}
        self._probes: dict[str, Probe] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        """All running dial and probe tasks, including cancelled ones that have not finished yet."""

    def _split_into_self_and_peers(self, members: Iterable[RaftMember]) -> tuple[RaftMember | None, list[RaftMember]]:
        """Split `members` into this node and its peers. A peer whose address is unsafe is logged and left out."""
        own = None
        peers = []
        for member in members:
            if member.node_id == self._identity.node_id:
                own = member
            elif is_address_allowed(member, self._settings):
                peers.append(member)
            else:
                _log.error(
                    f"{self._wire_format.name}_member_left_out",
                    member=member.node_id,
                    address=member.address,
                    reason="an address that is not on loopback needs TLS",
                )
        return own, peers

    @property
    def _peer_ids(self) -> frozenset[str]:
        return frozenset(each.node_id for each in self._peers)

    async def start(self, network: Network | None = None) -> None:
        """Listen, and connect to the peers. Raises OSError.

        `network` is for simulators; by default it is TCP, with TLS where the settings name certificates.
        """
        assert self._own is not None, "this node must be one of the members"
        self._network = network = network or self._make_network()
        await network.listen(self._own, self.connections)
        self._is_listening = True
        self._began_s = asyncio.get_running_loop().time()
        self._set_dial_targets(self._peers)

    def set_members(self, members: Iterable[RaftMember]) -> None:
        """Replace the members, at any time. A change of this node's own address takes effect at the next start."""
        _, self._peers = self._split_into_self_and_peers(members)
        self.connections.set_peers(self._peer_ids)
        self._set_dial_targets(self._peers)

    async def stop_connecting(self) -> None:
        """Stop dialling peers and accepting connections. Open connections are not affected. Idempotent."""
        self._set_dial_targets([])
        self._is_listening = False
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._network is not None:
            await self._network.close()

    def close(self) -> None:
        """Abort the open connections."""
        self.connections.close()

    def send_health_checks(self, number: int) -> dict[str, int]:
        """Send the health check `number` to each peer, and return the last check that each peer has answered.

        If this node dialled a peer, that peer must also echo a large message on a separate test connection. The
        dialling node opens the test connection, because it is known to be able to reach the other.
        """
        answered = self.connections.send_health_checks(number)
        timeout_ns = self._settings.connection_timeout_ms * NS_PER_MS
        for peer in self._dialling:
            found = self.connections.get(peer.node_id)
            if found is None or not found.link.expected:
                continue  # this node has no outgoing connection to the peer
            if self._network and found.hello and found.hello.answers_checks:
                probe = self._probes.setdefault(peer.node_id, Probe())
                if probe.asked < number:
                    probe.send_health_check(number, self._monotonic_ns(), timeout_ns)
                    if probe.link is None and (probe.dialling is None or probe.dialling.done()):
                        probe.dialling = self._start_task(probe.dial(self._network, peer), f"probe-{peer.node_id}")
                answered[peer.node_id] = min(found.answered, probe.answered)
        return answered

    def _set_dial_targets(self, peers: list[RaftMember]) -> None:
        """Start a dial task for each of `peers`, and cancel all other dial tasks. Established connections stay open."""
        if self._network is None or not self._is_listening:
            return
        for peer in [*self._dialling]:
            if peer not in peers:
                self._dialling.pop(peer).cancel()
                if probe := self._probes.pop(peer.node_id, None):
                    probe.close()
        for peer in sorted(peers - self._dialling.keys(), key=lambda each: each.node_id):
            self._dialling[peer] = self._start_task(self._keep_dialling(self._network, peer), f"dial-{peer.node_id}")

    def _start_task(self, work: Coroutine[None, None, None], name: str) -> asyncio.Task[None]:
        task = asyncio.create_task(work, name=f"{self._wire_format.name}-{name}")
        task.add_done_callback(self._on_task_done)
        self._tasks.add(task)
        return task

    async def _keep_dialling(self, network: Network, peer: RaftMember) -> None:
        settings = self._settings
        first_s = settings.connection_retry_ms / 1_000
        longest_s = settings.connection_retry_ms_max / 1_000
        backoff = Backoff(first_s, longest_s, jitter=self._random)
        vacancy = self.connections.vacant[peer.node_id]
        while True:
            await vacancy.wait()
            if peer.node_id > self._identity.node_id:
                await asyncio.sleep(
                    max(0, settings.fallback_dial_delay_ms - self._time_without_connection_ms(peer)) / 1_000
                )
                if not vacancy.is_set():
                    continue
            try:
                await network.dial(peer, self.connections)
            except ssl.SSLError as error:
                self._refusals.refuse("TLS handshake failed", peer.node_id, why=describe_handshake_error(error))
            except OSError as error:
                _log.debug(
                    f"{self._wire_format.name}_cannot_connect",
                    peer=peer.node_id,
                    address=peer.address,
                    reason=str(error),
                )
            else:
                await vacancy.wait()
                if self.connections.check_and_clear_connected_flag(peer.node_id):
                    backoff.reset()
            await asyncio.sleep(backoff.next_s())

    def _time_without_connection_ms(self, peer: RaftMember) -> float:
        """Return how long this node has been listening without a connection to `peer`.

        A change of the peer's address does not reset this time.
        """
        up_ms = (asyncio.get_running_loop().time() - self._began_s) * 1_000
        return min(up_ms, self.connections.unconnected_for_ms(peer.node_id))

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._on_bug(error)

    def _make_network(self) -> Network:
        settings = self._settings
        return TcpNetwork(
            tls=None if settings.tls is None else Credentials(settings.tls),
            own_user_only=settings.tls is None and not settings.serves_other_users,
            handshake_s=settings.handshake_ms_max / 1_000,
            strangers_max=settings.strangers_max,
            monotonic_ns=self._monotonic_ns,
            refuse=lambda cause, address, why: self._refusals.refuse(cause, address, why=why),
            on_bug=self._on_bug,
            wire_format=self._wire_format,
        )
