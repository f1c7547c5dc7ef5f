"""Replacements end a brake for holders that have exited, and never cost silent holders their things."""

import pytest

from garbagetruck.cluster import notices
from garbagetruck.cluster.machine.holders.brakes import mass_losses
from garbagetruck.cluster.machine.records import EventType
from garbagetruck.cluster.machine.records.operations import ResumeCleanups
from tests.support import integrity
from tests.support.machine_driver import file
from tests.unit.machine.fleets import BEAT_MS, BRAKE, MINUTE_MS, TTL_MS, Pods


def things(numbers):
    return {f"r{number}" for number in numbers}


whenever = pytest.mark.parametrize("when", ["before", "just after", "minutes later"])
every_fleet = pytest.mark.parametrize(("count", "namespaces"), [(3, 1), (10, 1), (10, 2), (10, 10)])


@whenever
@every_fleet
@pytest.mark.parametrize("has_lease", [True, False])
def test_i4_things_of_killed_pods_go_once_they_are_replaced(count, namespaces, when, has_lease):
    pods = Pods(count, namespaces=namespaces)
    pods.replace(count, when, killed=range(count), has_lease=has_lease)
    assert pods.ready() == things(range(count))
    assert not pods.is_braked()


@whenever
@every_fleet
def test_i1_replaced_pods_that_are_cut_off_lose_nothing(count, namespaces, when):
    pods = Pods(count, namespaces=namespaces)
    pods.replace(count, when, cut=range(count))
    assert not pods.ready()


@whenever
@every_fleet
def test_i1_one_cut_off_pod_among_killed_ones_loses_nothing(count, namespaces, when):
    pods = Pods(count, namespaces=namespaces)
    pods.replace(count, when, killed=range(1, count), cut=[0])
    assert "r0" not in pods.ready()


@pytest.mark.parametrize(("when", "is_braked"), [("before", False), ("just after", True)])
def test_holders_without_streams_are_replaced_only_by_later_ones(when, is_braked):
    pods = Pods(0)
    pods.start(*range(3), has_stream=False)
    pods.running.clear()
    pods.log.advance(BEAT_MS + 1_000)
    pods.start(100, 101, 102)
    pods.beat(*range(3) if when == "before" else ())
    pods.run(MINUTE_MS)
    assert pods.is_braked() is is_braked


def test_half_of_a_settled_fleet_engages_no_brake():
    pods = Pods(6)
    pods.run(11 * MINUTE_MS)
    pods.replace(0, "before", cut=range(3))
    assert pods.ready() == things(range(3))


@pytest.mark.parametrize(("newcomers", "ends"), [(0, False), (7, False), (8, True)])
def test_about_as_many_must_renew_as_before(newcomers, ends):
    pods = Pods(10)
    pods.replace(newcomers, "minutes later", killed=range(10))
    assert bool(pods.ready()) is ends
    assert pods.log.machine.count_missing_holders("default") == (0, 0 if ends else 10)


@pytest.mark.parametrize("namespaces", [1, 10])
def test_i1_holders_that_were_there_before_replace_nobody(namespaces):
    """A proxy that crashes closes the streams of pods that run on."""
    pods = Pods(0, namespaces=namespaces)
    pods.start(*range(20, 30), has_lease=False)
    pods.start(*range(10))
    pods.replace(0, "before", killed=range(10))
    assert not pods.ready()


def test_i1_first_of_three_long_ttls_is_held_for_the_others():
    pods = Pods(0)
    for number in range(3):
        pods.start(number, ttl_ms=2 * MINUTE_MS)
        pods.running.clear()
        pods.log.advance(12_000)
    for _ in range(40):
        pods.log.advance(4_000)
        assert not pods.ready()
    pods.start(9)
    assert pods.is_braked()
    assert not pods.log.machine.count_cut_off_holders(), "with such a TTL a kill looks the same"


def test_killed_replacement_asks_for_no_larger_fleet():
    pods = Pods(3)
    pods.replace(1, "minutes later", killed=range(3))
    pods.kill(100)
    pods.run(MINUTE_MS)
    pods.start(200, 201, 202)
    pods.run(2 * MINUTE_MS)
    assert pods.ready() == things([0, 1, 2, 100])


def test_i1_session_without_leases_hides_no_silence():
    pods = Pods(0)
    for number in range(3):
        pods.start(number, ttl_ms=2 * MINUTE_MS, has_stream=False)
        pods.log.session(f"service-{number}", 10 * MINUTE_MS)
        pods.log.advance(12_000)
    for _ in range(40):
        pods.log.advance(4_000)
        assert not pods.ready()


def test_later_crash_does_not_hide_a_cut():
    pods = Pods(3)
    pods.replace(3, "just after", cut=range(3))
    pods.start(50, has_stream=False)
    pods.running.remove(50)
    pods.run(MINUTE_MS)
    assert pods.log.machine.count_cut_off_holders() == {"default": 4}


def test_holders_in_native_calls_are_not_cut_off():
    pods = Pods(4)
    pods.kill(3)
    for _ in range(10):
        pods.cut(0, 1, 2)
        pods.run(2 * BEAT_MS)
    assert pods.is_braked()
    assert not pods.log.machine.count_cut_off_holders()


def test_killed_pods_with_long_ttls_replace_nobody():
    pods = Pods(3)
    pods.start(3, 4, 5, ttl_ms=10 * MINUTE_MS, has_lease=False)
    pods.running -= {3, 4, 5}
    pods.kill(0, 1, 2)
    pods.run(2 * MINUTE_MS)
    assert pods.is_braked()


@pytest.mark.parametrize(("how", "first", "later"), [("kill", "info", "info"), ("cut", "warning", "critical")])
def test_a_brake_is_critical_only_after_minutes_of_silence(how, first, later):
    pods = Pods(4)
    getattr(pods, how)(0, 1, 2)
    for span_ms, severity in (MINUTE_MS, first), (5 * MINUTE_MS, later):
        pods.run(span_ms)
        assert [each.severity for each in notices.held_back_notices(pods.log.machine, pods.log.at_ms, {}, {})] == [
            severity
        ]


def test_missing_holders_are_counted_by_their_fate():
    pods = Pods(10)
    pods.replace(0, "before", killed=range(7), cut=range(7, 10))
    assert pods.log.machine.count_missing_holders("default") == (3, 7)
    brake = pods.log.machine.build_story("default", "r0", pods.log.at_ms).obstacles[0]
    assert brake.description.endswith("the brake waits for 3 silent holders that may be cut off, and 7 more exited")


@pytest.mark.parametrize("namespaces", [1, 10])
def test_i1_cut_off_holders_with_long_ttls_are_held_after_the_brake_has_ended(namespaces):
    pods = Pods(10, namespaces=namespaces)
    pods.start(20, 30, ttl_ms=10 * MINUTE_MS)
    pods.running -= {20, 30}
    pods.replace(10, "minutes later", killed=range(10))
    assert pods.ready() == things(range(10))
    pods.run(10 * MINUTE_MS)
    pods.log.namespace = "default"
    pods.log.session("service-20")
    pods.run(2 * MINUTE_MS)
    assert not pods.ready() & {"r30"}
    pods.log.namespace = "default"
    pods.log.session("service-30")
    assert not pods.is_braked()


def test_later_crash_is_cleaned_as_usual():
    pods = Pods(3)
    pods.replace(3, "minutes later", killed=range(3))
    pods.cut(100)
    pods.run(MINUTE_MS)
    assert "r100" in pods.ready()


# -- What is no exit ---------------------------------------------------------------------------------------------------


def heartbeat_follows(pods):
    pods.log.one(pods.closing(0))
    pods.live(BEAT_MS, 0)


def heartbeat_overtakes(pods):
    late = pods.closing(0)
    pods.live(BEAT_MS, 0)
    pods.log.one(late)


def new_stream_overtakes(pods):
    pods.attach(0, "second")
    pods.log.one(pods.closing(0))


def heartbeat_was_overdue(pods):
    pods.log.advance(TTL_MS // 2 + 100)
    pods.log.one(pods.log.streaming(pods.sessions[0][1]))
    pods.log.one(pods.closing(0))


def other_session_is_silent(pods, ttl_ms=TTL_MS - 1_000):
    pods.log.one(pods.closing(0))
    pods.log.lease("other", "service-0", session=pods.log.session("service-0", ttl_ms).id, cleanup=file("other"))


def other_session_is_silent_for_longer(pods):
    other_session_is_silent(pods, 2 * TTL_MS)


def lease_without_session_expires(pods):
    pods.log.one(pods.closing(0))
    pods.log.lease("other", "service-0", TTL_MS, cleanup=file("other"), renewed=True)


@pytest.mark.parametrize(
    "case",
    [
        heartbeat_follows,
        heartbeat_overtakes,
        new_stream_overtakes,
        heartbeat_was_overdue,
        other_session_is_silent,
        other_session_is_silent_for_longer,
        lease_without_session_expires,
    ],
)
def test_i1_holder_stays_silent(case):
    pods = Pods(3, grace_ms=MINUTE_MS)
    pods.running.remove(0)
    pods.kill(1, 2)
    case(pods)
    pods.replace(3, "minutes later")
    assert pods.log.machine.count_missing_holders("default") == (1, 2)
    assert not pods.ready()


def test_exits_survive_snapshots():
    pods = Pods(3)
    pods.kill(0, 1, 2)
    for _ in range(2):
        pods.log.machine = integrity.restored(pods.log.machine)
        pods.run(MINUTE_MS)
    pods.replace(3, "just after")
    assert pods.log.events(EventType.BRAKE_RELEASED)[0].detail.startswith("3 holders have exited")


# -- Whom the fleet's brake holds --------------------------------------------------------------------------------------


def spread(**more):
    """Ten pods in ten namespaces, and a timer in the namespace `other` that expires after a minute."""
    pods = Pods(10, namespaces=10, **more)
    pods.log.settings("other", brake=BRAKE)
    pods.log.namespace = "other"
    pods.log.lease("timer", "planner", MINUTE_MS, cleanup=file("timer"))
    return pods


def test_namespace_that_lost_no_holder_is_not_held():
    pods = spread()
    pods.replace(0, "before", cut=range(10))
    assert pods.seen().engaged
    assert pods.ready() == {"timer"}


@pytest.mark.parametrize("lost_after_ms", [TTL_MS, 50_000])
def test_i1_namespace_is_held_from_its_first_loss(lost_after_ms):
    pods = spread()
    pods.log.lease("beating", "app", lost_after_ms, cleanup=file("beating"), renewed=True)
    pods.replace(0, "before", cut=range(10))
    assert not pods.ready()


def test_i1_namespace_with_short_ttls_is_held_when_the_long_ones_expire():
    pods = spread()
    pods.log.lease("beating", "app", TTL_MS, cleanup=file("beating"), renewed=True, grace_ms=5 * MINUTE_MS)
    pods.run(3 * MINUTE_MS)
    pods.replace(0, "before", cut=range(10))
    pods.run(MINUTE_MS)
    assert not pods.ready()


def test_upgrade_frees_nothing_that_the_fleet_holds():
    pods = Pods(0, namespaces=10, level=9)
    pods.start(*range(10), has_stream=False)
    pods.live(2 * MINUTE_MS)
    pods.log.upgrade()
    assert pods.log.machine.features.departures
    assert not pods.ready()


def test_operator_also_ends_the_wait_after_the_fleets_brake(monkeypatch):
    monkeypatch.setattr(mass_losses, "_find_unheard_holders", lambda *_: ())  # as in a large namespace
    pods = Pods(0, grace_ms=0)
    for number, later_ms in enumerate([0, 500, 500, 2_000, 2_000]):
        pods.start(number, ttl_ms=TTL_MS + later_ms, has_stream=False)
    for span_ms in (TTL_MS + 100, 1_000, 2_000):  # the fleet's brake engages first, and ends when the other has
        pods.log.advance(span_ms)
    assert pods.seen().cleanups_not_before_ms > pods.log.at_ms
    pods.log.one(ResumeCleanups(pods.log.at_ms, "default", "", "ann", "retired", release_brake=True))
    assert pods.ready() == things(range(5))
