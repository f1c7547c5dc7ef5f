"""What the brakes know of missing holders: whether they exited or went silent, and who came in their place.

A holder has *exited* if each lease that it lost was in a session whose stream was closed from the client's side, before
a heartbeat was overdue. `api/session_stream.py` judges the close. It has also exited if an operator has closed its
overdue sessions. Any other missing holder is *silent*: it may be cut off and still at work.

Invariants:
- What is not recorded counts as silent.
- A close counts only for the session's latest stream, and only until the session is renewed again.
- After a late heartbeat, a close counts only once another has followed on time.
- Nothing here engages or releases a brake.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import chain, takewhile
from math import ceil

from msgspec.structs import replace

from garbagetruck.cluster.machine import brake_scopes
from garbagetruck.cluster.machine.model import (
    HolderKey,
    Lease,
    Losses,
    Marked,
    Session,
    SessionStream,
    Span,
)
from garbagetruck.cluster.machine.operations import NoteStreamClosed, RenewSessions
from garbagetruck.cluster.machine.outcomes import Acknowledged
from garbagetruck.cluster.machine.state import State

ROLLOUT_MS = 600_000
"""A holder that arrived at most this long before another was last heard may be its replacement."""
REPLACED_SHARE = 0.75
"""About as many holders renew as before if this share of them does."""
SWEEP_LAG_MS = 2_000
"""A session usually expires at most this long after its deadline."""
CLOSE_SHOWN_TTL_MS_MAX = 60_000
"""With a longer TTL, a client before 0.6 sends heartbeats too seldom for the close of its stream to show an exit."""
ON_TIME_MS_MAX = 21_000
"""A close that follows a heartbeat by more shows no exit. This is safely below the timeout of the node's pings."""
SPANS_PER_WINDOW, SPANS_MAX = 8, 64
"""How finely a namespace remembers when its missing holders went silent. Beyond the maximum, the oldest go."""

# -- Streams -----------------------------------------------------------------------------------------------------------


def note_attached(state: State, session: Session, opening: RenewSessions) -> None:
    steady_ms = earlier.steady_ms if (earlier := state.streams.get(session.id)) else 0
    on_time_ms = min(opening.on_time_ms, session.ttl_ms // 2)
    state.streams.put(session.id, SessionStream(session.id, opening.stream_id, 0, False, on_time_ms, steady_ms))


def note_heartbeat(state: State, session: Session) -> None:
    """Call it before a renewal. A cut that opens for a moment delivers old heartbeats, and the close of a timeout."""
    stream = state.streams.rows[session.id]
    if 0 < stream.on_time_ms <= state.clock_ms - state.heard_ms(session):
        state.streams.put(session.id, replace(stream, steady_ms=state.clock_ms + stream.on_time_ms // 2))


def close_is_news(state: State, session_id: str, stream_id: str) -> bool:
    """Whether the close of this stream would show an exit. A dying program's last call may void an earlier report."""
    stream = state.streams.get(session_id)
    session = state.sessions.get(session_id)
    if stream is None or session is None or stream.stream_id != stream_id:
        return False
    if state.heard_ms(session) < stream.steady_ms:
        return False
    is_known = is_closed(state, session) if state.features.silence_waits else stream.is_closed
    is_counted = state.features.idle_holders or session_id in state.leases_by_session
    return not is_known and is_counted and session_id not in state.overdue


def note_closed(state: State, operation: NoteStreamClosed) -> Acknowledged:
    """Record the close, unless a renewal or another stream has overtaken it."""
    if close_is_news(state, operation.session_id, operation.stream_id):
        session = state.sessions[operation.session_id]
        if (session.namespace, state.heard_ms(session)) == (operation.namespace, operation.heard_ms):
            closed = replace(state.streams[session.id], heard_ms=operation.heard_ms, is_closed=True)
            if state.features.scale_ins:
                closed = replace(closed, closed_ms=state.clock_ms)
            state.streams.put(session.id, closed)
    return Acknowledged()


def is_closed(state: State, session: Session) -> bool:
    """Every renewal moves the deadline, also one by a stream or by a restore."""
    stream = state.streams.get(session.id)
    return stream is not None and stream.is_closed and stream.heard_ms + session.ttl_ms == session.deadline_ms


def could_show_exit(state: State, session: Session) -> bool:
    """Whether the session has had a stream, and beats so often that the stream's close would show an exit."""
    stream = state.streams.get(session.id)
    return stream is not None and _pause_ms_max(stream, session.ttl_ms) <= CLOSE_SHOWN_TTL_MS_MAX


def is_renewing(state: State, session: Session, since_ms: int) -> bool:
    """Whether its holder has renewed the session after `since_ms`, and is neither late nor gone since."""
    on_time_since_ms = state.clock_ms - session.ttl_ms // 2
    return state.heard_ms(session) > max(since_ms, on_time_since_ms) and not is_closed(state, session)


def is_connected(state: State, session: Session) -> bool:
    """Whether heartbeats or an open stream keep the session alive, and not only the silence wait."""
    if session.id not in state.overdue.rows:
        return True
    wait_ends_ms = state.heard_ms(session) + session.ttl_ms + state.namespaces[session.namespace].silence_wait_ms
    return session.deadline_ms != wait_ends_ms and session.deadline_ms <= state.clock_ms + session.ttl_ms


def note_session_end(state: State, session: Session, heard_ms: int) -> None:
    """Keep the verdict on its stream until its leases are swept."""
    if (stream := state.streams.get(session.id)) is not None:
        state.streams.put(session.id, replace(stream, heard_ms=heard_ms, is_closed=is_closed(state, session)))


# -- Missing holders ---------------------------------------------------------------------------------------------------


def last_heard_ms(state: State, lease: Lease) -> int:
    """When the holder of an expired lease last renewed it. For a session without a stream, this is a little late."""
    if stream := state.streams.get(lease.session_id):
        return stream.heard_ms
    ended_ms = state.draining[lease.session_id].ended_ms if lease.session_id else lease.deadline_ms
    return ended_ms - lease.ttl_ms


def is_before_restore(state: State, heard_ms: int) -> bool:
    """Whether a holder that was last heard then has not come back since a restore, which restarts every TTL."""
    restore = state.restores.get(state.incarnation)
    return restore is not None and heard_ms <= restore.clock_ms + SWEEP_LAG_MS


def note_loss(state: State, lease: Lease) -> int | None:
    """Record an expiry before the brakes count it. Return when its holder was last heard, or None if it has exited."""
    key = (lease.namespace, lease.holder)
    stream = state.streams.get(lease.session_id)
    heard_ms = last_heard_ms(state, lease)
    if state.features.scale_ins:
        note_gone(state, lease.namespace, stream.closed_ms if stream is not None and stream.is_closed else heard_ms)
    pause_ms = _pause_ms_max(stream, lease.ttl_ms)
    if state.features.silence_waits:
        verdict = None if stream is None or stream.is_closed else stream.verdict
        _note_span(state, lease.namespace, Span(heard_ms, heard_ms + pause_ms, state.clock_ms, verdict))
    if stream is not None and stream.is_closed:
        if not is_missing(state, key):
            state.exits.put(key, Marked(*key))
        return None
    note_silence(state, key, heard_ms, has_stream=stream is not None)
    if stream is not None and pause_ms <= CLOSE_SHOWN_TTL_MS_MAX and not losses(state, key[0]).had_stream:
        state.losses.put(key[0], replace(losses(state, key[0]), had_stream=True))
    return heard_ms


def note_gone(state: State, name: str, gone_ms: int) -> None:
    """Record when a holder of the namespace exited, or was last heard."""
    known = losses(state, name)
    if gone_ms > known.gone_ms:
        state.losses.put(name, replace(known, gone_ms=gone_ms))


def note_declared_exit(state: State, session: Session) -> None:
    """Record that somebody other than its holder closes a session, and so says that its program is dead."""
    key = (session.namespace, session.holder)
    if state.features.declared_exits and is_missing(state, key):
        state.exits.put(key, Marked(*key))


def _pause_ms_max(stream: SessionStream | None, ttl_ms: int) -> int:
    """How long after its last heartbeat a holder may have gone silent. Only its TTL tells, unless it named a pace."""
    return stream.on_time_ms if stream is not None and 0 < stream.on_time_ms < ON_TIME_MS_MAX else ttl_ms


def _note_span(state: State, name: str, span: Span) -> None:
    """Record when the holder of a loss went silent, unless a loss of about now has said about the same."""
    old = losses(state, name)
    window_ms = state.namespaces[name].brake.window_ms
    step_ms = window_ms // SPANS_PER_WINDOW
    for each in reversed(old.spans):
        beyond_ms = max(span.lost_ms - each.lost_ms, each.from_ms - span.from_ms, span.to_ms - each.to_ms)
        if beyond_ms <= step_ms and span.verdict == each.verdict:
            return
    spans = (*_recent_spans(state, name), span)
    state.losses.put(name, replace(old, spans=spans[-SPANS_MAX:]))


def _recent_spans(state: State, name: str) -> list[Span]:
    window_ms = state.namespaces[name].brake.window_ms
    since_ms = state.clock_ms - window_ms - window_ms // SPANS_PER_WINDOW
    return [each for each in losses(state, name).spans if each.lost_ms >= since_ms]


def spans_of(state: State, recent: Mapping[str, Collection[str]]) -> list[Span]:
    """The spans of the `recent` losses, which are given as for `silent_apart`."""
    return [each for name, some in recent.items() if some for each in _recent_spans(state, name)]


def went_silent_alone(state: State, lease: Lease) -> bool:
    """Whether the silence that ends this lease was no part of a cut, and is too old to belong to one of now."""
    stream = state.streams.get(lease.session_id)
    if stream is None or stream.verdict is None or stream.verdict.in_namespace != 0 or stream.verdict.in_fleet:
        return False
    return stream.heard_ms + lease.ttl_ms + 2 * state.namespaces[lease.namespace].brake.window_ms < state.clock_ms


def silent_apart(state: State, recent: Mapping[str, Collection[str]]) -> set[HolderKey]:
    """The overdue holders that have no leases, or went silent more than a brake's window from each `recent` loss.

    `recent`: the holders that lost leases, for each namespace that the brake counts.
    """
    spans = [_recent_spans(state, name) for name, some in recent.items() if some]
    if not all(spans):  # a loss is from before feature level 11
        return set()
    apart: dict[HolderKey, bool] = {}
    for each in state.overdue.values():
        name = each.namespace
        key = (each.namespace, each.holder)
        if name in recent and each.holder not in recent[name] and not each.is_idle:
            window_ms = state.namespaces[name].brake.window_ms
            ttl_ms = state.sessions[each.id].ttl_ms
            pause_ms = _pause_ms_max(state.streams.get(each.id), ttl_ms)
            from_ms = each.heard_ms - window_ms
            to_ms = each.heard_ms + pause_ms + window_ms
            is_near = any(span.from_ms <= to_ms and from_ms <= span.to_ms for span in chain(*spans))
            apart[key] = apart.get(key, True) and not (is_near and each.id in state.leases_by_session)
    return {key for key, is_apart in apart.items() if is_apart}


def note_silence(state: State, key: HolderKey, heard_ms: int, *, has_stream: bool) -> None:
    """Record that a holder is silent, and from when on a newcomer may be its replacement.

    Without a stream, a rolling deployment that kills looks the same. So only those count that came after the silence.
    """
    state.exits.discard(key)
    name = key[0]
    after_ms = heard_ms
    if has_stream:
        after_ms = max(arrival_ms(state, key), heard_ms - ROLLOUT_MS)
    old = losses(state, name)
    if _is_recent(state, old):
        after_ms = max(min(after_ms, old.newcomers_after_ms), heard_ms - ROLLOUT_MS)
    had_stream = old.had_stream and (_is_recent(state, old) or name in state.brake_missing or bool(state.fleet_missing))
    if (new := replace(old, silent_ms=state.clock_ms, newcomers_after_ms=after_ms, had_stream=had_stream)) != old:
        state.losses.put(name, new)


def losses(state: State, scope: str) -> Losses:
    return state.losses.get(scope) or Losses(scope)


def _is_recent(state: State, known: Losses) -> bool:
    window_ms = state.namespaces[known.scope].brake.window_ms
    return known.silent_ms > max(0, state.clock_ms - window_ms)


def is_missing(state: State, key: HolderKey) -> bool:
    name, holder = key
    is_recent = holder in state.expired_holders.get(name, ())
    return is_recent or holder in state.brake_missing.get(name, ()) or key in state.fleet_missing


def has_exited(state: State, key: HolderKey) -> bool:
    return key in state.exits.rows and key[1] not in state.overdue.holders.get(key[0], ())


def forget(state: State, key: HolderKey) -> None:
    """Forget a holder's exit, unless a brake still counts it."""
    if key in state.exits.rows and not is_missing(state, key):
        state.exits.pop(key)


def forget_namespace(state: State, name: str) -> None:
    state.losses.discard(name)
    for key in [key for key in state.exits if key[0] == name]:
        state.exits.pop(key)
    for key in [key for key in state.arrivals if key[0] == name]:
        state.arrivals.pop(key)


# -- Replacements ------------------------------------------------------------------------------------------------------


def arrival_ms(state: State, key: HolderKey) -> int:
    """When the holder first renewed, or said that it will. 0: too long ago to be remembered."""
    return state.arrivals[key].at_ms if key in state.arrivals else 0


def newcomers(state: State, names: list[str]) -> int:
    """How many holders with leases may have come in place of silent ones, in these namespaces."""
    silent = (losses(state, name) for name in names)
    after_ms = {
        each.scope: each.newcomers_after_ms
        for each in silent
        if _is_recent(state, each) or each.scope in state.overdue.holders
    }
    first_ms = min(after_ms.values(), default=state.clock_ms)
    return sum(
        each.at_ms > after_ms.get(each.namespace, state.clock_ms)
        and each.holder in state.renewed_leases[each.namespace]
        and each.holder not in state.expired_holders.get(each.namespace, ())
        and each.holder not in state.overdue.holders.get(each.namespace, ())
        for each in takewhile(lambda each: each.at_ms > first_ms, reversed(state.arrivals.rows.values()))
    )


def are_replaced(state: State, scope: str, since_ms: int) -> bool:
    """Whether the missing holders have so many replacements that about as many holders renew as before."""
    needed = brake_scopes.count_awaited(state, scope)
    if known := brake_scopes.known_holders(state, scope):
        may_stay_away = known - ceil(REPLACED_SHARE * known)
        needed = min(needed, known) - may_stay_away
    return _count_replaced(state, brake_scopes.awaited(state, scope), since_ms) >= max(1, needed)


def _count_replaced(state: State, missing: Iterable[HolderKey], since_ms: int) -> int:
    """How many of these holders have a replacement: one that arrived later than they, lately, and renews.

    A holder that was there before is none. It shows nothing of those that a proxy's crash has cut off.
    """
    arrivals_ms: dict[str, list[int]] = defaultdict(list)
    for key in missing:
        arrivals_ms[key[0]].append(max(arrival_ms(state, key), since_ms - ROLLOUT_MS))
    count = 0
    for name, waiting_ms in arrivals_ms.items():
        waiting_ms.sort(reverse=True)
        for at_ms in sorted(arrival_ms(state, (name, holder)) for holder in _renewing(state, name, since_ms)):
            if waiting_ms and waiting_ms[-1] < at_ms:
                waiting_ms.pop()
                count += 1
    return count


def _renewing(state: State, name: str, since_ms: int) -> Iterator[str]:
    """The holders, each once, that have renewed a session after `since_ms` and still do. It need not have leases."""
    seen: set[str] = set()
    for session in state.sessions_in(name):
        if session.holder not in seen and is_renewing(state, session, since_ms):
            seen.add(session.holder)
            yield session.holder
