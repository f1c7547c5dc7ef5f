"""Counts *idle* holders for the brakes: holders that have a session but no lease, because they are between two jobs.

Suppose that three busy hosts out of seven stop renewing. If the four idle hosts still send heartbeats, the network has
not failed. If they stopped too, it probably has. So an idle holder can be evidence for or against a network failure:

- It is *present* if it sent a heartbeat after the others stopped, and is not a replacement for one of them.
- It is *silent* if it stopped renewing at about the same time, and its stream gave no sign of an exit.
- If it has exited, it counts as missing only if no holder is left. In that case, a proxy that all holders use may have
  stopped.
- Any other idle holder is *uncertain*. It never engages a brake, but it cancels out one present holder (I18).

If there are too many sessions to read, the brakes count only holders with leases.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from garbagetruck.base.kinds import HEARTBEAT_TTL_MS_MAX
from garbagetruck.cluster.machine.holders import streams
from garbagetruck.cluster.machine.holders.brakes import departures
from garbagetruck.cluster.machine.records import HolderKey, IdleLoss, Session
from garbagetruck.cluster.machine.state import State

COUNTED_MAX = 5_000
"""A limit on the work of counting idle holders.

At most this many sessions are read for the count, and at most this many such holders are recorded as expired.
"""
AWAITED_MS_MIN = 600_000
"""The minimum time for which an idle holder is reported as missing after it has stopped renewing.

This gives the alert for a network failure time to fire, even if the namespace's `silence_wait_ms` is shorter.
"""


class IdleCount(NamedTuple):
    """Two groups of idle holders.

    `silent` lists those that went silent at the same time as the holders that a brake counts as missing. Those that
    still renew their sessions are only counted.
    """

    silent: Sequence[HolderKey] = ()
    present: int = 0


def on_session_expired(state: State, session: Session) -> bool:
    """Record the expiry of a session if its holder had no leases.

    Return True if the holder went silent without exiting. The caller must then check for a network failure.
    """
    key = (session.namespace, session.holder)
    if not state.features.idle_holders or not _is_idle(state, key):
        return False
    heard_ms = state.last_heartbeat_ms(session)
    if departures.has_no_contact_since_restore(state, heard_ms):
        return False
    has_exited = streams.is_stream_closed(state, session)
    is_silent = not has_exited and streams.is_exit_detectable(state, session)
    gone_ms = state.streams[session.id].closed_ms if has_exited else heard_ms
    departures.record_departure_time(state, session.namespace, gone_ms)
    _forget_old_session_expiries(state)
    state.idle_losses.discard(key)  # reinsert the holder, to keep the table ordered by expiry time
    state.idle_losses.put_and_evict(key, IdleLoss(*key, heard_ms, state.clock_ms, is_silent, has_exited), COUNTED_MAX)
    return is_silent


def _forget_old_session_expiries(state: State) -> None:
    """Remove old records of holders whose sessions expired while they had no leases.

    A record is needed until the leases of all holders that went silent at the same time have expired.
    """
    while first := state.idle_losses.first():
        key, loss = first
        needed_ms = state.namespaces[loss.namespace].silence_wait_ms + HEARTBEAT_TTL_MS_MAX
        if state.clock_ms <= loss.lost_ms + needed_ms:
            return
        state.idle_losses.pop(key)


def forget_namespace(state: State, name: str) -> None:
    for key in [key for key, loss in state.idle_losses.rows.items() if loss.namespace == name]:
        state.idle_losses.pop(key)


def iter_silent_idle_holders(state: State) -> Iterator[IdleLoss]:
    """Yield the records of idle holders that went silent: their sessions expired without a sign of exit.

    Only holders whose exit would have been detected are included.
    """
    return (each for each in state.idle_losses.values() if each.is_silent)


def awaited_silent_holders(state: State) -> Iterator[IdleLoss]:
    """Yield the idle holders that went silent so recently that they are still reported as missing."""
    for each in iter_silent_idle_holders(state):
        if state.clock_ms < awaited_until_ms(state, each) and _is_idle(state, (each.namespace, each.holder)):
            yield each


def awaited_until_ms(state: State, loss: IdleLoss) -> int:
    """Return the time until which a silent idle holder is reported as missing."""
    return loss.lost_ms + max(AWAITED_MS_MIN, state.namespaces[loss.namespace].silence_wait_ms)


def find_idle_holders_in_mass_exit(
    state: State, names: Collection[str], heard_times_ms: Iterable[int]
) -> list[HolderKey]:
    """Return the idle holders that exited at about the same time as the missing holders.

    Return an empty list if any session in these namespaces is still sending heartbeats. `heard_times_ms` contains the
    times of the missing holders' last heartbeats.
    """
    if not _can_count_idle_holders(state, names):
        return []
    sessions = (session for name in names for session in state.sessions_in(name))
    if any(each.id not in state.overdue and not streams.is_stream_closed(state, each) for each in sessions):
        return []
    times_ms = sorted(heard_times_ms)
    exited = {
        (each.namespace, each.holder) for each in _idle_sessions(state, names) if streams.is_stream_closed(state, each)
    }
    for key, loss in state.idle_losses.rows.items():
        is_counted = loss.namespace in names and _is_idle(state, key)
        if is_counted and loss.has_exited and _was_last_heartbeat_near_any(state, loss, times_ms):
            exited.add(key)
    return sorted(exited)


def count_idle_holders(state: State, names: Collection[str], heard_times_ms: Iterable[int]) -> IdleCount:
    """Count two groups of idle holders: those that went silent, and those that still send heartbeats.

    The first group includes only holders that went silent at the same time as the holders that a brake counts as
    missing. `heard_times_ms` contains the times of those missing holders' last heartbeats.
    """
    times_ms = sorted(heard_times_ms)
    if not times_ms or not _can_count_idle_holders(state, names):
        return IdleCount()

    renewing: set[HolderKey] = set()
    not_renewing: set[HolderKey] = set()
    for session in _idle_sessions(state, names):
        if _renewed_after_others_went_silent(state, session, times_ms[0]):
            renewing.add((session.namespace, session.holder))
        else:
            not_renewing.add((session.namespace, session.holder))

    silent = []
    for key, loss in state.idle_losses.rows.items():
        is_counted = loss.namespace in names and key not in renewing and _is_idle(state, key)
        if is_counted and _was_last_heartbeat_near_any(state, loss, times_ms):
            not_renewing.add(key)
            if loss.is_silent:
                silent.append(key)

    present = sum(not _may_be_replacement(state, key, times_ms[-1]) for key in renewing)
    uncertain = len(not_renewing - renewing) - len(silent)
    return IdleCount(silent, max(0, present - uncertain))


def _can_count_idle_holders(state: State, names: Collection[str]) -> bool:
    """Return True if idle holders can be counted in these namespaces.

    The cluster's version must support that, and the namespaces must have few enough sessions to read them all.
    """
    sessions = sum(state.session_tokens.counts.get(name, 0) for name in names)
    return state.features.idle_holders and max(sessions, len(state.idle_losses)) < COUNTED_MAX


def _idle_sessions(state: State, names: Collection[str]) -> Iterator[Session]:
    for name in names:
        yield from (each for each in state.sessions_in(name) if _is_idle(state, (name, each.holder)))


def _is_idle(state: State, key: HolderKey) -> bool:
    """Return True if the brakes do not already count this holder through its leases.

    That is the case if the holder has no lease that it renews, has no recently expired lease, and is not counted as
    late with its heartbeats.
    """
    name, holder = key
    if holder in state.renewed_leases[name]:
        return False
    return holder not in state.expired_holders.get(name, ()) and holder not in state.overdue.holders.get(name, ())


def _renewed_after_others_went_silent(state: State, session: Session, silent_since_ms: int) -> bool:
    """Return True if the session's heartbeats are on time, and one arrived after the missing holders went silent.

    `silent_since_ms` is the time of the missing holders' last heartbeat. They went silent at most half a TTL after that
    time, and at least a full TTL has passed since that time. So they were certainly silent by the midpoint between
    `silent_since_ms` and now.
    """
    began_by_ms = (silent_since_ms + state.clock_ms) // 2
    return streams.is_renewing(state, session, began_by_ms)


def _was_last_heartbeat_near_any(state: State, loss: IdleLoss, times_ms: Sequence[int]) -> bool:
    """Return True if the holder's last heartbeat was within the brake's `window_ms` of any of the sorted `times_ms`."""
    window_ms = state.namespaces[loss.namespace].brake.window_ms
    first = bisect_left(times_ms, loss.heard_ms - window_ms)
    return first < len(times_ms) and times_ms[first] <= loss.heard_ms + window_ms


def _may_be_replacement(state: State, key: HolderKey, silent_since_ms: int) -> bool:
    """Return True if the holder is so new that it may have been started to replace one of the silent holders.

    The holder must have first appeared after they went silent, or in a deployment shortly before that. But if it first
    appeared at about the same time as the silent holders did (within the brake's `window_ms`), it belongs to their
    deployment, and so does not replace them.
    """
    name, _ = key
    newcomers_after_ms = max(
        departures.get_loss_record(state, name).newcomers_after_ms, silent_since_ms - departures.ROLLOUT_MS
    )
    next_rollout_ms = newcomers_after_ms + state.namespaces[name].brake.window_ms
    return departures.holder_first_seen_ms(state, key) > min(silent_since_ms, next_rollout_ms)
