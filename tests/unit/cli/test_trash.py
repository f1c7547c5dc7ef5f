"""`trash list`, `trash restore` and `trash purge`, on a real folder."""

import datetime as dt
import os
import re
import shlex
import stat
from pathlib import Path

import pytest
from typer.testing import CliRunner

from garbagetruck.cli.app import app
from garbagetruck.cluster.handlers.file import removal, walk
from tests.support.trash import in_trash, throw_away, traces, trash_command, write

NOON = dt.datetime(2026, 6, 1, 12, tzinfo=dt.UTC)


@pytest.fixture
def root(tmp_path):
    (tmp_path / "root").mkdir()
    return tmp_path / "root"


@pytest.fixture
def at(monkeypatch):
    """Set the time at which things are trashed, in hours after noon."""

    def set_time(hours):
        monkeypatch.setattr(removal, "wall_ms", lambda: int(NOON.timestamp() * 1_000) + hours * 3_600_000 + 400)

    return set_time


def paths(answer):
    return [each["path"] for each in answer[0]["entries"]]


async def test_list_shows_path_time_and_resource(root, at):
    at(0)
    await throw_away(root, "a/42")
    (entry,) = trash_command(root, "list")[0]["entries"]
    assert Path(entry.pop("location")).read_text() == "a/42"  # noqa: ASYNC240
    assert entry == {
        "path": "a/42",
        "type": "file",
        "bytes": 4,
        "trashed_at": "2026-06-01T12:00:00+00:00",
        "trash_until_at": "2026-06-08T12:00:00+00:00",
        "partly_purged": False,
        "namespace": "default",
        "resource": "r",
    }
    table = CliRunner().invoke(app, ["trash", "list", "--root", str(root)]).stdout
    assert re.fullmatch(r"PATH .* IN THE TRASH UNTIL\na/42 .*\n", table)


async def test_filters_combine(root, at):
    for hours, path in enumerate(["a/1", "a/2", "ab", "b/1"]):
        at(hours)
        await throw_away(root, path)
    for words, expected in {
        "a": "a/1 a/2",
        "./a// b/1": "a/1 a/2 b/1",
        f"{root}/ab": "ab",
        "--prefix a": "a/1 a/2 ab",
        f"--prefix {root}/a/": "a/1 a/2",
        "--since 2026-06-01T13:00Z --until 2026-06-01T14:00Z": "a/2 ab",
        "a --since 2026-06-01T13:00Z": "a/2",
    }.items():
        assert paths(trash_command(root, "list", *words.split())) == expected.split(), words


@pytest.mark.parametrize("verb", ["restore", "purge --yes"])
@pytest.mark.parametrize("words", [[], [""], ["."], ["../a"], ["/etc/a"], ["--prefix", ""], ["--since", "soon"]])
async def test_a_wrong_selection_changes_nothing(root, verb, words):
    await throw_away(root, "a")
    trash_command(root, *verb.split(), *words, exits=2)
    assert in_trash(root) == ["a"]


async def test_a_wrong_root_is_named(root, tmp_path):
    await throw_away(root, "a/1")
    assert f"give --root {root}" in trash_command(root / "a", "purge", "--all", "--yes", exits=2)[1]
    assert "No such file" in trash_command(root / "b", "list", exits=1)[1]
    assert "has no trash" in trash_command(tmp_path, "restore", "--all", exits=4)[1]


@pytest.mark.parametrize("has_renameat2", [True, False])
async def test_restore_brings_back_bytes_modes_times_and_folders(root, monkeypatch, has_renameat2):
    if not has_renameat2:
        monkeypatch.setattr(walk, "_renameat2", lambda: None)
    name = f'a/b/ -"x",\\ é{"n" * 240}'
    target = write(root, name, "bytes")
    target.chmod(0o640), (root / "a").chmod(0o750), (root / "a/b").chmod(0o1777)
    os.utime(target, ns=(1_000_000_001, 2_000_000_002))
    write(root, "folder/file")
    await throw_away(root, name, "folder", remove_empty_folders=True)
    assert not (root / "a").exists()
    assert paths(trash_command(root, "restore", "--all")) == [name, "folder"]
    assert (target.stat().st_atime_ns, target.stat().st_mtime_ns) == (1_000_000_001, 2_000_000_002)
    assert [stat.S_IMODE(each.stat().st_mode) for each in (target, *target.parents[:2])] == [0o640, 0o1777, 0o750]
    assert (target.read_text(), (root / "folder/file").exists(), in_trash(root)) == ("bytes", True, [])


@pytest.mark.parametrize("flags", [[], ["--dry-run"]])
async def test_restore_overwrites_nothing_and_follows_no_link(root, tmp_path, flags):
    await throw_away(root, "taken", "dangling", "linked/x", "filed/x", "new/free", remove_empty_folders=True)
    write(root, "taken", "new"), write(root, "filed")
    (root / "dangling").symlink_to(tmp_path / "nowhere"), (root / "linked").symlink_to(tmp_path)
    answer = trash_command(root, "restore", "--all", *flags, exits=1)
    assert paths(answer) == ["new/free"]
    assert [each["path"] for each in answer[0]["failed"]] == ["dangling", "filed/x", "linked/x", "taken"]
    assert (root / "taken").read_text() == "new"
    assert list(tmp_path.iterdir()) == [root]
    assert (len(in_trash(root)), (root / "new").exists()) == ((5, False) if flags else (4, True))


async def test_restore_picks_newest_matching_version(root, at):
    for hours in range(3):
        at(hours)
        write(root, "a", f"version {hours}")
        await throw_away(root, "a")
    assert "newest of 2 versions" in trash_command(root, "restore", "a", "--until", "2026-06-01T13:00:00Z")[1]
    assert (root / "a").read_text() == "version 1"
    assert in_trash(root) == ["a", "a"]


async def test_folder_is_restored_before_its_contents(root):
    write(root, "job/log")
    await throw_away(root, "job/out", "job")
    trash_command(root, "restore", "job")
    assert sorted(each.name for each in (root / "job").iterdir()) == ["log", "out"]


async def test_a_file_within_a_trashed_folder_is_found(root, at):
    at(0)
    await throw_away(root, "job/out")
    at(1)
    write(root, "job/out", "newer")
    await throw_away(root, "job")
    assert paths(trash_command(root, "list", "job/out")) == ["job/out", "job"]
    for words in ("restore job/out", "purge job/out --yes", "purge --prefix job/o --yes"):
        answer, said = trash_command(root, *words.split(), exits=1)
        assert f"within the trashed folder job, at {answer['failed'][0]['location']}/o" in said
    assert not (root / "job").exists(), "the older version is not passed off as the file"
    assert trash_command(root, "restore", "job/other", exits=4)[0]["missing"] == ["job/other"]


async def test_a_missing_path_fails_after_the_others_are_done(root):
    await throw_away(root, "a")
    answer = trash_command(root, "restore", "a", "b", exits=4)
    assert (paths(answer), answer[0]["missing"]) == (["a"], ["b"])


async def test_purge_asks_and_deletes_every_version(root):
    write(root, "user/folder/file")
    await throw_away(root, "user/a", "user/a", "user/folder", "other")
    assert "2 files (12 bytes) and 1 folder" in trash_command(root, "purge", "user", exits=2)[1]
    assert len(paths(trash_command(root, "purge", "user", "--dry-run"))) == 3
    assert len(in_trash(root)) == 4
    trash_command(root, "purge", "user", "--yes")
    assert (in_trash(root), len(traces(root))) == (["other"], 2)


@pytest.mark.parametrize("damage", [("note/{", "note/"), ('"a/b"', '"../b"')])
async def test_damaged_note_fails_restore_but_not_purge(root, damage):
    await throw_away(root, "a/b")
    note, thing = traces(root)
    text = str(note.readlink()).replace(*damage)
    note.unlink(), note.symlink_to(text)
    assert trash_command(root, "restore", "--all", exits=1)[0]["failed"][0]["location"] == str(thing)
    trash_command(root, "purge", "--all", "--yes")
    assert traces(root) == []


async def test_docs_commands_work(root):
    page = (Path(__file__).parents[3] / "docs/reference/handlers/file.md").read_text()
    await throw_away(root, "2026/42.pdf", "invoices/1", "users/7/photo", "users/70")
    for line in re.findall(r"(?m)^\$ garbagetruck (trash .*)", page):
        ran = CliRunner().invoke(app, shlex.split(line.replace("/srv/documents", str(root))))
        assert ran.exit_code == 0, (line, ran.output)
    assert in_trash(root) == ["users/70"]


@pytest.mark.parametrize("words", ["--trash 7d -- true", "--root . --trash 7d -- true", "--root . --trash 5ms"])
def test_worker_refuses_unusable_trash_option(words, root, monkeypatch):
    monkeypatch.chdir(root)
    ran = CliRunner().invoke(app, ["worker", "scratch", *words.split()])
    assert (ran.exit_code, "--trash" in ran.stderr) == (2, True)


@pytest.mark.parametrize("flags", [[], ["--dry-run"]])
async def test_folder_restore_reports_version_conflicts(root, at, flags):
    at(0)
    await throw_away(root, "a/older")
    at(1)
    write(root, "a/older", "with the folder"), write(root, "a/newer")
    await throw_away(root, "a")
    at(2)
    await throw_away(root, "a/newer", remove_empty_folders=True)
    answer, said = trash_command(root, "restore", "--all", *flags, exits=1)
    assert [each["path"] for each in answer["entries"]] == ["a"]
    assert [each["path"] for each in answer["failed"]] == ["a/newer"]
    assert "the folder a brings an older version" in answer["failed"][0]["error"]
    assert "a/older: the folder a has a newer version" in said


async def test_target_is_accepted_as_path(root):
    await throw_away(root, "a/1")
    assert paths(trash_command(root, "list", "--prefix", f"file:{root}/a/")) == ["a/1"]
    assert "'a/1'" in trash_command(root, "restore", "worker:/scratch/host-1/a/1", exits=2)[1]
    assert paths(trash_command(root, "restore", f"file:{root}/a/1")) == ["a/1"]


def test_a_purge_of_a_folder_that_is_no_root_fails(root):
    assert "is not a root" in trash_command(root, "purge", "--all", "--yes", exits=1)[1]
    (root / ".garbagetruck-host").touch()
    trash_command(root, "purge", "--all", "--yes")


def test_swapped_times_are_refused(root):
    assert "swap them" in trash_command(root, "list", "--since", "1h", "--until", "2h", exits=2)[1]


async def test_day_is_listed_whole_but_purged_only_with_its_time(root, at):
    at(0)
    await throw_away(root, "a")
    day = f"{NOON.astimezone():%Y-%m-%d}"
    assert paths(trash_command(root, "list", "--since", day, "--until", day)) == ["a"]
    assert "with the time 23:59:59" in trash_command(root, "purge", "--until", day, "--yes")[1]
    assert paths(trash_command(root, "purge", "--until", f"{day} 23:59:59", "--yes")) == ["a"]


async def test_a_name_in_place_of_a_path_is_only_pointed_out(root):
    await throw_away(root, "a/42")
    name = trash_command(root, "list")[0]["entries"][0]["resource"]
    assert "Its path in the root is a/42" in trash_command(root, "purge", name, "--yes", exits=4)[1]
    assert in_trash(root) == ["a/42"]
