"""Looks that hide no error, and atomic and durable writes of small files."""

import errno
import os
import stat
from pathlib import Path

import pytest

from garbagetruck.base.files import (
    PRIVATE,
    create_file,
    open_replacement_file,
    path_exists,
    path_is_file,
    path_is_folder,
    path_is_link,
    replace_file,
)


@pytest.fixture
def path(tmp_path):
    return tmp_path / "node.json"


def contents(folder):
    return {each.name: each.read_bytes() for each in folder.iterdir()}


@pytest.fixture
def syncs(monkeypatch, tmp_path):
    """For each sync: whether it was of the folder, and what the folder held then."""
    seen = []
    monkeypatch.setattr(os, "fsync", lambda fd: seen.append((stat.S_ISDIR(os.fstat(fd).st_mode), contents(tmp_path))))
    return seen


def test_replace_syncs_file_before_rename_and_folder_after(path, syncs):
    path.write_text("old")
    replace_file(path, "né")
    new = "né".encode()
    assert syncs == [(False, {"node.json": b"old", "node.json.tmp": new}), (True, {"node.json": new})]


def test_create_syncs_file_and_folder(path, syncs):
    create_file(path, b"new")
    assert syncs == [(False, {"node.json": b"new"}), (True, {"node.json": b"new"})]


@pytest.mark.parametrize("shared_folder", [False, True])
@pytest.mark.parametrize(("owner", "call"), [(os, "fsync"), (Path, "replace")])
def test_failed_replace_leaves_only_the_old_file(path, monkeypatch, owner, call, shared_folder):
    def fail(*_):
        raise OSError(errno.ENOSPC, "full")

    path.write_text("old")
    monkeypatch.setattr(owner, call, fail)
    with pytest.raises(OSError, match="full"):
        replace_file(path, b"new", shared_folder=shared_folder)
    assert contents(path.parent) == {"node.json": b"old"}


def test_interrupted_block_leaves_no_file(path):
    with pytest.raises(KeyboardInterrupt), open_replacement_file(path):
        raise KeyboardInterrupt
    assert contents(path.parent) == {}


def test_leftover_of_a_crash_is_removed_and_not_followed(path):
    other = path.with_name("other")
    other.write_text("other")
    path.with_name("node.json.tmp").symlink_to(other)
    replace_file(path, b"new")
    assert contents(path.parent) == {"node.json": b"new", "other": b"other"}


def test_shared_folder_writers_do_not_collide(path):
    path.with_name("node.json.tmp").write_text("foreign")
    with open_replacement_file(path, shared_folder=True) as slow:
        slow.write(b"slow")
        replace_file(path, b"quick", shared_folder=True)
    assert contents(path.parent) == {"node.json": b"slow", "node.json.tmp": b"foreign"}


def test_longest_name_can_be_written_in_a_shared_folder(tmp_path):
    replace_file(tmp_path / ("n" * 255), b"new", shared_folder=True)
    assert contents(tmp_path) == {"n" * 255: b"new"}


def test_private_file_is_private_from_its_creation(path):
    path.touch(0o644)
    with open_replacement_file(path, mode=PRIVATE) as file:
        assert stat.S_IMODE(os.fstat(file.fileno()).st_mode) == PRIVATE
    create_file(path.with_name("key"), "secret", mode=PRIVATE)
    assert {stat.S_IMODE(each.stat().st_mode) for each in path.parent.iterdir()} == {PRIVATE}


def test_create_refuses_an_existing_file(path):
    path.write_text("old")
    with pytest.raises(FileExistsError):
        create_file(path, b"new")
    assert path.read_text() == "old"


def test_create_refuses_a_dangling_link(path):
    path.symlink_to("elsewhere")
    with pytest.raises(FileExistsError):
        create_file(path, b"new")
    assert list(path.parent.iterdir()) == [path]


@pytest.mark.parametrize("look", [path_exists, path_is_file, path_is_folder, path_is_link])
@pytest.mark.parametrize("number", [errno.EACCES, errno.EIO, errno.ESTALE])
def test_i17_what_cannot_be_read_is_not_absent(path, monkeypatch, look, number):
    def fail(*_, **__):
        raise OSError(number, os.strerror(number))

    assert look(path) is False
    with monkeypatch.context() as patch:
        patch.setattr(Path, "stat", fail)
        with pytest.raises(OSError, match=os.strerror(number)):
            look(path)


def test_looks_tell_files_folders_and_links_apart(tmp_path):
    (tmp_path / "file").touch()
    (tmp_path / "folder").mkdir()
    (tmp_path / "link").symlink_to("folder")
    (tmp_path / "loop").symlink_to("loop")
    names = ["file", "file/below", "folder", "link", "loop", "null\0"]

    def found(look):
        return [name for name in names if look(tmp_path / name)]

    assert found(path_exists) == ["file", "folder", "link"]
    assert found(path_is_file) == ["file"]
    assert found(path_is_folder) == ["folder", "link"]
    assert found(path_is_link) == ["link", "loop"]
