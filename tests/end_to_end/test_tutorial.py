"""Follows the tutorial as printed: saves its files, types its commands into two shells, and compares the output."""

import os
import re
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.architecture.checkout import ROOT
from tests.cluster_fixtures.local import processes_of
from tests.cluster_fixtures.ports import free_base_port
from tests.support.waiting import until

PAGE = (ROOT / "docs/manual/tutorial.md").read_text(encoding="utf-8")


def files():
    names = re.findall(r"`(\w+\.(?:py|toml))`", " ".join(re.findall(r"(?s)Save th\w+\sas.*?```", PAGE)))
    return zip(names, re.findall(r"(?s)```(?:python|toml)\n(.*?)```", PAGE), strict=True)


def steps():
    """Each command, with a pattern of the output that the page shows."""
    for block in re.findall(r"(?s)```console\n(.*?)```", PAGE):
        for command, shown in re.findall(r"(?m)^\$ (.*)\n((?:[^$].*\n)*)", block):
            lines = [re.escape(" ".join(each.split())).replace("…", ".*") for each in shown.splitlines() if each != "…"]
            yield command, r"\n(?:.*\n)*?".join(f"^{each}$" for each in lines)


def runs_of_the_cluster():
    """The steps in lists, each of which begins with `up`."""
    runs = []
    for command, shown in steps():
        if command.startswith("garbagetruck up"):
            runs.append([])
        runs[-1].append((command, shown))
    return runs


@contextmanager
def terminal(folder, screen, variables):
    """Yields a function that types a command, and returns once its output is there and the shell prompts again."""

    def enter(command, shown, *, stays=False):
        start = screen.stat().st_size
        shell.stdin.write(f"{command}\necho exit code $?\n")
        shell.stdin.flush()

        def seen():
            return re.sub(r"(?m)^ +| +$| (?= )", "", screen.read_bytes()[start:].decode())

        try:
            until(lambda: re.search(shown, seen(), re.MULTILINE) and (stays or "exit code 0\n" in seen()))
        finally:
            print(f"$ {command}\n{seen()}")

    with screen.open("ab") as output:
        streams = {"stdin": subprocess.PIPE, "stdout": output, "stderr": output, "text": True}
        with subprocess.Popen(["bash"], cwd=folder, env=variables, start_new_session=True, **streams) as shell:
            try:
                yield enter
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(shell.pid, signal.SIGINT)


@pytest.mark.long
def test_tutorial_works_as_printed(tmp_path):
    folder, port = tmp_path / "tutorial", free_base_port(3)
    folder.mkdir()
    for name, content in files():
        (folder / name).write_text(content)
    variables = os.environ | {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "LC_ALL": "C.UTF-8",
        "GARBAGETRUCK_UP_BASE_PORT": str(port),
        "GARBAGETRUCK_ENDPOINTS": ",".join(f"127.0.0.1:{port + number}" for number in (1, 2, 3)),
    }
    try:
        with terminal(folder, tmp_path / "2", variables) as second:
            for up, *others in runs_of_the_cluster():
                with terminal(folder, tmp_path / "1", variables) as first:
                    first(*up, stays=True)
                    for step in others:
                        second(*step)
        assert [each.read_text() for each in folder.glob("garbagetruck-data/files/report-*")] == ["done\n"]
    finally:
        for process in processes_of(folder):
            process.kill()
