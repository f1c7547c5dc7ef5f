"""Parses and prints durations such as `1500ms`, `30s`, `5m`, `1h30m`, `7d` and `2w`, for flags and configuration.

A duration is a whole, non-negative number of milliseconds, and `parse_duration_ms(format_duration(n)) == n`. The caller
checks bounds and names its own key or flag.
"""

import re
import reprlib

DURATION_MS_MAX = 2**53
"""A longer duration is a typing error, and JSON readers would round it."""

_UNIT_MS = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
_READ_UNIT_MS = {**_UNIT_MS, "w": 7 * _UNIT_MS["d"]}
"""Weeks are never written: stored sentences have durations, and older versions read what this one writes."""
_DIGITS_MAX = 17
"""So many digits exceed the longest duration in any unit, so further ones are not read."""
_PATTERN = re.compile("".join(rf"(?:(?P<{unit}>[0-9]+(?:\.[0-9]{{1,9}})?){unit})?" for unit in reversed(_READ_UNIT_MS)))


class DurationError(ValueError):
    """The text is not a duration; the message says what was read and what would have been understood."""


def parse_duration_ms(text: str) -> int:
    """Read `30s`, `1.5h` or `1h30m` as milliseconds. Several units go from the largest to the smallest. `0` needs none.

    Raises `DurationError` for anything else: no unit, a sign, a fraction of a millisecond, or more than 2**53 ms.
    """
    if text.strip() == "0":
        return 0
    shown = reprlib.repr(text)
    match = _PATTERN.fullmatch(text.strip())
    if match is None or not match[0]:
        raise DurationError(
            f"{shown} is not a duration; write a number and a unit, as in 1500ms, 30s, 5m, 2h, 7d or 2w"
        )
    duration_ms = 0
    for unit, number in match.groupdict("0").items():
        whole, _, fraction = number.lstrip("0").partition(".")
        part_ms, rest = divmod(int(whole[:_DIGITS_MAX] + fraction or "0") * _READ_UNIT_MS[unit], 10 ** len(fraction))
        if rest:
            raise DurationError(f"{shown} is finer than a millisecond; round it to whole milliseconds")
        duration_ms += part_ms
    if duration_ms > DURATION_MS_MAX:
        longest = f"write at most {DURATION_MS_MAX // _UNIT_MS['d']}d"
        raise DurationError(f"{shown} is longer than any duration here can be; {longest}")
    return duration_ms


def format_duration(duration_ms: int) -> str:
    """Write a duration with the largest unit that keeps it whole: 90000 is `90s`, 120000 is `2m`, 0 is `0s`."""
    if duration_ms == 0:
        return "0s"
    unit, size_ms = next((unit, size) for unit, size in reversed(_UNIT_MS.items()) if duration_ms % size == 0)
    return f"{duration_ms // size_ms}{unit}"


def format_remaining(duration_ms: int) -> str:
    """Write a remaining time, truncated to its two largest units: `56m38s`; below a second, `980ms`.

    `format_duration` would keep each millisecond, and show `3398089ms`.
    """
    if duration_ms < _UNIT_MS["s"]:
        return format_duration(duration_ms)
    units = list(reversed(_UNIT_MS.items()))
    largest = next(place for place, (_, size_ms) in enumerate(units) if duration_ms >= size_ms)
    (unit, size_ms), (next_unit, next_size_ms) = units[largest : largest + 2]
    rest = duration_ms % size_ms // next_size_ms
    return f"{duration_ms // size_ms}{unit}" + (f"{rest}{next_unit}" if rest and next_unit != "ms" else "")
