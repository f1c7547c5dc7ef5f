"""The API's sources are formatted, pass the linter, and do not break the last release."""

import subprocess

import pytest

from tests.architecture.checkout import ROOT
from tests.cluster_fixtures.releases import NEWEST
from tests.programs import program

RELEASED = f"../tests/released/{NEWEST}/api.binpb"


@pytest.mark.parametrize(
    "check",
    ["format --diff --exit-code --path garbagetruck", "lint", f"breaking --against {RELEASED}"],
)
def test_buf_accepts_the_api(check):
    assert subprocess.run([program("buf"), *check.split()], cwd=ROOT / "proto", check=False).returncode == 0
