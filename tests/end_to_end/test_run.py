"""`garbagetruck run`, as real processes against a real node."""

import itertools
import os
import pty
import re
import select
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import psutil
import pytest
from typer.testing import CliRunner

from garbagetruck.cli.app import app
from garbagetruck.cli.exits import Exit
from tests.cluster_fixtures.command_line import GARBAGETRUCK, Line, environment
from tests.cluster_fixtures.local import LocalCluster, has_exited, is_stopped
from tests.programs import program
from tests.support.users import needs_root
from tests.support.waiting import until

long = pytest.mark.long
G = shlex.join(GARBAGETRUCK)
UP = 'echo "$TMPDIR" > folder.new; echo $$ > pid; mv folder.new folder'
WAIT = "until [ -e go ]; do sleep 0.05; done"
UNTIL_UP = "until [ -e folder ]; do sleep 0.05; done"
WRITE = 'touch "$TMPDIR/late" && touch wrote'
JOB = f"{UP}; {WAIT}; {WRITE}"
DAEMON = f"setsid sh -c {shlex.quote(JOB)} &"
WRAPPERS = {"run": ["run", "--"], "exec": ["lease", "exec", "job", "--ttl", "1m", "--"]}
JOB_CONTROL = {signal.SIGSTOP, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU, signal.SIGCONT}
FAULTS = {signal.SIGSEGV, signal.SIGBUS, signal.SIGFPE, signal.SIGILL}
LAST = signal.SIGRTMAX
SIGNALS = sorted(signal.valid_signals() - JOB_CONTROL - FAULTS - {signal.SIGKILL, signal.SIGCHLD, LAST})
LISTENER = f"""
import os, signal
from pathlib import Path
ours, theirs = os.pipe()
os.set_blocking(theirs, False)
signal.set_wakeup_fd(theirs)
for number in {[*map(int, SIGNALS), int(LAST)]}:
    signal.signal(number, lambda *_: None)
Path("pid").write_text(str(os.getpid()))
Path("folder.new").write_text(os.environ.get("TMPDIR", ""))
os.rename("folder.new", "folder")
while True:
    print(f"got-{{os.read(ours, 1)[0]}}.", flush=True)
"""
"""Prints each signal that it gets. It does `UP` without a shell, which a test would count among the processes."""
SOCKET_TEST = """
import socket
def test_server_answers_on_its_socket(tmp_path):
    socket.socket(socket.AF_UNIX).bind(f"{tmp_path}/server.sock")
"""
POOL = """
import multiprocessing, os, pathlib, sys
from concurrent.futures import ProcessPoolExecutor
if __name__ == "__main__":
    pool = ProcessPoolExecutor(2, multiprocessing.get_context(sys.argv[1]))
    pathlib.Path("pid").write_text(str(pool.submit(os.getpid).result()))
    os.kill(os.getpid(), 9)
"""
POOL_WRAPPER = "import subprocess, sys; sys.exit(subprocess.call([sys.executable, 'pool', sys.argv[1]]))"
SHARING = f"""
import os, pathlib, time
from multiprocessing.shared_memory import SharedMemory
memory = SharedMemory(create=True, size=1)
pathlib.Path("memory").write_text(f"/dev/shm/{{memory.name}}")
os.system({UP!r})
time.sleep(600)
"""
STUBBORN = f"""
import os, signal, time
from garbagetruck.base import in_use, roots
root, name = os.path.split(os.environ["TMPDIR"])
id_file = os.open(os.path.join(root, roots.ID_FILE), os.O_RDONLY)
signal.signal(signal.SIGTERM, lambda *_: print("locked" if in_use.is_locked(id_file, name) else "TERM", flush=True))
os.system({UP!r})
while os.path.isdir(os.environ["TMPDIR"]):
    time.sleep(0.005)
print("the folder is gone", flush=True)
"""
"""Outlives SIGTERM, and says whether its folder is locked then. It writes nothing that would delay the deletion."""


@pytest.fixture(scope="module")
def cluster():
    """Not in one of pytest's folders, whose paths are so long that `run` warns."""
    with tempfile.TemporaryDirectory(dir="/tmp") as home, LocalCluster(Path(home) / "c", nodes=1) as local:
        Path(home).chmod(0o711)
        Line(local)("namespace set --no-brake --yes")
        yield local


class Bench:
    """Starts programs in one folder, where a script tells of its TMPDIR and its pid."""

    def __init__(self, cluster, home, stack):
        self.cli, self.home, self._stack = Line(cluster), home, stack
        self.variables = environment(cluster) | {"GARBAGETRUCK_RUN_GRACE": "0s"}

    def spawn(self, *argv, **options):
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        process = subprocess.Popen(
            argv, env=self.variables, cwd=self.home, text=True, start_new_session=True, **streams | options
        )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def run(self, *arguments):
        return ended(self.spawn(*GARBAGETRUCK, "run", *arguments))

    def start(self, script, *flags, under=()):
        process = self.spawn(*under, *GARBAGETRUCK, "run", *flags, "--", "sh", "-c", script)
        self.until_up()
        return process

    def until_up(self):
        until((self.home / "folder").exists)
        self.folder = Path((self.home / "folder").read_text().strip())
        self.pid = int((self.home / "pid").read_text())

    def outlast(self, ttl):
        """Wait until a lease of this TTL has expired, and its file is cleaned."""
        marker = self.folder.with_name(f"{self.folder.name}.marker")
        marker.touch()
        self.cli(f"lease acquire {marker.name} --ttl {ttl} --grace 0s --cleanup file:path={marker.name}")
        until(lambda: not marker.exists())

    def finish(self):
        """Let the job write, and see its folder go."""
        (self.home / "go").touch()
        until(lambda: has_exited(self.pid) and not self.folder.exists())
        assert (self.home / "wrote").exists()


@pytest.fixture
def bench(cluster, tmp_path):
    with ExitStack() as stack:
        yield Bench(cluster, tmp_path, stack)


def ended(process):
    out, err = process.communicate(timeout=60)
    return process.returncode, out, err


def test_folder_is_private_and_goes(bench, cluster):
    script = 'cd "$TMPDIR"; echo $PWD $TMP $TEMP $(stat -c %a .) "$@"; mkdir -p a/b; chmod 500 a; exit 7'
    code, out, err = bench.run("sh", "-c", script, "sh", "--ttl", "-h", "--", "-n")
    folder, *rest = out.split()
    assert (code, err, rest) == (7, "", [folder, folder, "700", "--ttl", "-h", "--", "-n"])
    assert Path(folder).parent == cluster.files
    until(lambda: not Path(folder).exists())


@long
def test_i1_only_a_command_that_has_finished_gets_the_scratch_grace(bench):
    bench.cli("namespace set jobs --grace-min 1h --scratch-grace 0")
    killed, failed = (
        Path(bench.run("-n", "jobs", "sh", "-c", f"echo $TMPDIR; {end}")[1].strip()) for end in ("kill -9 $$", "exit 3")
    )
    until(lambda: not failed.exists())
    left = bench.cli.json(f"resource get {killed} -n jobs")
    assert (left["grace_ms"], left["labels"]["program"].partition(":")[2], killed.exists()) == (3_600_000, "sh", True)


@long
def test_i15_daemon_holds_the_folder(bench):
    running = bench.start(f"echo $$ > first; {DAEMON} exit 3")
    until(lambda: has_exited(int((bench.home / "first").read_text())))
    assert f"waiting for process {bench.pid} (sh)" in running.stderr.readline()
    bench.outlast("2s")
    bench.finish()
    assert ended(running) == (3, "", "")


@long
@pytest.mark.parametrize(("argv", "code"), [(["./none"], 127), (["/etc/passwd"], 126), (["sh", "-c", "kill $$"], 143)])
def test_exit_codes_are_a_shells(bench, argv, code):
    assert bench.run(*argv)[0] == code


@long
def test_nested_run_gets_the_flags(bench, cluster):
    (cluster.files / "below").mkdir()
    (bench.home / "link").symlink_to(cluster.files / "below")
    (bench.home / "token").write_text("secret")
    bench.cli("namespace set other")
    flags = ["--endpoints", bench.variables.pop("GARBAGETRUCK_ENDPOINTS"), "-n", "other", "--token-file", "token"]
    inner = f"echo $GARBAGETRUCK_TOKEN_FILE; {G} resource list -l a=b -o name; echo $TMPDIR"
    outer = f"cd /; echo $TMPDIR; {G} run sh -c {shlex.quote(inner)}"
    code, out, err = bench.run(*flags, "--dir", "link", "--label", "a=b", "sh", "-c", outer)
    assert code == 0, err
    first, token, labelled, second = map(Path, out.split())
    assert (token, labelled) == (bench.home / "token", first)
    assert first != second
    assert first.parent == second.parent == cluster.files / "below"


@long
def test_streams_and_descriptors_are_inherited(bench):
    script = f"echo seven > file; echo in | {G} run sh -c 'cat - /dev/fd/7 && ls /proc/$$/fd; :' 7< file"
    assert ended(bench.spawn("bash", "-c", script)) == (0, "in\nseven\n0\n1\n2\n7\n", "")


@long
@pytest.mark.parametrize("folder", [".", "s3://media/tmp/"])
def test_refusal_lists_the_choices(bench, cluster, folder):
    bench.variables["GARBAGETRUCK_DIR"] = folder
    code, out, err = bench.run("echo", "started")
    assert (code, out, err.count("\n")) == (Exit.REFUSED, "", 1)
    assert f"you may use: {cluster.files}" in err


@pytest.mark.long
@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_signal_state_is_inherited(bench, wrapper):
    caller = [
        "import os, signal as s, sys",
        "for each in s.SIGPIPE, s.SIGXFSZ, s.SIGINT, s.SIGQUIT: s.signal(each, s.SIG_DFL)",
        "for each in s.SIGCHLD, s.SIGHUP, s.SIGTERM, s.SIGUSR1: s.signal(each, s.SIG_IGN)",
        "s.pthread_sigmask(s.SIG_SETMASK, [s.SIGCHLD, s.SIGINT, s.SIGALRM])",
        "os.execvp(sys.argv[1], sys.argv[1:])",
    ]
    direct, wrapped = (
        ended(bench.spawn(sys.executable, "-c", "\n".join(caller), *under, "grep", "^Sig[BI]", "/proc/self/status"))
        for under in ([], [*GARBAGETRUCK, *WRAPPERS[wrapper]])
    )
    assert wrapped == direct
    assert direct[0] == 0


@long
def test_process_state_is_inherited(bench):
    caller = "trap '' INT QUIT; export LC_CTYPE=C; ulimit -Sn 200; umask 27; exec <&-;"
    bench.variables = {name: bench.variables[name] for name in ("PATH", "GARBAGETRUCK_ENDPOINTS")}
    show = "env | grep -Ev '^(TMP|TEMP|GARBAGETRUCK)' | sort; ls /proc/$$/fd; cat /proc/$$/limits; umask"
    show = shlex.quote(f"{show}; exec grep '^Sig[BI]' /proc/self/status")
    direct, wrapped = (ended(bench.spawn("sh", "-c", f"{caller} {under} sh -c {show}")) for under in ("", f"{G} run"))
    assert wrapped == direct


@long
def test_path_too_long_for_chromium_is_warned_of(bench, cluster):
    shortest = len(bench.run("printenv", "TMPDIR")[1].strip())
    for size, warnings in (62, 0), (63, 1):
        code, out, err = bench.run("--dir", str(cluster.files / ("x" * (size - shortest - 1))), "printenv", "TMPDIR")
        assert (code, len(out.strip()), err.count("\n"), err.count("sockets")) == (0, size, warnings, warnings)


@long
def test_path_too_long_for_pytest_is_warned_of(bench, cluster):
    argv = "sh", "job"
    (bench.home / "job").write_text(f"{sys.executable} -m pytest")
    (bench.home / "pytest.ini").write_text("[pytest]\naddopts = -p no:asyncio")  # it would print a warning of its own
    (bench.home / "test_it.py").write_text(SOCKET_TEST)
    code, _, err = bench.run("--dir", str(cluster.files / ("x" * 15)), *argv)
    assert (code, err.count("\n"), "sockets" in err) == (1, 1, True)
    with tempfile.TemporaryDirectory(dir="/tmp", prefix="") as root:
        assert len(root) <= int(re.search(r"at most (\d+) bytes", err)[1])
        worker = bench.spawn(*GARBAGETRUCK, "worker", "host", "--root", root)
        assert any("ready" in line for line in worker.stderr)
        assert bench.run("--dir", root, *argv)[::2] == (0, "")
        worker.kill()
    (bench.home / "test_it.py").write_text("def test_nothing(tmp_path): pass")
    assert not bench.run(*argv)[2]
    assert "sockets" in bench.run(sys.executable, "-m", "pytest")[2], "a command that names pytest is warned beforehand"


@long
@needs_root
@pytest.mark.parametrize(
    "argv",
    [
        ["su", "-s", "/bin/sh", "nobody", "-c", "mktemp"],
        ["sh", "-c", "setpriv --reuid=65534 mktemp; exit $?"],
        [sys.executable, "-c", "import os; os.setuid(65534); os.mkdir(os.environ['TMPDIR'] + '/a')"],
    ],
    ids=["su", "setpriv", "setuid"],
)
def test_other_user_is_warned_of_with_a_remedy(bench, argv):
    program(argv[0])
    code, _, err = bench.run(*argv)
    assert (code, err.count("Warning: user nobody"), "--dir" in err) == (1, 1, False)
    assert err.startswith("Warning") or argv[0] == sys.executable
    remedy = shlex.split(re.search("`garbagetruck run (.*) COMMAND`", err)[1])
    assert bench.run(*remedy, *argv)[::2] == (0, "")


@long
@needs_root
def test_worker_of_another_user_and_closed_folder_are_warned_of(bench, cluster):
    (closed := cluster.files / "closed").mkdir(0o750)
    (bench.home / "server").write_text("setpriv --reuid 61101 sleep 600 & wait")
    warning = bench.spawn(*GARBAGETRUCK, "run", "--dir", closed, "sh", "server").stderr.readline()
    assert "chown 61101" in warning
    assert warning.endswith(f"cannot enter {closed}\n")


@long
@needs_root
@pytest.mark.parametrize(
    "script", ["echo --user nobody", "su root -c /no/nobody 2>&-", "setpriv --reset-env --reuid 1 sleep 1"]
)
def test_no_warning_unless_another_user_gets_tmpdir(bench, script):
    assert bench.run("sh", "-c", f"{script}; exit 3")[::2] == (3, "")


@long
def test_remedy_for_java_works_as_printed(bench):
    java = [str(program("java")), "-XshowSettings:properties", "-version"]
    _, _, err = bench.run("--", *java)
    assert "java.io.tmpdir = /tmp\n" in err
    remedy = re.search("`garbagetruck run (.*) COMMAND`", err)[1]
    _, _, err = bench.run(*shlex.split(remedy), *java)
    assert re.search(r"java.io.tmpdir = \S+/gt0\w+\n", err)
    assert "Warning" not in err


def test_other_systems_get_one_line(monkeypatch):
    monkeypatch.setattr("garbagetruck.cli.app.IS_LINUX", False)
    ran = CliRunner().invoke(app, ["run", "true"])
    assert (ran.exit_code, ran.stderr.count("\n")) == (Exit.REFUSED, 1)
    assert "needs Linux" in ran.stderr


# -- Signals and faults ------------------------------------------------------------------------------------------------


@long
@pytest.mark.parametrize("victim", ["run", "group", "holder", "guardian"])
def test_i15_kill_leaves_nothing(bench, victim):
    running = bench.start(f"{DAEMON} wait", "--ttl", "2s")
    (holder,) = psutil.Process(running.pid).children()
    pids = {"run": running.pid, "group": -running.pid, "holder": holder.pid, "guardian": holder.children()[0].pid}
    os.kill(pids[victim], signal.SIGKILL)
    until(lambda: not bench.folder.exists())
    assert has_exited(bench.pid)
    assert ended(running)[0] in {-9, 137}


@long
@pytest.mark.parametrize(
    ("script", "code", "method"),
    [("exec {} pool {}", 137, "forkserver"), ("{} pool {}; exit $?", 137, "fork"), ("exec {} wrapper {}", 247, "fork")],
)
def test_killed_command_ends_its_idle_workers(bench, script, code, method):
    (bench.home / "pool").write_text(POOL)
    (bench.home / "wrapper").write_text(POOL_WRAPPER)
    assert bench.run("sh", "-c", script.format(sys.executable, method))[0] == code
    assert has_exited(int((bench.home / "pid").read_text()))


@long
def test_i15_child_of_a_killed_command_gets_one_sigterm_and_its_time(bench):
    child = f"exec 2>/dev/null; trap 'echo TERM' TERM; {JOB}"
    running = bench.start(f"echo $$ > first; sh -c {shlex.quote(child)} & wait", "--ttl", "2s")
    os.kill(int((bench.home / "first").read_text()), signal.SIGKILL)
    bench.outlast("6s")
    bench.finish()
    assert ended(running)[:2] == (137, "TERM\n")


@long
@pytest.mark.parametrize(("how", "code"), [*(("", each) for each in (0, 129, 141, 255)), ("setsid", 137)])
def test_i15_exit_code_spares_a_daemon_and_without_a_crash_any_child(bench, how, code):
    running = bench.start(f"{how} sh -c {shlex.quote(JOB)} & {UNTIL_UP}; exit {code}")
    assert "waiting for process" in running.stderr.readline()
    bench.finish()
    assert ended(running)[0] == code


@long
@pytest.mark.parametrize(("end", "to_all"), [("exit 130", False), ("exit 137", True), ("kill -9 $$", False)])
def test_child_gets_one_sigterm_however_the_command_then_ends(bench, end, to_all):
    running = listening(bench, "run", under=["sh", "-c", f"trap '{end}' TERM; \"$@\" & wait", "sh"])
    for each in family(running.pid)[: None if to_all else 1]:
        each.terminate()
    assert "waiting for process" in running.stderr.readline()  # by now a second signal would have been sent
    assert received(running, [], []) == [signal.SIGTERM]


@long
def test_ctrl_c_that_is_noticed_after_the_commands_death_causes_one_sigterm(bench):
    (bench.home / "listener").write_text(LISTENER)
    patient = "from garbagetruck.cli.processes import wrapped_command; wrapped_command.SAME_SIGNAL_S = 2"
    script = f"setsid {sys.executable} listener & {UNTIL_UP}; kill -INT $$"
    running = bench.spawn(sys.executable, "-c", f"{patient}; {GARBAGETRUCK[-1]}", "run", "sh", "-c", script)
    assert "waiting for process" in running.stderr.readline()
    running.send_signal(signal.SIGINT)
    assert running.stdout.readline() == f"got-{signal.SIGTERM}.\n"
    assert received(running, [], []) == []


@long
@pytest.mark.parametrize("victim", ["run", "guardian"])
def test_kill_lets_the_resource_tracker_free_shared_memory(bench, victim):
    (bench.home / "sharing").write_text(SHARING)
    running = bench.start(f"exec {sys.executable} sharing")
    memory = Path((bench.home / "memory").read_text())
    try:
        assert memory.exists()
        family(running.pid)[0 if victim == "run" else 2].kill()
        ended(running)
        assert not memory.exists()
    finally:
        memory.unlink(missing_ok=True)


def test_i1_folder_stays_during_the_second_after_a_kill(bench):
    (bench.home / "stubborn").write_text(STUBBORN)
    running = bench.start(f"exec {sys.executable} stubborn", "--ttl", "300ms", "--grace", "0s")
    bench.outlast("300ms")
    killed_s = time.monotonic()
    running.kill()
    assert ended(running)[1] == "locked\n"
    assert time.monotonic() - killed_s >= 1


@long
@pytest.mark.parametrize(("ttl", "printed"), [("200ms", ""), ("20s", "TERM\n")])
def test_i1_without_a_lock_the_second_ends_with_the_lease(bench, ttl, printed):
    (bench.home / "stubborn").write_text(STUBBORN)
    as_on_nfs = "from garbagetruck.base import in_use; in_use.is_local = lambda *_: False"
    main = f"{as_on_nfs}; {GARBAGETRUCK[-1]}"
    running = bench.spawn(sys.executable, "-c", main, "run", "--ttl", ttl, sys.executable, "stubborn")
    bench.until_up()
    running.kill()
    assert ended(running)[1] == printed


@long
def test_killed_lease_exec_kills_at_once(bench):
    running = listening(bench, "exec")
    running.kill()
    assert ended(running)[1] == ""


@long
def test_i15_slow_child_gets_one_sigterm_and_its_time(bench):
    child = f"exec 2>/dev/null; trap 'echo TERM' TERM; {JOB}"
    running = bench.start(f"setsid sh -c {shlex.quote(child)} & wait", "--ttl", "2s")
    running.terminate()
    bench.outlast("6s")
    bench.finish()
    assert ended(running)[:2] == (143, "TERM\n")


def listening(bench, wrapper, *, under=()):
    (bench.home / "listener").write_text(LISTENER)
    running = bench.spawn(*GARBAGETRUCK, *WRAPPERS[wrapper], *under, sys.executable, "listener")
    bench.until_up()
    return running


def family(pid):
    """A process and its descendants."""
    return [psutil.Process(pid), *psutil.Process(pid).children(recursive=True)]


def received(running, receivers, numbers):
    """Send signals, and return those that the command gets. `LAST` arrives after every signal that is passed on."""
    for number in numbers:
        for each in receivers:
            each.send_signal(number)
    lines = [running.stdout.readline() for _ in numbers]
    running.send_signal(LAST)
    lines += itertools.takewhile(f"got-{LAST}.\n".__ne__, running.stdout)
    return sorted(int(each.strip("got-.\n")) for each in lines if each)


@pytest.mark.long
def test_each_signal_arrives_once(bench):
    running = listening(bench, "run")
    everybody = family(running.pid)
    assert received(running, everybody, SIGNALS) == SIGNALS
    assert received(running, everybody[:1], SIGNALS) == SIGNALS


@long
@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_signal_arrives_once_whoever_gets_it(bench, wrapper):
    running = listening(bench, wrapper)
    everybody, numbers = family(running.pid), [signal.SIGUSR1, signal.SIGALRM, signal.SIGTERM, signal.SIGWINCH]
    ours = [each for each in everybody if each.pid != bench.pid]
    by_name = [each for each in ours if "garbagetruck" in " ".join([each.name(), *each.cmdline()])]  # as with pkill
    for receivers in everybody, everybody[::-1], by_name, ours[:1], ours[-2:-1]:
        assert received(running, receivers, numbers) == numbers
    for number, each in itertools.product(FAULTS, ours[1:]):
        each.send_signal(number)
    assert received(running, ours[:1], numbers) == numbers


@long
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_ends_what_the_command_left(bench, number):
    running = bench.start(f"echo $$ > first; {DAEMON}")
    until(lambda: not psutil.pid_exists(int((bench.home / "first").read_text())))
    running.send_signal(number)
    assert ended(running)[:2] == (0, "")
    assert has_exited(bench.pid)


@long
def test_nohup_holds_and_sigusr1_is_passed_on(bench):
    running = bench.start(f"exec 2>/dev/null; trap 'touch go' USR1; {JOB}", under=["nohup"])
    os.killpg(running.pid, signal.SIGHUP)
    os.kill(bench.pid, signal.SIGHUP)
    running.send_signal(signal.SIGUSR1)
    assert ended(running) == (0, "", "")


@long
def test_i15_stopped_run_holds_on(bench):
    running = bench.start(JOB, "--ttl", "2s")
    os.killpg(running.pid, signal.SIGSTOP)
    bench.outlast("4s")
    bench.finish()
    running.send_signal(signal.SIGCONT)
    assert ended(running) == (0, "", "")


@long
def test_i15_command_outlasts_an_outage(bench, cluster):
    running = bench.start(JOB, "--ttl", "2s")
    cluster.signal("n1", signal.SIGSTOP)
    time.sleep(5)  # the outage
    cluster.signal("n1", signal.SIGCONT)
    bench.outlast("2s")
    bench.finish()
    assert ended(running) == (0, "", "")


@long
@pytest.mark.parametrize(("line", "ttl_s"), [("run", 2), ("lease exec job", 8)], ids=["run", "exec"])
def test_i15_stall_in_an_outage_spares_the_command(bench, cluster, line, ttl_s):
    running = bench.spawn(*GARBAGETRUCK, *line.split(), "--ttl", f"{ttl_s}s", "--", "sh", "-c", f"{UP}; {WAIT}")
    bench.until_up()
    holder = psutil.Process(bench.pid).parent().parent()
    cluster.signal("n1", signal.SIGSTOP)
    try:
        time.sleep(ttl_s)  # the outage, until the lease is in doubt
        holder.suspend()
        time.sleep(3)  # the stall
        holder.resume()
    finally:
        cluster.signal("n1", signal.SIGCONT)
    assert not has_exited(bench.pid)
    (bench.home / "go").touch()
    assert ended(running)[0] == 0


@long
def test_outage_at_the_end_keeps_the_exit_code(bench, cluster):
    running = bench.start(f"{JOB}; exit 9", "--ttl", "2s", "--timeout", "3s")
    cluster.signal("n1", signal.SIGSTOP)
    (bench.home / "go").touch()
    result = ended(running)
    cluster.signal("n1", signal.SIGCONT)
    assert result == (9, "", "")
    leases = bench.cli.json(f"lease list --resource {bench.folder}")["leases"]
    for each in leases:  # its node has not seen it exit
        bench.cli(f"session close {each['session']} --yes")
    bench.finish()


@long
def test_i15_loss_ends_every_process(bench):
    running = bench.start(DAEMON, "--ttl", "3s")
    bench.cli("lease release", bench.cli.name(f"lease list --resource {bench.folder}"))
    code, _, err = ended(running)
    assert (code, has_exited(bench.pid)) == (Exit.PRECONDITION, True)
    assert f"the lease on {bench.folder} is lost" in err


# -- At a terminal -----------------------------------------------------------------------------------------------------


@contextmanager
def terminal(bench):
    """An interactive shell. Gives a function that types, and waits until the terminal shows a text."""
    ours, theirs = pty.openpty()
    own_terminal = "import fcntl, os, termios; fcntl.ioctl(0, termios.TIOCSCTTY); os.execlp('bash', 'bash', '--norc')"
    bench.variables["HISTFILE"] = ""
    bench.spawn(sys.executable, "-c", own_terminal, stdin=theirs, stdout=theirs, stderr=theirs)

    def type_(text, shows=""):
        os.write(ours, text.encode())
        shown = b""
        while shows.encode() not in shown:
            assert select.select([ours], [], [], 30)[0], shown
            shown += os.read(ours, 4_096)
        return shown.decode()

    try:
        yield type_
    finally:
        os.close(ours)
        os.close(theirs)


@long
def test_i15_ctrl_z_keeps_folder_and_terminal(bench):
    (bench.home / "job").write_text(f"{UP}; read line < /dev/tty; echo got-$line; {WRITE}")
    with terminal(bench) as type_:
        type_(f"true | {G} run --ttl 2s sh job\n")
        bench.until_up()
        type_("\x1a", "Stopped")
        until(lambda: is_stopped(bench.pid))
        bench.outlast("4s")
        type_("fg; echo code-$?\n")
        until(lambda: not is_stopped(bench.pid))
        assert "got-it" in type_("it\n", "code-0")
    bench.finish()


@long
def test_ctrl_c_ends_background_processes(bench):
    (bench.home / "job").write_text(f"{DAEMON} wait")
    with terminal(bench) as type_:
        type_(f"{G} run sh job; echo code-$?\n")
        bench.until_up()
        type_("\x03", "code-130")
    assert has_exited(bench.pid)
    until(lambda: not bench.folder.exists())


@long
@pytest.mark.parametrize("how", ["", "setsid"])
def test_reported_crash_ends_the_commands_session_but_not_the_shell(bench, how):
    (bench.home / "job").write_text(f"sleep 600 & echo $! > worker; {DAEMON} {UNTIL_UP}; exit 139")
    with terminal(bench) as type_:
        type_(f"{G} run {how} sh job; echo code-$?\n", "waiting for process")
        bench.until_up()
        until(lambda: has_exited(int((bench.home / "worker").read_text())))
        bench.finish()
        type_("", "code-139")


@long
def test_ctrl_c_arrives_once(bench):
    (bench.home / "job").write_text(f"trap 'echo got-INT' INT; {JOB}")
    with terminal(bench) as type_:
        type_(f"{G} run sh job; echo code-$?\n")
        bench.until_up()
        shown = type_("\x03", "got-INT")
        bench.finish()
        assert (shown + type_("", "code-0")).count("got-INT") == 1


@long
@pytest.mark.parametrize(("wrapper", "leaves_job"), [("run", True), ("exec", False)])
def test_signal_to_a_shells_job_arrives_once(bench, wrapper, leaves_job):
    (bench.home / "listener").write_text(f"import os; os.setpgid(0, 0)\n{LISTENER}" if leaves_job else LISTENER)
    with terminal(bench) as type_:
        type_(f"{G} {shlex.join(WRAPPERS[wrapper])} {sys.executable} listener\n")
        bench.until_up()
        front = psutil.Process(bench.pid).parents()[2 if wrapper == "run" else 1]
        for send, number in itertools.product([os.killpg, os.kill], [signal.SIGINT, signal.SIGTERM, signal.SIGWINCH]):
            send(front.pid, number)
            shown = type_("", f"got-{number}.")
            front.send_signal(LAST)
            assert (shown + type_("", f"got-{LAST}.")).count("got-") == 2
        front.kill()


@long
def test_interactive_shell_has_job_control(bench):
    with terminal(bench) as type_:
        type_(f"{G} run {G} run env PS1=inner-$((1+1)) bash --norc; echo code-$?\n", "inner-2")
        type_(f"sh -c {shlex.quote(f'{UP}; exec sleep 600')}\n")
        bench.until_up()
        type_("\x03", "inner-2")
        type_("exit 4\n", "code-4")
    until(lambda: not bench.folder.exists())
