"""An application's test sees the file of a deleted row go and come back, without waiting."""

import sqlite3
from contextlib import closing, nullcontext

import pytest

import garbagetruck
from garbagetruck.testing import ClusterError
from tests.support.references import Site

IN_BUCKET = "s3://media/photos/"


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


def declare_alone(cluster, site, **options):
    """Declare the place without a real handler for its store."""
    cluster.handle("app", **site.handlers(**options)["app"])


def count_entries(truck):
    return truck.status().nodes[0].applied_index


@pytest.fixture(params=["relative", "tmp_path", "real handler", "real handler with a trash", "function"])
def store(request, cluster, site):
    if request.param == "relative":
        site.media = cluster.root / "media"
        declare_alone(cluster, site, place="media/")
    elif request.param == "real handler with a trash":
        site.declare(cluster)
    else:
        declare_alone(cluster, site)
    if request.param == "real handler":
        cluster.handle("file", kind="file", roots=[site.root])
    if request.param == "function":
        cluster.handle("file", lambda task: (site.media / task.path.rpartition("/")[2]).unlink())
    return request.param


def test_file_of_a_deleted_row_goes_when_its_undo_window_is_over(cluster, site, store):
    photo = site.upload()
    other = site.upload()
    cluster.advance("30d")
    site.drop(photo)
    cluster.advance("7d")
    assert photo.exists()
    cluster.advance("3s")
    assert (photo.exists(), other.exists()) == (False, True)

    site.save(photo)
    cluster.advance("1h")
    assert photo.exists() == (store not in ("real handler", "function"))


def test_a_year_takes_only_a_few_surveys(cluster, truck, site):
    dropped, mentioned = site.upload(), site.upload()
    site.declare(cluster)
    site.mention(mentioned)
    site.run("DELETE FROM photos")
    with garbagetruck.temp_file(site.media) as unsaved:
        pass
    before = count_entries(truck)
    cluster.advance("365d")
    assert count_entries(truck) - before < 60
    assert (dropped.exists(), mentioned.exists(), unsaved.path.exists()) == (False, True, True)


def test_paused_place_takes_only_a_few_surveys(cluster, truck, site):
    photo = site.upload()
    site.declare(cluster)
    site.drop(photo)
    truck.cleanups.pause()
    before = count_entries(truck)
    cluster.advance("365d")
    assert count_entries(truck) - before < 60
    assert photo.exists()
    truck.cleanups.resume()
    cluster.advance("1m")
    assert not photo.exists()


def test_place_that_awaits_an_approval_takes_only_a_few_surveys(cluster, truck, site):
    photo = site.upload()
    site.declare(cluster)
    site.drop(photo)
    for number in range(20):
        site.save(site.media / f"absent-{number}.jpg")
    before = count_entries(truck)
    cluster.advance("365d")
    assert count_entries(truck) - before < 60
    assert photo.exists()


def test_file_whose_window_is_over_before_its_first_search_gets_a_second(cluster, site):
    site.declare(cluster, unnamed=["*"])
    garbage = site.write()
    cluster.advance("30d")
    assert garbage.exists()
    site.upload()
    cluster.advance("1m")
    assert not garbage.exists()


def test_file_follows_a_row_that_a_cleanup_deletes_within_the_advance(cluster, truck, site):
    photo = site.upload()
    site.declare(cluster)
    cluster.handle("rows", lambda _: site.drop(photo))
    truck.acquire("draft", ttl="10d", cleanup="rows:id=1")
    cluster.advance("17d2h")
    assert not photo.exists()


def test_row_that_comes_and_goes_between_two_surveys_leaves_its_file(cluster, site):
    site.declare(cluster)
    photo = site.upload()
    site.drop(photo)
    cluster.advance("30d")
    assert photo.exists()


def test_row_that_is_saved_in_a_block_is_seen_without_an_advance(cluster, site, store):
    site.media.mkdir(exist_ok=True)
    with garbagetruck.temp_file(site.media) as photo:
        site.save(photo.path)
    site.drop(photo.path)
    cluster.advance("8d")
    assert not photo.path.exists()


def test_only_committed_rows_count(cluster, site):
    photo = site.upload()
    site.declare(cluster)
    with closing(sqlite3.connect(site.database)) as connection:
        connection.execute("DELETE FROM photos")
        cluster.advance("30d")
        assert photo.exists()
        connection.commit()
    cluster.advance("8d")
    assert not photo.exists()


@pytest.mark.parametrize("has_function", [False, True])
def test_leased_object_goes_without_a_real_handler(cluster, site, has_function):
    if has_function:
        cluster.handle("s3", lambda _: None)
    declare_alone(cluster, site, place=IN_BUCKET)
    with garbagetruck.temp_file(IN_BUCKET) as photo:
        site.run("INSERT INTO photos (key) VALUES (?)", photo.key)
    site.run("DELETE FROM photos")
    cluster.advance("6d")
    assert cluster.cleanups == []
    cluster.advance("2d")
    assert [each.parameters for each in cluster.cleanups] == [{"bucket": "media", "key": photo.key}]


@pytest.mark.parametrize("start", ["photos/", IN_BUCKET])
def test_object_that_only_a_row_names_goes_and_comes_back(cluster, site, start):
    name = "5f0c2a7e9b1d4c3a8e6f.jpg"
    declare_alone(cluster, site, place=IN_BUCKET)
    for deletions in (1, 2):
        site.run("INSERT INTO photos (key) VALUES (?), ('elsewhere/a.jpg')", start + name)
        cluster.advance("1h")
        site.run("DELETE FROM photos")
        cluster.advance("8d")
        assert cluster.cleaned == [IN_BUCKET + name] * deletions


@pytest.mark.parametrize("origin", ["argument", "environment"])
def test_i19_no_file_of_a_place_falls_back(cluster, site, monkeypatch, origin):
    declare_alone(cluster, site, place="photos/")
    folder = cluster.root / "photos"
    folder.mkdir()
    monkeypatch.setenv("GARBAGETRUCK_DIR", str(folder))
    given = [folder] if origin == "argument" else []
    for state in (nullcontext(), cluster.unavailable()):
        with state, pytest.raises(garbagetruck.InvalidArgument, match="whose files rows hold"):
            garbagetruck.temp_file(*given, fallback=True).__enter__()
        with garbagetruck.temp_file(*given) as photo:
            assert photo.lease
    with cluster.unavailable(), garbagetruck.temp_file(cluster.root, fallback=True) as elsewhere:
        assert elsewhere.lease is None


def test_place_in_no_root_fails_the_test(cluster, site):
    declare_alone(cluster, site, place="/any/photos/")
    with pytest.raises(ClusterError, match=r"references\.media: /any/photos/ is in no root"):
        cluster.advance("1m")
