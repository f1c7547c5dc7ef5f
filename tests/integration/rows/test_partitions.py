"""A partition can lose its rows without a trigger, so the database says which files may have had one."""

import pytest

from tests.integration.rows.place import open_place

PARTITIONED = """
CREATE TABLE photos (key text, state text) PARTITION BY LIST (state);
CREATE TABLE p1 PARTITION OF photos DEFAULT;
CREATE TABLE avatars (key text);
"""
A = "photos/a"


@pytest.fixture
async def place(server):
    async with open_place(server, PARTITIONED) as place:
        yield place


async def decide_recent(place):
    (decision,) = await place.rows.decide([[A]], place.tables, lambda: True, recent={A})
    return decision.answer.value


@pytest.mark.parametrize("loss", ["TRUNCATE p1", "DROP TABLE p1; CREATE TABLE p1 PARTITION OF photos DEFAULT"])
async def test_rows_of_a_lost_partition_can_be_put_back(place, loss):
    await place.insert(A)
    await place.database.owner.execute(loss)
    (asked,) = await place.rows.ask([[A]], place.tables)
    assert asked.may_have_lost_row
    assert await decide_recent(place) == "busy"
    assert await place.entries() == []
    await place.insert(A)
    assert await decide_recent(place) == "held"


async def test_file_that_has_waited_goes(place):
    assert await place.answers(A) == ["free"]


async def test_nothing_waits_without_a_partitioned_table(server):
    async with open_place(server) as place:
        assert await decide_recent(place) == "free"


async def test_draft_goes_at_once_even_if_its_deletion_is_tried_again(place):
    await place.insert(A, state="pending")
    assert await decide_recent(place) == "free"
    assert await decide_recent(place) == "free"
    assert await place.entries() == []
