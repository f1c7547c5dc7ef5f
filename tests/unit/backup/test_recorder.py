"""Each ending is in the history once, or within a stated gap (I10, I13)."""

import asyncio

import pytest
from structlog.testing import capture_logs

from garbagetruck.chaos.simulator.history_check import HistoryCheck
from garbagetruck.chaos.simulator.remote_storage import run_without_loop
from garbagetruck.cluster.backup.archiving import backlog, recorder
from garbagetruck.cluster.backup.archiving.recorder import Recorder
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import Succession
from garbagetruck.cluster.machine.records.operations import NameIncarnation
from garbagetruck.cluster.machine.restoring import begin_incarnation
from garbagetruck.cluster.machine.state import State
from garbagetruck.storage.errors import StorageFull, StorageTimedOut
from garbagetruck.storage.history import Gap, Position, Search
from garbagetruck.storage.memory import MemoryStorage, Vault
from garbagetruck.storage.records import Incarnation
from tests.support.machine_driver import MachineDriver, file, founder
from tests.support.waiting import eventually

FIRST = Incarnation(1, "5f0c")
BEGAN_MS = 1_800_000_000_000
DAY_MS = 86_400_000
LONG_S = 60
"""Longer than any wait for another node."""


class Cluster:
    """A log that a test writes, the nodes that apply it, and their storage."""

    def __init__(self, members=3, **founding):
        self.state = State()
        self.log = MachineDriver(Machine(self.state))
        self.log.begin(members=tuple(map(founder, range(1, members + 1))), **founding)
        self.log.one(NameIncarnation(FIRST.id))
        self.log.wall_ms = BEGAN_MS
        self.log.pass_time(1)
        self.vault = Vault()
        self.storage = MemoryStorage(self.vault, "c")
        run_without_loop(self.storage.incarnations.reserve(FIRST, by="n1"))
        self.now_s = 0

    def delete(self, *names):
        for name in names:
            self.log.pass_time(10)
            granted = self.log.one(self.log.acquiring(name, cleanup=file(name), labels=(("team", "a"),)))
            self.log.release(granted.lease.id)
            self.log.one(self.log.reporting(self.log.claim(name).token, name=name))
        self.log.pass_time(10)

    async def run(self, seconds, *nodes):
        """Each node has a turn in each second."""
        for _ in range(seconds):
            self.now_s += 1
            self.log.pass_time(1_000)
            for node in nodes:
                node.apply()
                await node.recorder.catch_up()

    @property
    def extent(self):
        return run_without_loop(self.storage.history.extent())

    @property
    def rows(self):
        return [row for _, row in self.vault.clusters["c"].rows]

    @property
    def names(self):
        return [row.resource for row in self.rows]

    @property
    def reasons(self):
        return [gap.reason for gap in self.extent.gaps]


class Node:
    """It starts from a snapshot of the present state."""

    def __init__(self, cluster, *, leads=False, state=None, **settings):
        self.cluster, self.leads, self.knows_leader = cluster, leads, True
        self.machine = Machine(state)
        for payload in () if state else cluster.log.payloads:
            self.machine.apply(payload)
        self.index = len(cluster.log.payloads)
        self.storage = MemoryStorage(cluster.vault, "c")
        self.recorder = Recorder(
            storage=self.storage,
            machine=self.machine,
            applied_index=lambda: self.index,
            is_leading=lambda: self.leads,
            knows_leader=lambda: self.knows_leader,
            interval_s=0.005,
            gap_wait_s=recorder.GAP_WAIT_S,
            monotonic_ns=lambda: cluster.now_s * 10**9,
            wall_ms=lambda: cluster.log.wall_ms,
            **{"retention_ms": 90 * DAY_MS, "backlog_bytes_max": 1 << 20} | settings,
        )
        self.recorder.on_restored()

    def apply(self):
        for payload in self.cluster.log.payloads[self.index :]:
            self.index += 1
            self.recorder.on_applied(self.machine.apply(payload))
        self.recorder.on_progress()

    def fail(self, error, *, takes_effect=False):
        async def append(*arguments):
            if takes_effect:
                await self.cluster.storage.history.append(*arguments)
            raise error

        self.storage.history.append = append

    def mend(self):
        vars(self.storage.history).pop("append", None)


@pytest.fixture
def cluster():
    return Cluster()


async def recording(cluster, **settings):
    """A leader that has begun the history."""
    leader = Node(cluster, leads=True, **settings)
    await cluster.run(1, leader)
    return leader


async def test_leader_records_outcomes_with_wall_time(cluster):
    leader, follower = await recording(cluster), Node(cluster)
    cluster.delete("a")
    deleted_ms = cluster.log.wall_ms - 10
    await cluster.run(1, follower)
    assert cluster.names == []
    await cluster.run(1, leader, follower)
    (row,) = run_without_loop(cluster.storage.history.search(Search())).rows
    assert (row.at_ms, row.target, row.outcome, row.labels) == (deleted_ms, "file:/a", "deleted", {"team": "a"})
    assert (cluster.extent.begins_at_ms, cluster.extent.position.at_ms) == (BEGAN_MS + 1_001, cluster.log.wall_ms)
    assert [each.recorder.facts().backlog_bytes for each in (leader, follower)] == [0, 0]


async def test_history_may_begin_in_the_millisecond_of_an_ending_that_it_lacks(cluster):
    follower, failures = Node(cluster), []
    check = HistoryCheck(cluster.storage.history, failures.append)
    cluster.log.release(cluster.log.one(cluster.log.acquiring("a", cleanup=file("a"))).lease.id)
    cluster.log.one(cluster.log.reporting(cluster.log.claim("a").token, name="a"))
    for index, payload in enumerate(cluster.log.payloads[follower.index :], start=follower.index + 1):
        applied = follower.machine.apply(payload)
        check.record_endings(index, applied.endings, follower.machine)
    assert applied.endings
    leader, ended_ms = Node(cluster, leads=True), cluster.log.wall_ms
    cluster.log.pass_time(0)
    await cluster.run(1, leader)
    assert (cluster.names, cluster.extent.begins_at_ms) == ([], ended_ms)
    check.check_at_end(leader.index)
    assert failures == []


async def test_long_backlog_is_written_in_bounded_batches(cluster, monkeypatch):
    monkeypatch.setattr(recorder, "RUN_BYTES_MAX", 250)
    leader, sizes = await recording(cluster), []

    async def append(incarnation, seen, reached, rows, gap):
        sizes.append(len(rows))
        return await cluster.storage.history.append(incarnation, seen, reached, rows, gap)

    leader.storage.history.append = append
    cluster.delete(*"abcdefg")
    await cluster.run(1, leader)
    assert (cluster.names, max(sizes)) == (list("abcdefg"), 2)


async def test_an_append_whose_answer_was_lost_is_not_repeated(cluster):
    leader = await recording(cluster)
    cluster.delete("a")
    leader.fail(StorageTimedOut("no answer"), takes_effect=True)
    await cluster.run(1, leader)
    assert leader.recorder.progress.failure == "no answer"
    leader.mend()
    await cluster.run(1, leader)
    assert (cluster.names, cluster.reasons, leader.recorder.progress.failure) == (["a"], [], "")


async def test_a_follower_writes_while_the_leader_does_not(cluster):
    follower, other = Node(cluster), Node(cluster)
    cluster.delete("a")
    await cluster.run(5, follower, other)
    cluster.delete("b")
    await cluster.run(1, follower, other)
    assert cluster.names == ["a", "b"]
    other.leads = True
    await cluster.run(1, other)
    cluster.delete("c")
    await cluster.run(1, follower)
    assert (cluster.names, cluster.reasons) == (["a", "b"], [])


async def test_follower_fills_gap_of_restarted_leader(cluster):
    follower = Node(cluster)
    await recording(cluster)
    cluster.delete("a")
    restarted = Node(cluster, leads=True)
    cluster.delete("b")
    await cluster.run(LONG_S, restarted, follower)
    assert (cluster.names, cluster.reasons) == (["a", "b"], [])


async def test_outcomes_lost_by_all_nodes_become_gap(cluster):
    await recording(cluster)
    before_ms = cluster.log.wall_ms
    cluster.delete("missed")
    restarted = Node(cluster, leads=True)
    cluster.delete("b")
    await cluster.run(LONG_S, restarted)
    (gap,) = cluster.extent.gaps
    assert (cluster.names, gap.reason) == (["b"], backlog.NOT_APPLIED)
    assert (gap.from_ms, gap.to_ms) == (before_ms, before_ms + 31)
    assert restarted.recorder.facts().last_gap_end_ms == gap.to_ms
    (warning,) = restarted.recorder.warnings()
    assert "has a gap of 1s, because the nodes restarted" in warning
    cluster.log.pass_time(DAY_MS)
    await cluster.run(1, restarted)
    assert not list(restarted.recorder.warnings())


async def test_node_with_much_smaller_gap_writes_first(cluster):
    await recording(cluster)
    cluster.delete("missed")
    early = Node(cluster)
    cluster.delete(*"abcdefgh")
    await cluster.run(LONG_S, Node(cluster, leads=True), early)
    assert cluster.names == list("abcdefgh")


@pytest.mark.parametrize("lacking", ["room", "leader"])
async def test_gap_is_deferred_after_write_outage(cluster, lacking):
    follower = Node(cluster)
    await recording(cluster)
    cluster.delete("a")
    restarted = Node(cluster)
    restarted.knows_leader = lacking != "leader"
    if lacking == "room":
        restarted.fail(StorageFull("full"))
    await cluster.run(LONG_S, restarted)
    restarted.knows_leader = True
    restarted.mend()
    await cluster.run(10, restarted)
    await cluster.run(5, restarted, follower)
    assert (cluster.names, cluster.reasons) == (["a"], [])


async def test_a_full_backlog_stays_bounded_and_leaves_a_gap():
    cluster = Cluster(members=1)
    leader = await recording(cluster, backlog_bytes_max=1_000)
    leader.fail(StorageFull("no space is left"))
    cluster.delete(*"abcdefghij")
    await cluster.run(1, leader)
    assert 0 < leader.recorder.facts().backlog_bytes <= 1_000
    cluster.now_s += LONG_S
    assert list(leader.recorder.warnings()) == ["the history of cleanups is 1m behind: no space is left"]
    leader.mend()
    await cluster.run(1, leader)
    (gap,) = cluster.extent.gaps
    assert gap.reason == backlog.OVERFLOWED
    assert 0 < len(cluster.names) < 10
    assert "abcdefghij".endswith("".join(cluster.names))
    assert gap.to_ms > cluster.rows[0].at_ms - 10, "it covers the last row that is missing"
    assert leader.recorder.facts().lag_s == 0


async def test_a_lasting_failure_is_logged_once(cluster):
    follower = Node(cluster)
    follower.fail(StorageFull("full"))
    with capture_logs() as lines:
        await cluster.run(LONG_S, follower)
    assert [line["event"] for line in lines] == ["history_waits"]


async def test_storage_rollback_leaves_gap(cluster):
    leader = await recording(cluster)
    kept, earlier = cluster.vault.clusters["c"], cluster.extent
    cluster.delete("lost")
    await cluster.run(1, leader)
    (lost,) = cluster.rows
    kept.extent, kept.rows = earlier, []
    await cluster.run(LONG_S, leader)
    assert [gap.reason for gap in cluster.extent.gaps_within(lost.at_ms, lost.at_ms)] == [backlog.LOST_BY_STORAGE]


async def test_a_restore_is_a_gap_until_the_new_incarnation_runs(cluster):
    old = await recording(cluster)
    stopped_ms = cluster.log.wall_ms
    succession, state = Succession(2, (founder(1),), "a file", "6a1d"), State()
    machine = Machine(state)
    for payload in cluster.log.payloads:
        machine.apply(payload)
    for each in state, cluster.state:
        begin_incarnation(each, succession)
    await cluster.storage.incarnations.reserve(Incarnation(2, "6a1d"), by="a restore")
    restored = Node(cluster, leads=True, state=state)
    cluster.log.wall_ms += DAY_MS
    cluster.log.enter_epoch()
    await cluster.run(1, restored)
    (gap,) = cluster.extent.gaps
    assert (gap.from_ms, gap.to_ms, gap.reason) == (stopped_ms, stopped_ms + DAY_MS + 1, recorder.RESTORED)
    extent = cluster.extent
    await cluster.run(LONG_S, old)
    assert cluster.extent == extent, "the old incarnation is fenced"


async def test_history_that_begins_after_a_restore_has_its_gap(cluster):
    stopped_ms, state = cluster.log.wall_ms, State()
    machine = Machine(state)
    for payload in cluster.log.payloads:
        machine.apply(payload)
    for each in state, cluster.state:
        begin_incarnation(each, Succession(2, (founder(1),), "a file", "6a1d"))
    await cluster.storage.incarnations.reserve(Incarnation(2, "6a1d"), by="a restore")
    restored = Node(cluster, leads=True, state=state)
    cluster.log.wall_ms += DAY_MS
    cluster.log.enter_epoch()
    await cluster.run(1, restored)
    assert [(each.from_ms, each.to_ms) for each in cluster.extent.gaps] == [(stopped_ms, stopped_ms + DAY_MS + 1)]


async def test_history_of_a_cluster_founded_with_a_later_incarnation_has_no_gap(cluster):
    state = State()
    machine = Machine(state)
    for payload in cluster.log.payloads:
        machine.apply(payload)
    for each in state, cluster.state:
        each.incarnation = 2
    await cluster.storage.incarnations.reserve(Incarnation(2, FIRST.id), by="n1")
    founder_node = Node(cluster, leads=True, state=state)
    cluster.log.wall_ms += DAY_MS
    cluster.log.enter_epoch()
    await cluster.run(1, founder_node)
    assert cluster.reasons == []


async def test_new_cluster_does_not_warn_of_the_restore_of_an_earlier_one(cluster):
    gap = Gap(BEGAN_MS - 9_000, BEGAN_MS - 2_000, recorder.RESTORED)
    earlier = Position(1, 1, gap.from_ms)
    await cluster.storage.history.append(FIRST, None, earlier, ())
    await cluster.storage.history.append(FIRST, earlier, Position(1, 2, gap.to_ms), (), gap)
    node = Node(cluster)
    await cluster.run(1, node)
    assert gap in cluster.extent.gaps
    assert "restored" not in str([*node.recorder.warnings()])


async def test_history_of_an_earlier_cluster_is_not_continued_as_if_restored(cluster):
    await recording(cluster)
    state = State()
    machine = Machine(state)
    for payload in cluster.log.payloads:
        machine.apply(payload)
    for each in state, cluster.state:
        each.incarnation = 2
    await cluster.storage.incarnations.reserve(Incarnation(2, FIRST.id), by="n1")
    await cluster.run(LONG_S, Node(cluster, leads=True, state=state))
    assert cluster.reasons == ["the cluster was founded again"]


async def test_disk_rollback_leaves_gap(cluster):
    await cluster.run(10, await recording(cluster))
    stopped_ms = cluster.log.wall_ms
    again = Cluster()
    again.vault, again.storage = cluster.vault, cluster.storage
    again.log.wall_ms += DAY_MS
    leader = Node(again, leads=True)
    again.delete("missed")
    missed_ms = again.log.wall_ms - 10
    await again.run(10, leader)
    again.delete("b")
    await again.run(1, leader)
    (gap,) = again.extent.gaps
    assert (again.names, gap.reason, gap.from_ms) == (["b"], recorder.PUT_BACK, stopped_ms)
    assert gap.to_ms >= missed_ms


@pytest.mark.parametrize("jump_ms", [-DAY_MS, DAY_MS])
async def test_a_jump_of_the_clock_is_no_gap(cluster, jump_ms):
    leader = await recording(cluster)
    cluster.log.wall_ms += jump_ms
    cluster.log.enter_epoch()
    cluster.delete("a")
    await cluster.run(2, leader)
    assert (cluster.names, cluster.reasons) == (["a"], [])


async def test_writer_dates_rows_if_log_has_no_wall_time():
    cluster = Cluster(level=6)
    leader = await recording(cluster)
    cluster.delete("a")
    deleted_ms = cluster.log.wall_ms - 10
    await cluster.run(2, leader)
    assert ([row.at_ms for row in cluster.rows], cluster.reasons) == ([deleted_ms], [])


async def test_stopping_follower_flushes_to_last_raft_entry(cluster):
    follower = Node(cluster)
    await recording(cluster)
    cluster.delete("a")
    follower.apply()
    follower.index += 1
    await follower.recorder.flush()
    assert (cluster.names, cluster.extent.position.index) == (["a"], follower.index)


async def test_rows_expire_but_not_because_the_clock_jumped(cluster):
    leader = await recording(cluster)
    cluster.delete("old")
    cluster.log.pass_time(89 * DAY_MS)
    cluster.delete("young")
    cluster.log.wall_ms += 365 * DAY_MS
    await cluster.run(LONG_S + 1, leader)
    assert cluster.names == ["old", "young"]
    cluster.log.wall_ms -= 365 * DAY_MS
    await cluster.run(1, leader)
    cluster.log.pass_time(2 * DAY_MS)
    await cluster.run(LONG_S + 1, leader)
    assert cluster.names == ["young"]


async def test_i10_bug_is_retried_and_not_fatal(cluster, monkeypatch):
    monkeypatch.setattr(recorder, "RETRY_S_MIN", 0.005)
    leader = await recording(cluster)
    cluster.delete("a")
    leader.apply()
    leader.fail(KeyError("a bug"))
    task = asyncio.create_task(leader.recorder.run())
    await eventually(lambda: leader.recorder.progress.failure == "KeyError: see the log")
    leader.mend()
    await eventually(lambda: cluster.names == ["a"])
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def test_idle_node_does_not_access_storage(cluster):
    leader = await recording(cluster)
    leader.storage.history = None
    cluster.now_s += LONG_S
    await leader.recorder.catch_up()
    assert leader.recorder.progress.failure == ""
