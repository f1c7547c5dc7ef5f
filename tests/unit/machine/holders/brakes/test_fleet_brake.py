"""The fleet's brake detects losses across namespaces before any claim, and releases when holders return."""

from random import Random

import pytest

from garbagetruck.cluster.machine.holders.brakes import brake_scopes, mass_losses
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import EventType, FleetSettings, ReportResult, ResourceState
from garbagetruck.cluster.machine.records.operations import OpenBreaker, SetFleetBrake
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, CleanupClaimed, Reason
from tests.support import integrity
from tests.support.machine_driver import NO_BRAKE, MachineDriver, accepted, file, refused
from tests.support.sizes import sized
from tests.unit.machine.fleets import BEAT_MS, BRAKE, TTL_MS, Fleet

# -- when it engages ----------------------------------------------------------------------------------------------


def test_i1_losses_across_namespaces_engage_brake() -> None:
    fleet = Fleet(10, namespaces=10)
    fleet.log.outlast(TTL_MS)
    assert fleet.log.machine.summary().braked == (), "no namespace has holders enough"
    assert fleet.seen().engaged
    assert fleet.ready() == set()
    fleet.log.namespace = "default"
    refused(fleet.log.one(fleet.log.claiming("r0")), Reason.CLEANUPS_PAUSED)
    (told,) = fleet.log.events(EventType.FLEET_BRAKE_ENGAGED)
    assert told.detail == "of 10 holders in all namespaces 10 lost leases by expiry, and 0 more are not heard"


def test_i1_silent_holders_count_with_expired_ones() -> None:
    """Three of twenty holders have short TTLs. In a network cut they lose their leases before the others."""
    fleet = Fleet(17, grace_ms=2_000)
    for number in range(17, 20):
        fleet.join(number, ttl_ms=3_000)
    fleet.live(3 * BEAT_MS, *range(20))
    fleet.log.advance(3_001)
    assert fleet.log.resource("r17").state is ResourceState.ORPHANED
    fleet.log.advance(3_001)
    assert fleet.log.resource("r17").state is ResourceState.DUE
    assert fleet.seen().engaged, "3 are lost and 17 are not heard any more"
    assert fleet.ready() == set()
    assert not fleet.log.machine.summary().braked


def test_i4_single_crash_does_not_engage_brake() -> None:
    fleet = Fleet(20, grace_ms=2_000)
    fleet.live(2 * TTL_MS, *range(1, 20))
    assert fleet.ready() == {"r0"}
    assert not fleet.seen().engaged
    fleet.log.namespace = "default"
    accepted(fleet.log.one(fleet.log.claiming("r0")), CleanupClaimed)


def test_i1_full_client_partition_allows_no_claim() -> None:
    for namespaces in (1, 4, 20):
        fleet = Fleet(20, namespaces=namespaces, grace_ms=2_000)
        fleet.live(TTL_MS, *range(20))
        for _ in range(3 * TTL_MS // 100):
            fleet.log.advance(100)
            assert fleet.ready() == set()


@pytest.mark.parametrize(("silent", "engages"), [(3, False), (4, True)])
def test_brake_needs_minimum_number_of_holders(silent: int, engages: bool) -> None:
    fleet = Fleet(silent + 1, namespaces=silent + 1)
    fleet.log.outlast(TTL_MS)
    assert fleet.seen().engaged is engages


def test_namespace_with_brake_off_is_exempt() -> None:
    fleet = Fleet(10, namespaces=10)
    fleet.log.settings("team-1", brake=NO_BRAKE)
    fleet.log.outlast(TTL_MS)
    assert fleet.seen().engaged
    assert fleet.seen().known_holders == 9
    assert fleet.ready() == {"r1"}


def test_braked_namespace_does_not_count() -> None:
    fleet = Fleet(20)
    fleet.log.outlast(TTL_MS)
    assert fleet.log.machine.summary().braked == ("default",)
    assert not fleet.seen().engaged


def test_brake_is_rechecked_when_grace_ends() -> None:
    fleet = Fleet(9, namespaces=9, grace_ms=5_000)
    fleet.join(9, ttl_ms=3_000)
    fleet.live(BEAT_MS, *range(10))
    fleet.log.outlast(3_000)
    fleet.beat(*range(9))
    assert not fleet.seen().engaged
    fleet.log.advance(6_200)
    assert fleet.seen().engaged, (
        "the others were heard when it was lost, and are not heard now that it would be cleaned"
    )


def test_many_sessions_are_sampled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mass_losses, "SESSIONS_SAMPLED_MAX", 16)
    many = Fleet(300, namespaces=150)
    many.live(TTL_MS + BEAT_MS, *range(1, 300))
    assert many.ready() == {"r0"}
    assert not many.seen().engaged
    many.join(0)
    many.live(TTL_MS + BEAT_MS, *range(250, 300))
    assert many.seen().engaged


def test_i1_oldest_sessions_do_not_fill_sample(monkeypatch: pytest.MonkeyPatch) -> None:
    """Of 300 holders that are cut off, three with short TTLs lose their leases. The oldest 20 stay connected."""
    monkeypatch.setattr(mass_losses, "SESSIONS_SAMPLED_MAX", 16)
    many = Fleet(300, namespaces=150, grace_ms=2_000)
    for number in range(300, 303):
        many.join(number, ttl_ms=3_000)
    for _ in range(2):
        many.log.advance(BEAT_MS + 1)
        many.beat(*range(20))
    assert many.seen().engaged, "3 are lost and 280 are not heard any more"


def test_i3_session_sample_is_same_after_snapshot(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(mass_losses, "SESSIONS_SAMPLED_MAX", 16)
    many = Fleet(100, namespaces=50)
    for number in range(100, 160):
        many.log.namespace, session_id = many.places[0], many.log.session(f"service-{number}").id
        many.log.one(many.log.closing(session_id))
    state, restored = (integrity.state_of(each) for each in (many.log.machine, integrity.restored(many.log.machine)))
    for clock_ms in range(50_000, 50_100):
        state.clock_ms = restored.clock_ms = clock_ms
        assert list(mass_losses._sample_session_ids(restored)) == list(mass_losses._sample_session_ids(state))


# -- when it lets go ----------------------------------------------------------------------------------------------


def test_brake_releases_when_enough_holders_return() -> None:
    fleet = Fleet(10, namespaces=10, grace_ms=2_000)
    fleet.log.outlast(TTL_MS)
    assert fleet.log.machine.fleet_missing_holders == 10
    for number in range(4):
        fleet.join(number)
        fleet.log.advance(1_000)
    assert fleet.seen().engaged
    fleet.join(5)
    fleet.log.advance(1_000)
    assert not fleet.seen().engaged
    (told,) = fleet.log.events(EventType.FLEET_BRAKE_RELEASED)
    assert told.detail == "holders came back; 5 of 10 still missing, 0 not heard"
    fleet.live(BRAKE.window_ms, 0, 1, 2, 3, 5)
    assert fleet.ready() == set(), "the other holders get the brake's window to return"
    fleet.log.advance(1)
    assert fleet.ready() == {"r4", "r6", "r7", "r8", "r9"}


@pytest.mark.parametrize("alone", [False, True])
def test_i4_renewing_other_lease_counts_as_return(alone: bool) -> None:
    """A short cut expires the short leases. Holders with other leases only renew those, and acquire nothing."""
    fleet = Fleet(10, namespaces=10)
    log = fleet.log
    others: dict[int, str] = {}
    for number in range(10):
        log.namespace = fleet.places[number]
        log.lease(f"short-{number}", f"service-{number}", 1_000, cleanup=file(f"short-{number}"), renewed=True)
        others[number] = log.lease(f"long-{number}", f"service-{number}", 60_000).id
    log.outlast(1_000)
    assert fleet.seen().engaged
    for number in range(10):
        log.namespace = fleet.places[number]
        if alone:
            log.renew(others[number])
        else:
            fleet.beat(number)
    log.advance(1_000)
    assert log.machine.fleet_missing_holders == 0
    assert not fleet.seen().engaged


def test_missing_holder_count_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Holders with another name at each start crash now and then, and no operator comes for weeks."""
    monkeypatch.setattr(brake_scopes, "AWAITED_MAX", 20)
    fleet = Fleet(10, namespaces=10)
    log = fleet.log
    log.outlast(TTL_MS)
    assert fleet.seen().engaged
    log.namespace = "default"
    for number in range(100):
        log.lease("lock", f"host-{number}", 1_000, renewed=True)
        log.outlast(1_000)
    assert log.machine.usage("default").brake_missing_holders == 20
    assert log.machine.fleet_missing_holders == 20


def test_approved_brake_does_not_reengage() -> None:
    fleet = Fleet(10, namespaces=10)
    log = fleet.log
    log.outlast(TTL_MS)
    log.namespace = "default"
    refusal = refused(log.one(log.resuming("")), Reason.NOT_PAUSED)
    assert "release_brake" in refusal.message
    accepted(log.one(log.resuming("", release_brake=True)), Acknowledged)
    assert not fleet.seen().engaged
    log.advance(5_000)
    assert len(fleet.ready()) == 10
    (told,) = log.events(EventType.FLEET_BRAKE_RELEASED)
    assert told.detail == "approved by operator: looked"
    refused(log.one(log.resuming("", release_brake=True)), Reason.NOT_PAUSED)


def test_plain_resume_leaves_fleet_brake_engaged() -> None:
    fleet = Fleet(10, namespaces=10)
    log = fleet.log
    log.outlast(TTL_MS)
    log.one(log.pausing())
    accepted(log.one(log.resuming("")), Acknowledged)
    assert fleet.seen().engaged
    assert fleet.ready() == set()


def test_disabling_releases_brake_but_keeps_settings() -> None:
    fleet = Fleet(10, namespaces=10)
    fleet.log.outlast(TTL_MS)
    fleet.set_brake(holders_min=7)
    assert fleet.seen().settings == FleetSettings(enabled=True, holders_min=7, share=0.5)
    assert fleet.seen().engaged
    fleet.set_brake(enabled=False)
    assert not fleet.seen().engaged
    assert fleet.seen().settings == FleetSettings(enabled=False, holders_min=7, share=0.5)
    assert fleet.seen().revision == 3


@pytest.mark.parametrize(
    ("settings", "field"),
    [({"share": 0.0}, "share"), ({"share": 1.0}, "share"), ({"holders_min": 0}, "holders_min"), ({"pace": 1}, "given")],
)
def test_settings_out_of_bounds_are_refused_by_name(settings: dict[str, float], field: str) -> None:
    log = Fleet(0).log
    known = {name: value for name, value in settings.items() if name != "pace"}
    operation = SetFleetBrake(log.at_ms, "", "ann", FleetSettings(**known), tuple(settings))  # type: ignore[arg-type]
    assert refused(log.one(operation), Reason.INVALID_ARGUMENT).field == field


def test_leader_defaults_do_not_override_settings() -> None:
    fleet = Fleet(0)
    fleet.set_brake(share=0.25)
    asked = SetFleetBrake(fleet.log.at_ms, "", "", FleetSettings())
    assert accepted(fleet.log.one(asked), Acknowledged).revision == fleet.seen().revision
    assert fleet.seen().settings.share == 0.25


def test_level_3_has_no_fleet_brake() -> None:
    log = MachineDriver().begin(level=3, brake=BRAKE)
    refused(log.one(SetFleetBrake(log.at_ms, "", "", FleetSettings())), Reason.FEATURE_NOT_ENABLED)
    assert log.machine.fleet_brake is None


# -- I3 -----------------------------------------------------------------------------------------------------------


@sized("rounds_min", 2, 12)
def test_i3_brake_decides_alike_after_snapshot(rounds_min, seed: int) -> None:
    """With services that come and go, breakers and trials, all replicas agree after every entry."""
    random = Random(seed)
    engaged = released = rounds = 0
    while rounds < rounds_min or (rounds < 60 and not released):  # in one seed of thousands it takes more of them
        rounds += 1
        fleet = Fleet(random.randint(4, 30), namespaces=random.choice((1, 5, 30)), grace_ms=random.choice((0, 2_000)))
        log, late = fleet.log, list[Machine]()
        for _ in range(60):
            start = len(log.payloads)
            step(random, fleet)
            for machine in late:
                for payload in log.payloads[start:]:
                    machine.apply(payload)
                assert machine.digest() == log.machine.digest()
                assert machine.fleet_brake == log.machine.fleet_brake
                assert machine.breakers() == log.machine.breakers()
                assert {each.name for each in machine.ready(500)} == fleet.ready()
            if random.random() < 0.1:
                late.append(integrity.restored(log.machine))
                integrity.check(late[-1])
        engaged += len(log.events(EventType.FLEET_BRAKE_ENGAGED))
        released += len(log.events(EventType.FLEET_BRAKE_RELEASED))
    assert engaged, f"seed {seed} never engages it"
    assert released, f"seed {seed} never releases it"


def step(random: Random, fleet: Fleet) -> None:
    log = fleet.log
    number = random.randrange(40)
    match random.randrange(9):
        case 0 | 1 | 2:
            log.advance(random.choice((1, 500, BEAT_MS, TTL_MS)))
        case 3:
            beating = [each for each in fleet.sessions if random.random() < 0.7]
            fleet.beat(*beating)
        case 4 | 5 | 6:
            for joining in range(number, number + random.choice((1, 1, 40))):
                log.namespace = fleet.places[joining % len(fleet.places)]
                session = log.session(f"service-{joining}", TTL_MS)
                fleet.sessions[joining] = (log.namespace, session.id)
                acquiring = log.acquiring(f"r{joining}", "", session=session.id, cleanup=file(f"f{joining}"))
                log.one(acquiring)  # refused where the resource is being cleaned
        case 7:
            log.one(OpenBreaker("file", "it fails", 1_000, 4_000))
        case _:
            for resource in log.machine.ready(2):
                log.namespace = resource.namespace
                outcome = log.one(log.claiming(resource.name))
                if isinstance(outcome, CleanupClaimed):
                    result = random.choice((ReportResult.DONE, ReportResult.FAILED))
                    log.one(log.reporting(outcome.token, result, resource.name))
