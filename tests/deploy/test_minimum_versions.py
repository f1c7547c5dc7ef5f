"""The product works on the oldest Python with exactly the lowest versions that pyproject.toml allows."""

import os
import re
import shutil
import sys
from itertools import chain

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

from tests.architecture.checkout import ROOT, project_table
from tests.cluster_fixtures.first_run import assert_leased_file_is_deleted, up_with_tls
from tests.deploy.environments import SUITES, TEST_TOOLS, conda_python, run_suite, versions, virtual_environment
from tests.deploy.files import run

pytestmark = [pytest.mark.long, pytest.mark.deploy, pytest.mark.timeout(1800)]

PROJECT = project_table()["project"]
APPLICATION_TEST = """
import garbagetruck

def test_expiry(garbagetruck_cluster):
    with garbagetruck.connect_sync() as truck:
        truck.acquire("a", ttl="1m", cleanup="s3:bucket=b,key=a")
    garbagetruck_cluster.advance("2m")
    assert garbagetruck_cluster.cleaned == ["a"]
"""


def floors():
    """The lowest version of each dependency, those of the extras included."""
    requirements = map(Requirement, chain(PROJECT["dependencies"], *PROJECT["optional-dependencies"].values()))
    return {
        requirement.name: next(Version(each.version) for each in requirement.specifier if each.operator in {">=", "=="})
        for requirement in requirements
    }


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    """Indirect dependencies are as new as the floors allow, as in an application that pins only some packages."""
    folder, oldest = tmp_path_factory.mktemp("floors") / "python", PROJECT["requires-python"].removeprefix(">=")
    found = virtual_environment(folder) if sys.version.startswith(f"{oldest}.") else conda_python(oldest, folder)
    pins = [f"{name}=={version}" for name, version in floors().items()]
    run(found, "-m", "pip", "install", "--no-compile", "--editable", ROOT, *pins, *TEST_TOOLS)
    yield found
    shutil.rmtree(folder)


def test_lowest_allowed_versions_are_installed(python):
    run(python, "-m", "pip", "check")
    installed = versions(python)
    assert {name: Version(installed[name]) for name in floors()} == floors()


def test_cluster_cleans_over_tls(python, tmp_path):
    command = [python.parent / "garbagetruck"]
    with up_with_tls(command, tmp_path / "cluster", nodes=3) as cluster:
        assert_leased_file_is_deleted(command, tmp_path / "cluster", cluster)


def test_bench_draws_its_chart(python, tmp_path):
    rows = [{"scenario": "growth", "target": "self", "leases": 1_000, "rate_per_s": 500.0}]
    script = f"from garbagetruck.cli.commands.bench import draw_growth_chart; draw_growth_chart({rows}, 'growth.png')"
    run(python, "-c", script, cwd=tmp_path)
    assert (tmp_path / "growth.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.parametrize("suite", SUITES)
def test_suite_passes(python, suite, tmp_path):
    run_suite(python, suite, tmp_path)


def test_fixture_works_with_oldest_pytest(python, tmp_path):
    oldest = re.search(r"pytest (\d[\d.]*\d)", (ROOT / "docs/reference/packages.md").read_text())[1]
    run(python, "-m", "pip", "install", "--target", tmp_path / "old", f"pytest=={oldest}")
    application = tmp_path / "application"
    application.mkdir()
    (application / "conftest.py").write_text('pytest_plugins = ["garbagetruck.testing"]\n')
    (application / "test_application.py").write_text(APPLICATION_TEST)
    variables = os.environ | {"PYTHONPATH": str(tmp_path / "old"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    output = run(python, "-m", "pytest", cwd=application, env=variables)
    assert f"pytest-{oldest}" in output
    assert "1 passed" in output
