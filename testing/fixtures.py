"""The plug-in for pytest. Each process of pytest-xdist has a cluster of its own."""

from collections.abc import Iterator

import pytest

from garbagetruck.client.observer import OBSERVERS, Observer
from garbagetruck.testing.cluster import Cluster

SHARED = Cluster(stays=True)
"""Its node starts when it is first needed."""
WHILE_IMPORTING = Observer(redirect=SHARED.start)
"""An application that connects as pytest imports it must not reach a real cluster."""


def pytest_configure(config: pytest.Config) -> None:
    OBSERVERS.add(WHILE_IMPORTING)
    config.add_cleanup(SHARED.close)


def pytest_collection_finish() -> None:
    OBSERVERS.discard(WHILE_IMPORTING)


@pytest.fixture
def garbagetruck_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """An empty GarbageTruck cluster, whose time passes only by `advance`. `garbagetruck.connect()` finds it."""
    SHARED.base_folder = tmp_path_factory.getbasetemp()  # so `dir=tmp_path` works, and `tmp_path` stays empty
    with SHARED as cluster:
        yield cluster
