"""A node refuses a new root that overlaps one of a running cluster, and takes over that of a stopped one."""

import os
import time

import pytest

from garbagetruck.base.hosts import HostError
from garbagetruck.base.roots import CLUSTER_FILE
from garbagetruck.cluster.handlers.file import Markers, worker_root
from garbagetruck.cluster.handlers.file.paths import Root
from garbagetruck.cluster.handlers.file.roots import RootState, check_root, examine_root
from garbagetruck.cluster.handlers.file.worker_root import HostRoot
from tests.integration.cleanup.mounting import Mounts

OVERLAPS = [("root", "root"), ("root", "root/a/b"), ("root/a/b", "root")]


def started(root, markers):
    """What a node does when it starts."""
    root.mkdir(parents=True, exist_ok=True)
    return examine_root(RootState(Root("", str(root), str(root))), markers)


def let_a_minute_pass(root):
    os.utime(root / CLUSTER_FILE, (time.time() - 60,) * 2)


@pytest.mark.parametrize(("first", "second"), OVERLAPS)
def test_i1_root_of_a_running_cluster_is_refused(tmp_path, first, second):
    (tmp_path / "root/a/b").mkdir(parents=True)
    state = started(tmp_path / first, running := Markers(cluster_id="old"))
    let_a_minute_pass(tmp_path / first)
    assert examine_root(state, running, closely=True) == state
    before = sorted(tmp_path.rglob("*"))

    assert "another cluster" in check_root(str(tmp_path / second), Markers(cluster_id="new"))
    assert "another cluster" in started(tmp_path / second, Markers(cluster_id="new")).problem.text
    assert sorted(tmp_path.rglob("*")) == before


@pytest.mark.parametrize(("first", "second"), OVERLAPS)
def test_root_of_a_stopped_cluster_is_taken_over(tmp_path, first, second):
    started(tmp_path / first, Markers(cluster_id="old"))
    let_a_minute_pass(tmp_path / first)
    assert started(tmp_path / second, Markers(cluster_id="new")).problem is None


def test_own_cluster_and_neighbours_are_no_conflict(tmp_path):
    for name, cluster_id in [("uploads", "old"), ("uploads", "old"), ("uploads-2", "new")]:
        assert started(tmp_path / name, Markers(cluster_id=cluster_id)).problem is None


@pytest.mark.parametrize(("first", "second"), OVERLAPS)
@pytest.mark.parametrize("restarts", [True, False])
def test_i1_only_one_cleans_when_the_first_comes_back(tmp_path, first, second, restarts):
    old, new = Markers(cluster_id="old"), Markers(cluster_id="new")
    of_old = started(tmp_path / first, old)
    let_a_minute_pass(tmp_path / first)
    of_new = started(tmp_path / second, new)

    of_old = started(tmp_path / first, old) if restarts else examine_root(of_old, old, closely=True)
    of_new = examine_root(of_new, new, closely=True)

    assert ("another cluster" in of_old.problem.text, of_new.problem) == (True, None)


def test_cluster_may_run_in_a_temporary_folder_of_another(tmp_path):
    started(tmp_path, outer := Markers(cluster_id="old"))
    assert started(tmp_path / "gt0abcdefghijklm/files", Markers(cluster_id="new")).problem is None
    let_a_minute_pass(tmp_path)
    assert started(tmp_path, outer).problem is None


def test_file_that_cannot_be_touched_is_replaced(tmp_path, monkeypatch):
    def of_another_user(*_, **__):
        raise PermissionError

    state = started(tmp_path, old := Markers(cluster_id="old"))
    let_a_minute_pass(tmp_path)
    monkeypatch.setattr(os, "utime", of_another_user)
    examine_root(state, old, closely=True)
    assert "another cluster" in check_root(str(tmp_path), Markers(cluster_id="new"))


def worker_of(root, cluster_id):
    (worker := HostRoot(str(root), "host")).open()
    worker.reserve_for_cluster(cluster_id)
    return worker


def test_i1_worker_of_another_cluster_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(worker_root, "TOUCHED_S_MAX", 0)  # it waits no longer
    _, leaving = worker_of(tmp_path, "old"), worker_of(tmp_path, "old")
    leaving.release_reservation()
    with pytest.raises(HostError, match="another cluster"):
        worker_of(tmp_path, "new")
    let_a_minute_pass(tmp_path)
    worker_of(tmp_path, "new")


def test_late_worker_follows_to_a_new_cluster_or_ends(tmp_path):
    prompt, late, stranded = (worker_of(tmp_path, "old") for _ in range(3))
    prompt.renew_reservation("new")
    for _ in range(worker_root.RIVALRIES_MAX):
        late.renew_reservation("old")
        stranded.renew_reservation("old")
    late.renew_reservation("new")
    with pytest.raises(HostError, match="another cluster"):
        stranded.renew_reservation("old")


def test_worker_follows_to_a_new_cluster_on_a_full_disk(tmp_path):
    (root := tmp_path / "root").mkdir()
    mounts = Mounts(tmp_path)
    try:
        mounts.memory(root, "size=64k")
        worker = worker_of(root, "the-old-one")
        with pytest.raises(OSError, match="No space"):
            (root / "filler").write_bytes(bytes(100_000))
        worker.renew_reservation("new")
        assert (root / CLUSTER_FILE).read_text() == "new\n"
    finally:
        mounts.take_down()


def test_i13_worker_notices_that_its_mounted_root_was_moved(tmp_path):
    source, root, mounts = tmp_path / "source", tmp_path / "root", Mounts(tmp_path)
    for each in (source, root):
        each.mkdir()
    try:
        mounts.bind(source, root)
        (worker := HostRoot(str(root), "host")).open()
        worker.verify()
        source.rename(tmp_path / "old")
        with pytest.raises(HostError, match="was moved"):
            worker.verify()
    finally:
        mounts.take_down()
