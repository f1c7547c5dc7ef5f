"""Leases and sessions as clients see them, and the refusals for those that have ended. None of this is stored."""

from garbagetruck.base.durations import format_remaining
from garbagetruck.cluster.machine.leasing import comebacks
from garbagetruck.cluster.machine.records import EXPIRY, EndedLease, EndedSession, EndReason, Lease, LeaseState, Session
from garbagetruck.cluster.machine.records.outcomes import LeaseView, Reason, Refused, SessionView
from garbagetruck.cluster.machine.state import State, kinds

# This alias speeds up hot paths: a global is quicker to look up than an enum member.
ACTIVE = LeaseState.ACTIVE


def lease_deadline_ms(state: State, lease: Lease) -> int | None:
    """Return the cluster time after which the lease may expire, or None if its session has already ended."""
    if not lease.session_id:
        return lease.deadline_ms
    session = state.sessions.get(lease.session_id)
    return session.deadline_ms if session is not None else None


def has_session_ended(state: State, lease: Lease) -> bool:
    """Return True if the lease's session has ended, so that the lease is only waiting to be removed."""
    return lease_deadline_ms(state, lease) is None


def view_lease(state: State, lease: Lease, clock_ms: int) -> LeaseView:
    """Return the lease as clients see it, with its remaining time at `clock_ms`."""
    deadline_ms = lease_deadline_ms(state, lease)
    if deadline_ms is None:
        return view_ended_lease(state, build_ended_lease_from_session(state, lease))
    overdue_session = state.overdue.rows.get(lease.session_id) if state.features.silence_waits else None
    return LeaseView(
        id=lease.id,
        namespace=lease.namespace,
        resource=lease.resource,
        holder=lease.holder,
        fencing_token=lease.token,
        ttl_ms=lease.ttl_ms,
        remaining_ms=max(0, deadline_ms - clock_ms),
        session_id=lease.session_id,
        state=ACTIVE,
        end_reason="",
        ended_ms=0,
        labels=lease.labels,
        created_ms=lease.created_ms,
        renewed_ms=deadline_ms - lease.ttl_ms if overdue_session is None else overdue_session.heard_ms,
        kind=lease.kind or kinds.kind_of(state, lease),
    )


def build_ended_lease(state: State, lease: Lease, reason: EndReason, ended_ms: int) -> EndedLease:
    """Build the record that is stored for a lease that ended at `ended_ms`."""
    return EndedLease(
        id=lease.id,
        namespace=lease.namespace,
        resource=lease.resource,
        holder=lease.holder,
        token=lease.token,
        ttl_ms=lease.ttl_ms,
        session_id=lease.session_id,
        ended_ms=ended_ms,
        reason=reason,
        labels=lease.labels,
        created_ms=lease.created_ms if state.features.lease_history else 0,
        kind=lease.kind or (kinds.kind_of(state, lease) if state.features.lease_kinds else None),
    )


def build_ended_lease_from_session(state: State, lease: Lease) -> EndedLease:
    """Build the `EndedLease` record for a lease that is still stored although its session has ended."""
    session = state.draining[lease.session_id]
    reason = EndReason.SESSION_EXPIRED if session.reason is EndReason.EXPIRED else EndReason.SESSION_CLOSED
    return build_ended_lease(state, lease, reason, session.ended_ms)


def view_ended_lease(state: State, ended: EndedLease) -> LeaseView:
    return LeaseView(
        id=ended.id,
        namespace=ended.namespace,
        resource=ended.resource,
        holder=ended.holder,
        fencing_token=ended.token,
        ttl_ms=ended.ttl_ms,
        remaining_ms=0,
        session_id=ended.session_id,
        state=LeaseState.EXPIRED if ended.reason in EXPIRY else LeaseState.RELEASED,
        end_reason=ended.reason.value,
        ended_ms=ended.ended_ms,
        labels=ended.labels,
        created_ms=ended.created_ms,
        kind=kinds.kind_of_ended_lease(state, ended),
    )


def find_lease(state: State, lease_id: str, clock_ms: int) -> LeaseView | None:
    """Return a view of an active or recently ended lease, or None if the id is unknown."""
    lease = state.leases.get(lease_id)
    if lease is not None:
        return view_lease(state, lease, clock_ms)
    ended = state.ended_leases.get(lease_id)
    return view_ended_lease(state, ended) if ended is not None else None


def view_session(state: State, session: Session, clock_ms: int) -> SessionView:
    return SessionView(
        id=session.id,
        namespace=session.namespace,
        holder=session.holder,
        ttl_ms=session.ttl_ms,
        remaining_ms=max(0, session.deadline_ms - clock_ms),
        lease_count=state.leases_by_session.count(session.id),
        active=True,
        end_reason="",
        ended_ms=0,
    )


def view_ended_session(state: State, ended: EndedSession) -> SessionView:
    return SessionView(
        id=ended.id,
        namespace=ended.namespace,
        holder=ended.holder,
        ttl_ms=ended.ttl_ms,
        remaining_ms=0,
        lease_count=state.leases_by_session.count(ended.id),
        active=False,
        end_reason=ended.reason.value,
        ended_ms=ended.ended_ms,
    )


def find_session(state: State, session_id: str, clock_ms: int) -> SessionView | None:
    """Return a view of an active or recently ended session, or None if the id is unknown."""
    session = state.sessions.get(session_id)
    if session is not None:
        return view_session(state, session, clock_ms)
    ended = state.draining.get(session_id) or state.ended_sessions.get(session_id)
    return view_ended_session(state, ended) if ended is not None else None


def build_ended_lease_refusal(state: State, lease_id: str, namespace: str) -> Refused:
    """Return the refusal for renewing or releasing a lease that is not active.

    If the lease's end is still on record, the refusal states when and why it ended. Otherwise it reports "not found".
    """
    view = find_lease(state, lease_id, state.clock_ms)
    if view is None and (absence := state.absences.get(lease_id)) is not None:
        ended = EndedLease(
            id=absence.id,
            namespace=absence.namespace,
            resource=absence.resource,
            holder=absence.holder,
            token=0,
            ttl_ms=0,
            session_id=absence.session_id,
            ended_ms=absence.ended_ms,
            reason=absence.reason,
            labels=(),
        )
        view = view_ended_lease(state, ended)
    if view is None or view.namespace != namespace:
        return build_lease_not_found_refusal(lease_id, namespace)
    view = comebacks.view_lease_for_holder(state, view)
    ago = format_remaining(state.clock_ms - view.ended_ms)
    return Refused(
        Reason.LEASE_ENDED,
        f"lease {lease_id!r} on {view.resource!r} ended {ago} ago ({view.end_reason}); acquire it again",
        "lease_id",
        metadata=(
            ("ended_ms", str(view.ended_ms)),
            ("end_reason", view.end_reason),
            ("resource", view.resource),
        ),
    )


def build_lease_not_found_refusal(lease_id: str, namespace: str) -> Refused:
    why = f"no lease {lease_id!r} in namespace {namespace!r}: it never existed here, or ended too long ago"
    return Refused(Reason.LEASE_NOT_FOUND, why, "lease_id")


def build_ended_session_refusal(state: State, session_id: str, namespace: str) -> Refused:
    """Return the refusal for using a session that has ended or is unknown."""
    view = find_session(state, session_id, state.clock_ms)
    if view is None or view.namespace != namespace:
        return Refused(
            Reason.SESSION_NOT_FOUND,
            f"no session {session_id!r} in namespace {namespace!r}: it never existed here, or ended too long ago",
            "session_id",
        )
    view = comebacks.view_session_for_holder(state, view)
    ago = format_remaining(state.clock_ms - view.ended_ms)
    return Refused(
        Reason.SESSION_ENDED,
        f"session {session_id!r} ended {ago} ago ({view.end_reason}); open a new one",
        "session_id",
        metadata=(("ended_ms", str(view.ended_ms)), ("end_reason", view.end_reason)),
    )
