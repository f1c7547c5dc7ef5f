"""Divides a test's cases between `make test` and `make chaos`."""

import pytest


def sized(name, small, large):
    """A decorator that runs a test with the small value of an argument, and as a `long` test with the large one."""
    return pytest.mark.parametrize(name, [small, pytest.param(large, marks=pytest.mark.long)])


def long_except(values, *quick):
    """The values of a parameter. All but the `quick` ones make a `long` test."""
    assert all(each in values for each in quick)
    return [each if each in quick else pytest.param(each, marks=pytest.mark.long) for each in values]
