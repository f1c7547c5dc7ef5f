"""What `resource explain` says of a file in a place, with real surveys of SQLite and a folder, on skipped time."""

import asyncio

import pytest

from tests.support.references import Site
from tests.unit.cli.running import as_printed


@pytest.fixture
def site(cluster, tmp_path):
    return Site(tmp_path).declare(cluster, undo_window="1d")


@pytest.fixture
def run(cluster):
    def run(line):
        said = asyncio.run(as_printed(f"garbagetruck {line} --endpoints {cluster.endpoints}", None)).output
        print(f"$ {line}\n{said}")
        return said

    return run


def drop(cluster, site, file):
    cluster.advance(0)
    site.drop(file)
    cluster.advance(0)


def test_i13_file_that_only_a_row_held_had_no_lease(cluster, site, run):
    run("namespace set default --grace-min 3d --yes")
    photo = site.upload()
    drop(cluster, site, photo)
    assert "no row names it, so it is due for deletion in about" in run(f"resource explain {photo}")
    cluster.advance("3d")
    said = run(f"resource explain {photo}")
    assert "3d after its undo window" in said
    assert "lease" not in said


def test_i13_undo_window_admits_a_pause(cluster, site, run):
    photo = site.upload()
    drop(cluster, site, photo)
    run("cleanup pause --reason incident")
    assert "but cleanups are paused" in run(f"resource explain {photo}")


def test_i13_row_that_has_gone_is_not_quoted(cluster, site, run, truck):
    photo = site.upload()
    run(f"lease acquire {photo} --ttl 1m --cleanup file:path={photo}")
    cluster.advance("2d")
    assert "a row refers to it" in run(f"resource explain {photo}")
    drop(cluster, site, photo)
    said = run(f"resource explain {photo}")
    assert "left to the rows; no row names it" in said
    assert "refers" not in said


def test_erasure_says_once_what_it_waits_for(cluster, site, run):
    photo = site.upload()
    drop(cluster, site, photo)
    run(f"resource hold {photo} --reason audit")
    assert "when its rows let it go" in run(f"resource explain {photo}")
    run(f"erase {photo} --reason gdpr --yes --timeout 1s")
    said = run(f"resource explain {photo}").partition("History:")[0]
    assert (said.count("gdpr"), said.count("audit"), "erase --cancel" in said) == (1, 1, True)
