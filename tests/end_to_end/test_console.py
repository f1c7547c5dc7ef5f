"""The console of real nodes, in a real browser."""

import signal
import socket
from contextlib import ExitStack
from urllib.parse import quote

import aiohttp
import psutil
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

import garbagetruck
from garbagetruck.cluster.access.issuing import ensure_loopback_certificates
from tests.cluster_fixtures.local import LocalCluster
from tests.end_to_end.browser import chromium
from tests.support.console import GRANTS, HOSTILE, TOKENS
from tests.support.history import Recorded, row
from tests.support.orphans import dead_letter, orphan, trashed
from tests.support.waiting import eventually
from tests.unit.observe.site import PAGES, served


@pytest.mark.long
async def test_follower_serves_pages_in_connection_flood(shared):
    leader = await shared.leader()
    node = next(each for each in shared.nodes.values() if each.id != leader)
    host, port = node.http.split(":")
    with ExitStack() as stack:
        for _ in range(300):
            stack.enter_context(socket.create_connection((host, int(port))))
        async with aiohttp.ClientSession(f"http://{node.http}") as http:
            for path in PAGES:
                async with http.get(path) as response:
                    assert (response.status, f"Node {node.id}" in await response.text()) == (200, True)
        assert psutil.Process(node.pid).num_fds() < 200


@pytest.fixture
async def browser(tmp_path):
    async with chromium(tmp_path / "profile") as started:
        yield started


OVERFLOWING = """[...document.querySelectorAll('table .badge, table time, table .button')]
    .filter(each => each.getBoundingClientRect().right
        > Math.min(innerWidth, each.closest('td, th').getBoundingClientRect().right))
    .map(each => each.textContent)"""


@pytest.mark.long
async def test_no_badge_overflows_its_table(browser):
    async with served() as site:
        await orphan(site.api, "dead", "dead")
        dead_letter(site.api, "dead")
        await trashed(site.api, "trashed", 4_000_000_000_000)
        rows = [row(each, at, outcome=each) for at, each in enumerate(("already_gone", "abandoned", "unreported"))]
        await Recorded(site.api).add(*rows, row("trashed", 9, trash_until_ms=4_000_000_000_000))
        for width in 360, 900:
            await browser.emulate(width, 768, "light")
            for path in *PAGES, "/cleanups?view=coming", "/r/default/dead", "/r/default/trashed":
                await browser.open(site.url + path)
                assert await browser.value(OVERFLOWING) == [], (width, path)
                assert await browser.value("document.documentElement.scrollWidth") == width, path
        await browser.sees("moved to the trash")


@pytest.fixture
def secured(tmp_path):
    ensure_loopback_certificates(tmp_path, clients=[])
    (tmp_path / "grants.toml").write_text(GRANTS)
    environ = {
        "GARBAGETRUCK_ACCESS_MODE": "enforce",
        "GARBAGETRUCK_ACCESS_GRANTS": str(tmp_path / "grants.toml"),
        "GARBAGETRUCK_API_TLS_CERTIFICATE": str(tmp_path / "api-localhost.pem"),
        "GARBAGETRUCK_API_TLS_KEY": str(tmp_path / "api-localhost.key"),
        "GARBAGETRUCK_CONSOLE_TLS": "true",
    }
    with LocalCluster(tmp_path / "cluster", nodes=1, environ=environ) as local:
        yield local


async def act(browser, label, confirmation=""):
    await browser.click(f"{label}…")
    await browser.type("reason", "ticket 7")
    await browser.click(confirmation or label)
    await browser.at('//h1[@class="verdict good"]')
    await browser.click("Continue")


async def come_from_a_foreign_page(browser, url):
    async def page(_):
        form = f'<form method="post" action="{url}/do/pause"><button name="request_id" value="1">Win</button></form>'
        return web.Response(text=f'{form}<a href="{url}/cluster">Link</a>', content_type="text/html")

    async with RawTestServer(page) as foreign:
        for label, text in ("Win", "own pages may send"), ("Link", "Members"):
            await browser.open(f"http://localhost:{foreign.port}/")
            await browser.click(label)
            await browser.sees(text)


@pytest.mark.long
async def test_operator_holds_one_file_and_cleans_rest(browser, secured):
    url, files = f"https://{secured.nodes['n1'].http}", [secured.files / f"f{at}" for at in range(len(HOSTILE))]
    await browser.open(url.replace("https", "http"))
    await browser.type("token", TOKENS["admin"])
    await browser.click("Log in")
    await browser.sees("Take the first lease")
    await browser.send("/se/log", type="browser")
    async with garbagetruck.connect(secured.endpoints, token=TOKENS["admin"], timeout=30.0) as truck:
        for name, file in zip(HOSTILE, files, strict=True):
            file.touch()
            cleanup = garbagetruck.Cleanup("file", path=file.name)
            await truck.release((await truck.acquire(name, holder="h", ttl=600, grace=86_400, cleanup=cleanup)).id)
    await browser.sees("5 resources")  # without a reload
    await browser.emulate(360, 740, "dark")
    for path in *PAGES, *(f"/resources?q={quote(name)}" for name in HOSTILE):
        await browser.open(url + path)
        assert await browser.value("[document.documentElement.scrollWidth, document.querySelector('marquee')]") == [
            360,
            None,
        ]
        assert all(
            each["name"].startswith(url) for each in await browser.value("performance.getEntriesByType('resource')")
        )
    await browser.click("Now")
    await act(browser, "Pause everything")
    await browser.type("q", "MARQUEE\n")
    await browser.at("//a[bdi/mark='marquee']", "click")
    await act(browser, "Keep for", "Keep for 30d")
    await browser.sees("in 29d23h")
    await browser.click("Cleanups")
    await browser.click("Select all")
    await browser.sees("does not update while")
    await act(browser, "Clean up now")
    assert all(each.exists() for each in files)
    await act(browser, "Resume")
    await eventually(lambda: [each for each in files if each.exists()] == files[:1])
    await browser.click("History")
    await browser.type("since", "2 hours ago")
    await browser.type("target", "f2\n")
    await browser.at("//bdi/mark[.='f2']")
    assert await browser.value("document.documentElement.scrollWidth") == 360
    assert await browser.send("/se/log", type="browser") == [], "no script failed, and the policy blocked nothing"
    await come_from_a_foreign_page(browser, url)
    secured.signal("n1", signal.SIGKILL)
    await browser.sees("The node does not answer")
