"""Real processes of two ordinary users share the root of a worker that runs as root."""

import os
import re
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

import garbagetruck
from garbagetruck.base.roots import ID_FILE
from garbagetruck.client import Brake, CleanupSettings
from tests.cluster_fixtures.command_line import GARBAGETRUCK, environment
from tests.cluster_fixtures.local import LocalCluster
from tests.programs import program
from tests.support.users import ANN, BOB, as_user, needs_root, state_of
from tests.support.waiting import until

pytestmark = [pytest.mark.long, needs_root]

FILL = """
    cd "$TMPDIR"; mkdir -p private/fixed sticky; touch private/fixed/a sticky/b
    chmod 1777 sticky; chmod 500 private/fixed; chmod 0 private; pwd; read -r _ || true
"""
"""Fills a folder, names it, and waits for the end of its input."""
PYTHON = """
import garbagetruck, os, subprocess, sys
with garbagetruck.temp_dir(sys.argv[1], ttl=2) as work:
    subprocess.run(["sh", "-ec", sys.argv[2]], env=os.environ | {"TMPDIR": str(work)}, check=True)
"""
NODE = """
const [, dir, script] = process.argv;
require("garbagetruck-cluster").tempDir(dir, { ttlMs: 2000 }, async (work) => {
  const options = { env: { ...process.env, TMPDIR: `${work}` }, stdio: "inherit" };
  await require("events").once(require("child_process").spawn("sh", ["-ec", script], options), "exit");
});
"""
SWAPPER = """
import os, sys
from contextlib import suppress
own, canary, away = sys.argv[1:]
for line in sys.stdin:
    for folder in range(60):
        os.makedirs(f"{own}/{line.strip()}/{folder}/deep")
        for name in ("deep/secret", *range(10)):
            open(f"{own}/{line.strip()}/{folder}/{name}", "w").close()
    job = f"/proc/self/fd/{os.open(f'{own}/{line.strip()}', os.O_PATH)}"
    print("made", flush=True)
    while ".garbagetruck-" not in os.readlink(job):  # the cleanup begins with a rename
        pass
    for folder in range(60):
        with suppress(OSError):  # the worker was faster
            os.rename(f"{job}/{folder}", f"{away}/{os.getuid()}-{line.strip()}-{folder}")
            os.symlink(canary, f"{job}/{folder}")
"""
RACES_MIN = 5
"""So often, for each user, the worker must find a link where it has just listed a folder."""


@pytest.fixture(scope="module")
def cluster():
    """Not in pytest's folder, which other users cannot enter."""
    with (
        tempfile.TemporaryDirectory() as folder,
        LocalCluster(Path(folder).resolve() / "up", nodes=1, environ={"GARBAGETRUCK_ACCESS_INSECURE": "true"}) as local,
    ):
        for each in (local.folder.parent, local.folder):
            each.chmod(0o755)
        with garbagetruck.connect_sync(local.endpoints, timeout=30) as local.truck:
            local.truck.namespaces.set(brake=Brake(enabled=False), cleanup=CleanupSettings(grace_ms_min=0))
            local.truck.cleanups.set_fleet_brake(enabled=False)
            yield local


@pytest.fixture
def folder(cluster):
    made = Path(tempfile.mkdtemp(dir=cluster.folder.parent))
    made.chmod(0o755)
    return made


@pytest.fixture
def start(cluster):
    """Starts a process in a group of its own."""

    def kill(process):
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)

    def started(command, **options):
        variables = environment(cluster) | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        options = {"env": variables, "cwd": "/", "text": True, "bufsize": 1, "start_new_session": True} | options
        process = stack.enter_context(subprocess.Popen(command, **pipes, **options))
        stack.callback(kill, process)
        return process

    with ExitStack() as stack:
        yield started


@pytest.fixture
def block(start, request):
    """Starts a user's block, which runs `FILL`."""

    def started(kind, user, root):
        if kind == "node":
            modules = request.getfixturevalue("node_project") / "node_modules"
            command = ["env", f"NODE_PATH={modules}", program("node"), "-e", NODE, root, FILL]
            shown = [(modules, modules)]
        elif kind == "python":
            command, shown = [sys.executable, "-c", PYTHON, root, FILL], []
        else:
            command, shown = [*GARBAGETRUCK, "run", "--ttl=2s", "--dir", root, "--", "sh", "-ec", FILL], []
        return start(as_user(user, command, [*shown, *started.shown]))

    started.shown = []
    return started


def public(folder, mode=0o1777):
    folder.mkdir()
    folder.chmod(mode)
    return folder


def serve(start, root, *flags):
    worker = start([*GARBAGETRUCK, "worker", "host", "--root", root, *flags], umask=0o077)
    assert (said := worker.stderr.readline()).startswith("ready"), said
    return worker


def made_by(process):
    line = process.stdout.readline()
    assert line, process.stderr.read()
    return Path(line.strip())


@pytest.mark.parametrize("kind", ["node", "run"])
def test_folders_of_two_users_go_after_the_block_and_after_a_kill(start, block, folder, kind):
    serve(start, root := public(folder / "root"))
    assert start(as_user(BOB, ["mkfifo", "-m", "600", root / ID_FILE])).wait() == 0, "that keeps nobody out"
    ending, killed = block(kind, ANN, root), block(kind, BOB, root)
    made = [made_by(ending), made_by(killed)]
    assert [(each.parent, each.stat().st_uid) for each in made] == [(root, ANN), (root, BOB)]
    os.killpg(killed.pid, signal.SIGKILL)
    assert (ending.communicate("")[0], ending.returncode) == ("", 0)
    until(lambda: [each for each in root.iterdir() if each.is_dir()] == [], 60)


@pytest.mark.parametrize("owner", [0, ANN], ids=["sticky", "of a user"])
def test_folders_are_swapped_for_links_during_cleanups(cluster, start, folder, owner):
    root, away = public(folder / "root", 0o777 if owner else 0o1777), public(folder / "away")
    os.chown(root, owner, owner)
    (folder / "canary/deep").mkdir(0o500, parents=True)
    for name in ("deep/secret", *range(10)):
        (folder / f"canary/{name}").write_text("alive")
    before, worker = state_of(folder / "canary"), serve(start, root)
    users = {
        user: start(as_user(user, [sys.executable, "-c", SWAPPER, root / str(user), folder / "canary", away]))
        for user in (ANN, BOB)
    }
    races = dict.fromkeys(users, 0)
    for job in range(200):
        user = min(races, key=races.get)
        if races[user] >= RACES_MIN:
            break
        users[user].stdin.write(f"{job}\n")
        assert users[user].stdout.readline() == "made\n", users[user].stderr.read()
        cleanup = garbagetruck.Cleanup("host", host=garbagetruck.host_id(root), path=f"{user}/{job}")
        cluster.truck.release(cluster.truck.acquire(f"{root}/{job}", ttl=60, cleanup=cleanup))
        races[user] += "is a symbolic link" in next(line for line in worker.stdout if f" {user}/{job} " in line)
    assert min(races.values()) >= RACES_MIN
    assert (state_of(folder / "canary"), worker.poll()) == (before, None)
    assert list(away.glob("*/deep/secret")), "what was moved out in time is still there"


@pytest.mark.parametrize("kind", ["python", "node"])
def test_refusal_prints_a_command_that_works(start, block, folder, kind):
    """The refused root belongs to the worker of another user."""
    block.shown = [(public(folder / "tmp"), "/var/tmp")]
    theirs = public(folder / "root")
    worker = start(as_user(BOB, [*GARBAGETRUCK, "worker", "host", "--root", theirs]), umask=0o077)
    assert worker.stderr.readline().startswith("ready")
    refusal = block(kind, ANN, theirs).communicate("")[1]
    assert f"could not delete the private folders of user {ANN}" in refusal, refusal
    command, root = re.search(r"`(.+?)` running, and use the folder ([\w/-]+)", refusal).groups()
    own = start(as_user(ANN, ["env", "--unset=GARBAGETRUCK_ENDPOINTS", "sh", "-c", command], block.shown))
    assert (said := own.stderr.readline()).startswith("ready"), said
    again = block(kind, ANN, root)
    made = folder / "tmp" / made_by(again).relative_to(Path(root).parent)
    assert made.is_dir()
    again.communicate("")
    until(lambda: not any(each.is_dir() for each in made.parent.iterdir()), 60)


@pytest.mark.parametrize("kind", ["run", "node"])
def test_closed_root_is_named_with_the_command(cluster, block, kind):
    cluster.files.chmod(0o700)
    refusal = block(kind, ANN, cluster.files).communicate("")[1]
    assert f"this user has no permission to enter {cluster.files}; keep `install" in refusal, refusal


def test_run_explains_a_root_that_it_cannot_write(start, block, folder):
    serve(start, root := public(folder / "root", 0o755))
    refusal = block("run", ANN, root).communicate("")[1]
    assert "Permission denied" in refusal
    assert "Traceback" not in refusal


def test_ordinary_worker_reads_its_host_id_through_a_link(start, folder):
    root = public(folder / "root")
    (folder / "id").write_text("pod-0123456789abcdef\n")
    (root / ".garbagetruck-host").symlink_to(folder / "id")
    os.lchown(root / ".garbagetruck-host", BOB, BOB)
    worker = start(as_user(BOB, [*GARBAGETRUCK, "worker", "host", "--root", root]))
    assert "as host pod-0123456789abcdef" in worker.stderr.readline()
