"""What a grant for a part of the cluster reads from a list does not depend on the rows that it may not see."""

import base64

import pytest

from garbagetruck.cluster.api import history
from garbagetruck.cluster.machine import queries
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
    monkeypatch.setattr(queries, "SCANNED_ROWS_MAX", 3)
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
    root = Caller(api.channel, "root")
    for number in range(19):
        whose = "mine" if number % 5 == 4 else "secret" if number % 2 else "a-secret"
        name, holder = f"{whose}/{number}", f"{whose}-{number}"
        session = (await root("OpenSession", holder=holder, ttl_ms=60_000)).session
        await root.acquire(name, holder=holder, session_id=session.id, cleanup=file(name))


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
