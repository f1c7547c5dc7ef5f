"""What the database remembers of a file follows a change of `prefix`, and never comes to mean another file."""

import re
from pathlib import Path

import asyncpg
import pytest

from garbagetruck.base.references import UNDO_WINDOW_MS
from garbagetruck.cluster.handlers.sql.references.guards import list_guards
from tests.integration.migration.looking import guard_name
from tests.integration.rows.place import open_place, start_handler
from tests.support.references import PHOTOS, application_database


async def migrate(place, /, **options):
    place.database.references = {"photos": PHOTOS | options}
    await place.database.owner.execute(place.database.migration)


@pytest.mark.parametrize(("old", "new"), [("photos/", ""), ("", "photos/"), ("photos/", "media/photos/")])
async def test_entries_tombstones_and_marks_get_the_new_prefix(server, old, new):
    async with open_place(server, prefix=old) as place:
        await place.drop(f"{old}dropped", f"{old}photos/dropped", f"{old}held")
        await place.decide(f"{old}gone", f"{old}photos/gone")

        await migrate(place, prefix=new)
        await migrate(place, prefix=new)

        assert await place.tombstones() == [f"{new}gone", f"{new}photos/gone"]
        async with start_handler(place.database) as changed:
            await changed.insert(f"{new}held", state="pending")
            await changed.rows.age(UNDO_WINDOW_MS)
            assert await changed.take_values() == [f"{new}dropped", f"{new}photos/dropped"]


async def test_entries_are_forgotten_if_they_would_name_files_of_another_place(place):
    await place.drop("photos/a")

    await migrate(place, place="s3://media/other/", prefix="")

    assert await place.entries() == []


@pytest.mark.parametrize("location", ["s3://media/photos/", "s3://earlier/photos/"])
@pytest.mark.parametrize("has_check", [True, False])
async def test_a_shorter_prefix_is_refused_while_rows_have_the_earlier_one(place, location, has_check):
    await place.insert("photos/a")
    await place.database.owner.execute("UPDATE garbagetruck.places SET location = $1", location)
    if not has_check:
        await place.database.owner.execute(f"ALTER TABLE photos DROP CONSTRAINT {guard_name(place.database)}")

    with pytest.raises(asyncpg.RaiseError, match="still has values with the earlier prefix"):
        await migrate(place, prefix="")


async def test_the_hint_lets_rewritten_rows_begin_with_the_earlier_prefix(server):
    async with open_place(server) as place:
        await place.insert("photos/a", "photos/photos/b")
        owner = place.database.owner
        with pytest.raises(asyncpg.RaiseError, match="still has values with the earlier prefix") as raised:
            await migrate(place, prefix="")

        async with owner.transaction():
            await owner.execute(f"ALTER TABLE photos DROP CONSTRAINT {guard_name(place.database)}")
            await owner.execute("UPDATE photos SET key = substr(key, 8)")
            await owner.execute(raised.value.hint.rpartition(": ")[2])
            await migrate(place, prefix="")

        async with start_handler(place.database) as changed:
            await changed.rows.age(UNDO_WINDOW_MS)
            assert await changed.take() == []
            assert await changed.answers("a", "photos/b") == ["held", "held"]


async def test_marks_get_the_new_prefix_after_an_earlier_move_of_the_root(server):
    async with open_place(server) as place:
        await place.insert("photos/a")
        await place.run("UPDATE photos SET state = 'pending'")
        await place.insert("photos/draft", state="pending")
        owner = place.database.owner
        guard = guard_name(place.database)

        async with owner.transaction():
            await owner.execute(f"ALTER TABLE photos DROP CONSTRAINT {guard}, DISABLE TRIGGER {guard}")
            await owner.execute("UPDATE photos SET key = substr(key, 8)")
            await migrate(place, place="s3://moved/photos/", prefix="")

        async with start_handler(place.database) as changed:
            assert await changed.answers("a", "draft") == ["held", "free"]


async def test_the_manual_rewrites_two_columns_of_a_table_with_a_deferred_key(server):
    tables = """CREATE TABLE users (id integer PRIMARY KEY); INSERT INTO users VALUES (1);
        CREATE TABLE photos (
            owner integer DEFAULT 1 REFERENCES users DEFERRABLE INITIALLY DEFERRED, key text, thumb text, state text)"""
    old = {"place": "/srv/uploads/photos/", "columns": ["photos.key", "photos.thumb"]}
    page = (Path(__file__).parents[3] / "docs/operations/moving-a-root.md").read_text()
    recipe = page.partition("```sql")[2].partition("```")[0]
    async with application_database(server, {"photos": old}, tables=tables) as database:
        await database.application.execute(
            "INSERT INTO photos (key, thumb) VALUES ('/srv/uploads/photos/a', '/srv/uploads/photos/b')"
        )
        key, thumb = (each.name for each in list_guards(database.declarations[0]))
        for_key = recipe[recipe.index("ALTER TABLE") : recipe.index("UPDATE garbagetruck")]
        for_thumb = re.sub(r"\bkey\b", "thumb", for_key.replace(key, thumb))
        database.references = {"photos": old | {"place": "/mnt/uploads/photos/"}}

        await database.owner.execute(
            recipe.replace(for_key, for_key + for_thumb).replace("\\i references.sql", database.migration)
        )

        assert await database.owner.fetchval("SELECT thumb FROM photos") == "/mnt/uploads/photos/b"
        assert await database.owner.fetchval("SELECT count(*) FROM garbagetruck.dropped") == 0
