"""In a pod, both clients name the field of the manifest that keeps them from using a root."""

import os
import re
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from garbagetruck.base.hosts import HOST_FILE
from garbagetruck.base.pods import MOUNT_LIKE_NODES, POD_VARIABLE
from garbagetruck.base.roots import HANDLER_FILE
from tests.end_to_end.apps import refuses
from tests.support.pods import API_SERVER, NOT_IN_A_POD
from tests.support.users import ANN, BOB, needs_root

pytestmark = needs_root

GROUP = 61_100


@pytest.fixture
def pod(new_app, variables):
    """Starts a program with mounts of its own. Each argument is a command of the shell that runs there first."""
    own_mounts = ("unshare", "--mount", "--propagation", "private")
    if subprocess.run([*own_mounts, "true"], check=False, capture_output=True).returncode:
        pytest.skip("mounting is not allowed here")

    @contextmanager
    def running(*commands, user=0):
        script = "; ".join((*commands, f"export {POD_VARIABLE}={API_SERVER}", 'exec "$@"'))
        with new_app(*own_mounts, "sh", "-ec", script, "-") as app:
            if user:
                app.use("/").leave()  # it loads what it needs first
                app.become(user, user)
            yield app

    return running


@pytest.fixture
def workers_root():
    """The root of a worker that runs as Ann. Everybody can reach it, unlike pytest's folders."""
    with tempfile.TemporaryDirectory() as name:
        root = Path(name).resolve()
        (root / HOST_FILE).write_text(f"web-{root.stat().st_ino:016x}")
        (root / HANDLER_FILE).write_text("host")
        os.chown(root / HANDLER_FILE, ANN, GROUP)
        root.chmod(0o755)
        yield root


def volume(path, options="rw"):
    return f"mount --bind {path} {path}; mount -o remount,bind,{options} {path}"


def is_told(remedy, call, *arguments):
    assert not re.search(NOT_IN_A_POD, refuses(re.escape(remedy), call, *arguments))


def test_root_that_the_container_lacks(pod, node):
    """An `emptyDir`, or another claim, looks the same."""
    with pod(f"mount -t tmpfs none {node.files}") as app:
        for arguments in ((), (node.files,)):
            refuses(re.escape(MOUNT_LIKE_NODES), app.temp_dir, *arguments)
        (node.files / "report").touch()
        refuses(re.escape(MOUNT_LIKE_NODES), app.use, node.files / "report")
        (node.files / "report").unlink()


def test_sub_path_that_hides_the_root(pod, node, folder, tmp_path):
    (folder / "report").touch()
    with pod(f"mount --bind {folder} {tmp_path}", f"mount -t tmpfs none {node.files}") as app:
        refuses(re.escape(MOUNT_LIKE_NODES), app.temp_file, tmp_path)
        refuses("^NOT_PROTECTED .*mount the whole root", app.use, tmp_path / "report")


def test_read_only_volume(pod, node):
    with pod(volume(node.files, "ro")) as app:
        refuses(f"^EROFS .*the volume at {node.files} is read-only; remove `readOnly`", app.temp_dir)
    with pod(volume(node.flat, "ro")) as app, app.temp_file() as file:
        refuses("^EROFS .*remove `readOnly`", file.keep_as, node.flat / "result")


def test_full_volume(pod, workers_root, tmp_path):
    full = f"mount -t tmpfs -o nr_inodes=3 none {tmp_path}; cp {workers_root}/.garbagetruck-* {tmp_path}"
    with pod(full) as app:
        refuses("^ENOSPC .*`spec.resources.requests.storage`", app.temp_file, tmp_path)


def test_another_user_than_the_cleaner(pod, workers_root):
    (own := workers_root / "own").mkdir(0o755)
    os.chown(own, BOB, BOB)
    with pod(user=BOB) as app:
        for call in (app.temp_dir, app.temp_file):
            is_told(f"set this container's `securityContext.runAsUser: {ANN}`", call, own)


@pytest.mark.parametrize(
    ("mode", "remedy"),
    [
        (0o2770, f"add {GROUP} to the pod's `securityContext.supplementalGroups`"),
        (0o2775, f"add {GROUP} to the pod's `securityContext.supplementalGroups`"),
        (0o755, f"set `securityContext.runAsUser: {ANN}`, or `securityContext.fsGroup`"),
    ],
)
def test_folder_that_is_closed_to_the_pod(pod, workers_root, mode, remedy):
    os.chown(workers_root, ANN, GROUP)
    workers_root.chmod(mode)
    with pod(volume(workers_root), user=BOB) as app:
        is_told(remedy, app.temp_file, workers_root)


def test_secret_without_the_key(pod, tmp_path, monkeypatch):
    monkeypatch.delenv("GARBAGETRUCK_TOKEN")
    monkeypatch.setenv("GARBAGETRUCK_TOKEN_FILE", str(tmp_path / "missing"))
    with pod() as app:
        is_told("a Secret or ConfigMap in the container's `volumeMounts` has this key", app.temp_file)
