"""The brakes of the fleet and of handlers through the API: set, shown, and released with a reason."""

from dataclasses import replace as with_

from garbagetruck.cluster.machine.records.operations import OpenBreaker
from garbagetruck.v1 import cleanup_pb2, cluster_pb2, event_pb2
from tests.support.orphans import orphan
from tests.unit.api.stand import Stand, refusal
from tests.unit.api.statuses import PRECONDITION


async def shown(api: Stand) -> cluster_pb2.CleanupStatus:
    return (await api.cluster.GetStatus(cluster_pb2.GetStatusRequest())).status.cleanup


async def test_operator_sees_and_closes_open_breaker(api: Stand) -> None:
    await orphan(api)
    api.gateway.apply(OpenBreaker("file", "12 of 12 attempts failed", 5_000, 60_000))
    (breaker,) = (await shown(api)).breakers
    assert (breaker.handler, breaker.reason, breaker.trying) == ("file", "12 of 12 attempts failed", False)
    assert breaker.trial_ms > breaker.since_ms
    cleanup = (await api.cleanups.GetCleanup(cleanup_pb2.GetCleanupRequest(resource="uploads/42"))).cleanup
    assert cleanup.blocked_by == "breaker"
    await api.cleanups.CloseBreaker(cleanup_pb2.CloseBreakerRequest(handler="file", reason="the disk is back"))
    assert not (await shown(api)).breakers
    told = await refusal(api.cleanups.CloseBreaker(cleanup_pb2.CloseBreakerRequest(handler="file")))
    assert (told.code, told.reason) == (PRECONDITION, "NOT_PAUSED")


async def test_set_fleet_brake_changes_only_given_fields(api: Stand) -> None:
    assert (await shown(api)).fleet_brake.revision == 1, "the leader made it"
    first = await api.cleanups.SetFleetBrake(cleanup_pb2.SetFleetBrakeRequest(holders_min=7))
    second = await api.cleanups.SetFleetBrake(cleanup_pb2.SetFleetBrakeRequest(enabled=False))
    assert (first.revision, second.revision) == (2, 3)
    brake = (await shown(api)).fleet_brake
    assert (brake.enabled, brake.holders_min, brake.share, brake.engaged) == (False, 7, 0.5, False)


async def test_i6_repeated_set_fleet_brake_applies_once(api: Stand) -> None:
    request = cleanup_pb2.SetFleetBrakeRequest(request_id="r", share=0.25)
    assert [(await api.cleanups.SetFleetBrake(request)).revision for _ in range(2)] == [2, 2]


async def test_releasing_inactive_fleet_brake_is_refused(api: Stand) -> None:
    request = cleanup_pb2.ResumeRequest(all_namespaces=True, release_brake=True)
    assert (await refusal(api.cleanups.Resume(request))).reason == "NOT_PAUSED"


async def test_status_warns_of_unknown_handlers(api: Stand) -> None:
    api.peers.statuses["n1"] = with_(api.peers.statuses["n1"], unknown_handlers=(("elsewhere", 3),))
    status = (await api.cluster.GetStatus(cluster_pb2.GetStatusRequest())).status
    assert [(each.handler, each.waiting) for each in status.cleanup.unknown_handlers] == [("elsewhere", 3)]
    assert not status.healthy
    (warning,) = status.warnings
    assert "3 cleanups wait for the handler 'elsewhere', which n1, the leader, does not have" in warning


def test_proto_has_five_brake_event_types() -> None:
    names = {name for name in event_pb2.EventType.DESCRIPTOR.values_by_name if "BREAKER" in name or "FLEET" in name}
    assert len(names) == 5
