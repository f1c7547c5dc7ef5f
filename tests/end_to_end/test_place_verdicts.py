"""What an operator's verdicts say and do in a place, on the cluster that skips time, with SQLite and a folder."""

import pytest

from garbagetruck import Cleanup
from tests.support.skipping import *  # noqa: F403 - fixtures

STILL_DELETED = "is still deleted after its last row has gone"


@pytest.fixture
def site(declare):
    return declare(undo_window="1h")


@pytest.fixture
def file(site):
    return site.write()


@pytest.fixture
def dead_letter(site, file):
    """The name of a dead letter, whose second cleanup is of a file that a row has named since then."""
    folder = site.root / "folder"
    folder.mkdir()
    site.upload()
    site.advance("1m")
    site.truck.release(
        site.truck.acquire("job", ttl="1h", cleanup=[Cleanup("file", path=each) for each in (folder, file)])
    )
    site.advance("1m")
    newer = site.upload()
    site.advance("2h")
    assert (site.truck.resources.get("job").state, newer.exists()) == ("dead_letter", True)
    site.save(file)
    site.advance("1h")
    return "job"


def test_retry_warns_that_it_deletes_nothing(site, file, dead_letter):
    said = site.line("cleanup retry", dead_letter)[1]
    assert "Warning: the retry will not delete it: a row refers to it in photos.key" in said
    site.advance("1d")
    assert (file.exists(), site.truck.resources.explain(dead_letter).resource) == (True, None)


@pytest.mark.parametrize("verdict", ["discard", "finish --abandoned"])
def test_giving_up_warns_that_the_file_still_follows_its_row(site, file, dead_letter, verdict):
    said = site.line(f"cleanup {verdict} {dead_letter} --reason x --yes")[1]
    assert said.count(STILL_DELETED) == 1
    assert f"{file} {STILL_DELETED}" in said
    site.drop(file)
    site.advance("1d")
    assert not file.exists()


def test_folder_that_a_lease_passes_off_as_a_file_is_not_deleted(site, garbagetruck_cluster):
    garbagetruck_cluster.handle("file", **site.handlers()["file"], directories=True)
    lease = site.truck.acquire("job", ttl="1h", cleanup=Cleanup("file", path=site.media / "2027"))
    file = site.upload("2027/1.jpg")
    site.truck.release(lease)
    site.advance("1d")
    assert "no folder or prefix" in site.truck.resources.get("job").last_error
    assert file.exists()
