"""Who may read the console and act in it: hosts, origins, logins and grants."""

import time
from types import SimpleNamespace

import aiohttp.web
import pytest

from garbagetruck.cluster.access.grants import Mode
from garbagetruck.cluster.machine.records import ReportResult
from garbagetruck.cluster.machine.records.operations import ReportCleanup
from garbagetruck.cluster.observe.console import site as console
from garbagetruck.cluster.observe.console.actions import ACTIONS
from garbagetruck.v1 import cluster_pb2, lease_pb2
from tests.support.console import GRANTS, TOKENS
from tests.support.orphans import claim
from tests.unit.api.stand import closed
from tests.unit.observe.site import OWN_PAGE, PAGES, served


@pytest.fixture
async def guarded(tmp_path):
    async with served(closed(tmp_path, GRANTS)) as site:
        for name in "uploads/1", "secret/1":
            await site.lease(name, token=TOKENS["admin"])
        yield site


def come_from_the_network(monkeypatch):
    monkeypatch.setattr(aiohttp.web.BaseRequest, "remote", "192.0.2.7")


async def log_in(site, role, then="", **options):
    return await site.post("/login", {"token": TOKENS[role], "then": then}, allow_redirects=False, **options)


async def test_pages_need_a_known_host_and_probes_do_not(site):
    for host in "localhost:9", "truck.example.org.", "[::1]:9", "192.0.2.7":
        page = await site.get("/events", headers={"Host": host})
        assert page.status == 200
        assert "default-src 'none'; script-src 'self';" in page.headers["Content-Security-Policy"]
    for host in "evil.example", "localhost.evil.example", "127.0.0.1.evil.example":
        paths = ("/", "/login", "/do/pause", "/metrics", "/livez", "/readyz")
        assert [(await site.get(each, headers={"Host": host})).status for each in paths] == [421] * 3 + [200] * 3


async def test_only_same_origin_post_changes_state(site):
    asked = await site.get("/do/pause")
    foreign = [{"Sec-Fetch-Site": each, "Origin": site.url} for each in ("cross-site", "same-site")]
    with site.api.untouched():
        await site.get("/do/pause?request_id=1&reason=x")
        for headers in {}, {"Origin": "null"}, {"Origin": "http://127.0.0.1:1"}, *foreign:
            assert (await site.confirm(asked, headers=headers)).status == 403
    await site.confirm(asked, headers={"Origin": site.url})
    assert site.machine.cleanups_paused


async def test_with_access_off_actions_work_on_loopback_only(site, monkeypatch):
    asked = await site.get("/do/pause")
    with site.api.untouched():
        for proxied in {"X-Forwarded-For": "192.0.2.7"}, {"Host": "truck.example.org"}:
            assert (await site.confirm(asked, headers=OWN_PAGE | proxied)).status == 403
        come_from_the_network(monkeypatch)
        assert "actions work only from" in (await site.confirm(asked)).text
        page = await site.get("/")
        assert (page.status, page.links("/do/")) == (200, [])


async def test_every_page_and_action_requires_login(guarded):
    for path in *PAGES, "/r/default/uploads/1", *(f"/do/{each}" for each in ACTIONS):
        page = await guarded.get(path)
        assert (page.status, page.inputs("hidden")) == (401, [("then", path)])
    assert guarded.status().access.refusals == ()
    page = await guarded.post("/login", {"token": "gtk_wrong"})
    assert (page.status, "No grant" in page.text, "gtk_wrong" in page.body) == (401, True, False)


async def test_login_hides_token_and_redirects_locally(guarded):
    page = await log_in(guarded, "viewer", "/events?ns=a", headers=OWN_PAGE | {"Via": "proxy"})
    assert {"HttpOnly", "Secure", "SameSite=Strict", "Max-Age=43200"} < set(page.headers["Set-Cookie"].split("; "))
    assert (page.headers["Location"], TOKENS["viewer"] in str(page.headers)) == ("/events?ns=a", False)
    for then in "//evil.example", "/\\evil.example", "/\t/evil.example", "https://evil.example":
        assert (await log_in(guarded, "viewer", then)).headers["Location"] == "/"


@pytest.mark.parametrize("end", ["logout", "time", "revoked", "crowded", "plaintext"])
async def test_a_cookie_is_worthless_after_its_login_ended(guarded, monkeypatch, tmp_path, end):
    monkeypatch.setattr(console, "LOGINS_PER_TOKEN_MAX", 1)
    cookie = {"Cookie": (await log_in(guarded, "viewer")).headers["Set-Cookie"].partition(";")[0]}
    assert (await guarded.get("/events")).status == 200
    match end:
        case "logout":
            await guarded.post("/logout", {})
        case "time":
            later = SimpleNamespace(monotonic=lambda: time.monotonic() + 12 * 3_600, time_ns=time.time_ns)
            monkeypatch.setattr(console, "time", later)
        case "revoked":
            (tmp_path / "grants.toml").write_text(GRANTS.partition("[viewer]")[0])
            guarded.api.backend.access.refresh()
        case "crowded":
            await log_in(guarded, "viewer")
        case _:
            come_from_the_network(monkeypatch)
            assert "not encrypted" in (await log_in(guarded, "viewer")).text
    guarded.session.cookie_jar.clear()
    assert (await guarded.get("/events", headers=cookie)).status == 401


@pytest.mark.parametrize(
    ("role", "paths"), [("viewer", (*PAGES, "/r/default/uploads/1")), ("monitor", ("/", "/cluster"))]
)
async def test_reader_gets_no_actions(guarded, role, paths):
    await log_in(guarded, role)
    for path in paths:
        page = await guarded.get(path)
        assert (page.status, page.links("/do/"), page.links("/do/", "action")) == (200, [], []), page.text
    for action in ACTIONS:
        assert (await guarded.post(f"/do/{action}", {"request_id": "1", "reason": "x"})).status == 403
    assert guarded.status().access.refusals == ()


async def test_operator_acts_only_within_grant(guarded):
    await log_in(guarded, "operator")
    for path in *PAGES, "/holders?holder=h", "/resources?q=s":
        assert "secret" not in (await guarded.get(path)).body
    assert (await guarded.get("/resources")).links("/r/") == ["/r/default/uploads/1"]
    assert guarded.status().access.refusals == ()
    with guarded.api.untouched():
        for path in "/r/default/secret/1", "/r/default/secret/2", "/do/hold?name=secret/1":
            assert (await guarded.get(path)).status == 403
        keep = {"name": "secret/1", "duration": "1d", "request_id": "1", "reason": "x"}
        assert (await guarded.post("/do/keep-for", keep)).status == 403
        assert (await guarded.confirm(await guarded.get("/do/transfer"))).status == 403
    await guarded.confirm(await guarded.follow("/r/default/uploads/1", "/do/hold"))
    await guarded.confirm(await guarded.submit("/r/default/uploads/1", "/do/keep-for"))
    assert [each.actor for each in guarded.resource("uploads/1").holds] == ["operator"] * 2


async def test_page_of_an_ended_resource_asks_only_within_grant(guarded):
    await log_in(guarded, "operator")
    await guarded.confirm(await guarded.follow("/r/default/uploads/1", "/do/forget"))
    assert "not tracked" in (await guarded.get("/r/default/uploads/1")).text
    assert guarded.status().access.refusals == ()


async def test_observe_mode_blocks_anonymous_remote_actions(tmp_path, monkeypatch):
    async with served(closed(tmp_path, GRANTS, mode=Mode.OBSERVE)) as site:
        site.api.peers.local_status = site.status
        await site.lease("a", token=TOKENS["viewer"])
        come_from_the_network(monkeypatch)
        assert "LeaseService.Acquire" in (await site.get("/")).text.partition("Who would be refused")[2]
        assert (await site.get("/do/pause")).status == 403


async def test_monitor_sees_no_name_of_a_resource(guarded):
    api, admin = guarded.api, TOKENS["admin"]
    for name in ("secret/a", "secret/b", "secret/c", "secret/dead"):
        lease = await guarded.lease(name, token=admin)
        await api.server.invoke("LeaseService.Release", lease_pb2.ReleaseRequest(lease_id=lease.id), token=admin)
        guarded.wait(2_001)
        result = ReportResult.FAILED_FOR_GOOD if "dead" in name else ReportResult.ALREADY_GONE
        api.gateway.apply(ReportCleanup("default", name, claim(api, name).token, result, f"no {name}"))

    async def status(role):
        return str(
            await api.server.invoke("ClusterService.GetStatus", cluster_pb2.GetStatusRequest(), token=TOKENS[role])
        )

    assert "secret/c" in await status("viewer")
    assert "cleanups of namespace default found nothing; if" in await status("monitor")
    assert "secret/" not in await status("monitor")
    await log_in(guarded, "monitor")
    for path in (*PAGES, "/resources?q=secret", "/metrics", "/readyz"):
        assert "secret/" not in (await guarded.get(path)).body, path
