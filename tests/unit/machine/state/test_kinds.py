"""The machine records a lease's kind, and its rules read that."""

import pytest
from msgspec.structs import replace

from garbagetruck.base.units import DAY_MS, HOUR_MS
from garbagetruck.cluster.machine import restoring
from garbagetruck.cluster.machine.leasing.admissions import SESSIONS_PER_TICKET_MAX
from garbagetruck.cluster.machine.leasing.comebacks import NO_ROOM
from garbagetruck.cluster.machine.records import TICKET_HOLDER, BrakeSettings, Cause, NamespaceLimits, Succession
from garbagetruck.cluster.machine.records.operations import OperatorVerdict
from garbagetruck.cluster.machine.records.outcomes import LeaseGranted, Reason, SessionOpened
from tests.support import integrity
from tests.support.machine_driver import MEMBER, MachineDriver, accepted, file, refused

BRAKE = BrakeSettings()


@pytest.fixture
def log():
    driver = MachineDriver().begin(brake=BRAKE)
    yield driver
    integrity.check(driver.machine)
    assert integrity.restored(driver.machine).digest() == driver.machine.digest()


def kind(log, lease):
    return log.machine.lease(lease.id, log.at_ms).kind


def ticket(log, name="r", ttl_ms=30 * DAY_MS):
    asked = log.acquiring(name, TICKET_HOLDER, ttl_ms, cleanup=file(name))
    return accepted(log.one(replace(asked, is_ticket=log.machine.features.lease_kinds)), LeaseGranted).lease


def one_of_each(log):
    """Pairs of a lease and its kind."""
    leases = [
        (log.lease("a", session=log.session().id), "heartbeat"),
        (log.lease("b", ttl_ms=DAY_MS, renewed=True), "heartbeat"),
        (log.lease("c"), "timer"),
        (renewed := log.lease("d", ttl_ms=HOUR_MS), "heartbeat"),
        (extended := log.lease("e", ttl_ms=HOUR_MS + 1), "timer"),
        (sent := ticket(log, "f", 60_000), "ticket"),
    ]
    log.advance(1)
    log.renew(renewed.id, extended.id, sent.id)
    return leases


@pytest.mark.parametrize("level", [9, 10])
def test_kinds_outlast_upgrade_restore_and_end(level):
    log = MachineDriver().begin(level=level)
    leases = one_of_each(log)

    def check():
        assert [kind(log, each) for each, _ in leases] == [expected for _, expected in leases]
        integrity.check(log.machine)
        log.machine = integrity.restored(log.machine)

    check()
    log.upgrade()
    check()
    restoring.begin_incarnation(integrity.state_of(log.machine), Succession(2, (MEMBER,), "a backup"))
    check()
    log.release(*(each.id for each, _ in leases))
    check()


@pytest.mark.parametrize("level", [6, 7, 8, 9])
@pytest.mark.parametrize("end", ["expiry", "release", "forget"])
def test_older_lease_ends_together_with_its_resource(level, end):
    log = MachineDriver().begin(level=level, brake=BRAKE)
    leases = [log.lease("a", session=log.session().id), log.lease("b"), log.lease("c", renewed=level > 6)]
    log.advance(1)
    log.renew(*(each.id for each in leases))
    log.upgrade()

    if end == "release":
        log.release(*(each.id for each in leases))
    elif end == "forget":
        log.many(*(log.forgetting(each.resource, force=True) for each in leases))
    else:
        log.advance(HOUR_MS)

    assert not integrity.state_of(log.machine).resources
    assert [kind(log, each) for each in leases] == ["heartbeat"] * 3


def test_older_ended_lease_has_only_a_certain_kind():
    log = MachineDriver().begin(level=9)
    leases = [each for each, _ in one_of_each(log)]
    log.release(*(each.id for each in leases))
    assert [kind(log, each) for each in leases] == ["heartbeat", None, None, None, None, "ticket"]


def test_renewal_decides_only_for_what_began_as_a_timer(log):
    leases = (log.lease(), log.lease(renewed=True), ticket(log))
    for ttl_ms, expected in ((HOUR_MS, "heartbeat"), (HOUR_MS + 1, "timer"), (1_000, "heartbeat")):
        log.renew(*(each.id for each in leases), ttl_ms=ttl_ms)
        assert [kind(log, each) for each in leases] == [expected, "heartbeat", "ticket"]


def test_later_promise_leaves_an_earlier_one(log):
    first, _ = log.lease(renewed=True), log.lease(renewed=True)
    assert kind(log, first) == "heartbeat"


def test_ticket_from_a_lagging_node_is_a_ticket(log):
    assert log.lease(holder=TICKET_HOLDER).kind == "ticket"


# -- Brakes ------------------------------------------------------------------------------------------------------------


def leave_timers(log, count, ttl_ms):
    """Each holder runs `lease exec`, and its command takes a timer."""
    for number in range(count):
        running = log.lease(f"job{number}", f"cron{number}", renewed=True)
        log.renew(running.id)
        log.lease(f"result{number}", f"cron{number}", ttl_ms, cleanup=file(f"result{number}"))
        log.release(running.id)


def test_i4_timers_of_renewing_holders_engage_no_brake(log):
    leave_timers(log, 3, 1_000)
    log.outlast(1_000)
    assert (log.machine.summary().braked, len(log.machine.ready(10))) == ((), 3)


def test_i1_timers_of_renewing_holders_hide_no_cut(log):
    leave_timers(log, 20, DAY_MS)
    for number in range(3):
        log.lease(f"r{number}", f"cron{number}", 1_000, cleanup=file(f"r{number}"), renewed=True)
    log.outlast(1_000)
    assert log.machine.summary().braked == ("default",)


@pytest.mark.parametrize(("ttl_ms", "braked"), [(1_000, ("default",)), (DAY_MS, ())])
def test_i1_brake_counts_a_renewer_before_its_next_renewal(log, ttl_ms, braked):
    for number in range(3):
        log.renew((done := log.lease(f"done{number}", f"h{number}")).id)
        log.release(done.id)
        assert kind(log, log.lease(f"r{number}", f"h{number}", ttl_ms, cleanup=file(f"r{number}"))) == "timer"
    log.outlast(ttl_ms)
    assert log.machine.summary().braked == braked


def test_i1_brake_counts_a_timer_that_was_renewed(log):
    leases = [log.lease(f"r{number}", f"h{number}", DAY_MS, cleanup=file(f"r{number}")) for number in range(3)]
    log.renew(*(each.id for each in leases))
    assert {kind(log, each) for each in leases} == {"timer"}
    log.outlast(DAY_MS)
    assert log.machine.summary().braked == ("default",)


def test_only_a_holder_of_heartbeats_is_silent(log):
    log.lease(holder="beats", renewed=True)
    log.lease(holder="waits")
    ticket(log, ttl_ms=10_000)
    holders, _ = log.machine.list_holders("default", "", 10, log.at_ms + 9_000)
    assert [each.name for each in holders if each.is_silent] == ["beats"]


# -- Tickets -----------------------------------------------------------------------------------------------------------


def test_revoked_ticket_delays_no_cleanup(log):
    log.one(log.revoking(ticket(log).id))
    log.one(log.settling(OperatorVerdict.NOW))
    log.advance(1)
    assert [each.name for each in log.machine.ready(10)] == ["r"]


def test_revoked_ticket_names_its_cause(log):
    log.one(log.revoking(ticket(log).id))
    assert log.resource().why.cause is Cause.REVOKED


def test_obstacle_says_how_each_kind_ends(log):
    def told():
        return log.machine.build_story("default", "r", log.at_ms).obstacles[0].description

    ticket(log)
    assert told() == "it is protected by 1 ticket, until it ends"
    log.lease(renewed=True)
    assert told() == "it is protected by 1 lease, until renewals stop; and by 1 ticket, until it ends"


def receiving(log, by, name="r", **more):
    return log.one(replace(log.acquiring(name, "consumer"), ticket_id=by.id, **more))


def test_i12_ticket_admits_one_lease_at_a_time(log):
    first, second, other = ticket(log), ticket(log), ticket(log, "other")
    lease = accepted(receiving(log, first, only_comeback=True), LeaseGranted).lease
    assert receiving(log, first, only_comeback=True) == NO_ROOM
    assert receiving(log, other, only_comeback=True) == NO_ROOM
    assert receiving(log, lease, only_comeback=True) == NO_ROOM
    accepted(receiving(log, second, only_comeback=True), LeaseGranted)
    log.release(lease.id)
    lease = accepted(receiving(log, first, only_comeback=True), LeaseGranted).lease
    log.release(lease.id, first.id)
    assert receiving(log, first, only_comeback=True) == NO_ROOM


def test_i12_ticket_admits_past_quotas(log):
    sent = ticket(log)
    log.session()
    log.settings(limits=NamespaceLimits(leases_max=1, sessions_max=1))
    refused(log.one(log.opening()), Reason.QUOTA_EXCEEDED)
    accepted(log.one(replace(log.opening(), ticket_id=sent.id)), SessionOpened)
    accepted(receiving(log, sent), LeaseGranted)
    refused(receiving(log, sent), Reason.QUOTA_EXCEEDED)


def test_i12_ticket_admits_a_few_copies_of_its_receiver(log):
    sent, receiver, other = ticket(log), log.session(), log.session("other")
    log.settings(limits=NamespaceLimits(leases_max=1, resources_max=1))

    def is_admitted(name, session):
        asked = log.acquiring(name, "", session=session.id, cleanup=file(name))
        return isinstance(log.one(replace(asked, ticket_id=sent.id)), LeaseGranted)

    assert [is_admitted(*each) for each in (("copy", receiver), ("r", receiver), ("copy", other))] == [
        False,
        True,
        False,
    ]
    assert [is_admitted(f"copy{number}", receiver) for number in range(5)] == [*[True] * 4, False]


def test_ticket_admits_few_sessions(log):
    sent = ticket(log)

    def opening():
        return log.one(replace(log.opening(), ticket_id=sent.id, only_comeback=True))

    sessions = [accepted(opening(), SessionOpened).session for _ in range(SESSIONS_PER_TICKET_MAX)]
    assert opening() == NO_ROOM
    log.one(log.closing(sessions[0].id))
    accepted(opening(), SessionOpened)


def test_i12_ticket_of_level_9_admits_after_upgrade():
    log = MachineDriver().begin(level=9)
    sent = ticket(log)
    log.upgrade()
    accepted(receiving(log, sent, only_comeback=True), LeaseGranted)


def test_i6_retry_may_lack_the_ticket(log):
    first = receiving(log, ticket(log), request_id="q")
    assert log.one(log.acquiring("r", "consumer", request_id="q")) == first
