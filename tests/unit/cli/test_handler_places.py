"""What `status` and the `handler` commands print about places, over a real server."""

from dataclasses import replace

from garbagetruck.base.references import Standing
from garbagetruck.base.units import DAY_MS, HOUR_MS
from garbagetruck.cluster.machine.records import CleanupSpec
from garbagetruck.cluster.machine.records.operations import AcquireLease, NoteRival, PostponeCleanup, RecordPlace
from tests.unit.api.declared import DATABASE, LACKING, PHOTOS, TARGET, declare, seeing, survey
from tests.unit.cli.running import output_of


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


async def test_i13_cleanup_in_a_blocked_place_is_not_blamed_on_its_handler(api):
    declare(api)
    seeing(api, replace(PHOTOS, summary=survey(api)), PHOTOS, PHOTOS)
    lease(api, "photos/1.jpg")
    for _ in range(3):
        api.gateway.apply(at_ms=api.gateway.clock_ms + HOUR_MS)
    due = api.gateway.machine.resource("default", "photos/1.jpg")
    api.gateway.apply(PostponeCleanup("default", due.name, due.generation, due.revision, "no answer", DAY_MS))
    said = await output_of(api, "status")
    assert ("(not yet)" in said, 'handlers say "not yet"' in said) == (True, True)
    seeing(api, replace(PHOTOS, problem="no answer"), PHOTOS, PHOTOS)
    said = await output_of(api, "status", exits=1)
    assert "degraded, cleanups are held back (place)" in said
    assert "overdue: in namespace default" in said
    assert ("not_yet" in said, "not yet" in said, "Nobody needs to act" in said) == (False, False, False)


async def test_strict_status_fails_for_a_return_that_waits_although_no_cleanup_does(api):
    declare(api)
    survey(api, files={Standing.WANTED_BACK: 1})
    said = await output_of(api, "status --strict", 1)
    assert ("handler approve app" in said, "held back" in said) == (True, False)


async def test_accept_names_a_place_before_it_ends_it(api):
    declare(api)
    lease(api, "photos/1.jpg")
    seeing(api, LACKING, LACKING, LACKING, stores=(DATABASE,))
    with api.untouched():
        said = await output_of(api, "handler accept app", exits=2)
    assert "references.photos for /photos/" in said
    assert "for good: 1 resource." in said
    said = await output_of(api, "handler accept app --yes")
    assert "Ended references.photos for /photos/, and kept 1 resource." in said


async def test_accept_names_a_rename_and_keeps_nothing(api):
    declare(api)
    lease(api, "photos/1.jpg")
    api.gateway.apply(RecordPlace(TARGET, "app", "pics", "/photos/"))
    seeing(api, *[replace(PHOTOS, name="pics")] * 3, stores=(DATABASE,))
    assert (await output_of(api, "status", exits=1)).count("place /photos/ (") == 1
    said = await output_of(api, "handler accept app --yes")
    assert "The place goes on with handlers.app.references.pics alone" in said
    assert "for good" not in said
    assert "and kept 0 resources" in said


async def test_accepting_another_change_takes_no_place_over(api):
    declare(api)
    api.gateway.apply(RecordPlace(TARGET, "app", "pics", "/photos/"), NoteRival(TARGET, "the cluster 'prod'"))
    seeing(api, *[replace(PHOTOS, name="pics")] * 3, stores=(DATABASE,))
    assert "belongs to the cluster 'prod', and is not taken over now" in await output_of(
        api, "handler accept app --yes"
    )
    assert api.gateway.machine.surveys_of(TARGET).rival
