"""Lets a holder whose lease expired lease the resource again, regardless of quotas and other limits (I12).

This is called a *comeback*. Each expired lease allows one comeback, and a new session for it.

- A lease that ends although its holder did not release it leaves an `Absence` record, which can last as long as the
  resource's generation. So a comeback does not depend on the size-limited records of ended leases and sessions.
- When the same holder acquires the resource and names its generation, the record is consumed. No other holder can use
  the record.
- A holder may open one session beyond the limits for each lease that it lost with a session. Such a session counts
  against that allowance until it has reacquired a lease.
- An operator who closes a session because its holder is silent only ends the wait for that holder. So the holder is
  told of an expiry, and may come back. Everybody else still sees a closed session.
- A restore leaves no record of the leases and sessions that it lost. So while cleanups wait after a restore, any
  session may be replaced. During that wait, a holder that names a lost lease may also lease a resource that the
  restored cluster would otherwise clean.
"""

from msgspec.structs import replace

from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.machine import lost_writes
from garbagetruck.cluster.machine.records import (
    TOKEN_COUNTER_BITS,
    Absence,
    EndedSession,
    EndReason,
    Lease,
    LeaseState,
    ResourceKey,
    Returning,
    Session,
)
from garbagetruck.cluster.machine.records.operations import AcquireLease, OpenSession
from garbagetruck.cluster.machine.records.outcomes import LeaseView, Reason, Refused, SessionView
from garbagetruck.cluster.machine.state import State

ABSENT_MS_MAX = 7 * DAY_MS
"""The minimum time for which a lost lease is remembered, in addition to the resource's grace period.

Other holders may keep a resource alive for years, so its records of lost leases could pile up. So whenever a record is
added, the resource's oldest record is removed if it has been remembered for that long.
"""
NO_ROOM = Refused(
    Reason.OVERLOADED,
    "the cluster is short of capacity, and admits only holders that come back for leases they lost; try again later",
    retry_after_ms=1_000,
)


def record_lost_lease(state: State, lease: Lease, reason: EndReason, ended_ms: int, *, may_return: bool) -> None:
    """Record that a lease ended although its holder did not release it.

    Call this after the lease has been detached from its resource.
    """
    key = (lease.namespace, lease.resource)
    if not state.features.comebacks or key not in state.resources:
        return
    oldest = state.absences.oldest(key)
    if oldest and oldest.ended_ms + state.grace_ms(state.resources[key]) + ABSENT_MS_MAX < state.clock_ms:
        state.absences.pop(oldest.id)
    if reason is EndReason.SESSION_CLOSED:
        may_return = _allows_comeback(state, state.draining[lease.session_id])
    state.absences.put(lease.id, Absence(lease.id, *key, lease.holder, lease.session_id, ended_ms, reason, may_return))


def _allows_comeback(state: State, ended: EndedSession) -> bool:
    return ended.reason is EndReason.EXPIRED or (ended.was_silent and state.features.silent_comebacks)


def _was_closed_as_silent(state: State, session_id: str) -> bool:
    ended = state.draining.get(session_id) or state.ended_sessions.get(session_id)
    return ended is not None and ended.was_silent


def view_session_for_holder(state: State, view: SessionView) -> SessionView:
    """Return a session as its holder is told of it: a close because of silence counts as an expiry."""
    return replace(view, end_reason=EndReason.EXPIRED.value) if _was_closed_as_silent(state, view.id) else view


def view_lease_for_holder(state: State, view: LeaseView) -> LeaseView:
    """Return a lease as its holder is told of it: a close of its session because of silence counts as an expiry."""
    if view.end_reason != EndReason.SESSION_CLOSED.value:
        return view
    absence = state.absences.get(view.id)  # It can outlast the record of the session.
    if (absence is not None and absence.may_return) or _was_closed_as_silent(state, view.session_id):
        return replace(view, state=LeaseState.EXPIRED, end_reason=EndReason.SESSION_EXPIRED.value)
    return view


def is_too_late_to_reacquire(state: State, key: ResourceKey, generation: int) -> bool:
    """Return True if this generation of the resource no longer exists, or a cleanup may have deleted some of it.

    A `generation` of 0 means any generation, and gives False.
    """
    if not generation or not state.features.comebacks:
        return False
    resource = state.resources.get(key)
    return resource is None or resource.generation != generation or not resource.is_intact


def find_expired_lease_id(state: State, key: ResourceKey, generation: int, holder: str) -> str:
    """Return the id of an expired lease that entitles the holder to reacquire this resource, or "" if there is none."""
    if not generation or not state.features.comebacks or is_too_late_to_reacquire(state, key, generation):
        return ""
    for absence in state.absences.iter_for_holder(key, holder):
        if absence.may_return:
            return absence.id
    unswept_session_ids = _expired_sessions_with_leases(state, key[0], holder)
    if not unswept_session_ids:  # The resource may have thousands of leases.
        return ""
    return next(
        (each for each in state.resources[key].leases if state.leases[each].session_id in unswept_session_ids), ""
    )


def _expired_sessions_with_leases(state: State, namespace: str, holder: str) -> set[str]:
    """Return the ids of the holder's expired sessions whose leases have not all been ended yet."""
    expired = (each for each in state.draining.values() if _allows_comeback(state, each))
    return {each.id for each in expired if (each.namespace, each.holder) == (namespace, holder)}


def may_open_replacement_session(state: State, namespace: str, holder: str) -> bool:
    """Return True if the holder may open another session despite quotas, in order to reacquire its expired leases."""
    allowance = state.absences.from_sessions[namespace, holder] + len(
        _expired_sessions_with_leases(state, namespace, holder)
    )
    return state.features.comebacks and state.returning.counts[namespace, holder] < allowance


def _is_in_quarantine(state: State, namespace: str) -> bool:
    """Return True if the namespace's quarantine still lasts, and `Features.comebacks` is on."""
    return state.features.comebacks and lost_writes.wait_left_ms(state, namespace) is not None


def replaces_lease_lost_in_restore(state: State, operation: AcquireLease) -> bool:
    """Return True if the acquire replaces a lease that the latest restore lost, and cleanups have not resumed yet."""
    generation = operation.lost_generation
    is_from_before_restore = bool(generation) and generation >> TOKEN_COUNTER_BITS < state.incarnation
    return is_from_before_restore and _is_in_quarantine(state, operation.namespace)


def is_comeback(state: State, operation: AcquireLease | OpenSession) -> bool:
    """Return True if the operation replaces a lease or session that expired or that a restore lost."""
    if isinstance(operation, OpenSession):
        is_awaited = operation.resumes and may_open_replacement_session(state, operation.namespace, operation.holder)
        return is_awaited or (operation.resumes and _is_in_quarantine(state, operation.namespace))
    if not operation.generation and not operation.lost_generation:
        return False
    key = (operation.namespace, operation.resource)
    session = state.sessions.get(operation.session_id)
    holder = operation.holder if session is None else session.holder
    if key in state.resources and replaces_lease_lost_in_restore(state, operation):
        return all(state.leases[each].holder != holder for each in state.resources[key].leases)
    return bool(find_expired_lease_id(state, key, operation.generation, holder))


def record_replacement_session(state: State, session: Session) -> None:
    """Record a session that a holder opened despite quotas in order to reacquire its lost leases.

    Each lease that a holder lost together with a session allows only one such new session. This limit does not apply
    after a restore.
    """
    state.returning.put(session.id, Returning(session.id, session.namespace, session.holder))


def record_lease_reacquired(state: State, lease: Lease, expired_id: str) -> None:
    """Record that `lease` has replaced the expired lease `expired_id`, which cannot be used for another comeback."""
    state.absences.discard(expired_id)
    state.returning.discard(lease.session_id)
