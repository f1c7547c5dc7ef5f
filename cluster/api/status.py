"""Builds the cluster's status from the state machine and the nodes' reports: counts, nodes, warnings and notices."""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from garbagetruck.base.quorum import LAG_ENTRIES_MAX, Quorum, compute_quorum
from garbagetruck.base.reasons import WarningDetail, WarningReason
from garbagetruck.base.units import MIB
from garbagetruck.cluster import notices
from garbagetruck.cluster.access.grants import READ, Grant
from garbagetruck.cluster.access.guard import AccessFacts
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.expiry_warnings import expiry_warnings
from garbagetruck.cluster.api.references.report import PlaceReport
from garbagetruck.cluster.api.restarts import restart_warnings
from garbagetruck.cluster.api.stores import StoreReport
from garbagetruck.cluster.api.translate import build_message
from garbagetruck.cluster.gateway import ReadView
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import REFUSED_HOLD, MemberRecord, MemberRole, Removed
from garbagetruck.cluster.status import REACH, NodeRole, NodeStatus
from garbagetruck.v1 import access_pb2, cluster_pb2

ROLES: Mapping[NodeRole, cluster_pb2.NodeRole.ValueType] = {
    NodeRole.LEADER: cluster_pb2.NODE_ROLE_LEADER,
    NodeRole.FOLLOWER: cluster_pb2.NODE_ROLE_FOLLOWER,
    NodeRole.CANDIDATE: cluster_pb2.NODE_ROLE_CANDIDATE,
}
NOTICES_MAX = 250
"""The most notices in each list of a status, so that the status always fits into one gRPC message."""
EMPTY_NODE = (
    "has no cluster state yet, so ask another node. If it was started with --join, it waits for"
    " `garbagetruck member add`; otherwise it waits for a majority of its members"
)

AnyWarning = str | WarningDetail
"""A warning with its node and reason, or a plain string, which gets the reason "other"."""


def cluster_status(
    call: Call, view: ReadView, members: tuple[MemberRecord, ...], statuses: dict[str, NodeStatus]
) -> cluster_pb2.ClusterStatus:
    """Build the cluster's status, as far as the caller may see it.

    `statuses` has the reports of the nodes that answered.
    """
    header = call.node.gateway.header()
    warnings: list[AnyWarning] = [*notices.critical_warnings(statuses.values(), header.leader_id)]
    if not header.cluster_id:
        warnings.append(f"{header.node_id} {EMPTY_NODE}")
    warnings.extend(status_warnings(members, statuses, header.leader_id))
    report = StoreReport(members, statuses, header.leader_id)
    disabled = dict(report.warnings(view.machine.stores()))
    warnings.extend(disabled)
    places = PlaceReport(view.machine, members, statuses, header.leader_id)
    of_places = places.list_problems()
    warnings.extend(each.to_warning() for each in of_places if each.is_fault)
    warnings.extend(access_warnings(statuses.values()))
    if not (reason_not_serving := call.node.reason_not_serving()):
        warnings.extend(feature_level_warnings(members, view.machine.feature_level))
    elif header.cluster_id:
        warnings.insert(0, reason_not_serving)
    differences = notices.digest_mismatch_warnings(view.machine.latest_digest_mismatch(), statuses)
    warnings.extend(differences)
    keeps = dict(notices.warn_about_keep_retention(view.machine, view.clock_ms)) if header.cluster_id else {}
    advised = {each.warning: advice for each, advice in disabled.items()} | differences | keeps
    advised |= {each.text: each.advice for each in of_places}
    status = cluster_pb2.ClusterStatus(
        cluster_id=header.cluster_id,
        healthy=not warnings,
        leader_id=header.leader_id,
        term=header.term,
        clock_ms=view.clock_ms,
        nodes=_build_node_messages(call, members, statuses),
        incarnation=view.machine.incarnation,
        warning_advice={warning: advice for warning, advice in advised.items() if advice},
        places=places.build_place_messages(view.clock_ms),
        feature_level=view.machine.feature_level,
        quorum=build_message(cluster_pb2.Quorum, _compute_quorum_status(members, statuses, header.leader_id)),
    )
    add_counts_and_limits(status, view.machine, view.clock_ms)
    for_places = [each.to_notice() for each in of_places if each.holds_back]
    add_notices(status.cleanup, view, statuses.get(header.leader_id), report, for_places, call.rights.effective_grant)
    status.cleanup.unknown_handlers.extend(unknown_handlers(statuses.values()))
    removed = (each for each in view.machine.removed_bytes_by_handler() if call.rights.may_see(each.namespace))
    add_removed_bytes(status.cleanup, removed)
    # The warnings from here on do not make the cluster unhealthy.
    warnings.extend(expiry_warnings(statuses.values(), call.node.access.wall_ms()))
    restarts = list(restart_warnings(statuses, call.node.access.wall_ms()))
    warnings.extend(restarts)
    _mark_unsafe_to_stop(status.quorum, restarts, with_cause=call.rights.may_see(""))
    warnings.extend(each.to_warning() for each in of_places if not each.is_fault)
    warnings.extend(handler_warnings(statuses.values()))
    warnings.extend(_reused_root_warnings(view.machine))
    warnings.extend(report.duplicate_handler_warnings())
    warnings.extend(removed_authority_warnings(statuses.values()))
    warnings.extend(keeps)
    warnings.extend(_list_minor_warnings(statuses.values()))
    _add_warnings(status, warnings)
    if not call.rights.may_see(""):
        _hide_other_tenants(status, call.rights.effective_grant)
    return status


def _list_minor_warnings(statuses: Collection[NodeStatus]) -> Iterator[AnyWarning]:
    yield from notices.store_space_warnings(statuses)
    yield from notices.unshared_root_warnings(statuses)
    yield from notices.slow_cluster_time_warnings(statuses)
    yield from (f"{each.node_id}: {text}" for each in statuses for text in each.history_warnings)


def _build_node_messages(
    call: Call, members: Sequence[MemberRecord], statuses: Mapping[str, NodeStatus]
) -> list[cluster_pb2.NodeStatus]:
    last_heard = call.node.last_heard
    return [build_node_status_message(each, statuses.get(each.id), last_heard.get(each.id)) for each in members]


def _mark_unsafe_to_stop(quorum: cluster_pb2.Quorum, restarts: Sequence[WarningDetail], *, with_cause: bool) -> None:
    """Mark the cluster as unsafe to stop if any node would fail after a restart.

    An existing reason, such as a missing majority, is more urgent and is not replaced.
    """
    if restarts and quorum.safe_to_stop:
        hidden = f'{restarts[0].node_id} would not come back if it were restarted now; only a grant on "*" can see why'
        quorum.safe_to_stop = False
        quorum.unsafe_because = restarts[0].warning if with_cause else hidden


def _add_warnings(status: cluster_pb2.ClusterStatus, warnings: Sequence[AnyWarning]) -> None:
    """Add the warnings and their details to the status, with the critical warnings first."""
    details = [WarningDetail("", WarningReason.OTHER, each) if isinstance(each, str) else each for each in warnings]
    for each in sorted(details, key=lambda each: not isinstance(each.warning, notices.Critical)):
        status.warnings.append(each.warning)
        status.warning_details.append(build_message(cluster_pb2.WarningDetail, each))
        if isinstance(each.warning, notices.Critical):
            status.critical_warnings.append(each.warning)


def _reused_root_warnings(machine: Machine) -> Iterator[WarningDetail]:
    for progress_file in machine.reused_roots():
        yield WarningDetail("", WarningReason.ROOT_REUSED, notices.reused_root_warning(progress_file))


def _hide_other_tenants(status: cluster_pb2.ClusterStatus, grant: Grant) -> None:
    """Remove the names and errors of other tenants from the status, for a grant that covers only part of the cluster.

    The status still shows the cluster-wide counts.
    """
    cleanup = status.cleanup
    status.warnings[:] = [] if status.healthy else ['the cluster needs attention; only a grant on "*" can see why']
    status.critical_warnings[:] = status.warnings if status.critical_warnings else []
    status.warning_advice.clear()
    del status.warning_details[:]
    for names in cleanup.braked, cleanup.paused_namespaces:
        names[:] = list(filter(grant.covers_namespace, names))
    del cleanup.breakers[:], cleanup.unknown_handlers[:]
    own_places = [each for each in status.places if each.namespace and grant.covers(each.namespace)]
    for place in own_places:
        place.blocked_because = (
            place.blocked_because and f'nothing is deleted in {place.location}; only a grant on "*" can see why'
        )
        place.ClearField("rival")
    del status.places[:]
    status.places.extend(own_places)
    for node in status.nodes:
        del node.spaces[:]
        if node.HasField("access"):
            own = [each for each in node.access.refusals if each.grant == grant.name]
            node.access.CopyFrom(access_pb2.AccessStatus(mode=node.access.mode, refusals=own))


def build_node_status_message(
    member: MemberRecord, now: NodeStatus | None, last: NodeStatus | None
) -> cluster_pb2.NodeStatus:
    """Build a member's status message from its current status, or from its last known status if it did not answer."""
    known = now or last
    role = cluster_pb2.NODE_ROLE_UNREACHABLE if now is None else ROLES[now.role]
    if known is None:
        return build_message(cluster_pb2.NodeStatus, member, role=role)
    return build_message(
        cluster_pb2.NodeStatus,
        member,
        known,
        role=role,
        reachable=now is not None,
        digest=encode_state_digest(known.digest),
        feature_level=member.feature_level,
        access=None if known.access is None else build_access_status_message(known.access),
        spaces=[build_message(cluster_pb2.Space, each) for each in known.spaces],
    )


def _compute_quorum_status(
    members: Sequence[MemberRecord], statuses: Mapping[str, NodeStatus], leader_id: str
) -> Quorum:
    """Compute how many failures the cluster tolerates, and whether a node can safely be stopped.

    A node that answers still does not count if it failed a health check, is not ready, knows no leader, or has no Raft
    connection to the leader.
    """
    sick = [
        (name, warning) for name, warning in _describe_failed_health_checks(statuses, leader_id) if name in statuses
    ]
    apart = {name for each in statuses.values() for name in each.voters_apart} | dict(sick).keys()
    serving = {
        name: each
        for name, each in statuses.items()
        if each.role is (NodeRole.LEADER if name == leader_id else NodeRole.FOLLOWER)
        and not (each.not_ready or each.leader_id == "" or name in apart)
    }
    quorum = compute_quorum({each.id: each.role for each in members}, serving, leader_id)
    reasons = [f"the disk of {name} is almost full" for name, each in statuses.items() if each.storage_low]
    if not quorum.safe_to_stop:
        reasons.extend(warning for _, warning in sick)
    return replace(quorum, safe_to_stop=False, unsafe_because=reasons[0]) if reasons else quorum


def _describe_failed_health_checks(statuses: Mapping[str, NodeStatus], leader_id: str) -> Iterator[tuple[str, str]]:
    """Yield (node id, warning) for each failed health check.

    A broken link between two nodes is blamed on only one of them, so that the remaining nodes can all reach each other.
    The node with more broken links is blamed. In a tie, a node that did not answer is blamed first, and then a node
    that is not the leader.
    """
    failures = [(name, what, peer) for name, each in statuses.items() for what, peer in each.failures]
    yield from (
        (peer or name, f"{peer or name} has failed to {what}") for name, what, peer in failures if what != REACH
    )
    links = {frozenset((name, peer)) for name, what, peer in failures if what == REACH}
    while ends := Counter(name for link in links for name in link):
        name = max(ends, key=lambda each: (ends[each], each not in statuses, each != leader_id, each))
        peers = sorted(peer for link in links if name in link for peer in link - {name})
        yield name, f"{name} has failed to exchange a large message with {', '.join(peers)}"
        links = {link for link in links if name not in link}


def build_access_status_message(facts: AccessFacts) -> access_pb2.AccessStatus:
    message = access_pb2.AccessStatus(
        mode=facts.mode, grants_digest=facts.grants_digest, grants_problem=facts.grants_problem
    )
    for grant, method, count, last_wall_ms in facts.refusals:
        message.refusals.add(grant=grant, method=method, count=count, last_wall_ms=last_wall_ms)
    for name, validity in facts.validities():
        message.expiries.add(name=name, expires_wall_ms=validity.expires_ms, lifetime_ms=validity.lifetime_ms)
    return message


def access_warnings(statuses: Iterable[NodeStatus]) -> Iterator[AnyWarning]:
    """Yield a warning for each node with unusable grants or TLS files, and one if the nodes' grants differ."""
    facts = {status.node_id: status.access for status in statuses if status.access is not None}
    for node_id, each in facts.items():
        if each.grants_problem:
            effect = "keeps its last good grants" if each.grants_digest else "has no grants"
            yield WarningDetail(node_id, WarningReason.GRANTS_NOT_TAKEN, f"{node_id} {effect}: {each.grants_problem}")
        if each.tls_problem:
            warning = f"{node_id} keeps the API's TLS files that it read last: {each.tls_problem}"
            yield WarningDetail(node_id, WarningReason.TLS_NOT_TAKEN, warning)
    digests = {node_id: each.grants_digest for node_id, each in facts.items() if each.grants_digest}
    if len(set(digests.values())) > 1:
        listing = ", ".join(f"{node_id} has {digest}" for node_id, digest in sorted(digests.items()))
        yield f"the grants differ: {listing}; give every node the same file"


def removed_authority_warnings(statuses: Iterable[NodeStatus]) -> Iterator[str]:
    """Yield a warning if any node reports that a client CA was removed recently."""
    if nodes := sorted(each.node_id for each in statuses if each.access is not None and each.access.authority_removed):
        yield (
            f"a client CA was removed ({', '.join(nodes)}); resources that were leased with a client"
            f" certificate, and are no longer renewed, get the hold {REFUSED_HOLD}"
        )


def encode_state_digest(digest: int) -> bytes:
    return digest.to_bytes(8, "big")


def status_warnings(
    members: Sequence[MemberRecord], statuses: Mapping[str, NodeStatus], leader_id: str
) -> list[AnyWarning]:
    """Return a warning for each problem with the nodes, except those that `notices.critical_warnings` reports."""
    found: list[AnyWarning] = [
        WarningDetail(member.id, WarningReason.NODE_UNREACHABLE, f"{member.id} ({member.api}) does not answer")
        for member in members
        if member.id not in statuses
    ]
    committed = max((status.commit_index for status in statuses.values()), default=0)
    for status in statuses.values():
        behind = committed - status.applied_index
        if behind > LAG_ENTRIES_MAX:
            found.append(f"{status.node_id} has {behind} entries of the log still to apply")
    found.extend(status.membership_waits for status in statuses.values() if status.membership_waits)
    found.extend(warning for _, warning in _describe_failed_health_checks(statuses, leader_id))
    found.extend(_connection_warnings(members, statuses, leader_id))
    found.extend(f"{status.node_id}: {status.archive_waits}" for status in statuses.values() if status.archive_waits)
    found.extend(
        f"{number} {'cleanup waits' if number == 1 else 'cleanups wait'} for the handler {handler!r}, which"
        f" {status.node_id}, the leader, does not have: register it there,"
        " or transfer leadership to a node that has the handler"
        for status in statuses.values()
        for handler, number in status.unknown_handlers
    )
    digests: dict[int, NodeStatus] = {}
    for status in statuses.values():
        other = digests.setdefault(status.applied_index, status)
        if other.digest != status.digest:
            found.append(
                f"{other.node_id} and {status.node_id} disagree about the state at index {status.applied_index}: "
                "pause cleanups, and see docs/operations/node-failures.md"
            )
    return found


def _connection_warnings(
    members: Sequence[MemberRecord], statuses: Mapping[str, NodeStatus], leader_id: str
) -> Iterator[str]:
    """Yield a warning for each node that answers, but knows no leader or lacks a Raft connection.

    Nodes that do not answer are skipped, because they get a separate warning.
    """
    silent = {member.id for member in members} - statuses.keys()
    for status in statuses.values():
        if leader_id and status.leader_id == "":
            yield f"{status.node_id} knows no leader"
        apart = [each for each in status.voters_apart if each not in silent]
        if apart:
            yield f"{status.node_id} is the leader, but has no Raft connection with {', '.join(apart)}"


def feature_level_warnings(members: Sequence[MemberRecord], level: int) -> list[str]:
    """Return warnings about members whose support for newer log operations (their feature level) lags behind.

    Such a member either holds the cluster back at `level`, or is too old to read the operations of that level.
    """
    below = [member for member in members if 0 < member.feature_level < level]
    found = [
        f"{each.id} supports only feature level {each.feature_level}, but the cluster uses {level}" for each in below
    ]
    behind = [each.id for each in members if each.role is not MemberRole.LEARNER and each.feature_level <= level]
    ahead = [member.id for member in members if member.feature_level > level]
    if ahead and behind:
        verb = "holds" if len(behind) == 1 else "hold"
        found.append(f"{', '.join(behind)} {verb} the cluster at feature level {level}; {', '.join(ahead)} can do more")
    return found


def handler_warnings(statuses: Collection[NodeStatus]) -> Iterator[AnyWarning]:
    """Yield a warning for each node that rejected a new handler configuration, and one if the configurations differ."""
    for each in statuses:
        if each.handlers_problem:
            reason = each.handlers_reason or WarningReason.HANDLERS_NOT_TAKEN
            yield WarningDetail(each.node_id, reason, f"{each.node_id}: {each.handlers_problem}")
    digests = {each.node_id: each.handlers_digest for each in statuses if each.handlers_digest}
    if len(set(digests.values())) > 1:
        listing = ", ".join(f"{node_id} has {digest}" for node_id, digest in sorted(digests.items()))
        yield f"the nodes have different handlers ({listing}); give all of them the same [handlers] tables"


def unknown_handlers(statuses: Iterable[NodeStatus]) -> list[cluster_pb2.WaitingHandler]:
    """Return the handlers that cleanups are waiting for, but that the leader does not have."""
    return [
        cluster_pb2.WaitingHandler(handler=handler, waiting=waiting)
        for status in statuses
        for handler, waiting in status.unknown_handlers
    ]


def _fleet_brake_message(machine: Machine) -> cluster_pb2.FleetBrakeStatus:
    fleet = machine.fleet_brake
    if fleet is None:
        return cluster_pb2.FleetBrakeStatus()
    holders = {"missing_holders": machine.fleet_missing_holders, "holders": fleet.known_holders}
    return build_message(cluster_pb2.FleetBrakeStatus, fleet, fleet.settings, **holders)


def add_notices(
    status: cluster_pb2.CleanupStatus,
    view: ReadView,
    leader: NodeStatus | None,
    report: StoreReport,
    of_places: Sequence[notices.Notice],
    effective_grant: Grant,
) -> None:
    """Add the notices about delayed and ineffective cleanups to the status.

    Only the leader's handlers are considered, because only the leader runs cleanups.
    """
    machine = view.machine
    clock_ms = view.clock_ms
    unknown = leader.unknown_handlers if leader else ()
    absent = leader.absent_workers if leader else ()
    disabled_handlers = leader.disabled_handlers if leader else ()
    disabled = [(name, reason, report.advice(name)) for name, reason in disabled_handlers]
    held_back = notices.held_back_notices(
        machine,
        clock_ms,
        dict(unknown),
        disabled,
        absent,
        discarding=leader.discarding_handlers if leader else (),
        of_places=of_places,
        may_name=lambda name: effective_grant.can(READ) and effective_grant.covers(name),
    )
    for messages, found, sees in (
        (status.held_back, held_back, effective_grant.covers_namespace),
        (
            status.finds_nothing,
            notices.build_missing_target_notices(machine, with_names=effective_grant.can(READ)),
            effective_grant.covers,
        ),
    ):
        seen = [each for each in found if _may_see_notice(each, effective_grant, sees)]
        for each in sorted(seen, key=lambda each: each.severity.rank)[:NOTICES_MAX]:
            ends_wall_ms = machine.time_of_day(each.ends_ms)
            messages.append(build_message(cluster_pb2.CleanupNotice, each, ends_wall_ms=ends_wall_ms))
    for row in notices.list_overdue_cleanups(machine, clock_ms, leader, effective_grant.covers_namespace):
        status.overdue.add(namespace=row.namespace, reason=row.reason, age_ms=row.age_ms, severity=row.severity)


def _may_see_notice(notice: Any, grant: Grant, may_see_namespace: Callable[[str], bool]) -> bool:
    """Return True if the caller may see the notice. A notice about a handler requires a grant for the whole cluster."""
    if notice.handler:
        return grant.covers("")
    return not notice.namespace or may_see_namespace(notice.namespace)


def add_removed_bytes(status: cluster_pb2.CleanupStatus, rows: Iterable[Removed]) -> None:
    """Add to the status how many bytes the cleanups have deleted.

    The largest rows are listed by name. All others are summed in one unnamed row, so that the total is correct.
    """
    ranked = sorted(rows, key=lambda each: each.deleted_bytes + each.trashed_bytes, reverse=True)
    status.removed.extend(build_message(cluster_pb2.Removed, each) for each in ranked[:NOTICES_MAX])
    if rest := ranked[NOTICES_MAX:]:
        counts = "deleted_bytes", "trashed_bytes", "unknown_sizes"
        status.removed.add(**{name: min(sum(getattr(each, name) for each in rest), 2**63 - 1) for name in counts})


def add_counts_and_limits(status: cluster_pb2.ClusterStatus, machine: Machine, clock_ms: int) -> None:
    """Add the state machine's counts and limits to a status."""
    summary = machine.summary()
    keeps = machine.get_keep_statistics()
    cleanup = build_message(
        cluster_pb2.CleanupStatus,
        summary,
        paused_namespaces=[namespace.name for namespace in machine.namespaces() if namespace.paused],
        oldest_overdue_ms=machine.oldest_claimable_age_ms(clock_ms),
        pause_reason=machine.cleanups_pause_reason,
        not_yet=summary.postponed,
        not_yet_long=summary.postponed_long,
        record_since_ms=machine.deletions_since_ms,
        record_since_wall_ms=machine.time_of_day(machine.deletions_since_ms),
        fleet_brake=_fleet_brake_message(machine),
        breakers=[
            build_message(cluster_pb2.BreakerStatus, each, trying=bool(each.trial_token)) for each in machine.breakers()
        ],
    )
    bounds = build_message(
        cluster_pb2.ClusterBounds,
        machine.bounds,
        stories_ms_max=machine.stories_ms_max,
        history_mib_max=machine.history_mib_max,
        keeps_mib_max=keeps.bytes_max // MIB,
    )
    since_ms = keeps.complete_since_ms
    kept = build_message(
        cluster_pb2.KeepStatus, keeps, since_ms=since_ms, since_wall_ms=since_ms and machine.time_of_day(since_ms)
    )
    status.MergeFrom(build_message(cluster_pb2.ClusterStatus, summary, cleanup=cleanup, keeps=kept, bounds=bounds))
