"""What the commands, the console, the metrics and the log tell operators of an erasure."""

from functools import partial

import pytest
from structlog.testing import capture_logs

from garbagetruck.base.units import DAY_MS, HOUR_MS, MINUTE_MS
from garbagetruck.cluster import notices
from garbagetruck.cluster.machine.records import ReportResult
from garbagetruck.cluster.machine.records.operations import (
    CancelErasure,
    ClaimCleanup,
    EraseResource,
    PostponeCleanup,
    ReportCleanup,
)
from garbagetruck.cluster.machine.records.outcomes import ErasureChanged
from tests.unit.api.callers import Caller
from tests.unit.cli.running import fields, output_of
from tests.unit.observe.site import served

MARK = "being erased by ann (request <7>)"


@pytest.fixture
async def site():
    async with served() as built:
        yield built


def decide(site, operation, name, *more):
    gateway = site.api.gateway
    request_id = f"request-{site.machine.event_index}"
    (outcome,) = gateway.apply(
        operation(gateway.clock_ms, "default", request_id, "ann", name, "request <7>", name, *more)
    )
    assert isinstance(outcome, ErasureChanged), outcome
    site.wait(2)


def mark(site, name="a"):
    decide(site, EraseResource, name, site.resource(name).generation)


def attempt(site, result, error=""):
    due = site.resource("a")
    (claim,) = site.api.gateway.apply(ClaimCleanup("default", "a", due.generation, due.revision, "n1", 5_000, "id"))
    site.api.gateway.apply(ReportCleanup("default", "a", claim.token, result, error))


async def summary(site):
    return (await fields(site.api, "resource explain a"))["summary"]


async def erasure_notices(site):
    return [each for each in (await fields(site.api, "status"))["cleanup"]["held_back"] if each["kind"] == "erasure"]


async def test_every_view_says_who_erases_and_why(site):
    for name in "a", "other":
        await site.lease(name, release=True, grace_ms=DAY_MS)
    mark(site)
    for line in "resource explain a", "resource get a", "resource list", "cleanup list", "cleanup preview":
        assert MARK in await output_of(site.api, line), line
    for path in "/r/default/a", "/resources", "/cleanups":
        assert MARK in (await site.get(path)).text, path
    assert "erasure requested a ann request <7>" in (await site.get("/events")).text
    assert await output_of(site.api, "resource list --state erasing -o name") == "a\n"
    assert "erasure" not in await fields(site.api, "resource get other")


async def test_leases_that_are_set_aside_are_listed_as_such(site):
    short = await site.lease("a", holder="running")
    long = await site.lease("a", holder="timer", ttl_ms=DAY_MS)
    mark(site)
    assert (await summary(site)).endswith("1 lease set aside; not erased yet because it is in use: 1 lease of running")
    assert "grace" not in (await fields(site.api, "resource get a"))["expected_end"]["description"]
    for line in "lease list", "lease list --resource a", "resource get a":
        found = (await fields(site.api, line))["leases"]
        assert {each["id"]: "set_aside" in each for each in found} == {short.id: False, long.id: True}, line
    for line in "lease list", f"lease get {long.id}", "resource explain a":
        assert "set aside" in await output_of(site.api, line), line
    assert "set aside by an erasure" in (await site.get("/r/default/a")).text

    decide(site, CancelErasure, "a", site.resource("a").erasure_id)
    assert "set aside" not in await output_of(site.api, "lease list")
    assert (await summary(site)).startswith("in use: 2 leases of running, timer; it is cleaned")


async def test_i20_kept_thing_is_not_called_permanent_under_a_mark_or_after_it(site):
    keeper = await site.lease("a")
    reader = await site.lease("a")
    await Caller(site.api.channel)("Release", lease_id=keeper.id, keep_resource=True)
    mark(site)
    await Caller(site.api.channel)("Release", lease_id=reader.id)
    site.wait(2)
    for text in await output_of(site.api, "resource explain a"), (await site.get("/r/default/a")).text:
        assert MARK in text
        assert [each for each in ("--unkeep", "permanent", "was kept") if each in text] == []

    attempt(site, ReportResult.DONE)
    assert await summary(site) == "erased 0s ago, because ann asked for its erasure (request <7>): deleted file:/a"
    await site.lease("a", release=True)
    assert "eras" not in await summary(site)


async def test_kept_file_that_is_erased_by_its_path_is_found_by_name_and_by_path(site):
    lease = await site.lease("a", "srv/photo")
    cleanups = site.resource("a").cleanups
    await Caller(site.api.channel)("Release", lease_id=lease.id, keep_resource=True)
    by_path = partial(EraseResource, is_by_path=True)
    decide(site, by_path, "another name", 0, cleanups)
    said = await output_of(site.api, "resource explain a")
    assert ("is being erased" in said, "--unkeep" in said) == (True, False)
    assert MARK in await output_of(site.api, "resource explain /srv/photo")


async def test_nothing_is_advised_that_does_not_work(site):
    await site.lease("a", release=True)
    mark(site)
    due = site.resource("a")
    site.api.gateway.apply(PostponeCleanup("default", "a", due.generation, due.revision, "locked", is_locked=True))
    assert "cleanup now" not in await output_of(site.api, "resource explain a")
    said = await output_of(site.api, "cleanup now a --reason hurry --yes")
    assert ("changes nothing" in said, "overrules" in said) == (True, False)
    site.wait(HOUR_MS)
    assert "cleanup now" not in await output_of(site.api, "status", None)

    attempt(site, ReportResult.FAILED_FOR_GOOD, "no right")
    assert (await fields(site.api, "cleanup get a"))["blocked_advice"] == ["erase", "erase --cancel"]
    assert "`garbagetruck erase --cancel --endpoints" in await output_of(site.api, "resource explain a")
    for path in "/r/default/a", "/cleanups":
        page = await site.get(path)
        offered = " ".join(page.links("/do/") + page.links("/do/", "formaction"))
        assert [each for each in ("retry", "now", "finish", "give-up", "forget") if f"/do/{each}" in offered] == [
            "retry"
        ]


async def test_status_leads_to_an_erasure_that_waits(site):
    for name in "-a b", "c":
        await site.lease(name, release=True, grace_ms=DAY_MS)
        await Caller(site.api.channel)("Hold", resource=name, reason="law")
        mark(site, name)
    assert await erasure_notices(site) == []
    site.wait(MINUTE_MS)
    (notice,) = await erasure_notices(site)
    assert (notice["severity"], "has 2 overdue erasures" in notice["description"]) == ("info", True)
    assert notice["look"].endswith("-- '-a b'")
    assert "Nobody needs to act" not in await output_of(site.api, "status", None)
    assert MARK in (await site.follow("/", "/r/default/")).text

    site.wait(HOUR_MS)
    assert [each["severity"] for each in await erasure_notices(site)] == ["warning"]
    (unnamed,) = notices.held_back_notices(site.machine, site.machine.clock_ms, {}, ())
    assert ("-a b" in unnamed.description, unnamed.look) == (
        False,
        "garbagetruck resource list -n default --state erasing",
    )


@pytest.mark.parametrize("is_held", [False, True])
async def test_erasure_that_a_program_or_a_hold_delays_counts_as_stuck(site, is_held):
    await site.lease("a", ttl_ms=DAY_MS, renewed=True, grace_ms=DAY_MS, release=is_held)
    if is_held:
        await Caller(site.api.channel)("Hold", resource="a", reason="law")
    mark(site)
    site.wait(HOUR_MS)
    site.facts["clock_ms"] = site.machine.clock_ms
    stuck = next(each for each in site.metrics.collect() if each.name == "garbagetruck_stuck_seconds")
    assert [each.labels["reason"] for each in stuck.samples if each.value > 3_600] == ["erasure"]


async def test_lease_that_cancels_cleanup_now_is_logged_and_explained(site):
    site.metrics.log.on_progress()
    await site.lease("a", release=True, grace_ms=DAY_MS)
    await output_of(site.api, "cleanup now a --reason hurry --yes")
    await site.lease("a", holder="chat", release=True)
    with capture_logs() as logs:
        site.metrics.log.on_progress()
        site.metrics.log.on_progress()
    assert [(each["event"], each["resource"], each["holder"]) for each in logs] == [("grace_restored", "a", "chat")]
    said = await summary(site)
    assert ("a lease of chat cancelled an operator's `cleanup now`" in said, "ordered" in said) == (True, False)
