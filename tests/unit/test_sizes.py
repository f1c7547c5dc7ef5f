"""The sampling of tables."""

from itertools import combinations, product

from tests.support.sizes import pairwise


def pairs_of(rows):
    return {pair for row in rows for pair in combinations(row, 2)}


def test_pairwise_has_every_allowed_pair_in_fewer_rows():
    columns = "abc", "def", "ghi", "jk"

    def allowed(first, second, *_):
        return (first, second) != ("a", "d")

    rows = pairwise(*columns, allowed=allowed)

    assert pairs_of(rows) == pairs_of(row for row in product(*columns) if allowed(*row))
    assert len(rows) < 15
