"""What a restore has brought back waits for an operator (I14, I18)."""

import pytest
from msgspec.structs import replace

from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster import notices
from garbagetruck.cluster.machine.records import TICKET_HOLDER, TOKEN_COUNTER_BITS
from garbagetruck.cluster.machine.records.operations import OperatorVerdict
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, LeaseGranted, Reason, ResourceChanged
from tests.support import integrity
from tests.support.machine_driver import INCARNATION, MachineDriver, accepted, file, refused
from tests.support.restores import restore

LOST = (INCARNATION << TOKEN_COUNTER_BITS) + 1_000
"""A generation that the backup lacks."""


@pytest.fixture
def log():
    """Restored and resumed, with an orphan `old` of the backup."""
    log = MachineDriver().begin()
    orphan(log, "old")
    restore(log)
    log.advance(DAY_MS)
    return log


def orphan(log, name, **fields):
    granted = accepted(log.one(replace(log.acquiring(name, cleanup=file(name)), **fields)), LeaseGranted)
    log.one(replace(log.releasing(granted.lease.id), namespace=granted.lease.namespace))


def ready(log):
    """The same on a node that has loaded a snapshot."""
    machines = log.machine, integrity.restored(log.machine)
    for each in machines:
        integrity.check(each)
    (names,) = {frozenset(resource.name for resource in each.ready(10)) for each in machines}
    return names


def let_go(log, namespace="default"):
    accepted(log.one(replace(log.resuming(namespace), end_wait=True)), Acknowledged)


def test_i14_no_end_of_a_lease_ends_the_doubt(log):
    orphan(log, "old", is_drawn=True)
    log.one(log.revoking(log.lease("old").id))
    log.lease("old")
    log.advance(365 * DAY_MS)
    assert (ready(log), log.machine.count_in_doubt()) == (set(), {"default": 1})
    assert refused(log.one(log.claiming("old")), Reason.CLEANUPS_PAUSED).retry_after_ms < 0
    let_go(log)
    assert (ready(log), log.machine.count_in_doubt()) == ({"old"}, {})


def test_i4_new_things_pass_those_in_doubt(log):
    orphan(log, "anew", lost_generation=LOST)
    orphan(log, "new")
    assert (ready(log), log.machine.count_in_doubt()) == ({"new"}, {"default": 2})


def test_i14_late_registration_is_in_doubt_alone(log):
    orphan(log, "early", lost_generation=LOST)
    log.one(log.holding("early"))
    let_go(log)
    orphan(log, "late", lost_generation=LOST)
    orphan(log, "old", lost_generation=LOST)
    log.one(log.unholding("early"))
    assert ready(log) == {"old", "early"}
    let_go(log)
    assert ready(log) == {"old", "early", "late"}


def test_i14_each_namespace_has_its_doubt_even_if_the_backup_lacks_it(log):
    log.settings("team")
    orphan(log, "theirs", namespace="team", lost_generation=LOST)
    let_go(log)
    assert (ready(log), log.machine.count_in_doubt()) == ({"old"}, {"team": 1})


@pytest.mark.parametrize("by_operator", [False, True])
def test_erasure_ends_the_doubt_until_the_next_restore(log, by_operator):
    for name in ("other", "anew"):
        orphan(log, name, lost_generation=LOST)
    for name in ("old", "anew"):
        if by_operator:
            accepted(log.one(log.settling(OperatorVerdict.NOW, name)), ResourceChanged)
        else:
            orphan(log, name, unkeep=True)
    assert ready(log) == {"old", "anew"}
    restore(log)
    log.advance(DAY_MS)
    assert (ready(log), log.machine.count_in_doubt()) == (set(), {"default": 3})


def test_kept_thing_is_not_counted_while_others_hold_it(log):
    log.lease("old", "reader")
    log.release(log.lease("old").id, keep=True)
    assert (ready(log), log.machine.count_in_doubt()) == (set(), {"default": 0})
    assert not list(notices.held_back_notices(log.machine, log.at_ms, {}, ()))


def test_end_of_the_wait_is_offered_only_after_lost_tickets(log):
    log.one(replace(log.acquiring("old", TICKET_HOLDER, 7 * DAY_MS), is_ticket=True))
    restore(log)
    for offered in ("", "garbagetruck cleanup resume -n default --end-wait --reason 'not needed'"):
        log.advance(4 * DAY_MS)
        found = list(notices.held_back_notices(log.machine, log.at_ms, {}, ()))
        assert ({each.go_on for each in found}, "1 thing in doubt" in found[-1].description) == ({offered}, True)


def test_only_a_session_that_has_reached_the_restored_cluster_is_waited_for(log):
    sessions = {name: log.session(name).id for name in ("ended", "running")}
    for name, session in sessions.items():
        log.lease(name, name, session=session, cleanup=file(name))
        log.one(replace(log.heartbeat(session), stream_id=name))
    restore(log)
    log.advance(1_000)
    log.one(log.heartbeat(sessions["running"]))
    log.advance(60_000)
    let_go(log)
    assert ready(log) == {"old", "ended"}


@pytest.mark.parametrize(("level", "goes"), [(10, {"old"}), (11, set())])
def test_older_backup_is_in_doubt_unless_the_founder_stays_at_its_level(level, goes):
    orphan(log := MachineDriver().begin(level=10), "old")
    restore(log, level=level)
    log.advance(DAY_MS)
    assert ready(log) == goes


@pytest.mark.parametrize(("waited_ms", "goes"), [(0, set()), (DAY_MS, {"old"})])
def test_i14_upgrade_within_the_wait_of_a_restore_begins_the_doubt(waited_ms, goes):
    orphan(log := MachineDriver().begin(level=10), "old")
    restore(log, level=10)
    log.advance(waited_ms)
    log.upgrade()
    log.advance(DAY_MS)
    assert ready(log) == goes


@pytest.mark.parametrize("name", ["old", "anew"])
def test_i14_cancelled_erasure_brings_the_doubt_back(log, name):
    orphan(log, "anew", lost_generation=LOST)
    log.one(log.settling(OperatorVerdict.NOW, name))
    log.release(log.lease(name, "reader").id)
    assert ready(log) == {name}
    orphan(log, name)
    assert ready(log) == set()
