"""Accidents and migrations in the application's database delete no file that can still be wanted (I19)."""

import subprocess
import time

import pytest

from tests.end_to_end.places.album import open_album
from tests.end_to_end.places.site import PREFIX
from tests.support.references import OWNER, TABLES
from tests.support.waiting import until

pytestmark = pytest.mark.long
UNDO_WINDOW_S = 12
REBUILD = f"DROP TABLE photos, avatars, users; {TABLES}"


def run_program(album, name, *arguments):
    command = [album.database.server.programs / name, "--dbname", album.database.dsn(OWNER), *arguments]
    subprocess.run(command, check=True)


def delete(album, _dump):
    album.database.run("DELETE FROM photos")


def truncate(album, _dump):
    album.database.run("TRUNCATE users CASCADE")


def rebuild(album, _dump):
    """The leader never sees the new table without its triggers."""
    album.migrate(f"{REBUILD} {album.database.migration}")


def rebuild_with_schema(album, _dump):
    album.migrate(f"DROP SCHEMA garbagetruck CASCADE; {REBUILD} {album.database.migration}")


def restore_dump(album, dump):
    run_program(album, "pg_restore", "--clean", dump)


@pytest.mark.parametrize("disaster", [delete, truncate, rebuild, rebuild_with_schema, restore_dump])
def test_i19_no_file_goes_within_the_undo_window(tmp_path, server, disaster):
    """Every row is lost, and half of them are put back in time."""
    with open_album(tmp_path, server, undo_window=f"{UNDO_WINDOW_S}s") as album:
        dump = tmp_path / "without-rows.dump"
        run_program(album, "pg_dump", "--format", "custom", "--file", dump)
        untracked, tracked = album.save_untracked(30), album.save(10)
        began_s = time.monotonic()
        disaster(album, dump)
        album.release(tracked)
        is_unnoticed = disaster not in (delete, truncate)
        if is_unnoticed:
            album.until_warned("its tables were created again", "handler approve app")
            album.until_postponed(tracked)
        else:
            album.until_untracked(tracked)
        wanted = untracked[::2] + tracked[::2]
        album.insert(wanted)
        assert time.monotonic() < began_s + UNDO_WINDOW_S, "this machine was too slow to put the rows back in time"
        album.assert_stay(untracked + tracked, began_s + UNDO_WINDOW_S)

        # A table that is dropped fires no trigger, so its untracked files are left to `scan`.
        album.until_left(wanted + untracked if is_unnoticed else wanted)
        album.until_not_warned()
        album.assert_stay_while_others_go(wanted, folder=PREFIX)


def test_i19_nothing_goes_until_a_rebuilt_table_is_migrated(tmp_path, server):
    with open_album(tmp_path, server, undo_window="2s") as album:
        untracked, tracked = album.save_untracked(5), album.save(5)
        album.migrate(REBUILD)
        album.release(tracked)
        album.until_warned("cleanups wait in", "handler sql")
        album.until_postponed(tracked)
        album.assert_stay_while_others_go(untracked + tracked, folder="")
        album.insert(untracked + tracked)
        album.migrate(album.database.migration)
        album.until_untracked(tracked)
        album.until_not_warned()
        album.assert_stay_while_others_go(untracked + tracked, folder=PREFIX)


def lose_too_many(album, disaster):
    """Return the files, which have outlasted their undo window. Some came due before its end, and some after it."""
    untracked, early, late = album.save_untracked(30), album.save(5), album.save(5)
    disaster(album, None)
    album.release(early)
    album.until_warned("rows_max (10)", "40 values", "handler approve app")
    album.assert_stay_while_others_go(untracked + early + late, folder=PREFIX)
    album.release(late)
    album.assert_stay_while_others_go(untracked + early + late, folder=PREFIX)
    return untracked + early + late


@pytest.mark.parametrize("disaster", [delete, truncate])
def test_i19_beyond_rows_max_files_wait_for_an_approval(tmp_path, server, disaster):
    with open_album(tmp_path, server, undo_window="1s", rows_max=10) as album:
        values = lose_too_many(album, disaster)
        album.line("cleanup resume --all-namespaces --release-brake --yes", exits=None)
        album.line("leader transfer")
        album.until_warned("rows_max (10)", "40 values")
        album.assert_stay_while_others_go(values, folder=PREFIX)
        album.insert(values[::4])
        album.line("handler approve app --yes")
        album.until_left(values[::4])
        album.until_not_warned()


def test_i19_rows_that_are_put_back_clear_the_warning(tmp_path, server):
    with open_album(tmp_path, server, undo_window="1s", rows_max=10) as album:
        values = lose_too_many(album, delete)
        album.insert(values)
        album.until_not_warned()
        album.assert_stay_while_others_go(values, folder=PREFIX)
        album.database.run("DELETE FROM photos WHERE key = $1", values[0])
        album.until_left(values[1:])


def test_widened_column_needs_no_step(tmp_path, server):
    """A wait for the undo window, as after a rebuilt table, would outlast this test."""
    with open_album(tmp_path, server, undo_window="1h") as album:
        saved = album.save_untracked(2)
        for wider in ("varchar(500)", "text"):
            album.migrate(f"ALTER TABLE photos ALTER key TYPE {wider}")
            saved += album.save_untracked(2)
            album.release(album.upload(2))
            album.until_left(saved)
            assert not any("references.photos" in each for each in album.list_warnings())


@pytest.mark.parametrize(
    ("rename", "table", "column"),
    [("RENAME key TO path", "photos", "path"), ("RENAME TO pictures", "pictures", "key")],
)
def test_i19_after_a_rename_writes_go_on_and_cleanups_wait(tmp_path, server, rename, table, column):
    with open_album(tmp_path, server, undo_window="1s") as album:
        stays, deleted = album.save_untracked(2)
        album.migrate(f"ALTER TABLE photos {rename}")
        saved, abandoned = album.upload(2)
        album.database.run(f"INSERT INTO {table} ({column}) VALUES ($1)", saved)
        album.database.run(f"DELETE FROM {table} WHERE {column} = $1", deleted)
        album.release([saved, abandoned])
        album.until_warned("cleanups wait in", "`columns`")
        album.until_postponed([saved, abandoned])
        album.assert_stay_while_others_go([stays, deleted, saved, abandoned], folder="")

        options = album.database.references["photos"]
        options["columns"] = [f"{table}.{column}", "avatars.key"]
        options["pending"] = {table: "state = 'pending'"}
        album.migrate(album.database.migration)
        album.site.declare()
        album.until_warned("handler accept app")
        until(lambda: album.line("handler accept app --yes", exits=None) and not is_disabled(album), period_s=0.5)
        album.until_left([stays, saved])
        album.until_not_warned()


def is_disabled(album):
    return any("handler accept" in each for each in album.list_warnings())
