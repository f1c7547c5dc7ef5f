"""What operators see of places whose files are held by rows, and `handler approve` and `handler accept` (I19)."""

import json
from dataclasses import replace

import pytest

from garbagetruck.base.references import Standing
from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.machine.records import StoreRecord
from garbagetruck.cluster.machine.records.operations import NoteRival, RecordPlace
from garbagetruck.v1 import cleanup_pb2, cleanup_spec_pb2, cluster_pb2, lease_pb2
from tests.unit.api.callers import Caller, grant
from tests.unit.api.declared import DATABASE, ELSEWHERE, LACKING, PHOTOS, STATEMENT, TARGET, declare, seeing, survey
from tests.unit.api.stand import closed, refusal, stand

SHOP = replace(PHOTOS, handler="shop")
RIVAL = "the cluster 'production'"
EXCESS = {"files": {Standing.EXCESS: 1_500}, "rows_max": 1_000, "examples": {Standing.EXCESS: ["secret.jpg"]}}
WANTED = {"files": {Standing.WANTED_BACK: 2}, "examples": {Standing.WANTED_BACK: ["secret.jpg"]}}
MISSING = {"missing": 70, "has_more_missing": True}


@pytest.fixture
def rows(api):
    declare(api)


async def status_of(api):
    return (await api.cluster.GetStatus(cluster_pb2.GetStatusRequest())).status


async def places_of(api):
    listed = await api.cleanups.ListHandlers(cleanup_pb2.ListHandlersRequest())
    return [place for each in listed.handlers for place in each.places]


def record(api, place):
    api.gateway.apply(RecordPlace(place.target, place.handler, place.name, place.location))


# -- status ------------------------------------------------------------------------------------------------------------


async def test_place_is_healthy_before_its_first_survey(api, rows):
    status = await status_of(api)
    assert (status.healthy, list(status.warnings), list(status.cleanup.held_back)) == (True, [], [])
    assert [(each.location, each.HasField("survey")) for each in status.places] == [("/photos/", False)]


async def test_place_says_that_a_held_level_delays_its_surveys():
    async with stand(level=13) as api:
        declare(api)
        status = await status_of(api)
    assert "remove node.feature_level" in status.places[0].blocked_because
    assert not status.healthy


async def test_survey_is_told_although_no_node_reports_it(api, rows):
    """The nodes of the previous release know no surveys."""
    files = {each: 2**each for each in Standing if each not in (Standing.EXCESS, Standing.WANTED_BACK)}
    survey(api, files, going=[(api.gateway.clock_ms + DAY_MS, 1)], missing=3)
    api.gateway.apply(at_ms=api.gateway.clock_ms + 5_000)
    status = await status_of(api)
    assert (list(status.warnings), list(status.places)) == ([], await places_of(api))
    (place,) = status.places
    found = place.survey
    assert (found.age_ms, found.took_ms, found.missing, found.next_going_in_ms) == (5_000, 250, 3, DAY_MS - 6_000)
    groups = found.held, found.waiting, found.never_named, found.deleted
    assert sum(each.size_bytes for each in groups) == 10 * sum(files.values())
    assert place.entries == found.waiting.files == files[Standing.WAITING] + files[Standing.DUE]
    assert found.standings["mentioned"].files == files[Standing.MENTIONED]


async def test_tenant_sees_only_the_places_of_its_namespace_and_no_cause(tmp_path):
    grants = grant("own", "client", ["default"]) + grant("other", "client", ["team"])
    grants += grant("narrow", "client", ["default"], resources=["app/"])
    async with stand(access=closed(tmp_path, grants)) as api:
        declare(api)
        survey(api, **EXCESS)
        api.gateway.apply(NoteRival(TARGET, "secret"))
        seeing(api, replace(PHOTOS, problem="the table secret is closed"), PHOTOS, PHOTOS)
        statuses = [(await Caller(api.channel, each)("GetStatus")).status for each in ("own", "other", "narrow")]
    assert [[bool(place.blocked_because) for place in each.places] for each in statuses] == [[True], [], []]
    assert "secret" not in str(statuses)


@pytest.mark.parametrize(
    ("places", "reason", "words", "command"),
    [
        ((LACKING, PHOTOS, PHOTOS), "place_not_declared", "the leader, n1, lacks", "leader transfer --to n2"),
        ((LACKING, LACKING, LACKING), "place_not_declared", "put the declaration back", "handler accept app"),
        ((replace(PHOTOS, problem="no right"), PHOTOS, PHOTOS), "place_blocked", ": no right", ""),
        ((replace(PHOTOS, target="", problem="no store"), PHOTOS, PHOTOS), "place_blocked", ": no store", ""),
    ],
)
async def test_status_says_why_a_place_waits(api, rows, places, reason, words, command):
    seeing(api, *places)
    status = await status_of(api)
    (warning,), (notice,) = status.warning_details, status.cleanup.held_back
    assert (status.healthy, warning.reason, notice.severity) == (False, reason, "warning")
    assert words in notice.description
    assert (notice.go_on.removeprefix("garbagetruck "), status.warning_advice[warning.warning]) == (command, command)
    seeing(api, PHOTOS, PHOTOS, PHOTOS)
    assert not (await status_of(api)).warnings


@pytest.mark.parametrize(
    ("found", "words", "files"),
    [(EXCESS, "1,500 files, and `rows_max` is 1,000", 1_500), (WANTED, "2 deleted files", 2), (MISSING, "to 70", 0)],
)
async def test_status_asks_for_an_approval_until_it_is_given(api, rows, found, words, files):
    survey(api, **found)
    status = await status_of(api)
    (warning,), (place,) = status.warning_details, status.places
    assert (status.healthy, warning.reason) == (True, "approval_needed")
    held_back = [each.go_on for each in status.cleanup.held_back]
    assert held_back == ([] if found is WANTED else ["garbagetruck handler approve app"])
    assert (place.needs_approval, place.awaiting_approval) == (True, files)
    assert words in warning.warning
    assert "secret" not in str(status)
    await approving(api, await shown_by(api))
    status = await status_of(api)
    assert (list(status.warnings), status.places[0].needs_approval, status.places[0].awaiting_approval) == (
        [],
        False,
        0,
    )


async def test_problem_of_a_shared_place_is_told_once_and_blocks_each_declaration(api, rows):
    record(api, SHOP)
    survey(api, **EXCESS)
    seeing(api, *[(replace(PHOTOS, problem="no right"), replace(SHOP, problem="no right"))] * 3)
    status = await status_of(api)
    assert [each.reason for each in status.warning_details] == ["place_blocked", "approval_needed"]
    assert [(each.handler, each.shared_with, "no right" in each.blocked_because) for each in status.places] == [
        ("app", ["handlers.shop.references.photos"], True),
        ("shop", ["handlers.app.references.photos"], True),
    ]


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


async def approving(api, shown, **changes):
    fields = ({key: getattr(each, key) for key in ("name", "token", "returning", "missing")} for each in shown)
    approvals = [cleanup_pb2.Approval(**each | changes) for each in fields]
    answer = await api.cleanups.Approve(cleanup_pb2.ApproveRequest(handler="app", approvals=approvals))
    return [(each.values, each.returning, each.missing) for each in answer.places]


async def test_shown_files_are_approved_once(api, rows):
    assert not await shown_by(api)
    survey(api, **EXCESS)
    with api.untouched():
        (shown,) = await shown_by(api)
    assert (shown.values, shown.size_bytes, shown.rows_max, shown.examples) == (1_500, 15_000, 1_000, ["secret.jpg"])
    assert (shown.location, shown.undo_window_ms) == ("/photos/", DAY_MS)
    assert await approving(api, [shown]) == [(1_500, 0, 0)]
    with api.untouched():
        assert await approving(api, [shown]) == [(0, 0, 0)]
        assert not await shown_by(api)


async def test_i19_approval_covers_only_the_survey_that_was_shown(api, rows):
    survey(api, missing=5)
    first = survey(api, **MISSING)
    shown = await shown_by(api)
    assert (shown[0].missing, shown[0].missing_before) == (70, 5)
    survey(api, **EXCESS, missing=900, has_more_missing=True)
    assert await approving(api, shown) == [(0, 0, 70)]
    known = api.gateway.machine.surveys_of(TARGET)
    assert (known.approved_ms, known.missing_approved) == (first.ended_ms, 70)
    assert [(each.values, each.missing) for each in await shown_by(api)] == [(1_500, 900)]


@pytest.mark.parametrize("found", [WANTED, MISSING])
async def test_i19_client_that_cannot_show_a_surprise_does_not_approve_it(api, rows, found):
    survey(api, **found)
    with api.untouched():
        told = await refusal(approving(api, await shown_by(api), returning=0, missing=0))
    assert "upgrade" in told.message


async def test_nobody_is_told_during_an_upgrade_that_nothing_waits():
    async with stand(level=13) as api:
        declare(api)
        assert (await refusal(shown_by(api))).reason == "FEATURE_NOT_ENABLED"
        assert [each.HasField("survey") for each in (await status_of(api)).places] == [False]


async def test_any_handler_of_a_shared_place_approves_through_any_node(api, rows):
    record(api, SHOP)
    survey(api, **EXCESS)
    seeing(api, LACKING, (PHOTOS, SHOP), (PHOTOS, SHOP))
    assert [(each.values, each.undo_window_ms) for each in await shown_by(api, "shop")] == [(1_500, DAY_MS)]
    assert (await refusal(shown_by(api, "ap"))).reason == "UNKNOWN_HANDLER"


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({}, "approvals"),
        ({"dry_run": True, "approvals": [{"name": "photos"}]}, "approvals"),
        ({"approvals": [{"name": "other"}]}, "approvals[0].name"),
        ({"approvals": [{"name": "photos"}]}, "approvals[0].token"),
    ],
)
async def test_bad_approval_changes_nothing(api, rows, fields, field):
    survey(api, **EXCESS)
    with api.untouched():
        told = await refusal(api.cleanups.Approve(cleanup_pb2.ApproveRequest(handler="app", **fields)))
    assert told.bad_fields == [field]


@pytest.mark.parametrize(
    ("position", "value"),
    [(0, "file:/other"), (1, 7), (2, 2**50), (3, -1), (3, 2**70)],
    ids=["another place", "before a restore", "a survey to come", "negative", "huge"],
)
async def test_i19_token_of_no_survey_of_the_place_approves_nothing(api, rows, position, value):
    survey(api, **EXCESS)
    (shown,) = await shown_by(api)
    token = json.loads(shown.token)
    token[position] = value
    with api.untouched():
        told = await refusal(approving(api, [shown, cleanup_pb2.PlaceApproval(name="photos", token=json.dumps(token))]))
    assert told.bad_fields == ["approvals[1].token"]


# -- handler accept ----------------------------------------------------------------------------------------------------


async def lease(api, path):
    cleanup = cleanup_spec_pb2.CleanupSpec(handler="file", parameters={"path": path})
    await api.leases.Acquire(lease_pb2.AcquireRequest(resource=path, holder="h", ttl_ms=60_000, cleanup=cleanup))


async def accepting(api, *end_places, take_over=frozendict()):
    take_over = [{"target": target, "rival": rival} for target, rival in take_over.items()]
    request = cleanup_pb2.AcceptStoresRequest(handlers=["app"], end_places=end_places, take_over=take_over)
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
            assert "would end references.photos for /photos/" in (await refusal(accepting(api, *allowed))).message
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
async def test_i19_renamed_declaration_ends_only_once_the_new_one_holds_its_place(api, rows, handler, name):
    await lease(api, "photos/1.jpg")
    renamed = replace(PHOTOS, handler=handler, name=name)
    seeing(api, renamed, renamed, renamed)
    with api.untouched():
        assert not (await accepting(api, TARGET)).ended
    record(api, renamed)
    label = f"handlers.{handler}.references.{name}"
    (warning,) = (await status_of(api)).warnings
    assert (f"only the rows of {label}" in warning, "handler accept app" in warning) == (True, True)
    assert [(each.shared_with, each.resources) for each in await places_of(api) if each.removed] == [([label], 0)]
    assert [(each.name, each.kept) for each in (await accepting(api, TARGET)).ended] == [("photos", 0)]
    machine = api.gateway.machine
    assert [each.declarations for each in machine.recorded_places()] == [((handler, name),)]
    assert machine.will_be_cleaned(machine.resource("default", "photos/1.jpg"))


async def test_shared_place_ends_with_its_last_declaration(api, rows):
    await lease(api, "photos/1.jpg")
    record(api, replace(PHOTOS, name="pics"))
    seeing(api, LACKING, LACKING, LACKING)
    assert [(each.shared_with, each.resources) for each in await places_of(api)] == [([], 1)] * 2
    assert [each.kept for each in (await accepting(api, TARGET)).ended] == [0, 1]
    assert not api.gateway.machine.recorded_places()


def overruled(api):
    return api.gateway.machine.surveys_of(TARGET).overruled


async def test_i19_place_is_taken_over_only_from_the_rival_that_was_shown(api, rows):
    api.gateway.apply(NoteRival(TARGET, RIVAL))
    assert [each.rival for each in await places_of(api)] == [RIVAL]
    with api.untouched():
        assert not (await accepting(api)).changed
        assert not (await accepting(api, take_over={"file:/other": RIVAL})).changed
        assert (await refusal(accepting(api, take_over={TARGET: "another"}))).reason == "STORES_DIFFER"
    assert (await accepting(api, take_over={TARGET: RIVAL})).taken_over == ["/photos/"]
    assert overruled(api) == RIVAL
    with api.untouched():
        assert not (await accepting(api, take_over={TARGET: RIVAL})).changed


@pytest.mark.parametrize("change", ["database", "declaration"])
async def test_i19_call_that_accepts_something_else_takes_nothing_over(api, rows, change):
    api.gateway.apply(NoteRival(TARGET, RIVAL))
    if change == "database":
        copy = StoreRecord("database", "staging/app", "sql:app", "", "two", "sql:app")
        seeing(api, PHOTOS, PHOTOS, PHOTOS, stores=(copy,))
    else:
        record(api, ELSEWHERE)
    told = await accepting(api, ELSEWHERE.target, take_over={TARGET: RIVAL})
    assert (told.changed, told.taken_over, overruled(api)) == (True, [], "")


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
