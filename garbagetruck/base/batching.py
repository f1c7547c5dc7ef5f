"""Splits an iterable into batches, like `itertools.batched` in Python 3.12 and later."""

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import TypeVar

T = TypeVar("T")


def batched(items: Iterable[T], size: int) -> Iterator[list[T]]:
    """Yield the items in lists of `size`. Only the last list may be shorter.

    Several of these generators can share one iterator, and each item is then yielded by exactly one of them.
    """
    remaining = iter(items)
    while batch := list(islice(remaining, size)):
        yield batch
