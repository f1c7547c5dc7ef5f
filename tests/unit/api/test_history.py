"""ListHistory, over a history in memory."""

import asyncio

import grpc
import pytest

from garbagetruck.cluster.api import pages
from garbagetruck.cluster.api.call import ApiLimits
from garbagetruck.cluster.errors import NoLeader
from garbagetruck.storage.errors import SchemaTooOld, StorageUnreachable
from garbagetruck.storage.history import Gap
from garbagetruck.v1 import history_pb2
from garbagetruck.v1.history_pb2 import ListHistoryRequest
from tests.support.history import INCARNATION, NOON_MS, Recorded, row
from tests.unit.api.callers import Caller, grant
from tests.unit.api.stand import closed, refusal, stand


@pytest.fixture
def recorded(api):
    return Recorded(api)


def ask(api, **fields):
    return api.cleanups.ListHistory(ListHistoryRequest(**fields))


def names(page):
    return [each.resource for each in page.rows]


async def test_unreported_counts_as_maybe_deleted(api, recorded):
    await recorded.add(row("a"), row("b", 1, outcome="unreported"), row("c", 2, outcome="kept"))
    assert names(await ask(api, outcomes=[history_pb2.HISTORY_OUTCOME_DELETED])) == ["b", "a"]
    assert names(await ask(api, outcomes=[history_pb2.HISTORY_OUTCOME_KEPT])) == ["c"]


async def test_unknown_outcome_is_listed_as_unspecified(api, recorded):
    await recorded.add(row("a", outcome="shredded"))
    assert [each.outcome for each in (await ask(api)).rows] == [history_pb2.HISTORY_OUTCOME_UNSPECIFIED]


async def test_last_page_reports_period_covered_by_all_pages(api, recorded):
    await recorded.add(row("expires"), row("a", 2_000), row("b", 3_000))
    first = await ask(api, page_size=1)
    await recorded.add(row("too new", 70_000), until_ms=80_000)
    await recorded.history.expire(INCARNATION, NOON_MS + 1_000)
    last = await ask(api, page_token=first.next_page_token)
    assert (names(first), names(last), last.next_page_token) == (["b"], ["a"], "")
    assert (last.history_since_wall_ms, last.history_until_wall_ms) == (NOON_MS + 1_000, NOON_MS + 60_000)


async def test_coverage_excludes_changes_during_search(api, recorded, monkeypatch):
    await recorded.add(row("expires"), row("a", 2_000))
    search = recorded.history.search

    async def overtaken(*arguments):
        await recorded.history.expire(INCARNATION, NOON_MS + 1_000)
        page = await search(*arguments)
        await recorded.add(row("too new", 70_000), until_ms=80_000)
        return page

    monkeypatch.setattr(recorded.history, "search", overtaken)
    page = await ask(api)
    assert names(page) == ["a"]
    assert (page.history_since_wall_ms, page.history_until_wall_ms) == (NOON_MS + 1_000, NOON_MS + 60_000)


async def test_only_gaps_in_the_period_are_named(api, recorded):
    await recorded.add(row("a"), gap=Gap(NOON_MS + 10, NOON_MS + 20, "lost"))
    for since, until, count in [(0, 9, 0), (0, 10, 1), (12, 15, 1), (20, 30, 1), (21, 30, 0)]:
        page = await ask(api, resource="other", since_wall_ms=NOON_MS + since, until_wall_ms=NOON_MS + until)
        assert len(page.gaps) == count, (since, until)


async def test_large_rows_are_cut_into_pages_without_loss(api, recorded, monkeypatch):
    monkeypatch.setattr(pages, "RESPONSE_BYTES_MAX", 2_500)
    await recorded.add(*(row(name, labels={"k": "v" * 1_000}) for name in "abc"))
    first = await ask(api)
    assert (names(first), names(await ask(api, page_token=first.next_page_token))) == (["c", "b"], ["a"])


async def test_grants_filter_rows(tmp_path):
    grants = grant("part", "viewer", ["default"], resources=["mine/"])
    async with stand(access=closed(tmp_path, grants)) as api:
        await Recorded(api).add(row("mine/1"), row("secret"), row("mine/2", namespace="secret"))
        caller = Caller(api.channel, "part")
        for fields in ({}, {"all_namespaces": True}, {"target": "files"}):
            page = await caller("ListHistory", **fields)
            assert (names(page), page.limited_by_grant) == (["mine/1"], True)
        assert not (await caller("ListHistory", resource="mine/1")).limited_by_grant
        assert await caller.reason("ListHistory", resource="secret") == "PERMISSION_DENIED"
        assert await caller.reason("ListHistory", namespace="secret") == "PERMISSION_DENIED"


async def test_history_needs_no_leader(api, recorded):
    await recorded.add(row("a"))
    api.gateway.failure = NoLeader("nobody leads")
    assert names(await ask(api)) == ["a"]


@pytest.mark.parametrize("method", ["extent", "search"])
@pytest.mark.parametrize(
    ("error", "reason"), [(StorageUnreachable("down"), "STORAGE_AWAY"), (SchemaTooOld(0, 1), "STORAGE_REFUSED")]
)
async def test_failing_storage_is_no_empty_list(api, recorded, monkeypatch, method, error, reason):
    async def fail(*_):
        raise error

    monkeypatch.setattr(recorded.history, method, fail)
    told = await refusal(ask(api))
    assert (told.reason, told.message) == (reason, f"the history cannot be read: {error}")


async def test_hanging_storage_ends_the_call(monkeypatch):
    async with stand(ApiLimits(timeout_ms=20)) as api:
        monkeypatch.setattr(Recorded(api).history, "search", lambda *_: asyncio.Event().wait())
        assert (await refusal(ask(api))).reason == "STORAGE_AWAY"


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"since_wall_ms": 2, "until_wall_ms": 1}, "since_wall_ms"),
        ({"outcomes": [0]}, "outcomes[0]"),
        ({"namespace": "default", "all_namespaces": True}, "namespace"),
        ({"page_token": pages.next_page_token(ListHistoryRequest(), "1 x")}, "page_token"),
        ({"page_token": pages.next_page_token(ListHistoryRequest(target="other"), "1 2 3")}, "page_token"),
    ],
)
async def test_filter_that_cannot_apply_is_refused(api, fields, field):
    told = await refusal(ask(api, **fields))
    assert (told.code, told.bad_fields) == (grpc.StatusCode.INVALID_ARGUMENT, [field])
