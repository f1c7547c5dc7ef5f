"""What operators see of places whose files are held by rows, and `handler approve` and `handler accept` (I19)."""

from dataclasses import replace

import pytest

from garbagetruck.base.units import DAY_MS, HOUR_MS
from garbagetruck.cluster.machine.records import StoreRecord
from garbagetruck.cluster.machine.records.operations import NoteTables, RecordPlace, TrustTables
from garbagetruck.cluster.machine.records.outcomes import Refused
from garbagetruck.v1 import cleanup_pb2, cleanup_spec_pb2, cluster_pb2, lease_pb2
from tests.unit.api.declared import (
    DATABASE,
    ELSEWHERE,
    EXCESS,
    LACKING,
    PHOTOS,
    STATEMENT,
    STORES,
    TARGET,
    declare,
    seeing,
)
from tests.unit.api.stand import refusal


@pytest.fixture
def rows(api):
    return declare(api)


async def status_of(api):
    return (await api.cluster.GetStatus(cluster_pb2.GetStatusRequest())).status


async def places_of(api):
    listed = await api.cleanups.ListHandlers(cleanup_pb2.ListHandlersRequest())
    return [place for each in listed.handlers for place in each.places]


def rebuild(api, tables):
    api.gateway.apply(NoteTables(TARGET, tables), at_ms=api.gateway.clock_ms + 1_000)


def recorded(api):
    (place,) = api.gateway.machine.recorded_places()
    return place


# -- status ------------------------------------------------------------------------------------------------------------


async def test_working_place_causes_no_warning(api, rows):
    seeing(api, replace(PHOTOS, entries=7), PHOTOS, PHOTOS)
    status = await status_of(api)
    assert (status.healthy, list(status.warnings), list(status.cleanup.held_back)) == (True, [], [])
    assert [(each.location, each.entries, each.blocked_because) for each in await places_of(api)] == [
        ("/photos/", 7, "")
    ]


@pytest.mark.parametrize(
    ("places", "reason", "words", "command", "is_healthy"),
    [
        ((LACKING, PHOTOS, PHOTOS), "place_not_declared", "the leader, n1, lacks", "leader transfer --to n2", False),
        ((LACKING, LACKING, LACKING), "place_not_declared", "put the declaration back", "handler accept app", False),
        ((replace(PHOTOS, problem="no trigger"), PHOTOS, PHOTOS), "place_blocked", ": no trigger", "", False),
        ((replace(PHOTOS, handover_problem="full"), PHOTOS, PHOTOS), "place_blocked", "deleted rows wait", "", False),
        ((replace(PHOTOS, target="", problem="no store"), PHOTOS, PHOTOS), "place_blocked", ": no store", "", False),
        (
            (replace(PHOTOS, rebuilt_wait_ms=2 * HOUR_MS), PHOTOS, PHOTOS),
            "tables_rebuilt",
            "for another 2h",
            "handler approve app",
            True,
        ),
        (
            (replace(PHOTOS, excess_values=1_500, rows_max=1_000), PHOTOS, PHOTOS),
            "approval_needed",
            "1,500 values are not deleted; if that was a mistake, put the rows back",
            "handler approve app",
            True,
        ),
    ],
)
async def test_status_says_why_a_place_waits(api, rows, places, reason, words, command, is_healthy):
    seeing(api, *places)
    status = await status_of(api)
    (warning,), (notice,) = status.warning_details, status.cleanup.held_back
    assert (status.healthy, warning.reason, notice.severity) == (is_healthy, reason, "warning")
    assert words in notice.description
    assert (notice.go_on.removeprefix("garbagetruck "), status.warning_advice[warning.warning]) == (command, command)
    seeing(api, PHOTOS, PHOTOS, PHOTOS)
    assert not (await status_of(api)).warnings


async def test_follower_with_another_declaration_holds_nothing_back_there(api, rows):
    seeing(api, PHOTOS, PHOTOS, ELSEWHERE)
    status = await status_of(api)
    assert [(each.node_id, each.reason) for each in status.warning_details] == [
        ("n3", "place_not_declared"),
        ("", "place_not_recorded"),
    ]
    assert "n3 has that declaration for /other/" in status.warnings[0]
    assert not any("/photos/" in each.description for each in status.cleanup.held_back)


async def test_unrecorded_place_is_told(api):
    seeing(api, *[replace(PHOTOS, is_recorded=False)] * 3)
    status = await status_of(api)
    (notice,) = status.cleanup.held_back
    assert (status.healthy, notice.kind) == (False, "place")
    assert "the cluster has not recorded it yet" in notice.description


# -- handler approve ---------------------------------------------------------------------------------------------------


async def shown_by(api, handler="app"):
    return (await api.cleanups.Approve(cleanup_pb2.ApproveRequest(handler=handler, dry_run=True))).places


async def approving(api, shown):
    approvals = [cleanup_pb2.Approval(name=each.name, token=each.token, rebuilt_ms=each.rebuilt_ms) for each in shown]
    answer = await api.cleanups.Approve(cleanup_pb2.ApproveRequest(handler="app", approvals=approvals))
    return [(each.values, bool(each.rebuilt_ms)) for each in answer.places]


async def test_shown_values_are_approved_once(api, rows):
    assert not await shown_by(api)
    rows.excess = EXCESS
    with api.untouched():
        shown = await shown_by(api)
        assert [(each.values, each.rows_max, each.examples) for each in shown] == [(1_500, 1_000, ["a.jpg"])]
        assert await approving(api, shown) == [(1_500, False)]
        rows.excess = replace(EXCESS, token="later")
        assert await approving(api, shown) == [(0, False)]


async def test_i19_approval_ends_only_the_wait_that_was_shown(api, rows):
    rows.excess = EXCESS
    without_wait = await shown_by(api)
    rebuild(api, "2")
    first = await shown_by(api)
    assert first[0].rebuilt_wait_ms == DAY_MS
    rebuild(api, "3")
    assert await approving(api, without_wait) == [(1_500, False)]
    assert await approving(api, first) == [(0, False)]
    (late,) = api.gateway.apply(TrustTables(api.gateway.clock_ms, "", "", TARGET, first[0].rebuilt_ms))
    assert isinstance(late, Refused)
    assert await approving(api, await shown_by(api)) == [(0, True)]
    assert not await shown_by(api)
    rebuild(api, "4")
    assert recorded(api).rebuilt_ms


async def test_wait_that_is_over_is_not_shown(api, rows):
    rebuild(api, "2")
    api.gateway.clock_ms += DAY_MS
    assert not await shown_by(api)


async def test_node_that_cannot_look_does_not_say_that_nothing_waits(api, rows):
    assert (await refusal(shown_by(api, "ap"))).reason == "UNKNOWN_HANDLER"
    rows.failure = "connection refused"
    told = await refusal(shown_by(api))
    assert (told.reason, "connection refused" in told.message) == ("HANDLER_DISABLED", True)
    seeing(api, LACKING, PHOTOS, PHOTOS)
    told = await refusal(shown_by(api))
    assert (told.reason, "which n2 has" in told.message) == ("HANDLER_DISABLED", True)


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({}, "approvals"),
        ({"dry_run": True, "approvals": [{"name": "photos"}]}, "approvals"),
        ({"approvals": [{"name": "photos", "token": "first"}, {"name": "other"}]}, "approvals[1].name"),
    ],
)
async def test_bad_approval_changes_nothing(api, rows, fields, field):
    rows.excess = EXCESS
    told = await refusal(api.cleanups.Approve(cleanup_pb2.ApproveRequest(handler="app", **fields)))
    assert (told.bad_fields, rows.excess) == ([field], EXCESS)


# -- handler accept ----------------------------------------------------------------------------------------------------


async def lease(api, path):
    cleanup = cleanup_spec_pb2.CleanupSpec(handler="file", parameters={"path": path})
    await api.leases.Acquire(lease_pb2.AcquireRequest(resource=path, holder="h", ttl_ms=60_000, cleanup=cleanup))


def record(api, place):
    api.gateway.apply(RecordPlace(place.target, place.handler, place.name, place.location))


async def accepting(api, *end_places):
    request = cleanup_pb2.AcceptStoresRequest(handlers=["app"], end_places=end_places)
    return (await api.cleanups.AcceptStores(request)).handlers[0]


@pytest.mark.parametrize(
    ("place", "stores"),
    [
        (LACKING, (DATABASE, STATEMENT)),
        (LACKING, ()),
    ],
    ids=["removed", "handler gone"],
)
async def test_i19_removed_place_is_ended_only_once_it_was_shown(api, rows, place, stores):
    await lease(api, "photos/1.jpg")
    seeing(api, place, place, None, stores=stores)
    assert [(each.target, each.resources) for each in await places_of(api) if each.removed] == [(TARGET, 1)]
    with api.untouched():
        for allowed in (), ("file:/other",):
            assert "would end the place /photos/" in (await refusal(accepting(api, *allowed))).message
    told = await accepting(api, TARGET)
    assert (told.changed, [(each.location, each.kept) for each in told.ended]) == (True, [("/photos/", 1)])
    machine = api.gateway.machine
    assert (machine.recorded_places(), machine.stores()["app"].stores) == ((), stores or (DATABASE, STATEMENT))
    with api.untouched():
        assert not (await accepting(api, TARGET)).changed


@pytest.mark.parametrize(
    ("places", "words"),
    [
        ((LACKING, LACKING, PHOTOS), "n2 declares none; n3 declares photos for /photos/"),
        ((ELSEWHERE, ELSEWHERE, PHOTOS), "do not all declare the same places"),
        ((LACKING, None, None), "are too few"),
    ],
)
async def test_i19_voters_that_disagree_end_no_place(api, rows, places, words):
    seeing(api, *places)
    with api.untouched():
        told = await refusal(accepting(api, TARGET))
    assert (told.reason, words in told.message) == ("STORES_DIFFER", True)
    assert not any(each.removed for each in await places_of(api))


async def test_i19_place_whose_store_is_away_is_not_ended(api, rows):
    seeing(api, *[replace(PHOTOS, target="", problem="no store")] * 3)
    with api.untouched():
        assert not (await accepting(api, TARGET)).ended


@pytest.mark.parametrize(
    "changed",
    [
        StoreRecord("references.photos", "the declaration photos", "", "after"),
        StoreRecord("database", "other/app", "sql:app", "", "two", "sql:app"),
    ],
)
@pytest.mark.parametrize("is_noted", [True, False], ids=["running", "rebuilt while disabled"])
async def test_i19_accept_neither_ends_nor_prevents_a_wait(api, rows, changed, is_noted):
    if is_noted:
        rebuild(api, "2")
    seeing(api, PHOTOS, PHOTOS, PHOTOS, stores=tuple({each.name: each for each in (*STORES, changed)}.values()))
    assert (await accepting(api)).changed
    rebuild(api, "2")
    assert recorded(api).rebuilt_ms


async def test_i19_place_is_not_ended_before_the_one_that_replaces_it_is_recorded(api, rows):
    await lease(api, "photos/1.jpg")
    seeing(api, ELSEWHERE, ELSEWHERE, ELSEWHERE)
    assert [each.reason for each in (await status_of(api)).warning_details] == ["place_not_recorded"]
    with api.untouched():
        assert not (await accepting(api, TARGET)).ended
    record(api, ELSEWHERE)
    assert "the nodes have that declaration for /other/" in (await status_of(api)).warnings[0]
    assert [(each.location, each.kept) for each in (await accepting(api, TARGET)).ended] == [("/photos/", 1)]


@pytest.mark.parametrize(("places", "kept"), [((PHOTOS,) * 3, 0), ((LACKING,) * 3, 1)])
async def test_i19_place_that_was_declared_by_mistake_keeps_nothing_of_the_real_one(api, rows, places, kept):
    await lease(api, "photos/small/1.jpg")
    record(api, replace(PHOTOS, location="/photos/small/", target=f"{TARGET}/small"))
    seeing(api, *places)
    removed = [each for each in await places_of(api) if each.removed]
    assert {each.resources for each in removed} == {kept}
    told = await accepting(api, *(each.target for each in removed))
    assert sum(each.kept for each in told.ended) == kept


@pytest.mark.parametrize(("handler", "name"), [("app", "pics"), ("shop", "photos")])
async def test_i19_renamed_declaration_takes_over_its_place(api, rows, handler, name):
    await lease(api, "photos/1.jpg")
    rebuild(api, "2")
    before = recorded(api)
    renamed = replace(PHOTOS, handler=handler, name=name, is_recorded=False)
    seeing(api, renamed, renamed, LACKING)
    with api.untouched():
        assert (await refusal(accepting(api, TARGET))).reason == "STORES_DIFFER"
    seeing(api, renamed, renamed, renamed, stores=(DATABASE, STATEMENT))
    label = f"handlers.{handler}.references.{name}"
    (warning,) = (await status_of(api)).warnings
    assert (f"declare it as {label}" in warning, "handler accept app" in warning) == (True, True)
    assert [(each.renamed_to, each.resources) for each in await places_of(api) if each.removed] == [(label, 0)]
    with api.untouched():
        assert (await refusal(accepting(api))).reason == "STORES_DIFFER"
    told = await accepting(api, TARGET)
    assert (told.changed, told.ended, told.renamed) == (True, [], ["photos"])
    assert (recorded(api).handler, recorded(api).name, recorded(api).rebuilt_ms) == (handler, name, before.rebuilt_ms)
    machine = api.gateway.machine
    assert machine.will_be_cleaned(machine.resource("default", "photos/1.jpg"))


async def test_places_behind_one_link_are_told_apart(api, rows):
    swapped = replace(PHOTOS, target="file:/second/photos")
    record(api, replace(PHOTOS, target="file:/first/photos"))
    record(api, swapped)
    seeing(api, swapped, swapped, swapped)
    warnings = "\n".join((await status_of(api)).warnings)
    assert "nothing is deleted in /first/photos/ (" in warnings
    assert ("/photos/ now leads to /second/photos/" in warnings, "no node has" in warnings) == (True, False)
    assert [each.location for each in await places_of(api) if each.removed] == ["/first/photos/", "/photos/"]
    seeing(api, swapped, swapped, PHOTOS)
    with api.untouched():
        assert "n1 declares photos for /second/photos/" in (await refusal(accepting(api, TARGET))).message
