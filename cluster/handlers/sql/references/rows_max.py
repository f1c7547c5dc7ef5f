"""The arithmetic of `rows_max`: in which spans of time were too many values dropped? This module is pure.

Values are counted by the minute in which they were dropped, so "within a day" can mean up to a minute more. Times are
those of the database's clock, in milliseconds since 1970.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from garbagetruck.base.units import DAY_MS, MINUTE_MS

DEFAULT_ROWS_MAX_MIN = 1_000
ROWS_PER_DROP = 10
"""By default, one row in this many may drop its value within a day."""

Counts = Mapping[int, int]
"""The number of values that were dropped in each minute, by the start of that minute."""


class Span(NamedTuple):
    """A span of time whose entries wait for an approval. It includes its start, and not its end."""

    start_ms: int
    end_ms: int
    rows_max: int
    """The limit that was exceeded. It goes on applying to this span, even if the limit rises."""
    is_closed: bool = False
    """True after an approval. The entries that it did not cover then wait for another, however few they are."""

    def overlaps(self, start_ms: int, end_ms: int) -> bool:
        return self.start_ms < end_ms and start_ms < self.end_ms


class _Day(NamedTuple):
    start_ms: int
    end_ms: int
    values: int


def find_peak(counts: Counts) -> int:
    """Return the largest number of values that were dropped within one day."""
    return max((day.values for day in _list_days(counts)), default=0)


def compute_default(rows: int, peak: int) -> int:
    """Return the default of `rows_max`, from the rows that are left and the values that were dropped."""
    return max(DEFAULT_ROWS_MAX_MIN, (rows + peak) // ROWS_PER_DROP)


def find_open_spans(counts: Counts, rows_max: int, earlier: Sequence[Span]) -> list[Span]:
    """Return the spans that are beyond the limit, in order. An `earlier` one lasts while it is beyond its own limit."""
    days = list(_list_days(counts))
    spans = [Span(day.start_ms, day.end_ms, rows_max) for day in days if day.values > rows_max]
    spans += [_widen_to_minutes(span) for span in earlier if _is_still_beyond(span, days)]
    return _merge(spans)


def find_gaps(spans: Iterable[Span], end_ms: int) -> list[tuple[int, int]]:
    """Return the (start, end) of the times before `end_ms` that lie in no span."""
    gaps = []
    start_ms = 0
    for span in _merge(spans):
        gaps.append((start_ms, min(span.start_ms, end_ms)))
        start_ms = span.end_ms
    gaps.append((start_ms, end_ms))
    return [(start, end) for start, end in gaps if start < end]


def _list_days(counts: Counts) -> Iterator[_Day]:
    """Yield the day that begins with each minute that has values. It is cut off after its last such minute."""
    minutes = sorted(counts)
    values = 0
    after = 0
    for first in minutes:
        while after < len(minutes) and minutes[after] <= first + DAY_MS:
            values += counts[minutes[after]]
            after += 1
        yield _Day(first, minutes[after - 1] + MINUTE_MS, values)
        values -= counts[first]


def _is_still_beyond(span: Span, days: Iterable[_Day]) -> bool:
    return any(day.values > span.rows_max and span.overlaps(day.start_ms, day.end_ms) for day in days)


def _widen_to_minutes(span: Span) -> Span:
    start_ms = span.start_ms - span.start_ms % MINUTE_MS
    end_ms = span.end_ms + -span.end_ms % MINUTE_MS
    return Span(start_ms, end_ms, span.rows_max)


def _merge(spans: Iterable[Span]) -> list[Span]:
    merged: list[Span] = []
    for span in sorted(spans):
        if merged and span.start_ms < merged[-1].end_ms:
            last = merged[-1]
            merged[-1] = Span(last.start_ms, max(last.end_ms, span.end_ms), min(last.rows_max, span.rows_max))
        else:
            merged.append(span)
    return merged
