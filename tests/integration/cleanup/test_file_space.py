"""How full a root and its trash are, and the floor of free space."""

import asyncio
import errno
import itertools
import os
import shutil
import subprocess
import time
from contextlib import AsyncExitStack
from functools import partial
from types import SimpleNamespace

import pytest
import structlog

from garbagetruck.base.platforms import O_PATH
from garbagetruck.chaos.processes.small_disk import SIZE_BYTES, SmallDisk
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.file import floor, make_file_handler_factory, purging, survey, trash, walk
from garbagetruck.cluster.handlers.file import handler as handler_module
from garbagetruck.cluster.handlers.file.floor import Floor, parse_free_space_minimum
from garbagetruck.cluster.handlers.file.purging import Purger
from garbagetruck.cluster.handlers.settings import HandlerSettingsError
from tests.integration.cleanup.calls import clean, file_handler
from tests.programs import program
from tests.support.trash import in_trash, throw_away, trash_command, write
from tests.support.waiting import eventually

UNIT = 16_384
MIB = 1 << 20
NAMES = [f"{number:02}" for number in range(10)]


class FakeDisk:
    """Holds 20 files of one unit. While `lags` is set, it does not show what is freed."""

    def __init__(self, root, monkeypatch):
        self.root, self.others, self.inodes, self.lags, self.now_ms = root, 0, 1_000, False, 0
        self._used, self.told = 0, {}
        monkeypatch.setattr(os, "fstatvfs", lambda _folder: self.status())
        monkeypatch.setattr(purging, "monotonic_ms", lambda: self.now_ms)
        monkeypatch.setattr(purging, "TURN_S_MAX", 60.0)
        monkeypatch.setattr(purging, "LISTING_SHARE_MAX", 1.0)

    def status(self):
        used = sum(each.lstat().st_size == UNIT and not each.is_dir() for each in self.root.rglob("*"))
        self._used = max(used, self._used if self.lags else 0)
        free, inodes = 20 - self.others - self._used, self.inodes - self._used
        figures = {"f_blocks": 20 * 16, "f_bavail": max(0, free) * 16, "f_files": 1_000, "f_favail": inodes}
        return SimpleNamespace(f_frsize=UNIT // 16, **figures | self.told)

    def turns(self, *purgers, count=8):
        """A second passes before each round. By default, a dip has lasted in the end."""
        for number, purger in enumerate(purgers * count):
            self.now_ms += 0 if number % len(purgers) else 1_000
            with walk.closing(os.open(self.root, O_PATH)) as descriptor:
                purger.run_time_slice(descriptor)
        return in_trash(self.root)

    async def throw_away(self, *paths, **options):
        for path in paths:
            write(self.root, path, "x" * UNIT)
        await throw_away(self.root, *dict.fromkeys(each.partition("/")[0] for each in paths), **options)


@pytest.fixture
def disk(tmp_path, monkeypatch):
    return FakeDisk(tmp_path, monkeypatch)


def keeping_free(units):
    return Purger(0, floor=Floor(size_bytes=units * UNIT))


# -- The option --------------------------------------------------------------------------------------------------------


def test_a_floor_is_read_as_people_type_it():
    sizes = {"20GiB": 20 << 30, "20Gi": 20 << 30, "500 MB": 5 * 10**8, "1.5g": 15 * 10**8, "64kib": 65_536}
    assert {each: parse_free_space_minimum(each).size_bytes for each in sizes} == sizes
    assert [parse_free_space_minimum(each) for each in ("2.5%", "", "0", "0%")] == [
        Floor(share=0.025),
        None,
        None,
        None,
    ]


@pytest.mark.parametrize("written", ["10", "0.1", "100%", "-5%", "5%%", "much", 10, True])
def test_a_wrong_floor_is_refused(written):
    with pytest.raises(HandlerSettingsError) as raised:
        make_file_handler_factory(run_directly)({"roots": ["/srv/a"], "free_space_min": written}, "file")
    assert raised.value.option == "free_space_min"


def test_i16_a_floor_is_no_part_of_the_store():
    made = [
        make_file_handler_factory(run_directly)({"roots": ["/srv/a"], "free_space_min": each}, "f")
        for each in ("", "5%")
    ]
    assert made[0].list_stores() == made[1].list_stores() != ()


# -- Measuring ---------------------------------------------------------------------------------------------------------


async def test_a_root_without_a_trash_tells_its_space(tmp_path, disk, monkeypatch):
    monkeypatch.setattr(handler_module, "FIRST_PURGE_S", 0)
    async with file_handler(tmp_path) as handler:
        assert handler.list_space() == []
        (space,) = await eventually(handler.list_space)
    assert (space.store, space.free_bytes, space.total_bytes) == (tmp_path.name, 20 * UNIT, 20 * UNIT)
    assert (space.floor_bytes, space.trash_entries, space.trash_bytes) == (0, 0, 0)


async def test_the_trash_is_followed_and_a_folder_measured_once(tmp_path, disk, monkeypatch):
    walked, walk_sizes = [], survey.walk_sizes
    monkeypatch.setattr(survey, "walk_sizes", lambda folder: walked.append(folder) or walk_sizes(folder))
    await disk.throw_away("file", "folder/a", "folder/b/c")
    disk.turns(purger := Purger(0))
    assert (purger.space.trash_entries, purger.space.trash_bytes) == (2, 3 * UNIT)
    trash_command(tmp_path, "restore", "file")
    disk.turns(purger, count=1)
    assert (purger.space.trash_entries, purger.space.trash_bytes, len(walked)) == (1, 2 * UNIT, 1)


async def test_a_large_trash_is_measured_in_turns_and_seldom(disk, monkeypatch):
    await disk.throw_away(*(f"folder/{name}" for name in NAMES))
    monkeypatch.setattr(purging, "TURN_S_MAX", 5)
    monkeypatch.setattr(purging, "time", SimpleNamespace(**vars(time) | {"monotonic": itertools.count().__next__}))
    monkeypatch.setattr(survey, "time", SimpleNamespace(thread_time=itertools.count(step=100).__next__))
    disk.turns(purger := Purger(0), count=1)
    assert purger.space.trash_bytes is None
    disk.turns(purger)
    await disk.throw_away("later")
    disk.turns(purger, count=10)
    assert (purger.space.trash_entries, purger.space.trash_bytes) == (1, 10 * UNIT)


async def test_purges_at_their_time_are_counted(disk, monkeypatch):
    await disk.throw_away("file", "folder/a", "folder/b", trash="1s")
    monkeypatch.setattr(purging, "wall_ms", lambda: 1 << 60)
    assert disk.turns(purger := Purger(0)) == []
    assert (purger.space.purged_bytes, purger.take_early_deletions(), purger.space.trash_bytes) == (3 * UNIT, [], 0)


# -- The floor ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("nodes", [1, 3])
async def test_the_oldest_go_until_the_floor_is_met(disk, monkeypatch, nodes):
    monkeypatch.setattr(purging, "OLDEST_MAX", 2)
    await disk.throw_away(*NAMES[:5], trash="30d")
    await disk.throw_away(*NAMES[5:], trash="1h")
    purgers = [keeping_free(10) for _ in range(nodes)]
    assert disk.turns(*purgers) == NAMES
    disk.others = 3
    assert disk.turns(*purgers) == NAMES[3:]
    assert sorted(path for each in purgers for _, path in each.take_early_deletions()) == NAMES[:3]
    assert sum(each.space.purged_bytes for each in purgers) == 3 * UNIT


async def test_i21_only_the_floor_purges_while_cleanups_are_paused(disk, monkeypatch):
    await disk.throw_away(*"abcdefghij", trash="1s")
    disk.now_ms += 86_400_000
    monkeypatch.setattr(purging, "wall_ms", lambda: 2**50)
    purger = keeping_free(5)
    monkeypatch.setattr(purger, "run_time_slice", partial(purger.run_time_slice, may_purge=lambda _: False))
    assert len(disk.turns(purger)) == 10
    disk.others = 8
    assert len(disk.turns(purger)) == 7
    assert disk.turns(keeping_free(5)) == []


async def test_a_long_pause_does_not_delay_the_floor(tmp_path, disk, monkeypatch):
    monkeypatch.setattr(purging, "OLDEST_MAX", 2)
    monkeypatch.setattr(purging, "PAUSE_S_MIN", 3_600)
    await disk.throw_away(*NAMES)
    disk.turns(purger := keeping_free(10))
    trash_command(tmp_path, "purge", *NAMES[:2], "--yes")
    disk.others = 5
    assert disk.turns(purger) == NAMES[5:]


async def test_a_node_finishes_the_folder_that_another_began(tmp_path, disk):
    await disk.throw_away("folder/a", "folder/b", "newer")
    disk.turns(purger := keeping_free(17))
    (folder,) = (each for each in tmp_path.glob(f"{trash.TRASH}/*/*.*") if each.is_dir())
    folder.rename(folder.with_suffix(".purging"))
    disk.others = 1
    assert disk.turns(purger) == ["newer"]


async def test_a_lack_of_inodes_counts(disk):
    await disk.throw_away(*NAMES)
    disk.inodes = 58
    assert disk.turns(keeping_free(1)) == NAMES[2:]


async def test_space_that_shows_late_is_awaited(disk, monkeypatch):
    await disk.throw_away(*NAMES)
    disk.lags, purger = True, keeping_free(12)
    assert disk.turns(purger, count=10) == NAMES[2:]
    disk.lags = False
    assert disk.turns(purger) == NAMES[2:]
    disk.others = 1
    assert disk.turns(purger) == NAMES[3:]


@pytest.mark.parametrize("ends_by", ["time", "filling"])
async def test_space_that_never_shows_is_not_awaited_for_ever(disk, monkeypatch, ends_by):
    await disk.throw_away(*NAMES)
    disk.lags, purger = True, keeping_free(11)
    assert disk.turns(purger) == NAMES[1:]
    if ends_by == "time":
        monkeypatch.setattr(floor, "time", SimpleNamespace(monotonic=lambda: time.monotonic() + floor.LAG_S_MAX))
    else:
        disk.others = 6
    assert disk.turns(purger) == NAMES[2 if ends_by == "time" else 8 :]


async def test_i1_a_floor_out_of_reach_takes_only_the_trash(tmp_path, disk):
    await disk.throw_away("old", "restored")
    trash_command(tmp_path, "restore", "restored")
    write(tmp_path, "in-use", "x" * UNIT)
    assert disk.turns(keeping_free(20)) == []
    assert sorted(each.name for each in tmp_path.glob("[!.]*")) == ["in-use", "restored"]
    assert "purged early" in trash_command(tmp_path, "restore", "old", exits=4)[1]


async def test_a_floor_larger_than_the_disk_only_saves_it_from_filling(disk):
    await disk.throw_away(*NAMES)
    assert disk.turns(purger := keeping_free(20_000)) == NAMES
    assert "larger than the disk" in purger.space.purge_problem
    disk.others = 10
    assert disk.turns(purger) == NAMES[1:]


async def test_a_floor_holds_on_a_disk_that_shrinks(disk):
    await disk.throw_away(*NAMES[:3])
    purger = keeping_free(10)
    assert disk.turns(purger) == NAMES[:3]
    disk.others, disk.told = 15, {"f_blocks": 5 * 16}
    assert (disk.turns(purger), purger.space.purge_problem) == ([], "")


@pytest.mark.parametrize(
    "told",
    [
        {"f_favail": -1},
        {"f_favail": 2**64 - 1},
        {"f_favail": 0, "f_files": 0},
        {"f_favail": 0, "f_files": -1},
        {"f_bavail": 0, "f_blocks": 0},
        {"f_bavail": -1},
        {"f_bavail": 0, "f_blocks": 2**64 - 1},
    ],
    ids=str,
)
async def test_a_figure_that_the_disk_does_not_know_purges_nothing(disk, told):
    await disk.throw_away("42")
    disk.told = told
    purger = keeping_free(5)
    assert disk.turns(purger) == ["42"]
    space = purger.space
    assert (space.total_inodes, space.total_bytes) == ((0, 20 * UNIT) if "f_favail" in told else (1_000, 0))


@pytest.mark.parametrize(
    ("entries", "free", "after_dip", "at_last"),
    [
        pytest.param(8, 9, 8, 5, id="a shallow dip may pass"),
        pytest.param(10, 4, 8, 2, id="half of the floor is kept at once"),
        pytest.param(2, 0, 2, 0, id="a small trash goes only if the disk stays full"),
        pytest.param(2, 7, 2, 0, id="a part of what is missing is worth a purge"),
    ],
)
async def test_a_short_dip_spares_the_trash(disk, entries, free, after_dip, at_last):
    await disk.throw_away(*NAMES[:entries])
    purger = keeping_free(12)
    for _ in range(2):
        disk.others = 20 - entries - free
        assert len(disk.turns(purger, count=4)) == after_dip
        disk.others = 0
        disk.turns(purger, count=1)
    disk.others = 20 - entries - free
    assert len(disk.turns(purger)) == at_last


@pytest.mark.parametrize("path", ["large", "folder/large"])
@pytest.mark.parametrize("kind", ["sparse", "linked"])
async def test_a_file_that_frees_nothing_does_not_cost_the_trash_in_a_dip(tmp_path, disk, kind, path):
    await disk.throw_away(*NAMES[:2])
    large = write(tmp_path, path, "x" * MIB if kind == "linked" else "")
    os.truncate(large, MIB)
    if kind == "linked":
        os.link(large, tmp_path / "in-use")
    await throw_away(tmp_path, path.partition("/")[0])
    disk.others = 18
    assert len(disk.turns(purger := keeping_free(12), count=4)) == 3
    assert purger.space.trash_bytes == 2 * UNIT + (0 if (kind, path) == ("linked", "folder/large") else MIB)


async def test_a_trash_that_would_gain_little_stays_until_the_disk_is_nearly_full(tmp_path, disk):
    await throw_away(tmp_path, "tiny")
    disk.others = 13
    assert disk.turns(purger := keeping_free(12), count=60) == ["tiny"]
    disk.others = 15
    assert disk.turns(purger, count=1) == []


async def test_a_stuck_folder_is_reported_and_passed_over(disk, monkeypatch):
    def refuse_slowly(name, **named):
        if name in (b"a", b"b"):
            now_s[0] += 2 * purging.TURN_S_MAX
            raise OSError(errno.EACCES, "Permission denied")
        unlink(name, **named)

    unlink, now_s = os.unlink, [0.0]
    await disk.throw_away("stuck/a", "stuck/b", "older", "newer")
    monkeypatch.setattr(os, "unlink", refuse_slowly)
    monkeypatch.setattr(purging, "time", SimpleNamespace(**vars(time) | {"monotonic": lambda: now_s[0]}))
    assert disk.turns(purger := keeping_free(17), count=12) == ["newer", "stuck"]
    assert purger.space.purges_failed
    assert "Permission denied" in purger.space.purge_problem


async def test_each_early_purge_is_logged(tmp_path, disk, monkeypatch):
    monkeypatch.setattr(handler_module, "FIRST_PURGE_S", 0)
    monkeypatch.setattr(floor, "DIP_MS", 0)
    await disk.throw_away(*NAMES)
    with structlog.testing.capture_logs() as lines:
        async with file_handler(tmp_path, free_space_min="60%") as handler:
            await eventually(lambda: lines)
            (space,) = handler.list_space()
    assert [(each["event"], each["path"]) for each in lines] == [("trash_purged_early", each) for each in NAMES[:2]]
    assert (space.free_bytes, space.floor_bytes, space.purged_early) == (12 * UNIT, 12 * UNIT, 2)
    assert space.purged_early_wall_ms == pytest.approx(time.time() * 1_000, abs=60_000)


@pytest.mark.long
@pytest.mark.parametrize("has_floor", [True, False])
async def test_only_a_floor_keeps_a_fake_disk_from_filling(tmp_path, disk, has_floor):
    purger, free = keeping_free(5) if has_floor else Purger(0), []
    for number in range(25):
        await disk.throw_away(f"{number:02}")
        free.append(disk.status().f_bavail // 16)
        disk.turns(purger, count=1)
    assert min(free) == (2 if has_floor else 0)
    trash_command(tmp_path, "restore", *map(str, range(10, 25)))


# -- Real disks --------------------------------------------------------------------------------------------------------


@pytest.fixture
def small(tmp_path):
    disk = SmallDisk(tmp_path)
    if reason := disk.unavailable_reason():
        pytest.skip(reason)
    disk.mount()
    yield disk
    disk.unmount()


def run(name, *arguments):
    subprocess.run([program(name), *arguments], check=True, capture_output=True)


async def start_nodes(stack, root, count, free_space_min):
    options = {"roots": [str(root)], "trash": "7d", "directories": True, "free_space_min": free_space_min}
    nodes = [make_file_handler_factory(asyncio.to_thread)(options, "file") for _ in range(count)]
    for node in nodes:
        await node.start()
        stack.push_async_callback(node.stop)
    return nodes


async def upload(leader, root, count, size=MIB):
    """Ten a second. Every other one is a folder."""
    for number in range(count):
        write(root, f"{number:03}/data" if number % 2 else f"{number:03}", "x" * size)
        result = await clean(leader, f"{number:03}", token=100 + number, generation=number)
        if result.error:
            raise OSError(result.error)
        await asyncio.sleep(0.1)


@pytest.mark.long
@pytest.mark.parametrize("scarce", ["bytes", "inodes"])
async def test_with_a_floor_a_small_disk_never_fills(small, scarce):
    if scarce == "inodes":
        run("mount", "-o", "remount,nr_inodes=2000", small.path)
        for number in range(1_500):
            write(small.path, f"in-use/{number}", "")
    async with AsyncExitStack() as stack:
        nodes = await start_nodes(stack, small.path, 3, "16MiB")
        await upload(nodes[0], small.path, 150, MIB if scarce == "bytes" else 1)
        await eventually(lambda: shutil.disk_usage(small.path).free >= 16 * MIB)
    left, spaces = in_trash(small.path), [space for node in nodes for space in node.list_space()]
    assert 28 <= len(left) < 150
    assert left == [f"{number:03}" for number in range(150 - len(left), 150)]
    assert [each.purge_problem for each in spaces] == [""] * 3
    trash_command(small.path, "restore", "--all")
    assert (small.path / "149/data").read_text() == "x" * (MIB if scarce == "bytes" else 1)


@pytest.mark.long
async def test_a_small_disk_fills_without_a_floor_and_recovers_with_one(small):
    async with AsyncExitStack() as stack:
        (leader,) = await start_nodes(stack, small.path, 1, "")
        with pytest.raises(OSError, match="No space left"):
            await upload(leader, small.path, 150)
        small.fill_free_space()
        await start_nodes(stack, small.path, 1, "25%")
        await eventually(lambda: shutil.disk_usage(small.path).free >= SIZE_BYTES / 4)
    assert len(in_trash(small.path)) >= 30


@pytest.mark.long
@pytest.mark.parametrize("kind", ["btrfs", "xfs"])
async def test_a_disk_that_frees_late_keeps_its_newest_entries(small, kind, monkeypatch):
    monkeypatch.setattr(floor, "DIP_MS", 0)
    image = small.path.with_name("image")
    run("truncate", "-s", "320M", image)
    run(f"mkfs.{kind}", image)
    small.unmount()
    try:
        run("mount", "-o", "loop", image, small.path)
    except subprocess.CalledProcessError:
        pytest.skip(f"this kernel cannot mount {kind}")
    for name in NAMES:
        write(small.path, name, "x" * 4 * MIB)
    await throw_away(small.path, *NAMES)
    run("sync", "-f", small.path)
    purger = Purger(0, floor=Floor(size_bytes=shutil.disk_usage(small.path).free + 6 * MIB))
    with walk.closing(os.open(small.path, O_PATH)) as descriptor:
        for _ in range(20):
            purger.run_time_slice(descriptor)
    assert in_trash(small.path) == NAMES[2:]
