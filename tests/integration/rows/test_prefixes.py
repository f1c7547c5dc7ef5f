"""What the database remembers of a file follows a change of `prefix`, and never comes to mean another file."""

import asyncpg
import pytest

from garbagetruck.base.references import UNDO_WINDOW_MS
from tests.integration.migration.looking import guard_name
from tests.integration.rows.place import open_place, start_handler
from tests.support.references import PHOTOS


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


async def test_rewriting_the_rows_for_a_new_prefix_drops_no_file(server):
    async with open_place(server) as place:
        await place.insert("photos/a", "photos/photos/b")
        owner = place.database.owner
        with pytest.raises(asyncpg.RaiseError, match="still has values with the earlier prefix"):
            await migrate(place, prefix="")

        async with owner.transaction():
            await owner.execute(f"ALTER TABLE photos DROP CONSTRAINT {guard_name(place.database)}")
            await owner.execute("UPDATE photos SET key = substr(key, 8)")
            await migrate(place, prefix="")

        async with start_handler(place.database) as changed:
            await changed.rows.age(UNDO_WINDOW_MS)
            assert await changed.take() == []
            assert await changed.answers("a", "photos/b") == ["held", "held"]
