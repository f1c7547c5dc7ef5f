"""Finds the *stops*: the obstacles that concern a whole namespace.

The stops are a pause, a brake that is engaged or may be about to engage, the wait after a restore, a keep that a
restore may have lost, a root that an earlier cluster has used, and a new minimum grace that is still being applied.
Claims, the leader's choice of the next cleanups, previews and `explain` all ask here. Nothing here changes the state.
"""

from garbagetruck.base.durations import format_remaining
from garbagetruck.base.waits import Wait
from garbagetruck.cluster.machine import lost_writes
from garbagetruck.cluster.machine.holders import brakes
from garbagetruck.cluster.machine.records import Namespace, Resource
from garbagetruck.cluster.machine.records.outcomes import Reason, Refused
from garbagetruck.cluster.machine.state import State

IN_DOUBT_MESSAGE = "it is in doubt (it may be permanent), because a restore may have lost its keep"
_RETIMING_MESSAGE = "the namespace's new minimum grace is still being applied"
_UNSWEPT_MESSAGE = "many leases are still being expired, which may engage a brake"


def find_namespace_wait_reasons(
    state: State,
    namespace: Namespace,
    *,
    with_brakes: bool = True,
    with_scale_ins: bool = True,
    with_wait: bool = True,
    with_reuse: bool = True,
) -> list[Wait]:
    """Return the stops of this namespace.

    Some of them apply to only some of the orphans. Set a `with_*` flag to False to leave out the corresponding stop, as
    `find_stops` does for a single resource.
    """
    stops = []
    if state.cleanups_paused or namespace.paused:
        stops.append(Wait.PAUSED)
    if with_wait and state.quarantine and _is_blocked_after_restore(state, namespace.name):
        stops.append(Wait.RESTORED)
    if with_brakes and brakes.delays_cleanups(state, namespace, with_scale_ins=with_scale_ins):
        stops.append(Wait.BRAKE)
    if with_brakes and brakes.fleet_delays_cleanups(state, namespace, with_scale_ins=with_scale_ins):
        stops.append(Wait.FLEET_BRAKE)
    may_brake = with_brakes and not stops and state.features.fair_sweep
    if namespace.name in state.retimings.rows or (may_brake and brakes.may_engage(state, namespace)):
        stops.append(Wait.SWEEP)
    if state.reused_roots.rows and with_reuse:
        stops.append(Wait.HANDLER_DISABLED)
    return stops


def _is_blocked_after_restore(state: State, name: str) -> bool:
    """Return True if a restore still blocks cleanups in the namespace, until a wait ends or an operator approves."""
    return bool(state.in_doubt.get(name)) or lost_writes.wait_left_ms(state, name) is not None


def find_stops(state: State, resource: Resource) -> list[Wait]:
    """Return the stops that block this resource's cleanup."""
    namespace = state.namespaces.rows[resource.namespace]
    if not find_namespace_wait_reasons(state, namespace):
        return []
    with_wait = lost_writes.is_in_quarantine(state, resource) or lost_writes.is_in_doubt(state, resource)
    return find_namespace_wait_reasons(
        state,
        namespace,
        with_brakes=brakes.applies_to_orphan(state, resource),
        with_scale_ins=not brakes.is_unrelated_to_missing_holders(state, resource),
        with_wait=with_wait,
        with_reuse=lost_writes.is_blocked_by_reused_root(state, resource),
    )


def build_blocked_claim_refusal(state: State, resource: Resource, stops: list[Wait]) -> Refused:
    """Return the refusal for a claim that is blocked by these stops.

    The refusal suggests a retry delay only if all of the stops end without an operator's action.
    """
    namespace = state.namespaces[resource.namespace]
    is_braked = Wait.FLEET_BRAKE in stops or (Wait.BRAKE in stops and namespace.brake_engaged)
    if Wait.PAUSED in stops or is_braked:
        return Refused(
            Reason.CLEANUPS_PAUSED, f"cleanups of namespace {namespace.name!r} are paused, or stopped by a brake"
        )
    if lost_writes.is_in_doubt(state, resource):
        return Refused(Reason.CLEANUPS_PAUSED, IN_DOUBT_MESSAGE)
    if lost_writes.is_blocked_by_reused_root(state, resource):
        return Refused(Reason.CLEANUPS_PAUSED, lost_writes.REUSED_ROOT_MESSAGE)
    if Wait.RESTORED in stops and (left_ms := lost_writes.wait_left_ms(state, namespace.name)) is not None:
        why = (
            "the cluster was restored, "
            f"and waits {format_remaining(left_ms)} more for holders whose leases the backup may lack"
        )
        return Refused(Reason.CLEANUPS_PAUSED, why, retry_after_ms=left_ms)
    if Wait.BRAKE in stops:
        why = f"namespace {namespace.name!r} waits for holders that may still come back"
        return Refused(Reason.CLEANUPS_PAUSED, why, retry_after_ms=namespace.cleanups_not_before_ms - state.clock_ms)
    return Refused(Reason.SWEEP_BEHIND, describe_expiry_backlog(state, namespace), retry_after_ms=0)


def describe_expiry_backlog(state: State, namespace: Namespace) -> str:
    """Return the message that explains that the namespace's cleanups wait until a backlog of expiries is processed."""
    return _RETIMING_MESSAGE if namespace.name in state.retimings else _UNSWEPT_MESSAGE
