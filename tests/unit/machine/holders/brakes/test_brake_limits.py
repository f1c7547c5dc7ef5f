"""Brakes hold what a missing holder may still use, and nothing for ever."""

import pytest

from garbagetruck.cluster.machine.records import CleanupSettings, EventType
from garbagetruck.cluster.machine.records.operations import OperatorVerdict
from garbagetruck.cluster.machine.records.outcomes import Reason
from tests.support.integrity import restored
from tests.support.machine_driver import file, refused
from tests.unit.machine.fleets import TTL_MS, Fleet

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
DEAD = {f"r{number}" for number in range(6)}


@pytest.fixture(params=[1, 6], ids=["brake of a namespace", "brake of the fleet"])
def fleet(request):
    return Fleet(6, namespaces=request.param)


def engaged(fleet):
    return fleet.seen().engaged or bool(fleet.log.machine.summary().braked)


def all_die(fleet):
    fleet.log.outlast(TTL_MS)
    assert engaged(fleet)


def test_released_resource_is_cleaned_under_brake(fleet):
    log = fleet.log
    all_die(fleet)

    log.release(log.lease("finished", "healthy", cleanup=file("finished")).id)

    assert fleet.ready() == {"finished"} == {each.name for each in restored(log.machine).ready(100)}
    assert log.machine.build_story(log.namespace, "finished", log.at_ms).obstacles == ()
    log.claim("finished")
    refused(log.one(log.claiming("r5")), Reason.CLEANUPS_PAUSED)


def test_i1_brake_holds_resource_of_missing_sharer(fleet):
    shared = fleet.log.lease("r5", "healthy", HOUR_MS)
    all_die(fleet)

    fleet.log.release(shared.id)

    assert fleet.ready() == set()
    refused(fleet.log.one(fleet.log.claiming("r5")), Reason.CLEANUPS_PAUSED)


def test_i1_other_holders_do_not_release_brake(fleet):
    all_die(fleet)
    for number in range(10, 30):
        fleet.join(number)

    fleet.live(90_000, *range(10, 30))

    assert engaged(fleet)
    assert fleet.ready() == set()


def test_i1_missing_holders_get_minute_after_release(fleet):
    all_die(fleet)
    for number in range(5):
        fleet.join(number, HOUR_MS)
    fleet.log.advance(1_000)
    assert not engaged(fleet)

    fleet.log.advance(58_000)
    assert fleet.ready() == set()

    fleet.log.advance(3_000)
    assert fleet.ready() == {"r5"}


def test_brake_releases_after_one_day(fleet):
    log = fleet.log
    all_die(fleet)
    (obstacle,) = log.machine.build_story(log.namespace, "r5", log.at_ms).obstacles
    assert obstacle.until_ms == log.at_ms + DAY_MS
    log.advance(DAY_MS - 1)
    assert fleet.ready() == set()

    log.advance(1)

    assert fleet.ready() == DEAD
    assert not engaged(fleet)
    (told,) = log.events(EventType.BRAKE_RELEASED) + log.events(EventType.FLEET_BRAKE_RELEASED)
    assert "did not come back" in told.detail


def test_i1_later_partition_gets_its_own_day(fleet):
    all_die(fleet)
    fleet.log.advance(23 * HOUR_MS)
    for number in range(10, 16):
        fleet.join(number)
    all_die(fleet)

    fleet.log.advance(23 * HOUR_MS)
    assert fleet.ready() == DEAD

    fleet.log.advance(HOUR_MS)
    assert len(fleet.ready()) == 12


def test_i1_upgrade_from_level_6_keeps_brake():
    fleet = Fleet(6, level=6)
    shared = fleet.log.lease("r5", "healthy", 5 * DAY_MS)
    all_die(fleet)
    fleet.log.advance(3 * DAY_MS)

    fleet.log.upgrade()
    fleet.log.release(shared.id)
    fleet.log.advance(DAY_MS - 1)
    assert fleet.ready() == set()

    fleet.log.advance(1)
    assert fleet.ready() == DEAD


def test_wait_after_brake_ignores_long_grace(fleet):
    log = fleet.log
    all_die(fleet)
    month = CleanupSettings(grace_ms_min=30 * DAY_MS)
    log.one(log.setting("default", cleanup=month, given=("cleanup.grace_ms_min",)))
    log.namespace = "default"
    log.many(*(log.settling(OperatorVerdict.NOW, name) for name in DEAD))  # or the new minimum would keep them

    log.one(log.resuming("" if fleet.seen().engaged else "default", release_brake=True))
    log.advance(60_000)
    assert fleet.ready() == set()

    log.advance(1)
    assert fleet.ready() == DEAD
