"""A target is kept without a lease, and is never temporary on the way (I14)."""

import pytest
from msgspec.structs import replace

from garbagetruck.cluster.machine.records import ReportResult, ResourceState, Succession
from garbagetruck.cluster.machine.records.operations import KeepTarget
from garbagetruck.cluster.machine.records.outcomes import CleanupClaimed, Reason, TargetKept
from garbagetruck.cluster.machine.restoring import begin_incarnation
from tests.support.integrity import check, restored, state_of
from tests.support.machine_driver import MEMBER, MachineDriver, accepted, file, refused, unfenced
from tests.unit.machine.lives import abandon, acquire, acquiring, keep


@pytest.fixture
def log():
    log = MachineDriver().begin()
    log.settings()
    yield log
    check(log.machine)
    assert restored(log.machine).digest() == log.machine.digest()


def keeping(log, path, generation=0, **more):
    return log.one(KeepTarget(log.at_ms, log.namespace, "h", f"/{path}", file(path), generation, **more))


def test_i14_untracked_target_is_kept_without_a_resource(log):
    accepted(keeping(log, "d/a"), TargetKept)
    assert log.machine.summary().resources == 0
    assert abandon(log, "folder", file("d")).contains_kept
    assert log.resource("folder").state is ResourceState.ORPHANED


def test_i13_history_has_each_keep_of_a_target(log):
    def endings(**more):
        asked = KeepTarget(log.at_ms, log.namespace, "h", "/a", file("a"), 0, **more)
        return [(each.resource, each.target, each.outcome, each.last_holder) for each in log.write(asked).endings]

    assert endings() == endings(is_destination=True) == [("/a", "file:/a", "kept", "h")]
    labelled = KeepTarget(log.at_ms, log.namespace, "h", "/b", file("b"), labels=(("user", "42"),))
    assert [each.labels for each in log.write(labelled).endings] == [labelled.labels]
    assert endings() == [], "it was kept already, and nothing has replaced it"


@pytest.mark.parametrize(
    ("kept_as", "result", "rows"),
    [(True, ReportResult.ALREADY_GONE, 0), (True, ReportResult.DONE, 1), (False, ReportResult.ALREADY_GONE, 1)],
)
def test_i13_name_that_keep_as_has_left_is_listed_only_if_something_was_deleted(log, kept_as, result, rows):
    log.one(replace(log.releasing(log.lease(cleanup=file("r")).id), moved_away=True, kept_as=kept_as))
    endings = log.write(log.reporting(log.claim().token, result)).endings
    assert len(endings) == len(state_of(log.machine).deletions) == rows


@pytest.mark.parametrize("life", [acquire, abandon])
@pytest.mark.parametrize("is_held", [False, True])
def test_i14_owner_is_kept_only_if_the_caller_saw_it(log, life, is_held):
    generation = life(log, "r", file("a"), file("b")).generation
    if is_held:
        log.one(log.holding())
    refused(keeping(log, "a"), Reason.TARGET_IN_USE)
    refused(keeping(log, "a/part", generation), Reason.TARGET_OVERLAPS)
    accepted(keeping(log, "a", generation), TargetKept)
    assert log.machine.is_kept("file:/b")
    assert (log.machine.resource("default", "r") is None) == (life is abandon and not is_held)
    accepted(keeping(log, "a", is_destination=True), TargetKept)


def test_i1_target_that_a_cleanup_may_reach_is_refused(log):
    generation = abandon(log, "r", file("d")).generation
    claimed = accepted(log.one(unfenced(log.claiming(), 60_000)), CleanupClaimed)
    refused(keeping(log, "d", generation), Reason.RESOURCE_BEING_CLEANED)
    log.one(log.reporting(claimed.token))
    for path in ("d", "d/a"):
        refused(keeping(log, path), Reason.RESOURCE_BEING_CLEANED)
    log.advance(70_000)
    accepted(keeping(log, "d"), TargetKept)


def test_destination_contains_no_owned_target(log):
    acquire(log, "r", file("d/a"))
    refused(keeping(log, "d", is_destination=True), Reason.TARGET_OVERLAPS)
    accepted(keeping(log, "d"), TargetKept)
    assert log.machine.is_kept("file:/d")


def test_i14_keep_within_a_kept_owner_is_remembered(log):
    reader = acquire(log, "r", file("d"))
    keep(log, "r")
    log.settings("team")
    log.namespace = "team"
    accepted(keeping(log, "d/a", is_destination=True), TargetKept)
    log.namespace = "default"
    log.release(reader.lease.id)
    assert log.one(acquiring(log, "r", file("d"), unkeep=True)).contains_kept


@pytest.mark.parametrize("owned", ["d", "d/a", "d/a/x"])
def test_i12_owner_in_the_way_of_a_lost_keep_is_held(log, owned):
    abandon(log, "r", file(owned))
    keeping(log, "d/a", is_repeat=True, is_destination=True)
    assert not log.resource().holds
    begin_incarnation(state_of(log.machine), Succession(2, (MEMBER,), "a test"))
    keeping(log, "d/a", is_repeat=True)
    assert log.resource().holds


def test_second_keep_leaves_the_first_name(log):
    keep(log, "first", file("a"))
    accepted(keeping(log, "a"), TargetKept)
    assert log.machine.get_keep_statistics().count == 1
    assert not log.one(acquiring(log, "first", file("a"), unkeep=True)).kept


def test_restore_tells_which_keeps_its_backup_lacked(log):
    token, early, running = keeping(log, "a").token, log.lease("early"), log.lease("running")
    log.release(early.id, keep=True)
    log.advance(1)
    assert not log.machine.was_keep_lost_in_restore(running.fencing_token + 1, "", ("", ""))
    begin_incarnation(state_of(log.machine), Succession(2, (MEMBER,), "a test"))
    asked = [(token, ""), (early.fencing_token, early.id), (running.fencing_token, running.id)]
    asked += [(running.fencing_token + 1, "unknown"), (keeping(log, "b").token, "")]
    assert [log.machine.was_keep_lost_in_restore(*each, ("", "")) for each in asked] == [
        False,
        False,
        True,
        True,
        False,
    ]
