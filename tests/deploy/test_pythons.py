"""A cluster runs on conda-forge's build of every Python version that pyproject.toml names, with the pinned packages."""

import re
import shutil
import subprocess
from contextlib import ExitStack

import pytest

from tests.architecture.checkout import ROOT, project_table
from tests.cluster_fixtures.first_run import (
    assert_leased_file_is_deleted,
    assert_stopped_block_keeps_its_file,
    up_with_tls,
)
from tests.deploy.environments import build_wheel, conda_python
from tests.deploy.files import run

pytestmark = [pytest.mark.long, pytest.mark.deploy]

VERSIONS = re.findall(r"Python :: (3\.\d+)", "\n".join(project_table()["project"]["classifiers"]))


@pytest.fixture(params=VERSIONS)
def command(request, tmp_path):
    """The `garbagetruck` of a new installation, which prints Python's deprecation warnings."""
    prefix = tmp_path / "python"
    pip = conda_python(request.param, prefix), "-m", "pip"
    run(*pip, "install", "--no-deps", "--requirement", ROOT / "requirements.txt", build_wheel(tmp_path))
    run(*pip, "check")  # the pins are complete for this version, too
    yield ["env", f"--chdir={tmp_path}", "PYTHONWARNINGS=default::DeprecationWarning", prefix / "bin/garbagetruck"]
    shutil.rmtree(prefix)


def test_cluster_cleans_with_and_without_raft_tls(command, tmp_path):
    folder, tls = tmp_path / "cluster", tmp_path / "tls"
    with up_with_tls(command, folder, nodes=3) as cluster:
        assert_stopped_block_keeps_its_file(tmp_path / "python/bin/python", cluster)
        assert_leased_file_is_deleted(command, folder, cluster)

    run(*command, "tls", "init", cluster["cluster_id"], "--dir", tls)
    with ExitStack() as running:
        for node in cluster["nodes"]:
            files = {"certificate": f"{node['id']}.pem", "key": f"{node['id']}.key", "authority": "ca.pem"}
            flags = [f"--raft-tls-{setting}={tls / name}" for setting, name in files.items()]
            process = running.enter_context(subprocess.Popen([*command, "serve", "--config", node["config"], *flags]))
            running.callback(process.kill)
        assert_leased_file_is_deleted(command, folder, cluster)
