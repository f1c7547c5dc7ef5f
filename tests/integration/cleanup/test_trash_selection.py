"""Which entries of a trash a selection finds, and which of them come back."""

import itertools

import pytest

from garbagetruck.cluster.handlers.file import removal
from garbagetruck.cluster.handlers.file.entries import TrashError, open_root_trash
from garbagetruck.cluster.handlers.file.selection import Selection, SelectionError, plan_restore, select_entries
from tests.support.trash import throw_away, write


@pytest.fixture
def root(tmp_path, monkeypatch):
    """Each thing is trashed later than the one before."""
    monkeypatch.setattr(removal, "wall_ms", itertools.count(removal.wall_ms(), 1_000).__next__)
    return tmp_path


async def throw_versions(root, *versions):
    """Write `a/1` with each content, and trash the path beside it."""
    for content, trashed in versions:
        write(root, "a/1", content)
        await throw_away(root, trashed)


def paths(entries):
    return [each.path for each in entries]


async def test_finds_chosen_missing_and_enclosed(root):
    write(root, "c/1")
    await throw_away(root, "a/2", "ab", "a/1", "c")
    with open_root_trash(str(root)) as trash:
        found = select_entries(trash, Selection(["a", "b", "c/1"]))
    assert (paths(found.entries), found.missing) == (["a/2", "a/1"], ["b"])
    assert [(path, folder.path) for path, folder in found.enclosed] == [("c/1", "c")]


def test_refuses_path_outside_the_root(root):
    with open_root_trash(str(root)) as trash, pytest.raises(SelectionError):
        select_entries(trash, Selection(["../a"]))


async def test_restores_newest_version(root):
    await throw_versions(root, ("old", "a/1"), ("new", "a/1"))
    with open_root_trash(str(root)) as trash:
        plan = plan_restore(trash, select_entries(trash, Selection()))
        (entry,) = plan.entries
        plan.restore(entry)
    assert (root / "a/1").read_text() == "new"


async def test_newer_folder_outdates_file(root):
    await throw_versions(root, ("old", "a/1"), ("new", "a"))
    with open_root_trash(str(root)) as trash:
        plan = plan_restore(trash, select_entries(trash, Selection()))
    assert (paths(plan.entries), list(map(paths, plan.outdated))) == (["a"], [["a/1", "a"]])


async def test_dry_run_foresees_older_version(root):
    await throw_versions(root, ("old", "a"), ("new", "a/1"))
    with open_root_trash(str(root)) as trash:
        plan = plan_restore(trash, select_entries(trash, Selection()), dry_run=True)
        folder, file = plan.entries
        (root / "a").rmdir()
        plan.restore(folder)
        with pytest.raises(TrashError, match="older version"):
            plan.restore(file)
    assert not (root / "a").exists()


async def test_purges_files_before_folders(root):
    write(root, "a/1")
    await throw_away(root, "a", "b")
    with open_root_trash(str(root)) as trash:
        assert paths(select_entries(trash, Selection()).sorted_for_purge()) == ["b", "a"]
