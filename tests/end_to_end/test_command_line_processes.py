"""The command line as a process: pipes, signals, terminals, and commands that run while a lease is held."""

import asyncio
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from garbagetruck.cli.exits import Exit
from tests.cluster_fixtures.command_line import AT_A_TERMINAL, GARBAGETRUCK, Line, environment
from tests.cluster_fixtures.local import LocalCluster
from tests.support.waiting import until


@pytest.fixture
def cluster(shared: LocalCluster) -> LocalCluster:
    return shared


@pytest.fixture
def run(cluster: LocalCluster) -> Line:
    return Line(cluster)


def start(cluster: LocalCluster, *arguments: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [*GARBAGETRUCK, *arguments],
        env=environment(cluster),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def shell(cluster: LocalCluster, script: str) -> subprocess.CompletedProcess[str]:
    """`$G` in the script is the command."""
    quoted = f"{sys.executable} -c 'from garbagetruck.cli.main import main; main()'"
    return subprocess.run(
        ["bash", "-c", script.replace("$G", quoted)],
        env=environment(cluster),
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )


def test_ctrl_c_ends_watch_quietly_with_130(cluster: LocalCluster, run: Line) -> None:
    run("lease acquire watched --ttl 5m")
    watching = start(cluster, "watch", "--from", "1")
    assert watching.stdout is not None
    assert watching.stdout.readline()
    watching.send_signal(signal.SIGINT)
    _, told = watching.communicate(timeout=60)
    assert (watching.returncode, told) == (Exit.INTERRUPTED, "")


def test_broken_pipe_ends_command_quietly(cluster: LocalCluster) -> None:
    ran = shell(cluster, "{ yes 2>&-; $G member list; } | true; echo ${PIPESTATUS[0]}")  # `yes` ends with its reader
    assert (ran.stdout, ran.stderr) == ("1\n", "")


@pytest.mark.long
def test_unwritable_stdout_gives_one_line_error(cluster: LocalCluster) -> None:
    ran = shell(
        cluster, "$G member list > /dev/full; echo $?; $G member list >&-; echo $?; $G --help > /dev/full; echo $?"
    )
    assert ran.stdout.split() == ["1", "1", "1"]
    assert ran.stderr.splitlines() == [
        "Error: nothing can be written to standard output: No space left on device",
        "Error: nothing can be written to standard output: it is closed",
        "Error: nothing can be written to standard output: No space left on device",
    ]


@pytest.mark.long
def test_exec_forwards_signal_then_releases_lease(cluster: LocalCluster, run: Line, tmp_path: Path) -> None:
    # The child itself says that it is up: until its `exec` it has the shell's handler, and would miss the signal.
    script = f"exec 2>/dev/null; trap 'exit 9' TERM; sh -c ': > {tmp_path}/up; exec sleep 100' & wait"
    holding = start(cluster, "lease", "exec", "held/1", "--ttl", "5m", "--", "bash", "-c", script)
    until((tmp_path / "up").exists)
    (held,) = run.json("lease list --resource held/1")["leases"]
    holding.send_signal(signal.SIGTERM)
    _, told = holding.communicate(timeout=60)
    assert (holding.returncode, told) == (9, "")
    assert run.json(f"lease get {held['id']}")["state"] == "released"


def test_i1_exec_ends_command_when_lease_is_lost(cluster: LocalCluster, run: Line, tmp_path: Path) -> None:
    script = f"touch {tmp_path}/up; exec sleep 60"
    holding = start(cluster, "lease", "exec", "held/2", "--ttl", "6s", "--", "sh", "-c", script)
    until((tmp_path / "up").exists)
    run(f"lease release {run.name('lease list --resource held/2')}")
    _, told = holding.communicate(timeout=60)
    assert holding.returncode == Exit.PRECONDITION
    assert "the lease on held/2 is lost" in told


def test_only_a_success_keeps_the_resource(cluster: LocalCluster, run: Line) -> None:
    ran = shell(cluster, "$G lease exec held/3 --ttl 1m --keep-resource --cleanup file:path=held3 -- true; echo $?")
    assert ran.stdout.split() == ["0"]
    run("resource get held/3", exits=Exit.NOT_FOUND)


def test_a_refused_lease_never_starts_its_command(run: Line, tmp_path: Path) -> None:
    run("lease exec held/4 --ttl 1ms", "--", "touch", str(tmp_path / "started"), exits=Exit.REFUSED)
    assert not (tmp_path / "started").exists()


def at_a_terminal(cluster: LocalCluster, line: list[str], *, asked: bytes, typed: bytes) -> int:
    """The exit code of a command that a person runs, who types something when the terminal shows something."""
    command = [sys.executable, "-c", AT_A_TERMINAL, *GARBAGETRUCK, *line]
    with subprocess.Popen(
        command, env=environment(cluster), stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0
    ) as person:
        assert person.stdin is not None
        assert person.stdout is not None
        shown = b""
        while asked not in shown:
            read = person.stdout.read(1_024)
            assert read, shown
            shown += read
        person.stdin.write(typed)
        person.stdout.read()
        return person.wait(60)


@pytest.mark.long
def test_terminal_ctrl_c_reaches_command_once(cluster: LocalCluster) -> None:
    script = "n=0; trap 'n=$((n+1))' INT; echo up; until ((n)); do sleep 0.05 & wait; done; sleep 0.5; exit $((40 + n))"
    line = ["lease", "exec", "held/5", "--ttl", "5m", "--", "bash", "-c", script]
    assert at_a_terminal(cluster, line, asked=b"up", typed=b"\x03") == 41


@pytest.mark.long
@pytest.mark.parametrize(("answer", "code"), [(b"y", 0), (b"n", 1)])
def test_terminal_prompts_for_confirmation(cluster: LocalCluster, run: Line, answer: bytes, code: int) -> None:
    run("namespace set asked --brake")
    line = ["namespace", "set", "asked", "--no-brake"]
    assert at_a_terminal(cluster, line, asked=b"Go on?", typed=answer + b"\n") == code
    assert run.json("namespace get asked")["brake"]["enabled"] is (code != 0)


def test_leader_transfer_moves_to_named_node(cluster: LocalCluster, run: Line) -> None:
    leader = asyncio.run(cluster.leader())
    other = next(each for each in cluster.nodes if each != leader)
    assert run.json(f"leader transfer --to {other}") == {"leader": other}
    assert run.json(f"leader transfer --to {other}") == {"leader": other}, "it leads already"
    assert Line(cluster, only=other).name("leader transfer") != other
    run("leader transfer --to n9", exits=Exit.NOT_FOUND)


@pytest.mark.long
def test_i14_kept_file_survives_failed_retry(cluster: LocalCluster, run: Line) -> None:
    file = cluster.files / "inv1.pdf"
    job = "$G lease exec inv/1 --ttl 10s --cleanup file:path=inv1.pdf"
    ran = shell(cluster, f"{job} --keep-resource -- touch {file}; {job} --keep-resource -- false")
    assert ran.returncode == 1
    assert "--unkeep" not in ran.stderr
    until(lambda: run.json("resource explain inv/1")["resource"] is None)
    assert file.exists()
    assert shell(cluster, f"{job} --unkeep -- true").returncode == 0
    until(lambda: not file.exists())


@pytest.mark.long
def test_i21_long_outage_spares_the_command_and_its_result(tmp_path: Path) -> None:
    with LocalCluster(tmp_path / "cluster", nodes=1) as cluster:
        file, end, run = cluster.files / "work", tmp_path / "end", Line(cluster)
        script = f"touch {file}; until [ -e {end} ]; do sleep 0.1; done; test -e {file}"
        line = ("lease", "exec", "work", "--ttl", "2s", "--cleanup", "file:path=work", "--keep-resource")
        with start(cluster, *line, "--", "sh", "-c", script) as holding:
            try:
                until(file.exists)
                cluster.signal("n1", signal.SIGKILL)
                time.sleep(4)  # the outage
            finally:
                end.touch()
            cluster.mend()
            _, told = holding.communicate(timeout=60)
        assert holding.returncode == 0, told
        assert run.json("resource explain work")["kept"]
        assert file.exists()
