"""I20: an erasure is final, takes nothing from a running program, and is only a mark until its deletion begins."""

import pytest
from msgspec.structs import replace

from garbagetruck.base.units import DAY_MS, HOUR_MS
from garbagetruck.base.waits import Wait
from garbagetruck.cluster.machine.reads.lease_lists import LeaseFilter
from garbagetruck.cluster.machine.records import (
    AnswerKind,
    Cause,
    CleanupSpec,
    ErasureEnd,
    EventType,
    LeaseState,
    ReportResult,
    ResourceState,
    Succession,
    Tombstone,
)
from garbagetruck.cluster.machine.records.endings import End
from garbagetruck.cluster.machine.records.operations import KeepTarget, OperatorVerdict
from garbagetruck.cluster.machine.records.outcomes import (
    CleanupClaimed,
    ErasureChanged,
    LeaseGranted,
    Reason,
    ResourceChanged,
    TargetKept,
)
from garbagetruck.cluster.machine.restoring import begin_incarnation
from tests.support import integrity
from tests.support.integrity import state_of
from tests.support.machine_driver import MEMBER, MachineDriver, accepted, file, refused, unfenced

PHOTO = file("photo")
ROW = CleanupSpec("sql", (), "sql:/rows/7")
MONTH_MS = 30 * DAY_MS


@pytest.fixture
def log():
    driver = MachineDriver().begin()
    yield driver
    integrity.check(driver.machine)


def acquire(log, name="r", ttl_ms=10_000, **fields):
    asked = replace(log.acquiring(name, ttl_ms=ttl_ms, cleanup=PHOTO, grace_ms=7 * DAY_MS), **fields)
    return accepted(log.one(asked), LeaseGranted).lease


def keep(log, name="r", cleanup=PHOTO):
    log.release(acquire(log, name, cleanup=cleanup).id, keep=True)


def clean(log, name="r", result=ReportResult.DONE, **details):
    """Run one attempt, and return the history's rows."""
    return log.write(log.reporting(log.claim(name).token, result, name, **details)).endings


def end_of(log, erasure_id):
    ended = log.machine.ended_erasure(erasure_id)
    return ended and ended.end


def cancel(log, name="r"):
    accepted(log.one(log.cancelling(name)), ErasureChanged)


def assert_refused_as_erased(outcome):
    assert "is being erased" in refused(outcome, Reason.RESOURCE_BEING_CLEANED).message


def keeping_target(log, name="r", cleanup=PHOTO, generation=0):
    return KeepTarget(log.at_ms, log.namespace, "h", name, cleanup, generation)


# -- What is erased ----------------------------------------------------------------------------------------------------


def test_erasure_skips_grace_and_history_has_who_and_why(log):
    log.release(acquire(log).id)
    erasure_id = log.erase()
    (ending,) = clean(log)
    assert (ending.outcome, ending.cause) == (End.DELETED, Cause.ERASED)
    assert (ending.actor, ending.reason) == ("operator", "request 4711")
    assert end_of(log, erasure_id) is ErasureEnd.ERASED
    assert log.machine.resource(log.namespace, "r").erasure_id == erasure_id


def test_name_is_free_again_and_the_end_stays_known(log):
    keep(log)
    erasure_id = log.erase("r", PHOTO)
    clean(log)
    granted = accepted(log.one(log.acquiring(cleanup=PHOTO)), LeaseGranted)
    assert not granted.kept
    assert end_of(log, erasure_id) is ErasureEnd.ERASED


def test_end_of_erasure_is_forgotten_after_a_day(log):
    erasure_id = log.erase("r", PHOTO)
    clean(log)
    log.advance(DAY_MS + 1)
    assert end_of(log, erasure_id) is None


@pytest.mark.parametrize("fields", [{"is_ticket": True}, {"ttl_ms": HOUR_MS + 1}])
def test_tickets_and_long_timers_stay_on_record_but_delay_nothing(log, fields):
    lease = acquire(log, **fields)
    log.erase()
    listed = log.machine.leases(LeaseFilter(log.namespace, resource="r"), 0, 10, log.at_ms)
    assert [each.id for each in listed.items] == [lease.id]
    clean(log)
    assert log.machine.lease(lease.id, log.at_ms).end_reason == "erased"


@pytest.mark.parametrize("fields", [{"ttl_ms": HOUR_MS}, {"ttl_ms": DAY_MS, "renewed": True}])
def test_i1_short_timers_and_renewed_leases_finish_first(log, fields):
    lease = acquire(log, **fields)
    log.erase()
    assert log.renew(lease.id).refusals == ()
    refused(log.one(log.claiming()), Reason.CLEANUP_NOT_DUE)
    log.release(lease.id)
    accepted(log.one(log.claiming()), CleanupClaimed)


def test_i1_holder_comes_back_after_its_lease_has_expired(log):
    lease = acquire(log, renewed=True)
    generation = log.resource().generation
    log.erase()
    log.outlast(10_000)
    assert_refused_as_erased(log.one(replace(log.acquiring(holder="other", renewed=True), generation=generation)))
    assert_refused_as_erased(log.one(replace(log.acquiring(ttl_ms=MONTH_MS), generation=generation)))
    back = accepted(log.one(replace(log.acquiring(renewed=True), generation=generation)), LeaseGranted)
    assert back.lease.id != lease.id
    refused(log.one(log.claiming()), Reason.CLEANUP_NOT_DUE)
    assert log.resource().erasure_id


@pytest.mark.parametrize("is_marked_first", [False, True])
@pytest.mark.parametrize(("in_session", "wait_ms"), [(True, 60_000), (False, 2_000)])
def test_i1_holder_whose_heartbeat_has_expired_gets_a_part_of_its_grace(log, is_marked_first, in_session, wait_ms):
    log.wait_for_silence(0)
    acquire(log, **({"ttl_ms": 0, "session_id": log.session().id} if in_session else {"renewed": True}))
    if is_marked_first:
        log.erase()
    log.outlast(10_000)
    log.erase()
    log.advance(wait_ms)
    refused(log.one(log.claiming()), Reason.CLEANUP_NOT_DUE)
    log.advance(1)
    accepted(log.one(log.claiming()), CleanupClaimed)


def test_i1_revoked_lease_delays_only_if_a_program_may_rely_on_it(log):
    timer, heartbeat = acquire(log, ttl_ms=MONTH_MS), acquire(log, renewed=True)
    log.one(log.revoking(timer.id, heartbeat.id))
    log.erase()
    refused(log.one(log.claiming()), Reason.CLEANUP_NOT_DUE)
    log.outlast(10_001)
    accepted(log.one(log.claiming()), CleanupClaimed)


def test_holds_and_pauses_delay_it(log):
    log.release(acquire(log).id)
    log.many(log.holding(), log.pausing())
    assert [each.kind for each in log.machine.foresee_erasure(log.erasing())] == [Wait.HOLD, Wait.PAUSED]
    log.erase()
    refused(log.one(log.claiming()), Reason.HOLD_CONFLICT)
    log.one(log.unholding())
    refused(log.one(log.claiming()), Reason.CLEANUPS_PAUSED)


def test_lock_is_checked_even_after_cleanup_now(log):
    log.release(acquire(log).id)
    log.one(log.settling(OperatorVerdict.NOW))
    log.erase()
    assert log.machine.required_unchanged_ms(log.resource()) == 0


def test_folder_with_many_keeps_is_erased_once_all_are_removed(log):
    for number in range(300):
        accepted(log.one(keeping_target(log, f"k{number}", file(f"folder/{number}"))), TargetKept)
    log.release(acquire(log, cleanup=file("folder")).id)
    erasure_id = log.erase()
    assert clean(log) == ()
    assert end_of(log, erasure_id) is None
    (ending,) = clean(log, result=ReportResult.ALREADY_GONE)
    assert (ending.outcome, end_of(log, erasure_id)) == (End.DELETED, ErasureEnd.ERASED)
    assert not state_of(log.machine).keeps.rows


def test_erasure_does_not_wait_for_an_embargo_and_leaves_it_in_place(log):
    log.release(acquire(log, "old", grace_ms=0).id)
    log.outlast(2_000)
    claim = accepted(log.one(unfenced(log.claiming("old"), HOUR_MS)), CleanupClaimed)
    log.one(log.reporting(claim.token, name="old"))
    erasure_id = log.erase("new", PHOTO)
    claim = accepted(log.one(unfenced(log.claiming("new"), 1_000)), CleanupClaimed)
    log.one(log.reporting(claim.token, name="new"))
    assert end_of(log, erasure_id) is ErasureEnd.ERASED
    assert integrity.restored(log.machine).digest() == log.machine.digest()
    log.advance(60_000)
    refused(log.one(log.acquiring("third", cleanup=PHOTO)), Reason.RESOURCE_BEING_CLEANED)


# -- It is final -------------------------------------------------------------------------------------------------------


def test_i20_leases_tickets_and_keeps_are_refused(log):
    lease, timer = acquire(log, renewed=True), acquire(log, ttl_ms=MONTH_MS)
    log.erase()
    generation = log.resource().generation
    for asked in (
        log.acquiring(cleanup=PHOTO),
        log.acquiring(existing=True),
        log.acquiring("other", cleanup=PHOTO),
        replace(log.acquiring(), is_ticket=True),
        replace(log.acquiring(cleanup=PHOTO), unkeep=True),
        keeping_target(log, generation=generation),
        keeping_target(log, "part", file("photo/part")),
    ):
        assert_refused_as_erased(log.one(asked))
    assert_refused_as_erased(log.release(lease.id, keep=True).refusals[0][1])
    assert_refused_as_erased(log.renew(timer.id, ttl_ms=1_000).refusals[0][1])
    assert log.machine.lease(lease.id, log.at_ms).state is LeaseState.ACTIVE


def test_i20_short_timer_cannot_become_a_long_one(log):
    lease = acquire(log)
    log.erase()
    assert_refused_as_erased(log.renew(lease.id, ttl_ms=MONTH_MS).refusals[0][1])


def test_i20_name_under_which_it_was_kept_cannot_be_leased(log):
    keep(log, "avatar")
    log.erase("/photo", PHOTO, is_by_path=True)
    assert_refused_as_erased(log.one(log.acquiring("avatar", existing=True)))


def test_i20_no_other_command_ends_it(log):
    log.erase("r", PHOTO)
    clean(log, result=ReportResult.FAILED_FOR_GOOD)
    verdicts = (OperatorVerdict.DISCARD, OperatorVerdict.DONE, OperatorVerdict.ABANDONED)
    for asked in (log.forgetting(force=True), *map(log.settling, verdicts)):
        assert_refused_as_erased(log.one(asked))
    accepted(log.one(log.settling(OperatorVerdict.NOW)), ResourceChanged)
    assert not log.resource().grace_ended


def test_i20_erasure_outlasts_any_number_of_failures(log):
    log.erase("r", PHOTO)
    for _ in range(20):
        clean(log, result=ReportResult.FAILED)
        log.advance(300_000)
    accepted(log.one(log.claiming()), CleanupClaimed)


def test_i20_erasure_cannot_be_pointed_at_another_target(log):
    log.erase("r", PHOTO)
    clean(log, result=ReportResult.FAILED_FOR_GOOD, untouched=True)
    assert_refused_as_erased(log.one(log.retargeting("file:/elsewhere")))


@pytest.mark.parametrize("is_wanted", [False, True])
def test_i20_restored_erasure_stands_but_is_held_if_somebody_wants_the_file(log, is_wanted):
    log.erase("r", PHOTO)
    begin_incarnation(state_of(log.machine), Succession(2, (MEMBER,), source="a test"))
    log.enter_epoch()
    if is_wanted:
        assert "erase --cancel" in refused(log.one(keeping_target(log)), Reason.RESOURCE_BEING_CLEANED).message
    log.many(log.resuming(), log.resuming(log.namespace, end_wait=True))
    log.advance(HOUR_MS)
    if is_wanted:
        refused(log.one(log.claiming()), Reason.HOLD_CONFLICT)
    else:
        accepted(log.one(log.claiming()), CleanupClaimed)


def test_repeating_it_retries_a_dead_letter(log):
    erasure_id = log.erase("r", PHOTO)
    clean(log, result=ReportResult.FAILED_FOR_GOOD)
    assert log.erase() == erasure_id
    accepted(log.one(log.claiming()), CleanupClaimed)


def test_i6_retry_does_not_erase_a_newer_thing(log):
    first = log.one(log.erasing("r", PHOTO, request_id="q"))
    clean(log)
    acquire(log)
    assert log.machine.find_first_outcome(log.erasing(request_id="q")) == first
    assert log.one(log.erasing(request_id="q")) == first
    assert not log.resource().erasure_id


@pytest.mark.parametrize("is_claimed", [False, True])
@pytest.mark.parametrize("is_referenced", [False, True])
def test_i20_what_a_handler_or_row_would_keep_only_waits(log, is_claimed, is_referenced):
    log.release(acquire(log).id)
    log.erase()
    if is_claimed:
        asked = log.reporting(log.claim().token, ReportResult.KEEP, error="confirmed", untouched=not is_referenced)
    else:
        asked = log.keeping(whole=True, because="confirmed")
    log.one(replace(asked, is_referenced=is_referenced))
    resource = log.resource()
    assert log.machine.handler_answer(resource).kind is AnswerKind.NOT_YET
    assert resource.is_intact
    assert not state_of(log.machine).keeps.rows
    log.outlast(1_000)
    accepted(log.one(log.claiming()), CleanupClaimed)


def test_i20_attempt_from_before_the_mark_does_not_count(log):
    log.release(acquire(log, grace_ms=0).id)
    log.outlast(2_000)
    claim = log.claim()
    erasure_id = log.erase()
    log.one(log.reporting(claim.token, trash_until_ms=1_900_000_000_000))
    assert end_of(log, erasure_id) is None
    (ending,) = clean(log)
    assert (ending.trash_until_ms, end_of(log, erasure_id)) == (0, ErasureEnd.ERASED)


def test_i20_steps_from_before_the_mark_run_again(log):
    log.release(acquire(log, grace_ms=0, later=(ROW,)).id)
    log.outlast(2_000)
    clean(log, trash_until_ms=1_900_000_000_000)
    erasure_id = log.erase()
    cleaned = []
    while end_of(log, erasure_id) is None:
        cleaned += [each.target for each in clean(log)]
    assert cleaned == [ROW.target, PHOTO.target, ROW.target]


def test_i20_what_a_handler_moves_to_its_trash_is_not_erased(log):
    erasure_id = log.erase("r", PHOTO)
    clean(log, trash_until_ms=1_900_000_000_000)
    assert (log.resource().state, end_of(log, erasure_id)) == (ResourceState.DEAD_LETTER, None)


def test_i20_what_keep_as_has_renamed_is_not_erased(log):
    lease = acquire(log, renewed=True)
    log.erase()
    log.one(replace(log.releasing(lease.id), moved_away=True, kept_as=True))
    assert log.resource().state is ResourceState.DEAD_LETTER
    refused(log.one(log.erasing()), Reason.CLEANUP_CONFLICT)
    assert_refused_as_erased(log.one(log.retrying()))


def test_thing_without_any_trace_is_not_found(log):
    erasure_id = log.erase("r", PHOTO, must_find=True)
    claim = accepted(log.one(log.claiming(identity="")), CleanupClaimed)
    assert log.write(log.reporting(claim.token, ReportResult.ALREADY_GONE)).endings == ()
    assert (end_of(log, erasure_id), log.machine.resource(log.namespace, "r")) == (ErasureEnd.NOT_FOUND, None)


def test_end_of_a_place_stops_the_erasure_and_a_cancellation_keeps_the_file(log):
    log.record_place()
    log.release(acquire(log, cleanup=file("photos/7")).id)
    log.erase()
    log.one(log.ending_place())
    refused(log.one(log.claiming()), Reason.HOLD_CONFLICT)
    cancel(log)
    assert log.machine.resource(log.namespace, "r") is None
    assert log.machine.is_kept(file("photos/7").target)


# -- Refusals ----------------------------------------------------------------------------------------------------------


def test_i14_keep_under_another_name_ends_only_by_path(log):
    keep(log, "avatar")
    refused(log.one(log.erasing("other", PHOTO)), Reason.KEPT_BY_OTHERS)
    log.erase("/photo", PHOTO, is_by_path=True)
    clean(log, "/photo")
    assert not log.machine.is_name_kept(log.namespace, "avatar")


def test_i14_target_that_two_names_keep_is_refused(log):
    keep(log, "ann")
    keep(log, "bob")
    refused(log.one(log.erasing("ann", PHOTO)), Reason.KEPT_BY_OTHERS)
    refused(log.one(log.erasing("/photo", PHOTO, is_by_path=True)), Reason.KEPT_BY_OTHERS)


@pytest.mark.parametrize("target", ["folder", "folder/photo", "folder/photo/part"])
def test_i14_keep_of_another_namespace_is_refused(log, target):
    log.one(log.setting("team"))
    accepted(log.one(replace(keeping_target(log, "k", file("folder/photo")), namespace="team")), TargetKept)
    refused(log.one(log.erasing("r", file(target), is_by_path=True)), Reason.CLEANUP_CONFLICT)


def test_i1_reader_under_the_kept_name_is_waited_for_or_refuses(log):
    keep(log, "avatar")
    reader = accepted(log.one(log.acquiring("avatar", existing=True)), LeaseGranted).lease
    refused(log.one(log.erasing("/photo", PHOTO, is_by_path=True)), Reason.TARGET_IN_USE)
    log.erase("avatar", PHOTO)
    refused(log.one(log.claiming("avatar")), Reason.CLEANUP_NOT_DUE)
    log.release(reader.id)
    accepted(log.one(log.claiming("avatar")), CleanupClaimed)


def test_listing_does_not_reach_what_is_kept(log):
    keep(log)
    log.release(acquire(log).id)
    refused(log.one(log.erasing(is_listed=True)), Reason.CLEANUP_CONFLICT)


def test_resource_that_has_changed_or_overlaps_is_refused(log):
    asked = log.erasing("r", PHOTO)
    acquire(log)
    refused(log.one(asked), Reason.RESOURCE_CHANGED)
    refused(log.one(log.erasing("other", PHOTO)), Reason.TARGET_IN_USE)
    refused(log.one(log.erasing("part", file("photo/part"))), Reason.TARGET_OVERLAPS)


# -- Cancelling --------------------------------------------------------------------------------------------------------


def leave_ticket(log):
    acquire(log, is_ticket=True, ttl_ms=MONTH_MS)


def leave_ticket_that_ends(log):
    acquire(log, is_ticket=True, ttl_ms=HOUR_MS)


def leave_timers(log):
    acquire(log, ttl_ms=MONTH_MS)
    acquire(log, ttl_ms=HOUR_MS)


def leave_orphan(log):
    log.release(acquire(log).id)


def leave_keep_with_timer(log):
    acquire(log, ttl_ms=MONTH_MS)
    keep(log)


def leave_reader_of_keep(log):
    keep(log)
    log.one(log.acquiring(ttl_ms=MONTH_MS, existing=True))


def leave_reader_in_place(log):
    log.record_place()
    log.one(replace(log.acquiring(ttl_ms=MONTH_MS, cleanup=file("photos/7")), only_protects=True))


def leave_tombstone(log):
    log.release(acquire(log, grace_ms=0).id)
    log.outlast(2_000)
    clean(log)


def describe(log):
    found = log.machine.resource(log.namespace, "r")
    facts = (log.machine.is_kept(PHOTO.target), log.machine.is_name_kept(log.namespace, "r"))
    if found is None or isinstance(found, Tombstone):
        return found, facts
    own = (found.state, found.cleanups, tuple(found.leases), found.due_ms, found.only_protects, found.why)
    return own, log.machine.kept_by(found), facts


@pytest.mark.parametrize(
    "prepare",
    [
        leave_ticket,
        leave_ticket_that_ends,
        leave_timers,
        leave_orphan,
        keep,
        leave_keep_with_timer,
        leave_reader_of_keep,
        leave_reader_in_place,
        leave_tombstone,
        lambda log: None,
    ],
)
def test_cancellation_leaves_what_there_would_have_been(log, prepare):
    twin = MachineDriver().begin()
    prepare(twin)
    prepare(log)
    erasure_id = log.erase("r", PHOTO)
    for each in log, twin:
        each.advance(2 * HOUR_MS)
    clean(log, result=ReportResult.FAILED, untouched=True)
    cancel(log)
    assert describe(log) == describe(twin)
    assert end_of(log, erasure_id) is ErasureEnd.CANCELLED
    assert not log.machine.ended_erasure(erasure_id).had_begun


def test_cancellation_waits_for_a_claim_and_then_tells_that_it_came_late(log):
    ticket = acquire(log, is_ticket=True)
    erasure_id = log.erase()
    claim = log.claim()
    refused(log.one(log.cancelling()), Reason.RESOURCE_BEING_CLEANED)
    log.one(log.reporting(claim.token, ReportResult.GOES_ON))
    cancel(log)
    assert log.machine.ended_erasure(erasure_id).had_begun
    assert log.resource().state is ResourceState.DEAD_LETTER
    assert log.machine.lease(ticket.id, log.at_ms).state is not LeaseState.ACTIVE
    accepted(log.one(log.discarding()), ResourceChanged)


# -- `cleanup now` -----------------------------------------------------------------------------------------------------


def test_lease_that_cancels_cleanup_now_leaves_an_event(log):
    log.release(acquire(log).id)
    log.one(log.settling(OperatorVerdict.NOW))
    log.release(accepted(log.one(log.acquiring(existing=True)), LeaseGranted).lease.id)
    assert log.events(EventType.GRACE_RESTORED) == []
    lease = acquire(log)
    assert [(each.holder, each.lease_id) for each in log.events(EventType.GRACE_RESTORED)] == [("h", lease.id)]
