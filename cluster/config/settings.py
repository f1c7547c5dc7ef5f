"""Declares every setting of a node, with its meaning, bounds and default.

To add a setting, add a field here and a line in `effects`, and run tools/generate_reference.py. The field's annotation
contains a `ValueKind` from `values`, which describes and checks the bounds. The field's docstring is copied into
docs/reference/configuration.md. The setting's key, environment variable and flag are derived from the field's name. The
defaults for the API, Raft, the executor and PostgreSQL come from their own settings classes.

A field with `_ms` in its name is a duration in milliseconds. Its key omits the `_ms`, and its value is written with a
unit.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, override

from garbagetruck.base.namespace_settings import GRACE_MS_MAX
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
    fraction,
    parse_list,
    size,
    whole_number,
)
from garbagetruck.cluster.handlers.settings import SLOTS_MAX, HandlerSettings
from garbagetruck.cluster.machine.records import INCARNATION_MAX, CleanupSettings
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST, LEVEL_SERVED_MIN
from garbagetruck.cluster.raft.settings import PROPOSAL_BYTES_MAX, RaftSettings
from garbagetruck.cluster.secret import Secret
from garbagetruck.storage.postgres.settings import CONNECTIONS_MAX, PostgresSettings

# These objects are used only as the source of the default values below.
_API = ApiLimits()
_RAFT = RaftSettings()
_EXECUTOR = ExecutorSettings()
_BREAKER = BreakerSettings()
_POSTGRES = PostgresSettings(dsn="postgresql://")
_GRACE_MS_MIN = CleanupSettings().grace_ms_min

LOG_SHARE = 1 / 64
"""The cap on `raft.snapshot_log_bytes`, as a fraction of the memory limit."""
BACKLOG_SHARE = 1 / 8
"""The cap on `storage.archive_backlog_bytes_max`, as a fraction of the memory limit."""
SKIPPED_MAX = 64
_SKIP = re.compile(r"([1-9][0-9]{0,17}):([0-9a-f]{8})", re.ASCII)


def setting_key(*path: str) -> str:
    """Return the dotted configuration key for the field at this attribute path in `NodeSettings`."""
    return ".".join(path).replace("_ms", "")


@dataclass(frozen=True, slots=True)
class SkippedEntry:
    """A log entry that the operator has listed in `node.skip_entries`, because applying it crashes every node.

    It is identified by both index and checksum, so that no other entry is skipped by mistake. A node that crashes on an
    entry prints the entry's `INDEX:CRC32` in its last log line.
    """

    index: int
    checksum: int
    """The CRC32 of the entry's payload."""

    @override
    def __str__(self) -> str:
        return f"{self.index}:{self.checksum:08x}"


def _parse_skipped_log_entries(raw: object) -> tuple[SkippedEntry, ...]:
    remedy = 'copy the list from the last log line of the crashed node, as in ["1234:9af3c2d1"]'
    found: dict[int, SkippedEntry] = {}
    for row in parse_list(raw, SKIPPED_MAX, remedy):
        matched = _SKIP.fullmatch(row) if isinstance(row, str) else None
        if matched is None:
            raise InvalidValueError(f"{row!r} names no entry", remedy)
        entry = SkippedEntry(int(matched[1]), int(matched[2], 16))
        if found.setdefault(entry.index, entry) is not entry:
            raise InvalidValueError(f"entry {entry.index} is named twice", remedy)
    return tuple(found.values())


SKIPPED_ENTRIES = ValueKind(
    "list",
    f'up to {SKIPPED_MAX} of `"INDEX:CRC32"`, the checksum as eight hexadecimal digits',
    _parse_skipped_log_entries,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterSection:
    """The cluster that this node belongs to. These settings must be the same on every node."""

    id: Annotated[str, NAME]
    """The cluster's name, which never changes. A node refuses data folders and peers that have another name."""
    incarnation: Annotated[int, whole_number(1, INCARNATION_MAX)] = 1
    """The incarnation of the cluster that a node with an empty folder founds or joins. It is 1, or the number that the
    last restore reported (docs/operations/disaster-recovery.md). Afterwards, the node uses the number in its data
    folder, and refuses a folder whose number is lower than this one.
    """
    initial_grace_ms_min: Annotated[int, duration(_GRACE_MS_MIN, GRACE_MS_MAX)] = 900_000
    """The `--grace-min` of the namespace `default` in a new cluster. It applies only when the cluster is created. After
    that, change the grace with `garbagetruck namespace set`. A new namespace begins with the grace of `default`.
    """
    members: Annotated[tuple[MemberSettings, ...], MEMBERS]
    """Every node of the cluster, including this one, with the addresses at which the others reach it. The list is used
    to create or join the cluster. After that, the node uses the cluster's member records
    (docs/operations/machines.md), and reads only its own entry here. Set `api` to the port that clients use, so that
    they can discover the other members.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSection:
    """The settings that are specific to this node."""

    id: Annotated[str, NAME]
    """This node's `id` in `cluster.members`."""
    data_dir: Annotated[Path, FOLDER]
    """The folder for this node's identity, journal and snapshots. It belongs to one node permanently, so never copy or
    share it.
    """
    api: Annotated[Address | None, ADDRESS] = None
    """Where the gRPC API listens. It must be a loopback address, unless grants are enforced or `access.insecure` is
    set. Default: the `api` address of this member.
    """
    http: Annotated[Address | None, ADDRESS] = None
    """Where the console, metrics and health listen. It must be a loopback address, unless grants are enforced or
    `access.insecure` is set. Default: the `http` address of this member.
    """
    raft: Annotated[Address | None, ADDRESS] = None
    """Where Raft listens. It must be a loopback address, unless the nodes use TLS or `raft.insecure_plaintext`.
    Default: the `raft` address of this member.
    """
    peer: Annotated[Address | None, ADDRESS] = None
    """Where this node receives the requests that other nodes forward to the leader. It must be a loopback address,
    unless the nodes use TLS or `raft.insecure_plaintext`. Default: the `peer` address of this member.
    """
    raft_routes: Annotated[Mapping[str, Address], ROUTES] = field(default_factory=dict)
    """Addresses at which this node connects to other members' Raft ports, instead of their recorded addresses. Use this
    behind NAT or a proxy.
    """
    peer_routes: Annotated[Mapping[str, Address], ROUTES] = field(default_factory=dict)
    """Addresses at which this node connects to other members' `peer` ports, instead of their recorded addresses."""
    drain_timeout_ms: Annotated[int, duration(0, 600_000)] = 10_000
    """How long a stopping node waits for running cleanups before it cancels them. It then waits just as long for open
    calls."""
    feature_level: Annotated[int, whole_number(LEVEL_SERVED_MIN, LEVEL_NEWEST)] = LEVEL_NEWEST
    """The highest feature level that this node offers. Lower it to roll out a new version without its new features, so
    that you can still roll back. Then raise it one node at a time; see docs/operations/upgrading.md.
    """
    skip_entries: Annotated[tuple[SkippedEntry, ...], SKIPPED_ENTRIES] = ()
    """Log entries to skip because applying them crashes every node. An event records each skip. A crashed node prints
    the value to use in its last log line. The list must be the same on all nodes; see docs/operations/node-failures.md.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftSection:
    """Replication between the nodes. Give every node the same timeouts."""

    heartbeat_ms: Annotated[int, duration(10, 5_000)] = _RAFT.heartbeat_ms
    """How often the leader sends a heartbeat to its followers."""
    election_timeout_ms_min: Annotated[int, duration(50, 30_000)] = _RAFT.election_timeout_ms_min
    """The minimum time without a message from the leader before a node starts an election. It must be at least four
    times `raft.heartbeat`.
    """
    election_timeout_ms_max: Annotated[int, duration(60, 60_000)] = _RAFT.election_timeout_ms_max
    """The maximum time without a message from the leader before a node starts an election. Each node picks a random
    timeout between the minimum and this value, which must be at least 1.5 times the minimum. A leader whose main loop
    hangs for twice this long steps down.
    """
    leader_fallback_ms: Annotated[int, duration(30, 60_000)] = _RAFT.leader_fallback_ms
    """A leader steps down if no majority has responded for this long. It must be between three times `raft.heartbeat`
    and `raft.election_timeout_max`.
    """
    connection_timeout_ms: Annotated[int, duration(60, 300_000)] = _RAFT.connection_timeout_ms
    """A connection on which nothing was read for this long is closed. At least `raft.election_timeout_max`."""
    segment_bytes: Annotated[int, whole_number(65_536, 1_073_741_824, "bytes")] = _RAFT.segment_bytes
    """The size of one journal file. The next file is always allocated in advance, and old files are deleted whole."""
    free_bytes_alarm: Annotated[int, whole_number(0, 1_099_511_627_776, "bytes")] = _RAFT.free_bytes_alarm
    """If the disk of `node.data_dir` has less free space than this, new leases and sessions are refused with
    `STORAGE_LOW`, so that there is still room for renewals. 0 turns the alarm off.
    """
    snapshot_entries: Annotated[int, whole_number(100, 10_000_000, "entries")] = _RAFT.snapshot_entries
    """A snapshot is taken after this many log entries, or up to a quarter fewer. A restart replays the entries since
    the last snapshot. The journal is kept back to the snapshot before that.
    """
    snapshot_log_bytes: Annotated[int, whole_number(1_048_576, 1_073_741_824, "bytes")] = _RAFT.snapshot_log_bytes
    """A snapshot is also taken when the log has grown by this many bytes. A restart replays about 20,000 acquires a
    second, of roughly 300 bytes each. Up to twice this much is held in memory, so the value is capped at 1/64 of
    `memory.limit`.
    """
    snapshot_interval_ms: Annotated[int, duration(1_000, 86_400_000)] = _RAFT.snapshot_interval_ms
    """When the last snapshot is this old (or up to twice as old), the next one is taken after only an eighth of
    `snapshot_entries` or `snapshot_log_bytes`. So a node that is idle after a burst of writes restarts quickly.
    """
    tls_certificate: Annotated[Path | None, FILE] = None
    """PEM file of this node's certificate, for the connections between nodes: see docs/operations/security.md."""
    tls_key: Annotated[Path | None, FILE] = None
    """PEM file of the private key for `tls_certificate`."""
    tls_authority: Annotated[Path | None, FILE] = None
    """PEM file of the authorities that sign the nodes' certificates."""
    tls_client_certificate: Annotated[Path | None, FILE] = None
    """PEM file of the certificate for outgoing connections, if `tls_certificate` is for server use only."""
    tls_client_key: Annotated[Path | None, FILE] = None
    """PEM file of the private key for `tls_client_certificate`."""
    insecure_plaintext: Annotated[bool, SWITCH] = _RAFT.insecure_plaintext
    """Allow unencrypted traffic between nodes at addresses that are not on this machine, and with other users of
    this machine. Anyone who can reach such a port can read and write everything."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClockSection:
    """How this node advances cluster time while it is the leader."""

    step_ms: Annotated[int, duration(10, 10_000)] = 250
    """How far cluster time may advance after each check that a renewal could be committed. A stalled leader counts at
    most this much extra time, or up to twice as much if every round trip takes more than half a step.
    """
    probe_interval_ms: Annotated[int, duration(5, 5_000)] = 100
    """How often the leader checks that a renewal could be committed. At most half of `clock.step`, and of
    `raft.election_timeout_max`."""
    tick_ms: Annotated[int, duration(50, 10_000)] = 1_000
    """How often an idle leader writes the time to the log when no deadline is near."""
    drift_ppm_max: Annotated[int, whole_number(0, 100_000, "parts per million")] = 500
    """How much too fast this machine's hardware clock may run. Cluster time is slowed down by the same amount."""


@dataclass(frozen=True, slots=True, kw_only=True)
class QueueSection:
    """The commit queue of a leader, where operations wait for the next batch."""

    operations_max: Annotated[int, whole_number(100, 1_000_000, "operations")] = 20_000
    """The most operations that may wait in the queue. Further ones are refused with `UNAVAILABLE`, and can be
    retried."""
    renewals_reserved: Annotated[float, fraction(0.05, 0.9)] = 0.25
    """The share of `queue.operations_max` that only renewals may use, so that load does not end leases."""
    batch_operations_max: Annotated[int, whole_number(1, 10_000, "operations")] = 1_000
    """The most operations in one log entry."""
    batch_bytes_max: Annotated[int, whole_number(65_536, PROPOSAL_BYTES_MAX, "bytes")] = 1_048_576
    """The maximum encoded size of one log entry."""
    batches_in_flight_max: Annotated[int, whole_number(1, 2, "batches")] = 2
    """The most batches that may be proposed but not yet applied."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CleanupSection:
    """How the leader runs cleanups."""

    slots: Annotated[int | None, whole_number(1, SLOTS_MAX, "cleanups")] = None
    """The most cleanups that run concurrently. A handler's table may set its own `slots`, and the other handlers get
    equal shares. If this is not set, the limit is 64, but a handler of files or of an object store without its own
    `slots` runs up to 256 while its deletions are fast.
    """
    attempt_timeout_ms: Annotated[int, ATTEMPT_TIMEOUT] = _EXECUTOR.attempt_timeout_ms
    """How long one attempt may take before it is cancelled and counted as failed. A handler's table may set its own."""
    handlers_file: Annotated[Path | None, FILE] = None
    """A TOML file with further `[handlers.NAME]` tables, and nothing else. A table there replaces one of the same name
    here, except that `[handlers.file]` only adds limits and options to its roots."""
    breaker_failures: Annotated[int, whole_number(0, 1_000, "attempts")] = _BREAKER.failures_min
    """A handler's circuit breaker opens when at least this many of its attempts failed within the window; 0: never.
    While it is open, only one trial cleanup is claimed after each pause."""
    breaker_share: Annotated[float, fraction(0.0, 1.0)] = _BREAKER.share
    """The breaker opens only if more than this share of the attempts that ended within the window failed."""
    breaker_window_ms: Annotated[int, duration(1_000, DAY_MS)] = _BREAKER.window_ms
    """The period over which a handler's circuit breaker counts attempts and failures."""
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

    message_bytes_max: Annotated[int, whole_number(65_536, 16_777_216, "bytes")] = _API.message_bytes_max
    """The largest request; larger ones are refused with `RESOURCE_EXHAUSTED`."""
    calls_max: Annotated[int, whole_number(1, 100_000, "calls")] = _API.calls_max
    """The most concurrent calls, not counting renewals. Further ones are refused with `UNAVAILABLE`, and can be
    retried.
    """
    streams_max: Annotated[int, whole_number(1, 1_000_000, "streams")] = _API.streams_max
    """The most watches that may be open at a time. Keep-alive streams have the same limit, and session streams half of
    it. Further streams get `UNAVAILABLE`.
    """
    timeout_ms: Annotated[int, duration(100, 300_000)] = _API.timeout_ms
    """The timeout for a call that does not set its own deadline."""
    timeout_ms_max: Annotated[int, duration(100, 300_000)] = _API.timeout_ms_max
    """The longest timeout for a call. A later deadline is shortened to this."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ApiTlsSection:
    """TLS for the API, on additional ports (docs/operations/security.md).

    Changed files are reloaded without a restart.
    """

    listen: Annotated[Address | None, ADDRESS] = None
    """Where the API listens with TLS, for callers with a token."""
    certificates_listen: Annotated[Address | None, ADDRESS] = None
    """Where the API listens with TLS, and requires a client certificate."""
    certificate: Annotated[Path | None, FILE] = None
    """PEM file of the certificate that clients see. Cluster time stops while the leader's certificate is invalid."""
    key: Annotated[Path | None, FILE] = None
    """PEM file of the private key for `certificate`, without a passphrase."""
    client_authority: Annotated[Path | None, FILE] = None
    """PEM file of the authorities that sign clients' certificates. They must differ from `raft.tls_authority`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AccessSection:
    """Who may do what (docs/operations/security.md)."""

    mode: Annotated[str, choice("off", "observe", "enforce")] = "off"
    """`off`: the node listens on loopback, and serves only its own user and root, who may do everything. `observe`: the
    same, and `status` shows what the grants would refuse. `enforce`: a caller may do what its grant allows. Outside
    loopback, `enforce` needs TLS between nodes.
    """
    grants: Annotated[Path | None, FILE] = None
    """TOML file of the grants, the same on every node. It is read again when it changes."""
    insecure: Annotated[bool, SWITCH] = False
    """While grants are not enforced, serve every user and allow ports outside loopback. Anyone who can reach a port can
    then read everything, and make the cluster delete any target."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsoleSection:
    """The web console on the HTTP port (docs/operations/console.md)."""

    hosts: Annotated[tuple[str, ...], HOSTS] = ()
    """The names under which browsers may open the console, besides `localhost`, IP addresses and the host of this
    member's `http` address."""
    tls: Annotated[bool, SWITCH] = False
    """Serve the console over TLS with `api_tls.certificate`. Health still answers in plain HTTP, too."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MemorySection:
    """The memory alarm, which refuses new leases and sessions before a node runs out of memory."""

    limit: Annotated[int | None, size(128)] = None
    """The memory that this process may use, if that is less than its cgroup and its machine allow. Set it if the node
    shares a machine or a cgroup with other programs. When any member uses about half of its limit, new leases and
    sessions are refused with `MEMORY_LOW`, while renewals and releases continue. The other half is needed for snapshots
    and restarts. The alarm ends when a tenth of the leases and resources are gone, unless 80 % of the limit is in use.
    Records of ended leases and cleaned resources use memory too; `resource stories --keep` sets how long they are kept.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class StorageSection:
    """Where snapshots and the log are copied, to survive the loss of every node's disk (docs/operations/storage.md)."""

    kind: Annotated[str, choice("directory", "memory", "postgres")] = "memory"
    """`postgres` stores the copies in the database `storage.dsn`, and `directory` in `storage.folder`. Each is the
    default once its setting is given. With `memory`, there are no copies outside the nodes.
    """
    folder: Annotated[Path | None, FOLDER] = None
    """For `directory`: a folder that all nodes share, so they must run on one machine. A separate disk is best."""
    dsn: Annotated[Secret | None, POSTGRES_ADDRESS] = None
    """For `postgres`: the server's libpq URI. Beyond loopback it needs an `sslmode`, best `verify-full`."""
    password_file: Annotated[Path | None, FILE] = None
    """A file that contains only the password for `storage.dsn`. It is read again for every new connection."""
    schema: Annotated[str, NAME] = _POSTGRES.schema
    """The PostgreSQL schema for the tables. Use at most 63 characters from `a-z`, `0-9` and `_`, and do not begin with
    a digit.
    """
    migrate: Annotated[bool, SWITCH] = _POSTGRES.migrate
    """Upgrade an older database schema automatically. This needs the role that owns the schema."""
    connections_max: Annotated[int, whole_number(2, CONNECTIONS_MAX, "connections")] = _POSTGRES.connections_max
    """The most database connections that this node opens. The cleanup history uses at most half of them."""
    connect_timeout_ms: Annotated[int, duration(100, 60_000)] = _POSTGRES.connect_timeout_ms
    """The total timeout for connecting to the database, including TCP, TLS and login, over all hosts."""
    lock_timeout_ms: Annotated[int, duration(100, 600_000)] = _POSTGRES.lock_timeout_ms
    """How long a statement waits for a lock that another writer holds."""
    statement_timeout_ms: Annotated[int, duration(100, 600_000)] = _POSTGRES.statement_timeout_ms
    """The server cancels a statement after this long. At least `storage.lock_timeout`."""
    answer_timeout_ms: Annotated[int, duration(200, 900_000)] = _POSTGRES.answer_timeout_ms
    """The node gives up on an unanswered statement after this long. Longer than `storage.statement_timeout`."""
    archive_interval_ms: Annotated[int, duration(20, 60_000)] = 250
    """How often the leader copies committed log entries to the storage. It does so sooner when many are waiting. If
    every node's disk is lost, the writes of about this period are lost.
    """
    archive_backlog_bytes_max: Annotated[int, whole_number(1_048_576, 1_099_511_627_776, "bytes")] = 536_870_912
    """Log entries that are not archived yet are kept, on disk and in memory, until the journal is this large. After
    that they are dropped, and a snapshot covers the gap once the storage is back. The value is capped at 1/8 of
    `memory.limit`. Cleanup outcomes that are not in the history yet may use another eighth of this value.
    """
    snapshot_interval_ms: Annotated[int, duration(1_000, 7 * DAY_MS)] = 600_000
    """How often each node copies a snapshot. Each interval is up to a quarter shorter, so that nodes do not all copy at
    once."""
    snapshots_min: Annotated[int, whole_number(1, 1_000, "snapshots")] = 4
    """The number of snapshots, from all nodes together, that are kept regardless of their age. After a restore, the
    same number are also kept from the previous incarnation.
    """
    snapshots_max: Annotated[int, whole_number(1, 10_000, "snapshots")] = 48
    """At most this many snapshots are kept, apart from those of the previous incarnation. More are thinned out, so
    that older ones lie further apart."""
    snapshot_age_ms_max: Annotated[int, duration(0, 3_650 * DAY_MS)] = 2 * DAY_MS
    """Snapshots older than this are deleted, as long as `storage.snapshots_min` remain. The archive goes back to the
    oldest snapshot, and a cluster can be restored to any moment since then. So this setting determines the archive's
    size.
    """
    history_retention_ms: Annotated[int, duration(0, 36_500 * DAY_MS)] = 90 * DAY_MS
    """How long the history keeps the outcome of each cleanup. Lowering it deletes the older rows. With `0s` nothing is
    recorded, and the rows that exist stay. The same on every node."""
    cleanups_pause_after_ms: Annotated[int, duration(0, DAY_MS)] = 0
    """The leader starts no cleanups while none of its writes to the storage has succeeded for this long, because the
    cluster may have been restored elsewhere (docs/operations/disaster-recovery.md). With `0s`, an outage of the storage
    delays nothing. Any other value must be at least `5s`. Use the same value on every node.
    """

    @property
    def is_used(self) -> bool:
        """True if a storage is configured, so that snapshots and the log are copied outside the nodes."""
        return self.kind != "memory"


@dataclass(frozen=True, slots=True, kw_only=True)
class LogSection:
    """The node's log, on standard error."""

    level: Annotated[str, choice("debug", "info", "warning", "error")] = "info"
    """The lowest severity that is logged. Operators' calls are logged at every level."""
    format: Annotated[str, choice("auto", "json", "console")] = "auto"
    """`json` writes one JSON object per line. `console` is for people to read. `auto` uses `console` on a terminal, and
    `json` otherwise.
    """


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
    """The cleanup handlers that clients may name, with one table each. `kind` selects the implementation, and defaults
    to the table's name: `worker`, `file`, `s3`, `azure`, `sql`, `kubernetes`, `http`, `grpc`, or the name of a plug-in.
    `slots`, `rate`, `burst`, `attempt_timeout`, `attempts` and `embargo` set the handler's limits, and the other keys
    are its options (see docs/operations/handlers.md). Use the same handlers on every node. A running node reloads them
    when they change.
    """

    @property
    def member(self) -> MemberSettings:
        """This node's own entry in `cluster.members`."""
        return next(member for member in self.cluster.members if member.id == self.node.id)

    @property
    def peers(self) -> tuple[MemberSettings, ...]:
        """The entries in `cluster.members` for all other nodes."""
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
        """The address at which a client should connect to this node.

        A TLS port is preferred if there is one. Unless the port listens on loopback only, the host is taken from this
        node's entry in `cluster.members`.
        """
        member = self.member
        tls = self.api_tls.listen or self.api_tls.certificates_listen
        listen = tls or self.api_listen
        if listen.is_loopback:
            return listen
        if not tls:
            return member.api
        host = member.raft.host if member.api.is_loopback else member.api.host
        return Address(host, tls.port)

    @property
    def client_listeners(self) -> dict[str, Address]:
        """The addresses on which the gRPC API listens, by the key of the setting that configures each."""
        tls = self.api_tls
        named = {
            "node.api": self.api_listen,
            "api_tls.listen": tls.listen,
            "api_tls.certificates_listen": tls.certificates_listen,
        }
        return {key: address for key, address in named.items() if address is not None}

    @property
    def is_loopback_only(self) -> bool:
        """True if no other machine can reach the gRPC API."""
        return all(each.is_loopback for each in self.client_listeners.values())
