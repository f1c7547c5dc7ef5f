"""Runs one node, or `config check`, in a process of its own."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.cluster_fixtures.command_line import GARBAGETRUCK
from tests.cluster_fixtures.local import ready_node

PATIENCE_S = 60.0


@contextmanager
def node(config: Path, environment: dict[str, str]) -> Iterator[None]:
    """One node's process, from `ready` on."""
    command = [sys.executable, "-m", "garbagetruck.cluster.node", "--config", str(config), "--bootstrap"]
    with ready_node(command, config.with_suffix(".log"), environment) as process:
        yield
        process.terminate()
        assert process.wait(PATIENCE_S) == 0


def check(config: Path, environment: dict[str, str]) -> tuple[int, str]:
    command = [*GARBAGETRUCK, "config", "check", "--config", str(config)]
    ran = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    return ran.returncode, ran.stderr
