"""`keep_as` in Python and in Node.js: the name always has the old or the new content, and nothing else is left."""

import itertools
import os
import shutil
import subprocess
import sys
from contextlib import suppress

import pytest

from garbagetruck import Cleanup, temp_dir, temp_file
from tests.end_to_end.apps import refuses
from tests.end_to_end.client_drivers import Failed
from tests.integration.temporary.support import contents, goes, mode_of, standing
from tests.support.copying import copy_live_root
from tests.support.waiting import until
from tests.unit.api.callers import token

NEW = "new " * 20_000
"""Node.js copies it in two pieces."""


def test_i14_own_file_is_renamed_kept_and_can_be_erased(app, admin, folder, monkeypatch):
    monkeypatch.chdir(folder)
    path = folder / "avatars/7.jpg"
    with app.temp_file(folder) as file:
        file.path.write_text("head")
        inode = file.path.stat().st_ino
        file.keep_as("avatars/7.jpg")
        assert (path.stat().st_ino, contents(folder), standing(admin, path)) == (inode, [path.parent, path], "kept")
        file.path.write_text("tail")
        for call, *arguments in ([file.keep], [file.hand_over, "1h"], [file.keep_as, "other"], [file.keep_as, path]):
            refuses("^INVALID_ARGUMENT .*has renamed.*make a new ", call, *arguments)
    assert path.read_text() == "head"
    admin.release(admin.acquire(str(path), ttl=600, cleanup=Cleanup("file", path=path), unkeep=True))
    goes(path)


@pytest.mark.parametrize("is_copied", [False, True])
def test_mode_is_given_or_replaced_or_the_umasks(app, folder, is_copied):
    for given, expected in ((None, 0o640), (0o400, 0o400), (0o606, 0o606), (None, 0o606)):
        with app.temp_file() as file:
            if is_copied:
                file.hand_over("1s")
            file.keep_as(folder / "result", mode=given)
            assert (mode_of(folder / "result"), file.path.exists()) == (expected, is_copied)
    app.use(folder).leave()  # the copy's resource does not lie in it


@pytest.mark.skipif(os.geteuid(), reason="it changes owners")
def test_root_leaves_a_file_its_owner(app, folder):
    (public := folder / "public").mkdir()
    public.chmod(0o1777)
    for path in (replaced := folder / "replaced", source := folder / "source", public / "planted"):
        path.touch(0o640)
        shutil.chown(path, 61_001, 61_002)
    with app.temp_file() as own, app.use(source) as used, app.temp_file() as secret:
        own.keep_as(replaced)
        used.keep_as(folder / "copy")
        secret.keep_as(public / "planted", mode=0o600)
    assert {(each.stat().st_uid, each.stat().st_gid) for each in (replaced, folder / "copy")} == {(61_001, 61_002)}
    assert (mode_of(replaced), (public / "planted").stat().st_uid) == (0o640, 0)


def test_folder_needs_a_free_name_and_no_other_holder(app, admin, folder):
    (folder / "empty").mkdir()
    with app.temp_dir() as work, app.temp_dir() as other:
        (work / os.fsdecode(b"\xff")).touch()
        refuses("^EEXIST", work.keep_as, folder / "empty")
        with app.use(work):
            refuses("^INVALID_ARGUMENT .*another program holds it", work.keep_as, folder / "site")
        assert standing(admin, folder) == "untracked"
        work.keep_as(f"{folder}/site/")
        other.keep_as(folder / "read-only", mode=0o555)
    assert (mode_of(folder / "site"), mode_of(folder / "read-only")) == (0o750, 0o555)


def test_i1_use_takes_nothing_out_of_its_grace_or_its_folder(app, folder, tmp_path):
    with app.temp_file(grace=3_600) as file, app.temp_dir(grace=3_600) as work:
        (work / "part").write_text("part")
    with app.use(file) as read, app.use(work) as listed, app.use(work / "part") as part:
        read.keep_as(folder / "export")
        refuses("^INVALID_ARGUMENT .*made by a different", listed.keep_as, folder / "site")
        refuses("^INVALID_ARGUMENT .*is part of a leased folder", part.keep)
        part.keep_as(outside := tmp_path / work.path.name)
    assert (file.path.exists(), (work / "part").exists(), outside.read_text()) == (True, True, "part")


@pytest.mark.parametrize("block", ["temp_file", "temp_dir"])
def test_i1_lease_that_was_ended_renames_nothing_under_another_holder(app, admin, folder, block):
    """No heartbeat has told of the loss yet. Python then asks the cluster; Node.js sees only the other holder."""
    thing = getattr(app, block)(ttl=600)
    admin.acquire(str(thing), ttl=600, existing=True)
    admin.release(thing.lease.id, reason="test")
    if app.is_python or block == "temp_dir":
        refuses("^lost" if app.is_python else "another program holds it", thing.keep_as, folder / "copy")
    else:
        thing.keep_as(folder / "copy")
    with suppress(Failed):
        thing.leave()
    assert (thing.path.exists(), (folder / "copy").exists()) == (True, not app.is_python and block == "temp_file")


def test_i1_destination_that_a_lease_would_clean_is_refused(app, admin, folder):
    (folder / "leased").write_text("old")
    for name in ("leased", "around/inner"):
        admin.acquire(f"secret-name{folder / name}", ttl=600, cleanup=Cleanup("file", path=folder / name))
    with app.temp_file() as file, app.temp_dir() as work:
        for thing, path, reason in (
            (file, folder / "leased", "TARGET_IN_USE"),
            (file, file.path, "TARGET_IN_USE"),
            (file, work / "a", "TARGET_OVERLAPS"),
            (work, folder / "around", "TARGET_OVERLAPS"),
        ):
            assert "secret-name" not in refuses(f"^{reason} {path} .*choose a", thing.keep_as, path)
            assert thing.path.exists()
    assert (folder / "leased").read_text() == "old"


def test_other_refusals_change_nothing(app, admin, folder, monkeypatch):
    (link := folder.with_suffix(".link")).symlink_to(folder)
    with app.temp_file() as file:
        causes = {"s3://b/k": "bucket", "/proc/x": "another mount", f"{folder}/x/": "a folder", None: "a path"}
        for path, cause in causes.items():
            refuses(f"^INVALID_ARGUMENT .*{cause}", file.keep_as, path)
        refuses("^INVALID_ARGUMENT mode", file.keep_as, folder / "x", mode=644)
        refuses("^EISDIR", file.keep_as, link)
        file.path.unlink()
        os.mkfifo(file)
        refuses("^INVALID_ARGUMENT .*(neither a file nor a|no file or) folder", file.keep_as, folder / "x")
    monkeypatch.setenv("GARBAGETRUCK_TOKEN", token("sender"))
    with app.temp_file() as file:
        refuses("^PERMISSION_DENIED", file.keep_as, folder / "x")
    assert (contents(folder), standing(admin, folder)) == ([], "untracked")


# -- Things that are not whole -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(("block", "name"), [("temp_file", ""), ("temp_dir", "deep/log")])
def test_file_that_is_still_written_is_refused(new_app, variables, folder, block, name):
    with new_app() as app:
        make = getattr(app, block)
        with make() as thing, make() as handed, make() as whole:
            for file in (handed / name, thing / name, whole / name):
                file.parent.mkdir(exist_ok=True)
                file.touch()
                app.open_file(file, "r")
            handed.hand_over("1s")
            whole.keep_as(folder / "whole")
            assert app.warnings == []
            for each in (handed, thing):
                app.open_file(each / name, "w")
            handed.hand_over("1s")
            assert "close it before hand" in str(app.warnings)
            for each in (thing,) if name else (thing, handed):
                refuses(f"{each / name} is still open for writing; close it first", each.keep_as, folder / "result")
                app.close_last()
                each.keep_as(folder / "result")


@pytest.mark.parametrize(
    ("links", "is_refused", "needs_other"),
    [
        ("ln -s {other} link", True, True),
        ("mkdir deep; ln -s ../../{other.name} deep/link", True, True),
        ("ln -s {folder}/current/a link", True, True),
        ("ln -s . here; mkdir deep; ln -s ../here/../current/../permanent deep/link", True, True),
        ("ln -s {work}/a link", True, False),
        ("ln -s {work} {folder}/back; ln -s ../back/a link", True, False),
        ("ln -s a b; ln -s b link; ln -s loop loop; ln -s {folder}/release kept; ln -s {python} python", False, False),
        ("touch {other.name}; mkdir deep; ln -s ../{other.name} deep/link", False, False),
    ],
    ids=["absolute", "relative", "parent", "passing", "own name", "itself", "harmless", "namesake"],
)
def test_i14_link_into_a_temporary_thing_is_noticed(app, folder, links, is_refused, needs_other):
    with temp_dir(folder) as other, temp_file(folder) as kept, app.temp_dir(folder) as work:
        kept.keep()
        (folder / "current").symlink_to(other)
        (folder / "release").symlink_to(kept)
        shell = links.format(folder=folder, other=other.path, work=work, python=sys.executable)
        subprocess.run(f"touch a; {shell}", shell=True, check=True, cwd=work)
        if is_refused:
            refuses("^INVALID_ARGUMENT .*/link is a link to", work.keep_as, folder / "result")
        else:
            with app.temp_dir(folder) as twin:
                copy_live_root(work, twin, symlinks=True, dirs_exist_ok=True)
                twin.keep_as(folder / "result")
        if needs_other:
            for call in (work.keep, lambda: work.hand_over("1h")):
                assert str(other) in refuses("^INVALID_ARGUMENT .*/link is a link to", call)
            other.keep()
        work.hand_over("1s")
        work.keep()
    assert app.warnings == []


def test_i21_link_into_a_temporary_thing_is_not_kept(app):
    with temp_file() as other, app.temp_file() as file:
        file.path.unlink()
        file.path.symlink_to(other)
        refuses(f"^INVALID_ARGUMENT keep: .*{other}", file.keep)
    goes(file)


# -- Kills -------------------------------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.parametrize("job", ["ticket", "folder"])
def test_i14_kill_at_each_step_leaves_old_or_new(app, new_app, admin, folder, job):
    """A message is delivered to a program that is killed, one step later each time, and then twice more."""
    name, was_new, results = "a" if job == "folder" else "", [], []

    def deliver(to, step=None):
        """Returns whether the program was killed."""
        try:
            with to.use(ticket, ttl=2) if ticket else to.temp_dir(folder, ttl=2) as thing:
                if not ticket:
                    (thing / name).write_text(NEW)
                if step is not None:
                    to.kill_at(step)
                thing.keep_as(results[-1])
                if ticket:
                    thing.end_ticket()
        except Failed as error:
            if not str(error).startswith(("GONE", "EEXIST", "it ended with -9")):
                raise
        return to.process.poll() is not None

    for step in itertools.count():
        results.append(folder / f"{step:02}")
        file, ticket = results[-1] / name, None
        if job == "ticket":
            file.write_text("old")
            with temp_file(folder) as upload:
                upload.path.write_text(NEW)
                ticket = upload.hand_over("1h")
        with new_app() as doomed:
            was_killed = deliver(doomed, step)
        found = file.read_text() if results[-1].exists() else None
        was_new.append(found == NEW)
        assert standing(admin, file) == "kept" if was_new[-1] else found == (None if job == "folder" else "old")
        for _ in range(2):
            deliver(app)
            assert (file.read_text(), standing(admin, file)) == (NEW, "kept")
        if not was_killed:
            break
    assert (was_new[0], was_new[-2], sorted(was_new), step > 12) == (False, True, was_new, True)
    until(lambda: contents(folder) == sorted({*results, *(each / name for each in results)}))
