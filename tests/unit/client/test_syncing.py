"""Which files and folders a sync reaches. tests/integration/temporary/test_durability.py cuts the power."""

import errno
import os
from pathlib import Path

import pytest

from garbagetruck.client.durability import make_durable, syncing


@pytest.fixture
def synced(monkeypatch):
    """The paths of the calls of fsync, and "all" for a sync of the whole file system."""
    seen = []
    monkeypatch.setattr(os, "fsync", lambda each: seen.append(Path(f"/proc/self/fd/{each}").readlink()))
    monkeypatch.setattr(syncing, "_sync_file_system", lambda _: seen.append("all"))
    return seen


def deny(monkeypatch, closed):
    """The superuser could open it whatever its mode."""
    real_open = os.open

    def open_unless_closed(path, flags):
        if path == closed:
            raise PermissionError(errno.EACCES, "Permission denied")
        return real_open(path, flags)

    monkeypatch.setattr(os, "open", open_unless_closed)


def test_i21_all_parents_are_synced_also_of_a_missing_file(tmp_path, synced):
    (tmp_path / "a/b").mkdir(parents=True)
    make_durable(tmp_path / "a/b/missing")
    assert synced[:4] == [tmp_path / "a/b", tmp_path / "a", tmp_path, tmp_path.parent]


def test_link_is_followed_only_at_the_top(tmp_path, synced):
    for name in ("tree", "links"):
        (tmp_path / name).mkdir()
    (tmp_path / "outside").touch()
    (tmp_path / "tree/link").symlink_to(tmp_path / "outside")
    (tmp_path / "links/top").symlink_to(tmp_path / "tree")
    make_durable(tmp_path / "links/top")
    assert {each.name for each in synced if tmp_path in each.parents} == {"tree", "links"}


@pytest.mark.parametrize("closed", ["box", "box/file"])
def test_i21_what_may_not_be_opened_is_synced_with_its_file_system(tmp_path, synced, monkeypatch, closed):
    (tmp_path / "box").mkdir()
    (tmp_path / "box/file").touch()
    deny(monkeypatch, tmp_path / closed)
    make_durable(tmp_path / "box/file")
    assert synced.count("all") == 1


@pytest.mark.parametrize(("mode", "kind"), [("w", "WRITE"), ("r", "READ")])
def test_sync_releases_no_lock_of_the_program(tmp_path, synced, mode, kind):
    fcntl = pytest.importorskip("fcntl")
    (tmp_path / "database").touch()
    with (tmp_path / "database").open(mode) as file:
        fcntl.lockf(file, fcntl.LOCK_EX if mode == "w" else fcntl.LOCK_SH)
        make_durable(tmp_path)
        assert kind in Path(f"/proc/self/fdinfo/{file.fileno()}").read_text()
    assert tmp_path / "database" in synced


def test_file_system_without_fsync_is_no_error(tmp_path, monkeypatch):
    calls = []

    def refuse(descriptor):
        calls.append(descriptor)
        raise OSError(errno.EINVAL, "Invalid argument")

    monkeypatch.setattr(os, "fsync", refuse)
    make_durable(tmp_path)
    assert calls
