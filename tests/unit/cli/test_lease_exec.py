"""A command under a lease, with real processes and a cluster that does what the test says."""

import asyncio
import os
import signal
from pathlib import Path

import pytest

from garbagetruck.cli.arguments.flags import Invocation
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.processes import lease_holding
from garbagetruck.cli.processes.lease_exec import LeasedCommand
from garbagetruck.client import Lease, LeaseState, LeaseSummary, Lost
from garbagetruck.client.errors import (
    GarbageTruckError,
    LeaseEnded,
    QuotaExceeded,
    ResourceBeingCleaned,
    ResourceHasOtherHolders,
    Unavailable,
)
from garbagetruck.client.lease import Deadline, Described
from tests.support.waiting import eventually

TTL_MS = 600_000
"""On the test's clock. The guardian has the real one, on which it must not pass."""
IDLE = "while :; do sleep 0.1 & wait; done"
"""In short steps: a shell is late for a signal that arrives just before `wait`, and a new child may miss it."""


class Cluster:
    """Renews and releases one lease, or fails as told."""

    def __init__(self) -> None:
        self.now_ns = 0
        self.renewals = 0
        self.released: list[bool] = []
        """`keep_resource` of each release."""
        self.renewal_fails: GarbageTruckError | None = None
        self.release_fails: GarbageTruckError | None = None
        self.on_release = lambda: None
        self.deadline = Deadline(lambda: self.now_ns, TTL_MS * 1_000_000)
        record = LeaseSummary("lease-1", "default", "job", "h", 77, TTL_MS, TTL_MS, "", LeaseState.ACTIVE, "", 0, {})
        self.lease = Lease(Described(record), self.deadline, Lost(self.deadline))

    async def next_renewal(self):
        """Let half the TTL pass, and wait for the renewal that is then due."""
        before = self.renewals
        self.now_ns += TTL_MS * 500_000
        await eventually(lambda: self.renewals > before)

    async def acquire(self) -> Lease:
        return self.lease

    async def session(self, **_):
        raise QuotaExceeded("there is no room for a second lease")

    async def renew(self, lease_id: str, *, timeout: float) -> float:
        assert (lease_id, timeout > 0) == ("lease-1", True)
        self.renewals += 1
        if isinstance(self.renewal_fails, LeaseEnded):
            self.lease.lost.set(self.renewal_fails.message)
        if self.renewal_fails is not None:
            raise self.renewal_fails
        self.deadline.extend(self.now_ns, TTL_MS)
        return TTL_MS / 1_000

    async def release(self, lease_id: str, *, keep_resource: bool = False) -> None:
        self.released.append(keep_resource)
        self.on_release()
        if self.release_fails is not None:
            raise self.release_fails


@pytest.fixture
def cluster(monkeypatch) -> Cluster:
    monkeypatch.setattr(lease_holding, "SLEEP_S_MAX", 0.01)
    return Cluster()


async def hold(cluster, *argv, keep_resource=False, kill_after_s=60, acquire=None, resume=False):
    leased = LeasedCommand(cluster, Invocation(timeout=5_000), argv, kill_after_s, False, keep_resource, resume)
    return await leased.run((acquire or cluster.acquire)())


async def test_exit_passes_code_and_releases_lease(cluster: Cluster, capsys) -> None:
    assert await hold(cluster, "sh", "-c", "exit 7") == 7
    assert cluster.released == [False]
    assert capsys.readouterr().err == ""


async def test_the_command_finds_the_lease_in_its_environment(cluster: Cluster, tmp_path: Path) -> None:
    names = ("LEASE_ID", "FENCING_TOKEN", "RESOURCE", "NAMESPACE")
    script = " ".join(f"$GARBAGETRUCK_{name}" for name in names)
    assert await hold(cluster, "sh", "-c", f"echo {script} > {tmp_path}/env") == 0
    assert (tmp_path / "env").read_text().split() == ["lease-1", "77", "job", "default"]


@pytest.mark.parametrize(
    ("argv", "code"), [(("./no-such-command",), 127), (("/etc/passwd",), 126), (("sh", "-c", "kill -9 $$"), 137)]
)
async def test_start_failure_or_kill_gives_shell_exit_code(cluster: Cluster, argv: tuple[str, ...], code: int) -> None:
    assert await hold(cluster, *argv) == code
    assert cluster.released == [False]


async def test_a_refused_acquire_never_starts_the_command(cluster: Cluster, tmp_path: Path) -> None:
    async def refuse() -> Lease:
        raise ResourceBeingCleaned("its cleanup has begun")

    with pytest.raises(ResourceBeingCleaned):
        await hold(cluster, "touch", str(tmp_path / "started"), acquire=refuse)
    assert not (tmp_path / "started").exists()
    assert cluster.released == []


async def test_signal_during_acquire_prevents_start(cluster: Cluster, tmp_path: Path) -> None:
    async def hang() -> Lease:
        os.kill(os.getpid(), signal.SIGTERM)
        await asyncio.Event().wait()
        raise AssertionError

    code = await hold(cluster, "touch", str(tmp_path / "started"), acquire=hang)
    assert code == 128 + signal.SIGTERM
    assert not (tmp_path / "started").exists()


async def test_signal_racing_acquire_is_not_lost(cluster: Cluster, capsys) -> None:
    async def acquire() -> Lease:
        os.kill(os.getpid(), signal.SIGTERM)
        return await cluster.acquire()

    # Whichever the loop sees first: the lease is not known to be taken, or it is given back, with the command not
    # started or ended by the signal. What may not happen is that the command runs on.
    assert await hold(cluster, "sleep", "60", acquire=acquire) == 128 + signal.SIGTERM
    assert cluster.released == ([] if "before the command was started" in capsys.readouterr().err else [False])


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT])
async def test_signals_are_forwarded_to_command(cluster: Cluster, tmp_path: Path, number: signal.Signals) -> None:
    script = f"trap 'exit 9' {number.name.removeprefix('SIG')}; : > {tmp_path}/up; {IDLE}"
    running = asyncio.create_task(hold(cluster, "bash", "-c", script))
    await eventually((tmp_path / "up").exists)
    os.kill(os.getpid(), number)
    assert await running == 9
    assert cluster.released == [False]


async def test_death_by_signal_exits_128_plus_number(cluster: Cluster, tmp_path: Path) -> None:
    running = asyncio.create_task(hold(cluster, "sh", "-c", f"touch {tmp_path}/up; exec sleep 60"))
    await eventually((tmp_path / "up").exists)
    os.kill(os.getpid(), signal.SIGTERM)
    assert await running == 128 + signal.SIGTERM


async def test_i1_lost_lease_terminates_command(cluster: Cluster, capsys, tmp_path: Path) -> None:
    cluster.renewal_fails = LeaseEnded("lease-1 was released by somebody")
    script = f"trap 'touch {tmp_path}/term; exit 0' TERM; : > {tmp_path}/up; {IDLE}"
    running = asyncio.create_task(hold(cluster, "bash", "-c", script))
    await eventually((tmp_path / "up").exists)
    await cluster.next_renewal()
    assert await running == Exit.PRECONDITION
    assert (tmp_path / "term").exists()
    printed = capsys.readouterr().err
    assert "lease-1 was released by somebody; sending SIGTERM, and SIGKILL after 1m" in printed
    assert "was lost before the command ended" in printed
    assert cluster.released == [], "there is nothing to release"


async def test_i1_lease_is_lost_when_renewals_time_out(cluster: Cluster, capsys) -> None:
    cluster.renewal_fails = Unavailable("no leader")
    running = asyncio.create_task(hold(cluster, "sleep", "600"))
    await cluster.next_renewal()
    await eventually(lambda: cluster.renewals >= 2)
    cluster.now_ns += TTL_MS * 1_000_000
    assert await running == Exit.PRECONDITION
    assert "could not be renewed and ends in" in capsys.readouterr().err


async def test_ignored_sigterm_kills_process_tree(cluster: Cluster, capsys, tmp_path: Path) -> None:
    cluster.renewal_fails = LeaseEnded("over")
    child = f"trap '' TERM; echo $$ > {tmp_path}/child; while :; do sleep 0.1; done"
    script = f"trap '' TERM; sh -c \"{child.replace('$', chr(92) + '$')}\" & wait; wait"
    running = asyncio.create_task(hold(cluster, "bash", "-c", script, kill_after_s=0.05))
    await eventually(lambda: (tmp_path / "child").exists() and (tmp_path / "child").read_text())
    await cluster.next_renewal()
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
    running = asyncio.create_task(hold(cluster, "sh", "-c", script))
    pid, alive_at_release = await pid_in(tmp_path), []
    cluster.on_release = lambda: alive_at_release.append(_is_running(pid))
    try:
        os.kill(os.getpid() if signalled == "wrapper" else int((tmp_path / "command").read_text()), signal.SIGTERM)
        await eventually(lambda: (tmp_path / "term").exists() or running.done())
        assert not running.done()
        await cluster.next_renewal()
    finally:
        (tmp_path / "end").touch()
    assert await running == 128 + signal.SIGTERM
    assert alive_at_release == [False]


async def test_a_descendant_that_outlasts_a_signal_is_killed(cluster, tmp_path):
    running = asyncio.create_task(hold(cluster, "sh", "-c", f"setsid {lingering(tmp_path)} & wait", kill_after_s=0.05))
    pid = await pid_in(tmp_path)
    os.kill(os.getpid(), signal.SIGTERM)
    await running
    stayed = _is_running(pid)
    (tmp_path / "end").touch()
    assert not stayed


async def test_a_daemon_stays_after_a_normal_exit(cluster, tmp_path):
    script = f"setsid {lingering(tmp_path)} & until [ -s {tmp_path}/pid ]; do sleep 0.02; done; exit 3"
    assert await hold(cluster, "sh", "-c", script) == 3
    stayed = _is_running(await pid_in(tmp_path)) and not (tmp_path / "term").exists()
    (tmp_path / "end").touch()
    assert stayed


async def test_i15_lost_lease_is_renewed_but_not_kept(cluster, tmp_path):
    cluster.renewal_fails = Unavailable("no leader")
    running = asyncio.create_task(hold(cluster, *lingering(tmp_path).split(), keep_resource=True))
    await pid_in(tmp_path)
    try:
        cluster.now_ns += TTL_MS * 1_000_000
        await eventually((tmp_path / "term").exists)
        cluster.renewal_fails = None
        await eventually(lambda: cluster.lease.remaining > 0, 10)
    finally:
        (tmp_path / "end").touch()
    assert await running == Exit.PRECONDITION
    assert cluster.released == [False]


async def test_i15_resume_lets_command_outlast_outage(cluster, tmp_path):
    cluster.renewal_fails = cluster.release_fails = Unavailable("no leader")
    running = asyncio.create_task(hold(cluster, *lingering(tmp_path).split(), keep_resource=True, resume=True))
    await pid_in(tmp_path)
    cluster.now_ns += TTL_MS * 6_000_000
    await eventually(lambda: cluster.renewals >= 2)
    (tmp_path / "end").touch()
    await eventually(lambda: len(cluster.released) >= 2)
    cluster.release_fails = None
    assert await running == 0
    assert all(cluster.released)
    assert not (tmp_path / "term").exists()


async def test_a_signal_ends_the_wait_for_a_keep(cluster):
    cluster.release_fails = Unavailable("no leader")
    cluster.on_release = lambda: os.kill(os.getpid(), signal.SIGINT)
    assert await hold(cluster, "true", keep_resource=True, resume=True) == Exit.UNREACHABLE


async def test_renewal_recovers_after_failures(cluster, capsys, tmp_path):
    cluster.renewal_fails = Unavailable("no leader")
    running = asyncio.create_task(hold(cluster, "sh", "-c", f"until [ -e {tmp_path}/end ]; do sleep 0.02; done"))
    for _ in range(4):
        await cluster.next_renewal()
        if cluster.renewal_fails:
            cluster.renewal_fails = None
            await eventually(lambda: cluster.lease.remaining > TTL_MS / 2_000)
    (tmp_path / "end").touch()
    assert await running == 0
    assert "the lease is renewed again" in capsys.readouterr().err


@pytest.mark.parametrize(("script", "kept"), [("exit 0", True), ("exit 3", False)])
async def test_only_success_keeps_the_resource(cluster: Cluster, script: str, kept: bool) -> None:
    await hold(cluster, "sh", "-c", script, keep_resource=True)
    assert cluster.released == [kept]


async def test_failed_release_warns_failed_keep_errors(cluster: Cluster, capsys) -> None:
    cluster.release_fails = Unavailable("no leader")
    assert await hold(cluster, "true") == 0
    assert "ends after its TTL" in capsys.readouterr().err
    cluster.release_fails = ResourceHasOtherHolders("others hold it, too")
    assert await hold(cluster, "true", keep_resource=True) == Exit.PRECONDITION
    assert "could not be kept and may be cleaned" in capsys.readouterr().err


async def test_lease_ended_at_release_counts_as_lost(cluster: Cluster) -> None:
    cluster.release_fails = LeaseEnded("it expired")
    assert await hold(cluster, "true") == Exit.PRECONDITION


@pytest.mark.parametrize("passes", [False, True])
@pytest.mark.parametrize("file", ["", "/secret/token"], ids=["variable", "file"])
async def test_credentials_are_passed_only_on_request(cluster, monkeypatch, capfd, file, passes):
    monkeypatch.setenv("GARBAGETRUCK_TOKEN", "gtk_secret")
    monkeypatch.setenv("GARBAGETRUCK_TOKEN_FILE", file)
    argv = ("sh", "-c", "env; cat /proc/$PPID/environ /proc/$PPID/cmdline")
    await LeasedCommand(cluster, Invocation(timeout=5_000, token_file=file), argv, pass_credentials=passes).run(
        cluster.acquire()
    )
    seen = capfd.readouterr().out
    found = {each for each in ("lease-1", "gtk_secret", "/secret/token") if each in seen}
    assert found == {"lease-1", *([file or "gtk_secret"] if passes else [])}
