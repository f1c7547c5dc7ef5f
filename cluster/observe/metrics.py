"""A node's Prometheus metrics. Events are counted when they happen, and the current state is read at each scrape.

The tables in docs/reference/metrics.md are generated from the help texts. If a metric's name ends like the name of an
etcd metric, the two have the same meaning.

Invariants:
- Metric names follow the Prometheus conventions (base units, `_total`).
- Every label has a bounded set of values, so ids, holder names and resource names are never used as labels.
- A replay of the log counts nothing. A counter that is read from the state is absent meanwhile, because Prometheus
  would take its older value for a reset, and count everything after it again.
- No code in this module blocks or raises.

This module implements the interfaces `CallObserver` and `CleanupMeter`, which their callers declare.
"""

import collections
import enum
import functools
from collections.abc import Callable, Iterable
from itertools import chain
from typing import override

from prometheus_client import CollectorRegistry, Counter, Gauge, GCCollector, Histogram, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily, Metric
from prometheus_client.registry import Collector

from garbagetruck.base.units import MS_PER_S
from garbagetruck.cluster import notices
from garbagetruck.cluster.access.guard import AccessFacts
from garbagetruck.cluster.machine.holders.brakes import FLEET
from garbagetruck.cluster.machine.machine import Applied, Machine
from garbagetruck.cluster.machine.reads import EventsGone
from garbagetruck.cluster.machine.records import EventType, MemberRole
from garbagetruck.cluster.machine.records.outcomes import Reason
from garbagetruck.cluster.observe.event_log import log_restored_graces
from garbagetruck.cluster.observe.place_metrics import collect_place_metrics
from garbagetruck.cluster.raft.log import LogStatus
from garbagetruck.cluster.replication.applier import ApplyListener
from garbagetruck.cluster.status import ArchiveFacts, HistoryFacts, NodeRole, NodeStatus

# -- Metrics that are read at each scrape ------------------------------------------------------------------------------


def _collect_node_metrics(status: NodeStatus) -> Iterable[Metric]:
    yield InfoMetricFamily(
        "garbagetruck_build", "Always 1, with this node's version as a label.", {"version": status.version}
    )
    yield _build_gauge("server_has_leader", "Whether a leader is known.", bool(status.leader_id))
    yield _build_gauge("server_is_leader", "Whether this node is the leader.", status.role is NodeRole.LEADER)
    yield _build_gauge(
        "ready", "Whether this node can serve clients. If it cannot, /readyz lists the reasons.", not status.not_ready
    )
    yield _build_gauge(
        "checks_failing",
        "The number of this node's health checks (disk, peer connections, CPU) that are failing.",
        len(status.failures),
    )
    yield _build_gauge("peers_connected", "Peers with a live Raft connection.", status.peers_connected)
    refused = CounterMetricFamily(
        "garbagetruck_peers_refused",
        "Refusals on connections between nodes, by connection (raft, peer) and cause. A few are normal during "
        "elections and changes of members. The log names the peer.",
        labels=("connection", "cause"),
    )
    for labels, number in sorted(status.refusals.items()):
        refused.add_metric(labels, number)
    yield refused


def _collect_health_metrics(status: NodeStatus) -> Iterable[Metric]:
    """Yield the metrics for this node's disk space, memory, feature level and digest checks."""
    yield _build_gauge(
        "storage_low",
        "Whether the free space on this node's disk is below raft.free_bytes_alarm. If so, the cluster refuses new "
        "leases and sessions.",
        status.storage_low,
    )
    yield _build_gauge(
        "memory_low", "Whether this node's memory is almost used up, so that new leases are refused.", status.memory_low
    )
    yield _build_gauge(
        "memory_used_bytes", "The memory that this node uses, as counted against its memory limit.", status.memory_bytes
    )
    yield _build_gauge(
        "memory_limit_bytes",
        "This node's memory limit: the lowest of the setting memory.limit, the cgroup's memory.max and memory.high, "
        "and the machine's memory.",
        status.memory_limit_bytes,
    )
    yield _build_gauge(
        "feature_level",
        "The highest feature level (version of the log format) that this node can read.",
        status.feature_level,
    )
    yield _build_gauge(
        "digest_agreed_index",
        "The last log index at which this node's state hash matched the leader's. It does not advance on the leader.",
        status.digest_agreed_index,
    )
    yield _build_counter(
        "digest_differences",
        "How often a node's state hash was found to differ from the leader's.",
        status.digest_differences,
    )
    yield _build_gauge(
        "cleanups_held",
        "Whether this node has stopped starting cleanups because the nodes' state hashes differed.",
        status.cleanups_held,
    )


def _collect_log_metrics(status: NodeStatus) -> Iterable[Metric]:
    yield _build_gauge("raft_term", "The Raft term that this node is in.", status.term)
    yield _build_gauge("raft_last_index", "The index of the last entry in this node's log.", status.last_index)
    yield _build_counter(
        "server_proposals_committed",
        "The highest index of the log that this node knows to be committed.",
        status.commit_index,
    )
    yield _build_counter(
        "server_proposals_applied",
        "The highest log index that this node has applied. If the gap to the committed index keeps growing, the node "
        "cannot keep up.",
        status.applied_index,
    )
    yield _build_gauge(
        "server_proposals_pending",
        "Operations that are queued on this node, and not yet in a batch.",
        status.operations_waiting,
    )
    yield _build_gauge(
        "batches_in_flight",
        "Batches that this node has proposed and that are not yet applied.",
        status.batches_in_flight,
    )
    if not status.is_replaying:
        yield _build_counter(
            "cluster_clock_seconds",
            "The cluster time. It normally advances as fast as real time, but falls behind while the cluster cannot "
            "accept renewals.",
            status.clock_ms / MS_PER_S,
        )
    yield _build_gauge(
        "cluster_clock_speed_ratio",
        "The speed of cluster time relative to real time over the last 35 seconds, excluding outages. Always 1 on "
        "nodes other than the leader.",
        status.clock_speed,
    )


def _collect_state_metrics(status: NodeStatus, machine: Machine) -> Iterable[Metric]:
    summary = machine.summary()
    yield _build_gauge("leases", "Active leases.", summary.leases)
    yield _build_gauge("sessions", "Active sessions.", summary.sessions)
    yield _build_gauge("resources", "Resources that have not been cleaned yet.", summary.resources)
    yield _build_gauge("resources_held", "Resources with a hold and no lease.", summary.held)
    yield _build_gauge(
        "resources_held_by_refusal",
        "Resources that are held because their holder was refused, or could not connect.",
        summary.held_refused,
    )
    yield _build_gauge("namespaces", "Namespaces.", len(machine.namespaces()))
    staying = sum(each.role is not MemberRole.LEAVING for each in machine.members())
    yield _build_gauge("members", "Cluster members (voters and learners), excluding those that are leaving.", staying)
    cleanups = GaugeMetricFamily(
        "garbagetruck_cleanups",
        "Orphans, by state: orphaned (in their grace), due, claimed, dead_letter.",
        labels=("state",),
    )
    for state in ("orphaned", "due", "claimed", "dead_letter"):
        cleanups.add_metric((state,), getattr(summary, state))
    yield cleanups
    yield from _collect_overdue_metrics(status, machine)
    yield _build_gauge("cleanups_paused", "Whether the whole cluster's cleanups are paused.", summary.paused)
    yield _build_gauge(
        "namespaces_paused",
        "Namespaces that are paused individually.",
        sum(namespace.paused for namespace in machine.namespaces()),
    )
    yield _build_gauge(
        "cluster_feature_level",
        "The feature level that the cluster uses, which is the lowest level among its members.",
        machine.feature_level,
    )
    yield _build_gauge(
        "digests_differ",
        "Whether nodes reported different states and no operator has resumed cleanups since.",
        machine.latest_digest_mismatch() is not None,
    )
    yield _build_gauge("brakes_engaged", "Namespaces whose brake is engaged.", len(summary.braked))
    fleet = machine.fleet_brake
    yield _build_gauge(
        "fleet_brake_engaged", "Whether the brake of the whole cluster is engaged.", fleet is not None and fleet.engaged
    )
    yield _build_gauge(
        "brakes_needing_operator",
        "Engaged brakes, including the fleet brake, that need an operator because they are not explained by a "
        "deployment or scale-in.",
        sum(machine.brake_needs_operator(scope) for scope in (FLEET, *summary.braked)),
    )
    cut_off = machine.count_cut_off_holders()
    cut_off_in_fleet = cut_off.pop("", 0)
    yield _build_gauge(
        "holders_cut_off",
        "Holders that seem to be cut off from the cluster: many went silent together, and no deployment or scale-in "
        "explains it.",
        max(cut_off_in_fleet, sum(cut_off.values())),
    )
    yield _build_gauge("breakers_open", "Handlers whose breaker is open.", len(machine.breakers()))


def _collect_overdue_metrics(status: NodeStatus, machine: Machine) -> Iterable[Metric]:
    overdue = GaugeMetricFamily(
        "garbagetruck_overdue_seconds",
        "How long the oldest cleanup has been overdue, by namespace and reason. Only the leader reports the reasons "
        "unknown_handler, handler_disabled, no_worker and place. Beyond 250 series, the namespace label is empty.",
        labels=("namespace", "reason"),
    )
    stuck = GaugeMetricFamily(
        "garbagetruck_stuck_seconds",
        "Like garbagetruck_overdue_seconds, but excluding delays that are intended or that end without an operator.",
        labels=("namespace", "reason"),
    )
    leader_status = status if status.role is NodeRole.LEADER else None
    for each in notices.list_overdue_cleanups(machine, status.clock_ms, leader_status):
        overdue.add_metric((each.namespace, each.reason.value), each.age_ms / MS_PER_S)
        stuck.add_metric((each.namespace, each.reason.value), each.stuck_ms / MS_PER_S)
    yield overdue
    yield stuck
    yield _build_gauge(
        "oldest_overdue_cleanup_seconds",
        "How long the oldest due cleanup has waited to start. This excludes cleanups that are delayed by a pause, a "
        "brake or a restore, and cleanups of per_host handlers.",
        machine.oldest_claimable_age_ms(status.clock_ms) / MS_PER_S,
    )


def _collect_handler_metrics(status: NodeStatus) -> Iterable[Metric]:
    yield InfoMetricFamily(
        "garbagetruck_handlers",
        "Always 1, with a digest of this node's handlers as a label.",
        {"digest": status.handlers_digest},
    )
    yield _build_gauge(
        "handlers_file_invalid",
        "Whether this node rejected the latest change to its handlers' configuration, and still uses the previous one.",
        bool(status.handlers_problem),
    )
    yield _build_gauge(
        "cleanups_of_unknown_handlers",
        "On the leader: due cleanups whose handler is not configured there. Waiting does not use up their attempts.",
        sum(waiting for _, waiting in status.unknown_handlers),
    )
    yield _build_gauge(
        "cleanup_handlers_disabled",
        "Handlers that are disabled on this node, because they failed to start or cannot run safely.",
        len(status.disabled_handlers),
    )
    unusable = GaugeMetricFamily(
        "garbagetruck_store_unusable",
        "1 for each handler that is disabled on this node, by cause: its store is `unreachable`, or `differs` from the "
        "store that the cluster has recorded.",
        labels=["handler", "cause"],
    )
    for handler, _ in status.disabled_handlers:
        cause = "differs" if dict(status.stores).get(handler) else "unreachable"
        unusable.add_metric((handler, cause), 1)
    yield unusable
    # A handler without a kind is not configured. A client chose its name, so the name must not become a label.
    configured = [each for each in status.handlers if each.kind]
    worker_handlers = [each for each in configured if each.kind == "worker"]
    for name, documentation, field, handlers in (
        ("cleanups_waiting", "due cleanups without a hold, including paused ones", "waiting", configured),
        ("cleanups_without_worker", "waiting cleanups that have no worker", "waiting_for_worker", worker_handlers),
        ("workers", "connected workers", "worker_count", worker_handlers),
        ("absent_hosts", "hosts with waiting cleanups and no worker", "absent_host_count", worker_handlers),
    ):
        family = GaugeMetricFamily(
            f"garbagetruck_handler_{name}", f"On the leader, by handler: {documentation}.", labels=["handler"]
        )
        for each in handlers:
            family.add_metric((each.name,), getattr(each, field))
        yield family
    discarding = GaugeMetricFamily(
        "garbagetruck_handler_discards_when_absent",
        "On the leader, by handler: whether `when_absent` discards the cleanups of hosts whose worker stays absent.",
        labels=["handler"],
    )
    for each in worker_handlers:
        discarding.add_metric((each.name,), each.name in status.discarding_handlers)
    yield discarding


def _collect_outcome_metrics(machine: Machine) -> Iterable[Metric]:
    summary = machine.summary()
    done = CounterMetricFamily(
        "garbagetruck_cleanups_done",
        "Cleanups that a handler completed, by outcome: deleted, already_gone.",
        labels=("outcome",),
    )
    done.add_metric(("deleted",), summary.deleted)
    done.add_metric(("already_gone",), summary.already_gone)
    yield done
    unfinished = GaugeMetricFamily(
        "garbagetruck_cleanups_unfinished",
        "Cleanups that are in progress or postponed, by outcome: goes_on, accepted, not_yet.",
        labels=("outcome",),
    )
    unfinished.add_metric(("goes_on",), summary.goes_on)
    unfinished.add_metric(("accepted",), summary.accepted)
    unfinished.add_metric(("not_yet",), summary.postponed)
    yield unfinished
    yield _build_gauge(
        "cleanups_not_yet_long",
        "Cleanups that their handler has postponed for more than a week.",
        summary.postponed_long,
    )
    yield _build_gauge(
        "namespaces_finding_nothing",
        "Namespaces in which most of the last 50 cleanups, and at least 3, found nothing to delete.",
        sum(machine.cleanup_counts(each.name).are_most_targets_already_gone for each in machine.namespaces()),
    )


def _collect_removed_bytes_metrics(machine: Machine) -> Iterable[Metric]:
    for name, field, documentation in (
        ("cleanup_deleted_bytes", "deleted_bytes", "Bytes that cleanups deleted permanently"),
        ("cleanup_trashed_bytes", "trashed_bytes", "Bytes that cleanups moved into a trash, and so did not free"),
        ("cleanups_of_unknown_size", "unknown_sizes", "Cleanups that removed something of unknown size"),
    ):
        family = CounterMetricFamily(
            f"garbagetruck_{name}", f"{documentation}, by namespace and handler.", labels=("namespace", "handler")
        )
        for each in machine.removed_bytes_by_handler():
            family.add_metric((each.namespace, each.handler), getattr(each, field))
        yield family


def _collect_disk_space_metrics(status: NodeStatus) -> Iterable[Metric]:
    gauge = GaugeMetricFamily
    counter = CounterMetricFamily
    for kind, name, field, documentation in (
        (gauge, "store_free_bytes", "free_bytes", "The free space of a store's disk"),
        (gauge, "store_size_bytes", "total_bytes", "The size of a store's disk"),
        (gauge, "store_free_inodes", "free_inodes", "The free inodes of a store's disk"),
        (gauge, "store_size_inodes", "total_inodes", "The total inodes of a store's disk (0 if no limit is known)"),
        (gauge, "store_floor_bytes", "floor_bytes", "The free space below which the trash is purged early (0: never)"),
        (gauge, "trash_entries", "trash_entries", "Entries in the trash"),
        (gauge, "trash_bytes", "trash_bytes", "The size of the trash, once it is measured"),
        (gauge, "trash_purge_failing", "purge_problem", "Whether this node's latest purge had a failure"),
        (counter, "trash_purged_bytes", "purged_bytes", "Bytes that this node has freed by purging"),
        (counter, "trash_purged_early", "purged_early", "Trash entries that this node purged early for lack of space"),
        (counter, "trash_purges_failed", "purges_failed", "Purges that failed on this node"),
    ):
        family = kind(f"garbagetruck_{name}", f"{documentation}, by handler and store.", labels=("handler", "store"))
        for each in status.spaces:
            value = getattr(each, field)
            if isinstance(value, str):  # An error message is exported as 1, and an empty string as 0.
                value = bool(value)
            if value is not None:
                family.add_metric((each.handler, each.store), value)
        yield family


def _collect_keep_metrics(machine: Machine) -> Iterable[Metric]:
    keeps = machine.get_keep_statistics()
    summary = machine.summary()
    yield _build_gauge(
        "keeps", "Keeps that the cluster remembers. A resource counts once for each of its targets.", keeps.count
    )
    yield _build_gauge("keeps_used_bytes", "The memory that each node uses to remember what was kept.", keeps.bytes)
    yield _build_gauge(
        "keeps_limit_bytes",
        "The memory limit for remembered keeps (namespace limits --keeps-mib-max). 0 means that none are remembered.",
        keeps.bytes_max,
    )
    yield _build_counter(
        "keeps_forgotten", "Keeps that were forgotten because the memory limit for keeps was reached.", keeps.forgotten
    )
    yield _build_gauge(
        "keeps_reach_seconds",
        "How far back, in cluster time, the cluster remembers every keep. Keeps lost in a restore are an exception.",
        (machine.clock_ms - keeps.since_ms) / MS_PER_S if keeps.remembered else 0,
    )
    yield _build_counter(
        "cleanups_kept", "Cleanups that deleted nothing because of a keep. They do not count as done.", summary.kept
    )
    yield _build_gauge(
        "resources_in_doubt",
        "Resources that wait for an operator, because a restore may have lost their keeps.",
        sum(machine.count_in_doubt().values()),
    )
    yield _build_gauge(
        "cleanups_containing_keeps", "Orphans whose target contains something kept.", summary.contains_kept
    )


def _collect_access_metrics(access: AccessFacts | None) -> Iterable[Metric]:
    mode = access.mode if access else "off"
    digest = access.grants_digest if access else ""
    yield InfoMetricFamily(
        "garbagetruck_access",
        "Always 1, with the mode and a digest of the grants as labels.",
        {"mode": mode, "digest": digest},
    )
    yield _build_gauge(
        "grants_file_invalid",
        "Whether the grants file is unreadable, empty or invalid.",
        bool(access and access.grants_problem),
    )
    yield _build_gauge(
        "api_tls_invalid", "Whether the API's TLS files cannot be used.", bool(access and access.tls_problem)
    )
    yield _build_gauge(
        "api_certificate_invalid",
        "Whether the API's certificate, a CA in its chain, or every client CA is expired or not yet valid.",
        bool(access and access.certificate_invalid),
    )
    refusals = access.refusals if access else ()
    refused = CounterMetricFamily(
        "garbagetruck_access_refused",
        "Calls that access control refused, or would refuse in enforce mode, by grant and method. The grant is empty "
        "for unauthenticated calls.",
        labels=("grant", "method"),
    )
    for grant, method, count, _ in refusals:
        refused.add_metric((grant, method), count)
    yield refused
    last_ms = max((each[-1] for each in refusals), default=0)
    yield _build_gauge(
        "access_last_refusal_timestamp_seconds", "When a call was last refused, or 0 if none was.", last_ms / MS_PER_S
    )
    expiries = GaugeMetricFamily(
        "garbagetruck_credential_expiry_timestamp_seconds",
        "When this node's certificates and the credentials of recent callers expire, by name.",
        labels=("name",),
    )
    # A name can occur twice. The descending sort makes the dict keep the earliest expiry for each name.
    earliest = dict(sorted(access.expiries, reverse=True)) if access else {}
    for name, expires_ms in earliest.items():
        expiries.add_metric((name,), expires_ms / MS_PER_S)
    yield expiries
    lifetimes = GaugeMetricFamily(
        "garbagetruck_credential_lifetime_seconds",
        "The total validity period of this node's certificates and those of recent callers, by name. Tokens are not "
        "included.",
        labels=("name",),
    )
    for name, lifetime_ms in access.lifetimes if access else ():
        lifetimes.add_metric((name,), lifetime_ms / MS_PER_S)
    yield lifetimes


def _collect_archive_metrics(archive: ArchiveFacts) -> Iterable[Metric]:
    yield _build_gauge(
        "snapshot_archive_lag_seconds",
        "The age of the oldest applied entry that is not archived. Losing every disk would lose the changes"
        " made since then.",
        archive.lag_s,
    )
    yield _build_gauge(
        "snapshot_archived_index", "The last archived log index that this node knows of.", archive.archived_index
    )
    yield _build_gauge("snapshot_archive_failing", "Whether the storage failed at the last attempt.", archive.failing)


def _collect_history_metrics(history: HistoryFacts) -> Iterable[Metric]:
    yield _build_gauge(
        "history_lag_seconds", "The age of the oldest applied entry that the history does not cover.", history.lag_s
    )
    yield _build_gauge(
        "history_backlog_bytes",
        "The memory used by cleanup outcomes that are not yet written to the history.",
        history.backlog_bytes,
    )
    yield _build_gauge("history_gaps", "The number of periods for which the history may be incomplete.", history.gaps)
    yield _build_gauge(
        "history_last_gap_timestamp_seconds",
        "When the latest gap of the history ended, or 0 if it has no gap.",
        history.last_gap_end_ms / MS_PER_S,
    )


def _omit_replayed_counters(status: NodeStatus, *sections: Iterable[Metric]) -> Iterable[Metric]:
    return (each for each in chain(*sections) if not (status.is_replaying and each.type == "counter"))


def _build_counter(name: str, documentation: str, value: float) -> CounterMetricFamily:
    """Build a counter with one sample. `value` must never decrease, but need not start at 0 in this process."""
    return CounterMetricFamily(f"garbagetruck_{name}", documentation, float(value))


def _build_gauge(name: str, documentation: str, value: float) -> GaugeMetricFamily:
    return GaugeMetricFamily(f"garbagetruck_{name}", documentation, float(value))


# -- Metrics that are recorded when an event happens -------------------------------------------------------------------

CALL_BUCKETS = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
COMMIT_BUCKETS = (0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 5.0)
APPLY_BUCKETS = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25)
BATCH_BUCKETS = (1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1_024)
LATENESS_BUCKETS = (0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 1_800.0)
ATTEMPT_BUCKETS = (0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1.0, 5.0, 10.0, 30.0, 60.0, 300.0)
EVENTS_PER_READ_MAX = 1_000
LONG_POLL = ("unary", "garbagetruck.v1.WorkerService", "Poll")
"""The labels of the workers' long-polling RPC.

The duration of this RPC is not recorded, because its deliberate wait would trigger any alert on unary call latency.
"""
REASONS = frozenset(reason.value for reason in Reason)


class MethodMetrics:
    """The call counters and the latency histogram for one gRPC method."""

    __slots__ = ("_handled", "_labels", "_parent", "_seconds", "_started")

    def __init__(self, parent: CallMetrics, labels: tuple[str, str, str]) -> None:
        self._parent = parent
        self._labels = labels
        self._started = parent.calls_started.labels(*labels)
        self._seconds = None if labels == LONG_POLL else parent.call_seconds.labels(*labels)
        self._handled: dict[str, Counter] = {}
        """A cache of the counters of finished calls, by gRPC status code. gRPC has only 17 codes, so it stays small."""

    def record_call_started(self) -> None:
        self._started.inc()
        self._parent.in_flight.inc()

    def record_call_finished(self, code: str, seconds: float) -> None:
        handled = self._handled.get(code)
        if handled is None:
            handled = self._handled[code] = self._parent.calls_handled.labels(*self._labels, code)
        handled.inc()
        if self._seconds is not None:
            self._seconds.observe(seconds)
        self._parent.in_flight.dec()


class CallMetrics:
    """The metrics of API calls, with the metric names that the standard gRPC libraries use.

    Implements `CallObserver`.
    """

    def __init__(self, registry: CollectorRegistry) -> None:
        method = ("grpc_type", "grpc_service", "grpc_method")
        self.calls_started = Counter(
            "grpc_server_started", "Calls begun, by grpc_type, grpc_service and grpc_method.", method, registry=registry
        )
        self.calls_handled = Counter(
            "grpc_server_handled",
            "Calls ended, by grpc_type, grpc_service, grpc_method and grpc_code.",
            (*method, "grpc_code"),
            registry=registry,
        )
        self.call_seconds = Histogram(
            "grpc_server_handling_seconds",
            "How long calls and whole streams took. A worker's Poll waits on purpose, and is left out.",
            method,
            buckets=CALL_BUCKETS,
            registry=registry,
        )
        self.in_flight = Gauge(
            "garbagetruck_calls_in_flight",
            "Calls and streams being served. Each worker keeps one open.",
            registry=registry,
        )

    def create_method_observer(self, service: str, method: str, kind: str) -> MethodMetrics:
        """Create the metrics for one gRPC method. `kind` is the call type, such as "unary"."""
        return MethodMetrics(self, (kind, service, method))


class CleanupMetrics:
    """The metrics of the cleanups that this node runs while it is the leader. Implements `CleanupMeter`.

    Handler names are safe to use as labels, because they come from the operator's configuration.
    """

    def __init__(self, registry: CollectorRegistry) -> None:
        self._slots = Gauge(
            "garbagetruck_cleanup_slots_in_use",
            "Attempts that are running, by handler.",
            ("handler",),
            registry=registry,
        )
        self._claims_refused = Counter(
            "garbagetruck_cleanup_claims_refused",
            "Claims that were refused, by handler and reason (ERROR: not committed). A few are normal.",
            ("handler", "reason"),
            registry=registry,
        )
        self._attempts = Counter(
            "garbagetruck_cleanup_attempts",
            "Attempts that ended, by handler and result: done, already_gone, goes_on, accepted, kept, failed, "
            "failed_for_good, not_attempted, cancelled.",
            ("handler", "result"),
            registry=registry,
        )
        self._attempt_seconds = Histogram(
            "garbagetruck_cleanup_attempt_seconds",
            "How long attempts took, by handler.",
            ("handler",),
            buckets=ATTEMPT_BUCKETS,
            registry=registry,
        )
        self._lateness = Histogram(
            "garbagetruck_reclaim_lateness_seconds",
            "The time from when a cleanup was due until it was done, in cluster time.",
            buckets=LATENESS_BUCKETS,
            registry=registry,
        )
        self._reports_lost = Counter(
            "garbagetruck_cleanup_reports_lost",
            "Attempts whose outcome was not recorded before their claim expired, by handler. They are repeated.",
            ("handler",),
            registry=registry,
        )
        self._handlers_unknown = Counter(
            "garbagetruck_cleanup_handlers_unknown",
            "Handlers that cleanups need but this node lacks. Each is counted once per term as leader.",
            registry=registry,
        )

        # Cache the labelled metrics, which every attempt needs. The number of handlers and results bounds the size.
        self._slots_of = functools.cache(self._slots.labels)
        self._attempts_of = functools.cache(self._attempts.labels)
        self._attempt_seconds_of = functools.cache(self._attempt_seconds.labels)

    def slots_in_use(self, handler: str, slots: int) -> None:
        self._slots_of(handler).set(slots)

    def claim_refused(self, handler: str, reason: str) -> None:
        self._claims_refused.labels(handler, reason if reason in REASONS else "ERROR").inc()

    def attempt_ended(self, handler: str, end: enum.Enum, duration_s: float) -> None:
        self._attempts_of(handler, end.value).inc()
        self._attempt_seconds_of(handler).observe(duration_s)

    def cleanup_completed(self, handler: str, lateness_s: float) -> None:
        del handler
        self._lateness.observe(max(0.0, lateness_s))

    def report_lost(self, handler: str) -> None:
        self._reports_lost.labels(handler).inc()

    def handler_unknown(self, handler: str) -> None:
        del handler  # Clients choose this name, so using it as a label could create any number of series.
        self._handlers_unknown.inc()


class LogMetrics(ApplyListener):
    """The metrics of the replicated log: commits, applied operations, events and leader changes.

    Entries that this node receives as part of a snapshot are not counted here. The nodes that applied them count them.
    """

    def __init__(self, registry: CollectorRegistry, status: Callable[[], NodeStatus], machine: Machine) -> None:
        self._status = status
        self._machine = machine
        self._leader: str | None = None
        self._events_seen: int | None = None
        """The index of the last event that was counted or skipped. None while the node replays its log."""
        self._leader_changes = Counter(
            "garbagetruck_server_leader_changes_seen", "Changes of leader that this node has seen.", registry=registry
        )
        self._proposals_failed = Counter(
            "garbagetruck_server_proposals_failed",
            "Operations that were not applied, or whose outcome is unknown, by reason.",
            ("reason",),
            registry=registry,
        )
        self._operations = Counter(
            "garbagetruck_operations_applied",
            "Operations that this node has applied since it caught up.",
            registry=registry,
        )
        self._batch = Histogram(
            "garbagetruck_batch_operations", "Operations in an applied batch.", buckets=BATCH_BUCKETS, registry=registry
        )
        self.commit_seconds = Histogram(
            "garbagetruck_commit_latency_seconds",
            "On the leader: how long a batch took to reach the disks of a majority and be applied.",
            buckets=COMMIT_BUCKETS,
            registry=registry,
        )
        self.apply_seconds = Histogram(
            "garbagetruck_apply_duration_seconds",
            "How long the state machine took to apply one log entry.",
            buckets=APPLY_BUCKETS,
            registry=registry,
        )
        events = Counter(
            "garbagetruck_events",
            "Events since this node caught up, by type: lease_acquired, cleanup_done and the others that watch shows.",
            ("type",),
            registry=registry,
        )
        self._events = {each: events.labels(each.value) for each in EventType}

    def count_failed_proposal(self, reason: type[Exception], operations: int = 1) -> None:
        """Count operations that were not applied, or whose outcome is unknown.

        `reason` is the class of the error. There are only a few such classes, so the class name is safe to use as a
        label.
        """
        self._proposals_failed.labels(reason.__name__).inc(operations)

    @override
    def on_applied(self, applied: Applied) -> None:
        operations = len(applied.outcomes)
        if operations and self._events_seen is not None:
            self._operations.inc(operations)
            self._batch.observe(operations)

    @override
    def on_progress(self) -> None:
        """Count the new events by type. Skip those that are replayed before the node has caught up."""
        machine = self._machine
        last = machine.event_index
        if self._events_seen is None:
            self._events_seen = None if self._status().is_replaying else last
            return
        while self._events_seen < last:
            try:
                events = machine.events_after(self._events_seen, EVENTS_PER_READ_MAX)
            except EventsGone as gone:
                self._events_seen = gone.oldest_index - 1
                continue
            for kind, count in collections.Counter([each.type for each in events]).items():
                self._events[kind].inc(count)
                if kind is EventType.GRACE_RESTORED:  # A listener of its own would have to read all events again.
                    log_restored_graces(events)
            self._events_seen = events[-1].index

    @override
    def on_status(self, status: LogStatus) -> None:
        leader = status.leader
        if leader is not None and leader != self._leader:
            if self._leader is not None:
                self._leader_changes.inc()
            self._leader = leader


class NodeMetrics(Collector):
    """The Prometheus collector for all metrics of one node. Updates and scrapes both run on the node's main event loop.

    Metrics that describe the replicated state have the same value on every node, except while a follower lags behind.
    """

    def __init__(self, status: Callable[[], NodeStatus], machine: Machine) -> None:
        self._status = status
        self._machine = machine
        self._registries = {
            each: CollectorRegistry(auto_describe=True) for each in ("api", "cleanups", "log", "process")
        }
        self.calls = CallMetrics(self._registries["api"])
        self.cleanups = CleanupMetrics(self._registries["cleanups"])
        self.log = LogMetrics(self._registries["log"], status, machine)
        ProcessCollector(registry=self._registries["process"])
        GCCollector(registry=self._registries["process"])

    def collect_by_section(self) -> dict[str, Iterable[Metric]]:
        """Return all metrics, grouped by their section in docs/reference/metrics.md."""
        status = self._status()
        machine = self._machine
        registries = self._registries
        return {
            "state": _omit_replayed_counters(
                status,
                _collect_state_metrics(status, machine),
                _collect_outcome_metrics(machine),
                _collect_removed_bytes_metrics(machine),
            ),
            "keeps": _omit_replayed_counters(status, _collect_keep_metrics(machine)),
            "cleanups": registries["cleanups"].collect(),
            "handlers": chain(_collect_handler_metrics(status), collect_place_metrics(status)),
            "space": _collect_disk_space_metrics(status),
            "node": chain(
                _collect_node_metrics(status),
                _collect_health_metrics(status),
                _collect_log_metrics(status),
                registries["log"].collect(),
            ),
            "archive": () if status.archive is None else _collect_archive_metrics(status.archive),
            "history": () if status.history is None else _collect_history_metrics(status.history),
            "access": _collect_access_metrics(status.access),
            "api": registries["api"].collect(),
            "process": registries["process"].collect(),
        }

    @override
    def collect(self) -> Iterable[Metric]:
        for metric in chain(*self.collect_by_section().values()):
            # Drop the `_created` series, which are rarely used and would double the size of the output.
            metric.samples = [sample for sample in metric.samples if sample.name != f"{metric.name}_created"]
            yield metric


class GoStatusCodeCollector(Collector):
    """Wraps a collector, and spells its `grpc_code` labels like Go servers such as etcd: `NotFound` for `NOT_FOUND`.

    The scraper has to choose one spelling, because exporting both would count every call twice.
    """

    def __init__(self, metrics: Collector) -> None:
        self._metrics = metrics

    @override
    def collect(self) -> Iterable[Metric]:
        for metric in self._metrics.collect():
            for sample in metric.samples:
                code = sample.labels.get("grpc_code", "OK")
                if code != "OK":
                    sample.labels["grpc_code"] = code.title().replace("_", "").replace("Cancelled", "Canceled")
            yield metric
