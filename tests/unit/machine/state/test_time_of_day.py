"""The time of day beside cluster time: it is shown where it is known, and never guessed."""

import pytest

from garbagetruck.cluster.api.translate import summarize_resource_status
from garbagetruck.cluster.gateway import ReadView
from garbagetruck.cluster.machine.records import EventType, Succession
from garbagetruck.cluster.machine.restoring import begin_incarnation
from tests.support.integrity import restored, state_of
from tests.support.machine_driver import MEMBER, MachineDriver, file

TWO = 1_798_160_400_000
"""A night, at two."""
HOUR_MS = 3_600_000


@pytest.fixture
def log() -> MachineDriver:
    """It is two at cluster time 1,000."""
    log = MachineDriver().begin()
    log.wall_ms = TWO
    log.many()
    return log


def hours(log: MachineDriver, kind: EventType) -> list[int]:
    return [log.machine.time_of_event(each) for each in log.events(kind)]


def test_one_time_note_suffices_while_clocks_agree(log: MachineDriver) -> None:
    for _ in range(100):
        log.pass_time(60_000)
    log.lease()
    assert hours(log, EventType.LEASE_ACQUIRED) == [TWO + 6_000_000]
    assert len(state_of(log.machine).time_notes) == 1


def test_time_before_first_note_is_unknown(log: MachineDriver) -> None:
    assert hours(log, EventType.LEADER_CHANGED) == [0]
    assert log.machine.time_of_day(900) == 0


def test_time_of_day_is_right_after_leaderless_hours(log: MachineDriver) -> None:
    """The epoch begins under the very stamp at which the last one ended."""
    log.pass_time(5_000)
    log.lease("before")
    ended_ms = log.at_ms
    log.wall_ms += 6 * HOUR_MS
    log.enter_epoch("n2")
    log.lease("after")
    assert hours(log, EventType.LEASE_ACQUIRED) == [TWO + 5_000, TWO + 5_000 + 6 * HOUR_MS]
    assert hours(log, EventType.LEADER_CHANGED)[-1] == TWO + 5_000 + 6 * HOUR_MS
    assert log.machine.time_of_day(ended_ms) == TWO + 5_000
    assert log.machine.time_of_day(ended_ms + 1_000) == TWO + 6_000 + 6 * HOUR_MS


def test_i7_wall_clock_jump_expires_no_lease(log: MachineDriver) -> None:
    lease = log.lease(ttl_ms=10_000)
    for years in (1, -1, 1):
        log.wall_ms += years * 365 * 24 * HOUR_MS
        log.pass_time(3_000)
    seen = log.machine.lease(lease.id, log.at_ms)
    assert seen is not None
    assert seen.remaining_ms == 1_000
    assert log.machine.time_of_day(log.at_ms) == log.wall_ms


def test_restore_keeps_past_times_of_day(log: MachineDriver) -> None:
    log.pass_time(5_000)
    log.lease("before")
    log.machine = restored(log.machine)
    assert hours(log, EventType.LEASE_ACQUIRED) == [TWO + 5_000]
    begin_incarnation(state_of(log.machine), Succession(2, (MEMBER,), source="a test"))
    assert hours(log, EventType.CLUSTER_RESTORED) == [0]
    log.wall_ms += HOUR_MS
    log.enter_epoch()
    assert hours(log, EventType.LEADER_CHANGED)[-1] == TWO + 5_000 + HOUR_MS
    assert hours(log, EventType.LEASE_ACQUIRED) == [TWO + 5_000]


def test_summary_counts_an_outage_in_what_was_long_ago(log: MachineDriver) -> None:
    log.pass_time(1_500)
    log.release(log.lease("orphan", cleanup=file("o")).id)
    log.release(log.lease("kept", cleanup=file("k")).id, keep=True)
    log.pass_time(100)
    log.wall_ms += 6 * HOUR_MS
    log.enter_epoch("n2")
    log.pass_time(1_000)
    view = ReadView(log.machine, log.at_ms, 0, 0)
    assert summarize_resource_status(log.machine.build_story("default", "orphan", log.at_ms), view).startswith(
        "an orphan for 6h,"
    )
    assert summarize_resource_status(log.machine.build_story("default", "kept", log.at_ms), view).startswith(
        "kept 6h ago"
    )
