"""Batches keep their order and lose nothing."""

from garbagetruck.base.batching import batched


def test_only_last_batch_is_short():
    assert list(batched(range(5), 2)) == [[0, 1], [2, 3], [4]]
    assert list(batched([], 2)) == []


def test_shared_iterator_gives_each_item_once():
    items = iter(range(5))
    first, second = batched(items, 2), batched(items, 2)
    assert [next(first), next(second), *first, *second] == [[0, 1], [2, 3], [4]]
