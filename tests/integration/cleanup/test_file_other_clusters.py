"""A node refuses a new root that overlaps one of a running cluster, and takes over that of a stopped one."""

import os
import time

import pytest

from garbagetruck.cluster.handlers.file import Markers
from garbagetruck.cluster.handlers.file.fence import Fence
from garbagetruck.cluster.handlers.file.paths import Root
from garbagetruck.cluster.handlers.file.roots import ID_FILE, RootState, check_root, examine

OVERLAPS = [("root", "root"), ("root", "root/a/b"), ("root/a/b", "root")]


def started(root, markers):
    """What a node does when it starts."""
    root.mkdir(parents=True, exist_ok=True)
    state = examine(RootState(Root("", str(root), str(root))), markers)
    if not state.problem:
        Fence(str(root), markers.cluster_id).prepare()
        examine(state, markers, closely=True)
    return state


def let_a_minute_pass(root):
    os.utime(root / ID_FILE, (time.time() - 60,) * 2)


@pytest.mark.parametrize(("first", "second"), OVERLAPS)
def test_i1_root_of_a_running_cluster_is_refused(tmp_path, first, second):
    (tmp_path / "root/a/b").mkdir(parents=True)
    state = started(tmp_path / first, running := Markers(cluster_id="old"))
    let_a_minute_pass(tmp_path / first)
    assert examine(state, running, closely=True) == state
    before = sorted(tmp_path.rglob("*"))

    assert "another cluster" in check_root(str(tmp_path / second), Markers(cluster_id="new"))
    assert "another cluster" in started(tmp_path / second, Markers(cluster_id="new")).problem
    assert sorted(tmp_path.rglob("*")) == before


@pytest.mark.parametrize(("first", "second"), OVERLAPS)
def test_root_of_a_stopped_cluster_is_taken_over(tmp_path, first, second):
    started(tmp_path / first, Markers(cluster_id="old"))
    let_a_minute_pass(tmp_path / first)
    assert started(tmp_path / second, Markers(cluster_id="new")).problem == ""


def test_own_cluster_and_neighbours_are_no_conflict(tmp_path):
    for name, cluster_id in [("uploads", "old"), ("uploads", "old"), ("uploads-2", "new")]:
        assert started(tmp_path / name, Markers(cluster_id=cluster_id)).problem == ""


def test_founders_do_not_refuse_each_other_before_the_lock_exists(tmp_path):
    new, first = RootState(Root("", str(tmp_path), str(tmp_path))), Markers(cluster_id="old")
    examine(examine(new, first), first, closely=True)
    assert examine(new, Markers(cluster_id="old")).problem == ""


def test_clusters_that_share_already_still_restart(tmp_path):
    started(tmp_path / "root", Markers(tmp_path, cluster_id="old"))
    Fence(str(tmp_path / "root"), "new").prepare()
    assert started(tmp_path / "root", Markers(cluster_id="new")).problem == ""
    assert started(tmp_path / "root", Markers(tmp_path, cluster_id="old")).problem == ""
