"""Every report of a target that went into a trash says until when (I13)."""

import pytest
from msgspec.structs import replace

from garbagetruck.cluster.api import translate
from garbagetruck.cluster.gateway import ReadView
from garbagetruck.cluster.machine.records import TRASH_UNTIL_MS_MAX, CleanupSpec, EventType, ReportResult
from garbagetruck.cluster.machine.records.outcomes import Reason
from tests.support import integrity
from tests.support.machine_driver import MachineDriver, file, refused

FILE, ROW = file("a"), CleanupSpec("sql", (("id", "b"),), "sql:/b")
UNTIL_MS = 1_800_000_000_000
SAID = "in the trash until 2027-01-15T08:00:00Z"


@pytest.fixture
def log():
    log = MachineDriver().begin()
    yield log
    integrity.check(log.machine)
    assert integrity.restored(log.machine).digest() == log.machine.digest()


def orphan(log, first, *later, keep=False):
    log.release(log.one(replace(log.acquiring(cleanup=first), later=later)).lease.id, keep=keep)


def clean(log, until_ms=0, result=ReportResult.DONE):
    return log.one(log.reporting(log.claim().token, result, trash_until_ms=until_ms))


def story(log):
    return translate.build_explain_response(
        log.machine.build_story("default", "r", log.at_ms), ReadView(log.machine, log.at_ms, 0, 0), None
    )


def record(log):
    return [translate.finished_cleanup_message(each, log.machine) for each in log.machine.deletions(bool, 0, 9).items]


def test_i13_story_record_and_event_name_trash(log):
    orphan(log, FILE)
    clean(log, UNTIL_MS)
    told, (row,) = story(log), record(log)
    assert told.summary.startswith(f"{SAID}: {FILE.target}; moved there 0s ago")
    assert row.outcome_detail == told.resource.outcome_detail == f"{SAID}: {FILE.target}"
    assert {each.trash_until_wall_ms for each in (row, told.resource, told.history[-1])} == {UNTIL_MS}


def test_i13_each_step_reports_own_trash_time(log):
    orphan(log, FILE, ROW)
    clean(log, UNTIL_MS)
    assert [each.trash_until_wall_ms for each in story(log).resource.steps] == [UNTIL_MS, 0]
    clean(log)
    assert [each.outcome_detail for each in record(log)] == [f"{SAID}: {FILE.target}", "deleted sql:/b"]
    assert story(log).summary.endswith(f"{SAID}: {FILE.target}; deleted sql:/b")
    assert log.events(EventType.CLEANUP_DONE)[0].trash_until_ms == UNTIL_MS


def test_i13_partly_kept_resource_names_trash(log):
    orphan(log, ROW, keep=True)
    orphan(log, ROW, FILE)
    log.one(log.keeping())
    clean(log, UNTIL_MS)
    assert story(log).summary.endswith(f"what was removed is {SAID}")


@pytest.mark.parametrize(
    ("until_ms", "result", "stored"),
    [(-1, ReportResult.DONE, 0), (1 << 60, ReportResult.DONE, TRASH_UNTIL_MS_MAX), (5, ReportResult.ALREADY_GONE, 0)],
)
def test_trash_time_is_bounded_and_needs_deletion(log, until_ms, result, stored):
    orphan(log, FILE)
    clean(log, until_ms, result)
    assert record(log)[0].trash_until_wall_ms == stored


def test_trash_report_is_refused_at_level_7():
    log = MachineDriver().begin(level=7)
    orphan(log, FILE)
    refused(clean(log, UNTIL_MS), Reason.FEATURE_NOT_ENABLED)


@pytest.mark.parametrize(("level", "told"), [(9, ""), (10, "the trash had no room")])
def test_i13_story_and_history_say_why_a_thing_is_in_no_trash(level, told):
    log = MachineDriver().begin(level=level)
    orphan(log, FILE)
    (ending,) = log.write(log.reporting(log.claim().token, error="the trash had no room")).endings
    assert (ending.reason, ending.trash_until_ms) == (told, 0)
    assert story(log).summary.startswith(f"deleted {FILE.target}")
    assert story(log).history[-1].detail.endswith(told or "n1")
