"""`keep_as`: the name always has the old or the new content, and nothing else is left."""

import os
import stat
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from subprocess import run

import pytest

import garbagetruck
from garbagetruck import Cleanup, InvalidArgument, take_over, temp_dir, temp_file, use
from garbagetruck.client import Limits
from garbagetruck.client.temporary import results
from garbagetruck.client.temporary.leasing import Leasing
from tests.integration.cleanup.mounting import Mounts
from tests.integration.temporary.support import contents, goes, standing
from tests.support.waiting import until


@pytest.fixture
def folder(node, request):
    (made := node.files / request.node.name).mkdir()
    return made


@pytest.fixture
def umask():
    before = os.umask(0o027)
    yield
    os.umask(before)


def mode_of(path):
    return stat.S_IMODE(path.stat().st_mode)


@pytest.mark.long
def test_a_read_only_volume_is_named_as_such(tmp_path):
    mounts = Mounts(tmp_path)
    mounts.memory(tmp_path, "ro")
    try:
        with pytest.raises(OSError, match="Read-only file system"):
            results.check_destination(tmp_path / "result", tmp_path / "name", is_folder=False)
    finally:
        mounts.take_down()


def test_i14_own_file_is_renamed_kept_and_can_be_erased(admin, folder):
    with temp_file(folder) as file:
        file.path.write_text("new")
        inode = file.path.stat().st_ino
        file.keep_as(path := folder / "avatars/7.jpg")
        file.keep_as(path)
        for later in (file.keep, lambda: file.hand_over("1h"), lambda: file.keep_as(folder / "other")):
            with pytest.raises(InvalidArgument, match="has renamed"):
                later()
    assert (path.stat().st_ino, contents(folder), standing(admin, path)) == (inode, [path.parent, path], "kept")
    admin.release(admin.acquire(str(path), ttl=600, cleanup=Cleanup("file", path=path), unkeep=True))
    goes(path)


@pytest.mark.usefixtures("umask")
@pytest.mark.parametrize("is_copied", [False, True])
@pytest.mark.parametrize(
    ("old", "given", "expected"), [(None, None, 0o640), (0o604, None, 0o604), (0o604, 0o666, 0o666)]
)
def test_mode_is_given_or_replaced_or_the_umasks(folder, is_copied, old, given, expected):
    path = folder / "result"
    if old:
        path.touch()
        path.chmod(old)
    with temp_file() as file:
        if is_copied:
            file.hand_over("1s")
        file.keep_as(path, mode=given)
        assert (mode_of(path), file.path.exists()) == (expected, is_copied)


@pytest.mark.parametrize("claim", ["use", "hold", "keep"])
def test_i1_what_another_claims_stays_where_it_is(admin, folder, claim):
    with temp_file() as file, use(file if claim == "use" else Path(__file__)):
        if claim == "hold":
            admin.resources.hold(str(file), reason="test")
        elif claim == "keep":
            file.keep()
        file.keep_as(folder / "copy")
        assert file.path.exists()


def test_i1_use_takes_nothing_out_of_its_grace(folder):
    with temp_file(grace="1h") as file, temp_dir(grace="1h") as work:
        pass
    with use(file) as read, use(work) as listed:
        read.keep_as(folder / "export")
        with pytest.raises(InvalidArgument, match="another block has made"):
            listed.keep_as(folder / "site")
    assert [file.path.exists(), work.path.exists()] == [True, True]


def test_i12_queue_that_fills_a_quota_drains(node, admin, folder):
    admin.namespaces.set("full", limits=Limits(resources_max=1, leases_max=2))
    with node.client(namespace="full") as truck:
        with truck.temp_file() as upload:
            ticket = upload.hand_over("1h")
        with truck.use(ticket) as got:
            with pytest.raises(garbagetruck.QuotaExceeded), truck.temp_file():
                pytest.fail("the block ran")
            got.keep_as(folder / "7.jpg")
    assert contents(folder) == [folder / "7.jpg"]


def test_rest_that_is_written_after_a_rename_is_refused(folder):
    with temp_file() as file:
        file.path.write_text("head")
        file.keep_as(folder / "log")
        file.path.write_text("tail")
        with pytest.raises(InvalidArgument, match="make a new one"):
            file.keep_as(folder / "log")
    assert (folder / "log").read_text() == "head"


@pytest.mark.parametrize("is_copied", [False, True])
def test_file_that_is_still_written_is_refused(folder, is_copied):
    with temp_file() as file, file.path.open("w") as writing, file.path.open():
        if is_copied:
            file.hand_over("1s")
        writing.write("buffered")
        with pytest.raises(InvalidArgument, match="close it first"):
            file.keep_as(folder / "result")
        writing.close()
        file.keep_as(folder / "result")
    assert (folder / "result").read_text() == "buffered"
    with use(folder):  # the copy's resource does not lie in it
        pass


def test_folder_that_would_not_be_whole_is_refused(folder):
    with temp_file() as source, temp_dir() as work:
        (work / "deep").mkdir()
        with (work / "deep/log").open("w"), pytest.raises(InvalidArgument, match="deep/log is still open"):
            work.keep_as(folder / "result")
        for end in (source.path, work / "deep/log", f"../../{source.path.name}"):
            (work / "deep/link").symlink_to(end)
            with pytest.raises(InvalidArgument, match="deep/link is a link to"):
                work.keep_as(folder / "result")
            (work / "deep/link").unlink()
        (work / source.path.name).write_text("copied")
        (work / "deep/link").symlink_to(f"../{source.path.name}")
        (work / "python").symlink_to(sys.executable)
        work.keep_as(folder / "result")
    assert (folder / "result/deep/link").read_text() == "copied"


@pytest.mark.parametrize(("mode", "content"), [("w", "text"), ("wb", b"text"), ("r+b", b"text")])
def test_receiver_gets_what_its_sender_has_not_flushed(folder, caplog, mode, content):
    with temp_file() as file, file.path.open(mode) as writing:
        writing.write(content)
        with take_over(file.hand_over("1m")) as received:
            assert received.path.read_text() == "text"
    assert "close it before hand_over" in caplog.text


@pytest.mark.parametrize("wrong", ["", "s3://media/a"], ids=["failed", "invalid"])
def test_i1_success_of_another_call_hides_no_failure(folder, wrong):
    with temp_file() as file:
        ticket = file.hand_over("1m")
    with take_over(ticket) as file, ThreadPoolExecutor(1) as pool:
        failed = pool.submit(file.keep_as, wrong or folder)
        pool.submit(file.keep_as, folder / "other").result()
        with pytest.raises(RuntimeError, match="the ticket stays open"):
            file.end_ticket()
    assert failed.exception()


@pytest.mark.parametrize("kind", ["link", "pipe"])
def test_what_a_program_puts_in_place_of_its_temp_file_goes(folder, kind):
    (folder / "target").write_text("permanent")
    with temp_file() as file:
        file.path.unlink()
        file.path.symlink_to(folder / "target") if kind == "link" else os.mkfifo(file)
    goes(file.path)
    assert (folder / "target").read_text() == "permanent"


@pytest.mark.long
def test_copy_waits_through_an_outage(folder, monkeypatch):
    acquire, failures = Leasing.acquire, [garbagetruck.Unavailable("no leader")]
    with temp_file() as file:
        file.hand_over("1s")
        monkeypatch.setattr(Leasing, "acquire", lambda *each: throw(failures.pop()) if failures else acquire(*each))
        monkeypatch.setenv("GARBAGETRUCK_DIR", "s3://media/")
        file.keep_as(folder / "result")
    assert (contents(folder), failures) == ([folder / "result"], [])


async def throw(error):
    raise error


def test_i15_rest_of_a_lost_folder_replaces_nothing(admin, folder):
    with temp_dir(ttl=600) as work:
        admin.resources.forget(str(work), force=True, reason="as if it had been cleaned")
        (work / "log").write_text("tail")
        with pytest.raises(garbagetruck.LeaseLost), use(work / "log") as file:
            file.keep_as(folder / "log")
        with pytest.raises(garbagetruck.LeaseLost):
            work.keep()
        with pytest.raises(garbagetruck.LeaseLost):
            work.__exit__(None, None, None)
    assert not contents(folder)


def test_part_of_a_folder_is_copied(folder, tmp_path):
    with temp_dir() as work:
        (work / "small.jpg").write_text("small")
        with use(work / "small.jpg") as part:
            part.keep_as(folder / "small.jpg")
            part.keep_as(outside := tmp_path / work.path.name)
    assert (folder / "small.jpg").read_text() == outside.read_text() == "small"


@pytest.mark.usefixtures("umask")
async def test_folder_needs_a_free_name_and_no_other_holder(admin, folder):
    (folder / "empty").mkdir()
    async with temp_dir() as work:
        (work / "a").write_text("a")
        with pytest.raises(FileExistsError):
            await work.keep_as(folder / "empty")
        async with use(work):
            with pytest.raises(InvalidArgument, match="another holder"):
                await work.keep_as(folder / "site")
        assert standing(admin, folder) == "untracked"
        await work.keep_as(f"{folder}/site/")
    async with temp_dir() as work:
        await work.keep_as(folder / "read-only", mode=0o555)
        assert mode_of(folder / "read-only") == 0o555
    assert ((folder / "site/a").read_text(), mode_of(folder / "site")) == ("a", 0o750)


def test_i1_destination_that_a_lease_would_clean_is_refused(admin, folder):
    (folder / "leased").write_text("old")
    admin.acquire("secret-name", ttl=600, cleanup=Cleanup("file", path=folder / "leased"))
    admin.acquire("inner", ttl=600, cleanup=Cleanup("file", path=folder / "around/inner"))
    with temp_file() as file, temp_dir() as work:
        for thing, path, error in (
            (file, folder / "leased", garbagetruck.TargetInUse),
            (file, file.path, garbagetruck.TargetInUse),
            (file, work / "a", garbagetruck.TargetOverlaps),
            (work, folder / "around", garbagetruck.TargetOverlaps),
        ):
            with pytest.raises(error, match=f"^{path} .*choose a") as raised:
                thing.keep_as(path)
            assert "secret-name" not in f"{raised.value} {raised.value.metadata}"
            assert thing.path.exists()
    assert (folder / "leased").read_text() == "old"


def test_other_refusals_change_nothing(node, admin, folder):
    with temp_file() as file:
        for path, cause in {"s3://b/k": "bucket", "/proc/x": "another mount", f"{folder}/x/": "a folder"}.items():
            with pytest.raises(InvalidArgument, match=cause):
                file.keep_as(path)
        (link := folder.with_suffix(".link")).symlink_to(folder)
        for path in (folder, link):
            with pytest.raises(IsADirectoryError):
                file.keep_as(path)
        file.path.unlink()
        os.mkfifo(file)
        with pytest.raises(InvalidArgument, match="neither a file nor a folder"):
            file.keep_as(folder / "x")
    with node.client("sender") as sender, sender.temp_file() as file, pytest.raises(garbagetruck.PermissionDenied):
        file.keep_as(folder / "x")
    assert (contents(folder), standing(admin, folder)) == ([], "untracked")


def test_i1_holder_that_comes_while_the_disk_is_busy_keeps_its_file(admin, folder, monkeypatch):
    prepare = results.prepare
    with temp_file() as file:

        def prepare_slowly(*arguments):
            admin.acquire(str(file), ttl=600, existing=True)
            prepare(*arguments)

        monkeypatch.setattr(results, "prepare", prepare_slowly)
        file.keep_as(folder / "copy")
        assert file.path.exists()


@pytest.mark.parametrize("make", [temp_file, temp_dir])
def test_i1_lease_that_was_ended_renames_nothing_under_another_holder(admin, folder, make):
    with pytest.raises(garbagetruck.LeaseLost), make(ttl=600) as file:  # noqa: PT012
        admin.acquire(str(file), ttl=600, existing=True)
        admin.release(file.lease.id, reason="test")
        file.keep_as(folder / "copy")
    assert file.path.exists()


def test_content_is_on_the_disk_before_its_name(folder, monkeypatch):
    steps, fsync, replace = [], os.fsync, Path.replace
    monkeypatch.setattr(os, "fsync", lambda fd: (steps.append(Path(f"/proc/self/fd/{fd}").readlink()), fsync(fd)))
    monkeypatch.setattr(Path, "replace", lambda *paths: (replace(*paths), steps.append("renamed")))
    with temp_dir() as work:
        (work / "a").touch()
        work.keep_as(folder / "new/site")
    assert steps == [work / "a", work.path, work.path, "renamed", folder / "new", folder]


@pytest.mark.long
@pytest.mark.parametrize("job", ["ticket", "own", "folder"])
def test_i14_kill_at_each_step_leaves_old_or_new(admin, folder, job):
    ran = run([sys.executable, Path(__file__).with_name("killed.py"), job, folder], check=True, capture_output=True)
    after_kills = ran.stdout.split()
    assert after_kills == sorted(after_kills, reverse=True)
    assert set(after_kills) == {b"old", b"new"}
    assert len(after_kills) > 12
    names = [folder / f"{each:02}" for each in range(len(after_kills))]
    files = [each / "a" for each in names] if job == "folder" else names
    until(lambda: contents(folder) == sorted({*names, *files}))
    assert {(each.read_text(), standing(admin, each)) for each in files} == {("new", "kept")}
