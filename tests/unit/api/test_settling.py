"""Dead letters that are chosen and settled, and a look ahead that tells why, over a real server and a bare machine."""

from typing import Any

from garbagetruck.cluster.machine.records import CleanupSpec, Quarantine
from garbagetruck.cluster.machine.records.operations import AcquireLease, ReleaseLeases
from garbagetruck.v1 import cleanup_pb2, resource_pb2
from tests.support.orphans import claim, dead_letter, orphan
from tests.unit.api.stand import Stand, refusal
from tests.unit.api.statuses import PRECONDITION


async def dead_letters(api: Stand, **chosen: Any) -> list[cleanup_pb2.Cleanup]:
    states = [resource_pb2.RESOURCE_STATE_DEAD_LETTER]
    return list((await api.cleanups.ListCleanups(cleanup_pb2.ListCleanupsRequest(states=states, **chosen))).cleanups)


def settling(found: list[cleanup_pb2.Cleanup], **fields: Any) -> cleanup_pb2.BatchSettleRequest:
    """A verdict on cleanups as they were listed."""
    items = [
        cleanup_pb2.SettleItem(resource=each.resource, generation=each.generation, revision=each.revision)
        for each in found
    ]
    return cleanup_pb2.BatchSettleRequest(items=items, reason="why", actor="ann", **fields)


async def test_dead_letters_filter_by_name_error_age(api: Stand) -> None:
    for name in ("a/1", "a/2", "b/1"):
        await orphan(api, name, name)
        dead_letter(api, name)

    async def names(**chosen: Any) -> list[str]:
        return [each.resource for each in await dead_letters(api, **chosen)]

    assert await names() == ["a/1", "a/2", "b/1"]
    assert await names(name_prefix="a/") == ["a/1", "a/2"]
    assert await names(error_contains="ON FIRE", handler="file") == ["a/1", "a/2", "b/1"]
    assert await names(error_contains="flood") == []
    assert await names(orphaned_for_ms=2 * 2_001) == ["a/1", "a/2"]


async def test_i6_batch_settle_checks_each_listed_item(api: Stand) -> None:
    for name in ("a", "b", "c"):
        await orphan(api, name, name)
        dead_letter(api, name)
    found = await dead_letters(api)
    await api.cleanups.Retry(cleanup_pb2.RetryRequest(resource="b", actor="bob"))
    dead_letter(api, "b")  # again, for a reason that nobody has looked at
    await api.cleanups.Discard(cleanup_pb2.DiscardRequest(resource="c"))
    request = settling(found, verdict=cleanup_pb2.VERDICT_RETRY, request_id="q")
    for _ in range(2):
        answer = await api.cleanups.BatchSettle(request)
        assert answer.settled == 1
        assert [(each.index, each.status.code) for each in answer.errors] == [
            (1, PRECONDITION.value[0]),
            (2, 5),
        ]
    assert [each.resource for each in await dead_letters(api)] == ["b"]


async def test_settle_waits_for_running_attempt(api: Stand) -> None:
    await orphan(api)
    claim(api)
    request = cleanup_pb2.SettleRequest(
        resource="uploads/42", verdict=cleanup_pb2.VERDICT_DONE, reason="by hand", actor="ann"
    )
    assert (await api.cleanups.Settle(request)).waits
    (ahead,) = (await api.cleanups.Preview(cleanup_pb2.PreviewRequest(within_ms=3_600_000))).cleanups
    assert ahead.blocked_by == "finished"
    assert "ann gave its cleanup the verdict done (by hand)" in ahead.blocked_because
    api.gateway.apply(at_ms=api.gateway.clock_ms + 5_001)
    told = await api.resources.Explain(resource_pb2.ExplainRequest(resource="uploads/42"))
    assert told.summary == "settled by hand 0s ago (done, says ann: by hand); no handler finished the cleanup"
    told_of_none = await refusal(api.cleanups.Settle(cleanup_pb2.SettleRequest(resource="r", reason="x", actor="y")))
    assert told_of_none.bad_fields == ["verdict"]


async def test_preview_names_lasting_obstacles(api: Stand) -> None:
    await orphan(api, "dead", "dead")
    dead_letter(api, "dead")
    now_ms = api.gateway.clock_ms
    elsewhere = CleanupSpec("elsewhere", (), "elsewhere:/a")
    api.gateway.apply(
        AcquireLease(now_ms, "default", "", "lease-1", "nobody's", "h", 1_000, cleanup=elsewhere),
        ReleaseLeases(now_ms, "default", ("lease-1",)),
    )
    await orphan(api, "running", "running")
    claim(api, "running")
    answer = await api.cleanups.Preview(cleanup_pb2.PreviewRequest(within_ms=60_000))
    assert [(each.resource, each.blocked_by) for each in answer.cleanups] == [
        ("dead", "dead_letter"),
        ("nobody's", "unknown_handler"),
        ("running", ""),
    ]
    assert "disk on fire" in answer.cleanups[0].blocked_because


async def test_preview_accounts_for_quarantine(api: Stand) -> None:
    await orphan(api, "due", "due")
    state = api.gateway.machine._state
    state.quarantine = Quarantine(95_000, state.deadline_after_ms(95_000))
    answer = await api.cleanups.Preview(cleanup_pb2.PreviewRequest(within_ms=600_000))
    (ahead,) = answer.cleanups
    assert (ahead.blocked_by, ahead.due_in_ms) == ("", 95_001)
