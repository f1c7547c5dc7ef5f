"""`garbagetruck bench` without a cluster: its flags, its load and its figures."""

import asyncio
import itertools
import math
import os
import subprocess

import grpc
import pytest
from typer.testing import CliRunner

from garbagetruck.base.units import NS_PER_MS, NS_PER_S
from garbagetruck.cli.app import app
from garbagetruck.cli.bench import lifecycle, load
from garbagetruck.cli.bench.load import (
    Cost,
    Probe,
    Run,
    Samples,
    call_at_fixed_rate,
    merge_rounds_by_median,
    run_in_background,
)
from garbagetruck.cli.bench.rounds import select_scenarios
from garbagetruck.cli.bench.scenarios import SCENARIOS
from garbagetruck.cli.bench.subject import cpu_time_s, list_pid_and_descendants, resident_mib
from garbagetruck.cli.commands.bench import format_table
from garbagetruck.cli.exits import UsageError

BY_NAME_ONLY = (
    "memory",
    "restart",
    "growth",
    "copies",
    "keeps",
    "workers",
    "cleanup-worker",
    "cleanup-prefix",
    "cleanup-objects",
    "lifecycle",
    "list",
    "temp-file",
    "block",
    "scratch",
    "upload",
)


def test_risky_scenarios_need_throwaway_cluster() -> None:
    assert {name for name, each in SCENARIOS.items() if each.throwaway_only} == {
        "acquire-client",
        "mass-expiry",
        "cleanup",
        "failover",
        *BY_NAME_ONLY,
    }


@pytest.mark.parametrize(
    ("arguments", "reported"),
    [
        (["--scenario", "aquire"], "aquire; choose from acquire, acquire-follower"),
        (["--target", "etcd"], "needs the program `etcd`"),
        (["--target", "postgres", "--scenario", "acquire"], "only the scenarios lifecycle, block, scratch, upload"),
        (["--target", "postgres", "--endpoints", "CLOSED"], "throw-away"),
        (["--scenario", "cleanup-prefix"], "needs the program `minio`"),
        (["--scenario", "survey", "--target", "closed"], "omit --target and --endpoints"),
        (["--scenario", "survey", "--endpoints", "CLOSED"], "omit --target and --endpoints"),
        (["--target", "consul"], "choose self"),
        (["--operations", "0"], "--operations"),
        (["--operations", "5", "--duration", "5s"], "not both"),
        (["--duration", "5"], "is not a duration"),
        (["--duration", "0s"], "longer than 0s"),
        (["--endpoints", "nowhere"], "host:port"),
        (["--endpoints", "CLOSED", "--scenario", "failover"], "throw-away"),
        (["--endpoints", "CLOSED", "--scenario", "acquire", "--scenario", "mass-expiry"], "throw-away"),
        (["-o", "yaml"], "yaml"),
    ],
)
def test_misuse_is_usage_error_with_hint(closed_port, arguments: list[str], reported: str) -> None:
    arguments = [each.replace("CLOSED", f"127.0.0.1:{closed_port}") for each in arguments]
    result = CliRunner().invoke(app, ["bench", *arguments], terminal_width=500, env={"PATH": ""})
    assert result.exit_code == 2
    assert reported in " ".join(result.output.split())
    assert result.stdout == ""


def test_scenario_order_and_defaults(closed_port):
    assert select_scenarios(["renew", "memory", "renew"], "self", None) == ["renew", "memory"]
    harmless = ["acquire", "acquire-follower", "renew", "renew-batch", "session-heartbeat", "release"]
    assert select_scenarios([], "self", f"127.0.0.1:{closed_port}") == harmless
    assert select_scenarios([], "self", None) == [
        *harmless[:2],
        "acquire-client",
        *harmless[2:],
        "mass-expiry",
        "cleanup",
        "failover",
    ]


def checkout(folder, script):
    python = folder / ".venv" / "bin" / "python"
    python.parent.mkdir(parents=True)
    python.write_text(f"#!/bin/sh\n{script}\n")
    python.chmod(0o700)
    return python


def test_another_version_is_named_by_its_checkout_or_its_python(tmp_path):
    python = checkout(tmp_path, "echo 0.8.0")

    assert (
        select_scenarios(["cleanup"], str(tmp_path), None)
        == select_scenarios(["cleanup"], str(python), None)
        == ["cleanup"]
    )


def test_a_target_that_is_too_old_is_refused(tmp_path):
    checkout(tmp_path, "echo 0.7.0")
    with pytest.raises(UsageError, match=r"has version 0\.7; compare with 0\.8 or later"):
        select_scenarios(["cleanup"], str(tmp_path), None)


def test_a_target_without_an_installation_is_refused(tmp_path):
    with pytest.raises(UsageError, match=r"a checkout with a \.venv"):
        select_scenarios([], str(tmp_path), None)
    with pytest.raises(UsageError, match="cannot import garbagetruck"):
        select_scenarios([], str(checkout(tmp_path, "exit 1")), None)


def test_endpoints_variable_is_ignored():
    result = CliRunner().invoke(app, "bench --scenario failover --operations 1 --duration 1s")
    assert "not both" in result.stderr, "with endpoints, failover would have been refused first"


def run(operations=None):
    return Run("renew", "self", operations, 0.02, lambda: None)


@pytest.mark.parametrize(
    ("operations", "batch", "warm_up", "calls", "in_flight"), [(600, 1, 500, 600, 7), (250, 100, 3, 3, 3)]
)
async def test_load_warms_up_with_bounded_concurrency(operations, batch, warm_up, calls, in_flight):
    changes = []

    async def call():
        changes.append(1)
        await asyncio.sleep(0)
        changes.append(-1)

    row = await run(operations).measure(call, 7, batch=batch)
    assert (row["operations"], changes.count(1)) == (calls * batch, warm_up + calls)
    assert row["in_flight"] == max(itertools.accumulate(changes)) == in_flight


async def test_load_ends_at_duration_or_call_limit(monkeypatch):
    monkeypatch.setattr(load, "WARM_UP_S", 0.001)
    assert (await run().measure(lambda: asyncio.sleep(0.015), 1))["operations"] <= 2
    assert (await run(10).measure(lambda: asyncio.sleep(0), 2, calls_max=14))["operations"] == 4


async def test_errors_are_counted_by_kind(capsys):
    fails = itertools.cycle([True, False])

    async def call():
        if next(fails):
            raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata())
        return 3

    row = await run(10).measure(call, 1)
    assert (row["operations"], row["errors"]) == (5, 20)
    assert "{'UNAVAILABLE': 5, 'ITEM_REFUSED': 15}" in capsys.readouterr().err


async def test_load_and_background_bugs_propagate():
    async def broken():
        raise LookupError

    with pytest.raises(LookupError):
        await run(10).measure(broken, 3)
    with pytest.raises(LookupError):
        async with run_in_background(asyncio.Event().wait(), broken()):
            await asyncio.sleep(0)


async def test_paced_calls_continue_during_stall():
    sent, stalled, answering = [], asyncio.Event(), asyncio.Event()

    async def call():
        sent.append(1)
        if len(sent) == 5:
            stalled.set()
            raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata())
        await answering.wait()

    async with call_at_fixed_rate(call, 1_000) as samples:
        await stalled.wait()
        answering.set()

    assert (len(samples.latencies_ns), samples.errors) == (len(sent) - 1, {"UNAVAILABLE": 1})


def test_probe_call_counts_in_overlapping_spans():
    probe = Probe([(0, 9), (5, 15), (20, 25), (26, 126), (31, 32)], [(11, "ABORTED"), (40, "UNAVAILABLE")])
    spans = [(10, 12), (24, 30)]
    assert probe.samples(spans) == Samples([10, 5, 100], {"ABORTED": 1})
    assert probe.samples(spans, within=False) == Samples([9, 1], {"UNAVAILABLE": 1})


def test_row_has_none_for_unmeasured_figures():
    row = run().make_row(Samples([2 * NS_PER_MS, 4 * NS_PER_MS]), 2, Cost(NS_PER_S, 0.12, 1.0), 64)
    assert list(row.values()) == ["renew", "self", 64, 2, 2.0, 2.0, 4.0, 0.12, 1.0, 0]
    assert list(run().make_row(Samples(), 0, Cost()).values())[3:] == [0, None, None, None, None, None, 0]


def test_only_a_running_process_reports_memory():
    assert resident_mib(os.getpid()) > 1
    assert resident_mib(os.getpid(), peak=True) > 1
    assert resident_mib(2**30) is None


@pytest.mark.parametrize(
    ("samples", "share", "expected"),
    [
        ([7], 0.5, 7),
        ([7], 0.99, 7),
        ([1, 2], 0.5, 1),
        ([3, 1, 2], 0.5, 2),
        (list(range(1, 101)), 0.99, 99),
        (list(range(1, 101)), 1.0, 100),
        (list(range(1, 1_001)), 0.99, 990),
    ],
)
def test_percentile_uses_nearest_rank(samples: list[int], share: float, expected: int) -> None:
    assert Samples([each * NS_PER_MS for each in samples]).percentile_ms(share) == expected


def test_markdown_table_merges_extra_columns() -> None:
    lines = format_table(
        [{"a": "x", "b": "y", "n": 1_234}, {"a": "z", "b": "y", "n": None, "own": [1.5, 2]}]
    ).splitlines()
    assert lines == [
        "| a | b |     n | more      |",
        "| - | - | ----: | --------- |",
        "| x | y | 1,234 |           |",
        "| z | y |     - | own 1.5 2 |",
    ]


def test_cpu_time_counts_only_existing_processes() -> None:
    before, own, after = os.times(), cpu_time_s([os.getpid()]), os.times()
    assert before.user + before.system - 0.1 <= own <= after.user + after.system + 0.1
    assert cpu_time_s([2**22 + 1]) == 0.0


def test_process_tree_includes_grandchildren():
    script = "sh -c 'echo $$; read line'; :"
    with subprocess.Popen(["sh", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        grandchild = int(child.stdout.readline())

        assert list_pid_and_descendants(child.pid) == [child.pid, grandchild]
        assert {os.getpid(), child.pid, grandchild} <= set(list_pid_and_descendants(os.getpid()))


def test_lateness_runs_from_deadline_to_deletion(tmp_path):
    watch = lifecycle.Watch()
    for deadline_ns in (10, 20, 50):
        (path := tmp_path / str(deadline_ns)).touch()
        watch.coming.append((deadline_ns, path))

    watch.check_files(25)
    (tmp_path / "20").unlink()
    watch.check_files(27)
    (tmp_path / "10").unlink()
    watch.check_files(40)

    assert (watch.lateness.latencies_ns, watch.overdue_max, watch.overdue, len(watch.coming)) == ([7, 30], 2, [], 1)


async def test_lifecycle_run_waits_for_unwatched_files(tmp_path, monkeypatch):
    monkeypatch.setattr(lifecycle, "KEPT_NS", 0)
    monkeypatch.setattr(lifecycle, "WATCHED_MAX", 1)
    paths = asyncio.Queue()

    async def reap():
        while True:
            path = tmp_path / await paths.get()
            await asyncio.sleep(2 * lifecycle.POLL_S)
            path.unlink()

    async with run_in_background(reap()):
        row = await lifecycle.run_workload(run(), paths.put, tmp_path, 3, math.inf)

    assert (row["operations"], row["errors"], list((tmp_path / "full").iterdir())) == (3, 0, [])


async def test_no_file_is_created_under_expired_lease(tmp_path, monkeypatch):
    monkeypatch.setattr(lifecycle, "TTL_S", -1)

    row = await lifecycle.run_workload(run(), asyncio.Queue().put, tmp_path, 3, math.inf)

    assert (row["operations"], row["errors"]) == (0, 3)


def test_rounds_merge_to_median_spread_and_errors():
    rounds = [
        {"target": "self", "rate_per_s": rate, "p50_ms": None, "errors": errors}
        for rate, errors in ((9, 0), (1, 2), (4, 0))
    ]

    assert merge_rounds_by_median(rounds) == {
        "target": "self",
        "rate_per_s": 4,
        "p50_ms": None,
        "errors": 2,
        "rate_per_s_spread": [1, 9],
    }
