"""Keeps, generations and acquires of unknown outcome, over a real server and a bare machine."""

import pytest

from garbagetruck.cluster.machine.records import ReportResult
from garbagetruck.cluster.machine.records.operations import ClaimCleanup, KeepCleanup, ReportCleanup
from garbagetruck.cluster.machine.state.tables import keep_table
from garbagetruck.v1 import cleanup_pb2, cleanup_spec_pb2, cluster_pb2, event_pb2, lease_pb2, resource_pb2, session_pb2
from tests.unit.api.stand import INVALID, refusal, upgrade


def file(path):
    return cleanup_spec_pb2.CleanupSpec(handler="file", parameters={"path": path})


def acquiring(name, *paths, **options):
    given = {"holder": "ann", "ttl_ms": 10_000, "cleanups": map(file, paths)} | options
    return lease_pb2.AcquireRequest(resource=name, **given)


async def acquire(api, name, *paths, **options):
    return (await api.leases.Acquire(acquiring(name, *paths, **options))).lease


async def use(api, name, *paths, keep=False, **options):
    lease = await acquire(api, name, *paths, **options)
    await api.leases.Release(lease_pb2.ReleaseRequest(lease_id=lease.id, keep_resource=keep))
    return lease


def end_step(api, name, result=None):
    """Do the executor's part: pass over a kept step, or claim and report."""
    gateway = api.gateway
    gateway.apply(at_ms=gateway.clock_ms + 2_001)
    seen = gateway.machine.resource("default", name)
    if result is None:
        gateway.apply(KeepCleanup("default", name, seen.generation, seen.revision, whole=False))
    else:
        gateway.apply(ClaimCleanup("default", name, seen.generation, seen.revision, "n1", 5_000, ""))
        gateway.apply(ReportCleanup("default", name, gateway.machine.resource("default", name).claim.token, result))


async def explain(api, name="r"):
    return await api.resources.Explain(resource_pb2.ExplainRequest(resource=name))


async def status_of(api):
    return (await api.cluster.GetStatus(cluster_pb2.GetStatusRequest())).status


async def test_explain_and_reacquire_report_keep(api):
    assert not (await use(api, "r", "a", keep=True)).kept
    told = await explain(api)
    assert told.kept
    assert told.summary.endswith(
        "temporary again with `lease acquire --unkeep`; its last use ended 0s ago: kept by ann"
    )
    assert (await acquire(api, "r", "a")).kept
    assert "it is not cleaned, because its target was kept before" in (await explain(api)).summary


async def test_keep_is_explained_after_events_expire(api):
    await use(api, "r", "a", keep=True)
    api.gateway.apply(at_ms=api.gateway.clock_ms + 8 * 86_400_000 + 1_000)
    api.gateway.machine._state.events.clear()
    assert (
        await explain(api)
    ).summary == "kept 8d ago, so it is not cleaned unless you make it temporary again with `lease acquire --unkeep`"


async def test_i13_kept_step_is_never_reported_deleted(api):
    await use(api, "first", "blob", keep=True)
    await use(api, "r", "row", "blob")
    end_step(api, "r", ReportResult.DONE)
    end_step(api, "r")
    told = await explain(api)
    last = told.history[-1]
    assert last.type == event_pb2.EVENT_TYPE_RESOURCE_FORGOTTEN
    assert not last.cleanup_outcome
    assert list(last.step_outcomes) == [event_pb2.CLEANUP_OUTCOME_DELETED, event_pb2.CLEANUP_OUTCOME_KEPT]
    assert "(its cleanups: deleted, kept)" in told.summary
    done = await api.cleanups.ListCleanups(cleanup_pb2.ListCleanupsRequest(states=["RESOURCE_STATE_CLEANED"]))
    assert [each.target for each in done.cleanups] == ["file:/row"]
    counts = (await status_of(api)).cleanup
    assert (counts.deleted, counts.kept) == (1, 1)


async def test_i13_a_kept_step_is_not_listed_as_done(api):
    await use(api, "first", "row", keep=True)
    await use(api, "r", "row", "blob")
    end_step(api, "r")
    [listed] = (await api.cleanups.ListCleanups(cleanup_pb2.ListCleanupsRequest())).cleanups
    assert [each.done for each in listed.steps] == [False, False]
    assert list(listed.step_outcomes) == [event_pb2.CLEANUP_OUTCOME_KEPT]


async def test_i13_deleted_then_gone_steps_report_deleted(api):
    await use(api, "r", "row", "blob")
    end_step(api, "r", ReportResult.DONE)
    end_step(api, "r", ReportResult.ALREADY_GONE)
    resource = (await explain(api)).resource
    assert resource.cleanup_outcome == event_pb2.CLEANUP_OUTCOME_DELETED
    assert resource.outcome_detail == "deleted file:/row; nothing was there: file:/blob"


async def test_orphan_containing_keep_is_shown_as_blocked(api):
    await use(api, "inner", "d/a", keep=True)
    assert (await use(api, "r", "d")).contains_kept
    api.gateway.apply(at_ms=api.gateway.clock_ms + 2_001)
    status = await status_of(api)
    assert (status.cleanup.contains_kept, [each.kind for each in status.cleanup.held_back]) == (1, ["contains_kept"])
    [listed] = (await api.cleanups.Preview(cleanup_pb2.PreviewRequest())).cleanups
    got = await api.cleanups.GetCleanup(cleanup_pb2.GetCleanupRequest(resource="r"))
    assert listed.blocked_by == got.cleanup.blocked_by == "contains_kept"
    assert "--unkeep" in (await explain(api)).summary


async def test_explain_says_hold_blocks_live_resource(api):
    await acquire(api, "r", "a")
    await api.resources.Hold(resource_pb2.HoldRequest(resource="r", hold_id="audit", reason="a lawsuit"))
    assert "it is not cleaned, because hold 'audit'" in (await explain(api)).summary


async def test_a_cleanup_that_may_keep_must_come_first(api):
    with api.untouched():
        told = await refusal(api.leases.Acquire(acquiring("r", "blob", "decides")))
    assert (told.code, told.bad_fields) == (INVALID, ["cleanups[1]"])
    await acquire(api, "r", "decides", "blob")


async def test_dot_segments_make_names_similar(api):
    await acquire(api, "./a.jpg")
    await acquire(api, "d/./b.jpg")
    assert (await acquire(api, "a.jpg")).similar_resource == "./a.jpg"
    assert not (await acquire(api, "../a.jpg")).similar_resource
    told = await refusal(api.leases.Acquire(acquiring("d/b.jpg", existing=True)))
    assert dict(told.info.metadata) == {"state": "unknown", "similar_resource": "d/./b.jpg"}


# -- The budget --------------------------------------------------------------------------------------------------------


async def test_status_warns_as_keep_budget_fills(api, monkeypatch):
    monkeypatch.setattr(keep_table, "KEEP_WEIGHT", 200_000)
    monkeypatch.setattr(keep_table, "KEEPS_PER_BLOCK_MAX", 1)
    await api.cluster.SetLimits(cluster_pb2.SetLimitsRequest(keeps_mib_max=1))
    warnings = []
    for number in range(6):
        await use(api, f"r{number}", f"a{number}", keep=True)
        api.gateway.apply(at_ms=api.gateway.clock_ms + 60_000)
        status = await status_of(api)
        warnings.append("".join(status.warnings))
    assert warnings[:3] == ["", "", ""]
    assert "is 76% full, and at this rate will cover only 5m" in warnings[3]
    assert "has forgotten 1 keep, and is complete only for the last 5m" in warnings[5]
    assert warnings[5].endswith("`namespace limits --keeps-mib-max 2`")
    assert status.healthy
    assert (status.keeps.count, status.keeps.forgotten, status.bounds.keeps_mib_max) == (5, 1, 1)


async def test_full_memory_with_long_reach_is_normal(api, monkeypatch):
    monkeypatch.setattr(keep_table, "KEEP_WEIGHT", 200_000)
    monkeypatch.setattr(keep_table, "KEEPS_PER_BLOCK_MAX", 1)
    await api.cluster.SetLimits(cluster_pb2.SetLimitsRequest(keeps_mib_max=1))
    for number in range(8):
        await use(api, f"r{number}", f"a{number}", keep=True)
        api.gateway.apply(at_ms=api.gateway.clock_ms + 11 * 3_600_000)
        status = await status_of(api)
        assert not status.warnings
    assert status.keeps.forgotten == 3


@pytest.mark.parametrize("feature_level", [7])
async def test_upgraded_cluster_warns_until_keep_budget_set(api):
    upgrade(api)
    status = await status_of(api)
    assert (status.healthy, status.keeps.remembered) == (True, False)
    assert status.warnings[0].endswith("`namespace limits --keeps-mib-max 64`")
    await api.cluster.SetLimits(cluster_pb2.SetLimitsRequest(keeps_mib_max=0))
    assert not (await status_of(api)).warnings


# -- Acquires of unknown outcome ---------------------------------------------------------------------------------------


async def test_i15_lease_is_released_by_acquire_request_id(api):
    session = (await api.sessions.OpenSession(session_pb2.OpenSessionRequest(holder="ann", ttl_ms=600_000))).session
    in_session = {"session_id": session.id, "ttl_ms": 0, "unique_request_id": True}
    wanted = await acquire(api, "r", "a", request_id="wanted", **in_session)
    item = lease_pb2.AcquireItem(resource="r", request_id="lost", **in_session)
    await api.leases.BatchAcquire(lease_pb2.BatchAcquireRequest(items=[item]))
    api.gateway.apply(at_ms=api.gateway.clock_ms + 300_000)
    request = lease_pb2.BatchReleaseRequest(
        session_id=session.id, acquire_request_ids=["never", "lost"], on_behalf=True
    )
    answer = await api.leases.BatchRelease(request)
    assert (answer.released, [each.index for each in answer.errors]) == (1, [0])
    assert api.gateway.machine.resource("default", "r").leases == (wanted.id,)


async def test_explain_of_a_name_that_keep_as_has_left(api):
    name = "/gt0aaaaaaaaaaaaa"
    lease = await acquire(api, name, name[1:])
    await api.leases.Release(lease_pb2.ReleaseRequest(lease_id=lease.id, moved_away=True, kept_as=True))
    assert (await explain(api, name)).summary.startswith("keep_as has moved it away")
    end_step(api, name, ReportResult.ALREADY_GONE)
    summary = (await explain(api, name)).summary
    assert "keep_as" in summary
    assert "nothing was there" not in summary
