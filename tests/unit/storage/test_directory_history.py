"""The history in a folder, after crashes, disk faults and changes by people."""

import asyncio
import itertools
import json
import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from garbagetruck.storage.directory import DirectoryStorage
from garbagetruck.storage.directory_files import lock_folder
from garbagetruck.storage.directory_history import FILE_CHANGED
from garbagetruck.storage.errors import StorageDamaged, StorageFailed
from garbagetruck.storage.history import Gap
from tests.contract.storage.samples import DAY_MS, FIRST, NOON_MS, archive, ended, found, record
from tests.support.disk_faults import failing_at

OLD = [ended("a", -DAY_MS), ended("b"), ended("c", 1)]


@pytest.fixture
async def storage(tmp_path):
    with ThreadPoolExecutor(1) as executor:
        async with DirectoryStorage(tmp_path, "c-1", executor) as opened:
            await opened.incarnations.reserve(FIRST, by="n1")
            await record(opened, *OLD)
            yield opened


@pytest.fixture
def folder(tmp_path, storage):
    return tmp_path / "cluster-c-1" / "history"


@pytest.fixture
def today(folder):
    return folder / "2026-03-14.jsonl"


def names_in(folder):
    """As another program reads them."""
    lines = b"".join(path.read_bytes() for path in sorted(folder.glob("*.jsonl"))).splitlines()
    return [json.loads(line)["resource"] for line in lines]


async def test_a_line_has_the_documented_fields(storage, today):
    await record(storage, ended("d", 250, labels={"user": "7"}, last_holder="web", trash_until_ms=NOON_MS + DAY_MS))
    assert json.loads(today.read_bytes().splitlines()[-1]) == {
        "ended_at": "2026-03-14T12:00:00.250000Z",
        "namespace": "default",
        "resource": "d",
        "generation": 1,
        "step": 0,
        "handler": "file",
        "target": "file:/data/d",
        "outcome": "deleted",
        "last_holder": "web",
        "labels": {"user": "7"},
        "actor": "",
        "trash_until": "2026-03-15T12:00:00Z",
        "cause": "",
        "reason": "",
        "removed_bytes": None,
    }


async def test_failed_append_is_atomic(storage, folder, monkeypatch):
    rows, outcomes = list(OLD), set()
    for failing in itertools.count():
        over_midnight = [ended(f"{failing}-{day}", (failing + day) * DAY_MS + 2) for day in (0, 1)]
        before = await storage.history.extent()
        with monkeypatch.context() as patched:
            operations = failing_at(patched, failing)
            (result,) = await asyncio.gather(record(storage, *over_midnight), return_exceptions=True)
        if operations() <= failing:
            break
        assert isinstance(result, StorageFailed)
        moved = await storage.history.extent() != before
        outcomes.add(moved)
        rows += over_midnight * moved
        assert await found(storage) == rows[::-1]
        await storage.history.expire(FIRST, 0)  # any write removes what was left
        assert names_in(folder) == [row.resource for row in rows]
    assert outcomes == {False, True}
    assert (await storage.history.extent()).gaps == ()


async def test_a_torn_append_is_never_read(storage, folder, today):
    today.write_bytes(today.read_bytes() * 2 + b'{"ended_at":"20')
    assert await found(storage) == OLD[::-1]
    assert (await record(storage, ended("d", DAY_MS))).gaps == ()
    assert names_in(folder) == ["a", "b", "c", "d"]


@pytest.mark.parametrize(
    ("change", "left"),
    [
        (lambda path: path.unlink(), []),
        (lambda path: path.write_bytes(path.read_bytes().partition(b"\n")[2]), ["c"]),
        (lambda path: os.truncate(path, path.stat().st_size - 9), ["b"]),
        (lambda path: path.write_bytes(path.read_bytes().replace(b'"b"', b'"erased"')), ["erased", "c"]),
    ],
    ids=["deleted", "line deleted", "cut", "made longer"],
)
async def test_a_changed_file_is_a_gap(storage, folder, today, change, left):
    change(today)
    gaps = (Gap(NOON_MS - DAY_MS // 2, NOON_MS + 1, FILE_CHANGED),)
    assert (await storage.history.extent()).gaps == gaps
    assert (await record(storage, ended("d", 2))).gaps == gaps
    assert [row.resource for row in await found(storage)][::-1] == names_in(folder) == ["a", *left, "d"]


async def test_a_lost_head_loses_no_row(storage, folder):
    (folder / "head.json").write_bytes(b"\xff{")
    with pytest.raises(StorageDamaged, match="delete it"):
        await record(storage, ended("d", 2))
    (folder / "head.json").unlink()
    assert (await record(storage, ended("d", 2))).begins_at_ms == NOON_MS + 2
    assert await found(storage) == [ended("d", 2), *OLD[::-1]]


async def test_a_damaged_line_is_never_passed_over(storage, today):
    today.write_bytes(b"\0" + today.read_bytes()[1:])
    with pytest.raises(StorageDamaged, match=r"byte 0 of .*2026-03-14\.jsonl"):
        await found(storage, name="b")


async def test_expiry_deletes_only_own_files(storage, folder):
    others = {folder / name for name in ("2026-03-13.jsonl.gz", "20260313.jsonl", "2026-03-13", "notes")}
    for path in others:
        path.touch()
    assert not await storage.history.expire(FIRST, NOON_MS)
    assert set(folder.iterdir()) - others == {folder / name for name in ("2026-03-14.jsonl", "head.json", "lock")}
    assert all(path.exists() for path in others)
    assert (await storage.history.extent()).gaps == ()


async def test_locked_history_does_not_block_archive(storage, folder):
    extent = await storage.history.extent()
    with lock_folder(folder):
        waiting = asyncio.create_task(storage.history.append(FIRST, extent.position, extent.position, []))
        await archive(storage, 4)
        assert await found(storage) == OLD[::-1]
        assert not waiting.done()
    assert await waiting == extent
