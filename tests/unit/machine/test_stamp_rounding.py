"""Stamps are cut to the whole millisecond. That shortens nothing that was granted: no lease, no grace, no claim.

A span begins at a moment of the leader's clock, between two ticks; what the log tells of that moment is its whole
milliseconds. So each span here begins with a fraction of a millisecond on the clock, and ends by a stamp of it.
"""

import pytest

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.cluster.machine.records import BrakeSettings, CleanupSettings, ResourceState
from garbagetruck.cluster.machine.records.outcomes import Reason
from garbagetruck.cluster.replication.clock import ClusterClock
from tests.support.machine_driver import NO_BRAKE, MachineDriver, file, refused

FRACTIONS_NS = (0, 1, 499_999, NS_PER_MS - 1)
TTL_MS = 1_000
GRACE_MS = 2_000


class Leading:
    """A driver whose stamps are read from a real cluster clock, of which a test turns the nanoseconds."""

    def __init__(self, fraction_ns: int) -> None:
        self.now_ns = 0
        self.log = MachineDriver().begin(cleanup=CleanupSettings(grace_ms_min=GRACE_MS))
        self._clock = ClusterClock(monotonic_ns=lambda: self.now_ns, step_ms=1_000_000, drift_ppm=0)
        self._clock.start_at(self.log.at_ms)
        self.pass_ns(fraction_ns)

    def pass_ns(self, span_ns: int) -> None:
        """Let time pass and write an empty batch."""
        self.now_ns += span_ns
        self.log.at_ms = self._clock.now_ms()
        self.log.many()

    def pass_until_ns(self, at_ns: int) -> None:
        self.pass_ns(at_ns - self.now_ns)


@pytest.fixture(params=FRACTIONS_NS)
def leading(request: pytest.FixtureRequest) -> Leading:
    fraction_ns: int = request.param
    return Leading(fraction_ns)


def test_i1_i7_rounding_does_not_shorten_lease(leading: Leading) -> None:
    lease = leading.log.lease(ttl_ms=TTL_MS, cleanup=file("a"))
    granted_ns = leading.now_ns
    leading.pass_until_ns(granted_ns + lease.remaining_ms * NS_PER_MS - 1)
    assert leading.log.resource().state is ResourceState.LIVE, "a nanosecond before its time is over"
    assert leading.log.renew(lease.id).remaining_ms == (TTL_MS,)
    renewed_ns = leading.now_ns
    leading.pass_until_ns(renewed_ns + TTL_MS * NS_PER_MS - 1)
    assert leading.log.resource().state is ResourceState.LIVE
    leading.pass_until_ns(renewed_ns + (TTL_MS + 1) * NS_PER_MS)
    assert leading.log.resource().state is ResourceState.ORPHANED, "and a millisecond after it at the latest it ends"


def test_i1_i7_remaining_time_is_not_overstated(leading: Leading) -> None:
    asked = leading.log.acquiring(ttl_ms=TTL_MS, cleanup=file("a"), request_id="q")
    leading.log.one(asked)
    leading.pass_ns(600 * NS_PER_MS + NS_PER_MS // 3)
    seen = leading.log.machine.lease(asked.lease_id, leading.log.at_ms)
    assert seen is not None
    leading.pass_ns(seen.remaining_ms * NS_PER_MS - 1)
    assert leading.log.resource().state is ResourceState.LIVE


def test_i1_i7_rounding_does_not_shorten_session(leading: Leading) -> None:
    session = leading.log.session("ann", TTL_MS)
    leading.log.lease("r", "ann", session=session.id, cleanup=file("a"))
    leading.pass_ns(TTL_MS * NS_PER_MS - 1)
    leading.log.one(leading.log.heartbeat(session.id))
    renewed_ns = leading.now_ns
    leading.pass_until_ns(renewed_ns + TTL_MS * NS_PER_MS - 1)
    assert leading.log.machine.usage("default").leases == 1
    leading.pass_until_ns(renewed_ns + (TTL_MS + 1) * NS_PER_MS)
    assert leading.log.machine.usage("default").leases == 0


def test_i1_i7_rounding_does_not_shorten_grace(leading: Leading) -> None:
    log = leading.log
    log.release(log.lease(ttl_ms=TTL_MS, cleanup=file("a")).id)
    orphaned_ns = leading.now_ns
    leading.pass_until_ns(orphaned_ns + GRACE_MS * NS_PER_MS - 1)
    refused(log.one(log.claiming()), Reason.CLEANUP_NOT_DUE)
    assert log.machine.ready(10) == []
    leading.pass_until_ns(orphaned_ns + (GRACE_MS + 1) * NS_PER_MS)
    log.claim()


def test_i1_i7_rounding_keeps_full_grace_after_brake(leading: Leading) -> None:
    log = leading.log
    brake = BrakeSettings(enabled=True, holders_min=1, share=0.5)
    log.settings(cleanup=CleanupSettings(grace_ms_min=GRACE_MS), brake=brake)
    log.lease(ttl_ms=TTL_MS, cleanup=file("a"), renewed=True)
    leading.pass_ns(10_000 * NS_PER_MS)
    leading.pass_ns(10_000 * NS_PER_MS)
    log.settings(cleanup=CleanupSettings(grace_ms_min=GRACE_MS), brake=NO_BRAKE)
    released_ns = leading.now_ns
    leading.pass_until_ns(released_ns + GRACE_MS * NS_PER_MS - 1)
    refused(log.one(log.claiming()), Reason.CLEANUPS_PAUSED)
    assert log.machine.ready(10) == []
    leading.pass_until_ns(released_ns + (GRACE_MS + 1) * NS_PER_MS)
    log.claim()


def test_i5_rounding_does_not_shorten_claim(leading: Leading) -> None:
    log = leading.log
    log.release(log.lease(ttl_ms=TTL_MS, cleanup=file("a")).id)
    leading.pass_ns(GRACE_MS * NS_PER_MS * 2)
    log.claim(duration_ms=5_000)
    claimed_ns = leading.now_ns
    leading.pass_until_ns(claimed_ns + 5_000 * NS_PER_MS - 1)
    assert log.resource().state is ResourceState.CLAIMED
    leading.pass_until_ns(claimed_ns + 5_001 * NS_PER_MS)
    assert log.resource().state is ResourceState.DUE


def test_without_grace_an_orphan_is_due_at_once(leading: Leading) -> None:
    log = leading.log
    log.settings(cleanup=CleanupSettings(grace_ms_min=0))
    log.release(log.lease(ttl_ms=TTL_MS, cleanup=file("a")).id)
    log.claim()


def test_expiry_tick_is_one_ms_past_deadline(leading: Leading) -> None:
    leading.log.lease(ttl_ms=TTL_MS, cleanup=file("a"))
    assert leading.log.machine.next_deadline_ms() == leading.log.at_ms + TTL_MS + 1
