"""Dry runs, retries, the long poll and cancellations."""

import asyncio

import pytest
from structlog.testing import capture_logs

from garbagetruck.cluster.machine.records import CleanupSpec
from garbagetruck.cluster.machine.records.operations import AcquireLease
from tests.support.orphans import claim
from tests.support.waiting import eventually
from tests.unit.api.erasing.site import CANCELLED, ERASED, PLANNED, WAITING


async def test_dry_run_changes_nothing_and_lists_what_would_go(site):
    site.write("a")
    await site.throw_away("a")
    path = site.write("a")
    await site.keep("photo", "a")
    await site.call("Pause", reason="look")
    with site.api.untouched():
        planned = await site.erase(path, dry_run=True)
    (target,) = planned.targets
    assert (planned.state, planned.id, [each.kind for each in planned.obstacles]) == (PLANNED, 0, ["paused"])
    assert (target.location, target.is_kept, target.exists, target.trash_copies) == (path, True, True, 1)


async def test_dry_run_is_refused_as_a_real_one(site):
    path = site.write("a")
    await site.keep("first", "a")
    await site.keep("second", "a")
    assert await site.refuse(path, dry_run=True) == await site.refuse(path)


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"text": ""}, "thing"),
        ({"text": "a\n"}, "thing.text"),
        ({"reason": ""}, "reason"),
        ({"generation": -1}, "thing"),
    ],
)
async def test_bad_input_names_its_field(site, fields, field):
    assert (await site.refuse(**{"text": "unknown"} | fields)).startswith(f"INVALID_ARGUMENT: {field}")


async def test_i6_retry_never_marks_a_newer_thing(site):
    path = site.write("a")
    first = await site.erase(path, request_id="r")
    site.finish(path)
    await site.lease("newer", "a")
    again = await site.erase(path, request_id="r")
    assert (again.id, again.state, site.resource("newer").erasure_id) == (first.id, ERASED, 0)
    assert (await site.refuse("newer", request_id="r")).startswith("REQUEST_ID_REUSED")


async def test_thing_that_is_leased_before_the_commit_is_looked_up_again(site):
    path = site.write("a")
    gateway = site.api.gateway
    gateway.blocked = asyncio.Event()
    erasing = asyncio.create_task(site.erase(path, request_id="r"))
    await gateway.asked(1)
    cleanup = CleanupSpec("file", (("path", "a"),), f"file:{path}")
    gateway.apply(AcquireLease(gateway.clock_ms, "default", "", "l" * 26, "job", "h", 60_000, cleanup=cleanup))
    gateway.blocked.set()
    assert (await erasing).resource == "job"


async def test_poll_tells_the_obstacles_of_explain(site):
    await site.lease("job", "a")
    await site.call("Hold", resource="job", reason="court order")
    waiting = await site.get(await site.erase("job"), wait_ms=20)
    explained = await site.call("Explain", resource="job")
    assert (waiting.state, list(waiting.obstacles)) == (WAITING, list(explained.obstacles))
    assert {"lease", "hold"} <= {each.kind for each in waiting.obstacles}


@pytest.mark.parametrize("end", [ERASED, CANCELLED])
async def test_poll_is_woken_by_the_end(site, end):
    path = site.write("a")
    erasure = await site.erase(path)
    reads = len(site.api.gateway.reads)
    site.api.backend.limits = type(site.api.backend.limits)(timeout_ms=600_000)
    polling = asyncio.create_task(site.get(erasure, wait_ms=600_000))
    await eventually(lambda: len(site.api.gateway.reads) > reads)
    if end == ERASED:
        site.finish(path)
        await site.lease(path, "a")
    else:
        await site.cancel(path)
    assert (await asyncio.wait_for(polling, 20)).state == end


async def test_i20_unknown_erasure_is_not_called_erased(site):
    await site.clean("draft", "a")
    assert await site.call.reason("GetErasure", resource="draft", id=1) == "RESOURCE_NOT_FOUND"


async def test_cancellation_leaves_a_kept_file_as_it_was(site):
    path = site.write("a")
    await site.keep("photo", "a")
    erasure = await site.erase(path)
    with site.api.untouched():
        assert (await site.cancel(path, dry_run=True)).state == WAITING
    for _ in range(2):
        cancelled = await site.cancel(place=site.place("a"), reason="", request_id="r")
        assert (cancelled.id, cancelled.state, cancelled.has_begun) == (erasure.id, CANCELLED, False)
    assert (site.resource(path), site.machine.is_kept(f"file:{path}")) == (None, True)
    assert "is not marked" in await site.refuse(path, "CancelErasure")


async def test_cancellation_comes_too_late(site):
    first, second = site.write("a"), site.write("b")
    await site.erase(first)
    site.finish(first)
    assert "is erased already" in await site.refuse(first, "CancelErasure")
    await site.erase(second)
    site.wait(1)
    claim(site.api, second)
    for dry_run in False, True:
        assert (await site.refuse(second, "CancelErasure", dry_run=dry_run)).startswith("RESOURCE_BEING_CLEANED")


async def test_audit_line_has_the_thing_but_no_ticket(site):
    await site.lease("job", "a")
    ticket = await site.call("HandOver", place=site.place("a"), secret=bytes(16), ttl_ms=60_000)
    with capture_logs() as lines:
        await site.erase("job")
        await site.refuse(ticket.ticket)
        await eventually(lambda: len(lines) == 2)
    assert lines[0]["arguments"] == {"thing": {"text": "job"}, "reason": "asked for", "actor": "me"}
    assert ticket.ticket not in str(lines)
