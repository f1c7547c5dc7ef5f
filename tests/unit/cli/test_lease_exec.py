"""A command under a lease, with real processes, the real API and machine, and clocks that the test moves."""

import asyncio
import os
import signal
from pathlib import Path

import pytest

from garbagetruck.cli.arguments.flags import Invocation
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.processes.lease_exec import LeasedCommand
from garbagetruck.client import CleanupSettings
from garbagetruck.client.errors import Refused, ResourceNotFound
from garbagetruck.cluster.api.call import ApiLimits
from tests.support.integrity import state_of
from tests.support.waiting import eventually
from tests.unit.client.conftest import clock, scene  # noqa: F401  # fixtures
from tests.unit.client.outages import BEAT_S, GRACE_S, TTL_S, Gone

IDLE = "while :; do sleep 0.1 & wait; done"
"""In short steps: a shell is late for a signal that arrives just before `wait`, and a new child may miss it."""


class Cluster:
    """Runs commands under a lease on the resource "a"."""

    def __init__(self, scene):  # noqa: F811
        self.scene, self.truck = scene, scene.truck
        self.state = state_of(scene.machine)

    async def hold(self, *argv, before=None, kill_after_s=60, token_file="", terms=None, **options):
        invocation = Invocation(timeout=30_000, token_file=token_file)
        leased = LeasedCommand(self.truck, invocation, argv, kill_after_s, **options)

        async def enter():
            if before:
                await before()
            asked = {"cleanup": "file:path=a", "grace": GRACE_S} | (terms or {})
            self.lease = await leased.enter("a", holder="h", ttl=TTL_S, **asked)
            return self.lease

        return await leased.run(enter())

    async def next_renewal(self):
        before = self.scene.calls("RenewSession")
        self.scene.clock.advance(BEAT_S)
        await eventually(lambda: self.scene.calls("RenewSession") > before)

    async def revoke(self):
        """Release the lease behind the command's back, and let a heartbeat notice that."""
        await self.truck.in_namespace("default").release(self.lease.id)
        await self.next_renewal()

    async def begin_outage(self):
        self.scene.gateway.failure = Gone("no leader")
        self.scene.clock.advance(6 * TTL_S)
        await self.next_renewal()

    @property
    def is_released(self):
        """True if the command has left no lease and no session, and its resource goes after the grace."""
        return not (self.state.leases.rows or self.state.sessions.rows) and self.scene.due(GRACE_S + 1) == ["a"]


@pytest.fixture
def cluster(scene) -> Cluster:  # noqa: F811
    return Cluster(scene)


async def test_exit_passes_code_and_releases_lease(cluster: Cluster, capsys) -> None:
    assert await cluster.hold("sh", "-c", "exit 7") == 7
    assert cluster.is_released
    assert capsys.readouterr().err == ""


async def test_the_command_finds_the_lease_in_its_environment(cluster: Cluster, tmp_path: Path) -> None:
    names = ("LEASE_ID", "FENCING_TOKEN", "RESOURCE", "NAMESPACE")
    script = " ".join(f"$GARBAGETRUCK_{name}" for name in names)
    assert await cluster.hold("sh", "-c", f"echo {script} > {tmp_path}/env") == 0
    lease = cluster.lease
    assert (tmp_path / "env").read_text().split() == [lease.id, str(lease.fencing_token), "a", "default"]


@pytest.mark.parametrize(
    ("argv", "code"), [(("./no-such-command",), 127), (("/etc/passwd",), 126), (("sh", "-c", "kill -9 $$"), 137)]
)
async def test_start_failure_or_kill_gives_shell_exit_code(cluster: Cluster, argv: tuple[str, ...], code: int) -> None:
    assert await cluster.hold(*argv) == code
    assert cluster.is_released


async def test_a_refused_acquire_never_starts_the_command(cluster: Cluster, tmp_path: Path) -> None:
    with pytest.raises(ResourceNotFound):
        await cluster.hold("touch", str(tmp_path / "started"), terms={"existing": True, "cleanup": None})
    assert not (tmp_path / "started").exists()
    assert not cluster.state.sessions.rows


async def test_i6_repeated_request_id_does_not_start_the_command_again(cluster: Cluster, tmp_path: Path) -> None:
    assert await cluster.hold("true", terms={"request_id": "once"}) == 0
    with pytest.raises(Refused, match="request_id"):
        await cluster.hold("touch", str(tmp_path / "started"), terms={"request_id": "once"})
    assert not (tmp_path / "started").exists()


async def test_signal_during_acquire_prevents_start(cluster: Cluster, tmp_path: Path) -> None:
    async def hang():
        os.kill(os.getpid(), signal.SIGTERM)
        await asyncio.Event().wait()

    code = await cluster.hold("touch", str(tmp_path / "started"), before=hang)
    assert code == 128 + signal.SIGTERM
    assert not (tmp_path / "started").exists()


async def test_signal_racing_acquire_is_not_lost(cluster: Cluster, monkeypatch) -> None:
    enter = LeasedCommand.enter

    async def enter_and_signal(*arguments, **terms):
        lease = await enter(*arguments, **terms)
        os.kill(os.getpid(), signal.SIGTERM)
        return lease

    monkeypatch.setattr(LeasedCommand, "enter", enter_and_signal)
    assert await cluster.hold("sleep", "60") == 128 + signal.SIGTERM
    assert cluster.is_released


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT])
async def test_signals_are_forwarded_to_command(cluster: Cluster, tmp_path: Path, number: signal.Signals) -> None:
    script = f"trap 'exit 9' {number.name.removeprefix('SIG')}; : > {tmp_path}/up; {IDLE}"
    running = asyncio.create_task(cluster.hold("bash", "-c", script))
    await eventually((tmp_path / "up").exists)
    os.kill(os.getpid(), number)
    assert await running == 9
    assert cluster.is_released


async def test_death_by_signal_exits_128_plus_number(cluster: Cluster, tmp_path: Path) -> None:
    running = asyncio.create_task(cluster.hold("sh", "-c", f"touch {tmp_path}/up; exec sleep 60"))
    await eventually((tmp_path / "up").exists)
    os.kill(os.getpid(), signal.SIGTERM)
    assert await running == 128 + signal.SIGTERM


async def test_i1_lost_lease_terminates_command(cluster: Cluster, capsys, tmp_path: Path) -> None:
    script = f"trap 'touch {tmp_path}/term; exit 0' TERM; : > {tmp_path}/up; {IDLE}"
    running = asyncio.create_task(cluster.hold("bash", "-c", script, keep_resource=True))
    await eventually((tmp_path / "up").exists)
    await cluster.revoke()
    assert await running == Exit.PRECONDITION
    assert (tmp_path / "term").exists()
    printed = capsys.readouterr().err
    assert "; sending SIGTERM, and SIGKILL after 1m" in printed
    assert "was lost before the command ended" in printed
    assert cluster.is_released


async def test_ignored_sigterm_kills_process_tree(cluster: Cluster, capsys, tmp_path: Path) -> None:
    child = f"trap '' TERM; echo $$ > {tmp_path}/child; while :; do sleep 0.1; done"
    script = f"trap '' TERM; sh -c \"{child.replace('$', chr(92) + '$')}\" & wait; wait"
    running = asyncio.create_task(cluster.hold("bash", "-c", script, kill_after_s=0.05))
    await eventually(lambda: (tmp_path / "child").exists() and (tmp_path / "child").read_text())
    await cluster.revoke()
    assert await running == Exit.PRECONDITION
    assert "did not exit after SIGTERM; sending SIGKILL" in capsys.readouterr().err
    pid = int((tmp_path / "child").read_text())
    await eventually(lambda: not _is_running(pid))


def _is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


def lingering(folder):
    """A shell command that notes SIGTERM in `term`, and ends only when `end` exists, or the folder was emptied."""
    wait = f"until [ -e {folder}/end ] || [ ! -e {folder}/linger ]; do sleep 0.02; done"
    (folder / "linger").write_text(f"trap ': > {folder}/term' TERM; echo $$ > {folder}/pid; {wait}")
    return f"sh {folder}/linger"


async def pid_in(folder):
    return int(await eventually(lambda: (folder / "pid").exists() and (folder / "pid").read_text()))


@pytest.mark.parametrize("elsewhere", ["setsid", "timeout 100"])
@pytest.mark.parametrize("signalled", ["wrapper", "command"])
async def test_i15_release_waits_for_all_descendants(cluster, tmp_path, elsewhere, signalled):
    script = f"echo $$ > {tmp_path}/command; {elsewhere} {lingering(tmp_path)} & wait"
    running = asyncio.create_task(cluster.hold("sh", "-c", script))
    pid = await pid_in(tmp_path)
    try:
        os.kill(os.getpid() if signalled == "wrapper" else int((tmp_path / "command").read_text()), signal.SIGTERM)
        await eventually(lambda: (tmp_path / "term").exists() or running.done())
        assert not running.done()
        await cluster.next_renewal()
        assert (cluster.scene.leased(), _is_running(pid)) == (["a"], True)
    finally:
        (tmp_path / "end").touch()
    assert await running == 128 + signal.SIGTERM
    assert not _is_running(pid)


async def test_a_descendant_that_outlasts_a_signal_is_killed(cluster, tmp_path):
    running = asyncio.create_task(cluster.hold("sh", "-c", f"setsid {lingering(tmp_path)} & wait", kill_after_s=0.05))
    pid = await pid_in(tmp_path)
    os.kill(os.getpid(), signal.SIGTERM)
    await running
    stayed = _is_running(pid)
    (tmp_path / "end").touch()
    assert not stayed


async def test_a_daemon_stays_after_a_normal_exit(cluster, tmp_path):
    script = f"setsid {lingering(tmp_path)} & until [ -s {tmp_path}/pid ]; do sleep 0.02; done; exit 3"
    assert await cluster.hold("sh", "-c", script) == 3
    stayed = _is_running(await pid_in(tmp_path)) and not (tmp_path / "term").exists()
    (tmp_path / "end").touch()
    assert stayed


async def test_i21_outage_costs_neither_the_command_nor_its_result(cluster, tmp_path):
    running = asyncio.create_task(cluster.hold(*lingering(tmp_path).split(), keep_resource=True))
    await pid_in(tmp_path)
    await cluster.begin_outage()
    (tmp_path / "end").touch()
    await eventually(lambda: cluster.scene.calls("Release") >= 2)
    cluster.scene.recover()
    assert await running == 0
    assert await cluster.scene.is_kept("a")
    assert not (tmp_path / "term").exists()


async def test_i18_one_lease_gets_the_silence_wait(cluster, tmp_path):
    await cluster.truck.namespaces.set(cleanup=CleanupSettings(silence_wait_ms=3_600_000))
    running = asyncio.create_task(cluster.hold(*lingering(tmp_path).split()))
    await pid_in(tmp_path)
    (lease,) = cluster.state.leases.values()
    await eventually(lambda: lease.session_id in cluster.state.streams)
    assert cluster.scene.due(30 * TTL_S) == []
    assert cluster.scene.leased() == ["a"]
    (tmp_path / "end").touch()
    assert await running == 0


@pytest.mark.parametrize(("is_forgotten", "code"), [(False, 0), (True, Exit.PRECONDITION)])
@pytest.mark.parametrize("keeps", [False, True])
async def test_i15_lease_that_expired_unnoticed_is_taken_back(cluster, tmp_path, keeps, is_forgotten, code):
    running = asyncio.create_task(cluster.hold(*lingering(tmp_path).split(), keep_resource=keeps))
    await pid_in(tmp_path)
    cluster.scene.pass_in_cluster(TTL_S + 1)
    assert not cluster.scene.leased()
    if is_forgotten:
        await cluster.truck.resources.forget("a", reason="test")
    (tmp_path / "end").touch()
    assert await running == code
    assert cluster.scene.machine.is_kept("file:/a") is (keeps and not is_forgotten)


async def test_a_signal_ends_the_wait_for_a_keep(cluster, tmp_path):
    running = asyncio.create_task(cluster.hold(*lingering(tmp_path).split(), keep_resource=True))
    await pid_in(tmp_path)
    await cluster.begin_outage()
    (tmp_path / "end").touch()
    await eventually(lambda: cluster.scene.calls("Release"))
    os.kill(os.getpid(), signal.SIGINT)
    assert await running == Exit.UNREACHABLE
    cluster.scene.recover()


@pytest.mark.parametrize(("script", "kept"), [("exit 0", True), ("exit 3", False)])
async def test_only_success_keeps_the_resource(cluster: Cluster, script: str, kept: bool) -> None:
    await cluster.hold("sh", "-c", script, keep_resource=True)
    assert cluster.scene.machine.is_kept("file:/a") is kept
    assert not cluster.state.sessions.rows


async def test_failed_release_only_warns(cluster, capsys, tmp_path):
    running = asyncio.create_task(cluster.hold(*lingering(tmp_path).split()))
    await pid_in(tmp_path)
    await cluster.begin_outage()
    (tmp_path / "end").touch()
    assert await running == 0
    assert "ends after its TTL" in capsys.readouterr().err


async def test_node_without_room_for_a_stream_costs_one_warning(cluster, capsys):
    cluster.scene.api.backend.limits = ApiLimits(streams_max=0)
    assert await cluster.hold("true") == 0
    (line,) = capsys.readouterr().err.splitlines()
    assert "api.streams_max" in line


async def test_consent_to_plaintext_is_passed_on_but_never_invented(cluster, monkeypatch, capfd):
    for value in ("", "1"):
        monkeypatch.setenv("GARBAGETRUCK_INSECURE_PLAINTEXT", value)
        await cluster.hold("sh", "-c", "echo $GARBAGETRUCK_INSECURE_PLAINTEXT", pass_credentials=True)
        assert capfd.readouterr().out.strip() == value


@pytest.mark.parametrize("passes", [False, True])
@pytest.mark.parametrize("file", ["", "/secret/token"], ids=["variable", "file"])
async def test_credentials_are_passed_only_on_request(cluster, monkeypatch, capfd, file, passes):
    monkeypatch.setenv("GARBAGETRUCK_TOKEN", "gtk_secret")
    monkeypatch.setenv("GARBAGETRUCK_TOKEN_FILE", file)
    argv = ("sh", "-c", "env; cat /proc/$PPID/environ /proc/$PPID/cmdline")
    await cluster.hold(*argv, token_file=file, pass_credentials=passes)
    seen = capfd.readouterr().out
    found = {each for each in (cluster.lease.id, "gtk_secret", "/secret/token") if each in seen}
    assert found == {cluster.lease.id, *([file or "gtk_secret"] if passes else [])}
