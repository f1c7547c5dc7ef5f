"""The life of an entry: it holds its file, is handed over, and counts towards `rows_max` (I19)."""

import pytest

from garbagetruck.base.references import UNDO_WINDOW_MS
from garbagetruck.base.units import DAY_MS, HOUR_MS, MINUTE_MS
from garbagetruck.cluster.handlers.references import RowsUnknownError
from garbagetruck.cluster.handlers.sql.references import database, entries
from garbagetruck.cluster.handlers.sql.references.counting import Counting
from tests.integration.rows.place import after_step, name_values, open_place, start_handler
from tests.support.references import PHOTOS, TABLES, application_database

A, B, C = "photos/a", "photos/b", "photos/c"
ELEVEN = sorted(name_values(11))


@pytest.fixture(autouse=True)
def _small_statements(monkeypatch):
    monkeypatch.setattr(entries, "ROWS_PER_STATEMENT_MAX", 4)


async def count_waiting(place):
    excess = (await place.rows.review()).excess
    return 0 if excess is None else excess.values


async def test_an_entry_holds_its_file_until_it_is_taken_after_the_undo_window(place):
    await place.drop(A)
    await place.rows.age(UNDO_WINDOW_MS - MINUTE_MS)
    assert await place.take() == []

    await place.rows.age(MINUTE_MS)
    assert await place.answers(A) == ["held"]
    drops = await place.take()
    assert [drop.value for drop in drops] == [A]
    assert await place.take() == drops
    assert (await place.rows.look_up([A]))[A].undo_left_ms == 0
    assert await place.rows.review() == (1, None)

    await place.rows.remove(drops)
    assert await place.take() == []
    assert await place.rows.review() == (0, None)
    assert await place.answers(A) == ["free"]


async def test_the_final_decision_ends_a_handover(place):
    await place.drop(A, B)
    await place.rows.age(UNDO_WINDOW_MS)
    await place.take()

    assert await place.answers(A) == ["free"]
    assert await place.take_values() == [B]


async def test_a_deferred_value_blocks_no_other_and_comes_again(place):
    await place.drop(A)
    await place.drop(B)
    await place.rows.age(UNDO_WINDOW_MS)

    await place.rows.defer(await place.take(1), HOUR_MS)
    assert await place.take_values(1) == [B]
    await place.rows.defer(await place.take(1), 0)
    assert await place.take_values() == [B]

    await place.rows.age(HOUR_MS)
    assert await place.take_values() == [A, B]


async def test_a_value_that_is_dropped_again_gets_a_whole_new_window(place):
    await place.drop(A, B)
    await place.rows.age(UNDO_WINDOW_MS)
    drops = await place.take(1)
    await place.drop(A, B)
    await place.rows.remove(drops)

    assert await place.take() == []
    assert await place.answers(A, B) == ["held", "held"]

    await place.rows.age(UNDO_WINDOW_MS)
    assert await place.take_values() == [A, B]


async def test_entries_of_files_that_rows_hold_go_away_and_block_no_other(place):
    held = name_values(9)
    await place.drop(*held)
    await place.drop(A)
    await place.insert(*held)
    await place.rows.age(UNDO_WINDOW_MS)

    assert await place.take_values(2) == [A]
    assert await place.entries() == [A]


async def test_an_entry_that_a_changed_declaration_excepts_is_not_handed_over(place):
    await place.drop("photos/stock/1", A)
    place.database.references = {"photos": PHOTOS | {"except": ["photos/stock/"]}}
    await place.database.owner.execute(place.database.migration)

    async with start_handler(place.database) as changed:
        await changed.rows.age(UNDO_WINDOW_MS)
        assert await changed.take_values() == [A]


async def test_places_of_one_database_are_apart(server):
    references = {
        "photos": {"place": "s3://media/photos/", "columns": ["photos.key"], "rows_max": 10},
        "avatars": {"place": "s3://faces/photos/", "columns": ["avatars.key"], "rows_max": 10},
    }
    async with application_database(server, references, tables=TABLES) as both, start_handler(both) as place:
        await place.run("INSERT INTO avatars (key) SELECT unnest($1::text[])", [A, B, *ELEVEN])
        await place.run("TRUNCATE avatars")
        await place.drop(B)
        await place.rows.age(UNDO_WINDOW_MS)
        avatars = place.handler.row_databases["avatars"]

        assert await place.answers(A) == ["free"]
        assert await place.take_values() == [B]
        assert (await avatars.review()).entries == 13
        assert not (await avatars.look_up([A]))[A].has_tombstone
        with pytest.raises(RowsUnknownError, match="token"):
            await place.rows.approve((await avatars.find_excess()).token)


# -- rows_max ----------------------------------------------------------------------------------------------------------


async def test_only_different_values_that_no_row_holds_count(place):
    await place.drop(*name_values(10))
    await place.drop(*name_values(10), A, B)
    await place.run("INSERT INTO avatars (key) VALUES ($1), ($2)", A, B)
    assert await count_waiting(place) == 0

    await place.drop(C)
    assert await count_waiting(place) == 11


async def test_values_beyond_the_limit_are_reported_at_once_and_hold_until_an_approval(place):
    await place.drop(*ELEVEN)
    now_ms = await place.database.owner.fetchval("SELECT extract(epoch FROM now())::float8 * 1000")

    excess = (await place.rows.review()).excess
    assert (excess.values, excess.rows_max) == (11, 10)
    assert now_ms - MINUTE_MS < excess.first_wall_ms <= excess.last_wall_ms <= now_ms
    assert len(set(excess.examples) & set(ELEVEN)) == 5

    await place.rows.age(100 * DAY_MS)
    assert await count_waiting(place) == 11
    assert await place.take() == []
    (decision,) = await place.decide(ELEVEN[0])
    assert decision.holding.awaits_approval
    assert await place.tombstones() == []

    assert await place.rows.approve((await place.rows.find_excess()).token) == 11
    assert await count_waiting(place) == 0
    assert await place.take_values() == ELEVEN


async def test_taking_applies_the_limit_to_what_was_dropped_while_nobody_looked(place):
    await place.drop(A)
    await place.rows.age(25 * HOUR_MS)
    await place.drop(*ELEVEN[:6])
    await place.rows.age(23 * HOUR_MS)
    await place.drop(*ELEVEN[6:])
    await place.rows.age(25 * HOUR_MS)
    await place.drop(B)
    await place.rows.age(30 * DAY_MS)

    assert await place.take_values() == [A, B]


async def test_a_deletion_that_commits_after_the_count_is_not_taken_with_it(place, monkeypatch):
    await place.insert(*ELEVEN)
    await place.run("BEGIN; DELETE FROM photos")

    async def commit():
        await place.run("COMMIT")
        await place.database.owner.execute("UPDATE garbagetruck.dropped SET dropped_at = now() - interval '8 days'")

    after_step(monkeypatch, Counting, "count", commit)

    assert await place.take() == []
    assert await place.entries() == ELEVEN


async def test_values_that_were_handed_over_count_for_a_day_and_the_excess_outlasts_it(server):
    async with open_place(server, rows_max=10, undo_window="1m") as place:
        await place.drop(*name_values(10))
        await place.rows.age(23 * HOUR_MS)
        await place.rows.remove(await place.take())
        assert await count_waiting(place) == 0

        await place.drop(A)
        await place.rows.age(30 * DAY_MS)
        assert [await count_waiting(place), await count_waiting(place)] == [1, 1]
        assert await place.take() == []

        assert await place.rows.approve((await place.rows.find_excess()).token) == 1
        await place.rows.remove(await place.take())
        await place.rows.review()
        assert (
            await place.column("SELECT id FROM garbagetruck.dropped UNION SELECT id FROM garbagetruck.excesses") == []
        )


async def test_values_that_were_handed_over_are_forgotten_after_a_day(server):
    async with open_place(server, rows_max=10, undo_window="1m") as place:
        await place.drop(*name_values(10))
        await place.rows.age(25 * HOUR_MS)
        await place.rows.remove(await place.take())
        await place.drop(A)

        assert await count_waiting(place) == 0
        assert await place.column("SELECT value FROM garbagetruck.dropped") == [A]


async def test_putting_enough_rows_back_ends_the_excess(place):
    await place.drop(A, *ELEVEN)
    assert await count_waiting(place) == 12
    await place.insert(A)
    assert await count_waiting(place) == 11

    await place.insert(ELEVEN[0])

    assert await count_waiting(place) == 0
    assert not (await place.rows.look_up(ELEVEN))[ELEVEN[1]].awaits_approval
    await place.rows.age(UNDO_WINDOW_MS)
    assert await place.take_values() == ELEVEN[1:]


async def test_a_higher_limit_releases_nothing(place):
    await place.drop(*ELEVEN)
    await place.rows.review()
    await place.rows.age(UNDO_WINDOW_MS)
    place.database.references["photos"]["rows_max"] = 1_000

    async with start_handler(place.database) as raised:
        assert await raised.take() == []
        assert (await raised.rows.find_excess()).rows_max == 10


async def test_an_approval_does_not_shorten_the_undo_window_and_the_count_begins_anew(place):
    await place.drop(*ELEVEN)
    token = (await place.rows.find_excess()).token
    await place.rows.approve(token)
    await place.drop(A)

    assert await place.rows.approve(token) == 0
    assert await count_waiting(place) == 0
    assert await place.take() == []
    await place.rows.age(UNDO_WINDOW_MS)
    assert await place.take_values() == [A, *ELEVEN]


async def test_an_approval_covers_no_entry_that_was_not_shown(place):
    await place.run("INSERT INTO avatars (key) VALUES ($1)", A)
    async with place.database.connect() as slow:
        await slow.execute("BEGIN; DELETE FROM avatars")  # the lowest id, and the latest commit
        await place.drop(*ELEVEN)
        shown = await place.rows.find_excess()
        await place.drop(B)
        assert await place.rows.approve(shown.token) == shown.values == 11
        await slow.execute("COMMIT")
    await place.drop(C)

    second = await place.rows.find_excess()
    assert sorted(second.examples) == [A, B]
    await place.rows.age(UNDO_WINDOW_MS)
    drops = await place.take()
    assert sorted(drop.value for drop in drops) == [C, *ELEVEN]

    await place.rows.remove(drops)
    assert await place.rows.approve((await place.rows.find_excess()).token) == 2
    assert await place.take_values() == [A, B]


async def test_a_token_that_is_none_is_refused(place):
    for token in ("", "abc", "ü", "k6ZwaG90b3OheJA="):
        with pytest.raises(RowsUnknownError, match="token"):
            await place.rows.approve(token)


async def test_entries_from_the_dump_of_an_older_server_can_be_approved_and_taken(place):
    await place.drop(*ELEVEN)
    await place.rows.age(UNDO_WINDOW_MS)
    await place.database.owner.execute("UPDATE garbagetruck.dropped SET dropped_in = '99999999999'")

    assert await place.rows.approve((await place.rows.find_excess()).token) == 11


async def test_a_count_that_is_used_again_covers_no_newer_entry(place, monkeypatch):
    monkeypatch.setattr(database, "MANY_ENTRIES", 1)
    monkeypatch.setattr(database, "REST_PER_COUNT", 1_000_000)
    await place.drop(A)
    await place.rows.review()
    await place.drop(*ELEVEN)
    await place.database.owner.execute("UPDATE garbagetruck.dropped SET dropped_at = now() - interval '8 days'")

    assert await place.take_values() == [A]
    assert (await place.rows.find_excess()).values == 11


async def test_the_default_limit_is_a_tenth_of_the_rows(server, monkeypatch):
    monkeypatch.undo()
    async with open_place(server) as place:
        await place.insert(*name_values(11_000))
        await place.run("DELETE FROM photos WHERE id <= 1100")
        assert await count_waiting(place) == 0

        await place.run("DELETE FROM photos WHERE id = 1101")
        excess = await place.rows.find_excess()
        assert (excess.values, excess.rows_max) == (1_101, 1_100)
