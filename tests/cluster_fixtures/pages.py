"""Runs the `console` examples of a page, as a reader would type them.

A real bash runs each block, so pipes, variables and here-documents work. Its `garbagetruck` hands the arguments to this
process, which saves the start of an interpreter for each command. Commands that start processes get their own.

A command follows `$ `, and must exit with 0, or with N if its comment says `exits N`. Other lines are not compared.
"""

import contextlib
import os
import re
import select
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from typer.testing import CliRunner

from garbagetruck.cli.app import app
from tests.architecture.checkout import ROOT

BLOCK_S_MAX = 110
STATUS_S_MAX = 30
POLL_S = 0.01
BLOCK = re.compile(r"^```console\n(.*?)^```", re.MULTILINE | re.DOTALL)
COMMAND = re.compile(r"^\$ (.*<<'?(\w+)'?.*\n(?:.*\n)*?\2$|(?:.*\\\n)*.*)", re.MULTILINE)
EXITS = re.compile(r"\s#.*\bexits (\d+)")
PROXY = r"""#!/usr/bin/env bash
case "$1 $2" in "lease exec" | "run "* | "up "* | "serve "* | "bench "* | "chaos "* | "config check")
    exec "$PAGE_PYTHON" -c 'from garbagetruck.cli.main import main; main()' "$@"
esac
call=$PAGE_CALLS.$$
printf '%s\0' "$PWD" "$@" > "$call.arguments"
env -0 > "$call.variables"
if [[ " $* " = *" - "* ]]; then cat; fi > "$call.in"
mkfifo "$call.code" && exec 3<> "$call.code"
echo "$call" > "$PAGE_CALLS"
read -r code <&3
cat "$call.out"; cat "$call.err" >&2
exit "$code"
"""


class Block(NamedTuple):
    place: str
    """`docs/reference/cli.md:12`."""
    heading: str
    commands: list[str]


def blocks(page, skip=()):
    """The blocks of a page, without the commands that begin with one of `skip`."""
    text, found = (ROOT / page).read_text(encoding="utf-8"), []
    for block in BLOCK.finditer(text):
        commands = [each[1].replace(".venv/bin/", "") for each in COMMAND.finditer(block[1])]
        before = text[: block.start()]
        heading = ["", *re.findall(r"^##+ (.+)", before, re.MULTILINE)][-1]
        if commands := [each for each in commands if not each.startswith(tuple(skip))]:
            found.append(Block(f"{page}:{len(before.splitlines()) + 1}", heading, commands))
    return found


class Reader:
    """A shell in `folder` that talks to `endpoints`. `replace` maps a page's addresses and paths to the test's."""

    def __init__(self, folder, endpoints, replace=None, **variables):
        self.folder, self.replace = folder, replace or {}
        # More patience than a reader needs: the machine may be busy.
        self.variables = {"GARBAGETRUCK_ENDPOINTS": endpoints, "GARBAGETRUCK_TIMEOUT": "30s", **variables}

    @classmethod
    def of(cls, cluster, folder, **variables):
        """A reader for whom a `LocalCluster` is that of a plain `garbagetruck up`."""
        replace = {"garbagetruck-data": str(cluster.folder)}
        for number, node in enumerate(cluster.nodes.values(), start=1):
            replace |= {f"127.0.0.1:710{number}": node.api, f"127.0.0.1:720{number}": node.http}
        return cls(folder, cluster.endpoints, replace, **variables)

    def run(self, *commands):
        """Run the commands in one new shell, and return all output. Asynchronous tests call it in a thread."""
        script = ""
        for command in commands:
            exits = EXITS.search(command)
            failed = f"echo Exit code $code: {shlex.quote(command)}; exit 99"
            script += f"{command}\ncode=$?; [ $code = {exits[1] if exits else 0} ] || {{ {failed}; }}\n"
        for old, new in self.replace.items():
            script = script.replace(old, new)
        with tempfile.TemporaryDirectory() as scratch:
            code = self._run_shell(script, Path(scratch))
            output = Path(scratch, "output").read_text(encoding="utf-8", errors="replace")
        assert code == 0, output
        assert "Traceback" not in output, output
        return output

    def _run_shell(self, script, scratch):
        (scratch / "garbagetruck").write_text(PROXY)
        (scratch / "garbagetruck").chmod(0o700)
        os.mkfifo(scratch / "calls")
        variables = os.environ | self.variables | {"PAGE_CALLS": str(scratch / "calls"), "PAGE_PYTHON": sys.executable}
        variables["PATH"] = f"{scratch}:{Path(sys.executable).parent}:{variables['PATH']}"
        with (scratch / "calls").open("r+b", buffering=0) as calls, (scratch / "output").open("ab") as output:
            shell = subprocess.Popen(
                ["bash", "-o", "pipefail", "-c", script],
                cwd=self.folder,
                env=variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
            deadline_s = time.monotonic() + BLOCK_S_MAX
            try:
                while shell.poll() is None and time.monotonic() < deadline_s:
                    if select.select([calls], [], [], POLL_S)[0]:
                        _answer(calls.readline().decode().strip())
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(shell.pid, signal.SIGKILL)
                shell.wait()
        return shell.returncode


def _answer(call):
    def words(suffix):
        return os.fsdecode(Path(call + suffix).read_bytes()).split("\0")[:-1]

    folder, *arguments = words(".arguments")
    variables = dict(each.split("=", 1) for each in words(".variables"))
    deadline_s = time.monotonic() + STATUS_S_MAX
    # Only our variables change: gRPC's threads read others meanwhile.
    ours = {name: variables.get(name) for name in os.environ | variables if name.startswith(("GARBAGETRUCK_", "PG"))}
    with contextlib.chdir(folder):
        while True:
            ran = CliRunner(env=ours).invoke(app, arguments, Path(call + ".in").read_bytes(), catch_exceptions=False)
            # On a busy machine a node misses a probe now and then, and a reader would ask again.
            if arguments[:1] != ["status"] or ran.exit_code != 1 or time.monotonic() > deadline_s:
                break
            time.sleep(10 * POLL_S)
    Path(call + ".out").write_bytes(ran.stdout_bytes)
    Path(call + ".err").write_bytes(ran.stderr_bytes)
    with Path(call + ".code").open("r+b", buffering=0) as code:  # does not block if the caller was killed
        code.write(b"%d\n" % ran.exit_code)
    Path(call + ".code").unlink()
