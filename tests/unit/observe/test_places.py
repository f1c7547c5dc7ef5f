"""What the console and the metrics show of places whose files are held by rows."""

from dataclasses import replace

from garbagetruck.cluster.status import NodeRole
from tests.support.console import MARKUP
from tests.unit.api.declared import ELSEWHERE, LACKING, PHOTOS, declare, seeing
from tests.unit.observe.metered_node import World
from tests.unit.observe.node import a_node

BEYOND = replace(PHOTOS, entries=1_600, excess_values=1_500, rows_max=1_000)


async def test_overview_shows_each_problem_of_a_place_once(site):
    declare(site.api)
    seeing(site.api, replace(BEYOND, problem=MARKUP), PHOTOS, PHOTOS)
    page = await site.get("/")
    assert (page.text.count(MARKUP), page.text.count("1,500 values"), "All well" in page.text) == (1, 1, False)
    assert "garbagetruck handler approve app" in page.text
    page = await site.get("/handlers")
    assert "/photos/ photos 1,600 1,500 blocked" in page.text
    assert "<marquee" not in page.body


def test_only_the_leader_reports_its_places():
    def read(**status):
        world = World()
        world.facts = a_node(**status)
        names = "blocked", "entries", "values_awaiting_approval"
        return [world.value(f"garbagetruck_place_{each}", handler="app", place="photos") for each in names]

    assert read(places=(BEYOND,)) == [0, 1_600, 1_500]
    assert read(places=(replace(PHOTOS, rebuilt_wait_ms=1),)) == [1, 0, 0]
    assert read(places=(BEYOND,), role=NodeRole.FOLLOWER) == [None] * 3


def test_declaration_with_two_places_has_one_series():
    world = World()
    world.facts = a_node(places=(LACKING, ELSEWHERE))
    assert world.text().count("garbagetruck_place_blocked{") == 1
