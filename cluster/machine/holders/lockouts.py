"""Protects the resources of holders that are locked out: holders that the cluster itself keeps from renewing (I12).

A holder whose grant or certificate is rejected seems dead, but may still be running. When its lease expires, the
resource therefore gets a hold instead of being cleaned. Three facts show that a holder may be locked out:
- A call was refused. The refusal applies to the lease or session that the call named, or to all leases of certain
  holders that have not been renewed since.
- The certificate of the holder's last accepted call has expired. Such a holder cannot even connect.
- A node has reported that holders could not connect to it, and the lease has not been renewed since.

An accepted renewal overrides these facts. Their only effect is a hold, so a stranger who sends a refused call with a
known lease or session id can at worst prevent a deletion. Only an operator removes the hold. A new lease under the same
holder name does not remove it, because that lease may belong to another process.

These refused calls place a hold immediately:
- A call of a holder whose lease has already expired, or that tries to lease its orphan again.
- A release with `keep_resource`. The hold cannot wait for the lease to expire, because the lease may still be renewed,
  or may end with its session.
- A call that repeats a lease or keep that a restore has lost. If the restore has also lost the resource, the hold is
  *awaited*: it is placed when the resource is registered again.

Each fact is stored as a `Lockout` record. Its key is either a lease id, or contains a control
character so that it cannot collide with an id. A record is removed with its lease, its session, or its holder's last
lease. The few records that cover many holders are never removed, but have no effect on newer leases. There is one such
record for each `LockoutCause`, and one for each holder name prefix of a refused grant.
"""

from collections.abc import Iterator
from itertools import islice

from garbagetruck.cluster.machine import lost_writes
from garbagetruck.cluster.machine.records import (
    EXPIRY,
    KEEP_REFUSED_HOLD,
    REFUSED_HOLD,
    AwaitedHold,
    EndedLease,
    EndedSession,
    EventType,
    Hold,
    Lease,
    Lockout,
    LockoutCause,
    Resource,
    ResourceKey,
    Session,
    sentences,
)
from garbagetruck.cluster.machine.records.operations import Caller, NoteRefusal
from garbagetruck.cluster.machine.records.outcomes import Acknowledged
from garbagetruck.cluster.machine.state import OFF_MS_MAX, State, kinds, to_wall_clock_ms, transitions

LATE_REFUSAL_MS_MAX = 60_000
"""If access control refuses a holder within this time after its lease ended, the resource can still get a hold.

The reason is that the refused call may have been in transit when the lease ended. See `_find_expired_leases` for the
exceptions.
"""
LATE_LEASES_MAX = 5_000
"""How many recently ended leases are searched to find those of a caller that access control has refused."""
RECORD_UPDATE_INTERVAL_MS = 1_000
"""The minimum interval between two updates of the refusal record for a holder, or for a prefix of holder names.

Such a record covers only leases that were last renewed before the refusal, so repeated refusals have to update it.
"""
TIMERS_MS_MAX = 86_400_000
"""How long timer leases are protected after a node has reported that its API certificate is invalid.

If a timer expires within this time after the latest report, its resource can get a hold instead of being cleaned.
"""
AWAITED_HOLDS_MAX = 20_000
"""The most pending holds for resources that a restore has lost, and that no holder has registered again yet.

Beyond this, the oldest are dropped.
"""
AUTHORITY_MISSING = 1
"""A special value of `expires_unix_ms`, which means that the CA of the client's certificate has been removed."""


def session_key(session_id: str) -> str:
    """Return a session's key in `State.lockouts`.

    The record under that key says that the session's calls were refused, or when its certificate expires.
    """
    return f"\n{session_id}"


def _holder_key(namespace: str, holder: str) -> str:
    """Return the key in `State.lockouts` of the refusal record that covers all leases of one holder."""
    return f"{namespace}\n{holder}"


def _prefix_key(namespace: str, prefix: str) -> str:
    """Return the key in `State.lockouts` of the refusal record for all holders whose names start with `prefix`."""
    return f"{namespace}\n\n{prefix}"


def _latest_prefix_refusal_key(namespace: str) -> str:
    """Return the key in `State.lockouts` that holds a copy of the namespace's latest refusal of a holder name prefix.

    The copy saves time when a lease expires. If it shows no recent refusal, the prefixes of the holder's name do not
    each have to be looked up.
    """
    return _prefix_key(namespace, "\n")


def _connection_failure_key(cause: LockoutCause) -> str:
    """Return the key in `State.lockouts` of the record that holders could not connect for this cause."""
    return _prefix_key("", cause.value)


def on_call_accepted(state: State, key: str, caller: Caller | None) -> None:
    """Record an accepted call: clear any refusal under `key`, and store when the caller's certificate expires."""
    if caller is None or not caller.expires_unix_ms:
        state.lockouts.discard(key)
        return
    record = Lockout(key, caller.expires_unix_ms)
    if record != state.lockouts.rows.get(key):
        state.lockouts.put(key, record)


# -- Refusals ----------------------------------------------------------------------------------------------------------


def note_refusal(state: State, refusal: NoteRefusal) -> Acknowledged:
    """Record that access control refused a call, for each lease, session and holder that the call named.

    Also place a hold on each resource that needs protection immediately.
    """
    why = sentences.describe_holder_refused(refusal.grant)
    for key, subject in _find_keys_without_refusal_record(state, refusal):
        state.lockouts.put(key, Lockout(key, 0, state.clock_ms, refusal.grant))
        event_type = EventType.HOLDER_REFUSED
        namespace = refusal.namespace
        if subject is None:
            state.emit(event_type, namespace, holder=refusal.holder, detail=why)
        elif isinstance(subject, Lease):
            state.emit(event_type, namespace, subject.resource, lease_id=subject.id, holder=subject.holder, detail=why)
        else:
            state.emit(event_type, namespace, session_id=subject.id, holder=subject.holder, detail=why)
    for prefix in _find_prefixes_without_refusal_record(state, refusal):
        for key in _prefix_key(refusal.namespace, prefix), _latest_prefix_refusal_key(refusal.namespace):
            state.lockouts.put(key, Lockout(key, 0, state.clock_ms, refusal.grant))
        state.emit(EventType.HOLDER_REFUSED, refusal.namespace, holder=f"{prefix}*", detail=why)
    if refusal.cause and _should_record_connection_failure(state, refusal.cause):
        key = _connection_failure_key(refusal.cause)
        state.lockouts.put(key, Lockout(key, 0, state.clock_ms, "", refusal.cause))
    for lease, hold_id in _find_leases_needing_hold(state, refusal):
        _place_hold_for_lease(state, lease, hold_id, why)
    for awaited in _find_holds_for_lost_resources(state, refusal):
        state.awaited_holds.put_and_evict((awaited.namespace, awaited.name), awaited, AWAITED_HOLDS_MAX)
        on_resource_registered(state, (awaited.namespace, awaited.name))
    for resource, holder in _find_orphans_needing_hold(state, refusal):
        _place_hold(state, resource, REFUSED_HOLD, why, holder)
    return Acknowledged()


def would_refusal_change_state(state: State, refusal: NoteRefusal) -> bool:
    """Return True if applying this refusal with `note_refusal` would change the state."""
    if refusal.cause and _should_record_connection_failure(state, refusal.cause):
        return True
    if _find_prefixes_without_refusal_record(state, refusal) or any(_find_keys_without_refusal_record(state, refusal)):
        return True
    if any(_find_orphans_needing_hold(state, refusal)) or any(_find_holds_for_lost_resources(state, refusal)):
        return True
    leases_to_hold = _find_leases_needing_hold(state, refusal)
    return any(_find_unprotected_resource(state, lease, hold_id) for lease, hold_id in leases_to_hold)


def _find_holds_for_lost_resources(state: State, refusal: NoteRefusal) -> Iterator[AwaitedHold]:
    """Yield the pending holds to record when access control refuses a call to redo leases or keeps that a restore lost.

    Each hold is placed once its resource is registered again. A resource name can have only one pending hold, and the
    hold for a refused keep takes precedence.
    """
    if not lost_writes.is_restore_recent(state):
        return
    hold_id = KEEP_REFUSED_HOLD if refusal.keep else REFUSED_HOLD
    for name in refusal.lost:
        key = (refusal.namespace, name)
        resource = state.resources.get(key)
        awaited = state.awaited_holds.get(key)
        if resource is not None and resource.cleanup is not None:
            is_needed = _needs_hold(state, resource, hold_id)
        else:
            is_needed = awaited is None or awaited.hold_id not in (hold_id, KEEP_REFUSED_HOLD)
        if is_needed:
            yield AwaitedHold(*key, hold_id)


def on_resource_registered(state: State, key: ResourceKey) -> None:
    """Place the pending hold for this resource name (see `AwaitedHold`), if the resource exists and has a cleanup."""
    awaited = state.awaited_holds.rows.get(key)
    if awaited is None:
        return
    resource = state.resources.get(key)
    if resource is not None and resource.cleanup is not None:
        state.awaited_holds.pop(key)
        if _needs_hold(state, resource, awaited.hold_id):
            _place_hold(state, resource, awaited.hold_id, sentences.describe_lost_in_restore(), "")


def _should_record_connection_failure(state: State, cause: LockoutCause) -> bool:
    """Return True if `cause`, a reason why clients fail to connect, should be recorded now.

    It should be if there are leases to protect, and the cause has not yet been recorded at the current cluster time.
    """
    return bool(state.leases.rows) and not _find_refusal_since(state, _connection_failure_key(cause), state.clock_ms)


def _find_prefixes_without_refusal_record(state: State, refusal: NoteRefusal) -> list[str]:
    """Return the refusal's holder name prefixes that match a holder with leases, and have no recent refusal record."""
    namespace = refusal.namespace
    since_ms = state.clock_ms - RECORD_UPDATE_INTERVAL_MS
    return [
        prefix
        for prefix in refusal.prefixes
        if not _find_refusal_since(state, _prefix_key(namespace, prefix), since_ms)
        and _has_holder_with_prefix(state, namespace, prefix)
    ]


def _has_holder_with_prefix(state: State, namespace: str, prefix: str) -> bool:
    """Return True if the name of any holder with leases in the namespace starts with `prefix`."""
    if (namespace, prefix) in state.leases_by_holder:
        return True
    next_holder = islice(state.holders.after(namespace, prefix), 1)
    return any(each.startswith(prefix) for each in next_holder)


def _find_requested_resources(state: State, refusal: NoteRefusal) -> Iterator[tuple[Resource, str]]:
    """Yield (resource, holder suffix) for each existing resource that the refused call tried to acquire again.

    Only the end of the holder's name is known. A client normally learns the start of its default holder name from its
    grant, but this caller could not, because it was refused.
    """
    for name, holder_suffix in refusal.resources:
        if (resource := state.resources.get((refusal.namespace, name))) is not None:
            yield resource, holder_suffix


def _find_orphans_needing_hold(state: State, refusal: NoteRefusal) -> Iterator[tuple[Resource, str]]:
    """Yield (orphan, last holder) for each orphan that needs a hold.

    An orphan needs one because its last holder tried to lease it again, and access control refused the call.
    """
    for resource, holder_suffix in _find_requested_resources(state, refusal):
        last_holder = resource.ends.last_holder if resource.ends is not None else holder_suffix
        is_callers_orphan = not resource.leases and last_holder.endswith(holder_suffix)
        if is_callers_orphan and _needs_hold(state, resource, REFUSED_HOLD):
            yield resource, last_holder


def _find_leases_needing_hold(state: State, refusal: NoteRefusal) -> Iterator[tuple[Lease | EndedLease, str]]:
    """Yield (lease, hold id) for each lease whose resource this refusal must protect immediately.

    These are the leases that a refused release with `keep_resource` named, and the caller's leases that have already
    expired.
    """
    lease_ids_to_keep = refusal.lease_ids if refusal.keep else ()
    for lease_id in lease_ids_to_keep:
        lease = state.leases.get(lease_id) or state.ended_leases.get(lease_id)
        too_late = isinstance(lease, EndedLease) and lease.ended_ms < state.clock_ms - LATE_REFUSAL_MS_MAX
        if lease is not None and lease.namespace == refusal.namespace and not too_late:
            yield lease, KEEP_REFUSED_HOLD
    for ended in _find_expired_leases(state, refusal):
        yield ended, REFUSED_HOLD


def _find_keys_without_refusal_record(
    state: State, refusal: NoteRefusal
) -> Iterator[tuple[str, Lease | Session | EndedSession | None]]:
    """Yield (key, subject) for each record that this refusal still has to write to `State.lockouts`.

    The subject is the lease or session that the key belongs to, or None for a key that covers a whole holder.
    """
    leases = [state.leases[each] for each in refusal.lease_ids if each in state.leases]
    for resource, holder_suffix in _find_requested_resources(state, refusal):
        resource_leases = (state.leases.rows[lease_id] for lease_id in resource.leases)
        leases += [each for each in resource_leases if each.holder.endswith(holder_suffix)]
    named: dict[str, Lease | Session | EndedSession | None] = {each.id: each for each in leases if not each.session_id}
    session_ids = [*refusal.session_ids, *(each.session_id for each in leases)]
    for session_id in session_ids:
        named[session_key(session_id)] = state.sessions.get(session_id) or state.draining.get(session_id)
    for key, subject in named.items():
        if subject is not None and subject.namespace == refusal.namespace and not _find_refusal_since(state, key, 0):
            yield key, subject
    key = _holder_key(refusal.namespace, refusal.holder)
    has_leases = (refusal.namespace, refusal.holder) in state.leases_by_holder
    if has_leases and not _find_refusal_since(state, key, state.clock_ms - RECORD_UPDATE_INTERVAL_MS):
        yield key, None


def _find_expired_leases(state: State, refusal: NoteRefusal) -> Iterator[EndedLease]:
    """Yield the expired leases of a caller that access control refused, found by lease id, session id or holder name.

    Normally, only leases that expired within the last `LATE_REFUSAL_MS_MAX` are yielded. With `Features.wide_lockouts`,
    older ones are yielded too if the caller knows an id or has proved its holder name, because the grace exists to let
    such a holder return.
    """
    ended_leases = state.ended_leases.rows
    recent_ms = state.clock_ms - LATE_REFUSAL_MS_MAX
    oldest_ms = 0 if state.features.wide_lockouts else recent_ms
    found = [ended_leases[each] for each in refusal.lease_ids if each in ended_leases]
    named_session_ids = {*refusal.session_ids, *(each.session_id for each in found)}
    ended_sessions = (state.draining.get(each) or state.ended_sessions.get(each) for each in named_session_ids)
    session_ids = {each.id for each in ended_sessions if each is not None and each.ended_ms >= oldest_ms}
    if session_ids or refusal.holder or refusal.prefixes:
        for lease in islice(reversed(ended_leases.values()), LATE_LEASES_MAX):
            if lease.session_id in session_ids:
                found.append(lease)
            elif refusal.proven or lease.ended_ms >= recent_ms:
                is_refused_holder = lease.holder == refusal.holder or lease.holder.startswith(refusal.prefixes)
                if is_refused_holder:
                    found.append(lease)
    for each in found:
        if each.namespace == refusal.namespace and each.reason in EXPIRY and each.ended_ms >= oldest_ms:
            yield each


def _find_refusal_since(state: State, key: str, since_ms: int) -> Lockout | None:
    """Return the lockout record under `key` if it records a refusal at or after `since_ms`, and otherwise None."""
    record = state.lockouts.get(key)
    if record is None or record.refused_ms is None:
        return None
    return record if record.refused_ms >= since_ms else None


# -- Ends of leases and sessions ---------------------------------------------------------------------------------------


def on_lease_removed(state: State, lease: Lease) -> None:
    """Remove the lockout record of a lease that has just ended, and its holder's record if that was the last lease."""
    state.lockouts.discard(lease.id)
    if (lease.namespace, lease.holder) not in state.leases_by_holder:
        state.lockouts.discard(_holder_key(lease.namespace, lease.holder))


def record_refusal_at_session_end(state: State, session: Session, heard_ms: int) -> None:
    """When a session ends, record whether access control has refused its holder since the last renewal (`heard_ms`).

    This cannot wait until the session's leases expire, because an ended session does not store its last renewal.
    """
    key = session_key(session.id)
    if record := _find_group_refusal_record(state, session, key, heard_ms):
        state.lockouts.put(key, Lockout(key, 0, record.refused_ms, record.grant, record.cause))


def is_refused(state: State, session: Session) -> bool:
    """Return True if access control has refused the session's holder since the session's last renewal.

    If the session then expires, its resources get holds instead of being cleaned.
    """
    key = session_key(session.id)
    return bool(
        _find_refusal_since(state, key, 0)
        or _find_group_refusal_record(state, session, key, state.last_heartbeat_ms(session))
    )


def _find_group_refusal_record(state: State, subject: Lease | Session, key: str, since_ms: int) -> Lockout | None:
    """Return a record of refused calls that applies to this lease or session as part of a group, or None.

    The record must be from `since_ms` or later. The group can be the subject's holder, all holders whose names share a
    prefix, or all holders that connect in the same way.
    """
    namespace = subject.namespace
    holder = subject.holder
    own_record = state.lockouts.get(key)
    keys = [_holder_key(namespace, holder)]
    if _find_refusal_since(state, _latest_prefix_refusal_key(namespace), since_ms):
        keys += [_prefix_key(namespace, holder[:end]) for end in range(len(holder) + 1)]
    used_certificate = own_record is not None and own_record.expires_unix_ms
    if used_certificate:
        keys.append(_connection_failure_key(LockoutCause.AUTHORITY_REMOVED))
    records = (_find_refusal_since(state, each, since_ms) for each in keys)
    record = next(filter(None, records), None)
    if isinstance(subject, Lease) and kinds.is_unrenewed(state, subject):
        since_ms = max(since_ms, state.clock_ms - TIMERS_MS_MAX)
    return record or _find_refusal_since(state, _connection_failure_key(LockoutCause.API_CERTIFICATE), since_ms)


def hold_if_locked_out(state: State, lease: Lease) -> None:
    """Place a hold on the lease's resource if access control may have prevented its holder from renewing.

    Call this just before the lease expires.
    """
    if lease.session_id:
        key = session_key(lease.session_id)
        since_ms = state.draining[lease.session_id].ended_ms
    else:
        key = lease.id
        since_ms = lease.deadline_ms - lease.ttl_ms
    record = _find_group_refusal_record(state, lease, key, since_ms) or state.lockouts.get(key)
    if record is None:
        return
    if record.cause is LockoutCause.API_CERTIFICATE:
        _place_hold_for_lease(state, lease, REFUSED_HOLD, sentences.describe_api_certificate_invalid())
    elif record.cause or (record.expires_unix_ms == AUTHORITY_MISSING and state.features.wide_lockouts):
        _place_hold_for_lease(state, lease, REFUSED_HOLD, sentences.describe_client_ca_removed())
    elif record.refused_ms is not None:
        _place_hold_for_lease(state, lease, REFUSED_HOLD, sentences.describe_holder_refused(record.grant))
    elif _may_certificate_have_expired(state, record):
        _place_hold_for_lease(state, lease, REFUSED_HOLD, sentences.describe_certificate_expired())


def _may_certificate_have_expired(state: State, record: Lockout) -> bool:
    """Return True if the client certificate in this lockout record may have expired.

    The result is False only if the wall-clock time is known, and is safely before the certificate's expiry.
    """
    now_unix_ms = to_wall_clock_ms(state, state.clock_ms)
    is_certainly_valid = 0 < now_unix_ms < record.expires_unix_ms - OFF_MS_MAX
    return not is_certainly_valid


def on_holder_displaced(state: State, resource: Resource) -> None:
    """Place a hold on a resource that owns a target which another holder still needs.

    A restore has lost that holder's lease or keep, and the holder has returned to find the target taken.
    """
    if _needs_hold(state, resource, REFUSED_HOLD):
        _place_hold(state, resource, REFUSED_HOLD, sentences.describe_holder_displaced(), "")


def _place_hold_for_lease(state: State, lease: Lease | EndedLease, hold_id: str, why: sentences.Sentence) -> None:
    """Place a hold on the lease's resource, if the resource still needs that hold."""
    if (resource := _find_unprotected_resource(state, lease, hold_id)) is not None:
        _place_hold(state, resource, hold_id, why, lease.holder, lease_id=lease.id)


def _place_hold(
    state: State, resource: Resource, hold_id: str, why: sentences.Sentence, holder: str, *, lease_id: str = ""
) -> None:
    """Add a hold to the resource, and record an event for it."""
    transitions.change_holds(state, resource, (*resource.holds, Hold(hold_id, why, holder, state.clock_ms)))
    detail = sentences.describe_hold_placed(hold_id, why)
    state.emit_and_store_resource_event(EventType.HOLD_PLACED, resource, detail, lease_id=lease_id, holder=holder)


def _find_unprotected_resource(state: State, lease: Lease | EndedLease, hold_id: str) -> Resource | None:
    """Return the lease's resource if it is still in the lease's generation and needs this hold, and otherwise None."""
    resource = state.resources.get((lease.namespace, lease.resource))
    if resource is None or resource.generation > lease.token:
        return None
    return resource if _needs_hold(state, resource, hold_id) else None


def _needs_hold(state: State, resource: Resource, hold_id: str) -> bool:
    """Return True if the resource may lose its target, is not claimed yet, and does not have this hold already."""
    if resource.claim or not state.may_lose_target(resource):
        return False
    return all(each.id != hold_id for each in resource.holds)


def on_resource_kept(state: State, resource: Resource, holder: str) -> Resource:
    """Remove the hold that was placed when a request to keep the resource was refused, and return the updated resource.

    The hold is no longer needed, because a later keep has succeeded.
    """
    other_holds = tuple(each for each in resource.holds if each.id != KEEP_REFUSED_HOLD)
    if other_holds == resource.holds:
        return resource
    state.emit_and_store_resource_event(
        EventType.HOLD_REMOVED, resource, sentences.describe_kept_after_refusal(), holder=holder
    )
    return transitions.change_holds(state, resource, other_holds)
