"""Targets in one folder share its descriptor, and nothing is lost if that folder is replaced meanwhile."""

import asyncio
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from garbagetruck.cluster.handlers.file import FileHandler, walk
from garbagetruck.cluster.handlers.file.paths import Place, Root
from garbagetruck.cluster.handlers.file.removal import observe
from garbagetruck.cluster.handlers.file.walk import Folders, read_root_device_and_inode
from garbagetruck.cluster.handlers.interface import ABSENT, CleanupResult
from tests.integration.cleanup.calls import DELETED, call_of, descriptors_in, file_handler, names_in

FILES = 10


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """Files 0 to 9 lie in `uploads`, and 10 to 19 in `others`."""
    path = tmp_path / "root"
    for folder, numbers in (("uploads", range(FILES)), ("others", range(FILES, 2 * FILES))):
        (path / folder).mkdir(parents=True)
        for number in numbers:
            (path / folder / str(number)).write_text("an image")
    return path


def swap(root: Path) -> None:
    """Have each folder stand under the other's name."""
    (root / "uploads").rename(root / "aside")
    (root / "others").rename(root / "uploads")
    (root / "aside").rename(root / "others")


def test_i4_observe_reopens_replaced_folder(root: Path) -> None:
    device, _ = identity = read_root_device_and_inode(str(root))

    def look(name: int) -> str:
        place = Place(Root("root", str(root), str(root)), f"uploads/{name}")
        return observe(place, folders, device, directories=False).identity

    with Folders(Root("root", str(root), str(root)), identity) as folders:
        assert look(FILES) == ABSENT
        assert look(1) != ABSENT
        swap(root)
        assert look(FILES) != ABSENT
        assert look(1) == ABSENT


async def test_i4_removal_reopens_replaced_folder(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Else the file would stay for ever: its resource would be forgotten."""
    here, there = {"path": "uploads/1"}, {"path": f"uploads/{FILES}"}
    async with file_handler(root) as handler:
        first = call_of(handler, here, identity=await handler.observe(here), resource="here")
        swap(root)
        second = call_of(handler, there, identity=await handler.observe(there), resource="there")
        swap(root)
        _after_the_first_unlink(monkeypatch, lambda: swap(root))
        assert await asyncio.gather(*map(handler.clean, (first, second))) == [DELETED] * 2
    assert not (root / "uploads" / str(FILES)).exists()


async def test_i1_files_in_moved_folder_stay(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its files have other names by then, under which other resources may be leased."""
    places = [{"path": f"uploads/{number}"} for number in range(3)]
    async with file_handler(root) as handler:
        calls = [
            call_of(handler, place, identity=await handler.observe(place), resource=place["path"]) for place in places
        ]
        _after_the_first_unlink(monkeypatch, lambda: (root / "uploads").rename(root / "published"))
        results = await asyncio.gather(*map(handler.clean, calls))
    assert results == [DELETED, *[CleanupResult.already_gone()] * 2]
    assert names_in(root / "published") == {str(number) for number in range(1, FILES)}


def _after_the_first_unlink(monkeypatch: pytest.MonkeyPatch, do: Callable[[], object]) -> None:
    unlink, left = os.unlink, [do]

    def unlink_and_do(path: bytes, *, dir_fd: int) -> None:
        unlink(path, dir_fd=dir_fd)
        if left:
            left.pop()()

    monkeypatch.setattr(os, "unlink", unlink_and_do)


async def test_sibling_files_share_one_walk(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    walks, opened = list[bytes](), walk.open_directory

    def count(directory: int, name: bytes, *, to_list: bool = False) -> int:
        walks.append(name)
        return opened(directory, name, to_list=to_list)

    monkeypatch.setattr(walk, "open_directory", count)
    async with file_handler(root) as handler:
        await _clean_all(handler, range(1))  # which opens what the handler keeps
        descriptors, walks[:] = descriptors_in(root), []
        await _clean_all(handler, range(1, FILES))
        assert walks == [b"uploads"] * 2
        assert descriptors_in(root) == descriptors


async def _clean_all(handler: FileHandler, numbers: range) -> None:
    places = [{"path": f"uploads/{number}"} for number in numbers]
    seen = await asyncio.gather(*map(handler.observe, places))
    calls = [
        call_of(handler, place, identity=identity, resource=place["path"])
        for place, identity in zip(places, seen, strict=True)
    ]
    assert await asyncio.gather(*map(handler.clean, calls)) == [DELETED] * len(calls)


async def test_files_share_walk_with_directories_option(root, monkeypatch):
    walks, opened = list[bytes](), walk.open_directory
    monkeypatch.setattr(walk, "open_directory", lambda above, name: walks.append(name) or opened(above, name))
    async with file_handler(root, directories=True) as handler:
        await _clean_all(handler, range(FILES))
    assert walks == [b"uploads"] * 2
