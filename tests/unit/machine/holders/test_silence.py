"""A session that has had a stream outlives its TTL, unless the close of that stream has shown an exit (I18)."""

import pytest
from msgspec.structs import replace

from garbagetruck.base.waits import Wait
from garbagetruck.cluster.machine.records import REFUSED_HOLD, BrakeSettings
from garbagetruck.cluster.machine.records.operations import CloseSession, NoteRefusal
from garbagetruck.cluster.machine.records.outcomes import Reason
from tests.support.machine_driver import refused
from tests.unit.machine.fleets import MINUTE_MS, TTL_MS, Hosts, Pods

HOUR_MS = 60 * MINUTE_MS


@pytest.mark.parametrize("brake", [BrakeSettings(), BrakeSettings(enabled=False)])
def test_i18_silent_holder_keeps_its_lease_for_an_hour(brake):
    hosts = Hosts(2, brake=brake)
    hosts.cut(0)
    hosts.skip(HOUR_MS)
    assert hosts.leased() == {0, 1}
    hosts.run(2 * TTL_MS)
    assert (hosts.leased(), hosts.ready()) == ({1}, {"r0"})


def test_holder_that_returns_keeps_its_lease_and_has_one_ttl_again():
    hosts = Hosts(1)
    lease = hosts.lease_of("default", 0)
    hosts.cut(0)
    hosts.skip(30 * MINUTE_MS)
    hosts.beat(0)
    assert (hosts.lease_of("default", 0), hosts.notices()) == (lease, [])
    hosts.running.add(0)
    hosts.run(TTL_MS)
    hosts.kill(0)
    hosts.log.advance(TTL_MS + 1)
    assert not hosts.leased()


def test_exit_and_session_without_a_stream_expire_at_their_ttl():
    hosts = Hosts(1)
    hosts.start(1, has_stream=False)
    hosts.kill(0)
    hosts.log.advance(TTL_MS + 1)
    assert not hosts.leased()


def test_close_is_recorded_again_after_a_last_call():
    hosts = Hosts(1)
    hosts.kill(0)
    hosts.log.advance(5)
    hosts.beat(0)
    hosts.log.one(hosts.closing(0))
    hosts.log.advance(TTL_MS + 1)
    assert not hosts.leased()


def test_i18_close_that_a_heartbeat_follows_is_no_exit():
    hosts = Hosts(1)
    hosts.kill(0)
    hosts.log.advance(5)
    hosts.beat(0)
    hosts.skip(10 * MINUTE_MS)
    assert hosts.leased() == {0}


@pytest.mark.parametrize("attaches", [False, True])
def test_i18_close_after_late_heartbeats_is_no_exit(attaches):
    """A cut that opens for a moment delivers all that was waiting."""
    hosts = Hosts(1)
    hosts.log.advance(2 * TTL_MS // 3)
    for _ in range(3):
        hosts.beat(0)
        hosts.log.advance(500)
    if attaches:
        hosts.attach(0)
    hosts.kill(0)
    hosts.skip(10 * MINUTE_MS)
    assert hosts.leased() == {0}


def test_changed_wait_reaches_those_that_are_silent_already():
    hosts = Hosts(1)
    hosts.cut(0)
    hosts.skip(MINUTE_MS)
    hosts.wait(2 * HOUR_MS)
    hosts.skip(HOUR_MS + MINUTE_MS)
    assert hosts.leased() == {0}
    hosts.wait(0)
    hosts.log.advance(TTL_MS + 1)
    assert not hosts.leased()


def test_wait_has_bounds():
    log = Hosts(0).log
    refusal = refused(log.one(replace(log.setting(), silence_wait_ms=-1)), Reason.INVALID_ARGUMENT)
    assert refusal.field == "cleanup.silence_wait_ms"


def test_status_and_explain_name_the_command_that_ends_the_wait():
    hosts = Hosts(3, grace_ms=0)
    log, session = hosts.log, hosts.sessions[0][1]
    hosts.cut(0)
    hosts.skip(5 * MINUTE_MS)
    (notice,) = hosts.notices()
    assert notice.description.startswith("service-0 in namespace default has been silent for 5m")
    assert notice.go_on == f"garbagetruck session close --if-silent -n default {session}"
    assert [f"garbagetruck {each.advice}" for each in log.machine.silent_sessions()] == [notice.go_on]
    end = log.machine.expected_end_from_leases(log.machine.resource("default", "r0"))
    assert (end.kind, end.until_ms) == (Wait.SILENT, notice.ends_ms + 1)
    log.one(CloseSession(log.at_ms, "default", session, on_behalf=True, actor="ann"))
    log.advance(2)
    assert (hosts.ready(), hosts.notices()) == ({"r0"}, [])


def test_one_command_covers_what_went_silent_together_on_a_machine():
    hosts = Hosts(0)
    for number, holder in enumerate(("temp@a", "ann@a", "temp@b", "temp@a")):
        hosts.start(number, holder=holder)
    hosts.cut(0, 1, 2)
    hosts.run(MINUTE_MS)
    hosts.cut(3)
    hosts.run(MINUTE_MS)
    found = [each for each in hosts.notices() if each.go_on]
    closed = [[number for number, (_, its) in hosts.sessions.items() if its in each.go_on] for each in found]
    assert closed == [[0, 1], [2], [3]]
    assert found[0].description.startswith("ann@a, temp@a in namespace default have been silent")


def test_i18_status_names_a_holder_whose_stream_outlasts_the_wait():
    hosts = Hosts(1)
    hosts.wait(1_000)
    hosts.cut(0)
    hosts.run(2 * TTL_MS)
    (notice,) = hosts.notices()
    assert "while its stream stays open" in notice.description


def test_refused_holder_whose_stream_renews_it_is_given_no_false_end():
    hosts = Hosts(1)
    hosts.cut(0)
    hosts.run(2 * TTL_MS)
    (before,), log = hosts.notices(), hosts.log
    assert "while its stream stays open" in before.description
    log.one(NoteRefusal(log.at_ms, "default", "app", session_ids=(hosts.sessions[0][1],)))
    assert [each for each in log.machine.silent_sessions() if not each.has_stream] == []


def test_i12_refused_holder_gets_its_hold_at_once():
    hosts = Hosts(1)
    log = hosts.log
    log.one(NoteRefusal(log.at_ms, "default", "app", session_ids=(hosts.sessions[0][1],)))
    log.advance(TTL_MS + 1)
    assert [each.id for each in log.machine.resource("default", "r0").holds] == [REFUSED_HOLD]


def test_i18_silent_holder_is_still_named_after_a_refusal():
    hosts = Hosts(2)
    hosts.cut(0)
    hosts.skip(5 * MINUTE_MS)
    (before,), log = hosts.notices(), hosts.log
    log.one(NoteRefusal(log.at_ms, "default", "app", session_ids=(hosts.sessions[0][1],)))
    assert [(each.go_on, each.ends_ms) for each in hosts.notices()] == [(before.go_on, before.ends_ms)]
    log.one(log.revoking(*hosts.lease_of("default", 0)))
    assert hosts.notices() == []


@pytest.mark.parametrize(("namespaces", "ttl_ms"), [(1, TTL_MS), (2, TTL_MS), (1, 10 * MINUTE_MS)])
def test_machines_that_die_minutes_apart_engage_no_brake(namespaces, ttl_ms):
    hosts = Hosts(0, namespaces=namespaces)
    hosts.start(*range(6), ttl_ms=ttl_ms)
    for number in range(6):
        hosts.cut(number)
        hosts.skip(5 * MINUTE_MS)
        assert not hosts.log.machine.count_cut_off_holders()
    for _ in range(7):
        hosts.skip(10 * MINUTE_MS)
        assert not hosts.is_braked()
    assert len(hosts.ready()) == 6


def test_kill_does_not_join_machines_that_died_apart():
    hosts = Hosts(4)
    for number in range(3):
        hosts.cut(number)
        hosts.skip(5 * MINUTE_MS)
    hosts.skip(45 * MINUTE_MS - 2 * TTL_MS)
    hosts.kill(3)
    hosts.run(MINUTE_MS)
    assert (hosts.leased(), hosts.is_braked()) == ({1, 2}, False)


def test_silent_sessions_without_leases_count_for_no_brake():
    hosts = Hosts(3)
    hosts.cut(0, 1)
    hosts.run(MINUTE_MS)
    for number in (0, 1):
        hosts.log.one(hosts.log.revoking(*hosts.lease_of("default", number)))
    hosts.kill(2)
    hosts.run(2 * TTL_MS)
    assert (hosts.leased(), hosts.is_braked()) == (set(), False)


def test_i1_dead_machines_do_not_keep_a_brake_off():
    hosts = Hosts(4)
    for number in range(4):
        hosts.cut(number)
        hosts.skip(2 * MINUTE_MS)
    hosts.start(4, 5, 6, has_stream=False)
    hosts.run(2 * MINUTE_MS)
    hosts.running.clear()
    hosts.run(2 * TTL_MS)
    assert hosts.is_braked()


def test_mass_cut_has_a_notice_at_once_and_its_brake_after_the_wait():
    hosts = Hosts(8)
    hosts.cut(*range(7))
    hosts.run(2 * TTL_MS)
    assert {each.severity for each in hosts.notices()} == {"info"}
    assert not hosts.log.machine.count_cut_off_holders(), "with open streams they may be in native calls"
    hosts.run(MINUTE_MS)
    assert "7 did so at the same time" in hosts.notices()[0].description
    assert hosts.log.machine.count_cut_off_holders() == {"default": 7, "": 7}
    hosts.skip(10 * MINUTE_MS)
    assert (hosts.notices()[0].severity, hosts.is_braked()) == ("critical", False)
    hosts.skip(HOUR_MS)
    assert hosts.is_braked()
    assert not hosts.ready()


def test_mass_cut_with_a_long_ttl_stays_critical_under_its_brake():
    hosts = Hosts(1)
    hosts.wait(MINUTE_MS)
    hosts.start(1, 2, 3, ttl_ms=5 * MINUTE_MS)
    hosts.cut(1, 2, 3)
    hosts.skip(7 * MINUTE_MS)
    assert (hosts.leased(), hosts.log.machine.count_cut_off_holders()) == ({0}, {"default": 3})


@pytest.mark.parametrize("namespaces", [1, 6])
@pytest.mark.parametrize(("count", "is_most"), [(8, True), (16, False)])
def test_i18_hosts_that_come_during_the_wait_change_no_brake(namespaces, count, is_most):
    hosts = Hosts(count, namespaces=namespaces)
    hosts.wait(3 * MINUTE_MS)
    hosts.cut(*range(count - 5, count))
    hosts.run(MINUTE_MS)
    hosts.start(*range(100, 118))
    hosts.run(MINUTE_MS)
    assert bool(hosts.log.machine.count_cut_off_holders()) is is_most
    hosts.skip(5 * MINUTE_MS)
    assert (hosts.is_braked(), len(hosts.ready())) == (is_most, 0 if is_most else 5)


@pytest.mark.parametrize("others", ["replacements", "long dead"])
def test_i18_cut_is_judged_without_replacements_and_dead_machines(others):
    hosts = Hosts(3)
    hosts.wait(10 * MINUTE_MS)
    hosts.start(3, 4, 5)
    for number in (3, 4, 5) if others == "long dead" else ():
        hosts.cut(number)
        hosts.run(2 * MINUTE_MS)
    hosts.cut(0, 1, 2)
    hosts.run(MINUTE_MS)
    hosts.start(*range(100, 109))
    hosts.skip(11 * MINUTE_MS)
    assert hosts.is_braked()
    assert not hosts.ready() & {"r0", "r1", "r2"}


def test_few_dead_machines_engage_no_brake_when_the_others_have_finished():
    hosts = Hosts(8)
    hosts.wait(5 * MINUTE_MS)
    hosts.cut(5, 6, 7)
    hosts.run(MINUTE_MS)
    for number in range(5):
        hosts.log.release(*hosts.lease_of("default", number))
    assert not hosts.log.machine.count_cut_off_holders()
    hosts.skip(5 * MINUTE_MS)
    assert (hosts.is_braked(), len(hosts.ready())) == (False, 8)


@pytest.mark.parametrize("killed", [(1, 2), (1, 2, 3, 4)])
def test_old_death_does_not_join_a_deployment(killed):
    hosts = Hosts(1)
    hosts.wait(5 * MINUTE_MS)
    hosts.cut(0)
    hosts.run(MINUTE_MS)
    hosts.start(1, 2, 3, 4)
    hosts.skip(4 * MINUTE_MS - 3 * TTL_MS)
    hosts.replace(len(killed), "later", killed=killed)
    assert (hosts.is_braked(), len(hosts.ready())) == (False, 1 + len(killed))


def test_holder_with_a_running_program_is_not_listed_as_silent():
    hosts = Hosts(0)
    for number, holder in enumerate(("temp@a", "temp@a", "temp@b")):
        hosts.start(number, holder=holder)
    hosts.cut(1, 2)
    hosts.run(MINUTE_MS)
    found, _ = hosts.log.machine.list_holders("default", "", 10, hosts.log.at_ms)
    assert [each.is_silent for each in found] == [False, True]


def test_older_cluster_does_not_wait():
    log = Pods(1, level=10).log
    log.advance(TTL_MS + 1)
    assert not log.resource("r0").leases
