"""Three nodes with production's waits in short form, their Prometheus, and pods on hosts with names of their own."""

import asyncio
import itertools
import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import garbagetruck
from tests.cluster_fixtures.command_line import GARBAGETRUCK, Line, environment
from tests.cluster_fixtures.local import steady_cluster
from tests.end_to_end.week.prometheus import prometheus
from tests.end_to_end.week.scale import shortened
from tests.hosts.relay import Relay
from tests.integration.cleanup.mounting import Mounts
from tests.programs import program
from tests.support.waiting import until

WAITS = {
    "grace-min": "15m",
    "silence-wait": "1h",
    "brake-window": "1m",
    "brake-wait-max": "1d",
    "retry-delay-max": "5m",
}
"""Those of a cluster that `init` has set up."""
HANDLERS = """
[handlers.shared]
kind = "file"
roots = ["{root}"]
directories = true

[handlers.scratch]
kind = "worker"
per_host = true
when_absent = "discard"
absent_max = "{absent_max}"
"""


class Pod:
    """One process of `application.py`."""

    def __init__(self, host, process):
        self.host = host
        self._process = process
        self.in_use = []
        """The folders of its open blocks."""

    def order(self, *words):
        print(*words, sep="\t", file=self._process.stdin, flush=True)

    def answer(self):
        line = self._process.stdout.readline()
        assert line, f"the program on {self.host} has failed"
        return line.strip()

    def do(self, *words):
        self.order(*words)
        return self.answer()

    def begin(self, root):
        self.in_use.append(Path(self.do("begin", root)))

    def assert_nothing_lost(self):
        assert [each for each in self.in_use if not (each / "input").exists()] == []

    def stop(self, number):
        self.assert_nothing_lost()
        self.in_use = []
        self._process.send_signal(number)

    def wait(self):
        assert self._process.wait(60) in (0, -signal.SIGKILL)


class Site:
    """What a test does to the fleet and the nodes, and what an operator would see. `stack` ends all that it starts."""

    def __init__(self, stack, cluster, root, monitor, truck):
        self._stack = stack
        self._cluster = cluster
        self.root = root
        self.prometheus = monitor
        self.truck = truck
        self.strict_failures = 0
        self._numbers = itertools.count(1)
        self._all_nodes_up = threading.Lock()

    def _start(self, host, command, network, **streams):
        variables = environment(self._cluster) | {"GARBAGETRUCK_DIR": str(self.root)}
        if network:
            variables["GARBAGETRUCK_ENDPOINTS"] = ",".join(each.address for each in network)
        on_host = [program("unshare"), "--uts", "sh", "-c", 'hostname "$0" && exec "$@"', host]
        process = subprocess.Popen([*on_host, *command], env=variables, text=True, process_group=0, **streams)
        self._stack.enter_context(process)
        self._stack.callback(_kill_group, process)
        return process

    def network(self):
        """A relay to each node. Whoever connects through them knows no other way."""
        return [self._stack.enter_context(Relay(each.api)) for each in self._cluster.nodes.values()]

    def start_pods(self, count, network=(), *, busy=True):
        """Each pod gets a new host, and finishes one job. A busy one then stays in its second."""
        command = [sys.executable, "-P", Path(__file__).with_name("application.py")]
        pods = []
        for number in itertools.islice(self._numbers, count):
            host = f"pod-{number}"
            pods.append(Pod(host, self._start(host, command, network, stdin=subprocess.PIPE, stdout=subprocess.PIPE)))
        for pod in pods:
            pod.do("run", self.root)
            if busy:
                pod.begin(self.root)
        return pods

    def start_worker(self, host, network=()):
        """Give a host a scratch disk. Return the disk and its worker's process."""
        disk = self.root.with_name(f"disk-of-{host}")
        disk.mkdir()
        log = disk.with_suffix(".log")
        with log.open("w") as errors:
            process = self._start(host, [*GARBAGETRUCK, "worker", "scratch", "--root", disk], network, stderr=errors)
        until(lambda: "ready:" in log.read_text())
        return disk, process

    def restart_nodes(self, meanwhile):
        """Restart one node after the other, and call `meanwhile` while each is down."""
        for node in self._cluster.nodes:
            with self._all_nodes_up:
                asyncio.run(self._cluster.drain(node))
                meanwhile()
                self._cluster.mend()
            self.check_status()

    def strict_status(self):
        command = [*GARBAGETRUCK, "status", "--strict"]
        return subprocess.run(command, env=environment(self._cluster), capture_output=True, text=True, check=False)

    def check_status(self):
        with self._all_nodes_up:
            status = self.strict_status()
        if status.returncode:
            self.strict_failures += 1
            print(time.strftime("%X"), status.stdout, status.stderr)

    def resources(self):
        """All resources, by the name of their file or folder."""
        return {Path(each.target).name: each for each in self.truck.resources.list()}

    def states(self, paths):
        """The states in which these things are. None stands for those that are not tracked."""
        known = {name: each.state for name, each in self.resources().items()}
        return {known.get(each.name) for each in paths}


def _kill_group(process):
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)


@contextmanager
def running_site(folder):
    if os.geteuid() != 0:
        pytest.skip("only root may mount a disk, and name a host")
    root = folder / "shared"
    root.mkdir()
    handlers = folder / "handlers.toml"
    handlers.write_text(HANDLERS.format(root=root, absent_max=shortened("1d")))
    with ExitStack() as stack:
        mounts = Mounts(folder)
        stack.callback(mounts.take_down)
        mounts.bind(root, root)  # so that a test can make it read-only
        cluster = stack.enter_context(steady_cluster(folder / "cluster", handlers=handlers))
        Line(cluster)("namespace set default --yes", *(f"--{flag}={shortened(wait)}" for flag, wait in WAITS.items()))
        monitor = stack.enter_context(prometheus(folder / "prometheus", cluster))
        truck = stack.enter_context(garbagetruck.connect_sync(cluster.endpoints, timeout=30))
        yield Site(stack, cluster, root, monitor, truck)
