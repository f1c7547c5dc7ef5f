"""The files that a preview expects from deleted rows."""

from garbagetruck.base.references import UNDO_WINDOW_MS
from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.handlers.sql.references import outlook
from tests.integration.rows.place import name_values


async def test_only_values_that_nothing_else_holds_and_whose_window_ends_in_time_are_counted(place):
    await place.drop("photos/old", "photos/back", "photos/again", "defaults/1")
    await place.rows.age(3 * DAY_MS)
    await place.insert("photos/back")
    await place.drop("photos/again")

    assert await place.rows.look_ahead(3 * DAY_MS) == ([], [], False)
    assert await place.rows.look_ahead(4 * DAY_MS) == (["photos/old"], [], False)
    assert (await place.rows.look_ahead(UNDO_WINDOW_MS)).values == ["photos/old", "photos/again"]


async def test_values_beyond_the_limit_are_counted_apart_until_their_approval(place, monkeypatch):
    await place.drop(*name_values(11))
    excess = await place.rows.find_excess()
    found = await place.rows.look_ahead(UNDO_WINDOW_MS)
    assert (found.values, len(found.awaiting_approval)) == ([], 11)

    await place.rows.approve(excess.token)
    monkeypatch.setattr(outlook, "ROWS_PER_STATEMENT_MAX", 5)
    found = await place.rows.look_ahead(UNDO_WINDOW_MS)
    assert (len(found.values), found.awaiting_approval, found.is_partial) == (5, [], True)
