"""Fixtures for the tests of one real node."""

import pytest

from tests.support.one_node import prepared


@pytest.fixture
def place(tmp_path):
    return prepared(tmp_path)
