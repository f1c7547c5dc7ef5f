"""Fixtures for a module that uses the cluster which skips time, with an application on SQLite and a folder."""

import pytest

import garbagetruck
from garbagetruck.testing.fixtures import SHARED, garbagetruck_cluster
from tests.cluster_fixtures.command_line import Line
from tests.support.references import Site

__all__ = ["_stop_node", "declare", "garbagetruck_cluster"]


@pytest.fixture(scope="module", autouse=True)
def _stop_node():
    yield
    SHARED.close()


@pytest.fixture
def declare(garbagetruck_cluster, tmp_path):
    """Gives a `Site` with these options, and with `advance`, a `truck` and a command `line`."""
    with garbagetruck.connect_sync(timeout=30) as truck:

        def declared(**options):
            site = Site(tmp_path).declare(garbagetruck_cluster, **options)
            site.advance = garbagetruck_cluster.advance
            site.truck = truck
            site.line = Line(garbagetruck_cluster)
            return site

        yield declared
