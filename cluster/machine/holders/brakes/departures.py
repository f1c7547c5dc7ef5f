"""Tracks, for the brakes, whether missing holders have exited or gone silent, and which new holders replaced them.

A *loss* is the expiry of a lease that its holder was expected to renew. A missing holder has *exited* in two cases:

- Every lease that it lost belonged to a session whose keep-alive stream the client closed while its heartbeats were
  still on time. `api/session_stream.py` decides whether a close qualifies.
- An operator has closed the holder's overdue sessions, which had outlived their TTL without a heartbeat.

Any other missing holder is *silent*: it may be disconnected but still running.

Invariants:
- A missing holder counts as silent unless its exit was recorded.
- A stream's close counts only if it is the session's latest stream, and only until the session is renewed again.
- After a late heartbeat, a close counts only once a further heartbeat has arrived on time.
- This module never engages or releases a brake.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import chain, takewhile
from math import ceil

from msgspec.structs import replace

from garbagetruck.cluster.machine.holders.brakes import brake_scopes
from garbagetruck.cluster.machine.records import (
    HolderKey,
    Lease,
    Losses,
    Marked,
    Session,
    SessionStream,
    Span,
)
from garbagetruck.cluster.machine.records.operations import NoteStreamClosed, RenewSessions
from garbagetruck.cluster.machine.records.outcomes import Acknowledged
from garbagetruck.cluster.machine.state import State

ROLLOUT_MS = 600_000
"""The longest time that a rolling deployment is assumed to take.

A new holder can count as the replacement of a missing holder even if it started up to this long before the missing
holder's last heartbeat.
"""
REPLACED_SHARE = 0.75
"""The fraction of the original number of holders that must be renewing before missing holders count as replaced."""
SWEEP_LAG_MS = 2_000
"""The usual maximum delay between a session's deadline and the moment when the cluster expires the session."""
CLOSE_SHOWN_TTL_MS_MAX = 60_000
"""The longest session TTL for which the close of the session's stream is trusted to mean that the client exited.

With a longer TTL, clients older than version 0.6 send heartbeats too rarely for the close to be trusted.
"""
ON_TIME_MS_MAX = 21_000
"""The close of a session's stream counts as the client's exit only if it comes within this time of a heartbeat.

This is safely below the timeout of the node's keepalive pings, which also closes streams.
"""
SPANS_PER_WINDOW = 8
"""The times at which holders went silent are recorded with a precision of the brake's `window_ms` divided by this."""
SPANS_MAX = 64
"""The maximum number of `Span` records per namespace. Each record is a period in which holders went silent.

Beyond this number, the oldest records are dropped.
"""

# -- Streams -----------------------------------------------------------------------------------------------------------


def record_stream_opened(state: State, session: Session, opening: RenewSessions) -> None:
    """Record that the session has opened a new stream, which replaces its previous stream."""
    previous = state.streams.get(session.id)
    steady_ms = previous.steady_ms if previous else 0
    on_time_ms = min(opening.on_time_ms, session.ttl_ms // 2)
    state.streams.put(session.id, SessionStream(session.id, opening.stream_id, 0, False, on_time_ms, steady_ms))


def record_if_heartbeat_late(state: State, session: Session) -> None:
    """If this heartbeat is late, stop treating a close of the session's stream as the holder's exit for a while.

    Such a close can be misleading. When a broken network recovers for a moment, it can deliver old heartbeats followed
    by a close that a timeout caused, although the client is still running.

    Call this before renewing the session.
    """
    stream = state.streams.rows[session.id]
    if 0 < stream.on_time_ms <= state.clock_ms - state.last_heartbeat_ms(session):
        state.streams.put(session.id, replace(stream, steady_ms=state.clock_ms + stream.on_time_ms // 2))


def should_record_close(state: State, session_id: str, stream_id: str) -> bool:
    """Return True if the close of this stream should be recorded as the exit of the session's holder.

    The same close may have to be recorded twice: if a last renewal from the exiting program arrives after the close,
    that renewal invalidates the first record.
    """
    stream = state.streams.get(session_id)
    session = state.sessions.get(session_id)
    if stream is None or session is None or stream.stream_id != stream_id:
        return False
    if state.last_heartbeat_ms(session) < stream.steady_ms:
        return False
    is_already_recorded = is_stream_closed(state, session) if state.features.silence_waits else stream.is_closed
    is_counted = state.features.idle_holders or session_id in state.leases_by_session
    return not is_already_recorded and is_counted and session_id not in state.overdue


def record_stream_closed(state: State, operation: NoteStreamClosed) -> Acknowledged:
    """Record that the client closed a session's stream, unless the session has since renewed or opened a new stream."""
    if should_record_close(state, operation.session_id, operation.stream_id):
        session = state.sessions[operation.session_id]
        if (session.namespace, state.last_heartbeat_ms(session)) == (operation.namespace, operation.heard_ms):
            closed = replace(state.streams[session.id], heard_ms=operation.heard_ms, is_closed=True)
            if state.features.scale_ins:
                closed = replace(closed, closed_ms=state.clock_ms)
            state.streams.put(session.id, closed)
    return Acknowledged()


def is_stream_closed(state: State, session: Session) -> bool:
    """Return True if the client closed the session's stream, and the session has not been renewed since.

    Every renewal moves the deadline, including renewals by an open stream or a restore. So an unchanged deadline proves
    that there was no renewal.
    """
    stream = state.streams.get(session.id)
    return stream is not None and stream.is_closed and stream.heard_ms + session.ttl_ms == session.deadline_ms


def is_exit_detectable(state: State, session: Session) -> bool:
    """Return True if the session has had a stream, with heartbeats frequent enough that an exit would be detected."""
    stream = state.streams.get(session.id)
    return stream is not None and _heartbeat_gap_ms_max(stream, session.ttl_ms) <= CLOSE_SHOWN_TTL_MS_MAX


def is_renewing(state: State, session: Session, since_ms: int) -> bool:
    """Return True if the session was renewed after `since_ms`, its heartbeats are on time, and no close is recorded."""
    on_time_since_ms = state.clock_ms - session.ttl_ms // 2
    return state.last_heartbeat_ms(session) > max(since_ms, on_time_since_ms) and not is_stream_closed(state, session)


def is_connected(state: State, session: Session) -> bool:
    """Return True if heartbeats or an open stream keep the session alive.

    Return False if the session survives only because the cluster waits an extra period for silent holders.
    """
    if session.id not in state.overdue.rows:
        return True
    wait_ends_ms = (
        state.last_heartbeat_ms(session) + session.ttl_ms + state.namespaces[session.namespace].silence_wait_ms
    )
    return session.deadline_ms != wait_ends_ms and session.deadline_ms <= state.clock_ms + session.ttl_ms


def record_session_end(state: State, session: Session, heard_ms: int) -> None:
    """Store the time of an ended session's last heartbeat, and whether its stream was closed.

    Both are needed later, when the session's leases are removed.
    """
    if (stream := state.streams.get(session.id)) is not None:
        state.streams.put(session.id, replace(stream, heard_ms=heard_ms, is_closed=is_stream_closed(state, session)))


# -- Missing holders ---------------------------------------------------------------------------------------------------


def last_renewal_ms(state: State, lease: Lease) -> int:
    """Return when the holder of an expired lease last renewed it.

    For a session without a stream, the result is an estimate that is slightly too late.
    """
    if stream := state.streams.get(lease.session_id):
        return stream.heard_ms
    ended_ms = state.draining[lease.session_id].ended_ms if lease.session_id else lease.deadline_ms
    return ended_ms - lease.ttl_ms


def has_no_contact_since_restore(state: State, heard_ms: int) -> bool:
    """Return True if a holder whose last renewal was at `heard_ms` has not been in contact since the latest restore.

    A restore restarts every TTL, so it looks like a renewal at the time of the restore.
    """
    restore = state.restores.get(state.incarnation)
    return restore is not None and heard_ms <= restore.clock_ms + SWEEP_LAG_MS


def record_lease_expiry(state: State, lease: Lease) -> int | None:
    """Record whether the holder of an expired lease exited or went silent. Call this before the brakes count the
    expiry.

    Return the time of the holder's last renewal if it went silent, or None if it exited.
    """
    key = (lease.namespace, lease.holder)
    stream = state.streams.get(lease.session_id)
    heard_ms = last_renewal_ms(state, lease)
    if state.features.scale_ins:
        gone_ms = stream.closed_ms if stream is not None and stream.is_closed else heard_ms
        record_departure_time(state, lease.namespace, gone_ms)
    heartbeat_gap_ms = _heartbeat_gap_ms_max(stream, lease.ttl_ms)
    if state.features.silence_waits:
        verdict = None if stream is None or stream.is_closed else stream.verdict
        _record_silence_time_range(
            state, lease.namespace, Span(heard_ms, heard_ms + heartbeat_gap_ms, state.clock_ms, verdict)
        )
    if stream is not None and stream.is_closed:
        if not is_missing(state, key):
            state.exits.put(key, Marked(*key))
        return None
    record_silence(state, key, heard_ms, has_stream=stream is not None)
    was_exit_detectable = stream is not None and heartbeat_gap_ms <= CLOSE_SHOWN_TTL_MS_MAX
    if was_exit_detectable and not get_loss_record(state, lease.namespace).had_stream:
        state.losses.put(lease.namespace, replace(get_loss_record(state, lease.namespace), had_stream=True))
    return heard_ms


def record_departure_time(state: State, name: str, gone_ms: int) -> None:
    """Record when a missing holder exited or last renewed. Only the latest such time in each namespace is stored."""
    known = get_loss_record(state, name)
    if gone_ms > known.gone_ms:
        state.losses.put(name, replace(known, gone_ms=gone_ms))


def record_exit_by_operator(state: State, session: Session) -> None:
    """Record a missing holder as exited because somebody else, usually an operator, has closed its session."""
    key = (session.namespace, session.holder)
    if state.features.declared_exits and is_missing(state, key):
        state.exits.put(key, Marked(*key))


def _heartbeat_gap_ms_max(stream: SessionStream | None, ttl_ms: int) -> int:
    """Return the longest time that can lie between a holder's last heartbeat and the moment when it went silent.

    If the client announced a short heartbeat timeout for its stream, the result is that timeout. Otherwise it is the
    TTL.
    """
    return stream.on_time_ms if stream is not None and 0 < stream.on_time_ms < ON_TIME_MS_MAX else ttl_ms


def _record_silence_time_range(state: State, name: str, span: Span) -> None:
    """Record the time range in which a holder went silent, unless a very similar range was just recorded."""
    old = get_loss_record(state, name)
    window_ms = state.namespaces[name].brake.window_ms
    step_ms = window_ms // SPANS_PER_WINDOW
    for each in reversed(old.spans):
        difference_ms = max(span.lost_ms - each.lost_ms, each.from_ms - span.from_ms, span.to_ms - each.to_ms)
        if difference_ms <= step_ms and span.verdict == each.verdict:
            return
    spans = (*_recent_silence_time_ranges(state, name), span)
    state.losses.put(name, replace(old, spans=spans[-SPANS_MAX:]))


def _recent_silence_time_ranges(state: State, name: str) -> list[Span]:
    """Return the time ranges in which the namespace's holders went silent, for the holders that lost a lease recently.

    "Recently" means within about the brake's `window_ms`.
    """
    window_ms = state.namespaces[name].brake.window_ms
    since_ms = state.clock_ms - window_ms - window_ms // SPANS_PER_WINDOW
    return [each for each in get_loss_record(state, name).spans if each.lost_ms >= since_ms]


def recent_silence_spans(state: State, recent: Mapping[str, Collection[str]]) -> list[Span]:
    """Return the time ranges in which the holders of recently expired leases went silent.

    `recent` maps each namespace to its holders whose leases expired recently.
    """
    return [each for name, holders in recent.items() if holders for each in _recent_silence_time_ranges(state, name)]


def went_silent_alone(state: State, lease: Lease) -> bool:
    """Return True if the lease's holder went silent on its own, and not as part of a network failure.

    The result is False if the silence began so recently that it could be part of a failure that is still happening.
    """
    stream = state.streams.get(lease.session_id)
    if stream is None or stream.verdict is None or stream.verdict.in_namespace != 0 or stream.verdict.in_fleet:
        return False
    return stream.heard_ms + lease.ttl_ms + 2 * state.namespaces[lease.namespace].brake.window_ms < state.clock_ms


def find_unrelated_silent_holders(state: State, recent: Mapping[str, Collection[str]]) -> set[HolderKey]:
    """Return the holders that have stopped sending heartbeats, but are not part of the incident behind recent expiries.

    `recent` maps each namespace that the brake counts to its holders whose leases expired. Only holders with overdue
    sessions (kept alive beyond their TTL) are examined. Such a holder is unrelated to the incident in either of two
    cases:

    - Its overdue sessions have no leases.
    - The time at which it went silent is more than the brake's `window_ms` away from that of every holder in `recent`.
    """
    spans = [_recent_silence_time_ranges(state, name) for name, holders in recent.items() if holders]
    if not all(spans):  # older behaviour (before feature level 11) recorded no time range to compare with
        return set()
    apart: dict[HolderKey, bool] = {}
    for each in state.overdue.values():
        name = each.namespace
        key = (each.namespace, each.holder)
        if name in recent and each.holder not in recent[name] and not each.is_idle:
            window_ms = state.namespaces[name].brake.window_ms
            ttl_ms = state.sessions[each.id].ttl_ms
            heartbeat_gap_ms = _heartbeat_gap_ms_max(state.streams.get(each.id), ttl_ms)
            from_ms = each.heard_ms - window_ms
            to_ms = each.heard_ms + heartbeat_gap_ms + window_ms
            is_near = any(span.from_ms <= to_ms and from_ms <= span.to_ms for span in chain(*spans))
            is_related = is_near and each.id in state.leases_by_session
            apart[key] = apart.get(key, True) and not is_related
    return {key for key, is_apart in apart.items() if is_apart}


def record_silence(state: State, key: HolderKey, heard_ms: int, *, has_stream: bool) -> None:
    """Record that a holder went silent, and update the time after which a new holder counts as a possible replacement.

    For a holder without a keep-alive stream, being killed by a rolling deployment looks the same as going silent. In
    that case, only holders that appeared after its last heartbeat count as replacements.
    """
    state.exits.discard(key)
    name = key[0]
    after_ms = heard_ms
    if has_stream:
        after_ms = max(holder_first_seen_ms(state, key), heard_ms - ROLLOUT_MS)
    old = get_loss_record(state, name)
    if _has_recent_silence(state, old):
        after_ms = max(min(after_ms, old.newcomers_after_ms), heard_ms - ROLLOUT_MS)
    is_same_incident = _has_recent_silence(state, old) or name in state.brake_missing or bool(state.fleet_missing)
    had_stream = old.had_stream and is_same_incident
    new = replace(old, silent_ms=state.clock_ms, newcomers_after_ms=after_ms, had_stream=had_stream)
    if new != old:
        state.losses.put(name, new)


def get_loss_record(state: State, scope: str) -> Losses:
    """Return the brakes' record about the missing holders of a namespace or of the cluster, or an empty record."""
    return state.losses.get(scope) or Losses(scope)


def _has_recent_silence(state: State, known: Losses) -> bool:
    """Return True if a holder in the namespace `known.scope` went silent within the brake's last `window_ms`."""
    window_ms = state.namespaces[known.scope].brake.window_ms
    return known.silent_ms > max(0, state.clock_ms - window_ms)


def is_missing(state: State, key: HolderKey) -> bool:
    """Return True if one of the holder's leases expired recently, or an engaged brake is waiting for the holder."""
    name, holder = key
    is_recent = holder in state.expired_holders.get(name, ())
    return is_recent or holder in state.brake_missing.get(name, ()) or key in state.fleet_missing


def has_exited(state: State, key: HolderKey) -> bool:
    """Return True if the holder's exit was recorded, and none of its sessions suggests that it is still running.

    A session suggests that if it is being kept alive beyond its TTL without heartbeats.
    """
    return key in state.exits.rows and key[1] not in state.overdue.holders.get(key[0], ())


def forget_exit(state: State, key: HolderKey) -> None:
    """Remove the record of a holder's exit, unless a brake still counts the holder as missing."""
    if key in state.exits.rows and not is_missing(state, key):
        state.exits.pop(key)


def forget_namespace(state: State, name: str) -> None:
    """Remove the brakes' records of lost leases, exited holders and new holders for a namespace that is being
    deleted.
    """
    state.losses.discard(name)
    for key in [key for key in state.exits if key[0] == name]:
        state.exits.pop(key)
    for key in [key for key in state.arrivals if key[0] == name]:
        state.arrivals.pop(key)


# -- Replacements ------------------------------------------------------------------------------------------------------


def holder_first_seen_ms(state: State, key: HolderKey) -> int:
    """Return when the holder first renewed a lease or promised to renew one, or 0 if that time is no longer stored."""
    return state.arrivals[key].at_ms if key in state.arrivals else 0


def count_newcomers(state: State, names: list[str]) -> int:
    """Count the new holders with leases, in these namespaces, that may be replacements for silent holders."""
    records = (get_loss_record(state, name) for name in names)
    after_ms = {
        each.scope: each.newcomers_after_ms
        for each in records
        if _has_recent_silence(state, each) or each.scope in state.overdue.holders
    }
    first_ms = min(after_ms.values(), default=state.clock_ms)
    recent_arrivals = takewhile(lambda each: each.at_ms > first_ms, reversed(state.arrivals.rows.values()))
    return sum(
        each.at_ms > after_ms.get(each.namespace, state.clock_ms)
        and each.holder in state.renewed_leases[each.namespace]
        and each.holder not in state.expired_holders.get(each.namespace, ())
        and each.holder not in state.overdue.holders.get(each.namespace, ())
        for each in recent_arrivals
    )


def are_missing_holders_replaced(state: State, scope: str, since_ms: int) -> bool:
    """Return True if new holders have replaced a brake's missing holders, so about as many are renewing as before."""
    needed = brake_scopes.count_awaited_holders(state, scope)
    if known := brake_scopes.holder_count_when_engaged(state, scope):
        may_stay_away = known - ceil(REPLACED_SHARE * known)
        needed = min(needed, known) - may_stay_away
    return _count_replaced_holders(state, brake_scopes.awaited_holders(state, scope), since_ms) >= max(1, needed)


def _count_replaced_holders(state: State, missing: Iterable[HolderKey], since_ms: int) -> int:
    """Count the missing holders that can each be matched with a different replacement.

    A replacement is a holder that is renewing, that first appeared recently, and that is newer than the missing holder.
    An older holder does not count, because it may simply have kept its connection when a proxy crashed and cut off the
    missing holders.
    """
    arrivals_ms: dict[str, list[int]] = defaultdict(list)
    for key in missing:
        arrivals_ms[key[0]].append(max(holder_first_seen_ms(state, key), since_ms - ROLLOUT_MS))
    count = 0
    for name, unmatched_ms in arrivals_ms.items():
        unmatched_ms.sort(reverse=True)
        for at_ms in sorted(
            holder_first_seen_ms(state, (name, holder)) for holder in _renewing_holders(state, name, since_ms)
        ):
            if unmatched_ms and unmatched_ms[-1] < at_ms:
                unmatched_ms.pop()
                count += 1
    return count


def _renewing_holders(state: State, name: str, since_ms: int) -> Iterator[str]:
    """Yield each holder of the namespace that has renewed a session after `since_ms` and is still renewing.

    Each holder is yielded once, whether or not it has leases.
    """
    seen: set[str] = set()
    for session in state.sessions_in(name):
        if session.holder not in seen and is_renewing(state, session, since_ms):
            seen.add(session.holder)
            yield session.holder
