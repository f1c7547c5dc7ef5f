"""A new object store is its handler's folder, and one row in each language's table. This adds one to a copy of both."""

import os
import shutil
import sys

import pytest

import garbagetruck
from garbagetruck.client import CleanupSettings
from tests.cluster_fixtures.local import lay_out_one_node, ready_node
from tests.cluster_fixtures.releases import ROOT
from tests.end_to_end.apps import HERE, App, Program
from tests.integration.temporary.support import NODE, goes
from tests.programs import program

PYTHON_ROW = 'ObjectStore(scheme="box", kind="boxes", bucket_word="shelf")'
NODE_ROW = '{ scheme: "box", bucketWord: "shelf", rootId: "object-store" }'
HANDLER = """
from pathlib import Path

from garbagetruck.base.object_stores import find_store_of_url
from garbagetruck.cluster.handlers import buckets
from garbagetruck.cluster.handlers.interface import CleanupResult, Handler

BOXES = find_store_of_url("box://")


class Boxes(Handler):
    scheme = BOXES.scheme

    def __init__(self, options):
        self.folder = Path(options["folder"])
        self.shelves = options["shelves"]

    def list_temporary_roots(self):
        return buckets.list_roots(BOXES, self.shelves)

    def canonical_target(self, parameters):
        shelf = buckets.choose_bucket(BOXES, parameters, self.shelves)
        return BOXES.spell_target("here", shelf, buckets.read_key(parameters))

    async def clean(self, call):
        (self.folder / call.parameters["shelf"] / call.parameters["key"]).unlink()
        return CleanupResult.done()


def create_handler(options, name):
    return Boxes(options)
"""


def add_row(table, opening, row):
    text = table.read_text()
    assert text.count(opening) == 1
    table.write_text(text.replace(opening, f"{opening}{row}, "))


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """A folder with the changed code and the store's objects, and the variables for a client of its running node."""
    folder = tmp_path_factory.mktemp("boxes")
    package = shutil.copytree(
        ROOT / "garbagetruck", folder / "garbagetruck", ignore=shutil.ignore_patterns("node_modules")
    )
    add_row(package / "base/object_stores.py", "\nOBJECT_STORES = (", PYTHON_ROW)
    (package / "cluster/handlers/boxes").mkdir()
    (package / "cluster/handlers/boxes/__init__.py").write_text(HANDLER)
    (folder / "media/tmp").mkdir(parents=True)
    node = lay_out_one_node(folder / "up")
    with node.config.open("a") as config:
        config.write(f'[handlers.boxes]\nfolder = "{folder}"\nshelves = {{ media = ["tmp/"] }}\n')
    variables = {"PYTHONPATH": str(folder), "PYTHONSAFEPATH": "1"}
    with ready_node([*NODE, node.config, "--bootstrap"], folder / "log", os.environ | variables):
        with garbagetruck.connect_sync(node.api, timeout=30) as truck:
            truck.namespaces.set("default", cleanup=CleanupSettings(grace_ms_min=0))
        yield folder, variables | {"GARBAGETRUCK_ENDPOINTS": node.api}


@pytest.mark.parametrize("language", ["python", "node"])
def test_row_and_handler_are_enough_for_temp_file(site, language, request, tmp_path, monkeypatch):
    folder, variables = site
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    command = [sys.executable, HERE / "app.py"]
    if language == "node":
        project = shutil.copytree(request.getfixturevalue("node_project"), tmp_path / "project", symlinks=True)
        add_row(project / "node_modules/garbagetruck-cluster/object_stores.js", "const OBJECT_STORES = [", NODE_ROW)
        command = [program("node"), shutil.copy(HERE / "app.mjs", project)]

    with Program(command) as process:
        app = App(process, is_python=language == "python")
        with app.temp_file("box://media/tmp/") as made:
            (file := folder / made.get("bucket") / made.get("key")).touch()
            ticket = made.hand_over("1h")
        with app.use(ticket) as received:
            assert (str(received), file.exists()) == (f"box://media/tmp/{file.name}", True)
            received.end_ticket()
        goes(file)
