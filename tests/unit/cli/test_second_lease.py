"""`lease exec --resume` has a second lease, which gives it the silence wait. Over a real server and a bare machine."""

import asyncio
import os
import signal
from contextlib import asynccontextmanager

import pytest

from garbagetruck.cli.arguments.flags import Invocation
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.processes import second_lease
from garbagetruck.cli.processes.lease_exec import LeasedCommand
from garbagetruck.client import Cleanup, LeaseRequest, connect
from garbagetruck.client.errors import Unavailable
from garbagetruck.cluster.api.call import ApiLimits
from garbagetruck.cluster.machine.records import NamespaceLimits, Succession
from garbagetruck.cluster.machine.restoring import begin_incarnation
from garbagetruck.cluster.machine.snapshots import capturing, loading
from tests.support.integrity import state_of
from tests.support.machine_driver import MachineDriver
from tests.support.waiting import eventually

FILE = Cleanup("file", path="a")
TTL_S, HOUR_MS = 600, 3_600_000
WARNING = "Warning: if this machine is cut off"


class Job:
    """A command that runs until the test ends it."""

    def __init__(self, api, truck, folder):
        self.api, self.truck = api, truck
        self.started, self._end = folder / "started", folder / "end"

    @property
    def state(self):
        return state_of(self.api.gateway.machine)

    @property
    def in_sessions(self):
        return [each for each in self.state.leases.values() if each.session_id in self.state.sessions]

    def run(self, *, ttl=TTL_S, keep=False, resume=True, after_acquire=lambda: None):
        script = f"echo $GARBAGETRUCK_LEASE_ID > {self.started}; until [ -e {self._end} ]; do sleep 0.02; done"
        leased = LeasedCommand(self.truck, Invocation(timeout=30_000), ("sh", "-c", script), 5, False, keep, resume)
        leased.asked = LeaseRequest(resource="a", cleanup=FILE, labels={"team": "x"}, grace=60)

        async def acquire():
            terms = {"cleanup": FILE, "labels": {"team": "x"}, "grace": 60, "renewed": True}
            self.first = await self.truck.acquire("a", holder="app", ttl=ttl, **terms)
            after_acquire()
            return self.first

        return leased.run(acquire())

    @asynccontextmanager
    async def running(self, exits=0, **options):
        task = asyncio.create_task(self.run(**options))
        try:
            await eventually(lambda: (self.started.exists() and self.started.read_text()) or task.done())
            yield
        finally:
            self._end.touch()
            code = await task
        assert code == exits

    def driver(self):
        return MachineDriver(self.api.gateway.machine, at_ms=self.api.gateway.clock_ms, epoch=1)

    def skip(self, duration_ms):
        """Let cluster time pass, in which nothing is heard of the command."""
        log = self.driver()
        log.advance(duration_ms)
        self.api.gateway.clock_ms = log.at_ms


@asynccontextmanager
async def job_at(api, folder):
    async with connect(f"127.0.0.1:{api.port}", timeout=30) as truck:
        yield Job(api, truck, folder)


@pytest.fixture
async def job(api, tmp_path, monkeypatch):
    monkeypatch.setattr(second_lease, "CHECK_S", 0.02)
    async with job_at(api, tmp_path) as made:
        yield made


async def test_i18_silence_keeps_the_resource(job, capsys):
    async with job.running():
        (second,) = job.in_sessions
        assert second.session_id in job.state.streams, "the command started before the stream was open"
        assert (second.holder, second.ttl_ms, dict(second.labels)) == ("app", TTL_S * 1_000, {"team": "x"})
        assert job.started.read_text().strip() == job.first.id
        assert not job.first.session_id
        job.skip(HOUR_MS)
        assert job.state.resources["default", "a"].leases == (second.id,)
        assert {*job.state.expired_holders["default"], *job.state.overdue.holders["default"]} == {"app"}
    assert "Warning" not in capsys.readouterr().err
    assert not job.state.leases.rows


async def test_exit_leaves_only_the_grace(job, capsys):
    async with job.running():
        pass
    assert not (job.state.leases.rows)
    assert not (job.state.sessions.rows)
    assert job.state.resources["default", "a"].due_ms == job.api.gateway.clock_ms + 60_001
    job.skip(2 * HOUR_MS)
    assert not any(job.state.expired_holders.values())
    assert capsys.readouterr().err == ""


async def test_i14_keep_counts_after_a_cut(job):
    async with job.running(keep=True):
        job.skip(HOUR_MS)
    assert job.api.gateway.machine.is_kept("file:/a")
    assert not (len(job.state.resources))
    assert not (job.state.sessions.rows)


async def test_without_resume_there_is_one_lease(job):
    async with job.running(resume=False):
        assert not job.state.sessions.rows


async def test_release_of_the_first_lease_ends_the_second(job):
    async with job.running():
        job.api.gateway.apply(job.driver().revoking(job.first.id))
        await eventually(lambda: not job.state.sessions.rows)
        assert not job.state.resources["default", "a"].leases


async def test_closed_session_is_replaced(job):
    async with job.running():
        (old,) = job.in_sessions
        await job.truck.sessions.close(old.session_id)
        await eventually(lambda: job.in_sessions)


async def test_i9_second_lease_creates_nothing_after_a_restore(job):
    backup = list(capturing.write(job.state, 1, 1))
    async with job.running():
        _, state = loading.read(backup)
        begin_incarnation(state, Succession(2, tuple(state.members.values()), "a test"))
        job.api.gateway.machine.restore(state)
        reads = len(job.api.gateway.reads)
        await eventually(lambda: len(job.api.gateway.reads) > reads + 10)
        assert not len(job.state.resources)
    assert job.state.resources["default", "a"].cleanup.target == "file:/a"


async def test_i18_second_lease_returns_with_the_first(job):
    async with job.running(ttl=1):
        job.driver().wait_for_silence(0)
        job.skip(2_000)
        assert not job.in_sessions
        await eventually(lambda: job.in_sessions)
        await eventually(lambda: job.in_sessions[0].session_id in job.state.streams)


@pytest.mark.parametrize("limit", [{"sessions_max": 0}, {"leases_max": 1}, {"leases_per_holder_max": 1}], ids=str)
async def test_quota_costs_one_warning(job, capsys, limit):
    job.driver().settings(limits=NamespaceLimits(**limit))
    async with job.running():
        reads = len(job.api.gateway.reads)
        await asyncio.sleep(5 * second_lease.CHECK_S)
        assert not job.state.sessions.rows
        assert len(job.api.gateway.reads) == reads
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith(WARNING)
    assert next(iter(limit)) in line


async def test_node_without_room_for_a_stream_costs_one_warning(job, capsys):
    job.api.backend.limits = ApiLimits(streams_max=0)
    async with job.running():
        pass
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith(WARNING)
    assert "api.streams_max" in line


async def test_i18_outage_before_the_second_lease_prevents_the_start(job, monkeypatch):
    async def no_answer(*_, **__):
        raise Unavailable("no leader", reason="NO_LEADER")

    with pytest.raises(Unavailable):
        await job.run(after_acquire=lambda: monkeypatch.setattr(job.truck, "acquire", no_answer))
    assert not job.started.exists()
    assert not (job.state.leases.rows)
    assert not (job.state.sessions.rows)


async def test_i15_resource_that_is_gone_prevents_the_start(job):
    def forget():
        job.api.gateway.apply(job.driver().forgetting("a", force=True))

    assert await job.run(after_acquire=forget) == Exit.PRECONDITION
    assert not job.started.exists()
    assert not (len(job.state.resources))
    assert not (job.state.sessions.rows)


async def test_signal_before_the_second_lease_prevents_the_start(job, monkeypatch):
    async def hang(*_, **__):
        os.kill(os.getpid(), signal.SIGTERM)
        await asyncio.Event().wait()

    code = await job.run(after_acquire=lambda: monkeypatch.setattr(job.truck, "acquire", hang))
    assert code == 128 + signal.SIGTERM
    assert not job.started.exists()
    assert not (job.state.leases.rows)
    assert not (job.state.sessions.rows)
