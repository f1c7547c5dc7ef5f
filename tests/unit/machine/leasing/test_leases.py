"""Leases: holders, deadlines, and the answers to late requests."""

import pytest

from garbagetruck.cluster.machine.records import (
    Bounds,
    CleanupSettings,
    CleanupSpec,
    EventType,
    LeaseState,
    NamespaceLimits,
    ResourceState,
    Tombstone,
)
from garbagetruck.cluster.machine.records.outcomes import LeasesReleased, Reason
from tests.support import integrity
from tests.support.machine_driver import AT_ONCE, INCARNATION, MachineDriver, accepted, file, refused


@pytest.fixture
def log() -> MachineDriver:
    return MachineDriver().begin()


def test_first_lease_creates_live_resource(log: MachineDriver) -> None:
    lease = log.lease("r", "ann", 10_000, cleanup=file("a"))
    assert (lease.state, lease.remaining_ms, lease.ttl_ms) == (LeaseState.ACTIVE, 10_000, 10_000)
    resource = log.resource("r")
    assert resource.state is ResourceState.LIVE
    assert resource.generation == resource.fencing_token == lease.fencing_token
    assert resource.leases == (lease.id,)


@pytest.mark.parametrize("last", ["expires", "is released"])
def test_resource_survives_one_of_two_leases_ending(log: MachineDriver, last: str) -> None:
    ann = log.lease("r", "ann", 1_000, cleanup=file("a"))
    bob = log.lease("r", "bob", 60_000)
    if last == "expires":
        log.outlast(1_000)
    else:
        log.release(ann.id)
    assert log.resource("r").state is ResourceState.LIVE
    assert log.resource("r").leases == (bob.id,)
    refused(log.one(log.claiming("r")), Reason.CLEANUP_NOT_DUE)
    log.release(bob.id)
    assert log.resource("r").state is ResourceState.DUE


def test_i5_fencing_tokens_always_rise(log: MachineDriver) -> None:
    first = log.lease("r", cleanup=file("a"))
    second = log.lease("other")
    assert first.fencing_token > INCARNATION << 40
    assert second.fencing_token > first.fencing_token
    log.release(first.id)
    claim = log.claim("r")
    assert claim.token > second.fencing_token
    log.one(log.reporting(claim.token))
    assert log.lease("r").fencing_token > claim.token, "a forgotten name does not reset the tokens"


# -- the deadline -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("early_ms", [0, 1, 500])
def test_renewal_up_to_deadline_restarts_ttl(log: MachineDriver, early_ms: int) -> None:
    lease = log.lease(ttl_ms=1_000, cleanup=file("a"))
    log.at_ms += 1_000 - early_ms
    assert log.renew(lease.id).remaining_ms == (1_000,)
    log.advance(1_000)
    assert log.resource().state is ResourceState.LIVE
    log.advance(1)
    assert log.resource().state is ResourceState.DUE


@pytest.mark.parametrize("late_ms", [1, 2])
def test_late_renewal_is_refused_with_end_details(log: MachineDriver, late_ms: int) -> None:
    lease = log.lease("r", ttl_ms=1_000, cleanup=file("a"))
    log.at_ms += 1_000 + late_ms
    outcome = log.renew(lease.id)
    assert outcome.remaining_ms == (-1,)
    ((place, why),) = outcome.refusals
    assert place == 0
    assert dict(refused(why, Reason.LEASE_ENDED).metadata) == {
        "ended_ms": str(log.at_ms),
        "end_reason": "expired",
        "resource": "r",
    }
    assert "expired" in why.message


def test_renewal_saves_overdue_unswept_lease(log: MachineDriver) -> None:
    log.bounds(Bounds(expirations_per_batch_max=1))
    first, second = log.lease("r1", ttl_ms=1_000, cleanup=file("a")), log.lease("r2", ttl_ms=1_001, cleanup=file("b"))
    log.at_ms += 2_000
    assert log.renew(first.id, second.id).remaining_ms == (-1, 1_001), "the first was swept, the second waits its turn"
    log.settle()
    assert log.resource("r1").state is ResourceState.DUE
    assert log.resource("r2").state is ResourceState.LIVE
    assert log.machine.lease(second.id, log.at_ms + 1_000) is not None


def test_renewal_in_expiring_batch_is_too_late(log: MachineDriver) -> None:
    lease = log.lease(ttl_ms=1_000)
    log.at_ms += 999
    log.renew(lease.id)
    log.at_ms += 1_001
    assert log.renew(lease.id).remaining_ms == (-1,)


def test_renewal_can_shorten_or_extend_ttl(log: MachineDriver) -> None:
    lease = log.lease(ttl_ms=10_000, cleanup=file("a"))
    assert log.renew(lease.id, ttl_ms=1_000).remaining_ms == (1_000,)
    log.advance(999)
    assert log.resource().state is ResourceState.LIVE
    assert log.renew(lease.id).remaining_ms == (1_000,), "the new TTL stays"
    assert log.renew(lease.id, ttl_ms=5_000).remaining_ms == (5_000,)
    log.advance(5_000)
    assert log.resource().state is ResourceState.LIVE
    log.advance(1)
    assert log.resource().state is ResourceState.DUE


def test_batch_renewal_refuses_only_lost_leases(log: MachineDriver) -> None:
    ids = [log.lease(f"r{number}", ttl_ms=1_000 + number).id for number in range(3)]
    log.release(ids[1])
    outcome = log.renew(ids[0], ids[1], "never", ids[2], ids[0])
    assert outcome.remaining_ms == (1_000, -1, -1, 1_002, 1_000)
    assert [(place, why.reason) for place, why in outcome.refusals] == [
        (1, Reason.LEASE_ENDED),
        (2, Reason.LEASE_NOT_FOUND),
    ]


def test_remaining_time_is_never_negative(log: MachineDriver) -> None:
    lease = log.lease(ttl_ms=1_000)
    seen = log.machine.lease(lease.id, log.at_ms + 5_000)
    assert seen is not None
    assert (seen.remaining_ms, seen.state) == (0, LeaseState.ACTIVE)


def test_stopped_clock_expires_nothing(log: MachineDriver) -> None:
    """I7: without available time, as during an election, nothing expires."""
    log.lease(ttl_ms=1_000, cleanup=file("a"))
    for _ in range(50):
        log.enter_epoch()
    assert log.resource().state is ResourceState.LIVE


# -- giving back --------------------------------------------------------------------------------------------------


def test_release_is_idempotent(log: MachineDriver) -> None:
    lease = log.lease()
    assert log.release(lease.id) == LeasesReleased(1, ())
    digest = log.machine.digest()
    assert log.release(lease.id) == LeasesReleased(1, ())
    assert log.machine.digest() == digest


def test_releasing_expired_or_unknown_lease_fails(log: MachineDriver) -> None:
    lease = log.lease(ttl_ms=1_000)
    log.outlast(1_000)
    outcome = log.release(lease.id, "never")
    assert [why.reason for _, why in outcome.refusals] == [Reason.LEASE_ENDED, Reason.LEASE_NOT_FOUND]
    assert outcome.released == 0


def test_the_last_holder_may_keep_the_resource(log: MachineDriver) -> None:
    lease = log.lease("r", cleanup=file("a"))
    log.release(lease.id, keep=True)
    assert log.machine.resource("default", "r") is None
    assert [each.detail for each in log.events(EventType.RESOURCE_FORGOTTEN)] == ["kept by h"]
    assert log.release(lease.id, keep=True).released == 1, "a repeated release is the same release"
    log.lease("other", cleanup=file("a"))


@pytest.mark.parametrize("cleanup", [file("a"), None])
def test_a_resource_with_other_holders_can_be_kept(log: MachineDriver, cleanup: CleanupSpec | None) -> None:
    uploader, scanner = log.lease("r", "ann", cleanup=file("a")), log.lease("r", "bob", ttl_ms=5_000, cleanup=cleanup)
    assert log.release(uploader.id, keep=True).released == 1
    assert log.release(uploader.id, keep=True).released == 1, "a repeated release is the same release"
    assert log.renew(scanner.id).remaining_ms == (5_000,), "the others' leases go on"
    why = refused(log.one(log.acquiring("r", "cid", cleanup=file("b"))), Reason.CLEANUP_CONFLICT)
    assert dict(why.metadata) == {"kept_by": "ann"}
    refused(log.one(log.acquiring("other", "cid", cleanup=file("a"))), Reason.TARGET_IN_USE)
    log.machine = integrity.restored(log.machine)
    log.outlast(5_000)
    assert log.machine.resource("default", "r") is None, "off the books with its last lease, and never cleaned"
    assert not log.events(EventType.RESOURCE_ORPHANED)
    assert [each.detail for each in log.events(EventType.RESOURCE_FORGOTTEN)] == ["kept by ann"]
    log.lease("r", "dot", cleanup=file("a"))  # its next generation may have a cleanup


def test_level_6_keep_needs_sole_holder_and_no_hold() -> None:
    log = MachineDriver().begin(level=6)
    ann, bob = log.lease("r", "ann", cleanup=file("a")), log.lease("r", "bob")
    refused(log.release(ann.id, keep=True).refusals[0][1], Reason.RESOURCE_HAS_OTHER_HOLDERS)
    log.release(bob.id)
    log.one(log.holding("r"))
    refused(log.release(ann.id, keep=True).refusals[0][1], Reason.HOLD_CONFLICT)
    log.one(log.unholding("r"))
    assert log.release(ann.id, keep=True).released == 1


def test_level_4_keep_is_repeatable_after_upgrade() -> None:
    """Level 4 does not record that a lease kept its resource."""
    log = MachineDriver().begin(level=4)
    lease = log.lease("r", cleanup=file("a"))
    log.release(lease.id, keep=True)
    log.upgrade()
    assert log.release(lease.id, keep=True).released == 1


def test_a_held_resource_can_be_kept(log: MachineDriver) -> None:
    lease = log.lease("r", cleanup=file("a"))
    log.one(log.holding("r"))
    assert log.release(lease.id, keep=True).released == 1
    refused(log.one(log.acquiring("other", cleanup=file("a"))), Reason.TARGET_IN_USE)
    log.machine = integrity.restored(log.machine)
    log.advance(60_000)
    assert log.resource("r").state is ResourceState.ORPHANED, "it never falls due"
    log.one(log.unholding("r"))
    assert log.machine.resource("default", "r") is None


@pytest.mark.parametrize("by_now", ["an orphan", "claimed", "cleaned"])
def test_keep_after_plain_release_is_refused(log: MachineDriver, by_now: str) -> None:
    lease = log.lease("r", cleanup=file("a"))
    log.release(lease.id)
    if by_now != "an orphan":
        claim = log.claim("r")
        if by_now == "cleaned":
            log.one(log.reporting(claim.token))
            assert isinstance(log.machine.resource("default", "r"), Tombstone)
    refused(log.release(lease.id, keep=True).refusals[0][1], Reason.LEASE_ENDED)


@pytest.mark.parametrize("by_now", ["its tombstone is forgotten", "its name is used again"])
def test_i1_late_keep_is_refused_without_tombstone(log: MachineDriver, by_now: str) -> None:
    log.bounds(Bounds(tombstones_max=1))
    log.advance(1)
    lease = log.lease("r", cleanup=file("a"))
    for given_back in (lease, log.lease("s", cleanup=file("b"))):
        log.release(given_back.id)
        log.one(log.reporting(log.claim(given_back.resource).token, name=given_back.resource))
    assert log.machine.resource("default", "r") is None
    if by_now == "its name is used again":
        log.lease("r", "bob")
    refused(log.release(lease.id, keep=True).refusals[0][1], Reason.LEASE_ENDED)
    assert log.release(lease.id).released == 1, "a repeated release is the same release"


def test_repeated_keep_succeeds_after_name_reuse(log: MachineDriver) -> None:
    log.advance(1)
    lease = log.lease("r", cleanup=file("a"))
    log.release(lease.id, keep=True)
    log.release(log.lease("r", "bob", cleanup=file("a")).id)
    assert log.release(lease.id, keep=True).released == 1
    assert log.release(lease.id).released == 1


def test_holder_release_works_in_bounded_batches(log: MachineDriver) -> None:
    log.bounds(Bounds(expirations_per_batch_max=4))
    for number in range(10):
        log.lease(f"r{number}", "ann")
    bob = log.lease("r0", "bob")
    assert log.release_holder("ann", limit=3) == LeasesReleased(3, (), 7)
    assert log.release_holder("ann", limit=1_000) == LeasesReleased(4, (), 3)
    assert log.release_holder("ann") == LeasesReleased(3, (), 0)
    assert log.release_holder("ann") == LeasesReleased(0, (), 0)
    assert log.resource("r0").leases == (bob.id,)


# -- bounds -------------------------------------------------------------------------------------------------------


def test_ended_lease_records_are_bounded(log: MachineDriver) -> None:
    log.bounds(Bounds(ended_leases_max=2))
    ids = [log.lease(f"r{number}").id for number in range(3)]
    for lease_id in ids:
        log.release(lease_id)
    reasons = [why.reason for _, why in log.renew(*ids).refusals]
    assert reasons == [Reason.LEASE_NOT_FOUND, Reason.LEASE_ENDED, Reason.LEASE_ENDED]


def test_a_lease_id_is_given_once(log: MachineDriver) -> None:
    lease = log.lease("r1")
    refused(log.one(log.acquiring("r2", lease_id=lease.id)), Reason.LEASE_ID_TAKEN)
    log.release(lease.id)
    refused(log.one(log.acquiring("r2", lease_id=lease.id)), Reason.LEASE_ID_TAKEN)


def test_lease_quotas_are_enforced(log: MachineDriver) -> None:
    log.settings(limits=NamespaceLimits(leases_max=3, leases_per_holder_max=2, resources_max=10))
    log.lease("r1", "ann")
    log.lease("r2", "ann")
    refused(log.one(log.acquiring("r3", "ann")), Reason.QUOTA_EXCEEDED)
    bob = log.lease("r3", "bob")
    refused(log.one(log.acquiring("r4", "cid")), Reason.QUOTA_EXCEEDED)
    log.release(bob.id)
    log.lease("r4", "cid")


def test_a_lease_of_one_namespace_is_unknown_in_another(log: MachineDriver) -> None:
    lease = log.lease(ttl_ms=1_000)
    log.settings("team", cleanup=CleanupSettings(grace_ms_min=0))
    log.namespace = "team"
    assert [why.reason for _, why in log.renew(lease.id).refusals] == [Reason.LEASE_NOT_FOUND]
    assert [why.reason for _, why in log.release(lease.id).refusals] == [Reason.LEASE_NOT_FOUND]
    log.outlast(1_000)
    assert [why.reason for _, why in log.renew(lease.id).refusals] == [Reason.LEASE_NOT_FOUND], "nor what became of it"


def test_an_unknown_namespace_is_refused_and_not_made(log: MachineDriver) -> None:
    log.namespace = "nowhere"
    refused(log.one(log.acquiring()), Reason.NAMESPACE_NOT_FOUND)
    refused(log.one(log.renewing("x")), Reason.NAMESPACE_NOT_FOUND)
    assert [each.name for each in log.machine.namespaces()] == ["default"]


def test_grace_is_max_of_requests_and_minimum(log: MachineDriver) -> None:
    log.settings(cleanup=CleanupSettings(grace_ms_min=500))
    ann = log.lease("r", "ann", cleanup=file("a"), grace_ms=100)
    assert log.machine.grace_ms(log.resource("r")) == 500
    bob = log.lease("r", "bob", grace_ms=900)
    log.lease("r", "cid", grace_ms=700)
    assert log.machine.grace_ms(log.resource("r")) == 900
    log.release(ann.id, bob.id)
    log.release_holder("cid")
    log.advance(900)
    assert log.resource("r").state is ResourceState.ORPHANED
    log.advance(1)
    assert log.resource("r").state is ResourceState.DUE


def test_resource_without_cleanup_ends_with_lease(log: MachineDriver) -> None:
    lease = log.lease("r")
    log.release(lease.id)
    assert log.machine.resource("default", "r") is None


def test_lease_events_distinguish_release_from_expiry(log: MachineDriver) -> None:
    given, lost = log.lease("r1", ttl_ms=1_000), log.lease("r2", ttl_ms=1_000)
    log.release(given.id)
    log.outlast(1_000)
    assert [each.lease_id for each in log.events(EventType.LEASE_RELEASED)] == [given.id]
    assert [each.lease_id for each in log.events(EventType.LEASE_EXPIRED)] == [lost.id]
    assert accepted(log.machine.lease(lost.id, log.at_ms), type(given)).state is LeaseState.EXPIRED
    assert AT_ONCE.grace_ms_min == 0
