"""The console's pages and actions over plain HTTP, as a browser without scripts uses them."""

import gc
import os
import time
from urllib.parse import quote

import pytest

from garbagetruck.cluster.access.guard import AccessFacts
from garbagetruck.cluster.errors import NoLeader, OutcomeUnknown, StorageAway
from garbagetruck.cluster.machine.records import CleanupSpec, ReportResult, Resource, ResourceState, Tombstone
from garbagetruck.cluster.machine.records.operations import AcquireLease, OpenBreaker, ReleaseLeases, ReportCleanup
from garbagetruck.cluster.observe.console import visit
from garbagetruck.cluster.observe.console.rendering import get_template_environment
from garbagetruck.cluster.open_streams import Sighting
from garbagetruck.v1 import namespace_pb2
from tests.support.console import HOSTILE, MARKUP
from tests.support.figures import print_figures
from tests.support.orphans import claim, dead_letter, orphan, trashed
from tests.support.silence import silent_session
from tests.support.waiting import eventually
from tests.unit.observe.node import a_node
from tests.unit.observe.site import PAGES


def report(site, name, result=ReportResult.DONE, because=""):
    site.api.gateway.apply(ReportCleanup("default", name, claim(site.api, name).token, result, because, 0))


def fill(site, numbers, holders=1):
    acquires = (
        AcquireLease(
            1_000,
            "default",
            "",
            f"l{n}",
            f"r{n}",
            f"h{n % holders}",
            600_000,
            "",
            CleanupSpec("file", (), f"file:/r{n}"),
        )
        for n in numbers
    )
    site.api.gateway.apply(*acquires)


async def engage_brake(site):
    for name in "abc":
        await site.lease(name, holder=name, ttl_ms=1_000, renewed=True)
    site.wait(1_001)
    site.wait(2_001)


async def test_empty_cluster_shows_first_lease_hint(site):
    page = await site.get("/")
    assert "All well" in page.text
    assert "garbagetruck lease acquire" in page.text
    for path in {*PAGES, *page.links("/"), *page.links("/", "src")}:
        assert (await site.get(path)).status == 200, path
    await site.lease("a")
    assert "lease acquire" not in (await site.get("/")).text


async def test_pages_work_without_leader_or_storage(site):
    site.api.gateway.failure, site.api.gateway.leader_id = NoLeader("no leader"), ""
    site.api.outside.failure, site.api.peers.unreachable = StorageAway("the storage is down"), {"n2", "n3"}
    site.facts = {"not_ready": ("no leader is known",)}
    for path in PAGES:
        page = await site.get(path)
        assert (page.status, "out of date" in page.text, page.text.count("no leader is known")) == (200, True, 1), path
    assert (await site.get("/")).text.startswith("The cluster has no leader")
    assert "the storage is down" in (await site.get("/cluster")).text
    assert (await site.get("/do/pause")).status == 503


async def test_curves_keep_one_hour(site):
    for number in range(70):
        fill(site, [number])
        site.server.curves.take_sample()
    assert site.server.curves.get_series()["leases"] == [*range(11, 71), 70]
    assert "peak 70 in 60 min" in (await site.get("/")).text


async def test_curves_start_when_node_is_ready(site, monkeypatch):
    monkeypatch.setattr(visit, "SAMPLE_INTERVAL_S", 3_600)
    curves = visit.Curves(site.machine, iter([False, True]).__next__)
    curves.start()
    await eventually(lambda: curves.get_series()["leases"] == [0, 0])
    curves.stop()


async def test_certificates_are_sorted_by_expiry(site):
    access = AccessFacts("off", "", "", (), (("the authority", 2**48), ("the API", 1_000)), "")
    site.api.peers.local_status = lambda: a_node(access=access)
    assert "00:00:01 expired the authority" in (await site.get("/cluster")).text


async def test_finishing_a_step_by_hand_lets_the_next_one_run(site):
    await site.lease("upload", "blob", "row", release=True)
    site.wait(2_001)
    await site.confirm(await site.follow("/r/default/upload", "/do/finish"))
    assert site.resource("upload").cleanup.target == "file:/row"
    assert "due after 2s" in (await site.get("/events")).text


@pytest.mark.parametrize("scope", ["", "?ns=default"])
async def test_pausing_needs_no_reason_and_resuming_does(site, scope):
    await orphan(site.api, "a", "a")
    await site.confirm(await site.follow(f"/cleanups{scope}", "/do/pause"), reason="")
    assert (site.machine.has_ready_cleanups(), site.machine.cleanups_paused) == (False, not scope)
    with site.api.untouched():
        asked = await site.follow("/", "/do/resume")
        assert (await site.confirm(asked, reason=" ")).status == 400
    assert "Up to 1 resource" in asked.text
    await site.confirm(asked)
    assert site.machine.has_ready_cleanups()


async def test_brake_release_previews_deletions(site):
    await engage_brake(site)
    await site.confirm(await site.follow("/r/default/b", "/do/hold"))
    asked = await site.follow("/", "/do/release-brake")
    assert asked.links("/r/") == ["/r/default/a", "/r/default/c"]
    await site.confirm(asked)
    assert site.machine.summary().braked == ()


async def test_brake_release_does_not_end_unseen_pause(site):
    await engage_brake(site)
    asked = await site.follow("/", "/do/release-brake")
    await site.confirm(await site.get("/do/pause?ns=default"))
    with site.api.untouched():
        assert "ends the pause as well" in (await site.confirm(asked)).text


async def test_a_breaker_is_shown_with_its_error_and_closed(site):
    await orphan(site.api, "a", "a")
    report(site, "a", ReportResult.FAILED, "timed out")
    site.api.gateway.apply(OpenBreaker("file", "10 attempts failed", 5_000, 5_000))
    assert "timed out" in (await site.get("/cleanups?view=failed")).text
    await site.confirm(await site.follow("/cleanups", "/do/close-breaker"))
    assert site.machine.breakers() == ()


@pytest.mark.parametrize(("action", "left"), [("retry", Resource), ("finish", Tombstone), ("give-up", type(None))])
async def test_bulk_settle_skips_changed_cleanups(site, action, left):
    for name in "abc":
        await orphan(site.api, name, name)
        dead_letter(site.api, name)
    site.wait(10_000)
    listed = await site.get("/cleanups")
    assert "disk on fire" in listed.text
    asked = await site.post(listed.links(action, "formaction")[0], listed.inputs("checkbox"))
    await site.confirm(await site.follow("/r/default/c", "/do/retry"))
    site.wait(1)
    dead_letter(site.api, "c")
    assert "2 of 3" in (await site.confirm(asked)).text
    assert isinstance(site.resource("a"), left)
    assert (site.machine.summary().dead_letter, site.resource("c").state) == (1, ResourceState.DEAD_LETTER)


async def test_ending_grace_shows_cleanup_steps(site):
    await site.lease("upload", "blob", "row", grace_ms=86_400_000, release=True)
    assert (await site.get("/cleanups?view=coming&within=1h")).links("/r/") == []
    asked = await site.post("/do/now", (await site.get("/cleanups?view=orphaned")).inputs("checkbox"))
    assert "file:/blob next file:/row" in asked.text
    await site.confirm(asked)
    site.wait(2_001)
    report(site, "upload")
    story = (await site.get("/r/default/upload")).text
    assert "file:/blob deleted file:/row next" in story
    assert "ticket 7" in story


async def test_hold_forms_handle_repeats_and_stale_views(site):
    await site.lease("a")
    asked = await site.follow("/r/default/a", "/do/hold")
    assert [(await site.confirm(asked)).status for _ in range(2)] == [200, 200]
    asked = await site.follow("/r/default/a", "/do/unhold")
    site.wait(60_001)
    again = await site.confirm(asked)
    assert (again.status, len(site.resource("a").holds)) == (409, 1)
    assert "deletes file:/a" in again.text
    await site.confirm(again)
    assert site.resource("a").holds == ()


async def test_forgetting_leaves_the_target(site):
    await site.lease("a")
    asked = await site.follow("/r/default/a", "/do/forget")
    assert "leaves file:/a behind" in asked.text
    await site.confirm(asked)
    assert site.resource("a") is None


async def test_holders_page_sorts_by_silence_and_ends_leases(site):
    fill(site, range(300))
    await site.lease("a", holder="quiet", renewed=True)
    site.wait(50_000)
    quiet, busy = (await site.get("/holders")).links("/do/end-leases")
    assert quiet.endswith("quiet")
    assert "300 leases ended" in (await site.confirm(await site.get(busy))).text
    site.wait(5_000)
    assert (site.machine.summary().leases, site.machine.has_ready_cleanups()) == (1, False)


async def test_end_of_the_wait_spares_a_connected_holder(site):
    session = await silent_session(site.api)
    assert f"session close --if-silent -n default {session}" in (await site.get("/")).text
    site.api.streams.answers["n2"] = Sighting.OPEN
    assert "is connected" in (await site.confirm(await site.follow("/", "/do/close-silent"))).text
    site.api.streams.answers["n2"] = Sighting.ENDED
    assert "Closed 1 of 1" in (await site.confirm(await site.follow("/", "/do/close-silent"))).text


async def test_leadership_is_handed_over_and_a_snapshot_is_taken(site):
    await site.confirm(await site.follow("/cluster", "member=n3"))
    assert site.api.gateway.leader_id == "n3"
    await site.confirm(await site.follow("/cluster", "/do/snapshot"))
    assert "2023-11-14 22:13:20" in (await site.get("/cluster")).text


async def test_unknown_outcome_is_shown_as_unknown(site):
    site.api.outside.failure = OutcomeUnknown("no answer")
    assert (await site.confirm(await site.get("/do/snapshot"))).text.startswith("The outcome is unknown")


async def test_search_finds_cleaned_resource_with_outcome(site):
    assert "No deletions are on record" in (await site.get("/resources?q=other")).text
    await orphan(site.api, "reel", "films/typo")
    report(site, "reel", ReportResult.ALREADY_GONE)
    assert "are not on record" in (await site.get("/resources?q=other")).text
    for path in "/", "/resources?q=reel", "/resources?q=typo", "/events?type=cleanup+done&resource=reel":
        text = (await site.get(path)).text
        assert ("already gone" in text, "file:/films/typo" in text) == (True, True), path
    assert (await site.get("/events?actor=nobody")).links("/r/") == []


@pytest.mark.parametrize("rows_max", [1, visit.LIST_ROWS_MAX])
async def test_truncated_list_pages_through_all_namespaces(site, monkeypatch, rows_max):
    monkeypatch.setattr(visit, "LIST_ROWS_MAX", rows_max)
    fill(site, range(120))
    await site.api.namespaces.Set(namespace_pb2.NamespaceServiceSetRequest(namespace="media"))
    await site.lease("rest", namespace="media")
    pages = [await site.get("/holders?holder=h0"), await site.get("/holders")]
    assert "only a part" in pages[0].text
    assert len((await site.get(pages[0].links("later=")[0])).links("/r/")) == 20
    while "only a part" in pages[-1].text:
        pages.append(await site.get(pages[-1].links("after=")[0]))
    assert [len(each.links("/do/end-leases")) for each in pages[1:]] == ([1, 1] if rows_max == 1 else [2])


@pytest.mark.parametrize("name", HOSTILE, ids=range(len(HOSTILE)))
async def test_hostile_name_is_escaped_and_reachable(site, name):
    assert get_template_environment().autoescape is True
    await site.lease(name, MARKUP, holder=name[:100], labels={MARKUP: MARKUP})
    pages = [await site.follow("/holders", "/holders?"), await site.follow("/holders", "/do/end-leases")]
    await site.confirm(pages[-1], reason=MARKUP)
    site.wait(70_000)
    report(site, name, ReportResult.FAILED_FOR_GOOD, MARKUP)
    await site.confirm(await site.get("/do/pause"), reason=MARKUP)
    pages.append(await site.post("/do/retry", (await site.get("/cleanups")).inputs("checkbox")))
    assert "1 of 1" in (await site.confirm(pages[-1])).text
    (address,) = (await site.get("/resources")).links("/r/")
    pages += [await site.get(path) for path in (*PAGES, f"/resources?q={quote(name)}", address)]
    assert name.strip().replace("\u202e", r"\u202e") in pages[-1].text
    for page in pages:
        assert (page.status, "\u202e" in page.text) == (200, False)
        assert not [each for each in page.tags if each["tag"] == "marquee" or "onstart" in each]
    site.wait(10_000)
    await site.confirm(await site.submit(address, "/do/keep-for"), reason=MARKUP)
    await site.confirm(await site.follow(address, "/do/unhold"))
    await site.confirm(await site.follow(address, "/do/give-up"))
    assert "not tracked" in (await site.get(address)).text


async def test_bad_requests_are_refused_and_change_nothing(site):
    refusals = {
        400: (
            "/cleanups?view=x",
            "/events?type=x",
            "/events?after=:x",
            "/resources?q=%ff",
            "/do/retry",
            "/do/now?item=x",
        ),
        404: ("/debug", "/do/x", "/r/default/x", "/r/default/%ff", "/holders?ns=x", "/do/end-leases", "/static/x"),
        409: ("/do/resume", "/do/release-brake", "/do/close-breaker"),
    }
    with site.api.untouched():
        for status, paths in refusals.items():
            assert {path: (await site.get(path)).status for path in paths} == dict.fromkeys(paths, status)
        assert (await site.post("/metrics", {})).status == 405
        assert (await site.post("/do/pause", b"x" * 600_000)).status == 413


@pytest.mark.long
async def test_page_among_many_leases_costs_less_than_taking_5k(site):
    """`make measurements` runs this with more leases."""
    leases = int(os.environ.get("CONSOLE_LEASES", "30000"))
    taken, began_s = leases + leases // 10, time.process_time()
    for first in range(0, taken, 1_000):
        fill(site, range(first, first + 1_000), holders=10_000)
        gc.freeze()
    lease_ms = 1_000 * (time.process_time() - began_s) / taken
    for first in range(leases, taken, 250):
        site.api.gateway.apply(ReleaseLeases(1_000, "default", tuple(f"l{n}" for n in range(first, first + 250))))
    await site.confirm(await site.get("/do/pause"))
    while site.machine.summary().orphaned:
        site.wait(100)
    assert site.machine.summary().leases == leases
    site.api.peers.local_status = lambda: a_node(digest=site.machine.digest())  # as a real node does for a status
    spent_ms = {}
    for path in *PAGES, "/r/default/r7", "/holders?holder=h7", "/events?actor=x", "/do/resume":
        began_s = time.process_time()
        assert (await site.get(path)).status == 200
        spent_ms[path] = round(1_000 * (time.process_time() - began_s))
    print(spent_ms, f"{lease_ms:.3f} ms for a lease")
    print_figures(quickest_ms=min(spent_ms.values()), slowest_ms=max(spent_ms.values()))
    assert max(spent_ms.values()) < 5_000 * lease_ms


async def test_i13_pages_show_trash_deadline(site):
    await trashed(site.api, "reel.txt", 1_800_000_000_000)
    for path in ("/r/default/reel.txt", "/events", "/resources?q=reel"):
        assert "moved to the trash there at most until 2027-01-15 08:00:00" in (await site.get(path)).text, path
