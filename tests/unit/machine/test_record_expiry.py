"""Records of ended things age out once the log sets a bound. An existing resource keeps its story (I3)."""

import pytest
from msgspec.structs import replace

from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import Bounds, EventType, ReportResult
from garbagetruck.cluster.machine.records.operations import BoundStories
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, Reason
from garbagetruck.cluster.machine.snapshots import capturing, loading
from tests.support import integrity
from tests.support.integrity import state_of
from tests.support.machine_driver import STORIES_MS, MachineDriver, accepted, file, refused

AGE_MS = 600_000
TABLES = ("ended_leases", "ended_sessions", "tombstones", "chronicles")


@pytest.fixture
def log() -> MachineDriver:
    return MachineDriver().begin()


def bounding(log: MachineDriver, age_ms: int = AGE_MS, *, first: bool = False) -> BoundStories:
    return BoundStories(log.at_ms, "", "ann", age_ms, first)


def cleaned(log: MachineDriver, name: str = "r") -> None:
    session = log.session("ann")
    log.lease(name, "ann", session=session.id, cleanup=file(name))
    log.one(log.closing(session.id))
    log.settle()
    log.one(log.reporting(log.claim(name).token, name=name))


def remembered(log: MachineDriver) -> list[int]:
    return [len(getattr(state_of(log.machine), name)) for name in TABLES]


def test_ended_records_expire_at_age_limit(log: MachineDriver) -> None:
    accepted(log.one(bounding(log)), Acknowledged)
    cleaned(log)
    log.advance(AGE_MS)
    assert remembered(log) == [1, 1, 1, 1]
    log.advance(1)
    assert remembered(log) == [0, 0, 0, 0]
    log.bounds(Bounds(events_max=1))
    log.lease("other")
    assert log.machine.build_story("default", "r", log.at_ms) is None
    integrity.check(log.machine)


def test_level_4_has_no_bound() -> None:
    log = MachineDriver().begin(level=4)
    refused(log.one(bounding(log)), Reason.FEATURE_NOT_ENABLED)
    cleaned(log)
    log.advance(365 * 86_400_000)
    assert remembered(log) == [1, 1, 1, 1]


def test_oldest_records_expire_in_bounded_batches(log: MachineDriver) -> None:
    log.bounds(replace(log.machine.bounds, expirations_per_batch_max=2))
    log.one(bounding(log))
    for name in ("a", "b", "c"):
        cleaned(log, name)
    log.outlast(AGE_MS)
    assert remembered(log) == [1, 1, 1, 1]
    assert [name for _, name in state_of(log.machine).chronicles] == ["c"]
    log.advance(0)
    assert remembered(log) == [0, 0, 0, 0]


def test_tracked_resource_keeps_story_past_limit(log: MachineDriver) -> None:
    log.one(bounding(log))
    log.release(log.lease("dead", cleanup=file("dead")).id)
    log.one(log.reporting(log.claim("dead").token, ReportResult.FAILED_FOR_GOOD, "dead", "disk on fire"))
    cleaned(log, "gone")
    log.outlast(2 * AGE_MS)
    for _ in range(3):
        log.advance(1)
    assert [name for _, name in state_of(log.machine).chronicles] == ["dead"]
    told = log.machine.build_story("default", "dead", log.at_ms)
    assert told is not None
    assert EventType.CLEANUP_DEAD_LETTER in [each.type for each in told.events]
    log.one(log.discarding("dead"))
    log.outlast(AGE_MS)
    assert remembered(log) == [0, 0, 0, 0]


def test_i9_ended_lease_is_remembered_for_its_ttl(log: MachineDriver) -> None:
    """A restore waits for the longest of these: the holder may not know yet that it ended."""
    log.one(bounding(log))
    log.release(log.lease("r", ttl_ms=3 * AGE_MS).id)
    log.outlast(AGE_MS)
    assert len(state_of(log.machine).ended_leases) == 1
    log.outlast(2 * AGE_MS)
    assert len(state_of(log.machine).ended_leases) == 0


def test_leader_default_keeps_operator_bound(log: MachineDriver) -> None:
    assert log.machine.stories_ms_max == STORIES_MS
    log.one(bounding(log))
    log.one(bounding(log, STORIES_MS, first=True))
    assert log.machine.stories_ms_max == AGE_MS
    assert [each.detail for each in log.events(EventType.STORIES_BOUNDED)] == ["age_ms=604800000", "age_ms=600000"]


def test_i3_the_bound_is_in_the_digest_and_in_snapshots(log: MachineDriver) -> None:
    digest = log.machine.digest()
    log.one(bounding(log))
    assert log.machine.digest() != digest
    cleaned(log)
    copy = Machine(loading.read(capturing.write(state_of(log.machine), 7, log.epoch))[1])
    assert (copy.stories_ms_max, copy.digest()) == (AGE_MS, log.machine.digest())


def test_i3_ended_lease_records_start_after_level_4() -> None:
    """Nodes of level 4 have the same digests and snapshots until then."""
    log = MachineDriver().begin(level=4)
    first = log.lease("r")
    log.advance(500)
    log.release(first.id)
    header, _ = loading.read(capturing.write(state_of(log.machine), 7, log.epoch), 4)
    assert header.format == 4
    log.upgrade()
    second = log.lease("r")
    log.advance(700)
    log.release(second.id)
    log.machine = integrity.restored(log.machine)
    seen = [log.machine.lease(each.id, log.at_ms) for each in (first, second)]
    assert [(each.created_ms, each.ended_ms) for each in seen if each is not None] == [
        (0, log.at_ms - 700),
        (log.at_ms - 700, log.at_ms),
    ]


def test_lease_shows_last_renewal_time(log: MachineDriver) -> None:
    alone, session = log.lease("r"), log.session("bob", 5_000)
    kept = log.lease("s", "bob", session=session.id)
    log.advance(1_000)
    log.renew(alone.id, ttl_ms=7_000)
    log.advance(1_000)
    log.one(log.heartbeat(session.id))
    log.advance(300)
    seen = [log.machine.lease(each.id, log.at_ms) for each in (alone, kept)]
    assert [log.at_ms - each.renewed_ms for each in seen if each is not None] == [1_300, 300]
    assert [log.at_ms - each.created_ms for each in seen if each is not None] == [2_300, 2_300]
