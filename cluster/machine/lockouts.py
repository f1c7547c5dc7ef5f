"""Holders that the cluster itself keeps from renewing. Their resources get a hold in place of a cleanup (I12).

A holder whose grant or certificate fails looks dead. Two facts show that it may be alive:
- A renewal was refused. That marks its lease, its session, or all leases that its holder has not renewed since.
- The certificate of its last accepted call has expired. Such a holder cannot even connect.

An accepted renewal replaces both facts. They count only at an expiry, so a stranger who knows an id can at worst keep
a resource. Only an operator removes the hold: a new lease under the same holder name may be another process's.

A refused `keep_resource` also places a hold at once, because its lease may still be renewed, or end with its session.

A `Lockout` is stored under a lease's id, or under a key with a control character, which no id contains. It is removed
with its lease, its session, or its holder's last lease.
"""

from collections.abc import Iterator
from itertools import islice

from garbagetruck.cluster.machine import sentences, transitions
from garbagetruck.cluster.machine.model import (
    EXPIRY,
    KEEP_REFUSED_HOLD,
    REFUSED_HOLD,
    EndedLease,
    EndedSession,
    EventType,
    Hold,
    Lease,
    Lockout,
    Resource,
    Session,
)
from garbagetruck.cluster.machine.operations import Caller, NoteRefusal
from garbagetruck.cluster.machine.outcomes import Acknowledged
from garbagetruck.cluster.machine.state import OFF_MS_MAX, State, time_of_moment

LATE_MS_MAX = 60_000
"""A refusal this soon after an expiry still places the hold: it may have been on its way."""
LATE_LEASES_MAX = 5_000
"""The latest ended leases in which a late refusal looks for those of its session or holder."""
HOLDER_AGAIN_MS = 1_000
"""How often the refusal of a whole holder is recorded again. It has to cover the leases that were renewed since."""


def session_key(session_id: str) -> str:
    return f"\n{session_id}"


def _holder_key(namespace: str, holder: str) -> str:
    return f"{namespace}\n{holder}"


def note_accepted(state: State, key: str, caller: Caller | None) -> None:
    """Clear a refusal, and record when the caller's certificate expires."""
    if caller is None or not caller.expires_unix_ms:
        state.lockouts.discard(key)
    elif (wanted := Lockout(key, caller.expires_unix_ms)) != state.lockouts.rows.get(key):
        state.lockouts.put(key, wanted)


# -- Refusals ----------------------------------------------------------------------------------------------------------


def note_refusal(state: State, refusal: NoteRefusal) -> Acknowledged:
    why = sentences.holder_refused(refusal.grant)
    for key, about in _unmarked(state, refusal):
        state.lockouts.put(key, Lockout(key, 0, state.clock_ms, refusal.grant))
        kind, namespace = EventType.HOLDER_REFUSED, refusal.namespace
        if about is None:
            state.emit(kind, namespace, holder=refusal.holder, detail=why)
        elif isinstance(about, Lease):
            state.emit(kind, namespace, about.resource, lease_id=about.id, holder=about.holder, detail=why)
        else:
            state.emit(kind, namespace, session_id=about.id, holder=about.holder, detail=why)
    for lease, hold_id in _to_hold_now(state, refusal):
        _hold(state, lease, hold_id, why)
    return Acknowledged()


def is_news(state: State, refusal: NoteRefusal) -> bool:
    """Whether `note_refusal` would change anything."""
    holds = _to_hold_now(state, refusal)
    return any(_unmarked(state, refusal)) or any(_unprotected(state, *each) for each in holds)


def _to_hold_now(state: State, refusal: NoteRefusal) -> Iterator[tuple[Lease | EndedLease, str]]:
    """The leases whose resources need a hold at once, each with the hold's id."""
    for lease_id in refusal.lease_ids if refusal.keep else ():
        lease = state.leases.get(lease_id) or state.ended_leases.get(lease_id)
        too_late = isinstance(lease, EndedLease) and lease.ended_ms < state.clock_ms - LATE_MS_MAX
        if lease is not None and lease.namespace == refusal.namespace and not too_late:
            yield lease, KEEP_REFUSED_HOLD
    for ended in _just_expired(state, refusal):
        yield ended, REFUSED_HOLD


def _unmarked(state: State, refusal: NoteRefusal) -> Iterator[tuple[str, Lease | Session | EndedSession | None]]:
    """The keys that the refusal has to mark, each with its lease or session; None for the holder."""
    leases = [state.leases[each] for each in refusal.lease_ids if each in state.leases]
    named: dict[str, Lease | Session | EndedSession | None] = {each.id: each for each in leases if not each.session_id}
    for session_id in (*refusal.session_ids, *(each.session_id for each in leases)):
        named[session_key(session_id)] = state.sessions.get(session_id) or state.draining.get(session_id)
    for key, about in named.items():
        if about is not None and about.namespace == refusal.namespace and not _refused_since(state, key, 0):
            yield key, about
    key = _holder_key(refusal.namespace, refusal.holder)
    has_leases = (refusal.namespace, refusal.holder) in state.leases_by_holder
    if has_leases and not _refused_since(state, key, state.clock_ms - HOLDER_AGAIN_MS):
        yield key, None


def _just_expired(state: State, refusal: NoteRefusal) -> Iterator[EndedLease]:
    ended, oldest_ms = state.ended_leases.rows, state.clock_ms - LATE_MS_MAX
    found = [ended[each] for each in refusal.lease_ids if each in ended]
    named = {*refusal.session_ids, *(each.session_id for each in found)}
    over = (state.draining.get(each) or state.ended_sessions.get(each) for each in named)
    sessions = {each.id for each in over if each is not None and each.ended_ms >= oldest_ms}
    if sessions or refusal.holder:
        latest = islice(reversed(ended.values()), LATE_LEASES_MAX)
        found += [each for each in latest if each.session_id in sessions or each.holder == refusal.holder]
    for each in found:
        if each.namespace == refusal.namespace and each.reason in EXPIRY and each.ended_ms >= oldest_ms:
            yield each


def _refused_since(state: State, key: str, since_ms: int) -> Lockout | None:
    known = state.lockouts.get(key)
    return known if known is not None and known.refused_ms is not None and known.refused_ms >= since_ms else None


# -- Ends of leases and sessions ---------------------------------------------------------------------------------------


def forget_lease(state: State, lease: Lease) -> None:
    """Remove the marks that end with this dropped lease."""
    state.lockouts.discard(lease.id)
    if (lease.namespace, lease.holder) not in state.leases_by_holder:
        state.lockouts.discard(_holder_key(lease.namespace, lease.holder))


def note_session_end(state: State, session: Session) -> None:
    """Pass a refusal of the holder on to the session, whose last renewal is not remembered after its end."""
    key, renewed_ms = session_key(session.id), session.deadline_ms - session.ttl_ms
    if known := _refused_since(state, _holder_key(session.namespace, session.holder), renewed_ms):
        state.lockouts.put(key, Lockout(key, 0, known.refused_ms, known.grant))


def hold_if_locked_out(state: State, lease: Lease) -> None:
    """Call it just before the lease expires."""
    if lease.session_id:
        key, since_ms = session_key(lease.session_id), state.draining[lease.session_id].ended_ms
    else:
        key, since_ms = lease.id, lease.deadline_ms - lease.ttl_ms
    known = _refused_since(state, _holder_key(lease.namespace, lease.holder), since_ms) or state.lockouts.get(key)
    if known is None:
        return
    if known.refused_ms is not None:
        _hold(state, lease, REFUSED_HOLD, sentences.holder_refused(known.grant))
    elif not 0 < time_of_moment(state, state.clock_ms) < known.expires_unix_ms - OFF_MS_MAX:  # or it is unknown
        _hold(state, lease, REFUSED_HOLD, sentences.certificate_expired())


def _hold(state: State, lease: Lease | EndedLease, hold_id: str, why: sentences.Sentence) -> None:
    if (resource := _unprotected(state, lease, hold_id)) is not None:
        transitions.change_holds(state, resource, (*resource.holds, Hold(hold_id, why, lease.holder, state.clock_ms)))
        detail = sentences.hold_placed(hold_id, why)
        state.chronicle(EventType.HOLD_PLACED, resource, detail, lease_id=lease.id, holder=lease.holder)


def _unprotected(state: State, lease: Lease | EndedLease, hold_id: str) -> Resource | None:
    """The lease's resource, if it needs that hold."""
    resource = state.resources.get((lease.namespace, lease.resource))
    if resource is None or resource.generation > lease.token or resource.claim or not state.will_be_cleaned(resource):
        return None
    return None if any(each.id == hold_id for each in resource.holds) else resource


def note_kept(state: State, resource: Resource, holder: str) -> Resource:
    """Remove the hold that stood in for a keep, now that one has succeeded."""
    left = tuple(each for each in resource.holds if each.id != KEEP_REFUSED_HOLD)
    if left == resource.holds:
        return resource
    state.chronicle(EventType.HOLD_REMOVED, resource, sentences.kept_after_refusal(), holder=holder)
    return transitions.change_holds(state, resource, left)
