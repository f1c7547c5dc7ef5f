"""Declares every setting of a node, with its meaning, bounds and default.

To add a setting, add a field here and run tools/generate_reference.py. Its annotation is a kind from `values`, which
states and checks the bounds. Its docstring goes into the reference. Its key, variable and flag follow from its name.
The defaults of the API, Raft, the executor and PostgreSQL come from their own settings classes.

A field with `_ms` in its name is a duration in milliseconds. Its key has no `_ms`, and its value carries a unit.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated

from typing_extensions import override

from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.api.call import ApiLimits
from garbagetruck.cluster.config.executor import BreakerSettings, ExecutorSettings
from garbagetruck.cluster.config.tables import ATTEMPT_TIMEOUT, HANDLERS, MEMBERS, MemberSettings
from garbagetruck.cluster.config.values import (
    ADDRESS,
    FILE,
    FOLDER,
    HOSTS,
    NAME,
    POSTGRES_ADDRESS,
    ROUTES,
    SWITCH,
    Address,
    InvalidValueError,
    ValueKind,
    choice,
    duration,
    list_of,
    share,
    size,
    whole,
)
from garbagetruck.cluster.handlers.settings import SLOTS_MAX, HandlerSettings
from garbagetruck.cluster.machine.features import LEVEL_NEWEST, LEVEL_OLDEST
from garbagetruck.cluster.machine.model import INCARNATION_MAX, CleanupSettings
from garbagetruck.cluster.machine.validation import GRACE_MS_MAX
from garbagetruck.cluster.raft.settings import PROPOSAL_BYTES_MAX, RaftSettings
from garbagetruck.cluster.secret import Secret
from garbagetruck.storage.postgres.settings import CONNECTIONS_MAX, PostgresSettings

# These supply defaults only.
_API = ApiLimits()
_RAFT = RaftSettings()
_EXECUTOR = ExecutorSettings()
_BREAKER = BreakerSettings()
_POSTGRES = PostgresSettings(dsn="postgresql://")
_GRACE_MS = CleanupSettings().grace_ms_min

SKIPPED_MAX = 64
_SKIP = re.compile(r"([1-9][0-9]{0,17}):([0-9a-f]{8})", re.ASCII)


def key_of(*path: str) -> str:
    """The configuration key of the field at this path in `NodeSettings`."""
    return ".".join(path).replace("_ms", "")


@dataclass(frozen=True, slots=True)
class SkippedEntry:
    """A log entry that no node can apply.

    It is named by index and checksum, so that no other entry is skipped by mistake. A node that crashes on an entry
    prints this `INDEX:CRC32` text in its last line.
    """

    index: int
    checksum: int
    """CRC32 of its payload."""

    @override
    def __str__(self) -> str:
        return f"{self.index}:{self.checksum:08x}"


def _parse_skipped(raw: object) -> tuple[SkippedEntry, ...]:
    remedy = 'write the list that the last line of the node names, as in ["1234:9af3c2d1"]'
    found: dict[int, SkippedEntry] = {}
    for row in list_of(raw, SKIPPED_MAX, remedy):
        matched = _SKIP.fullmatch(row) if isinstance(row, str) else None
        if matched is None:
            raise InvalidValueError(f"{row!r} names no entry", remedy)
        entry = SkippedEntry(int(matched[1]), int(matched[2], 16))
        if found.setdefault(entry.index, entry) is not entry:
            raise InvalidValueError(f"entry {entry.index} is named twice", remedy)
    return tuple(found.values())


SKIPPED_ENTRIES = ValueKind(
    "list", f'up to {SKIPPED_MAX} of `"INDEX:CRC32"`, the checksum as eight hexadecimal digits', _parse_skipped
)


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterSection:
    """The cluster that the node belongs to: the same on every node."""

    id: Annotated[str, NAME]
    """The cluster's name. It never changes: a node refuses data folders and peers with another one."""
    incarnation: Annotated[int, whole(1, INCARNATION_MAX)] = 1
    """The incarnation that a node with an empty folder joins: 1, or the number that the last restore reported
    (docs/operations/disaster-recovery.md). Afterwards the folder's number counts, and a folder of an earlier
    incarnation is refused."""
    initial_grace_ms_min: Annotated[int, duration(_GRACE_MS, GRACE_MS_MAX)] = _GRACE_MS
    """The `--grace-min` of the namespace `default` in a new cluster. It counts only at the founding; afterwards only
    `garbagetruck namespace set` changes the grace. Other namespaces do not inherit it."""
    members: Annotated[tuple[MemberSettings, ...], MEMBERS]
    """Every node of the cluster, including this one, with the addresses at which the others reach it. The list is used
    to found or join the cluster. Afterwards the cluster's records count (docs/operations/membership.md), and only this
    node's own entry is read. Let `api` be the port that clients use: they then learn the other members."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSection:
    """This node."""

    id: Annotated[str, NAME]
    """This node's `id` in `cluster.members`."""
    data_dir: Annotated[Path, FOLDER]
    """Folder of the identity, the journal and the snapshots. It belongs to one node for ever: never copy or share
    it."""
    api: Annotated[Address | None, ADDRESS] = None
    """Where the gRPC API listens. Default: the `api` address of this member."""
    http: Annotated[Address | None, ADDRESS] = None
    """Where the console, metrics and health listen. Default: the `http` address of this member."""
    raft: Annotated[Address | None, ADDRESS] = None
    """Where Raft listens: on loopback, unless nodes have TLS. Default: the `raft` address of this member."""
    peer: Annotated[Address | None, ADDRESS] = None
    """Where this node receives requests that other nodes forward to the leader: on loopback, unless nodes have TLS.
    Default: the `peer` address of this member."""
    raft_routes: Annotated[Mapping[str, Address], ROUTES] = field(default_factory=dict)
    """Addresses at which this node reaches members' Raft ports instead of the recorded ones: behind address
    translation, or through a proxy."""
    peer_routes: Annotated[Mapping[str, Address], ROUTES] = field(default_factory=dict)
    """The same for their `peer` ports."""
    drain_timeout_ms: Annotated[int, duration(0, 600_000)] = 10_000
    """How long a stopping node waits for running cleanups and open calls, each, before it ends them."""
    feature_level: Annotated[int, whole(LEVEL_OLDEST, LEVEL_NEWEST)] = LEVEL_NEWEST
    """Lower it to roll out a version without its new features, which keeps a way back. Then raise it node by node; see
    docs/operations/upgrading.md."""
    skip_entries: Annotated[tuple[SkippedEntry, ...], SKIPPED_ENTRIES] = ()
    """Log entries that crash every node. They are not applied, and an event records that. The last line of a crashed
    node gives the text to use. It must be the same on all nodes; see docs/operations/node-failures.md."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftSection:
    """Replication. Give every node the same timeouts."""

    heartbeat_ms: Annotated[int, duration(10, 5_000)] = _RAFT.heartbeat_ms
    """How often the leader sends a heartbeat to its followers."""
    election_timeout_ms_min: Annotated[int, duration(50, 30_000)] = _RAFT.election_timeout_ms_min
    """The shortest silence of the leader after which a node starts an election. At least four heartbeats."""
    election_timeout_ms_max: Annotated[int, duration(60, 60_000)] = _RAFT.election_timeout_ms_max
    """The longest such silence; each node draws its own between the two. At least 1.5 times the shortest. A leader
    whose main loop hangs for twice as long steps down."""
    leader_fallback_ms: Annotated[int, duration(30, 60_000)] = _RAFT.leader_fallback_ms
    """A leader that no majority answered for this long steps down. From three heartbeats to
    `raft.election_timeout_max`."""
    connection_timeout_ms: Annotated[int, duration(60, 300_000)] = _RAFT.connection_timeout_ms
    """A connection on which nothing was read for this long is closed. At least `raft.election_timeout_max`."""
    segment_bytes: Annotated[int, whole(65_536, 1_073_741_824, "bytes")] = _RAFT.segment_bytes
    """Size of one file of the journal. One is always reserved ahead, and old ones are deleted as a whole."""
    free_bytes_alarm: Annotated[int, whole(0, 1_099_511_627_776, "bytes")] = _RAFT.free_bytes_alarm
    """With less free space on the disk of `node.data_dir`, new leases and sessions are refused with `STORAGE_LOW`, so
    that renewals still find room. 0 switches the alarm off."""
    snapshot_entries: Annotated[int, whole(100, 10_000_000, "entries")] = _RAFT.snapshot_entries
    """A snapshot is taken after this many entries of the log, or up to a quarter fewer. A restart replays what came
    since, and the journal is kept for the last two."""
    snapshot_log_bytes: Annotated[int, whole(1_048_576, 1_073_741_824, "bytes")] = _RAFT.snapshot_log_bytes
    """A snapshot is also taken when the log has grown by this much. A restart replays about 20,000 acquires a second,
    of roughly 300 bytes each. Up to twice this much is held in memory, so at most 1/64 of `memory.limit` counts."""
    snapshot_interval_ms: Annotated[int, duration(1_000, 86_400_000)] = _RAFT.snapshot_interval_ms
    """Once the last snapshot is this old, or up to twice as old, an eighth of `snapshot_entries` or
    `snapshot_log_bytes` triggers the next. So a node that is idle after a burst restarts quickly."""
    tls_certificate: Annotated[Path | None, FILE] = None
    """PEM file of this node's certificate, for the connections between nodes: see docs/operations/security.md."""
    tls_key: Annotated[Path | None, FILE] = None
    """PEM file of its key."""
    tls_authority: Annotated[Path | None, FILE] = None
    """PEM file of the authorities that sign the nodes' certificates."""
    tls_client_certificate: Annotated[Path | None, FILE] = None
    """PEM file of the certificate for outgoing connections, if `tls_certificate` is for server use only."""
    tls_client_key: Annotated[Path | None, FILE] = None
    """PEM file of its key."""
    insecure_plaintext: Annotated[bool, SWITCH] = _RAFT.insecure_plaintext
    """Allow unencrypted traffic between nodes at addresses that are not on this machine. Anyone who can reach such a
    port can read and write everything."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClockSection:
    """Cluster time, as this node keeps it while it leads."""

    step_ms: Annotated[int, duration(10, 10_000)] = 250
    """The most that cluster time advances in one step. A stalled leader over-counts by at most this much, or by
    up to twice as much where every round trip takes more than half a step."""
    probe_interval_ms: Annotated[int, duration(5, 5_000)] = 100
    """How often the leader checks that a renewal could be committed. At most half of `clock.step`, and of
    `raft.election_timeout_max`."""
    tick_ms: Annotated[int, duration(50, 10_000)] = 1_000
    """How often an idle leader writes the time to the log when no deadline is near."""
    drift_ppm_max: Annotated[int, whole(0, 100_000, "parts per million")] = 500
    """By how much this machine's oscillator may be fast; cluster time is slowed by as much."""


@dataclass(frozen=True, slots=True, kw_only=True)
class QueueSection:
    """The commit queue of a leader, where operations wait for the next batch."""

    operations_max: Annotated[int, whole(100, 1_000_000, "operations")] = 20_000
    """Operations that may wait; more are refused with `UNAVAILABLE`, and may be sent again."""
    renewals_reserved: Annotated[float, share(0.05, 0.9)] = 0.25
    """The share of `queue.operations_max` that only renewals may use, so that load does not end leases."""
    batch_operations_max: Annotated[int, whole(1, 10_000, "operations")] = 1_000
    """Operations in one entry of the log."""
    batch_bytes_max: Annotated[int, whole(65_536, PROPOSAL_BYTES_MAX, "bytes")] = 1_048_576
    """Encoded size of one entry of the log."""
    batches_in_flight_max: Annotated[int, whole(1, 2, "batches")] = 2
    """Batches proposed and not yet applied."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CleanupSection:
    """How the leader runs cleanups."""

    slots: Annotated[int | None, whole(1, SLOTS_MAX, "cleanups")] = None
    """Cleanups that run at once. A handler's table may set its own `slots`; the other handlers get equal shares. Unset,
    there are 64, and a `file` or `s3` handler without `slots` runs up to 256 while its deletions are quick."""
    attempt_timeout_ms: Annotated[int, ATTEMPT_TIMEOUT] = _EXECUTOR.attempt_timeout_ms
    """How long one attempt may take before it is cancelled and counted as failed. A handler's table may set its own."""
    handlers_file: Annotated[Path | None, FILE] = None
    """A TOML file with further `[handlers.NAME]` tables, and nothing else. A table there replaces one of the same name
    here, except that `[handlers.file]` only adds limits and options to its roots."""
    breaker_failures: Annotated[int, whole(0, 1_000, "attempts")] = _BREAKER.failures_min
    """A handler's circuit breaker opens when at least this many of its attempts failed within the window; 0: never.
    While it is open, only one trial cleanup is claimed after each pause."""
    breaker_share: Annotated[float, share(0.0, 1.0)] = _BREAKER.share
    """The breaker opens only if more than this share of the attempts that ended within the window failed."""
    breaker_window_ms: Annotated[int, duration(1_000, DAY_MS)] = _BREAKER.window_ms
    """How far back attempts count."""
    breaker_pause_ms: Annotated[int, duration(100, DAY_MS)] = _BREAKER.pause_ms
    """How long an open breaker waits before its first trial, in cluster time. The pause doubles with each trial that
    fails."""
    breaker_pause_ms_max: Annotated[int, duration(100, DAY_MS)] = _BREAKER.pause_ms_max
    """The longest pause between two trials."""

    @property
    def slots_max(self) -> int:
        return self.slots or _EXECUTOR.slots_max

    @property
    def breaker(self) -> BreakerSettings:
        return BreakerSettings(
            failures_min=self.breaker_failures,
            share=self.breaker_share,
            window_ms=self.breaker_window_ms,
            pause_ms=self.breaker_pause_ms,
            pause_ms_max=self.breaker_pause_ms_max,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class ApiSection:
    """Limits of the gRPC API."""

    message_bytes_max: Annotated[int, whole(65_536, 16_777_216, "bytes")] = _API.message_bytes_max
    """The largest request; larger ones are refused with `RESOURCE_EXHAUSTED`."""
    calls_max: Annotated[int, whole(1, 100_000, "calls")] = _API.calls_max
    """Calls answered at once, not counting renewals; more are refused with `UNAVAILABLE`, and may be sent again."""
    streams_max: Annotated[int, whole(1, 1_000_000, "streams")] = _API.streams_max
    """Watches open at once, as many keep-alive streams, and half as many of sessions; more get `UNAVAILABLE`."""
    timeout_ms: Annotated[int, duration(100, 300_000)] = _API.timeout_ms
    """The deadline of a call that sets none."""
    timeout_ms_max: Annotated[int, duration(100, 300_000)] = _API.timeout_ms_max
    """A call's own deadline is cut to this."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ApiTlsSection:
    """TLS for the API, on further ports (docs/operations/security.md). Changed files need no restart."""

    listen: Annotated[Address | None, ADDRESS] = None
    """Where the API listens with TLS, for callers with a token."""
    certificates_listen: Annotated[Address | None, ADDRESS] = None
    """Where the API listens with TLS, and requires a client certificate."""
    certificate: Annotated[Path | None, FILE] = None
    """PEM file of the certificate that clients see. Cluster time stands still while the leader's is invalid."""
    key: Annotated[Path | None, FILE] = None
    """PEM file of its key, without a passphrase."""
    client_authority: Annotated[Path | None, FILE] = None
    """PEM file of the authorities that sign clients' certificates. They must differ from `raft.tls_authority`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AccessSection:
    """Who may do what (docs/operations/security.md)."""

    mode: Annotated[str, choice("off", "observe", "enforce")] = "off"
    """`off`: every caller may do everything. `observe`: the same, and `status` shows what would be refused. `enforce`:
    a caller may do only what its grant allows. Outside loopback, `enforce` needs TLS between nodes."""
    grants: Annotated[Path | None, FILE] = None
    """TOML file of the grants, the same on every node. It is read again when it changes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsoleSection:
    """The web console on the HTTP port (docs/operations/console.md)."""

    hosts: Annotated[tuple[str, ...], HOSTS] = ()
    """The names under which browsers may open the console, besides `localhost`, IP addresses and the host of this
    member's `http` address."""
    tls: Annotated[bool, SWITCH] = False
    """Serve the console over TLS with `api_tls.certificate`. Metrics and health still answer in plain HTTP, too."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MemorySection:
    """The memory alarm."""

    limit: Annotated[int | None, size(128)] = None
    """The memory that this process may use, if that is less than its cgroup and its machine have. When any member uses
    about half of its limit, new leases and sessions are refused with `MEMORY_LOW`, while renewals and releases go on.
    The other half is for snapshots and restarts. The alarm ends when a tenth of the leases and resources are gone,
    unless 80 % of the limit are in use. Set it where nodes share a machine or a cgroup with other programs. Records
    of ended leases and cleaned resources count, too; `resource stories --keep` shortens their life."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StorageSection:
    """Where snapshots and the log are copied, to survive the loss of every node's disk (docs/operations/storage.md)."""

    kind: Annotated[str, choice("directory", "memory", "postgres")] = "directory"
    """`postgres`: in the database `storage.dsn`. `directory`: in `storage.folder`; without it, and with `memory`, there
    are no copies outside the nodes."""
    folder: Annotated[Path | None, FOLDER] = None
    """For `directory`: a folder that all nodes share, so they must run on one machine. A separate disk is best."""
    dsn: Annotated[Secret | None, POSTGRES_ADDRESS] = None
    """For `postgres`: the server's libpq URI. Use `sslmode=verify-full` beyond loopback."""
    password_file: Annotated[Path | None, FILE] = None
    """Holds the password of `storage.dsn` and nothing else; read for every new connection."""
    schema: Annotated[str, NAME] = _POSTGRES.schema
    """The schema of the tables. Use only `a-z`, `0-9` and `_`, at most 63, and no digit first."""
    migrate: Annotated[bool, SWITCH] = _POSTGRES.migrate
    """Bring an older schema up to date, which needs the role that owns it."""
    connections_max: Annotated[int, whole(2, CONNECTIONS_MAX, "connections")] = _POSTGRES.connections_max
    """Connections of this node at once. The history takes at most half."""
    connect_timeout_ms: Annotated[int, duration(100, 60_000)] = _POSTGRES.connect_timeout_ms
    """For TCP, TLS and log-in together, over all hosts."""
    lock_timeout_ms: Annotated[int, duration(100, 600_000)] = _POSTGRES.lock_timeout_ms
    """How long a statement waits for another writer."""
    statement_timeout_ms: Annotated[int, duration(100, 600_000)] = _POSTGRES.statement_timeout_ms
    """The server cancels a statement after this long. At least `storage.lock_timeout`."""
    answer_timeout_ms: Annotated[int, duration(200, 900_000)] = _POSTGRES.answer_timeout_ms
    """The node gives up on an unanswered statement after this long. Longer than `storage.statement_timeout`."""
    archive_interval_ms: Annotated[int, duration(20, 60_000)] = 250
    """How often the leader archives committed entries; sooner when many wait. Losing every disk loses the writes of
    about this long."""
    archive_backlog_bytes_max: Annotated[int, whole(1_048_576, 1_099_511_627_776, "bytes")] = 536_870_912
    """Unarchived entries are kept, on disk and in memory, until the journal is this large. Beyond that they are
    dropped, and a snapshot covers the gap once the storage is back. At most 1/8 of `memory.limit` counts. Outcomes that
    wait for the history may take another eighth of this."""
    snapshot_interval_ms: Annotated[int, duration(1_000, 7 * DAY_MS)] = 600_000
    """How often each node copies a snapshot. Each interval is up to a quarter shorter, so that nodes do not all copy at
    once."""
    snapshots_min: Annotated[int, whole(1, 1_000, "snapshots")] = 4
    """This many snapshots, of all nodes together, are kept regardless of age. After a restore, as many of the previous
    incarnation are kept, too."""
    snapshots_max: Annotated[int, whole(1, 10_000, "snapshots")] = 48
    """At most this many snapshots are kept, apart from those of the previous incarnation. More are thinned out, so
    that older ones lie further apart."""
    snapshot_age_ms_max: Annotated[int, duration(0, 3_650 * DAY_MS)] = 2 * DAY_MS
    """Between these two counts, older snapshots are deleted. The archive goes back to the oldest snapshot, and a
    cluster can be restored to any moment since then. So this decides the archive's size."""
    history_retention_ms: Annotated[int, duration(0, 36_500 * DAY_MS)] = 90 * DAY_MS
    """How long the history keeps the outcome of each cleanup. Lowering it deletes the older rows. With `0s` nothing is
    recorded, and the rows that exist stay. The same on every node."""
    cleanups_pause_after_ms: Annotated[int, duration(0, DAY_MS)] = 0
    """`0s`: an outage of the storage delays nothing. Any other value, at least `5s`, stops the leader from starting
    cleanups while none of its writes has succeeded for this long, because the cluster may have been restored elsewhere
    (docs/operations/disaster-recovery.md). The same on every node."""

    @property
    def is_used(self) -> bool:
        """Whether there are copies outside the nodes at all."""
        return self.kind == "postgres" or (self.kind == "directory" and self.folder is not None)


@dataclass(frozen=True, slots=True, kw_only=True)
class LogSection:
    """The node's log, on standard error."""

    level: Annotated[str, choice("debug", "info", "warning", "error")] = "info"
    """The least severe line that is written. Operators' calls are written at every level."""
    format: Annotated[str, choice("auto", "json", "console")] = "auto"
    """`json`: one object a line. `console`: for people. `auto`: `console` on a terminal, else `json`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSettings:
    """All settings of a node."""

    cluster: ClusterSection
    node: NodeSection
    raft: RaftSection = field(default_factory=RaftSection)
    clock: ClockSection = field(default_factory=ClockSection)
    queue: QueueSection = field(default_factory=QueueSection)
    cleanup: CleanupSection = field(default_factory=CleanupSection)
    api: ApiSection = field(default_factory=ApiSection)
    api_tls: ApiTlsSection = field(default_factory=ApiTlsSection)
    access: AccessSection = field(default_factory=AccessSection)
    console: ConsoleSection = field(default_factory=ConsoleSection)
    memory: MemorySection = field(default_factory=MemorySection)
    storage: StorageSection = field(default_factory=StorageSection)
    log: LogSection = field(default_factory=LogSection)
    handlers: Annotated[Mapping[str, HandlerSettings], HANDLERS] = field(default_factory=dict)
    """The cleanups that clients may name, one table each. `kind` says which handler it is, by default the table's own
    name: `worker`, `file`, `s3`, `sql`, `kubernetes`, `http`, `grpc`, or a plug-in's. `slots`, `rate`, `burst`,
    `attempt_timeout`, `attempts` and `embargo` are its own limits; the other keys are the handler's (see
    docs/operations/handlers.md). Give the same on every node. A running node takes changes by itself."""

    @property
    def member(self) -> MemberSettings:
        """This node's own entry of the members."""
        return next(member for member in self.cluster.members if member.id == self.node.id)

    @property
    def peers(self) -> tuple[MemberSettings, ...]:
        """The other members."""
        return tuple(member for member in self.cluster.members if member.id != self.node.id)

    @property
    def api_listen(self) -> Address:
        return self.node.api or self.member.api

    @property
    def http_listen(self) -> Address:
        return self.node.http or self.member.http

    @property
    def raft_listen(self) -> Address:
        return self.node.raft or self.member.raft

    @property
    def peer_listen(self) -> Address:
        return self.node.peer or self.member.peer

    @property
    def client_endpoint(self) -> Address:
        """Where a client reaches this node: with TLS if it has that, and from other machines if they can."""
        member = self.member
        tls = self.api_tls.listen or self.api_tls.certificates_listen
        if (listen := tls or self.api_listen).is_loopback:
            return listen
        return Address((member.raft if member.api.is_loopback else member.api).host, tls.port) if tls else member.api

    @property
    def client_listeners(self) -> dict[str, Address]:
        """Where the API listens, by key."""
        tls = self.api_tls
        named = {
            "node.api": self.api_listen,
            "api_tls.listen": tls.listen,
            "api_tls.certificates_listen": tls.certificates_listen,
        }
        return {key: address for key, address in named.items() if address is not None}
