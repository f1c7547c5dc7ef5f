"""What a grant for a part of the cluster reads from a list does not depend on the rows that it may not see."""

import base64

import pytest

from garbagetruck.cluster.api import history
from garbagetruck.cluster.machine.reads import pages
from tests.support.history import Recorded, row
from tests.unit.api.callers import Caller, file, grant
from tests.unit.api.stand import closed, stand

GRANTS = (
    grant("root", "admin", holders=["*"], cleanups=["*"])
    + grant("tenant", "viewer", ["default"])
    + grant("part", "viewer", ["default"], resources=["mine/"])
    + grant("mine", "client", ["default"], resources=["none/"], holders=["mine*"])
)


@pytest.fixture
async def api(tmp_path, monkeypatch):
    monkeypatch.setattr(pages, "SCANNED_ROWS_MAX", 3)
    async with stand(access=closed(tmp_path, GRANTS)) as built:
        yield built


async def pages_of(caller, method, **fields):
    """The number of rows on each page."""
    sizes, token = [], ""
    while token or not sizes:
        page = await caller(method, page_token=token, **fields)
        sizes.append(len(getattr(page, page.DESCRIPTOR.fields_by_number[2].name)))
        token = page.next_page_token
        assert b"secret" not in base64.urlsafe_b64decode(token + "==")
    return sizes


async def fill(api):
    """Three names of the caller's, with four of others' before and after each. Each has a session and a lease."""
    root, names = Caller(api.channel, "root"), []
    for number in range(19):
        whose = "mine" if number % 5 == 4 else "secret" if number % 2 else "a-secret"
        name, holder = f"{whose}/{number}", f"{whose}-{number}"
        session = (await root("OpenSession", holder=holder, ttl_ms=60_000)).session
        await root.acquire(name, holder=holder, session_id=session.id, cleanup=file(name))
        names.append(name)
    return names


@pytest.mark.parametrize("who", ["tenant", "part"])
async def test_history_shows_no_trace_of_others(api, who):
    hidden = {"namespace": "other"} if who == "tenant" else {}
    others = [row(f"secret/{number}", number, **hidden) for number in range(20)]
    await Recorded(api).add(*others, row("mine/1", 5), row("mine/2", 10))
    caller = Caller(api.channel, who)
    for filters in {"target": "secret"}, {"target": "absent"}, {"name_prefix": "secret/"}, {"resource": "secret/7"}:
        assert await pages_of(caller, "ListHistory", all_namespaces=True, page_size=1, **filters) == [0], filters
    for scope in {}, {"all_namespaces": True}:
        assert await pages_of(caller, "ListHistory", page_size=1, **scope) == [1, 1]
        assert await pages_of(caller, "ListHistory", page_size=2, **scope) == [2]


async def test_long_history_is_searched_in_several_calls(api, monkeypatch):
    monkeypatch.setattr(history, "SEARCH_SHARE", 0)
    await Recorded(api).add(row("mine/1"), *(row(f"secret/{number}", number) for number in range(20)))
    caller = Caller(api.channel, "part")
    found, absent = [await pages_of(caller, "ListHistory", page_size=1, target=each) for each in ("files", "absent")]
    assert (sum(found), len(found)) == (1, len(absent))
    assert len(found) > 1


async def test_events_show_no_trace_of_others(api):
    await fill(api)
    caller = Caller(api.channel, "part")
    assert await pages_of(caller, "ListEvents", all_namespaces=True, resource="secret/1") == [0]
    (count,) = await pages_of(caller, "ListEvents")
    assert await pages_of(caller, "ListEvents", page_size=1) == [1] * count
    assert count >= 3


@pytest.mark.parametrize(
    ("who", "method", "fields"),
    [
        ("part", "ListResources", {}),
        ("part", "ListResources", {"search": "mine", "with_leases": True}),
        ("part", "ListLeases", {}),
        ("mine", "ListLeases", {}),
        ("mine", "ListSessions", {}),
        ("mine", "ListHolders", {}),
    ],
)
async def test_lists_show_no_trace_of_others(api, who, method, fields):
    await fill(api)
    for size, sizes in (1, [1, 1, 1]), (2, [2, 1]), (3, [3]):
        assert await pages_of(Caller(api.channel, who), method, page_size=size, **fields) == sizes


async def test_search_counts_only_own_rows_once(api):
    await fill(api)
    caller = Caller(api.channel, "part")
    first = await caller("ListResources", search="mine", page_size=2)
    last = await caller("ListResources", search="mine", page_token=first.next_page_token)
    assert (first.searched, last.searched) == (2, 1)


@pytest.mark.parametrize(
    ("method", "fields"),
    [
        ("Preview", {"within_ms": 3_600_000}),
        ("ListCleanups", {"states": ["RESOURCE_STATE_ORPHANED", "RESOURCE_STATE_DUE"]}),
        ("ListCleanups", {"states": ["RESOURCE_STATE_ORPHANED", "RESOURCE_STATE_DUE"], "all_namespaces": True}),
    ],
)
async def test_cleanups_show_no_trace_of_others(api, method, fields):
    await fill(api)
    api.gateway.apply(at_ms=120_000)
    assert await pages_of(Caller(api.channel, "part"), method, page_size=1, **fields) == [1, 1, 1]


async def test_record_of_deletions_shows_no_trace_of_others(api):
    names = await fill(api)
    for hour in 1, 2:
        api.gateway.apply(at_ms=hour * 3_600_000)
    root = Caller(api.channel, "root")
    for name in names:
        await root("Settle", resource=name, verdict="VERDICT_DONE", reason="by hand")
    done = {"states": ["RESOURCE_STATE_CLEANED"], "page_size": 1}
    assert await pages_of(Caller(api.channel, "part"), "ListCleanups", **done) == [1, 1, 1]


async def test_storage_gets_the_grant(api, monkeypatch):
    recorded, found = Recorded(api), []
    await recorded.add(row("mine/1"), row("secret"), row("mine/2", namespace="other"))
    search = recorded.history.search

    async def noting(*arguments):
        page = await search(*arguments)
        found.extend(each.resource for each in page.rows)
        return page

    monkeypatch.setattr(recorded.history, "search", noting)
    await Caller(api.channel, "part")("ListHistory", all_namespaces=True)
    assert found == ["mine/1"]
