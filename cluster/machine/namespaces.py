"""Applies an operator's changes to namespaces, and to the limits of the cluster."""

from msgspec.structs import replace

from garbagetruck.base.namespace_settings import APPENDED_SETTINGS
from garbagetruck.cluster.machine import eviction, holders, keeping, lost_writes, refusals, resources
from garbagetruck.cluster.machine.holders import brakes
from garbagetruck.cluster.machine.records import (
    DEFAULT_NAMESPACE,
    BrakeSettings,
    CleanupSettings,
    EventType,
    Namespace,
    NamespaceLimits,
    Retiming,
    sentences,
)
from garbagetruck.cluster.machine.records.operations import DeleteNamespace, SetLimits, SetNamespace
from garbagetruck.cluster.machine.records.outcomes import UNKEEP, Acknowledged, Reason, Refused, build_quota_refusal
from garbagetruck.cluster.machine.state import State

DEFAULT_CLEANUP = CleanupSettings(attempts_max=100)
"""The cleanup settings of new namespaces, once the cluster has enabled `Features.long_retries`.

With these settings, a failing cleanup is retried for five to six hours.
"""


def set_namespace(state: State, operation: SetNamespace) -> Acknowledged | Refused:
    """Create a namespace or change its settings, and apply the change to its orphans, silent sessions and brake."""
    namespace = state.namespaces.get(operation.namespace)
    if namespace is None:
        if len(state.namespaces) >= state.bounds.namespaces_max:
            return build_quota_refusal(
                "the cluster", "namespaces_max", state.bounds.namespaces_max, refusals.advice_to_raise_limit(state)
            )
        if operation.revision:
            return refusals.namespace_not_found(operation.namespace)
        namespace = Namespace(operation.namespace, revision=0, cleanup=_build_initial_cleanup(state))
    elif operation.revision and operation.revision != namespace.revision:
        return Refused(
            Reason.NAMESPACE_CHANGED,
            f"namespace {namespace.name!r} is at revision {namespace.revision}, not {operation.revision}: "
            "read it again",
            "revision",
            metadata=(("namespace", namespace.name), ("revision", str(namespace.revision))),
        )
    changed = _apply_settings(namespace, operation)
    if changed.cleanup.retry_delay_ms_min > changed.cleanup.retry_delay_ms_max:
        delays = changed.cleanup
        return Refused(
            Reason.INVALID_ARGUMENT,
            f"cleanup.retry_delay_ms_max: would be {delays.retry_delay_ms_max}, less than retry_delay_ms_min, which "
            f"would be {delays.retry_delay_ms_min}",
            "cleanup.retry_delay_ms_max",
            metadata=(("value", str(delays.retry_delay_ms_max)), ("minimum", str(delays.retry_delay_ms_min))),
        )
    state.namespaces.put(changed.name, changed)
    state.emit(
        EventType.NAMESPACE_CHANGED,
        changed.name,
        holder=operation.actor,
        detail=sentences.describe_revision(changed.revision),
    )
    old_graces = (namespace.cleanup.grace_ms_min, namespace.scratch_grace_ms)
    new_graces = (changed.cleanup.grace_ms_min, changed.scratch_grace_ms)
    if new_graces != old_graces and state.features.retiming:
        resources.apply_new_minimum_grace(state, Retiming(changed.name))
    if changed.silence_wait_ms < namespace.silence_wait_ms:
        holders.cap_deadlines_at_ttl(
            state, (each.id for each in state.overdue.values() if each.namespace == changed.name)
        )
    if changed.brake_engaged and not changed.brake.enabled:
        brakes.on_brake_disabled(state, changed.name, operation.actor)
    return Acknowledged(changed.revision)


def delete_namespace(state: State, operation: DeleteNamespace) -> Acknowledged | Refused:
    """Delete a namespace, or refuse if it still has resources, sessions or keeps.

    Its embargoes, and its records of ended leases, sessions and cleanups, are left to expire by themselves.
    """
    name = operation.namespace
    if name == DEFAULT_NAMESPACE:
        return Refused(
            Reason.INVALID_ARGUMENT, f"namespace: {name!r} always exists, and cannot be deleted", "namespace"
        )
    if name not in state.namespaces:
        return refusals.namespace_not_found(name)
    resource_count = state.resource_totals.get(name, 0)
    open_sessions = state.session_tokens.counts.get(name, 0)
    draining_sessions = sum(each.namespace == name for each in state.draining.values())
    sessions = open_sessions + draining_sessions
    if resource_count or sessions:
        return Refused(
            Reason.NAMESPACE_NOT_EMPTY,
            f"namespace {name!r} is not empty (resources: {resource_count}, sessions: {sessions}); close its sessions, "
            "and let its resources be cleaned or forget them",
            "namespace",
            metadata=(("resources", str(resource_count)), ("sessions", str(sessions))),
        )
    if kept := state.keeps.counts[name]:
        return Refused(
            Reason.NAMESPACE_NOT_EMPTY,
            f"namespace {name!r} is not empty (keeps: {kept}), and no other namespace can unkeep those things;"
            " make them temporary with `lease acquire --unkeep`, or leave the namespace in place",
            "namespace",
            metadata=(("resources", "0"), ("sessions", "0"), ("keeps", str(kept)), ("advice", UNKEEP)),
        )
    for table in (state.namespaces, state.cleaned, state.retimings):
        table.discard(name)
    for key in [each for each in state.removed if each[0] == name]:
        state.removed.pop(key)
    for counts in (
        state.resource_totals,
        state.refused_holds,
        state.refused_keeps,
        state.refused_leases,
        state.blocked.counts,
        state.unkeepings.counts,
    ):
        counts.pop(name, None)
    brakes.on_namespace_deleted(state, name)
    lost_writes.approve_cleanups_in_namespace(state, name)
    state.emit(EventType.NAMESPACE_DELETED, name, holder=operation.actor)
    return Acknowledged()


def set_limits(state: State, operation: SetLimits) -> Acknowledged:
    """Change the cluster-wide limits that the operation sets, and leave the others as they are."""
    if given := operation.given_limits:
        detail = sentences.describe_settings(given)
        if history_mib := given.pop("history_mib_max", 0):
            eviction.set_history_size_limit(state, history_mib)
        if "keeps_mib_max" in given:
            keeping.set_budget(state, given.pop("keeps_mib_max"))
        state.bounds = replace(state.bounds, **given)
        state.emit(EventType.LIMITS_SET, holder=operation.actor, detail=detail)
    return Acknowledged()


def _build_initial_cleanup(state: State) -> CleanupSettings:
    """Return the cleanup settings with which a new namespace begins."""
    cleanup = DEFAULT_CLEANUP if state.features.long_retries else CleanupSettings()
    if state.features.inherited_grace:
        return replace(cleanup, grace_ms_min=state.namespaces[DEFAULT_NAMESPACE].cleanup.grace_ms_min)
    return cleanup


def _apply_settings(namespace: Namespace, operation: SetNamespace) -> Namespace:
    """Return the namespace with the operation's settings applied, at its next revision.

    Raising the minimum grace also unsets `scratch_grace_ms`, unless the operation sets that too. An operator who raises
    the grace wants more time before every deletion.
    """
    cleanup = _merge_settings(namespace.cleanup, operation.cleanup, "cleanup.", operation.given)
    if cleanup.grace_ms_min > namespace.cleanup.grace_ms_min:
        namespace = replace(namespace, scratch_grace_ms=None)
    for each in APPENDED_SETTINGS:
        if (value := getattr(operation, each.stored_as)) is not None:
            namespace = replace(namespace, **{each.stored_as: value})
    return replace(
        namespace,
        revision=namespace.revision + 1,
        limits=_merge_settings(namespace.limits, operation.limits, "limits.", operation.given),
        cleanup=cleanup,
        brake=_merge_settings(namespace.brake, operation.brake, "brake.", operation.given),
    )


def _merge_settings[S: (NamespaceLimits, CleanupSettings, BrakeSettings)](
    settings: S, wanted: S, prefix: str, given: tuple[str, ...] | None
) -> S:
    """Return `settings` with some fields taken from `wanted`: those that `given` lists under `prefix`.

    If `given` is None, all fields are taken from `wanted`.
    """
    if given is None:
        return wanted
    names = [name.removeprefix(prefix) for name in given if name.startswith(prefix)]
    return replace(settings, **{name: getattr(wanted, name) for name in names})
