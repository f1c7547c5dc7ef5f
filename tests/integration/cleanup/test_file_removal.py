"""The `file` handler on real files: what it removes, and what it leaves alone because it changed."""

# ruff: noqa: ASYNC240 - the loop has nothing else to do while a test looks at its files

import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from garbagetruck.cluster.handlers.file import FileHandler, removal, walk
from garbagetruck.cluster.handlers.interface import ABSENT, CleanupResult, Verdict
from tests.integration.cleanup.calls import DELETED, call_of, clean, file_handler, names_in, wait_for_a_new_timestamp

HERE = {"path": "uploads/42"}


@pytest.fixture
def root(tmp_path: Path) -> Path:
    path = tmp_path / "root"
    (path / "uploads").mkdir(parents=True)
    return path


@pytest.fixture
def target(root: Path) -> Path:
    path = root / "uploads" / "42"
    path.write_text("an image")
    wait_for_a_new_timestamp()
    return path


@pytest.fixture
async def handler(root: Path) -> AsyncIterator[FileHandler]:
    async with file_handler(root) as started:
        yield started


async def test_i4_removal_leaves_no_leftover(handler: FileHandler, root: Path, target: Path) -> None:
    assert await clean(handler, "uploads/42") == DELETED
    assert names_in(root) == {"uploads"}


async def test_missing_file_is_already_gone(handler: FileHandler, root: Path) -> None:
    assert await handler.observe(HERE) == ABSENT
    assert await clean(handler, "uploads/42") == CleanupResult.already_gone()
    assert await clean(handler, "no/such/folder") == CleanupResult.already_gone()
    (root / "file").touch()
    assert await clean(handler, "file/below") == CleanupResult.already_gone()


async def test_a_path_may_be_absolute_within_the_root(handler: FileHandler, target: Path) -> None:
    assert await clean(handler, str(target)) == DELETED
    assert not target.exists()


async def test_repeated_attempt_is_already_gone(handler: FileHandler, target: Path) -> None:
    call = call_of(handler, HERE, identity=await handler.observe(HERE))
    assert await handler.clean(call) == DELETED
    assert await handler.clean(call) == CleanupResult.already_gone()


async def test_non_utf8_sibling_does_not_block_removal(handler: FileHandler, root: Path, target: Path) -> None:
    Path(os.fsdecode(os.fsencode(root / "uploads") + b"/\xff\xfe")).touch()
    assert await clean(handler, "uploads/42") == DELETED


async def test_i1_file_replaced_after_observe_stays(handler: FileHandler, target: Path) -> None:
    call = call_of(handler, HERE, identity=await handler.observe(HERE))
    target.unlink()
    target.write_text("an image")
    result = await handler.clean(call)
    assert (result.verdict, result.retryable) == (Verdict.FAILED, True)
    assert "changed since it was observed" in result.error
    assert target.read_text() == "an image"


async def test_i1_rewrite_with_same_size_and_mtime_stays(handler: FileHandler, target: Path) -> None:
    before = target.stat()
    call = call_of(handler, HERE, identity=await handler.observe(HERE))
    target.write_text("AN IMAGE")  # the same inode, surely
    os.utime(target, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert (target.stat().st_ino, target.stat().st_mtime_ns) == (before.st_ino, before.st_mtime_ns)
    assert (await handler.clean(call)).verdict is Verdict.FAILED
    assert target.read_text() == "AN IMAGE"


async def test_i1_file_created_after_observe_stays(handler: FileHandler, target: Path) -> None:
    target.unlink()
    call = call_of(handler, HERE, identity=await handler.observe(HERE))
    target.write_text("new")
    result = await handler.clean(call)
    assert result.verdict is Verdict.FAILED
    assert "it was absent" in result.error
    assert target.read_text() == "new"


async def test_the_next_attempt_observes_again_and_succeeds(handler: FileHandler, target: Path) -> None:
    call = call_of(handler, HERE, identity=await handler.observe(HERE))
    target.write_text("changed")
    assert (await handler.clean(call)).retryable
    assert await clean(handler, "uploads/42", token=101, attempt=2) == DELETED


async def test_i1_file_replaced_before_rename_is_put_back(
    handler: FileHandler, root: Path, target: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whoever holds no lease has no claim to it, but loses nothing all the same."""

    def replace_first(directory: int, old: bytes, new: bytes) -> None:
        if old == b"42":
            other = target.with_name("other")
            other.write_text("quick as lightning")
            other.replace(target)
        walk.rename_no_replace(directory, old, new)

    monkeypatch.setattr(removal, "rename_no_replace", replace_first)
    result = await clean(handler, "uploads/42")
    assert (result.verdict, result.retryable) == (Verdict.FAILED, True)
    assert "put back" in result.error
    assert target.read_text() == "quick as lightning"
    assert names_in(root) == {"uploads", "uploads/42"}


async def test_i1_replaced_file_is_kept_if_name_is_taken(
    handler: FileHandler, target: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def replace_first(directory: int, old: bytes, new: bytes) -> None:
        if old == b"42":
            target.unlink()
            target.write_text("the second")
            walk.rename_no_replace(directory, old, new)
            target.write_text("the third")
        else:
            walk.rename_no_replace(directory, old, new)

    monkeypatch.setattr(removal, "rename_no_replace", replace_first)
    result = await clean(handler, "uploads/42")
    assert (result.verdict, result.retryable) == (Verdict.FAILED, False)
    assert target.read_text() == "the third"
    (kept,) = target.parent.glob(".garbagetruck-[0-9a-f]*")
    assert kept.name in result.error
    assert kept.read_text() == "the second"


async def test_i8_expired_or_deposed_attempt_does_nothing(handler: FileHandler, root: Path, target: Path) -> None:
    identity = await handler.observe(HERE)
    for call in (
        call_of(handler, HERE, identity=identity, remaining_s=lambda: 0.0),
        call_of(handler, HERE, identity=identity, still_leading=lambda: False),
    ):
        assert (await handler.clean(call)).verdict is Verdict.FAILED
    assert names_in(root) == {"uploads", "uploads/42"}


async def test_i8_retry_finishes_after_stop_past_rename(handler: FileHandler, root: Path, target: Path) -> None:
    answers = iter([True, False])
    call = call_of(handler, HERE, identity=await handler.observe(HERE), still_leading=lambda: next(answers))
    assert (await handler.clean(call)).verdict is Verdict.FAILED
    assert not target.exists()
    assert len(names_in(root)) == 4, "the tombstone, and its label in a folder"
    assert await clean(handler, "uploads/42", token=101, attempt=2) == DELETED
    assert names_in(root) == {"uploads"}
