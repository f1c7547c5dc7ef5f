"""Files share a hold of the root's lock, and nothing slow happens under it."""

import asyncio
import dataclasses
import fcntl
import hashlib
import os
import socket
from collections import Counter

import pytest

from garbagetruck.cluster.handlers.file import hops, removal, walk
from garbagetruck.cluster.handlers.interface import CleanupResult, InvalidParametersError
from tests.integration.cleanup.calls import (
    DELETED,
    call_of,
    clean,
    descriptors_in,
    file_handler,
    names_in,
    observe_calls,
)


@pytest.fixture
def root(tmp_path, monkeypatch):
    monkeypatch.setattr(hops, "HOLD_S_MAX", 3_600)
    return tmp_path


async def calls_for(handler, root, paths):
    for path in paths:
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).touch()
    seen = [await handler.observe({"path": path}) for path in paths]
    return [
        call_of(handler, {"path": path}, identity=identity, resource=path)
        for path, identity in zip(paths, seen, strict=True)
    ]


def watch(monkeypatch, module, name, before):
    function = getattr(module, name)

    def watched(*arguments, **named):
        before(*arguments)
        return function(*arguments, **named)

    monkeypatch.setattr(module, name, watched)


def the_fence(root):
    (found,) = root.glob(".garbagetruck-fence-[0-9a-f]*")
    return found


def is_locked(root):
    with the_fence(root).open("rb") as other:
        try:
            fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


@pytest.mark.parametrize(("limit", "value", "holds"), [("FILES_PER_HOLD_MAX", 5, 2), ("HOLD_S_MAX", 0, 10)])
async def test_files_share_lock_within_batch_limits(root, monkeypatch, limit, value, holds):
    monkeypatch.setattr(hops, limit, value)
    async with file_handler(root) as handler:
        await clean(handler, "none")
        calls, made = await calls_for(handler, root, [str(number) for number in range(10)]), Counter()
        watch(monkeypatch, fcntl, "flock", lambda _file, how: made.update([how]))
        watch(monkeypatch, os, "pwrite", lambda *_: made.update(["write"]))
        assert await asyncio.gather(*map(handler.clean, calls)) == [DELETED] * 10
        assert made == {fcntl.LOCK_EX | fcntl.LOCK_NB: holds, fcntl.LOCK_UN: holds, "write": 10}
        assert descriptors_in(root) == 1, "only the lock's file stays open"
        assert not is_locked(root)


async def test_i4_slow_operations_run_outside_lock(root, monkeypatch):
    (root / "a" / "tree" / "part").mkdir(parents=True)
    async with file_handler(root, directories=True) as handler:
        await clean(handler, "none")
        calls, seen = await calls_for(handler, root, ["a/1", "a/2", "a/tree", "a/3", "b/1"]), set()
        monkeypatch.setattr(removal.Removal, "expects_quick_removal", lambda _self: True)
        slow = ((walk, "open_directory"), (removal, "find_mount_within"), (removal, "empty_tree"), (os, "close"))
        for module, name in (*slow, (removal, "rename_no_replace")):
            watch(monkeypatch, module, name, lambda *_, name=name: seen.add((name, is_locked(root))))
        assert await asyncio.gather(*map(handler.clean, calls)) == [DELETED] * 5
        assert seen == {("rename_no_replace", True), *((name, False) for _, name in slow)}


async def test_removed_files_are_freed_outside_lock(root, monkeypatch):
    def take_from_the_queue(self):
        assert not is_locked(root)
        while len(queued) < 5:
            queued.extend(socket.recv_fds(self._sockets[1], 1, 5)[1])
        sockets.extend(self._sockets)

    monkeypatch.setattr(hops, "FILES_PER_HOLD_MAX", 2)
    async with file_handler(root) as handler:
        calls, queued, sockets = await calls_for(handler, root, list("abcde")), [], []
        watch(monkeypatch, hops.HopState, "free_disk_blocks", take_from_the_queue)
        assert await answers_of(handler.clean_all, calls) == [DELETED] * 5
    assert [os.fstat(each).st_nlink for each in queued] == [0] * 5
    assert [each.fileno() for each in sockets] == [-1, -1]
    for each in queued:
        os.close(each)


async def test_files_are_freed_if_send_fds_fails(root, monkeypatch):
    def refuse(*_):
        refusals.append(1)
        raise BlockingIOError

    monkeypatch.setattr(socket, "send_fds", refuse)
    async with file_handler(root) as handler:
        calls, refusals = await calls_for(handler, root, ["a", "b"]), []
        assert await answers_of(handler.clean_all, calls) == [DELETED] * 2
        assert (descriptors_in(root), refusals) == (1, [1])


async def test_i5_each_batched_file_is_fenced_separately(root):
    async with file_handler(root) as leader, file_handler(root) as deposed:
        assert await clean(leader, "2", token=200) == CleanupResult.already_gone()
        first, overtaken, third = await calls_for(deposed, root, ["1", "2", "3"])
        foreign = call_of(deposed, {"path": "2"}, identity=overtaken.identity, cluster_id="cluster-2")
        results = await asyncio.gather(*map(deposed.clean, (first, overtaken, third, foreign)))
    assert "overtaken: token 200" in results.pop(1).error
    assert results == [DELETED] * 3
    assert names_in(root) == set()


async def test_i13_retry_in_same_batch_finds_new_trash(root):
    async with file_handler(root, trash="7d") as handler:
        (call,) = await calls_for(handler, root, ["1"])
        first, retry = await asyncio.gather(handler.clean(call), handler.clean(call))
    assert first.trash_until_s is not None
    assert retry == first


@pytest.mark.parametrize(("mode", "parts"), [(0o100644, (5, 7, 11, 13, "file")), (0o040755, (5, 7, "directory"))])
def test_fingerprint_matches_released_versions(mode, parts):
    status = os.stat_result((mode, 7, 3, 1, 0, 0, 11, 0, 0, 0), {"st_mtime_ns": 13})
    assert walk.fingerprint(status, 5) == hashlib.blake2b(repr(parts).encode(), digest_size=8).digest()


async def answers_of(ask, items):
    answers = []
    await ask(items, lambda position, result, error: answers.append((position, result if error is None else error)))
    assert sorted(position for position, _ in answers) == list(range(len(items))), "each is answered once"
    return [answer for _, answer in sorted(answers, key=lambda each: each[0])]


async def test_i13_batch_items_get_independent_results(root):
    (root / "folder" / "below").mkdir(parents=True)
    (root / "link").symlink_to("folder")
    async with file_handler(root, directories=True) as handler:
        await calls_for(handler, root, ["first", "replaced", "last"])
        paths = ["first", "missing", "replaced", "folder", "last", "link/below", "../outside"]
        asked = observe_calls({"path": each} for each in paths)
        *found, through_link, outside = await answers_of(handler.observe_all, asked)
        seen = [each.identity for each in found]
        assert seen == [await handler.observe({"path": each}) for each in paths[:5]]
        assert isinstance(through_link, walk.ForbiddenError)
        assert isinstance(outside, InvalidParametersError)
        (root / "replaced").write_text("in use again")
        calls = [
            call_of(handler, {"path": path}, identity=identity, resource=path)
            for path, identity in zip(paths, seen, strict=False)
        ]
        elsewhere = dataclasses.replace(calls[0], target="file:/elsewhere/first")
        results = await answers_of(handler.clean_all, [elsewhere, *calls])
    verdicts = [each.verdict.value for each in results]
    assert verdicts == ["failed", "done", "already_gone", "failed", "done", "done"]
    assert "the root is another folder now" in results[0].error
    assert "changed since it was observed" in results[3].error
    assert set(names_in(root)) == {"link", "replaced"}


async def test_batch_waits_for_busy_lock(root, monkeypatch):
    async with file_handler(root) as handler:
        await clean(handler, "none")
        calls, tries = await calls_for(handler, root, ["a", "b"]), []
        with the_fence(root).open("rb") as other:
            fcntl.flock(other, fcntl.LOCK_EX)
            watch(monkeypatch, fcntl, "flock", lambda *_: tries.append(1) or (len(tries) == 5 and other.close()))
            assert await answers_of(handler.clean_all, calls) == [DELETED] * 2
    assert len(tries) > 5
    assert not names_in(root)


async def test_i1_batch_removes_nothing_in_changed_root(root):
    for name in ("old", "new"):
        (root / name).mkdir()
    (root / "current").symlink_to("old")
    (root / "new" / "a").touch()
    async with file_handler(root / "current") as handler:
        calls = await calls_for(handler, root / "current", ["a", "b"])
        (root / "current").unlink()
        (root / "current").symlink_to("new")
        results = await answers_of(handler.clean_all, calls)
    assert all("the root is another folder now" in each.error for each in results)
    assert (set(names_in(root / "old")), set(names_in(root / "new"))) == ({"a", "b"}, {"a"})
