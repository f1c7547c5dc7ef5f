"""Stories are kept once every member can read them, are bounded, and list the obstacles (I3)."""

import pytest

from garbagetruck.cluster.machine.reads.stories import Story
from garbagetruck.cluster.machine.records import (
    Bounds,
    BrakeSettings,
    CleanupSettings,
    EventType,
    ReportResult,
    Tombstone,
)
from garbagetruck.cluster.machine.records.features import Features
from garbagetruck.cluster.machine.records.operations import KeepChronicles
from garbagetruck.cluster.machine.state import state as chronicle
from tests.support import integrity
from tests.support.integrity import state_of
from tests.support.machine_driver import NO_BRAKE, MachineDriver, file

SETTINGS = CleanupSettings(grace_ms_min=1_000, attempts_max=2, retry_delay_ms_min=1_000, retry_delay_ms_max=8_000)


@pytest.fixture
def log() -> MachineDriver:
    return MachineDriver().begin(cleanup=SETTINGS)


def story(log: MachineDriver, name: str = "r") -> Story:
    found = log.machine.build_story(log.namespace, name, log.at_ms)
    assert found is not None
    return found


def kinds(log: MachineDriver) -> list[str]:
    return [each.kind for each in story(log).obstacles]


def told(log: MachineDriver, name: str = "r") -> list[EventType]:
    return [each.type for each in story(log, name).events]


def forget_the_ring(log: MachineDriver) -> None:
    """Let so much happen that only chronicles remember."""
    log.bounds(Bounds(events_max=3))
    for _ in range(3):
        log.release(log.lease("other").id)


def orphan(log: MachineDriver, name: str = "r") -> None:
    log.release(log.lease(name, cleanup=file(name)).id)
    log.outlast(1_000)


def cleaned(log: MachineDriver, name: str = "r") -> None:
    orphan(log, name)
    log.one(log.reporting(log.claim(name).token, name=name))


class TestObstacles:
    def test_each_state_names_its_obstacle(self, log: MachineDriver) -> None:
        lease = log.lease("r", "ann", 10_000, cleanup=file("a"))
        (obstacle,) = story(log).obstacles
        assert (obstacle.kind, obstacle.until_ms) == ("lease", log.at_ms + 10_000)
        log.release(lease.id)
        assert kinds(log) == ["grace"]
        assert story(log).obstacles[0].until_ms == log.resource("r").due_ms
        log.outlast(1_000)
        assert kinds(log) == []
        claim = log.claim("r", 5_000)
        assert kinds(log) == ["claim"]
        log.one(log.reporting(claim.token, ReportResult.FAILED, error="no such bucket"))
        (obstacle,) = story(log).obstacles
        assert (obstacle.kind, obstacle.until_ms) == ("backoff", log.resource("r").due_ms)
        assert "no such bucket" in obstacle.description
        log.advance(log.resource("r").due_ms - log.at_ms)
        log.one(log.reporting(log.claim("r").token, ReportResult.FAILED))
        assert kinds(log) == ["dead_letter"]

    def test_all_obstacles_are_listed(self, log: MachineDriver) -> None:
        orphan(log)
        log.one(log.holding("r"))
        log.one(log.pausing("default"))
        log.one(log.pausing())
        assert kinds(log) == ["hold", "paused", "paused"]

    def test_brake_is_listed_as_obstacle(self, log: MachineDriver) -> None:
        log.settings(cleanup=SETTINGS, brake=BrakeSettings(holders_min=3))
        for holder in ("ann", "bob", "cid"):
            log.lease("r", holder, 100, cleanup=file("r"), renewed=True)
        log.outlast(100)
        log.outlast(1_000)
        assert kinds(log) == ["brake"]

    def test_missing_cleanup_is_listed_as_obstacle(self, log: MachineDriver) -> None:
        log.lease("r")
        assert kinds(log) == ["no_cleanup", "lease"]


class TestWhatIsRemembered:
    def test_cleaned_story_outlives_event_ring(self, log: MachineDriver) -> None:
        cleaned(log)
        assert told(log) == [
            EventType.LEASE_ACQUIRED,
            EventType.LEASE_RELEASED,
            EventType.RESOURCE_ORPHANED,
            EventType.CLEANUP_DUE,
            EventType.CLEANUP_CLAIMED,
            EventType.CLEANUP_DONE,
        ]
        forget_the_ring(log)
        assert told(log) == [EventType.CLEANUP_DONE]
        assert isinstance(story(log).record, Tombstone)
        assert [each.end_reason for each in story(log).ended_leases] == ["released"]

    def test_failures_and_interventions_are_remembered(self, log: MachineDriver) -> None:
        orphan(log)
        log.one(log.holding("r"))
        log.one(log.unholding("r"))
        log.one(log.reporting(log.claim("r").token, ReportResult.FAILED_FOR_GOOD, error="disk on fire"))
        log.one(log.retrying("r"))
        forget_the_ring(log)
        assert told(log) == [
            EventType.HOLD_PLACED,
            EventType.HOLD_REMOVED,
            EventType.CLEANUP_DEAD_LETTER,
            EventType.CLEANUP_RETRIED,
        ]
        assert "disk on fire" in story(log).events[2].detail

    def test_forgotten_resource_keeps_story(self, log: MachineDriver) -> None:
        log.lease("r", cleanup=file("a"))
        log.one(log.forgetting("r", force=True))
        forget_the_ring(log)
        assert story(log).record is None
        assert story(log).events[-1].detail == "by operator: moved away"
        assert [each.end_reason for each in story(log).ended_leases] == ["resource_forgotten"]

    def test_new_generation_starts_empty_story(self, log: MachineDriver) -> None:
        cleaned(log)
        log.lease("r", "bob", cleanup=file("r"))
        assert told(log) == [EventType.LEASE_ACQUIRED]
        forget_the_ring(log)
        assert told(log) == []
        assert story(log).ended_leases == ()

    def test_unknown_resource_has_no_story(self, log: MachineDriver) -> None:
        assert log.machine.build_story("default", "never", log.at_ms) is None

    def test_uneventful_resource_stores_no_chronicle(self, log: MachineDriver) -> None:
        log.release(log.lease("r").id)
        log.lease("s", cleanup=file("s"))
        assert len(state_of(log.machine).chronicles) == 0

    def test_chronicles_keep_only_newest_entries(self, log: MachineDriver) -> None:
        log.bounds(Bounds(tombstones_max=2))
        for name in ("a", "b", "c"):
            cleaned(log, name)
        assert [key[1] for key in state_of(log.machine).chronicles] == ["b", "c"]
        log.lease("r")
        for number in range(chronicle.EVENTS_PER_CHRONICLE_MAX):
            log.one(log.holding("r", f"hold-{number}"))
            log.one(log.unholding("r", f"hold-{number}"))
        kept = state_of(log.machine).chronicles["default", "r"].events
        assert len(kept) == chronicle.EVENTS_PER_CHRONICLE_MAX
        assert kept[-1].detail == f"hold-{chronicle.EVENTS_PER_CHRONICLE_MAX - 1}"


class TestLevels:
    def test_i3_chronicles_start_at_first_level_4_entry(self) -> None:
        log = MachineDriver().begin(level=3, cleanup=SETTINGS)
        cleaned(log)
        assert len(state_of(log.machine).chronicles) == 0
        log.announce(Features.chronicles.level)
        cleaned(log, "s")
        assert len(state_of(log.machine).chronicles) == 0, "the level alone says nothing to whoever reads the log"
        log.one(KeepChronicles())
        assert log.machine.features.chronicles
        cleaned(log, "t")
        assert [key[1] for key in state_of(log.machine).chronicles] == ["t"]

    def test_i3_a_snapshot_has_the_stories(self, log: MachineDriver) -> None:
        cleaned(log)
        log.lease("s", cleanup=file("s"))
        log.one(log.holding("s"))
        copy = integrity.restored(log.machine)
        assert copy.digest() == log.machine.digest()
        assert copy.build_story("default", "r", log.at_ms) == story(log)
        assert copy.build_story("default", "s", log.at_ms) == story(log, "s")
        integrity.check(copy)


def test_forget_ends_leases_with_own_reason(log: MachineDriver) -> None:
    first, second = log.lease("r", "ann", cleanup=file("a")), log.lease("r", "bob")
    log.one(log.forgetting("r", force=True))
    for lease in (first, second):
        seen = log.machine.lease(lease.id, log.at_ms)
        assert seen is not None
        assert (seen.state.value, seen.end_reason) == ("released", "resource_forgotten")
    log.settings(cleanup=SETTINGS, brake=NO_BRAKE)
    log.outlast(60_000)
    assert log.machine.resource("default", "r") is None
    assert log.lease("other", cleanup=file("a")).id, "the target is free again"
    integrity.check(log.machine)


def test_forget_checks_generation(log: MachineDriver) -> None:
    generation = log.lease("r", cleanup=file("a")).fencing_token
    outcome = log.one(log.forgetting("r", generation=generation - 1, force=True))
    assert getattr(outcome, "field", None) == "generation"
    log.one(log.forgetting("r", generation=generation, force=True))
    assert log.machine.resource("default", "r") is None
