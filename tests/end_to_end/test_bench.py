"""`garbagetruck bench` on a real cluster of its own: the shape of what it prints, and that nothing is left of it."""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from garbagetruck import __version__
from garbagetruck.cli.bench.minio import Minio
from tests import programs
from tests.cluster_fixtures.local import STEADY, processes_of
from tests.cluster_fixtures.releases import code_of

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


@pytest.mark.long
def test_fifty_acquires_make_consistent_rows(environment: dict[str, str], tmp_path: Path) -> None:
    ended = subprocess.run(
        [*COMMAND, "--scenario", "acquire", "--operations", "50", "-o", "json"],
        env=environment,
        capture_output=True,
        text=True,
        timeout=110,
        check=False,
    )
    assert ended.returncode == 0, ended.stderr
    rows = json.loads(ended.stdout)
    assert [list(row) for row in rows] == [FIELDS, FIELDS]
    assert [row["in_flight"] for row in rows] == [1, 50], "never more in flight than there are operations"
    for row in rows:
        assert (row["scenario"], row["target"]) == ("acquire", "self")
        assert (row["operations"], row["errors"]) == (50, 0)
        assert row["rate_per_s"] > 0
        assert 0 < row["p50_ms"] <= row["p99_ms"]
        assert row["client_cpu_s"] >= 0
        assert row["server_cpu_s"] >= 0
    elapsed_ms = 50 / rows[0]["rate_per_s"] * 1_000
    assert rows[0]["p50_ms"] <= elapsed_ms, "one after the other, none takes longer than all"
    assert "load average" in ended.stderr
    assert list(tmp_path.iterdir()) == []


@pytest.mark.long
def test_an_interrupted_bench_leaves_nothing_behind(measuring: subprocess.Popen[str], tmp_path: Path) -> None:
    measuring.send_signal(signal.SIGINT)
    assert measuring.wait(60) == 130
    assert list(tmp_path.iterdir()) == []


@pytest.mark.long
def test_killed_bench_leaves_no_process(measuring: subprocess.Popen[str], tmp_path: Path) -> None:
    started = processes_of(tmp_path)
    assert len(started) == 4, "up, and three nodes"
    measuring.kill()
    _, alive = psutil.wait_procs(started, timeout=60)
    assert alive == []


@pytest.mark.long
def test_cleanup_scenario_counts_all_files(environment: dict[str, str], tmp_path: Path) -> None:
    ended = subprocess.run(
        [*COMMAND, "--scenario", "cleanup", "--operations", "200", "-o", "json"],
        env=environment,
        capture_output=True,
        text=True,
        timeout=110,
        check=False,
    )
    assert ended.returncode == 0, ended.stderr
    (row,) = json.loads(ended.stdout)
    assert (row["scenario"], row["in_flight"], row["operations"], row["errors"]) == ("cleanup", 1, 200, 0)
    assert row["undisturbed_per_s"] > 0
    assert row["cleaned_ms"] > 0
    assert row["probe_operations"] > 0
    assert 0 < row["renewal_p99_ms"] <= row["renewal_max_ms"]
    assert not list(tmp_path.glob("garbagetruck-bench-*"))


@pytest.mark.long
def test_worker_scenario_measures_async_and_sync(environment, tmp_path):
    flags = ["--scenario", "cleanup-worker", "--operations", "50", "-o", "json"]

    rows = json.loads(subprocess.check_output([*COMMAND, *flags], env=environment, timeout=110))

    assert [(row["function"], row["operations"], row["errors"]) for row in rows] == [("async", 50, 0), ("sync", 50, 0)]
    assert all(row["renewal_max_ms"] > 0 and row["worker_cpu_s"] >= 0 for row in rows)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.long
def test_prefix_scenario_cleans_all_minio_objects(environment, tmp_path):
    environment["PATH"] = f"{Path(programs.program('minio')).parent}:{environment['PATH']}"
    flags = ["--scenario", "cleanup-prefix", "--operations", "30", "-o", "json"]

    (row,) = json.loads(subprocess.check_output([*COMMAND, *flags], env=environment, timeout=110))

    assert (row["operations"], row["errors"]) == (30, 0)
    assert row["renewal_max_ms"] > 0
    assert list(tmp_path.iterdir()) == []


@pytest.mark.long
def test_objects_scenario_counts_requests(environment):
    environment["PATH"] = f"{Path(programs.program('minio')).parent}:{environment['PATH']}"
    flags = ["--scenario", "cleanup-objects", "--operations", "30", "-o", "json"]

    (row,) = json.loads(subprocess.check_output([*COMMAND, *flags], env=environment, timeout=110))

    assert (row["operations"], row["errors"]) == (30, 0)
    assert 0 < row["deletes_per_object"] < 1 < row["lists_per_object"] < 4
    assert row["bare_delete_ms"] > 0


@pytest.mark.long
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


@pytest.mark.long
def test_lifecycles_are_compared_with_postgres(environment):
    environment["PATH"] = f"{programs.postgres().folder}:{environment['PATH']}"
    flags = ["--target", "postgres", "--operations", "100", "--rounds", "1", "-o", "json"]

    with tempfile.TemporaryDirectory() as name:  # the server's account may not enter pytest's folders
        (folder := Path(name)).chmod(0o711)
        rows = json.loads(subprocess.check_output([*COMMAND, *flags], env=environment | {"TMPDIR": name}, timeout=110))
        assert (list(folder.iterdir()), processes_of(folder)) == ([], [])

    assert [(row["target"], row["load"], row["operations"] + row["errors"]) for row in rows] == [
        (target, *load)
        for target in ("self", "postgres", "postgres-standbys")
        for load in (("steady", 5), ("full", 100))
    ]
    assert all(0 <= row["late_p50_ms"] <= row["late_p99_ms"] and row["cpu_ms_per_life"] > 0 for row in rows)


@pytest.mark.long
@pytest.mark.parametrize("scenario", ["block", "upload"])
def test_blocks_and_uploads_are_compared_with_postgres(environment, scenario):
    environment["PATH"] = f"{programs.postgres().folder}:{environment['PATH']}"
    flags = ["--scenario", scenario, "--target", "postgres", "--duration", "1s", "--rounds", "1", "-o", "json"]

    with tempfile.TemporaryDirectory() as name:  # the server's account may not enter pytest's folders
        (folder := Path(name)).chmod(0o711)
        rows = json.loads(subprocess.check_output([*COMMAND, *flags], env=environment | {"TMPDIR": name}, timeout=200))
        assert (list(folder.iterdir()), processes_of(folder)) == ([], [])

    assert [(row["target"], row["asked_per_s"]) for row in rows] == [
        (target, rate) for target in ("self", "postgres-standbys") for rate in (0, 20, 200)
    ]
    for row in rows:
        assert list(row)[: len(FIELDS)] == FIELDS
        assert row["server_cpu_percent"] > 0
        if row["asked_per_s"]:
            assert all(row[f"{part}_cpu_ms_each"] > 0 for part in ("clients", "leader", "followers"))
            assert 0 <= row["late_p50_ms"] <= row["late_p99_ms"]
            assert (row["entries_each"] is None) == (row["target"] != "self")


@pytest.mark.long
def test_uploads_of_another_version_use_its_client(environment, tmp_path_factory):
    code = code_of("bae022cc", tmp_path_factory.mktemp("release"))
    python = tmp_path_factory.mktemp("other") / "python"
    python.write_text(f'#!/bin/sh\nPYTHONPATH="{code}:$PYTHONPATH" exec "{sys.executable}" "$@"\n')
    python.chmod(0o700)
    flags = ["--target", python, "--scenario", "upload", "--duration", "1s", "--rounds", "1", "-o", "json"]

    rows = json.loads(subprocess.check_output([*COMMAND, *flags], env=environment, timeout=200))

    assert [row["version"] for row in rows] == [__version__] * 3 + ["0.7.0"] * 3
    assert all(row["operations"] for row in rows if row["asked_per_s"])


@pytest.mark.long
def test_every_page_of_leases_and_resources_is_read(environment):
    flags = ["--scenario", "list", "--operations", "250", "-o", "json"]

    rows = json.loads(subprocess.check_output([*COMMAND, *flags], env=environment, timeout=110))

    assert [(row["listed"], row["page_size"], row["operations"]) for row in rows] == [
        (kind, size, 250) for kind in ("leases", "resources") for size in (100, 1_000)
    ]


@pytest.mark.long
def test_temp_file_is_compared_with_leases(environment):
    flags = ["--scenario", "temp-file", "--operations", "12", "-o", "json"]

    rows = json.loads(subprocess.check_output([*COMMAND, *flags], env=environment, timeout=110))

    assert [(row["block"], row["operations"]) for row in rows] == [("async", 12), ("sync", 12)]
    for row in rows:
        for other in ("lease", "lease_without_file"):
            assert row[f"ratio_to_{other}"] == pytest.approx(row["p50_ms"] / row[f"{other}_p50_ms"], abs=0.01)


@pytest.mark.long
def test_other_version_runs_outside_checkout(environment, tmp_path_factory):
    python = tmp_path_factory.mktemp("other") / "python"
    python.write_text(f'#!/bin/sh\necho "$3 in $PWD" >> "$0.calls"\nexec "{sys.executable}" "$@"\n')
    python.chmod(0o700)
    flags = ["--target", python, "--scenario", "acquire", "--operations", "20", "--rounds", "1", "-o", "json"]

    rows = json.loads(subprocess.check_output([*COMMAND, *flags], env=environment, timeout=110))

    assert [row["target"] for row in rows] == ["self", "self", str(python), str(python)]
    _, started = python.with_suffix(".calls").read_text().splitlines()
    assert started == "up in /"


@pytest.mark.long
def test_keeps_scenario_compares_with_baseline(environment, tmp_path):
    flags = ["--scenario", "keeps", "--operations", "3000", "-o", "json"]

    single, batched = json.loads(subprocess.check_output([*COMMAND, *flags], env=environment, timeout=590))

    assert (single["keeps"], single["elections"], single["errors"], batched["errors"]) == (3_000, 0, 0, 0)
    assert single["all_nodes_ms"] > 0
    assert batched["ratio_quartiles"][0] <= batched["ratio_to_without"] <= batched["ratio_quartiles"][1]
    assert list(tmp_path.iterdir()) == []


@pytest.mark.long
def test_workers_scenario_includes_absent_hosts(environment, tmp_path):
    flags = ["--scenario", "workers", "--operations", "250", "-o", "json"]

    rest, falling, returning = json.loads(subprocess.check_output([*COMMAND, *flags], env=environment, timeout=290))

    assert (rest["workers"], rest["orphans"], rest["absent_hosts"], returning["operations"]) == (3, 250, 3, 100)
    assert rest["log_entries"] < rest["log_entries_without"] + 25, "an orphan that waits costs no entry"
    assert rest["leader_cpu_percent"] >= 0
    for row in (rest, falling, returning):
        assert 0 < row["p50_ms"] <= row["p99_ms"] <= row["max_ms"]
    assert list(tmp_path.iterdir()) == []


@pytest.mark.long
@pytest.mark.parametrize("target", ["closed", "etcd"])
def test_other_target_is_compared_with_self(environment, tmp_path, target):
    if target == "etcd" and shutil.which("etcd") is None:
        pytest.skip("etcd is not on the PATH")
    flags = ["--target", target, "--scenario", "acquire", "--operations", "20", "--rounds", "1", "-o", "json"]

    rows = json.loads(subprocess.check_output([*COMMAND, *flags], env=environment, timeout=110))

    assert [row["target"] for row in rows] == ["self", "self", target, target]
    assert {(row["operations"], row["errors"]) for row in rows} == {(20, 0)}
    assert list(tmp_path.iterdir()) == []


@pytest.mark.long
def test_mass_expiry_scenario_reports_the_bystander(environment):
    flags = ["--scenario", "mass-expiry", "--operations", "200", "-o", "json"]

    rows = json.loads(subprocess.check_output([*COMMAND, *flags], env=environment, timeout=110))

    assert [row["holders"] for row in rows] == [200, 1]
    assert all(row["bystander_waited_ms_max"] > 0 and row["renewal_p99_ms"] > 0 for row in rows)
