"""A real node that enforces grants."""

import socket

import pytest

from garbagetruck.client.shared import SHARED
from tests.integration.temporary.support import Node
from tests.unit.api.callers import token


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with socket.socket() as store:
        store.bind(("127.0.0.1", 0))
        with Node(tmp_path_factory.mktemp("t").resolve(), store.getsockname()[1]).running("--bootstrap") as running:
            yield running


@pytest.fixture
def variables(node, monkeypatch):
    monkeypatch.setenv("GARBAGETRUCK_ENDPOINTS", node.api)
    monkeypatch.setenv("GARBAGETRUCK_TOKEN", token("app"))
    monkeypatch.delenv("GARBAGETRUCK_DIR", raising=False)
    yield
    SHARED.close_idle()


@pytest.fixture(autouse=True)
def _variables(variables):
    """The end-to-end tests import the other fixtures, and not all of them want the variables."""


@pytest.fixture
def admin(node):
    with node.client() as truck:
        yield truck


@pytest.fixture
def folder(node, tmp_path):
    """A new folder in the root."""
    (made := node.files / tmp_path.name).mkdir()
    return made
