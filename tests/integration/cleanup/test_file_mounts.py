"""The `file` handler and real mounts: whatever is mounted below its root is neither entered nor removed (I1).

Skipped, with the reason, where nothing can be mounted: that takes root, and a container may forbid it all the same.
"""

# ruff: noqa: ASYNC240 - the loop has nothing else to do while a test looks at its files, or mounts

import contextlib
import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.file import FileHandler, make_file_handler_factory, walk
from garbagetruck.cluster.handlers.interface import ObservationError, Verdict
from tests.integration.cleanup.calls import DELETED, call_of, clean, file_handler, names_in
from tests.integration.cleanup.mounting import Mounts
from tests.support.file_roots import node
from tests.support.trash import in_trash, throw_away, trash_command, write
from tests.support.waiting import eventually

HERE = {"path": "uploads/42"}
TREE = {"path": "uploads/tree"}
ELSEWHERE = r"is on a different device from its root, or is a mount point"


@pytest.fixture
def root(tmp_path: Path) -> Path:
    path = tmp_path / "root"
    (path / "uploads" / "tree" / "below").mkdir(parents=True)
    (path / "uploads" / "42").write_text("an image")
    (path / "uploads" / "tree" / "first").write_text("one")
    return path


@pytest.fixture
def other(tmp_path: Path) -> Path:
    """A folder on the root's own device, and outside of it."""
    path = tmp_path / "other"
    path.mkdir()
    (path / "42").write_text("somebody's")
    return path


@pytest.fixture
async def handler(root: Path) -> AsyncIterator[FileHandler]:
    async with file_handler(root, directories=True) as started:
        yield started


def mount(mounts: Mounts, kind: str, point: Path, other: Path) -> Path:
    """Mount over a folder, and return a file in what was mounted."""
    if kind == "memory":
        mounts.memory(point)
        (point / "42").write_text("somebody's")
    else:
        if not walk.has_openat2():
            pytest.skip("this kernel has no openat2, without which a bind mount is not told from a folder")
        mounts.bind(other, point)
    return point / "42"


@pytest.mark.parametrize("kind", ["memory", "bind"])
async def test_i1_walk_stops_at_mount_point(
    handler: FileHandler, root: Path, mounts: Mounts, other: Path, kind: str
) -> None:
    mounted = mount(mounts, kind, root / "uploads", other)
    with pytest.raises(ObservationError, match=ELSEWHERE) as caught:
        await handler.observe(HERE)
    assert not caught.value.retryable
    result = await handler.clean(call_of(handler, HERE, identity="anything"))
    assert (result.verdict, result.retryable) == (Verdict.FAILED, False)
    assert mounted.read_text() == "somebody's"


@pytest.mark.parametrize("kind", ["memory", "bind"])
async def test_i1_mount_added_after_claim_is_not_entered(
    handler: FileHandler, root: Path, mounts: Mounts, other: Path, kind: str
) -> None:
    call = call_of(handler, HERE, identity=await handler.observe(HERE))
    mounted = mount(mounts, kind, root / "uploads", other)
    result = await handler.clean(call)
    assert (result.verdict, result.retryable) == (Verdict.FAILED, False)
    assert "is a mount point" in result.error
    assert mounted.read_text() == "somebody's"
    mounts.unmount(root / "uploads")
    assert (root / "uploads" / "42").read_text() == "an image"
    assert await clean(handler, "uploads/42", attempt=2) == DELETED


async def test_i1_a_file_that_is_a_mount_point_is_not_removed(
    handler: FileHandler, root: Path, mounts: Mounts, other: Path
) -> None:
    """The kernel renames no mount point."""
    mounts.bind(other / "42", root / "uploads" / "42")
    result = await clean(handler, "uploads/42")
    assert (result.verdict, result.of_target) == (Verdict.FAILED, True)
    assert (root / "uploads" / "42").read_text() == "somebody's"
    mounts.unmount(root / "uploads" / "42")
    assert (root / "uploads" / "42").read_text() == "an image"


async def test_i1_a_file_of_another_device_is_not_removed(
    handler: FileHandler, root: Path, mounts: Mounts, tmp_path: Path
) -> None:
    (tmp_path / "memory").mkdir()
    mounts.memory(tmp_path / "memory")
    (tmp_path / "memory" / "42").write_text("somebody's")
    mounts.bind(tmp_path / "memory" / "42", root / "uploads" / "42")
    with pytest.raises(ObservationError, match=ELSEWHERE):
        await handler.observe(HERE)
    assert (root / "uploads" / "42").read_text() == "somebody's"


@pytest.mark.parametrize("kind", ["memory", "bind"])
@pytest.mark.parametrize("place", ["", "below"])
async def test_i1_directory_with_mount_point_stays_whole(
    handler: FileHandler, root: Path, mounts: Mounts, other: Path, kind: str, place: str
) -> None:
    identity = await handler.observe(TREE)
    mounted = mount(mounts, kind, root / "uploads" / "tree" / place, other)
    before = names_in(root)
    result = await handler.clean(call_of(handler, TREE, identity=identity))
    assert (result.verdict, result.retryable) == (Verdict.FAILED, False)
    assert "is a mount point" in result.error
    assert names_in(root) == before
    assert mounted.read_text() == "somebody's"


@pytest.mark.parametrize("kind", ["memory", "bind"])
async def test_i1_mount_added_during_removal_keeps_content(
    handler: FileHandler, root: Path, mounts: Mounts, other: Path, kind: str
) -> None:
    """The handler asks whether it may go on after it looked for mounts in the directory, and before it renames it."""
    identity = await handler.observe(TREE)
    mounted: list[Path] = []

    def asked() -> bool:
        if not mounted:
            mounted.append(mount(mounts, kind, root / "uploads" / "tree" / "below", other))
        return True

    result = await handler.clean(call_of(handler, TREE, identity=identity, still_leading=asked))
    assert mounted
    assert (result.verdict, result.retryable) == (Verdict.FAILED, False)
    assert "is a mount point" in result.error
    (kept,) = root.rglob("below/42")
    assert kept.read_text() == "somebody's"
    assert "below/42" in str(kept)


async def test_unmounted_root_is_not_treated_as_empty(mounts: Mounts, tmp_path: Path) -> None:
    root, aside = tmp_path / "disk", tmp_path / "aside"
    root.mkdir()
    aside.mkdir()
    mounts.memory(root)
    mounts.bind(root, aside)
    (root / "42").write_text("an image")
    async with file_handler(root) as handler:
        call = call_of(handler, {"path": "42"}, identity=await handler.observe({"path": "42"}))
        mounts.unmount(root)
        with pytest.raises(ObservationError, match="was it unmounted or replaced"):
            await handler.observe({"path": "42"})
        result = await handler.clean(call)
        assert (result.verdict, result.retryable) == (Verdict.FAILED, True)
        assert (aside / "42").read_text() == "an image"
        mounts.bind(aside, root)
        result = await handler.clean(call)
        assert result == DELETED, result.error
    assert names_in(aside) == set()


async def test_i1_folder_mounted_twice_is_not_two_roots(mounts: Mounts, root: Path, other: Path) -> None:
    """A file in it would have two targets, and the end of one would remove what the other uses."""
    mounts.bind(root, other)
    make = make_file_handler_factory(run_directly)
    first, second = (make({"roots": [str(path)]}, path.name) for path in (root, other))
    await first.start()
    with pytest.raises(ValueError, match="are the same folder, mounted twice"):
        await second.start()
    await first.stop()


@pytest.mark.parametrize("setting", ["host", "sandbox", "container"])
async def test_i13_restart_without_disk_cleans_nothing(mounts, tmp_path, setting):
    """It never cleaned there, and /etc/fstab does not name the disk. A sandbox mounts the root onto itself."""
    disk, point, volume = (tmp_path / name for name in ("disk", "point", "volume"))
    for folder in (disk, point, volume):
        folder.mkdir()
    root = volume if setting == "container" else point
    mounts.memory(disk)
    mounts.bind(disk, root)
    async with node(tmp_path / "n1", root) as registry:
        assert not registry.disabled, "a first start on an empty root"
    (root / "42").write_text("an image")
    mounts.unmount(root)
    if setting != "host":
        mounts.bind(point, root)
    async with node(tmp_path / "n1", root) as registry:
        assert "was it unmounted or replaced" in registry.disabled["file"]
        assert os.listdir(root) == []  # noqa: PTH208 - names are enough
        mounts.bind(disk, root)
        await eventually(lambda: not registry.disabled)
        assert await clean(registry.find("file").handler, "42") == DELETED


async def test_full_disk_never_bypasses_trash(root: Path, mounts: Mounts) -> None:
    mounts.memory(root, "size=4m,nr_inodes=100")
    write(root, "folder/file"), write(root, "stays")
    await throw_away(root, "wanted", "old", "folder")
    with contextlib.suppress(OSError):
        for number in range(100):
            (root / f"filler-{number}").write_bytes(b"x" * 20_000)
    async with file_handler(root, trash="7d") as handler:
        assert "No space left" in (await clean(handler, "stays")).error
        assert (root / "stays").exists()
        trash_command(root, "restore", "wanted")
        trash_command(root, "purge", "--all", "--yes")
        assert (await clean(handler, "stays", token=101)).trash_until_s
    assert (in_trash(root), (root / "wanted").exists()) == (["stays"], True)
