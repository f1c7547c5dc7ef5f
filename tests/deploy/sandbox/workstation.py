"""The sandbox as tests see it: a workstation with Docker, the project's image, and its command."""

import json
import os
import re
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from tests.architecture.checkout import ROOT, committed_paths
from tests.deploy.files import run
from tests.deploy.sandbox import cgroups, downloads, requirements
from tests.deploy.sandbox.desk import open_desk
from tests.deploy.sandbox.keeper import FIRST_ID
from tests.support.waiting import until

REGISTRY = "registry.example.com"
SOURCE = "/usr/src/garbagetruck"
"""The tracked files of the work tree, inside."""
VARIABLES = {
    "HOME": "/home/admin",
    "LANG": "C.UTF-8",
    "PATH": "/opt/garbagetruck/bin:/usr/sbin:/usr/bin:/usr/local/bin:/opt/programs/bin",
}
COMMAND_S_MAX = 900
START_S_MAX = 300
POLL_S = 0.5


class Release(NamedTuple):
    """Paths inside the sandbox."""

    source: str
    command: str


@contextmanager
def empty_sandbox():
    """A sandbox in which nothing runs yet. It is gone when the block ends."""
    requirements.leave_out_unless_met()
    command = [sys.executable, "-m", "tests.deploy.sandbox.keeper", downloads.system()]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    # In a session of its own, the keeper gets no Ctrl-C, and outlives a kill of our process group.
    with subprocess.Popen(command, cwd=ROOT, start_new_session=True, **pipes) as keeper:
        try:
            line = keeper.stdout.readline()
            assert line, "the sandbox did not start: see the standard error"
            yield Sandbox(**json.loads(line))
        finally:
            keeper.communicate(b"\n")
    assert keeper.returncode == 0, "the sandbox was not removed: see the standard error"


@contextmanager
def sandbox_with_image():
    """A sandbox in which Docker runs, and has built the image from the work tree."""
    with empty_sandbox() as sandbox:
        sandbox.start_docker()
        sandbox.build_work_tree()
        yield sandbox


class Sandbox:
    def __init__(self, folder, groups, pid):
        self.folder = Path(folder)
        self.groups = [Path(each) for each in groups]
        self.pid = pid
        self.version = None
        """The tag of the work tree's image."""
        self._releases = {}

    def run(self, *words, input=None, check=True, groups=None):  # noqa: A002 - as in `subprocess.run`
        """Run a command as the sandbox's root, and return its output. With `check=False`, the errors follow."""
        done = self._run(words, input or "", groups)
        if not check:
            return done.stdout + done.stderr
        assert done.returncode == 0, f"{words}\n{done.stdout}{done.stderr}"
        return done.stdout

    def succeeds(self, *words):
        return self._run(words, "", None).returncode == 0

    def start(self, name, *words, groups=None):
        """Start a daemon, which ends with the sandbox. It writes to /var/log/NAME.log."""
        self.run("bash", "/sandbox/daemon.sh", name, *words, groups=groups)

    def wait_for(self, name, *words):
        """Repeat a command until it succeeds. If it never does, show the log of the daemon `name`."""
        try:
            until(lambda: self.succeeds(*words), START_S_MAX, period_s=POLL_S)
        except AssertionError:
            log = self.path(f"/var/log/{name}.log").read_text(errors="replace")
            raise AssertionError(f"{words} did not succeed. The log of {name} ends:\n{log[-5_000:]}") from None

    def path(self, inside):
        """A path of the sandbox, as the test sees it. What the test creates there belongs to nobody: see `give`."""
        return self.folder / "files" / PurePosixPath(inside).relative_to("/")

    def give(self, path, user=0, group=None):
        """Give a file or folder that the test has created to a user of the sandbox."""
        os.chown(path, FIRST_ID + user, FIRST_ID + (user if group is None else group), follow_symlinks=False)

    def owner(self, path):
        """The user and group of a file, as the sandbox sees them."""
        status = path.lstat()
        return status.st_uid - FIRST_ID, status.st_gid - FIRST_ID

    def desk(self):
        """A context manager with the shell of an ordinary user, in a new empty folder."""
        return open_desk(self)

    def entering(self, groups=None):
        """The words before a command that shall run inside. Joining the group fails once the sandbox is gone."""
        variables = [f"{name}={value}" for name, value in VARIABLES.items()]
        nsenter = ["nsenter", f"--target={self.pid}", "--all", "env", "--ignore-environment", *variables]
        return [*cgroups.joining(groups or self.groups), *nsenter]

    def start_docker(self):
        fetched = (downloads.base(), downloads.python(), downloads.programs())
        self.run("bash", "/sandbox/install.sh", *(f"/downloads/{each.name}" for each in fetched))
        self.start("wheels", "python3", "-m", "http.server", "--directory=/srv/wheels", "14080")
        self.start("dockerd", "dockerd")
        self.wait_for("dockerd", "docker", "version")
        self.wait_for("wheels", "bash", "-c", ": < /dev/tcp/10.0.0.1/14080")
        self.run("bash", "/sandbox/base-images.sh")

    def build_work_tree(self):
        names = "\0".join(map(str, committed_paths()))
        run("tar", "--create", "--file", self.path("/tmp/source.tar"), "--null", "-T", "-", input=names, cwd=ROOT)
        self.version = self._build(SOURCE, "/opt/garbagetruck")

    def build_release(self, commit):
        """Build the image of a commit, and tag it with that commit's version. It is not copied to Kubernetes."""
        if commit not in self._releases:
            source = f"/usr/src/garbagetruck-{commit}"
            environment = f"/opt/garbagetruck-{commit}"
            run("git", "archive", "--output", self.path("/tmp/source.tar"), commit, cwd=ROOT)
            self._build(source, environment)
            self._releases[commit] = Release(source, f"{environment}/bin/garbagetruck")
        return self._releases[commit]

    def _build(self, source, environment):
        """Unpack /tmp/source.tar as `source`, build its image, and copy the image's command to `environment`."""
        self.give(self.path("/tmp/source.tar"))
        self.run("mkdir", source)
        self.run("tar", "--extract", "--no-same-owner", "--file=/tmp/source.tar", f"--directory={source}")
        self.run("rm", "/tmp/source.tar")
        dockerfile = self.path(f"{source}/deploy/image/Dockerfile").read_text()
        version = re.search(r'image\.version="(.*?)"', dockerfile)[1]
        assert version != self.version, f"the image of {source} would replace that of the work tree"
        wheels = downloads.wheels(self.path(source))
        self.run("bash", "/sandbox/build.sh", source, version, f"/downloads/{wheels.name}", environment)
        return version

    def _run(self, words, text, groups):
        command = [*self.entering(groups), *map(str, words)]
        return subprocess.run(
            command, input=text, capture_output=True, text=True, check=False, timeout=COMMAND_S_MAX, umask=0o022
        )
