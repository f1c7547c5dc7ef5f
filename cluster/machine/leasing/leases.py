"""Applies the operations on leases and sessions: acquiring, renewing, releasing and ending them.

The *sweep* is the step before each batch of operations that ends whatever has expired.

Invariants (I1):
- A lease expires only in a sweep. Until then it can be renewed, even after its deadline. Afterwards a renewal is
  refused, and the refusal states when and why the lease ended, if that is still on record.
- An operation that was delayed in transit never undoes anything that was acknowledged in the meantime. This applies to
  a renewal with a shorter TTL, and (with a tolerance of `ENTRY_LAG_MS`) to the release of all of a holder's leases.
- When a session ends, all reads and writes immediately treat its leases as ended. Each batch removes only a limited
  number of them, so a session with a hundred thousand leases does not stall the cluster.
- A kept (permanent) resource is never cleaned. Its other leases continue, and its record is removed when its last lease
  or hold ends.
"""

from collections.abc import Callable
from functools import lru_cache

from msgspec.structs import replace

from garbagetruck.base.durations import format_remaining
from garbagetruck.base.kinds import HEARTBEAT, HEARTBEAT_TTL_MS_MAX, TICKET
from garbagetruck.base.plurals import counted
from garbagetruck.cluster.machine import erasure_marks
from garbagetruck.cluster.machine.holders import lockouts, overdue, witnesses
from garbagetruck.cluster.machine.holders.brakes import brakes, departures
from garbagetruck.cluster.machine.keeping import keeps
from garbagetruck.cluster.machine.leasing import comebacks
from garbagetruck.cluster.machine.records import (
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
    endings,
    sentences,
)
from garbagetruck.cluster.machine.records.operations import (
    AcquireLease,
    Caller,
    CloseSession,
    OpenSession,
    ReleaseHolder,
    ReleaseLeases,
    RenewLeases,
    RenewSessions,
)
from garbagetruck.cluster.machine.records.outcomes import (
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
    build_quota_refusal,
)
from garbagetruck.cluster.machine.records.sentences import NOTHING, Sentence
from garbagetruck.cluster.machine.resources import protections, resources
from garbagetruck.cluster.machine.state import State, kinds, transitions
from garbagetruck.cluster.machine.state.indexes import TimerKind
from garbagetruck.cluster.machine.targets import stores

# -- Leases ------------------------------------------------------------------------------------------------------------

ENTRY_LAG_MS = 1_500
"""The clock tolerance with which `ReleaseHolder` decides whether a lease is older than the release request.

A lease that was acquired up to this long after the request was received is still released, because the receiving node's
clock may lag. A renewal that would shorten a lease gets a similar age check, but without a tolerance, because failing
to shorten a lease is harmless.
"""
RAISE_IT = "or raise the limit with `namespace set`"
RELEASE_OR_RAISE = f"release leases, {RAISE_IT}"
RELEASES = (EndReason.RELEASED, EndReason.KEPT)
# These aliases speed up hot paths: in Python 3.11, looking up an enum member is as slow as calling a function.
_ACTIVE = LeaseState.ACTIVE
_ACQUIRED = EventType.LEASE_ACQUIRED
_EXPIRED = EventType.LEASE_EXPIRED
_RELEASED = EventType.LEASE_RELEASED
_NO_KIND = (None, Renewal.UNRECORDED)
_intern_int: Callable[[int], int] = lru_cache(maxsize=16)(int)
"""A cache that returns one shared object for equal integers, which saves 32 bytes for each integer a lease stores."""


def acquire(state: State, operation: AcquireLease) -> LeaseGranted | Refused:
    """Grant a new lease on a resource, creating the resource if necessary, or return a refusal."""
    if refusal := _check_lease_id_and_session(state, operation):
        return refusal
    was_lost = operation.lost_generation and comebacks.replaces_lease_lost_in_restore(state, operation)
    if was_lost:
        _forget_superseded_resources(state, operation)
    is_back = comebacks.is_comeback(state, operation)
    is_admitted = not is_back and operation.ticket_id != "" and comebacks.is_admitted_by_ticket(state, operation)
    bypasses_limits = is_back or is_admitted
    quota_refusal = None if bypasses_limits else _check_lease_quotas(state, operation)
    erasure_refusal = None
    if state.erasures.rows:
        erasure_refusal = erasure_marks.refuse_acquire(state, operation, replaces_lost_lease=is_back or bool(was_lost))
    if (
        refusal := erasure_refusal
        or quota_refusal
        or resources.check_acquire(state, operation, is_back=bypasses_limits)
    ):
        return refusal
    session = state.sessions.get(operation.session_id) if operation.session_id else None
    caller = operation.caller
    if session is not None:
        session = renew_session(state, session, caller)
    elif caller is not None:
        lockouts.record_accepted_call(state, operation.lease_id, caller)
    namespace = state.namespaces.rows[operation.namespace].name  # reuse the stored string, to save memory
    holder = session.holder if session is not None else state.holders.intern(namespace, operation.holder)
    kind, renewal = kinds.kind_for_new_lease(state, operation) if state.features.lease_kinds else _NO_KIND
    lease = Lease(
        id=operation.lease_id,
        namespace=namespace,
        resource=operation.resource,
        holder=holder,
        token=state.issue_fencing_token(),
        ttl_ms=session.ttl_ms if session is not None else _intern_int(operation.ttl_ms),
        deadline_ms=0 if session is not None else _intern_int(state.clock_ms + operation.ttl_ms),
        session_id=session.id if session is not None else "",
        created_ms=state.clock_ms,
        labels=operation.labels,
        kind=kind,
        renewal=renewal,
    )
    resource = resources.attach_lease(state, operation, lease)
    state.add_lease(lease)
    if was_lost:
        keeps.add_targets_to_kept_name(state, resource)
    if operation.cleanup is not None and state.features.stores:
        stores.record_handler_use(state, (operation.cleanup, *operation.later))
    _emit_lease_event(state, _ACQUIRED, lease)
    if is_back:
        _mark_expired_lease_as_replaced(state, lease, resource)
    elif is_admitted:
        comebacks.record_ticket_admission(state, operation.ticket_id, lease)
    if operation.renewed:
        state.record_renewer(lease.namespace, lease.holder)
        if state.features.causes and not kind:
            resource = transitions.mark_renewed(state, state.resources[resource.key], lease.token)
    brakes.record_holder_return(state, namespace, holder)
    return _build_acquire_response(state, view_lease(state, lease, state.clock_ms), resource)


def _mark_expired_lease_as_replaced(state: State, lease: Lease, resource: Resource) -> None:
    """Record that the new `lease` has replaced its holder's expired lease.

    An acquire that replaces an expired lease is exempt from quotas. The record ensures that each expired lease gives
    this exemption only once.
    """
    expired_id = comebacks.find_expired_lease_id(state, resource.key, resource.generation, lease.holder)
    if expired_id in state.leases:
        end_lease_of_ended_session(state, state.leases[expired_id])
    comebacks.record_lease_reacquired(state, lease, expired_id)


def _build_acquire_response(state: State, lease: LeaseView, resource: Resource | None) -> LeaseGranted:
    """Build the response to an acquire, including whether the resource is permanent or contains something permanent."""
    if resource is None or not state.features.generations:
        return LeaseGranted(lease)
    kept, contains_kept = keeps.get_kept_flags(state, resource)
    return LeaseGranted(lease, resource.generation, kept, contains_kept)


def _check_lease_id_and_session(state: State, operation: AcquireLease) -> Refused | None:
    """Return a refusal if the lease id is taken, or the session has ended or belongs to another holder. Else None."""
    if operation.lease_id in state.leases.rows or operation.lease_id in state.ended_leases.rows:
        return Refused(
            Reason.LEASE_ID_TAKEN, "the randomly generated lease id is already in use; try again", "lease_id", 0
        )
    if operation.session_id:
        session = state.sessions.get(operation.session_id)
        if session is None or session.namespace != operation.namespace:
            return build_ended_session_refusal(state, operation.session_id, operation.namespace)
        if operation.holder and session.holder != operation.holder:
            return Refused(
                Reason.HOLDER_MISMATCH,
                f"session {session.id!r} belongs to {session.holder!r}, not to {operation.holder!r}",
                "holder",
            )
    return None


def _check_lease_quotas(state: State, operation: AcquireLease) -> Refused | None:
    """Return a refusal if the cluster is overloaded, or the new lease would exceed a quota. Otherwise return None.

    The check is skipped if the requested generation of the resource can no longer be leased. The holder then learns
    that the generation is gone, and stops retrying.
    """
    if comebacks.is_too_late_to_reacquire(state, (operation.namespace, operation.resource), operation.generation):
        return None
    if operation.only_comeback:
        return comebacks.NO_ROOM
    namespace = state.namespaces.rows[operation.namespace]
    holder = state.sessions[operation.session_id].holder if operation.session_id else operation.holder
    if state.lease_tokens.counts.get(operation.namespace, 0) >= namespace.limits.leases_max:
        return build_quota_refusal(
            f"namespace {namespace.name!r}", "leases_max", namespace.limits.leases_max, RELEASE_OR_RAISE
        )
    lease_count = state.leases_by_holder.count((operation.namespace, holder))
    if (
        lease_count >= namespace.limits.leases_per_holder_max
        and kinds.kind_for_new_lease(state, operation)[0] is not TICKET
    ):
        return build_quota_refusal(
            f"holder {holder!r}", "leases_per_holder_max", namespace.limits.leases_per_holder_max, RELEASE_OR_RAISE
        )
    return None


def _forget_superseded_resources(state: State, operation: AcquireLease) -> None:
    """Forget outdated resources that a restore brought back, and whose cleanups would delete this holder's data (I9).

    Before the restore, the holder had a lease on a newer generation (`lost_generation`), which the backup lacks. That
    generation owned the requested name and targets. So any resource that owns them in the backup is outdated: it had
    already been removed. Such resources are forgotten even if the acquire is then refused (I12). They can be forgotten
    only while cleanups are still suspended after the restore.

    A resource is not forgotten if it has been leased or marked for erasure more recently, has a hold, or is in another
    namespace. If a resource that stays has a different name than the requested one, the holder's lease cannot protect
    its target. That resource therefore gets a hold.

    A lease that only protects may have been a guest's, so it proves nothing about the owner of its target. And an
    owner that only protects deletes nothing, so it stays, and becomes a guest.
    """
    generation = operation.lost_generation
    key = (operation.namespace, operation.resource)
    cleanups = (operation.cleanup, *operation.later) if operation.cleanup and not operation.only_protects else ()
    targets = [each.target for each in cleanups if not protections.may_take_back(state, operation, each.target)]
    owners = [owner.key for target in targets for owner in resources.find_overlapping_owners(state, target)]
    for each_key in dict.fromkeys((key, *owners)):
        if (other := state.resources.get(each_key)) is not None:
            is_newer = max(other.fencing_token, other.erasure_id) >= generation
            is_erased_since = other.erasure_id and other.erased_in == state.incarnation
            if other.namespace != operation.namespace or is_newer or is_erased_since or other.holds:
                if each_key != key:
                    lockouts.place_hold_for_displaced_holder(state, other)
                continue
            for lease_id in erasure_marks.list_leases(state, other):
                remove_lease(state, state.leases[lease_id], EndReason.RESOURCE_FORGOTTEN)
            if other.erasure_id:  # It had ended before the newer generation began, but the backup does not say how.
                state.erasures.pop(each_key)
            resources.forget(state, other, sentences.describe_replaced_generation(generation))
        state.embargoes.discard(each_key)


def respond_to_retried_acquire(state: State, operation: AcquireLease, lease_id: str, first_ms: int) -> LeaseGranted:
    """Respond to a retried acquire with the lease that the first request created.

    The response shows the lease's current state, because the client measures the remaining time from its latest
    request.
    """
    view = find_lease(state, lease_id, state.clock_ms)
    if view is None:  # the lease has ended, and its record has been evicted
        ended = EndedLease(
            id=lease_id,
            namespace=operation.namespace,
            resource=operation.resource,
            holder=operation.holder,
            token=0,
            ttl_ms=operation.ttl_ms,
            session_id=operation.session_id,
            ended_ms=first_ms,
            reason=EndReason.RELEASED,
            labels=operation.labels,
        )
        view = view_ended_lease(state, ended)
    is_active = view.state is _ACTIVE
    if is_active and view.session_id in state.overdue.rows:
        view = replace(view, remaining_ms=overdue.promised_remaining_ms(state, view.session_id))
    resource = state.resources[operation.namespace, operation.resource] if is_active else None
    return _build_acquire_response(state, comebacks.view_lease_for_holder(state, view), resource)


def renew(state: State, operation: RenewLeases) -> LeasesRenewed:
    """Renew leases. This is the hottest path, so the loop avoids function calls for leases without a session."""
    remaining: list[int] = []
    refusals: list[tuple[int, Refused]] = []
    prolonged: dict[str, Lease] = {}
    leases = state.leases.rows
    namespace = operation.namespace
    clock_ms = state.clock_ms
    is_brake_waiting = brakes.is_waiting_for_holders(state, namespace)
    renewers = brakes.known_renewing_holders(state, namespace)
    caller = operation.caller
    lockout_records = state.lockouts.rows
    erased = erasure_marks.check_renewals(state, operation) if state.erasures.rows else {}
    has_kinds = state.features.lease_kinds
    certificate_expiry_ms = caller.expires_unix_ms if caller is not None and caller.expires_unix_ms else None
    latest_ttl_ms = 0
    deadline_ms = 0
    holder = ""
    for position, lease_id in enumerate(operation.lease_ids):
        lease = leases.get(lease_id)
        if lease is None or lease.namespace != namespace or lease.session_id or lease_id in erased:
            answer = erased.get(lease_id) or _renew_through_session(state, lease_id, namespace, caller)
            if isinstance(answer, Refused):
                refusals.append((position, answer))
                answer = -1
            remaining.append(answer)
            continue
        ttl_ms = operation.ttl_ms or lease.ttl_ms
        if ttl_ms != latest_ttl_ms:  # leases with the same TTL reuse one `int` object as their deadline
            latest_ttl_ms = ttl_ms
            deadline_ms = clock_ms + ttl_ms
        if deadline_ms < lease.deadline_ms:
            if _was_received_before_change(state, operation, lease.deadline_ms - lease.ttl_ms, 0):
                remaining.append(lease.deadline_ms - clock_ms)
                continue
            # The deadline moves earlier, so the existing timer would fire too late.
            state.timers.schedule(deadline_ms + 1, TimerKind.LEASE, lease_id, namespace)
        remaining.append(ttl_ms)
        if (lease.kind is not HEARTBEAT or ttl_ms > HEARTBEAT_TTL_MS_MAX) and has_kinds:
            lease = kinds.update_kind_on_renewal(state, lease, ttl_ms)
        prolonged[lease_id] = replace(lease, ttl_ms=ttl_ms, deadline_ms=deadline_ms)
        # Update the lease's record of when the caller's certificate expires, if that record is out of date. If the
        # caller has no certificate, the lease must have no record at all. A record can also note a refused call. Its
        # expiry is then 0, so it always counts as out of date, and this renewal clears the refusal.
        lockout = lockout_records.get(lease_id)
        recorded_expiry_ms = None if lockout is None else lockout.expires_unix_ms
        if recorded_expiry_ms != certificate_expiry_ms:
            lockouts.record_accepted_call(state, lease.id, caller)
        if lease.holder != holder:
            holder = lease.holder
            if renewers is not None and holder not in renewers:
                state.record_renewer(namespace, holder)
            if is_brake_waiting:
                brakes.record_holder_return(state, namespace, holder)
    state.leases.prolong(prolonged)
    return LeasesRenewed(tuple(remaining), tuple(refusals))


def _was_received_before_change(
    state: State, operation: RenewLeases | ReleaseHolder, applied_ms: int, tolerance_ms: int
) -> bool:
    """Return True if the operation is older than a change that was applied at `applied_ms`.

    The operation counts as older if a node received it more than `tolerance_ms` before that time.
    """
    return state.features.delay_checks and operation.entered_ms + tolerance_ms < applied_ms


def _renew_through_session(state: State, lease_id: str, namespace: str, caller: Caller | None) -> int | Refused:
    """Renew a lease by renewing its session, and return the session's TTL. Return a refusal if the lease has ended."""
    lease = state.leases.get(lease_id)
    session = state.sessions.get(lease.session_id) if lease is not None else None
    if lease is None or lease.namespace != namespace or session is None:
        return build_ended_lease_refusal(state, lease_id, namespace)
    return renew_session(state, session, caller).ttl_ms


def release(state: State, operation: ReleaseLeases) -> LeasesReleased:
    """Release the given leases. Return how many were released, and a refusal for each of the others."""
    released = 0
    refusals: list[tuple[int, Refused]] = []
    for position, lease_id in enumerate(operation.lease_ids):
        refusal = _release_by_id(state, lease_id, operation)
        if refusal is None:
            released += 1
        else:
            refusals.append((position, refusal))
    return LeasesReleased(released, tuple(refusals))


def _release_by_id(state: State, lease_id: str, operation: ReleaseLeases) -> Refused | None:
    """Release one lease. Return None on success, or the refusal."""
    lease = state.leases.rows.get(lease_id)
    if (
        lease is None
        or lease.namespace != operation.namespace
        or (lease.session_id and has_session_ended(state, lease))
    ):
        ended = state.ended_leases.get(lease_id)
        if ended is not None and ended.namespace == operation.namespace and ended.reason in RELEASES:
            # Releasing is idempotent, unless the repeated request adds `keep_resource`.
            return _check_repeated_release(state, ended, keep=operation.keep_resource)
        return build_ended_lease_refusal(state, lease_id, operation.namespace)
    if operation.keep_resource and state.erasures.rows and (refusal := erasure_marks.check_lease(state, lease)):
        return refusal
    if operation.keep_resource and not state.features.keep_while_in_use:
        if refusal := _check_keep_at_old_feature_level(state, lease):
            return refusal
        for each in _other_leases_of_ended_sessions(state, lease):
            end_lease_of_ended_session(state, each)
    if operation.moved_away and not erasure_marks.is_set_aside(state, lease):
        transitions.mark_moved(state, state.resources[lease.namespace, lease.resource], kept_as=operation.kept_as)
    reason = EndReason.KEPT if operation.keep_resource and state.features.lease_history else EndReason.RELEASED
    _end_as_released(state, lease, operation, reason, keep=operation.keep_resource)
    return None


def release_holder(state: State, operation: ReleaseHolder) -> LeasesReleased:
    """Release a limited number of a holder's leases, oldest first, and report how many remain.

    A request may be applied long after a node received it. Leases that were acquired more than `ENTRY_LAG_MS` after its
    receipt are not released, because the caller cannot have meant them.
    """
    key = (operation.namespace, operation.holder)
    limit = min(operation.limit, state.bounds.expirations_per_batch_max)
    chosen: list[str] = []
    includes_all = True
    for lease_id in state.leases_by_holder.values(key):
        if _was_received_before_change(state, operation, state.leases.rows[lease_id].created_ms, ENTRY_LAG_MS):
            break  # this lease and all following ones are newer than the request
        if len(chosen) == limit:
            includes_all = False
            break
        chosen.append(lease_id)
    released = 0
    for lease_id in chosen:
        lease = state.leases.rows[lease_id]
        if has_session_ended(state, lease):
            end_lease_of_ended_session(state, lease)  # the lease's session has ended, so this is not a release
        else:
            _end_as_released(state, lease, operation, EndReason.RELEASED)
            released += 1
    # If only leases newer than the request are left, report 0. Otherwise a caller that repeats the request until
    # none remain would release those, too.
    remaining = 0 if includes_all else state.leases_by_holder.count(key)
    return LeasesReleased(released, (), remaining)


def _end_as_released(
    state: State, lease: Lease, operation: ReleaseLeases | ReleaseHolder, reason: EndReason, *, keep: bool = False
) -> None:
    """End a lease that is released, either by its holder or by somebody else.

    If somebody else releases it, the holder may still rely on the lease until its deadline, so that deadline is
    recorded. It is not recorded for a ticket, because no program relies on a ticket's deadline.
    """
    relied_until_ms = 0
    detail = NOTHING
    why = endings.RELEASED
    is_unanswered = isinstance(operation, ReleaseLeases) and operation.unanswered
    if operation.on_behalf:
        is_ticket = state.features.lease_kinds and kinds.kind_of(state, lease) is TICKET
        relied_until_ms = state.clock_ms if is_ticket else _promised_deadline_ms(state, lease)
        detail = sentences.describe_released_on_behalf(reason, operation.actor, operation.reason)
        if not is_unanswered:
            why = Why(Cause.REVOKED, operation.actor, operation.reason)
    end_lease(state, lease, reason, why, keep_resource=keep, relied_until_ms=relied_until_ms, detail=detail)
    if is_unanswered:
        comebacks.record_lost_lease(state, lease, reason, state.clock_ms, may_return=True)


def _promised_deadline_ms(state: State, lease: Lease) -> int:
    """Return the time until which the holder of an active lease was promised that the lease would last."""
    return (
        overdue.promised_deadline_ms(state, state.sessions[lease.session_id]) if lease.session_id else lease.deadline_ms
    )


def end_lease_of_ended_session(state: State, lease: Lease) -> None:
    """End a lease whose session has ended, using the session's end time and reason."""
    ended_session = state.draining[lease.session_id]
    reason = EndReason.SESSION_EXPIRED
    why = endings.EXPIRED
    if ended_session.reason is not EndReason.EXPIRED:
        reason = EndReason.SESSION_CLOSED
        why = Why(Cause.REVOKED, ended_session.actor) if ended_session.relied_until_ms else endings.RELEASED
    if ended_session.was_silent:
        # The operator closed the session only to stop waiting for a silent holder. So the resource gets the same
        # protection as if the lease had expired.
        why = Why(Cause.EXPIRED, ended_session.actor)
        lockouts.hold_if_locked_out(state, lease)
        witnesses.record_holder_death(state, lease)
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
    if state.lockouts.rows and reason in EXPIRY:
        lockouts.hold_if_locked_out(state, lease)
    # Determine the lease's kind before the lease is removed. `kind_of` may read the resource, and the resource may be
    # removed together with its last lease.
    kind = lease.kind or kinds.kind_of(state, lease)
    if kind is HEARTBEAT and reason in EXPIRY:
        witnesses.record_holder_death(state, lease)
    remove_lease(state, lease, reason, ended_ms=ended_ms, detail=detail)
    resources.detach_lease(
        state, lease, LeaseEnds(lease.holder, reason in EXPIRY, relied_until_ms), why, keep=keep_resource
    )
    if reason in EXPIRY or relied_until_ms:
        ended_ms = state.clock_ms if ended_ms < 0 else ended_ms
        comebacks.record_lost_lease(state, lease, reason, ended_ms, may_return=reason in EXPIRY)
    if reason in EXPIRY and not brakes.is_timer(state, lease):
        brakes.record_lease_expiry(state, lease, kind)


def remove_lease(
    state: State, lease: Lease, reason: EndReason, *, ended_ms: int = -1, detail: Sentence = NOTHING
) -> None:
    """Remove a lease, record its end and emit an event. The caller must update the lease's resource.

    The event's `detail` defaults to the text for `reason`.
    """
    state.drop_lease(lease)
    if state.lockouts.rows:
        lockouts.remove_lease_lockout_records(state, lease)
    ended_ms = state.clock_ms if ended_ms < 0 else ended_ms
    state.ended_leases.put_and_evict(
        lease.id, _build_ended_lease(state, lease, reason, ended_ms), state.bounds.ended_leases_max
    )
    kind = _EXPIRED if reason in EXPIRY else _RELEASED
    _emit_lease_event(state, kind, lease, detail or sentences.END_REASONS[reason])


def _emit_lease_event(state: State, kind: EventType, lease: Lease, detail: Sentence = NOTHING) -> None:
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
# A release with `keep_resource` makes the resource permanent. Without `Features.keep_while_in_use`, this is allowed
# only for the resource's last lease, and only if the resource has no hold.

UNSWEPT_OTHERS_MAX = 32
"""Limits how many of a resource's other leases are examined when one lease is released with `keep_resource`.

They are examined in order to end those whose session has ended. If the resource has more other leases than this, none
is examined, and the regular expiry (`sweep`) ends them later. The limit is needed because one batch may keep a thousand
resources, and its work delays every other request.
"""


def _other_leases_of_ended_sessions(state: State, lease: Lease) -> list[Lease]:
    """Return the other leases on this lease's resource whose sessions have ended.

    Return an empty list if the resource has more than `UNSWEPT_OTHERS_MAX` other leases.
    """
    leases = state.resources[(lease.namespace, lease.resource)].leases
    if not state.features.keep_before_sweep or len(leases) - 1 > UNSWEPT_OTHERS_MAX:
        return []
    others = [state.leases.rows[each] for each in leases if each != lease.id]
    return [each for each in others if has_session_ended(state, each)]


def _check_keep_at_old_feature_level(state: State, lease: Lease) -> Refused | None:
    """Return a refusal if other leases or a hold prevent making the resource permanent, otherwise None.

    This restriction applies only while the cluster has not yet enabled `Features.keep_while_in_use`.
    """
    resource = state.resources[(lease.namespace, lease.resource)]
    others = len(resource.leases) - 1 - len(_other_leases_of_ended_sessions(state, lease))
    if others:
        return Refused(
            Reason.RESOURCE_HAS_OTHER_HOLDERS,
            f"resource {resource.name!r} has {counted(others, 'other lease')}; "
            "only the release of its last lease may keep it",
            "keep_resource",
        )
    if resource.holds:
        return Refused(
            Reason.HOLD_CONFLICT,
            f"resource {resource.name!r} is held ({resource.holds[0].id!r}); remove the hold before keeping it",
            "keep_resource",
        )
    return None


def _check_repeated_release(state: State, ended: EndedLease, *, keep: bool) -> Refused | None:
    """Return a refusal if a repeated release asks for `keep_resource` although the first did not, otherwise None."""
    if not keep or ended.reason is EndReason.KEPT:
        return None
    key = (ended.namespace, ended.resource)
    record = state.resources.get(key) or state.tombstones.get(key)
    # Older versions did not record whether the release made the resource permanent. Assume that it did if neither
    # the resource nor a record of its cleanup (a tombstone) remains for that generation.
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
    """Open a new session for a holder, or return a refusal if its id is taken or a limit is reached."""
    limits = state.namespaces.rows[operation.namespace].limits
    if find_session(state, operation.session_id, state.clock_ms) is not None:
        return Refused(
            Reason.SESSION_ID_TAKEN, "the randomly generated session id is already in use; try again", "session_id", 0
        )
    is_back = comebacks.is_comeback(state, operation)
    is_admitted = not is_back and comebacks.is_admitted_by_ticket(state, operation)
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
        comebacks.record_ticket_admission(state, operation.ticket_id, session)
    lockouts.record_accepted_call(state, lockouts.session_key(session.id), operation.caller)
    state.emit(EventType.SESSION_OPENED, session.namespace, session_id=session.id, holder=session.holder)
    if brakes.known_renewing_holders(state, session.namespace) is not None:
        state.record_renewer(session.namespace, session.holder)
    brakes.record_holder_return(state, session.namespace, session.holder)
    return SessionOpened(view_session(state, session, state.clock_ms))


def respond_to_retried_open(state: State, operation: OpenSession, session_id: str, first_ms: int) -> SessionOpened:
    """Respond to a retried `OpenSession` with the current state of the session that the first request opened."""
    ended = EndedSession(
        session_id, operation.namespace, operation.holder, operation.ttl_ms, first_ms, EndReason.RELEASED
    )
    view = find_session(state, session_id, state.clock_ms) or view_ended_session(state, ended)
    if session_id in state.overdue.rows:
        view = replace(view, remaining_ms=overdue.promised_remaining_ms(state, session_id))
    return SessionOpened(view)


def renew_session(state: State, session: Session, caller: Caller | None) -> Session:
    """Extend a session's deadline to one full TTL from now, and return the updated session."""
    if state.lockouts.rows or (caller is not None and caller.expires_unix_ms):
        lockouts.record_accepted_call(state, lockouts.session_key(session.id), caller)
    renewers = brakes.known_renewing_holders(state, session.namespace)
    if renewers is not None and session.holder not in renewers:
        state.record_renewer(session.namespace, session.holder)
    if brakes.is_waiting_for_holders(state, session.namespace):
        brakes.record_holder_return(state, session.namespace, session.holder)
    deadline_ms = state.clock_ms + session.ttl_ms
    if session.id in state.streams.rows:
        departures.record_if_heartbeat_late(state, session)
    if state.overdue.rows and state.overdue.discard(session.id):
        # The session had outlived its TTL, so its timer may be set to the end of the long wait for silent holders.
        # That would be too late for the new deadline.
        state.timers.schedule(deadline_ms + 1, TimerKind.SESSION, session.id, session.namespace)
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
            refusals.append((position, build_ended_session_refusal(state, session_id, namespace)))
            remaining.append(-1)
        elif operation.by_stream:
            remaining.append(overdue.renew_by_stream(state, session))
        else:
            remaining.append(renew_session(state, session, caller).ttl_ms)
            if operation.stream_id:
                departures.record_stream_opened(state, session, operation)
    return SessionsRenewed(tuple(remaining), tuple(refusals))


def close_session(state: State, operation: CloseSession) -> SessionClosed | Refused:
    """Close a session, which ends all of its leases. Closing a session that is already closed succeeds."""
    session = state.sessions.get(operation.session_id)
    if session is None or session.namespace != operation.namespace:
        view = find_session(state, operation.session_id, state.clock_ms)
        closed = view is not None and view.end_reason == EndReason.RELEASED.value
        if view is not None and closed and view.namespace == operation.namespace:
            return SessionClosed(0)  # closing is idempotent
        return build_ended_session_refusal(state, operation.session_id, operation.namespace)
    since_ms = operation.if_silent_since_ms
    if since_ms is not None and (refusal := overdue.refuse_unless_silent(state, session, since_ms)):
        return refusal
    lease_count = state.leases_by_session.count(session.id)
    if (
        state.features.departures
        and brakes.is_waiting_for_holders(state, session.namespace)
        and not operation.on_behalf
    ):
        brakes.record_holder_return(state, session.namespace, session.holder)
    if operation.on_behalf:
        departures.record_exit_by_operator(state, session)
    relied_until_ms = overdue.promised_deadline_ms(state, session) if operation.on_behalf else 0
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
        lockouts.record_refusal_at_session_end(state, session, heard_ms)
        departures.record_session_end(state, session, heard_ms)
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
    state.streams.discard(ended.id)
    state.lockouts.discard(lockouts.session_key(ended.id))
    state.ended_sessions.put_and_evict(ended.id, ended, state.bounds.ended_sessions_max)


# -- Views: computed when read, never stored ---------------------------------------------------------------------------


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
        state=_ACTIVE,
        end_reason="",
        ended_ms=0,
        labels=lease.labels,
        created_ms=lease.created_ms,
        renewed_ms=deadline_ms - lease.ttl_ms if overdue_session is None else overdue_session.heard_ms,
        kind=lease.kind or kinds.kind_of(state, lease),
    )


def _build_ended_lease(state: State, lease: Lease, reason: EndReason, ended_ms: int) -> EndedLease:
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
    return _build_ended_lease(state, lease, reason, session.ended_ms)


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
