"""The cluster that the host programs share, and a place for each program."""

import pytest

import garbagetruck
from garbagetruck.client import Brake
from tests.cluster_fixtures.local import steady_cluster
from tests.hosts.site import Site


@pytest.fixture(scope="package")
def unbraked(tmp_path_factory):
    """Three nodes with the default grace. Their brakes are off, so that none can hide a lease that has ended."""
    with steady_cluster(tmp_path_factory.mktemp("hosts") / "cluster") as cluster:
        with garbagetruck.connect_sync(cluster.endpoints, timeout=30) as operator:
            operator.namespaces.set(brake=Brake(enabled=False))
            operator.cleanups.set_fleet_brake(enabled=False)
        yield cluster


@pytest.fixture
def site(unbraked, tmp_path_factory):
    with Site(unbraked, tmp_path_factory.mktemp("site")) as made:  # a short path, for the hosts' Unix sockets
        yield made
