"""What the console says first is true, samples are labelled, and its commands work as printed."""

import html
import re
import shlex

import pytest

from garbagetruck.base.space import Space
from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.api.forecasting import counting
from garbagetruck.cluster.machine.reads.lease_lists import HOLDER_SAMPLE_MAX
from garbagetruck.cluster.machine.records import ReportResult
from garbagetruck.cluster.machine.records.operations import OpenBreaker, PauseCleanups, ReportCleanup
from garbagetruck.v1 import cluster_pb2, resource_pb2
from tests.support.console import GRANTS, TOKENS
from tests.support.orphans import claim, dead_letter, orphan
from tests.unit.api.stand import closed
from tests.unit.observe.node import a_node
from tests.unit.observe.site import Page, add_namespace, change_answers, served


async def pause(site):
    site.api.gateway.apply(PauseCleanups(site.api.gateway.clock_ms, "", "", "", "look first"))


async def brake(site):
    for name in "abc":
        await site.lease(name, holder=name, ttl_ms=1_000, renewed=True)
    site.wait(1_001)


async def hold(site):
    await site.api.resources.Hold(resource_pb2.HoldRequest(resource="a", reason="audit"))


async def breaker(site):
    site.api.gateway.apply(OpenBreaker("file", "the disk is gone", 60_000, 60_000))


@pytest.mark.parametrize(
    ("stop", "title"),
    [(pause, "Paused"), (brake, "Brake"), (breaker, "Breaker")],
)
async def test_status_pages_mention_blocked_cleanups(site, stop, title):
    assert "held back" not in (await site.get("/cluster")).text
    await stop(site)
    assert (await site.get("/")).text.startswith(title)
    assert "cleanups are held back" in (await site.get("/cluster")).text


def headline(page):
    return re.search('<h1 class="verdict (\\w+)">(.*?)</h1>', page.body).groups()


def ranks(page):
    return re.findall(r'class="badge \w+">(critical|warning|info)<', page.body)


@pytest.mark.parametrize(
    ("severities", "shown", "verdict"),
    [
        (["info", "critical", ""], ["critical", "warning", "info"], ("bad", "Somebody must act now")),
        (["info", "warning"], ["warning", "info"], ("warn", "Something needs attention, but can wait")),
        (["info"], ["info"], ("note", "Nothing needs attention")),
        ([], [], ("good", "All well")),
    ],
)
async def test_the_api_ranks_the_notices_and_the_headline(site, monkeypatch, severities, shown, verdict):
    notices = [cluster_pb2.CleanupNotice(kind="brake", description="braked", severity=each) for each in severities]
    change_answers(monkeypatch, "ClusterService.GetStatus", lambda it: it.status.cleanup.held_back.extend(notices))
    page = await site.get("/")
    assert (ranks(page), headline(page)) == (shown, verdict)


@pytest.mark.parametrize("path", ["/", "/cluster"])
async def test_full_disk_is_critical_and_comes_first(site, path):
    site.api.peers.unreachable = {"n3"}
    site.api.peers.local_status = lambda: a_node(storage_low=True)
    page = await site.get(path)
    assert re.search("critical the disk of n1 is almost full.* warning n3 .* does not answer", page.text)


async def test_wait_after_a_restore_names_the_command_that_ends_it(site, monkeypatch):
    notice = cluster_pb2.CleanupNotice(kind="restored", description="waits", go_on="garbagetruck cleanup resume -n a")
    change_answers(monkeypatch, "ClusterService.GetStatus", lambda it: it.status.cleanup.held_back.append(notice))
    assert f"To end the wait, run <code>{notice.go_on}</code>" in (await site.get("/")).body


async def test_first_page_says_nothing_twice(site):
    await add_namespace(site, "media")
    for name in "default", "media":
        await site.confirm(await site.get(f"/do/pause?ns={name}"))
    site.api.peers.unreachable = {"n2", "n3"}
    page = await site.get("/")
    shown = Page(page, page.body.partition("<main")[2].partition('class="tiles"')[0]).text
    sentences = [each.strip() for each in re.split(r"[.:] ", shown)]
    assert (shown.count(headline(page)[1]), shown.count("needs attention") <= 1) == (1, True)
    assert sentences.count("Ask whoever paused the cleanups, and then run cleanup resume") == 1
    assert "only a full disk purges a trash" in shown


async def test_first_page_tells_of_early_purges(site):
    space = Space("file", "up", 50, 100, 5, purged_early=11, purged_early_wall_ms=1_800_000_000_000)
    site.api.peers.local_status = lambda: a_node(spaces=(space,))
    page = await site.get("/")
    assert "11 things purged early for lack of space (last at 2027-01-15 08:00:00)" in page.text
    assert (ranks(page), headline(page)[0]) == (["info"], "note")


async def test_disabled_handler_has_one_notice(site):
    site.api.peers.local_status = lambda: a_node(disabled_handlers=(("file", "its root is read-only"),))
    assert (await site.get("/")).text.count("its root is read-only") == 1
    assert "its root is read-only" in (await site.get("/cleanups")).text


async def test_overdue_things_are_shown_by_namespace_and_reason(site):
    await add_namespace(site, "media")
    await orphan(site.api, "failed", "failed")
    dead_letter(site.api, "failed")
    await site.confirm(await site.get("/do/pause?ns=media"))
    await site.lease("film", namespace="media", release=True)
    site.wait(2_001)
    assert "nothing is overdue" in (await site.get("/")).text
    site.wait(DAY_MS)
    now, media = await site.get("/"), await site.get("/namespaces/media")
    assert "default 1d warning dead letter" in now.text
    assert ("media 1d warning paused" in now.text, "nothing is overdue" in now.text) == (True, False)
    assert ("media 1d warning paused" in media.text, "warning dead letter" in media.text) == (True, False)


async def fail(site):
    site.api.gateway.apply(ReportCleanup("default", "a", claim(site.api, "a").token, ReportResult.FAILED, "no", DAY_MS))


async def give_up(site):
    dead_letter(site.api, "a")


async def hold_dead_letter(site):
    await give_up(site)
    await hold(site)


@pytest.mark.parametrize("stop", [pause, breaker, hold, fail, give_up, hold_dead_letter])
async def test_overdue_row_links_to_the_things_that_wait(site, stop):
    await orphan(site.api, "a", "a")
    await stop(site)
    site.wait(120_000)
    (address,) = re.findall('href="([^"]+)">Show them', (await site.get("/")).body)
    assert (await site.get(html.unescape(address))).links("/r/") == ["/r/default/a"]


async def test_late_cleanups_raise_the_headline_without_a_notice(site):
    await orphan(site.api, "a", "a")
    site.wait(DAY_MS)
    page = await site.get("/")
    assert (page.text.startswith("Cleanups are late"), headline(page)[0], ranks(page)) == (True, "warn", ["warning"])


@pytest.mark.parametrize("stop", [hold, pause])
async def test_blocked_resource_page_promises_no_cleanup(site, stop):
    await site.lease("a")
    assert "It goes in" in (await site.get("/r/default/a")).text
    await stop(site)
    assert "It does not go by itself" in (await site.get("/r/default/a")).text


async def test_times_from_a_sample_of_leases_are_shown_as_bounds(site):
    for number in range(HOLDER_SAMPLE_MAX):
        await site.lease(f"r{number}", ttl_ms=1_620_000)
    site.wait(60_000)
    assert "1m ago in 26m End" in (await site.get("/holders")).text
    await site.lease("short", ttl_ms=660_000)
    assert "at most 1m ago in 26m or sooner" in (await site.get("/holders")).text
    assert "last heard at most 1m ago" in (await site.follow("/holders", "/do/end-leases")).text


@pytest.mark.parametrize(("scope", "flags"), [("", ["-A"]), ("?ns=default", ["-n", "default"])])
async def test_preview_command_includes_scope(site, monkeypatch, scope, flags):
    monkeypatch.setattr(counting, "ROWS_MAX", 1)
    monkeypatch.setattr(counting, "ITEMS_PER_SLICE", 1)
    for name in "ab":
        await orphan(site.api, name, name)
    await site.confirm(await site.get(f"/do/pause{scope}"))
    (command,) = re.findall("`(.*?)`", (await site.get(f"/do/resume{scope}")).text)
    assert shlex.split(command) == ["garbagetruck", "cleanup", "preview", *flags, "--within", "1h", "--all"]


async def test_hint_shows_endpoints_only_without_auth(site, tmp_path):
    assert "hello.txt --endpoints 127.0.0.1:" in (await site.get("/")).text
    async with served(closed(tmp_path, GRANTS)) as guarded:
        text = (await guarded.post("/login", {"token": TOKENS["admin"], "then": "/"})).text
    assert ("--endpoints" in text, "GARBAGETRUCK_TOKEN_FILE" in text) == (False, True)
