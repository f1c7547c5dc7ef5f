"""Parses times and durations that people type into the command line or the web console. Ambiguous input is rejected."""

import datetime as dt
import re
import reprlib
from contextlib import suppress
from dataclasses import dataclass

from garbagetruck.base.durations import DurationError, parse_duration_ms

FORMS = "2h (ago), 02:00, 'yesterday 23:00', 2026-12-23 or 2026-12-23T02:00+01:00"
# The patterns are not precompiled, because every command imports this module, and that would slow its start.
ISO_TIME = r"""(?ix)
    \d{4} -? (?: \d\d-?\d\d | w\d\d-?\d | (?P<week>w\d\d) )
    (?P<time>
        (?: [^\d+-] | [+-](?=\d\d:?\d\d:?\d\d) )  # without seconds, a sign would begin the day's offset
        \d\d (?! -\d\d(?![:\d]) )
        (?: :?\d\d (?: :?\d\d (?P<fraction>[.,:]\d+)? )? )?
        (?: [ ]? (?: z | [+-][\d:]+ ) )?
    )?"""
"""Matches the ISO 8601 forms that `datetime.fromisoformat` interprets as the user intended.

It excludes forms that would be misread: `02.30` and `02-30` as 02:00, and a UTC offset after a date as a time of day.
"""
_BLANK_AT_UNIT = r" (?![0-9])|(?<![0-9]) "
_UNIT_WORD = r"(?i)(?:week|day|hour|hr|minute|min|second|sec)s?|w"


class MomentError(ValueError):
    """The text is not a valid time. The message quotes the text, and explains what is accepted."""


@dataclass(frozen=True, slots=True)
class Moment:
    """The range of Unix times, in milliseconds, that a typed time covers, such as a whole second, day or week."""

    first_ms: int
    last_ms: int


def parse_spelled_duration_ms(text: str) -> int:
    """Parse a duration into milliseconds, accepting unit words such as `60 days` or `2 weeks` as well as `60d`.

    Months and years are rejected, because their lengths vary.
    """
    without_spaces = re.sub(_BLANK_AT_UNIT, "", text)
    with_unit_letters = re.sub(_UNIT_WORD, lambda found: found[0][0].lower(), without_spaces)
    return parse_duration_ms(with_unit_letters)


def parse_moment(text: str, now: dt.datetime) -> Moment:
    """Parse a time such as `2h`, `02:00`, `yesterday 23:00` or `2026-12-23`. Raise `MomentError` if it is invalid.

    A duration means that long before `now`. A time of day without a date means its most recent occurrence. A time
    without a UTC offset is in the time zone of `now`, or in this machine's zone if `now` has none.
    """
    typed = " ".join(text.lower().split())
    with suppress(DurationError):
        ago_ms = 0 if typed == "now" else parse_spelled_duration_ms(typed.removesuffix(" ago"))
        if re.fullmatch(r"[\d.\s]+M(?i:\s+ago)?", text.strip()):
            raise MomentError(f"{reprlib.repr(text)} may mean months or minutes; write days or minutes: 30d, 5m")
        return Moment(_to_unix_ms(now, -ago_ms), _to_unix_ms(now, -ago_ms))
    today = now.date()
    day = dt.timedelta(days=1)
    typed = typed.replace("today", f"{today}").replace("yesterday", f"{today - day}")
    # Convert common spellings to ISO 8601: `23.00` after a date to `23:00`, `utc` to `z`, and `2:00` to `02:00`.
    typed = re.sub(r"(?<=\d[ t])\d\d?(?:\.\d\d){1,2}(?!\d)", lambda dotted: dotted[0].replace(".", ":"), typed)
    typed = re.sub(r" ?utc$", "z", typed)
    typed = re.sub(r"(^|[ t])(\d:)", r"\g<1>0\2", typed)
    no_date = re.match(r"\d\d:", typed) is not None
    with suppress(ValueError, OverflowError):
        dated = f"{today} {typed}" if no_date else typed
        if found := re.fullmatch(ISO_TIME, dated):
            parsed = dt.datetime.fromisoformat(_to_standard_form(found))
            parsed = parsed.replace(tzinfo=parsed.tzinfo or now.tzinfo)
            if no_date:
                # Shift by whole days to the most recent occurrence of this time of day.
                comparable_now = now.astimezone() if parsed.tzinfo else now
                whole_days = (comparable_now - parsed) // day
                parsed += whole_days * day
            return Moment(_to_unix_ms(parsed), _compute_period_end_ms(parsed, found))
    raise MomentError(f"{reprlib.repr(text)} is not a time; write it as in {FORMS}")


def _to_standard_form(typed: re.Match[str]) -> str:
    """Return the time in capitals, and with a dot before its fraction, where some logs put a colon."""
    text = typed[0].upper()
    if not typed["fraction"]:
        return text
    separator = typed.start("fraction")
    return f"{text[:separator]}.{text[separator + 1 :]}"


def _compute_period_end_ms(first: dt.datetime, typed: re.Match[str]) -> int:
    """Return the last millisecond of the second, day or week that the user typed."""
    if typed["fraction"]:
        return _to_unix_ms(first)
    if typed["time"]:
        return _to_unix_ms(first, 999)
    span = dt.timedelta(weeks=1) if typed["week"] else dt.timedelta(days=1)
    try:
        return _to_unix_ms(first + span, -1)
    except OverflowError, ValueError:  # this happens for 9999-12-31, which people use to mean "no end"
        return _to_unix_ms(first)


def _to_unix_ms(moment: dt.datetime, later_ms: int = 0) -> int:
    """Convert a datetime to a Unix time in milliseconds, and add `later_ms`.

    The result is at least 1, because 0 means "not set" in the API.
    """
    return max(1, round(moment.astimezone(dt.UTC).timestamp() * 1_000) + later_ms)
