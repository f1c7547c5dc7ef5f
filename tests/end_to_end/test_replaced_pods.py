"""Pods that are killed and replaced lose their things. Pods that are cut off and replaced lose nothing.

Each case has a cluster with the default brakes and grace. Every pod is called `localhost`, in its own UTS namespace.
"""

import asyncio
import os
import signal
import sys
from contextlib import ExitStack
from itertools import count
from pathlib import Path

import psutil
import pytest

import garbagetruck
from garbagetruck.client import CleanupSettings
from tests.cluster_fixtures.local import STEADY, LocalCluster
from tests.hosts.relay import Relay
from tests.hosts.site import Site
from tests.programs import program
from tests.support.waiting import until

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(600),
    pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a process its own host name"),
]

FIVE_MINUTES_S = 300
CHECK_AND_WAIT_S = 75
"""A brake that took its holders for replaced would have let go by then."""
BLOCK = """
import garbagetruck, garbagetruck.base.in_use, signal, sys
garbagetruck.base.in_use.is_local = lambda *_: False  # a lock would hide a brake that fails
with garbagetruck.temp_dir(ttl=int(sys.argv[1])):
    signal.pause()
"""
SESSION = """
import garbagetruck, os, pathlib, signal
path = pathlib.Path(os.environ["GARBAGETRUCK_DIR"], str(os.getpid()))
name = f"{path.parent.name}/{path.name}"
with garbagetruck.connect_sync() as truck, truck.session(resume=True) as session:
    session.acquire(name, cleanup=garbagetruck.Cleanup("file", path=name))
    path.touch()
    signal.pause()
"""
NODE = "require(process.argv[1]).tempDir(() => new Promise(() => setInterval(() => {}, 1000)))"


class Pods(ExitStack):
    def __init__(self, cluster, folder):
        super().__init__()
        self.cluster, self.folder, self._numbers = cluster, folder, count()

    def start(self, commands, endpoints):
        """Return the site and the process of each pod, once it has its thing."""
        pods = []
        for command in commands:
            site = self.enter_context(Site(self.cluster, self.folder / f"pod{next(self._numbers)}"))
            site.variables["GARBAGETRUCK_ENDPOINTS"] = endpoints
            script = 'hostname localhost && exec "$@"'
            pods.append((site, site.start(program("unshare"), "--uts", "sh", "-c", script, "sh", *command)))
            until(site.left, 60)
        return pods


@pytest.fixture
def commands(node_project):
    return [
        [sys.executable, "-c", BLOCK, "10"],
        [sys.executable, "-c", SESSION],
        [program("node"), "-e", NODE, str(node_project / "node_modules/garbagetruck-cluster")],
        [program("node"), "-e", NODE, str(node_project / "node_modules/garbagetruck-cluster")],
        [str(Path(sys.executable).with_name("garbagetruck")), "run", "--", "sleep", "1000"],
    ]


def until_notice(cluster, phrase):
    with garbagetruck.connect_sync(cluster.endpoints, timeout=30) as operator:
        until(
            lambda: any(phrase in each.description for each in operator.status().cleanup.held_back), 150, period_s=0.5
        )


def test_i4_things_of_killed_pods_go_once_they_are_replaced(tmp_path, commands):
    with LocalCluster(tmp_path / "cluster", environ=STEADY) as cluster, Pods(cluster, tmp_path) as pods:
        old = pods.start(commands, cluster.endpoints)
        for process in [psutil.Process(process.pid) for _, process in old]:
            for each in [process, *process.children(recursive=True)]:
                each.kill()
        until_notice(cluster, "5 holders exited")
        cluster.signal(asyncio.run(cluster.leader()), signal.SIGKILL)
        held = [site for site, _ in old if site.left()]
        new = pods.start(commands, cluster.endpoints)
        assert len(held) >= 3, "the brake did not hold them"
        until(lambda: not any(site.left() for site in held), FIVE_MINUTES_S, period_s=0.5)
        assert all(site.left() for site, _ in new)


@pytest.mark.parametrize("ttl_s", [10, 70], ids=["default", "ping_times_out_first"])
def test_i1_pods_that_are_cut_off_and_replaced_lose_nothing(tmp_path, commands, ttl_s):
    commands = commands if ttl_s == 10 else 3 * [[sys.executable, "-c", BLOCK, str(ttl_s)]]
    with (
        LocalCluster(tmp_path / "cluster", nodes=1, environ=STEADY) as cluster,
        Relay(cluster.endpoints) as network,
        Pods(cluster, tmp_path) as pods,
    ):
        old = pods.start(commands, network.address)
        with garbagetruck.connect_sync(cluster.endpoints, timeout=30) as operator:
            operator.namespaces.set(cleanup=CleanupSettings(silence_wait_ms=0))  # so the brake decides at once
        network.state = "dropped"
        pods.start(commands, cluster.endpoints)
        until_notice(cluster, f"{len(old)} silent holders")
        with garbagetruck.connect_sync(cluster.endpoints, timeout=30) as operator:  # no brake holds a released file
            lease = operator.acquire("released", ttl="1m", cleanup="file:path=released", grace=CHECK_AND_WAIT_S)
            (cluster.files / "released").touch()
            operator.release(lease)
        until(lambda: not (cluster.files / "released").exists(), 2 * CHECK_AND_WAIT_S, period_s=0.5)
        assert all(site.left() and process.poll() is None for site, process in old)
