"""A copy of examples/price_lists passes its own tests. tests/deploy/test_service_page.py follows its page."""

import os
import shutil
import subprocess
import sys

import pytest

from tests.architecture.checkout import ROOT
from tests.support.applications import postgres_url


@pytest.mark.long
def test_example_tests_pass(tmp_path):
    copy = shutil.copytree(ROOT / "examples/price_lists", tmp_path / "copy")
    with postgres_url() as url:
        variables = os.environ | {"DATABASE_URL": url, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        command = [sys.executable, "-m", "pytest"]
        ran = subprocess.run(command, cwd=copy, env=variables, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert "warning" not in ran.stdout.splitlines()[-1], ran.stdout
