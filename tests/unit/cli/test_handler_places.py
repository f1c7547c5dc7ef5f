"""What `status` and the `handler` commands print about places, over a real server."""

from dataclasses import replace

from garbagetruck.base.units import DAY_MS, HOUR_MS
from garbagetruck.cluster.machine.records import CleanupSpec
from garbagetruck.cluster.machine.records.operations import AcquireLease, NoteTables, PostponeCleanup
from tests.unit.api.declared import DATABASE, EXCESS, LACKING, PHOTOS, TARGET, declare, seeing
from tests.unit.cli.running import fields, output_of


def lease(api, path):
    cleanup = CleanupSpec("file", (("path", path),), f"file:/{path}")
    acquiring = AcquireLease(
        entered_ms=api.gateway.clock_ms,
        request_id="",
        namespace="default",
        resource=path,
        holder="h",
        ttl_ms=1_000,
        session_id="",
        lease_id="0" * 26,
        cleanup=cleanup,
    )
    api.gateway.apply(acquiring)


async def test_values_beyond_the_limit_fail_strict_until_they_are_back(api):
    declare(api)
    seeing(api, replace(PHOTOS, entries=1_600, excess_values=1_500, rows_max=1_000), PHOTOS, PHOTOS)
    said = await output_of(api, "status --strict", exits=1)
    assert "cleanups are held back (approval)" in said
    assert "rows_max (1,000)" in said
    assert f"go on: garbagetruck handler approve app --endpoints 127.0.0.1:{api.port} --yes" in said
    assert "/photos/ app photos 1600 1500 needs an approval" in " ".join((await output_of(api, "handler list")).split())
    seeing(api, PHOTOS, PHOTOS, PHOTOS)
    assert ": healthy," in await output_of(api, "status --strict")


async def test_i13_cleanup_in_a_blocked_place_is_not_blamed_on_its_handler(api):
    declare(api)
    lease(api, "photos/1.jpg")
    for _ in range(3):
        api.gateway.apply(at_ms=api.gateway.clock_ms + HOUR_MS)
    due = api.gateway.machine.resource("default", "photos/1.jpg")
    api.gateway.apply(PostponeCleanup("default", due.name, due.generation, due.revision, "no trigger", DAY_MS))
    said = await output_of(api, "status")
    assert ("(not_yet)" in said, 'handlers say "not yet"' in said) == (True, True)
    seeing(api, replace(PHOTOS, problem="no trigger"), PHOTOS, PHOTOS)
    said = await output_of(api, "status", exits=1)
    assert "degraded, cleanups are held back (place)" in said
    assert "overdue: in namespace default" in said
    assert ("not_yet" in said, "not yet" in said, "Nobody needs to act" in said) == (False, False, False)


async def test_approve_shows_asks_and_says_when_the_files_go(api):
    rows = declare(api)
    assert "Nothing waits for an approval" in await output_of(api, "handler approve app")
    rows.excess = replace(EXCESS, examples=("a.jpg", "b\x1b[2J.jpg"))
    said = await output_of(api, "handler approve app", exits=2)
    assert ("Rows dropped 1,500 values" in said, "    a.jpg" in said, "\x1b" in said) == (True, True, False)
    assert rows.excess is not None
    said = await output_of(api, "handler approve app --yes")
    assert "Approved 1,500 values in /photos/. Their undo window of 1d ends at 1970-01-0" in said
    assert (await fields(api, "handler approve app --yes"))["places"] == []


async def test_approve_tells_scripts_what_it_has_done(api):
    declare(api).excess = EXCESS
    api.gateway.apply(NoteTables(TARGET, "2"))
    (place,) = (await fields(api, "handler approve app --yes"))["places"]
    assert (place["values_approved"], place["wait_ended"], place["rebuilt_wait_ms"]) == (1_500, True, DAY_MS)


async def test_accept_names_a_place_before_it_ends_it(api):
    declare(api)
    lease(api, "photos/1.jpg")
    seeing(api, LACKING, LACKING, LACKING, stores=(DATABASE,))
    with api.untouched():
        said = await output_of(api, "handler accept app", exits=2)
    assert "references.photos for /photos/" in said
    assert "for good: 1 resource." in said
    said = await output_of(api, "handler accept app --yes")
    assert "Ended the place /photos/ (references.photos), and kept 1 resource." in said


async def test_accept_names_a_rename_and_keeps_nothing(api):
    declare(api)
    lease(api, "photos/1.jpg")
    seeing(api, *[replace(PHOTOS, name="pics")] * 3, stores=(DATABASE,))
    said = await output_of(api, "handler accept app --yes")
    assert "handlers.app.references.pics will take over /photos/ from references.photos" in said
    assert ("Renamed references.photos" in said, "for good" in said) == (True, False)
