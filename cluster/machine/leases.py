"""Leases and sessions: acquire, renew, release, end.

Invariants (I1):
- A lease expires only in a sweep. A renewal of an overdue lease succeeds until then. Afterwards it is refused, with the
  time and reason of the end.
- A delayed operation takes back nothing that was acknowledged since. This covers a renewal with a shorter TTL, and the
  release of all of a holder's leases.
- When a session ends, its leases are over at once for every reader and writer. Each batch sweeps a bounded number of
  them, so a session with a hundred thousand leases stalls nothing.
- A kept resource is never cleaned. Other leases on it continue, and it is removed with its last lease or hold.
"""

from collections.abc import Callable
from functools import lru_cache

from msgspec.structs import replace

from garbagetruck.base.durations import format_remaining
from garbagetruck.base.kinds import HEARTBEAT, HEARTBEAT_TTL_MS_MAX, TICKET
from garbagetruck.base.plurals import counted
from garbagetruck.cluster.machine import (
    brakes,
    comebacks,
    departures,
    endings,
    keeps,
    kinds,
    lockouts,
    overdue,
    resources,
    sentences,
    stores,
    transitions,
    witnesses,
)
from garbagetruck.cluster.machine.indexes import TimerKind
from garbagetruck.cluster.machine.model import (
    EXPIRY,
    Cause,
    EndedLease,
    EndedSession,
    EndReason,
    EventType,
    Lease,
    LeaseEnds,
    LeaseState,
    Renewal,
    Resource,
    Session,
    Why,
)
from garbagetruck.cluster.machine.operations import (
    AcquireLease,
    Caller,
    CloseSession,
    OpenSession,
    ReleaseHolder,
    ReleaseLeases,
    RenewLeases,
    RenewSessions,
)
from garbagetruck.cluster.machine.outcomes import (
    LeaseGranted,
    LeasesReleased,
    LeasesRenewed,
    LeaseView,
    Reason,
    Refused,
    SessionClosed,
    SessionOpened,
    SessionsRenewed,
    SessionView,
    over_quota,
)
from garbagetruck.cluster.machine.sentences import NOTHING, Sentence
from garbagetruck.cluster.machine.state import State

# -- Leases ------------------------------------------------------------------------------------------------------------

ENTRY_LAG_MS = 1_500
"""`ReleaseHolder` also covers leases acquired this soon after it entered: the receiving node's clock may lag. A renewal
gets no such margin, since it is harmless not to shorten a lease.
"""
RAISE_IT = "or raise the limit with `namespace set`"
RELEASE_OR_RAISE = f"release leases, {RAISE_IT}"
RELEASES = (EndReason.RELEASED, EndReason.KEPT)
# Python 3.11 takes as long to look up an enum's member as to call a function.
_ACTIVE = LeaseState.ACTIVE
_ACQUIRED = EventType.LEASE_ACQUIRED
_EXPIRED = EventType.LEASE_EXPIRED
_RELEASED = EventType.LEASE_RELEASED
_NO_KIND = (None, Renewal.UNRECORDED)
_shared: Callable[[int], int] = lru_cache(maxsize=16)(int)
"""Lets neighbouring leases share equal integers, which take 32 bytes each."""


def acquire(state: State, operation: AcquireLease) -> LeaseGranted | Refused:
    if refusal := _may_acquire(state, operation):
        return refusal
    was_lost = operation.lost_generation and comebacks.follows_restore(state, operation)
    if was_lost:
        _forget_earlier_lives(state, operation)
    is_back = comebacks.is_comeback(state, operation)
    is_admitted = not is_back and operation.ticket_id != "" and comebacks.is_admitted(state, operation)
    no_room = None if is_back or is_admitted else _no_room(state, operation)
    if refusal := no_room or resources.may_acquire(state, operation, is_back=is_back or is_admitted):
        return refusal
    session = state.sessions.get(operation.session_id) if operation.session_id else None
    caller = operation.caller
    if session is not None:
        session = renew_session(state, session, caller)
    elif caller is not None:
        lockouts.note_accepted(state, operation.lease_id, caller)
    namespace = state.namespaces.rows[operation.namespace].name  # leases share one string
    holder = session.holder if session is not None else state.holders.shared(namespace, operation.holder)
    kind, renewal = kinds.asked_for(state, operation) if state.features.lease_kinds else _NO_KIND
    lease = Lease(
        id=operation.lease_id,
        namespace=namespace,
        resource=operation.resource,
        holder=holder,
        token=state.next_token(),
        ttl_ms=session.ttl_ms if session is not None else _shared(operation.ttl_ms),
        deadline_ms=0 if session is not None else _shared(state.clock_ms + operation.ttl_ms),
        session_id=session.id if session is not None else "",
        created_ms=state.clock_ms,
        labels=operation.labels,
        kind=kind,
        renewal=renewal,
    )
    resource = resources.attach(state, operation, lease)
    state.add_lease(lease)
    if was_lost:
        keeps.add_targets(state, resource)
    if operation.cleanup is not None and state.features.stores:
        stores.note_use(state, (operation.cleanup, *operation.later))
    _emit(state, _ACQUIRED, lease)
    if is_back:
        _use_up_comeback(state, lease, resource)
    elif is_admitted:
        comebacks.note_admitted(state, operation.ticket_id, lease)
    if operation.renewed:
        state.note_renewer(lease.namespace, lease.holder)
        if state.features.causes and not kind:
            resource = transitions.mark_renewed(state, state.resources[resource.key], lease.token)
    brakes.note_return(state, namespace, holder)
    return _granted(state, view_lease(state, lease, state.clock_ms), resource)


def _use_up_comeback(state: State, lease: Lease, resource: Resource) -> None:
    expired_id = comebacks.expired_lease(state, resource.key, resource.generation, lease.holder)
    if expired_id in state.leases:
        end_with_session(state, state.leases[expired_id])
    comebacks.note_return(state, lease, expired_id)


def _granted(state: State, lease: LeaseView, resource: Resource | None) -> LeaseGranted:
    """The answer says whether the resource will be cleaned as its holder may expect."""
    if resource is None or not state.features.generations:
        return LeaseGranted(lease)
    kept, contains_kept = keeps.concerning(state, resource)
    return LeaseGranted(lease, resource.generation, kept, contains_kept)


def _may_acquire(state: State, operation: AcquireLease) -> Refused | None:
    if operation.lease_id in state.leases.rows or operation.lease_id in state.ended_leases.rows:
        return Refused(Reason.LEASE_ID_TAKEN, "the drawn lease id exists already; try again", "lease_id", 0)
    if operation.session_id:
        session = state.sessions.get(operation.session_id)
        if session is None or session.namespace != operation.namespace:
            return refuse_ended_session(state, operation.session_id, operation.namespace)
        if operation.holder and session.holder != operation.holder:
            return Refused(
                Reason.HOLDER_MISMATCH,
                f"session {session.id!r} belongs to {session.holder!r}, not to {operation.holder!r}",
                "holder",
            )
    return None


def _no_room(state: State, operation: AcquireLease) -> Refused | None:
    """A holder that is too late for a comeback learns that instead, so that it stops trying."""
    if comebacks.is_too_late(state, (operation.namespace, operation.resource), operation.generation):
        return None
    if operation.only_comeback:
        return comebacks.NO_ROOM
    namespace = state.namespaces.rows[operation.namespace]
    holder = state.sessions[operation.session_id].holder if operation.session_id else operation.holder
    if state.lease_tokens.counts.get(operation.namespace, 0) >= namespace.limits.leases_max:
        return over_quota(f"namespace {namespace.name!r}", "leases_max", namespace.limits.leases_max, RELEASE_OR_RAISE)
    held = state.leases_by_holder.count((operation.namespace, holder))
    if held >= namespace.limits.leases_per_holder_max and kinds.asked_for(state, operation)[0] is not TICKET:
        return over_quota(
            f"holder {holder!r}", "leases_per_holder_max", namespace.limits.leases_per_holder_max, RELEASE_OR_RAISE
        )
    return None


def _forget_earlier_lives(state: State, operation: AcquireLease) -> None:
    """Forget what a restore brought back, and what had ended before the holder's generation began (I9).

    That generation had the name and the targets, so their earlier owners were gone. Their cleanups would now delete the
    holder's thing, so they are forgotten even if the lease is then refused (I12). It is possible only while the
    quarantine lasts, because nothing was cleaned until then. Whatever was leased since, is held, or is in another
    namespace stays. If that has another name, the holder cannot join it, so it gets a hold.
    """
    generation = operation.lost_generation
    key = (operation.namespace, operation.resource)
    cleanups = (operation.cleanup, *operation.later) if operation.cleanup else ()
    owners = [owner.key for each in cleanups for owner in resources.overlapping(state, each.target)]
    for each_key in dict.fromkeys((key, *owners)):
        if (other := state.resources.get(each_key)) is not None:
            if other.namespace != operation.namespace or other.fencing_token >= generation or other.holds:
                if each_key != key:
                    lockouts.hold_for_displaced(state, other)
                continue
            for lease_id in other.leases:
                close(state, state.leases[lease_id], EndReason.RESOURCE_FORGOTTEN)
            resources.forget(state, other, sentences.outlived(generation))
        state.embargoes.discard(each_key)


def repeat_acquire(state: State, operation: AcquireLease, lease_id: str, first_ms: int) -> LeaseGranted:
    """Answer with the lease that the first attempt made, as it is *now*: a client counts from its latest send."""
    view = find_lease(state, lease_id, state.clock_ms)
    if view is None:  # its end is no longer remembered
        asked = (operation.namespace, operation.resource, operation.holder, 0, operation.ttl_ms, operation.session_id)
        view = view_ended_lease(state, EndedLease(lease_id, *asked, first_ms, EndReason.RELEASED, operation.labels))
    is_active = view.state is _ACTIVE
    if is_active and view.session_id in state.overdue.rows:
        view = replace(view, remaining_ms=overdue.promise_left_ms(state, view.session_id))
    return _granted(state, view, state.resources[operation.namespace, operation.resource] if is_active else None)


def renew(state: State, operation: RenewLeases) -> LeasesRenewed:
    """Renew leases. This is the hottest path, so the loop avoids function calls for leases without a session."""
    remaining: list[int] = []
    refusals: list[tuple[int, Refused]] = []
    prolonged: dict[str, Lease] = {}
    leases = state.leases.rows
    namespace = operation.namespace
    clock_ms = state.clock_ms
    braked = brakes.listens(state, namespace)
    renewers = brakes.renewers(state, namespace)
    caller = operation.caller
    marks = state.lockouts.rows
    has_kinds = state.features.lease_kinds
    expires_ms = 0 if caller is None else caller.expires_unix_ms
    latest_ttl_ms = 0
    deadline_ms = 0
    holder = ""
    for position, lease_id in enumerate(operation.lease_ids):
        lease = leases.get(lease_id)
        if lease is None or lease.namespace != namespace or lease.session_id:
            answer = _renew_with_session(state, lease_id, namespace, caller)
            if isinstance(answer, Refused):
                refusals.append((position, answer))
                answer = -1
            remaining.append(answer)
            continue
        ttl_ms = operation.ttl_ms or lease.ttl_ms
        if ttl_ms != latest_ttl_ms:  # leases that are renewed together share one integer
            latest_ttl_ms = ttl_ms
            deadline_ms = clock_ms + ttl_ms
        if deadline_ms < lease.deadline_ms:
            if _was_delayed(state, operation, lease.deadline_ms - lease.ttl_ms, 0):
                remaining.append(lease.deadline_ms - clock_ms)
                continue
            state.timers.schedule(deadline_ms + 1, TimerKind.LEASE, lease_id, namespace)  # the old one is too late
        remaining.append(ttl_ms)
        if (lease.kind is not HEARTBEAT or ttl_ms > HEARTBEAT_TTL_MS_MAX) and has_kinds:
            lease = kinds.note_renewal(state, lease, ttl_ms)
        prolonged[lease_id] = replace(lease, ttl_ms=ttl_ms, deadline_ms=deadline_ms)
        mark = marks.get(lease_id)  # a refusal's mark has no certificate
        if expires_ms if mark is None else not expires_ms or mark.expires_unix_ms != expires_ms:
            lockouts.note_accepted(state, lease.id, caller)
        if lease.holder != holder:
            holder = lease.holder
            if renewers is not None and holder not in renewers:
                state.note_renewer(namespace, holder)
            if braked:
                brakes.note_return(state, namespace, holder)
    state.leases.prolong(prolonged)
    return LeasesRenewed(tuple(remaining), tuple(refusals))


def _was_delayed(state: State, operation: RenewLeases | ReleaseHolder, applied_ms: int, doubt_ms: int) -> bool:
    """Whether the operation entered the cluster more than `doubt_ms` before `applied_ms`."""
    return state.features.delay_checks and operation.entered_ms + doubt_ms < applied_ms


def _renew_with_session(state: State, lease_id: str, namespace: str, caller: Caller | None) -> int | Refused:
    """Renew a lease through its session, always with the session's TTL. Refuse a lease that has ended."""
    lease = state.leases.get(lease_id)
    session = state.sessions.get(lease.session_id) if lease is not None else None
    if lease is None or lease.namespace != namespace or session is None:
        return refuse_ended_lease(state, lease_id, namespace)
    return renew_session(state, session, caller).ttl_ms


def release(state: State, operation: ReleaseLeases) -> LeasesReleased:
    released = 0
    refusals: list[tuple[int, Refused]] = []
    for position, lease_id in enumerate(operation.lease_ids):
        refusal = _release_one(state, lease_id, operation)
        if refusal is None:
            released += 1
        else:
            refusals.append((position, refusal))
    return LeasesReleased(released, tuple(refusals))


def _release_one(state: State, lease_id: str, operation: ReleaseLeases) -> Refused | None:
    lease = state.leases.rows.get(lease_id)
    if lease is None or lease.namespace != operation.namespace or (lease.session_id and is_over(state, lease)):
        ended = state.ended_leases.get(lease_id)
        if ended is not None and ended.namespace == operation.namespace and ended.reason in RELEASES:
            # A repeated release is the same release, as long as it asks no more than the first did.
            return may_repeat_release(state, ended, keep=operation.keep_resource)
        return refuse_ended_lease(state, lease_id, operation.namespace)
    if operation.keep_resource and not state.features.keep_while_in_use:
        if refusal := may_keep(state, lease):
            return refusal
        for each in _unswept_others(state, lease):
            end_with_session(state, each)
    if operation.moved_away:
        transitions.mark_moved(state, state.resources[lease.namespace, lease.resource], kept_as=operation.kept_as)
    kept = operation.keep_resource and state.features.lease_history
    _release(state, lease, operation, EndReason.KEPT if kept else EndReason.RELEASED, keep=operation.keep_resource)
    return None


def release_holder(state: State, operation: ReleaseHolder) -> LeasesReleased:
    key = (operation.namespace, operation.holder)
    most = min(operation.limit, state.bounds.expirations_per_batch_max)
    chosen: list[str] = []
    is_all = True
    for lease_id in state.leases_by_holder.values(key):
        if _was_delayed(state, operation, state.leases.rows[lease_id].created_ms, ENTRY_LAG_MS):
            break  # the remaining leases are newer still
        if len(chosen) == most:
            is_all = False
            break
        chosen.append(lease_id)
    released = 0
    for lease_id in chosen:
        lease = state.leases.rows[lease_id]
        if is_over(state, lease):
            end_with_session(state, lease)  # it has ended, so it cannot be released
        else:
            _release(state, lease, operation, EndReason.RELEASED)
            released += 1
    # Newer leases do not count as remaining: a caller that repeats until none remain would end them, too.
    return LeasesReleased(released, (), 0 if is_all else state.leases_by_holder.count(key))


def _release(
    state: State, lease: Lease, operation: ReleaseLeases | ReleaseHolder, reason: EndReason, *, keep: bool = False
) -> None:
    """A holder may rely until the deadline on a lease that somebody else releases. Nobody relies on a ticket."""
    relied_until_ms = 0
    detail = NOTHING
    why = endings.RELEASED
    is_unanswered = isinstance(operation, ReleaseLeases) and operation.unanswered
    if operation.on_behalf:
        is_ticket = state.features.lease_kinds and kinds.of(state, lease) is TICKET
        relied_until_ms = state.clock_ms if is_ticket else _promised_ms(state, lease)
        detail = sentences.released_on_behalf(reason, operation.actor, operation.reason)
        why = why if is_unanswered else Why(Cause.REVOKED, operation.actor, operation.reason)
    end(state, lease, reason, why, keep_resource=keep, relied_until_ms=relied_until_ms, detail=detail)
    if is_unanswered:
        comebacks.note_absence(state, lease, reason, state.clock_ms, may_return=True)


def _promised_ms(state: State, lease: Lease) -> int:
    """The deadline on which the holder of an active lease may rely."""
    return overdue.promised_ms(state, state.sessions[lease.session_id]) if lease.session_id else lease.deadline_ms


def end_with_session(state: State, lease: Lease) -> None:
    """End a lease with the reason and time of its session's end."""
    over = state.draining[lease.session_id]
    reason = EndReason.SESSION_EXPIRED
    why = endings.EXPIRED
    if over.reason is not EndReason.EXPIRED:
        reason = EndReason.SESSION_CLOSED
        why = Why(Cause.REVOKED, over.actor) if over.relied_until_ms else endings.RELEASED
    if over.was_silent:  # the operator has only ended the wait, so the thing is protected as after an expiry
        why = Why(Cause.EXPIRED, over.actor)
        lockouts.hold_if_locked_out(state, lease)
        witnesses.note_death(state, lease)
    end(state, lease, reason, why, ended_ms=over.ended_ms, relied_until_ms=over.relied_until_ms)


def end(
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
    """End a lease and detach it from its resource. `ended_ms` -1 means now."""
    if state.lockouts.rows and reason in EXPIRY:
        lockouts.hold_if_locked_out(state, lease)
    kind = lease.kind or kinds.of(state, lease)  # that may ask the resource, which may go with the lease
    if kind is HEARTBEAT and reason in EXPIRY:
        witnesses.note_death(state, lease)
    close(state, lease, reason, ended_ms=ended_ms, detail=detail)
    resources.detach(state, lease, LeaseEnds(lease.holder, reason in EXPIRY, relied_until_ms), why, keep=keep_resource)
    if reason in EXPIRY or relied_until_ms:
        ended_ms = state.clock_ms if ended_ms < 0 else ended_ms
        comebacks.note_absence(state, lease, reason, ended_ms, may_return=reason in EXPIRY)
    if reason in EXPIRY and not brakes.is_timer(state, lease):
        brakes.note_expiry(state, lease, kind)


def close(state: State, lease: Lease, reason: EndReason, *, ended_ms: int = -1, detail: Sentence = NOTHING) -> None:
    """End a lease, and leave its resource to the caller. The event's `detail` is by default the reason."""
    state.drop_lease(lease)
    if state.lockouts.rows:
        lockouts.forget_lease(state, lease)
    ended_ms = state.clock_ms if ended_ms < 0 else ended_ms
    state.ended_leases.keep(lease.id, ended_lease(state, lease, reason, ended_ms), state.bounds.ended_leases_max)
    kind = _EXPIRED if reason in EXPIRY else _RELEASED
    _emit(state, kind, lease, detail or sentences.END_REASONS[reason])


def _emit(state: State, kind: EventType, lease: Lease, detail: Sentence = NOTHING) -> None:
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


# -- Releases with `keep_resource` -------------------------------------------------------------------------------------
# Without `Features.keep_while_in_use`, only the last holder can keep a resource, and only if it has no hold.

UNSWEPT_OTHERS_MAX = 32
"""Leases of ended sessions that one keep may end; with more, all are left to the sweep. A batch may keep a thousand
resources, and its work delays every other call.
"""


def _unswept_others(state: State, lease: Lease) -> list[Lease]:
    """The resource's other leases whose sessions have ended; empty if it has too many other leases."""
    leases = state.resources[(lease.namespace, lease.resource)].leases
    if not state.features.keep_before_sweep or len(leases) - 1 > UNSWEPT_OTHERS_MAX:
        return []
    others = [state.leases.rows[each] for each in leases if each != lease.id]
    return [each for each in others if is_over(state, each)]


def may_keep(state: State, lease: Lease) -> Refused | None:
    """Why this lease may not keep its resource without that feature, or None."""
    resource = state.resources[(lease.namespace, lease.resource)]
    others = len(resource.leases) - 1 - len(_unswept_others(state, lease))
    if others:
        return Refused(
            Reason.RESOURCE_HAS_OTHER_HOLDERS,
            f"resource {resource.name!r} has {counted(others, 'other lease')}; only the last one may keep it",
            "keep_resource",
        )
    if resource.holds:
        return Refused(
            Reason.HOLD_CONFLICT,
            f"resource {resource.name!r} is held ({resource.holds[0].id!r}); remove the hold before keeping it",
            "keep_resource",
        )
    return None


def may_repeat_release(state: State, ended: EndedLease, *, keep: bool) -> Refused | None:
    """A repeated release is idempotent, but it cannot add `keep_resource` afterwards."""
    if not keep or ended.reason is EndReason.KEPT:
        return None
    key = (ended.namespace, ended.resource)
    record = state.resources.get(key) or state.tombstones.get(key)
    # A record of an older feature level does not say whether the resource was kept, so infer it from what remains.
    if not ended.created_ms and (record is None or record.generation > ended.token):
        return None
    return Refused(
        Reason.LEASE_ENDED,
        f"lease {ended.id!r} was released before, without keep_resource; if {ended.resource!r} is not cleaned yet, "
        "acquire it with `existing` (`lease acquire --existing`), and release that lease with keep_resource",
        "lease_id",
        metadata=(("ended_ms", str(ended.ended_ms)), ("end_reason", ended.reason.value), ("resource", ended.resource)),
    )


# -- Sessions ----------------------------------------------------------------------------------------------------------


def open_session(state: State, operation: OpenSession) -> SessionOpened | Refused:
    limits = state.namespaces.rows[operation.namespace].limits
    if find_session(state, operation.session_id, state.clock_ms) is not None:
        return Refused(Reason.SESSION_ID_TAKEN, "the drawn session id exists already; try again", "session_id", 0)
    is_back = comebacks.is_comeback(state, operation)
    is_admitted = not is_back and comebacks.is_admitted(state, operation)
    if operation.only_comeback and not (is_back or is_admitted):
        return comebacks.NO_ROOM
    if state.session_tokens.counts.get(operation.namespace, 0) >= limits.sessions_max and not (is_back or is_admitted):
        return over_quota(
            f"namespace {operation.namespace!r}", "sessions_max", limits.sessions_max, f"close sessions, {RAISE_IT}"
        )
    session = Session(
        operation.session_id,
        state.namespaces.rows[operation.namespace].name,
        state.holders.shared(operation.namespace, operation.holder),
        state.next_token(),
        operation.ttl_ms,
        state.clock_ms + operation.ttl_ms,
        state.clock_ms,
    )
    state.add_session(session)
    if is_back:
        comebacks.note_session(state, session)
    elif is_admitted:
        comebacks.note_admitted(state, operation.ticket_id, session)
    lockouts.note_accepted(state, lockouts.session_key(session.id), operation.caller)
    state.emit(EventType.SESSION_OPENED, session.namespace, session_id=session.id, holder=session.holder)
    if brakes.renewers(state, session.namespace) is not None:
        state.note_renewer(session.namespace, session.holder)
    brakes.note_return(state, session.namespace, session.holder)
    return SessionOpened(view_session(state, session, state.clock_ms))


def repeat_open(state: State, operation: OpenSession, session_id: str, first_ms: int) -> SessionOpened:
    """Like `repeat_acquire`, for a session."""
    ended = EndedSession(
        session_id, operation.namespace, operation.holder, operation.ttl_ms, first_ms, EndReason.RELEASED
    )
    view = find_session(state, session_id, state.clock_ms) or view_ended_session(state, ended)
    if session_id in state.overdue.rows:
        view = replace(view, remaining_ms=overdue.promise_left_ms(state, session_id))
    return SessionOpened(view)


def renew_session(state: State, session: Session, caller: Caller | None) -> Session:
    """Give a session its full TTL again."""
    if state.lockouts.rows or (caller is not None and caller.expires_unix_ms):
        lockouts.note_accepted(state, lockouts.session_key(session.id), caller)
    renewers = brakes.renewers(state, session.namespace)
    if renewers is not None and session.holder not in renewers:
        state.note_renewer(session.namespace, session.holder)
    if brakes.listens(state, session.namespace):
        brakes.note_return(state, session.namespace, session.holder)
    deadline_ms = state.clock_ms + session.ttl_ms
    if session.id in state.streams.rows:
        departures.note_heartbeat(state, session)
    if state.overdue.rows and state.overdue.discard(session.id):  # the timer of a silence wait would be too late
        state.timers.schedule(deadline_ms + 1, TimerKind.SESSION, session.id, session.namespace)
    if deadline_ms == session.deadline_ms:
        return session
    renewed = replace(session, deadline_ms=deadline_ms)
    state.sessions.prolong({session.id: renewed})
    return renewed


def renew_sessions(state: State, operation: RenewSessions) -> SessionsRenewed:
    remaining: list[int] = []
    refusals: list[tuple[int, Refused]] = []
    namespace = operation.namespace
    caller = operation.caller
    for position, session_id in enumerate(operation.session_ids):
        session = state.sessions.rows.get(session_id)
        if session is None or session.namespace != namespace:
            refusals.append((position, refuse_ended_session(state, session_id, namespace)))
            remaining.append(-1)
        elif operation.by_stream:
            remaining.append(overdue.renew(state, session))
        else:
            remaining.append(renew_session(state, session, caller).ttl_ms)
            if operation.stream_id:
                departures.note_attached(state, session, operation)
    return SessionsRenewed(tuple(remaining), tuple(refusals))


def close_session(state: State, operation: CloseSession) -> SessionClosed | Refused:
    session = state.sessions.get(operation.session_id)
    if session is None or session.namespace != operation.namespace:
        view = find_session(state, operation.session_id, state.clock_ms)
        closed = view is not None and view.end_reason == EndReason.RELEASED.value
        if view is not None and closed and view.namespace == operation.namespace:
            return SessionClosed(0)  # closing is idempotent
        return refuse_ended_session(state, operation.session_id, operation.namespace)
    since_ms = operation.if_silent_since_ms
    if since_ms is not None and (refusal := overdue.refuse_unless_silent(state, session, since_ms)):
        return refusal
    ending = state.leases_by_session.count(session.id)
    if state.features.departures and brakes.listens(state, session.namespace) and not operation.on_behalf:
        brakes.note_return(state, session.namespace, session.holder)
    if operation.on_behalf:
        departures.note_declared_exit(state, session)
    relied_until_ms = overdue.promised_ms(state, session) if operation.on_behalf else 0
    end_session(state, session, EndReason.RELEASED, relied_until_ms, operation.actor, was_silent=since_ms is not None)
    return SessionClosed(ending)


def end_session(
    state: State,
    session: Session,
    reason: EndReason,
    relied_until_ms: int = 0,
    actor: str = "",
    *,
    was_silent: bool = False,
) -> None:
    heard_ms = state.heard_ms(session)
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
        lockouts.note_session_end(state, session, heard_ms)
        departures.note_session_end(state, session, heard_ms)
    else:
        retire_session(state, ended)
    state.emit(
        EventType.SESSION_EXPIRED if reason is EndReason.EXPIRED else EventType.SESSION_CLOSED,
        session.namespace,
        session_id=session.id,
        holder=session.holder,
        detail=sentences.END_REASONS[reason],
    )


def retire_session(state: State, ended: EndedSession) -> None:
    """Keep only the record of an ended session that has no lease left."""
    state.draining.discard(ended.id)
    state.streams.discard(ended.id)
    state.lockouts.discard(lockouts.session_key(ended.id))
    state.ended_sessions.keep(ended.id, ended, state.bounds.ended_sessions_max)


# -- Views: computed when read, never stored ---------------------------------------------------------------------------


def lease_deadline_ms(state: State, lease: Lease) -> int | None:
    """Cluster time past which a lease may be ended; None when its session is over already."""
    if not lease.session_id:
        return lease.deadline_ms
    session = state.sessions.get(lease.session_id)
    return session.deadline_ms if session is not None else None


def is_over(state: State, lease: Lease) -> bool:
    """Whether its session is over, so that it only waits to be swept."""
    return lease_deadline_ms(state, lease) is None


def view_lease(state: State, lease: Lease, clock_ms: int) -> LeaseView:
    deadline_ms = lease_deadline_ms(state, lease)
    if deadline_ms is None:
        return view_ended_lease(state, end_of(state, lease))
    waited = state.overdue.rows.get(lease.session_id) if state.features.silence_waits else None
    return LeaseView(
        id=lease.id,
        namespace=lease.namespace,
        resource=lease.resource,
        holder=lease.holder,
        fencing_token=lease.token,
        ttl_ms=lease.ttl_ms,
        remaining_ms=max(0, deadline_ms - clock_ms),
        session_id=lease.session_id,
        state=_ACTIVE,
        end_reason="",
        ended_ms=0,
        labels=lease.labels,
        created_ms=lease.created_ms,
        renewed_ms=deadline_ms - lease.ttl_ms if waited is None else waited.heard_ms,
        kind=lease.kind or kinds.of(state, lease),
    )


def ended_lease(state: State, lease: Lease, reason: EndReason, ended_ms: int) -> EndedLease:
    """The record of a lease that ended at `ended_ms`."""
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
        kind=lease.kind or (kinds.of(state, lease) if state.features.lease_kinds else None),
    )


def end_of(state: State, lease: Lease) -> EndedLease:
    """What will be remembered of a lease whose session is over."""
    session = state.draining[lease.session_id]
    reason = EndReason.SESSION_EXPIRED if session.reason is EndReason.EXPIRED else EndReason.SESSION_CLOSED
    return ended_lease(state, lease, reason, session.ended_ms)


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
        kind=kinds.of_ended(state, ended),
    )


def find_lease(state: State, lease_id: str, clock_ms: int) -> LeaseView | None:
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
    session = state.sessions.get(session_id)
    if session is not None:
        return view_session(state, session, clock_ms)
    ended = state.draining.get(session_id) or state.ended_sessions.get(session_id)
    return view_ended_session(state, ended) if ended is not None else None


def refuse_ended_lease(state: State, lease_id: str, namespace: str) -> Refused:
    """Why a lease cannot be renewed or released: never known, forgotten, or over (then when and why)."""
    view = find_lease(state, lease_id, state.clock_ms)
    if view is None and (gone := state.absences.get(lease_id)) is not None:
        whose = (gone.id, gone.namespace, gone.resource, gone.holder)
        view = view_ended_lease(state, EndedLease(*whose, 0, 0, gone.session_id, gone.ended_ms, gone.reason, ()))
    if view is None or view.namespace != namespace:
        return lease_not_found(lease_id, namespace)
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


def lease_not_found(lease_id: str, namespace: str) -> Refused:
    why = f"no lease {lease_id!r} in namespace {namespace!r}: it never existed here, or ended too long ago"
    return Refused(Reason.LEASE_NOT_FOUND, why, "lease_id")


def refuse_ended_session(state: State, session_id: str, namespace: str) -> Refused:
    view = find_session(state, session_id, state.clock_ms)
    if view is None or view.namespace != namespace:
        return Refused(
            Reason.SESSION_NOT_FOUND,
            f"no session {session_id!r} in namespace {namespace!r}: it never existed here, or ended too long ago",
            "session_id",
        )
    ago = format_remaining(state.clock_ms - view.ended_ms)
    return Refused(
        Reason.SESSION_ENDED,
        f"session {session_id!r} ended {ago} ago ({view.end_reason}); open a new one",
        "session_id",
        metadata=(("ended_ms", str(view.ended_ms)), ("end_reason", view.end_reason)),
    )
