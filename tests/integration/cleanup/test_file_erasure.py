"""Erasures by the `file` handler: what it finds of a path, and that it leaves no copy (I20)."""

import asyncio
import errno
import itertools
import os
import shlex
import stat
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from garbagetruck.base.traces import Traces
from garbagetruck.cli.app import app
from garbagetruck.cluster.cleanup.adapters import RegistryResolver
from garbagetruck.cluster.cleanup.registry import build_registry
from garbagetruck.cluster.gateway import StoreUnavailable
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.file import copies, erasure, purging, trash, trash_index
from garbagetruck.cluster.handlers.file.entries import open_root_trash
from garbagetruck.cluster.handlers.interface import CleanupResult, ObservationError, Verdict
from garbagetruck.cluster.handlers.settings import HandlerSettings
from tests.integration.cleanup.calls import DELETED, call_of, file_handler, wait_for_a_new_timestamp
from tests.integration.cleanup.processes import NODE, STRANGER, as_user, crash_after
from tests.support.trash import in_trash, traces, trash_command, write
from tests.support.users import needs_root

GONE = CleanupResult.already_gone()
_NUMBERS = itertools.count(1_000)


@pytest.fixture
def root(tmp_path):
    (tmp_path / "root").mkdir()
    return tmp_path / "root"


@pytest.fixture
async def leader(root):
    async with file_handler(root, trash="7d", directories=True) as handler:
        yield handler


async def call_for(handler, path, **changes):
    """A call for a new generation."""
    number = next(_NUMBERS)
    identity = await handler.observe({"path": path})
    return replace(call_of(handler, {"path": path}, identity=identity, token=number, generation=number), **changes)


async def erase(handler, path, **changes):
    return await handler.clean(await call_for(handler, path, erase=True, is_final=True, **changes))


async def throw(handler, root, path, *inside, namespace="default"):
    """Write a file, or a folder with the files `inside`, and move it to the trash. Return its key."""
    for each in [f"{path}/{name}" for name in inside] or [path]:
        write(root, each, each)
    call = await call_for(handler, path, namespace=namespace)
    assert (await handler.clean(call)).trash_until_s
    return call.idempotency_key


def find(handler, path):
    return handler.find_traces({"path": path}, "default")


def contents(root):
    """The content of every file in the root and its trash, which `throw` has made its path."""
    files = [each for each in root.rglob("*") if each.is_file() and not each.is_symlink()]
    own = ("lock", "clock", ".garbagetruck-fence")
    return sorted(each.read_text() for each in files if not each.name.startswith(own))


def note_of(root, key):
    return root / trash.TRASH / key[:2] / key


def entry_of(root, key):
    (found,) = note_of(root, key).parent.glob(f"{key}.*")
    return found


# -- Finding traces ----------------------------------------------------------------------------------------------------


async def test_traces_tell_what_is_at_the_path(root, leader):
    write(root, "folder/file")
    (root / "link").symlink_to("folder")
    assert await find(leader, "folder/file") == Traces(exists=True)
    assert await find(leader, "folder") == Traces(exists=True, is_folder=True)
    assert await find(leader, "link") == await find(leader, "link/file") == Traces(exists=True, is_link=True)
    assert await find(leader, "folder/fiel") == await find(leader, "folder/file/below") == Traces()
    assert not (root / trash.TRASH).exists()


async def test_traces_count_copies_and_change_nothing(root, leader):
    for path in ("a/b", "a/b", "a/b2", "a/b.txt", "c/d"):
        await throw(leader, root, path)
    await throw(leader, root, "a", "b")
    await throw(leader, root, "a", "other")
    await throw(leader, root, "a/b", namespace="other")
    before = traces(root), contents(root)
    assert await find(leader, "a/b") == Traces(trash_copies=3, has_trashed_file=True, foreign_copies=1)
    assert await find(leader, "a/misspelt") == Traces()
    assert await find(leader, "c") == Traces(exists=True, is_folder=True, trash_copies=1, is_only_within=True)
    assert (traces(root), contents(root)) == before


async def test_the_note_of_a_restored_file_is_no_copy(root, leader):
    await throw(leader, root, "42")
    trash_command(root, "restore", "42")
    assert await find(leader, "42") == Traces(exists=True)


async def test_counting_stops_at_a_limit(root, leader, monkeypatch):
    monkeypatch.setattr(copies, "COUNTED_MAX", 2)
    for _ in range(3):
        await throw(leader, root, "42")
    assert await find(leader, "42") == Traces(trash_copies=2, has_trashed_file=True, is_partial=True)


async def test_the_api_reaches_traces_through_the_registry(root):
    write(root, "42")
    settings = [
        HandlerSettings(name="files", kind="file", options={"roots": [str(root)]}),
        HandlerSettings(name="jobs", kind="worker", options={}),
    ]
    registry = build_registry(settings, run_blocking=run_directly)
    resolver = RegistryResolver(registry)
    await registry.start()
    try:
        assert await resolver.find_traces("files", {"path": "42"}, "default") == Traces(exists=True)
        assert await resolver.find_traces("jobs", {"path": "42"}, "default") is None
        assert await resolver.find_traces("unknown", {"path": "42"}, "default") is None
        root.rename(root.with_name("moved"))
        with pytest.raises(StoreUnavailable):
            await resolver.find_traces("files", {"path": "42"}, "default")
    finally:
        await registry.stop()


# -- Leaving no copy ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("options", [{"trash": "7d"}, {}], ids=["trash", "trash-turned-off"])
async def test_i20_the_file_and_all_its_copies_go(root, leader, options):
    for path in ("a/b", "a/b", "a/b2", "a/b.txt", "b"):
        await throw(leader, root, path)
    write(root, "a/b", "now")
    async with file_handler(root, **options) as handler:
        assert await erase(handler, "a/b") == CleanupResult.done(removed_bytes=9)
        assert await erase(handler, "a/b") == GONE
    assert contents(root) == in_trash(root) == ["a/b.txt", "a/b2", "b"]
    assert len(traces(root)) == 6, "the notes have gone, too"


async def test_i13_only_copies_count_as_a_deletion(root, leader):
    assert await erase(leader, "42") == GONE
    assert not (root / trash.TRASH).exists()
    await throw(leader, root, "42")
    assert await erase(leader, "42") == CleanupResult.done(removed_bytes=2)


async def test_i20_entries_within_a_folder_go(root, leader):
    await throw(leader, root, "users/7/a")
    await throw(leader, root, "users/7/album", "x", "y/z")
    await throw(leader, root, "users/70/a")
    await throw(leader, root, "users/7", "old")
    assert await erase(leader, "users/7") == DELETED
    assert contents(root) == in_trash(root) == ["users/70/a"]


@pytest.mark.parametrize("inside", [["7/photo"], ["7/photo/a", "7/photo/b/c"]], ids=["file", "folder"])
async def test_i20_the_rest_of_a_trashed_folder_stays_restorable(root, leader, inside):
    await throw(leader, root, "users", "7/other", "8/photo", *inside)
    assert await erase(leader, "users/7/photo") == DELETED
    assert await erase(leader, "users/7/photo") == GONE
    trash_command(root, "restore", "users")
    assert contents(root) == ["users/7/other", "users/8/photo"]
    assert not (root / "users/7/photo").exists()


async def test_a_link_in_a_trashed_folder_is_not_followed(root, leader, tmp_path):
    outside = write(tmp_path, "outside/photo")
    (root / "users").mkdir()
    (root / "users/7").symlink_to(outside.parent)
    await throw(leader, root, "users", "8")
    assert await erase(leader, "users/7/photo") == GONE
    assert await erase(leader, "users/7") == DELETED
    assert outside.exists()


@pytest.mark.parametrize(("path", "left"), [("job", []), ("job/a", ["job/b"])])
async def test_i20_half_purged_folders_are_searched(root, leader, path, left):
    key = await throw(leader, root, "job", "a", "b")
    entry_of(root, key).rename(note_of(root, key).with_suffix(".purging"))
    assert await erase(leader, path) == DELETED
    assert contents(root) == left


@pytest.mark.parametrize("is_same_generation", [True, False])
async def test_i20_a_restored_file_is_not_kept(root, leader, is_same_generation):
    key = await throw(leader, root, "42")
    trash_command(root, "restore", "42")
    changes = {"idempotency_key": key, "attempt": 2} if is_same_generation else {}
    assert await erase(leader, "42", **changes) == DELETED
    assert (contents(root), traces(root)) == ([], [])


async def test_i20_what_an_earlier_attempt_trashed_goes_with_the_new_file(root, leader):
    key = await throw(leader, root, "42")
    write(root, "42")
    assert await erase(leader, "42", idempotency_key=key, attempt=2) == DELETED
    assert (contents(root), traces(root)) == ([], [])


async def test_final_and_ordinary_calls_share_a_batch(root, leader):
    await throw(leader, root, "erased")
    for path in ("erased", "trashed"):
        write(root, path, path)
    calls = [await call_for(leader, "erased", is_final=True), await call_for(leader, "trashed")]
    results = {}
    await leader.clean_all(calls, lambda position, result, error: results.update({position: error or result}))
    assert results[0] == DELETED
    assert contents(root) == in_trash(root) == ["trashed"]


async def test_i20_a_crash_at_any_step_is_finished_by_the_next_attempt(tmp_path):
    class Crash(Exception):
        """Unlike the end of a process, this passes through the event loop."""

    async def attempt(root, call):
        async with file_handler(root, trash="7d", directories=True) as handler:
            return await handler.clean(replace(call, identity=await handler.observe(call.parameters)))

    for steps in itertools.count():
        (root := tmp_path / str(steps)).mkdir()
        async with file_handler(root, trash="7d", directories=True) as handler:
            await throw(handler, root, "a/b", "c")
            await throw(handler, root, "a", "b/c", "stays")
            write(root, "a/b")
            call = await call_for(handler, "a/b", is_final=True)
            with crash_after(steps, Crash) as left:
                await handler.clean(call)
        assert (await attempt(root, replace(call, attempt=2))).verdict in (Verdict.DONE, Verdict.ALREADY_GONE)
        assert (contents(root), in_trash(root), len(traces(root))) == (["a/stays"], ["a"], 2)
        if left[0] >= 0:
            break
    assert steps > 5


# -- Never a false success ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("thrown", [["a/b"], ["a/b/c"], ["a", "b"]], ids=["same", "within", "around"])
async def test_i20_a_copy_of_another_namespace_stays_and_is_reported(root, leader, thrown):
    await throw(leader, root, "a/b")
    await throw(leader, root, *thrown, namespace="other")
    result = await erase(leader, "a/b")
    assert (result.verdict, result.retryable, result.of_target) == (Verdict.FAILED, True, True)
    assert not result.untouched
    assert contents(root) == ["/".join(thrown)]
    assert (await erase(leader, "a/b")).untouched
    _program, *words = shlex.split(result.error.split("`")[1])
    assert CliRunner().invoke(app, [*words, "--yes"]).exit_code == 0
    assert await erase(leader, "a/b") == GONE


async def test_another_namespace_without_a_copy_does_not_matter(root, leader):
    await throw(leader, root, "a", "other", namespace="other")
    assert await erase(leader, "a/b") == GONE


@pytest.mark.parametrize("is_indexed", [False, True])
async def test_i20_an_entry_without_a_note_could_be_a_copy(root, leader, is_indexed):
    key = await throw(leader, root, "42")
    await throw(leader, root, "42")
    write(root, "42")
    if is_indexed:
        assert (await find(leader, "42")).trash_copies == 2
    note_of(root, key).unlink()
    result = await erase(leader, "42")
    assert result.verdict is Verdict.FAILED
    assert str(entry_of(root, key)) in result.error
    assert contents(root) == ["42"], "everything else has gone"
    with pytest.raises(ObservationError, match="may be a copy"):
        await find(leader, "42")
    entry_of(root, key).unlink()
    assert await erase(leader, "42") == GONE


@pytest.mark.parametrize("moment", ["before the search", "after the search"])
@pytest.mark.parametrize("thrown", [["a/b"], ["a", "b"]], ids=["same", "around"])
async def test_i20_a_concurrent_restore_is_noticed(root, leader, monkeypatch, moment, thrown):
    read = trash_index.TrashIndex.read

    async def read_beside_a_restore(index, run):
        monkeypatch.undo()
        found = await read(index, run)
        trash_command(root, "restore", thrown[0])
        return found if moment == "after the search" else await read(index, run)

    await throw(leader, root, *thrown)
    monkeypatch.setattr(trash_index.TrashIndex, "read", read_beside_a_restore)
    result = await erase(leader, "a/b")
    assert (result.verdict, result.error, result.retryable) == (Verdict.FAILED, erasure.IS_BACK, True)
    assert await erase(leader, "a/b") == DELETED
    assert contents(root) == []


async def test_i20_an_entry_that_gets_another_key_is_found_again(root, leader, monkeypatch):
    read = trash_index.TrashIndex.read

    async def read_before_a_move(index, run):
        monkeypatch.undo()
        found = await read(index, run)
        with open_root_trash(str(root)) as opened, opened._trash.shard(key) as shard:
            shard.move_to_random_key(key, shard.read_note(key))
        return found

    key = await throw(leader, root, "42")
    monkeypatch.setattr(trash_index.TrashIndex, "read", read_before_a_move)
    assert await erase(leader, "42") == DELETED
    assert traces(root) == []


async def test_i5_a_late_attempt_purges_nothing(root, leader, monkeypatch):
    read = trash_index.TrashIndex.read
    is_leading = [True]

    async def read_after_a_long_pause(index, run):
        await throw(leader, root, "42")
        is_leading[0] = False
        return await read(index, run)

    monkeypatch.setattr(trash_index.TrashIndex, "read", read_after_a_long_pause)
    result = await erase(leader, "42", still_leading=lambda: is_leading[0])
    assert (result.verdict, result.untouched) == (Verdict.FAILED, True)
    assert in_trash(root) == ["42"]


async def test_i20_a_locked_shard_is_no_success(root, leader):
    key = await throw(leader, root, "42")
    ends_s = time.monotonic() + 0.3
    with open_root_trash(str(root)) as opened, opened._trash.shard(key) as shard, shard.locked():
        result = await erase(leader, "42", remaining_s=lambda: ends_s - time.monotonic())
    assert result.verdict not in (Verdict.DONE, Verdict.ALREADY_GONE)
    assert await erase(leader, "42") == DELETED


async def test_i20_a_trash_that_is_a_link_is_no_success(root, leader, tmp_path):
    await throw(leader, root, "42")
    (root / trash.TRASH).rename(tmp_path / "elsewhere")
    (root / trash.TRASH).symlink_to(tmp_path / "elsewhere")
    assert "is a link or a file" in (await erase(leader, "42")).error


# -- Ordinary users ----------------------------------------------------------------------------------------------------


@pytest.fixture
def public_root():
    """Other users cannot reach `tmp_path`."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o777)
        yield Path(folder)


@needs_root
@pytest.mark.parametrize("closed", ["", "/??", "/??/*.*"], ids=["trash", "shard", "trashed-folder"])
async def test_i20_an_unreadable_trash_is_no_success(public_root, monkeypatch, closed):
    monkeypatch.setattr(trash_index, "FINE_SETTLE_S", 0)
    with as_user(NODE):
        async with file_handler(public_root, trash="7d", directories=True) as leader:
            await throw(leader, public_root, "a", "b")
            assert await find(leader, "a/b") == Traces(trash_copies=1, has_trashed_file=True)
            (folder,) = public_root.glob(trash.TRASH + closed)
            folder.chmod(0)
            result = await erase(leader, "a/b")
            assert (result.verdict, result.untouched, result.of_target) == (Verdict.FAILED, True, True)
            assert "Permission denied" in result.error
            with pytest.raises(ObservationError, match="Permission denied"):
                await find(leader, "a/b")
            folder.chmod(0o700)
            assert await erase(leader, "a/b") == DELETED


@needs_root
async def test_a_read_only_trashed_folder_keeps_its_mode(public_root):
    with as_user(NODE):
        async with file_handler(public_root, trash="7d", directories=True) as leader:
            key = await throw(leader, public_root, "a", "b/c", "b/d")
            (entry_of(public_root, key) / "b").chmod(0o555)
            assert await erase(leader, "a/b/c") == DELETED
    assert stat.S_IMODE((entry_of(public_root, key) / "b").stat().st_mode) == 0o555
    assert contents(public_root) == ["a/b/d"]


@needs_root
@pytest.mark.parametrize("path", ["a", "a/b", "a/b/c"])
async def test_i20_a_copy_in_another_users_folder_names_the_remedy(public_root, path):
    with as_user(NODE):
        async with file_handler(public_root, trash="7d", directories=True) as leader:
            key = await throw(leader, public_root, "a", "b/c")
    closed = entry_of(public_root, key) / "b"
    closed.chmod(0o755)
    os.chown(closed, STRANGER, STRANGER)
    with as_user(NODE):
        async with file_handler(public_root, trash="7d", directories=True) as leader:
            result = await erase(leader, path)
    assert result.verdict is Verdict.FAILED
    assert result.error.count("sudo find") == 1
    assert contents(public_root) == ["a/b/c"]


# -- Large trashes -----------------------------------------------------------------------------------------------------


def count_calls(monkeypatch, owner, name):
    calls = []
    function = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *arguments: calls.append(arguments) or function(*arguments))
    return calls


async def test_a_batch_shares_its_searches(root, leader, monkeypatch):
    monkeypatch.setattr(purging.Purger, "run_time_slice", lambda *_: purging.PAUSE_S_MIN)  # a purge searches, too
    for number in range(60):
        await throw(leader, root, str(number))
    calls = [await call_for(leader, str(number), is_final=True) for number in range(30)]
    searches = count_calls(monkeypatch, trash.Trash, "shards")
    notes = count_calls(monkeypatch, trash_index, "_read_path")
    results = []
    await leader.clean_all(calls, lambda _, result, error: results.append(error or result))
    assert results == [DELETED] * 30
    assert len(searches) <= 3
    assert len(notes) == 60


async def test_only_changed_shards_are_listed_again(root, leader, monkeypatch):
    for number in range(20):
        await throw(leader, root, str(number))
    monkeypatch.setattr(trash_index, "FINE_SETTLE_S", 1_000)
    listings = count_calls(monkeypatch, trash.Shard, "list_names")
    await find(leader, "new")
    await find(leader, "new")
    shards = len(list(root.glob(f"{trash.TRASH}/??")))
    assert len(listings) == 2 * shards, "a time that is so recent proves nothing"
    monkeypatch.setattr(trash_index, "FINE_SETTLE_S", 0)
    await find(leader, "new")
    wait_for_a_new_timestamp()
    listings.clear()
    await throw(leader, root, "new")
    assert await find(leader, "new") == Traces(trash_copies=1, has_trashed_file=True)
    assert len(listings) == 1


@pytest.mark.parametrize(("fraction_ns", "listed"), [(1, 2), (0, 3)], ids=["fine", "whole seconds"])
async def test_i20_a_shard_settles_soon_only_if_its_times_are_fine(root, leader, monkeypatch, fraction_ns, listed):
    shard = note_of(root, await throw(leader, root, "42")).parent
    os.utime(shard, ns=(0, 1_700_000_000 * 10**9 + fraction_ns))
    listings = count_calls(monkeypatch, trash.Shard, "list_names")
    for now_s in (0.0, 0.1, 0.2):
        monkeypatch.setattr(trash_index, "time", SimpleNamespace(monotonic=lambda at_s=now_s: at_s))
        assert await find(leader, "42") == Traces(trash_copies=1, has_trashed_file=True)
    assert len(listings) == listed


async def test_a_large_copy_goes_over_several_attempts(root, leader, monkeypatch):
    monkeypatch.setattr(copies, "TURN_S_MAX", 0)
    await throw(leader, root, "a/b", *map(str, range(20)))
    await throw(leader, root, "a", *(f"b/{number}" for number in range(20)))
    verdicts = []
    while not verdicts or verdicts[-1] is Verdict.GOES_ON:
        assert len(verdicts) < 5
        before = len(contents(root))
        result = await erase(leader, "a/b", remaining_s=lambda n=before: 30 if len(contents(root)) > n - 15 else 1)
        verdicts.append(result.verdict)
    assert verdicts[:2] == [Verdict.GOES_ON, Verdict.GOES_ON]
    assert verdicts[-1] in (Verdict.DONE, Verdict.ALREADY_GONE)  # an attempt's time may end with the last file
    assert contents(root) == []


async def test_a_search_that_outlasts_the_attempt_is_no_failure(root, leader, monkeypatch):
    async def search_for_ever(_index, _run):
        await asyncio.Event().wait()

    monkeypatch.setattr(trash_index.TrashIndex, "read", search_for_ever)
    result = await erase(leader, "42", remaining_s=lambda: 0.05)
    assert (result.verdict, result.put_off, result.untouched) == (Verdict.ACCEPTED, True, True)


# -- Listing a folder --------------------------------------------------------------------------------------------------

HERE = Traces(exists=True)
TRASHED = Traces(trash_copies=1)


def list_user(handler):
    return handler.list_traces({"path": "users/17"}, "default", 100)


async def test_i20_copies_in_and_around_the_folder_are_listed_and_can_be_erased(root, leader):
    await throw(leader, root, "users", "17/around", "17/a", "170/a")
    await throw(leader, root, "users/17", "exact/x", "a")
    await throw(leader, root, "users/17")
    await throw(leader, root, "users/17/below", "x/y")
    await throw(leader, root, "users/17/a")
    write(root, "users/17/a")
    listed = await list_user(leader)
    assert listed == {
        "a": Traces(exists=True, trash_copies=3),
        "around": TRASHED,
        "exact/x": TRASHED,
        "below/x/y": TRASHED,
    }
    for path in listed:
        await erase(leader, f"users/17/{path}")
    assert await list_user(leader) == {}
    assert await leader.list_traces({"path": "users/170"}, "default", 100) == {"a": TRASHED}


async def test_copies_of_other_namespaces_are_listed_as_foreign(root, leader):
    await throw(leader, root, "users/17/a", namespace="other")
    assert await list_user(leader) == {"a": Traces(foreign_copies=1)}


async def test_file_that_is_restored_during_the_listing_is_listed(root, leader, monkeypatch):
    await throw(leader, root, "users/17/a")
    read = trash_index.TrashIndex.read

    def read_after_a_restore(index, run):
        trash_command(root, "restore", "users/17/a")
        return read(index, run)

    monkeypatch.setattr(trash_index.TrashIndex, "read", read_after_a_restore)
    assert await list_user(leader) == {"a": HERE}


async def test_no_link_is_followed(root, leader):
    write(root, "users/18/a")
    write(root, "users/17/b")
    (root / "users/17/link").symlink_to("../18")
    assert await list_user(leader) == {"b": HERE, "link": Traces(exists=True, is_link=True)}
    with pytest.raises(ObservationError, match="symbolic link"):
        await leader.list_traces({"path": "users/17/link"}, "default", 100)


async def test_i20_entry_with_a_damaged_note_refuses_the_listing(root, leader):
    note_of(root, await throw(leader, root, "elsewhere")).unlink()
    with pytest.raises(ObservationError, match="damaged"):
        await list_user(leader)


async def test_i20_unreadable_folder_refuses_the_listing(root, leader, monkeypatch):
    write(root, "users/17/closed/a")
    real_open = os.open

    def refuse(name, *arguments, **options):
        if name == "closed":
            raise PermissionError(errno.EACCES, "Permission denied")
        return real_open(name, *arguments, **options)

    monkeypatch.setattr(os, "open", refuse)
    with pytest.raises(ObservationError, match="users/17/closed/ cannot be listed: Permission denied"):
        await list_user(leader)
