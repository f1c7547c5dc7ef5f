"""The file of a dropped row becomes an ordinary orphan, unless it is kept or has to wait (I19)."""

import pytest
from msgspec.structs import replace

from garbagetruck.base.units import DAY_MS
from garbagetruck.base.waits import Wait
from garbagetruck.cluster.machine.records import BrakeSettings, NamespaceLimits
from garbagetruck.cluster.machine.records.operations import DeleteNamespace, KeepTarget, NoteRefusal, NoteReusedRoot
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, DroppedKept, DroppedOrphaned, Reason
from tests.support import integrity
from tests.support.machine_driver import accepted, file, refused, unfenced
from tests.support.restores import restore
from tests.unit.machine.photos import (
    GRACE_MS,
    PHOTO,
    WITH_GRACE,
    acquire,
    history,
    is_tracked,
    orphan,
    ready,
    with_place,
)

TARGET = file(PHOTO).target


@pytest.fixture
def log():
    log = with_place()
    yield log
    integrity.check(log.machine)


def drop(log, name=PHOTO):
    return accepted(log.one(log.dropping(name)), DroppedOrphaned)


def clean(log):
    return log.write(log.reporting(log.claim(PHOTO).token, name=PHOTO))


def test_the_file_is_cleaned_after_the_grace_with_its_own_cause_and_no_holder():
    log = with_place(cleanup=WITH_GRACE)
    made = drop(log)
    expected = log.machine.expected_end(log.resource(PHOTO))
    assert (expected.kind, expected.until_ms) == (Wait.GRACE, log.at_ms + GRACE_MS + 1)
    log.advance(GRACE_MS)
    assert ready(log) == set()
    log.advance(1)
    assert ready(log) == {PHOTO}
    (ending,) = clean(log).endings
    assert (ending.outcome, ending.cause, ending.last_holder) == ("deleted", "dropped", "")
    assert ending.generation == made.generation
    assert "file" in log.machine.stores()


def test_the_orphan_follows_a_new_grace():
    log = with_place(cleanup=WITH_GRACE)
    drop(log)
    log.settings(cleanup=replace(WITH_GRACE, grace_ms_min=DAY_MS))
    log.outlast(GRACE_MS)
    assert ready(log) == set()


def test_i1_a_reader_delays_the_cleanup_and_leaves_its_cause(log):
    made = drop(log)
    reader = log.read(PHOTO)
    assert reader.fencing_token > made.generation
    assert ready(log) == set()
    log.release(reader.id)
    assert history(clean(log)) == [(TARGET, "deleted", "dropped")]


def test_a_writer_gives_the_cleanup_its_own_cause(log):
    drop(log)
    orphan(log)
    assert history(clean(log)) == [(TARGET, "deleted", "released")]


def test_a_row_that_comes_back_saves_the_file(log):
    drop(log)
    assert history(log.write(log.finding_reference(PHOTO))) == [(TARGET, "kept", "referenced")]


def test_i1_holds_and_pauses_apply(log):
    drop(log)
    log.one(log.holding(PHOTO))
    assert ready(log) == set()
    log.many(log.unholding(PHOTO), log.pausing())
    assert ready(log) == set()


def test_i18_the_handler_still_looks_for_a_lock(log):
    drop(log)
    assert log.machine.required_unchanged_ms(log.resource(PHOTO)) == 0


def test_dropped_rows_neither_engage_a_brake_nor_wait_for_one():
    log = with_place(brake=BrakeSettings())
    names = {f"photos/{number}" for number in range(10)}
    log.many(*map(log.dropping, names))
    log.advance(1)
    assert not log.machine.namespace("default").brake_engaged
    for holder in "abc":
        log.lease(holder, holder, cleanup=file(holder), renewed=True)
    log.outlast(10_000)
    assert log.machine.namespace("default").brake_engaged
    drop(log)
    assert ready(log) == {*names, PHOTO}


@pytest.mark.parametrize("kept", [PHOTO, "photos"])
@pytest.mark.parametrize("namespace", ["default", "team"])
def test_i14_a_kept_file_outlives_its_row_and_the_history_says_so(log, kept, namespace):
    log.settings("team")
    log.one(KeepTarget(log.at_ms, namespace, "ann", "any name", file(kept)))
    log.settings(limits=NamespaceLimits(resources_max=0))
    applied = log.write(log.dropping(PHOTO))
    assert applied.outcomes == (DroppedKept(),)
    assert history(applied) == [(TARGET, "kept", "dropped")]
    assert not is_tracked(log)


def test_i14_a_keep_of_the_name_alone_wins_too(log):
    log.one(KeepTarget(log.at_ms, "default", "ann", PHOTO, None))
    assert log.one(log.dropping(PHOTO)) == DroppedKept()


def test_i14_a_value_that_names_a_folder_deletes_nothing_kept_in_it(log):
    log.release(acquire(log, "photos/album/a.jpg").id, keep=True)
    drop(log, "photos/album")
    assert ready(log) == set()


def under_embargo(log):
    orphan(log)
    log.one(log.reporting(log.one(unfenced(log.claiming(PHOTO), DAY_MS)).token, name=PHOTO))


def read_in_another_namespace(log):
    log.settings("team")
    log.one(replace(log.reading(PHOTO), namespace="team"))


WAITS = {
    "leased": (acquire, Reason.RESOURCE_IN_USE),
    "orphaned": (orphan, Reason.RESOURCE_IN_USE),
    "dropped before": (drop, Reason.RESOURCE_IN_USE),
    "read": (lambda log: log.read(PHOTO), Reason.RESOURCE_IN_USE),
    "read in another namespace": (read_in_another_namespace, Reason.TARGET_IN_USE),
    "name without a cleanup": (lambda log: log.lease(PHOTO), Reason.RESOURCE_IN_USE),
    "other name": (lambda log: log.lease("other", cleanup=file(PHOTO)), Reason.TARGET_IN_USE),
    "folder around": (lambda log: acquire(log, "photos"), Reason.TARGET_OVERLAPS),
    "file within": (lambda log: acquire(log, f"{PHOTO}/x"), Reason.TARGET_OVERLAPS),
    "embargo": (under_embargo, Reason.RESOURCE_BEING_CLEANED),
    "quota": (lambda log: log.settings(limits=NamespaceLimits(resources_max=0)), Reason.QUOTA_EXCEEDED),
    "place ended": (lambda log: log.one(log.ending_place()), Reason.STORES_DIFFER),
}


@pytest.mark.parametrize(("prepare", "reason"), WAITS.values(), ids=WAITS)
def test_i11_a_file_that_has_to_wait_is_refused_without_a_trace(log, prepare, reason):
    prepare(log)
    digest = log.machine.digest()
    refused(log.one(log.dropping(PHOTO)), reason)
    assert log.machine.digest() == digest


@pytest.mark.parametrize("name", ["photos", "photos2/a.jpg"])
def test_i19_only_a_file_within_a_place_can_be_dropped(log, name):
    refused(log.one(log.dropping(name)), Reason.STORES_DIFFER)


@pytest.mark.parametrize("name", ["photos/../secret", "photos/a\n", "photos/" + "x" * 1_024, "photos//a"])
def test_a_value_that_is_no_name_is_refused(log, name):
    refused(log.one(log.dropping(name)), Reason.INVALID_ARGUMENT)


def test_a_namespace_is_removed_only_without_such_orphans_and_then_takes_none(log):
    log.namespace = "team"
    log.settings()
    drop(log)
    refused(log.one(DeleteNamespace(log.at_ms, "team", "", "ann")), Reason.NAMESPACE_NOT_EMPTY)
    clean(log)
    accepted(log.one(DeleteNamespace(log.at_ms, "team", "", "ann")), Acknowledged)
    refused(log.one(log.dropping(PHOTO)), Reason.NAMESPACE_NOT_FOUND)


# -- After a restore ---------------------------------------------------------------------------------------------------


def test_i14_the_orphan_is_in_doubt_because_the_restore_may_have_lost_a_keep(log):
    restore(log)
    log.advance(DAY_MS)
    drop(log)
    log.release(log.read(PHOTO).id)
    assert (ready(log), log.machine.count_in_doubt()) == (set(), {"default": 1})
    assert integrity.restored(log.machine).count_in_doubt() == {"default": 1}
    log.one(log.resuming("default", end_wait=True))
    drop(log, "photos/later.jpg")
    assert ready(log) == {PHOTO, "photos/later.jpg"}


def test_i9_the_orphan_waits_for_readers_whose_leases_the_restore_lost(log):
    log.lease(renewed=True)
    restore(log)
    log.one(log.resuming("default", end_wait=True))
    drop(log)
    assert ready(log) == set()
    log.outlast(10_000)
    assert ready(log) == {PHOTO}


def test_i1_a_hold_that_awaited_the_name_is_placed(log):
    restore(log)
    log.one(NoteRefusal(log.at_ms, "default", "app", keep=True, lost=(PHOTO,)))
    drop(log)
    assert [each.id for each in log.resource(PHOTO).holds] == ["keep-refused"]


def test_i14_the_orphan_waits_while_the_keeps_of_an_earlier_cluster_may_be_lost(log):
    log.one(NoteReusedRoot("/progress", is_reused=True))
    drop(log)
    assert ready(log) == set()
