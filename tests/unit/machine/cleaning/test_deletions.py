"""The record of deletions: what was cleaned, when, and who had it last."""

import pytest

from garbagetruck.cluster.cleanup.reports import build_report
from garbagetruck.cluster.handlers.http import response_to_result
from garbagetruck.cluster.machine import eviction
from garbagetruck.cluster.machine.records import Bounds, CleanupOutcome, ReportResult
from garbagetruck.cluster.machine.records.operations import BoundStories, SetLimits
from tests.support.integrity import restored, state_of
from tests.support.machine_driver import MachineDriver, file


def clean(log, holder, result=ReportResult.DONE):
    log.release(log.lease("r", holder, cleanup=file("r")).id)
    log.one(log.reporting(log.claim().token, result))


def record(machine):
    return [(each.last_holder, each.outcome) for each in state_of(machine).deletions.values()]


def test_deletion_record_survives_name_reuse():
    log = MachineDriver().begin()
    clean(log, "monday")
    clean(log, "tuesday", ReportResult.ALREADY_GONE)
    log.lease("r", "wednesday")

    assert record(log.machine) == [("monday", CleanupOutcome.DELETED), ("tuesday", CleanupOutcome.ALREADY_GONE)]
    assert list(state_of(restored(log.machine)).deletions.after(0)) == list(state_of(log.machine).deletions.after(0))


def test_the_record_is_bounded_by_number_and_by_age():
    log = MachineDriver().begin()
    log.bounds(Bounds(tombstones_max=2))
    log.one(BoundStories(log.at_ms, "", "operator", 60_000))
    for holder in "abc":
        log.advance(10_000)
        clean(log, holder)
    assert [holder for holder, _ in record(log.machine)] == ["b", "c"]

    log.outlast(50_000)

    assert [holder for holder, _ in record(log.machine)] == ["c"]


def test_history_limit_applies_after_snapshot_load(monkeypatch):
    monkeypatch.setitem(eviction.HISTORY_BYTES_MAX, "deletions", 1_400)
    log = MachineDriver().begin()
    log.bounds(Bounds(tombstones_max=3))
    for history_mib, kept in (128, "cdef"), (64, "ef"):
        log.one(SetLimits(log.at_ms, "", "ann", history_mib_max=history_mib))
        log.machine = restored(log.machine)
        for holder in "abcdef":
            clean(log, holder)
        log.advance(1)
        assert [holder for holder, _ in record(log.machine)] == list(kept)


@pytest.mark.parametrize(
    ("statuses", "outcome"),
    [
        ((429, 404), CleanupOutcome.ALREADY_GONE),
        ((202, 404), CleanupOutcome.DELETED),
        ((202, 429, 404), CleanupOutcome.DELETED),
    ],
)
def test_i13_http_429_does_not_count_as_deletion(statuses, outcome):
    log = MachineDriver().begin()
    log.release(log.lease(cleanup=file("r")).id)

    for status in statuses:
        log.one(build_report(("default", "r"), log.claim().token, response_to_result(status, b"", again_in_s=1)))
        log.outlast(1_000)

    assert record(log.machine) == [("h", outcome)]


@pytest.mark.parametrize(("level", "already_gone"), [(8, 1), (9, 0)])
def test_i13_retry_finding_nothing_is_not_called_deleted(level, already_gone):
    log = MachineDriver().begin(level=level)
    log.release(log.lease(cleanup=file("r")).id)
    log.one(log.reporting(log.claim().token, ReportResult.FAILED))
    log.outlast(1_000)

    log.one(log.reporting(log.claim().token, ReportResult.ALREADY_GONE))

    counted = log.machine.cleanup_counts("default")
    assert (counted.deleted, counted.already_gone) == (0, already_gone)
