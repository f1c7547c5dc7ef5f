"""Programs that reach a real node through a proxy, which a test can take out of service."""

import subprocess
import sys

import pytest

from tests.end_to_end.table.proxy import Proxy


@pytest.fixture
def system_folder(tmp_path, monkeypatch):
    folder = tmp_path.resolve() / "tmp"
    folder.mkdir()
    monkeypatch.setenv("TMPDIR", str(folder))
    return folder


@pytest.fixture
def proxy(node, variables, system_folder, monkeypatch):
    between = Proxy(node.api)
    with between.serving() as between.address:
        monkeypatch.setenv("GARBAGETRUCK_ENDPOINTS", between.address)
        yield between


@pytest.fixture
def app(proxy, new_app):
    """A new program for each test, because a client remembers an outage."""
    with new_app() as running:
        yield running


@pytest.fixture
def python(proxy):
    """Runs a program that must succeed, and returns its standard error."""

    def run(source):
        ran = subprocess.run([sys.executable, "-c", source], capture_output=True, text=True, timeout=50, check=False)
        assert ran.returncode == 0, ran.stderr
        assert "Traceback" not in ran.stderr
        return ran.stderr

    return run
