"""Explaining, forgetting and previewing, over a real server and a bare machine."""

from garbagetruck.cluster.machine.records import CleanupSpec, ReportResult, Resource
from garbagetruck.cluster.machine.records.operations import AcquireLease, ClaimCleanup, ReleaseLeases, ReportCleanup
from garbagetruck.cluster.machine.records.outcomes import CleanupClaimed
from garbagetruck.v1 import cleanup_pb2, cleanup_spec_pb2, cluster_pb2, lease_pb2, resource_pb2
from tests.support.machine_driver import STORIES_MS
from tests.support.orphans import FILE, claim, orphan
from tests.unit.api.stand import Stand, refusal
from tests.unit.api.statuses import NOT_FOUND, PRECONDITION


async def test_explain_covers_resource_lifecycle(api: Stand) -> None:
    async def explained() -> resource_pb2.ExplainResponse:
        return await api.resources.Explain(resource_pb2.ExplainRequest(resource="uploads/42"))

    lease = (
        await api.leases.Acquire(
            lease_pb2.AcquireRequest(resource="uploads/42", holder="ann", ttl_ms=1_000, cleanup=FILE)
        )
    ).lease
    told = await explained()
    assert told.summary == "in use: 1 lease of ann; it is cleaned 2s after the last lease ends"
    assert [each.kind for each in told.obstacles] == ["lease"]
    assert [each.id for each in told.resource.leases] == [lease.id]
    await api.leases.Release(lease_pb2.ReleaseRequest(lease_id=lease.id))
    told = await explained()
    assert told.summary.startswith("an orphan for 0s, since the lease of ann was released; not cleaned yet because")
    assert [(each.holder, each.end_reason) for each in told.ended_leases] == [("ann", "released")]
    api.gateway.apply(at_ms=api.gateway.clock_ms + 2_001)
    token = claim(api).token
    assert (await explained()).summary.endswith("being cleaned by n1 (attempt 1)")
    api.gateway.apply(ReportCleanup("default", "uploads/42", token, ReportResult.DONE))
    told = await explained()
    assert told.summary == "deleted file:/uploads/42 0s ago, because the lease of ann was released"
    assert told.history[-1].detail == "attempt 1 by n1"
    told_of_other = await refusal(
        api.resources.Explain(resource_pb2.ExplainRequest(resource="uploads/42", generation=1 << 40))
    )
    assert (told_of_other.code, told_of_other.reason) == (NOT_FOUND, "RESOURCE_NOT_FOUND")
    nobody = await refusal(api.resources.Explain(resource_pb2.ExplainRequest(resource="never")))
    assert (nobody.code, nobody.reason) == (NOT_FOUND, "RESOURCE_NOT_FOUND")


async def test_explain_names_unknown_handler(api: Stand) -> None:
    """As a preview tells it: it does not wait for its turn."""
    now_ms = api.gateway.clock_ms
    api.gateway.apply(
        AcquireLease(now_ms, "default", "", "l", "r", "h", 1_000, cleanup=CleanupSpec("elsewhere", (), "elsewhere:/a")),
        ReleaseLeases(now_ms, "default", ("l",)),
    )
    api.gateway.apply(at_ms=now_ms + 2_001)
    told = await api.resources.Explain(resource_pb2.ExplainRequest(resource="r"))
    assert told.summary.endswith("not cleaned yet because this node has no handler 'elsewhere': is it configured?")
    assert [each.kind for each in told.obstacles] == ["unknown_handler"]


async def test_forgetting_leased_resource_needs_force(api: Stand) -> None:
    await api.leases.Acquire(lease_pb2.AcquireRequest(resource="r", holder="ann", ttl_ms=60_000, cleanup=FILE))
    told = await refusal(api.resources.Forget(resource_pb2.ForgetRequest(resource="r", reason="by hand")))
    assert (told.code, told.reason, told.bad_fields) == (PRECONDITION, "RESOURCE_IN_USE", ["force"])
    assert told.info.metadata["leases"] == "1"
    request = resource_pb2.ForgetRequest(resource="r", reason="by hand", force=True, request_id="q")
    await api.resources.Forget(request)
    await api.resources.Forget(request)  # I6: a repetition is no other forgetting
    told = await refusal(api.resources.GetResource(resource_pb2.GetResourceRequest(resource="r")))
    assert told.code is NOT_FOUND
    explained = await api.resources.Explain(resource_pb2.ExplainRequest(resource="r"))
    assert not explained.HasField("resource")
    assert explained.summary.startswith("no longer tracked for 0s (by an operator: by hand)")


async def test_preview_lists_due_and_blocked_cleanups(api: Stand) -> None:
    await orphan(api, "due", "due")
    await orphan(api, "held", "held")
    await api.resources.Hold(resource_pb2.HoldRequest(resource="held", reason="law"))
    lease = (
        await api.leases.Acquire(
            lease_pb2.AcquireRequest(
                resource="later",
                holder="h",
                ttl_ms=1_000,
                grace_ms=600_000,
                cleanup=cleanup_spec_pb2.CleanupSpec(handler="file", parameters={"path": "later"}),
            )
        )
    ).lease
    await api.leases.Release(lease_pb2.ReleaseRequest(lease_id=lease.id))

    async def coming(within_ms: int) -> list[tuple[str, str]]:
        answer = await api.cleanups.Preview(cleanup_pb2.PreviewRequest(within_ms=within_ms))
        return [(each.resource, each.blocked_by) for each in answer.cleanups]

    assert await coming(0) == [("due", ""), ("held", "hold")]
    assert await coming(600_001) == [("due", ""), ("held", "hold"), ("later", "")]
    await api.cleanups.Pause(cleanup_pb2.PauseRequest(reason="look"))
    assert await coming(600_001) == [("due", "paused"), ("held", "hold"), ("later", "paused")]
    told = await refusal(api.cleanups.Preview(cleanup_pb2.PreviewRequest(within_ms=-1)))
    assert told.bad_fields == ["within_ms"]


async def test_explain_shows_lease_timestamps(api: Stand) -> None:
    first = (await api.leases.Acquire(lease_pb2.AcquireRequest(resource="r", holder="ann", ttl_ms=9_000))).lease
    second = (await api.leases.Acquire(lease_pb2.AcquireRequest(resource="r", holder="bob", ttl_ms=9_000))).lease
    began_ms = api.gateway.clock_ms
    api.gateway.apply(at_ms=began_ms + 4_000)
    await api.leases.Renew(lease_pb2.RenewRequest(lease_id=first.id))
    await api.leases.Release(lease_pb2.ReleaseRequest(lease_id=second.id))
    told = await api.resources.Explain(resource_pb2.ExplainRequest(resource="r"))
    (held,), (ended,) = told.resource.leases, told.ended_leases
    assert (held.created_ms, held.renewed_ms) == (began_ms, began_ms + 4_000)
    assert (ended.created_ms, ended.ended_ms) == (began_ms, began_ms + 4_000)


async def test_embargoed_name_is_refused_with_delay(api: Stand) -> None:
    await orphan(api)
    seen = api.gateway.machine.resource("default", "uploads/42")
    assert isinstance(seen, Resource)
    asked = ClaimCleanup("default", "uploads/42", seen.generation, seen.revision, "n1", 1_000, "", 59_999)
    (claimed,) = api.gateway.apply(asked)
    assert isinstance(claimed, CleanupClaimed)
    api.gateway.apply(ReportCleanup("default", "uploads/42", claimed.token, ReportResult.DONE))
    told = await refusal(
        api.leases.Acquire(lease_pb2.AcquireRequest(resource="uploads/42", holder="ann", ttl_ms=1_000))
    )
    assert (told.code, told.reason) == (PRECONDITION, "RESOURCE_BEING_CLEANED")
    assert told.retry is not None
    assert told.retry.retry_delay.ToMilliseconds() == 61_000
    explained = await api.resources.Explain(resource_pb2.ExplainRequest(resource="uploads/42"))
    assert explained.embargo_until_ms == api.gateway.clock_ms + 61_000
    assert explained.summary.endswith("the name is blocked for 1m1s more, because a late deletion may still arrive")


async def test_operator_sets_story_retention(api: Stand) -> None:
    async def shown() -> int:
        return (await api.cluster.GetStatus(cluster_pb2.GetStatusRequest())).status.bounds.stories_ms_max

    assert await shown() == STORIES_MS
    request = resource_pb2.BoundStoriesRequest(age_ms=86_400_000, request_id="q")
    await api.resources.BoundStories(request)
    await api.resources.BoundStories(request)
    assert await shown() == 86_400_000
    told = await refusal(api.resources.BoundStories(resource_pb2.BoundStoriesRequest(age_ms=1)))
    assert told.bad_fields == ["age_ms"]
