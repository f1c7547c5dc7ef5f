"""Short names for the fixture, and a client."""

import pytest

import garbagetruck
from garbagetruck.testing.fixtures import _garbagetruck_shared, garbagetruck_cluster  # noqa: F401 - fixtures


@pytest.fixture
def cluster(garbagetruck_cluster):  # noqa: F811
    return garbagetruck_cluster


@pytest.fixture
def truck(cluster):
    with garbagetruck.connect_sync() as connected:
        yield connected
