"""The rules for NFS that a local disk can show. tests/deploy/test_nfs.py tries them on a real server."""

import asyncio
import fcntl
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from garbagetruck.base import nfs, privileged
from garbagetruck.base.platforms import O_PATH
from garbagetruck.cluster import notices
from garbagetruck.cluster.cleanup.adapters import collect_disk_usage
from garbagetruck.cluster.handlers.file import handler as handler_module
from garbagetruck.cluster.handlers.file import removal, trash, walk
from garbagetruck.cluster.handlers.file.fence import Fence, LockHeldError
from garbagetruck.cluster.handlers.interface import NotYet, ObservationError, WrongStore
from garbagetruck.cluster.handlers.observations import ObserveCall
from garbagetruck.cluster.handlers.witnesses import Witness
from garbagetruck.cluster.node.preflight import check_configuration
from garbagetruck.cluster.status import NodeRole, NodeStatus
from tests.integration.cleanup.calls import (
    CLUSTER_ID,
    DELETED,
    call_of,
    clean,
    descriptors_in,
    file_handler,
)
from tests.support.file_roots import node, settings_of
from tests.support.waiting import eventually


@pytest.fixture
def root(tmp_path):
    (tmp_path / "root/staging").mkdir(parents=True)
    (tmp_path / "root/staging/cover").write_text("a picture")
    return tmp_path / "root"


@pytest.fixture
def like_nfs(monkeypatch):
    monkeypatch.setattr(nfs, "get_remote_fs_type", lambda _device: "nfs4")


@pytest.mark.parametrize("period", ["", "7d"])
@pytest.mark.parametrize("left_behind", ["nothing", "a folder", "a link"])
async def test_i14_a_thing_is_put_back_if_its_folder_has_moved(root, like_nfs, monkeypatch, period, left_behind):
    def late(folder, old, *arguments, **options):
        if old == b"cover":
            (root / "staging").rename(root / "album")
            if left_behind == "a folder":
                (root / "staging").mkdir()
            elif left_behind == "a link":
                (root / "staging").symlink_to("album")
        walk.rename_no_replace(folder, old, *arguments, **options)

    async with file_handler(root, trash=period or "0s") as handler:
        monkeypatch.setattr(trash if period else removal, "rename_no_replace", late)
        assert "put back" in (await clean(handler, "staging/cover")).error
    assert (root / "album/cover").read_text() == "a picture"


async def test_i13_a_file_is_closed_before_it_is_deleted(root, like_nfs, monkeypatch):
    """NFS would only rename it."""
    unlink, still_open = os.unlink, []

    def watched(name, *, dir_fd):
        still_open.append(descriptors_in(root / "staging" / os.fsdecode(name)))
        unlink(name, dir_fd=dir_fd)

    async with file_handler(root) as handler:
        monkeypatch.setattr(os, "unlink", watched)
        assert await clean(handler, "staging/cover") == DELETED
        monkeypatch.undo()
    assert still_open == [0]


@pytest.mark.parametrize("side", ["client", "server"])
@pytest.mark.parametrize("quiet_ms", [1_000, 10_000])
async def test_i18_buffered_writes_are_waited_for(root, request, monkeypatch, side, quiet_ms):
    if side == "client":
        request.getfixturevalue("like_nfs")
    else:
        (root.parent / "etab").write_text(f"{root.parent}\t10.0.0.0/24(rw,sync)\n")
        monkeypatch.setattr(nfs, "EXPORTS", root.parent / "etab")
    async with file_handler(root) as handler:
        with pytest.raises(NotYet) as waiting:
            await handler.inspect_target(ObserveCall(parameters={"path": "staging/cover"}, witness=Witness(quiet_ms)))
    assert waiting.value.again_in_s > 30


async def inspect(handler, path):
    return await handler.inspect_target(ObserveCall(parameters={"path": path}, witness=None))


@pytest.mark.parametrize("side", ["client", "server", "local"])
@pytest.mark.parametrize("period", ["", "7d"])
async def test_i14_reusable_name_that_goes_to_the_trash_counts_as_cached(root, request, monkeypatch, side, period):
    monkeypatch.setattr(nfs, "EXPORTS", root.parent / "etab")
    if side == "client":
        request.getfixturevalue("like_nfs")
    elif side == "server":
        (root.parent / "etab").write_text(f"{root.parent}\t10.0.0.0/24(rw,sync)\n")
    (root / "gt0abcdefghijklm").mkdir()
    paths = ("staging", "staging/cover", "missing", "gt0abcdefghijklm")
    async with file_handler(root, trash=period or "0s", directories=True) as handler:
        found = {path: await inspect(handler, path) for path in paths}
    cached = [path for path in paths if found[path].is_cached]
    assert cached == (["staging", "staging/cover"] if period and side != "local" else [])
    assert found["staging/cover"].size_bytes == len("a picture")


async def test_i14_name_of_a_file_with_another_link_counts_as_cached(root, like_nfs):
    os.link(root / "staging/cover", root / "other")
    async with file_handler(root) as handler:
        assert (await inspect(handler, "staging/cover")).is_cached


def test_a_file_that_a_client_has_borrowed_is_opened_once_it_is_back(root, monkeypatch):
    """A delegation is a lease of the kernel."""
    with (root / "staging/cover").open("rb") as borrower:
        fcntl.fcntl(borrower, fcntl.F_SETLEASE, fcntl.F_RDLCK)
        fcntl.fcntl(borrower, fcntl.F_SETSIG, signal.SIGURG)  # which is ignored
        monkeypatch.setattr(privileged, "time", SimpleNamespace(sleep=lambda _: borrower.close()))
        os.close(privileged.open_regular_file(root / "staging/cover", os.O_RDWR))
        assert borrower.closed


def test_refreshing_changes_nothing(root, like_nfs):
    (root / "circle").symlink_to("circle/circle")
    before = {each: each.lstat().st_ctime_ns for each in (root, *root.rglob("*"))}
    for path in ("staging/cover", "staging/missing", "missing/below", "staging/cover/below", "circle"):
        nfs.refresh_cached_path(root / path)
    assert {each: each.lstat().st_ctime_ns for each in (root, *root.rglob("*"))} == before


def test_i5_the_fence_meets_the_locks_of_nfs_clients(root):
    """The server holds a client's `flock` as a lock on all bytes."""
    fence = Fence(str(root), CLUSTER_ID)
    with fence:
        (lock,) = root.glob(".garbagetruck-fence-*")
        client = lock.open("r+b")
        with pytest.raises(BlockingIOError):
            fcntl.lockf(client, fcntl.LOCK_EX | fcntl.LOCK_NB)
    with client:
        fcntl.lockf(client, fcntl.LOCK_EX | fcntl.LOCK_NB)
        with pytest.raises(LockHeldError), fence:
            pass
    fence.close()


@pytest.mark.parametrize("lock", [".garbagetruck-fence-????????????", ".garbagetruck-trash/*/lock"])
@pytest.mark.parametrize("remedy", ["its holder ends", "rm"])
async def test_i4_a_lock_that_stays_taken_is_named_and_costs_no_attempt(root, monkeypatch, lock, remedy):
    monkeypatch.setattr(handler_module, "LOCK_WAIT_S_MAX", 0.01)
    here = {"path": "staging/cover"}
    async with file_handler(root, trash="7d") as handler:
        await handler.identify_stores()
        call = call_of(handler, here, identity=await handler.observe(here))
        with (
            Fence(str(root), CLUSTER_ID),
            walk.closing(os.open(root, O_PATH)) as folder,
            trash.open_trash(folder, create=True) as opened,
            opened.shard(call.idempotency_key, create=True) as shard,
            shard.locked(),
        ):
            (path,) = root.glob(lock)
        with path.open("rb") as holder:
            fcntl.flock(holder, fcntl.LOCK_EX)
            ends_s = time.monotonic() + 30
            call = call_of(handler, here, identity=call.identity, remaining_s=lambda: ends_s - time.monotonic())
            with pytest.raises(WrongStore):
                await handler.clean(call)
            with pytest.raises(ObservationError, match=f"`rm {path}`"):
                await handler.identify_stores()

            path.unlink() if remedy == "rm" else holder.close()

            await handler.identify_stores()
            assert (await handler.clean(call)).error == ""
    assert not (root / "staging/cover").exists()


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("hard,local_lock=none", ""),
        ("hard,nolock,local_lock=all", "`nolock`"),
        ("soft", "`soft`"),
        ("nocto", "`nocto`"),
    ],
)
async def test_unsafe_options_get_a_warning_and_go_on_working(tmp_path, root, monkeypatch, options, words):
    table, read = f"98 97 0:903 / {root} rw - nfs filer:/export rw,lookupcache=pos,{options}\n", Path.read_text
    monkeypatch.setattr(Path, "read_text", lambda path, **how: table if path.name == "mountinfo" else read(path, **how))
    monkeypatch.setattr(handler_module, "FIRST_PURGE_S", 0.01)
    async with node(tmp_path / "n1", root) as registry:
        status = NodeStatus(
            "n1", NodeRole.LEADER, 1, 1, 1, "", 0, 0, spaces=await eventually(lambda: collect_disk_usage(registry))
        )
        assert registry.disabled == {}
    said = [*notices.store_space_warnings([status])]
    flags = {"node.data_dir": str(tmp_path / "n1")}
    assert await asyncio.to_thread(check_configuration, tmp_path / "n1/node.toml", {}, flags, warn=said.append) == []
    assert [words in each for each in said if "is mounted with" in each] == ([True, True] if words else [])


def test_config_check_gives_up_on_a_silent_root(tmp_path, root):
    settings_of(tmp_path / "n1", root)
    program = """
import threading
from garbagetruck.cli.commands import config
from garbagetruck.cli.main import main
from garbagetruck.cluster.node import preflight
config.CHECK_S_MAX, preflight.check_configuration = 0.01, lambda *_, **__: threading.Event().wait()
main()
"""
    arguments = ["config", "check", "--config", tmp_path / "n1/node.toml"]
    done = subprocess.run([sys.executable, "-c", program, *arguments], capture_output=True, text=True, check=False)
    assert (done.returncode, "has not answered" in done.stderr) == (1, True)
