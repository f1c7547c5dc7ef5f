"""A real node surveys a place, deletes a file that has lost its row, and brings it back with the row (I19)."""

import asyncio
import subprocess

import pytest

from tests.cluster_fixtures.command_line import GARBAGETRUCK
from tests.cluster_fixtures.ports import free_base_port
from tests.end_to_end.places.media import Folder
from tests.end_to_end.places.site import Site
from tests.support.references import create_database, postgres_server
from tests.support.waiting import until

OUTSIDE = """
[handlers.app]
kind = "sql"
dsn = "sqlite:{folder}/app.db"
references.photos = {{ place = "{folder}/elsewhere/", columns = ["photos.key"] }}
"""


def test_i19_file_lives_as_long_as_its_row(tmp_path):
    media = Folder(tmp_path / "root")
    with postgres_server() as server:
        site = Site(tmp_path / "nodes", media, asyncio.run(create_database(server)), undo_window="1s")
        never_named = site.write(1)
        dropped, saved = site.upload(2)
        with site.declare().running():
            until(lambda: site.count("named"))
            site.drop([dropped])
            site.until_gone([dropped], sparing=[saved, *never_named])
            site.insert([dropped])
            site.until_whole([dropped, saved, *never_named])

            site.declare(place=f"{tmp_path}/elsewhere/")
            until(lambda: "is in no root" in "".join(site.truck.status().warnings))
            assert site.read_place().location == media.place


@pytest.mark.long
def test_up_refuses_a_place_outside_its_roots(tmp_path):
    handlers = tmp_path / "handlers.toml"
    handlers.write_text(OUTSIDE.format(folder=tmp_path))
    command = [*GARBAGETRUCK, "up", "--data-dir", tmp_path / "nodes", "--handlers", handlers]
    command += ["--nodes", "1", "--base-port", str(free_base_port(1))]
    ran = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert ran.returncode
    assert "is in no root" in " ".join(ran.stderr.split())
