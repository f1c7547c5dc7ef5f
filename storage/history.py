"""The records of the history, which says how each cleanup ended, and the rules that all backends share for it.

Everything is pure. Times are times of day, in milliseconds since 1970, and a period includes both of its ends.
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
"""Beyond this, the two oldest gaps become one, which also covers the time between them."""
PAGE_ROWS_MAX = 1_000
TIME_MS_MAX = 253_402_214_400_000
"""The last day of the year 9999. A later time is stored as this one, and a negative one as 0."""

Cursor = tuple[int, int]
"""The place where a search goes on. Only the backend knows its meaning, and it accepts any pair of numbers."""


class HistoryRow(msgspec.Struct, frozen=True, kw_only=True):
    """The end of one cleanup of a resource. A NUL in a text is stored as U+FFFD, since PostgreSQL has no NUL."""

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
    """0 unless the thing was moved into a trash."""
    cause: str = ""
    """Empty if it is not known."""
    reason: str = ""
    removed_bytes: int | None = None
    """What was deleted, or moved into the trash. None if it is not known."""


@dataclass(frozen=True, slots=True)
class Position:
    """The last log entry that the history covers, and its time."""

    incarnation: int
    index: int
    at_ms: int


@dataclass(frozen=True, slots=True)
class Gap:
    """A period of which rows may be missing."""

    from_ms: int
    to_ms: int
    reason: str


@dataclass(frozen=True, slots=True)
class Extent:
    """After `begins_at_ms` and before `position.at_ms` the history is complete, except in the gaps, which ascend.

    Those two milliseconds may lack rows, because several log entries can have the same time.
    """

    begins_at_ms: int
    position: Position
    gaps: tuple[Gap, ...] = ()

    def gaps_within(self, since_ms: int = 0, until_ms: int = TIME_MS_MAX) -> list[Gap]:
        """The gaps that overlap the period."""
        return [gap for gap in self.gaps if gap.to_ms >= since_ms and gap.from_ms <= until_ms]


@dataclass(frozen=True, kw_only=True)
class Search:
    """The rows to find. An empty field matches every row."""

    namespace: str = ""
    name: str = ""
    name_prefix: str = ""
    target: str = ""
    """The row's target contains this text, or is a folder or prefix above it. The scheme may be left out."""
    outcomes: frozenset[str] = frozenset()
    causes: frozenset[str] = frozenset()
    except_causes: frozenset[str] = frozenset()
    since_ms: int = 0
    until_ms: int = TIME_MS_MAX
    granted_namespaces: tuple[str, ...] = ()
    granted_names: tuple[str, ...] = ()
    """These two say what the caller may see. A name that ends in "/" stands for everything below it."""

    @cached_property
    def plain_target(self) -> str:
        return plain(self.target)

    def grants(self, namespace: str, name: str) -> bool:
        """Ask this first, so that the other filters take no time on rows that the caller may not see."""
        if self.granted_namespaces and namespace not in self.granted_namespaces:
            return False
        names = self.granted_names
        return not names or any(name.startswith(each) if each[-1] == "/" else name == each for each in names)

    def matches(self, row: HistoryRow) -> bool:
        return (
            self.grants(row.namespace, row.resource)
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
        return not self.target or matches_search(plain(target), self.plain_target)


@dataclass(frozen=True, slots=True)
class Page:
    """Rows that a search found, the latest first. It may be empty although later pages have rows."""

    found: Sequence[tuple[Cursor, HistoryRow]]
    """Each row with the cursor that goes on after it, for a caller that passes on only a part of the page."""
    next_after: Cursor | None
    """None once everything was searched."""

    @property
    def rows(self) -> list[HistoryRow]:
        return [row for _, row in self.found]


# -- Texts and times ---------------------------------------------------------------------------------------------------

_UNSTORABLE = re.compile("[\x00\ud800-\udfff]")
_EPOCH = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
_MILLISECOND = dt.timedelta(milliseconds=1)


def storable(text: str) -> str:
    """Replace the characters that PostgreSQL or UTF-8 cannot hold."""
    return text if text.isprintable() else _UNSTORABLE.sub("\ufffd", text)


def storable_ms(at_ms: int) -> int:
    return min(max(at_ms, 0), TIME_MS_MAX)


@lru_cache(maxsize=16)  # the rows of one log entry share their time
def moment(at_ms: int) -> dt.datetime:
    return _EPOCH + at_ms * _MILLISECOND


def milliseconds(at: dt.datetime) -> int:
    return (at - _EPOCH) // _MILLISECOND


def storable_row(row: HistoryRow) -> HistoryRow:
    """The row as every backend stores and returns it."""
    if not 0 <= (row.removed_bytes or 0) <= INTEGER_MAX:
        row = msgspec.structs.replace(row, removed_bytes=None)
    texts = [row.namespace, row.resource, row.handler, row.target, row.outcome, row.last_holder, row.actor, row.reason]
    is_printable = "".join([*texts, *row.labels, *row.labels.values()]).isprintable()
    if is_printable and 0 <= row.at_ms <= TIME_MS_MAX and 0 <= row.trash_until_ms <= TIME_MS_MAX:
        return row
    namespace, resource, handler, target, outcome, last_holder, actor, reason = map(storable, texts)
    return msgspec.structs.replace(
        row,
        at_ms=storable_ms(row.at_ms),
        namespace=namespace,
        resource=resource,
        handler=handler,
        target=target,
        outcome=outcome,
        last_holder=last_holder,
        labels={storable(key): storable(value) for key, value in row.labels.items()},
        actor=actor,
        trash_until_ms=storable_ms(row.trash_until_ms),
        reason=reason,
    )


def storable_search(search: Search) -> Search:
    """The search in the terms of stored rows."""
    return replace(
        search,
        namespace=storable(search.namespace),
        name=storable(search.name),
        name_prefix=storable(search.name_prefix),
        granted_names=tuple(map(storable, search.granted_names)),
        outcomes=frozenset(map(storable, search.outcomes)),
        since_ms=storable_ms(search.since_ms),
        until_ms=storable_ms(search.until_ms),
    )


def plain(target: str) -> str:
    """The spelling in which targets are compared."""
    return storable(normalize_for_search(target))


# -- Changing the extent -----------------------------------------------------------------------------------------------
# A backend calls these under its lock, and stores the result together with the rows.


def appended(
    extent: Extent | None,
    incarnation: Incarnation,
    seen: Position | None,
    reached: Position,
    rows: Sequence[HistoryRow],
    gap: Gap | None,
) -> Extent:
    """The extent after an append. Raises HistoryMoved unless the position is still `seen`."""
    assert reached.incarnation == incarnation.number and reached.at_ms == storable_ms(reached.at_ms)
    if seen != (None if extent is None else extent.position):
        raise HistoryMoved
    if extent is None:
        times = [reached.at_ms, *(row.at_ms for row in rows), *([gap.from_ms] if gap else [])]
        extent = Extent(storable_ms(min(times)), reached)
    else:
        assert reached != seen or not rows, "a repeated append would store these rows twice"
    extent = replace(extent, position=reached)
    return extent if gap is None else with_gap(extent, gap)


def with_gap(extent: Extent, gap: Gap) -> Extent:
    """Add a gap. Gaps that touch each other become one if they have the same reason."""
    ends = storable_ms(gap.from_ms), storable_ms(gap.to_ms)  # a clock that was set back may have swapped them
    gaps: list[Gap] = []
    for each in sorted([*extent.gaps, Gap(min(ends), max(ends), storable(gap.reason))], key=lambda it: it.from_ms):
        gaps.append(each)
        if len(gaps) > 1 and gaps[-2].reason == each.reason and gaps[-2].to_ms >= each.from_ms:
            gaps[-2:] = [_joined(*gaps[-2:])]
    if len(gaps) > GAPS_MAX:
        gaps[:2] = [_joined(*gaps[:2])]
    return replace(extent, gaps=tuple(gaps))


def _joined(first: Gap, second: Gap) -> Gap:
    return Gap(first.from_ms, max(first.to_ms, second.to_ms), first.reason)


def expired(extent: Extent, before_ms: int) -> Extent:
    """The extent without the time before `before_ms`. It never begins after its position because of this."""
    begins_at_ms = max(extent.begins_at_ms, min(before_ms, extent.position.at_ms))
    return Extent(begins_at_ms, extent.position, tuple(extent.gaps_within(begins_at_ms)))
