"""A holder between two jobs counts for the brakes on both sides."""

import pytest

from garbagetruck.cluster.machine.holders.brakes import idle_holders
from tests.support import integrity
from tests.unit.machine.fleets import BEAT_MS, MINUTE_MS, Hosts

any_wait = pytest.mark.parametrize("wait_ms", [0, MINUTE_MS, 3 * MINUTE_MS])


def fleet(busy, idle, wait_ms=3 * MINUTE_MS, **more):
    hosts = Hosts(busy, **more)
    hosts.start(*range(busy, busy + idle), has_lease=False)
    hosts.wait(wait_ms)
    hosts.run(2 * BEAT_MS)
    return hosts


@any_wait
@pytest.mark.parametrize(("busy", "idle", "namespaces"), [(3, 4, 1), (5, 6, 5)])
def test_idle_hosts_that_are_heard_keep_the_brake_off(busy, idle, namespaces, wait_ms):
    hosts = fleet(busy, idle, wait_ms, namespaces=namespaces)
    hosts.cut(*range(busy))
    for _ in range(4):
        hosts.run(MINUTE_MS)
        assert hosts.severities() <= {"info"}
    assert len(hosts.ready()) == busy


@any_wait
@pytest.mark.parametrize("busy", [0, 1, 3])
def test_i18_idle_hosts_that_fall_silent_are_missing(busy, wait_ms):
    hosts = fleet(busy, 10 - busy, wait_ms)
    hosts.cut(*range(6))
    hosts.run(MINUTE_MS)
    hosts.log.machine = integrity.restored(hosts.log.machine)
    assert hosts.log.machine.count_cut_off_holders()["default"] == 6
    hosts.run(5 * MINUTE_MS)
    assert "critical" in hosts.severities()
    assert not hosts.ready()


def test_alarm_ends_when_idle_hosts_return():
    hosts = fleet(0, 4)
    hosts.cut(0, 1, 2)
    hosts.run(MINUTE_MS)
    assert hosts.severities() == {"warning"}
    hosts.start(0, 1, 2, has_lease=False)
    assert not hosts.severities()


@pytest.mark.parametrize("busy", [0, 3])
def test_open_streams_are_no_cut(busy):
    hosts = fleet(busy, 3 - busy)
    for _ in range(10):
        hosts.cut(0, 1, 2)  # their streams go on renewing
        hosts.run(2 * BEAT_MS)
        assert hosts.severities() <= {"info"}


def test_idle_hosts_that_exit_raise_nothing():
    hosts = fleet(1, 9)
    hosts.kill(*range(8))
    hosts.run(MINUTE_MS)
    assert not hosts.severities()
    assert hosts.ready() == {"r0"}


def test_later_scale_in_makes_no_cut_of_a_few_silent_hosts():
    hosts = fleet(0, 10)
    hosts.cut(0, 1, 2)
    hosts.run(2 * MINUTE_MS)
    hosts.kill(*range(3, 9))
    hosts.run(MINUTE_MS)
    assert not hosts.severities()


@any_wait
@pytest.mark.parametrize("when", ["before", "just after"])
def test_i1_idle_replacements_hide_no_cut(when, wait_ms):
    hosts = fleet(3, 0, wait_ms)
    hosts.run(2 * MINUTE_MS)
    hosts.replace(4, when, cut=range(3), has_lease=False)
    hosts.run(2 * MINUTE_MS)
    assert hosts.is_braked()


def test_i18_idle_hosts_do_not_count_where_there_are_too_many(monkeypatch):
    monkeypatch.setattr(idle_holders, "COUNTED_MAX", 4)
    hosts = fleet(3, 4, 0)
    hosts.cut(0, 1, 2)
    hosts.run(MINUTE_MS)
    assert hosts.is_braked()


def test_i18_stop_of_the_only_proxy_brakes_a_fleet_that_is_mostly_idle():
    hosts = fleet(2, 4)
    hosts.kill(*range(6))
    hosts.run(MINUTE_MS)
    assert not hosts.ready()
    assert hosts.severities() == {"warning"}
    hosts.start(*range(100, 106), has_lease=False)
    hosts.run(2 * MINUTE_MS)
    assert hosts.ready() == {"r0", "r1"}, "it was a deployment after all"


def test_cut_of_idle_hosts_names_one_and_its_end():
    hosts = fleet(0, 3)
    hosts.cut(0, 1, 2)
    hosts.run(MINUTE_MS)
    (notice,) = hosts.notices()
    assert "service-0" in notice.description
    hosts.run(notice.ends_ms - hosts.log.at_ms)
    assert not hosts.notices()
