"""Converts cluster time to the time of day.

Users need wall-clock times, but cluster time stops while there is no leader, and runs slightly slow. The state
therefore stores time notes, which pair a cluster time with the wall-clock time. A batch includes the wall-clock time
whenever extrapolating from the last note would be too inaccurate. An idle cluster writes no notes.

Wall-clock time never ends a lease or a session (I7). It can only delay a cleanup: see the holds of
`holders/lockouts.py`, and the root conflicts of `cleanup/root_watch.py`. A cluster time before the oldest note is
converted to 0, which means unknown, rather than to an estimate.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable
from operator import attrgetter

from garbagetruck.cluster.machine.records import Event, FoundingTime, TimeNote
from garbagetruck.cluster.machine.state.state import State

OFF_MS_MAX = 1_000
"""How far the wall-clock time that is estimated from cluster time may differ from the leader's real wall clock."""
TIME_NOTES_MAX = 1_000
"""How many recent pairs of cluster time and wall-clock time are stored, to convert one into the other.

A pair is added when the two clocks have drifted apart. If cluster time runs 500 ppm slow, this many pairs cover three
weeks.
"""

_at_ms: Callable[[object], int] = attrgetter("at_ms")


def must_record_wall_clock_time(state: State, at_ms: int, unix_ms: int) -> bool:
    """Return True if a log entry at cluster time `at_ms` must record the wall-clock time `unix_ms`.

    That is needed when the wall-clock time that is estimated from cluster time has drifted too far from `unix_ms`.
    """
    if not state.features.time_of_day or unix_ms <= 0:
        return False
    known_ms = _extrapolate_unix_ms(state.time_notes[-1], at_ms) if state.time_notes else 0
    return abs(unix_ms - known_ms) > OFF_MS_MAX


def record_wall_clock_time(state: State, unix_ms: int, *, moved: bool) -> None:
    """Record the wall-clock time of the log entry being applied, if it has drifted from the estimated time.

    The estimate is extrapolated from the time that was recorded earlier. `moved` is True if the entry's timestamp
    advanced the cluster's clock.
    """
    if must_record_wall_clock_time(state, state.clock_ms, unix_ms):
        is_new_cluster = not state.time_notes and not state.restores.rows
        if is_new_cluster and state.features.reused_roots:
            state.founding_times.put(state.incarnation, FoundingTime(state.incarnation, unix_ms))
        # If cluster time did not advance, the new wall-clock time applies only from the next millisecond. The current
        # millisecond keeps the wall-clock time that it already had.
        offset_ms = 0 if moved else 1
        _add_wall_clock_sample(state, TimeNote(state.clock_ms + offset_ms, unix_ms + offset_ms, state.event_index))


def mark_wall_clock_time_unknown(state: State) -> None:
    """Mark the wall-clock time as unknown, from the current cluster time until a batch records it again."""
    if state.time_notes:
        _add_wall_clock_sample(state, TimeNote(state.clock_ms + 1, 0, state.event_index))


def _add_wall_clock_sample(state: State, note: TimeNote) -> None:
    state.time_notes = (*state.time_notes, note)[-TIME_NOTES_MAX:]


def time_of_event(state: State, event: Event) -> int:
    """Return the wall-clock time of an event in milliseconds since 1970, or 0 if it is unknown."""
    position = bisect_left(state.time_notes, event.index, key=lambda each: each.event_index)
    return _extrapolate_unix_ms(state.time_notes[position - 1], event.at_ms) if position else 0


def to_wall_clock_ms(state: State, at_ms: int) -> int:
    """Convert a past or future cluster time to milliseconds since 1970. Return 0 if the wall-clock time is unknown."""
    position = bisect_right(state.time_notes, at_ms, key=_at_ms)
    return _extrapolate_unix_ms(state.time_notes[position - 1], at_ms) if position else 0


def _extrapolate_unix_ms(last: TimeNote, at_ms: int) -> int:
    """Estimate the wall-clock time at cluster time `at_ms` from `last`, a recorded pair of both clocks.

    Return 0 if `last` marks the wall-clock time as unknown.
    """
    return last.unix_ms + at_ms - last.at_ms if last.unix_ms else 0
