"""What the history and an operator's verdicts say in a place, on a real node with a real PostgreSQL."""

import asyncio
import secrets
from types import SimpleNamespace

import pytest

from tests.cluster_fixtures.command_line import Line
from tests.cluster_fixtures.local import LocalCluster
from tests.support.references import PHOTOS, create_database, postgres_server
from tests.support.waiting import until

STILL_DELETED = "is still deleted after its last row has gone"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    top = tmp_path_factory.mktemp("verdicts")
    photos = top / "cluster/files/photos"
    declaration = PHOTOS | {"place": f"{photos}/", "prefix": "photos/", "undo_window": "1s"}
    with postgres_server() as server:
        database = asyncio.run(create_database(server, {"photos": declaration}))
        handlers = top / "handlers.toml"
        handlers.write_text(database.handler_toml(top))
        with LocalCluster(top / "cluster", nodes=1, handlers=handlers, storage=top / "kept") as cluster:
            photos.mkdir()
            line = Line(cluster)
            line("namespace set default --grace-min 0s")
            until(lambda: any(each["event"] == "place_recorded" for each in cluster.log_of("n1")))
            yield SimpleNamespace(line=line, database=database, photos=photos, cluster=cluster)


def add_row(site, file):
    site.database.run("INSERT INTO photos (key) VALUES ($1)", f"photos/{file.name}")


def delete_row(site, file):
    site.database.run("DELETE FROM photos WHERE key = $1", f"photos/{file.name}")


def release(site, name, *paths):
    cleanups = [word for each in paths for word in ("--cleanup", f"file:path={each}")]
    site.line("lease release", site.line.name(f"lease acquire {name} --ttl 1h", *cleanups))


def until_dead_letter(site, name):
    until(lambda: site.line.json("resource get", name)["state"] == "dead_letter")


def until_in_history(site, file, words):
    until(lambda: words in site.line("cleanup history --target", str(file))[0])
    return site.line.json("cleanup history", "--target", str(file))["cleanups"][0]


@pytest.fixture
def file(site):
    file = site.photos / secrets.token_hex(4)
    file.touch()
    return file


@pytest.fixture
def dead_letter(site, file):
    """The name of a dead letter, whose second cleanup is of a file that a row has held since then."""
    folder = file.with_suffix(".folder")
    folder.mkdir()
    release(site, file.name, folder, file)
    until_dead_letter(site, file.name)
    add_row(site, file)
    return file.name


def test_history_says_what_the_row_did(site, file):
    add_row(site, file)
    release(site, file.name, file)
    said = until_in_history(site, file, "referenced by rows")
    assert (said["outcome"], said["reason"]) == ("kept", "a row refers to the file in photos.key")
    delete_row(site, file)
    said = until_in_history(site, file, "dropped by its row")
    assert (said["outcome"], said["cause"], file.exists()) == ("deleted", "dropped", False)


def test_retry_warns_that_it_deletes_nothing(site, file, dead_letter):
    said = site.line("cleanup retry", dead_letter)[1]
    assert "Warning: the retry will not delete it: a row refers to it in photos.key" in said
    until_in_history(site, file, "referenced by rows")
    assert file.exists()


@pytest.mark.parametrize("verdict", ["discard", "finish --abandoned"])
def test_giving_up_warns_that_the_file_still_follows_its_row(site, file, dead_letter, verdict):
    said = site.line(f"cleanup {verdict} {dead_letter} --reason x --yes")[1]
    assert said.count(STILL_DELETED) == 1
    assert f"{file} {STILL_DELETED}" in said
    delete_row(site, file)
    until(lambda: not file.exists())


def test_folder_that_a_listing_passes_off_as_a_file_is_not_deleted(site, tmp_path):
    folder = site.photos / "2027"  # It does not exist yet, as on a machine that lacks the nodes' disk.
    (tmp_path / "all.csv").write_text(f"name,modified\n{folder},2001-01-01T00:00:00Z\n")
    listing = f"--listing {tmp_path}/all.csv --listing-column name --cleanup file:path={{name}}"
    site.line(f"scan {listing} --import-file {tmp_path}/found --allow majority")
    folder.mkdir()
    (folder / "1.jpg").touch()
    site.database.run("INSERT INTO photos (key) VALUES ('photos/2027/1.jpg')")
    site.line(f"resource import {tmp_path}/found --ttl 1s")
    until_dead_letter(site, str(folder))
    assert "no folder or prefix" in site.line.json("resource get", str(folder))["last_error"]
    assert (folder / "1.jpg").exists()
