"""A stored state may have holds and pauses that protected a place before it was recorded. An operator can end them."""

from garbagetruck.cluster.machine.records import CleanupSpec
from garbagetruck.cluster.machine.records.operations import AcquireLease, PauseCleanups, PlaceHold
from garbagetruck.cluster.machine.records.outcomes import Refused
from garbagetruck.cluster.machine.references import stopgaps
from tests.unit.api.callers import Caller
from tests.unit.api.declared import TARGET, declare

HOLD = "references-0123abcd"


def apply(api, operation, *arguments, **fields):
    request_id = f"request-{api.gateway.machine.event_index}"
    (outcome,) = api.gateway.apply(operation(api.gateway.clock_ms, "default", request_id, *arguments, **fields))
    assert not isinstance(outcome, Refused), outcome


async def test_stored_pause_for_a_place_can_be_resumed(api):
    machine, caller = api.gateway.machine, Caller(api.channel)
    apply(api, PauseCleanups, stopgaps.ACTOR, stopgaps.describe_pause(machine.namespace("default").revision + 1))
    (notice,) = (await caller("GetStatus")).status.cleanup.held_back
    assert notice.go_on == "garbagetruck cleanup resume -n default"
    assert "do not resume" not in notice.description

    await caller("Resume", namespace="default")
    assert not machine.namespace("default").paused


async def test_stored_hold_for_a_place_can_be_removed(api):
    apply(api, AcquireLease, "lease", "a", "holder", 1_000, cleanup=CleanupSpec("file", (), f"{TARGET}/a"))
    apply(api, PlaceHold, stopgaps.ACTOR, "a", HOLD, "rows may refer to this file")
    declare(api)
    await Caller(api.channel)("Unhold", resource="a", hold_id=HOLD)
    assert not api.gateway.machine.resource("default", "a").holds
