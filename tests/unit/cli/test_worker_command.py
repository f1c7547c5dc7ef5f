"""The command of a worker, with real processes and tasks that the test makes."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
import time

import psutil
import pytest
from typer.testing import CliRunner

from garbagetruck.cli.app import app
from garbagetruck.cli.processes import guardian
from garbagetruck.cli.processes.worker_command import CommandCleaner
from garbagetruck.client import Task
from garbagetruck.v1.worker_pb2 import TaskOutcome
from tests.cluster_fixtures.local import has_exited
from tests.support.waiting import eventually

SHORT_S = 0.5
ESCAPES = "setsid sleep 600 & echo $! > pid.tmp; mv pid.tmp pid"


def task_of(path="a/b", seconds=60.0):
    deadline_s = time.monotonic() + seconds
    facts = {"generation": 7, "fencing_token": 99, "idempotency_key": "f" * 32, "attempt": 2}
    return Task(path=path, namespace="n", resource="r", clock=lambda: deadline_s - time.monotonic(), **facts)


async def answer_to(script, folder, task=None):
    task = task or task_of()
    await CommandCleaner("previews", ["/bin/sh", "-c", script], str(folder)).clean(task)
    if task.answer is None:
        return "DONE", ""
    return TaskOutcome.Name(task.answer.outcome).removeprefix("TASK_OUTCOME_"), task.answer.reason


async def escaped(folder):
    await eventually((folder / "pid").exists)
    return int((folder / "pid").read_text())


async def out_of_time(script, folder, *, exits=False):
    """The answer of a command that has started, or also exited, before its time ran out. A busy machine gets more."""
    for seconds in (SHORT_S, 5 * SHORT_S, 25 * SHORT_S):
        answer = await answer_to(script, folder, task_of(seconds=seconds))
        if (folder / "pid").exists() and not (exits and "ran out of time" in answer[1]):
            break
    assert has_exited(int((folder / "pid").read_text()))
    return answer


async def test_exit_code_and_stderr_become_answer(tmp_path):
    wanted = {
        "exit 0": ("DONE", ""),
        "exit 196": ("ALREADY_GONE", ""),
        "exit 197": ("ACCEPTED", "it says"),
        "exit 198": ("NOT_YET", "it says"),
        "exit 199": ("KEEP", "it says"),
        "exit 1": ("FAILED", "the command exited with 1: it says"),
        "exit 75": ("FAILED", "the command exited with 75: it says"),
        "kill -9 $$": ("FAILED", "the command got signal 9: it says"),
    }
    answers = await asyncio.gather(*(answer_to(f"printf 'it\\nsays\\n' >&2; {each}", tmp_path) for each in wanted))
    assert dict(zip(wanted, answers, strict=True)) == wanted
    assert signal.pthread_sigmask(signal.SIG_BLOCK, []) == set()


async def test_reason_is_tail_of_long_stderr(tmp_path, capfd):
    outcome, reason = await answer_to("echo out; seq 100000 >&2; printf '\\033end' >&2; exit 3", tmp_path)
    assert (outcome, reason[-17:]) == ("FAILED", "99999 100000  end")
    printed = capfd.readouterr()
    assert (printed.out, printed.err[:8]) == ("", "out\n1\n2\n")


async def test_command_gets_literal_path_and_no_secrets(tmp_path, monkeypatch):
    for name in ("TOKEN", "TOKEN_FILE", "TLS_KEY", "TLS_CERTIFICATE"):
        monkeypatch.setenv(f"GARBAGETRUCK_{name}", "the-secret")
    path = "$(touch a) `touch b`; touch c | ' \" > d * \\ é ${HOME} #"
    script = "env -0 | grep -zE '^CLEANUP_|the-secre[t]' > variables"
    assert await answer_to(script, tmp_path, task_of(path)) == ("DONE", "")
    assert [each.name for each in tmp_path.iterdir()] == ["variables"]
    variables = (tmp_path / "variables").read_text(encoding="utf-8").split("\0")[:-1]
    facts = dict(each.removeprefix("CLEANUP_").split("=", 1) for each in variables)
    assert 0 < int(facts.pop("REMAINING_MS")) <= 58_000
    assert facts == {
        "PATH": path,
        "HANDLER": "previews",
        "NAMESPACE": "n",
        "RESOURCE": "r",
        "GENERATION": "7",
        "FENCING_TOKEN": "99",
        "IDEMPOTENCY_KEY": "f" * 32,
        "ATTEMPT": "2",
        "ROOT": str(tmp_path),
    }


def test_i1_a_guardian_starts_nothing_after_its_deadline():
    ours, theirs = socket.socketpair()
    with ours, theirs:
        line = guardian.build_guardian_argv(theirs.fileno(), guardian.now_ms(), 0, ["true"])
        subprocess.run(line, pass_fds=[theirs.fileno()], check=True)
        assert ours.recv(1_000) == guardian.MESSAGE.pack(guardian.GuardianReport.OVERDUE, 0)


async def test_i13_timed_out_command_fails_despite_exit_0(tmp_path):
    outcome, reason = await out_of_time(f"trap 'exit 0' TERM; {ESCAPES}; wait", tmp_path)
    assert (outcome, "ran out of time" in reason) == ("FAILED", True)


async def test_i1_killed_leftover_process_fails_attempt(tmp_path):
    outcome, reason = await out_of_time(f"trap '' TERM; {ESCAPES}", tmp_path, exits=True)
    assert (outcome, reason) == ("FAILED", "the command exited with 0, but left processes that had to be killed")


async def test_i13_done_waits_for_background_processes(tmp_path):
    (tmp_path / "thing").touch()
    script = "(while kill -0 $$ 2>/dev/null; do :; done; sleep 0.1; rm thing) & exit 0"
    assert await answer_to(script, tmp_path) == ("DONE", "")
    assert not (tmp_path / "thing").exists()


async def test_failure_kills_background_processes(tmp_path):
    answer = await answer_to(f"{ESCAPES}; exit 1", tmp_path, task_of(seconds=500))
    assert answer == ("FAILED", "the command exited with 1")
    assert has_exited(await escaped(tmp_path))


async def test_cancelling_kills_every_process(tmp_path):
    running = asyncio.create_task(answer_to(f"{ESCAPES}; wait", tmp_path))
    pid = await escaped(tmp_path)
    running.cancel()
    await asyncio.wait([running])
    assert has_exited(pid)


async def test_killed_guardian_fails_despite_exit_0(tmp_path):
    running = asyncio.create_task(answer_to("sleep 600 & echo $! > pid.tmp; echo $$ > sh; mv pid.tmp pid", tmp_path))
    pid, shell = await escaped(tmp_path), int((tmp_path / "sh").read_text())
    await eventually(lambda: not psutil.pid_exists(shell))
    adopter = psutil.Process(pid).parent()
    assert adopter.ppid() == os.getpid()
    adopter.kill()
    assert await running == ("FAILED", "the command's guardian process was killed")
    await eventually(lambda: has_exited(pid))


async def test_a_program_that_has_vanished_fails_untouched(tmp_path):
    task = task_of()
    await CommandCleaner("previews", [str(tmp_path / "gone")], None).clean(task)
    assert task.answer.untouched
    assert task.answer.reason.endswith("cannot be started: No such file or directory")


@pytest.mark.parametrize(
    ("arguments", "reported"),
    [
        ([], "write a COMMAND after --"),
        (["--root", ".", "--"], "write a COMMAND after --"),
        (["--root", ""], "is empty"),
        (["--", "./missing"], "'./missing' does not exist"),
        (["--", "./plain"], "chmod +x"),
        (["--", "plain"], "write ./plain"),
        (["--", "echo $CLEANUP_PATH"], "no shell is used"),
        (["--", "rm", "-f", "$CLEANUP_PATH"], "runs without a shell"),
        (["--", "rm", "-f", "/srv/${CLEANUP_PATH}.jpg"], "runs without a shell"),
        (["--", "./missing", ""], "last argument is empty"),
        (["--concurrency", "0", "--", sys.executable], "--concurrency"),
        (["-n", "staging", "--", sys.executable], "serves every namespace that its grant covers"),
    ],
)
def test_wrong_usage_is_refused_at_the_start(arguments, reported, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "plain").touch()
    ran = CliRunner().invoke(app, ["worker", "previews", *arguments])
    assert (ran.exit_code, [each.name for each in tmp_path.iterdir()]) == (2, ["plain"])
    assert reported in " ".join(ran.stderr.split())


@pytest.mark.parametrize(
    ("target", "program", "reported"),
    [
        ("broken", "./broken", "'./broken' does not exist"),
        ("x" * 300, "./broken", "'./broken' cannot be read: File name too long"),
        ("x" * 300, "broken", "'broken' is not on PATH"),
    ],
    ids=["loop", "unreadable path", "unreadable name"],
)
def test_program_behind_a_broken_link_is_wrong_usage(target, program, reported, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "broken").symlink_to(target)
    ran = CliRunner().invoke(app, ["worker", "previews", "--", program])
    assert ran.exit_code == 2
    assert reported in " ".join(ran.stderr.split())


@pytest.mark.parametrize(("said", "sizes"), [("4096", [4_096]), ("-1", []), ("1.5", [])])
async def test_command_tells_its_size(said, sizes, tmp_path):
    task = task_of()
    assert await answer_to(f"set -x; echo CLEANUP_REMOVED_BYTES={said} >&2; exit 0", tmp_path, task) == ("DONE", "")
    assert task.sizes == sizes


UNLOCKS = "trap 'seq 100000 >&2; sleep 1.2; rm lock; exit 0' TERM; touch lock; sleep 600 & wait"
"""It needs over a second after SIGTERM, and says more meanwhile than a pipe holds."""


def cleaner_of(script, folder, kill_after_ms):
    return CommandCleaner("previews", ["/bin/sh", "-c", script], str(folder), kill_after_ms)


async def test_sigterm_comes_kill_after_earlier(tmp_path):
    task = task_of(seconds=602)
    await cleaner_of("trap 'touch told' TERM; sleep 500 & wait", tmp_path, 600_000).clean(task)
    assert "ran out of time" in task.answer.reason
    assert task.remaining > 500
    assert (tmp_path / "told").exists()


async def test_kill_after_that_leaves_no_time_starts_nothing(tmp_path):
    task = task_of(seconds=30)
    await cleaner_of("touch began", tmp_path, 30_000).clean(task)
    assert task.answer.untouched
    assert "--kill-after" in task.answer.reason
    assert not (tmp_path / "began").exists()


async def test_i13_stopped_command_gets_its_time_and_fails(tmp_path):
    task, cleaner = task_of(), cleaner_of(UNLOCKS, tmp_path, 30_000)
    running = asyncio.create_task(cleaner.clean(task))
    await eventually((tmp_path / "lock").exists)
    cleaner.stopping.set()
    await running
    assert task.answer.reason.startswith("the worker was stopped")
    assert not (tmp_path / "lock").exists()


WORKER = """
import asyncio, sys
from garbagetruck.cli.processes.worker_command import CommandCleaner
from garbagetruck.client import Task
cleaner = CommandCleaner("previews", ["/bin/sh", "-c", sys.argv[1]], None, int(sys.argv[2]))
asyncio.run(cleaner.clean(Task(path="p", clock=lambda: 600.0)))
"""


async def kill_worker(script, folder, kill_after_ms, once):
    worker = await asyncio.create_subprocess_exec(sys.executable, "-c", WORKER, script, str(kill_after_ms), cwd=folder)
    try:
        await eventually((folder / once).exists, 60)
    finally:
        worker.kill()
        await worker.wait()


@pytest.mark.long
async def test_command_of_a_killed_worker_gets_its_time(tmp_path):
    await kill_worker(UNLOCKS, tmp_path, 30_000, once="lock")
    await eventually(lambda: not (tmp_path / "lock").exists())


@pytest.mark.long
async def test_i1_command_of_a_killed_worker_gets_no_more(tmp_path):
    await kill_worker(f"trap '' TERM; {ESCAPES}; wait", tmp_path, 100, once="pid")
    pid = await escaped(tmp_path)
    await eventually(lambda: has_exited(pid))


def test_i1_late_sigterm_does_not_delay_sigkill(tmp_path):
    """As when the guardian was suspended past its deadline."""
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.send(guardian.MESSAGE.pack(guardian.Order.LINGER, 0))
        script = f"""
import subprocess
from garbagetruck.cli.processes.guardian import Guardian, now_ms
command = subprocess.Popen(["sleep", "600"])
Guardian({theirs.fileno()}, command.pid, now_ms() - 600_000, 600_000, own_group=False).serve(frozenset())
"""
        line = [sys.executable, "-c", script]
        ignoring = ["/bin/sh", "-c", "trap '' TERM; exec \"$@\"", "sh", *line]
        subprocess.run(ignoring, pass_fds=[theirs.fileno()], check=True, timeout=30, process_group=0)
        assert guardian.MESSAGE.pack(guardian.GuardianReport.KILLED, 0) in ours.recv(1_000)
