"""Follows the recipes of a page beside one node. Their commands fail, wait or are killed on demand."""

import itertools
import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import garbagetruck
from tests.cluster_fixtures import pages
from tests.cluster_fixtures.initialized import production
from tests.cluster_fixtures.local import lay_out_one_node
from tests.support.node_process import node
from tests.support.waiting import TIMEOUT_S, until

FAILED = 9
WORK = f"""#!/bin/sh
"$@" || exit
[ -z "$FAIL" ] || exit {FAILED}
[ -n "$GATE" ] || exit 0
touch "$GATE.reached"
until [ -s "$GATE" ]; do sleep 0.05; done
exit "$(cat "$GATE")"
"""
"""Runs the command of each `lease exec`. Then it fails, or waits until the test gives it an exit code."""


class Running:
    """A `lease exec` whose command has done its work, and has not ended yet."""

    def __init__(self, shell, gate):
        self.shell, self.gate = shell, gate

    def end(self, code=0):
        self.gate.write_text(str(code))
        assert self.shell.wait(TIMEOUT_S) == code

    def kill(self):
        with suppress(ProcessLookupError):
            os.killpg(self.shell.pid, signal.SIGKILL)
        self.shell.wait()


class Desk:
    def __init__(self, read, folder, endpoint, truck, replace):
        self.pages, self.folder, self.truck = read, folder, truck
        self.files = folder / "garbagetruck-data/files"
        self.reader = pages.Reader(folder, endpoint, {" -- ": " -- ./work ", **replace})
        self.run = self.reader.run
        self._numbers = itertools.count()
        self.script("work", WORK)

    def script(self, name, text):
        (self.folder / name).write_text(text)
        (self.folder / name).chmod(0o700)

    def section(self, heading):
        """The commands under a heading."""
        blocks = [block for page in self.pages for block in pages.blocks(page) if block.heading == heading]
        found = [each for block in blocks for each in block.commands]
        assert found, heading
        return found

    def fail(self, *commands):
        """Run the commands. The work of the last one fails."""
        self.run("export FAIL=1", *commands[:-1], f"{commands[-1]} # exits {FAILED}")

    @contextmanager
    def running(self, *commands):
        """Start the commands in another shell, and return while their `lease exec` runs."""
        gate, script = self.folder / f"gate-{next(self._numbers)}", "\n".join(commands)
        for shown, ours in self.reader.replace.items():
            script = script.replace(shown, ours)
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        variables = os.environ | self.reader.variables | {"GATE": str(gate), "PATH": path}
        shell = subprocess.Popen(
            ["bash", "-ec", script], cwd=self.folder, env=variables, stdin=subprocess.DEVNULL, start_new_session=True
        )
        running = Running(shell, gate)
        try:
            until(lambda: gate.with_suffix(".reached").exists() or shell.poll() is not None)
            assert shell.poll() is None
            yield running
        finally:
            running.kill()

    def settle(self, after_s=0):
        """Return when the cluster has cleaned a file that became due `after_s` from now."""
        marker = self.files / f"marker-{next(self._numbers)}"
        marker.touch()
        cleanup = f"file:path={marker.name}"
        self.truck.release(self.truck.acquire(marker.name, holder="app", ttl=60, grace=after_s, cleanup=cleanup))
        until(lambda: not marker.exists())

    def left(self):
        """The files that remain when all that is due has been cleaned."""
        self.settle()
        return {each.name for each in self.files.iterdir() if not each.name.startswith(".")}


@contextmanager
def desk_at(read, folder, handlers="", replace=None, **variables):
    """`replace` maps the words of the pages in `read` to the test's. The namespace `default` has a grace of 200 ms."""
    for shown, ours in (replace or {}).items():
        handlers = handlers.replace(shown, ours)
    (folder / "handlers.toml").write_text(handlers)
    planned = lay_out_one_node(folder / "garbagetruck-data", folder / "handlers.toml" if handlers else None)
    with node(planned.config, os.environ | variables), garbagetruck.connect_sync(planned.api, timeout=30) as truck:
        desk = Desk(read, folder, planned.api, truck, replace or {})
        desk.run("garbagetruck namespace set default --grace-min 200ms")
        yield desk


@contextmanager
def operator_desk_at(read, folder):
    """As `desk_at`, for an operator who has only what `init` wrote. The root has a trash."""
    with production(folder, root=folder / "garbagetruck-data/files") as site, site.connect() as truck:
        desk = Desk(read, folder, f"{site.host}:7601", truck, {})
        desk.reader.variables |= site.variables("operator")
        desk.run("garbagetruck namespace set default --grace-min 200ms")
        yield desk
