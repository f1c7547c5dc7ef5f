"""What a block has kept or handed over survives a power failure."""

import asyncio
import errno
import os
import threading
from contextlib import suppress

import pytest

from garbagetruck import Cleanup, InvalidArgument, temp_dir, temp_file, use
from garbagetruck.client.durability import syncing
from garbagetruck.client.temporary.leasing import Leasing
from tests.integration.cleanup.mounting import Mounts
from tests.integration.temporary.support import Node, goes, holders, standing
from tests.support.power import Disk
from tests.support.waiting import eventually, until

CALLS = {
    "keep": lambda thing: thing.keep(),
    "hand_over": lambda thing: thing.hand_over("1h"),
    "keep_as": lambda thing: thing.keep_as(f"{thing}.saved".replace("gt0", "new/")),
}


@pytest.fixture(scope="module")
def disk(tmp_path_factory):
    with Disk.mounted(tmp_path_factory.mktemp("disk")) as mounted:
        yield mounted


@pytest.fixture(scope="module")
def node(tmp_path_factory, disk):
    """Only its root is on the disk."""
    made = Node(tmp_path_factory.mktemp("t").resolve())
    mounts = Mounts(made.folder)
    made.files.mkdir(exist_ok=True)
    try:
        mounts.bind(disk.path, made.files)
        with made.running("--bootstrap") as running:
            yield running
    finally:
        mounts.take_down()


@pytest.fixture
def survivors(node, disk):
    """Returns the contents of the files at or below a path, as a power failure would leave them."""

    def read(path):
        left = disk.after_power_cut() / path.relative_to(node.files)
        return [each.read_text() for each in (left, *left.rglob("*")) if each.is_file()]

    return read


def result_of(thing, call):
    return thing.path.parent / f"{thing.path.name}.saved".replace("gt0", "new/") if call == "keep_as" else thing.path


def test_power_cut_loses_a_file_that_was_only_written(folder, survivors):
    def is_lost():
        """Another test may sync the whole machine at the wrong moment."""
        with temp_file(folder) as file:
            file.path.write_text("result")
            return survivors(file.path) != ["result"]

    until(is_lost)


@pytest.mark.parametrize("call", CALLS)
def test_i21_file_survives_a_power_cut(folder, survivors, call):
    with temp_file(folder / "new") as file:
        file.path.write_text("result")
        CALLS[call](file)
        assert survivors(result_of(file, call)) == ["result"]


@pytest.mark.parametrize("count", [3, syncing.SINGLE_SYNCS_MAX + 1])
@pytest.mark.parametrize("call", CALLS)
async def test_i21_tree_survives_a_power_cut(folder, survivors, call, count):
    async with temp_dir(folder) as work:
        (work / "a/b").mkdir(parents=True)
        os.mkfifo(work / "pipe")
        (work / "dangling").symlink_to("nothing")
        for number in range(count):
            (work / f"a/b/{number}").write_text("result")
        await CALLS[call](work)
        assert survivors(result_of(work, call)) == ["result"] * count


@pytest.mark.parametrize("call", CALLS)
def test_i21_file_that_is_only_used_survives_a_power_cut(folder, survivors, call):
    with temp_file(folder) as made, use(made) as file:
        file.path.write_text("result")
        CALLS[call](file)
        assert survivors(result_of(file, call)) == ["result"]


@pytest.mark.parametrize("call", ["keep", "hand_over"])
def test_i21_all_files_of_a_resource_survive_a_power_cut(admin, folder, survivors, call):
    files = [folder / "picture", folder / "description"]
    admin.acquire(folder.name, ttl=600, cleanup=[Cleanup("file", path=each) for each in files])
    files[0].touch()
    with use(files[0]) as file:
        for each in files:
            each.write_text("result")
        CALLS[call](file)
        assert survivors(folder) == ["result"] * 2


def test_i21_untracked_file_survives_a_power_cut(folder, survivors):
    (folder / "old").write_text("result")
    with use(folder / "old") as file:
        file.keep()
        assert survivors(file.path) == ["result"]


@pytest.mark.parametrize("call", ["keep", "hand_over"])
def test_i21_buffer_of_an_open_file_survives_a_power_cut(folder, survivors, call):
    with temp_file(folder) as file, file.path.open("w") as writing:
        writing.write("result")
        CALLS[call](file)
        assert survivors(file.path) == ["result"]


async def test_i21_keep_without_await_survives_a_power_cut(admin, folder, survivors):
    async with temp_file(folder) as file:
        file.path.write_text("result")
        file.keep().close()
    assert (survivors(file.path), standing(admin, file.path)) == (["result"], "kept")


def test_i21_file_for_a_row_survives_a_power_cut(folder, survivors, monkeypatch):
    find_folder = Leasing.find_folder

    async def find_place(*arguments, **options):
        found = await find_folder(*arguments, **options)
        found.is_held_by_rows = True
        return found

    monkeypatch.setattr(Leasing, "find_folder", find_place)
    with temp_file(folder, grace="1h") as file:
        file.path.write_text("result")
    assert survivors(file.path) == ["result"]


@pytest.mark.parametrize("call", CALLS)
def test_i21_call_whose_sync_fails_keeps_nothing(admin, folder, monkeypatch, call):
    def fail(_descriptor):
        raise OSError(errno.EIO, "Input/output error")

    with temp_file(folder) as file, monkeypatch.context() as patch:
        patch.setattr(os, "fsync", fail)
        with pytest.raises(OSError, match="Input/output error"):
            CALLS[call](file)
        assert len(holders(admin, file)) == 1
    goes(file.path, result_of(file, call))


async def test_i15_slow_sync_blocks_no_loop_and_its_keep_outlasts_a_cancellation(admin, folder, monkeypatch):
    began, may_go_on, fsync = threading.Event(), threading.Event(), os.fsync
    monkeypatch.setattr(os, "fsync", lambda each: (began.set(), may_go_on.wait(), fsync(each)))
    async with temp_file(folder) as file:
        keeping = asyncio.create_task(file.keep())
        try:
            await eventually(began.is_set)
            keeping.cancel()
            with suppress(asyncio.CancelledError):
                await keeping
            assert standing(admin, file.path) != "kept"
        finally:
            may_go_on.set()
    assert standing(admin, file.path) == "kept"


@pytest.mark.parametrize("call", ["keep", "hand_over"])
def test_i21_link_to_a_temporary_file_is_refused_until_that_is_kept(admin, folder, call):
    with temp_file(folder) as target, temp_dir(folder) as work:
        (work / "link").symlink_to(target)
        with pytest.raises(InvalidArgument, match="is a link to or through the temporary"):
            CALLS[call](work)
        assert len(holders(admin, work)) == 1
        target.keep()
        CALLS[call](work)
