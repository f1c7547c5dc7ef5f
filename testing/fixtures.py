"""The pytest plug-in that provides the fixture `garbagetruck_cluster`.

Each pytest-xdist worker gets its own cluster.
"""

from collections.abc import Iterator

import pytest

from garbagetruck.client.observer import OBSERVERS, Observer
from garbagetruck.testing.cluster import Cluster

SHARED = Cluster(stays=True)
"""The cluster that all tests of this process share. Its node starts at first use."""
WHILE_IMPORTING = Observer(redirect=SHARED.start)
"""Redirects `connect` to the test cluster during collection, so that code run at import reaches no real cluster.

A call that passes its own `endpoints` is not redirected.
"""


def pytest_configure(config: pytest.Config) -> None:
    OBSERVERS.add(WHILE_IMPORTING)
    config.add_cleanup(SHARED.close)


def pytest_collection_finish() -> None:
    OBSERVERS.discard(WHILE_IMPORTING)


@pytest.fixture
def garbagetruck_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Provide an empty GarbageTruck cluster, whose clock moves only when the test calls `advance`.

    `garbagetruck.temp_file` and `garbagetruck.connect` find it automatically. See `garbagetruck.testing.Cluster`.
    """
    # A node leaves a marker file in each root. So that `dir=tmp_path` works without such a file appearing in
    # `tmp_path`, the folder above it becomes the root.
    SHARED.base_folder = tmp_path_factory.getbasetemp()
    with SHARED as cluster:
        yield cluster
