"""The fixtures for pytest. Each process of pytest-xdist has a cluster of its own."""

from collections.abc import Iterator

import pytest

from garbagetruck.testing.cluster import Cluster


@pytest.fixture(scope="session")
def _garbagetruck_shared() -> Iterator[Cluster]:
    """Starts no node, and sets no variable, until it is entered."""
    cluster = Cluster(stays=True)
    yield cluster
    cluster.close()


@pytest.fixture
def garbagetruck_cluster(_garbagetruck_shared: Cluster) -> Iterator[Cluster]:
    """An empty GarbageTruck cluster, whose time passes only by `advance`. `garbagetruck.connect()` finds it."""
    with _garbagetruck_shared as cluster:
        yield cluster
