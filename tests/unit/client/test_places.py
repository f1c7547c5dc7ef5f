"""Whether the user that cleans a root could delete what another user makes there."""

import os

import pytest

from garbagetruck.client.temporary import places
from garbagetruck.client.temporary.places import describe_why_folder_cannot_be_cleaned
from garbagetruck.v1.temporary_pb2 import FindFolderResponse, Place

CLEANER = 61_001


def problem(root, path="", *, uid=CLEANER, shares_group=True, for_folders=False):
    gids = [root.stat().st_gid] if shares_group else []
    folder = FindFolderResponse(place=Place(root=str(root), path=path), cleaner_uid=uid, cleaner_gids=gids)
    return describe_why_folder_cannot_be_cleaned(folder, for_folders=for_folders)


@pytest.mark.parametrize("uid", [0, os.geteuid()])
def test_own_user_and_root_clean_folders(tmp_path, uid):
    assert not problem(tmp_path, uid=uid, for_folders=True)


def test_shared_group_cleans_files_only(tmp_path):
    tmp_path.chmod(0o2770)
    assert not problem(tmp_path)
    assert not problem(tmp_path, "new/folders")
    assert "ask the operator" in problem(tmp_path, for_folders=True)
    assert str(tmp_path) in problem(tmp_path, "new", shares_group=False)


@pytest.mark.parametrize(
    ("outer", "inner", "closed"),
    [(0o750, 0o770, ""), (0o700, 0o770, "a"), (0o770, 0o750, "a/b"), (0o770, 0o1777, "a/b")],
)
def test_folder_that_keeps_the_cleaner_out_is_named(tmp_path, outer, inner, closed):
    (tmp_path / "a/b").mkdir(parents=True)
    (tmp_path / "a/b").chmod(inner)
    (tmp_path / "a").chmod(outer)
    found = problem(tmp_path, "a/b")
    assert f"{tmp_path / closed};" in found if closed else not found


@pytest.mark.parametrize("installed", [True, False])
def test_remedy_under_credentials_names_the_unit_or_what_is_missing(tmp_path, monkeypatch, installed):
    monkeypatch.setattr(places, "UNIT_FILES", [str(tmp_path if installed else tmp_path / "worker.env")])
    choices = "/srv/uploads, the root of a `garbagetruck worker host --root`"
    folder = FindFolderResponse(place=Place(root=str(tmp_path)), cleaner_uid=CLEANER, choices=choices)
    said = describe_why_folder_cannot_be_cleaned(folder, for_folders=True, access=("n1:7601", True))
    assert ("systemctl enable" in said, f"lacks {tmp_path}/worker.env" in said) == (installed, not installed)


def test_pipe_in_place_of_a_marker_delays_nobody(tmp_path):
    os.mkfifo(tmp_path / ".garbagetruck-host")
    assert not places.split_into_root_and_path(str(tmp_path / "a")).root
