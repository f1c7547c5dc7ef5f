"""Who waits after a restore, and for how long (I9); and the holds for what a restore has lost (I12)."""

import pytest
from msgspec.structs import replace

from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster import notices
from garbagetruck.cluster.machine.lost_writes import doubts
from garbagetruck.cluster.machine.lost_writes.quarantine import RECENT_MS, RETURN_MS
from garbagetruck.cluster.machine.records import KEEP_REFUSED_HOLD, REFUSED_HOLD, TICKET_HOLDER
from garbagetruck.cluster.machine.records.operations import KeepTarget, NoteRefusal
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, LeaseGranted, Reason, TargetKept
from garbagetruck.cluster.notices.quarantine import build_restore_wait_notices
from tests.support import restores
from tests.support.integrity import restored, state_of
from tests.support.machine_driver import MachineDriver, accepted, file, refused

WEEK_MS, HEARTBEAT_MS = 7 * DAY_MS, 30_000


@pytest.fixture
def log():
    """`default` has had a ticket of a week. `team` has only an orphan, and a session that all have to wait for."""
    log = MachineDriver().begin()
    log.settings("team")
    ticket = log.one(replace(log.acquiring("old", TICKET_HOLDER, WEEK_MS, cleanup=file("old")), is_ticket=True))
    log.release(ticket.lease.id)
    log.one(replace(log.opening("ann", HEARTBEAT_MS), namespace="team"))
    orphan(log, "theirs", namespace="team")
    return log


def orphan(log, name, **fields):
    granted = accepted(log.one(replace(log.acquiring(name, cleanup=file(name)), **fields)), LeaseGranted)
    log.one(replace(log.releasing(granted.lease.id), namespace=granted.lease.namespace))


def restore(log, **fields):
    """Without the doubt, which would hide the wait."""
    restores.restore(log, **fields)
    for name in log.machine.count_in_doubt():
        doubts.approve_cleanups_in_namespace(state_of(log.machine), name)


def ready(log):
    return {each.name for each in log.machine.ready(10)}


def ending(log, namespace="default"):
    return log.one(replace(log.resuming(namespace), end_wait=True))


def holds(log, name):
    return [each.id for each in log.resource(name).holds]


def test_i9_only_the_namespace_of_a_ticket_waits_for_it(log):
    restore(log)
    log.advance(HEARTBEAT_MS)
    assert ready(log) == set()
    log.advance(1)
    assert ready(log) == {"theirs"}
    log.advance(WEEK_MS - HEARTBEAT_MS - 1)
    assert ready(log) == {"theirs"}
    log.advance(1)
    assert ready(log) == {"theirs", "old"}


def test_i9_only_a_name_that_was_just_drawn_skips_the_wait(log):
    restore(log, resume=False)
    orphan(log, "named")
    orphan(log, "anew", is_drawn=True, lost_generation=5)
    orphan(log, "old", is_drawn=True)
    orphan(log, "drawn", is_drawn=True)
    assert ready(log) == set()
    log.one(log.resuming())
    log.machine = restored(log.machine)
    assert ready(log) == {"drawn"}
    refused(log.one(log.claiming("named")), Reason.CLEANUPS_PAUSED)
    log.claim("drawn")


def test_i9_name_drawn_before_the_latest_restore_waits(log):
    restore(log)
    orphan(log, "drawn", is_drawn=True)
    restore(log)
    log.advance(HEARTBEAT_MS + 1)
    assert ready(log) == {"theirs"}


def test_i9_second_restore_keeps_the_wait_of_a_namespace(log):
    restore(log)
    log.advance(WEEK_MS - 1)
    restore(log, resume=False)
    assert (log.machine.wait_left_ms("default"), log.machine.wait_left_ms("team")) == (WEEK_MS, HEARTBEAT_MS)


def test_i9_left_out_ticket_concerns_only_its_namespace(log):
    restore(log, resume=False, left_out_ttl_ms=40_000, left_out_ttls=(("default", 9 * DAY_MS),))
    assert (log.machine.wait_left_ms("default"), log.machine.wait_left_ms("team")) == (9 * DAY_MS, 40_000)


def test_i9_backup_of_an_older_level_gets_the_same_waits():
    log = MachineDriver().begin(level=9)
    log.settings("team")
    log.lease("old", TICKET_HOLDER, WEEK_MS, cleanup=file("old"))
    restore(log, resume=False)
    assert (log.machine.wait_left_ms("default"), log.machine.wait_left_ms("team")) == (WEEK_MS, 0)


@pytest.mark.parametrize("is_resumed", [False, True])
def test_i9_ended_wait_still_lets_heartbeats_come_back(log, is_resumed):
    restore(log, resume=is_resumed)
    accepted(ending(log), Acknowledged)
    refused(ending(log), Reason.NOT_PAUSED)
    refused(ending(log, "team"), Reason.NOT_PAUSED)
    if not is_resumed:
        log.advance(DAY_MS)
        log.one(log.resuming())
    log.advance(HEARTBEAT_MS)
    assert ready(log) == set()
    log.advance(1)
    assert ready(log) == {"theirs", "old"}


def test_operator_ends_the_wait_for_a_long_heartbeat(log):
    log.session("slow", DAY_MS)
    restore(log)
    accepted(ending(log, "team"), Acknowledged)
    log.advance(RETURN_MS + 1)
    assert ready(log) == {"theirs"}
    assert [each.namespace for each in build_restore_wait_notices(log.machine, log.machine.clock_ms)] == ["default"]


def test_neither_resume_nor_end_of_wait_does_the_other(log):
    refused(ending(log), Reason.NOT_PAUSED)
    restore(log)
    log.one(log.pausing("default"))
    accepted(log.one(log.resuming("default", release_brake=True)), Acknowledged)
    assert log.machine.wait_left_ms("default") > WEEK_MS
    log.one(log.pausing("default"))
    accepted(ending(log), Acknowledged)
    assert log.machine.namespace("default").paused


@pytest.mark.parametrize(("keep", "hold_id"), [(False, REFUSED_HOLD), (True, KEEP_REFUSED_HOLD)])
def test_i12_refused_repetition_holds_its_resource_whenever_that_appears(log, keep, hold_id):
    restore(log)
    log.lease("bare")
    refusal = NoteRefusal(log.at_ms, "default", "thumbnails", keep=keep, lost=("old", "later", "bare"))
    log.one(refusal)
    log.machine = restored(log.machine)
    assert not log.machine.refusal_changes_state(refusal)
    for name in ("later", "bare", "other"):
        orphan(log, name, lost_generation=5)
    assert [holds(log, each) for each in ("old", "later", "bare", "other")] == [[hold_id]] * 3 + [[]]


def test_no_hold_for_a_loss_without_a_recent_restore(log):
    assert not log.machine.refusal_changes_state(refusal := NoteRefusal(log.at_ms, "default", "", lost=("old",)))
    restore(log, resume=False)
    log.advance(RECENT_MS + 1)
    assert not log.machine.refusal_changes_state(refusal)


def test_i14_kept_name_covers_the_targets_that_its_maker_brings_back(log):
    restore(log)
    keeping = KeepTarget(log.at_ms, "default", "reader", "later", None, is_repeat=True)
    accepted(log.one(keeping), TargetKept)
    orphan(log, "later", lost_generation=5)
    assert log.machine.is_kept(file("later").target)
    refused(log.one(replace(keeping, name="old")), Reason.TARGET_IN_USE)


def test_i14_keep_of_an_earlier_generation_covers_the_target_of_the_lost_one(log):
    generation = log.resource("old").generation
    restore(log)
    accepted(log.one(KeepTarget(log.at_ms, "default", "reader", "old", file("old"), generation)), TargetKept)
    orphan(log, "old", cleanup=file("second"), lost_generation=generation + 9)
    assert log.machine.is_kept(file("second").target)


def test_i14_unkept_resource_shows_that_the_backup_lacked_its_keep(log):
    token = log.resource("old").generation
    restore(log)
    assert [log.machine.was_keep_lost_in_restore(token, "forgotten", ("default", each)) for each in ("old", "x")] == [
        True,
        False,
    ]


def test_i9_status_tells_only_of_the_namespace_if_only_timers_are_waited_for():
    log = MachineDriver().begin()
    log.lease(ttl_ms=40_000, cleanup=file("r"))
    restore(log, resume=False)
    assert log.machine.quarantine_left_ms == 0
    (wait,) = (each for each in notices.held_back_notices(log.machine, log.at_ms, {}, ()) if each.kind == "restored")
    assert wait.namespace == "default"
    assert "for up to 40s after cleanups are resumed; ending the wait deletes" in wait.description
