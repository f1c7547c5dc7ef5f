"""Deleting needs no room: the `file` handler on a disk without a free block or inode."""

import asyncio
import contextlib
import errno
import os
import shutil
import subprocess
import tempfile
from dataclasses import replace
from pathlib import Path

import pytest
import structlog

from garbagetruck.base.platforms import O_PATH
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.file import (
    Markers,
    fence,
    floor,
    make_file_handler_factory,
    purging,
    removal,
    trash,
    walk,
)
from garbagetruck.cluster.handlers.file import handler as handler_module
from garbagetruck.cluster.handlers.file.entries import TrashError, open_root_trash
from garbagetruck.cluster.handlers.file.fence import LOCK_NAME, FenceBusyError
from garbagetruck.cluster.handlers.interface import CleanupResult, Verdict
from tests.integration.cleanup.calls import CLUSTER_ID, call_of, clean, descriptors_in, file_handler, names_in
from tests.integration.cleanup.mounting import Mounts
from tests.integration.cleanup.processes import as_user
from tests.programs import program
from tests.support.trash import in_trash, throw_away, traces, trash_command, write
from tests.support.waiting import eventually

NODE = 61_001
FLOOR = {"trash": "7d", "free_space_min": "5%", "directories": True}
EITHER_ERROR = pytest.mark.parametrize("number", [errno.ENOSPC, errno.EDQUOT], ids=errno.errorcode.get)


@contextlib.contextmanager
def no_room(number=errno.ENOSPC, *, renames=False):
    """Nothing can be created. Without `renames` nothing gets a new name either, as on a full ZFS."""

    def refuse(*_arguments, **_named):
        raise OSError(number, os.strerror(number))

    def open_existing(path, flags, *rest, **named):
        try:
            return real_open(path, flags & ~os.O_CREAT, *rest, **named)
        except FileNotFoundError:
            if flags & os.O_CREAT:
                refuse()
            raise

    real_open = os.open
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "open", open_existing)
        for name in ("mkdir", "symlink", "posix_fallocate"):
            patch.setattr(os, name, refuse)
        if not renames:
            patch.setattr(walk, "_renameat2", lambda: refuse)
        yield


@contextlib.asynccontextmanager
async def node(root, **options):
    """A handler that knows its cluster, once it has its lock."""
    handler = make_file_handler_factory(run_directly, Markers(cluster_id=CLUSTER_ID))(
        {"roots": [str(root)], "trash": "0s", **options}, "file"
    )
    await handler.start()
    try:
        await handler.identify_stores()
        await eventually(lambda: any(each.stat().st_blocks >= 2_048 for each in locks_in(root)))
        yield handler
    finally:
        await handler.stop()


def locks_in(root):
    return [each for each in root.iterdir() if LOCK_NAME.fullmatch(each.name)]


def folder_of(root, count):
    for number in range(count):
        write(root, f"folder/{number % 2}/{number}", "x")


# -- Removing ----------------------------------------------------------------------------------------------------------


@EITHER_ERROR
@pytest.mark.parametrize("renames", [True, False])
@pytest.mark.parametrize("options", [FLOOR, {"directories": True}], ids=["trash", "no trash"])
async def test_i4_things_go_without_room(tmp_path, options, renames, number):
    write(tmp_path, "file", "12345")
    folder_of(tmp_path, 2 * removal.IN_PLACE_MAX + 1)
    async with node(tmp_path, **options) as leader:
        with no_room(number, renames=renames):
            results = [await clean(leader, "file", generation=1), await clean(leader, "folder", generation=2)]
    because = removal.NOT_TRASHED if "trash" in options else ""
    assert results == [CleanupResult.done(removed_bytes=each, because=because) for each in (5, 201)]
    assert names_in(tmp_path) == set()


@EITHER_ERROR
@pytest.mark.parametrize("has_entries", [True, False])
async def test_without_a_floor_the_trash_keeps_its_promise(tmp_path, monkeypatch, number, has_entries):
    monkeypatch.setattr(handler_module, "FIRST_PURGE_S", 0)
    await throw_away(tmp_path, *["older"][:has_entries])
    target = write(tmp_path, "42")
    async with node(tmp_path, trash="7d") as leader:
        await eventually(leader.list_space)
        with no_room(number, renames=True):
            result = await clean(leader, "42")
    assert (result.verdict, result.retryable, result.untouched, target.exists()) == (Verdict.FAILED, True, True, True)
    assert ("free_space_min" in result.error, "trash purge" in result.error) == (True, has_entries)


async def test_a_thing_that_passes_by_the_trash_is_logged_and_counted(tmp_path, monkeypatch):
    monkeypatch.setattr(handler_module, "FIRST_PURGE_S", 0)
    write(tmp_path, "42")
    async with node(tmp_path, **FLOOR) as leader:
        with structlog.testing.capture_logs() as lines:
            with no_room():
                await clean(leader, "42")
            await eventually(lambda: lines)
        assert [each.purged_early for each in leader.list_space()] == [1]
    assert [(each["event"], each["path"]) for each in lines] == [("trash_bypassed", "42")]
    assert "the trash was full" in trash_command(tmp_path, "restore", "42", exits=4)[1]


@pytest.mark.parametrize("fault", ["replaced", "overtaken", "deposed"])
async def test_i5_a_removal_without_room_is_fenced(tmp_path, fault):
    target = write(tmp_path, "42")
    async with node(tmp_path, **FLOOR) as leader:
        call = call_of(leader, {"path": "42"}, identity=await leader.observe({"path": "42"}))
        if fault == "replaced":
            write(tmp_path, "new", "other content").replace(target)
        elif fault == "overtaken":
            await leader.clean(replace(call, fencing_token=200, identity="another"))
        with no_room():
            result = await leader.clean(replace(call, still_leading=lambda: fault != "deposed"))
    assert (result.verdict, result.untouched, target.exists()) == (Verdict.FAILED, True, True)


async def test_i1_a_file_that_is_replaced_while_the_trash_refuses_stays(tmp_path, monkeypatch):
    def refuse(*_arguments):
        (tmp_path / "new").replace(target)
        return False

    target, _ = write(tmp_path, "42"), write(tmp_path, "new", "other content")
    monkeypatch.setattr(removal.Removal, "_move_to_trash", refuse)
    async with node(tmp_path, **FLOOR) as leader:
        with no_room():
            result = await clean(leader, "42")
    assert (result.verdict, target.read_text()) == (Verdict.FAILED, "other content")


async def test_i13_a_partly_removed_folder_never_reaches_the_trash(tmp_path):
    folder_of(tmp_path, 10)
    async with node(tmp_path, **FLOOR) as leader:
        call = call_of(leader, {"path": "folder"}, identity=await leader.observe({"path": "folder"}))
        with no_room():
            first = await leader.clean(replace(call, still_leading=lambda: len([*tmp_path.glob("folder/*/*")]) > 5))
    assert (first.verdict, first.removed_bytes) == (Verdict.GOES_ON, 5)
    async with node(tmp_path, **FLOOR) as successor:
        second = await clean(successor, "folder", token=101, attempt=2)
        assert second == CleanupResult.done(removed_bytes=5, because=removal.NOT_TRASHED)
        folder_of(tmp_path, 1)
        assert (await clean(successor, "folder", token=102, generation=8)).trash_until_s


@pytest.mark.parametrize("renames", [True, False])
async def test_i13_the_remains_of_a_folder_do_not_reach_the_trash_after_a_move(tmp_path, renames):
    root, old = tmp_path / "root", tmp_path / "old"
    folder_of(root, 10)
    async with node(root, **FLOOR) as leader:
        call = call_of(leader, {"path": "folder"}, identity=await leader.observe({"path": "folder"}))
        with no_room(renames=renames):
            first = await leader.clean(replace(call, still_leading=lambda: len([*root.glob("*/[01]/*")]) > 5))
    assert (first.verdict, first.removed_bytes) == (Verdict.GOES_ON, 5)
    shutil.copytree(root.rename(old), root)
    async with node(root, **FLOOR) as successor:
        if renames:
            assert "put back" in (await clean(successor, "folder", token=101, attempt=2)).error
        last = await clean(successor, "folder", token=102, attempt=3)
    assert (last, names_in(root)) == (CleanupResult.done(removed_bytes=5, because=removal.NOT_TRASHED), set())


async def test_a_repeated_cleanup_trashes_a_new_folder_where_one_was_removed_in_place(tmp_path):
    folder_of(tmp_path, 2)
    async with node(tmp_path, **FLOOR) as leader:
        with no_room():
            assert (await clean(leader, "folder")).error == removal.NOT_TRASHED
        folder_of(tmp_path, 2)
        assert (await clean(leader, "folder", token=1 << 41)).trash_until_s


async def test_a_root_that_was_full_before_its_first_start_says_what_it_needs(tmp_path):
    write(tmp_path, "42")
    async with file_handler(tmp_path, **FLOOR) as leader:
        with no_room():
            result = await clean(leader, "42")
    assert (result.untouched, "free 2 MiB" in result.error) == (True, True)


async def test_a_lock_that_was_copied_with_holes_gets_its_blocks_again(tmp_path):
    async with node(tmp_path):
        (lock,) = locks_in(tmp_path)
    size = lock.stat().st_size
    os.truncate(lock, 4_096)
    os.truncate(lock, size)
    assert lock.stat().st_blocks < 2_048
    async with node(tmp_path):
        assert lock.stat().st_blocks * 512 >= size


async def test_an_idle_handler_lets_go_of_its_volume(tmp_path, monkeypatch):
    monkeypatch.setattr(handler_module, "FIRST_PURGE_S", 0)
    monkeypatch.setattr(fence, "IDLE_S_MAX", 0)
    async with file_handler(tmp_path, **FLOOR) as leader:
        await clean(leader, "42", token=200)
        await eventually(lambda: not descriptors_in(tmp_path))
        assert "overtaken" in (await clean(leader, "42", token=100)).error


async def test_an_owner_that_the_storage_assigns_is_known_without_room(tmp_path, monkeypatch):
    await throw_away(tmp_path, "42")
    monkeypatch.setattr(os, "geteuid", lambda: NODE)
    with no_room():
        async with file_handler(tmp_path, **FLOOR) as restarted:
            await restarted.probe()
            assert [each.cleaner_uid for each in restarted.list_temporary_roots()] == [os.getuid()]


# -- Purging -----------------------------------------------------------------------------------------------------------


@EITHER_ERROR
async def test_a_selection_is_purged_without_room(tmp_path, number):
    folder_of(tmp_path, 3)
    await throw_away(tmp_path, "folder", "file")
    with no_room(number):
        trash_command(tmp_path, "purge", "--all", "--yes")
    assert traces(tmp_path) == []


async def test_the_floor_purges_without_room_and_without_a_clock(tmp_path, monkeypatch):
    folder_of(tmp_path, 3)
    await throw_away(tmp_path, "folder", "file")
    (tmp_path / trash.TRASH / "clock").unlink()
    monkeypatch.setattr(floor.Room, "needs_purge", lambda *_: True)
    purger = purging.Purger(0, floor=floor.Floor(share=0.05))
    with no_room(), walk.closing(os.open(tmp_path, O_PATH)) as descriptor:
        await eventually(lambda: purger.run_time_slice(descriptor) and not traces(tmp_path))
    assert ([path for _, path in purger.take_early_deletions()], purger.space.purges_failed) == (["folder", "file"], 0)


async def test_i13_a_folder_that_was_partly_purged_in_place_is_not_restored(tmp_path):
    folder_of(tmp_path, 4)
    await throw_away(tmp_path, "folder")
    with open_root_trash(str(tmp_path)) as listed, walk.closing(os.open(tmp_path, O_PATH)) as descriptor:
        (entry,), removed = listed.entries(), []
        stops = pytest.raises(walk.StoppedError)
        with trash.open_trash(descriptor) as opened, opened.shard(entry.key) as shard, no_room(), stops:
            shard.purge(entry.name, lambda: not removed, removed.append)
        with pytest.raises(TrashError, match="partly purged"):
            listed.restore(entry)
        assert [each.is_purging for each in listed.entries()] == [True]


async def test_the_lock_of_a_removed_shard_is_not_held(tmp_path, monkeypatch):
    def remove_first(*_):
        monkeypatch.undo()
        opened.remove_if_empty(name)
        return True

    await throw_away(tmp_path, "42")
    with walk.closing(os.open(tmp_path, O_PATH)) as descriptor, trash.open_trash(descriptor) as opened:
        (name,) = opened.shards()
        opened.remove_if_empty(name)
        trash_command(tmp_path, "restore", "42")
        for each in traces(tmp_path):
            each.unlink()
        monkeypatch.setattr(trash, "try_lock", remove_first)
        with opened.shard(name) as shard, pytest.raises(FenceBusyError), shard.locked():
            pass
        assert opened.shards() == []


# -- Real disks --------------------------------------------------------------------------------------------------------

MAKE = {
    "ext4": ("16M", "-q", "-N", "600"),
    "xfs": ("300M", "-q"),
    "btrfs": ("120M", "-q"),
}
BURSTS = [
    pytest.param("tmpfs", FLOOR, id="tmpfs-trash"),
    pytest.param("tmpfs", {"directories": True}, id="tmpfs-no trash"),
    *(pytest.param(each, FLOOR, id=f"{each}-trash", marks=pytest.mark.long) for each in MAKE),
]


@pytest.fixture
def small(request):
    """A root on a small disk. The test runs as an ordinary user, for whom no block is reserved."""
    if os.geteuid() != 0:
        pytest.skip("only root mounts a small file system")
    with tempfile.TemporaryDirectory() as folder:
        root, image, mounts = Path(folder, "root"), Path(folder, "image"), Mounts(Path(folder))
        root.mkdir()
        root.parent.chmod(0o755)
        if request.param == "tmpfs":
            mounts.memory(root, "size=4m,nr_inodes=200")
        else:
            size, *options = MAKE[request.param]
            subprocess.run(["truncate", "-s", size, image], check=True)
            subprocess.run([program(f"mkfs.{request.param}"), *options, image], check=True, capture_output=True)
            mounts.image(image, root)
        os.chown(root, NODE, NODE)
        try:
            with as_user(NODE):
                yield root
        finally:
            mounts.take_down()


def burst(root):
    """Use up every block and every inode. Return the names."""
    names, size = [f"folder-{number}" for number in range(4)], shutil.disk_usage(root).total // 50
    for name in names:
        write(root, f"{name}/a/b", "x" * 5_000)
    while True:
        name = f"{len(names):040}"
        try:
            descriptor = os.open(root / name, os.O_WRONLY | os.O_CREAT, 0o600)
        except OSError as error:
            assert error.errno in walk.NO_ROOM  # noqa: PT017
            return names
        names.append(name)
        with walk.closing(descriptor):
            try:
                os.write(descriptor, b"x" * size)
            except OSError:
                size //= 2


@pytest.mark.parametrize(("small", "options"), BURSTS, indirect=["small"])
async def test_i4_a_root_that_a_burst_has_filled_empties(small, options, monkeypatch):
    monkeypatch.setattr(handler_module, "FIRST_PURGE_S", 0)
    monkeypatch.setattr(floor, "DIP_MS", 0)
    async with node(small, **options) as first:
        await clean(first, "absent")
        os.sync()
        names = burst(small)[:2_000]
    async with node(small, **options) as restarted:
        results = []
        for number, name in enumerate(names):
            results.append(await clean(restarted, name, token=200 + number, generation=number))
            await asyncio.sleep(0)
        assert {each.verdict for each in results} == {Verdict.DONE}, {each.error for each in results}
        assert not any((small / name).exists() for name in names)
        await eventually(lambda: is_above_floor(small), timeout_s=60)
    promised = {name for name, each in zip(names, results, strict=True) if each.trash_until_s}
    assert set(in_trash(small)) <= promised
    assert ("trash" in options) == any(each.error == removal.NOT_TRASHED for each in results)


def is_above_floor(root):
    disk = os.statvfs(root)
    return disk.f_bavail >= int(0.05 * disk.f_blocks) and disk.f_favail >= 0.05 * disk.f_files
