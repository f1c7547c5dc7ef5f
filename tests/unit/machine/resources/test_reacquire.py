"""Leasing an orphan again: by its generation, after attempts that touched nothing, and after an order to erase."""

import pytest
from msgspec.structs import replace

from garbagetruck.cluster.machine.records import ReportResult, ResourceState
from garbagetruck.cluster.machine.records.operations import OperatorVerdict
from garbagetruck.cluster.machine.records.outcomes import Reason
from tests.support.integrity import check, restored
from tests.support.machine_driver import MachineDriver, file, refused, unfenced
from tests.unit.machine.lives import abandon, acquire, acquiring, clean, keep, row

DAY_MS = 86_400_000


@pytest.fixture
def log():
    log = MachineDriver().begin()
    yield log
    check(log.machine)
    assert restored(log.machine).digest() == log.machine.digest()


def fail(log, result=ReportResult.FAILED, **details):
    log.one(log.reporting(log.claim().token, result, error="a foreign key", **details))
    log.advance(10_000)


# -- Generations -------------------------------------------------------------------------------------------------------


def test_holder_reacquires_generation_after_expiry(log):
    first = acquire(log, "r", file("a"))
    log.outlast(10_000)
    assert log.resource().state is ResourceState.DUE
    again = acquire(log, "r", generation=first.generation)
    assert again.generation == first.generation
    assert log.resource().cleanup == file("a")


def test_i1_claimed_or_gone_generation_is_refused(log):
    generation = abandon(log, "r", file("a")).generation
    claim = log.claim()
    refused(log.one(acquiring(log, "r", generation=generation)), Reason.RESOURCE_BEING_CLEANED)
    log.one(log.reporting(claim.token))
    gone = refused(log.one(acquiring(log, "r", generation=generation)), Reason.RESOURCE_NOT_FOUND)
    assert dict(gone.metadata) == {"state": "cleaned"}
    granted = acquire(log, "r", file("a"))
    refused(log.one(acquiring(log, "r", generation=generation)), Reason.RESOURCE_NOT_FOUND)
    log.release(granted.lease.id, keep=True)
    refused(log.one(acquiring(log, "r", generation=generation, existing=True)), Reason.RESOURCE_NOT_FOUND)


def test_late_keep_advises_acquire_with_existing(log):
    lease = abandon(log, "r", file("a")).lease
    clean(log)
    assert "--existing" in log.release(lease.id, keep=True).refusals[0][1].message
    refused(log.one(acquiring(log, "r", existing=True)), Reason.RESOURCE_NOT_FOUND)


# -- Attempts that touched nothing -------------------------------------------------------------------------------------


@pytest.mark.parametrize("attempts", [1, 3])
def test_intact_resource_can_be_leased_and_kept(log, attempts):
    abandon(log, "r", row(1), file("blob"))
    for _ in range(attempts):
        fail(log, untouched=True)
    assert log.resource().state is (ResourceState.DEAD_LETTER if attempts == 3 else ResourceState.DUE)
    keep(log, "r")
    assert log.machine.is_kept("file:/blob")


def test_resource_deferred_by_backend_can_be_leased(log):
    abandon(log, "r", row(1))
    fail(log, ReportResult.ACCEPTED, untouched=True, put_off=True, again_in_ms=DAY_MS)
    acquire(log, "r")


def test_new_lease_resets_attempts_and_embargo(log):
    abandon(log, "r", file("a"))
    claim = log.one(unfenced(log.claiming(), DAY_MS))
    log.one(log.reporting(claim.token, ReportResult.NOT_ATTEMPTED))
    abandon(log, "r")
    assert (log.resource().attempts, log.resource().last_error) == (0, "")
    clean(log)
    acquire(log, "r", file("a"))


@pytest.mark.parametrize("doubt", ["failed", "lapsed", "running", "progress", "accepted", "old report", "step done"])
def test_i1_possible_deletion_blocks_new_leases(log, doubt):
    abandon(log, "r", row(1), file("blob"))
    fail(log, ReportResult.NOT_ATTEMPTED)
    claim = log.claim()
    report = {
        "failed": log.reporting(claim.token, ReportResult.FAILED),
        "progress": log.reporting(claim.token, ReportResult.GOES_ON, untouched=True),
        "accepted": log.reporting(claim.token, ReportResult.ACCEPTED, untouched=True),
        "old report": replace(log.reporting(claim.token, ReportResult.NOT_ATTEMPTED), detailed=False),
        "step done": log.reporting(claim.token, ReportResult.ALREADY_GONE, untouched=True),
    }.get(doubt)
    if report is not None:
        log.one(report)
    if doubt != "running":
        log.advance(10_000)
        log.advance(10_000)
        fail(log, untouched=True)
    refused(log.one(log.acquiring()), Reason.RESOURCE_BEING_CLEANED)


def test_at_level_7_no_claimed_generation_is_leased():
    log = MachineDriver().begin(level=7)
    abandon(log, "r", file("a"))
    fail(log, untouched=True)
    refused(log.one(log.acquiring()), Reason.RESOURCE_BEING_CLEANED)


# -- An order to erase -------------------------------------------------------------------------------------------------


def order_erasure_under_a_hold(log):
    abandon(log, "r", file("a"), grace_ms=30 * DAY_MS)
    log.one(log.holding())
    log.one(log.settling(OperatorVerdict.NOW))
    log.advance(1)


@pytest.mark.parametrize("reader", [{}, {"existing": True, "cleanup": file("a")}])
def test_an_order_to_erase_survives_a_reader(log, reader):
    order_erasure_under_a_hold(log)
    abandon(log, "r", **reader)
    log.one(log.unholding())
    assert clean(log).state is ResourceState.CLEANED


def test_writer_restores_full_grace_after_erase_order(log):
    order_erasure_under_a_hold(log)
    abandon(log, "r", file("a"))
    log.one(log.unholding())
    assert log.resource().due_ms > log.at_ms + 29 * DAY_MS
