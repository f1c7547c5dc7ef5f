"""`garbagetruck chaos` on real processes: short scenarios pass, show what they did, and leave nothing.

I1 to I8 are judged by its checkers, whose own tests show that each can fail.
"""

import asyncio
import json
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from garbagetruck.chaos.faults.network import Cut
from garbagetruck.chaos.run import run_scenario
from garbagetruck.chaos.scenarios.scenario import scenario
from garbagetruck.chaos.simulator.result import RunOutcome
from garbagetruck.chaos.stage import Plan, Stage
from tests.cluster_fixtures.local import processes_of

pytestmark = pytest.mark.long

TRIES, RUN_S_MAX, UNDECIDED = 3, 360, 3
SABOTAGED = 5
"""Files, of which some are leased: nearly all are at any time. One comes in about three seconds."""
COMMAND = (sys.executable, "-c", "from garbagetruck.cli.main import main; main()", "chaos", "run")


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Path]:
    """Where a run keeps what it made; afterwards none of its processes may be left."""
    yield tmp_path
    left = processes_of(tmp_path)
    for process in left:
        process.kill()
    assert not left, f"processes were left: {left}"


@scenario("sabotage")
async def sabotage(stage: Stage) -> None:
    """Delete leased files behind the cluster's back until enough are gone, then kill a node."""
    async with stage.with_fault(Cut()):
        deleted = 0
        while deleted < SABOTAGED:
            for path in stage.cluster.files.glob("shared-*"):
                path.unlink(missing_ok=True)
                deleted += 1
            await asyncio.sleep(0.05)
    await stage.run_workload(1.0)
    stage.cluster.nodes[await stage.pick_follower()].signal(signal.SIGKILL)


def play(folder: Path, *arguments: str) -> dict[str, Any]:
    """An undecided run is repeated, as in `make chaos`."""
    for _ in range(TRIES):
        command = [*COMMAND, *arguments, "--keep", str(folder), "-o", "json"]
        ran = subprocess.run(command, capture_output=True, text=True, timeout=RUN_S_MAX, check=False)
        if ran.returncode != UNDECIDED:
            break
    assert ran.returncode == 0, f"{ran.stdout}\n{ran.stderr}"
    (report,) = json.loads(ran.stdout)
    print(json.dumps({**report, "timeline": []}), *report["timeline"], sep="\n")
    return dict(report)


async def test_i1_sabotaged_run_reports_violations(folder: Path, seed: int) -> None:
    plan = Plan(seed=seed, duration_s=1.0, outage_s=1.0, times=1, nodes=3, clients=8, size=0)
    report = await run_scenario(sabotage, plan, folder=folder, repeat="again", say=print)
    print(*report.format_lines(), sep="\n")
    assert report.verdict is RunOutcome.VIOLATED
    assert any(violation.startswith("I1: shared-") for violation in report.violations)
    assert any("no node may exit unexpectedly; exited: n" in violation for violation in report.violations)
    assert (folder / "cluster/n1.log").exists(), "of a run that did not pass everything stays"


def test_killed_run_leaves_no_frozen_node(folder: Path) -> None:
    command = [*COMMAND, "stop-follower", "--outage", "10m", "--keep", str(folder)]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as running:
        assert running.stderr is not None
        try:
            assert any("is stopped" in line for line in running.stderr), "it ended before"
        finally:
            running.kill()
    _, alive = psutil.wait_procs(processes_of(folder), timeout=30)
    assert alive == []


def test_i1_i2_i3_i4_i5_i6_hold_when_all_nodes_die(folder: Path, seed: int) -> None:
    report = play(folder, "kill-all", "--times", "1", "--seed", str(seed))
    assert report["verdict"] == "passed"
    assert report["faults"] == 1
    assert report["acquired"] > 10
    assert report["deleted"] > 0
    assert report["indexes_compared"] > 0
    history = (folder / "kill-all-1/history.jsonl").read_text(encoding="utf-8")
    kinds = {json.loads(line)["kind"] for line in history.splitlines()}
    assert kinds >= {"attempt", "written", "gone", "left", "sight", "burden", "disturbance", "finding"}


def test_i5_stale_handler_spares_recreated_target(folder: Path, seed: int) -> None:
    report = play(folder, "stale-handler", "--times", "1", "--seed", str(seed))
    assert report["verdict"] == "passed"
    assert any(
        "I5: the stale handler's deletions of vault-1 were refused: fenced under" in line for line in report["timeline"]
    )


def test_i9_archive_catches_up_after_postgres_kill(folder: Path, seed: int) -> None:
    """This is the only PostgreSQL scenario that compares no latencies, which parallel tests would disturb."""
    report = play(folder, "postgres-killed-with-leader", "--outage", "3s", "--seed", str(seed))
    assert report["verdict"] == "passed"
    assert re.search("holds: .*without a gap", "\n".join(report["timeline"]))


def test_i2_failed_fsync_stops_node_without_loss(folder: Path, seed: int) -> None:
    report = play(folder, "fsync-fails", "--seed", str(seed))
    assert report["verdict"] == "passed"
    assert report["faults"] == 2
    exited = r"holds: n\d must log the disk failure and exit with code 74; its exit code was 74"
    assert len(re.findall(exited, "\n".join(report["timeline"]))) == 2
