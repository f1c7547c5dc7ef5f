"""The plug-in for pytest. Each process of pytest-xdist has a cluster of its own."""

from collections.abc import Iterator

import pytest

from garbagetruck.client.under_test import WHILE_IMPORTING
from garbagetruck.testing.cluster import Cluster

SHARED = Cluster(stays=True)
"""Its node starts when it is first needed."""


def pytest_configure(config: pytest.Config) -> None:
    WHILE_IMPORTING[:] = [SHARED.start]
    config.add_cleanup(SHARED.close)


def pytest_collection_finish() -> None:
    WHILE_IMPORTING.clear()


@pytest.fixture
def garbagetruck_cluster() -> Iterator[Cluster]:
    """An empty GarbageTruck cluster, whose time passes only by `advance`. `garbagetruck.connect()` finds it."""
    with SHARED as cluster:
        yield cluster
