"""How the brakes count idle holders: those that have a session, and no lease because they are between two jobs.

Suppose three busy hosts of seven go silent. If the four idle ones are still heard, the network is not cut. If they went
silent as well, it probably is. So an idle holder counts on both sides:

- It is *present* if it is heard after the silence began, and is no replacement of a silent holder.
- It is *silent* if it stopped renewing at about the same time, and its stream showed no exit.
- One that has exited is missing only if nobody is left, because the only proxy may have stopped.
- Any other is *doubtful*. That never engages a brake, but each cancels a present one (I18).

Where there are too many to count, only the holders with leases count.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from garbagetruck.base.kinds import HEARTBEAT_TTL_MS_MAX
from garbagetruck.cluster.machine import departures
from garbagetruck.cluster.machine.model import HolderKey, IdleLoss, Session
from garbagetruck.cluster.machine.state import State

COUNTED_MAX = 5_000
"""The most sessions that one count reads, and the most lost idle holders that the state remembers."""
AWAITED_MS_MIN = 600_000
"""However short the silence wait is, a cut of idle holders is reported for this long, so that its alert can fire."""


class IdleCount(NamedTuple):
    silent: Sequence[HolderKey] = ()
    present: int = 0


def note_expiry(state: State, session: Session) -> bool:
    """Record the expiry of a session if its holder was idle. Return whether it went silent, which is to be judged."""
    key = (session.namespace, session.holder)
    if not state.features.idle_holders or not _is_idle(state, key):
        return False
    heard_ms = state.heard_ms(session)
    if departures.is_before_restore(state, heard_ms):
        return False
    has_exited = departures.is_closed(state, session)
    is_silent = not has_exited and departures.could_show_exit(state, session)
    departures.note_gone(state, session.namespace, state.streams[session.id].closed_ms if has_exited else heard_ms)
    _forget_old(state)
    state.idle_losses.discard(key)  # the latest loss comes last
    state.idle_losses.keep(key, IdleLoss(*key, heard_ms, state.clock_ms, is_silent, has_exited), COUNTED_MAX)
    return is_silent


def _forget_old(state: State) -> None:
    """Forget a loss once all holders that went silent with it have lost their leases."""
    while first := state.idle_losses.first():
        key, loss = first
        needed_ms = state.namespaces[loss.namespace].silence_wait_ms + HEARTBEAT_TTL_MS_MAX
        if state.clock_ms <= loss.lost_ms + needed_ms:
            return
        state.idle_losses.pop(key)


def forget_namespace(state: State, name: str) -> None:
    for key in [key for key, loss in state.idle_losses.rows.items() if loss.namespace == name]:
        state.idle_losses.pop(key)


def silent_losses(state: State) -> Iterator[IdleLoss]:
    return (each for each in state.idle_losses.values() if each.is_silent)


def awaited(state: State) -> Iterator[IdleLoss]:
    """The silent idle holders whose silence wait would still run if they had leases."""
    for each in silent_losses(state):
        if state.clock_ms < awaited_until_ms(state, each) and _is_idle(state, (each.namespace, each.holder)):
            yield each


def awaited_until_ms(state: State, loss: IdleLoss) -> int:
    return loss.lost_ms + max(AWAITED_MS_MIN, state.namespaces[loss.namespace].silence_wait_ms)


def exited_with_everybody(state: State, names: Collection[str], heard_times_ms: Iterable[int]) -> list[HolderKey]:
    """The idle holders that exited with the missing ones, if these namespaces have no session left that beats."""
    if not _can_count(state, names):
        return []
    sessions = (session for name in names for session in state.sessions_in(name))
    if any(each.id not in state.overdue and not departures.is_closed(state, each) for each in sessions):
        return []
    times_ms = sorted(heard_times_ms)
    exited = {
        (each.namespace, each.holder) for each in _idle_sessions(state, names) if departures.is_closed(state, each)
    }
    for key, loss in state.idle_losses.rows.items():
        is_counted = loss.namespace in names and _is_idle(state, key)
        if is_counted and loss.has_exited and _is_near(state, loss, times_ms):
            exited.add(key)
    return sorted(exited)


def count(state: State, names: Collection[str], heard_times_ms: Iterable[int]) -> IdleCount:
    """Count the idle holders of some namespaces. `heard_times_ms`: when the missing holders were last heard."""
    times_ms = sorted(heard_times_ms)
    if not times_ms or not _can_count(state, names):
        return IdleCount()

    heard: set[HolderKey] = set()
    unheard: set[HolderKey] = set()
    for session in _idle_sessions(state, names):
        side = heard if _has_outlived(state, session, times_ms[0]) else unheard
        side.add((session.namespace, session.holder))

    silent = []
    for key, loss in state.idle_losses.rows.items():
        is_counted = loss.namespace in names and key not in heard and _is_idle(state, key)
        if is_counted and _is_near(state, loss, times_ms):
            unheard.add(key)
            if loss.is_silent:
                silent.append(key)

    present = sum(not _may_be_replacement(state, key, times_ms[-1]) for key in heard)
    doubtful = len(unheard - heard) - len(silent)
    return IdleCount(silent, max(0, present - doubtful))


def _can_count(state: State, names: Collection[str]) -> bool:
    sessions = sum(state.session_tokens.counts.get(name, 0) for name in names)
    return state.features.idle_holders and max(sessions, len(state.idle_losses)) < COUNTED_MAX


def _idle_sessions(state: State, names: Collection[str]) -> Iterator[Session]:
    for name in names:
        yield from (each for each in state.sessions_in(name) if _is_idle(state, (name, each.holder)))


def _is_idle(state: State, key: HolderKey) -> bool:
    """Whether the brakes do not count this holder already, by a lease that it has or has just lost."""
    name, holder = key
    if holder in state.renewed_leases[name]:
        return False
    return holder not in state.expired_holders.get(name, ()) and holder not in state.overdue.holders.get(name, ())


def _has_outlived(state: State, session: Session, silent_since_ms: int) -> bool:
    """Whether the session's heartbeats are on time, and one has come after the silence began.

    Nobody knows that moment exactly. But it lies in the first half of a TTL, and at least a TTL has passed by now.
    """
    began_by_ms = (silent_since_ms + state.clock_ms) // 2
    return departures.is_renewing(state, session, began_by_ms)


def _is_near(state: State, loss: IdleLoss, times_ms: Sequence[int]) -> bool:
    """Whether the holder was last heard within a brake's window of one of these sorted times."""
    window_ms = state.namespaces[loss.namespace].brake.window_ms
    first = bisect_left(times_ms, loss.heard_ms - window_ms)
    return first < len(times_ms) and times_ms[first] <= loss.heard_ms + window_ms


def _may_be_replacement(state: State, key: HolderKey, silent_since_ms: int) -> bool:
    """Whether the holder arrived after the silence began, or in a rollout just before it.

    Holders that arrived within a brake's window of the silent ones belong to the same rollout as they do.
    """
    name, _ = key
    newcomers_after_ms = max(departures.losses(state, name).newcomers_after_ms, silent_since_ms - departures.ROLLOUT_MS)
    next_rollout_ms = newcomers_after_ms + state.namespaces[name].brake.window_ms
    return departures.arrival_ms(state, key) > min(silent_since_ms, next_rollout_ms)
