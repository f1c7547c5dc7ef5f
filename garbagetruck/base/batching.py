"""Cuts items into batches, as `itertools.batched` does from Python 3.12 on."""

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import TypeVar

T = TypeVar("T")


def batched(items: Iterable[T], size: int) -> Iterator[list[T]]:
    """Only the last batch may be shorter. Several of these may share one iterator, and each item goes to one."""
    left = iter(items)
    while batch := list(islice(left, size)):
        yield batch
