"""Runs the image's steps in root folders of their own and without a network.

Debian 12 with conda-forge's Python stands in for the base image, and is kept in the environment until you delete it.
"""

import json
import os
import shlex
import shutil
import signal
import sys
from contextlib import suppress
from pathlib import Path
from string import Template

import psutil
import pytest

from tests.architecture.checkout import ROOT, committed_paths
from tests.deploy.environments import conda_python
from tests.deploy.files import IMAGE, instructions, run
from tests.programs import leave_out, program
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.deploy, pytest.mark.timeout(1_800)]

BASE = Path(sys.prefix) / "bookworm-3.12.tar"
BASE_IMAGE = "python:3.12-slim-bookworm"


@pytest.fixture(scope="module")
def work(tmp_path_factory):
    """A folder with the committed files in `context`, and the pinned packages in `wheels`."""
    if os.geteuid() != 0:
        leave_out("the rights of root")
    folder = tmp_path_factory.mktemp("image")
    if not BASE.exists():
        run(program("mmdebstrap"), "--variant=apt", "--include=passwd", "bookworm", folder / BASE.name)
        conda_python("3.12", folder / "usr/local", "--relocate-prefix", "/usr/local")
        run(
            "tar", "--append", "--file", folder / BASE.name, "--directory", folder, "./usr/local/bin", "./usr/local/lib"
        )
        shutil.move(folder / BASE.name, BASE)
    download = "-m pip download --no-deps --python-version 3.12 -r requirements.txt -r deploy/requirements-build.txt"
    run(sys.executable, *download.split(), "setuptools", "wheel", "--dest", folder / "wheels", cwd=ROOT)
    (folder / "context").mkdir()
    run("cp", "--archive", "--parents", *committed_paths(), folder / "context", cwd=ROOT)
    yield folder
    shutil.rmtree(folder)


class Stage:
    """A root folder, with the variables and the working folder of its commands."""

    def __init__(self, work, name):
        self.work, self.root, self.folder = work, work / name, Path("/")
        self.variables = {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin"}
        self.root.mkdir()
        run("tar", "--extract", "--numeric-owner", "--exclude=./dev/*", "--file", BASE, "--directory", self.root)

    def path(self, path):
        return self.root / (self.folder / path).relative_to("/")

    def sandbox(self, bind):
        kernel = ("--proc", "/proc", "--dev", "/dev", "--unshare-pid", "--die-with-parent")
        return [program("bwrap"), bind, self.root, "/", *kernel, "--chdir", self.folder]

    def run(self, script):
        command = [*self.sandbox("--bind"), "--unshare-net", "--ro-bind", self.work / "wheels", "/mnt"]
        return run(*command, "sh", "-ec", script, env=self.variables | {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": "/mnt"})

    def apply(self, instruction, argument):
        words = shlex.split(argument)
        match instruction:
            case "RUN":
                self.run(argument)
            case "ENV":
                self.variables |= dict(Template(each).substitute(self.variables).split("=", 1) for each in words)
            case "WORKDIR":
                self.folder /= argument
                self.path(".").mkdir(parents=True)
            case "COPY":
                origin = self.work / (words.pop(0).split("=")[1] if words[0].startswith("--from=") else "context")
                target = self.path(words.pop())
                target.mkdir(parents=True, exist_ok=True)
                for source in (origin / each.lstrip("/") for each in words):
                    run("cp", "--archive", f"{source}/." if source.is_dir() else source, target)
            case _:
                assert instruction in {"LABEL", "USER", "EXPOSE", "STOPSIGNAL", "ENTRYPOINT", "CMD"}

    def container(self, *command, beside=None):
        """The command line of a container with a read-only root. It shares the network of the process `beside`."""
        user, group = IMAGE["USER"].split(":")
        line = [*self.sandbox("--ro-bind"), "--as-pid-1"]
        line = [program("nsenter"), "--net", f"--target={beside}", *line] if beside else [*line, "--unshare-net"]
        for volume in ("/var/lib/garbagetruck", "/srv/uploads"):
            line += ["--bind", self.path(volume), volume]
        return [*line, "setpriv", f"--reuid={user}", f"--regid={group}", "--clear-groups", *command]


@pytest.fixture(scope="module")
def image(work):
    for instruction, argument in instructions("image"):
        if instruction == "FROM":
            base, _, name = argument.partition(" AS ")
            assert base == BASE_IMAGE
            stage = Stage(work, name or "image")
        else:
            stage.apply(instruction, argument)
    return stage


def test_node_in_image_bootstraps_and_cleans(image, tmp_path):
    def call(*command):
        return run(*image.container(*command, beside=node.pid), env=image.variables)

    entry, log, file = json.loads(IMAGE["ENTRYPOINT"]), tmp_path / "log", image.path("/srv/uploads/a")
    serve = image.container(*entry, *json.loads(IMAGE["CMD"]))
    with pytest.raises(AssertionError, match="holds no node"):
        run(*serve, env=image.variables)
    run(*serve, "--bootstrap", "--init-only", env=image.variables)
    with log.open("wb") as output, psutil.Popen(serve, env=image.variables, stderr=output) as sandbox:
        until(sandbox.children)
        (node,) = sandbox.children()
        try:
            until(lambda: '"ready"' in log.read_text())
            assert node.uids().real == 10001
            assert "loopback" in log.read_text()
            file.touch()
            lease = call(*entry, *shlex.split("lease acquire datasets/current --ttl 5m --cleanup file:path=a -o name"))
            sidecar = dict(instructions("sidecar"))
            assert "your program" in call(*json.loads(sidecar["ENTRYPOINT"]), *json.loads(sidecar["CMD"]))
            call(*entry, "lease", "release", lease.strip())
            assert json.loads(call(*entry, "namespace", "get", "-o", "json"))["cleanup"]["grace_ms_min"] == 900_000
            call(*entry, *shlex.split("cleanup now datasets/current --reason trial --yes"))
            until(lambda: not file.exists())
            node.send_signal(signal.Signals[IMAGE["STOPSIGNAL"]])
            assert sandbox.wait(60) == 0
        finally:
            print(log.read_text())
            with suppress(psutil.NoSuchProcess):
                node.kill()
