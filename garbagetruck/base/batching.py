"""Splits an iterable into batches, like `itertools.batched`, but as lists."""

from collections.abc import Iterable, Iterator
from itertools import islice


def batched[T](items: Iterable[T], size: int) -> Iterator[list[T]]:
    """Yield the items in lists of `size`. Only the last list may be shorter.

    Several of these generators can share one iterator, and each item is then yielded by exactly one of them.
    """
    remaining = iter(items)
    while batch := list(islice(remaining, size)):
        yield batch
