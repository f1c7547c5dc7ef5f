"""One table of situations in which a holder comes back, for Python, Node.js and `lease exec` (I12, I15).

The API, the commit queue and the machine are real. A test moves cluster time, so that a lease expires at once.
"""

import asyncio
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace

import pytest

from garbagetruck.cluster.access.grants import new_token, token_proof
from garbagetruck.cluster.api.call import ApiLimits
from garbagetruck.cluster.config.settings import QueueSection
from garbagetruck.cluster.errors import OutcomeUnknown, StorageLow
from garbagetruck.cluster.machine.records import Bounds, NamespaceLimits, Resource, Succession
from garbagetruck.cluster.machine.records.operations import AcquireLease, OpenSession, OperatorVerdict
from garbagetruck.cluster.machine.restoring import begin_incarnation
from garbagetruck.cluster.machine.snapshots import capturing, loading
from garbagetruck.cluster.replication.commit_queue import CommitQueue
from tests.cluster_fixtures.command_line import GARBAGETRUCK
from tests.end_to_end.client_drivers import Failed, ProcessDriver, PythonDriver
from tests.support.integrity import state_of
from tests.support.machine_driver import MachineDriver, file, unfenced
from tests.support.waiting import eventually
from tests.unit.api.stand import closed, stand

TTL_MS, GRACE_MS, TOKEN = 600, 3_600_000, new_token()
GRANTS = f"""
[tester]
role = "admin"
proofs = ["{token_proof(TOKEN)}"]
namespaces = ["*"]
cleanups = ["*"]
requests_per_second = 1000
"""
HOLDER = "tester-1"
HOLDERS = ("python", "node", "exec")


class Cluster:
    """A node whose calls pass a commit queue. `log` applies operations at once, as other clients' would be."""

    id = "n1"

    def __init__(self, api, patch):
        self.api, self.patch, self.machine = api, patch, api.gateway.machine
        self.log = MachineDriver(self.machine, at_ms=api.gateway.clock_ms, epoch=1)
        self.log.settings()
        self.log.wait_for_silence(0)
        self.low_on_space = self.low_on_memory = frozenset()
        self.queue_bounds = QueueSection()
        self.lose_answers = []
        """The types of operation whose next answer is lost."""
        self.refusals = 0
        api.gateway.submit = self._submit

    async def _submit(self, operations, *, timeout_s):
        def propose(*, operations, **_):
            applied = self.log.write(*operations)
            asyncio.get_running_loop().call_soon(queue.on_applied, applied, 1)
            return applied.sequence

        queue = CommitQueue(
            proposer=type("Proposer", (), {"id": self.id, "propose": staticmethod(propose)}),
            now_ms=lambda: self.log.at_ms,
            bounds=self.queue_bounds,
            on_fatal=pytest.fail,
            meter=lambda: lambda: None,
            low_on_space=lambda: self.low_on_space,
            low_on_memory=lambda: self.low_on_memory,
            not_enabled=self.machine.check_feature_level,
            call_after_pause=lambda go_on: go_on(),
        )
        queue.open(1)
        if self.refusals and isinstance(operations[0], AcquireLease):
            self.refusals -= 1
            raise StorageLow("the leader refuses")
        outcomes = await queue.submit(operations, timeout_s=timeout_s)
        if type(operations[0]) in self.lose_answers:
            self.lose_answers.remove(type(operations[0]))
            self.backup_at_lost_answer = self.backup()
            error = OutcomeUnknown("the answer was lost")
            error.retry_after_ms = 3_600_000  # ends the call
            raise error
        return outcomes

    def expire(self):
        self.log.advance(TTL_MS + 1)
        self.api.gateway.clock_ms = self.log.at_ms
        assert not self.leases()

    def leases(self, name="a"):
        """The holder's, on its resource."""
        resource, state = self.machine.resource("default", name), state_of(self.machine)
        ids = resource.leases if isinstance(resource, Resource) else ()
        return [each for each in ids if state.leases[each].holder == HOLDER]

    def limit(self, **limits):
        self.log.settings(limits=NamespaceLimits(**limits))

    def forget_endings(self):
        """As after very many other leases and sessions have ended."""
        self.log.bounds(Bounds(ended_leases_max=1, ended_sessions_max=1))
        self.log.release(self.log.lease("other").id)
        self.log.one(self.log.closing(self.log.session().id))

    def backup(self):
        return list(capturing.write(state_of(self.machine), 1, 1))

    def restore(self, backup):
        _, state = loading.read(backup)
        begin_incarnation(state, Succession(2, tuple(state.members.values()), "a test"))
        self.machine.restore(state)
        self.log.many()


# -- After an expiry ---------------------------------------------------------------------------------------------------


def disk_alarm(cluster):
    cluster.low_on_space = frozenset({"n2"})


def memory_alarm(cluster):
    cluster.low_on_memory = frozenset({"n2"})


def full_quotas(cluster):
    cluster.log.lease("a", "reader", GRACE_MS)
    cluster.log.bounds(Bounds(leases_per_resource_max=1))
    cluster.limit(leases_max=0, leases_per_holder_max=0, sessions_max=0, resources_max=0)


def full_request_table(cluster):
    cluster.log.bounds(Bounds(requests_max=1))
    cluster.log.one(cluster.log.acquiring("other", request_id="1"))
    assert len(state_of(cluster.machine).requests) >= 1


def full_queue(cluster):
    cluster.queue_bounds = QueueSection(operations_max=1)


def full_node(cluster):
    cluster.api.backend.limits = ApiLimits(calls_max=0)


def rate_used_up(cluster):
    cluster.patch.setattr(type(cluster.api.backend.access), "allow_request", lambda *_: False)


def handler_missing(cluster):
    cluster.api.backend.cleanups = SimpleNamespace(built_in_roots=tuple)


def endings_forgotten(cluster):
    cluster.forget_endings()
    full_quotas(cluster)


def answers_lost(cluster):
    cluster.lose_answers = [OpenSession, AcquireLease]
    disk_alarm(cluster)


def refused_for_a_while(cluster):
    cluster.refusals = 2


OBSTACLES = [
    disk_alarm,
    memory_alarm,
    full_quotas,
    full_request_table,
    full_queue,
    full_node,
    rate_used_up,
    handler_missing,
    endings_forgotten,
    answers_lost,
    refused_for_a_while,
]


def cleaned(cluster):
    cluster.expire()
    cluster.log.one(cluster.log.settling(OperatorVerdict.NOW, "a"))
    cluster.log.many()
    cluster.log.one(cluster.log.reporting(cluster.log.claim("a").token, name="a"))
    cluster.limit(leases_max=0)


def revoked_long_ago(cluster):
    cluster.log.one(cluster.log.revoking(*cluster.leases()))
    cluster.expire()
    cluster.forget_endings()


# -- After a restore: each makes an earlier life of the name, and ends it after the backup -----------------------------


def live(log):
    log.lease("a", cleanup=file("elsewhere"), ttl_ms=GRACE_MS)


def orphaned(log):
    log.release(log.lease("a", cleanup=file("a")).id)


def claimed(log):
    orphaned(log)
    return log.claim("a").token


def tombstone(log):
    log.one(log.reporting(claimed(log), name="a"))


def under_embargo(log):
    orphaned(log)
    log.one(log.reporting(log.one(unfenced(log.claiming("a"), GRACE_MS)).token, name="a"))


def kept_in_use(log):
    log.lease("a", ttl_ms=GRACE_MS)
    log.release(log.lease("a", cleanup=file("elsewhere")).id, keep=True)


def target_of_another_name(log):
    log.release(log.lease("b", cleanup=file("a")).id)


EARLIER_LIVES = [live, orphaned, claimed, tombstone, under_embargo, kept_in_use, target_of_another_name]

# -- The holders -------------------------------------------------------------------------------------------------------


class Block:
    def __init__(self, driver):
        self._driver = driver

    async def begin(self, address):
        await self._driver("connect", address, token=TOKEN, timeoutMs=30_000)
        await self._driver("open", TTL_MS, holder=HOLDER, resume=True)
        await self._driver.enter("a", cleanup={"handler": "file", "path": "a"}, graceMs=GRACE_MS, keepResource=True)

    async def complete(self):
        await self._driver.leave("a")

    async def lost(self):
        await self._driver("loss", "a")
        await self.fail()

    async def lease_another(self):
        await self._driver.enter("b", cleanup={"handler": "file", "path": "b"}, graceMs=GRACE_MS)

    async def fail(self):
        await self._driver("end", "a", "failed")


class Command:
    process = None

    async def begin(self, address):
        flags = f"--endpoints {address} --holder {HOLDER} --ttl {TTL_MS}ms --grace {GRACE_MS}ms --cleanup file:path=a"
        self.process = await asyncio.create_subprocess_exec(
            *GARBAGETRUCK,
            "lease",
            "exec",
            "a",
            *flags.split(),
            "--keep-resource",
            "--",
            "sh",
            "-c",
            "echo; read line",
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
        )
        assert await self.process.stdout.readline()

    async def complete(self):
        await self.process.communicate(b"\n")
        assert self.process.returncode == 0

    async def lost(self):
        assert await self.process.wait() == 5


@asynccontextmanager
async def holder_of(client, command_of):
    if client == "exec":
        command = Command()
        try:
            yield command
        finally:
            if command.process is not None:
                with suppress(ProcessLookupError):
                    command.process.kill()
                await command.process.communicate()
    elif client == "node":
        async with ProcessDriver.running(*command_of("node")) as driver:
            yield Block(driver)
    else:
        driver = PythonDriver()
        try:
            yield Block(driver)
        finally:
            with suppress(Failed):
                await driver("disconnect")


@pytest.fixture
async def cluster(tmp_path, monkeypatch):
    monkeypatch.setenv("GARBAGETRUCK_TOKEN", TOKEN)
    async with stand(access=closed(tmp_path, GRANTS)) as api:
        yield Cluster(api, monkeypatch)


@pytest.fixture
async def holder(request, cluster, command_of):
    async with holder_of(request.param, command_of) as made:
        yield made
        cluster.queue_bounds = QueueSection()


async def begin(holder, cluster):
    await holder.begin(f"127.0.0.1:{cluster.api.port}")


def for_each_holder(name, situations):
    """The other holders cost a process each, so in `make test` Node.js meets only the first of each table.

    `lease exec` has Python's client. It meets the first and the last two, and in `make test` only the very first.
    """
    met = {"python": situations, "node": situations, "exec": dict.fromkeys([situations[0], *situations[-2:]])}
    quick = {"python": situations, "node": situations[:1], "exec": OBSTACLES[:1] * (situations is OBSTACLES)}
    rows = [
        pytest.param(holder, each, marks=[pytest.mark.long] * (each not in quick[holder]))
        for holder in HOLDERS
        for each in met[holder]
    ]
    return pytest.mark.parametrize(("holder", name), rows, indirect=["holder"])


@for_each_holder("obstacle", OBSTACLES)
async def test_i12_holder_takes_its_resource_back(cluster, holder, obstacle):
    await begin(holder, cluster)
    cluster.expire()
    obstacle(cluster)
    await eventually(lambda: cluster.leases() and AcquireLease not in cluster.lose_answers)
    cluster.api.backend.limits = ApiLimits()
    await holder.complete()
    assert cluster.machine.is_kept("file:/a")


@for_each_holder("obstacle", [disk_alarm, endings_forgotten, handler_missing, refused_for_a_while])
async def test_i12_keep_is_the_first_call_after_the_expiry(cluster, holder, obstacle):
    await begin(holder, cluster)
    cluster.expire()
    obstacle(cluster)
    await holder.complete()
    assert cluster.machine.is_kept("file:/a")


@for_each_holder("end", [cleaned, revoked_long_ago])
async def test_i15_holder_learns_that_it_is_too_late(cluster, holder, end):
    await begin(holder, cluster)
    end(cluster)
    await holder.lost()
    assert not cluster.leases()


@for_each_holder("earlier_life", EARLIER_LIVES)
async def test_i9_earlier_life_does_not_pass_for_the_holders(cluster, holder, earlier_life):
    empty = cluster.backup()
    earlier_life(cluster.log)
    backup = cluster.backup()
    _, later = loading.read(empty)
    later.token_counter = state_of(cluster.machine).token_counter
    cluster.machine.restore(later)
    await begin(holder, cluster)
    cluster.restore(backup)
    await eventually(cluster.leases)
    assert cluster.log.resource("a").cleanups == (file("a"),)
    await holder.complete()
    assert cluster.machine.is_kept("file:/a")


@for_each_holder("obstacle", [disk_alarm, memory_alarm, full_quotas])
async def test_i12_lease_that_a_restore_lost_is_a_comeback(cluster, holder, obstacle):
    cluster.log.lease("a", "writer", GRACE_MS, cleanup=file("a"))
    backup = cluster.backup()
    await begin(holder, cluster)
    cluster.restore(backup)
    obstacle(cluster)
    await eventually(cluster.leases)
    await holder.complete()
    assert cluster.machine.is_kept("file:/a")


@pytest.mark.parametrize("holder", HOLDERS, indirect=True)
async def test_i9_cleanup_after_the_restore_loses_the_lease(cluster, holder):
    log = cluster.log
    orphaned(log)
    backup = cluster.backup()
    log.one(log.reporting(log.claim("a").token, name="a"))
    await begin(holder, cluster)
    cluster.restore(backup)
    log.one(log.resuming())
    log.outlast(cluster.machine.wait_left_ms("default"))
    log.one(log.resuming("default", end_wait=True))
    cluster.api.gateway.clock_ms = log.at_ms
    log.one(log.reporting(log.claim("a").token, name="a"))
    await holder.lost()


@pytest.mark.parametrize("holder", ["python", "node"], indirect=True)
@pytest.mark.parametrize("ending", ["completed", "failed"])
async def test_i14_i15_session_repeats_a_release_that_the_backup_lacks(cluster, holder, ending):
    await begin(holder, cluster)
    backup = cluster.backup()
    await (holder.complete() if ending == "completed" else holder.fail())
    await eventually(lambda: not cluster.leases())
    cluster.restore(backup)
    assert cluster.leases()
    await eventually(lambda: not cluster.leases())
    assert cluster.machine.is_kept("file:/a") is (ending == "completed")


@pytest.mark.parametrize("holder", ["python", "node"], indirect=True)
async def test_i14_keep_that_was_lost_with_its_lease_is_repeated_by_target(cluster, holder):
    cluster.log.lease("a", "sender", GRACE_MS, cleanup=file("a"))
    backup = cluster.backup()
    await begin(holder, cluster)
    await holder.complete()
    await eventually(lambda: not cluster.leases())
    cluster.restore(backup)
    assert not cluster.machine.is_kept("file:/a")
    await eventually(lambda: cluster.machine.is_kept("file:/a"))


@pytest.mark.parametrize("holder", ["python", "node"], indirect=True)
async def test_i15_session_releases_a_leaked_lease_again_after_a_restore(cluster, holder):
    await begin(holder, cluster)
    cluster.lose_answers.append(AcquireLease)
    with pytest.raises(Failed):
        await holder.lease_another()
    await eventually(lambda: not cluster.leases("b"))
    cluster.restore(cluster.backup_at_lost_answer)
    assert cluster.leases("b")
    await eventually(lambda: not cluster.leases("b"))
