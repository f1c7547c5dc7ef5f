"""Records whether a missing holder has exited or gone silent, and when.

A missing holder has *exited* in two cases:

- Every lease that it lost belonged to a session whose stream was closed in time: see `holders/streams.py`.
- An operator has closed the holder's overdue sessions.

Invariants:
- A missing holder counts as silent unless its exit was recorded.
- This module never engages or releases a brake.
"""

from collections.abc import Collection, Mapping
from itertools import chain

from msgspec.structs import replace

from garbagetruck.cluster.machine.holders import streams
from garbagetruck.cluster.machine.holders.streams import CLOSE_SHOWN_TTL_MS_MAX
from garbagetruck.cluster.machine.records import HolderKey, Lease, Losses, Marked, Session, Span
from garbagetruck.cluster.machine.state import State

ROLLOUT_MS = 600_000
"""The longest time that a rolling deployment is assumed to take.

A new holder can count as the replacement of a missing holder even if it started up to this long before the missing
holder's last heartbeat.
"""
SWEEP_LAG_MS = 2_000
"""The usual maximum delay between a session's deadline and the moment when the cluster expires the session."""
SPANS_PER_WINDOW = 8
"""The times at which holders went silent are recorded with a precision of the brake's `window_ms` divided by this."""
SPANS_MAX = 64
"""The maximum number of `Span` records per namespace. Each record is a period in which holders went silent.

Beyond this number, the oldest records are dropped.
"""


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
    """Record whether an expired lease's holder exited or went silent. Call this before the brakes count the expiry.

    Return the time of the holder's last renewal if it went silent, or None if it exited.
    """
    key = (lease.namespace, lease.holder)
    stream = state.streams.get(lease.session_id)
    heard_ms = last_renewal_ms(state, lease)
    if state.features.scale_ins:
        gone_ms = stream.closed_ms if stream is not None and stream.is_closed else heard_ms
        record_departure_time(state, lease.namespace, gone_ms)
    heartbeat_gap_ms = streams.heartbeat_gap_ms_max(stream, lease.ttl_ms)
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
    sessions are examined. Such a holder is unrelated to the incident in either of two cases:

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
            heartbeat_gap_ms = streams.heartbeat_gap_ms_max(state.streams.get(each.id), ttl_ms)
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
    if has_recent_silence(state, old):
        after_ms = max(min(after_ms, old.newcomers_after_ms), heard_ms - ROLLOUT_MS)
    is_same_incident = has_recent_silence(state, old) or name in state.brake_missing or bool(state.fleet_missing)
    had_stream = old.had_stream and is_same_incident
    new = replace(old, silent_ms=state.clock_ms, newcomers_after_ms=after_ms, had_stream=had_stream)
    if new != old:
        state.losses.put(name, new)


def get_loss_record(state: State, scope: str) -> Losses:
    """Return the brakes' record about the missing holders of a namespace or of the cluster, or an empty record."""
    return state.losses.get(scope) or Losses(scope)


def has_recent_silence(state: State, known: Losses) -> bool:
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

    A session suggests that if it is overdue.
    """
    return key in state.exits.rows and key[1] not in state.overdue.holders.get(key[0], ())


def forget_exit(state: State, key: HolderKey) -> None:
    """Remove the record of a holder's exit, unless a brake still counts the holder as missing."""
    if key in state.exits.rows and not is_missing(state, key):
        state.exits.pop(key)


def forget_namespace(state: State, name: str) -> None:
    """Remove the records of lost leases, exited holders and new holders of a namespace that is being deleted."""
    state.losses.discard(name)
    for key in [key for key in state.exits if key[0] == name]:
        state.exits.pop(key)
    for key in [key for key in state.arrivals if key[0] == name]:
        state.arrivals.pop(key)


def holder_first_seen_ms(state: State, key: HolderKey) -> int:
    """Return when the holder first renewed a lease or promised to renew one, or 0 if that time is no longer stored."""
    return state.arrivals[key].at_ms if key in state.arrivals else 0
