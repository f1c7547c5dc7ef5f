"""The leader proposes each default once, when it can be read and used, and keeps what an operator has set."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from msgspec.structs import replace

from garbagetruck.cluster.errors import NoQuorum
from garbagetruck.cluster.machine.records import FleetBrake, FleetSettings
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.machine.records.operations import (
    AcquireLease,
    AdoptLevel,
    BoundStories,
    Operation,
    RegisterMember,
    SetFleetBrake,
)
from garbagetruck.cluster.machine.records.outcomes import Outcome
from garbagetruck.cluster.replication.leadership import PAUSE_MS, STORIES_MS, BackgroundProposal, LeaderDefaults
from tests.unit.replication.rig import Rig, turns


class RecordingQueue:
    """Passes proposals on, or fails with `error`."""

    def __init__(self, rig: Rig) -> None:
        self.rig = rig
        self.error: Exception | None = None
        self.sent: list[Operation] = []

    async def submit(self, operations: Sequence[Operation], *, timeout_s: float) -> Sequence[Outcome]:
        self.sent += operations
        if self.error is not None:
            raise self.error
        return await self.rig.queue.submit(operations, timeout_s=timeout_s)


@asynccontextmanager
async def leading(*, error: Exception | None = None) -> AsyncIterator[tuple[Rig, RecordingQueue]]:
    """A leader, and its queue, which fails with `error`."""
    rig = Rig()
    queue = RecordingQueue(rig)
    queue.error = error
    defaults = LeaderDefaults(
        machine=rig.machine,
        leading=rig.leadership,
        queue=queue,
        clock=rig.clock,
        proposal=BackgroundProposal(monotonic_ns=rig.monotonic, on_fatal=rig.fatal.append),
    )
    rig.applier.add_listeners(defaults)
    await rig.start()
    await rig.lead()
    await rig.create()
    registrations = [RegisterMember(replace(each, feature_level=LEVEL_NEWEST)) for each in rig.machine.members()]
    await rig.queue.submit(registrations, timeout_s=1)
    await turns()
    try:
        yield rig, queue
    finally:
        await defaults.stop()
        await rig.stop()


async def hold(rig: Rig, holders: int) -> None:
    """Some time later, have so many holders."""
    rig.monotonic.advance_ms(PAUSE_MS)
    taken = [
        AcquireLease(0, "default", f"q{number}", f"lease-{number}", f"r{number}", f"h{number}", 60_000)
        for number in range(holders)
    ]
    await rig.queue.submit(taken, timeout_s=1)
    await turns()


def made_by(rig: Rig) -> FleetBrake:
    made = rig.machine.fleet_brake
    assert made is not None
    return made


async def test_default_story_age_yields_to_operator_value() -> None:
    async with leading() as (rig, _):
        await hold(rig, 1)
        assert rig.machine.stories_ms_max == STORIES_MS
        await rig.queue.submit((BoundStories(0, "", "ann", 30 * STORIES_MS),), timeout_s=1)
        await hold(rig, 1)
        assert rig.machine.stories_ms_max == 30 * STORIES_MS


async def test_fleet_brake_is_created_with_enough_holders() -> None:
    async with leading() as (rig, _):
        await hold(rig, 4)
        assert rig.machine.fleet_brake is None
        await hold(rig, 5)
        made = made_by(rig)
        assert (made.settings, made.revision) == (FleetSettings(), 1)
        await hold(rig, 9)
        assert made_by(rig) == made


async def test_operator_fleet_brake_settings_are_kept() -> None:
    async with leading() as (rig, _):
        settings = FleetSettings(enabled=False)
        await rig.queue.submit((SetFleetBrake(0, "", "ann", settings, ("enabled",)),), timeout_s=1)
        await hold(rig, 9)
        seen = made_by(rig)
        assert (seen.settings.enabled, seen.revision) == (False, 1)


async def test_failed_proposal_retries_after_delay() -> None:
    async with leading(error=NoQuorum("nobody answers")) as (rig, queue):
        assert [type(each) for each in queue.sent] == [AdoptLevel, BoundStories]
        queue.error = None
        await rig.queue.submit((AcquireLease(0, "default", "q", "l", "r", "h", 60_000),), timeout_s=1)
        await turns()
        assert [type(each) for each in queue.sent] == [AdoptLevel, BoundStories]
        await hold(rig, 1)
        assert rig.machine.level_used == LEVEL_NEWEST
        assert rig.fatal == []


async def test_a_bug_in_a_proposal_ends_the_node() -> None:
    bug = AssertionError("a bug")
    async with leading(error=bug) as (rig, _):
        assert rig.fatal == [bug]
        rig.fatal.clear()
