"""The console tells when a resource goes, why it went, and how much that freed, with one name for each state."""

import re
import time
from dataclasses import replace

import pytest

from garbagetruck.base.space import Space
from garbagetruck.base.units import DAY_MS, HOUR_MS
from garbagetruck.client import ResourceState
from garbagetruck.cluster.machine.records import ReportResult
from garbagetruck.cluster.machine.records.operations import PauseCleanups, ReportCleanup
from garbagetruck.cluster.observe.console.rendering import format_timestamp
from garbagetruck.cluster.observe.console.visit import Visit
from garbagetruck.v1 import cluster_pb2, history_pb2, resource_pb2
from tests.support.orphans import claim, dead_letter, orphan, trashed
from tests.unit.observe.site import PAGES, Page, change_answers


async def rows_of(site, path):
    """The text of each row, by its first word."""
    page = await site.get(path)
    texts = (Page(page, each).text for each in re.findall("<tr>.*?</tr>", page.body, re.DOTALL))
    return {each.split()[0]: each for each in texts}


async def test_each_row_tells_its_age_and_end(site):
    await site.lease("used", renewed=True)
    await site.lease("timer", ttl_ms=3 * HOUR_MS)
    await site.lease("grace", grace_ms=2 * DAY_MS, release=True)
    rows = await rows_of(site, "/resources")
    assert re.fullmatch(r"used live h \w+ after its use", rows["used"])
    assert re.fullmatch(r"timer live h \w+ in 3h \(timer\)", rows["timer"])
    assert re.fullmatch(r"grace orphaned \w+ in 2d \(grace\)", rows["grace"])
    assert "It goes in 3h" in (await site.get("/r/default/timer")).text
    assert "It stays while it is in use" in (await site.get("/r/default/used")).text


@pytest.mark.parametrize("path", ["/resources", "/cleanups"])
async def test_due_says_what_it_waits_for(site, path):
    for name in "turn", "held", "failed":
        await orphan(site.api, name, name)
    await site.api.resources.Hold(resource_pb2.HoldRequest(resource="held"))
    token = claim(site.api, "failed").token
    site.api.gateway.apply(ReportCleanup("default", "failed", token, ReportResult.FAILED, "timed out", 60_000))
    rows = await rows_of(site, path)
    for name, end in ("turn", "now"), ("held", "blocked (hold)"), ("failed", "next try in 1m (failed attempt)"):
        assert rows[name].endswith(end)
    site.api.gateway.apply(PauseCleanups(site.api.gateway.clock_ms, "", "", "", "look first"))
    assert (await rows_of(site, path))["turn"].endswith("blocked (paused) warning")


async def test_ending_soon_lists_timers_in_order(site):
    for name, ttl_ms in ("later", 5 * HOUR_MS), ("sooner", 2 * HOUR_MS), ("held", HOUR_MS), ("late", 9 * HOUR_MS):
        await site.lease(name, ttl_ms=ttl_ms)
    await site.lease("used", renewed=True)
    await site.api.resources.Hold(resource_pb2.HoldRequest(resource="held", duration_ms=DAY_MS))
    page = await site.get("/cleanups?view=coming&within=8+hours")
    assert page.links("/r/") == ["/r/default/sooner", "/r/default/later"]


async def test_keep_for_holds_until_the_announced_end(site):
    await site.lease("a", release=True)
    asked = await site.submit("/r/default/a", "/do/keep-for", duration="60 days")
    announced = re.search(r"until (.{19}) UTC; the grace of 2s follows", asked.text)[1]
    assert (
        format_timestamp(time.time_ns() // 10**6 + 59 * DAY_MS)
        < announced
        <= format_timestamp(time.time_ns() // 10**6 + 60 * DAY_MS)
    )
    assert (await site.confirm(asked, reason="")).status == 400
    assert [(await site.confirm(asked)).status for _ in range(2)] == [200, 200]
    assert len(site.resource("a").holds) == 1
    assert "ticket 7 0s ago in 60d" in (await site.get("/r/default/a")).text
    site.wait(60 * DAY_MS)
    site.wait(1_000)
    assert not site.machine.has_ready_cleanups()
    site.wait(1_002)
    assert site.machine.has_ready_cleanups()


@pytest.mark.parametrize(
    ("typed", "hours"),
    [
        ("36h", 36),
        (" 60 Days ", 1_440),
        ("2 weeks", 336),
        ("2W", 336),
        ("1 week 2 days", 216),
        ("1 day 12 hours", 36),
        ("120 min", 2),
    ],
)
def test_durations_are_read_as_people_type_them(typed, hours):
    assert Visit(None, None, "", [("duration", typed)]).parse_duration_ms("duration") == hours * HOUR_MS


async def test_unclear_duration_holds_nothing(site):
    await site.lease("a")
    with site.api.untouched():
        for typed in "", "30", "0d", "-1d", "3 months", "3M", "1 2d", "3651d", "<b>":
            form = {"name": "a", "duration": typed, "reason": "x", "request_id": "1"}
            page = await site.post("/do/keep-for", form)
            assert (page.status, page.links("/r/")) == (400, ["/r/default/a"]), typed


async def test_each_state_has_the_name_of_the_command_line(site):
    for name in "due", "claimed", "dead":
        await orphan(site.api, name, name)
    claim(site.api, "claimed")
    dead_letter(site.api, "dead")
    await site.lease("live")
    await site.lease("orphaned", release=True)
    names = {each.value.replace("_", " ") for each in ResourceState} - {"unknown", "cleaned"}
    rows, now = await rows_of(site, "/resources"), (await site.get("/")).text
    for name in names:
        assert rows[name.split()[0]].startswith(f"{name.split()[0]} {name}")
        assert f"{name.capitalize()} 1" in (await site.get("/resources")).text
    for name in names - {"live"}:
        page = await site.get(f"/cleanups?view={name.replace(' ', '+')}")
        assert (f"{name.capitalize()} 1" in page.text, f"<h2>{name.capitalize()}</h2>" in page.body) == (True, True)
    assert [f"{each} 1" in now for each in ("Due", "Claimed", "Dead letters")] == [True] * 3
    for path in {*PAGES, "/do/pause", "/r/default/dead"} - {"/handlers"}:  # there, as in `handler list`, attempts run
        assert not re.findall("(?i)stuck|running|failing|in their grace", (await site.get(path)).text), path


@pytest.mark.parametrize(
    ("rows", "shown"),
    [
        ([{"deleted_bytes": 2_048}, {"deleted_bytes": 1_024, "trashed_bytes": 512}], "3.0 KiB"),
        ([{"deleted_bytes": 2_048}, {"unknown_sizes": 2}], "at least 2.0 KiB"),
        ([{"unknown_sizes": 2}], "unknown"),
        ([{"trashed_bytes": 512}], "0 B"),
    ],
)
async def test_i13_freed_bytes_leave_out_trash_and_admit_unknowns(site, monkeypatch, rows, shown):
    removed = [cluster_pb2.Removed(namespace="default", handler="file", **each) for each in rows]
    change_answers(monkeypatch, "ClusterService.GetStatus", lambda it: it.status.cleanup.removed.extend(removed))
    assert f"Freed so far: {shown} Namespace" in (await site.get("/")).text


async def test_first_page_shows_a_shared_root_once(site):
    status_of = site.api.peers.fetch_status
    site.facts = {"spaces": (Space("blobs", "fast", 1 << 30, 4 << 30, trash_entries=1, trash_bytes=2_048),)}

    async def ask(member, **_):
        return replace(await status_of(member), **site.facts)

    site.api.peers.fetch_status, site.api.peers.local_status = ask, site.status
    assert (await site.get("/")).text.count("fast 1.0 GiB of 4.0 GiB 2.0 KiB") == 1


async def test_first_page_tells_tolerated_failures(site):
    assert "tolerates 1 failure" in (await site.get("/")).text
    site.api.peers.unreachable = {"n3"}
    assert "tolerates no failure" in (await site.get("/")).text


async def test_cleaned_resource_shows_cause_and_size(site, monkeypatch):
    await trashed(site.api, "a", 1_800_000_000_000)
    assert "Cause" not in (await site.get("/r/default/a")).text, "this node has no storage"
    ended = {"outcome": "HISTORY_OUTCOME_DELETED", "generation": site.resource("a").generation}
    rows = [
        {**ended, "cause": "HISTORY_CAUSE_REVOKED", "actor": "ana", "reason": "<i>left", "removed_bytes": 2_048},
        {**ended, "cause": "HISTORY_CAUSE_REVOKED", "step": 1, "trash_until_wall_ms": 1},
        {**ended, "cause": "HISTORY_CAUSE_EXPIRED", "generation": 1},
    ]
    call = Visit.call

    async def with_history(visit, name, **fields):
        is_history = name == "CleanupService.ListHistory"
        return history_pb2.ListHistoryResponse(rows=rows) if is_history else await call(visit, name, **fields)

    monkeypatch.setattr(Visit, "call", with_history)
    text = (await site.get("/r/default/a")).text
    assert "Causerevoked by ana: <i>left Freed 2.0 KiB Moved to a trash size unknown Cleanup" in text
