"""A place in a root of the `file` handler: the store that a survey gets, and the undo of its deletions (I19)."""

import errno
import itertools
import os
import pickle
import signal
import stat
import subprocess
import sys
import unicodedata
from contextlib import closing, contextmanager
from dataclasses import fields, replace
from types import SimpleNamespace

import pytest

from garbagetruck.base.platforms import O_PATH
from garbagetruck.base.roots import ID_FILE
from garbagetruck.cluster.handlers.file import entries, purging, trash, walk
from garbagetruck.cluster.handlers.file.floor import Floor
from garbagetruck.cluster.handlers.interface import ABSENT, Verdict
from garbagetruck.cluster.handlers.observations import ObserveCall
from garbagetruck.cluster.handlers.references import NotBroughtBackError, PlaceCall
from garbagetruck.survey.errors import SurveyError
from garbagetruck.survey.places.interface import MARK, RECORD
from tests.integration.cleanup.calls import call_of, file_handler
from tests.support.trash import in_trash, throw_away, traces, trash_command, write
from tests.support.users import ANN, BOB, as_user, needs_root, state_of

NUMBERS = itertools.count(100)
PHOTO = "media/2027/a.jpg"


@pytest.fixture
def root(tmp_path):
    write(tmp_path / "root", PHOTO, "a photo")
    return tmp_path / "root"


@pytest.fixture
async def handler(root):
    async with file_handler(root, trash="7d", remove_empty_folders=True) as started:
        await started.identify_stores()
        yield started


def opener(handler, folder="media/"):
    """It is pickled, as for the child process."""
    return pickle.loads(pickle.dumps(handler.describe_place({"root": "root"}, folder)))


def opened(handler, folder="media/"):
    return closing(opener(handler, folder)())


def copies(handler):
    with opened(handler) as store:
        return list(store.list_copies())


async def claim(handler, path=PHOTO, **changes):
    """Return the call for a file that a survey has let go."""
    number = next(NUMBERS)
    identity = await handler.observe({"path": path})
    call = call_of(handler, {"path": path}, token=number, generation=number, identity=identity)
    given = {each.name: getattr(call, each.name) for each in fields(call)}
    return PlaceCall(**given | {"folders_removable": path.count("/") - 1, "needs_undo": True} | changes)


async def delete(handler, path=PHOTO):
    result = await handler.clean(await claim(handler, path))
    assert result.trash_until_s, result


async def erase(handler):
    return await handler.clean(await claim(handler, needs_undo=False, erase=True, is_final=True))


async def bring_back(handler, copy, may_proceed=lambda: True):
    return await handler.bring_back({"path": f"media/{copy.file.path}"}, copy.handle, may_proceed)


def report_free(monkeypatch, blocks=50, inodes=50):
    """Let every disk have so many of a hundred blocks and inodes free."""
    disk = SimpleNamespace(f_frsize=4_096, f_blocks=100, f_bavail=blocks, f_files=100, f_favail=inodes)
    monkeypatch.setattr(os, "fstatvfs", lambda _folder: disk)


def assert_waits(result, remedy):
    assert (result.verdict, result.put_off, result.untouched) == (Verdict.ACCEPTED, True, True)
    assert remedy in result.error


# -- The store is the recorded one -------------------------------------------------------------------------------------


def swap_for_folder(folder):
    folder.rename(folder.with_name("aside"))
    folder.mkdir()


def swap_for_link(folder):
    folder.rename(folder.with_name("aside"))
    folder.symlink_to("aside")


def swap_root(root):
    swap_for_folder(root)
    (root / "media").mkdir()


SWAPS = {
    "the root is another folder": swap_root,
    "has just changed": lambda root: (root / ID_FILE).write_text("f" * 32),
    "symbolic link": lambda root: swap_for_link(root / "media"),
    "there is no folder": lambda root: (root / "media").rename(root / "aside"),
}


@pytest.mark.parametrize("problem", SWAPS)
async def test_i16_a_swap_voids_the_survey_at_any_step(handler, root, tmp_path, problem):
    open_store = opener(handler)
    with closing(open_store()) as store:
        listing = store.list_files()
        next(listing)
        SWAPS[problem](root)
        before = state_of(tmp_path)
        for step in (
            open_store,
            lambda: list(listing),
            lambda: store.write_mark(b"m"),
            lambda: store.write_record(b"r"),
        ):
            with pytest.raises(SurveyError, match=problem):
                step()
    assert state_of(tmp_path) == before


async def test_a_place_that_is_replaced_during_a_survey_gets_no_record(handler, root):
    with opened(handler) as store:
        swap_for_folder(root / "media")
        with pytest.raises(SurveyError, match="replaced by another folder"):
            store.write_record(b"record")
    assert not list(root.rglob(RECORD))


async def test_i16_an_unmounted_disk_is_no_empty_place(root, mounts):
    mounts.memory(root)
    write(root, PHOTO)
    async with file_handler(root, trash="7d") as handler:
        await handler.identify_stores()
        await delete(handler)
        (copy,) = copies(handler)
        mounts.unmount(root)
        with pytest.raises(SurveyError, match="another folder now"):
            opener(handler)()
        with pytest.raises(NotBroughtBackError, match="another folder now"):
            await bring_back(handler, copy)
        with pytest.raises(walk.RootChangedError):
            await handler.probe()
        with pytest.raises(SurveyError, match="lost its marker"):
            opener(handler)()


async def test_a_place_on_another_disk_than_its_root_is_refused(handler, root, mounts):
    mounts.memory(root / "media")
    with pytest.raises(SurveyError, match="mount point"):
        opener(handler)()


# -- The mark and the record -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("folder", ["", "media/"])
async def test_every_user_may_read_the_mark_and_the_record(handler, root, folder):
    umask = os.umask(0o077)
    try:
        with opened(handler, folder) as store:
            assert (store.read_record(), store.read_marks()) == (None, {})
            store.write_mark(b"mark")
            store.write_record(b"record")
            assert (store.read_record(), store.read_marks()) == (b"record", {"": b"mark"})
            assert [each.path for each in store.list_files()] == [PHOTO.removeprefix(folder)]
    finally:
        os.umask(umask)
    assert {stat.S_IMODE((root / folder / each).stat().st_mode) for each in (MARK, RECORD)} == {0o644}


async def test_a_link_or_a_pipe_in_their_stead_counts_as_damaged_and_is_replaced(handler, root, tmp_path):
    (root / "media" / RECORD).symlink_to(write(tmp_path, "outside", "private"))
    os.mkfifo(root / "media" / MARK)
    with opened(handler) as store:
        assert (store.read_record(), store.read_marks()) == (b"", {"": b""})
        store.write_record(b"record")
        store.write_mark(b"mark")
        assert (store.read_record(), store.read_marks()) == (b"record", {"": b"mark"})
    assert (tmp_path / "outside").read_text() == "private"


async def test_marks_are_found_above_and_inside_but_deleted_only_in_the_root(handler, root, tmp_path):
    inside = os.fsdecode(b"media/caf\xe9\n")
    for folder in (tmp_path, root, root / inside, root / "beside"):
        write(folder, MARK, "rival")
    with opened(handler) as store:
        list(store.list_files())
        marks = store.read_marks()
        assert list(marks.values()) == [b"rival"] * 3
        for folder in marks:
            store.delete_mark(folder)
    assert {each.parent for each in tmp_path.rglob(MARK)} == {tmp_path, root / "beside"}


async def test_no_mark_is_reached_through_a_link(handler, root):
    write(root, f"media/2027/{MARK}", "rival")
    with opened(handler) as store:
        list(store.list_files())
        swap_for_link(root / "media/2027")
        assert store.read_marks() == {}
        with pytest.raises(SurveyError, match="symbolic link"):
            store.delete_mark("2027/")
    assert (root / "media/aside" / MARK).exists()


WRITE_RECORD = """
import os, pickle, signal, sys
store = pickle.load(sys.stdin.buffer)()
print(store.read_record(), store.read_marks())
if sys.argv[1] == "killed":
    os.fsync = lambda _: os.kill(os.getpid(), signal.SIGKILL)
store.write_record(sys.argv[1].encode())
"""


def write_in_child(handler, record, wrap=list):
    command = wrap([sys.executable, "-c", WRITE_RECORD, record])
    return subprocess.run(command, input=pickle.dumps(opener(handler)), capture_output=True, check=False, umask=0o077)


async def test_a_kill_leaves_the_old_record_and_the_next_write_no_trace(handler, root):
    with opened(handler) as store:
        store.write_record(b"old")
        assert write_in_child(handler, "killed").returncode == -signal.SIGKILL
        assert (store.read_record(), len(list(root.glob("media/*")))) == (b"old", 3)
        store.write_record(b"new")
    assert {each.name for each in root.glob("media/*")} == {"2027", RECORD}


@needs_root
async def test_nodes_of_two_users_share_the_record(handler, root):
    def write_as(user, record):
        return write_in_child(handler, record, lambda command: as_user(user, command, [(root, root)]))

    root.chmod(0o777)
    (root / "media").chmod(0o777)
    write(root, f"media/{MARK}", "private").chmod(0o600)
    assert write_as(ANN, "first").stdout == b"None {'': b''}\n"
    assert write_as(BOB, "second").stdout == b"b'first' {'': b''}\n"
    (root / "media").chmod(0o755)
    assert f"let user {ANN} read it, and create and replace files".encode() in write_as(ANN, "third").stderr
    assert (root / "media" / RECORD).read_text() == "second"


# -- A deletion ends only in the trash ---------------------------------------------------------------------------------


async def test_without_a_trash_a_deletion_waits(root):
    async with file_handler(root, trash="0s") as handler:
        assert_waits(await handler.clean(await claim(handler)), 'trash = "7d"')
        with opened(handler) as store:
            assert "irreversible = true" in store.find_undo_problem()
    assert (root / PHOTO).exists()


@pytest.mark.parametrize("lacking", ["blocks", "inodes"])
async def test_below_the_floor_a_deletion_waits(root, monkeypatch, lacking):
    async with file_handler(root, trash="7d", free_space_min="5%") as handler:
        with opened(handler) as store:
            report_free(monkeypatch, **{lacking: 4})
            assert_waits(await handler.clean(await claim(handler)), "free_space_min")
            assert "free_space_min" in store.find_undo_problem()
            assert (root / PHOTO).exists()
            report_free(monkeypatch)
            assert store.find_undo_problem() == ""
            await delete(handler)


@pytest.mark.parametrize("floor", ["0", "1KiB"])
async def test_a_trash_without_room_is_not_bypassed(root, monkeypatch, floor):
    def refuse(*_arguments):
        raise OSError(errno.EDQUOT, "Disk quota exceeded")

    async with file_handler(root, trash="7d", free_space_min=floor) as handler:
        report_free(monkeypatch)
        monkeypatch.setattr(trash, "move", refuse)
        assert_waits(await handler.clean(await claim(handler)), "quota")
    assert ((root / PHOTO).exists(), traces(root)) == (True, [])


async def test_a_trash_that_is_not_trusted_is_no_undo(handler, root, tmp_path):
    if (root / trash.TRASH).exists():
        (root / trash.TRASH).rename(tmp_path / "aside")
    (root / trash.TRASH).symlink_to(tmp_path)
    assert (await handler.clean(await claim(handler))).verdict is Verdict.FAILED
    with opened(handler) as store:
        assert "move it away" in store.find_undo_problem()
    assert (root / PHOTO).exists()


async def test_cleanup_now_neither_skips_the_trash_nor_purges_it_afterwards(handler, root):
    call = await claim(handler, erase=True)
    assert (await handler.clean(call)).trash_until_s
    again = replace(call, attempt=2, fencing_token=next(NUMBERS), identity=ABSENT, needs_undo=False)
    assert (await handler.clean(again)).trash_until_s
    assert in_trash(root) == [PHOTO]


async def test_a_deletion_that_began_without_the_trash_is_not_finished_so(root):
    async with file_handler(root) as handler:
        call = await claim(handler, needs_undo=False, still_leading=(root / PHOTO).exists)
        assert "what is left is at" in (await handler.clean(call)).error
        again = replace(call, attempt=2, identity=ABSENT, needs_undo=True, still_leading=lambda: True)
        assert "put back" in (await handler.clean(again)).error
    assert (root / PHOTO).read_text() == "a photo"


async def test_the_floor_purges_other_entries_but_none_of_a_place(handler, root, monkeypatch):
    await delete(handler)
    await throw_away(root, "other")
    clock = SimpleNamespace(now_ms=0)
    monkeypatch.setattr(purging, "monotonic_ms", lambda: clock.now_ms)
    monkeypatch.setattr(purging, "TURN_S_MAX", 60.0)
    report_free(monkeypatch, blocks=0)
    purger = purging.Purger(0, floor=Floor(share=0.05))
    with walk.closing(os.open(root, O_PATH)) as descriptor:
        for clock.now_ms in range(0, 100_000, 10_000):
            purger.run_time_slice(descriptor)
        assert (in_trash(root), purger.space.trash_entries, purger.space.trash_bytes) == ([PHOTO], 1, 7)
        monkeypatch.setattr(purging, "Survey", lambda *_: pytest.fail("the trash is searched without a pause"))
        purger.run_time_slice(descriptor)
        monkeypatch.undo()
        monkeypatch.setattr(purging, "monotonic_ms", lambda: 8 * 86_400_000)
        monkeypatch.setattr(purging, "wall_ms", lambda: 1 << 60)
        monkeypatch.setattr(purging, "TURN_S_MAX", 60.0)
        purger.run_time_slice(descriptor)
    assert in_trash(root) == []


async def test_a_file_that_arrives_just_before_the_rename_stays(handler, root, monkeypatch):
    call = await claim(handler)
    seen = (root / PHOTO).stat()
    move = trash.move

    def upload_and_move(*arguments):
        twin = write(root, "twin", "another")
        os.utime(twin, ns=(seen.st_atime_ns, seen.st_mtime_ns))
        twin.replace(root / PHOTO)
        move(*arguments)

    monkeypatch.setattr(trash, "move", upload_and_move)
    assert "put back" in (await handler.clean(call)).error
    assert ((root / PHOTO).read_text(), traces(root)) == ("another", [])


# -- Coming back -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "path",
    [
        "2027/01/a.jpg",
        unicodedata.normalize("NFD", "é/ü.jpg"),
        "x" * 255,
        "/".join(["é" * 127] * 3),
        "-a %20 '\"\\*\u2028",
    ],
    ids=["folders", "NFD", "long name", "long path", "signs"],
)
async def test_a_file_comes_back_as_the_survey_saw_it(handler, root, path):
    file = write(root, f"media/{path}")
    file.chmod(0o640)
    (root / PHOTO).unlink()
    before = {each: found[:4] for each, found in state_of(root / "media").items()}
    with opened(handler) as store:
        (listed,) = store.list_files()
    observed = await handler.inspect_target(ObserveCall(parameters={"path": f"media/{path}"}, witness=None))
    await delete(handler, f"media/{path}")
    (copy,) = copies(handler)
    assert file.parent.exists() == ("/" not in path)
    assert await bring_back(handler, copy)
    with opened(handler) as store:
        (back,) = store.list_files()
    assert {(each.path, each.size, each.version) for each in (listed, copy.file, back)} == {(path, *observed.sighted)}
    assert {each: found[:4] for each, found in state_of(root / "media").items()} == before
    assert (copies(handler), await bring_back(handler, copy)) == ([], False)


async def test_hard_links_go_and_come_back_one_by_one(handler, root):
    (root / "media/b.jpg").hardlink_to(root / PHOTO)
    for call in [await claim(handler), await claim(handler, "media/b.jpg")]:
        assert (await handler.clean(call)).trash_until_s
    assert [await bring_back(handler, each) for each in copies(handler)] == [True, True]
    assert (root / "media/b.jpg").samefile(root / PHOTO)


async def test_copies_are_the_files_of_the_place_with_the_newest_first(handler, root):
    await delete(handler)
    write(root, PHOTO, "a longer photo")
    await delete(handler)
    write(root, "media/folder/file")
    await throw_away(root, "media/folder", "media-old/a.jpg")
    assert [(each.file.path, each.file.size) for each in copies(handler)] == [("2027/a.jpg", 14), ("2027/a.jpg", 7)]


async def test_nothing_comes_back_over_a_file_that_arrives_at_the_last_moment(handler, root, monkeypatch):
    await delete(handler)
    (copy,) = copies(handler)
    move = entries.move
    monkeypatch.setattr(entries, "move", lambda *given, **how: write(root, PHOTO, "newer") and move(*given, **how))
    assert not await bring_back(handler, copy)
    assert ((root / PHOTO).read_text(), in_trash(root)) == ("newer", [PHOTO])


async def test_nothing_comes_back_without_leave_or_to_another_path_or_through_a_link(handler, root, tmp_path):
    await delete(handler)
    (copy,) = copies(handler)
    assert not await bring_back(handler, copy, lambda: False)
    assert not await handler.bring_back({"path": "media/b.jpg"}, copy.handle, lambda: True)
    assert not await bring_back(handler, copy._replace(handle="../.."))
    assert not list(root.glob("media/*"))
    (root / "media/2027").symlink_to(tmp_path)
    with pytest.raises(NotBroughtBackError, match=r"a\.jpg: .*symbolic link"):
        await bring_back(handler, copy)
    assert in_trash(root) == [PHOTO]


async def test_coming_back_lists_nothing(handler, monkeypatch):
    await delete(handler)
    (copy,) = copies(handler)
    monkeypatch.setattr(trash.Shard, "list_names", lambda _: pytest.fail("the cost would grow with the trash"))
    assert await bring_back(handler, copy)


async def test_i20_nothing_comes_back_after_an_erasure(handler, root):
    await delete(handler)
    (copy,) = copies(handler)
    assert (await erase(handler)).verdict is Verdict.DONE
    assert not await bring_back(handler, copy)
    assert ((root / PHOTO).exists(), traces(root)) == (False, [])


async def test_i20_an_erasure_finds_a_file_that_comes_back_while_it_runs(handler, root, monkeypatch):
    """A deposed leader, which still believes that it leads, is just about to move the file."""
    await delete(handler)
    (copy,) = copies(handler)
    locked = trash.Shard.locked
    returns = []

    @contextmanager
    def bring_back_and_lock(shard):
        monkeypatch.undo()
        with entries.open_root_trash(str(root)) as other:
            returns.append(other.restore_if(other.find_entry(copy.handle), lambda: True))
        with locked(shard):
            yield

    monkeypatch.setattr(trash.Shard, "locked", bring_back_and_lock)
    assert ((await erase(handler)).verdict, returns) == (Verdict.FAILED, [True])
    assert (await erase(handler)).verdict is Verdict.DONE
    assert ((root / PHOTO).exists(), traces(root)) == (False, [])


@needs_root
@pytest.mark.parametrize("inherits_acl", [False, True])
async def test_the_application_can_use_a_folder_that_another_user_has_made_again(root, inherits_acl):
    """Ann's application owns the folders, but is not in the group through which Bob's node deletes."""
    for path, mode in ((root, 0o2770), (root / "media", 0o2770), (root / "media/2027", 0o2770), (root / PHOTO, 0o600)):
        os.chown(path, ANN, BOB)
        path.chmod(mode)
    if inherits_acl:
        acl = "02000000 01000700ffffffff 04000700ffffffff 0800050063000000 10000700ffffffff 20000000ffffffff"
        os.setxattr(root / "media", "system.posix_acl_default", bytes.fromhex(acl))
    script = """
import asyncio, pathlib, sys
from tests.integration.cleanup.calls import clean, file_handler
async def main(root, path):
    async with file_handler(root, trash="7d", remove_empty_folders=True) as handler:
        await clean(handler, path)
        assert not (root / path).parent.exists()
        (copy,) = handler.describe_place({"root": "root"}, "")().list_copies()
        assert await handler.bring_back({"path": path}, copy.handle, lambda: True)
asyncio.run(main(pathlib.Path(sys.argv[1]), sys.argv[2]))
"""
    write(root, "media/other")
    subprocess.run(as_user(BOB, [sys.executable, "-c", script, root, PHOTO], [(root, root)]), check=True)  # noqa: ASYNC221
    use = ["cp", root / PHOTO, root / "media/2027/b.jpg"]
    subprocess.run(as_user(ANN, use, [(root, root)]), check=True)  # noqa: ASYNC221
    assert ((root / PHOTO).stat().st_uid, (root / "media/2027").stat().st_mode & 0o7777) == (ANN, 0o2770)
    kept = bytes.fromhex("0800050063000000") in os.getxattr(root / "media/2027", "system.posix_acl_access")
    assert kept == inherits_acl


# -- The commands ------------------------------------------------------------------------------------------------------


async def test_restore_and_purge_say_what_they_mean_for_a_place(handler, root):
    await delete(handler)
    await throw_away(root, "other")
    assert "row" not in trash_command(root, "restore", "other")[1]
    assert "can no longer come back" in trash_command(root, "purge", PHOTO, "--dry-run")[1]
    assert "after a new undo window" in trash_command(root, "restore", PHOTO)[1]
