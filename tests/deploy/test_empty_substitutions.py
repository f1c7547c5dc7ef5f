"""A printed command that copies or packs what `garbagetruck docs --path` names does nothing if that fails."""

import re
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from tests.architecture.checkout import committed_texts
from tests.cluster_fixtures.pages import blocks
from tests.programs import program

PRINTED = {
    f"{path}:{number}": found[1]
    for path, text in committed_texts()
    if path.parts[0] != "tests" and "$(garbagetruck docs " in text
    for number, line in enumerate(text.splitlines(), 1)
    if (found := re.fullmatch(r"(?:\$|//|#)?\s*(.*\$\(garbagetruck docs .*)", line))
}
assert PRINTED


def add_script(folder, name, text):
    (folder / name).write_text(f"#!/bin/sh\n{text}\n")
    (folder / name).chmod(0o700)


def typed(command, folder, **variables):
    """Run a command whose only programs are those in `folder`."""
    variables |= {"PATH": str(folder), "HOME": str(folder)}
    line = [program("bash"), "-c", command]
    return subprocess.run(line, cwd=folder, env=variables, capture_output=True, text=True, check=False)


@pytest.fixture(params=["missing", "failing"])
def folder(request, tmp_path):
    """It has no `garbagetruck` that works."""
    if request.param == "failing":
        add_script(tmp_path, "garbagetruck", "exit 1")
    return tmp_path


@pytest.fixture
def registry():
    """The address of a registry without packages, and the paths that it was asked for."""
    asked = []

    class NotFound(BaseHTTPRequestHandler):
        def do_GET(self):
            asked.append(self.path)
            self.send_error(404)

    with HTTPServer(("127.0.0.1", 0), NotFound) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}", asked
        server.shutdown()
        thread.join()


@pytest.mark.parametrize("place", PRINTED)
def test_nothing_runs_without_the_path(place, folder):
    for name in ("cp", "npm"):
        add_script(folder, name, 'echo "$@"')
    ran = typed(PRINTED[place], folder)
    assert (ran.returncode != 0, ran.stdout) == (True, "")

    add_script(folder, "garbagetruck", "echo '/a folder'")
    assert "/a folder" in typed(PRINTED[place], folder).stdout


@pytest.mark.long
@pytest.mark.deploy
def test_npm_fetches_nothing_without_the_path(folder, registry):
    """Given an empty argument, `npm pack` fetches the package `undefined`."""
    address, asked = registry
    for name in ("node", "npm"):
        (folder / name).symlink_to(program(name))
    settings = {"npm_config_registry": address, "npm_config_update_notifier": "false", "npm_config_audit": "false"}
    assert typed("npm config get registry", folder, **settings).stdout.startswith(address)
    (folder / "package.json").write_text('{"name": "application", "version": "1.0.0"}')

    for command in blocks("docs/guides/node.md")[0].commands:
        assert typed(command, folder, **settings).returncode != 0
    assert asked == []
    assert list(folder.glob("*.tgz")) == []


def test_schema_goes_into_no_default_database(tmp_path):
    """Given an empty address, psql connects to the database that has the user's name."""
    add_script(tmp_path, "psql", 'echo "$@"')
    (command,) = (
        each for block in blocks("examples/fastapi_uploads/README.md") for each in block.commands if "psql" in each
    )
    ran = typed(command, tmp_path)
    assert (ran.returncode != 0, ran.stdout) == (True, "")
    assert typed(command, tmp_path, DATABASE_URL="shop").stdout == "shop -f schema.sql\n"
