"""A partition can lose its rows without a trigger, and their files get an undo window all the same."""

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


@pytest.mark.parametrize("loss", ["TRUNCATE p1", "DROP TABLE p1; CREATE TABLE p1 PARTITION OF photos DEFAULT"])
async def test_rows_of_a_lost_partition_can_be_put_back(place, loss):
    await place.insert(A)
    await place.database.owner.execute(loss)
    assert await place.answers(A) == ["held"]
    assert await place.entries() == [A]
    await place.insert(A)
    await place.rows.age(place.rows.declaration.undo_window_ms)
    assert await place.take() == []


async def test_file_goes_after_one_undo_window(place):
    assert await place.answers(A) == ["held"]
    assert await place.take() == []
    await place.rows.age(place.rows.declaration.undo_window_ms)
    await place.rows.remove(await place.take())
    (decision,) = await place.rows.decide([[A]], place.tables, lambda: True, dropped={A})
    assert decision.answer.value == "free"
    assert await place.entries() == []


async def test_draft_goes_at_once_even_if_its_deletion_is_tried_again(place):
    await place.insert(A, state="pending")
    assert await place.answers(A) == ["free"]
    assert await place.answers(A) == ["free"]
    assert await place.entries() == []
