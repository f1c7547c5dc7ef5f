"""The cluster that the host programs share, and a site for each of them."""

from itertools import count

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


@pytest.fixture(scope="package")
def new_site(unbraked, tmp_path_factory):
    folder, numbers = tmp_path_factory.mktemp("sites"), count()
    return lambda: Site(unbraked, folder / str(next(numbers)))  # a short path, for the hosts' Unix sockets
