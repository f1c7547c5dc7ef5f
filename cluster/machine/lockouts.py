"""Holders that the cluster itself keeps from renewing. Their resources get a hold in place of a cleanup (I12).

A holder whose grant or certificate fails looks dead. Three facts show that it may be alive:
- A call was refused. That marks its lease, its session, or all leases of some holders that were not renewed since.
- The certificate of its last accepted call has expired. Such a holder cannot even connect.
- A node has reported that holders could not connect to it, and the lease was not renewed since.

An accepted renewal replaces these facts. They count only at an expiry, so a stranger who knows an id can at worst keep
a resource. Only an operator removes the hold: a new lease under the same holder name may be another process's.

A refused `keep_resource` also places a hold at once, because its lease may still be renewed, or end with its session.
So does a call that repeats a lease or keep that a restore has lost. If the restore has lost the resource, too, the
hold waits until its maker registers it again.

A `Lockout` is stored under a lease's id, or under a key with a control character, which no id contains. It is removed
with its lease, its session, or its holder's last lease. The few marks about many holders stay: one for each cause, and
one for each prefix of a refused grant. They mean nothing to leases that are newer.
"""

from collections.abc import Iterator
from itertools import islice

from garbagetruck.cluster.machine import brakes, quarantine, sentences, transitions
from garbagetruck.cluster.machine.model import (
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
TIMERS_MS_MAX = 86_400_000
"""A timer that ends later than this after the API's certificate is valid again gets no hold for that."""
AWAITED_HOLDS_MAX = 20_000
"""Beyond this, the oldest are dropped."""
AUTHORITY_MISSING = 1
"""Stands for the expiry of a client's certificate whose authority was removed."""


def session_key(session_id: str) -> str:
    return f"\n{session_id}"


def _holder_key(namespace: str, holder: str) -> str:
    return f"{namespace}\n{holder}"


def _prefix_key(namespace: str, prefix: str) -> str:
    return f"{namespace}\n\n{prefix}"


def _any_prefix_key(namespace: str) -> str:
    """Its mark is the latest of the namespace's prefixes, so that most expiries look no further."""
    return _prefix_key(namespace, "\n")


def _cause_key(cause: LockoutCause) -> str:
    return _prefix_key("", cause.value)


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
        kind = EventType.HOLDER_REFUSED
        namespace = refusal.namespace
        if about is None:
            state.emit(kind, namespace, holder=refusal.holder, detail=why)
        elif isinstance(about, Lease):
            state.emit(kind, namespace, about.resource, lease_id=about.id, holder=about.holder, detail=why)
        else:
            state.emit(kind, namespace, session_id=about.id, holder=about.holder, detail=why)
    for prefix in _unmarked_prefixes(state, refusal):
        for key in _prefix_key(refusal.namespace, prefix), _any_prefix_key(refusal.namespace):
            state.lockouts.put(key, Lockout(key, 0, state.clock_ms, refusal.grant))
        state.emit(EventType.HOLDER_REFUSED, refusal.namespace, holder=f"{prefix}*", detail=why)
    if refusal.cause and _cause_is_news(state, refusal.cause):
        key = _cause_key(refusal.cause)
        state.lockouts.put(key, Lockout(key, 0, state.clock_ms, "", refusal.cause))
    for lease, hold_id in _to_hold_now(state, refusal):
        _hold(state, lease, hold_id, why)
    for awaited in _unheld_losses(state, refusal):
        state.awaited_holds.keep((awaited.namespace, awaited.name), awaited, AWAITED_HOLDS_MAX)
        place_awaited(state, (awaited.namespace, awaited.name))
    for resource, holder in _unheld_orphans(state, refusal):
        _place(state, resource, REFUSED_HOLD, why, holder)
    return Acknowledged()


def is_news(state: State, refusal: NoteRefusal) -> bool:
    """Whether `note_refusal` would change anything."""
    if refusal.cause and _cause_is_news(state, refusal.cause):
        return True
    if _unmarked_prefixes(state, refusal) or any(_unmarked(state, refusal)) or any(_unheld_orphans(state, refusal)):
        return True
    return any(_unheld_losses(state, refusal)) or any(
        _unprotected(state, *each) for each in _to_hold_now(state, refusal)
    )


def _unheld_losses(state: State, refusal: NoteRefusal) -> Iterator[AwaitedHold]:
    """Only one hold waits for a name. That of a keep says more."""
    hold_id = KEEP_REFUSED_HOLD if refusal.keep else REFUSED_HOLD
    for name in refusal.lost if quarantine.is_recent(state) else ():
        resource = state.resources.get(key := (refusal.namespace, name))
        known = state.awaited_holds.get(key)
        if resource is not None and resource.cleanup is not None:
            is_needed = _needs(state, resource, hold_id)
        else:
            is_needed = known is None or known.hold_id not in (hold_id, KEEP_REFUSED_HOLD)
        if is_needed:
            yield AwaitedHold(*key, hold_id)


def place_awaited(state: State, key: ResourceKey) -> None:
    """Place the hold that waits for this name, if its resource has a cleanup by now."""
    awaited = state.awaited_holds.rows.get(key)
    if awaited is not None and (resource := state.resources.get(key)) is not None and resource.cleanup is not None:
        state.awaited_holds.pop(key)
        if _needs(state, resource, awaited.hold_id):
            _place(state, resource, awaited.hold_id, sentences.lost_in_restore(), "")


def _cause_is_news(state: State, cause: LockoutCause) -> bool:
    return bool(state.leases.rows) and not _refused_since(state, _cause_key(cause), state.clock_ms)


def _unmarked_prefixes(state: State, refusal: NoteRefusal) -> list[str]:
    namespace = refusal.namespace
    since_ms = state.clock_ms - HOLDER_AGAIN_MS
    return [
        prefix
        for prefix in refusal.prefixes
        if not _refused_since(state, _prefix_key(namespace, prefix), since_ms)
        and (
            (namespace, prefix) in state.leases_by_holder
            or any(each.startswith(prefix) for each in islice(state.holders.after(namespace, prefix), 1))
        )
    ]


def _named_resources(state: State, refusal: NoteRefusal) -> Iterator[tuple[Resource, str]]:
    """Each comes with the end of its holder's name: only a grant tells a client how its default name begins."""
    for name, holder in refusal.resources:
        if (resource := state.resources.get((refusal.namespace, name))) is not None:
            yield resource, holder


def _unheld_orphans(state: State, refusal: NoteRefusal) -> Iterator[tuple[Resource, str]]:
    """The orphans that their last holder tried to take back, each with that holder."""
    for resource, holder in _named_resources(state, refusal):
        last = resource.ends.last_holder if resource.ends is not None else holder
        if not resource.leases and last.endswith(holder) and _needs(state, resource, REFUSED_HOLD):
            yield resource, last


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
    for resource, holder in _named_resources(state, refusal):
        leases += [each for each in map(state.leases.rows.__getitem__, resource.leases) if each.holder.endswith(holder)]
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
    """A caller that knows an id, or has proved its holder's name, may come at any time: the grace is there for it."""
    ended = state.ended_leases.rows
    lately_ms = state.clock_ms - LATE_MS_MAX
    oldest_ms = 0 if state.features.wide_lockouts else lately_ms
    found = [ended[each] for each in refusal.lease_ids if each in ended]
    named = {*refusal.session_ids, *(each.session_id for each in found)}
    over = (state.draining.get(each) or state.ended_sessions.get(each) for each in named)
    sessions = {each.id for each in over if each is not None and each.ended_ms >= oldest_ms}
    if sessions or refusal.holder or refusal.prefixes:
        found += [
            each
            for each in islice(reversed(ended.values()), LATE_LEASES_MAX)
            if each.session_id in sessions
            or (
                (refusal.proven or each.ended_ms >= lately_ms)
                and (each.holder == refusal.holder or each.holder.startswith(refusal.prefixes))
            )
        ]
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


def note_session_end(state: State, session: Session, heard_ms: int) -> None:
    """Pass a refusal of the holder on to the session, whose last renewal is not remembered after its end."""
    key = session_key(session.id)
    if known := _mark_of_many(state, session, key, heard_ms):
        state.lockouts.put(key, Lockout(key, 0, known.refused_ms, known.grant, known.cause))


def is_refused(state: State, session: Session) -> bool:
    """Whether a refusal since its last renewal is on record, so that its expiry would place holds."""
    key = session_key(session.id)
    return bool(_refused_since(state, key, 0) or _mark_of_many(state, session, key, state.heard_ms(session)))


def _mark_of_many(state: State, about: Lease | Session, key: str, since_ms: int) -> Lockout | None:
    """A mark since `since_ms` on its holder, on a prefix of that, or on all who connect as it did."""
    namespace = about.namespace
    holder = about.holder
    own = state.lockouts.get(key)
    keys = [_holder_key(namespace, holder)]
    if _refused_since(state, _any_prefix_key(namespace), since_ms):
        keys += [_prefix_key(namespace, holder[:end]) for end in range(len(holder) + 1)]
    if own is not None and own.expires_unix_ms:
        keys.append(_cause_key(LockoutCause.AUTHORITY_REMOVED))
    known = next(filter(None, (_refused_since(state, each, since_ms) for each in keys)), None)
    if isinstance(about, Lease) and brakes.is_timer(state, about):
        since_ms = max(since_ms, state.clock_ms - TIMERS_MS_MAX)
    return known or _refused_since(state, _cause_key(LockoutCause.API_CERTIFICATE), since_ms)


def hold_if_locked_out(state: State, lease: Lease) -> None:
    """Call it just before the lease expires."""
    if lease.session_id:
        key = session_key(lease.session_id)
        since_ms = state.draining[lease.session_id].ended_ms
    else:
        key = lease.id
        since_ms = lease.deadline_ms - lease.ttl_ms
    known = _mark_of_many(state, lease, key, since_ms) or state.lockouts.get(key)
    if known is None:
        return
    if known.cause is LockoutCause.API_CERTIFICATE:
        _hold(state, lease, REFUSED_HOLD, sentences.api_certificate_invalid())
    elif known.cause or (known.expires_unix_ms == AUTHORITY_MISSING and state.features.wide_lockouts):
        _hold(state, lease, REFUSED_HOLD, sentences.authority_removed())
    elif known.refused_ms is not None:
        _hold(state, lease, REFUSED_HOLD, sentences.holder_refused(known.grant))
    elif not 0 < time_of_moment(state, state.clock_ms) < known.expires_unix_ms - OFF_MS_MAX:  # or it is unknown
        _hold(state, lease, REFUSED_HOLD, sentences.certificate_expired())


def hold_for_displaced(state: State, resource: Resource) -> None:
    """Protect the thing of a holder that returns after a restore, and finds that this resource has its target."""
    if _needs(state, resource, REFUSED_HOLD):
        _place(state, resource, REFUSED_HOLD, sentences.holder_displaced(), "")


def _hold(state: State, lease: Lease | EndedLease, hold_id: str, why: sentences.Sentence) -> None:
    if (resource := _unprotected(state, lease, hold_id)) is not None:
        _place(state, resource, hold_id, why, lease.holder, lease_id=lease.id)


def _place(
    state: State, resource: Resource, hold_id: str, why: sentences.Sentence, holder: str, *, lease_id: str = ""
) -> None:
    transitions.change_holds(state, resource, (*resource.holds, Hold(hold_id, why, holder, state.clock_ms)))
    detail = sentences.hold_placed(hold_id, why)
    state.chronicle(EventType.HOLD_PLACED, resource, detail, lease_id=lease_id, holder=holder)


def _unprotected(state: State, lease: Lease | EndedLease, hold_id: str) -> Resource | None:
    """The lease's resource, if it needs that hold."""
    resource = state.resources.get((lease.namespace, lease.resource))
    if resource is None or resource.generation > lease.token:
        return None
    return resource if _needs(state, resource, hold_id) else None


def _needs(state: State, resource: Resource, hold_id: str) -> bool:
    return not resource.claim and state.will_be_cleaned(resource) and all(each.id != hold_id for each in resource.holds)


def note_kept(state: State, resource: Resource, holder: str) -> Resource:
    """Remove the hold that stood in for a keep, now that one has succeeded."""
    left = tuple(each for each in resource.holds if each.id != KEEP_REFUSED_HOLD)
    if left == resource.holds:
        return resource
    state.chronicle(EventType.HOLD_REMOVED, resource, sentences.kept_after_refusal(), holder=holder)
    return transitions.change_holds(state, resource, left)
