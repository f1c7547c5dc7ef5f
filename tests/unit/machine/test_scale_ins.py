"""A scale-in holds back only its own things, and needs no operator. Whatever may be an outage holds everything."""

import pytest
from msgspec.structs import replace

from garbagetruck.base.waits import RELEASE_BRAKE_RISK, Wait
from garbagetruck.cluster import notices
from garbagetruck.cluster.machine.model import TICKET_HOLDER
from tests.support import integrity
from tests.support.machine_driver import file
from tests.support.restores import restore
from tests.unit.machine.fleets import BEAT_MS, MINUTE_MS, TTL_MS, Hosts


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


def test_i18_whatever_a_missing_holder_lost_is_held():
    pods = Hosts(4)
    log = pods.log
    log.lease("timer", "service-0", MINUTE_MS, cleanup=file("timer"))
    log.one(replace(log.acquiring("r1", TICKET_HOLDER, MINUTE_MS), is_ticket=True))
    log.lease("unrelated", "service-3", MINUTE_MS, cleanup=file("unrelated"))
    pods.kill(0, 1, 2)
    pods.run(2 * MINUTE_MS)
    assert pods.ready() == {"unrelated"}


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
