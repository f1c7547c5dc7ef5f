"""`erase` in a place, on three real nodes (I20)."""

import pytest

from tests.end_to_end.places.site import SLOW_S, Site

pytestmark = pytest.mark.long


def test_i20_long_timeout_lets_a_node_read_a_large_table(tmp_path, database, folder):
    """The query takes longer than a node gets with the default timeout."""
    query = "SELECT 'none' FROM pg_sleep(10)"
    with Site(tmp_path / "nodes", folder, database, nodes=3, query=query).declare().running() as site:
        erased, stays = site.upload(2)
        site.until_surveyed()
        site.drop([erased])
        site.truck.erase(folder.folder / erased, reason="a request", timeout=SLOW_S)
        assert folder.list_names() == {stays}
