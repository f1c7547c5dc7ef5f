"""A node's Prometheus metrics. Events are counted as they happen; state is looked up at each scrape.

The tables of docs/reference/metrics.md are generated from the help texts. Names that end as etcd's mean the same.

Invariants: names follow Prometheus's conventions (base units, `_total`). Every label has a bounded set of values, so no
id, holder or resource is one. Nothing here blocks or raises.

The callers declare the interfaces that are implemented here: `CallObserver` and `CleanupMeter`.
"""

import collections
import enum
import functools
from collections.abc import Callable, Iterable
from itertools import chain

from prometheus_client import CollectorRegistry, Counter, Gauge, GCCollector, Histogram, ProcessCollector
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, InfoMetricFamily, Metric
from prometheus_client.registry import Collector
from typing_extensions import override

from garbagetruck.base.units import MS_PER_S
from garbagetruck.cluster import notices
from garbagetruck.cluster.access.guard import AccessFacts
from garbagetruck.cluster.machine.brake_scopes import FLEET
from garbagetruck.cluster.machine.machine import Applied, Machine
from garbagetruck.cluster.machine.model import EventType, MemberRole
from garbagetruck.cluster.machine.outcomes import Reason
from garbagetruck.cluster.machine.queries import EventsGone
from garbagetruck.cluster.raft.log import LogStatus
from garbagetruck.cluster.replication.applier import ApplyListener
from garbagetruck.cluster.status import ArchiveFacts, HistoryFacts, NodeRole, NodeStatus

# -- Looked up at each scrape ------------------------------------------------------------------------------------------


def _of_node(status: NodeStatus) -> Iterable[Metric]:
    yield InfoMetricFamily(
        "garbagetruck_build", "Always 1, with this node's version as a label.", {"version": status.version}
    )
    yield _gauge("server_has_leader", "Whether a leader is known.", bool(status.leader_id))
    yield _gauge("server_is_leader", "Whether this node leads.", status.role is NodeRole.LEADER)
    yield _gauge("ready", "Whether this node can answer clients; /readyz says why not.", not status.not_ready)
    yield _gauge("checks_failing", "How many checks of its disk, links and processor fail now.", len(status.failures))
    yield _gauge("peers_connected", "Peers with a live Raft connection.", status.peers_connected)
    refused = CounterMetricFamily(
        "garbagetruck_peers_refused",
        "Refusals on connections between nodes, by connection (raft, peer) and cause. A few are normal during "
        "elections and changes of members. The log names the peer.",
        labels=("connection", "cause"),
    )
    for labels, number in sorted(status.refusals.items()):
        refused.add_metric(labels, number)
    yield refused
    yield _gauge(
        "storage_low",
        "Whether this node's disk has less free than raft.free_bytes_alarm. Then the cluster begins no lease or "
        "session.",
        status.storage_low,
    )
    yield _gauge(
        "memory_low", "Whether this node's memory is almost used up, so that new leases are refused.", status.memory_low
    )
    yield _gauge("memory_used_bytes", "The memory that counts against the limit.", status.memory_bytes)
    yield _gauge(
        "memory_limit_bytes",
        "The lowest of memory.limit, the cgroup's memory.max and memory.high, and the machine's memory.",
        status.memory_limit_bytes,
    )
    yield _gauge("feature_level", "The feature level that this node reads.", status.feature_level)
    yield _gauge(
        "digest_agreed_index",
        "The last index at which this node's digest matched the leader's. It does not advance on the leader.",
        status.digest_agreed_index,
    )
    yield _counter(
        "digest_differences", "Digests, of any node, that differed from the leader's.", status.digest_differences
    )
    yield _gauge("cleanups_held", "Whether this node starts no cleanup because digests differed.", status.cleanups_held)


def _of_log(status: NodeStatus) -> Iterable[Metric]:
    yield _gauge("raft_term", "The Raft term that this node is in.", status.term)
    yield _gauge("raft_last_index", "The end of this node's log.", status.last_index)
    yield _counter(
        "server_proposals_committed",
        "The highest index of the log that this node knows to be committed.",
        status.commit_index,
    )
    yield _counter(
        "server_proposals_applied",
        "The highest index applied here. If it falls ever further behind the committed one, the node cannot keep up.",
        status.applied_index,
    )
    yield _gauge("server_proposals_pending", "Operations that wait here to enter a batch.", status.operations_waiting)
    yield _gauge("batches_in_flight", "Batches proposed here and not yet applied.", status.batches_in_flight)
    yield _counter(
        "cluster_clock_seconds",
        "Cluster time. Its rate is 1, and falls while no renewal could be accepted.",
        status.clock_ms / MS_PER_S,
    )
    yield _gauge(
        "cluster_clock_speed_ratio",
        "On the leader: cluster time as a share of real time in the last 35 seconds, outages apart. Elsewhere 1.",
        status.clock_speed,
    )


def _of_state(status: NodeStatus, machine: Machine) -> Iterable[Metric]:
    summary = machine.summary()
    yield _gauge("leases", "Active leases.", summary.leases)
    yield _gauge("sessions", "Active sessions.", summary.sessions)
    yield _gauge("resources", "Resources that are not cleaned.", summary.resources)
    yield _gauge("resources_held", "Resources with a hold and no lease.", summary.held)
    yield _gauge(
        "resources_held_by_refusal",
        "Resources that are held because their holder was refused, or could not connect.",
        summary.held_refused,
    )
    yield _gauge("namespaces", "Namespaces.", len(machine.namespaces()))
    staying = sum(each.role is not MemberRole.LEAVING for each in machine.members())
    yield _gauge("members", "Voters and learners on record.", staying)
    cleanups = GaugeMetricFamily(
        "garbagetruck_cleanups",
        "Orphans, by state: orphaned (in their grace), due, claimed, dead_letter.",
        labels=("state",),
    )
    for state in ("orphaned", "due", "claimed", "dead_letter"):
        cleanups.add_metric((state,), getattr(summary, state))
    yield cleanups
    yield from _of_overdue(status, machine)
    yield _gauge("cleanups_paused", "Whether the whole cluster's cleanups are paused.", summary.paused)
    yield _gauge(
        "namespaces_paused",
        "Namespaces that are paused individually.",
        sum(namespace.paused for namespace in machine.namespaces()),
    )
    yield _gauge(
        "cluster_feature_level",
        "The feature level that the cluster uses: the lowest of its members'.",
        machine.feature_level,
    )
    yield _gauge(
        "digests_differ",
        "Whether nodes reported different states and no operator has resumed cleanups since.",
        machine.latest_digest_mismatch() is not None,
    )
    yield _gauge("brakes_engaged", "Namespaces whose brake is engaged.", len(summary.braked))
    fleet = machine.fleet_brake
    yield _gauge(
        "fleet_brake_engaged", "Whether the brake of the whole fleet is engaged.", fleet is not None and fleet.engaged
    )
    yield _gauge(
        "brakes_needing_operator",
        "Engaged brakes, including the fleet's, that no deployment or scale-in explains.",
        sum(machine.brake_needs_operator(scope) for scope in (FLEET, *summary.braked)),
    )
    cut_off = machine.count_cut_off_holders()
    yield _gauge(
        "holders_cut_off",
        "Holders that went silent in great numbers, which no deployment or scale-in explains.",
        max(cut_off.pop("", 0), sum(cut_off.values())),
    )
    yield _gauge("breakers_open", "Handlers whose breaker is open.", len(machine.breakers()))


def _of_overdue(status: NodeStatus, machine: Machine) -> Iterable[Metric]:
    overdue = GaugeMetricFamily(
        "garbagetruck_overdue_seconds",
        "How long the oldest thing has been due and not deleted, by namespace and reason. Only the leader knows the "
        "reasons unknown_handler, handler_disabled and no_worker. Beyond 250 series, the namespace is empty.",
        labels=("namespace", "reason"),
    )
    stuck = GaugeMetricFamily(
        "garbagetruck_stuck_seconds",
        "As garbagetruck_overdue_seconds, without the waits that are intended or end by themselves.",
        labels=("namespace", "reason"),
    )
    for each in notices.list_overdue_cleanups(
        machine, status.clock_ms, status if status.role is NodeRole.LEADER else None
    ):
        overdue.add_metric((each.namespace, each.reason.value), each.age_ms / MS_PER_S)
        stuck.add_metric((each.namespace, each.reason.value), each.stuck_ms / MS_PER_S)
    yield overdue
    yield stuck
    yield _gauge(
        "oldest_overdue_cleanup_seconds",
        "How long the oldest cleanup has waited for its turn. It leaves out those that wait for a pause, a brake or a "
        "restore, and those of per_host handlers.",
        machine.oldest_claimable_age_ms(status.clock_ms) / MS_PER_S,
    )


def _of_handlers(status: NodeStatus) -> Iterable[Metric]:
    yield InfoMetricFamily(
        "garbagetruck_handlers",
        "Always 1, with a digest of this node's handlers as a label.",
        {"digest": status.handlers_digest},
    )
    yield _gauge(
        "handlers_file_invalid",
        "Whether this node refused the latest change of its handlers, and keeps the former ones.",
        bool(status.handlers_problem),
    )
    yield _gauge(
        "cleanups_of_unknown_handlers",
        "On the leader: due cleanups whose handler it does not have. They use up no attempt.",
        sum(waiting for _, waiting in status.unknown_handlers),
    )
    yield _gauge(
        "cleanup_handlers_disabled",
        "Handlers that clean nothing on this node, since they did not start or cannot serve safely.",
        len(status.disabled_handlers),
    )
    wrong = GaugeMetricFamily(
        "garbagetruck_store_unusable",
        "1 for each handler that this node cleans nothing with: its store is `unreachable`, or `differs` from the record.",
        labels=["handler", "cause"],
    )
    for handler, _ in status.disabled_handlers:
        wrong.add_metric((handler, "differs" if dict(status.stores).get(handler) else "unreachable"), 1)
    yield wrong
    configured = [each for each in status.handlers if each.kind]  # clients chose the other names
    of_workers = [each for each in configured if each.kind == "worker"]
    for name, documentation, field, handlers in (
        ("cleanups_waiting", "cleanups that are due and not held, paused or not", "waiting", configured),
        ("cleanups_without_worker", "waiting cleanups that have no worker", "waiting_for_worker", of_workers),
        ("workers", "connected workers", "worker_count", of_workers),
        ("absent_hosts", "hosts with waiting cleanups and no worker", "absent_host_count", of_workers),
    ):
        family = GaugeMetricFamily(
            f"garbagetruck_handler_{name}", f"On the leader, by handler: {documentation}.", labels=["handler"]
        )
        for each in handlers:
            family.add_metric((each.name,), getattr(each, field))
        yield family
    discarding = GaugeMetricFamily(
        "garbagetruck_handler_discards_when_absent",
        "On the leader, by handler: whether its waits for a worker end by themselves, through `when_absent`.",
        labels=["handler"],
    )
    for each in of_workers:
        discarding.add_metric((each.name,), each.name in status.discarding_handlers)
    yield discarding


def _of_outcomes(machine: Machine) -> Iterable[Metric]:
    summary = machine.summary()
    done = CounterMetricFamily(
        "garbagetruck_cleanups_done",
        "Cleanups that a handler ended, by outcome: deleted, already_gone.",
        labels=("outcome",),
    )
    done.add_metric(("deleted",), summary.deleted)
    done.add_metric(("already_gone",), summary.already_gone)
    yield done
    unfinished = GaugeMetricFamily(
        "garbagetruck_cleanups_unfinished",
        "Cleanups that neither ended nor failed, by outcome: goes_on, accepted, not_yet.",
        labels=("outcome",),
    )
    unfinished.add_metric(("goes_on",), summary.goes_on)
    unfinished.add_metric(("accepted",), summary.accepted)
    unfinished.add_metric(("not_yet",), summary.postponed)
    yield unfinished
    yield _gauge(
        "cleanups_not_yet_long", "Cleanups that their handler has put off for more than a week.", summary.postponed_long
    )
    yield _gauge(
        "namespaces_finding_nothing",
        "Namespaces in which most of the last 50 cleanups, and at least 3, found nothing to delete.",
        sum(machine.cleanup_counts(each.name).mostly_finds_nothing for each in machine.namespaces()),
    )


def _of_removed(machine: Machine) -> Iterable[Metric]:
    for name, field, documentation in (
        ("cleanup_deleted_bytes", "deleted_bytes", "Bytes that cleanups deleted for good"),
        ("cleanup_trashed_bytes", "trashed_bytes", "Bytes that cleanups moved into a trash, and so did not free"),
        ("cleanups_of_unknown_size", "unknown_sizes", "Cleanups that removed something of unknown size"),
    ):
        family = CounterMetricFamily(
            f"garbagetruck_{name}", f"{documentation}, by namespace and handler.", labels=("namespace", "handler")
        )
        for each in machine.removed_bytes_by_handler():
            family.add_metric((each.namespace, each.handler), getattr(each, field))
        yield family


def _of_spaces(status: NodeStatus) -> Iterable[Metric]:
    gauge = GaugeMetricFamily
    counter = CounterMetricFamily
    for kind, name, field, documentation in (
        (gauge, "store_free_bytes", "free_bytes", "The free space of a store's disk"),
        (gauge, "store_size_bytes", "total_bytes", "The size of a store's disk"),
        (gauge, "store_free_inodes", "free_inodes", "How many more files a store's disk can take"),
        (gauge, "store_size_inodes", "total_inodes", "How many it can take in all (0: no limit is known)"),
        (gauge, "store_floor_bytes", "floor_bytes", "The free space below which the trash is purged early (0: never)"),
        (gauge, "trash_entries", "trash_entries", "Things in the trash"),
        (gauge, "trash_bytes", "trash_bytes", "The size of the trash, once it is measured"),
        (gauge, "trash_purge_failing", "purge_problem", "Whether this node's latest purge had a failure"),
        (counter, "trash_purged_bytes", "purged_bytes", "Bytes that this node has freed by purging"),
        (counter, "trash_purged_early", "purged_early", "Things that this node has purged early, for the floor"),
        (counter, "trash_purges_failed", "purges_failed", "Purges that failed on this node"),
    ):
        family = kind(f"garbagetruck_{name}", f"{documentation}, by handler and store.", labels=("handler", "store"))
        for each in status.spaces:
            if (value := getattr(each, field)) is not None:
                family.add_metric((each.handler, each.store), bool(value) if isinstance(value, str) else value)
        yield family


def _of_keeps(machine: Machine) -> Iterable[Metric]:
    keeps = machine.keep_statistics()
    summary = machine.summary()
    yield _gauge(
        "keeps", "Keeps that the cluster remembers. A resource counts once for each of its targets.", keeps.count
    )
    yield _gauge("keeps_used_bytes", "The memory that keeps take on each node.", keeps.bytes)
    yield _gauge(
        "keeps_limit_bytes",
        "The budget of keeps (namespace limits --keeps-mib-max). 0: keeps are not remembered.",
        keeps.bytes_max,
    )
    yield _counter("keeps_forgotten", "Keeps that were forgotten because their memory was full.", keeps.forgotten)
    yield _gauge(
        "keeps_reach_seconds",
        "Every keep of this much cluster time is remembered, unless a restore has lost it.",
        (machine.clock_ms - keeps.since_ms) / MS_PER_S if keeps.remembered else 0,
    )
    yield _counter(
        "cleanups_kept", "Cleanups that deleted nothing because of a keep. They do not count as done.", summary.kept
    )
    yield _gauge(
        "resources_in_doubt",
        "Things that wait for an operator, because a restore may have lost their keeps.",
        sum(machine.count_in_doubt().values()),
    )
    yield _gauge("cleanups_containing_keeps", "Orphans whose target contains something kept.", summary.contains_kept)


def _of_access(access: AccessFacts | None) -> Iterable[Metric]:
    mode, digest = (access.mode, access.grants_digest) if access else ("off", "")
    yield InfoMetricFamily(
        "garbagetruck_access",
        "Always 1, with the mode and a digest of the grants as labels.",
        {"mode": mode, "digest": digest},
    )
    yield _gauge(
        "grants_file_invalid",
        "Whether the grants file is unreadable, empty or wrong.",
        bool(access and access.grants_problem),
    )
    yield _gauge("api_tls_invalid", "Whether the API's TLS files cannot be used.", bool(access and access.tls_problem))
    yield _gauge(
        "api_certificate_invalid",
        "Whether the API's certificate, an authority above it, or every authority of clients is not valid now.",
        bool(access and access.certificate_invalid),
    )
    refusals = access.refusals if access else ()
    refused = CounterMetricFamily(
        "garbagetruck_access_refused",
        "Calls that were refused, or would be with enforce, by grant (empty: none was proved) and method.",
        labels=("grant", "method"),
    )
    for grant, method, count, _ in refusals:
        refused.add_metric((grant, method), count)
    yield refused
    last_ms = max((each[-1] for each in refusals), default=0)
    yield _gauge("access_last_refusal_timestamp_seconds", "When a call was last refused; 0: never.", last_ms / MS_PER_S)
    expiries = GaugeMetricFamily(
        "garbagetruck_credential_expiry_timestamp_seconds",
        "When this node's certificates and the credentials of recent callers expire, by name.",
        labels=("name",),
    )
    earliest = dict(sorted(access.expiries, reverse=True)) if access else {}
    for name, expires_ms in earliest.items():
        expiries.add_metric((name,), expires_ms / MS_PER_S)
    yield expiries
    lifetimes = GaugeMetricFamily(
        "garbagetruck_credential_lifetime_seconds",
        "How long each of those certificates is valid in all, by name. Tokens have none.",
        labels=("name",),
    )
    for name, lifetime_ms in access.lifetimes if access else ():
        lifetimes.add_metric((name,), lifetime_ms / MS_PER_S)
    yield lifetimes


def _of_archive(archive: ArchiveFacts) -> Iterable[Metric]:
    yield _gauge(
        "snapshot_archive_lag_seconds",
        "The age of the oldest applied entry that is not archived. Losing every disk would lose about this much.",
        archive.lag_s,
    )
    yield _gauge("snapshot_archived_index", "The end of the archive, as last heard.", archive.archived_index)
    yield _gauge("snapshot_archive_failing", "Whether the storage failed at the last attempt.", archive.failing)


def _of_history(history: HistoryFacts) -> Iterable[Metric]:
    yield _gauge(
        "history_lag_seconds", "The age of the oldest applied entry that the history does not cover.", history.lag_s
    )
    yield _gauge("history_backlog_bytes", "The memory of outcomes that wait for the history.", history.backlog_bytes)
    yield _gauge("history_gaps", "The periods of which the history may lack rows.", history.gaps)
    yield _gauge(
        "history_last_gap_timestamp_seconds",
        "When the latest gap of the history ended; 0 without one.",
        history.last_gap_end_ms / MS_PER_S,
    )


def _counter(name: str, documentation: str, value: float) -> CounterMetricFamily:
    """For what only rises, in this process or an earlier one."""
    return CounterMetricFamily(f"garbagetruck_{name}", documentation, float(value))


def _gauge(name: str, documentation: str, value: float) -> GaugeMetricFamily:
    return GaugeMetricFamily(f"garbagetruck_{name}", documentation, float(value))


# -- Counted as it happens ---------------------------------------------------------------------------------------------

CALL_BUCKETS = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
COMMIT_BUCKETS = (0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 5.0)
APPLY_BUCKETS = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25)
BATCH_BUCKETS = (1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1_024)
LATENESS_BUCKETS = (0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 1_800.0)
ATTEMPT_BUCKETS = (0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1.0, 5.0, 10.0, 30.0, 60.0, 300.0)
EVENTS_PER_LOOK_MAX = 1_000
LONG_POLL = ("unary", "garbagetruck.v1.WorkerService", "Poll")
"""It waits on purpose, so its duration is not recorded: any rule about the latency of unary calls would fire."""
REASONS = frozenset(reason.value for reason in Reason)


class MethodMetrics:
    """The counters of one method of the API."""

    __slots__ = ("_handled", "_labels", "_parent", "_seconds", "_started")

    def __init__(self, parent: "CallMetrics", labels: tuple[str, str, str]) -> None:
        self._parent = parent
        self._labels = labels
        self._started = parent.calls_started.labels(*labels)
        self._seconds = None if labels == LONG_POLL else parent.call_seconds.labels(*labels)
        self._handled: dict[str, Counter] = {}
        """By code; there are seventeen."""

    def started(self) -> None:
        self._started.inc()
        self._parent.in_flight.inc()

    def finished(self, code: str, seconds: float) -> None:
        handled = self._handled.get(code)
        if handled is None:
            handled = self._handled[code] = self._parent.calls_handled.labels(*self._labels, code)
        handled.inc()
        if self._seconds is not None:
            self._seconds.observe(seconds)
        self._parent.in_flight.dec()


class CallMetrics:
    """Calls of the API, under the names that gRPC's own libraries use. Implements `CallObserver`."""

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

    def method(self, service: str, method: str, kind: str) -> MethodMetrics:
        return MethodMetrics(self, (kind, service, method))


class CleanupMetrics:
    """What the executor does while this node leads. Implements `CleanupMeter`; handlers' names are the operator's."""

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
            "Attempts that were not reported before their claim ended, by handler. They are repeated.",
            ("handler",),
            registry=registry,
        )
        self._handlers_unknown = Counter(
            "garbagetruck_cleanup_handlers_unknown",
            "Handlers that cleanups wait for and this node lacks, counted once each time that it leads.",
            registry=registry,
        )

        # Each of them is looked up for every attempt; there are as many as handlers, and results.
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
        del handler  # clients choose this name, so it cannot be a label
        self._handlers_unknown.inc()


class LogMetrics(ApplyListener):
    """Commits, applies and events. Other nodes have counted those that a snapshot covers."""

    def __init__(self, registry: CollectorRegistry, status: Callable[[], NodeStatus], machine: Machine) -> None:
        self._status = status
        self._machine = machine
        self._leader: str | None = None
        self._events_seen: int | None = None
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
            "Operations that this node has applied, those of a replay included.",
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
            "How long the machine took for one entry of the log.",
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

    def proposal_failed(self, reason: type[Exception], operations: int = 1) -> None:
        """Operations were given up; `reason` is the class of the operating error: there are a handful."""
        self._proposals_failed.labels(reason.__name__).inc(operations)

    @override
    def on_applied(self, applied: Applied) -> None:
        operations = len(applied.outcomes)
        self._operations.inc(operations)
        if operations:
            self._batch.observe(operations)

    @override
    def on_progress(self) -> None:
        """Count new events. Those that are replayed before the node is first ready do not count."""
        machine = self._machine
        last = machine.event_index
        if self._events_seen is None:
            self._events_seen = None if self._status().not_ready else last
            return
        while self._events_seen < last:
            try:
                events = machine.events_after(self._events_seen, EVENTS_PER_LOOK_MAX)
            except EventsGone as gone:
                self._events_seen = gone.oldest_index - 1
                continue
            for kind, count in collections.Counter([each.type for each in events]).items():
                self._events[kind].inc(count)
            self._events_seen = events[-1].index

    @override
    def on_status(self, status: LogStatus) -> None:
        leader = status.leader
        if leader is not None and leader != self._leader:
            if self._leader is not None:
                self._leader_changes.inc()
            self._leader = leader


class NodeMetrics(Collector):
    """All metrics of one node. Runs on its main loop; scrapes do, too.

    Counts of the replicated state are the same on every node, apart from a follower's lag.
    """

    def __init__(self, status: Callable[[], NodeStatus], machine: Machine) -> None:
        self._status = status
        self._machine = machine
        self._counted = {each: CollectorRegistry(auto_describe=True) for each in ("api", "cleanups", "log", "process")}
        self.calls = CallMetrics(self._counted["api"])
        self.cleanups = CleanupMetrics(self._counted["cleanups"])
        self.log = LogMetrics(self._counted["log"], status, machine)
        ProcessCollector(registry=self._counted["process"])
        GCCollector(registry=self._counted["process"])

    def topics(self) -> dict[str, Iterable[Metric]]:
        """All metrics, by their section of the manual."""
        status = self._status()
        machine = self._machine
        counted = self._counted
        return {
            "state": chain(_of_state(status, machine), _of_outcomes(machine), _of_removed(machine)),
            "keeps": _of_keeps(machine),
            "cleanups": counted["cleanups"].collect(),
            "handlers": _of_handlers(status),
            "space": _of_spaces(status),
            "node": chain(_of_node(status), _of_log(status), counted["log"].collect()),
            "archive": () if status.archive is None else _of_archive(status.archive),
            "history": () if status.history is None else _of_history(status.history),
            "access": _of_access(status.access),
            "api": counted["api"].collect(),
            "process": counted["process"].collect(),
        }

    @override
    def collect(self) -> Iterable[Metric]:
        for metric in chain(*self.topics().values()):  # nobody reads the `_created` series, and they double the output
            metric.samples = [sample for sample in metric.samples if sample.name != f"{metric.name}_created"]
            yield metric


class GoCodes(Collector):
    """The same metrics with `grpc_code` spelt as Go servers such as etcd do: `NotFound` for `NOT_FOUND`.

    A scraper chooses one spelling, because both at once would count every call twice.
    """

    def __init__(self, metrics: Collector) -> None:
        self._metrics = metrics

    @override
    def collect(self) -> Iterable[Metric]:
        for metric in self._metrics.collect():
            for sample in metric.samples:
                if (code := sample.labels.get("grpc_code", "OK")) != "OK":
                    sample.labels["grpc_code"] = code.title().replace("_", "").replace("Cancelled", "Canceled")
            yield metric
