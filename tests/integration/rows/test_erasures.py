"""The decision about a file that is marked for erasure: rows hold it as ever, and entries do not (I20)."""

import asyncpg
import pytest

from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.handlers.references import RowsUnknownError
from tests.integration.rows.place import name_values, open_place
from tests.support.references import CLEANER

A, B = "photos/a", "photos/b"
ALL_ENTRIES = "SELECT value FROM garbagetruck.dropped"
PARTITIONED = """
CREATE TABLE photos (key text, state text NOT NULL DEFAULT 'saved') PARTITION BY LIST (state);
CREATE TABLE all_photos PARTITION OF photos DEFAULT;
CREATE TABLE avatars (key text);
"""


async def test_i20_undo_window_holds_only_the_file_that_is_not_erased(place):
    await place.drop(A, B)
    asked = await place.rows.ask([[A], [B]], place.tables, {A})
    assert await place.entries() == [A, B]
    decided = await place.rows.decide([[A], [B]], place.tables, lambda: True, erased={A})
    assert [each.answer.value for each in (*asked, *decided)] == ["free", "held"] * 2
    assert (await place.entries(), await place.tombstones()) == ([B], [A])
    with pytest.raises(asyncpg.ForeignKeyViolationError):
        await place.insert(A)


async def test_i19_row_or_except_holds_an_erased_file_and_nothing_changes(place):
    await place.drop(A)
    await place.insert(A)
    assert await place.erase(A, "defaults/none") == ["held", "held"]
    assert (await place.entries(), await place.tombstones()) == ([A], [])


async def test_entries_of_every_stage_go_so_that_no_second_orphan_follows(place):
    await place.drop(A, B)
    await place.rows.age(8 * DAY_MS)
    taken = await place.take()
    await place.rows.remove(taken[:1])
    await place.drop(A, B)
    assert await place.erase(A, B) == ["free", "free"]
    assert await place.column(ALL_ENTRIES) == []
    assert await place.column("SELECT value FROM garbagetruck.held") == []
    await place.rows.defer(taken, 1)  # the handover that had them in hand
    await place.rows.age(8 * DAY_MS)
    assert await place.take() == []


async def test_erasure_beyond_rows_max_needs_no_approval_and_releases_no_other_file(place):
    first, *others = name_values(12)
    await place.drop(first, *others)
    assert (await place.rows.find_excess()).values == 12
    assert await place.erase(first) == ["free"]
    await place.rows.age(8 * DAY_MS)
    assert await place.take() == []
    assert (await place.rows.find_excess()).values == 11


async def test_pending_row_goes_with_an_erased_file_unless_it_was_saved(place):
    await place.insert(A, state="pending")
    await place.run("DELETE FROM photos")
    await place.insert(A, state="pending")
    await place.insert(B)
    await place.run("UPDATE photos SET state = 'pending'")
    assert await place.erase(A, B) == ["free", "held"]
    assert (await place.column("SELECT key FROM photos"), await place.entries()) == ([B], [])


async def test_other_spelling_holds_by_its_row_and_keeps_its_own_entry(place):
    await place.insert("photos/a+b")
    assert await place.erase("photos/a b") == ["held"]
    await place.run("DELETE FROM photos")
    assert await place.erase("photos/a b") == ["free"]
    assert (await place.entries(), await place.tombstones()) == (["photos/a+b"], ["photos/a b"])


async def test_entry_that_a_handover_is_changing_delays_only_its_own_file(place):
    await place.drop(A, B)
    await place.drop(A)
    async with place.database.connect(CLEANER) as handover, handover.transaction():
        await handover.execute("SELECT FROM garbagetruck.dropped WHERE value = $1 LIMIT 1 FOR UPDATE", A)
        assert await place.erase(A, B) == ["busy", "free"]
        assert (await place.entries(), await place.tombstones()) == ([A, A], [B])
    assert await place.erase(A) == ["free"]
    assert await place.entries() == []


async def test_decision_that_may_not_commit_leaves_the_undo_window(place):
    await place.drop(A)
    with pytest.raises(RowsUnknownError):
        await place.rows.decide([[A]], place.tables, lambda: False, erased={A})
    assert await place.answers(A) == ["held"]


async def test_erased_file_does_not_wait_for_a_row_that_a_partition_may_have_taken(server):
    async with open_place(server, PARTITIONED) as place:
        decided = await place.rows.decide([[A], [B]], place.tables, lambda: True, recent={A, B}, erased={A})
        assert [each.answer.value for each in decided] == ["free", "busy"]
