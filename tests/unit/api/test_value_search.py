"""A search, `explain` and the history find a file by its own name, or by the value that its row has."""

import shlex
from dataclasses import replace
from urllib.parse import urlencode

import pytest

from garbagetruck.base.references import Holding, Standing
from garbagetruck.base.units import DAY_MS
from garbagetruck.cli.exits import Exit
from garbagetruck.cluster.references import NoReferences, RowsUnavailable
from garbagetruck.v1 import resource_pb2
from tests.support.history import Recorded, row
from tests.unit.api.callers import Caller, grant
from tests.unit.api.declared import PHOTOS, SURVEYED
from tests.unit.api.stand import closed, refusal, stand
from tests.unit.cli.running import fields, output_of
from tests.unit.observe.site import served

PLACE = replace(PHOTOS, location="/srv/p/", target="file:/srv/p", summary=SURVEYED)
WAITING = Holding(standing=Standing.WAITING, goes_ms=2 * DAY_MS)
FILES = {"a.jpg": Holding(standing=Standing.NAMED, column="photos.key"), "7/a.jpg": WAITING, "7/Bär 1.jpg": WAITING}
CAVEAT = "may be due for deletion"


class Photos(NoReferences):
    facts = PLACE
    problem = ""

    def list_places(self):
        return [self.facts]

    def find_place_of(self, target):
        return self.facts if target.startswith(f"{PLACE.target}/") else None

    async def look_up(self, targets):
        if self.problem:
            raise RowsUnavailable("app", self.problem)
        return {each: FILES.get(each.removeprefix(f"{PLACE.target}/"), Holding()) for each in targets}


@pytest.fixture
async def site():
    async with served() as built:
        built.place = built.api.backend.references = Photos()
        yield built


async def listed(site, text):
    found = await site.api.resources.ListResources(resource_pb2.ListResourcesRequest(search=text))
    return [each.name for each in found.resources]


async def said_by_both(site, text):
    """What the command and the console say."""
    printed = await output_of(site.api, f"resource list --search {shlex.quote(text)}")
    return printed, (await site.get(f"/resources?{urlencode({'q': text})}")).text


async def test_a_resource_is_found_by_any_of_its_targets(site):
    await site.lease("exports/9", "out/export-9.zip", "out/B%C3%A4r%201.log")
    await site.lease("job", "jobs/4")
    await site.lease("upload", "srv/p/7/new.jpg")
    expected = {
        **{each: ["exports/9"] for each in ("export-9.zip", "EXPORT-9", "/out/export-9.zip", "bär 1", "ba\u0308r%201")},
        "/jobs/4/frames/1.png": ["job"],
        "https://cdn.example/media/7/new.jpg?v=2": ["upload"],
        "/jobs/44/1.png": [],
    }
    assert {text: await listed(site, text) for text in expected} == expected
    page = await site.get("/resources?q=export-9.zip")
    assert "/r/default/exports/9" in page.links("/r/")
    assert "<mark>export-9.zip</mark>" in page.body


@pytest.mark.parametrize(
    ("value", "path"),
    [
        ("a.jpg", "a.jpg"),
        ("7/a.jpg", "7/a.jpg"),
        ("p/7/a.jpg", "7/a.jpg"),
        ("/media/7/a.jpg", "7/a.jpg"),
        ("7\\a.jpg", "7/a.jpg"),
        ("7/Ba\u0308r 1.jpg", "7/Bär 1.jpg"),
        ("https://cdn.example/media/7/B%C3%A4r%201.jpg?v=2/3#top", "7/Bär 1.jpg"),
    ],
)
async def test_a_file_is_found_by_the_value_of_its_row(site, value, path):
    story = await site.api.resources.Explain(resource_pb2.ExplainRequest(resource=value))
    (file,) = story.rows
    assert (file.target, file.is_held) == (f"file:/srv/p/{path}", path == "a.jpg")
    command, console = await said_by_both(site, value)
    assert f"it means /srv/p/{path}: {file.description[:30]}" in console
    assert f"it means /srv/p/{path}: {file.description[:30]}" in command
    assert "resource explain" in command
    assert "No tracked resource" not in console


async def test_explain_takes_a_value_whose_resource_was_forgotten(site):
    await site.lease("7/a.jpg", "srv/p/7/a.jpg")
    await site.api.resources.Forget(resource_pb2.ForgetRequest(resource="7/a.jpg", reason="why", force=True))
    story = await fields(site.api, "resource explain 7/a.jpg")
    assert "due for deletion" in story["summary"]
    assert "nobody will delete it" not in story["summary"]


async def test_a_whole_path_in_a_place_means_no_other_file(site):
    story = await site.api.resources.Explain(resource_pb2.ExplainRequest(resource="/srv/p/8/a.jpg"))
    assert [each.target for each in story.rows] == ["file:/srv/p/8/a.jpg"]


async def test_a_bare_name_in_a_subfolder_is_found_or_the_answer_admits_it(site):
    assert all(CAVEAT in each for each in await said_by_both(site, "Bär 1.jpg"))
    assert CAVEAT in await output_of(site.api, "resource explain 'Bär 1.jpg'", exits=Exit.NOT_FOUND)
    site.place.facts = replace(PLACE, summary=replace(PLACE.summary, examples={Standing.WAITING: ["7/Bär 1.jpg"]}))
    assert all("it means /srv/p/7/Bär 1.jpg" in each for each in await said_by_both(site, "Bär 1.jpg"))


async def test_i17_a_search_that_finds_some_files_admits_that_there_may_be_more(site):
    site.place.facts = replace(PLACE, summary=replace(PLACE.summary, examples={Standing.WAITING: ["7/a.jpg"]}))
    for said in await said_by_both(site, "a.jpg"):
        assert "it means /srv/p/7/a.jpg" in said
        assert said.count("may have further files of this name") == 1


@pytest.mark.parametrize("name", ["old-{}", "{}"])
async def test_i17_a_matching_resource_hides_neither_the_files_nor_the_caveat(site, name):
    await site.lease(name.format("b.jpg"), "out/1")
    await site.lease(name.format("a.jpg"), "out/2")
    await site.lease("older-b.jpg", "out/3")  # The console opens the page of an only, exact match.
    for said in await said_by_both(site, "b.jpg"):
        assert CAVEAT in said
    assert all("it means /srv/p/a.jpg" in each for each in await said_by_both(site, "a.jpg"))


async def test_a_place_that_cannot_be_read_is_named(site):
    site.place.problem = "the disk is away"
    assert all("/srv/p/ was not searched: the disk is away" in each for each in await said_by_both(site, "a.jpg"))


async def test_only_a_caller_who_may_scan_a_file_finds_it(tmp_path):
    grants = (
        grant("ann", "admin", ["*"], cleanups=["*"])
        + grant("seven", "client", ["default"], cleanups=["file:/srv/p/7/"])
        + grant("stranger", "client", ["default"], cleanups=["file:/elsewhere/"])
    )
    async with stand(access=closed(tmp_path, grants)) as api:
        api.backend.references = place = Photos()
        place.facts = replace(PLACE, summary=replace(PLACE.summary, examples={Standing.WAITING: ["8/a.jpg"]}))
        seven, stranger = Caller(api.channel, "seven"), Caller(api.channel, "stranger")
        story = await seven("Explain", resource="7/a.jpg")
        assert [each.target for each in story.rows] == ["file:/srv/p/7/a.jpg"]
        for caller, value in (seven, "a.jpg"), (stranger, "7/a.jpg"):
            assert (await refusal(caller.start("Explain", resource=value))).reason == "RESOURCE_NOT_FOUND"


async def test_the_history_is_searched_by_a_value(site):
    rows = (row(name, target=f"file:/srv/p/{path}") for name, path in (("mine", "7/b.jpg"), ("other", "8/b.jpg")))
    await Recorded(site.api).add(*rows)
    for value in "7/b.jpg", "media/7/b.jpg", "https://cdn.example/7/b.jpg?v=2":
        page = await site.get(f"/history?{urlencode({'target': value})}")
        assert page.links("/r/") == ["/r/default/mine"], value
