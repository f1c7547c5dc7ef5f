"""Reads times and durations as people type them, for the command line and the console. It refuses what is ambiguous."""

import datetime as dt
import re
import reprlib
from contextlib import suppress
from dataclasses import dataclass

from garbagetruck.base.durations import DurationError, parse_duration_ms

FORMS = "2h (ago), 02:00, 'yesterday 23:00', 2026-12-23 or 2026-12-23T02:00+01:00"
# The patterns are compiled at their first use, because every command imports this module.
ISO_TIME = r"""(?ix)
    \d{4} -? (?: \d\d-?\d\d | w\d\d-?\d | (?P<week>w\d\d) )
    (?P<time>
        (?: [^\d+-] | [+-](?=\d\d:?\d\d:?\d\d) )  # without seconds, a sign would begin the day's offset
        \d\d (?! -\d\d(?![:\d]) )
        (?: :?\d\d (?: :?\d\d (?P<fraction>[.,:]\d+)? )? )?
        (?: [ ]? (?: z | [+-][\d:]+ ) )?
    )?"""
"""What `fromisoformat` reads as it is meant. It takes 02.30 and 02-30 for 02:00, and a day's offset for its time."""
_BLANK_AT_UNIT = r" (?![0-9])|(?<![0-9]) "
_UNIT_WORD = r"(?i)(?:week|day|hour|hr|minute|min|second|sec)s?|w"


class MomentError(ValueError):
    """The text is not a time; the message says what was read and what would have been understood."""


@dataclass(frozen=True, slots=True)
class Moment:
    """What a typed time covers, in milliseconds since 1970: a whole week or day, or a second as lists show it."""

    first_ms: int
    last_ms: int


def parse_spelled_duration_ms(text: str) -> int:
    """As `parse_duration_ms`, and also `60 days` or `2 weeks`. Months and years are refused: their lengths vary."""
    return parse_duration_ms(re.sub(_UNIT_WORD, lambda found: found[0][0].lower(), re.sub(_BLANK_AT_UNIT, "", text)))


def parse_moment(text: str, now: dt.datetime) -> Moment:
    """Raises `MomentError`.

    A duration means so long before `now`, and a time of day alone means its latest occurrence. A time without an offset
    is in the zone of `now`, or in this machine's if `now` has none.
    """
    typed = " ".join(text.lower().split())
    with suppress(DurationError):
        ago_ms = 0 if typed == "now" else parse_spelled_duration_ms(typed.removesuffix(" ago"))
        if re.fullmatch(r"[\d.\s]+M(?i:\s+ago)?", text.strip()):
            raise MomentError(f"{reprlib.repr(text)} may mean months or minutes; write days or minutes: 30d, 5m")
        return Moment(_ms(now, -ago_ms), _ms(now, -ago_ms))
    today = now.date()
    day = dt.timedelta(days=1)
    typed = typed.replace("today", f"{today}").replace("yesterday", f"{today - day}")
    typed = re.sub(r"(?<=\d[ t])\d\d?(?:\.\d\d){1,2}(?!\d)", lambda dotted: dotted[0].replace(".", ":"), typed)
    typed = re.sub(r"(^|[ t])(\d:)", r"\g<1>0\2", re.sub(r" ?utc$", "z", typed))
    no_date = re.match(r"\d\d:", typed) is not None
    with suppress(ValueError, OverflowError):
        if found := re.fullmatch(ISO_TIME, f"{today} {typed}" if no_date else typed):
            read = dt.datetime.fromisoformat(found[0].upper())
            read = read.replace(tzinfo=read.tzinfo or now.tzinfo)
            if no_date:
                read += ((now.astimezone() if read.tzinfo else now) - read) // day * day
            return Moment(_ms(read), _last_ms(read, found))
    raise MomentError(f"{reprlib.repr(text)} is not a time; write it as in {FORMS}")


def _last_ms(first: dt.datetime, typed: re.Match[str]) -> int:
    """The last millisecond of the second, day or week that was typed."""
    if typed["fraction"]:
        return _ms(first)
    if typed["time"]:
        return _ms(first, 999)
    span = dt.timedelta(weeks=1) if typed["week"] else dt.timedelta(days=1)
    try:
        return _ms(first + span, -1)
    except (OverflowError, ValueError):  # 9999-12-31, which people write for "no end"
        return _ms(first)


def _ms(moment: dt.datetime, later_ms: int = 0) -> int:
    """It is never 0, which stands for no time in the API."""
    return max(1, round(moment.astimezone(dt.UTC).timestamp() * 1_000) + later_ms)
