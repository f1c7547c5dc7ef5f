"""What only Python's `keep_as` and `hand_over` have to get right. tests/end_to_end/test_both_keep_as.py has more."""

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

import garbagetruck
from garbagetruck import temp_dir, temp_file, use
from garbagetruck.client import Limits
from garbagetruck.client.temporary import open_files, results
from garbagetruck.client.temporary.leasing import Leasing
from tests.integration.cleanup.mounting import Mounts
from tests.integration.temporary.support import TICKETS, contents, goes, holders, sent


@pytest.mark.long
def test_a_read_only_volume_is_named_as_such(tmp_path):
    mounts = Mounts(tmp_path)
    mounts.memory(tmp_path, "ro")
    try:
        with pytest.raises(OSError, match="Read-only file system"):
            results.check_destination(tmp_path / "name", is_folder=False)
    finally:
        mounts.take_down()


@pytest.mark.parametrize("claim", ["use", "hold"])
def test_i1_what_another_claims_stays_where_it_is(admin, folder, claim):
    with temp_file() as file, use(file if claim == "use" else Path(__file__)):
        if claim == "hold":
            admin.resources.hold(str(file), reason="test")
        file.keep_as(folder / "copy")
        assert file.path.exists()


def test_i12_queue_that_fills_a_quota_drains(node, admin, folder):
    admin.namespaces.set("full", limits=Limits(resources_max=1, leases_max=2))
    with node.client(namespace="full") as truck, truck.use(sent(truck)[0]) as got:
        with pytest.raises(garbagetruck.QuotaExceeded), truck.temp_file():
            pytest.fail("the block ran")
        got.keep_as(folder / "7.jpg")
    assert contents(folder) == [folder / "7.jpg"]


@pytest.mark.parametrize(("mode", "content"), [("w", "text"), ("wb", b"text"), ("r+b", b"text")])
def test_receiver_gets_what_its_sender_has_not_flushed(folder, caplog, mode, content):
    with temp_file() as file, file.path.open(mode) as writing:
        writing.write(content)
        with use(file.hand_over("1m")) as received:
            assert received.path.read_text() == "text"
            received.end_ticket()
    assert "close it before hand_over" in caplog.text


async def test_search_for_open_files_pauses_needs_no_thread_and_ends_no_lock(monkeypatch):
    loop, read, readlink = asyncio.get_running_loop(), [0], os.readlink

    def counted(link):
        """Each number counts the reads within one turn of the loop."""
        if not read[-1]:
            loop.call_soon(read.append, 0)
        read[-1] += 1
        return readlink(link)

    await loop.shutdown_default_executor()
    async with temp_file() as file, AsyncExitStack() as opened:
        locked, *_ = (opened.enter_context(Path(each).open("w")) for each in (file, *[os.devnull] * 700))  # noqa: ASYNC230, SIM115
        os.lockf(locked.fileno(), os.F_LOCK, 0)
        monkeypatch.setattr(os, "readlink", counted)
        await file.hand_over("1s")
        assert (sum(read) > 700, max(read)) == (True, open_files.DESCRIPTORS_PER_YIELD)
        assert "lock:" in Path(f"/proc/self/fdinfo/{locked.fileno()}").read_text()  # noqa: ASYNC240


async def test_i1_ticket_outlasts_a_coroutine_beside_it(admin, folder):
    ticket, path = sent()
    async with use(ticket) as file:

        async def save():
            await file.keep_as(folder)

        await asyncio.gather(file.end_ticket(), save(), return_exceptions=True)
    assert holders(admin, path) == [TICKETS]


@pytest.mark.parametrize("wrong", ["", "s3://media/a"], ids=["failed", "invalid"])
def test_i1_success_of_another_call_hides_no_failure(folder, wrong):
    with use(sent()[0]) as file, ThreadPoolExecutor(1) as pool:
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


def test_i1_holder_that_comes_while_the_disk_is_busy_keeps_its_file(admin, folder, monkeypatch):
    prepare = results.set_permissions_and_sync
    with temp_file() as file:

        def prepare_slowly(*arguments):
            admin.acquire(str(file), ttl=600, existing=True)
            prepare(*arguments)

        monkeypatch.setattr(results, "set_permissions_and_sync", prepare_slowly)
        file.keep_as(folder / "copy")
        assert file.path.exists()


def test_content_is_on_the_disk_before_its_name(folder, monkeypatch):
    steps, fsync, replace = [], os.fsync, Path.replace
    monkeypatch.setattr(os, "fsync", lambda fd: (steps.append(Path(f"/proc/self/fd/{fd}").readlink()), fsync(fd)))
    monkeypatch.setattr(Path, "replace", lambda *paths: (replace(*paths), steps.append("renamed")))
    with temp_dir() as work:
        (work / "a").touch()
        work.keep_as(folder / "new/site")
    assert steps[:6] == [work.path, work / "a", work.path, "renamed", folder / "new", folder]
