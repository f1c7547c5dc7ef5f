"""Delayed operations must not undo what was acknowledged to their sender since (I1)."""

import pytest

from garbagetruck.cluster.machine.records import BrakeSettings, FleetSettings, ResourceState
from garbagetruck.cluster.machine.records.operations import Operation, OperatorVerdict, ReleaseHolder, SetFleetBrake
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, LeasesReleased, LeasesRenewed, Reason
from tests.support.machine_driver import MachineDriver, accepted, file, refused


@pytest.fixture
def log() -> MachineDriver:
    return MachineDriver().begin()


def test_i1_delayed_renewal_does_not_shorten_lease(log: MachineDriver) -> None:
    """The client abandoned or repeated the call, then renewed for longer. It relies on the last answer."""
    lease = log.lease(ttl_ms=10_000)
    held_up = log.renewing(lease.id, ttl_ms=500)
    log.advance(2_000)
    log.renew(lease.id, ttl_ms=60_000)
    log.advance(100)
    assert log.one(held_up) == LeasesRenewed((59_900,), ())
    log.advance(59_900)
    assert log.resource("r").state is ResourceState.LIVE
    log.renew(lease.id)
    assert log.renew(lease.id, ttl_ms=500).remaining_ms == (500,), "one that is not late may shorten it"
    log.outlast(500)
    assert log.machine.resource("default", "r") is None


def test_i1_barely_overtaken_renewal_shortens_nothing(log: MachineDriver) -> None:
    """Clients repeat a call after 0.2 s, and what they left on its way may come through a minute later."""
    lease = log.lease(ttl_ms=10_000)
    held_up = log.renewing(lease.id, ttl_ms=500)
    log.advance(300)
    log.renew(lease.id, ttl_ms=60_000)
    log.advance(30_000)
    assert log.one(held_up) == LeasesRenewed((30_000,), ())
    log.advance(30_000)
    assert log.resource("r").state is ResourceState.LIVE


def test_i1_delayed_holder_release_spares_new_leases(log: MachineDriver) -> None:
    """The client retried through another node and took new leases. Then the first message arrives."""
    log.lease("r", "ann", cleanup=file("a"))
    held_up = ReleaseHolder(log.at_ms, "default", "ann", 10)
    log.advance(2_000)
    assert log.release_holder("ann").released == 1
    log.lease("s", "ann", cleanup=file("b"))
    assert log.one(held_up) == LeasesReleased(0, (), 0), "who asks until nothing is left asks no more"
    assert log.resource("s").state is ResourceState.LIVE
    assert log.release_holder("ann").released == 1


def test_i1_delayed_operator_call_lifts_no_protection(log: MachineDriver) -> None:
    """The operator got no answer in five seconds and asked for the opposite. Then the first message arrives."""
    log.lease("r", cleanup=file("a"))
    log.one(log.holding())
    settling = log.settling(OperatorVerdict.DONE)
    held_up: list[Operation] = [log.resuming(), log.unholding(), log.forgetting(), log.discarding(), settling]
    held_up += [
        log.setting("default", brake=BrakeSettings(enabled=False)),
        SetFleetBrake(log.at_ms, "", "ann", FleetSettings(enabled=False), ("enabled",)),
    ]
    pause = log.pausing()
    log.advance(5_001)
    digest = log.machine.digest()
    for operation in held_up:
        refused(log.one(operation), Reason.REQUEST_TOO_OLD)
    assert log.machine.digest() == digest
    accepted(log.one(pause), Acknowledged)  # a protecting operation has the normal age limit
    accepted(log.one(log.resuming()), Acknowledged)
