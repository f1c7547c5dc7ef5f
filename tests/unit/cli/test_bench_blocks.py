"""The workload of `block` and `upload` counts within its window, and hides neither a slow system nor a left file."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from garbagetruck.base.units import NS_PER_MS, NS_PER_S
from garbagetruck.cli.bench.blocks import callers, workload
from garbagetruck.cli.bench.blocks.callers import Done, plan_times, start_callers
from garbagetruck.cli.bench.blocks.processor import tree_cpu_s
from garbagetruck.cli.bench.blocks.workload import Reading, System, build_row, measure_rates
from garbagetruck.cli.bench.load import BenchError, Run

CALLER = """
import pathlib, sys, time
from garbagetruck.cli.bench.blocks.caller import follow_schedules

def operation():
    exec(sys.argv[2])
    return pathlib.Path(sys.argv[1])

follow_schedules(operation, "1.2")
"""


@pytest.fixture
def measure(tmp_path, monkeypatch):
    """Measures one caller at 100 a second. Its operation is a statement, and its file is `tmp_path / "file"`."""
    monkeypatch.setattr(callers, "CALLERS", 1)
    for name, value in {"RATES_PER_S": [100], "WARM_UP_S": 0, "GRACE_S": 0}.items():
        monkeypatch.setattr(workload, name, value)
    system = System(lambda: 0, lambda: 0, None)

    async def run(statement):
        with start_callers(sys.executable, CALLER, [tmp_path / "file", statement], tmp_path / "log") as started:
            (row,) = await measure_rates(Run("block", "self", None, 0.5), system, started)
        return row

    return run


def test_each_slot_has_one_time_and_the_idle_rate_none():
    times_ns = plan_times((NS_PER_S, 2 * NS_PER_S), 20)
    assert [each // (50 * NS_PER_MS) for each in times_ns] == list(range(20, 40))
    assert times_ns == plan_times((NS_PER_S, 2 * NS_PER_S), 20)
    assert plan_times((0, NS_PER_S), 0) == []


def test_row_divides_the_window_by_its_operations():
    first = Reading(0, {"clients": 1, "leader": 2, "followers": 3}, 100)
    last = Reading(NS_PER_S, {"clients": 1.01, "leader": 2.02, "followers": 3.04}, 110)
    done = [Done(0, 3 * NS_PER_MS, 5 * NS_PER_MS, Path())] * 2

    row, idle = (build_row(Run("block", "self", None, 1), each, first, last) for each in (done, []))

    assert [row[f"{part}cpu_ms_each"] for part in ("", "clients_", "leader_", "followers_")] == [35, 5, 10, 20]
    assert (row["entries_each"], row["p50_ms"], row["unqueued_p50_ms"]) == (5, 5, 2)
    assert (idle["cpu_ms_each"], idle["entries_per_s"], idle["server_cpu_percent"]) == (None, 10, 6)


def test_processor_time_includes_a_child_that_has_ended():
    before_s = tree_cpu_s([os.getpid()])
    subprocess.run([sys.executable, "-c", "import time\nwhile time.process_time() < 0.2: pass"], check=True)
    assert tree_cpu_s([os.getpid()]) - before_s > 0.15


async def test_rate_that_is_not_kept_is_reported(measure, capsys):
    row = await measure("time.sleep(0.05)")

    assert (row["rate_kept"], row["version"]) == (False, "1.2")
    assert row["p99_ms"] > row["unqueued_p99_ms"] >= 50
    assert "of 100 a second" in capsys.readouterr().err


async def test_cleanups_that_fall_behind_are_reported(measure, monkeypatch, capsys):
    monkeypatch.setattr(workload, "LATE_MS_MAX", -1)
    assert not (await measure("pass"))["rate_kept"]
    assert "fell behind" in capsys.readouterr().err


async def test_file_that_is_left_is_an_error(measure, monkeypatch, tmp_path):
    monkeypatch.setattr(workload, "GONE_S_MAX", 0.1)
    (tmp_path / "file").touch()
    with pytest.raises(BenchError, match="files to go"):
        await measure("pass")


async def test_failed_call_is_an_error_with_its_reason(measure):
    with pytest.raises(BenchError, match="ZeroDivisionError"):
        await measure("1 / 0")
