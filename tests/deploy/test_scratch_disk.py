"""The deployments of a worker pass their tools' checks, and their commands clean a scratch disk."""

import json
import os
import re
import secrets
import signal
import subprocess
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
import yaml

from garbagetruck import __version__
from garbagetruck.cluster.config.executor import ExecutorSettings
from tests.architecture.checkout import ROOT
from tests.cluster_fixtures.pages import Reader, blocks
from tests.cluster_fixtures.ports import free_base_port
from tests.deploy.control_plane import ControlPlane
from tests.deploy.files import DEPLOY, run
from tests.programs import program

PAGE = "docs/operations/deploy/scratch-disk.md"
DAEMON_SET, APPLICATION = DEPLOY / "worker/daemonset.yaml", DEPLOY / "worker/application.yaml"
UNIT = DEPLOY / "worker/garbagetruck-scratch.service"
SERVICE = dict(re.findall(r"^(\w+)=(.*)", UNIT.read_text(), re.MULTILINE))
WORKER_POD = yaml.safe_load(DAEMON_SET.read_text())["spec"]["template"]["spec"]
APPLICATION_POD = yaml.safe_load(APPLICATION.read_text())["spec"]
COMMANDS = {block.heading: block.commands for block in blocks(PAGE)}
RENDER = '#!/bin/sh\nmkdir -p "$TMPDIR/frames" && echo rendered\n'
PATIENCE_S = 60


def test_image_version_and_stop_timeouts_are_right():
    for container in WORKER_POD["initContainers"] + WORKER_POD["containers"]:
        assert container["image"].endswith(f":{__version__}")
    needed_s = ExecutorSettings().attempt_timeout_ms / 1_000 + 10
    assert min(WORKER_POD["terminationGracePeriodSeconds"], int(SERVICE["TimeoutStopSec"])) > needed_s


def test_folder_is_given_to_the_user_of_worker_and_jobs():
    owners = {"{runAsUser}:{runAsGroup}".format(**pod["securityContext"]) for pod in (WORKER_POD, APPLICATION_POD)}
    assert owners == {WORKER_POD["initContainers"][0]["command"][-1]}


@pytest.mark.long
@pytest.mark.deploy
def test_the_unit_is_valid_and_hardened(tmp_path):
    copy = tmp_path / UNIT.name
    copy.write_text(UNIT.read_text().replace(SERVICE["ExecStart"].split()[0], str(program("garbagetruck"))))
    verify = [program("systemd-analyze"), "verify", "--man=no", copy]
    assert UNIT.name not in subprocess.check_output(verify, stderr=subprocess.STDOUT, text=True)  # not even a warning
    run(program("systemd-analyze"), "security", "--offline=true", "--threshold=20", copy)


@pytest.mark.long
@pytest.mark.deploy
@pytest.mark.parametrize("version", ["1.29", "1.37"])
def test_the_objects_are_valid(version):
    for file in (DAEMON_SET, APPLICATION):
        assert "passed" in run(program("kubernetes-validate"), "--strict", "--kubernetes-version", version, file)


@pytest.mark.long
@pytest.mark.deploy
@pytest.mark.timeout(300)
def test_only_host_path_and_first_step_are_unrestricted(tmp_path):
    with ControlPlane(tmp_path / "kubernetes") as plane:
        plane.kubectl("label", "namespace", "default", "pod-security.kubernetes.io/warn=restricted")
        objections = []
        for file in (DAEMON_SET, APPLICATION):
            words = [program("kubectl"), "apply", "--filename", file]
            said = subprocess.check_output(words, env=plane.variables, stderr=subprocess.STDOUT, text=True)
            objections += re.findall(r'would violate PodSecurity "restricted:latest": (.*)', said)
    of_worker, of_application = objections
    assert of_application == 'restricted volume types (volume "scratch" uses restricted volume type "hostPath")'
    assert of_application in of_worker
    assert set(re.findall(r'container "(\w+)"', of_worker)) == {"prepare"}


def of_container(pod):
    """Its arguments and variables."""
    (container,) = pod["containers"]
    variables = {each["name"]: each.get("value", secrets.token_hex(8)) for each in container["env"]}
    return [re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], each) for each in container["args"]], variables


def of_unit():
    variables = dict(re.findall(r"^Environment=(\w+)=(.*)", UNIT.read_text(), re.MULTILINE))
    return SERVICE["ExecStart"].split()[1:], variables


@contextmanager
def process(*arguments, **options):
    with subprocess.Popen([program("garbagetruck"), *arguments], text=True, **options) as started:
        try:
            yield started
        finally:
            started.terminate()


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """The operator's folder, and the TLS endpoints of a cluster that was prepared as the page says."""
    desk, base = tmp_path_factory.mktemp("desk"), free_base_port(3)
    endpoints = ",".join(f"127.0.0.1:{base + 300 + number}" for number in (1, 2, 3))
    (desk / "handlers.toml").write_text(re.search(r"```toml\n(.*?)```", (ROOT / PAGE).read_text(), re.DOTALL)[1])
    Reader(desk, endpoints).run(*COMMANDS["Prepare the cluster"])
    flags = f"--data-dir cluster --base-port {base} --tls --grants grants.toml --handlers handlers.toml"
    with process("up", *flags.split(), cwd=desk, stdout=subprocess.PIPE) as up:
        assert up.stdout.readline().startswith("ready")
        (desk / "api-ca.pem").symlink_to("cluster/tls/api-ca.pem")
        (desk / "app.token").symlink_to("render.token")
        yield desk, endpoints


@pytest.fixture
def short_path():
    """Short enough for sockets in TMPDIR, which pytest's own folders are not."""
    with tempfile.TemporaryDirectory() as folder:
        yield Path(folder)


@pytest.mark.long
@pytest.mark.parametrize("worker", [of_container(WORKER_POD), of_unit()], ids=["DaemonSet", "systemd"])
def test_worker_removes_folder_of_ended_app(worker, site, short_path):
    (desk, endpoints), scratch = site, short_path / "scratch"
    scratch.mkdir()
    (short_path / "render").write_text(RENDER)
    (short_path / "render").chmod(0o700)

    def local(text):
        return re.sub(r"^/etc/[\w-]+", str(desk), text).replace("/var/scratch", str(scratch))

    def start(arguments, variables):
        here = {
            "GARBAGETRUCK_ENDPOINTS": endpoints,
            "GARBAGETRUCK_TIMEOUT": "30s",
            "PATH": f"{short_path}:{os.defpath}",
        }
        variables = {name: local(value) for name, value in variables.items()} | here
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        return stack.enter_context(process(*map(local, arguments), env=variables, **pipes))

    with ExitStack() as stack:
        assert start(*of_container(APPLICATION_POD)).wait(PATIENCE_S) == 1, "it fails until the worker has started"
        cleaner = start(*worker)
        assert cleaner.stderr.readline().startswith("ready")
        application = start(*of_container(APPLICATION_POD))
        assert (application.communicate(timeout=PATIENCE_S), application.returncode) == (("rendered\n", ""), 0)
        assert cleaner.stdout.readline().startswith("deleted")
        assert list(scratch.glob("[!.]*")) == []
        reader = Reader(desk, endpoints, {"/var/scratch": str(scratch)}, GARBAGETRUCK_TLS_AUTHORITY="api-ca.pem")
        reader.run(*COMMANDS["Lease on a host"])
        assert cleaner.stdout.readline().startswith("deleted")
        arguments, variables = ["handler", "list", "-o", "json"], of_container(APPLICATION_POD)[1]
        listed = json.loads(start(arguments, variables).communicate(timeout=PATIENCE_S)[0])["handlers"]
        assert {each["worker_count"] for each in listed} == {None}, "a part of the cluster sees no false zero"
        cleaner.send_signal(signal.Signals[SERVICE["KillSignal"]])
        assert cleaner.wait(int(SERVICE["TimeoutStopSec"])) == 0
