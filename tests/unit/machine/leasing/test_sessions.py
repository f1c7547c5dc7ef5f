"""Sessions: one heartbeat for many leases, which are over when it is over."""

import pytest

from garbagetruck.cluster.machine.leasing.releasing import UNSWEPT_OTHERS_MAX
from garbagetruck.cluster.machine.records import Bounds, EventType, LeaseState, NamespaceLimits, ResourceState
from garbagetruck.cluster.machine.records.operations import ReleaseHolder, SetBounds
from garbagetruck.cluster.machine.records.outcomes import (
    LeaseGranted,
    LeasesReleased,
    LeasesRenewed,
    Reason,
    SessionClosed,
    SessionOpened,
    SessionsRenewed,
)
from tests.support.machine_driver import MachineDriver, accepted, file, refused


@pytest.fixture
def log() -> MachineDriver:
    return MachineDriver().begin()


def test_one_heartbeat_keeps_all_leases_of_a_session(log: MachineDriver) -> None:
    session = log.session("ann", 1_000)
    for number in range(5):
        log.lease(f"r{number}", "ann", session=session.id, cleanup=file(f"f{number}"))
    for _ in range(3):
        log.at_ms += 999
        assert log.one(log.heartbeat(session.id)) == SessionsRenewed((1_000,), ())
    assert log.machine.usage("default").leases == 5
    log.outlast(1_000)
    assert log.machine.usage("default").leases == 0
    assert log.resource("r4").state is ResourceState.DUE


def test_operation_naming_session_renews_it(log: MachineDriver) -> None:
    session = log.session("ann", 1_000)
    log.at_ms += 900
    lease = log.lease("r", "ann", session=session.id)
    assert lease.remaining_ms == 1_000
    log.at_ms += 900
    assert log.renew(lease.id).remaining_ms == (1_000,)
    log.advance(900)
    seen = log.machine.session(session.id, log.at_ms)
    assert seen is not None
    assert (seen.active, seen.remaining_ms, seen.lease_count) == (True, 100, 1)


def test_renewal_ttl_is_ignored_for_session_lease(log: MachineDriver) -> None:
    """One call may renew both kinds: it must not refuse the one because of what it says to the other."""
    session = log.session("ann", 1_000)
    attached = log.lease("r1", "ann", session=session.id)
    alone = log.lease("r2", "ann", ttl_ms=1_000)
    log.at_ms += 900
    assert log.renew(attached.id, alone.id, ttl_ms=5_000) == LeasesRenewed((1_000, 5_000), ())
    log.advance(1_000)
    assert log.machine.session(session.id, log.at_ms) is not None
    assert log.machine.usage("default").leases == 2
    log.advance(1)
    assert log.machine.usage("default").leases == 1, "the session's TTL held"


def test_attached_lease_reports_session_time(log: MachineDriver) -> None:
    session = log.session("ann", 1_000)
    lease = log.lease("r", "ann", session=session.id)
    log.at_ms += 400
    seen = log.machine.lease(lease.id, log.at_ms)
    assert seen is not None
    assert (seen.remaining_ms, seen.ttl_ms, seen.session_id) == (600, 1_000, session.id)


def test_only_session_holder_can_attach_lease(log: MachineDriver) -> None:
    session = log.session("ann")
    refused(log.one(log.acquiring("r", "bob", session=session.id)), Reason.HOLDER_MISMATCH)
    assert log.lease("r", "", session=session.id).holder == "ann", "without a holder it is the session's"
    assert log.machine.usage("default").holders == 1


@pytest.mark.parametrize("late_ms", [1, 2])
def test_expired_session_cannot_be_renewed(log: MachineDriver, late_ms: int) -> None:
    session = log.session("ann", 1_000)
    log.at_ms += 999
    assert accepted(log.one(log.heartbeat(session.id)), SessionsRenewed).remaining_ms == (1_000,)
    log.at_ms += 1_000 + late_ms
    outcome = accepted(log.one(log.heartbeat(session.id, "never")), SessionsRenewed)
    assert outcome.remaining_ms == (-1, -1)
    ended, unknown = (why for _, why in outcome.refusals)
    assert dict(refused(ended, Reason.SESSION_ENDED).metadata) == {"ended_ms": str(log.at_ms), "end_reason": "expired"}
    refused(unknown, Reason.SESSION_NOT_FOUND)


def test_close_ends_leases_idempotently(log: MachineDriver) -> None:
    session = log.session("ann")
    lease = log.lease("r", "ann", session=session.id, cleanup=file("a"))
    assert log.one(log.closing(session.id)) == SessionClosed(1)
    seen = log.machine.lease(lease.id, log.at_ms)
    assert seen is not None
    assert (seen.state, seen.end_reason) == (LeaseState.RELEASED, "session_closed")
    assert log.one(log.closing(session.id)) == SessionClosed(0)
    log.advance(0)
    assert log.resource("r").state is ResourceState.DUE
    assert log.one(log.closing(session.id)) == SessionClosed(0)
    refused(log.one(log.acquiring("r2", "ann", session=session.id)), Reason.SESSION_ENDED)


def test_an_expired_session_cannot_be_closed(log: MachineDriver) -> None:
    session = log.session("ann", 1_000)
    log.at_ms += 1_001
    refused(log.one(log.closing(session.id)), Reason.SESSION_ENDED)
    refused(log.one(log.closing("never")), Reason.SESSION_NOT_FOUND)


def test_session_quota_and_unique_ids(log: MachineDriver) -> None:
    log.settings(limits=NamespaceLimits(sessions_max=2))
    first = log.opening("ann")
    accepted(log.one(first), SessionOpened)
    refused(log.one(first), Reason.SESSION_ID_TAKEN)
    log.session("bob")
    refused(log.one(log.opening("cid")), Reason.QUOTA_EXCEEDED)
    log.one(log.closing(first.session_id))
    log.session("cid")
    refused(log.one(first), Reason.SESSION_ID_TAKEN)


# -- draining: the session is over, its leases wait to be swept -----------------------------------------------------


@pytest.fixture
def draining(log: MachineDriver) -> tuple[MachineDriver, str, list[str]]:
    """A session of ten leases that expired, of which two a batch are swept."""
    log.bounds(Bounds(expirations_per_batch_max=2))
    session = log.session("ann", 1_000)
    ids = [log.lease(f"r{n}", "ann", session=session.id, cleanup=file(f"f{n}")).id for n in range(10)]
    log.outlast(1_000)
    assert log.machine.has_sweep_backlog()
    return log, session.id, ids


def test_large_session_is_swept_in_bounded_batches(
    draining: tuple[MachineDriver, str, list[str]],
) -> None:
    log, _, ids = draining
    left = [log.machine.usage("default").leases]
    while log.machine.has_sweep_backlog():
        log.advance(0)
        left.append(log.machine.usage("default").leases)
    assert left == [9, 7, 5, 3, 1, 0]
    assert [each.lease_id for each in log.events(EventType.LEASE_EXPIRED)] == ids


def test_session_end_applies_to_unswept_leases(
    draining: tuple[MachineDriver, str, list[str]],
) -> None:
    log, session_id, ids = draining
    ended_ms = log.at_ms
    last = ids[-1]
    seen = log.machine.lease(last, log.at_ms)
    assert seen is not None
    assert (seen.state, seen.end_reason, seen.ended_ms) == (LeaseState.EXPIRED, "session_expired", ended_ms)
    refused(log.renew(last).refusals[0][1], Reason.LEASE_ENDED)
    refused(log.one(log.acquiring("new", "ann", session=session_id)), Reason.SESSION_ENDED)
    log.settle()
    assert log.machine.lease(last, log.at_ms) == seen, "the sweep changes nothing that anybody sees"


@pytest.mark.parametrize("keep", [False, True])
def test_lease_of_ended_session_cannot_be_released(
    draining: tuple[MachineDriver, str, list[str]],
    keep: bool,
) -> None:
    """The lease has ended: it cannot keep its resource, and its expiry must not look like a release."""
    log, _, ids = draining
    refused(log.release(ids[-1], keep=keep).refusals[0][1], Reason.LEASE_ENDED)
    assert log.resource("r9").leases == (ids[-1],)
    log.settle()
    refused(log.release(ids[-1], keep=keep).refusals[0][1], Reason.LEASE_ENDED)


def test_holder_release_skips_expired_session_leases(
    draining: tuple[MachineDriver, str, list[str]],
) -> None:
    log, _, ids = draining
    alone = log.acquiring("alone", "ann")
    _, _, outcome = log.many(SetBounds(Bounds()), alone, ReleaseHolder(log.at_ms, "default", "ann", 1_000))
    assert outcome == LeasesReleased(1, (), 0)
    assert [each.lease_id for each in log.events(EventType.LEASE_EXPIRED)] == ids, "they expired, whoever swept them"
    assert [each.lease_id for each in log.events(EventType.LEASE_RELEASED)] == [alone.lease_id]
    log.settle()
    assert not log.machine.has_sweep_backlog()


def test_unswept_session_lease_blocks_claim(
    draining: tuple[MachineDriver, str, list[str]],
) -> None:
    log, _, _ = draining
    assert log.resource("r9").state is ResourceState.LIVE
    refused(log.one(log.claiming("r9")), Reason.CLEANUP_NOT_DUE)
    joined = accepted(log.one(log.acquiring("r9", "bob")), LeaseGranted).lease
    log.settle()
    assert log.resource("r9").leases == (joined.id,)
    assert log.resource("r9").state is ResourceState.LIVE


def test_ended_sessions_are_remembered_up_to_a_bound(log: MachineDriver) -> None:
    log.bounds(Bounds(ended_sessions_max=1))
    first, second = log.session("ann"), log.session("ann")
    log.one(log.closing(first.id))
    log.one(log.closing(second.id))
    refused(log.one(log.closing(first.id)), Reason.SESSION_NOT_FOUND)
    assert log.one(log.closing(second.id)) == SessionClosed(0)


@pytest.mark.parametrize("ends", ["closed", "expired"])
def test_keep_succeeds_beside_unswept_session_lease(log: MachineDriver, ends: str) -> None:
    """The last leases are swept some batches later. A caller that accepted a refusal would lose its resource."""
    log.bounds(Bounds(expirations_per_batch_max=2))
    session = log.session("bob", ttl_ms=5_000)
    for name in ("s", "t", "u", "v", "r"):
        log.lease(name, "bob", session=session.id, cleanup=file(name))
    ann = log.lease("r", "ann", 60_000)
    if ends == "closed":
        log.one(log.closing(session.id))
    else:
        log.outlast(5_000)
    assert len(log.resource("r").leases) == 2, "it is not swept yet"
    assert log.release(ann.id, keep=True).released == 1
    log.settle()
    assert log.machine.resource("default", "r") is None, "it is removed with its last lease, and never cleaned"
    assert log.machine.summary().leases == 0


@pytest.mark.parametrize(("unswept", "released"), [(UNSWEPT_OTHERS_MAX, 1), (UNSWEPT_OTHERS_MAX + 10, 0)])
def test_level_6_keep_sweeps_bounded_leases(unswept: int, released: int) -> None:
    """Only the last holder may keep a resource there. A batch may keep a thousand, and delays every other call."""
    log = MachineDriver().begin(level=6)
    log.bounds(Bounds(expirations_per_batch_max=2))
    session = log.session("bob")
    for _ in range(unswept):
        log.lease("r", "bob", session=session.id)
    ann = log.lease("r", "ann", 60_000)
    log.one(log.closing(session.id))
    assert log.release(ann.id, keep=True).released == released
    log.settle()
    assert log.release(ann.id, keep=True).released == 1
