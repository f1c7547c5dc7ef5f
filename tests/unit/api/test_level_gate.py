"""While the cluster's feature level is too low, a node serves only what an operator needs to raise it."""

import asyncio

import pytest
from msgspec.structs import replace

from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.api.server import METHODS, SERVED_BELOW_LEVEL
from garbagetruck.cluster.machine.records.operations import RegisterMember
from garbagetruck.v1 import cleanup_pb2
from tests.unit.api.callers import Caller, file, grant
from tests.unit.api.stand import NODES, closed, refusal, stand

REASON = "the cluster is below feature level 13"


def close_gate(api):
    api.backend.reason_not_serving = lambda: REASON


async def test_other_methods_are_refused_before_a_lockout_is_noted(tmp_path):
    async with stand(access=closed(tmp_path, grant("app", "admin", holders=["*"], cleanups=["*"]))) as api:
        lease = await Caller(api.channel, "app").acquire("a", cleanup=file("a"))
        close_gate(api)
        stranger = Caller(api.channel)
        with api.untouched():
            told = await refusal(stranger("Renew", lease_id=lease.id))
            reasons = {await stranger.reason(name.partition(".")[2]) for name in METHODS.keys() - SERVED_BELOW_LEVEL}
        assert (told.code.name, told.message) == ("UNAVAILABLE", REASON)
        assert reasons == {told.reason}


async def test_console_is_refused_too(api):
    close_gate(api)
    with api.untouched(), pytest.raises(CallError, match=REASON):
        await api.server.invoke("CleanupService.Pause", cleanup_pb2.PauseRequest())


@pytest.mark.parametrize("feature_level", [1, 6, 12])
async def test_status_and_members_are_served(api):
    close_gate(api)
    api.gateway.apply(RegisterMember(replace(NODES[0], feature_level=14)))
    caller = Caller(api.channel)
    status = (await caller("GetStatus")).status
    assert (status.healthy, status.warnings[0]) == (False, REASON)
    assert not any("can do more" in each for each in status.warnings)
    assert [await caller.reason(name) for name in ("ListMembers", "WhoAmI")] == ["OK", "OK"]


async def test_lockouts_are_reported_only_once_the_node_serves(api):
    is_asked, is_reported = asyncio.Event(), asyncio.Event()

    def reason_not_serving():
        is_asked.set()
        return REASON

    async def report(_access):
        is_reported.set()

    api.backend.reason_not_serving, api.backend.signs.report_lockouts = reason_not_serving, report
    async with asyncio.TaskGroup() as group:
        reporting = group.create_task(api.server.report_lockouts())
        await is_asked.wait()
        assert not is_reported.is_set()
        api.backend.reason_not_serving = lambda: ""
        await is_reported.wait()
        reporting.cancel()
