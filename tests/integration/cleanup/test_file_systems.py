"""The `file` handler on file systems with habits of their own, and the rehearsal that tries a root."""

import errno
import fcntl
import os
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.file import make_file_handler_factory, purging, removal
from garbagetruck.cluster.handlers.file.rehearsal import spelling_problem
from garbagetruck.cluster.handlers.interface import ObservationError, Verdict, WrongStore
from tests.integration.cleanup.calls import DELETED, call_of, clean, file_handler, names_in, wait_for_a_new_timestamp
from tests.programs import program
from tests.support.trash import in_trash, trash_command, write
from tests.support.waiting import eventually

TRASH_OR_NOT = pytest.mark.parametrize("options", [{}, {"trash": "7d"}])


@pytest.fixture
def root(tmp_path):
    (tmp_path / "root").mkdir()
    return tmp_path / "root"


def run(name, *arguments):
    subprocess.run([program(name), *map(str, arguments)], check=True, capture_output=True)


def mount_disk(mounts, root, kind):
    image = root.with_name("image")
    run("truncate", "-s", "320M", image)
    run(f"mkfs.{kind}", image)
    mounts._mount("-o", "loop", str(image), str(root))


def mount_fuse(root, *options):
    (source := root.with_name("source")).mkdir()
    run("bindfs", *options, source, root)


def unstarted(root, **options):
    return make_file_handler_factory(run_directly)({"roots": [str(root)], "trash": "0s", **options}, "file")


def fails_alone(result):
    return (result.verdict, result.of_target, result.untouched) == (Verdict.FAILED, True, True)


# -- The rehearsal -----------------------------------------------------------------------------------------------------


@TRASH_OR_NOT
def test_rehearsals_at_once_leave_nothing(root, options):
    with ThreadPoolExecutor(4) as pool:
        assert [*pool.map(lambda _: unstarted(root, **options).check(), range(20))] == [[]] * 20
    assert [*root.iterdir()] == []


@pytest.mark.parametrize(("module", "call"), [(os, "symlink"), (fcntl, "flock")])
async def test_root_that_fails_rehearsal_is_refused(root, monkeypatch, module, call):
    def refuse(*_, **__):
        raise OSError(errno.EIO, "not here")

    monkeypatch.setattr(module, call, refuse)
    async with file_handler(root, trash="7d") as handler:
        assert ["not here" in each for each in handler.check()] == [True]
        with pytest.raises(ObservationError, match="not here"):
            await handler.probe()
        assert [*root.iterdir()] == []
        monkeypatch.undo()
        await handler.probe()


@pytest.mark.parametrize("inodes", [1, 2, 3, 4, 5, 6])
async def test_full_disk_passes_rehearsal(root, mounts, inodes):
    mounts.memory(root, f"size=4m,nr_inodes={inodes}")
    assert unstarted(root, trash="7d").check() == []
    assert [*root.iterdir()] == []
    async with file_handler(root, trash="7d") as handler:
        await handler.identify_stores()


async def test_i16_read_only_root_is_no_failure(root, mounts):
    mounts.memory(root)
    write(root, "42")
    async with file_handler(root) as handler:
        await handler.identify_stores()
        call = call_of(handler, {"path": "42"}, identity=await handler.observe({"path": "42"}))
        run("mount", "-o", "remount,ro", root)
        with pytest.raises(WrongStore, match="; mount its disk"):
            await handler.clean(call)
        run("mount", "-o", "remount,rw", root)
        await handler.identify_stores()
        assert await handler.clean(call) == DELETED


def test_i1_root_that_folds_only_a_to_z_is_refused(root, monkeypatch):
    def exists(path):
        return any(os.fsencode(path.name).lower() == os.fsencode(each.name).lower() for each in root.iterdir())

    monkeypatch.setattr("os.path.lexists", exists)
    assert "two targets" in (spelling_problem(str(root)) or "")
    assert ["two targets" in each for each in unstarted(root).check()] == [True]


@pytest.mark.long
async def test_storage_may_assign_the_owner(root, mounts, monkeypatch):
    mount_fuse(root, "--force-user=61001", "--chown-deny")
    monkeypatch.setattr("garbagetruck.cluster.handlers.file.handler.FIRST_PURGE_S", 0)
    write(root, "42"), write(root, "wanted")
    async with file_handler(root, trash="1s") as handler:
        assert (await clean(handler, "42")).trash_until_s
        assert handler.check() == []
        await eventually(lambda: not in_trash(root))
    async with file_handler(root, trash="7d") as handler:
        assert (await clean(handler, "wanted", generation=8)).trash_until_s
    monkeypatch.setattr(os, "geteuid", lambda: 61_002)
    trash_command(root, "restore", "wanted")
    assert (root / "wanted").exists()


# -- Renames and devices -----------------------------------------------------------------------------------------------


@TRASH_OR_NOT
async def test_overlay_fails_only_for_lower_folder(tmp_path, root, mounts, options):
    lower, top = write(tmp_path, "lower/old").parent, tmp_path / "top"
    write(lower, "tree/file"), top.mkdir(), mounts.memory(top)
    (top / "upper").mkdir(), (top / "scratch").mkdir()
    layers = f"lowerdir={lower},upperdir={top}/upper,workdir={top}/scratch,xino=off,redirect_dir=off"
    mounts._mount("-t", "overlay", "-o", layers, "overlay", str(root))
    assert write(root, "new").stat().st_dev != root.stat().st_dev
    write(root, "new-tree/file")
    async with file_handler(root, directories=True, **options) as handler:
        for number, path in enumerate(["new", "new-tree", "old"]):
            assert (await clean(handler, path, generation=number)).verdict is Verdict.DONE, path
        result = await clean(handler, "tree")
    assert fails_alone(result)
    assert "redirect_dir" in result.error
    assert (root / "tree/file").exists()


@pytest.mark.long
async def test_other_project_quota_fails_alone(root, mounts):
    mount_disk(mounts, root, "xfs")
    target = write(root, "tenant/42")
    for project, folder in ((1, root), (2, target.parent)):
        run("xfs_io", "-c", f"chproj -R {project}", "-c", "chattr +P", folder)
    async with file_handler(root, trash="7d") as handler:
        result = await clean(handler, "tenant/42")
    assert fails_alone(result)
    assert "project quota" in result.error
    async with file_handler(root) as handler:
        assert await clean(handler, "tenant/42") == DELETED


@pytest.mark.long
@TRASH_OR_NOT
async def test_folder_with_subvolume_stays_whole(root, mounts, options):
    mount_disk(mounts, root, "btrfs")
    write(root, "tree/file"), write(root, "tree/below/file"), write(root, "plain/below/file")
    run("btrfs", "subvolume", "create", root / "tree/below/volume")
    before = names_in(root / "tree")
    async with file_handler(root, directories=True, **options) as handler:
        result = await clean(handler, "tree")
        assert (await clean(handler, "plain", generation=8)).verdict is Verdict.DONE
    assert fails_alone(result)
    assert "subvolume" in result.error
    assert names_in(root / "tree") == before


# -- Hard links, and files that are open -------------------------------------------------------------------------------


async def linked_calls(handler, root, count):
    first = write(root, "0")
    for number in range(1, count):
        (root / str(number)).hardlink_to(first)
    identity = await handler.observe({"path": "0"})
    wait_for_a_new_timestamp()
    return [call_of(handler, {"path": str(each)}, identity=identity, generation=each) for each in range(count)]


@TRASH_OR_NOT
async def test_i4_hard_links_go_at_first_attempt(root, options):
    async with file_handler(root, **options) as handler:
        verdicts = []
        await handler.clean_all(await linked_calls(handler, root, 300), lambda _, got, __: verdicts.append(got.verdict))
    assert verdicts == [Verdict.DONE] * 300


async def test_i1_link_made_anew_stays(root):
    async with file_handler(root) as handler:
        calls = await linked_calls(handler, root, 4)
        assert await handler.clean(calls[0]) == DELETED
        wait_for_a_new_timestamp()
        (root / "1").unlink()
        (root / "1").hardlink_to(root / "2")
        assert "changed" in (await handler.clean(calls[1])).error
        assert await clean(handler, "2", generation=2) == DELETED
        assert "changed" in (await handler.clean(calls[1])).error


async def test_file_is_closed_before_its_folder_is_removed(root, mounts, monkeypatch):
    """NFS would keep it as `.nfs…` until then. tmpfs shows it by the space that it takes."""
    mounts.memory(root)
    free, remove = [], removal.Removal._remove_empty_parent_folders
    async with file_handler(root, remove_empty_folders=True) as handler:
        await clean(handler, "makes-the-lock")
        before = shutil.disk_usage(root).free
        write(root, "a/42", "x" * 100_000)
        monkeypatch.setattr(
            removal.Removal,
            "_remove_empty_parent_folders",
            lambda *given: (free.append(shutil.disk_usage(root).free), remove(*given)),
        )
        await clean(handler, "a/42")
    assert free == [before]


@pytest.mark.long
async def test_folder_with_open_file_waits_for_it(root, mounts):
    mount_fuse(root)
    async with file_handler(root, directories=True) as handler:
        with write(root, "tree/file").open():
            call = call_of(handler, {"path": "tree"}, identity=await handler.observe({"path": "tree"}))
            ends_ms = purging.monotonic_ms() + 3_000
            result = await handler.clean(replace(call, remaining_s=lambda: (ends_ms - purging.monotonic_ms()) / 1_000))
            assert (result.verdict, result.of_target) == (Verdict.FAILED, True)
            assert "open" in result.error
        await eventually(lambda: not [*root.rglob(".fuse_hidden*")])
        assert await clean(handler, "tree", token=101, attempt=2) == DELETED
