"""The `file` handler with a trash: moving, retries, fences and the purge."""

import asyncio
import contextlib
import errno
import os
import shutil
import stat
import tempfile
import threading
import time
from dataclasses import replace
from pathlib import Path

import pytest
import structlog

from garbagetruck.base.platforms import O_PATH
from garbagetruck.cli.processes.worker_files import start_file_cleaner
from garbagetruck.client import Task
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.file import handler as handler_module
from garbagetruck.cluster.handlers.file import make_file_handler_factory, purging, removal, trash, walk
from garbagetruck.cluster.handlers.file.entries import TrashError, open_root_trash
from garbagetruck.cluster.handlers.file.purging import Purger
from garbagetruck.cluster.handlers.file.worker_root import HostRoot
from garbagetruck.cluster.handlers.interface import CleanupResult, Keep, Verdict
from garbagetruck.cluster.handlers.settings import HandlerSettingsError
from garbagetruck.v1 import worker_pb2
from tests.integration.cleanup.calls import DELETED, call_of, clean, descriptors_in, file_handler
from tests.integration.cleanup.processes import NODE, STRANGER, Crash, as_user, crash_after
from tests.support.trash import in_trash, throw_away, traces, trash_command, write
from tests.support.waiting import eventually

DAY_MS = 86_400_000
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as other users")


@pytest.fixture
def root(tmp_path):
    (tmp_path / "root").mkdir()
    return tmp_path / "root"


@pytest.fixture
async def leader(root):
    async with file_handler(root, trash="7d", directories=True, remove_empty_folders=True) as handler:
        yield handler


def attempt_directly(root, call, *, trash_ms=7 * DAY_MS):
    """One attempt without an event loop, which would not survive a `Crash`."""
    place = removal.Place(walk.Root("root", str(root), str(root)), call.parameters["path"])
    fence, identity = removal.Fence(str(root), call.cluster_id), walk.read_root_device_and_inode(str(root))
    batch = removal.HopState(walk.Folders(place.root, identity))
    with contextlib.ExitStack() as stack, contextlib.closing(fence), batch:
        stack.callback(batch.free_disk_blocks)
        options = {"directories": True, "remove_empty_folders": True}
        return removal.Removal(place, identity[0], fence, call, Purger(trash_ms), **options).remove(batch)


async def call_for(handler, path, **changes):
    identity = await handler.observe({"path": path})
    return replace(call_of(handler, {"path": path}, identity=identity), **changes)


# -- Moving ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "days", "has_floor"),
    [({}, 7, True), ({"free_space_min": "0"}, 7, False), ({"trash": "30d"}, 30, False), ({"trash": "0s"}, 0, False)],
)
async def test_i21_a_root_has_a_trash_with_a_floor_by_default(root, monkeypatch, options, days, has_floor):
    monkeypatch.setattr(handler_module, "FIRST_PURGE_S", 0)
    write(root, "42")
    async with file_handler(root, **{"trash": "", **options}) as handler:
        result = await clean(handler, "42")
        await eventually(handler.list_space)
        assert (handler.list_space()[0].floor_bytes > 0) == has_floor
    assert round(((result.trash_until_s or time.time()) - time.time()) / 86_400) == days


async def test_i21_a_disk_without_room_for_the_trash_is_logged_at_the_start(root, monkeypatch):
    monkeypatch.setattr(handler_module, "FIRST_PURGE_S", 0)
    with structlog.testing.capture_logs() as log:
        async with file_handler(root, trash="", free_space_min="99.999%"):
            await eventually(lambda: any(each["event"] == "trash_has_no_room" for each in log))


def test_i21_a_root_in_which_only_the_trash_fails_is_refused(root, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))

    monkeypatch.setattr(trash, "move", refuse)
    make = make_file_handler_factory(run_directly)
    (problem,) = make({"roots": [str(root)]}, "file").check()
    assert 'trash = "0s"' in problem
    assert make({"roots": [str(root)], "trash": "0s"}, "file").check() == []


async def test_file_moves_to_private_trash(root, leader):
    write(root, "a/b/42")
    result = await clean(leader, "a/b/42")
    assert result.verdict is Verdict.DONE
    assert result.trash_until_s == pytest.approx(time.time() + 7 * 86_400, abs=60)
    assert not (root / "a").exists()
    assert in_trash(root) == ["a/b/42"]
    assert stat.S_IMODE((root / trash.TRASH).stat().st_mode) == 0o700
    assert descriptors_in(root) == 1, "only the root's lock stays open"


@pytest.mark.parametrize("options", [{"trash": "0"}, {"trash": "0s"}])
async def test_the_trash_can_be_turned_off(root, options):
    write(root, "42")
    async with file_handler(root, **options) as handler:
        assert await clean(handler, "42") == DELETED
    assert not (root / trash.TRASH).exists()


@pytest.mark.parametrize("period", ["7", "a week", "10ms", "4000d", 7, True])
def test_a_wrong_period_is_refused(period):
    with pytest.raises(HandlerSettingsError) as raised:
        make_file_handler_factory(run_directly)({"roots": ["/srv/a"], "trash": period}, "file")
    assert raised.value.option == "trash"


async def test_missing_file_is_already_gone(root, leader):
    assert await clean(leader, "42") == CleanupResult.already_gone()
    assert traces(root) == []


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EXDEV])
async def test_file_stays_if_move_fails(root, leader, monkeypatch, number):
    def refuse(*_arguments, **_named):
        raise OSError(number, os.strerror(number))

    target = write(root, "42")
    monkeypatch.setattr(trash, "rename_no_replace", refuse)
    result = await clean(leader, "42")
    assert (result.verdict, result.retryable, result.untouched) == (Verdict.FAILED, True, True)
    assert ("set `free_space_min" in result.error) == (number == errno.ENOSPC)
    assert target.exists()
    assert traces(root) == []


async def test_a_path_too_long_for_a_link_gets_a_synced_note(root, leader, monkeypatch):
    def refuse(*_arguments, **_named):
        raise OSError(errno.ENAMETOOLONG, "as on XFS")

    write(root, "42")
    synced = []
    monkeypatch.setattr(os, "symlink", refuse)
    monkeypatch.setattr(os, "fsync", lambda _file: synced.append((root / "42").exists()))
    await clean(leader, "42")
    assert synced == [True]
    assert in_trash(root) == ["42"]


async def test_an_erasure_bypasses_the_trash(root, leader):
    write(root, "42")
    assert await leader.clean(await call_for(leader, "42", erase=True)) == DELETED
    assert not (root / "42").exists()
    assert traces(root) == []


# -- Fences ------------------------------------------------------------------------------------------------------------


async def test_i5_an_overtaken_attempt_moves_nothing(root, leader):
    await clean(leader, "42", token=200)
    target = write(root, "42")
    assert "overtaken" in (await clean(leader, "42", token=100)).error
    assert target.exists()


async def test_i1_a_changed_or_stamped_file_is_not_moved(root, leader):
    target = write(root, "42")
    assert "changed" in (await leader.clean(await call_for(leader, "42", identity="another"))).error
    os.setxattr(target, removal.STAMP, b"500")
    assert "has fencing token" in (await clean(leader, "42")).error
    assert target.exists()


@pytest.mark.parametrize("crashes", [False, True])
async def test_i1_file_replaced_before_move_is_put_back(root, leader, monkeypatch, crashes):
    target, move = write(root, "42"), trash.move

    def replace_and_move(*arguments):
        write(root, "other", "not leased").replace(target)
        move(*arguments)
        if crashes:
            raise Crash

    call = await call_for(leader, "42")
    with monkeypatch.context() as patch, contextlib.suppress(Crash):
        patch.setattr(trash, "move", replace_and_move)
        result = attempt_directly(root, call)
    if crashes:
        assert not target.exists()
        result = await clean(leader, "42", token=101, attempt=2)
    assert "put back" in result.error
    assert target.read_text() == "not leased"
    assert traces(root) == []


@pytest.mark.parametrize("plant", ["link", "file", pytest.param("folder", marks=needs_root)])
async def test_untrusted_trash_folder_is_not_used(root, leader, tmp_path, plant):
    planted, target = root / trash.TRASH, write(root, "42")
    if plant == "link":
        planted.symlink_to(tmp_path)
    elif plant == "file":
        planted.touch()
    else:
        planted.mkdir()
        os.chown(planted, STRANGER, STRANGER)
    result = await clean(leader, "42")
    assert (result.verdict, result.untouched, result.of_target) == (Verdict.FAILED, True, False)
    assert target.exists()
    for message in (result.error, *leader.check(), trash_command(root, "restore", "--all", exits=1)[1]):
        assert "is not used as a trash" in message
    assert len(leader.check()) == 1
    async with file_handler(root) as without_trash:
        assert await clean(without_trash, "42", token=101) == DELETED


async def test_trash_mode_is_reset_to_private(root):
    await throw_away(root, "a")
    (root / trash.TRASH).chmod(0o2770)
    await throw_away(root, "b")
    assert stat.S_IMODE((root / trash.TRASH).stat().st_mode) == 0o700


# -- Retries -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("options", [{"trash": "1h"}, {}])
@pytest.mark.parametrize("path", ["42", "a/42"])
async def test_i13_retry_reports_original_trash_expiry(root, leader, options, path):
    write(root, path)
    first = await clean(leader, path)
    async with file_handler(root, **options) as successor:
        assert await clean(successor, path, token=101, attempt=2) == first


async def test_a_retry_spares_a_new_file_at_the_path(root, leader):
    write(root, "42")
    first = await clean(leader, "42")
    write(root, "42", "new")
    assert await clean(leader, "42", token=101, attempt=2) == first
    assert (root / "42").read_text() == "new"


@pytest.mark.parametrize("erase", [False, True])
async def test_a_retry_keeps_what_was_restored(root, leader, erase):
    write(root, "a/42")
    await clean(leader, "a/42")
    trash_command(root, "restore", "a/42")
    with pytest.raises(Keep, match="restored"):
        await leader.clean(await call_for(leader, "a/42", fencing_token=101, erase=erase))
    assert (root / "a/42").exists()
    assert (await clean(leader, "a/42", token=102, generation=8)).trash_until_s, "a new lease is cleaned again"


@pytest.mark.parametrize("path", ["a/b/42", "a/b"])
async def test_erasure_purges_entry_of_earlier_attempt(root, leader, path):
    write(root, "a/b/42")
    await clean(leader, path)
    assert await leader.clean(await call_for(leader, path, fencing_token=101, erase=True)) == DELETED
    assert traces(root) == []


async def test_a_crash_at_any_step_of_the_move_loses_nothing(root, leader):
    for steps in range(20):
        shutil.rmtree(root / trash.TRASH, ignore_errors=True)
        target = write(root, "a/42")
        call = await call_for(leader, "a/42")
        with crash_after(steps) as left:
            attempt_directly(root, call)
        assert in_trash(root) == ([] if target.exists() else ["a/42"])
        assert (await clean(leader, "a/42", attempt=2)).trash_until_s
        assert (in_trash(root), target.parent.exists()) == (["a/42"], False)
        if left[0] >= 0:
            break
    assert 4 < steps < 19


async def test_a_crash_at_any_step_of_a_restore_loses_nothing(root, leader):
    for steps in range(20):
        write(root, "a/b/42").parent.chmod(0o751)
        await clean(leader, "a/b/42", generation=steps)
        with open_root_trash(str(root)) as opened, crash_after(steps) as left:
            opened.restore(*opened.entries())
        if left[0] < 0:
            assert (await clean(leader, "a/b/42", generation=steps)).trash_until_s
            trash_command(root, "restore", "--all")
        with pytest.raises(Keep):
            await clean(leader, "a/b/42", generation=steps)
        assert stat.S_IMODE((root / "a/b").stat().st_mode) == 0o751
        assert list(root.rglob(".garbagetruck-new-*")) == []
        if left[0] >= 0:
            break
    assert 4 < steps < 19


# -- Purging -----------------------------------------------------------------------------------------------------------


class Clocks:
    def __init__(self, monkeypatch):
        self.wall_ms, self.monotonic_ms = time.time_ns() // 1_000_000, 0
        monkeypatch.setattr(purging, "monotonic_ms", lambda: self.monotonic_ms)
        for module in (purging, removal):
            monkeypatch.setattr(module, "wall_ms", lambda: self.wall_ms)

    def advance(self, days):
        self.wall_ms += round(days * DAY_MS)
        self.monotonic_ms += round(days * DAY_MS)


@pytest.fixture
def clocks(monkeypatch):
    return Clocks(monkeypatch)


def turn(purger, root):
    with walk.closing(os.open(root, O_PATH)) as descriptor:
        return purger.run_time_slice(descriptor)


def run(purger, root):
    """Finish a pass, and return what is left."""
    while turn(purger, root) == purging.TURN_S_MAX:
        pass
    return in_trash(root)


def started(root, period_ms=0):
    turn(purger := Purger(period_ms), root)
    return purger


@pytest.mark.parametrize("period_ms", [0, 1_000, 30 * DAY_MS])
async def test_an_entry_is_purged_at_its_own_time(root, clocks, period_ms):
    write(root, "folder/below/42")
    await throw_away(root, "file", "folder")
    await throw_away(root, "later", trash="8d")
    purger = started(root, period_ms)
    clocks.advance(6.99)
    assert run(purger, root) == ["file", "folder", "later"]
    clocks.advance(0.02)
    assert run(purger, root) == ["later"]
    clocks.advance(1)
    run(purger, root)
    assert traces(root) == []


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_clock_that_jumps_ahead_purges_nothing_early(root, clocks, restarts):
    await throw_away(root, "42")
    purger = started(root)
    clocks.advance(3)
    run(purger, root)
    clocks.wall_ms += 365 * DAY_MS
    if restarts:
        clocks.monotonic_ms = 99 * DAY_MS  # another machine's
        purger = started(root)
    clocks.advance(3.9)
    assert run(purger, root) == ["42"]
    clocks.advance(0.2)
    assert run(purger, root) == []


async def test_slow_clock_at_move_does_not_shorten_period(root, clocks):
    clocks.wall_ms -= 30 * DAY_MS
    await throw_away(root, "42")
    clocks.wall_ms += 30 * DAY_MS
    assert run(Purger(0), root) == ["42"]


async def test_fast_monotonic_clock_purges_nothing_early(root, clocks):
    await throw_away(root, "42")
    purger = started(root)
    clocks.monotonic_ms += 8 * DAY_MS
    assert run(purger, root) == ["42"]


async def test_several_nodes_do_not_speed_the_clock_up(root, clocks):
    await throw_away(root, "42")
    purgers = [started(root) for _ in range(3)]
    for _ in range(6):
        clocks.advance(1)
        clocks.wall_ms += 9 * DAY_MS
        assert [run(each, root) for each in purgers] == [["42"]] * 3


async def test_restore_marker_outlives_trash_period(root, clocks):
    await throw_away(root, "42")
    trash_command(root, "restore", "42")
    purger = started(root)
    clocks.advance(36)
    run(purger, root)
    assert len(traces(root)) == 1
    clocks.advance(2)
    run(purger, root)
    assert traces(root) == []
    assert (root / "42").exists()


async def test_crashed_purge_is_finished_never_restored(root, clocks):
    for steps in range(20):
        write(root, "folder/a"), write(root, "folder/b/c")
        await throw_away(root, "folder")
        purger = started(root)
        clocks.advance(8)
        with crash_after(steps) as left:
            run(purger, root)
        if steps:
            trash_command(root, "restore", "--all", exits=1 if in_trash(root) else 4)
            assert not (root / "folder").exists()
        run(Purger(0), root)
        assert traces(root) == []
        if left[0] >= 0:
            break
    assert 4 < steps < 19


async def test_a_large_folder_is_purged_in_turns(root, clocks, monkeypatch):
    for number in range(30):
        write(root, f"folder/{number}")
    await throw_away(root, "folder")
    purger, unlink, now_s = started(root), os.unlink, [0.0]

    def slowly(*arguments, **named):
        now_s[0] += purging.TURN_S_MAX / 9.5
        unlink(*arguments, **named)

    clocks.advance(8)
    with monkeypatch.context() as patch:
        patch.setattr(os, "unlink", slowly)
        patch.setattr(time, "monotonic", lambda: now_s[0])
        turn(purger, root)
    assert len(list(root.glob(f"{trash.TRASH}/*/*.purging/*"))) == 20
    assert run(purger, root) == []


async def test_restore_racing_purges_is_all_or_nothing(root, clocks):
    names = [f"folder-{number}" for number in range(30)]
    for name in names:
        write(root, f"{name}/a"), write(root, f"{name}/b/c")
    await throw_away(root, *names)
    purgers, restored = [started(root), started(root)], []
    threads = [threading.Thread(target=run, args=(each, root)) for each in purgers]
    clocks.advance(8)
    with open_root_trash(str(root)) as opened:
        first, *middle, _ = opened.entries()
        opened.restore(first)
        for thread in threads:
            thread.start()
        for entry in middle:
            with contextlib.suppress(TrashError):
                opened.restore(entry)
                restored.append(entry.path)
    for thread in threads:
        thread.join()
    assert {each.name for each in root.glob("folder-*")} == {first.path, *restored}
    assert all((each / "a").exists() and (each / "b/c").exists() for each in root.glob("folder-*"))
    assert run(Purger(0), root) == []


async def test_purge_runs_and_logs_without_trash_option(root, clocks, monkeypatch):
    def refuse(*_arguments, **_keywords):
        raise OSError(errno.EACCES, "cannot remove 'a': Permission denied")

    write(root, "folder/a")
    await throw_away(root, "42", "folder")
    purger = started(root)
    clocks.advance(8)
    with walk.closing(os.open(root, O_PATH)) as descriptor, trash.open_trash(descriptor) as opened:
        purger.clock.synchronize(opened)
    monkeypatch.setattr(handler_module, "FIRST_PURGE_S", 0)
    monkeypatch.setattr(trash, "empty_tree", refuse)
    with structlog.testing.capture_logs() as lines:
        async with file_handler(root), asyncio.timeout(30):
            while not lines or "42" in in_trash(root):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
    assert (lines[0]["event"], "Permission denied" in lines[0]["problem"]) == ("trash_not_purged", True)
    assert trash_command(root, "list")[0]["entries"][0]["partly_purged"]


# -- Workers -----------------------------------------------------------------------------------------------------------


async def test_a_worker_answers_trashed_kept_and_erased(root, monkeypatch):
    async def answer(generation, **fields):
        task = Task(path="42", idempotency_key=f"{generation:032x}", clock=lambda: 30.0, **fields)
        task.identity = await cleaner.observe(task)
        await cleaner.clean(task)
        return task.answer

    monkeypatch.setattr(structlog, "configure", lambda **_settings: None)
    (host := HostRoot(str(root), "scratch")).open()
    write(root, "42")
    async with start_file_cleaner(host, "scratch", DAY_MS) as cleaner:
        assert (await answer(1)).trash_until_wall_ms == pytest.approx(time.time() * 1_000 + DAY_MS, abs=60_000)
        trash_command(root, "restore", "42")
        assert (await answer(1)).outcome == worker_pb2.TASK_OUTCOME_KEEP
        assert await answer(2, erase=True) is None
    assert (in_trash(root), (root / "42").exists()) == ([], False)


# -- Users -------------------------------------------------------------------------------------------------------------


@pytest.fixture
def public_root():
    """Other users cannot reach `tmp_path`."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o777)
        yield Path(folder)


@needs_root
@pytest.mark.parametrize("closed", ["", "/*"], ids=["trash", "shard"])
async def test_i13_erasure_from_unreadable_trash_fails(public_root, closed):
    with as_user(NODE):
        write(public_root, "42")
        async with file_handler(public_root, trash="7d") as leader:
            await clean(leader, "42")
            erasure = await call_for(leader, "42", fencing_token=101, erase=True)
            for each in filter(Path.is_dir, public_root.glob(trash.TRASH + closed)):
                each.chmod(0)
            assert (await leader.clean(erasure)).verdict is Verdict.FAILED


@needs_root
async def test_i21_the_default_trash_shows_another_user_nothing(public_root):
    before = os.umask(0)
    try:
        with as_user(NODE):
            write(public_root, "private/42").parent.chmod(0o700)
            await throw_away(public_root, "private/42", trash="")
    finally:
        os.umask(before)
    note, entry = traces(public_root)
    with as_user(STRANGER):
        for look in (entry.read_text, note.readlink, entry.parent.iterdir, (public_root / trash.TRASH).iterdir):
            with pytest.raises(PermissionError):
                look()


@needs_root
async def test_restore_as_root_preserves_ownership(public_root):
    root = public_root
    target = write(root, "a/42")
    for each, mode in ((target, 0o640), (target.parent, 0o2777)):
        os.chown(each, STRANGER, STRANGER)
        each.chmod(mode)
    with as_user(NODE):
        await throw_away(root, "a/42", remove_empty_folders=True)
    with as_user(STRANGER), pytest.raises(TrashError, match="as that user, or as root"):
        in_trash(root)
    assert not target.parent.exists()
    trash_command(root, "restore", "a")
    found = [each.stat() for each in (target, target.parent)]
    assert [(each.st_uid, each.st_gid, stat.S_IMODE(each.st_mode)) for each in found] == [
        (STRANGER, STRANGER, 0o640),
        (STRANGER, STRANGER, 0o2777),
    ]
    assert {each.lstat().st_uid for each in (root / trash.TRASH).rglob("*")} == {NODE}


@needs_root
async def test_read_only_folder_is_trashed_and_restored(public_root):
    root = public_root
    with as_user(NODE):
        write(root, "cache/a").parent.chmod(0o555)
        await throw_away(root, "cache")
        with open_root_trash(str(root)) as opened:
            opened.restore(*opened.entries())
    assert stat.S_IMODE((root / "cache").stat().st_mode) == 0o555
