"""No file is lost for good when something happens to the application, its database or its bucket (I19)."""

import asyncio
import os
import shutil
import subprocess

import pytest

from garbagetruck.client import CleanupSettings
from garbagetruck.storage.embedded.server import HOST, USER, account_for_server
from garbagetruck.survey.places.interface import MARK
from tests.end_to_end.places.site import INSERT, SLOW_S, Site
from tests.support.references import create_database, postgres_server
from tests.support.waiting import until

pytestmark = pytest.mark.long


def test_i19_application_moves_and_the_nodes_are_forgotten(tmp_path, server, database, folder):
    """Even `unnamed` and a lease give no evidence against files that are newer than every row of the old database."""
    with Site(tmp_path / "nodes", folder, database, unnamed=["*"]).declare().running() as site:
        (stray,) = site.write(1)
        site.until_surveyed()
        *old, canary = site.upload(4)
        site.until_gone([stray], sparing=old)

        moved = asyncio.run(create_database(server))
        new = site.write(3)
        site.truck.release(site.truck.acquire(new[0], ttl="1h", cleanup=folder.format_cleanup(new[0])))
        moved.run(INSERT, old + new)
        site.delete_through_rows([canary], sparing=old + new)
        site.until_surveyed()
        assert site.count("unconfirmed") == len(new)

        # Even if the old database is emptied, all is there again once the nodes are told.
        site.drop(old)
        site.until_gone(old, sparing=new)
        site.database = moved
        site.declare()
        until(lambda: "its store has changed" in site.read_place().blocked_because)
        site.line("handler accept app --yes")
        site.until_whole(old + new)


def test_i19_staging_with_a_copy_of_the_database_changes_nothing(tmp_path, server, database, bucket):
    """Both clusters have the same `cluster.id`."""
    copy = asyncio.run(create_database(server))
    with Site(tmp_path / "production", bucket, database).declare().running() as production:
        *shared, canary = production.upload(4)
        copy.run(INSERT, [*shared, canary])
        production.until_surveyed()
        mark = bucket.read(MARK)
        with Site(tmp_path / "staging", bucket, copy, unnamed=["*"]).declare().running() as staging:
            until(lambda: staging.read_place().rival, SLOW_S)
            newer = production.upload(2)
            staging.drop(shared)
            staging.upload(1)
            production.delete_through_rows([canary], sparing=shared + newer)

            _, refusal = staging.line("erase --yes --reason test", bucket.place + shared[0], exits=None)
            assert "has marked the place" in " ".join(refusal.split())
            assert staging.read_place().survey is None
        assert bucket.read(MARK) == mark
        assert not production.read_place().blocked_because
        production.until_whole(shared + newer)


def test_i19_emptied_table_waits_and_comes_back_even_after_an_approval(tmp_path, database, folder):
    with Site(tmp_path / "nodes", folder, database, rows_max=5).declare().running() as site:
        names = site.upload(30)
        site.until_surveyed()
        site.drop(names)
        until(lambda: site.count("excess") == len(names), SLOW_S)
        for _ in range(3):  # surveys are a second apart or more, so this outlasts the window and the grace
            site.until_surveyed()
        assert folder.list_names() == set(names)
        site.insert(names)
        until(lambda: site.count("named") == len(names), SLOW_S)
        assert not site.read_place().needs_approval

        site.drop(names)
        site.approve()
        site.until_gone(names)
        site.insert(names)
        site.until_whole(names)


def test_i19_point_in_time_recovery_brings_files_back(tmp_path, folder):
    """The recovery undoes the deletion of some rows, and the insertion of others, which are then entered again."""
    with postgres_server() as server:
        database = asyncio.run(create_database(server))
        with Site(tmp_path / "nodes", folder, database).declare().running() as site:
            recovery = Recovery(server)
            stayed = site.upload(2)
            dropped = site.upload(3)
            database.run("SELECT pg_create_restore_point('before')", role=USER)
            later = site.upload(2)
            site.delete_through_rows(dropped, sparing=stayed + later)

            recovery.recover_to("before")
            until(lambda: database.run("SELECT NOT pg_is_in_recovery()") == [(True,)])
            assert {key for (key,) in database.run("SELECT key FROM photos")} == {*stayed, *dropped}
            site.until_whole(stayed + dropped)
            site.until_gone(later, sparing=stayed + dropped)
            site.insert(later)
            site.until_whole(later)


class Recovery:
    """Takes a base backup of a server. The server keeps its WAL from then on, for a slot that nobody reads."""

    def __init__(self, server):
        self._server = server
        self._data = server.password_file.with_name("data")
        self._backup = self._data.with_name("backup")
        command = [server.programs / "pg_basebackup", "--pgdata", self._backup, "--checkpoint=fast", "--no-sync"]
        command += ["--create-slot", "--slot=recovery", "--host", HOST, "--port", str(server.port), "--username", USER]
        subprocess.run(command, env=os.environ | {"PGPASSWORD": server.password_file.read_text()}, check=True)

    def recover_to(self, restore_point):
        self._server.stop()
        lost = self._data.rename(self._data.with_name("lost"))
        shutil.move(self._backup, self._data)
        with (self._data / "postgresql.auto.conf").open("a") as settings:
            settings.write(f"restore_command = '/bin/cp {lost}/pg_wal/%f %p'\n")
            settings.write(f"recovery_target_name = '{restore_point}'\nrecovery_target_action = 'promote'\n")
        (self._data / "recovery.signal").touch()
        for each in (self._data, *self._data.rglob("*")):
            account_for_server().give(each)
        self._server.start()
        until(lambda: "selected new timeline ID: 2" in self._server.log_file.read_text())


@pytest.mark.parametrize("store", ["folder", "bucket"])
def test_i19_file_that_is_uploaded_again_under_its_old_name_stays(tmp_path, database, store, request):
    """One is uploaded again in its undo window, one as an orphan, and one after its deletion. The rows come late."""
    media = request.getfixturevalue(store)
    with Site(tmp_path / "nodes", media, database, undo_window="4s").declare().running() as site:
        site.truck.namespaces.set(cleanup=CleanupSettings(grace_ms_min=5_000))
        waiting, orphan, deleted, canary = names = site.upload(4)
        site.until_surveyed()
        site.drop([waiting, orphan, deleted])
        until(lambda: site.count("waiting"), SLOW_S)
        media.write(waiting, b"new")
        until(lambda: any(each.name.endswith(orphan) for each in site.truck.resources.list()), SLOW_S)
        media.write(orphan, b"new")
        site.until_gone([deleted], sparing=[waiting, orphan])
        media.write(deleted, b"new")

        site.delete_through_rows([canary], sparing=[waiting, orphan, deleted])
        site.insert(names)
        site.until_whole([canary])
        assert {media.read(each) for each in (waiting, orphan, deleted)} == {b"new"}
