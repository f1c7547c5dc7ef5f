"""The console browses and searches resources and namespaces, and words the API's sentences for a page."""

import re
from types import SimpleNamespace

import pytest

from garbagetruck.base.namespace_settings import SETTINGS
from garbagetruck.cluster.machine.reads import pages
from garbagetruck.cluster.machine.records import ReportResult
from garbagetruck.cluster.machine.records.operations import AcquireLease, BoundStories, OpenBreaker, ReportCleanup
from garbagetruck.cluster.observe.console import browsing, visit
from garbagetruck.cluster.observe.console.rendering import get_template_environment
from tests.support.console import GRANTS, TOKENS
from tests.support.orphans import claim, orphan
from tests.unit.api.stand import closed
from tests.unit.observe.site import PAGES, add_namespace, served


def fill(site, count):
    site.api.gateway.apply(*(AcquireLease(1_000, "default", "", f"l{n}", f"r{n}", "h", 600_000) for n in range(count)))


async def all_pages(site, path):
    pages = [await site.get(path)]
    while pages[-1].links("after="):
        pages.append(await site.get(pages[-1].links("after=")[0]))
    return pages


async def test_resources_are_browsed_by_page_namespace_and_state(site):
    fill(site, 120)
    await add_namespace(site, "media")
    await site.lease("film", namespace="media", release=True)
    pages = await all_pages(site, "/resources")
    assert [len(each.links("/r/")) for each in pages] == [100, 21]
    assert "All 121 Live 120 Orphaned 1 Due" in pages[0].text
    assert "not looked at everything" not in pages[0].text
    for query in "ns=media", "state=orphaned":
        assert (await site.get(f"/resources?{query}")).links("/r/") == ["/r/media/film"]
    assert "No resource is in this state in media" in (await site.get("/resources?ns=media&state=live")).text
    assert (await site.get("/resources?state=x")).status == 400


async def test_search_marks_matches_across_namespaces(site):
    await add_namespace(site, "media")
    await site.lease("acme", "1")
    await site.lease("b", labels={**dict.fromkeys("abcde", "x"), "tenant": "ACME"})
    await site.lease("c", holder="web-Acme-1", namespace="media")
    await site.lease("d")
    page = await site.get("/resources?q=acme")
    assert page.links("/r/") == ["/r/default/acme", "/r/default/b", "/r/media/c"], "an exact name hides no other match"
    assert re.findall("<mark>(.*?)</mark>", page.body) == ["acme", "ACME", "Acme"]
    assert ("data-live" in page.body, "Kept, with" in page.text) == (False, False)
    assert (await site.get("/resources?q=+tenant%3Dac+")).links("/r/") == ["/r/default/b"]


async def test_partial_search_is_labelled_and_resumable(site, monkeypatch):
    monkeypatch.setattr(pages, "SCANNED_ROWS_MAX", 5)
    monkeypatch.setattr(browsing, "SEARCH_S_MAX", 0)
    monkeypatch.setattr(visit, "LIST_ROWS_MAX", 1)
    fill(site, 10)
    first, second, last = await all_pages(site, "/resources?q=R5")
    assert "has not looked at everything. It stopped after 4 resources, of 10 in all" in first.text
    assert ("resource matches" in first.text, second.links("/r/")) == (False, ["/r/default/r5"])
    assert ("No further tracked resource matches" in last.text, "not looked" in last.text) == (True, False)


async def test_rate_limited_search_keeps_partial_results(tmp_path, monkeypatch):
    monkeypatch.setattr(pages, "SCANNED_ROWS_MAX", 1)
    grants = GRANTS.replace('role = "viewer"', 'role = "viewer"\nrequests_per_second = 10')
    async with served(closed(tmp_path, grants)) as site:
        fill(site, 500)
        await site.post("/login", {"token": TOKENS["viewer"]}, allow_redirects=False)
        page = await site.get("/resources?q=R0&state=live")
    assert (page.links("/r/"), "has not looked at everything" in page.text) == (["/r/default/r0"], True)


async def test_search_and_namespaces_respect_grant(tmp_path):
    async with served(closed(tmp_path, GRANTS)) as site:
        await add_namespace(site, "secret", TOKENS["admin"])
        for namespace, name in ("default", "uploads/1"), ("default", "secret/1"), ("secret", "uploads/2"):
            await site.lease(name, namespace=namespace, holder="web", token=TOKENS["admin"])
        await site.post("/login", {"token": TOKENS["operator"]})
        assert (await site.get("/resources?q=WEB")).links("/r/") == ["/r/default/uploads/1"]
        assert (await site.get("/namespaces")).links("/namespaces/") == ["/namespaces/default"]
        assert site.status().access.refusals == ()
        for path in "/namespaces/secret", "/resources?ns=secret&q=web":
            assert (await site.get(path)).status == 403


async def test_a_namespace_shows_its_use_quotas_and_policy(site, monkeypatch):
    monkeypatch.setattr(browsing, "ROWS_MAX", 1)
    await add_namespace(site, "media", limits={"resources_max": 1}, cleanup={"grace_ms_min": 129_600_000})
    await site.lease("film", namespace="media")
    await site.confirm(await site.follow("/namespaces/default", "/do/pause"))
    default, media = await all_pages(site, "/namespaces")
    assert "paused" in default.text
    assert "media 1 of 1 full 1 of 2,000,000 1 36h 0 orphaned, 0 due" in media.text
    text = (await site.get("/namespaces/media")).text
    assert ("at least 36h after" in text, "50% of all" in text, "paused" in text) == (True, True, False)
    assert (await site.get("/namespaces/default")).links("/do/resume")
    assert (await site.get("/namespaces/other")).status == 404


@pytest.mark.parametrize(
    ("name", "row"),
    [
        ("limits.sessions_max", "Sessions max 200,000 Maximum number of sessions in the namespace."),
        ("cleanup.silence_wait_ms", "Silence wait 1h How long"),
        ("cleanup.scratch_grace_ms", "Scratch grace not set A shorter"),
        ("brake.enabled", "Brake on Stop"),
        ("brake.share", "Brake share 0.5 More"),
    ],
)
async def test_a_setting_without_a_sentence_gets_a_plain_row(site, monkeypatch, name, row):
    assert row not in (await site.get("/namespaces/default")).text
    (known,) = (each for each in SETTINGS if each.name == name)
    # The page knows a setting by its name, and reads it by its section and field.
    new = SimpleNamespace(**{key: getattr(known, key) for key in ("section", "field", "title", "unit", "help")})
    new.name = "a new setting"
    monkeypatch.setattr(browsing, "SETTINGS", (*SETTINGS, new))
    assert row in (await site.get("/namespaces/default")).text


async def test_pages_show_an_error_as_it_is_and_no_raw_fields(site):
    await orphan(site.api, "a", "a")
    error = "cannot delete /a `b` 60000 ms"
    site.api.gateway.apply(ReportCleanup("default", "a", claim(site.api, "a").token, ReportResult.FAILED, error, 0))
    site.api.gateway.apply(OpenBreaker("file", "9 of 9 attempts failed", 5_000, 5_000))
    site.api.gateway.apply(BoundStories(site.api.gateway.clock_ms, "", "", 86_400_000))
    paths = (*PAGES, "/r/default/a", "/do/close-breaker?handler=file", "/namespaces/x", "/resources?q=x")
    texts = {path: (await site.get(path)).text for path in paths}
    assert error in texts["/r/default/a"]
    assert "history is kept for 1d" in texts["/events"]
    assert {path: re.findall(r"[0-9] ms|_ms=|\\n", text.replace(error, "")) for path, text in texts.items()} == {
        each: [] for each in paths
    }


@pytest.mark.parametrize(
    ("sentence", "shown"),
    [
        ("cannot delete a `<b>` within 60000 ms", "cannot delete a `&lt;b&gt;` within 60000 ms"),
        ("run `rm 'a  b'`", '<span class="sentence">run `rm &#x27;a  b&#x27;`</span>'),
        ("a\n<i>\u202e `\x1b`", r"a\n&lt;i&gt;\u202e `\x1b`"),
    ],
)
def test_sentence_filter_escapes_but_never_rewords(sentence, shown):
    assert get_template_environment().from_string("{{ text|sentence }}").render(text=sentence) == shown
