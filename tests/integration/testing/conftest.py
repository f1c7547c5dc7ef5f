"""Short names for the fixture, and a client."""

import pytest

import garbagetruck
from garbagetruck.testing.fixtures import SHARED, garbagetruck_cluster  # noqa: F401 - a fixture


@pytest.fixture(scope="package", autouse=True)
def _stop_node():
    yield
    SHARED.close()


@pytest.fixture
def cluster(garbagetruck_cluster):  # noqa: F811
    return garbagetruck_cluster


@pytest.fixture
def truck(cluster):
    with garbagetruck.connect_sync() as connected:
        yield connected
