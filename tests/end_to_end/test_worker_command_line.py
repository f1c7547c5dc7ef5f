"""`garbagetruck worker`, `handler list` and --root, as real processes against a real node."""

import asyncio
import json
import signal
import subprocess
from contextlib import ExitStack

import pytest

from garbagetruck.base.hosts import HOST_FILE, ensure_host_id, host_id
from garbagetruck.base.in_use import Lock
from garbagetruck.cluster.handlers.file.trash import TRASH
from tests.cluster_fixtures.command_line import GARBAGETRUCK, Line, environment
from tests.cluster_fixtures.local import LocalCluster, has_exited
from tests.cluster_fixtures.releases import NEWEST, code_of
from tests.support.trash import in_trash, throw_away, write
from tests.support.waiting import until

pytestmark = pytest.mark.long

HANDLERS = """
[handlers.brief]
kind = "worker"
attempt_timeout = "3s"
attempts = 1

[handlers.disks]
kind = "worker"
per_host = true
"""
ESCAPES = "setsid sleep 600 & echo $! > pid.tmp; mv pid.tmp pid; wait"
PATIENCE_S = 60


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("workers")
    (folder / "handlers.toml").write_text(HANDLERS)
    with LocalCluster(folder / "cluster", nodes=1, handlers=folder / "handlers.toml") as local:
        Line(local)("namespace set default --grace-min 0s")
        yield local


@pytest.fixture
def run(cluster):
    return Line(cluster)


@pytest.fixture
def root(tmp_path):
    (tmp_path / "scratch").mkdir()
    return tmp_path / "scratch"


@pytest.fixture
def start(cluster, tmp_path):
    """Starts a worker in `tmp_path`, and waits until it is accepted."""
    out, err = tmp_path / "out", tmp_path / "err"
    with ExitStack() as stack:

        def worker(*arguments, **variables):
            with out.open("w") as stdout, err.open("w") as stderr:
                command = [*GARBAGETRUCK, "worker", *arguments]
                process = subprocess.Popen(
                    command, env=environment(cluster) | variables, cwd=tmp_path, stdout=stdout, stderr=stderr
                )
            stack.enter_context(process)
            stack.callback(process.kill)
            process.lines, process.notes = lambda: out.read_text().splitlines(), err.read_text
            until(lambda: "ready" in process.notes() or process.poll() is not None)
            return process

        yield worker
    assert "Traceback" not in err.read_text()


def orphan(run, name, cleanup, *flags):
    run("lease release", run.name("lease acquire --ttl 1m --grace 0s", name, "--cleanup", cleanup, *flags))


def outcome(run, name):
    return run.json("resource get", name)["outcome"]


def sleeper(folder):
    until((folder / "pid").exists)
    return int((folder / "pid").read_text())


def test_command_worker_runs_waiting_cleanup(run, start, tmp_path):
    path = "a b/$(touch x); `touch y` '\" * \u202e"
    orphan(run, "text\u202e", f"worker:path={path}")
    until(lambda: run.json("cleanup get", "text\u202e")["blocked_by"] == "no_worker")
    status = until(lambda: "no worker" in (said := run("status")[0]) and said)
    assert "cleanups are held back (no worker)" in status
    assert "garbagetruck handler list" in status
    run("status --strict", exits=1)
    assert "no_worker" in run("cleanup list")[0]
    assert "blocked (no worker)" in run("resource explain", "text\u202e")[0]
    table, advice = run("handler list")
    assert ["worker", "worker", "0", "0", "1", "no", "worker"] in [line.split() for line in table.splitlines()]
    assert "text\\u202e" in run(advice.split("`")[1].removeprefix("garbagetruck "))[0]

    worker = start("worker", "--", "sh", "-c", 'printf %s "$CLEANUP_PATH" > seen; echo chatter')
    until(lambda: outcome(run, "text\u202e") == "deleted")
    assert (tmp_path / "seen").read_text() == path
    assert {each.name for each in tmp_path.iterdir()} == {"out", "err", "seen"}
    assert worker.lines() == [f"deleted       {path[:-1]}\\u202e  (default: text\\u202e)"]
    worker.terminate()
    assert worker.wait(PATIENCE_S) == 0


def test_files_are_removed_on_their_host(run, start, root):
    worker = start("host", "--root", "scratch", "-o", "json")
    host = host_id(root)
    (root / "jobs/7/deep").mkdir(parents=True)
    orphan(run, "job", "host:path=jobs/7", "--root", str(root))
    until(lambda: outcome(run, "job") == "deleted")
    assert not (root / "jobs/7").exists()
    fields = {"outcome": "deleted", "path": "jobs/7", "namespace": "default", "resource": "job", "attempt": 1}
    assert list(map(json.loads, worker.lines())) == [fields | {"reason": None}]
    (listed,) = next(each for each in run.json("handler list")["handlers"] if each["name"] == "host")["workers"]
    assert (listed["host"], listed["fences"], listed["grant"]) == (host, True, None)
    run(f"lease acquire own --ttl 1s --root {root} --cleanup host:path={HOST_FILE}", exits=1)
    assert "serves the handler 'host'" in run(f"worker disks --root {root}", exits=1)[1]


def test_i21_a_worker_purges_nothing_of_a_paused_namespace(run, start, root, tmp_path):
    (elsewhere := tmp_path / "elsewhere").mkdir()
    asyncio.run(throw_away(elsewhere, "paused", trash="1s"))
    (elsewhere / TRASH).rename(root / TRASH)
    run("namespace set unpaused")
    run("cleanup pause")
    try:
        worker = start("host", "--root", "scratch", "--trash", "1s")
        write(root, "later")
        lease = run.name("lease acquire later -n unpaused --ttl 1m --cleanup host:path=later", "--root", str(root))
        run("lease release -n unpaused", lease)
        until(lambda: worker.lines() and "later" not in in_trash(root))
        assert in_trash(root) == ["paused"]
    finally:
        run("cleanup resume")
    until(lambda: not in_trash(root))


def test_i20_erase_leaves_no_copy_in_a_workers_trash(run, start, root):
    start("host", "--root", "scratch", "--trash", "7d")
    for number, path in enumerate(["erased", "erased", "stays"]):
        write(root, path)
        orphan(run, f"copy{number}", f"host:path={path}", "--root", str(root))
        until(lambda number=number: len(in_trash(root)) > number and outcome(run, f"copy{number}") == "deleted")
    write(root, "erased")
    run("erase --reason test --yes", str(root / "erased"))
    assert (in_trash(root), (root / "erased").exists()) == (["stays"], False)
    run("erase --reason test --yes", str(root / "misspelt"), exits=4)
    write(root, "folder/file")
    until(
        lambda: "is a folder" in "".join(run("erase --reason test --yes --timeout 3s", str(root / "folder"), exits=5))
    )
    assert (root / "folder/file").exists()
    run("erase --cancel --yes", str(root / "folder"))


def test_i20_worker_of_the_last_release_cleans_and_erases(run, start, root, tmp_path):
    (tmp_path / "release").mkdir()
    release = {"PYTHONSAFEPATH": "1", "PYTHONPATH": str(code_of(NEWEST, tmp_path / "release"))}
    start("host", "--root", "scratch", "--trash", "7d", **release)
    path = write(root, "erased")
    orphan(run, "old-copy", "host:path=erased", "--root", str(root))
    until(lambda: outcome(run, "old-copy") == "deleted")
    assert in_trash(root) == ["erased"]

    run("erase --reason test --yes", str(path))
    assert in_trash(root) == []


def test_i18_worker_asks_the_kernel(run, start, root):
    start("host", "--root", "scratch")
    (root / "used").touch()
    (lock := Lock(str(root / HOST_FILE), ["used"])).take()
    orphan(run, "used", "host:path=used", "--root", str(root))
    until(lambda: outcome(run, "used") == "not_yet")
    assert "cleanup now" in run("resource explain used")[0]
    lock.release()
    until(lambda: outcome(run, "used") == "deleted")


def test_i13_a_replaced_root_is_never_already_gone(run, start, root):
    worker = start("host", "--root", "scratch")
    host = host_id(root)
    (root / "late").touch()
    lease = run.name(f"lease acquire late --ttl 1m --root {root} --cleanup host:path=late")
    away = root.rename(root.with_name("away"))
    root.mkdir()
    run("lease release", lease)
    assert worker.wait(PATIENCE_S) == 1
    assert "host id" in worker.notes()  # two checks can notice it, each in its own words
    until(lambda: [host, "host", "1"] in [line.split() for line in run("handler list")[0].splitlines()])
    away.rename(root)
    start("host", "--root", "scratch")
    assert until(lambda: outcome(run, "late") in {"deleted", "already_gone"} and outcome(run, "late")) == "deleted"


def test_root_flag_sets_host_of_per_host_cleanups(run, root, tmp_path):
    acquire = f"lease acquire --ttl 1h --root {root}"
    assert "start that worker once" in run(f"{acquire} none --cleanup disks:path=a", exits=2)[1]
    host, other = ensure_host_id(root), "other-0123456789abcdef"
    assert "file is not a per_host handler" in run(f"{acquire} none --cleanup file:path=a", exits=2)[1]
    assert "UNKNOWN_HANDLER" in run(f"{acquire} none --cleanup typo:path=a", exits=1)[1]
    run(f"{acquire} both --cleanup worker:path=a --cleanup disks:path=a")
    targets = [each["target"] for each in run.json("resource get both")["steps"]]
    assert targets == ["worker:/worker/a", f"worker:/disks/{host}/a"]

    cleanups = ["disks:path=b", {"handler": "disks", "host": other, "path": "b"}, "file:path=b"]
    lines = (json.dumps({"resource": f"i{at}", "cleanup": each}) for at, each in enumerate(cleanups))
    (tmp_path / "lines").write_text("\n".join(lines))
    for counted in ("imported", "already_there"):
        report = run.json(f"resource import {tmp_path}/lines --root {root} --skip-bad", exits=1)
        assert (report[counted], [each["line"] for each in report["refusals"]]) == (2, [3])
    targets = [run.json("resource get", each)["target"] for each in ("i0", "i1")]
    assert targets == [f"worker:/disks/{host}/b", f"worker:/disks/{other}/b"]


def test_refused_start_leaves_root_unbound(start, root):
    for arguments, said in {
        ("typo", "--root", "scratch"): "UNKNOWN_HANDLER",
        ("worker", "--root", "scratch"): "Error: --root: ",
        ("host", "--", "true"): "Error: --root: ",
        ("file", "--", "true"): "Error: NAME: ",
    }.items():
        worker = start(*arguments)
        assert worker.wait(PATIENCE_S) == 1
        assert said in worker.notes()
    assert start("disks", "--root", "scratch").poll() is None


def test_command_fails_if_root_loses_host_id(run, start, root, tmp_path):
    script = tmp_path / "remove"
    script.write_text(f'#!/bin/sh\nrm "$CLEANUP_PATH" && exit\nmv {HOST_FILE} ..\nexit 196\n')
    script.chmod(0o700)
    worker = start("disks", "--root", "scratch", "--", "./remove")
    (root / "here").touch()
    orphan(run, "here", "disks:path=here", "--root", str(root))
    until(lambda: outcome(run, "here") == "deleted")
    assert not (root / "here").exists()
    orphan(run, "unmounted", "disks:path=unmounted", "--root", str(root))
    assert worker.wait(PATIENCE_S) == 1
    assert "has lost the host id" in until(lambda: run.json("resource get unmounted")["last_error"])


def test_an_idle_worker_ends_when_its_root_is_wiped(start, root):
    worker = start("disks", "--root", "scratch")
    (root / HOST_FILE).unlink()
    assert worker.wait(PATIENCE_S) == 1
    assert "host id" in worker.notes()


def test_sigterm_lets_running_command_finish(run, start, tmp_path):
    worker = start("worker", "--", "sh", "-c", "touch began; until test -e go; do sleep 0.05; done")
    orphan(run, "graceful", "worker:path=graceful")
    until((tmp_path / "began").exists)
    worker.terminate()
    until(lambda: "exiting" in worker.notes())
    (tmp_path / "go").touch()
    assert worker.wait(PATIENCE_S) == 0
    until(lambda: outcome(run, "graceful") == "deleted")


@pytest.mark.parametrize("how", ["SIGKILL", "SIGSTOP", "SIGINT"])
def test_i1_stopped_worker_leaves_no_process(run, start, tmp_path, how):
    worker = start("brief", "--", "sh", "-c", f"trap '' TERM; {ESCAPES}")
    orphan(run, how, f"brief:path={how}")
    pid = sleeper(tmp_path)
    worker.send_signal(signal.Signals[how])
    if how == "SIGINT":
        until(lambda: "exiting" in worker.notes())
        worker.send_signal(signal.SIGINT)
        assert worker.wait(PATIENCE_S) == 130
    until(lambda: run.json("resource get", how)["state"] == "dead_letter")
    assert has_exited(pid)


def test_cleanups_continue_with_closed_stdout(cluster, run):
    command = [*GARBAGETRUCK, "worker", "worker", "--", "sh", "-c", "echo out; echo err >&2; exit 196"]
    with subprocess.Popen(command, env=environment(cluster), stdout=subprocess.PIPE) as worker:
        try:
            worker.stdout.close()
            for name in ("first", "second"):
                orphan(run, name, f"worker:path={name}")
                until(lambda name=name: outcome(run, name) == "already_gone")
        finally:
            worker.terminate()
    assert worker.returncode == 0
