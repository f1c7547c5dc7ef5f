"""A real node that enforces grants."""

import sys

import pytest

from garbagetruck.client import CleanupSettings
from garbagetruck.client.shared import SHARED
from garbagetruck.cluster.local.layout import UpOptions, plan, prepare
from tests.cluster_fixtures.local import ready_node
from tests.cluster_fixtures.ports import free_base_port
from tests.integration.temporary.support import Node
from tests.unit.api.callers import grant, token


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    folder = tmp_path_factory.mktemp("t").resolve()
    files, flat = folder / "up/files", folder / "flat"
    flat.mkdir()
    files.parent.mkdir()
    (folder / "handlers.toml").write_text(f'[handlers.flat]\nkind = "file"\nroots = ["{flat}"]\n')
    (folder / "grants.toml").write_text(
        grant("admin", "admin", holders=["*"], cleanups=["*"])
        + grant("app", "client", cleanups=["*"])
        + grant("sender", "client", ["default"], resources=["uploads/"], cleanups=[f"file:{files}/in/"])
        + grant("receiver", "client", ["default"], resources=["thumbnails/"])
    )
    options = UpOptions(
        data_dir=folder / "up",
        nodes=1,
        base_port=free_base_port(1),
        handlers=folder / "handlers.toml",
        grants=folder / "grants.toml",
    )
    prepare(cluster := plan(options, new_cluster_id="tests"), options)
    planned = cluster.nodes[0]
    command = [sys.executable, "-m", "garbagetruck.cluster.node", "--config", planned.config, "--bootstrap"]
    with ready_node(command, folder / "log"):
        node = Node(planned.api, files, flat)
        with node.client() as truck:
            for name in ("default", "other"):
                truck.namespaces.set(name, cleanup=CleanupSettings(grace_ms_min=0))
        yield node


@pytest.fixture(autouse=True)
def _variables(node, monkeypatch):
    monkeypatch.setenv("GARBAGETRUCK_ENDPOINTS", node.api)
    monkeypatch.setenv("GARBAGETRUCK_TOKEN", token("app"))
    monkeypatch.delenv("GARBAGETRUCK_DIR", raising=False)
    yield
    SHARED.close_idle()


@pytest.fixture
def admin(node):
    with node.client() as truck:
        yield truck
