"""The settings of the replicated log, and the identities and addresses of nodes.

The defaults suit three nodes on a shared machine of two cores: a pause of 200 ms deposes no leader, and a killed leader
is replaced in about a second. Times are milliseconds of a monotonic clock, and sizes are bytes.
"""

import ipaddress
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal

from garbagetruck.base.addresses import AddressError, split_address
from garbagetruck.cluster.raft.tls import TlsFiles

APPEND_BATCH_BYTES = 4 * 1024 * 1024
"""The size limit for the entries in one `AppendEntries`.

It is not configurable, because pysyncobj splits and corrupts any single entry that reaches this size.
"""

PROPOSAL_BYTES_MAX = 1024 * 1024
"""The upper limit for `proposal_bytes_max`. Never lower it, because existing journals may hold entries this large."""


@dataclass(frozen=True, slots=True)
class TimingRule:
    """A constraint between two timing settings: `name` must be at least, or at most, `factor` times `other`."""

    name: str
    limit: Literal["at least", "at most"]
    factor: float
    other: str
    harm: str
    """The consequence of violating the rule, for use in the error message."""

    def bound_ms(self, timing: object) -> int:
        """Return the rule's limit in milliseconds, computed from `timing` (a `RaftSettings`, or an object like it)."""
        return int(self.factor * getattr(timing, self.other))


TIMING_RULES = (
    TimingRule("election_timeout_ms_min", "at least", 4, "heartbeat_ms", "one lost heartbeat would cause an election"),
    TimingRule("election_timeout_ms_max", "at least", 1.5, "election_timeout_ms_min", "votes would often be split"),
    TimingRule("leader_fallback_ms", "at least", 3, "heartbeat_ms", "one lost answer would depose the leader"),
    TimingRule(
        "connection_timeout_ms",
        "at least",
        1,
        "election_timeout_ms_max",
        "connections between nodes would time out while they are idle during an election",
    ),
    TimingRule(
        "leader_fallback_ms",
        "at most",
        1,
        "election_timeout_ms_max",
        "a leader that is cut off would continue while another is elected",
    ),
)
"""The constraints between the Raft timeouts. Both `RaftSettings` and the configuration file's checks enforce them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftSettings:
    """The timeouts and size limits of the Raft log. An invalid value raises a ValueError that names the field."""

    heartbeat_ms: int = 100
    """The interval at which an idle leader sends heartbeats to its followers."""
    election_timeout_ms_min: int = 500
    """The lower limit of the randomised election timeout, after which a follower starts an election."""
    election_timeout_ms_max: int = 1_000
    leader_fallback_ms: int = 500
    """The time after which a leader steps down if a majority has not responded to it (I8)."""
    connection_timeout_ms: int = 3_000
    """The time after which a connection is closed if nothing was received on it."""
    connection_retry_ms: int = 100
    """The delay after the first failed attempt to connect. It doubles with each failure, less some jitter."""
    connection_retry_ms_max: int = 1_000
    """The maximum delay between two attempts to connect to a peer."""
    proposal_bytes_max: int = PROPOSAL_BYTES_MAX
    """The largest payload that `propose` accepts."""
    proposals_waiting_max: int = 1_024
    """The capacity of the request queue to the Raft thread. Proposals are dropped while the queue is full."""
    outgoing_bytes_max: int = 24 * 1024 * 1024
    """The size limit of each peer's write buffer.

    While the buffer is more than half full, no log entries are sent to the peer, and Raft resends them later. If the
    buffer exceeds the limit, the connection is closed.
    """
    strangers_max: int = 16
    """The most incoming connections that have not sent a `Hello` yet. Each further one evicts an older one."""
    segment_bytes: int = 64 * 1024 * 1024
    """The size of each file of the Raft log on disk. Such a file is preallocated, and deleted only as a whole."""
    free_bytes_alarm: int = 512 * 1024 * 1024
    """The free disk space below which new leases and sessions are refused, so that there is still room for renewals."""
    snapshot_entries: int = 100_000
    """The number of new log entries that triggers a snapshot. It is randomly lowered by up to a quarter."""
    snapshot_log_bytes: int = 32 * 1024 * 1024
    """The amount of new log payload that triggers a snapshot.

    With the default value, a restart replays that much log in a few seconds. About twice this much of the log is kept
    on disk and in memory, and more while entries still have to be copied to the backup.
    """
    snapshot_interval_ms: int = 60_000
    """Once the last snapshot is this old, a new one is taken after only an eighth of the usual log growth.

    This keeps the restart of an idle node fast. The interval is randomly lengthened, to at most twice this value.
    """
    tls: TlsFiles | None = None
    """Certificates for the connections between nodes.

    Without them, members must use loopback addresses, unless `insecure_plaintext` is set.
    """
    entry_format: int = 3
    """The newest format version of log entries that this node can read. It is only used to inform the peers."""
    entry_format_min: int = 1
    """A peer that announces an older format than this is refused."""
    insecure_plaintext: bool = False
    """Allow any address without TLS. Anyone who reaches a Raft port can then read and write the cluster's state."""
    serves_other_users: bool = False
    """Without TLS, exchange messages with anybody, and not only with processes of this node's user and of root."""

    def __post_init__(self) -> None:
        too_often = "more frequent snapshots leave no time for other work"
        minimums = {
            "heartbeat_ms": (10, "more frequent heartbeats waste CPU time"),
            "connection_retry_ms": (10, "more frequent attempts waste CPU time"),
            "connection_retry_ms_max": (self.connection_retry_ms, "the delay starts at connection_retry_ms and grows"),
            "segment_bytes": (64 * 1024, "smaller segments are created and deleted all the time"),
            "free_bytes_alarm": (0, "a size cannot be negative"),
            "snapshot_entries": (8, too_often),
            "snapshot_log_bytes": (1_024, too_often),
            "snapshot_interval_ms": (1_000, too_often),
            "strangers_max": (4, "every peer needs one of these slots while it connects"),
            "proposal_bytes_max": (1_024, "a smaller log entry cannot hold a batch of operations"),
            "proposals_waiting_max": (2, "two batches may be in flight"),
            "outgoing_bytes_max": (
                4 * APPEND_BATCH_BYTES,
                "the send buffer must hold four full messages of log entries, so that a lagging peer can catch up",
            ),
        }
        for name, (bound, reason) in minimums.items():
            if getattr(self, name) < bound:
                raise self._build_out_of_bounds_error(name, f"at least {bound}", reason)
        if self.proposal_bytes_max > PROPOSAL_BYTES_MAX:
            reason = "larger entries stall heartbeats; split the batch"
            raise self._build_out_of_bounds_error("proposal_bytes_max", f"at most {PROPOSAL_BYTES_MAX}", reason)
        for rule in TIMING_RULES:
            value_ms = getattr(self, rule.name)
            bound_ms = rule.bound_ms(self)
            is_violated = value_ms < bound_ms if rule.limit == "at least" else value_ms > bound_ms
            if is_violated:
                reason = f"that is {rule.factor} x {rule.other}; otherwise {rule.harm}"
                raise self._build_out_of_bounds_error(rule.name, f"{rule.limit} {bound_ms}", reason)
        if self.tls is not None and self.insecure_plaintext:
            raise ValueError("raft insecure_plaintext is set, and so is tls: remove one of them, since they conflict")

    def _build_out_of_bounds_error(self, name: str, bound: str, reason: str) -> ValueError:
        return ValueError(f"raft {name} is {getattr(self, name)}, and must be {bound}: {reason}")

    @property
    def tick_ms(self) -> int:
        """The time between two ticks while the Raft thread waits for something. An election is at most that late."""
        return max(1, self.heartbeat_ms // 5)

    @property
    def idle_tick_ms(self) -> int:
        """The longest time that the Raft thread sleeps. It exceeds `heartbeat_ms`, so that messages wake it first."""
        return self.heartbeat_ms + self.tick_ms

    @property
    def handshake_ms_max(self) -> int:
        """The time that a new connection gets for its TLS handshake, and again for its `Hello`, before it is closed."""
        return self.election_timeout_ms_max

    @property
    def keep_alive_ms(self) -> int:
        """The idle time after which a keep-alive message is sent on a connection."""
        return self.connection_timeout_ms // 4

    @property
    def fallback_dial_delay_ms(self) -> int:
        """How long this node waits for a peer to connect to it, before dialling that peer itself.

        This is the longest possible time between two of the peer's connection attempts.
        """
        return self.handshake_ms_max + self.connection_retry_ms_max

    @property
    def lost_leader_jitter_ms(self) -> int:
        """The maximum random delay that a follower adds to the minimum election timeout when its leader disconnects."""
        return self.election_timeout_ms_min // 4

    @property
    def main_loop_hang_timeout_ms(self) -> int:
        """The time for which a leader's main loop may be unresponsive before the leader steps down.

        It exceeds the election timeout, because a slow callback has usually finished by then, and an election would
        take just as long.
        """
        return 2 * self.election_timeout_ms_max

    @property
    def leadership_transfer_timeout_ms(self) -> int:
        """The time in which the target of a leadership transfer must catch up, win the election and report back."""
        return 2 * self.election_timeout_ms_max


@dataclass(frozen=True, slots=True)
class RaftMember:
    """A node's id and its Raft address, as `host:port` (`[host]:port` for IPv6). Raises ValueError.

    A host name is resolved anew for every connection. `disk_id` is the id of the node's data folder as the cluster has
    recorded it, or empty. That id is checked only for members that cannot vote yet (learners).
    """

    node_id: str
    address: str
    disk_id: str = field(default="", compare=False)

    def __post_init__(self) -> None:
        if not self.node_id:
            raise ValueError("node id of a Raft member is empty; give every node a name, such as n1")
        try:
            self.host.encode("idna")
        except AddressError as error:
            raise ValueError(f"raft address of {self.node_id}: {error}") from error
        except UnicodeError as error:  # a later DNS lookup would raise this too, where only OSError is handled
            raise ValueError(f"raft address of {self.node_id}: {self.host!r} is not a valid host name") from error

    @property
    def host(self) -> str:
        """The IP address or host name in `address`. `localhost` is replaced by 127.0.0.1."""
        host, _ = split_address(self.address)
        return "127.0.0.1" if host == "localhost" else host

    @property
    def port(self) -> int:
        return split_address(self.address)[1]

    @property
    def is_loopback(self) -> bool:
        """True if the address is a loopback IP address or `localhost`. Other host names are not resolved."""
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return False


@dataclass(frozen=True, slots=True)
class Identity:
    """The ids that identify this node to its peers when it connects.

    `disk_id` is the random id of the node's data folder. A peer that has another disk id on record for this node
    refuses it, or at least does not count its votes and acknowledgements.
    """

    cluster_id: str
    node_id: str
    disk_id: str
    incarnation: int = 1
    """The cluster's incarnation number. Nodes refuse peers with another number."""


def check_members(identity: Identity, members: Sequence[RaftMember], settings: RaftSettings) -> None:
    """Raise ValueError unless `members` are distinct and include this node, at an address that it may listen on.

    If another member has an unsafe address, this node can still start, because `Peering` leaves that member out.
    """
    ids = [member.node_id for member in members]
    addresses = [(member.host, member.port) for member in members]
    if len(set(ids)) != len(ids):
        raise ValueError(f"raft members {ids} name a node twice; every node needs an id of its own")
    if len(set(addresses)) != len(addresses):
        raise ValueError(f"raft members share an address: {[member.address for member in members]}")
    if identity.node_id not in ids:
        raise ValueError(f"raft members {ids} do not include this node, {identity.node_id}; add it")
    exposed = [each for each in members if each.node_id == identity.node_id and not is_address_allowed(each, settings)]
    if exposed:
        raise ValueError(
            f"raft address of {exposed[0].node_id}: {exposed[0].address} is not on the loopback interface, and without "
            "TLS whoever reaches it could read and write the cluster's state; give every node a certificate "
            "(`garbagetruck tls init`), or set insecure_plaintext if only trusted hosts can reach the network"
        )


def is_address_allowed(member: RaftMember, settings: RaftSettings) -> bool:
    """Return True if the member's address may be used: with TLS, on loopback, or with `insecure_plaintext`."""
    return settings.tls is not None or settings.insecure_plaintext or member.is_loopback
