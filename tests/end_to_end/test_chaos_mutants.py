"""`garbagetruck chaos mutants` with real child processes: one mutant of each simulator."""

import json
import subprocess
import sys
import time

import psutil
import pytest

pytestmark = pytest.mark.long

COMMAND = (sys.executable, "-c", "from garbagetruck.cli.main import main; main()", "chaos", "mutants")
IN_RAFT, IN_CLUSTER = "proposal-exceeds-message-size", "fencing-tokens-repeat"


def test_mutants_are_caught_and_control_passes() -> None:
    ran = subprocess.run([*COMMAND, IN_RAFT, IN_CLUSTER, "-o", "json"], capture_output=True, text=True, check=False)
    assert ran.returncode == 0, f"{ran.stdout}\n{ran.stderr}"
    shown = json.loads(ran.stdout)
    assert shown["control"] == "passed"
    assert [each["mutant"] for each in shown["mutants"]] == [IN_RAFT, IN_CLUSTER]
    assert all(each["said"].startswith("seed ") for each in shown["mutants"]), "the seed that found it is named"


def test_a_run_that_is_interrupted_leaves_no_process() -> None:
    with subprocess.Popen([*COMMAND, IN_CLUSTER, IN_RAFT], stderr=subprocess.PIPE, text=True) as running:
        assert running.stderr is not None
        assert "control" in running.stderr.readline()
        started = children_of(running.pid)
        running.terminate()
        assert running.wait(timeout=60) == 130
    _, alive = psutil.wait_procs(started, timeout=0)
    assert alive == []


def children_of(pid: int) -> list[psutil.Process]:
    """Wait for the first child, and return all children."""
    parent = psutil.Process(pid)
    while parent.is_running():
        children = parent.children(recursive=True)
        if children:
            return children
        time.sleep(0.01)
    pytest.fail("it ended before it started anything")
