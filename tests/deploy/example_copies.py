"""A copy of an example that is set up as its README says: with an environment of its own, and a running `up`."""

import os
import shutil
import signal
import subprocess
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from tests.architecture.checkout import ROOT
from tests.cluster_fixtures.local import STEADY, STOP_TIMEOUT_S, has_exited, processes_of
from tests.cluster_fixtures.pages import blocks
from tests.cluster_fixtures.ports import free_base_port
from tests.deploy.environments import build_wheel, virtual_environment
from tests.deploy.files import run
from tests.support.applications import running
from tests.support.waiting import until


@dataclass
class Copy:
    folder: Path
    variables: dict[str, str]
    commands: list[str]
    """What the README has the reader type in the second terminal."""

    @property
    def root(self):
        return self.folder / "garbagetruck-data/files"

    def run(self, script, **variables):
        """The output of a script that must succeed."""
        return run("bash", "-ec", script, cwd=self.folder, env=self.variables | variables)

    def running(self, script, variables, **options):
        return running("bash", "-ec", script, cwd=self.folder, env=self.variables | variables, **options)


@contextmanager
def copy_of(example, folder, **variables):
    (install, up), commands = (block.commands for block in blocks(f"examples/{example}/README.md"))
    base = free_base_port(3)
    variables |= STEADY | {"GARBAGETRUCK_ENDPOINTS": ",".join(f"127.0.0.1:{base + node}" for node in (1, 2, 3))}
    variables["PATH"] = f"{environment_with_wheel(folder)}:{os.environ['PATH']}"
    inherited = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    copy = Copy(shutil.copytree(ROOT / "examples" / example, folder / "copy"), inherited | variables, commands)
    copy.run(f"{install} && pip check")
    with copy.running(f"exec {up} --base-port {base}", {}, stdout=subprocess.PIPE) as cluster:
        try:
            assert cluster.stdout.readline().startswith(b"ready")
            yield copy
            cluster.send_signal(signal.SIGINT)
            assert cluster.wait(STOP_TIMEOUT_S) == 0
        finally:
            for process in processes_of(copy.folder):
                process.kill()


def environment_with_wheel(folder):
    """The folder with its programs."""
    python = virtual_environment(folder / "venv")
    run(python, "-m", "pip", "install", build_wheel(folder))
    return python.parent


def things_in(folder):
    """Without the marks of a root."""
    return set(folder.glob("[!.]*"))


def kill_with_descendants(pid):
    """As when their machine fails: all are stopped first, so that none reacts to the end of another."""
    processes = [psutil.Process(pid), *psutil.Process(pid).children(recursive=True)]
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)
    until(lambda: all(has_exited(each.pid) for each in processes))
