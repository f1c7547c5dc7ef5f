"""The ratchet: the commonest operations take no more work than `work.json` records. `work.py` does the counting."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from garbagetruck.base.durations import format_remaining
from tests.simulation import work

ROOT = Path(__file__).parents[2]
SLACK = 0.02
"""A figure may fall by this share before the record has to follow. On another Python, it may also rise by it."""
INSTRUCTIONS_SLACK = 0.001
"""Patch releases of Python compile a few statements differently."""
REASON = re.compile(r"^Costs more: \S", re.MULTILINE)
RECORD_IT = "run `.venv/bin/python -m tests.simulation.work --record`"


def changes(before, after, is_change):
    return [
        f"{row}.{name}: {before[row][name]} -> {figure}"
        for row, figures in after.items()
        for name, figure in figures.items()
        if name in before.get(row, ()) and is_change(name, before[row][name], figure)
    ]


def rises(before, after, slack=0.0):
    def is_rise(name, old, new):
        return new > old * (1 + (INSTRUCTIONS_SLACK if name.endswith("_instructions") else slack))

    return changes(before, after, is_rise)


def git(*arguments):
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=False).stdout


@pytest.mark.parametrize(
    "names", [("heartbeat", "temp_file", "file"), pytest.param(work.NAMES, marks=pytest.mark.long)], ids=["some", "all"]
)
def test_work_is_as_recorded(names):
    """A block has an acquire, a release and a deletion, so its row stands for most others."""
    # In a process of its own, because caches and logging are as earlier tests have left them.
    program = f"from {work.__name__} import as_json; print(as_json({names}))"
    counted = json.loads(subprocess.check_output([sys.executable, "-c", program], cwd=ROOT))
    recorded = {row: figures for row, figures in json.loads(work.RECORD.read_text()).items() if row in names}

    assert {row: {*figures} for row, figures in counted.items()} == {
        row: {name for name in figures if work.COUNTS_INSTRUCTIONS or not name.endswith("_instructions")}
        for row, figures in recorded.items()
    }
    assert not rises(recorded, counted, 0.0 if work.COUNTS_INSTRUCTIONS else SLACK), (
        f"remove the work; or {RECORD_IT}, and commit with a line `Costs more: WHY`"
    )
    assert not changes(recorded, counted, lambda _, old, new: new < old * (1 - SLACK)), f"keep the gain: {RECORD_IT}"


def test_raised_record_has_a_reason():
    path = work.RECORD.relative_to(ROOT)
    commit = git("log", "-1", "--format=%H", "--", path).strip()
    if not commit or not (before := git("show", f"{commit}~:{path}")):
        pytest.skip("this checkout has no earlier record")

    raised = rises(json.loads(before), json.loads(git("show", f"{commit}:{path}")))

    assert not raised or REASON.search(git("log", "-1", "--format=%B", commit)), (
        f"commit {commit[:8]} raises {raised}; add a line `Costs more: WHY` to its message"
    )


def test_counter_sees_one_more_call():
    def count(times):
        counting = work.Work()
        with counting.of("leader"):
            for _ in range(times):
                format_remaining(1_000)
        return work.figures(counting.counts)

    count(1)  # it fills caches

    assert count(3) == {name: 3 * figure for name, figure in count(1).items()}
    assert len(rises({"row": count(1)}, {"row": count(2)})) == 1 + work.COUNTS_INSTRUCTIONS
