"""The process that creates a sandbox, and removes it when its own standard input ends.

That input also ends when pytest is killed. If the keeper is killed too, the sandbox's processes and mounts still end
with it, and the next keeper removes the folder and the control groups.

    python -m tests.deploy.sandbox.keeper SYSTEM_TAR

It prints one line of JSON when the sandbox runs.
"""

import fcntl
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path

import psutil

from tests.deploy.sandbox import cgroups
from tests.support.waiting import until

FOLDERS = Path("/var/tmp")
"""Every user can reach it, and it is on a disk."""
PREFIX = "garbagetruck-sandbox-"
FIRST_ID = 1_000_000
"""The user and group that the sandbox's root is outside. All other ids are shifted by as much."""
ID_COUNT = 1_100_000_000
"""Enough for the ids that OpenShift gives to pods."""
REMOVAL_S_MAX = 300


def main(system):
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    _remove_abandoned()
    with _folder_and_groups() as (folder, groups), _running(folder, groups, system) as pid:
        print(json.dumps({"folder": str(folder), "groups": list(map(str, groups)), "pid": pid}), flush=True)
        sys.stdin.readline()


@contextmanager
def _folder_and_groups():
    """A new folder and a control group. The file `groups` names the group, and is locked while the keeper lives."""
    folder = Path(tempfile.mkdtemp(prefix=PREFIX, dir=FOLDERS))
    groups = [parent / folder.name for parent in cgroups.own()]
    with (folder / "groups.new").open("w") as record:
        fcntl.flock(record, fcntl.LOCK_EX)
        print(*groups, sep="\n", file=record, flush=True)
        (folder / "groups.new").rename(folder / "groups")
        try:
            cgroups.create(groups, FIRST_ID)
            yield folder, groups
        finally:
            _remove(folder, groups)


def _remove(folder, groups):
    cgroups.thaw(groups)
    until(lambda: cgroups.try_to_remove(groups), REMOVAL_S_MAX)
    if (folder / "files").exists():  # first, so that the record outlasts an interruption
        shutil.rmtree(folder / "files")
    shutil.rmtree(folder)


def _remove_abandoned():
    """Remove what the sandboxes of killed keepers have left."""
    for folder in FOLDERS.glob(f"{PREFIX}*"):
        with ExitStack() as stack:
            try:
                if folder.lstat().st_uid != os.geteuid():  # anybody can make a folder of this name
                    continue
                record = stack.enter_context((folder / "groups").open())
                fcntl.flock(record, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except FileNotFoundError, BlockingIOError:
                continue
            if (folder / "groups").exists():  # its keeper may have finished just now
                _remove(folder, [Path(line) for line in record.read().splitlines()])


@contextmanager
def _running(folder, groups, system):
    """Boot the sandbox, and yield the pid of its first process. The kernel ends all others when that one ends."""
    files = folder / "files"
    shutil.copytree(Path(__file__).with_name("inside"), files / "sandbox")
    for path in (files, *files.rglob("*")):
        os.chown(path, FIRST_ID, FIRST_ID)
        path.chmod(0o755)
    os.chown(folder, -1, FIRST_ID)
    folder.chmod(0o710)
    namespaces = ("--mount", "--net", "--ipc", "--uts", "--pid", "--cgroup", "--kill-child")
    with _user_namespace() as holder:
        command = [*cgroups.joining(groups), "nsenter", f"--target={holder}", "--user", "unshare", *namespaces]
        boot = subprocess.Popen(
            [*command, "bash", "sandbox/boot.sh", system],
            cwd=files,
            env={"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"},
            umask=0o022,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        try:
            assert boot.stdout.readline() == b"ready\n", "the sandbox did not boot"
            (first,) = psutil.Process(boot.pid).children()
            yield first.pid
        finally:
            boot.stdin.close()
            until(lambda: _has_ended(boot, groups), REMOVAL_S_MAX)


def _has_ended(boot, groups):
    cgroups.thaw(groups)
    return boot.poll() is not None


@contextmanager
def _user_namespace():
    """Yield the pid of a process in a new user namespace, which has none of this machine's usual ids."""
    command = ["unshare", "--user", "sh", "-c", "echo && read -r _"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline(), "the machine refuses a user namespace"
        for name in ("uid_map", "gid_map"):
            Path(f"/proc/{holder.pid}/{name}").write_text(f"0 {FIRST_ID} {ID_COUNT}")
        yield holder.pid


if __name__ == "__main__":
    main(sys.argv[1])
