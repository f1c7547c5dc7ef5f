"""An attempt that deleted nothing, and never will, leaves no embargo (I5)."""

import pytest

from garbagetruck.cluster.machine.records import ReportResult
from garbagetruck.cluster.machine.records.outcomes import (
    CleanupClaimed,
    CleanupReported,
    LeaseGranted,
    Reason,
    ResourceChanged,
)
from tests.support import integrity
from tests.support.machine_driver import MachineDriver, accepted, file, refused, unfenced
from tests.unit.cleanup.workplace import workplace

CLAIM_MS, EMBARGO_MS = 5_000, 600_000


def orphan(level=9):
    log = MachineDriver().begin(level=level)
    log.release(log.lease(cleanup=file("r")).id)
    return log


def attempt(log, result, *, fenced=False, **details):
    asked = log.claiming(duration_ms=CLAIM_MS)
    claim = accepted(log.one(asked if fenced else unfenced(asked, EMBARGO_MS)), CleanupClaimed)
    accepted(log.one(log.reporting(claim.token, result, **details)), CleanupReported)
    integrity.check(log.machine)


def read(log):
    return log.one(log.acquiring(existing=True))


async def test_i14_what_a_worker_keeps_can_be_read_at_once():
    async with workplace() as place:
        place.orphan("r")
        await (await place.join()).clean("KEEP", reason="confirmed")
        await place.until_over()
        assert accepted(read(place.driver), LeaseGranted).kept


@pytest.mark.parametrize(
    ("result", "details"),
    [
        (ReportResult.NOT_ATTEMPTED, {}),
        (ReportResult.FAILED, {"untouched": True}),
        (ReportResult.FAILED_FOR_GOOD, {"untouched": True}),
        (ReportResult.ACCEPTED, {"untouched": True, "put_off": True}),
    ],
)
def test_untouched_attempt_leaves_no_embargo(result, details):
    log = orphan()
    attempt(log, result, **details)
    accepted(log.one(log.forgetting()), ResourceChanged)
    log.lease(cleanup=file("r"))


@pytest.mark.parametrize("fenced", [False, True])
def test_i5_earlier_attempt_keeps_its_own_embargo(fenced):
    log = orphan()
    attempt(log, ReportResult.FAILED)
    log.advance(60_000)
    attempt(log, ReportResult.KEEP, fenced=fenced)
    log.advance(CLAIM_MS + EMBARGO_MS - 60_000)
    refused(read(log), Reason.RESOURCE_BEING_CLEANED)
    log.advance(1)
    accepted(read(log), LeaseGranted)


def test_level_8_leaves_the_embargo():
    log = orphan(level=8)
    attempt(log, ReportResult.KEEP)
    refused(read(log), Reason.RESOURCE_BEING_CLEANED)
