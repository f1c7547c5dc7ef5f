"""The record of how long each test of `make test` takes. `make quick` leaves out the slow ones."""

import re
from collections import Counter, defaultdict
from pathlib import Path
from typing import NamedTuple

import pytest

RECORD = Path(__file__).with_name("durations.txt")
QUICK_S_MAX = 0.15
"""For the mean of a function's cases, with their fixtures."""
SLOW_FOLDERS = ("tests/end_to_end/", "tests/simulation/")
"""A quick test there would pay for the cluster or the run that it shares with slow ones."""
HEADER = "# Seconds for all cases of a test, and their number. Written by `make pytest PYTEST=--record-durations`.\n"


class Duration(NamedTuple):
    seconds: float
    cases: int


def function_of(test_id):
    """Without its parameters, and without the group that pytest-xdist appends."""
    return re.split(r"[\[@]", test_id, maxsplit=1)[0]


def is_slow(test_id, durations):
    """A test that was never timed counts as quick."""
    seconds, cases = durations.get(function_of(test_id), (0, 1))
    return test_id.startswith(SLOW_FOLDERS) or seconds / cases >= QUICK_S_MAX


def recorded(path=RECORD):
    lines = (line.split() for line in path.read_text().splitlines() if not line.startswith("#"))
    return {function: Duration(float(seconds), int(cases)) for seconds, cases, function in lines}


def measured(reports):
    """By function, without the cases that are marked `long`."""
    cases = defaultdict(Counter)
    for each in reports:
        if isinstance(each, pytest.TestReport) and "long" not in each.keywords:
            cases[function_of(each.nodeid)][each.nodeid] += each.duration
    return {function: Duration(each.total(), len(each)) for function, each in cases.items()}


def record(durations, path=RECORD):
    """Renew the lines of the tests that have run. Others stay as long as their function exists."""
    known = {function: each for function, each in recorded(path).items() if function in durations or _exists(function)}
    lines = (f"{each.seconds:.2f} {each.cases} {function}\n" for function, each in sorted((known | durations).items()))
    path.write_text(HEADER + "".join(lines))


def by_folder(durations):
    """Such as `unit 310 s, end_to_end 290 s`, the longest first."""
    seconds = Counter()
    for function, each in durations.items():
        seconds[function.split("/")[1]] += each.seconds
    return ", ".join(f"{folder} {each:.0f} s" for folder, each in seconds.most_common())


def _exists(function):
    file, *_, name = function.split("::")
    path = RECORD.parents[1] / file
    return path.is_file() and f"def {name}(" in path.read_text()
