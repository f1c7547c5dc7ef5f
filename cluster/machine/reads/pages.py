"""Builds one page of a list, from a limited number of rows."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass

SCANNED_ROWS_MAX = 2_000
"""The most rows that one call scans, so that a list with few matches does not block the event loop."""


@dataclass(frozen=True, slots=True)
class Page[T]:
    """One page of a paginated list."""

    items: tuple[T, ...]
    """The items on this page.

    Any page may be short or empty, because each call scans a limited number of rows.
    """
    next_after: int
    """The value of `after` with which to request the next page, or 0 if this is the last page."""


def build_page[K, T](
    candidates: Iterable[tuple[int, K]], view: Callable[[K], T | None], after: int, limit: int
) -> Page[T]:
    """Return a page of up to `limit` items, built from at most `SCANNED_ROWS_MAX` candidates.

    Each candidate is a (position, value) pair. `view` converts a value to an item, or returns None to skip it.
    """
    items: list[T] = []
    last = after
    for scanned, (number, key) in enumerate(candidates):
        if scanned == SCANNED_ROWS_MAX:
            return Page(tuple(items), last)
        item = view(key)
        if item is not None:
            if len(items) == limit:
                return Page(tuple(items), last)
            items.append(item)
        last = number
    return Page(tuple(items), 0)
