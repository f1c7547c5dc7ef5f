"""The tests of guards that the simulators reach seldom or never fail when their guard is switched off."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.guard_mutants import MUTANTS

pytestmark = pytest.mark.long


@pytest.mark.parametrize("name", MUTANTS)
def test_mutant_is_caught(name):
    test = f"tests/{MUTANTS[name][2]}"
    command = [sys.executable, "-m", "pytest", "-p", "tests.guard_mutants", "-x", "-m", "", test]
    environment = os.environ | {"GUARD_MUTANT": name, "GARBAGETRUCK_TEST_SEED": "1"}
    ran = subprocess.run(
        command, cwd=Path(__file__).parents[2], env=environment, capture_output=True, text=True, check=False
    )
    if " skipped" in ran.stdout.splitlines()[-1]:
        pytest.skip("a program that its test needs is missing")
    assert f"FAILED {test}" in ran.stdout, ran.stdout
