"""A scale-in holds back what lost a renewed lease, and needs no operator. What may be an outage holds everything."""

import pytest
from msgspec.structs import replace

from garbagetruck.base.waits import RELEASE_BRAKE_RISK, Wait
from garbagetruck.cluster import notices
from garbagetruck.cluster.machine.records import DUE, TICKET_HOLDER
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.machine.records.outcomes import Refused
from tests.support import integrity
from tests.support.machine_driver import file
from tests.support.restores import restore
from tests.unit.machine.fleets import BEAT_MS, BRAKE, MINUTE_MS, TTL_MS, Hosts

LONG_TTL_MS = 100_000
LEVEL_OF_0_7 = 12


def ticket_is_held(pods, namespace="default"):
    """Let a new ticket run out. A node that has loaded a snapshot must hold the same."""
    log = pods.log
    log.namespace = namespace
    name = log.draw("ticket")
    log.one(replace(log.acquiring(name, TICKET_HOLDER, 1_000, cleanup=file(name)), is_ticket=True))
    pods.run(2 * BEAT_MS)
    integrity.check(log.machine)
    assert {each.name for each in integrity.restored(log.machine).ready(1_000)} == pods.ready()
    return name not in pods.ready()


def scaled_in(count=4, killed=3, **more):
    pods = Hosts(count, **more)
    pods.run(11 * MINUTE_MS)  # until then, the last to start could be replacements of the first
    pods.kill(*range(killed))
    pods.run(3 * TTL_MS)
    assert pods.is_braked()
    return pods


@pytest.mark.parametrize(("count", "killed", "namespaces"), [(4, 3, 1), (10, 8, 1), (9, 6, 3)])
@pytest.mark.parametrize("grace_ms", [0, 2_000])
def test_i18_scale_in_holds_only_its_own_things(count, killed, namespaces, grace_ms):
    pods = scaled_in(count, killed, namespaces=namespaces, grace_ms=grace_ms)
    assert not pods.ready()
    assert not ticket_is_held(pods)
    assert pods.severities() == {"info"}


def test_scale_in_is_information_from_its_first_moment():
    pods = Hosts(10)
    pods.kill(*range(8))
    for _ in range(8):
        pods.run(BEAT_MS)
        assert pods.severities() <= {"info"}
    assert pods.is_braked()


def test_thing_in_use_does_not_end_with_the_brake():
    log = scaled_in().log
    assert [log.machine.expected_end(log.resource(each)).kind for each in ("r0", "r3")] == [Wait.BRAKE, Wait.LEASE]


def test_notices_say_what_a_release_deletes():
    log = scaled_in(9, 6, namespaces=3).log
    other = scaled_in().log
    found = [each for one in (log, other) for each in notices.held_back_notices(one.machine, one.at_ms, {}, ())]
    assert [each.kind for each in found if RELEASE_BRAKE_RISK in each.description] == [Wait.FLEET_BRAKE, Wait.BRAKE]


@pytest.mark.parametrize(("level", "going"), [(LEVEL_OF_0_7, {"unrelated"}), (LEVEL_NEWEST, {"unrelated", "timer"})])
def test_i18_whatever_a_missing_holder_renewed_is_held(level, going):
    pods = Hosts(4, level=level)
    log = pods.log
    log.lease("timer", "service-0", MINUTE_MS, cleanup=file("timer"))
    log.one(replace(log.acquiring("r1", TICKET_HOLDER, MINUTE_MS), is_ticket=True))
    log.lease("unrelated", "service-3", MINUTE_MS, cleanup=file("unrelated"))
    pods.kill(0, 1, 2)
    pods.run(2 * MINUTE_MS)
    assert pods.ready() == going


@pytest.mark.parametrize("newcomers", [(), (100,)])
def test_i18_without_an_earlier_holder_the_only_proxy_may_have_stopped(newcomers):
    pods = Hosts(4)
    pods.kill(*range(4))
    pods.start(*newcomers)
    pods.run(3 * MINUTE_MS)
    assert ticket_is_held(pods)
    assert pods.severities() == {"warning"}


def test_i18_survivor_speaks_only_for_its_namespace():
    pods = scaled_in(6, 5, namespaces=3)
    assert [ticket_is_held(pods, each) for each in pods.places] == [True, True, False]


@pytest.mark.parametrize("loss", ["kill", "cut"])
def test_few_later_losses_change_nothing(loss):
    pods = scaled_in(10, 9)
    pods.wait(MINUTE_MS)
    for number in 9, 10, 11:
        pods.start(number + 1)
        getattr(pods, loss)(number)
        pods.run(3 * MINUTE_MS)
        assert f"r{number}" not in pods.ready()
        assert not ticket_is_held(pods)
        assert pods.severities() == {"info"}


@pytest.mark.parametrize("wait_ms", [0, 60 * MINUTE_MS])
@pytest.mark.parametrize(("loss", "numbers"), [("cut", (6, 7, 8)), ("kill", (6, 7, 8, 9))])
def test_i18_outage_after_a_scale_in_holds_everything(loss, numbers, wait_ms):
    pods = scaled_in(10, 6)
    pods.wait(wait_ms)
    getattr(pods, loss)(*numbers)
    for span_ms in TTL_MS, 3 * MINUTE_MS:
        pods.run(span_ms)
        assert ticket_is_held(pods)
    assert "warning" in pods.severities()


def test_operators_close_counts_as_an_exit():
    pods = Hosts(5)
    pods.kill(0, 1, 2)
    pods.cut(3)
    pods.run(MINUTE_MS)
    assert ticket_is_held(pods)
    _, session = pods.sessions[3]
    pods.log.one(replace(pods.log.closing(session), on_behalf=True, actor="ann"))
    assert pods.log.machine.count_missing_holders("default") == (0, 4)
    assert not ticket_is_held(pods)


def test_i18_brake_of_an_older_level_keeps_what_it_holds():
    pods = Hosts(4, level=11)
    pods.run(2 * MINUTE_MS)
    pods.kill(0, 1, 2)
    pods.run(3 * TTL_MS)
    assert ticket_is_held(pods)
    pods.log.upgrade()
    assert not ticket_is_held(pods)
    assert len(pods.ready()) == 1


@pytest.mark.parametrize("come_back", [False, True])
def test_holders_whose_things_are_in_doubt_engage_no_brake(come_back):
    pods = Hosts(6)
    restore(pods.log)
    if come_back:
        pods.run(TTL_MS)
        pods.kill(*range(6))
    pods.running.clear()
    pods.run(3 * TTL_MS)
    assert pods.is_braked() is come_back
    assert not pods.ready()


@pytest.mark.parametrize(("killed", "is_stuck"), [(3, False), (4, True)])
def test_things_of_a_scale_in_are_late_but_not_stuck(killed, is_stuck):
    machine = scaled_in(4, killed).log.machine
    assert ("default", Wait.BRAKE) in machine.due_since_ms({})
    assert bool(machine.stuck_since_ms({}, ())) is is_stuck


@pytest.mark.parametrize("holder", ["service-3", "backup"])
def test_i18_long_lease_hides_no_stopped_proxy(holder):
    pods = scaled_in()
    pods.log.lease("long", holder, 30 * MINUTE_MS, renewed=True)
    pods.run(BEAT_MS)
    pods.kill(3)
    pods.run(3 * MINUTE_MS)
    assert ticket_is_held(pods)
    assert pods.severities() == {"warning"}


# -- One of two proxies stops ------------------------------------------------------------------------------------------


def behind_a_proxy(count=3, **more):
    """Pod 0 is behind the proxy that stays. The others have a long TTL, so their brake engages late."""
    pods = Hosts(1, **more)
    pods.start(*range(1, count + 1), ttl_ms=LONG_TTL_MS)
    pods.run(11 * MINUTE_MS)
    pods.log.namespace = "default"
    return pods


def stop_proxy(pods):
    pods.kill(*(pods.running - {0}))
    pods.run(LONG_TTL_MS + 3 * BEAT_MS)
    assert pods.is_braked()
    assert not ticket_is_held(pods)


def lease_early(pods, how="promised", holder="early", *, grace_ms=2 * MINUTE_MS):
    """Take a lease on `early` that expires more than a window before the brake engages."""
    log = pods.log
    session = ""
    if how == "session":
        pods.start(50, has_lease=False, holder=holder)
        _, session = pods.sessions[50]
    if how == "before its first renewal":
        log.renew(log.lease("other", holder, TTL_MS).id)
    terms = {"session": session, "cleanup": file("early"), "grace_ms": grace_ms, "renewed": how == "promised"}
    lease = log.lease("early", holder, 0 if session else TTL_MS, **terms)
    if how == "renewed":
        log.renew(lease.id)


def is_held(pods, name="early", namespace="default"):
    """Let the grace end. The leader's choice, a claim and the predictions must agree, also after a snapshot."""
    pods.run(MINUTE_MS)
    log = pods.log
    log.namespace = namespace
    integrity.check(log.machine)
    resource = log.resource(name)
    answers = {
        name not in pods.ready(),
        name not in {each.name for each in integrity.restored(log.machine).ready(1_000)},
        log.machine.expected_end(resource).kind in (Wait.BRAKE, Wait.FLEET_BRAKE),
        log.machine.first_lasting_obstacle(resource, log.at_ms + MINUTE_MS) is not None,
        isinstance(log.one(log.claiming(name)), Refused),
    }
    assert resource.state is DUE
    [answer] = answers
    return answer


@pytest.mark.parametrize("how", ["session", "promised", "renewed", "before its first renewal"])
def test_i1_lease_that_expired_long_before_the_brake_is_held(how):
    pods = behind_a_proxy()
    lease_early(pods, how)
    stop_proxy(pods)
    assert is_held(pods)
    assert pods.severities() == {"info"}


def test_i1_predictions_know_it_during_the_grace():
    pods = behind_a_proxy()
    lease_early(pods, grace_ms=15 * MINUTE_MS)
    stop_proxy(pods)
    machine, orphan = pods.log.machine, pods.log.resource("early")
    assert machine.expected_end(orphan).kind is Wait.BRAKE
    assert machine.first_lasting_obstacle(orphan, orphan.due_ms).kind is Wait.BRAKE


def test_i1_lost_lease_is_held_although_its_holder_is_back():
    pods = behind_a_proxy()
    lease_early(pods)
    stop_proxy(pods)
    pods.start(60, holder="early")
    assert is_held(pods)


@pytest.mark.parametrize("last", ["released", "ticket", "timer"])
@pytest.mark.parametrize("losers", [1, 2])
def test_i1_later_lease_does_not_hide_a_lost_one(last, losers):
    pods = behind_a_proxy()
    log = pods.log
    for number in range(losers):
        lease_early(pods, holder=f"early-{number}", grace_ms=0)
    holder = TICKET_HOLDER if last == "ticket" else "service-0"
    lease = log.one(replace(log.acquiring("early", holder, 2 * MINUTE_MS), is_ticket=last == "ticket")).lease
    stop_proxy(pods)
    assert log.machine.expected_end(log.resource("early")).kind is Wait.BRAKE
    if last == "released":
        log.release(lease.id)
    assert is_held(pods)


@pytest.mark.parametrize("grace_ms", [0, 2_000])
def test_i1_lease_that_expires_during_a_scale_in_is_held(grace_ms):
    pods = scaled_in(grace_ms=grace_ms)
    lease_early(pods, holder="service-3", grace_ms=0)
    assert is_held(pods)


@pytest.mark.parametrize("grace_ms", [0, 2_000])
@pytest.mark.parametrize("holders", [[0], [9], range(10)], ids=["missing", "present", "all"])
def test_i4_timers_of_holders_that_renew_other_things_go(grace_ms, holders):
    pods = Hosts(10, grace_ms=grace_ms)
    pods.run(11 * MINUTE_MS)
    for number in holders:
        pods.log.lease("timer", f"service-{number}", MINUTE_MS, cleanup=file("timer"))
    pods.kill(*range(8))
    pods.run(3 * TTL_MS)
    assert pods.log.machine.expected_end(pods.log.resource("timer")).kind is Wait.TIMER
    assert not is_held(pods, "timer")


def test_i1_long_timer_that_was_renewed_is_held():
    pods = scaled_in()
    log = pods.log
    log.renew(log.lease("early", "ann", TTL_MS, cleanup=file("early")).id, ttl_ms=61 * MINUTE_MS)
    assert log.machine.expected_end(log.resource("early")).kind is Wait.BRAKE
    pods.run(61 * MINUTE_MS)
    assert is_held(pods)


def test_i4_timer_of_a_holder_that_has_renewed_timers_goes_while_it_renews():
    pods = scaled_in()
    lease_early(pods, "before its first renewal", "service-3", grace_ms=TTL_MS)
    assert not is_held(pods)


@pytest.mark.parametrize("was_due", [False, True])
def test_i1_loss_from_before_the_upgrade_is_held(was_due):
    pods = behind_a_proxy(level=LEVEL_OF_0_7)
    lease_early(pods)
    stop_proxy(pods)
    if was_due:
        pods.run(MINUTE_MS)
        assert "early" in pods.ready()
    assert not ticket_is_held(pods)
    tickets = pods.ready() - {"early"}
    pods.log.upgrade()
    assert not ticket_is_held(pods)
    assert is_held(pods)
    assert tickets < pods.ready()


@pytest.mark.parametrize("namespace", ["default", "alone"])
def test_i1_fleet_brake_holds_an_early_loss_until_its_holder_could_return(namespace):
    """In the namespace `alone`, no holder is missing any more when the brake engages, and none renews."""
    pods = behind_a_proxy(5, namespaces=5)
    pods.places = [namespace]
    pods.log.settings(namespace, brake=BRAKE)
    lease_early(pods, "session")
    stop_proxy(pods)
    assert not pods.log.machine.summary().braked
    assert not ticket_is_held(pods, namespace)
    assert is_held(pods, namespace=namespace)

    pods.places = ["default", *(f"team-{number}" for number in range(1, 5))]
    pods.start(*range(1, 6))
    pods.run(BEAT_MS)
    assert not pods.seen().engaged
    assert "early" not in pods.ready()
    pods.run(BEAT_MS)
    assert not is_held(pods, namespace=namespace)
