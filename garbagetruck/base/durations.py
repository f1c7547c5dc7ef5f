"""Parses and formats durations such as `1500ms`, `30s`, `5m`, `1h30m`, `7d` and `2w`, for flags and configuration.

A duration is a whole, non-negative number of milliseconds, and `parse_duration_ms(format_duration(n)) == n`. The caller
checks its own bounds, and adds the name of the setting or flag to any error.
"""

import re
import reprlib

DURATION_MS_MAX = 2**53
"""The longest accepted duration. A longer one must be a typo, and JSON parsers would round it."""

_UNIT_MS = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
_READ_UNIT_MS = {**_UNIT_MS, "w": 7 * _UNIT_MS["d"]}
"""The units that are accepted when parsing, in milliseconds. They include weeks.

Durations are never formatted in weeks, because they appear in stored messages, which must not change.
"""
_DIGITS_MAX = 17
"""How many digits of a number in a duration are parsed.

A number this long already exceeds the longest allowed duration in any unit, so further digits can be ignored.
"""
_PATTERN = re.compile("".join(rf"(?:(?P<{unit}>[0-9]+(?:\.[0-9]{{1,9}})?){unit})?" for unit in reversed(_READ_UNIT_MS)))


class DurationError(ValueError):
    """The text is not a valid duration. The message quotes the text, and explains what is accepted."""


def parse_duration_ms(text: str) -> int:
    """Parse a duration such as `30s`, `1.5h` or `1h30m` into milliseconds.

    Units must be in descending order, and a plain `0` needs no unit. Raise `DurationError` for a missing unit, a sign,
    a fraction of a millisecond, more than 2**53 ms, or any other text.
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
        # Integer arithmetic keeps this exact: 1.5h is computed as 15 hours divided by 10.
        digits = whole[:_DIGITS_MAX] + fraction
        scaled_ms = int(digits or "0") * _READ_UNIT_MS[unit]
        part_ms, rest = divmod(scaled_ms, 10 ** len(fraction))
        if rest:
            raise DurationError(f"{shown} is finer than a millisecond; round it to whole milliseconds")
        duration_ms += part_ms
    if duration_ms > DURATION_MS_MAX:
        longest = f"write at most {DURATION_MS_MAX // _UNIT_MS['d']}d"
        raise DurationError(f"{shown} is longer than the maximum duration; {longest}")
    return duration_ms


def format_duration(duration_ms: int) -> str:
    """Format a duration exactly, in the largest unit that divides it: 90000 is `90s`, 120000 is `2m`, and 0 is `0s`."""
    if duration_ms == 0:
        return "0s"
    unit, size_ms = next((unit, size) for unit, size in reversed(_UNIT_MS.items()) if duration_ms % size == 0)
    return f"{duration_ms // size_ms}{unit}"


def format_remaining(duration_ms: int) -> str:
    """Format a remaining time, truncated to its two largest units, such as `56m38s`, or `980ms` below one second.

    From one second up, milliseconds are dropped. This is more readable than `format_duration`, which is exact and would
    show `3398089ms`.
    """
    if duration_ms < _UNIT_MS["s"]:
        return format_duration(duration_ms)
    units = list(reversed(_UNIT_MS.items()))
    largest = next(place for place, (_, size_ms) in enumerate(units) if duration_ms >= size_ms)
    unit, size_ms = units[largest]
    next_unit, next_size_ms = units[largest + 1]
    rest = duration_ms % size_ms // next_size_ms
    text = f"{duration_ms // size_ms}{unit}"
    if rest and next_unit != "ms":
        text += f"{rest}{next_unit}"
    return text
