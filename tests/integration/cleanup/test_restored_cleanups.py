"""After a restore, a cleanup that had begun does not delete a later thing of the same name (I9)."""

import pytest

from garbagetruck.cluster.handlers.interface import ABSENT, CleanupResult, Keep, NotYet, ObservationError
from garbagetruck.cluster.machine import restoring
from garbagetruck.cluster.machine.records import CleanupOutcome, ReportResult, ResourceState, Succession
from garbagetruck.cluster.machine.records.operations import OperatorVerdict
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, LeaseGranted, Reason, ResourceChanged
from tests.integration.cleanup.one_leader import leader_with
from tests.support import integrity
from tests.support.machine_driver import MEMBER, MachineDriver, accepted, refused
from tests.support.waiting import eventually
from tests.unit.cleanup.fakes import ProbeHandler

ROW, BLOB = ("rows", {"name": "row"}), ("blobs", {"name": "blob"})
SEEN = "inode-7"
"""What the driver's claims have observed."""


class Thing(ProbeHandler):
    """One thing, whose identity may be an exception to raise."""

    def __init__(self, identity, *, keeps=False):
        super().__init__()
        self.identity, self.keeps = identity, keeps

    def may_keep(self, _parameters):
        return self.keeps

    async def observe(self, _parameters):
        if isinstance(self.identity, Exception):
            raise self.identity
        return self.identity

    async def clean(self, call):
        self.calls.append(call)
        found, self.identity = self.identity, ABSENT
        return CleanupResult.done() if found else CleanupResult.already_gone()


def restore(leader, *results, steps=(ROW, BLOB)):
    """Restore a backup that was taken after attempts with these results. None: the attempt was under way."""
    log = leader.driver
    log.release(accepted(log.one(leader.acquiring(*steps)), LeaseGranted).lease.id)
    for result in results:
        token = log.claim().token
        if result is not None:
            log.one(log.reporting(token, result))
    restoring.begin_incarnation(integrity.state_of(log.machine), Succession(2, (MEMBER,), "a backup"))
    log.enter_epoch()
    log.upgrade()
    integrity.check(integrity.restored(log.machine))
    accepted(log.one(log.resuming()), Acknowledged)
    if log.machine.count_in_doubt():
        accepted(log.one(log.resuming("default", end_wait=True)), Acknowledged)
    leader.ledger.advance(60_000)


def retry(leader):
    accepted(leader.ledger.apply(leader.driver.retrying())[0], ResourceChanged)


async def until_parked(leader):
    await eventually(lambda: leader.find().state in (ResourceState.DEAD_LETTER, ResourceState.CLEANED))
    assert "may have been made again" in leader.find().last_error


@pytest.mark.parametrize("level", [8, 9])
@pytest.mark.parametrize("second", [(), (None,), (ReportResult.FAILED,), (ReportResult.FAILED_FOR_GOOD,)])
async def test_i9_file_confirmed_after_the_backup_stays(level, second):
    rows, blobs = Thing(Keep("confirmed"), keeps=True), Thing("the later file")
    async with leader_with(MachineDriver().begin(level=level), rows=rows, blobs=blobs) as leader:
        restore(leader, ReportResult.DONE, *second)
        if leader.find().state is ResourceState.DEAD_LETTER:
            retry(leader)
        await leader.until_over()
    assert blobs.calls == []
    assert all(map(leader.machine.is_kept, ("probe:/row", "probe:/blob")))


async def test_i9_keep_in_clean_counts_too():
    async def clean(_call):
        raise Keep("confirmed")

    rows, blobs = Thing("not-observed", keeps=True), Thing("the later file")
    rows.clean = clean
    async with leader_with(rows=rows, blobs=blobs) as leader:
        restore(leader, ReportResult.DONE)
        await leader.until_over()
    assert (blobs.calls, leader.machine.is_kept("probe:/blob")) == ([], True)


@pytest.mark.parametrize("keeps", [False, True])
async def test_i4_without_a_later_life_the_rest_goes(keeps):
    rows, blobs = Thing(ABSENT, keeps=keeps), Thing(SEEN)
    async with leader_with(rows=rows, blobs=blobs) as leader:
        restore(leader, ReportResult.DONE, None)
        await leader.until_over()
    assert (len(rows.calls), [call.first_identity for call in blobs.calls]) == (keeps, [SEEN])
    assert leader.find().outcomes == (CleanupOutcome.DELETED,) * 2
    assert (
        leader.machine.cleanup_counts("default").deleted,
        leader.machine.cleanup_counts("default").already_gone,
    ) == (1, 0)


async def test_i9_condition_of_first_step_protects_the_rest():
    rows, blobs = Thing(NotYet("unpaid")), Thing("the later file")
    async with leader_with(rows=rows, blobs=blobs) as leader:
        restore(leader, ReportResult.DONE)
        await eventually(lambda: blobs.calls or leader.machine.handler_answer(leader.find()))
        assert blobs.calls == []
        refused(leader.driver.one(leader.driver.acquiring(existing=True)), Reason.RESOURCE_BEING_CLEANED)


@pytest.mark.parametrize("keeps", [False, True])
async def test_i9_first_target_that_is_back_waits_for_operator(keeps):
    rows, blobs = Thing("a later row", keeps=keeps), Thing("the later file")
    async with leader_with(rows=rows, blobs=blobs) as leader:
        restore(leader, ReportResult.DONE)
        await until_parked(leader)
        assert (rows.calls, blobs.calls) == ([], [])
        retry(leader)
        await leader.until_over()
    assert (rows.identity, blobs.identity) == (ABSENT, ABSENT)


@pytest.mark.parametrize("steps", [(BLOB,), (ROW, BLOB)])
@pytest.mark.parametrize("result", [None, ReportResult.FAILED, ReportResult.FAILED_FOR_GOOD])
async def test_i9_another_thing_than_was_seen_waits_for_operator(steps, result):
    blobs = Thing(ObservationError("the store is not up yet"))
    async with leader_with(rows=Thing(ABSENT), blobs=blobs) as leader:
        restore(leader, *[ReportResult.DONE] * (len(steps) - 1), result, steps=steps)
        if result is ReportResult.FAILED_FOR_GOOD:
            retry(leader)
        await eventually(lambda: "not up yet" in leader.find().last_error)
        blobs.identity = "the later file"
        retry(leader)
        await until_parked(leader)
        accepted(leader.driver.one(leader.driver.settling(OperatorVerdict.NOW)), ResourceChanged)
        assert (blobs.calls, leader.find().state) == ([], ResourceState.DEAD_LETTER)
        retry(leader)
        await leader.until_over()
    assert blobs.identity == ABSENT


async def test_own_progress_is_no_later_life():
    blobs = Thing(SEEN)

    async def clean(_call):
        is_first, blobs.identity = blobs.identity == SEEN, "what is left"
        return CleanupResult.goes_on() if is_first else CleanupResult.done()

    blobs.clean = clean
    async with leader_with(blobs=blobs) as leader:
        restore(leader, None, steps=(BLOB,))
        await leader.until_over()
    assert leader.find().outcome is CleanupOutcome.DELETED
