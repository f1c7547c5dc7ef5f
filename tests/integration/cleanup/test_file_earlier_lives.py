"""After the cluster is restored, a cleanup meets what it left in the trash before, under the same idempotency key."""

from dataclasses import replace

import pytest

from garbagetruck.cluster.handlers.interface import CleanupResult, Keep
from garbagetruck.cluster.machine.records import TOKEN_COUNTER_BITS
from tests.integration.cleanup.calls import DELETED, call_of, file_handler, names_in
from tests.support.trash import in_trash, trash_command, write

BEFORE, AFTER = (1 << TOKEN_COUNTER_BITS) + 900, (2 << TOKEN_COUNTER_BITS) + 1


@pytest.fixture
async def handler(tmp_path):
    async with file_handler(tmp_path, trash="7d", directories=True) as started:
        write(tmp_path, "a/42", "old")
        assert (await attempt(started, BEFORE)).trash_until_s
        yield started


async def attempt(handler, token, path="a/42", **changes):
    call = call_of(handler, {"path": path}, token=token, identity=await handler.observe({"path": path}))
    return await handler.clean(replace(call, **changes))


@pytest.mark.parametrize(("token", "number"), [(AFTER, 1), (AFTER, 2), (BEFORE, 1)])
@pytest.mark.parametrize("erase", [False, True])
async def test_i13_file_written_after_restore_is_removed(tmp_path, handler, token, number, erase):
    new = write(tmp_path, "a/42", "new")
    result = await attempt(handler, token, attempt=number, erase=erase)
    assert not new.exists()
    assert (result.trash_until_s is None) == erase
    assert await attempt(handler, token + 1, attempt=number + 1) == (CleanupResult.already_gone() if erase else result)
    for content in ["old"] if erase else ["new", "old"]:
        trash_command(tmp_path, "restore", "a/42")
        assert new.read_text() == content
        new.unlink()
    assert in_trash(tmp_path) == []


async def test_i13_entry_of_another_path_is_not_ours(tmp_path, handler):
    assert await attempt(handler, AFTER, "other", erase=True) == CleanupResult.already_gone()
    assert in_trash(tmp_path) == ["a/42"]


async def test_entry_is_ours_while_nothing_replaces_it(tmp_path, handler):
    assert (await attempt(handler, AFTER)).trash_until_s
    assert await attempt(handler, AFTER + 1, erase=True) == DELETED
    assert in_trash(tmp_path) == []


async def test_old_restore_keeps_only_the_restored_file(tmp_path, handler):
    trash_command(tmp_path, "restore", "a/42")
    with pytest.raises(Keep):
        await attempt(handler, AFTER)
    new = write(tmp_path, "a/42", "written anew")
    assert (await attempt(handler, AFTER + 1, attempt=2)).trash_until_s
    trash_command(tmp_path, "restore", "a/42")
    assert new.read_text() == "written anew"


async def test_i13_erasing_retry_leaves_nothing_at_path(tmp_path, handler):
    new = write(tmp_path, "a/42", "new")
    assert await attempt(handler, BEFORE + 1, attempt=2, erase=True) == DELETED
    assert (new.exists(), in_trash(tmp_path)) == (False, [])


@pytest.mark.parametrize("kept", ["a", "a/b", "a/b/c"])
async def test_i14_kept_folder_keeps_its_empty_folders(tmp_path, kept):
    write(tmp_path, "a/b/c/42")
    async with file_handler(tmp_path, remove_empty_folders=True) as handler:
        assert await attempt(handler, 1, "a/b/c/42", within_kept=f"file:{tmp_path}/{kept}") == DELETED
    assert names_in(tmp_path) == {"a", "a/b", "a/b/c"}
