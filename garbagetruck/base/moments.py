"""Reads times and durations as people type them, for the command line and the console."""

import datetime as dt
import re
import reprlib
from contextlib import suppress

from garbagetruck.base.durations import DurationError, parse_duration_ms

FORMS = "2h (ago), 02:00, 'yesterday 23:00', 2026-12-23 or 2026-12-23T02:00+01:00"
# The patterns are compiled at their first use, because every command imports this module.
_BLANK_AT_UNIT = r" (?![0-9])|(?<![0-9]) "
_UNIT_WORD = r"(?i)(?:week|day|hour|minute|min|second)s?|w"


class MomentError(ValueError):
    """The text is not a time; the message says what was read and what would have been understood."""


def parse_spelled_duration_ms(text: str) -> int:
    """As `parse_duration_ms`, and also `60 days` or `2 weeks`. Months and years are refused: their lengths vary."""
    return parse_duration_ms(re.sub(_UNIT_WORD, lambda found: found[0][0].lower(), re.sub(_BLANK_AT_UNIT, "", text)))


def parse_moment_ms(text: str, now: dt.datetime) -> int:
    """Read a time as milliseconds since 1970. Raises `MomentError`.

    A duration means so long before `now`, and a time of day alone means its latest occurrence. A time without an offset
    is in the zone of `now`, or in this machine's if `now` has none.
    """
    typed = text.strip().lower()
    with suppress(DurationError):
        ago_ms = 0 if typed == "now" else parse_spelled_duration_ms(typed.removesuffix(" ago"))
        return max(1, round(now.timestamp() * 1_000) - ago_ms)
    today, day = now.date(), dt.timedelta(days=1)
    typed = re.sub(r"(^| )(\d:)", r"\g<1>0\2", re.sub(r" ?utc$", "z", typed))
    typed = typed.replace("today", f"{today}").replace("yesterday", f"{today - day}")
    no_date = re.match(r"\d\d:", typed) is not None
    try:
        read = dt.datetime.fromisoformat((f"{today} {typed}" if no_date else typed).upper())
        read = read.replace(tzinfo=read.tzinfo or now.tzinfo)
        if no_date and read.timestamp() > now.timestamp():
            read -= day
        return max(1, round(read.astimezone(dt.UTC).timestamp() * 1_000))
    except (ValueError, OverflowError) as error:
        raise MomentError(f"{reprlib.repr(text)} is not a time; write it as in {FORMS}") from error
