"""`cleanup now` makes an erasure of a cleanup whose grace is over."""

import pytest

from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.file import make_file_handler_factory
from garbagetruck.cluster.machine.records import ReportResult
from garbagetruck.cluster.machine.records.operations import OperatorVerdict
from garbagetruck.cluster.machine.records.outcomes import Reason, ResourceChanged
from tests.integration.cleanup.one_leader import leader_with
from tests.support.machine_driver import MachineDriver, accepted, file, refused
from tests.unit.cleanup.workplace import workplace

TRASHED = {"trash_until_wall_ms": 1_800_000_000_000}


def erase(place):
    accepted(place.ledger.apply(place.driver.settling(OperatorVerdict.NOW))[0], ResourceChanged)


@pytest.mark.parametrize("waits", ["for its worker", "postponed", "after a failure", "as a dead letter"])
async def test_waiting_cleanup_becomes_an_erasure(waits):
    async with workplace() as place:
        place.orphan("r")
        log = place.driver
        if waits == "postponed":
            log.one(log.postponing(again_in_ms=3_600_000))
        elif waits == "after a failure":
            log.one(log.reporting(log.claim().token, ReportResult.FAILED, again_in_ms=3_600_000))
        elif waits == "as a dead letter":
            log.one(log.reporting(log.claim().token, ReportResult.FAILED_FOR_GOOD))
        erase(place)
        if waits == "as a dead letter":
            accepted(place.ledger.apply(log.retrying())[0], ResourceChanged)
        assert (await (await place.join()).clean()).erase


@pytest.mark.parametrize(
    ("outcome", "details", "in_trash"),
    [("DONE", {}, False), ("DONE", TRASHED, True), ("ALREADY_GONE", {}, True)],
    ids=["it erases", "it ignores the order", "it does not look into its trash"],
)
async def test_i13_what_a_running_attempt_trashed_is_erased(outcome, details, in_trash):
    async with workplace() as place:
        place.orphan("r")
        worker = await place.join()
        running = await worker.observe()
        assert worker.begin(running) > 0
        erase(place)
        worker.answer(running, "DONE", **TRASHED)
        again = await worker.clean(outcome, **details)
        await place.until_over()
        assert (running.erase, again.erase, again.idempotency_key) == (False, True, running.idempotency_key)
        tally = place.machine.cleanup_counts("default")
        assert (bool(place.find().trash), tally.trashed, tally.deleted) == (in_trash, in_trash, 1)


async def test_file_trashed_during_the_order_is_erased(tmp_path):
    (tmp_path / "a").write_text("personal")
    handler = make_file_handler_factory(run_directly)({"roots": [str(tmp_path)], "trash": "7d"}, "file")
    async with leader_with(file=handler) as leader:
        clean_all = handler.clean_all

        async def erase_meanwhile(calls, answer):
            if not calls[0].erase:
                erase(leader)
            await clean_all(calls, answer)

        handler.clean_all = erase_meanwhile
        leader.use(("file", {"path": "a"}))
        await leader.until_over()
    assert (leader.find().attempts, leader.find().trash, leader.find().outcome) == (2, (), "deleted")
    assert not [each for each in tmp_path.rglob("*") if each.is_file() and each.read_bytes() == b"personal"]


def test_level_8_refuses():
    log = MachineDriver().begin(level=8)
    log.release(log.lease(cleanup=file("r")).id)
    assert "cleanup retry" in refused(log.one(log.settling(OperatorVerdict.NOW)), Reason.NOT_IN_GRACE).message
