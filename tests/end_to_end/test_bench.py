"""`garbagetruck bench` on a real cluster of its own: the shape of what it prints, and that nothing is left of it."""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from itertools import product
from pathlib import Path

import psutil
import pytest

from garbagetruck.cli.bench.minio import Minio
from tests import programs
from tests.cluster_fixtures.local import STEADY, processes_of
from tests.cluster_fixtures.releases import NEWEST, code_of

pytestmark = pytest.mark.long

COMMAND = (sys.executable, "-c", "from garbagetruck.cli.main import main; main()", "bench")
FIELDS = [
    "scenario",
    "target",
    "in_flight",
    "operations",
    "rate_per_s",
    "p50_ms",
    "p99_ms",
    "client_cpu_s",
    "server_cpu_s",
    "errors",
]


def measure(environment, scenario, *flags):
    return json.loads(
        subprocess.check_output([*COMMAND, "--scenario", scenario, *flags, "-o", "json"], env=environment)
    )


@pytest.fixture
def environment(tmp_path: Path, tmp_path_factory) -> Iterator[dict[str, str]]:
    """Of a bench whose clusters live in this test's folder; afterwards none of their processes may be left."""
    # An election would count as errors. The bench passes no settings on, so each interpreter sets them at its start.
    site = tmp_path_factory.mktemp("site")
    (site / "sitecustomize.py").write_text(f"import os; os.environ.update({STEADY})")
    yield {**os.environ, "TMPDIR": str(tmp_path), "PYTHONPATH": str(site), "AWS_EC2_METADATA_DISABLED": "true"}
    left = processes_of(tmp_path)
    for process in left:
        process.kill()
    assert not left, f"processes were left: {left}"


@pytest.fixture
def measuring(environment: dict[str, str]) -> Iterator[subprocess.Popen[str]]:
    """A bench in the middle of its work."""
    command = [*COMMAND, "--scenario", "acquire", "--duration", "10m"]
    with subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, text=True) as running:
        assert running.stderr is not None
        try:
            assert any("measuring" in line for line in running.stderr), "it ended before it measured"
            yield running
        finally:
            running.kill()


@pytest.mark.parametrize("target", ["closed", "etcd", "released"])
def test_acquires_are_compared_with_another_target(environment, shared, tmp_path, tmp_path_factory, target):
    """The release's Python notes where it is started."""
    python = tmp_path_factory.mktemp("other") / "python"
    if target == "etcd":
        environment["PATH"] = f"{Path(programs.program('etcd')).parent}:{environment['PATH']}"
    elif target == "released":
        code, target = code_of(NEWEST, tmp_path_factory.mktemp("release")), str(python)
        run = f'PYTHONPATH="{code}:$PYTHONPATH" exec "{sys.executable}" "$@"'
        python.write_text(f'#!/bin/sh\necho "$3 in $PWD" >> "$0.calls"\n{run}\n')
        python.chmod(0o700)

    flags = ["--endpoints", shared.endpoints, "--target", target, "--operations", "20", "--rounds", "1"]
    rows = measure(environment, "acquire", *flags)

    assert [(row["target"], row["in_flight"]) for row in rows] == [*product(("self", target), (1, 20))]
    for row in rows:
        assert list(row)[: len(FIELDS)] == FIELDS
        assert (row["scenario"], row["operations"], row["errors"]) == ("acquire", 20, 0)
        assert 0 < row["p50_ms"] <= row["p99_ms"]
    assert list(tmp_path.iterdir()) == []
    if python.exists():
        assert python.with_suffix(".calls").read_text().splitlines()[-1] == "up in /"


def test_killed_bench_leaves_no_process(measuring: subprocess.Popen[str], tmp_path: Path) -> None:
    started = processes_of(tmp_path)
    assert len(started) == 4, "up, and three nodes"
    measuring.kill()
    _, alive = psutil.wait_procs(started, timeout=60)
    assert alive == []


def test_cleanup_scenario_counts_all_files(environment: dict[str, str], tmp_path: Path) -> None:
    (row,) = measure(environment, "cleanup", "--operations", "200")

    assert (row["scenario"], row["in_flight"], row["operations"], row["errors"]) == ("cleanup", 1, 200, 0)
    assert row["undisturbed_per_s"] > 0
    assert row["cleaned_ms"] > 0
    assert row["probe_operations"] > 0
    assert 0 < row["renewal_p99_ms"] <= row["renewal_max_ms"]
    assert not list(tmp_path.glob("garbagetruck-bench-*"))


def test_worker_scenario_measures_async_and_sync(environment, tmp_path):
    rows = measure(environment, "cleanup-worker", "--operations", "50")

    assert [(row["function"], row["operations"], row["errors"]) for row in rows] == [("async", 50, 0), ("sync", 50, 0)]
    assert all(row["renewal_max_ms"] > 0 and row["worker_cpu_s"] >= 0 for row in rows)
    assert list(tmp_path.iterdir()) == []


def test_objects_scenario_counts_requests(environment):
    environment["PATH"] = f"{Path(programs.program('minio')).parent}:{environment['PATH']}"
    (row,) = measure(environment, "cleanup-objects", "--operations", "30")

    assert (row["operations"], row["errors"]) == (30, 0)
    assert 0 < row["deletes_per_object"] < 1 < row["lists_per_object"] < 4
    assert row["bare_delete_ms"] > 0


def test_filled_minio_is_not_reported_empty(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(Path(programs.program("minio")).parent), prepend=":")
    store = Minio(tmp_path / "minio")
    try:
        store.start()
        assert store.is_empty()
        store.create_objects("garbage/", 3)
        assert not store.is_empty()
        store.delete_objects("garbage/", 3)
        assert store.is_empty()
    finally:
        store.stop()


def test_lifecycles_are_compared_with_postgres(environment):
    environment["PATH"] = f"{programs.postgres().folder}:{environment['PATH']}"
    flags = ["--target", "postgres", "--operations", "100", "--rounds", "1"]

    with tempfile.TemporaryDirectory() as name:  # the server's account may not enter pytest's folders
        (folder := Path(name)).chmod(0o711)
        rows = measure(environment | {"TMPDIR": name}, "lifecycle", *flags)
        assert (list(folder.iterdir()), processes_of(folder)) == ([], [])

    assert [(row["target"], row["load"], row["operations"] + row["errors"]) for row in rows] == [
        (target, *load)
        for target in ("self", "postgres", "postgres-standbys")
        for load in (("steady", 5), ("full", 100))
    ]
    assert all(0 <= row["late_p50_ms"] <= row["late_p99_ms"] and row["cpu_ms_per_life"] > 0 for row in rows)


def test_uploads_are_compared_with_postgres(environment):
    environment["PATH"] = f"{programs.postgres().folder}:{environment['PATH']}"
    flags = ["--target", "postgres", "--duration", "1500ms", "--rounds", "1"]

    with tempfile.TemporaryDirectory() as name:  # the server's account may not enter pytest's folders
        (folder := Path(name)).chmod(0o711)
        rows = measure(environment | {"TMPDIR": name}, "upload", *flags)
        assert (list(folder.iterdir()), processes_of(folder)) == ([], [])

    assert [(row["target"], row["asked_per_s"]) for row in rows] == [
        (target, rate) for target in ("self", "postgres-standbys") for rate in (0, 20, 200)
    ]
    assert {row["target"] for row in rows if row["operations"]} == {"self", "postgres-standbys"}
    for row in rows:
        assert list(row)[: len(FIELDS)] == FIELDS
        assert row["server_cpu_percent"] > 0
        if row["operations"]:  # one slow sync can outlast such a short round
            assert all(row[f"{part}_cpu_ms_each"] > 0 for part in ("clients", "leader", "followers"))
            assert 0 <= row["late_p50_ms"] <= row["late_p99_ms"]
            assert (row["entries_each"] is None) == (row["target"] != "self")


def test_scratch_is_measured_in_both_clients(environment, node_project):
    environment["NODE_PATH"] = str(node_project / "node_modules")

    rows = measure(environment, "scratch", "--duration", "500ms")

    assert [(row["target"], row["asked_per_s"]) for row in rows] == [
        (target, rate) for target in ("self", "self-node") for rate in (200, None)
    ]
    assert all(row["entries_each"] < 1 for row in rows)


def test_every_page_of_leases_and_resources_is_read(environment):
    rows = measure(environment, "list", "--operations", "250")

    assert [(row["listed"], row["page_size"], row["operations"]) for row in rows] == [
        (kind, size, 250) for kind in ("leases", "resources") for size in (100, 1_000)
    ]


def test_temp_file_is_compared_with_leases(environment):
    *rows, file, tree = measure(environment, "temp-file", "--operations", "12")

    assert [(row["kept_files"], row["sync_p50_ms"] > 0) for row in (file, tree)] == [(1, True), (12, True)]
    assert [(row["block"], row["operations"]) for row in rows] == [("async", 12), ("sync", 12)]
    for row in rows:
        for other in ("lease", "lease_without_file"):
            assert row[f"ratio_to_{other}"] == pytest.approx(row["p50_ms"] / row[f"{other}_p50_ms"], abs=0.01)


def test_workers_scenario_includes_absent_hosts(environment, tmp_path):
    rest, falling, returning = measure(environment, "workers", "--operations", "250")

    assert (rest["workers"], rest["orphans"], rest["absent_hosts"], returning["operations"]) == (3, 250, 3, 100)
    assert rest["log_entries"] < rest["log_entries_without"] + 25, "an orphan that waits costs no entry"
    assert rest["leader_cpu_percent"] >= 0
    for row in (rest, falling, returning):
        assert 0 < row["p50_ms"] <= row["p99_ms"] <= row["max_ms"]
    assert list(tmp_path.iterdir()) == []


def test_mass_expiry_scenario_reports_the_bystander(environment):
    rows = measure(environment, "mass-expiry", "--operations", "200")

    assert [row["holders"] for row in rows] == [200, 1]
    assert all(row["bystander_waited_ms_max"] > 0 and row["renewal_p99_ms"] > 0 for row in rows)


def test_survey_runs_every_program_beside_its_rival(environment):
    environment["PATH"] = f"{programs.postgres().folder}:{environment['PATH']}"

    with tempfile.TemporaryDirectory() as name:  # the server's account may not enter pytest's folders
        (folder := Path(name)).chmod(0o711)
        rows = measure(environment | {"TMPDIR": name}, "survey", "--operations", "300", "--rounds", "1")
        assert (list(folder.iterdir()), processes_of(folder)) == ([], [])

    assert [(each["program"], each["target"], each["operations"], "ratio" in each) for each in rows] == [
        ("survey", "django-unused-media", 300, False),
        ("survey", "self", 300, True),
        ("scan", "self", 300, True),
        ("search", "pg_dump", 30, False),
        ("search", "self", 30, True),
        ("survey", "self", 3_000, True),
        ("scan", "self", 3_000, True),
    ]
    assert all(each["took_ms"] and each["client_cpu_s"] is not None and each["peak_mib"] for each in rows)
