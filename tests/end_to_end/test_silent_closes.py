"""On three nodes, the command that `status` prints for silent holders takes nothing from a living program (I18)."""

import asyncio
import os
import re
import shlex
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

import garbagetruck
from garbagetruck.client import CleanupSettings
from tests.cluster_fixtures.command_line import Line
from tests.cluster_fixtures.local import steady_cluster
from tests.support.applications import running
from tests.support.waiting import until

pytestmark = pytest.mark.long

PROGRAM = """
import ctypes, signal, garbagetruck

signal.signal(signal.SIGUSR1, lambda *_: None)
with garbagetruck.temp_dir(ttl=2) as work:
    print(work, flush=True)
    ctypes.PyDLL(None).pause()  # holds the GIL until a signal arrives
    signal.pause()
"""


class Host(ExitStack):
    """Its programs connect to a follower, `node`. The operator's commands go to the other two nodes."""

    def __init__(self, cluster, operator):
        super().__init__()
        self.cluster, self.operator = cluster, operator
        self.node, self.other_follower = sorted(set(cluster.nodes) - {asyncio.run(cluster.leader())})
        self.addresses = dict(zip(cluster.nodes, cluster.endpoints.split(","), strict=True))

    def start(self):
        """Return a program in a native call, its folder, and its session."""
        variables = {"GARBAGETRUCK_ENDPOINTS": self.addresses[self.node], "GARBAGETRUCK_DIR": str(self.cluster.files)}
        pipes = {"stdout": subprocess.PIPE, "text": True}
        process = self.enter_context(running(sys.executable, "-c", PROGRAM, env=os.environ | variables, **pipes))
        work = Path(process.stdout.readline().strip())
        return process, work, self.operator.resources.get(str(work)).leases[0].session_id

    def type(self, line):
        others = ",".join(address for node, address in self.addresses.items() if node != self.node)
        return "".join(Line(self.cluster)("", *shlex.split(line), "--endpoints", others))

    def printed_close(self, session):
        return until(lambda: re.search(f"garbagetruck (session close .*{session}.*)", self.type("status")))[1]


@pytest.fixture
def host(tmp_path):
    with steady_cluster(tmp_path / "up") as cluster, garbagetruck.connect_sync(cluster.endpoints, timeout=30) as truck:
        truck.namespaces.set("default", cleanup=CleanupSettings(grace_ms_min=0))
        with Host(cluster, truck) as made:
            yield made


def test_i18_only_the_killed_program_loses_its_folder(host):
    _, busy_work, busy = host.start()
    returning, back_work, back = host.start()
    killed, dead_work, dead = host.start()
    close = host.printed_close(dead)
    returning.send_signal(signal.SIGUSR1)
    until(lambda: back not in host.type("status"))
    host.type(f"leader transfer --to {host.other_follower}")
    killed.kill()
    said = host.type(close)
    assert dict(re.findall(r"(?m)^spared (\w+): .*? is (\w+)", said)) == {busy: "connected", back: "connected"}
    assert f"closed {dead}" in said
    until(lambda: not dead_work.exists())
    for each in (busy_work, back_work):
        assert (each.exists(), host.operator.resources.get(str(each)).lease_count) == (True, 1)
