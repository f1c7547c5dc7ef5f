"""What `status` says of the holds and pauses that protect a place until it is recorded (I19)."""

from dataclasses import replace

import pytest

from garbagetruck.cluster.machine.records import CleanupSpec
from garbagetruck.cluster.machine.records.operations import AcquireLease, PauseCleanups, PlaceHold, SetNamespace
from garbagetruck.cluster.machine.records.outcomes import Refused
from garbagetruck.cluster.machine.references import stopgaps
from garbagetruck.v1 import cluster_pb2
from tests.unit.api.declared import PHOTOS, TARGET, declare, seeing
from tests.unit.api.stand import stand, upgrade

UNRECORDED = replace(PHOTOS, is_recorded=False)
HOLD = stopgaps.name_hold(TARGET)


@pytest.fixture
async def mixed():
    async with stand(level=12) as api:
        yield api


def apply(api, operation, *arguments, **fields):
    request_id = f"request-{api.gateway.machine.event_index}"
    (outcome,) = api.gateway.apply(operation(api.gateway.clock_ms, "default", request_id, *arguments, **fields))
    assert not isinstance(outcome, Refused), outcome


def shorten_grace(api, to_ms=0):
    now = api.gateway.machine.namespace("default")
    apply(api, SetNamespace, "operator", now.limits, now.cleanup, now.brake, scratch_grace_ms=to_ms)


def pause(api):
    revision = api.gateway.machine.namespace("default").revision + 1
    apply(api, PauseCleanups, stopgaps.ACTOR, stopgaps.describe_pause(revision))


async def status_of(api):
    return (await api.cluster.GetStatus(cluster_pb2.GetStatusRequest())).status


async def warnings_of(api):
    return "\n".join((await status_of(api)).warnings)


async def list_pauses(api):
    return [each for each in (await status_of(api)).cleanup.held_back if each.kind == "paused"]


def test_reason_begins_with_what_to_do():
    assert stopgaps.describe_pause(2).startswith("do not resume")
    assert "finish the upgrade" in stopgaps.describe_pause(2)


@pytest.mark.parametrize("case", ["own", "changed", "operator's", "declaring node is down"])
async def test_resuming_is_not_advised_while_the_place_is_unrecorded(mixed, case):
    if case != "declaring node is down":
        seeing(mixed, *[UNRECORDED] * 3)
    shorten_grace(mixed)
    pause(mixed)
    if case == "changed":
        shorten_grace(mixed, to_ms=1)
    if case == "operator's":
        apply(mixed, PauseCleanups, "operator", "mine")
    pauses = await list_pauses(mixed)
    assert {each.go_on for each in pauses} == {""}
    assert all("finish the upgrade" in each.description for each in pauses)
    assert "cleanup resume" not in await warnings_of(mixed)


@pytest.mark.parametrize("remedy", ["grace", "upgrade"])
async def test_resuming_is_advised_once_it_is_safe(mixed, remedy):
    seeing(mixed, *[UNRECORDED] * 3)
    pause(mixed)
    shorten_grace(mixed)
    if remedy == "grace":
        shorten_grace(mixed, to_ms=stopgaps.SAFE_GRACE_MS)
    else:
        upgrade(mixed)
        declare(mixed)
    pauses = await list_pauses(mixed)
    assert {each.go_on for each in pauses} == {"garbagetruck cleanup resume -n default"}
    assert not any("do not resume" in each.description for each in pauses)


async def test_pause_in_an_old_cluster_without_places_can_be_resumed(mixed):
    shorten_grace(mixed)
    apply(mixed, PauseCleanups, "operator", "mine")
    assert [each.go_on for each in await list_pauses(mixed)] == ["garbagetruck cleanup resume -n default"]


async def test_status_says_what_the_holds_do_not_protect(mixed):
    seeing(mixed, *[UNRECORDED] * 3)
    shorten_grace(mixed)
    said = await warnings_of(mixed)
    assert "nothing is deleted" not in said
    assert "only the holds of n1, n2, n3 protect its files" in said
    assert "too late in namespace default" in said
    pause(mixed)
    assert "namespace default" not in await warnings_of(mixed)


async def test_pause_that_is_not_provably_ours_is_left_to_the_operator(mixed):
    seeing(mixed, *[UNRECORDED] * 3)
    pause(mixed)
    shorten_grace(mixed)
    assert "does not end by itself, because the namespace has changed" in await warnings_of(mixed)


async def test_pause_without_a_declaration_is_left_to_the_operator(api):
    pause(api)
    assert "run `cleanup resume -n default`" in await warnings_of(api)


async def test_holds_that_outlive_their_declaration_are_shown_with_the_way_out(api):
    apply(api, AcquireLease, "lease", "a", "holder", 1_000, cleanup=CleanupSpec("file", (), f"{TARGET}/a"))
    apply(api, PlaceHold, stopgaps.ACTOR, "a", HOLD, stopgaps.HOLD_REASON)
    api.gateway.apply(at_ms=api.gateway.clock_ms + 60_000)

    async def list_ways_out():
        return [each.go_on for each in (await status_of(api)).cleanup.held_back if each.kind == "hold"]

    assert not (await status_of(api)).healthy
    assert await list_ways_out() == [f"garbagetruck resource unhold -n default --hold {HOLD}"]
    api.peers.unreachable.add("n3")
    assert await list_ways_out() == [""]
    seeing(api, *[UNRECORDED] * 3)
    assert await list_ways_out() == []
