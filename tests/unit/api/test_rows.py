"""What `explain`, predictions, operators' commands, the console and `scan` say of a file in a place."""

import asyncio
import dataclasses
import json
import socket
from contextlib import nullcontext

import pytest
from msgspec.structs import replace

from garbagetruck.base.references import Amount, Holding, PlaceFacts, Standing, Summary
from garbagetruck.base.units import DAY_MS, HOUR_MS
from garbagetruck.cluster.api.references import rows
from garbagetruck.cluster.gateway import Presence
from garbagetruck.cluster.machine.records import ReportResult
from garbagetruck.cluster.machine.records.operations import ClaimCleanup, KeepCleanup, RecordPlace, ReportCleanup
from garbagetruck.cluster.references import NoReferences, RowsUnavailable
from garbagetruck.v1 import resource_pb2
from tests.unit.api.callers import Caller, file, grant
from tests.unit.api.stand import closed, refusal, stand
from tests.unit.cli.running import as_printed, fields, output_of
from tests.unit.observe.site import add_namespace, served

PLACE = PlaceFacts(
    handler="app",
    name="photos",
    location="/srv/p/",
    target="file:/srv/p",
    is_declared=True,
    is_recorded=True,
    namespace="default",
    summary=Summary(began_ms=0, ended_ms=1),
)
HOLDINGS = {
    "row": Holding(standing=Standing.NAMED, column="photos.key"),
    "draft": Holding(standing=Standing.MENTIONED, column="posts.body"),
    "maybe": Holding(standing=Standing.HELD),
    "default": Holding(standing=Standing.EXCEPTED),
    "linked": Holding(standing=Standing.LINKED),
    "undo": Holding(standing=Standing.WAITING, goes_ms=2 * DAY_MS),
    "unsearched": Holding(standing=Standing.WAITING, goes_ms=-1),
    "over": Holding(standing=Standing.DUE, goes_ms=0),
    "excess": Holding(standing=Standing.EXCESS, goes_ms=0),
    "read": Holding(standing=Standing.LEASED),
    "kept": Holding(standing=Standing.KEPT),
    "newest": Holding(standing=Standing.UNCONFIRMED),
    "gone": Holding(standing=Standing.GONE),
    "wanted": Holding(standing=Standing.WANTED_BACK, column="photos.key"),
    "unseen": Holding(),
}
"""Any other file was never named."""
HELD = ["default", "draft", "linked", "maybe", "row"]
ASKED = "the database is asked first"


class OnePlace(NoReferences):
    """The place `/srv/p/`, whose last survey has found `HOLDINGS`."""

    def __init__(self):
        self.facts = PLACE
        self.problem = ""
        self.hangs = False
        self.questions = []

    def list_places(self):
        return [self.facts]

    def find_place_of(self, target):
        return self.facts if target.startswith(f"{PLACE.target}/") else None

    def find_place_within(self, target):
        return self.facts if f"{PLACE.target}/".startswith(f"{target}/") else None

    async def look_up(self, targets):
        self.questions.append(targets)
        if self.hangs:
            await asyncio.Event().wait()
        if self.problem:
            raise RowsUnavailable("app", self.problem)
        other = Holding(standing=Standing.NEVER_NAMED)
        return {each: HOLDINGS.get(each.removeprefix(f"{PLACE.target}/"), other) for each in targets}


@pytest.fixture
async def site(monkeypatch):
    # Commands run in a thread here, which cannot handle signals.
    monkeypatch.setattr("garbagetruck.cli.commands.scan.treat_termination_as_interrupt", nullcontext)
    async with served() as built:
        built.place = built.api.backend.references = OnePlace()
        yield built


async def orphan(site, name, *paths):
    await site.lease(name, *paths, grace_ms=600_000, release=True)


# -- Explaining --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "words", "typed"),
    [
        ("row", "refers to it in photos.key", {"columns": ["photos.key"], "standing": "named"}),
        ("draft", "it is mentioned in posts.body", {"columns": [], "mentioned_in": "posts.body"}),
        ("maybe", "may mean it", {}),
        ("default", "`except`", {"is_excepted": True}),
        ("linked", "a symbolic link", {}),
        ("undo", "due for deletion in about", {"standing": "waiting"}),
        ("unsearched", "after the next search", {"undo_left_ms": 0}),
        ("over", "its undo window is over", {"undo_left_ms": 0}),
        ("excess", "waits for `handler approve app`", {"awaits_approval": True}),
        ("read", "protected it at the last survey", {}),
        ("kept", "it was kept", {}),
        ("newest", "until a row names a newer file", {}),
        ("gone", "comes back if a row names it", {}),
        ("wanted", "so it is to come back", {"awaits_approval": False}),
        ("unseen", "the last survey has seen no such file", {}),
        ("stray", "no survey has seen a row name it", {"undo_left_ms": None, "problem": None}),
    ],
)
async def test_explain_says_what_holds_an_untracked_file(site, name, words, typed):
    story = await fields(site.api, f"resource explain /srv/p/{name}")
    (said,) = story["rows"]
    assert words in story["summary"]
    assert said.items() >= (typed | {"is_held": name in HELD, "place": "/srv/p/"}).items()
    assert words in (await site.get(f"/resources?q=/srv/p/{name}")).text


@pytest.mark.parametrize(
    ("name", "presence", "words"),
    [
        ("stray", Presence.ABSENT, "there is no such file"),
        ("stray", Presence.FOLDER, "no folder in or around that place is deleted"),
        ("gone", Presence.FILE, "the file exists again"),
        ("row", Presence.ABSENT, "refers to it in photos.key, but there is no such file"),
    ],
)
async def test_explain_also_asks_the_store(site, monkeypatch, name, presence, words):
    async def inspect_file(_call, _subject):
        return presence

    monkeypatch.setattr(rows, "inspect_file", inspect_file)
    assert words in await output_of(site.api, f"resource explain /srv/p/{name}")


async def test_time_of_going_includes_the_grace_that_follows_the_undo_window(site):
    await add_namespace(site, "default", cleanup={"grace_ms_min": 10 * DAY_MS + 5 * HOUR_MS})
    story = await fields(site.api, "resource explain /srv/p/undo")
    assert "due for deletion in about 12d" in story["summary"]
    assert story["rows"][0]["undo_left_ms"] <= 2 * DAY_MS


async def test_orphan_in_its_grace_is_not_said_to_be_due(site):
    await orphan(site, "photo", "srv/p/over")
    summary = (await fields(site.api, "resource explain photo"))["summary"]
    assert "its undo window is over" in summary
    assert "is due" not in summary


async def test_a_file_outside_places_is_explained_as_before(site):
    await orphan(site, "other", "srv/photo")
    assert "rows" not in await fields(site.api, "resource explain /srv/photo")
    await output_of(site.api, "resource explain /srv/px", 4)
    assert not site.place.questions


async def test_explain_says_why_no_survey_can_be_read(site, monkeypatch):
    site.place.problem = "the connection was refused"
    story = await fields(site.api, "resource explain /srv/p/row")
    assert story["rows"][0]["problem"] == "the connection was refused"
    assert "is not known: the connection was refused" in story["summary"]
    site.place.hangs = True
    monkeypatch.setattr(rows, "TIMEOUT_SHARE", 0.001)
    assert "has not answered within" in await output_of(site.api, "resource explain /srv/p/row")


async def test_explain_names_the_approval_that_a_return_waits_for(site):
    summary = dataclasses.replace(PLACE.summary, amounts={Standing.WANTED_BACK: Amount(1, 1)})
    site.place.facts = dataclasses.replace(PLACE, summary=summary)
    (said,) = (await fields(site.api, "resource explain /srv/p/wanted"))["rows"]
    assert ("`handler approve app` brings it back" in said["description"], said["awaits_approval"]) == (True, True)


async def test_place_without_a_survey_is_not_said_to_have_no_rows(site):
    site.place.facts = dataclasses.replace(PLACE, summary=None)
    assert (await fields(site.api, "resource explain /srv/p/row"))["rows"][0]["problem"] == rows.NO_SURVEY
    assert (await fields(site.api, "cleanup preview"))["places"][0]["problem"] == rows.NO_SURVEY
    assert (await refusal(inspect(site, "srv/p/stray"))).reason == "HANDLER_DISABLED"


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"problem": "no right"}, "no right"),
        ({"summary": dataclasses.replace(PLACE.summary, has_more_missing=True)}, "many more"),
    ],
)
async def test_file_in_a_blocked_place_is_not_just_said_to_go(site, change, words):
    site.place.facts = dataclasses.replace(PLACE, **change)
    for line in "resource explain /srv/p/undo", "cleanup preview":
        assert f"is cleaned for now: {words}" in await output_of(site.api, line)


async def test_a_tracked_file_has_its_rows_by_name_and_by_path(site):
    await orphan(site, "photo", "srv/p/row")
    for text in "photo", "/srv/p/row":
        assert "a row refers to it" in await output_of(site.api, f"resource explain {text}")
    page = await site.get("/r/default/photo")
    assert "Rows decide when it goes" in page.text
    assert "photos.key" in page.text


async def test_a_kept_file_outlives_its_row(site):
    lease = await site.lease("photo", "srv/p/undo")
    await Caller(site.api.channel)("Release", lease_id=lease.id, keep_resource=True)
    said = await output_of(site.api, "resource explain /srv/p/undo")
    assert "a kept file outlives its row" in said
    assert "due for deletion" not in said


async def protect(site, path, monkeypatch):
    """Take a lease that only protects the file, as a reader does."""
    submit = site.api.gateway.submit

    async def submit_as_protection(operations, *, timeout_s):
        return await submit([replace(each, only_protects=True) for each in operations], timeout_s=timeout_s)

    site.api.gateway.apply(RecordPlace(PLACE.target, PLACE.handler, PLACE.name, PLACE.location))
    with monkeypatch.context() as patch:
        patch.setattr(site.api.gateway, "submit", submit_as_protection)
        return await site.lease(f"/{path}", path)


async def test_a_resource_that_only_protects_shows_no_cleanup(site, monkeypatch):
    lease = await protect(site, "srv/p/row", monkeypatch)
    (listed,) = (await fields(site.api, "resource list"))["resources"]
    assert (listed["cleanup"], listed["only_protects"], listed["target"]) == (None, True, "file:/srv/p/row")
    assert "asks_first" not in listed["expected_end"]
    assert not (await fields(site.api, "cleanup preview --within 30d"))["cleanups"]
    said = await output_of(site.api, "resource explain /srv/p/row")
    assert "only protects the file, and has no cleanup; a row refers to it" in said
    assert "will not be deleted" in await output_of(site.api, "cleanup now /srv/p/row --reason x", exits=None)
    await output_of(site.api, "resource hold /srv/p/row --reason x")
    await Caller(site.api.channel)("Release", lease_id=lease.id)
    assert not (await fields(site.api, "cleanup list --state orphaned"))["cleanups"]
    assert "only protects" in await output_of(site.api, "cleanup get /srv/p/row", 4)
    assert not (await site.get("/r/default/%2Fsrv%2Fp%2Frow")).links("/do/now")


async def test_a_resource_that_was_left_to_its_row_is_not_said_to_stay_for_ever(site):
    await site.lease("photo", "srv/p/row", release=True)
    await orphan(site, "/srv/p/undo", "srv/p/undo")
    site.wait(2_001)
    due = site.resource("photo")
    keep = KeepCleanup("default", "photo", due.generation, due.revision, whole=True, because="x", is_referenced=True)
    site.api.gateway.apply(keep)
    await output_of(site.api, "resource forget /srv/p/undo --reason x --yes")
    for name in "photo", "/srv/p/undo":
        said = await output_of(site.api, f"resource explain {name}")
        assert "no longer tracked" in said
        assert "nobody will" not in said


async def test_a_deletion_in_another_namespace_is_still_found(site):
    await add_namespace(site, "media")
    await site.lease("old", "srv/p/stray", namespace="media", release=True)
    site.wait(2_001)
    due = site.machine.resource("media", "old")
    (claim,) = site.api.gateway.apply(ClaimCleanup("media", "old", due.generation, due.revision, "n1", 5_000, "id"))
    site.api.gateway.apply(ReportCleanup("media", "old", claim.token, ReportResult.DONE))
    said = await output_of(site.api, "resource explain /srv/p/stray")
    assert "it was the target of resource 'old'" in said
    assert "nobody will delete it" not in said
    assert (await site.get("/resources?q=/srv/p/stray")).text.count("That is a path") == 1
    assert (await site.get("/resources?q=/srv/p/row")).text.count("That is a path") == 1


async def test_only_a_caller_who_may_know_the_file_learns_of_its_rows(tmp_path):
    grants = (
        grant("ann", "admin", ["*"], cleanups=["*"])
        + grant("owner", "client", ["default"], cleanups=["file:/srv/p/"], resources=["own/"])
        + grant("stranger", "client", ["default"], cleanups=["file:/elsewhere/"])
    )
    async with stand(access=closed(tmp_path, grants)) as api:
        place = api.backend.references = OnePlace()
        ann, owner, stranger = (Caller(api.channel, each) for each in ("ann", "owner", "stranger"))
        for method in "Explain", "GetResource":
            told = await refusal(stranger.start(method, resource="/srv/p/row"))
            assert told.reason == "RESOURCE_NOT_FOUND"
            assert "rows" not in told.message
        assert not place.questions
        assert (await owner("Explain", resource="/srv/p/row")).rows[0].columns
        await ann.acquire("secret", cleanup=file("srv/p/stray"))
        summary = (await owner("Explain", resource="/srv/p/stray")).summary
        assert "that you may not see" in summary
        assert "secret" not in summary
        assert "nobody will delete" not in summary


# -- Predictions and commands ------------------------------------------------------------------------------------------


async def test_the_database_is_asked_before_the_first_of_several_cleanups(site):
    await orphan(site, "both", "thumbnail", "srv/p/stray")
    await orphan(site, "plain", "srv/plain")
    assert (await fields(site.api, "resource get both"))["expected_end"]["asks_first"] == "the database"
    assert f"1 cleaned within 1h, 0 held back; 1 may stay, because {ASKED}" in await output_of(
        site.api, "cleanup preview"
    )
    assert (await site.get("/resources")).text.count("if the database agrees") == 1


async def test_the_preview_counts_the_files_that_go_in_time(site):
    await add_namespace(site, "media")
    now_ms = site.machine.clock_ms
    summary = dataclasses.replace(
        PLACE.summary,
        amounts={Standing.WAITING: Amount(2, 0), Standing.EXCESS: Amount(5, 0)},
        coming_examples=["undo", "later"],
        coming=[(now_ms + 2 * DAY_MS, 1), (now_ms + 4 * DAY_MS, 1)],
    )
    site.place.facts = dataclasses.replace(PLACE, summary=summary)
    (place,) = (await fields(site.api, "cleanup preview --within 3d -A"))["places"]
    assert (place["files"], place["awaiting_approval"], place["examples"]) == (1, 5, ["/srv/p/undo"])
    assert "places" not in await fields(site.api, "cleanup preview -n media")
    assert "0 files without rows" in await output_of(site.api, "cleanup preview")
    assert "1 file without rows" in (await site.get("/cleanups?view=coming&within=3d")).text
    assert not site.place.questions


async def test_a_folder_around_a_place_is_not_said_to_go(site):
    site.api.backend.references = NoReferences()
    await orphan(site, "all", "srv")
    site.api.backend.references = site.place
    for line in "resource explain all", "cleanup now all --reason x --yes":
        assert "no folder in or around that place is deleted" in await output_of(site.api, line)
    assert not site.place.questions


@pytest.mark.parametrize("name", HELD)
async def test_cleanup_now_does_not_promise_to_overrule_a_row(site, name):
    await orphan(site, "photo", f"srv/p/{name}")
    said = await output_of(site.api, "cleanup now photo --reason x --yes")
    assert "No command overrules a row" in said
    assert "but it is not deleted" in said


@pytest.mark.parametrize("line", ["cleanup now {} --reason x --yes", "cleanup retry {}", "resource get {}"])
async def test_a_command_on_an_untracked_file_points_to_its_rows(site, line):
    said = await output_of(site.api, line.format("/srv/p/row"), 4)
    assert "no command overrules a row" in said
    assert "/srv/p/row` says what holds it" in said


async def test_forgetting_is_not_said_to_protect_a_file(site):
    await orphan(site, "photo", "srv/p/row")
    said = await output_of(site.api, "resource forget photo --reason x --yes")
    assert "is still deleted after its last row has gone" in said


@pytest.mark.parametrize(("name", "is_kept"), [("row", False), ("draft", True), ("unseen", True), ("unreadable", True)])
async def test_i21_job_keeps_an_earlier_file_unless_a_row_is_known_to_name_it(site, monkeypatch, name, is_kept):
    async def is_target_there(_cleanup):
        return True

    monkeypatch.setattr(site.api.backend.cleanups, "is_target_there", is_target_there)
    site.api.gateway.apply(RecordPlace(PLACE.target, PLACE.handler, PLACE.name, PLACE.location))
    site.place.problem = "the store is away" if name == "unreadable" else ""
    await Caller(site.api.channel).acquire("job", cleanup=file(f"srv/p/{name}"), holder="h", keeps_on_success=True)
    assert site.machine.is_kept(f"file:/srv/p/{name}") == is_kept


# -- Scanning ----------------------------------------------------------------------------------------------------------


async def inspect(site, *paths):
    request = resource_pb2.InspectTargetsRequest(items=[file(each) for each in paths])
    return await site.api.resources.InspectTargets(request)


async def test_i19_only_a_file_that_a_survey_has_found_without_rows_is_untracked(site):
    spared = [*HELD, "undo", "over", "excess", "unseen"]
    answer = await inspect(site, *(f"srv/p/{each}" for each in spared), "srv/p/stray", "srv/other", "srv", "srv/p")
    names = [resource_pb2.Standing.Name(each).removeprefix("STANDING_") for each in answer.standings]
    assert names == ["KEPT"] * len(spared) + ["UNTRACKED"] * 2 + ["INVALID"] * 2


async def test_a_request_reads_the_survey_once(site):
    await inspect(site, *(f"srv/p/{each}" for each in range(1_000)))
    assert list(map(len, site.place.questions)) == [1_000]


async def scan(site, folder, paths, flags="", exits=0):
    (folder / "all.csv").write_text("name,modified\n" + "".join(f"{each},2001-01-01T00:00:00Z\n" for each in paths))
    listing = f"--listing {folder}/all.csv --listing-column name --cleanup file:path={{name}}"
    line = f"garbagetruck scan {listing} --import-file {folder}/found {flags} -o json"
    return await as_printed(f"{line} --endpoints 127.0.0.1:{site.api.port}", exits)


async def test_a_scan_of_a_place_needs_no_references(site, tmp_path):
    report = json.loads((await scan(site, tmp_path, [f"srv/p/{each}" for each in (*HELD, "stray")])).stdout)
    assert (report["referenced"]["count"], report["held_by_rows"], report["in_places"]) == (5, 5, 6)
    assert [json.loads(each)["resource"] for each in (tmp_path / "found").read_text().splitlines()] == ["srv/p/stray"]


async def test_a_scan_beyond_a_place_needs_references(site, tmp_path):
    assert "needs references" in (await scan(site, tmp_path, ["srv/p/row", "srv/other"], exits=2)).stderr
    assert not (tmp_path / "found").exists()


@pytest.mark.parametrize(
    "flags",
    [
        "--folder {top}/files --cleanup file:path={{name}}",
        "--folder {top}/files --cleanup file:path={{name}} --endpoints 127.0.0.1:{closed} --timeout 100ms",
        "--folder {top}/files --cleanup file:path={{name}} --import-file {top}/absent/found",
        "--folder {top}/files --cleanup file:path={{name}} --token-file {top}/absent",
        "--folder {top}/files --cleanup file:path={{name}} --tls-authority {top}/absent",
        "--folder {top}/files --cleanup typo:path={{name}}",
        "--folder {top}/files --cleanup file:typo={{name}}",
        "--folder {top}/empty --cleanup file:path={{name}}",
        "--folder {top}/absent --cleanup file:path={{name}}",
        "--listing {top}/absent --cleanup file:path={{name}}",
    ],
)
async def test_outside_a_place_missing_references_come_before_any_other_problem(site, tmp_path, flags):
    for folder in "files", "empty":
        (tmp_path / folder).mkdir()
    (tmp_path / "files/a").touch()
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        flags = flags.format(top=tmp_path, closed=unused.getsockname()[1])
        endpoints = "" if "--endpoints" in flags else f"--endpoints 127.0.0.1:{site.api.port}"
        ran = await as_printed(f"garbagetruck scan --import-file {tmp_path}/found {flags} {endpoints}", 2)
    said = " ".join(ran.stderr.replace("│", "").split()).rstrip("╰─╯ ")
    assert said.count("Error") == 1
    assert said.endswith(
        "--import-file: needs references, because things that the cluster does not track may still be in use;"
        " give --database DSN, --references FILE, or, after --, a command that prints the names in use"
    )


async def test_a_scan_of_a_place_checks_its_import_file(site, tmp_path):
    ran = await scan(site, tmp_path, ["srv/p/row"], f"--import-file {tmp_path}/all.csv", exits=2)
    assert "is an input" in ran.stderr


async def test_a_scan_distrusts_a_place_in_which_rows_hold_little(site, tmp_path):
    assert "--allow majority" in (await scan(site, tmp_path, ["srv/p/a", "srv/p/b", "srv/p/row"], exits=5)).stderr


async def test_a_scan_fails_if_no_survey_can_be_read(site, tmp_path):
    site.place.problem = "the connection was refused"
    ran = await scan(site, tmp_path, ["srv/p/stray"], "--timeout 1s", exits=3)
    assert "the connection was refused" in ran.stderr
    assert not (tmp_path / "found").exists()


async def test_a_file_that_a_row_holds_is_not_on_trial(site, tmp_path):
    await orphan(site, "held", "srv/p/row")
    await orphan(site, "loose", "srv/p/stray")
    (tmp_path / "used").write_text("srv/p/row\nsrv/p/stray\n")
    ran = await scan(site, tmp_path, ["srv/p/row", "srv/p/stray"], f"--references {tmp_path}/used")
    assert [each["resource"] for each in json.loads(ran.stdout)["on_trial"]] == ["loose"]
