"""Divides a test's cases between `make test` and `make long`."""

from itertools import combinations, product

import pytest


def sized(name, small, large):
    """A decorator that runs a test with the small value of an argument, and as a `long` test with the large one."""
    return pytest.mark.parametrize(name, [small, pytest.param(large, marks=pytest.mark.long)])


def long_except(values, *quick):
    """The values of a parameter. All but the `quick` ones make a `long` test."""
    assert all(each in values for each in quick)
    return [each if each in quick else pytest.param(each, marks=pytest.mark.long) for each in values]


def pairwise(*columns, allowed=lambda *_row: True):
    """Few rows of the columns' product, in which every two values that an `allowed` row has together still meet."""
    rows = [row for row in product(*map(enumerate, columns)) if allowed(*(value for _, value in row))]
    pairs = [set(combinations(enumerate(index for index, _ in row), 2)) for row in rows]
    unmet = set().union(*pairs)
    chosen = []
    while unmet:
        best = max(range(len(rows)), key=lambda each: len(pairs[each] & unmet))
        unmet -= pairs[best]
        chosen.append(tuple(value for _, value in rows[best]))
    return chosen
