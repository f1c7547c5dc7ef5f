"""The console searches the history, says what the answer covers, and names a temporary thing once."""

import asyncio
import re
from urllib.parse import quote, urlencode

import pytest

from garbagetruck.cluster.machine.records import ReportResult
from garbagetruck.cluster.machine.records.operations import ReportCleanup
from garbagetruck.cluster.observe.console import history
from garbagetruck.storage.errors import StorageDamaged
from garbagetruck.storage.history import Gap
from garbagetruck.v1 import lease_pb2
from tests.support.console import GRANTS, HOSTILE, MARKUP, TOKENS
from tests.support.history import NOON_MS, Recorded, row
from tests.support.orphans import FILE, claim, orphan
from tests.unit.api.stand import closed
from tests.unit.cli.running import fields, output_of
from tests.unit.observe.site import served

DRAWN = "gt0abcdefghijklm.pdf"


@pytest.fixture
def recorded(site):
    return Recorded(site.api)


def names(page):
    return [each.rpartition("/")[2] for each in page.links("/r/")]


def delete(site, name):
    site.api.gateway.apply(ReportCleanup("default", name, claim(site.api, name).token, ReportResult.DONE, "", 0))


@pytest.mark.parametrize("path", ["/", "/history", "/resources?q=files"])
async def test_row_shows_holder_cause_and_size(site, recorded, path):
    why = {"cause": "erased", "actor": "ann", "reason": "ticket 4711"}
    await recorded.add(row("a", last_holder="web-1", removed_bytes=2_048, **why), row("b", 1_000))
    text = (await site.get(path)).text
    assert "2020-01-01 12:00:00 web-1 erased by ann ticket 4711 2.0 KiB deleted" in text
    assert "2020-01-01 12:00:01 unknown unknown deleted" in text


async def test_filters(site, recorded):
    await recorded.add(row("a"), row("ab", 10_500), row("dir", 20_000), row("x", 30_000, namespace="gone"))
    for query, expected in (
        ({}, ["x", "dir", "ab", "a"]),
        ({"ns": "default", "prefix": "a"}, ["ab", "a"]),
        ({"resource": "a"}, ["a"]),
        ({"target": " /files/dir/within.txt "}, ["dir"]),
        ({"since": "2020-01-01 12:00:10", "until": "2020-01-01 12:00:10 UTC"}, ["ab"]),
        ({"since": "2020-01-01T13:00:15+01:00", "until": "2020-01-01"}, ["x", "dir"]),
        ({"until": "20200101"}, ["x", "dir", "ab", "a"]),
        ({"since": "2 days ago"}, []),
    ):
        assert names(await site.get(f"/history?{urlencode(query)}")) == expected, query


async def test_links_fix_a_relative_period_and_keep_the_filters(site, recorded):
    await recorded.add(row("other"), *(row(f"r{number}", number) for number in range(120)))
    first = await site.get("/history?prefix=r&since=5000+weeks&until=1h")
    (following,) = first.links("after=")
    assert re.fullmatch(r"/history\?prefix=r&since=1970-[^&]+&until=20[^&]+&after=.+", following)
    second = await site.get(following)
    assert names(first) + names(second) == [f"r{number}" for number in reversed(range(120))]
    assert (second.links("after="), "data-live" in first.body) == ([], False)


async def test_i13_empty_answer_shows_reach_and_gaps(site, recorded):
    await recorded.add(row("a", 500), until_ms=60_500, gap=Gap(NOON_MS + 1_500, NOON_MS + 2_500, "lost"))
    for path in "/history?target=b", "/resources?q=b":
        text = (await site.get(path)).text
        assert "reaches from 2020-01-01 12:00:01 to 2020-01-01 12:01:00" in text
        assert "may lack cleanups from 2020-01-01 12:00:01 to 2020-01-01 12:00:03: lost" in text


async def test_i13_empty_answer_tells_how_to_find_a_file_of_a_worker(site, recorded):
    await recorded.add(row("a"))
    assert "search for its path within the worker's root" in (await site.get("/history?target=/scratch/x")).text


async def test_i13_partial_search_does_not_say_that_nothing_matches(site, recorded, monkeypatch):
    monkeypatch.setattr(history, "SEARCH_S_MAX", 1e-9)
    await recorded.add(row("wanted"), *(row(f"r{number}", 1) for number in range(1_100)))
    page = await site.get("/history?target=wanted")
    assert ("has not looked at everything" in page.text, "matches." in page.text, names(page)) == (True, False, [])
    while page.links("after="):
        page = await site.get(page.links("after=")[0])
    assert names(page) == ["wanted"]
    monkeypatch.setattr(history, "GLANCE_S_MAX", 1e-9)
    assert (await site.get("/r/default/wanted")).status == 200, "its row must not lead to 'not found'"


@pytest.mark.parametrize(
    ("query", "said"),
    [
        ("since=3+months", "Since: '3 months' is not a time; write it as in 2h (ago)"),
        ("until=9999-12-31T23:59-23:00", "Until: '9999-12-31T23:59-23:00' is not a time"),
        ("since=2026-12-29%2B01:00", "Since: '2026-12-29+01:00' is not a time"),
        ("until=today-05:00", "Until: 'today-05:00' is not a time"),
        ("until=1M", "may mean months or minutes"),
        ("since=1h&until=2h", "swap them"),
        ("ns=typo", "Namespace: no namespace 'typo'"),
        ("ns=a:b", "Namespace: "),
        ("prefix=" + "x" * 1_025, "Name begins with: "),
        ("target=" + "x" * 4_097, "Path contains: "),
        ("after=x", "The link to this page: "),
        ("later=x", "The link to this page: "),
    ],
    ids=range(12),
)
@pytest.mark.usefixtures("recorded")
async def test_bad_input_names_its_field_and_keeps_the_form(site, query, said):
    page = await site.get(f"/history?{query}")
    assert (page.status, said in page.text, page.links("/history", "action")) == (400, True, ["/history"]), page.text


async def test_without_storage_the_recent_record_is_searched(site, monkeypatch):
    monkeypatch.setattr(history, "ROWS_MAX", 2)
    for name in "abc":
        await orphan(site.api, name, name)
        delete(site, name)
    first = await site.get("/history?since=2000-01-01")
    assert ("has no storage" in first.text, "are not on record" in first.text) == (True, True)
    assert names(first) + names(await site.get(first.links("later=")[0])) == ["a", "b", "c"]
    assert [names(await site.get(path)) for path in ("/", "/history")] == [["c", "b", "a"], ["c", "b"]]


async def test_unreadable_history_is_not_called_empty(site, recorded, monkeypatch):
    async def damaged():
        raise StorageDamaged("bad line")

    await orphan(site.api, "a", "a")
    delete(site, "a")
    assert "has recorded nothing yet" in (await site.get("/history")).text
    monkeypatch.setattr(recorded.history, "extent", damaged)
    page = await site.get("/history")
    assert ("history cannot be read: bad line" in page.text, names(page)) == (True, ["a"])
    monkeypatch.setattr(recorded.history, "extent", asyncio.Event().wait)
    monkeypatch.setattr(history, "ANSWER_WAIT_S", 0.01)
    page = await site.get("/")
    assert ("history gave no answer" in page.text, names(page)) == (True, ["a"])


async def test_i13_page_of_a_name_shows_no_ending_of_its_earlier_use(site, recorded):
    site.api.gateway.apply(at_ms=site.api.gateway.clock_ms + 1, unix_ms=NOON_MS + 30_000)
    site.wait(1)
    await site.lease("a", release=True)
    site.wait(2_001)
    delete(site, "a")
    await recorded.add(row("a", 32_002, generation=site.resource("a").generation, removed_bytes=7))
    assert "Freed" in (await site.get("/r/default/a")).text
    site.wait(1_000)
    lease = await site.lease("a")
    await site.api.leases.Release(lease_pb2.ReleaseRequest(lease_id=lease.id, keep_resource=True))
    text = (await site.get("/r/default/a")).text
    assert ("a kept in namespace" in text, "Freed" in text) == (True, False)


async def test_tenant_sees_only_its_rows(tmp_path):
    async with served(closed(tmp_path, GRANTS)) as site:
        await Recorded(site.api).add(row("uploads/1"), row("secret/2"), row("uploads/3", namespace="secret"))
        await site.post("/login", {"token": TOKENS["operator"]})
        for path in "/history", "/history?target=files", "/resources?q=files":
            page = await site.get(path)
            assert (names(page), "your grant does not cover" in page.text) == (["1"], True)
        assert site.status().access.refusals == ()
        for path in "/history?ns=secret", "/r/default/secret/2", "/r/secret/uploads/3":
            assert (await site.get(path)).status == 403


@pytest.mark.parametrize("namespace", ["default", "gone"])
@pytest.mark.parametrize("name", HOSTILE, ids=range(len(HOSTILE)))
async def test_row_of_a_forgotten_name_leads_to_its_history(site, recorded, namespace, name):
    texts = dict.fromkeys(("last_holder", "actor", "reason", "handler"), MARKUP + "\u202e")
    await recorded.add(row(name, namespace=namespace, **texts), gap=Gap(NOON_MS, NOON_MS + 1, MARKUP))
    for page in await site.follow("/history", "/r/"), await site.get(f"/history?since={quote(MARKUP)}"):
        assert "\u202e" not in page.text
        assert not [each for each in page.tags if each["tag"] == "marquee" or "onstart" in each]
    assert len((await site.follow("/history", "/r/")).links("/r/")) == 1


@pytest.mark.parametrize("name", [f"/up/{DRAWN}", f"granted/{DRAWN}"])
async def test_temporary_path_is_shown_once(site, name):
    async def counts(*paths):
        return [(await site.get(path)).text.count(DRAWN) for path in paths]

    await site.lease(name, f"up/{DRAWN}", holder="temp@web-1", release=True)
    assert await counts("/resources", "/cleanups", "/cleanups?view=coming") == [1, 1, 1]
    assert re.search(r"/up/.*temp@web-1", (await site.get("/cleanups")).text)
    site.wait(2_001)
    delete(site, name)
    assert await counts("/", "/history", "/events?type=cleanup+done") == [1, 1, 1]
    await Recorded(site.api).add(row(name, target=f"file:/up/{DRAWN}"))
    assert await counts("/", "/history") == [1, 1]


@pytest.mark.parametrize("path", ["/", "/history", "/resources?q=files"])
async def test_row_shows_the_program(site, recorded, path):
    await recorded.add(row("a", last_holder="temp@web-1", labels={"program": "ann:resize.py"}))
    assert "temp@web-1 program=ann:resize.py" in (await site.get(path)).text


async def test_program_has_its_own_line_until_after_the_deletion(site):
    line = '<p class="program quiet"><bdi>program=ann:resize.py</bdi></p>'
    labels = {"program": "ann:resize.py", **dict.fromkeys("abcd", "1")}
    asked = lease_pb2.AcquireRequest(resource="a", holder="temp@web-1", ttl_ms=1_000, cleanup=FILE, labels=labels)
    lease = (await site.api.leases.Acquire(asked)).lease
    assert line in (await site.get("/resources")).body
    await site.api.leases.Release(lease_pb2.ReleaseRequest(lease_id=lease.id))
    site.api.gateway.apply(at_ms=site.api.gateway.clock_ms + 2_001)
    assert line in (await site.get("/cleanups")).body
    delete(site, "a")
    assert line in (await site.get("/history")).body


ENDINGS = {
    "deleted": ("deleted", "released"),
    "already_gone": ("already_gone", "expired"),
    "unreported": ("unreported", ""),
    "settled": ("settled", "finished"),
    "abandoned": ("abandoned", "discarded"),
    "kept": ("kept", "kept"),
    "old": ("kept", ""),
    "outlives": ("kept", "dropped"),
    "spared": ("kept", "referenced"),
}


@pytest.mark.parametrize(
    ("outcome", "expected"),
    [
        ("deleted", {"deleted", "unreported"}),
        ("already_gone", {"already_gone", "unreported"}),
        ("unreported", {"unreported"}),
        ("settled", {"settled"}),
        ("abandoned", {"abandoned"}),
        ("kept", {"kept", "old", "outlives"}),
        ("spared", {"spared"}),
    ],
)
async def test_i13_each_outcome_has_a_filter(site, recorded, outcome, expected):
    await recorded.add(*(row(name, outcome=how, cause=why) for name, (how, why) in ENDINGS.items()))
    page = await site.get(f"/history?outcome={outcome}")
    assert set(names(page)) == expected
    assert [each["value"] for each in page.tags if "selected" in each] == [outcome]
    printed = (await fields(site.api, f"cleanup history --outcome {outcome}"))["cleanups"]
    assert {each["resource"] for each in printed} == expected | ({"spared"} if outcome == "kept" else set())


async def test_i13_a_spared_file_is_not_called_kept(site, recorded):
    await recorded.add(row("a", outcome="kept", cause="referenced", reason="a row refers to the file in photos.key"))
    page = await site.get("/history")
    assert "may have been deleted since" in page.text
    assert "badge good" not in page.body.partition("<tbody>")[2]
    for said in page.text, await output_of(site.api, "cleanup history"):
        assert "spared" in said
        assert "at that time: a row refers to the file" in said
    (stored,) = (await fields(site.api, "cleanup history"))["cleanups"]
    assert (stored["outcome"], stored["reason"]) == ("kept", "a row refers to the file in photos.key")


async def test_recent_deletions_are_filtered_by_the_outcomes_that_they_have(site):
    await orphan(site.api, "a", "a")
    delete(site, "a")
    assert names(await site.get("/history?outcome=deleted")) == ["a"]
    assert names(await site.get("/history?outcome=settled")) == []
    assert "only the history has this one" in (await site.get("/history?outcome=spared")).text
    assert "Outcome: must be one of" in (await site.get("/history?outcome=x")).text
