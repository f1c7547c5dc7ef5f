"""A stream keeps an overdue session alive for up to an hour, and the brakes count its holder as silent."""

import random

import pytest

from garbagetruck.cluster.machine.holders.overdue import POSTPONED_MS_MAX
from garbagetruck.cluster.machine.records import EventType
from garbagetruck.cluster.machine.records.outcomes import Reason
from tests.support import integrity
from tests.support.machine_driver import MachineDriver, file, refused
from tests.unit.machine.fleets import TTL_MS, Fleet

STEP_MS = 500


@pytest.fixture
def log():
    log = MachineDriver().begin()
    yield log
    integrity.check(log.machine)


@pytest.fixture
def session(log):
    session = log.session(ttl_ms=60_000).id
    log.lease(cleanup=file("r"), session=session)
    return session


def left_ms(log, session):
    return log.machine.session(session, log.at_ms).remaining_ms


def stream(fleet, span_ms, numbers, *, beating=()):
    """Let time pass while the streams of these services are open."""
    log = fleet.log
    for _ in range(0, span_ms, STEP_MS):
        log.advance(STEP_MS)
        fleet.beat(*beating)
        for number in numbers:
            log.namespace, session = fleet.sessions[number]
            due_in_ms = log.machine.stream_due_in_ms(session, log.at_ms)
            if due_in_ms is not None and due_in_ms <= 0:
                log.one(log.streaming(session))


def is_braked(fleet):
    return bool(fleet.log.machine.summary().braked) or fleet.seen().engaged


def test_stream_renews_only_an_overdue_session(log, session):
    log.advance(29_999)
    log.one(log.streaming(session))
    assert left_ms(log, session) == 30_001
    log.advance(1)
    log.one(log.streaming(session))
    assert left_ms(log, session) == 60_000


@pytest.mark.parametrize(("level", "expected_ms"), [(11, 100), (12, 1_000)])
def test_stream_renews_a_session_without_leases_since_level_12(level, expected_ms):
    log = MachineDriver().begin(level=level)
    session = log.session(ttl_ms=1_000).id
    log.advance(900)
    log.one(log.streaming(session))
    assert left_ms(log, session) == expected_ms


@pytest.mark.parametrize("beats_ms", [0, 1_800_000])
def test_stream_postpones_the_expiry_by_an_hour_at_most(log, session, beats_ms):
    began_ms = log.at_ms
    while log.resource().leases:
        log.one(log.heartbeat(session) if log.at_ms == began_ms + beats_ms else log.streaming(session))
        log.machine = integrity.restored(log.machine)
        log.advance(30_000)
    assert log.at_ms - began_ms == beats_ms + 60_000 + POSTPONED_MS_MAX + 30_000


def test_holder_is_listed_as_silent(log, session):
    for _ in range(4):
        log.advance(30_000)
        log.one(log.streaming(session))
    [holder], _ = log.machine.list_holders("default", "", 10, log.at_ms)
    assert (holder.silent_ms, holder.remaining_ms) == (120_000, 60_000)


def test_older_cluster_refuses_streams():
    log = MachineDriver().begin(level=9)
    refused(log.one(log.streaming(log.session().id)), Reason.FEATURE_NOT_ENABLED)


# -- The brakes --------------------------------------------------------------------------------------------------------


@pytest.fixture(params=[1, 10], ids=["namespace", "fleet"])
def fleet(request):
    fleet = Fleet(10, namespaces=request.param, grace_ms=2_000)
    fleet.set_brake(enabled=request.param > 1)
    yield fleet
    integrity.check(fleet.log.machine)


@pytest.mark.parametrize("round_number", range(10))
def test_i1_cut_off_holders_lose_nothing_however_their_streams_end(fleet, seed, round_number):
    source, lasting = random.Random(seed + round_number), list(range(10))
    source.shuffle(lasting)
    while lasting:
        del lasting[: source.choice((1, 1, 4))]
        stream(fleet, source.choice((0, 3_000, 20_000, 90_000)), lasting)
        assert not fleet.ready()
    stream(fleet, 30_000, ())
    assert len(fleet.log.events(EventType.LEASE_EXPIRED)) == 10
    assert not fleet.ready()


def test_one_return_does_not_release_the_brake_while_most_are_silent(fleet):
    stream(fleet, 20_000, range(2, 10))
    fleet.join(0)
    stream(fleet, 90_000, range(2, 10), beating=[0])
    assert not fleet.ready()


def test_brake_ends_when_the_silent_holders_beat_again(fleet):
    stream(fleet, 20_000, range(1, 10))
    assert is_braked(fleet)
    fleet.beat(*range(1, 10))
    fleet.live(66_000, *range(1, 10))
    assert fleet.ready() == {"r0"}


def test_brake_ends_when_the_silent_holders_close_their_sessions(fleet):
    stream(fleet, 20_000, range(1, 10))
    assert is_braked(fleet)
    for number in range(1, 10):
        fleet.log.namespace, session = fleet.sessions[number]
        fleet.log.one(fleet.log.closing(session))
    fleet.live(3_000)
    assert not is_braked(fleet)


def test_silence_alone_engages_no_brake(fleet):
    stream(fleet, 120_000, range(10))
    assert not is_braked(fleet)


def test_one_crash_beside_a_few_silent_holders_is_cleaned(fleet):
    stream(fleet, TTL_MS + 3_000, range(1, 4), beating=range(4, 10))
    assert fleet.ready() == {"r0"}


def test_silence_that_begins_after_a_loss_engages_the_brake():
    fleet = Fleet(4, grace_ms=900_000)
    for number in range(4, 10):
        fleet.join(number, ttl_ms=40_000)
    stream(fleet, 21_000, range(4, 10))
    assert [each.detail for each in fleet.log.events(EventType.BRAKE_ENGAGED)] == [
        "4 of 10 holders lost leases by expiry within 60000 ms, and 2 more are not heard"
    ]
