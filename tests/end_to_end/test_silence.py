"""I18 on real processes: a silent holder is waited for, the kernel is asked, and what is still written stays."""

import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import textwrap
import time
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import urlencode
from urllib.request import urlopen

import psutil
import pytest
from typer.testing import CliRunner

import garbagetruck
from garbagetruck.cli.app import app
from garbagetruck.client import Brake, CleanupSettings
from garbagetruck.cluster.handlers.file.uses import STILL_WRITTEN, WRITTEN_AFTER_RELEASE
from garbagetruck.cluster.handlers.witnesses import Locked
from tests.cluster_fixtures.local import LocalCluster
from tests.programs import program
from tests.support.applications import running
from tests.support.sizes import long_except
from tests.support.users import ANN, as_user, needs_root
from tests.support.waiting import eventually, until

GARBAGETRUCK = Path(sys.executable).with_name("garbagetruck")
HASTY = "hasty"
"""A namespace without a silence wait, in which only the lock is left."""
BLOCK = """
import os, signal, sys, time, garbagetruck
from garbagetruck.client.connection.connection import Connection
from garbagetruck.client.errors import SessionNotFound
from garbagetruck.client.session import stream

def stop_thread():
    async def hang():
        time.sleep(3600)
    block._state.leasing.caller.connection.run_blocking(hang())

def hear_no_such_session():
    async def refuse(*_, **__):
        raise SessionNotFound("no such session", reason="SESSION_NOT_FOUND")
    Connection.call = refuse

def leave_to_daemon(leave):
    for _ in range(2):
        if os.fork():
            leave(0)

{before}
with (block := garbagetruck.temp_dir(ttl=1)) as work:
    (work / "file").touch()
    print(work, flush=True)
    {within}
    signal.pause()
"""
NO_STREAM = "stream.Stream._may_open = lambda _: False"
BREAKS = {
    "stopped": (NO_STREAM, "os.kill(os.getpid(), signal.SIGSTOP)"),
    "thread_stopped": (NO_STREAM, "stop_thread()"),
    "no_such_session": (NO_STREAM, "hear_no_such_session()"),
    "exec": ("", "os.execvp('sleep', ['sleep', '3600'])"),
    "daemon": (NO_STREAM, "leave_to_daemon(os._exit)"),
    "daemon_after_sys_exit": ("", "leave_to_daemon(sys.exit)"),
}
"""What a program does before its block, and within it."""


class Scene(ExitStack):
    def __init__(self, cluster, operator):
        super().__init__()
        self.cluster, self.operator = cluster, operator

    def variables(self, namespace):
        return os.environ | {"GARBAGETRUCK_ENDPOINTS": self.cluster.endpoints, "GARBAGETRUCK_NAMESPACE": namespace}

    def start(self, *command, namespace=HASTY, stdin=subprocess.DEVNULL, **variables):
        """Return the process, and the path that it prints."""
        variables = self.variables(namespace) | {"GARBAGETRUCK_DIR": str(self.cluster.files)} | variables
        process = self.enter_context(running(*command, env=variables, stdin=stdin, stdout=subprocess.PIPE, text=True))
        return process, Path(process.stdout.readline().strip())

    def block(self, before="", within="", **options):
        return self.start(*python(BLOCK.format(before=before, within=within)), **options)

    def command(self, line, namespace=HASTY):
        """What a command line prints."""
        words = shlex.split(line.removeprefix("garbagetruck "))
        return " ".join(CliRunner(env=self.variables(namespace)).invoke(app, words).output.split())

    def until_put_off(self, thing, because, namespace=HASTY):
        """Wait until the thing has no lease, and its cleanup has been put off for this reason."""
        truck = self.operator.in_namespace(namespace)

        def is_put_off():
            assert thing.exists(), "it was deleted"
            return because in str(truck.resources.explain(str(thing)))

        until(is_put_off)

    def until_locked(self, thing):
        self.until_put_off(thing, str(Locked()))
        assert (thing / "file").exists()


def python(source):
    return sys.executable, "-c", textwrap.dedent(source)


def goes_with(process, thing):
    os.killpg(process.pid, signal.SIGKILL)
    until(lambda: not thing.exists())


@pytest.fixture(scope="module")
def served():
    """Not in pytest's folder, which other users cannot enter."""
    with (
        tempfile.TemporaryDirectory() as folder,
        LocalCluster(
            Path(folder).resolve() / "up", nodes=1, environ={"GARBAGETRUCK_ACCESS_INSECURE": "true"}
        ) as cluster,
        garbagetruck.connect_sync(cluster.endpoints, timeout=30) as operator,
    ):
        for name in ("default", HASTY):
            operator.namespaces.set(name, cleanup=CleanupSettings(grace_ms_min=0), brake=Brake(enabled=False))
        assert "revision" in Scene(cluster, operator).command(f"namespace set {HASTY} --silence-wait 0")
        operator.cleanups.set_fleet_brake(enabled=False)
        for each, mode in ((Path(folder), 0o755), (cluster.folder, 0o755), (cluster.files, 0o1777)):
            each.chmod(mode)
        yield cluster, operator


@pytest.fixture
def scene(served):
    with Scene(*served) as made:
        yield made


# -- A silent holder is waited for -------------------------------------------------------------------------------------


@pytest.mark.long
def test_i18_printed_command_ends_the_wait_for_a_dead_machine(scene):
    process, work = scene.block(within="os.kill(os.getpid(), signal.SIGSTOP)", namespace="default")
    (notice,) = until(lambda: [each for each in scene.operator.status().cleanup.held_back if each.kind == "silent"])
    process.kill()  # too late to show an exit
    holder = next(iter(scene.operator.sessions.list())).holder
    assert re.search(f"{holder} .* has been silent .*ends by itself in (59m|1h)", scene.command("status", "default"))
    close = re.compile(r"garbagetruck session close [^`]*?[a-z0-9]{26}")
    now = "cleanup now --reason test --yes"
    for line in ("status", f"resource explain {work}", f"{now} {work}", f"{now} --prefix {work}"):
        assert close.search(said := scene.command(line, "default")), said
    assert work.exists()
    until(lambda: "released 1 lease" in scene.command(f"{notice.go_on} --yes", "default"))
    until(lambda: not work.exists())


@pytest.mark.long
def test_i18_close_if_silent_waits_for_the_writer(scene):
    writer = "__import__('subprocess').Popen(['sh', '-c', 'while date > $0/out; do sleep 0.05; done', work])"
    process, work = scene.block(within=f"{writer}; os.kill(os.getpid(), signal.SIGSTOP)", namespace="default")
    (notice,) = until(lambda: [each for each in scene.operator.status().cleanup.held_back if each.kind == "silent"])
    process.kill()
    until(lambda: "released 1 lease" in scene.command(f"{notice.go_on} --yes", "default"))
    scene.until_put_off(work, STILL_WRITTEN, "default")
    goes_with(process, work)


@pytest.mark.long
@pytest.mark.parametrize("choice", ["", "--prefix"])
def test_cleanup_now_names_the_lock_that_it_overrules(scene, choice):
    _, work = scene.block(*BREAKS["stopped"])
    scene.until_locked(work)
    warning = f"a running program has locked {work}"
    assert warning in scene.command(f"cleanup now --prefix {work} --dry-run")
    assert work.exists()
    assert warning in scene.command(f"cleanup now {choice} {work} --reason test --yes")
    until(lambda: not work.exists())


@pytest.mark.long
def test_close_goes_on_after_a_session_that_is_gone(scene):
    session = scene.operator.sessions.open(holder="ann", ttl=60)
    assert "--request-id" in scene.command(f"session close {session.id} gone --yes --request-id once", "default")
    assert scene.operator.sessions.get(session.id).state == "active"
    assert "gone" in scene.command(f"session close gone {session.id} --yes", "default")
    assert scene.operator.sessions.get(session.id).state == "closed"


# -- The kernel is asked -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("fault", long_except(BREAKS, "stopped"))
def test_i18_lock_outlasts_the_lease(scene, fault):
    process, work = scene.block(*BREAKS[fault])
    scene.until_locked(work)
    goes_with(process, work)


@needs_root
@pytest.mark.long
def test_i18_lock_of_another_user_in_a_container_counts(scene, tmp_path):
    before, within = BREAKS["thread_stopped"]
    seen = tmp_path / "volume"
    command = as_user(ANN, python(BLOCK.format(before=before, within=within)), [(scene.cluster.files, seen)])
    apart = ("unshare", "--pid", "--uts", "--ipc", "--fork", "--mount-proc")
    process, work = scene.start(*apart, *command, GARBAGETRUCK_DIR=str(seen))
    scene.until_locked(work := scene.cluster.files / work.name)
    goes_with(process, work)


@pytest.mark.long
def test_i18_worker_with_a_command_asks_the_lock(scene, tmp_path):
    (root := tmp_path.resolve() / "root").mkdir()
    command = GARBAGETRUCK, "worker", "host", "--root", root, "--", "sh", "-c", 'rm -rf -- "$CLEANUP_PATH"'
    worker = scene.enter_context(running(*command, env=scene.variables(HASTY), stderr=subprocess.PIPE, text=True))
    assert any(line.startswith("ready") for line in worker.stderr)
    process, work = scene.block(*BREAKS["exec"], GARBAGETRUCK_DIR=str(root))
    scene.until_locked(work)
    goes_with(process, work)


@pytest.mark.long
def test_i18_run_locks_its_folder(scene):
    script = 'touch "$TMPDIR/file"; echo "$TMPDIR"; exec sleep 3600'
    process, work = scene.start(GARBAGETRUCK, "run", "--ttl", "1s", "--", "sh", "-c", script)
    (renewer,) = psutil.Process(process.pid).children()
    renewer.suspend()
    scene.until_locked(work)
    goes_with(process, work)


@pytest.mark.long
def test_i18_use_locks_the_folder_around_its_file(scene):
    maker, work = scene.block()
    source = f"""
        import os, signal, garbagetruck
        from garbagetruck.client.session import stream
        {NO_STREAM}
        with garbagetruck.use({str(work / "file")!r}, ttl=1) as file:
            print(file, flush=True)
            os.kill(os.getpid(), signal.SIGSTOP)
    """
    user, _ = scene.start(*python(source))
    maker.kill()
    maker.wait()
    scene.until_locked(work)
    goes_with(user, work)


@pytest.mark.long
def test_i18_program_that_was_saved_by_its_lock_can_keep(scene):
    within = "os.kill(os.getpid(), signal.SIGSTOP); work.keep(); sys.exit()"
    process, work = scene.block(NO_STREAM, within)
    scene.until_locked(work)
    process.send_signal(signal.SIGCONT)
    assert process.wait(30) == 0
    assert scene.operator.in_namespace(HASTY).resources.explain(str(work)).kept


def tell_everywhere(scene, thing, namespace):
    """What `resource list`, `explain` and the console's page say of a thing."""
    address = f"http://{scene.cluster.nodes['n1'].http}/r/{namespace}?{urlencode({'name': thing})}"
    with urlopen(address) as page:
        (card,) = re.findall('(?s)<div class="card">.*?<dl>', page.read().decode())
    listed = scene.command(f"resource list --prefix {thing}", namespace)
    print(
        listed,
        card,
        scene.command(f"resource explain {thing}", namespace),
        scene.command("status", namespace),
        sep="\n",
    )
    return listed, scene.command(f"resource explain {thing}", namespace), card


@pytest.mark.long
def test_i13_no_time_is_promised_for_the_file_of_a_stopped_program(scene):
    stop = "os.kill(os.getpid(), signal.SIGSTOP)"
    process, work = scene.block(within=stop, namespace="default")
    until(lambda: scene.operator.resources.get(str(work)).expected_end.kind == "silent")
    listed, explained, card = tell_everywhere(scene, work, "default")
    assert all("or later" in each for each in (listed, explained, card))
    assert all("if a stopped program has locked the file" in each for each in (explained, card))
    (notice,) = (each for each in scene.operator.status().cleanup.held_back if each.kind == "silent")
    process.kill()
    until(lambda: "released 1 lease" in scene.command(f"{notice.go_on} --yes", "default"))

    process, work = scene.block(*BREAKS["stopped"])
    scene.until_locked(work)
    listed, explained, card = tell_everywhere(scene, work, HASTY)
    assert all("waiting (not yet)" in each for each in (listed, explained))
    assert "It waits, and the cluster tries again by itself" in card
    goes_with(process, work)


@pytest.mark.long
def test_i18_explain_prints_the_command_that_overrules_a_lock(scene):
    _, work = scene.block(*BREAKS["stopped"])
    scene.until_locked(work)
    assert "; see" not in scene.command("cleanup preview")
    scene.command(re.search("`(garbagetruck cleanup now [^`]*)`", scene.command(f"resource explain {work}"))[1])
    until(lambda: not work.exists())


@pytest.mark.long
@pytest.mark.parametrize("how", ["command", "call"])
def test_operators_release_overrules_a_lock(scene, how):
    _, work = scene.block()
    (lease,) = scene.operator.in_namespace(HASTY).list_leases(resource=str(work))
    if how == "command":
        scene.command(f"lease release {lease.id} --on-behalf")
    else:
        scene.operator.in_namespace(HASTY).release(lease.id, on_behalf=True)
    until(lambda: not work.exists())


@pytest.mark.long
async def test_i18_release_of_a_leaked_lease_overrules_no_lock(scene):
    _, work = scene.block(*BREAKS["stopped"])
    scene.until_locked(work)
    async with garbagetruck.connect(scene.cluster.endpoints, namespace=HASTY) as truck, truck.session(ttl=1) as session:
        lease = await truck.acquire(str(work), session_id=session.id, existing=True)
        session._registration._recovery.leaked.lease_ids.append(lease.id)
        await eventually(lambda: not list(scene.operator.in_namespace(HASTY).list_leases(resource=str(work))))
    scene.until_locked(work)


@pytest.mark.long
def test_i4_daemon_that_leaves_its_block_lets_go(scene):
    source = """
        import os, signal, garbagetruck
        with garbagetruck.temp_dir(ttl=1) as work:
            print(work, flush=True)
            if os.fork():
                raise SystemExit
        signal.pause()
    """
    parent, work = scene.start(*python(source))
    until(lambda: not work.exists())
    os.killpg(parent.pid, 0)  # the daemon runs on


# -- What is still written stays ---------------------------------------------------------------------------------------


def test_i18_folder_of_a_killed_task_outlasts_its_encoder(scene, tmp_path):
    encoder = f"while [ ! -e {tmp_path}/enough ]; do mkdir -p $0/frames; echo >> $0/frames/all; sleep 0.05; done"
    within = f"__import__('subprocess').Popen(['sh', '-c', {encoder!r}, work]); time.sleep(3600)"
    task, work = scene.start(
        *python(BLOCK.replace("ttl=1", "ttl=3").format(before="", within=within)), namespace="default"
    )
    until((work / "frames").exists)
    task.kill()
    scene.until_put_off(work, STILL_WRITTEN, "default")
    assert (work / "file").exists()
    (tmp_path / "enough").touch()
    stopped_s = time.monotonic()
    until(lambda: not work.exists())
    assert time.monotonic() - stopped_s > 2


ENCODER = 'while [ ! -e "$ENOUGH" ]; do mkdir -p "$0/frames"; echo >> "$0/frames/all"; sleep 0.2; done'
SOFT_LIMIT = """
    import contextlib, os, subprocess, garbagetruck
    with contextlib.suppress(subprocess.TimeoutExpired), garbagetruck.temp_dir(grace=2) as work:
        (work / "file").touch()
        print(work, flush=True)
        subprocess.Popen(["sh", "-c", os.environ["ENCODER"], work]).wait(0.5)
"""
ABORT_SIGNAL = """
    require("garbagetruck-cluster").tempDir({ graceMs: 2000 }, async (work) => {
      require("fs").writeFileSync(`${work.path}/file`, "");
      console.log(work.path);
      const encoder = require("child_process").spawn("sh", ["-c", process.env.ENCODER, work.path]);
      await require("events").once(encoder, "exit", { signal: AbortSignal.timeout(500) });
    }).catch((error) => console.error(error.message));
"""


def outlasts_its_writer(scene, tmp_path, command, **variables):
    enough = tmp_path / "enough"
    _, work = scene.start(*command, namespace="default", ENCODER=ENCODER, ENOUGH=str(enough), **variables)
    scene.until_put_off(work, WRITTEN_AFTER_RELEASE, "default")
    assert (work / "file").exists()
    notices = until(lambda: [each for each in scene.operator.status().cleanup.held_back if each.kind == "not_yet"])
    assert {each.severity for each in notices} == {"info"}
    enough.touch()
    until(lambda: scene.operator.resources.explain(str(work)).resource.state == "cleaned", 60)
    assert not work.exists()


@pytest.mark.long
def test_i18_folder_waits_for_work_that_outlives_a_timeout(scene, tmp_path):
    outlasts_its_writer(scene, tmp_path, python(SOFT_LIMIT))


@pytest.mark.long
def test_i18_folder_of_node_js_waits_after_a_timeout(scene, tmp_path, node_project):
    modules = str(node_project / "node_modules")
    outlasts_its_writer(scene, tmp_path, (program("node"), "-e", ABORT_SIGNAL), NODE_PATH=modules)


@pytest.mark.long
def test_i18_worker_waits_after_a_timeout(scene, tmp_path):
    (root := tmp_path.resolve() / "root").mkdir()
    command = GARBAGETRUCK, "worker", "host", "--root", root, "--trash", "7d"
    worker = scene.enter_context(running(*command, env=scene.variables("default"), stderr=subprocess.PIPE, text=True))
    assert any(line.startswith("ready") for line in worker.stderr)
    outlasts_its_writer(scene, tmp_path, python(SOFT_LIMIT), GARBAGETRUCK_DIR=str(root))
