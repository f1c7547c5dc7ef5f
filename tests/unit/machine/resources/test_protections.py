"""Reading never deletes: a resource that only protects, under every rule that a resource can meet (I19)."""

import pytest
from msgspec.structs import replace

from garbagetruck.base.units import DAY_MS
from garbagetruck.base.waits import Wait
from garbagetruck.cluster.machine.cleaning.obstacles import first_lasting_obstacle
from garbagetruck.cluster.machine.records import TOKEN_COUNTER_BITS, BrakeSettings, CleanupSpec
from garbagetruck.cluster.machine.records.operations import (
    DeleteNamespace,
    KeepTarget,
    NoteRefusal,
    OpenBreaker,
    OperatorVerdict,
)
from garbagetruck.cluster.machine.records.outcomes import (
    CleanupClaimed,
    CleanupReported,
    DroppedKept,
    DroppedOrphaned,
    LeaseGranted,
    Reason,
    Refused,
    TargetKept,
)
from garbagetruck.cluster.machine.resources.protections import BRAKE_CHECK_MS
from garbagetruck.cluster.machine.targets.standings import Standing
from tests.support import integrity
from tests.support.machine_driver import INCARNATION, accepted, file, refused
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
TTL_MS = 10_000
DRAWN = "gt0ktkyirclkwh5v"
ROW = CleanupSpec("sql", (), "sql:/app/7")
LOST = (INCARNATION << TOKEN_COUNTER_BITS) + 1_000
"""A generation that the backup lacks."""


@pytest.fixture
def log():
    log = with_place()
    yield log
    integrity.check(log.machine)


def only_protects(log):
    return log.machine.only_protects(log.resource(PHOTO))


def pass_time(log, span_ms):
    """Let the time pass on a node that has loaded a snapshot, with the batch that follows."""
    log.machine = integrity.restored(log.machine)
    log.outlast(span_ms)
    log.advance(1)
    integrity.check(log.machine)


def test_i19_the_last_reader_leaves_no_resource_fingerprint_or_history(log):
    first, second = log.read(PHOTO), log.read(PHOTO, "other")
    assert not log.machine.will_be_cleaned(log.resource(PHOTO))
    log.release(first.id)
    assert isinstance(log.one(log.dropping(PHOTO)), Refused)
    assert history(log.write(log.releasing(second.id))) == []
    state = integrity.state_of(log.machine)
    assert not any((state.resources, state.keeps, state.chronicles, state.tombstones))
    accepted(log.one(log.dropping(PHOTO)), DroppedOrphaned)


def test_a_ticket_outlasts_the_reader_and_ends_without_a_grace():
    log = with_place(cleanup=WITH_GRACE)
    reader = log.read(PHOTO)
    tickets = [log.one(replace(log.acquiring(PHOTO, existing=True), is_ticket=True)).lease for _ in range(2)]
    log.many(log.releasing(reader.id), log.revoking(tickets[0].id))
    assert only_protects(log)
    log.outlast(TTL_MS)
    assert not is_tracked(log)


def test_it_is_not_shown_as_kept_and_has_no_expected_cleanup(log):
    assert not accepted(log.one(log.reading(PHOTO)), LeaseGranted).kept
    log.many(log.pausing(), OpenBreaker("file", "it fails", 1_000, 1_000))
    story = log.machine.build_story("default", PHOTO, log.at_ms)
    assert [each.kind for each in story.obstacles] == [Wait.NO_CLEANUP, Wait.LEASE]
    assert (story.kept_by, log.machine.expected_end(story.record).kind) == ("", Wait.NO_CLEANUP)
    assert not log.machine.is_only_protection(story.record, story.leases[0].id)


def test_no_folder_around_it_can_be_leased_or_its_namespace_removed(log):
    log.namespace = "team"
    log.settings()
    log.read(PHOTO)
    refused(log.one(log.acquiring("folder", cleanup=file("photos"))), Reason.TARGET_OVERLAPS)
    refused(log.one(DeleteNamespace(log.at_ms, "team", "", "ann")), Reason.NAMESPACE_NOT_EMPTY)


# -- Beside other acquires ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("fields", [{}, {"cleanup": ROW, "later": (file(PHOTO),)}], ids=["one", "several"])
def test_i4_a_reader_does_not_cancel_the_cleanups_of_an_ordinary_resource(log, fields):
    orphan(log, **fields)
    cleanups = log.resource(PHOTO).cleanups
    log.release(log.read(PHOTO).id)
    assert (ready(log), log.resource(PHOTO).cleanups) == ({PHOTO}, cleanups)


def test_a_reader_does_not_cancel_an_erasure(log):
    orphan(log, grace_ms=DAY_MS)
    log.one(log.settling(OperatorVerdict.NOW, PHOTO))
    log.release(log.read(PHOTO).id)
    assert ready(log) == {PHOTO}


def test_a_reader_is_refused_if_the_name_would_not_protect_its_file(log):
    acquire(log, cleanup=ROW)
    refused(log.one(log.reading(PHOTO)), Reason.CLEANUP_CONFLICT)


def test_i19_a_reader_gives_a_resource_without_a_cleanup_none_that_runs(log):
    plain = log.lease(PHOTO)
    log.release(log.read(PHOTO).id)
    refused(log.one(replace(log.dropping(PHOTO), resource="other")), Reason.TARGET_IN_USE)
    log.release(plain.id)
    assert not is_tracked(log)


def test_i19_a_lease_without_a_cleanup_changes_nothing(log):
    reader = log.read(PHOTO)
    log.release(log.lease(PHOTO).id, reader.id)
    assert not is_tracked(log)


@pytest.mark.parametrize(
    "cleanups",
    [(file(PHOTO),), (replace(file(PHOTO), parameters=(("trash", "no"),)),), (ROW, file(PHOTO))],
    ids=["same", "other parameters", "more"],
)
def test_i4_a_writer_makes_it_an_ordinary_resource_that_waits_for_the_reader(log, cleanups):
    reader = log.read(PHOTO)
    orphan(log, cleanup=cleanups[0], later=cleanups[1:])
    assert ready(log) == set()
    log.release(reader.id)
    assert (ready(log), log.resource(PHOTO).cleanups) == ({PHOTO}, cleanups)


def test_i1_a_writer_cannot_take_the_target_from_the_reader_or_another_resource(log):
    log.read(PHOTO)
    log.lease("other", cleanup=ROW)
    refused(log.one(log.acquiring(PHOTO, cleanup=file("elsewhere"))), Reason.CLEANUP_CONFLICT)
    refused(log.one(replace(log.acquiring(PHOTO, cleanup=file(PHOTO)), later=(ROW,))), Reason.TARGET_IN_USE)
    assert only_protects(log)


def test_a_writer_under_a_moved_root_leaves_it_its_target(log):
    log.read(PHOTO)
    acquire(log, cleanup=replace(file(PHOTO), target="file:/moved/a.jpg"))
    assert (only_protects(log), log.resource(PHOTO).cleanup.target) == (False, TARGET)


# -- Guests ------------------------------------------------------------------------------------------------------------


def visit(log, name="guest", **fields):
    return accepted(log.one(replace(log.reading(PHOTO), resource=name, **fields)), LeaseGranted).lease


def test_i1_guests_outlast_the_owner_and_a_snapshot(log):
    reader, first = log.read(PHOTO), visit(log)
    log.release(reader.id)
    second = visit(log, "second")
    log.release(first.id)
    pass_time(log, 1)
    refused(log.one(log.dropping(PHOTO)), Reason.TARGET_IN_USE)
    refused(log.one(log.acquiring(PHOTO, cleanup=file(PHOTO))), Reason.TARGET_IN_USE)
    assert log.machine.classify_targets([file(PHOTO)]) == [Standing.TRACKED]
    log.release(second.id)
    accepted(log.one(log.dropping(PHOTO)), DroppedOrphaned)


@pytest.mark.parametrize("fields", [{}, {"cleanup": ROW, "later": (file(PHOTO),)}], ids=["one", "several"])
def test_i1_no_claim_passes_a_guest(log, fields):
    orphan(log, **fields)
    guest = visit(log)
    refused(log.one(log.claiming(PHOTO)), Reason.CLEANUP_NOT_DUE)
    log.release(guest.id)
    accepted(log.one(log.claiming(PHOTO)), CleanupClaimed)
    refused(log.one(replace(log.reading(PHOTO), resource="late")), Reason.TARGET_IN_USE)


@pytest.mark.parametrize("path", ["photos/album", "photos", "photos/album/a.jpg/part"])
def test_i1_a_guest_stands_against_every_target_that_overlaps_its_file(log, path):
    name = "photos/album/a.jpg"
    reader = log.read(name)
    guest = accepted(log.one(replace(log.reading(name), resource="guest")), LeaseGranted).lease
    log.release(reader.id)
    orphan(log, "other")
    log.one(log.postponing("other"))
    pass_time(log, 1)
    refused(log.one(log.acquiring("folder", cleanup=file(path))), Reason.TARGET_OVERLAPS)
    refused(log.one(replace(log.acquiring("folder", cleanup=file(path)), lost_generation=LOST)), Reason.TARGET_OVERLAPS)
    refused(log.one(log.retargeting(file(path).target, "other")), Reason.TARGET_OVERLAPS)
    assert isinstance(log.one(log.dropping(path)), Refused)
    assert log.machine.classify_targets([file(path)]) == [Standing.TRACKED]
    assert log.machine.find_ownership(file("photos/album").target).contains_owned
    acquire(log, "photos/album/a.jpg2")
    log.release(guest.id)
    assert log.machine.classify_targets([file(name)]) == [Standing.UNTRACKED]


@pytest.mark.parametrize(("duration_ms", "expected"), [(0, [True, True]), (DAY_MS, [True, False])])
def test_the_hold_of_a_guest_is_an_obstacle_of_the_owner(log, duration_ms, expected):
    orphan(log)
    guest = visit(log)
    assert not log.machine.is_held(TARGET)
    log.many(replace(log.holding("guest", reason="a secret"), duration_ms=duration_ms), log.releasing(guest.id))
    assert log.machine.is_held(TARGET)
    state = integrity.state_of(log.machine)
    found = [first_lasting_obstacle(state, log.resource(PHOTO), log.at_ms + each) for each in (1, 2 * DAY_MS)]
    assert [each is not None for each in found] == expected
    assert found[0].kind is Wait.HOLD
    assert "a secret" not in found[0].description


@pytest.mark.parametrize("is_kept", [False, True])
def test_i1_a_guest_never_gets_a_cleanup_that_runs(log, is_kept):
    log.read(PHOTO)
    visit(log)
    log.release(visit(log).id, keep=is_kept)
    asked = replace(log.acquiring("guest", cleanup=file(PHOTO)), unkeep=is_kept)
    refused(log.one(asked), Reason.CLEANUP_CONFLICT)


def test_i14_a_guest_can_keep(log):
    reader = log.read(PHOTO)
    log.release(visit(log).id, keep=True)
    log.release(reader.id)
    assert log.one(log.dropping(PHOTO)) == DroppedKept()


def test_i1_a_guest_that_the_restore_lost_leaves_the_owner_its_leases(log):
    reader = log.read(PHOTO)
    restore(log, resume=False)
    visit(log, lost_generation=LOST)
    assert log.resource(PHOTO).leases == (reader.id,)


# -- Keeps -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("by_target", [False, True])
def test_i14_a_keep_works_as_usual(log, by_target):
    first, second = log.read(PHOTO), log.read(PHOTO, "other")
    if by_target:
        generation = log.resource(PHOTO).generation
        accepted(log.one(KeepTarget(log.at_ms, "default", "ann", PHOTO, file(PHOTO), generation)), TargetKept)
    log.release(first.id, keep=not by_target)
    log.release(log.read(PHOTO).id)
    assert log.machine.kept_by(log.resource(PHOTO))
    assert history(log.write(log.releasing(second.id))) == [(TARGET, "kept", "kept")]
    assert log.one(log.dropping(PHOTO)) == DroppedKept()


def test_i14_a_reader_of_a_kept_resource_undoes_no_keep_that_is_not_remembered(log):
    log.budget_keeps(0)
    first, second = acquire(log), acquire(log)
    log.release(first.id, keep=True)
    log.release(log.read(PHOTO).id, second.id)
    assert not is_tracked(log)


def test_i14_a_reader_leaves_an_earlier_keep_and_a_writer_can_unkeep_it(log):
    log.release(acquire(log).id, keep=True)
    assert accepted(log.one(log.reading(PHOTO)), LeaseGranted).kept
    log.outlast(TTL_MS)
    assert log.machine.is_kept(TARGET)
    reader = log.read(PHOTO)
    orphan(log, unkeep=True)
    log.release(reader.id)
    assert (ready(log), log.machine.is_kept(TARGET)) == ({PHOTO}, False)


def test_a_name_that_is_kept_stays_kept_when_a_reader_names_its_target(log):
    log.release(acquire(log).id, keep=True)
    log.lease(PHOTO)
    log.release(log.lease(PHOTO).id, keep=True)
    log.read(PHOTO)
    assert not only_protects(log)


# -- Operators ---------------------------------------------------------------------------------------------------------


def held(log):
    reader = log.read(PHOTO)
    log.many(log.holding(PHOTO), log.releasing(reader.id))


def revoked(log):
    log.one(log.revoking(log.read(PHOTO).id))


def read(log):
    log.read(PHOTO)


@pytest.mark.parametrize("begin", [read, held, revoked])
def test_i19_no_verdict_or_claim_reaches_it(log, begin):
    begin(log)
    attempts = [log.settling(each, PHOTO) for each in OperatorVerdict]
    attempts += [log.retargeting("file:/other", PHOTO), log.claiming(PHOTO), log.finding_reference(PHOTO)]
    assert all(isinstance(each, Refused) for each in log.many(*attempts))
    log.settings(cleanup=WITH_GRACE)
    pass_time(log, DAY_MS)
    pass_time(log, DAY_MS)
    assert ready(log) == set()
    assert is_tracked(log) == (begin is held)


def test_cleanup_now_says_that_rows_decide(log):
    held(log)
    assert "only protects" in refused(log.one(log.settling(OperatorVerdict.NOW, PHOTO)), Reason.NOT_IN_GRACE).message


@pytest.mark.parametrize("begin", [read, revoked])
def test_forgetting_it_abandons_no_cleanup(log, begin):
    begin(log)
    assert history(log.write(log.forgetting(PHOTO, force=True))) == []
    assert not is_tracked(log)
    assert not log.machine.is_kept(TARGET)


def test_i1_a_hold_makes_a_dropped_row_wait_until_it_is_removed(log):
    held(log)
    refused(log.one(log.dropping(PHOTO)), Reason.RESOURCE_IN_USE)
    assert history(log.write(log.unholding(PHOTO))) == []
    assert not is_tracked(log)


def test_a_hold_that_expires_ends_it(log):
    reader = log.read(PHOTO)
    log.many(replace(log.holding(PHOTO), duration_ms=DAY_MS), log.releasing(reader.id))
    pass_time(log, DAY_MS - 10)
    assert only_protects(log)
    pass_time(log, 10)
    assert not is_tracked(log)


# -- Readers that may still be reading ---------------------------------------------------------------------------------


def test_i1_a_revoked_lease_protects_until_its_deadline_even_if_a_hold_comes_and_goes(log):
    revoked(log)
    log.many(log.holding(PHOTO), log.unholding(PHOTO))
    log.release(log.read(PHOTO).id)
    pass_time(log, TTL_MS - 10)
    refused(log.one(log.dropping(PHOTO)), Reason.RESOURCE_IN_USE)
    pass_time(log, 10)
    assert not is_tracked(log)


def test_a_reader_can_come_back_within_the_grace_despite_a_full_quota():
    log = with_place(cleanup=WITH_GRACE)
    generation = log.read(PHOTO, renewed=True).fencing_token
    pass_time(log, TTL_MS)
    comeback = replace(log.acquiring(PHOTO, "reader", renewed=True), generation=generation, only_comeback=True)
    accepted(log.one(comeback), LeaseGranted)
    pass_time(log, TTL_MS)
    assert only_protects(log)
    pass_time(log, GRACE_MS)
    assert not is_tracked(log)


def test_i1_readers_that_are_cut_off_engage_the_brake_which_keeps_their_files():
    log = with_place(brake=BrakeSettings())
    for holder in "abc":
        log.read(f"photos/{holder}", holder, renewed=True)
    pass_time(log, TTL_MS)
    assert log.machine.namespace("default").brake_engaged
    pass_time(log, 10 * BRAKE_CHECK_MS)
    refused(log.one(log.dropping("photos/a")), Reason.RESOURCE_IN_USE)
    log.one(log.resuming("default", release_brake=True))
    pass_time(log, 10 * BRAKE_CHECK_MS)
    assert not integrity.state_of(log.machine).resources


def test_i1_a_reader_that_was_locked_out_gets_a_hold(log):
    reader = log.read(PHOTO, renewed=True)
    log.one(NoteRefusal(log.at_ms, "default", "app", (reader.id,)))
    pass_time(log, DAY_MS)
    assert [each.id for each in log.resource(PHOTO).holds] == ["holder-refused"]
    log.one(log.unholding(PHOTO, "holder-refused"))
    assert not is_tracked(log)


def test_i14_a_keep_that_was_refused_gets_a_hold(log):
    reader = log.read(PHOTO)
    log.one(NoteRefusal(log.at_ms, "default", "app", (reader.id,), keep=True))
    pass_time(log, DAY_MS)
    refused(log.one(log.dropping(PHOTO)), Reason.RESOURCE_IN_USE)


# -- Restores ----------------------------------------------------------------------------------------------------------


def test_i19_a_restore_changes_the_kind_of_no_resource(log):
    log.read(PHOTO)
    acquire(log, "photos/new.jpg")
    restore(log)
    assert log.machine.count_in_doubt() == {"default": 1}
    log.one(log.resuming("default", end_wait=True))
    pass_time(log, DAY_MS)
    assert (ready(log), is_tracked(log)) == ({"photos/new.jpg"}, False)


@pytest.mark.parametrize("in_backup", [False, True])
def test_i19_a_reader_that_the_restore_lost_comes_back_as_a_reader(log, in_backup):
    """The resource of the backup had been left to its row before the reader came."""
    if in_backup:
        orphan(log)
    restore(log, resume=False)
    reader = accepted(log.one(replace(log.reading(PHOTO), lost_generation=LOST)), LeaseGranted).lease
    log.release(reader.id)
    assert not is_tracked(log)


@pytest.mark.parametrize("reader_first", [False, True])
def test_i4_a_writer_that_the_restore_lost_gets_its_cleanup_back_in_doubt(log, reader_first):
    restore(log, resume=False)
    returns = [replace(log.acquiring(PHOTO, cleanup=file(PHOTO)), lost_generation=LOST)]
    returns.insert(0 if reader_first else 1, replace(log.reading(PHOTO), lost_generation=LOST))
    assert all(isinstance(each, LeaseGranted) for each in log.many(*returns))
    assert not only_protects(log)
    assert log.machine.count_in_doubt() == {"default": 1}


@pytest.mark.parametrize("is_resumed", [False, True])
@pytest.mark.parametrize("names", [["a"], ["a", "b"], ["a", PHOTO], [PHOTO, "a"]], ids=" ".join)
@pytest.mark.parametrize("first_has_left", [False, True])
def test_i1_a_writer_that_the_restore_lost_takes_its_target_from_readers(log, names, is_resumed, first_has_left):
    restore(log, resume=False)
    if is_resumed:
        log.one(log.resuming("default", end_wait=True))
    readers = [visit(log, each, lost_generation=LOST) for each in names]
    if first_has_left:
        log.release(readers.pop(0).id)
    writer = acquire(log, lost_generation=LOST)
    pass_time(log, 1)
    owner = log.machine.find_ownership(TARGET).owner
    assert (owner.name, log.machine.will_be_cleaned(owner)) == (PHOTO, True)
    assert {each.name for each in log.machine.list_guests(TARGET)} == {each.resource for each in readers} - {PHOTO}
    assert not log.machine.is_held(TARGET)
    log.release(writer.id, *(each.id for each in readers))
    assert not log.machine.has_guests(log.resource(PHOTO))


def test_i1_a_hold_outlasts_the_loss_of_its_target_to_a_writer(log):
    restore(log, resume=False)
    holder = visit(log, "held")
    log.many(log.holding("held"), log.releasing(holder.id))
    acquire(log, lost_generation=LOST)
    pass_time(log, 1)
    assert [hold.id for each in log.machine.list_guests(TARGET) for hold in each.holds] == ["hold"]


def test_i14_a_reader_learns_that_the_restore_lost_its_keep(log):
    reader = log.read(PHOTO)
    restore(log)
    assert log.machine.was_keep_lost_in_restore(reader.fencing_token, "no longer on record", ("default", PHOTO))


@pytest.mark.parametrize("is_undo_window", [False, True])
def test_reader_does_not_take_a_wait_for_rows_as_a_wait_for_a_writer(log, is_undo_window):
    path = f"photos/{DRAWN}"
    accepted(log.one(log.dropping(path)), DroppedOrphaned)
    log.advance(GRACE_MS + 1)
    postponement = replace(log.postponing(path), is_timed=is_undo_window, is_undo_window=is_undo_window)
    accepted(log.one(postponement), CleanupReported)
    log.read(path)
    assert not log.resource(path).quiet_ms
