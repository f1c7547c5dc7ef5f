"""What one test leaves in the application's database does not reach the next test's cluster."""

import asyncio

import pytest

import garbagetruck
from garbagetruck.testing import Cluster
from tests.support.references import OWNER, PHOTOS, create_database, postgres_server

INSERT = "INSERT INTO photos (key) VALUES ($1)"
INSERT_DRAFT = "INSERT INTO photos (key, state) VALUES ($1, 'pending')"
IN_BUCKET = PHOTOS["place"]


@pytest.fixture(scope="module")
def server():
    with postgres_server() as server:
        yield server


@pytest.fixture(scope="module")
def cluster():
    """Each `with` block stands for one test."""
    cluster = Cluster(stays=True)
    yield cluster
    cluster.close()


@pytest.fixture
def database(server, monkeypatch):
    database = asyncio.run(create_database(server, {"photos": PHOTOS}))
    monkeypatch.setenv("APP_DSN", database.dsn())
    return database


def declare(cluster, place):
    references = {"photos": PHOTOS | {"place": place, "prefix": "photos/"}}
    cluster.handle("app", kind="sql", dsn={"env": "APP_DSN"}, references=references)


def drop(database, value):
    database.run(INSERT, value)
    database.run("DELETE FROM photos WHERE key = $1", value)


def create_file(cluster, name):
    file = cluster.root / "photos" / name
    file.parent.mkdir(parents=True, exist_ok=True)
    file.touch()
    return file


def end_a_lease(cluster, file):
    with (
        garbagetruck.connect_sync(cluster.endpoints) as truck,
        truck.session(ttl="1m") as session,
        session.lease(str(file), cleanup=f"file:path={file}"),
    ):
        pass


def test_name_that_one_test_has_deleted_is_free_after_it(cluster, database):
    with cluster:
        declare(cluster, IN_BUCKET)
        drop(database, "photos/cat.jpg")
        cluster.advance("7d1h")
        assert len(database.run("SELECT FROM garbagetruck.tombstones", role=OWNER)) == 1
    database.run(INSERT, "photos/cat.jpg")


@pytest.mark.parametrize("place", [IN_BUCKET, "photos/"])
def test_files_of_an_earlier_test_are_not_cleaned(cluster, database, place):
    with cluster:
        declare(cluster, place)
        drop(database, "photos/deleted")
        database.run(INSERT, "photos/left")
    with cluster:
        database.run("TRUNCATE photos")
        declare(cluster, place)
        drop(database, "photos/own")
        declare(cluster, place)
        cluster.advance("8d")
        assert [each.rpartition("/")[2] for each in cluster.cleaned] == ["own"]


def test_row_that_the_setup_has_deleted_holds_its_file_and_then_hands_it_over(cluster, database):
    with cluster:
        file = create_file(cluster, "a")
        drop(database, "photos/a")
        declare(cluster, "photos/")
        cluster.advance("6d")
        assert file.exists()
        cluster.advance("2d")
        assert not file.exists()


def test_row_that_the_setup_has_deleted_holds_its_leased_object(cluster, database):
    with cluster:
        with garbagetruck.temp_file(IN_BUCKET) as photo:
            drop(database, photo.key)
            declare(cluster, IN_BUCKET)
        cluster.advance("6d")
        assert not cluster.cleanups
        cluster.advance("2d")
        assert len(cluster.cleanups) == 1


def save_in_an_earlier_test(cluster, database):
    with cluster:
        declare(cluster, "photos/")
        database.run(INSERT, "photos/a")
    database.run("DELETE FROM photos")


def test_draft_goes_although_an_earlier_test_has_saved_its_name(cluster, database):
    save_in_an_earlier_test(cluster, database)
    with cluster:
        declare(cluster, "photos/")
        file = create_file(cluster, "a")
        database.run(INSERT_DRAFT, "photos/a")
        end_a_lease(cluster, file)
        cluster.advance("30d")
        assert not file.exists()


@pytest.mark.parametrize("declares_first", [True, False])
@pytest.mark.parametrize("is_inserted_again", [True, False])
def test_file_that_this_test_has_saved_stays_as_a_draft(cluster, database, declares_first, is_inserted_again):
    save_in_an_earlier_test(cluster, database)
    with cluster:
        if declares_first:
            declare(cluster, "photos/")
        file = create_file(cluster, "a")
        database.run(INSERT, "photos/a")
        database.run("DELETE FROM photos" if is_inserted_again else "UPDATE photos SET state = 'pending'")
        declare(cluster, "photos/")
        if is_inserted_again:
            database.run(INSERT_DRAFT, "photos/a")
        end_a_lease(cluster, file)
        cluster.advance("30d")
        assert file.exists()


def test_entries_and_tombstones_are_not_changed_without_an_advance(cluster, database):
    drop(database, "photos/a")
    database.run("INSERT INTO garbagetruck.tombstones (place, value) VALUES ('photos', 'photos/b')", role=OWNER)
    with cluster:
        declare(cluster, IN_BUCKET)
    both = "SELECT value FROM garbagetruck.dropped UNION ALL SELECT value FROM garbagetruck.tombstones"
    assert len(database.run(both, role=OWNER)) == 2


def test_dropped_value_that_names_a_folder_deletes_nothing(cluster, database):
    with cluster:
        declare(cluster, "photos/")
        file = create_file(cluster, "2028/a")
        database.run(INSERT, "photos/2028/a")
        drop(database, "photos/2028")
        cluster.advance("8d")
        assert file.exists()
