"""Clusters of three real processes: one of its own for each test that asks for it, or one that many tests use in
turn. And programs that use the clients.
"""

import json
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import garbagetruck
from garbagetruck.client import Brake
from tests.cluster_fixtures.local import LocalCluster, steady_cluster
from tests.end_to_end.apps import _shared_app, app, new_app  # noqa: F401
from tests.end_to_end.client_drivers import ProcessDriver, PythonDriver
from tests.integration.temporary.conftest import admin, folder, node, variables  # noqa: F401
from tests.programs import node_modules, program


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    """Three nodes that serve; afterwards none of their processes is left, or the test fails."""
    with LocalCluster(tmp_path / "cluster") as local:
        yield local


@pytest.fixture(scope="package")
def _shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with steady_cluster(tmp_path_factory.mktemp("shared") / "cluster") as local:
        # The leases that tests leave behind expire together, which looks like a network cut.
        with garbagetruck.connect_sync(local.endpoints, timeout=30.0) as truck:
            truck.namespaces.set(brake=Brake(enabled=False))
        yield local


@pytest.fixture
def shared(_shared_cluster: LocalCluster) -> LocalCluster:
    """Three nodes that serve, whatever the tests before did to them: they may be killed and stopped, and must not be
    removed.

    For tests that name their own resources, and ask nothing of those of others.
    """
    _shared_cluster.mend()
    return _shared_cluster


@pytest.fixture(scope="package")
def node_project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A user's folder, with the published files of the Node.js package and its pinned dependencies."""
    project, source = tmp_path_factory.mktemp("node"), Path(__file__).parents[2] / "client/node"
    package = project / "node_modules/garbagetruck-cluster"
    package.mkdir(parents=True)
    for name in (*json.loads((source / "package.json").read_text())["files"], "package.json", "package-lock.json"):
        shutil.copy(source / name, package)
    # A copy and no link, because some tests run as a user who cannot see the checkout.
    shutil.copytree(node_modules("node"), package / "node_modules", symlinks=True)
    shutil.copy(Path(__file__).with_name("client_driver.js"), project)
    return project


@pytest.fixture
def command_of(request: pytest.FixtureRequest):
    """Gives the command of a `ProcessDriver` in "python" or "node"."""

    def command(language):
        if language == "python":
            return sys.executable, Path(__file__).with_name("client_drivers.py")
        return program("node"), request.getfixturevalue("node_project") / "client_driver.js"

    return command


@pytest.fixture(params=["python", "node"])
async def driver(request):
    if request.param == "python":
        python = PythonDriver()
        yield python
        await python("disconnect")
        return
    async with ProcessDriver.running(*request.getfixturevalue("command_of")("node")) as running:
        yield running
