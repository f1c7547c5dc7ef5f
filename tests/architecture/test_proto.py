"""The API's sources are formatted, pass the linter, and break no release."""

import subprocess

import pytest

from tests.architecture.checkout import ROOT
from tests.programs import program

RELEASED = sorted(f"../{path.relative_to(ROOT)}" for path in ROOT.glob("tests/released/*/api.binpb"))


@pytest.mark.parametrize(
    "check",
    ["format --diff --exit-code --path garbagetruck", "lint", *(f"breaking --against {api}" for api in RELEASED)],
)
def test_buf_accepts_the_api(check):
    assert subprocess.run([program("buf"), *check.split()], cwd=ROOT / "proto", check=False).returncode == 0
