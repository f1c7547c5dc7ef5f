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
"""The size of the entries in one message. It is fixed: pysyncobj splits and corrupts an entry this large."""

PROPOSAL_BYTES_MAX = 1024 * 1024
"""The highest `proposal_bytes_max`. Never lower it below what a journal may already hold."""


@dataclass(frozen=True, slots=True)
class TimingRule:
    """The field `name` must be at least, or at most, `factor` times the field `other`."""

    name: str
    limit: Literal["at least", "at most"]
    factor: float
    other: str
    harm: str
    """What would happen without the rule."""

    def bound_ms(self, timing: object) -> int:
        """`timing` is `RaftSettings`, or a record with the same fields."""
        return int(self.factor * getattr(timing, self.other))


TIMING_RULES = (
    TimingRule("election_timeout_ms_min", "at least", 4, "heartbeat_ms", "one lost heartbeat would cause an election"),
    TimingRule("election_timeout_ms_max", "at least", 1.5, "election_timeout_ms_min", "votes would often be split"),
    TimingRule("leader_fallback_ms", "at least", 3, "heartbeat_ms", "one lost answer would depose the leader"),
    TimingRule("connection_timeout_ms", "at least", 1, "election_timeout_ms_max", "an election would end connections"),
    TimingRule(
        "leader_fallback_ms",
        "at most",
        1,
        "election_timeout_ms_max",
        "a leader that is cut off would continue while another is elected",
    ),
)
"""The relations between the timeouts. `RaftSettings` enforces them, and the configuration reports them by its keys."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftSettings:
    """Timing and bounds. Raises ValueError that names the field, its value and the remedy."""

    heartbeat_ms: int = 100
    """How often an idle leader sends to its followers."""
    election_timeout_ms_min: int = 500
    """A follower that hears no leader for a random time between these two stands for election."""
    election_timeout_ms_max: int = 1_000
    leader_fallback_ms: int = 500
    """A leader that a majority has not answered for this long steps down (I8)."""
    connection_timeout_ms: int = 3_000
    """A connection on which nothing was read for this long is closed."""
    connection_retry_ms: int = 100
    """The delay after the first failed attempt to connect. It doubles with each failure, less some jitter."""
    connection_retry_ms_max: int = 1_000
    """The longest wait between two attempts."""
    proposal_bytes_max: int = PROPOSAL_BYTES_MAX
    """The largest payload `propose` accepts."""
    proposals_waiting_max: int = 1_024
    """The length of the queue to the Raft thread. Further proposals are dropped."""
    outgoing_bytes_max: int = 24 * 1024 * 1024
    """The write buffer for one peer.

    Above half of it the peer gets no entries, and Raft resends them later. Above all of it the connection is closed.
    """
    strangers_max: int = 16
    """The number of connections that have not greeted yet. Each further one ends an older one."""
    segment_bytes: int = 64 * 1024 * 1024
    """The size of a journal segment. It is preallocated, and deleted only as a whole."""
    free_bytes_alarm: int = 512 * 1024 * 1024
    """With less free space on the disk than this, new leases and sessions are refused; renewals still find room."""
    snapshot_entries: int = 100_000
    """A snapshot is taken after this many entries, or up to a quarter fewer."""
    snapshot_log_bytes: int = 32 * 1024 * 1024
    """A snapshot is also taken after this much payload, which a restart replays in a few seconds.

    The log of up to two such intervals is kept on disk and in memory.
    """
    snapshot_interval_ms: int = 60_000
    """When the last snapshot is this old, an eighth of either bound is enough. So an idle node restarts quickly."""
    tls: TlsFiles | None = None
    """Certificates for the connections between nodes. Without them, members need loopback or `insecure_plaintext`."""
    entry_format: int = 3
    """The newest format of entries that this node reads. It is only announced to the peers."""
    insecure_plaintext: bool = False
    """Allow any address without TLS. Anyone who reaches a Raft port can then read and write the cluster's state."""

    def __post_init__(self) -> None:
        too_often = "more frequent snapshots leave no time for other work"
        minimums = {
            "heartbeat_ms": (10, "more frequent heartbeats waste processor time"),
            "connection_retry_ms": (10, "more frequent attempts waste processor time"),
            "connection_retry_ms_max": (self.connection_retry_ms, "the delay starts at connection_retry_ms and grows"),
            "segment_bytes": (64 * 1024, "smaller segments are created and deleted all the time"),
            "free_bytes_alarm": (0, "it is a size"),
            "snapshot_entries": (8, too_often),
            "snapshot_log_bytes": (1_024, too_often),
            "snapshot_interval_ms": (1_000, too_often),
            "strangers_max": (4, "peers count as strangers until they have greeted"),
            "proposal_bytes_max": (1_024, "a smaller log entry holds no batch"),
            "proposals_waiting_max": (2, "two batches may be in flight"),
            "outgoing_bytes_max": (4 * APPEND_BATCH_BYTES, "a lagging peer needs four messages of entries to catch up"),
        }
        for name, (bound, reason) in minimums.items():
            if getattr(self, name) < bound:
                raise self._out_of_bounds(name, f"at least {bound}", reason)
        if self.proposal_bytes_max > PROPOSAL_BYTES_MAX:
            reason = "larger entries stall heartbeats; split the batch"
            raise self._out_of_bounds("proposal_bytes_max", f"at most {PROPOSAL_BYTES_MAX}", reason)
        for rule in TIMING_RULES:
            value_ms = getattr(self, rule.name)
            bound_ms = rule.bound_ms(self)
            if value_ms < bound_ms if rule.limit == "at least" else value_ms > bound_ms:
                reason = f"that is {rule.factor} x {rule.other}; otherwise {rule.harm}"
                raise self._out_of_bounds(rule.name, f"{rule.limit} {bound_ms}", reason)
        if self.tls is not None and self.insecure_plaintext:
            raise ValueError("raft insecure_plaintext is set, and so is tls: remove one; with TLS nothing is plaintext")

    def _out_of_bounds(self, name: str, bound: str, reason: str) -> ValueError:
        return ValueError(f"raft {name} is {getattr(self, name)}, and must be {bound}: {reason}")

    @property
    def tick_ms(self) -> int:
        """The longest that the Raft thread sleeps; it bounds how late a heartbeat or an election can be."""
        return max(1, self.heartbeat_ms // 5)

    @property
    def handshake_ms_max(self) -> int:
        """A connection that is not admitted within this time is closed."""
        return self.election_timeout_ms_max

    @property
    def keep_alive_ms(self) -> int:
        """A connection that was idle for this long carries an `Alive`."""
        return self.connection_timeout_ms // 4

    @property
    def unheard_ms_max(self) -> int:
        """The longest time between two attempts of a peer to connect. After it, this node dials that peer itself."""
        return self.handshake_ms_max + self.connection_retry_ms_max

    @property
    def lost_leader_spread_ms(self) -> int:
        """The random delay, after the minimum timeout, of followers that lost the connection to their leader."""
        return self.election_timeout_ms_min // 4

    @property
    def main_loop_ms_max(self) -> int:
        """A leader steps down when its main loop has hung for this long.

        It exceeds the election timeout: a long turn is usually over by then, and an election would take as long.
        """
        return 2 * self.election_timeout_ms_max

    @property
    def transfer_ms_max(self) -> int:
        """The bound on a transfer of leadership: the target catches up, is elected, and is heard from."""
        return 2 * self.election_timeout_ms_max


@dataclass(frozen=True, slots=True)
class RaftMember:
    """A node's id and its Raft address, as `host:port` (`[host]:port` for IPv6). Raises ValueError.

    A host name is resolved anew for every connection. `disk_id` is the disk in the cluster's member record, or empty.
    It is checked only for learners.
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
        except UnicodeError as error:  # a look-up would raise this in place of an OSError
            raise ValueError(f"raft address of {self.node_id}: {self.host!r} is not a valid host name") from error

    @property
    def host(self) -> str:
        """An IP address or a name; `localhost` stands for 127.0.0.1."""
        host, _ = split_address(self.address)
        return "127.0.0.1" if host == "localhost" else host

    @property
    def port(self) -> int:
        return split_address(self.address)[1]

    @property
    def is_loopback(self) -> bool:
        """Whether the address is certain to be on this machine. The only name that counts is localhost."""
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return False


@dataclass(frozen=True, slots=True)
class Identity:
    """This node's identity, as it is sent in the greeting.

    `disk_id` is the random id of its data folder. A peer that knows this node by another one refuses it.
    """

    cluster_id: str
    node_id: str
    disk_id: str
    incarnation: int = 1
    """A restore begins a new incarnation, whose nodes refuse those of earlier ones."""


def check_members(identity: Identity, members: Sequence[RaftMember], settings: RaftSettings) -> None:
    """Raise ValueError unless `members` are distinct and include this node, at an address that it may listen on.

    An unsafe address of another member does not prevent the start: `Peering` leaves that member out.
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
            "(`garbagetruck tls init`), or set insecure_plaintext if the network itself keeps strangers out"
        )


def is_address_allowed(member: RaftMember, settings: RaftSettings) -> bool:
    """Whether the address may be used: with TLS, on loopback, or with `insecure_plaintext`."""
    return settings.tls is not None or settings.insecure_plaintext or member.is_loopback
