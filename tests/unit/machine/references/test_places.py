"""Recorded places, the files that rows hold there, and the end of a place (I19)."""

import pytest
from msgspec.structs import replace

from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.machine.records import (
    Bounds,
    CleanupSpec,
    NamespaceLimits,
    ReportResult,
    ResourceState,
    codec,
)
from garbagetruck.cluster.machine.records.operations import (
    DeleteNamespace,
    NoteTables,
    OperatorVerdict,
    RecordPlace,
    RenamePlace,
    TrustTables,
)
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, CleanupClaimed, LeaseGranted, PlaceEnded, Reason
from garbagetruck.cluster.machine.references import places
from garbagetruck.cluster.machine.snapshots import capturing
from tests.support import integrity
from tests.support.machine_driver import MachineDriver, accepted, file, refused, unfenced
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

PLACE = "file:/photos"
TARGET = file(PHOTO).target
RECORD = RecordPlace(PLACE, "app", "photos", "/photos/")
ROW = CleanupSpec("sql", (), "sql:/app/7")


@pytest.fixture
def log():
    log = with_place()
    yield log
    integrity.check(log.machine)


def place(log):
    (found,) = log.machine.recorded_places()
    return found


def renaming(log, target=PLACE):
    return RenamePlace(log.at_ms, "", "ann", target, "shop", "pics")


# -- The record --------------------------------------------------------------------------------------------------------


def test_a_place_contains_what_is_below_it_and_nothing_beside_it(log):
    machine = integrity.restored(log.machine)
    targets = ("file:/", PLACE, TARGET, f"{PLACE}/x/y", f"{PLACE}2", f"{PLACE}2/a", "file:/photo")
    assert [each for each in targets if machine.find_place_of(each)] == [TARGET, f"{PLACE}/x/y"]
    assert [each for each in targets if machine.find_place_within(each)] == [PLACE]
    log.record_place("srv/scans")
    assert log.machine.find_place_within("file:/srv").name == "srv/scans"


def test_the_nearest_of_two_places_is_found(log):
    log.record_place("photos/small")
    assert log.machine.find_place_of(f"{PLACE}/small/a").name == "photos/small"


def test_recording_again_changes_only_the_location(log):
    log.one(NoteTables(PLACE, "1,2"))
    before, digest = place(log), log.machine.digest()
    assert log.one(RECORD) == Acknowledged()
    assert log.machine.digest() == digest
    log.one(replace(RECORD, location="/moved/"))
    assert place(log) == replace(before, location="/moved/")


@pytest.mark.parametrize("field", ["handler", "name"])
def test_place_lasts_until_its_last_declaration_ends(log, field):
    other = replace(RECORD, **{field: "other"})
    accepted(log.one(other), Acknowledged)
    assert place(log).declarations == (("app", "photos"), (other.handler, other.name))
    acquire(log)
    ending = replace(log.ending_place(), handler="app", name="photos")
    assert [log.one(ending), log.one(ending)] == [PlaceEnded(0)] * 2
    assert place(log).declarations == ((other.handler, other.name),)
    assert log.one(replace(ending, handler=other.handler, name=other.name)) == PlaceEnded(1)
    assert log.machine.recorded_places() == ()


def test_the_declarations_of_a_place_are_limited(log, monkeypatch):
    monkeypatch.setattr(places, "DECLARATIONS_MAX", 1)
    refused(log.one(replace(RECORD, name="other")), Reason.QUOTA_EXCEEDED)


@pytest.mark.parametrize(
    "operation",
    [replace(RECORD, target=f"{PLACE}/"), replace(RECORD, name=""), NoteTables(PLACE, "")],
    ids=["target", "name", "tables"],
)
def test_bad_arguments_are_refused(log, operation):
    refused(log.one(operation), Reason.INVALID_ARGUMENT)


def test_the_number_of_places_is_limited(log, monkeypatch):
    monkeypatch.setattr(places, "PLACES_MAX", 1)
    refused(log.one(replace(RECORD, target="file:/scans")), Reason.QUOTA_EXCEEDED)
    assert log.one(RECORD) == Acknowledged()


def test_a_follower_can_forward_what_any_node_submits(log):
    operations = (RECORD, TrustTables(1, "", "ann", PLACE, 1), renaming(log), log.ending_place())
    assert codec.decode_operations(codec.encode_operations(operations)) == operations


def test_full_quotas_stop_no_operation_on_a_place(log):
    log.bounds(Bounds(requests_max=1))
    log.one(log.acquiring(request_id="fills the table"))
    log.settings(limits=NamespaceLimits(0, 0, 0, 0))
    outcomes = log.many(
        RECORD, TrustTables(log.at_ms, "a", "ann", PLACE, 1), replace(log.ending_place(), request_id="b")
    )
    assert outcomes == (Acknowledged(), Acknowledged(), PlaceEnded(0))


def test_i3_nothing_is_recorded_while_a_member_is_older():
    log = MachineDriver().begin(level=12)
    orphan(log)
    for each in (RECORD, log.reading("b"), log.dropping("b"), log.finding_reference(PHOTO), log.ending_place()):
        refused(log.one(each), Reason.FEATURE_NOT_ENABLED)


def test_a_place_outlives_a_restore_and_the_removal_of_a_namespace(log):
    log.settings("team")
    accepted(log.one(DeleteNamespace(log.at_ms, "team", "", "ann")), Acknowledged)
    restore(log)
    assert place(log).target == PLACE


def test_other_tables_count_as_rebuilt_until_an_operator_trusts_them(log):
    log.one(NoteTables(PLACE, "1,2"))
    assert (place(log).tables, place(log).rebuilt_ms) == ("1,2", 0)
    log.advance(5_000)
    log.one(NoteTables(PLACE, "1,3"))
    rebuilt_ms = log.at_ms
    log.advance(5_000)
    log.one(NoteTables(PLACE, "1,3"))
    assert place(log).rebuilt_ms == rebuilt_ms
    refused(log.one(TrustTables(log.at_ms, "", "ann", PLACE, 0)), Reason.STORES_DIFFER)
    log.one(TrustTables(log.at_ms, "", "ann", PLACE, rebuilt_ms))
    assert (place(log).tables, place(log).rebuilt_ms) == ("1,3", 0)


@pytest.mark.parametrize(
    ("target", "name", "goes_on"),
    [("file:/scans", "photos", True), (f"{PLACE}/small", "small", True), ("file:/scans", "scans", False)],
    ids=["moved", "moved and renamed", "unrelated"],
)
def test_i19_a_changed_place_goes_on_with_the_noted_tables_and_their_wait(log, target, name, goes_on):
    log.many(NoteTables(PLACE, "1,2"), NoteTables(PLACE, "1,3"))
    rebuilt_ms = place(log).rebuilt_ms
    log.many(replace(RECORD, target=target, name=name), log.ending_place())
    assert (place(log).tables, place(log).rebuilt_ms) == (("1,3", rebuilt_ms) if goes_on else ("", 0))


def test_i19_a_rename_changes_only_the_names(log):
    log.many(NoteTables(PLACE, "1,2"), NoteTables(PLACE, "1,3"))
    orphan(log)
    before = place(log)
    assert log.many(renaming(log), renaming(log)) == (Acknowledged(), Acknowledged())
    assert place(log) == replace(before, handler="shop", name="pics")
    assert (ready(log), "shop" in log.machine.stores()) == ({PHOTO}, True)


def test_tables_of_an_unknown_place_are_refused(log):
    for each in (
        NoteTables("file:/scans", "1"),
        TrustTables(log.at_ms, "", "ann", "file:/scans", 1),
        renaming(log, "file:/scans"),
    ):
        refused(log.one(each), Reason.STORES_DIFFER)


def test_i1_a_delayed_request_removes_no_protection(log):
    delayed = (TrustTables(log.at_ms, "", "ann", PLACE, 1), renaming(log), log.ending_place())
    log.advance(6_000)
    for each in delayed:
        refused(log.one(each), Reason.REQUEST_TOO_OLD)


def test_scratch_has_the_full_grace_in_a_place():
    log = with_place(cleanup=WITH_GRACE)
    log.one(replace(log.setting(), given=(), scratch_grace_ms=0))
    orphan(log, PHOTO, is_drawn=True)
    orphan(log, "beside", is_drawn=True)
    orphan(log, "first-beside", is_drawn=True, later=(file("photos/b.jpg"),))
    assert ready(log) == {"beside"}
    log.outlast(GRACE_MS)
    assert ready(log) == {"beside", "first-beside", PHOTO}


# -- A file that rows hold ---------------------------------------------------------------------------------------------


def before_the_claim(log, name=PHOTO):
    return log.finding_reference(name)


def under_the_claim(log, name=PHOTO):
    claim = accepted(log.one(unfenced(log.claiming(name), DAY_MS)), CleanupClaimed)
    return log.reporting_reference(claim.token, name)


either_time = pytest.mark.parametrize("find", [before_the_claim, under_the_claim])


@either_time
def test_i19_a_referenced_file_is_forgotten_and_can_be_leased_at_once(log, find):
    orphan(log)
    applied = log.write(find(log))
    assert history(applied) == [(TARGET, "kept", "referenced")]
    assert (applied.endings[0].reason, applied.endings[0].last_holder) == ("photos.key", "h")
    assert not is_tracked(log)
    assert log.machine.summary().kept == 0
    orphan(log)
    assert ready(log) == {PHOTO}


@either_time
def test_i19_referenced_files_leave_nothing_that_grows(log, find):
    """The last events and ended leases are in rings, which every lease passes through."""
    log.bounds(Bounds(events_max=10, ended_leases_max=10))
    state = integrity.state_of(log.machine)

    def upload(numbers):
        for number in numbers:
            orphan(log, f"photos/{number}.jpg")
            log.one(find(log, f"photos/{number}.jpg"))
        log.advance(2 * DAY_MS)
        log.settle()
        rows = {name: len(table) for name, table in state.tables().items()}
        return rows, len(state.timers.entries()), len(state.delays.rows)

    few = upload(range(10_000, 10_020))
    bytes_of_few = log.machine.estimated_bytes()
    assert upload(range(10_020, 15_000)) == few
    assert log.machine.estimated_bytes() < bytes_of_few + 200  # The ids in the rings have become longer.
    assert sum(map(len, capturing.write(state, 1, 1))) < 4_000


@either_time
def test_i14_unkeep_hands_a_kept_file_over_to_its_row(log, find):
    log.release(acquire(log).id, keep=True)
    orphan(log, unkeep=True)
    log.one(find(log))
    assert log.machine.get_keep_statistics().count == 0
    log.one(log.dropping(PHOTO))
    assert ready(log) == {PHOTO}


def test_i14_a_reference_ends_no_keep(log):
    log.release(acquire(log).id, keep=True)
    orphan(log)
    log.one(log.finding_reference(PHOTO))
    assert log.machine.is_kept(TARGET)


def test_a_stale_answer_or_a_hold_refuses_the_reference(log):
    orphan(log)
    stale = log.finding_reference(PHOTO)
    log.one(log.holding(PHOTO))
    refused(log.one(stale), Reason.CLEANUP_NOT_DUE)
    refused(log.one(log.finding_reference(PHOTO)), Reason.HOLD_CONFLICT)


def test_a_hold_that_came_during_the_claim_outlasts_the_reference(log):
    orphan(log, cleanup=ROW, later=(file(PHOTO),))
    claim = log.one(replace(log.claiming(PHOTO), batches=(2,)))
    log.one(log.holding(PHOTO))
    log.one(log.reporting_reference(claim.token, PHOTO))
    assert log.resource(PHOTO).holds
    assert log.resource(PHOTO).is_intact


def test_a_claim_for_batches_of_rows_has_deleted_none(log):
    orphan(log, cleanup=ROW, later=(file(PHOTO),))
    claim = log.one(replace(log.claiming(PHOTO), batches=(2,)))
    log.one(log.reporting_reference(claim.token, PHOTO))
    assert not is_tracked(log)


@either_time
def test_a_reference_ends_all_cleanups(log, find):
    orphan(log, cleanup=ROW, later=(file(PHOTO), file("thumbnail")))
    ended = [each.target for each in (ROW, file(PHOTO), file("thumbnail"))]
    assert history(log.write(find(log))) == [(each, "kept", "referenced") for each in ended]
    assert log.machine.get_keep_statistics().count == 0


@either_time
def test_a_reference_after_a_cleanup_that_found_nothing_ends_the_others(log, find):
    orphan(log, cleanup=ROW, later=(file(PHOTO),))
    log.one(log.reporting(log.claim(PHOTO).token, ReportResult.ALREADY_GONE, PHOTO))
    assert history(log.write(find(log))) == [(TARGET, "kept", "referenced")]


@either_time
@pytest.mark.parametrize("result", [ReportResult.DONE, ReportResult.GOES_ON, ReportResult.ACCEPTED])
def test_i19_a_reference_after_a_deletion_is_a_dead_letter(log, find, result):
    orphan(log, cleanup=ROW, later=(file(PHOTO),))
    log.one(log.reporting(log.claim(PHOTO).token, result, PHOTO))
    log.advance(10_000)
    assert history(log.write(find(log))) == []
    assert log.resource(PHOTO).state is ResourceState.DEAD_LETTER
    assert "a part is deleted already: photos.key" in log.resource(PHOTO).last_error


@either_time
def test_a_reference_after_a_lost_attempt_says_so_and_leaves_its_embargo(log, find):
    orphan(log)
    log.one(unfenced(log.claiming(PHOTO), 60_000))
    log.advance(10_000)
    log.advance(10_000)
    (ending,) = log.write(find(log)).endings
    assert ending.reason == "photos.key; an earlier attempt to delete it ended without a result"
    assert not is_tracked(log)
    refused(log.one(log.dropping(PHOTO)), Reason.RESOURCE_BEING_CLEANED)
    log.advance(60_000)
    acquire(log)


def test_i19_a_reference_overrules_an_operator(log):
    orphan(log)
    log.one(log.settling(OperatorVerdict.NOW, PHOTO))
    report = under_the_claim(log)
    log.one(log.settling(OperatorVerdict.DONE, PHOTO))
    assert history(log.write(report)) == [(TARGET, "kept", "referenced")]


# -- The end of a place ------------------------------------------------------------------------------------------------


def live(log):
    acquire(log)


def in_grace(log):
    orphan(log, grace_ms=GRACE_MS)


def postponed(log):
    orphan(log)
    log.one(log.postponing(PHOTO))


def claimed(log):
    orphan(log)
    log.claim(PHOTO)


def failed(log):
    orphan(log)
    log.one(log.reporting(log.claim(PHOTO).token, ReportResult.FAILED, PHOTO))


def dead(log):
    orphan(log)
    log.one(log.reporting(log.claim(PHOTO).token, ReportResult.FAILED_FOR_GOOD, PHOTO, last=True))


def dropped(log):
    log.one(log.dropping(PHOTO))


@pytest.mark.parametrize("keeps_mib", [0, 1])
@pytest.mark.parametrize("is_held", [False, True])
@pytest.mark.parametrize("begin", [live, in_grace, orphan, postponed, claimed, failed, dead, dropped])
def test_i19_the_end_of_a_place_keeps_a_resource_in_any_state(log, begin, is_held, keeps_mib):
    log.budget_keeps(keeps_mib)
    begin(log)
    if is_held:
        log.one(log.holding(PHOTO))
    applied = [log.write(log.ending_place())]
    assert applied[0].outcomes == (PlaceEnded(1),)
    for _ in range(2):
        assert ready(log) == set()
        log.at_ms += DAY_MS
        applied.append(log.write())
    applied.append(log.write(log.unholding(PHOTO)))
    assert [row for each in applied for row in history(each)] == [(TARGET, "kept", "kept")]
    assert not is_tracked(log)
    assert log.machine.is_kept(TARGET) == bool(keeps_mib)
    assert log.machine.recorded_places() == ()


def test_the_end_of_a_place_keeps_all_namespaces_and_cleanups_but_nothing_beside(log):
    log.settings("team")
    orphan(log, "by-its-second", later=(file("photos/b.jpg"),))
    orphan(log, "photos2/a.jpg")
    log.namespace = "team"
    orphan(log)
    assert log.one(log.ending_place()) == PlaceEnded(2)
    assert ready(log) == {"photos2/a.jpg"}
    assert log.one(log.ending_place()) == PlaceEnded(0)


@pytest.mark.parametrize(("first", "then", "kept"), [("srv", "srv/scans", (2, 1)), ("srv/scans", "srv", (0, 3))])
def test_i19_the_end_of_a_place_spares_what_another_place_covers(log, first, then, kept):
    log.record_place("srv")
    log.record_place("srv/scans")
    orphan(log, "srv/scans/a")
    orphan(log, "srv/b")
    orphan(log, "srv/scans/partly", later=(file("srv/c"),))
    assert (log.one(log.ending_place(first)).kept, log.one(log.ending_place(then)).kept) == kept


@pytest.mark.parametrize(("parameter", "kept"), [("prefix", 0), ("key", 1)])
def test_i19_another_place_covers_a_folder_around_it_but_no_object_of_that_name(log, parameter, kept):
    log.record_place("srv")
    log.record_place("srv/a/scans")
    orphan(log, "a", cleanup=CleanupSpec("s3", ((parameter, "a"),), "file:/srv/a"))
    assert log.one(log.ending_place("srv")) == PlaceEnded(kept)


def test_the_end_of_a_place_keeps_the_folder_around_it(log):
    log.record_place("srv/scans")
    orphan(log, "srv")
    (ending,) = log.write(log.ending_place("srv/scans")).endings
    assert (ending.target, ending.outcome, ending.actor) == ("file:/srv", "kept", "operator")
    assert place(log).target == PLACE


def test_the_end_of_a_place_does_not_make_a_read_file_permanent(log):
    reader = log.read(PHOTO)
    assert log.one(log.ending_place()) == PlaceEnded(0)
    log.release(reader.id)
    assert not is_tracked(log)
    assert not log.machine.is_kept(TARGET)


@pytest.mark.parametrize("result", [each for each in ReportResult if each.name not in ("DONE", "ALREADY_GONE")])
def test_no_attempt_follows_the_one_during_which_the_place_ended(log, result):
    orphan(log)
    claim = log.claim(PHOTO)
    log.one(log.ending_place())
    refused(log.one(log.settling(OperatorVerdict.NOW, PHOTO)), Reason.NOT_IN_GRACE)
    assert history(log.write(log.reporting(claim.token, result, PHOTO))) == [(TARGET, "kept", "kept")]
    assert log.machine.is_kept(TARGET)


def test_a_reference_during_which_the_place_ended_keeps_the_file(log):
    orphan(log)
    report = under_the_claim(log)
    log.many(log.ending_place(), report)
    assert log.machine.is_kept(TARGET)


def test_the_history_says_what_a_running_attempt_deleted_and_the_rest_is_kept(log):
    orphan(log, later=(file("photos/b.jpg"),))
    claim = log.claim(PHOTO)
    log.one(log.ending_place())
    applied = log.write(log.reporting(claim.token, name=PHOTO))
    assert history(applied) == [(TARGET, "deleted", "released"), (f"{PLACE}/b.jpg", "kept", "kept")]
    assert (log.machine.is_kept(TARGET), log.machine.is_kept(f"{PLACE}/b.jpg")) == (False, True)


def test_i9_a_restore_during_that_attempt_keeps_the_file_and_guards_its_name(log):
    claimed(log)
    log.one(log.ending_place())
    restore(log)
    assert log.machine.is_kept(TARGET)
    refused(log.one(log.acquiring(PHOTO, cleanup=file(PHOTO))), Reason.RESOURCE_BEING_CLEANED)
    log.advance(10_000)
    assert accepted(log.one(log.acquiring(PHOTO, cleanup=file(PHOTO))), LeaseGranted).kept
