"""Pauses and resumes cleanups, in one namespace or in the whole cluster.

Resuming can also release a brake, or end a namespace's quarantine.
"""

from msgspec.structs import replace

from garbagetruck.cluster.machine import digests, lost_writes, refusals
from garbagetruck.cluster.machine.holders import brakes
from garbagetruck.cluster.machine.records import EventType, sentences
from garbagetruck.cluster.machine.records.operations import PauseCleanups, ResumeCleanups
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, Reason, Refused
from garbagetruck.cluster.machine.state import State


def pause_cleanups(state: State, operation: PauseCleanups) -> Acknowledged | Refused:
    """Pause the cleanups of one namespace, or of the whole cluster if the operation names no namespace."""
    if not operation.namespace:
        state.cleanups_pause_reason = _combine_pause_reasons(state, operation.reason)
        state.cleanups_paused = True
        state.emit(EventType.CLEANUPS_PAUSED, holder=operation.actor, detail=sentences.from_operation(operation.reason))
        return Acknowledged()
    namespace = state.namespaces.get(operation.namespace)
    if namespace is None:
        return refusals.namespace_not_found(operation.namespace)
    changed = replace(namespace, revision=namespace.revision + 1, paused=True, pause_reason=operation.reason)
    state.namespaces.put(changed.name, changed)
    state.emit(
        EventType.CLEANUPS_PAUSED,
        changed.name,
        holder=operation.actor,
        detail=sentences.from_operation(operation.reason),
    )
    return Acknowledged(changed.revision)


def _combine_pause_reasons(state: State, reason: str) -> str:
    """Return the reason for a new pause of the cluster, combined with the reason of a pause that is still in force.

    The cluster may have paused itself earlier. A resume lifts both pauses, so the operator has to see both reasons.
    """
    keeps_earlier_reason = state.cleanups_paused and state.features.earlier_pause_reasons
    earlier_reason = state.cleanups_pause_reason if keeps_earlier_reason else ""
    if reason in earlier_reason:
        return earlier_reason
    return sentences.combine_pause_reasons(reason, earlier_reason)


def _resume_cluster(state: State, operation: ResumeCleanups) -> Acknowledged | Refused:
    """Lift the pause of the whole cluster. With `release_brake`, also release the cluster-wide brake."""
    is_fleet_brake_engaged = state.fleet is not None and state.fleet.engaged
    releases_brake = operation.release_brake and is_fleet_brake_engaged
    if not state.cleanups_paused and not releases_brake:
        advice = "; the fleet's brake is engaged: to release it, set release_brake" if is_fleet_brake_engaged else ""
        return Refused(Reason.NOT_PAUSED, f"cleanups of the cluster are not paused{advice}", "namespace")
    if state.cleanups_paused:
        state.cleanups_paused = False
        state.resume_count += 1
        state.cleanups_pause_reason = ""
        lost_writes.on_cleanups_resumed(state)
        digests.clear_digest_mismatches(state)
        state.emit(
            EventType.CLEANUPS_RESUMED, holder=operation.actor, detail=sentences.from_operation(operation.reason)
        )
    if releases_brake:
        brakes.on_operator_approved(state, brakes.FLEET, operation.actor, operation.reason)
    return Acknowledged()


def resume_cleanups(state: State, operation: ResumeCleanups) -> Acknowledged | Refused:
    """Lift the pause of a namespace, or of the whole cluster if the operation names no namespace.

    With `release_brake`, also release the brake. With `end_wait`, do neither, and instead end the namespace's
    quarantine.
    """
    if not operation.namespace:
        return _resume_cluster(state, operation)
    namespace = state.namespaces.get(operation.namespace)
    if namespace is None:
        return refusals.namespace_not_found(operation.namespace)
    releases_brake = operation.release_brake and namespace.brake_engaged
    if operation.end_wait:
        return _end_restore_wait(state, operation)
    if not namespace.paused and not releases_brake:
        advice = "; its brake is engaged: to release it, set release_brake" if namespace.brake_engaged else ""
        if lost_writes.can_end_wait_early(state, namespace.name):
            advice += "; it waits after a restore: to end that wait, set end_wait"
        return Refused(
            Reason.NOT_PAUSED, f"cleanups of namespace {namespace.name!r} are not paused{advice}", "namespace"
        )
    changed = replace(namespace, revision=namespace.revision + 1, paused=False, pause_reason="")
    state.namespaces.put(changed.name, changed)
    if namespace.paused:
        state.emit(
            EventType.CLEANUPS_RESUMED,
            changed.name,
            holder=operation.actor,
            detail=sentences.from_operation(operation.reason),
        )
    if releases_brake:
        brakes.on_operator_approved(state, changed.name, operation.actor, operation.reason)
    return Acknowledged(changed.revision)


def _end_restore_wait(state: State, operation: ResumeCleanups) -> Acknowledged | Refused:
    """End a namespace's quarantine. Refuse if it has none.

    If cleanups are also paused, they stay paused, so that the preview of deletions that the operator has seen remains
    accurate.
    """
    name = operation.namespace
    if not lost_writes.can_end_wait_early(state, name):
        return Refused(
            Reason.NOT_PAUSED,
            f"there is no wait to end: namespace {name!r} is not waiting after a restore",
            "namespace",
        )
    lost_writes.end_wait_early(state, name)
    state.emit(
        EventType.CLEANUPS_RESUMED,
        name,
        holder=operation.actor,
        detail=sentences.describe_restore_wait_ended(operation.reason),
    )
    return Acknowledged(state.namespaces[name].revision)
