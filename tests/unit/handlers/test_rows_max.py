"""The arithmetic of `rows_max`."""

import random

import pytest

from garbagetruck.base.units import DAY_MS, HOUR_MS, MINUTE_MS
from garbagetruck.cluster.handlers.sql.references.rows_max import (
    Span,
    compute_default,
    find_gaps,
    find_open_spans,
    find_peak,
)


def test_the_limit_itself_is_allowed():
    assert find_open_spans({0: 4, HOUR_MS: 6}, 10, []) == []
    assert find_open_spans({0: 4, HOUR_MS: 7}, 10, []) == [Span(0, HOUR_MS + MINUTE_MS, 10)]


def test_a_day_includes_the_minute_in_which_it_ends():
    assert find_peak({0: 4, DAY_MS: 7}) == 11
    assert find_peak({0: 4, DAY_MS + MINUTE_MS: 7}) == 7
    assert find_peak({}) == 0


def test_an_earlier_span_keeps_its_own_limit():
    earlier = [Span(0, MINUTE_MS, 10)]
    assert find_open_spans({0: 11, 2 * DAY_MS: 11}, 100, earlier) == earlier
    assert find_open_spans({0: 10, 2 * DAY_MS: 11}, 100, earlier) == []
    assert find_open_spans({0: 11, HOUR_MS: 90}, 100, earlier) == [Span(0, HOUR_MS + MINUTE_MS, 10)]


@pytest.mark.parametrize(("rows", "peak", "limit"), [(0, 0, 1_000), (500, 9_000, 1_000), (90_000, 10_000, 10_000)])
def test_the_default_is_a_tenth_of_the_rows_before_the_deletion(rows, peak, limit):
    assert compute_default(rows, peak) == limit


def test_gaps_are_the_times_outside_all_spans():
    spans = [Span(50, 60, 1), Span(10, 30, 1), Span(20, 25, 1, is_closed=True)]
    assert find_gaps(spans, 100) == [(0, 10), (30, 50), (60, 100)]
    assert find_gaps(spans, 40) == [(0, 10), (30, 40)]
    assert find_gaps(spans, 20) == [(0, 10)]


@pytest.mark.parametrize("seed", range(20))
def test_a_minute_is_in_a_span_exactly_if_some_day_around_it_is_beyond_the_limit(seed):
    chance = random.Random(seed)
    counts = {chance.randrange(200) * HOUR_MS: chance.randrange(1, 6) for _ in range(20)}
    days = [[minute for minute in counts if 0 <= minute - hour * HOUR_MS <= DAY_MS] for hour in range(-24, 200)]
    expected = {minute for day in days if sum(map(counts.get, day)) > 10 for minute in day}

    spans = find_open_spans(counts, 10, [])

    assert {minute for minute in counts if any(span.overlaps(minute, minute + 1) for span in spans)} == expected
    assert find_open_spans(counts, 10, spans) == spans
