"""Removing directories: only where the operator allows it, from the inside of one device."""

# ruff: noqa: ASYNC240 - the loop has nothing else to do while a test looks at its files

import asyncio
import contextlib
import itertools
import os
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from garbagetruck.cluster.handlers.file import FileHandler, walk
from garbagetruck.cluster.handlers.interface import CleanupResult, ObservationError, Verdict
from tests.integration.cleanup.calls import (
    DELETED,
    call_of,
    clean,
    descriptors_in,
    file_handler,
    names_in,
    wait_for_a_new_timestamp,
)

TREE = {"path": "tree"}
NOBODY = 65_534


@pytest.fixture
def root(tmp_path: Path) -> Path:
    path = tmp_path / "root"
    path.mkdir()
    return path


@pytest.fixture
def tree(root: Path) -> Path:
    path = root / "tree"
    for folder in ("a/b/c", "a/d", "e"):
        (path / folder).mkdir(parents=True)
        for number in range(3):
            (path / folder / str(number)).write_text("x")
    return path


@pytest.fixture
async def handler(root: Path) -> AsyncIterator[FileHandler]:
    async with file_handler(root, directories=True) as started:
        yield started


async def test_a_directory_is_removed_with_all_that_is_in_it(handler: FileHandler, root: Path, tree: Path) -> None:
    assert await clean(handler, "tree") == DELETED
    assert names_in(root) == set()


async def test_an_empty_directory_is_removed(handler: FileHandler, root: Path) -> None:
    (root / "tree").mkdir()
    assert await clean(handler, "tree") == DELETED
    assert names_in(root) == set()


async def test_directories_option_still_removes_files(handler: FileHandler, tree: Path) -> None:
    assert await clean(handler, "tree/a/d/1") == DELETED
    assert not (tree / "a/d/1").exists()


async def test_directories_are_refused_by_default(root: Path, tree: Path) -> None:
    async with file_handler(root) as files_only:
        with pytest.raises(ObservationError, match="option `directories`"):
            await files_only.observe(TREE)
        async with file_handler(root, directories=True) as other:
            identity = await other.observe(TREE)
        result = await files_only.clean(call_of(files_only, TREE, identity=identity))
    assert (result.verdict, result.retryable) == (Verdict.FAILED, False)
    assert (tree / "a/b/c/2").exists()


async def test_i1_links_inside_are_removed_and_not_followed(
    handler: FileHandler, root: Path, tree: Path, tmp_path: Path
) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "keep").write_text("keep")
    (tree / "a" / "to-folder").symlink_to(outside)
    (tree / "to-file").symlink_to(outside / "keep")
    assert await clean(handler, "tree") == DELETED
    assert names_in(root) == set()
    assert (outside / "keep").read_text() == "keep"


async def test_i1_removal_stops_at_other_device(
    handler: FileHandler, tree: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mounted = (tree / "a/b/c").stat().st_ino
    identity = await handler.observe(TREE)
    monkeypatch.setattr(walk, "device_of", lambda status: 99 if status.st_ino == mounted else status.st_dev)
    result = await handler.clean(call_of(handler, TREE, identity=identity))
    assert (result.verdict, result.retryable) == (Verdict.FAILED, False)
    assert "mount point" in result.error
    assert len(list(tree.parent.glob("*/a/b/c/*"))) == 3


@pytest.mark.long
async def test_deep_tree_needs_few_descriptors(handler, root, tree):
    """Deeper than the longest path and than Python's stack."""
    descriptor = os.open(tree, os.O_RDONLY)
    for _ in range(1_500):
        os.mkdir("deep", dir_fd=descriptor)
        above, descriptor = descriptor, os.open("deep", os.O_RDONLY, dir_fd=descriptor)
        os.close(above)
    os.close(descriptor)
    counts = []

    def count():
        counts.append(len(os.listdir("/proc/self/fd")))  # noqa: PTH208 - a count is enough
        return True

    call = call_of(handler, TREE, identity=await handler.observe(TREE), still_leading=count)
    assert await handler.clean(call) == DELETED
    assert names_in(root) == set()
    assert max(counts) - counts[0] < 10


async def test_i1_removal_does_not_follow_moved_folder(handler, root):
    for name in ("a", "b"):
        for folder in ("tree", "outside"):
            (root / folder / name).mkdir(parents=True)
            (root / folder / name / "file").touch()
        (root / "tree" / name / "second").touch()

    def move_what_is_half_empty():
        for folder in list(root.glob(".garbagetruck-*/[ab]")):
            if len(list(folder.iterdir())) == 1 and not (root / "outside" / "moved").exists():
                folder.rename(root / "outside" / "moved")
        return True

    call = call_of(handler, TREE, identity=await handler.observe(TREE), still_leading=move_what_is_half_empty)
    assert "was moved" in (await handler.clean(call)).error
    assert names_in(root / "outside") == {"a", "a/file", "b", "b/file", "moved"}


async def test_i13_large_tree_is_deleted_over_attempts(handler, root, tree):
    """Each look at the clock costs 0.1 s, so that 30 s are not even enough to visit all folders."""
    for number in range(400):
        (tree / str(number)).mkdir()
        (tree / str(number) / "file").touch()
    for attempt in range(1, 200):
        remaining = itertools.count(30.0, -0.1)
        identity = await handler.observe(TREE)
        call = call_of(handler, TREE, identity=identity, token=attempt, remaining_s=remaining.__next__)
        result = await handler.clean(call)
        assert next(remaining) > 1, "it answers before the executor gives it up"
        if result.verdict is not Verdict.GOES_ON:
            break
        assert f"{root}/.garbagetruck-{call.idempotency_key}" in result.error
    assert result == DELETED
    assert attempt > 1
    assert names_in(root) == set()


async def test_a_file_does_not_wait_until_large_trees_are_gone(handler, root, tree):
    (root / "small").touch()
    calls = [
        call_of(handler, TREE, identity=await handler.observe(TREE), remaining_s=itertools.count(900, -1).__next__),
        call_of(handler, {"path": "small"}, identity=await handler.observe({"path": "small"}), resource="small"),
    ]
    large, small = (asyncio.create_task(handler.clean(call)) for call in calls)
    assert await small == DELETED
    assert names_in(root)
    assert await large == DELETED


@pytest.fixture
def open_root():
    """A root that any user can reach, which pytest's own folders are not."""
    with tempfile.TemporaryDirectory(prefix="garbagetruck-files-") as folder:
        Path(folder).chmod(0o777)
        yield Path(folder)


@contextlib.contextmanager
def unprivileged():
    before = os.getresuid()
    if os.geteuid() == 0:
        os.setresuid(NOBODY, NOBODY, 0)
    try:
        yield
    finally:
        os.setresuid(*before)


@pytest.mark.parametrize("mode", [0o555, 0o000])
async def test_owned_files_are_removed_despite_mode(open_root, mode):
    with unprivileged():
        (open_root / "tree/module").mkdir(parents=True)
        for name in ("file", "tree/module/file", "tree/module", "tree"):
            (open_root / name).touch()
            (open_root / name).chmod(mode)
        async with file_handler(open_root, directories=True) as handler:
            assert await clean(handler, "tree") == DELETED
            assert await clean(handler, "file") == DELETED
    assert names_in(open_root) == set()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can make another user's folder")
async def test_partial_removal_error_names_remainder(open_root, monkeypatch):
    monkeypatch.setattr(walk, "LISTED_MAX", 3)
    with unprivileged():
        for number in range(20):
            (open_root / f"tree/{number}").mkdir(parents=True)
            (open_root / f"tree/{number}/file").touch()
    os.chown(open_root / "tree/7", 0, 0)
    with unprivileged():
        async with file_handler(open_root, directories=True) as handler:
            result = await clean(handler, "tree")
    (left,) = open_root.rglob("file")
    assert (result.verdict, result.retryable, result.of_target) == (Verdict.FAILED, True, True)
    assert "'7/file': Permission denied" in result.error
    assert str(left.parents[1]) in result.error
    async with file_handler(open_root, directories=True) as handler:
        assert await clean(handler, "tree", token=101, attempt=2) == DELETED


async def test_permission_error_blames_target_or_handler(open_root):
    with unprivileged():
        (open_root / "folder").mkdir()
        (open_root / "folder/42").touch()
        (open_root / "42").touch()
        async with file_handler(open_root) as handler:
            (open_root / "folder").chmod(0o555)
            result = await clean(handler, "folder/42")
            assert (result.verdict, result.retryable, result.of_target) == (Verdict.FAILED, True, True)
            (open_root / "folder").chmod(0o000)
            with pytest.raises(ObservationError) as caught:
                await handler.observe({"path": "folder/42"})
            assert caught.value.of_target
        for fence in open_root.glob(".garbagetruck-fence-" + "?" * 12):
            fence.chmod(0o000)
        async with file_handler(open_root) as handler:
            result = await clean(handler, "42")
            assert (result.verdict, result.of_target) == (Verdict.FAILED, False)


async def test_emptied_parents_are_removed_if_configured(root):
    for name in ("a/b/c/1", "a/2", "unused/x"):
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).touch()
    (root / "unused/x").unlink()
    async with file_handler(root, remove_empty_folders=True) as handler:
        assert await clean(handler, "a/b/c/1") == DELETED
        assert names_in(root) == {"a", "a/2", "unused"}
        assert await clean(handler, "a/2") == DELETED
        assert await clean(handler, "unused/typo") == CleanupResult.already_gone()
    assert names_in(root) == {"unused"}


async def test_i1_directory_changed_since_observe_stays(handler: FileHandler, tree: Path) -> None:
    call = call_of(handler, TREE, identity=await handler.observe(TREE))
    wait_for_a_new_timestamp()
    (tree / "new").touch()
    assert (await handler.clean(call)).retryable
    assert (tree / "new").exists()
    assert (tree / "a/b/c/2").exists()


@pytest.mark.parametrize("allowed", range(1, 26))
async def test_i4_retry_finishes_interrupted_removal(
    root: Path, tree: Path, handler: FileHandler, allowed: int
) -> None:
    asked, before = 0, names_in(root)

    def may_go_on() -> bool:
        nonlocal asked
        asked += 1
        return asked <= allowed

    call = call_of(handler, TREE, identity=await handler.observe(TREE), still_leading=may_go_on)
    result = await handler.clean(call)
    if result.verdict is not Verdict.DONE:
        assert not tree.exists() or names_in(root) == before, "it is renamed first, so that nobody sees half of it"
        assert await clean(handler, "tree", token=101, attempt=2) == DELETED
    assert names_in(root) == set()


async def test_i5_recreated_directory_survives_removal(root: Path, tree: Path, handler: FileHandler) -> None:
    """The old one was renamed and is being emptied; its name is free, and taken again, by whomever."""

    def make_anew() -> bool:
        if not tree.exists():
            tree.mkdir()
            (tree / "precious").write_text("keep")
        return True

    asked = iter(range(1_000_000))
    call = call_of(
        handler,
        TREE,
        identity=await handler.observe(TREE),
        still_leading=lambda: next(asked) < 1 or make_anew(),
    )
    assert await handler.clean(call) == DELETED
    assert names_in(root) == {"tree", "tree/precious"}


async def test_no_descriptor_is_left_open(root: Path, tree: Path, handler: FileHandler) -> None:
    await clean(handler, "none")
    before = descriptors_in(root)
    await clean(handler, "tree")
    await clean(handler, "tree/a")
    (root / "link").symlink_to("elsewhere")
    await handler.clean(call_of(handler, {"path": "link/x"}, identity="x"))
    assert descriptors_in(root) == before
