"""Migrates the existing state when the cluster moves to a higher feature level.

Each migration runs once. An upgrade never lets a cleanup start that an engaged brake has paused. Where an older level
did not record a fact, a migration assumes the safer value.
"""

from msgspec.structs import replace

from garbagetruck.cluster.machine import cleaning, keeping, lost_writes, namespaces, resources, targets
from garbagetruck.cluster.machine.holders import brakes
from garbagetruck.cluster.machine.records import DEFAULT_NAMESPACE, EXPIRY, Namespace, Retiming
from garbagetruck.cluster.machine.records.features import Features
from garbagetruck.cluster.machine.state import State, transitions


def migrate(state: State, level: int) -> None:
    """Raise the feature level to `level`, and migrate the state accordingly.

    This runs the migration step of each feature that the new level enables. Nothing changes if `level`, or a higher
    level, is already in use.
    """
    before = state.level_used
    state.raise_feature_level(level)
    for feature, step in _STEPS:
        if before < feature.level <= level:
            step(state)


def _mark_holders_as_renewing(state: State) -> None:
    """Record every holder with a session or a lease as one that renews. Older versions did not record which do."""
    for session in state.sessions.values():
        state.record_renewer(session.namespace, session.holder)
    for lease in state.leases.values():
        state.record_renewer(lease.namespace, lease.holder)


def _mark_resources_with_expired_leases(state: State) -> None:
    """Mark the resources that have lost a lease by expiry and still have other leases.

    Orphans need no mark, because an orphan without a record of how its leases ended is assumed to have lost one.
    """
    for ended in state.ended_leases.values():
        if ended.reason not in EXPIRY:
            continue
        resource = state.resources.get((ended.namespace, ended.resource))
        if resource is not None and resource.leases and resource.generation <= ended.token:
            transitions.mark_expired(state, resource, ended.holder)


def _apply_minimum_grace_to_orphans(state: State) -> None:
    """Apply each namespace's current minimum grace to its existing orphans.

    Before this upgrade, the cluster did not.
    """
    for name in state.namespaces:
        resources.apply_new_minimum_grace(state, Retiming(name))


def _is_new_cluster(state: State) -> bool:
    """Return True if the cluster has just been founded, and so should get the newest default settings.

    In a cluster that has run before, the leader has already set `stories_ms_max`.
    """
    return not state.stories_ms_max


def _enable_long_retries(state: State) -> None:
    """In a new cluster, make the default namespace retry cleanups for longer, unless its settings have been changed."""
    if _is_new_cluster(state) and state.namespaces[DEFAULT_NAMESPACE] == Namespace(DEFAULT_NAMESPACE):
        state.namespaces.put(DEFAULT_NAMESPACE, Namespace(DEFAULT_NAMESPACE, cleanup=namespaces.DEFAULT_CLEANUP))


def _set_default_keep_budget(state: State) -> None:
    """Make a new cluster remember its keeps, with the default memory budget.

    An existing cluster is left as it is, because its programs may rely on a new lease making a permanent target
    temporary again.
    """
    if _is_new_cluster(state):
        keeping.set_budget(state, keeping.KEEPS_MIB_DEFAULT)


def _put_restored_resources_in_doubt(state: State) -> None:
    """Require an operator's approval to clean restored resources, in each namespace still waiting after a restore.

    This is for a restore that happened before the cluster's version had such approvals: see `lost_writes/doubts.py`.
    While a namespace is still waiting, none of its resources from the backup has been cleaned.
    """
    lost_writes.put_namespaces_in_doubt(
        state, [name for name in state.namespaces if lost_writes.wait_left_ms(state, name) is not None]
    )


def _record_promised_deadlines(state: State) -> None:
    """For each session whose heartbeats are late, record its current deadline as promised to its holder (I1).

    An open stream extends the deadline of such a session. Before this upgrade, the response to a repeated acquire
    reported the extended deadline, so the holder may rely on it.
    """
    for each in list(state.overdue.values()):
        state.overdue.put(each.id, replace(each, promised_ms=state.sessions[each.id].deadline_ms))


_STEPS = (
    (Features.renewers, _mark_holders_as_renewing),
    (Features.lease_ends, _mark_resources_with_expired_leases),
    (Features.brake_time_limits, brakes.migrate_time_limits),
    (Features.retiming, _apply_minimum_grace_to_orphans),
    (Features.long_retries, _enable_long_retries),
    (Features.remembered_keeps, _set_default_keep_budget),
    (Features.stores, targets.migrate_handler_uses),
    (Features.restored_steps, cleaning.mark_restored),
    (Features.departures, brakes.migrate_loss_records),
    (Features.doubts, _put_restored_resources_in_doubt),
    (Features.silence_waits, _record_promised_deadlines),
)
"""The migration steps in the order in which they run, each with the feature that triggers it."""
