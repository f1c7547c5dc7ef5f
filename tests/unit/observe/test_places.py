"""What the console and the metrics show of places whose files are held by rows."""

from dataclasses import replace

import pytest

from garbagetruck.base.references import Amount, Standing, Summary
from garbagetruck.cluster.status import NodeRole
from tests.support.console import MARKUP
from tests.unit.api.declared import ELSEWHERE, LACKING, PHOTOS, declare, seeing, survey
from tests.unit.observe.metered_node import World
from tests.unit.observe.node import a_node

FOUND = Summary(began_ms=100, ended_ms=400, amounts={each: Amount(1, 10) for each in Standing}, missing=30)
SURVEYED = replace(PHOTOS, summary=FOUND)


def reading(*places, **status):
    world = World()
    world.facts = a_node(places=places, **status)
    return lambda name, **labels: world.value(f"garbagetruck_place_{name}", handler="app", place="photos", **labels)


async def test_console_shows_the_survey_and_each_problem_once(site):
    declare(site.api)
    assert "no survey is complete yet" in (await site.get("/")).text
    files = {Standing.NAMED: 7, Standing.MENTIONED: 1, Standing.EXCESS: 1_500}
    summary = survey(site.api, files, rows_max=1_000, mentioning=["<marquee>.body"])
    seeing(site.api, replace(PHOTOS, summary=summary, problem=MARKUP), PHOTOS, PHOTOS)
    overview = await site.get("/")
    assert overview.text.count(MARKUP) == 1
    assert "garbagetruck handler approve app" in overview.text
    assert "Take the first lease" not in overview.text
    for page in (overview, await site.get("/handlers")):
        assert "/photos/ blocked" in page.text
        assert "Held 8 files (80 B), 1 of them only by a mention, as in <marquee>.body" in page.text
        assert "an approval is needed for 1,500" in page.text
        assert "<marquee" not in page.body


def test_metrics_count_each_file_of_the_place_once():
    read = reading(SURVEYED)
    assert [read("files", state=each) for each in ("held", "waiting", "never_named")] == [7, 3, 2]
    assert read("bytes", state="held") == 70
    assert (read("entries"), read("missing_values")) == (3, 30)
    assert (read("survey_age_seconds"), read("survey_duration_seconds")) == (0.6, 0.3)


def test_only_the_leader_reports_gauges():
    read = reading(replace(SURVEYED, files_brought_back=2), role=NodeRole.FOLLOWER)
    assert [read(each) for each in ("blocked", "values_awaiting_approval", "survey_age_seconds")] == [None] * 3
    assert read("files", state="held") is None
    assert read("files_brought_back_total") == 2


@pytest.mark.parametrize(
    ("place", "blocked"), [(SURVEYED, 0), (PHOTOS, 1), (replace(SURVEYED, problem="no answer"), 1), (LACKING, 1)]
)
def test_place_is_blocked_unless_its_surveys_work(place, blocked):
    assert reading(place)("blocked") == blocked


def test_every_surprise_counts_until_it_is_approved():
    risen = replace(PHOTOS, summary=replace(FOUND, amounts={}, has_more_missing=True))
    places = SURVEYED, risen, replace(SURVEYED, is_approved=True)
    assert [reading(each)("values_awaiting_approval") for each in places] == [2, 30, 0]


def test_declaration_with_two_places_has_one_series():
    world = World()
    world.facts = a_node(places=(LACKING, replace(ELSEWHERE, is_recorded=True, summary=FOUND)))
    assert world.text().count("garbagetruck_place_blocked{") == 1
    assert world.value("garbagetruck_place_blocked", handler="app", place="photos") == 1
