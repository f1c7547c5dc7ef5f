"""A time is read as it was meant, or refused."""

import datetime as dt
from zoneinfo import ZoneInfo

import pytest

from garbagetruck.base.durations import DurationError, parse_duration_ms
from garbagetruck.base.moments import MomentError, parse_moment, parse_spelled_duration_ms
from garbagetruck.cli.listings.columns import parse_time

ZONE = ZoneInfo("America/New_York")
NOW = dt.datetime(2020, 1, 7, 21, tzinfo=ZONE)
MISREAD = ("2020-01-03+01:00", "2020-01-03 14-05", "2020-01-03T14-05-00", "2020-01-03 02,30", "2020-01-03 02:30.5")


def unix_ms(text):
    read = dt.datetime.fromisoformat(text)
    return round(read.replace(tzinfo=read.tzinfo or ZONE).timestamp() * 1_000)


@pytest.mark.parametrize(
    ("meant", "spellings"),
    [
        ("2020-01-07 19:30", "90m|1H30M|1 hr 30 mins ago|5400S|1.5 Hours"),
        ("2020-01-07 02:30", "2:30|today 02.30|Today  2.30|2020-01-07T2.30.00|20200107T0230|2020-01-07\xa002:30"),
        ("2020-01-07 02:30", "2020-01-07 07.30 UTC|2020-01-07 08:30:00 +0100|2020-01-07_02:30|2020-W02-2 02:30"),
        ("2020-01-06 23:15", "23:15|yesterday 23.15"),
        ("2020-01-07 14:00", "2020-01-07T14|2020-01-07T14-05:00|2020-01-07T14-0500|2020-01-07T20+01"),
        ("2020-01-08 00:30Z", "00:30Z|1:30+01:00"),
        ("2020-01-06", "yesterday|2020-01-06|20200106|2020-W02|2020w02|2020-W02-1|2020-W02T00:00"),
        ("2020-01-07 02:30", "2020-01-07-02:30:00|20200107-023000|2020-01-07+02:30:00|2020-01-07 02:30:00:000"),
        ("9999-12-31", "9999-12-31"),
    ],
)
def test_time_is_read_as_meant(meant, spellings):
    for typed in spellings.split("|"):
        assert parse_moment(typed, NOW).first_ms == unix_ms(meant), typed


@pytest.mark.parametrize(
    ("typed", "last"),
    [
        ("yesterday", "2020-01-06 23:59:59.999"),
        ("2020-11-01", "2020-11-01 23:59:59.999"),  # it has 25 hours
        ("2020-03-08", "2020-03-08 23:59:59.999"),  # it has 23 hours
        ("2020-01-03 02:00:11", "2020-01-03 02:00:11.999"),
        ("2020-01-03 02:00:11.250", "2020-01-03 02:00:11.250"),
        ("2020-W02", "2020-01-12 23:59:59.999"),
        ("1h", "2020-01-07 20:00"),
    ],
)
def test_time_covers_its_whole_week_day_or_second(typed, last):
    assert parse_moment(typed, NOW).last_ms == unix_ms(last)


@pytest.mark.parametrize(
    "typed", [*MISREAD, "02.30", "23.12.2020", "01/02/2020", "2020-W54", "2:30 pm", "1801011200000", ""]
)
def test_ambiguous_time_is_refused_with_forms(typed):
    with pytest.raises(MomentError, match="is not a time; write it as in 2h"):
        parse_moment(typed, NOW)


@pytest.mark.parametrize("typed", ["1M", "3 M ago", " 1.5M AGO"])
def test_capital_m_is_never_taken_for_minutes(typed):
    with pytest.raises(MomentError, match="months or minutes; write days or minutes"):
        parse_moment(typed, NOW)
    for parse in parse_duration_ms, parse_spelled_duration_ms:
        with pytest.raises(DurationError):
            parse(typed.lower().removesuffix(" ago").upper())


@pytest.mark.parametrize("text", [*MISREAD, "2020-01-03 02.30", "2020-W01"])
def test_listing_has_no_time_where_it_would_be_misread(text):
    assert parse_time(text) is None


@pytest.mark.parametrize("text", ["2020-01-03-02:00:00Z", "2020-01-02T21-0500"])
def test_listing_reads_unusual_forms(text):
    assert parse_time(text) * 1_000 == unix_ms("2020-01-03 02:00Z")
