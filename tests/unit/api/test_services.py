"""Sessions, resources, cleanups and namespaces, over a real server and a bare machine."""

from collections.abc import AsyncIterator

import grpc
from google.protobuf.message import Message

from garbagetruck.cluster.errors import NoLeader
from garbagetruck.cluster.gateway import Consistency
from garbagetruck.cluster.machine.records import ReportResult
from garbagetruck.cluster.machine.records.operations import ClaimCleanup, ReportCleanup
from garbagetruck.v1 import cleanup_pb2, cluster_pb2, header_pb2, lease_pb2, namespace_pb2, resource_pb2, session_pb2
from tests.support.orphans import FILE, claim, dead_letter, orphan
from tests.unit.api.callers import Caller, file
from tests.unit.api.stand import Stand, refusal
from tests.unit.api.statuses import NOT_FOUND, PRECONDITION


async def test_a_session_is_opened_renewed_read_and_closed(api: Stand) -> None:
    opened = await api.sessions.OpenSession(session_pb2.OpenSessionRequest(request_id="r", holder="h", ttl_ms=4_000))
    again = await api.sessions.OpenSession(session_pb2.OpenSessionRequest(request_id="r", holder="h", ttl_ms=4_000))
    session = opened.session
    assert again.session.id == session.id
    assert session.state == session_pb2.SESSION_STATE_ACTIVE
    await api.leases.Acquire(lease_pb2.AcquireRequest(resource="a", session_id=session.id))
    renewed = await api.sessions.RenewSession(session_pb2.RenewSessionRequest(session_id=session.id))
    assert renewed.remaining_ms == 4_000
    read = (await api.sessions.GetSession(session_pb2.GetSessionRequest(session_id=session.id))).session
    assert (read.holder, read.lease_count, read.ttl_ms) == ("h", 1, 4_000)
    closed = await api.sessions.CloseSession(session_pb2.CloseSessionRequest(session_id=session.id))
    assert closed.lease_count == 1
    read = (await api.sessions.GetSession(session_pb2.GetSessionRequest(session_id=session.id))).session
    assert read.state == session_pb2.SESSION_STATE_CLOSED
    told = await refusal(api.sessions.RenewSession(session_pb2.RenewSessionRequest(session_id=session.id)))
    assert (told.code, told.reason) == (PRECONDITION, "SESSION_ENDED")
    told = await refusal(api.sessions.GetSession(session_pb2.GetSessionRequest(session_id="unknown")))
    assert (told.code, told.reason) == (NOT_FOUND, "SESSION_NOT_FOUND")


async def test_ended_or_unknown_id_error_names_incarnation(api: Stand) -> None:
    session = (await api.sessions.OpenSession(session_pb2.OpenSessionRequest(holder="h", ttl_ms=1_000))).session
    lease = await api.leases.Acquire(lease_pb2.AcquireRequest(resource="a", session_id=session.id))
    api.gateway.apply(at_ms=9_000)
    for call in (
        api.sessions.RenewSession(session_pb2.RenewSessionRequest(session_id=session.id)),
        api.sessions.RenewSession(session_pb2.RenewSessionRequest(session_id="unknown")),
        api.sessions.RenewSession(session_pb2.RenewSessionRequest(namespace="unknown", session_id=session.id)),
        api.leases.Renew(lease_pb2.RenewRequest(lease_id=lease.lease.id)),
        api.leases.Release(lease_pb2.ReleaseRequest(lease_id="unknown")),
        api.leases.GetLease(lease_pb2.GetLeaseRequest(lease_id="unknown")),
    ):
        metadata = (await refusal(call)).info.metadata
        assert (metadata["cluster_id"], metadata["incarnation"]) == ("c-1", "1")
    told = await refusal(api.resources.GetResource(resource_pb2.GetResourceRequest(resource="unknown")))
    assert "incarnation" not in told.info.metadata
    assert lease.header.incarnation == 1


async def test_expired_session_reads_as_expired(api: Stand) -> None:
    session = (await api.sessions.OpenSession(session_pb2.OpenSessionRequest(holder="h", ttl_ms=1_000))).session
    api.gateway.apply(at_ms=9_000)
    read = (await api.sessions.GetSession(session_pb2.GetSessionRequest(session_id=session.id))).session
    assert (read.state, read.end_reason) == (session_pb2.SESSION_STATE_EXPIRED, "expired")


async def test_sessions_are_listed_and_kept_alive(api: Stand) -> None:
    ids = [
        (await api.sessions.OpenSession(session_pb2.OpenSessionRequest(holder=holder, ttl_ms=4_000))).session.id
        for holder in ("h", "g", "h")
    ]
    listed = await api.sessions.ListSessions(session_pb2.ListSessionsRequest(holder="h"))
    assert [session.id for session in listed.sessions] == [ids[0], ids[2]]

    async def requests() -> AsyncIterator[session_pb2.KeepSessionAliveRequest]:
        for sequence in range(1, 4):
            yield session_pb2.KeepSessionAliveRequest(sequence=sequence, session_ids=[*ids, "unknown"])

    answers = [answer async for answer in api.sessions.KeepSessionAlive(requests())]
    assert [answer.sequence for answer in answers] == [1, 2, 3]
    assert [list(answer.remaining_ms) for answer in answers] == [[4_000, 4_000, 4_000, 0]] * 3
    assert [error.index for error in answers[0].errors] == [3]


async def test_a_hold_keeps_a_resource_and_is_shown(api: Stand) -> None:
    await orphan(api)
    held = await api.resources.Hold(resource_pb2.HoldRequest(resource="uploads/42", hold_id="audit", reason="law"))
    assert held.hold_id == "audit"
    assert not api.gateway.machine.ready(10)
    shown = (await api.resources.GetResource(resource_pb2.GetResourceRequest(resource="uploads/42"))).resource
    assert [(hold.id, hold.reason) for hold in shown.holds] == [("audit", "law")]
    cleanup = (await api.cleanups.GetCleanup(cleanup_pb2.GetCleanupRequest(resource="uploads/42"))).cleanup
    assert (cleanup.state, cleanup.blocked_by) == (resource_pb2.RESOURCE_STATE_DUE, "hold")
    await api.resources.Unhold(resource_pb2.UnholdRequest(resource="uploads/42", hold_id="audit"))
    assert api.gateway.machine.ready(10)
    told = await refusal(api.resources.Unhold(resource_pb2.UnholdRequest(resource="uploads/42", hold_id="audit")))
    assert (told.code, told.reason) == (NOT_FOUND, "HOLD_NOT_FOUND")


async def test_i6_repeated_hold_without_id_applies_once(api: Stand) -> None:
    await orphan(api)
    request = resource_pb2.HoldRequest(request_id="r", resource="uploads/42", reason="law")
    first = await api.resources.Hold(request)
    second = await api.resources.Hold(request)
    assert (first.hold_id, first.revision) == (second.hold_id, second.revision)
    request.request_id = ""
    third = await api.resources.Hold(request)
    assert third.hold_id not in {"", first.hold_id}


async def test_resources_are_listed_by_state_prefix_and_label(api: Stand) -> None:
    await orphan(api, "uploads/1", "uploads/1")
    for name, label in (("uploads/2", "x"), ("thumbs/1", "x"), ("uploads/3", "y")):
        await api.leases.Acquire(
            lease_pb2.AcquireRequest(resource=name, holder="h", ttl_ms=60_000, labels={"k": label})
        )

    async def names(**fields: object) -> list[str]:
        answer = await api.resources.ListResources(resource_pb2.ListResourcesRequest(**fields))  # type: ignore[arg-type]
        return [resource.name for resource in answer.resources]

    assert await names() == ["uploads/1", "uploads/2", "thumbs/1", "uploads/3"]
    assert await names(name_prefix="uploads/", labels={"k": "x"}) == ["uploads/2"]
    assert await names(states=[resource_pb2.RESOURCE_STATE_DUE]) == ["uploads/1"]
    live_or_due = [resource_pb2.RESOURCE_STATE_DUE, resource_pb2.RESOURCE_STATE_LIVE]
    assert await names(states=live_or_due, name_prefix="uploads/") == ["uploads/1", "uploads/2", "uploads/3"]
    claimed_or_dead = [resource_pb2.RESOURCE_STATE_CLAIMED, resource_pb2.RESOURCE_STATE_DEAD_LETTER]
    assert await names(states=claimed_or_dead) == []


async def test_tombstone_keeps_claim_token(api: Stand) -> None:
    await orphan(api)
    claimed = claim(api)
    shown = (await api.resources.GetResource(resource_pb2.GetResourceRequest(resource="uploads/42"))).resource
    assert shown.claim.token == shown.fencing_token == claimed.token
    api.gateway.apply(ReportCleanup("default", "uploads/42", claimed.token, ReportResult.DONE))
    shown = (await api.resources.GetResource(resource_pb2.GetResourceRequest(resource="uploads/42"))).resource
    assert (shown.state, shown.fencing_token) == (resource_pb2.RESOURCE_STATE_CLEANED, claimed.token)
    told = await refusal(api.cleanups.GetCleanup(cleanup_pb2.GetCleanupRequest(resource="uploads/42")))
    assert (told.code, told.reason) == (NOT_FOUND, "RESOURCE_NOT_FOUND")


async def test_acquire_during_claim_gets_retry_delay(api: Stand) -> None:
    await orphan(api)
    claim(api)
    told = await refusal(api.leases.Acquire(lease_pb2.AcquireRequest(resource="uploads/42", holder="h", ttl_ms=1_000)))
    assert (told.code, told.reason) == (PRECONDITION, "RESOURCE_BEING_CLEANED")
    assert told.info.metadata["state"] == "claimed"
    assert told.retry is not None
    assert told.retry.retry_delay.ToMilliseconds() == 5_000


async def test_a_dead_letter_is_listed_retried_and_discarded(api: Stand) -> None:
    await orphan(api)
    told = await refusal(api.cleanups.Retry(cleanup_pb2.RetryRequest(resource="uploads/42")))
    assert (told.code, told.reason) == (PRECONDITION, "NOT_DEAD_LETTER")
    dead_letter(api)
    listed = await api.cleanups.ListCleanups(cleanup_pb2.ListCleanupsRequest(handler="file"))
    assert [(each.resource, each.last_error, each.attempts) for each in listed.cleanups] == [
        ("uploads/42", "disk on fire", 1)
    ]
    assert listed.cleanups[0].spec == FILE
    await api.cleanups.Retry(cleanup_pb2.RetryRequest(resource="uploads/42"))
    dead_letter(api)
    await api.cleanups.Discard(cleanup_pb2.DiscardRequest(resource="uploads/42", reason="gone by hand"))
    told = await refusal(api.cleanups.GetCleanup(cleanup_pb2.GetCleanupRequest(resource="uploads/42")))
    assert (told.code, told.reason) == (NOT_FOUND, "RESOURCE_NOT_FOUND")


async def test_cleanup_list_filters_by_state_and_handler(api: Stand) -> None:
    await orphan(api, "a", "a")
    await orphan(api, "b", "b")
    dead_letter(api, "a")
    await api.leases.Acquire(lease_pb2.AcquireRequest(resource="c", holder="h", ttl_ms=60_000, cleanup=FILE))

    async def names(*states: resource_pb2.ResourceState.ValueType, handler: str = "") -> list[str]:
        answer = await api.cleanups.ListCleanups(cleanup_pb2.ListCleanupsRequest(states=states, handler=handler))
        return [each.resource for each in answer.cleanups]

    assert await names() == ["a", "b"]
    assert await names(resource_pb2.RESOURCE_STATE_DUE) == ["b"]
    assert await names(resource_pb2.RESOURCE_STATE_DUE, resource_pb2.RESOURCE_STATE_DEAD_LETTER) == ["a", "b"]
    assert await names(handler="http") == []
    told = await refusal(api.cleanups.GetCleanup(cleanup_pb2.GetCleanupRequest(resource="c")))
    assert (told.code, told.reason) == (NOT_FOUND, "CLEANUP_NOT_FOUND")


async def test_pause_and_resume_one_or_all_namespaces(api: Stand) -> None:
    await orphan(api)
    told = await refusal(api.cleanups.Resume(cleanup_pb2.ResumeRequest()))
    assert (told.code, told.reason) == (PRECONDITION, "NOT_PAUSED")
    await api.cleanups.Pause(cleanup_pb2.PauseRequest(reason="look first"))
    shown = (await api.namespaces.Get(namespace_pb2.NamespaceServiceGetRequest())).namespace
    assert (shown.pause.paused, shown.pause.all_namespaces, shown.pause.reason) == (True, False, "look first")
    cleanup = (await api.cleanups.GetCleanup(cleanup_pb2.GetCleanupRequest(resource="uploads/42"))).cleanup
    assert cleanup.blocked_by == "paused"
    await api.cleanups.Resume(cleanup_pb2.ResumeRequest())
    assert api.gateway.machine.ready(10)
    await api.cleanups.Pause(cleanup_pb2.PauseRequest(all_namespaces=True, reason="all of it"))
    assert not api.gateway.machine.ready(10)
    status = (await api.cluster.GetStatus(cluster_pb2.GetStatusRequest())).status
    assert (status.cleanup.paused, status.cleanup.pause_reason) == (True, "all of it")
    await api.cleanups.Resume(cleanup_pb2.ResumeRequest(all_namespaces=True))
    assert api.gateway.machine.ready(10)


async def test_set_namespace_changes_only_given_fields(api: Stand) -> None:
    request = namespace_pb2.NamespaceServiceSetRequest(
        request_id="r",
        namespace="team",
        limits=namespace_pb2.NamespaceLimits(leases_max=5),
        brake=namespace_pb2.Brake(enabled=False),
    )
    first = await api.namespaces.Set(request)
    assert (await api.namespaces.Set(request)).revision == first.revision == 1
    await api.namespaces.Set(
        namespace_pb2.NamespaceServiceSetRequest(
            namespace="team", cleanup=namespace_pb2.CleanupSettings(attempts_max=3), revision=1
        )
    )
    shown = (await api.namespaces.Get(namespace_pb2.NamespaceServiceGetRequest(namespace="team"))).namespace
    assert (shown.limits.leases_max, shown.limits.sessions_max) == (5, 200_000)
    assert (shown.cleanup.attempts_max, shown.cleanup.grace_ms_min) == (3, 2_000)
    assert (shown.brake.enabled, shown.brake.holders_min) == (False, 3)
    assert shown.revision == 2
    told = await refusal(api.namespaces.Set(namespace_pb2.NamespaceServiceSetRequest(namespace="team", revision=1)))
    assert (told.code, told.reason) == (PRECONDITION, "NAMESPACE_CHANGED")


async def test_i6_repeated_namespace_set_applies_once(api: Stand) -> None:
    limits = namespace_pb2.NamespaceLimits(leases_max=5)
    mine = namespace_pb2.NamespaceServiceSetRequest(request_id="mine", namespace="team", limits=limits)
    cleanup = namespace_pb2.CleanupSettings(attempts_max=3)
    theirs = namespace_pb2.NamespaceServiceSetRequest(request_id="theirs", namespace="team", cleanup=cleanup)
    first = await api.namespaces.Set(mine)
    await api.namespaces.Set(theirs)
    assert (await api.namespaces.Set(mine)).revision == first.revision
    shown = (await api.namespaces.Get(namespace_pb2.NamespaceServiceGetRequest(namespace="team"))).namespace
    assert (shown.limits.leases_max, shown.cleanup.attempts_max) == (5, 3)


async def test_quota_error_names_limit(api: Stand) -> None:
    await api.namespaces.Set(
        namespace_pb2.NamespaceServiceSetRequest(limits=namespace_pb2.NamespaceLimits(leases_max=1))
    )
    await api.leases.Acquire(lease_pb2.AcquireRequest(resource="a", holder="h", ttl_ms=1_000))
    told = await refusal(api.leases.Acquire(lease_pb2.AcquireRequest(resource="b", holder="h", ttl_ms=1_000)))
    assert (told.code, told.reason) == (grpc.StatusCode.RESOURCE_EXHAUSTED, "QUOTA_EXCEEDED")
    assert dict(told.info.metadata) == {"limit": "leases_max", "value": "1", "advice": "namespace set"}


async def test_namespace_list_is_paged_and_shows_usage(api: Stand) -> None:
    for name in ("b", "a", "c"):
        await api.namespaces.Set(namespace_pb2.NamespaceServiceSetRequest(namespace=name))
    await orphan(api)
    first = await api.namespaces.List(namespace_pb2.NamespaceServiceListRequest(page_size=3))
    assert [namespace.name for namespace in first.namespaces] == ["a", "b", "c"]
    rest = await api.namespaces.List(
        namespace_pb2.NamespaceServiceListRequest(page_size=3, page_token=first.next_page_token)
    )
    (default,) = rest.namespaces
    assert (default.name, rest.next_page_token) == ("default", "")
    assert (default.usage.resources, default.usage.due, default.usage.leases) == (1, 1, 0)


async def test_unknown_namespace_triggers_linearizable_read(api: Stand) -> None:
    await api.namespaces.Set(namespace_pb2.NamespaceServiceSetRequest(namespace="new"))
    api.gateway.reads.clear()
    await api.leases.Acquire(lease_pb2.AcquireRequest(namespace="new", resource="a", holder="h", ttl_ms=1_000))
    assert api.gateway.reads == []  # a known one costs no question
    await refusal(
        api.leases.Acquire(lease_pb2.AcquireRequest(namespace="other", resource="a", holder="h", ttl_ms=1_000))
    )
    assert api.gateway.reads == [Consistency.LINEARIZABLE]


async def test_only_stale_reads_work_without_leader(api: Stand) -> None:
    api.gateway.leader_id = ""
    api.gateway.failure = NoLeader("no leader is known")
    requests: list[tuple[str, str, Message]] = [
        ("leases", "ListLeases", lease_pb2.ListLeasesRequest()),
        ("sessions", "ListSessions", session_pb2.ListSessionsRequest()),
        ("resources", "ListResources", resource_pb2.ListResourcesRequest()),
        ("cleanups", "ListCleanups", cleanup_pb2.ListCleanupsRequest()),
        ("namespaces", "List", namespace_pb2.NamespaceServiceListRequest()),
        ("cluster", "ListMembers", cluster_pb2.ListMembersRequest()),
    ]
    for service, method, request in requests:
        call = getattr(getattr(api, service), method)
        told = await refusal(call(request))
        assert (told.code, told.reason) == (grpc.StatusCode.UNAVAILABLE, "NO_LEADER")
        assert told.retry is not None
        setattr(request, "consistency", header_pb2.READ_CONSISTENCY_STALE)  # noqa: B010 - not of Message itself
        assert (await call(request)).header.age_ms == 12


async def test_several_cleanups_are_shown_in_order(api):
    caller, cleanups = Caller(api.channel, "h"), [file("a"), file("b")]
    lease = await caller.acquire("a", cleanups=cleanups, grace_ms=3_600_000)
    await caller("Release", lease_id=lease.id)
    await caller("Settle", resource="a", verdict="VERDICT_NOW", reason="why", actor="me")
    api.gateway.apply(at_ms=91_000)
    await caller("Settle", resource="a", verdict="VERDICT_DONE", reason="why", actor="me")
    (cleanup,) = (await caller("ListCleanups", target="file:/a")).cleanups
    assert [(each.target, each.done) for each in cleanup.steps] == [("file:/a", True), ("file:/b", False)]
    claim = ClaimCleanup("default", "a", cleanup.generation, cleanup.revision, "n1", 1_000, "")
    api.gateway.apply(claim)
    token = (await caller("GetCleanup", resource="a")).cleanup.claim.token
    api.gateway.apply(ReportCleanup("default", "a", token, ReportResult.DONE))
    assert "it is gone: file:/a; deleted file:/b" in (await caller("Explain", resource="a")).summary
    assert "ended 1m30s ago" in (await refusal(caller("Renew", lease_id=lease.id))).message


async def test_batch_item_can_be_repeated_alone(api):
    caller, item = Caller(api.channel), {"resource": "a", "holder": "h", "ttl_ms": 1_000, "request_id": "once"}
    (first,) = (await caller("BatchAcquire", items=[item])).results
    assert (await caller("Acquire", **item)).lease.id == first.lease.id


async def test_deleted_namespace_frees_quota(api):
    caller = Caller(api.channel)
    assert (await caller("SetLimits", namespaces_max=2)).header.feature_level == api.gateway.machine.level_used
    assert (await caller("GetStatus")).status.bounds.namespaces_max == 2
    await caller("Set", namespace="a")
    assert await caller.reason("Set", namespace="b") == "QUOTA_EXCEEDED"
    for _ in range(2):
        await caller("Delete", namespace="a", request_id="once")
    await caller("Set", namespace="b")
