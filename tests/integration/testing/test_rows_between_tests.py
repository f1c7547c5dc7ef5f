"""A test cluster leaves nothing in a place that reaches the next one, and deletes nothing in a real cluster's place."""

import json

import pytest

from garbagetruck.survey.places.interface import MARK
from garbagetruck.testing import Cluster, ClusterError
from tests.support.references import Site

REAL_MARK = json.dumps({"founding": "0123456789abcdef", "cluster_id": "test-0", "incarnation": 1})


@pytest.fixture
def shared():
    """Each `with` block stands for one test."""
    cluster = Cluster(stays=True)
    yield cluster
    cluster.close()


def test_tests_use_one_folder_and_one_database_in_turn(shared, tmp_path):
    site = Site(tmp_path)
    with shared:
        earlier = site.upload()
        site.declare(shared)
        site.drop(earlier)
        shared.advance("6d")
    assert list(site.media.iterdir()) == [earlier]
    with shared:
        own = site.upload()
        site.declare(shared)
        site.drop(own)
        shared.advance("8d")
    assert list(site.media.iterdir()) == [earlier]


@pytest.mark.parametrize("has_real_handler", [False, True])
@pytest.mark.parametrize("marked", [".", "..", "inner"])
def test_place_of_a_real_cluster_is_never_taken_over(cluster, truck, tmp_path, marked, has_real_handler):
    site = Site(tmp_path)
    photo = site.upload("inner/photo.jpg")
    if has_real_handler:
        site.declare(cluster)
    else:
        cluster.handle("app", **site.handlers()["app"])
    truck.cleanups.accept_stores("app")  # a call that records the stores takes nothing over
    site.drop(photo)
    mark = site.media / marked / MARK
    mark.write_text(REAL_MARK)
    for _ in range(2):
        with pytest.raises(ClusterError, match=r"belongs to the cluster 'test-0'.*a place of their own"):
            cluster.advance("30d")
        (place,) = truck.status().places
        truck.cleanups.accept_stores("app", take_over={place.target: place.rival})
        assert [each.rival for each in truck.status().places] == [""]
    assert photo.exists()
    assert mark.read_text() == REAL_MARK
