"""No namespace waits for the backlog of another, and nothing is claimed that a brake may still come to hold."""

import random

import pytest
from msgspec.structs import replace

from garbagetruck.cluster.machine.holders.brakes import mass_losses
from garbagetruck.cluster.machine.records import Bounds, BrakeSettings, EventType, ReportResult, ResourceState
from garbagetruck.cluster.machine.records.outcomes import CleanupClaimed, Reason, Refused
from tests.support import integrity
from tests.support.machine_driver import AT_ONCE, NO_BRAKE, MachineDriver, accepted, file, refused, unfenced

BUDGET, MASS, TTL_MS, LONG_MS = 6, 60, 1_000, 3_600_000
MASSES = ("leases", "one session", "many sessions", "closed session", "graces")
BRAKE = BrakeSettings()


def cluster(*, level=9, mass=BRAKE, tenant=BRAKE):
    log = MachineDriver().begin(level=level)
    log.bounds(Bounds(expirations_per_batch_max=BUDGET))
    log.settings("mass", brake=mass)
    log.settings("tenant", brake=tenant)
    log.namespace = "tenant"
    return log


def fill(log, kind="leases", *, namespace="mass", holders=MASS, renewed=True):
    """Prepare `MASS` things that are due after `TTL_MS`, or at once if their session is closed."""
    before, log.namespace = log.namespace, namespace
    shared = log.session("h0", TTL_MS).id if kind in ("one session", "closed session") else ""
    for number in range(MASS):
        holder = "h0" if shared else f"h{number % holders}"
        session = log.session(holder, TTL_MS).id if kind == "many sessions" else shared
        cleanup, grace_ms = file(f"{namespace}/{number}"), TTL_MS if kind == "graces" else 0
        lease = log.lease(
            f"m{number}", holder, TTL_MS, session=session, cleanup=cleanup, grace_ms=grace_ms, renewed=renewed
        )
        if kind == "graces":
            log.release(lease.id)
    if kind == "closed session":
        log.one(log.closing(shared))
    log.namespace = before


def offered(log):
    return [each.name for each in log.machine.claimable_by_namespace("file").get(log.namespace, ())]


def obstacles(log):
    return [each.kind for each in log.machine.build_story(log.namespace, "r", log.at_ms).obstacles]


def goes_on(log):
    assert "r" in offered(log)
    assert obstacles(log) == []
    accepted(log.one(log.claiming()), CleanupClaimed)
    assert log.machine.has_sweep_backlog()
    integrity.check(log.machine)


def waits(log):
    assert "r" not in offered(log)
    assert obstacles(log) == ["sweep"]
    refused(log.one(log.claiming()), Reason.SWEEP_BEHIND)


@pytest.mark.parametrize("mass", MASSES)
@pytest.mark.parametrize("wait", ["grace", "session", "hold", "claim", "retry"])
def test_i4_released_resource_passes_any_backlog(mass, wait):
    log = cluster()
    session = log.session(ttl_ms=LONG_MS).id
    lease = log.lease(session=session, cleanup=file("r"), grace_ms=2 * TTL_MS if wait == "grace" else 0)
    if wait == "hold":
        log.one(replace(log.holding(), duration_ms=2 * TTL_MS))
    if wait != "session":
        log.release(lease.id)
    if wait == "claim":
        log.claim(duration_ms=2 * TTL_MS)
    if wait == "retry":
        log.one(log.reporting(log.claim().token, ReportResult.FAILED, again_in_ms=2 * TTL_MS))
    fill(log, mass)
    log.outlast(2 * TTL_MS)
    if wait == "session":
        log.one(log.closing(session))
    log.outlast(AT_ONCE.retry_delay_ms_max)
    goes_on(log)


def test_i4_released_resource_passes_its_own_namespaces_expiry():
    log = cluster()
    log.release(log.lease(cleanup=file("r"), grace_ms=2 * TTL_MS).id)
    fill(log, namespace="tenant")
    log.outlast(2 * TTL_MS)
    goes_on(log)


def test_batch_tells_whether_its_sweep_left_work():
    log = cluster()
    fill(log)
    log.at_ms += TTL_MS + 1
    assert [log.write().sweep_behind for _ in range(MASS // BUDGET)] == [True] * (MASS // BUDGET - 1) + [False]


def test_embargo_ends_during_a_mass_expiry():
    log = cluster()
    log.release(log.lease(cleanup=file("r")).id)
    log.one(log.reporting(log.one(unfenced(log.claiming(duration_ms=TTL_MS), TTL_MS)).token))
    fill(log)
    refused(log.one(log.acquiring()), Reason.RESOURCE_BEING_CLEANED)
    log.outlast(3 * TTL_MS)
    log.lease(cleanup=file("r"))
    assert log.machine.has_sweep_backlog()


@pytest.mark.parametrize(
    ("settings", "mass"),
    [
        ({"tenant": NO_BRAKE}, {}),
        ({"mass": NO_BRAKE}, {}),
        ({}, {"renewed": False}),
        ({}, {"kind": "graces"}),
        ({}, {"kind": "closed session"}),
    ],
    ids=str,
)
def test_i4_expired_orphan_goes_on_if_no_brake_could_hold_it(settings, mass):
    log = cluster(**settings)
    log.lease(ttl_ms=2 * TTL_MS, cleanup=file("r"))
    fill(log, **mass)
    log.outlast(2 * TTL_MS)
    goes_on(log)


@pytest.mark.parametrize("released_last", [False, True])
def test_i1_orphan_waits_while_the_fleet_brake_may_engage(released_last):
    log = cluster(mass=replace(BRAKE, holders_min=2 * MASS))
    log.lease(ttl_ms=TTL_MS, cleanup=file("r"))
    other = log.lease(holder="other", ttl_ms=LONG_MS) if released_last else None
    fill(log)
    log.outlast(TTL_MS)
    if other:
        log.release(other.id)
    waits(log)
    log.settle()
    assert obstacles(log) == ["fleet_brake"]


def test_i1_one_expired_session_may_still_engage_the_fleet_brake():
    log = cluster()
    log.lease(ttl_ms=TTL_MS, cleanup=file("r"))
    fill(log, "one session")
    log.outlast(TTL_MS)
    waits(log)
    log.settle()
    assert offered(log) == ["r"]


@pytest.mark.parametrize(("holders", "then"), [(MASS, waits), (1, goes_on)])
def test_i1_orphan_waits_only_if_its_own_brake_may_engage(holders, then):
    log = cluster()
    state = integrity.state_of(log.machine)
    state.fleet = replace(state.fleet, settings=replace(state.fleet.settings, enabled=False))
    log.lease(ttl_ms=TTL_MS - 1, cleanup=file("r"))
    fill(log, namespace="tenant", holders=holders)
    log.outlast(TTL_MS)
    then(log)


def test_every_namespace_gets_a_turn_when_they_outnumber_the_budget():
    log, names = cluster(), [f"n{number}" for number in range(2 * BUDGET)]
    for name in names:
        log.settings(name)
        fill(log, namespace=name)
    log.outlast(TTL_MS)
    for _ in range(20):
        log.advance(10)
    assert all(0 < log.machine.usage(name).leases < MASS for name in names)


def test_level_8_waits_for_the_whole_sweep_until_the_upgrade():
    log = cluster(level=8)
    log.release(log.lease(cleanup=file("r"), grace_ms=2 * TTL_MS).id)
    log.release(log.lease("due", cleanup=file("due")).id)
    fill(log)
    log.outlast(2 * TTL_MS)
    refused(log.one(log.claiming("due")), Reason.SWEEP_BEHIND)
    assert log.resource().state is ResourceState.ORPHANED
    log.upgrade()
    log.advance(0)
    goes_on(log)


@pytest.mark.parametrize("level", [8, 9])
def test_i3_loaded_snapshots_take_the_same_turns(seed, level):
    log, rng, late = cluster(level=level), random.Random(seed), []
    for number, kind in enumerate(MASSES):
        log.settings(f"n{number}", brake=BRAKE)
        fill(log, kind, namespace=f"n{number}")
    log.outlast(TTL_MS)
    while log.machine.has_sweep_backlog():
        if rng.random() < 0.1:
            late.append(integrity.restored(log.machine))
        written = len(log.payloads)
        log.advance(rng.randrange(3))
        if len(late) == 2 and log.machine.level_used < 9:
            log.upgrade()
        for machine in late:
            for payload in log.payloads[written:]:
                machine.apply(payload)
            assert machine.digest() == log.machine.digest()
    assert len(log.events(EventType.CLEANUP_DUE)) == len(MASSES) * MASS


def test_i1_nothing_is_claimed_that_a_brake_holds_after_the_sweep(seed):
    rng, claimed = random.Random(seed), 0
    for _ in range(12):
        log = cluster(mass=rng.choice((BRAKE, NO_BRAKE)), tenant=rng.choice((BRAKE, NO_BRAKE)))
        log.release(log.lease(cleanup=file("r")).id)
        for name in ("mass", "tenant"):
            fill(log, rng.choice(MASSES), namespace=name, holders=rng.choice((1, 2, MASS)), renewed=rng.random() < 0.7)
        log.outlast(TTL_MS)
        early = set()
        while log.machine.has_sweep_backlog():
            early |= {each.key for each in log.machine.ready(1_000)}
            log.advance(0)
        assert early <= {each.key for each in log.machine.ready(1_000)}
        claimed += not isinstance(log.one(log.claiming()), Refused) and bool(early)
    assert claimed == 12


def test_brake_does_not_count_all_holders_in_every_batch(monkeypatch):
    log, counts, count = cluster(), [], mass_losses._count_lost_holders_with_leases
    monkeypatch.setattr(
        mass_losses, "_count_lost_holders_with_leases", lambda *given: counts.append(given) or count(*given)
    )
    log.namespace = "mass"
    for number in range(1_200):
        log.lease(f"m{number}", f"h{number}", TTL_MS, renewed=True)
    log.outlast(TTL_MS)
    while not integrity.state_of(log.machine).namespaces["mass"].brake_engaged:
        log.write()
    assert len(integrity.state_of(log.machine).expired_holders["mass"]) == 600 + BUDGET
    assert 0 < len(counts) < 600 / 3 / BUDGET  # without the bound, twice in each batch from a third on
