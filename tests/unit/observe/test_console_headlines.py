"""What the console says first is true, samples are labelled, and its commands work as printed."""

import re
import shlex

import pytest

from garbagetruck.cluster.machine.operations import OpenBreaker, PauseCleanups
from garbagetruck.cluster.machine.queries import HOLDER_SAMPLE_MAX
from garbagetruck.cluster.observe.console import actions
from garbagetruck.v1 import resource_pb2
from tests.support.console import GRANTS, TOKENS
from tests.support.orphans import orphan
from tests.unit.api.stand import closed
from tests.unit.observe.site import served


async def pause(site):
    site.api.gateway.apply(PauseCleanups(site.api.gateway.clock_ms, "", "", "", "look first"))


async def brake(site):
    for name in "abc":
        await site.lease(name, holder=name, ttl_ms=1_000, renewed=True)
    site.wait(1_001)


async def breaker(site):
    site.api.gateway.apply(OpenBreaker("file", "the disk is gone", 60_000, 60_000))


@pytest.mark.parametrize(
    ("stop", "title"),
    [(pause, "Cleanups are paused"), (brake, "A brake holds cleanups back"), (breaker, "A handler keeps failing")],
)
async def test_status_pages_mention_blocked_cleanups(site, stop, title):
    assert "held back" not in (await site.get("/cluster")).text
    await stop(site)
    assert (await site.get("/")).text.startswith(title)
    assert "cleanups are held back" in (await site.get("/cluster")).text


async def hold(site):
    await site.api.resources.Hold(resource_pb2.HoldRequest(resource="a", reason="audit"))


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
    monkeypatch.setattr(actions, "PREVIEW_ROWS_MAX", 1)
    for name in "ab":
        await orphan(site.api, name, name)
    await site.confirm(await site.get(f"/do/pause{scope}"))
    (command,) = re.findall("<code>(.*?)</code>", (await site.get(f"/do/resume{scope}")).body)
    assert shlex.split(command) == ["garbagetruck", "cleanup", "preview", *flags, "--within", "1h"]


async def test_hint_shows_endpoints_only_without_auth(site, tmp_path):
    assert "hello.txt --endpoints 127.0.0.1:" in (await site.get("/")).text
    async with served(closed(tmp_path, GRANTS)) as guarded:
        text = (await guarded.post("/login", {"token": TOKENS["admin"], "then": "/"})).text
    assert ("--endpoints" in text, "GARBAGETRUCK_TOKEN_FILE" in text) == (False, True)
