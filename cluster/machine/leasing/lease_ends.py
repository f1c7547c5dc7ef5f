"""Ends a lease, for whatever reason, and tells its resource and the rules about holders."""

from garbagetruck.base.kinds import HEARTBEAT
from garbagetruck.cluster.machine import holders, resources
from garbagetruck.cluster.machine.holders import brakes
from garbagetruck.cluster.machine.leasing import comebacks, views
from garbagetruck.cluster.machine.records import (
    EXPIRY,
    Cause,
    EndReason,
    EventType,
    Lease,
    LeaseEnds,
    Resource,
    Why,
    endings,
    sentences,
)
from garbagetruck.cluster.machine.records.sentences import NOTHING, Sentence
from garbagetruck.cluster.machine.state import State, kinds

# These aliases speed up hot paths: a global is quicker to look up than an enum member.
_EXPIRED = EventType.LEASE_EXPIRED
_RELEASED = EventType.LEASE_RELEASED


def end_lease_of_ended_session(state: State, lease: Lease) -> None:
    """End a lease whose session has ended, using the session's end time and reason."""
    ended_session = state.draining[lease.session_id]
    reason = EndReason.SESSION_EXPIRED
    why = endings.EXPIRED
    if ended_session.reason is not EndReason.EXPIRED:
        reason = EndReason.SESSION_CLOSED
        why = Why(Cause.REVOKED, ended_session.actor) if ended_session.relied_until_ms else endings.RELEASED
    if ended_session.was_silent:
        # The operator closed the session only to end the silence wait. So the resource gets the same protection as if
        # the lease had expired.
        why = Why(Cause.EXPIRED, ended_session.actor)
        holders.before_lease_expires(state, lease, is_heartbeat=True)
    end_lease(state, lease, reason, why, ended_ms=ended_session.ended_ms, relied_until_ms=ended_session.relied_until_ms)


def end_lease(
    state: State,
    lease: Lease,
    reason: EndReason,
    why: Why,
    *,
    keep_resource: bool = False,
    ended_ms: int = -1,
    relied_until_ms: int = 0,
    detail: Sentence = NOTHING,
) -> None:
    """End a lease and detach it from its resource. By default (`ended_ms=-1`), the lease ends at the current time."""
    # Determine the lease's kind before the lease is removed. `kind_of` may read the resource, and the resource may be
    # removed together with its last lease.
    kind = lease.kind or kinds.kind_of(state, lease)
    if reason in EXPIRY:
        holders.before_lease_expires(state, lease, is_heartbeat=kind is HEARTBEAT)
    remove_lease(state, lease, reason, ended_ms=ended_ms, detail=detail)
    resources.detach_lease(
        state, lease, LeaseEnds(lease.holder, reason in EXPIRY, relied_until_ms), why, keep=keep_resource
    )
    if reason in EXPIRY or relied_until_ms:
        ended_ms = state.clock_ms if ended_ms < 0 else ended_ms
        comebacks.record_lost_lease(state, lease, reason, ended_ms, may_return=reason in EXPIRY)
    if reason in EXPIRY:
        brakes.on_lease_expired(state, lease, kind)


def remove_lease(
    state: State, lease: Lease, reason: EndReason, *, ended_ms: int = -1, detail: Sentence = NOTHING
) -> None:
    """Remove a lease, record its end and emit an event. The caller must update the lease's resource.

    The event's `detail` defaults to the text for `reason`.
    """
    state.drop_lease(lease)
    if state.lockouts.rows:
        holders.on_lease_removed(state, lease)
    ended_ms = state.clock_ms if ended_ms < 0 else ended_ms
    state.ended_leases.put_and_evict(
        lease.id, views.build_ended_lease(state, lease, reason, ended_ms), state.bounds.ended_leases_max
    )
    kind = _EXPIRED if reason in EXPIRY else _RELEASED
    emit_lease_event(state, kind, lease, detail or sentences.END_REASONS[reason])


def remove_leases_of_forgotten(state: State, resource: Resource) -> None:
    """Remove all leases of a resource that an operator forgets. Those of an ended session keep its end."""
    for lease in [state.leases[lease_id] for lease_id in resource.leases]:
        if views.has_session_ended(state, lease):
            ended = views.build_ended_lease_from_session(state, lease)
            remove_lease(state, lease, ended.reason, ended_ms=ended.ended_ms)
        else:
            remove_lease(state, lease, EndReason.RESOURCE_FORGOTTEN)


def emit_lease_event(state: State, kind: EventType, lease: Lease, detail: Sentence = NOTHING) -> None:
    state.emit(
        kind,
        lease.namespace,
        lease.resource,
        lease_id=lease.id,
        session_id=lease.session_id,
        holder=lease.holder,
        token=lease.token,
        detail=detail,
    )
