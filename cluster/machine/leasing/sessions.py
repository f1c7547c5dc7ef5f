"""Opens, renews, closes and ends sessions."""

from itertools import islice

from msgspec.structs import replace

from garbagetruck.cluster.machine import holders
from garbagetruck.cluster.machine.holders import brakes
from garbagetruck.cluster.machine.leasing import admissions, comebacks, lease_ends, views
from garbagetruck.cluster.machine.records import EndedSession, EndReason, EventType, Session, sentences
from garbagetruck.cluster.machine.records.operations import Caller, CloseSession, OpenSession, RenewSessions
from garbagetruck.cluster.machine.records.outcomes import (
    Reason,
    Refused,
    SessionClosed,
    SessionOpened,
    SessionsRenewed,
    build_quota_refusal,
)
from garbagetruck.cluster.machine.state import State

RAISE_IT = "or raise the limit with `namespace set`"


def open_session(state: State, operation: OpenSession) -> SessionOpened | Refused:
    """Open a new session for a holder, or return a refusal if its id is taken or a limit is reached."""
    limits = state.namespaces.rows[operation.namespace].limits
    if views.find_session(state, operation.session_id, state.clock_ms) is not None:
        return Refused(
            Reason.SESSION_ID_TAKEN, "the randomly generated session id is already in use; try again", "session_id", 0
        )
    is_back = comebacks.is_comeback(state, operation)
    is_admitted = not is_back and admissions.is_admitted_by_ticket(state, operation)
    bypasses_limits = is_back or is_admitted
    if operation.only_comeback and not bypasses_limits:
        return comebacks.NO_ROOM
    if state.session_tokens.counts.get(operation.namespace, 0) >= limits.sessions_max and not bypasses_limits:
        return build_quota_refusal(
            f"namespace {operation.namespace!r}", "sessions_max", limits.sessions_max, f"close sessions, {RAISE_IT}"
        )
    session = Session(
        operation.session_id,
        state.namespaces.rows[operation.namespace].name,
        state.holders.intern(operation.namespace, operation.holder),
        state.issue_fencing_token(),
        operation.ttl_ms,
        state.clock_ms + operation.ttl_ms,
        state.clock_ms,
    )
    state.add_session(session)
    if is_back:
        comebacks.record_replacement_session(state, session)
    elif is_admitted:
        admissions.record_ticket_admission(state, operation.ticket_id, session)
    state.emit(EventType.SESSION_OPENED, session.namespace, session_id=session.id, holder=session.holder)
    holders.on_session_opened(state, session, operation.caller)
    return SessionOpened(views.view_session(state, session, state.clock_ms))


def respond_to_retried_open(state: State, operation: OpenSession, session_id: str, first_ms: int) -> SessionOpened:
    """Respond to a retried `OpenSession` with the current state of the session that the first request opened."""
    ended = EndedSession(
        session_id, operation.namespace, operation.holder, operation.ttl_ms, first_ms, EndReason.RELEASED
    )
    view = views.find_session(state, session_id, state.clock_ms) or views.view_ended_session(state, ended)
    if session_id in state.overdue.rows:
        view = replace(view, remaining_ms=holders.promised_remaining_ms(state, session_id))
    return SessionOpened(view)


def renew_session(state: State, session: Session, caller: Caller | None) -> Session:
    """Extend a session's deadline to one full TTL from now, and return the updated session."""
    deadline_ms = state.clock_ms + session.ttl_ms
    holders.before_session_is_renewed(state, session, caller, deadline_ms)
    if deadline_ms == session.deadline_ms:
        return session
    renewed = replace(session, deadline_ms=deadline_ms)
    state.sessions.prolong({session.id: renewed})
    return renewed


def renew_sessions(state: State, operation: RenewSessions) -> SessionsRenewed:
    """Renew the given sessions.

    Return each session's remaining time, with -1 and a refusal for those that have ended.
    """
    remaining: list[int] = []
    refusals: list[tuple[int, Refused]] = []
    namespace = operation.namespace
    caller = operation.caller
    for position, session_id in enumerate(operation.session_ids):
        session = state.sessions.rows.get(session_id)
        if session is None or session.namespace != namespace:
            refusals.append((position, views.build_ended_session_refusal(state, session_id, namespace)))
            remaining.append(-1)
        elif operation.by_stream:
            remaining.append(holders.renew_by_stream(state, session))
        else:
            remaining.append(renew_session(state, session, caller).ttl_ms)
            if operation.stream_id:
                holders.on_stream_opened(state, session, operation)
    return SessionsRenewed(tuple(remaining), tuple(refusals))


def close_session(state: State, operation: CloseSession) -> SessionClosed | Refused:
    """Close a session, which ends all of its leases. Closing a session that is already closed succeeds."""
    session = state.sessions.get(operation.session_id)
    if session is None or session.namespace != operation.namespace:
        view = views.find_session(state, operation.session_id, state.clock_ms)
        closed = view is not None and view.end_reason == EndReason.RELEASED.value
        if view is not None and closed and view.namespace == operation.namespace:
            return SessionClosed(0)  # closing is idempotent
        return views.build_ended_session_refusal(state, operation.session_id, operation.namespace)
    since_ms = operation.if_silent_since_ms
    if since_ms is not None and (refusal := holders.refuse_unless_silent(state, session, since_ms)):
        return refusal
    lease_count = state.leases_by_session.count(session.id)
    brakes.on_session_closed(state, session, on_behalf=operation.on_behalf)
    relied_until_ms = holders.promised_deadline_ms(state, session) if operation.on_behalf else 0
    end_session(state, session, EndReason.RELEASED, relied_until_ms, operation.actor, was_silent=since_ms is not None)
    return SessionClosed(lease_count)


def end_session(
    state: State,
    session: Session,
    reason: EndReason,
    relied_until_ms: int = 0,
    actor: str = "",
    *,
    was_silent: bool = False,
) -> None:
    """End a session that expired or was closed.

    Its leases count as ended immediately, but their records are removed later, by `sweep`.
    """
    heard_ms = state.last_heartbeat_ms(session)
    state.drop_session(session)
    ended = EndedSession(
        session.id,
        session.namespace,
        session.holder,
        session.ttl_ms,
        state.clock_ms,
        reason,
        relied_until_ms,
        actor,
        was_silent,
    )
    if state.leases_by_session.count(session.id):
        state.draining.put(session.id, ended)
        holders.on_session_ended(state, session, heard_ms)
    else:
        archive_ended_session(state, ended)
    state.emit(
        EventType.SESSION_EXPIRED if reason is EndReason.EXPIRED else EventType.SESSION_CLOSED,
        session.namespace,
        session_id=session.id,
        holder=session.holder,
        detail=sentences.END_REASONS[reason],
    )


def archive_ended_session(state: State, ended: EndedSession) -> None:
    """Move an ended session that has no leases left to `State.ended_sessions`, and remove its other records."""
    state.draining.discard(ended.id)
    holders.on_session_archived(state, ended.id)
    state.ended_sessions.put_and_evict(ended.id, ended, state.bounds.ended_sessions_max)


def end_leases_of_ended_sessions(state: State, namespace: str, budget: int, namespaces_to_check: set[str]) -> int:
    """End up to `budget` leases of the namespace's ended sessions, oldest session first.

    Return the remaining budget.
    """
    while budget > 0 and (ended := state.draining.oldest(namespace)) is not None:
        chosen = list(islice(state.leases_by_session.values(ended.id), budget))
        if ended.reason is EndReason.EXPIRED:
            namespaces_to_check.add(ended.namespace)
        for lease_id in chosen:
            lease_ends.end_lease_of_ended_session(state, state.leases[lease_id])
        budget -= len(chosen)
        if not state.leases_by_session.count(ended.id):
            archive_ended_session(state, ended)
    return budget
