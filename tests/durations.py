"""The record of slow tests, which `make quick` leaves out. A test that it does not list counts as quick."""

import re
from collections import Counter, defaultdict
from pathlib import Path
from statistics import mean

import pytest

RECORD = Path(__file__).with_name("durations.txt")
QUICK_S_MAX = 0.15
"""For the mean of a function's cases, with their fixtures."""
SLOW_FOLDERS = ("tests/end_to_end/", "tests/simulation/")
"""A quick test there would pay for the cluster or the run that it shares with slow ones."""
HEADER = "# Seconds for one case of each slow test. Written by `make pytest PYTEST=--record-durations`.\n"


def function_of(test_id):
    """Without its parameters, and without the group that pytest-xdist appends."""
    return re.split(r"[\[@]", test_id, maxsplit=1)[0]


def is_slow(test_id, slow):
    return test_id.startswith(SLOW_FOLDERS) or function_of(test_id) in slow


def recorded(path=RECORD):
    lines = (line.split() for line in path.read_text().splitlines() if not line.startswith("#"))
    return {function: float(seconds) for function, seconds in lines}


def record(reports, path=RECORD):
    """Renew the lines of the tests that have run. Others stay as long as their function exists."""
    cases = defaultdict(Counter)
    for each in reports:
        if isinstance(each, pytest.TestReport) and not each.nodeid.startswith(SLOW_FOLDERS):
            cases[function_of(each.nodeid)][each.nodeid] += each.duration
    known = {function: seconds for function, seconds in recorded(path).items() if _exists(function)}
    known |= {function: mean(each.values()) for function, each in cases.items()}
    lines = (f"{function} {seconds:.2f}\n" for function, seconds in sorted(known.items()) if seconds >= QUICK_S_MAX)
    path.write_text(HEADER + "".join(lines))


def _exists(function):
    file, *_, name = function.split("::")
    path = RECORD.parents[1] / file
    return path.is_file() and f"def {name}(" in path.read_text()
