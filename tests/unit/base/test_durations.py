"""Durations are read and written one way only."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from garbagetruck.base.durations import (
    DURATION_MS_MAX,
    DurationError,
    format_duration,
    format_remaining,
    parse_duration_ms,
)


@pytest.mark.parametrize(
    ("text", "duration_ms"),
    [
        ("1500ms", 1_500),
        ("30s", 30_000),
        ("5m", 300_000),
        ("2h", 7_200_000),
        ("7d", 604_800_000),
        ("2w", 1_209_600_000),
        ("1w1d", 691_200_000),
        ("0s", 0),
        ("1h30m", 5_400_000),
        ("1m0.05s30ms", 60_080),
        ("1.5s", 1_500),
        (" 2s ", 2_000),
    ],
)
def test_a_number_and_a_unit_are_a_duration(text: str, duration_ms: int) -> None:
    assert parse_duration_ms(text) == duration_ms


@pytest.mark.parametrize(
    "text",
    [
        "",
        "30",
        "-1s",
        "+1s",
        "1 s",
        "s",
        "1e3s",
        "30m1h",
        "1s1s",
        "1h30",
        "0.5ms",
        "1d1w",
        "1y",
        "1S",
        "٣s",
        "nan",
        "1.s",
        "1_000s",
    ],
)
def test_malformed_duration_is_refused(text: str) -> None:
    with pytest.raises(DurationError, match=r"duration|millisecond"):
        parse_duration_ms(text)


def test_zero_needs_no_unit() -> None:
    assert parse_duration_ms("0") == 0


@pytest.mark.parametrize("text", ["999999999999999d", f"{10**20}s", "9" * 5_000 + "ms", "104249992d"])
def test_overlong_duration_is_refused_with_maximum(text: str) -> None:
    with pytest.raises(DurationError, match="longer than the maximum duration; write at most 104249991d") as told:
        parse_duration_ms(text)
    assert len(str(told.value)) < 200
    assert parse_duration_ms("0" * 5_000 + "104249991d") == 104_249_991 * 86_400_000


@given(st.integers(min_value=0, max_value=min(DURATION_MS_MAX, 10**15 - 1)))
def test_formatted_duration_round_trips(duration_ms: int) -> None:
    assert parse_duration_ms(format_duration(duration_ms)) == duration_ms


@pytest.mark.parametrize(
    ("duration_ms", "shown"),
    [
        (0, "0s"),
        (980, "980ms"),
        (9_980, "9s"),
        (90_000, "1m30s"),
        (3_398_089, "56m38s"),
        (3_600_000, "1h"),
        (3_630_000, "1h"),
        (604_799_999, "6d23h"),
    ],
)
def test_remaining_time_shows_two_largest_units(duration_ms: int, shown: str) -> None:
    assert format_remaining(duration_ms) == shown


def test_weeks_are_written_as_days() -> None:
    """Stored sentences have durations, and older clients read what the nodes write."""
    assert format_duration(parse_duration_ms("2w")) == format_remaining(parse_duration_ms("2w")) == "14d"
