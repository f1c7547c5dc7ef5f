"""When a place is surveyed, and for how long a survey may let files go. This module is pure."""

from garbagetruck.base.units import HOUR_MS, MINUTE_MS, MS_PER_S

SURVEYS_PER_WINDOW_MIN = 4
INTERVAL_MS_MIN = MS_PER_S
INTERVAL_MS_MAX = HOUR_MS
TIME_SHARE = 10
"""Slow surveys, and those that come early, take one part in so many of the time."""
FRESH_MS_MIN = 10 * MS_PER_S
FRESH_MS_MAX = 5 * MINUTE_MS
RETRY_MS_MIN = 2 * MS_PER_S
LATE_MS_MIN = 10 * MINUTE_MS


def find_interval_ms(undo_window_ms: int, took_ms: int) -> int:
    """Return the time from the start of one survey to the start of the next."""
    if took_ms * TIME_SHARE > INTERVAL_MS_MAX:
        return took_ms * TIME_SHARE
    return min(max(undo_window_ms // SURVEYS_PER_WINDOW_MIN, INTERVAL_MS_MIN), INTERVAL_MS_MAX)


def is_late(age_ms: int, undo_window_ms: int, took_ms: int) -> bool:
    """Return True if the last complete survey is so old that the next one should have ended long ago."""
    interval_ms = find_interval_ms(undo_window_ms, took_ms)
    return age_ms > interval_ms + max(interval_ms, LATE_MS_MIN)


def find_early_interval_ms(wanted_ms: int, took_ms: int) -> int:
    """Return the same for a survey that is wanted sooner than usual."""
    return max(wanted_ms + took_ms, took_ms * TIME_SHARE, INTERVAL_MS_MIN)


def find_retry_ms(failures: int) -> int:
    return min(RETRY_MS_MIN << min(failures - 1, 20), INTERVAL_MS_MAX)


def find_fresh_ms(interval_ms: int) -> int:
    """Return for how long after its end a survey lets files go. Whatever is left then waits for the next one."""
    return min(max(2 * interval_ms, FRESH_MS_MIN), FRESH_MS_MAX)
