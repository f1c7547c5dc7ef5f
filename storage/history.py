"""The record types of the cleanup history, and the pure functions that all backends use for it.

The history has one row for each cleanup that ended. Its *extent* is the period that it covers, and a *gap* is a part of
that period in which rows may be missing. Times are Unix times in milliseconds, and a period includes both of its ends.
"""

import datetime as dt
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache

import msgspec

from garbagetruck.base.targets import matches_search, normalize_for_search
from garbagetruck.storage.errors import HistoryMoved
from garbagetruck.storage.records import INTEGER_MAX, Incarnation

GAPS_MAX = 256
"""The most gaps that the history lists.

Beyond this, the two oldest gaps are merged into one, which also covers the time between them.
"""
PAGE_ROWS_MAX = 1_000
TIME_MS_MAX = 253_402_214_400_000
"""The latest storable time, which is the last day of the year 9999. Times are clamped between 0 and this."""

Cursor = tuple[int, int]
"""The position from which a search continues. It is opaque to callers, and a backend accepts any pair of numbers."""


class HistoryRow(msgspec.Struct, frozen=True, kw_only=True):
    """The record of how one cleanup ended. NUL characters are stored as U+FFFD, since PostgreSQL rejects them."""

    at_ms: int
    namespace: str
    resource: str
    generation: int
    step: int
    handler: str
    target: str
    outcome: str
    last_holder: str = ""
    labels: Mapping[str, str] = msgspec.field(default_factory=dict)
    actor: str = ""
    trash_until_ms: int = 0
    """Until when the target stays in the trash, or 0 if it was not moved to a trash."""
    cause: str = ""
    """Why the resource was cleaned, or empty if that is unknown."""
    reason: str = ""
    removed_bytes: int | None = None
    """The number of bytes that were deleted or moved to the trash, or None if that is unknown."""


@dataclass(frozen=True, slots=True)
class Position:
    """The last log entry that the history covers, and its time."""

    incarnation: int
    index: int
    at_ms: int


@dataclass(frozen=True, slots=True)
class Gap:
    """A period for which history rows may be missing."""

    from_ms: int
    to_ms: int
    reason: str


@dataclass(frozen=True, slots=True)
class Extent:
    """The period that the history of cleanups covers, and the gaps in that period in ascending order.

    Outside the gaps, the history has every row whose time is strictly between `begins_at_ms` and `position.at_ms`. Rows
    at exactly those two times may be missing, because several log entries can have the same time.
    """

    begins_at_ms: int
    position: Position
    gaps: tuple[Gap, ...] = ()

    def gaps_within(self, since_ms: int = 0, until_ms: int = TIME_MS_MAX) -> list[Gap]:
        """Return the gaps that overlap the period from `since_ms` to `until_ms`."""
        return [gap for gap in self.gaps if gap.to_ms >= since_ms and gap.from_ms <= until_ms]


@dataclass(frozen=True, kw_only=True)
class Search:
    """The filters of a history search. An empty field matches every row."""

    namespace: str = ""
    name: str = ""
    name_prefix: str = ""
    target: str = ""
    """Matches rows whose target contains this text, or is a parent folder or prefix of it. The scheme is optional."""
    other_targets: tuple[str, ...] = ()
    """Whole targets that match, too, although `target` does not occur in them."""
    outcomes: frozenset[str] = frozenset()
    causes: frozenset[str] = frozenset()
    except_causes: frozenset[str] = frozenset()
    since_ms: int = 0
    until_ms: int = TIME_MS_MAX
    granted_namespaces: tuple[str, ...] = ()
    """The namespaces that the caller is allowed to see."""
    granted_names: tuple[str, ...] = ()
    """The resource names that the caller is allowed to see. A name that ends in "/" is a prefix."""

    @cached_property
    def plain_target(self) -> str:
        return normalize_target(self.target)

    @cached_property
    def plain_other_targets(self) -> frozenset[str]:
        return frozenset(map(normalize_target, self.other_targets))

    def is_granted(self, namespace: str, name: str) -> bool:
        """Return True if the caller is allowed to see this resource.

        Check this before the other filters, so that they spend no time on rows that the caller may not see.
        """
        if self.granted_namespaces and namespace not in self.granted_namespaces:
            return False
        names = self.granted_names
        if not names:
            return True
        return any(name.startswith(each) if each[-1] == "/" else name == each for each in names)

    def matches(self, row: HistoryRow) -> bool:
        return (
            self.is_granted(row.namespace, row.resource)
            and self.since_ms <= row.at_ms <= self.until_ms
            and self.namespace in ("", row.namespace)
            and self.name in ("", row.resource)
            and row.resource.startswith(self.name_prefix)
            and (not self.outcomes or row.outcome in self.outcomes)
            and (not self.causes or row.cause in self.causes)
            and row.cause not in self.except_causes
            and self.matches_target(row.target)
        )

    def matches_target(self, target: str) -> bool:
        if not self.target:
            return True
        plain = normalize_target(target)
        return matches_search(plain, self.plain_target) or plain in self.plain_other_targets


@dataclass(frozen=True, slots=True)
class Page:
    """One page of search results, newest first. A page may be empty although later pages have rows."""

    found: Sequence[tuple[Cursor, HistoryRow]]
    """The matching rows as (cursor, row). A caller that uses only part of the page can resume from any row's cursor."""
    next_after: Cursor | None
    """The cursor for the next page, or None if the search is complete."""

    @property
    def rows(self) -> list[HistoryRow]:
        return [row for _, row in self.found]


# -- Texts and times ---------------------------------------------------------------------------------------------------

_UNSTORABLE = re.compile("[\x00\ud800-\udfff]")
_EPOCH = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
_MILLISECOND = dt.timedelta(milliseconds=1)


def sanitize_text(text: str) -> str:
    """Replace the characters that PostgreSQL or UTF-8 cannot store with U+FFFD."""
    return text if text.isprintable() else _UNSTORABLE.sub("\ufffd", text)


def clamp_time_ms(at_ms: int) -> int:
    """Clamp a time to the range that the history can store."""
    return min(max(at_ms, 0), TIME_MS_MAX)


@lru_cache(maxsize=16)  # the rows of one log entry share their time
def ms_to_datetime(at_ms: int) -> dt.datetime:
    return _EPOCH + at_ms * _MILLISECOND


def datetime_to_ms(at: dt.datetime) -> int:
    return (at - _EPOCH) // _MILLISECOND


def sanitize_row(row: HistoryRow) -> HistoryRow:
    """Return the row with its texts, times and size adjusted to values that every backend can store."""
    if not 0 <= (row.removed_bytes or 0) <= INTEGER_MAX:
        row = msgspec.structs.replace(row, removed_bytes=None)
    texts = [row.namespace, row.resource, row.handler, row.target, row.outcome, row.last_holder, row.actor, row.reason]
    is_printable = "".join([*texts, *row.labels, *row.labels.values()]).isprintable()
    if is_printable and 0 <= row.at_ms <= TIME_MS_MAX and 0 <= row.trash_until_ms <= TIME_MS_MAX:
        return row
    namespace, resource, handler, target, outcome, last_holder, actor, reason = map(sanitize_text, texts)
    return msgspec.structs.replace(
        row,
        at_ms=clamp_time_ms(row.at_ms),
        namespace=namespace,
        resource=resource,
        handler=handler,
        target=target,
        outcome=outcome,
        last_holder=last_holder,
        labels={sanitize_text(key): sanitize_text(value) for key, value in row.labels.items()},
        actor=actor,
        trash_until_ms=clamp_time_ms(row.trash_until_ms),
        reason=reason,
    )


def sanitize_search(search: Search) -> Search:
    """Apply the same adjustments to the search's filters that `sanitize_row` applies to rows."""
    return replace(
        search,
        namespace=sanitize_text(search.namespace),
        name=sanitize_text(search.name),
        name_prefix=sanitize_text(search.name_prefix),
        granted_names=tuple(map(sanitize_text, search.granted_names)),
        outcomes=frozenset(map(sanitize_text, search.outcomes)),
        since_ms=clamp_time_ms(search.since_ms),
        until_ms=clamp_time_ms(search.until_ms),
    )


def normalize_target(target: str) -> str:
    """Return the normalized form of a target, which is the form that searches compare."""
    return sanitize_text(normalize_for_search(target))


# -- Changing the extent -----------------------------------------------------------------------------------------------
# A backend calls these functions under its lock, and stores the result together with the rows.


def extent_after_append(
    extent: Extent | None,
    incarnation: Incarnation,
    seen: Position | None,
    reached: Position,
    rows: Sequence[HistoryRow],
    gap: Gap | None,
) -> Extent:
    """Return the period that the history covers after an append.

    Raise HistoryMoved if the history no longer ends at `seen`, the position that the writer last read.
    """
    assert reached.incarnation == incarnation.number and reached.at_ms == clamp_time_ms(reached.at_ms)
    current_position = None if extent is None else extent.position
    if seen != current_position:
        raise HistoryMoved
    if extent is None:
        times = [reached.at_ms, *(row.at_ms for row in rows)]
        if gap:
            times.append(gap.from_ms)
        extent = Extent(clamp_time_ms(min(times)), reached)
    else:
        assert reached != seen or not rows, "a repeated append would store these rows twice"
    extent = replace(extent, position=reached)
    return extent if gap is None else add_gap(extent, gap)


def add_gap(extent: Extent, gap: Gap) -> Extent:
    """Return the extent with `gap` added. Neighbouring gaps are merged if they overlap and have the same reason."""
    ends = clamp_time_ms(gap.from_ms), clamp_time_ms(gap.to_ms)  # a clock that was set back may have swapped them
    gaps: list[Gap] = []
    added = Gap(min(ends), max(ends), sanitize_text(gap.reason))
    for each in sorted([*extent.gaps, added], key=lambda it: it.from_ms):
        gaps.append(each)
        if len(gaps) > 1 and gaps[-2].reason == each.reason and gaps[-2].to_ms >= each.from_ms:
            gaps[-2:] = [_merge_gaps(*gaps[-2:])]
    if len(gaps) > GAPS_MAX:
        gaps[:2] = [_merge_gaps(*gaps[:2])]
    return replace(extent, gaps=tuple(gaps))


def _merge_gaps(first: Gap, second: Gap) -> Gap:
    return Gap(first.from_ms, max(first.to_ms, second.to_ms), first.reason)


def extent_after_expiry(extent: Extent, before_ms: int) -> Extent:
    """Return the period that the history covers after the rows before `before_ms` are deleted.

    The period's start never moves past its end.
    """
    begins_at_ms = max(extent.begins_at_ms, min(before_ms, extent.position.at_ms))
    return Extent(begins_at_ms, extent.position, tuple(extent.gaps_within(begins_at_ms)))
