"""The bytes that the `file` handler reports: each once, and None where it does not know."""

import errno
import os
from dataclasses import replace

import pytest

from garbagetruck.cluster.handlers.file import removal, sizes, walk
from garbagetruck.cluster.handlers.interface import SizedIdentity, Verdict
from tests.integration.cleanup.calls import call_of, clean, file_handler, observe_calls
from tests.support.trash import write


@pytest.fixture(params=["0s", "7d"], ids=["deleted", "trashed"])
async def handler(request, tmp_path):
    async with file_handler(tmp_path, directories=True, trash=request.param) as started:
        yield started


def plant_tree(root):
    """1,110 bytes go with it."""
    write(root, "tree/a", "x" * 1_000)
    write(root, "tree/b/c/d", "x" * 100)
    (root / "tree/b/twin").hardlink_to(write(root, "tree/e", "x" * 10))
    (root / "tree/shared").hardlink_to(write(root, "stays", "x" * 50_000))
    (root / "tree/link").symlink_to(root / "stays")


async def call_for(handler, path, **changes):
    identity = await handler.observe({"path": path})
    return replace(call_of(handler, {"path": path}, identity=identity, resource=path), **changes)


@pytest.mark.parametrize("size", [0, 1_234])
async def test_a_file_is_observed_and_reported_with_its_size(tmp_path, handler, size):
    status = write(tmp_path, "42", "x" * size).stat()
    identity = await handler.observe({"path": "42"})
    assert (identity, identity.size_bytes) == (walk.identity(status), size)
    assert (await clean(handler, "42")).removed_bytes == size


async def test_a_batch_reports_each_size(tmp_path, handler):
    plant_tree(tmp_path)
    paths, seen, results = [write(tmp_path, str(size), "x" * size).name for size in (0, 1, 2)] + ["tree"], {}, {}
    asked = observe_calls({"path": each} for each in paths)
    await handler.observe_all(asked, lambda at, found, _: seen.update({at: found}))
    calls = [await call_for(handler, each) for each in paths]
    await handler.clean_all(calls, lambda at, result, _: results.update({at: result.removed_bytes}))
    assert {at: each.size_bytes for at, each in seen.items()} == {0: 0, 1: 1, 2: 2, 3: None}
    assert results == {0: 0, 1: 1, 2: 2, 3: 1_110}


async def test_a_name_whose_data_stays_frees_nothing(tmp_path, handler):
    (tmp_path / "second").hardlink_to(write(tmp_path, "first"))
    assert not isinstance(await handler.observe({"path": "first"}), SizedIdentity)
    assert (await clean(handler, "first")).removed_bytes == 0


async def test_the_last_name_frees_the_data(tmp_path):
    (tmp_path / "second").hardlink_to(write(tmp_path, "first", "12345"))
    async with file_handler(tmp_path) as handler:
        calls = [await call_for(handler, each) for each in ("first", "second")]
        assert [(await handler.clean(each)).removed_bytes for each in calls] == [0, 5]


async def test_a_spared_file_counts_nothing(tmp_path, handler):
    write(tmp_path, "42")
    result = await handler.clean(await call_for(handler, "42", identity="another"))
    assert (result.untouched, result.removed_bytes) == (True, None)


async def test_i13_the_attempts_at_a_folder_add_up(tmp_path, monkeypatch):
    def refuse_one(name, **named):
        if name == b"stuck":
            raise OSError(errno.EACCES, "Permission denied")
        unlink(name, **named)

    unlink = os.unlink
    for name in ("1", "2", "3", "stuck"):
        write(tmp_path, f"tree/{name}", "x" * 10)
    async with file_handler(tmp_path, directories=True) as handler:
        has_time = lambda: 30.0 * (len(list(tmp_path.glob("*/[123]"))) == 3)  # noqa: E731
        with monkeypatch.context() as patch:
            patch.setattr(os, "unlink", refuse_one)
            results = [await handler.clean(await call_for(handler, "tree", remaining_s=has_time))]
            results += [await handler.clean(await call_for(handler, "tree", attempt=each)) for each in (2, 3)]
        results.append(await handler.clean(await call_for(handler, "tree", attempt=4)))
    assert [(each.verdict, each.removed_bytes) for each in results] == [
        (Verdict.GOES_ON, 10),
        (Verdict.FAILED, 20),
        (Verdict.FAILED, 0),
        (Verdict.DONE, 10),
    ]


async def test_the_turns_of_one_attempt_add_up(tmp_path, monkeypatch):
    monkeypatch.setattr(removal, "TURN_S_MAX", 0)
    plant_tree(tmp_path)
    async with file_handler(tmp_path, directories=True) as handler:
        assert (await clean(handler, "tree")).removed_bytes == 1_110


@pytest.mark.parametrize("erase", [False, True])
@pytest.mark.parametrize(("path", "size"), [("tree/a", 1_000), ("tree", 1_110)])
async def test_a_retry_reports_what_it_finds_in_the_trash(tmp_path, path, size, erase):
    plant_tree(tmp_path)
    async with file_handler(tmp_path, directories=True, trash="7d") as handler:
        await handler.clean(await call_for(handler, path))
        result = await handler.clean(await call_for(handler, path, attempt=2, erase=erase))
    assert (result.removed_bytes, result.trash_until_s is None) == (size, erase)


async def test_a_large_folder_is_trashed_with_an_unknown_size(tmp_path, monkeypatch):
    monkeypatch.setattr(sizes, "ENTRIES_MAX", 3)
    plant_tree(tmp_path)
    async with file_handler(tmp_path, directories=True, trash="7d") as handler:
        result = await clean(handler, "tree")
    assert (result.verdict, result.removed_bytes) == (Verdict.DONE, None)
