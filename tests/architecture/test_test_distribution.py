"""What running the tests in several workers relies on."""

import os
import subprocess
import sys

import pytest

from tests import durations
from tests.architecture.checkout import ROOT


@pytest.mark.xdist_group("distribution")
@pytest.mark.skipif("PYTEST_XDIST_WORKER" not in os.environ, reason="needs the workers of `make test`")
def test_the_test_runner_honours_groups(request: pytest.FixtureRequest) -> None:
    """Tests that start clusters share one worker; a test runner that ignores groups does so without a word."""
    assert request.node.nodeid.endswith("@distribution")


def test_every_collection_finds_the_same_tests() -> None:
    """Each worker collects for itself, and none runs if two disagree: no test's name may hold the time or chance."""

    def collect(hash_seed: str) -> list[str]:
        command = [sys.executable, "-m", "pytest", "--collect-only", "--quiet", "-p", "no:cacheprovider"]
        output = subprocess.check_output(command, cwd=ROOT, env=os.environ | {"PYTHONHASHSEED": hash_seed}, text=True)
        return [line for line in output.splitlines() if line.startswith("tests/")]

    first, second = collect("1"), collect("2")
    assert first
    assert [name for name, again in zip(first, second, strict=True) if name != again] == []


def test_record_of_durations_keeps_only_slow_tests(tmp_path):
    def report(name, seconds):
        return pytest.TestReport(name, ("", 0, ""), {}, "passed", None, "call", duration=seconds)

    path, other = (
        tmp_path / "durations.txt",
        "tests/architecture/test_test_distribution.py::test_the_test_runner_honours_groups",
    )
    path.write_text(f"{other} 3.00\ntests/gone.py::test_gone 3.00\na.py::test_now_quick 3.00\n")
    ran = {"a.py::test_now_quick": 0.01, "a.py::test_slow[a b]@group": 1.0, "a.py::test_slow[c]@group": 3.0}
    durations.record([report(*each) for each in ran.items()], path)
    assert durations.recorded(path) == {other: 3.0, "a.py::test_slow": 2.0}
