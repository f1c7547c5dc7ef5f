"""The sandbox has no way out, leaves nothing behind, and gives tests what its fixtures promise."""

import json
import os
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from tests.architecture.checkout import ROOT
from tests.deploy.sandbox import downloads, requirements
from tests.deploy.sandbox.workstation import REGISTRY, Sandbox, empty_sandbox
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.deploy, pytest.mark.sandbox, pytest.mark.timeout(1_800)]

OTHER_TEST_RUN = """
import json, signal
from tests.deploy.sandbox.workstation import empty_sandbox

with empty_sandbox() as sandbox:
    print(json.dumps([str(sandbox.folder), list(map(str, sandbox.groups)), sandbox.pid]), flush=True)
    signal.pause()
"""
STATEFUL_SET = """
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: trial }
spec:
  selector: { matchLabels: { app: trial } }
  template:
    metadata: { labels: { app: trial } }
    spec:
      securityContext: { runAsNonRoot: true, runAsUser: 1234, fsGroup: 33, seccompProfile: { type: RuntimeDefault } }
      containers:
        - name: trial
          image: IMAGE
          command: [sleep, infinity]
          securityContext: { allowPrivilegeEscalation: false, capabilities: { drop: [ALL] } }
          volumeMounts: [{ name: data, mountPath: /data }, { name: uploads, mountPath: /srv/uploads }]
      volumes: [{ name: uploads, persistentVolumeClaim: { claimName: uploads } }]
  volumeClaimTemplates:
    - metadata: { name: data }
      spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 10Gi } } }
"""
ASK_DATABASE = """
import asyncio, asyncpg, ssl, sys

async def main(password, authority):
    tls = ssl.create_default_context(cadata=authority)
    connection = await asyncpg.connect("postgresql://garbagetruck@db.example.com", password=password, ssl=tls)
    print(await connection.fetchval("SELECT current_database()"))

asyncio.run(main(*sys.argv[1:]))
"""


def start_daemon(sandbox):
    """Start a process in a control group below the sandbox's, as a container has one. Return all processes."""
    sandbox.start("trial", "sleep", "infinity")
    sandbox.run("sh", "-ec", "cd /sys/fs/cgroup/freezer; mkdir trial; cat /run/trial.pid > trial/cgroup.procs")
    first = psutil.Process(sandbox.pid)
    return [first, *first.children(recursive=True)]


def remains(sandbox, processes):
    """What is left of a sandbox."""
    paths = [path for path in (sandbox.folder, *sandbox.groups) if path.exists()]
    mounts = [line for line in Path("/proc/self/mounts").read_text().splitlines() if sandbox.folder.name in line]
    return paths + mounts + [each for each in processes if each.is_running()]


@contextmanager
def other_test_run():
    """A process that holds a sandbox, and that sandbox."""
    requirements.leave_out_unless_met()
    downloads.system()
    command = [sys.executable, "-c", OTHER_TEST_RUN]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, start_new_session=True) as process:
        try:
            yield process, Sandbox(*json.loads(process.stdout.readline()))
        finally:
            process.kill()


def test_failed_test_leaves_nothing_behind():
    with pytest.raises(ZeroDivisionError), empty_sandbox() as sandbox:  # noqa: PT012 - the block is the subject
        processes = start_daemon(sandbox)
        sandbox.run("sh", "-c", "echo FROZEN > /sys/fs/cgroup/freezer/trial/freezer.state")
        raise ZeroDivisionError
    assert remains(sandbox, processes) == []


@pytest.mark.parametrize("ending", [signal.SIGINT, signal.SIGKILL], ids=["interrupted", "killed"])
def test_ended_test_run_leaves_nothing_behind(ending):
    with other_test_run() as (process, sandbox):
        processes = start_daemon(sandbox)
        os.killpg(process.pid, ending)
        until(lambda: not remains(sandbox, processes))


def test_next_sandbox_removes_only_that_of_a_killed_keeper():
    with empty_sandbox() as living, other_test_run() as (process, abandoned):
        processes = start_daemon(abandoned)
        (keeper,) = psutil.Process(process.pid).children()
        keeper.kill()
        until(lambda: not any(each.is_running() for each in processes))
        with empty_sandbox():
            until(lambda: not remains(abandoned, processes))
        assert living.run("hostname") == "desk\n"


def test_sandbox_has_no_route_out(sandbox, kubernetes):
    for name in ("user", "net", "mnt", "pid", "ipc", "uts", "cgroup"):
        assert Path(f"/proc/{sandbox.pid}/ns/{name}").readlink() != Path(f"/proc/self/ns/{name}").readlink()
    assert psutil.Process(sandbox.pid).uids().real != 0

    routes = json.loads(sandbox.run("ip", "-json", "route", "show", "table", "all"))
    assert [each for each in routes if each["dst"] == "default"] == []

    links = json.loads(sandbox.run("ip", "-json", "-details", "link", "show", "up"))
    kinds = {each["ifname"]: each.get("linkinfo", {}).get("info_kind") for each in links}
    assert {name for name, kind in kinds.items() if kind not in {"bridge", "veth"}} == {"lo"}
    # Each cable ends at a host. Docker's containers add more, but none runs now.
    hosts = {each["id"]: each.get("name") for each in json.loads(sandbox.run("ip", "-json", "netns", "list"))}
    ends = [hosts.get(each["link_netnsid"]) for each in links if kinds[each["ifname"]] == "veth"]
    assert ends == list(kubernetes.hosts)


def test_desk_is_unprivileged_and_ends_its_jobs(sandbox):
    with sandbox.desk() as desk:
        assert desk.type("id --user").strip() == "1000"
        assert list(desk.folder.iterdir()) == []
        assert sandbox.version in desk.type("garbagetruck --version")
        desk.type("docker version && helm version && jq --version && psql --version")
        desk.type("false  # exits 1")
        desk.type("setsid sh -c 'echo started; exec sleep 12345' &", "started")
        until(lambda: sandbox.succeeds("pgrep", "--full", "^sleep 12345"))
    assert not sandbox.succeeds("pgrep", "--full", "^sleep 12345")


def test_each_host_has_its_own_scratch_disk(kubernetes):
    kubernetes.on("k1", "mkdir", "/var/scratch")
    kubernetes.on("k2", "test", "!", "-e", "/var/scratch")
    kubernetes.on("k1", "rmdir", "/var/scratch")


def test_unplugged_host_comes_back(sandbox, kubernetes):
    ask_kubelet = ("kubectl", "get", "--raw=/api/v1/nodes/k1/proxy/healthz", "--request-timeout=10s")
    with kubernetes.unplugged("k1"):
        assert not sandbox.succeeds(*ask_kubelet)
    until(lambda: sandbox.succeeds(*ask_kubelet))


@pytest.mark.parametrize("turn", ["first", "again"])
def test_pod_finds_fresh_volumes_and_a_database(sandbox, kubernetes, turn):
    def kubectl(*words, **options):
        return sandbox.run("kubectl", "--namespace=apps", *words, **options)

    image = f"{REGISTRY}/garbagetruck:{sandbox.version}"
    with kubernetes.namespace("apps") as namespace, kubernetes.postgres() as database:
        assert "violates PodSecurity" in kubectl("run", "unrestricted", f"--image={image}", check=False)
        kubectl("create", "--filename=-", input=STATEFUL_SET.replace("IMAGE", image))
        kubectl("rollout", "status", "statefulset/trial", "--timeout=300s")
        assert kubectl("exec", "trial-0", "--", "find", "/data", "/srv/uploads", "-mindepth", "1") == ""
        kubectl("exec", "trial-0", "--", "touch", "/data/a", "/srv/uploads/a")
        assert sandbox.owner(namespace.uploads / "a") == (1234, 33)
        answer = kubectl("exec", "trial-0", "--", "python", "-c", ASK_DATABASE, database.password, database.authority)
        assert answer == "garbagetruck\n"
    assert list(sandbox.path("/srv/volumes").iterdir()) == []
