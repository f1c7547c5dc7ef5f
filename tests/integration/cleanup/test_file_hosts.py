"""A worker's root: who else may clean near it, and how files are removed there."""

import os
import re
import shutil
from pathlib import Path

import pytest
import structlog

from garbagetruck.base.hosts import HOST_FILE, HostError
from garbagetruck.cli.processes.worker_files import start_file_cleaner
from garbagetruck.client import Task
from garbagetruck.cluster.cleanup.adapters import check_handlers
from garbagetruck.cluster.handlers.file import markers
from garbagetruck.cluster.handlers.file.removal import STAMP
from garbagetruck.cluster.handlers.file.worker_root import HANDLER_FILE, HostRoot
from garbagetruck.v1.worker_pb2 import TaskOutcome
from tests.integration.cleanup.calls import wait_for_a_new_timestamp
from tests.support.file_roots import node, settings_of

PLACES = [("a/b", "is a"), ("a/b/c/d", "lies within the"), ("", "contains the")]
"""Second roots, when the first is a/b."""


@pytest.fixture
def disk(tmp_path):
    (tmp_path / "disk/a/b/c/d").mkdir(parents=True)
    return tmp_path / "disk"


@pytest.fixture
async def files(disk, monkeypatch):
    monkeypatch.setattr(structlog, "configure", lambda **_: None)
    async with start_file_cleaner(serving(disk), "scratch") as cleaner:
        yield cleaner


def serving(folder, handler="scratch"):
    root = HostRoot(str(folder), handler)
    root.open()
    root.bind_to_handler()
    return root


def follow_the_advice(message):
    Path(re.search(r"remove (\S+)$", message)[1]).unlink()


async def attempt(files, path, token=100, between=lambda: None):
    task = Task(path=path, fencing_token=token, idempotency_key="f" * 32, attempt=1, cluster_id="c", clock=lambda: 60)
    task.identity = await files.observe(task)
    if task.answer is None:
        between()
        await files.clean(task)
    if task.answer is None:
        return "DONE"
    return f"{TaskOutcome.Name(task.answer.outcome).removeprefix('TASK_OUTCOME_')} {task.answer.reason}".strip()


@pytest.mark.parametrize(("place", "relation"), PLACES)
async def test_i1_worker_refuses_overlap_with_node_root(tmp_path, disk, place, relation):
    async with node(tmp_path / "n1", disk / "a/b"):
        pass
    with pytest.raises(HostError, match=f"{relation} node's root") as refused:
        serving(disk / place)
    assert not (disk / place / HOST_FILE).exists()
    follow_the_advice(str(refused.value))
    assert serving(disk / place).host


@pytest.mark.parametrize(("place", "relation"), PLACES)
async def test_i1_node_refuses_overlap_with_worker_root(tmp_path, disk, place, relation):
    serving(disk / "a/b")
    (problem,) = check_handlers(settings_of(tmp_path / "n1", disk / place).handlers)
    assert f"{relation} worker's root" in problem.problem
    async with node(tmp_path / "n1", disk / place) as registry:
        assert f"{relation} worker's root" in registry.disabled["file"]
    follow_the_advice(problem.problem)
    async with node(tmp_path / "n1", disk / place) as registry:
        assert not registry.disabled


@pytest.mark.parametrize(("place", "relation"), PLACES[1:])
def test_i1_the_roots_of_workers_do_not_nest(disk, place, relation):
    serving(disk / "a/b")
    with pytest.raises(HostError, match=f"{relation} worker's root"):
        serving(disk / place)


async def test_node_root_is_detected_under_other_path(tmp_path, disk):
    async with node(tmp_path / "n1", disk / "a"):
        pass
    with pytest.raises(HostError, match="lies within the node's root"):
        serving((disk / "a").rename(disk / "as-mounted-here") / "b")


async def test_enclosing_root_is_detected_without_scan(tmp_path, disk, monkeypatch):
    monkeypatch.setattr(markers, "ENTRIES_MAX", 0)
    async with node(tmp_path / "n1", disk / "a"):
        with pytest.raises(HostError, match="lies within the node's root"):
            serving(disk / "a/b")


async def test_stray_marker_below_used_root_is_ignored(tmp_path, disk):
    """As when an application unpacks a copy of another root."""
    (disk / "z/copy").mkdir(parents=True)
    host = serving(disk / "z").host
    async with node(tmp_path / "n1", disk / "a"):
        for folder in ("a/b", "z/copy"):
            shutil.copy(disk / "z" / HOST_FILE, disk / folder)
    async with node(tmp_path / "n1", disk / "a") as registry:
        assert not registry.disabled
    assert serving(disk / "z").host == host


def test_i1_root_is_bound_to_first_accepted_handler(disk):
    typo = HostRoot(str(disk), "scrach")
    typo.open()
    assert serving(disk).host == serving(disk).host == typo.host
    for step in (typo.bind_to_handler, typo.open):
        with pytest.raises(HostError, match="serves the handler 'scratch'") as refused:
            step()
    follow_the_advice(str(refused.value))
    typo.bind_to_handler()


def test_a_missing_root_is_not_made(disk):
    with pytest.raises(HostError, match="is not a folder"):
        serving(disk / "missing")
    assert not (disk / "missing").exists()


async def test_worker_removes_files_and_folders(disk, files):
    (disk / "$(x) *").touch()
    assert [await attempt(files, each) for each in ("$(x) *", "a", "a")] == ["DONE", "DONE", "ALREADY_GONE"]
    assert [each.name for each in disk.iterdir() if not each.name.startswith(".garbagetruck-")] == []


@pytest.mark.parametrize("path", [HOST_FILE, HANDLER_FILE, "link/b", "link"])
async def test_own_files_and_links_are_refused(disk, files, path):
    (disk / "link").symlink_to("a")
    assert (await attempt(files, path)).startswith("FAILED_PERMANENTLY")
    assert (disk / path).exists()


async def test_i5_identity_stamp_and_token_fence_a_late_attempt(disk, files):
    def recreate():
        wait_for_a_new_timestamp()
        (disk / "x").write_text("new")

    (disk / "x").touch()
    assert "changed since it was observed" in await attempt(files, "x", token=200, between=recreate)
    assert "claim 100 was overtaken" in await attempt(files, "x", token=100)
    os.setxattr(disk / "x", STAMP, b"301")
    assert "has fencing token 301" in await attempt(files, "x", token=300)
    assert (disk / "x").read_text() == "new"


async def test_i13_a_replaced_root_is_never_already_gone(disk, files):
    def replace():
        disk.rename(disk.with_name("away"))
        disk.mkdir()

    assert "has lost the host id" in await attempt(files, "a", between=replace)
    assert "has lost the host id" in await attempt(files, "a")
    assert list(disk.iterdir()) == []
    disk.with_name("away").rename(disk)
    assert await attempt(files, "a") == "DONE"
