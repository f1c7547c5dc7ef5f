"""Time the fixture `garbagetruck_cluster` in real runs of pytest: measure_fixture.py [RUNS].

Each test opens a session, leases ten resources, skips 30 days, and checks that nine were cleaned. A test's time is its
setup, call and teardown. The first test's setup starts the node. The last line has the figures as JSON.
"""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

RUNS_DEFAULT = 5
CONFTEST = """
import collections, json

pytest_plugins = ["garbagetruck.testing"]
durations = collections.defaultdict(list)

def pytest_runtest_logreport(report):
    durations[report.nodeid].append(report.duration)

def pytest_terminal_summary():
    print(json.dumps(list(durations.values())))
"""
TESTS = """
import pytest, garbagetruck

@pytest.mark.parametrize("number", range(41))
def test_month(garbagetruck_cluster, number):
    with garbagetruck.connect_sync() as truck, truck.session() as session:
        session.acquire("held", cleanup="blobs:path=held")
        for day in range(1, 10):
            truck.acquire(f"r{day}", ttl="1h", grace=f"{day}d", cleanup=f"blobs:path={day}")
        garbagetruck_cluster.advance("30d")
        assert garbagetruck_cluster.cleaned == [f"r{day}" for day in range(1, 10)]
"""


def run(folder: str) -> list[list[float]]:
    """The seconds of each phase of each test."""
    environ = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    printed = subprocess.check_output([sys.executable, "-m", "pytest", "-q"], cwd=folder, env=environ, text=True)
    durations: list[list[float]] = json.loads(next(each for each in printed.splitlines() if each.startswith("[[")))
    return durations


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "conftest.py").write_text(CONFTEST, encoding="utf-8")
        Path(folder, "test_month.py").write_text(TESTS, encoding="utf-8")
        runs = [run(folder) for _ in range(int(sys.argv[1]) if sys.argv[1:] else RUNS_DEFAULT)]
    ready_s = [each[0][0] for each in runs]
    further_ms = [1_000 * sum(phases) for each in runs for phases in each[1:]]
    print(f"ready: median {median(ready_s):.2f} s, worst {max(ready_s):.2f} s of {len(ready_s)}")
    print(f"each further test: median {median(further_ms):.0f} ms, worst {max(further_ms):.0f} ms of {len(further_ms)}")
    print(json.dumps({"figures": [{"ready_ms": 1_000 * median(ready_s), "further_ms": median(further_ms)}]}))


if __name__ == "__main__":
    main()
