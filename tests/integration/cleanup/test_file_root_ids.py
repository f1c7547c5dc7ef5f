"""A root's id: how it is made and remembered, and that attempts act only in the roots that were identified (I16)."""

import asyncio
import os
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

import pytest

from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.file import Markers, make_file_handler_factory, removal, roots, walk
from garbagetruck.cluster.handlers.file.markers import MARKER_PREFIX, find_markers_above, hash_root_path
from garbagetruck.cluster.handlers.file.paths import Root
from garbagetruck.cluster.handlers.file.roots import ID_FILE, RootState, examine_root
from garbagetruck.cluster.handlers.file.worker_root import HostRoot
from garbagetruck.cluster.handlers.interface import ObservationError, Store, Verdict, WrongStore
from tests.integration.cleanup.calls import DELETED, call_of, clean, file_handler, observe_calls
from tests.support.file_roots import point
from tests.support.trash import write

HERE = {"path": "42"}


@pytest.fixture
def root(tmp_path):
    return write(tmp_path, "root/42").parent


@asynccontextmanager
async def started(root, markers, run_blocking=run_directly):
    handler = make_file_handler_factory(run_blocking, markers)({"roots": [str(root)], "trash": "0s"}, "file")
    await handler.start()
    try:
        yield handler
    finally:
        await handler.stop()


async def id_seen_by(home, root):
    home.mkdir(exist_ok=True)
    async with started(root, Markers(home)) as handler:
        return (await handler.identify_stores()).get(root.name)


def touch_marker(root):
    (root / f"{MARKER_PREFIX}{hash_root_path(str(root))}").touch()


def wipe(root):
    shutil.rmtree(root)
    root.mkdir()
    touch_marker(root)


@pytest.mark.parametrize("like_nfs", [False, True])
def test_i16_nodes_that_start_together_agree(root, monkeypatch, like_nfs):
    if like_nfs:
        monkeypatch.setattr(walk, "_renameat2", lambda: None)
    together, offer = threading.Barrier(4, timeout=20), roots._try_create_id_file
    monkeypatch.setattr(roots, "_try_create_id_file", lambda *given: (together.wait(), offer(*given)))
    with ThreadPoolExecutor(4) as pool:
        states = pool.map(lambda _: examine_root(RootState(Root("", str(root), str(root))), Markers()), range(4))
    assert {each.id for each in states} == {(root / ID_FILE).read_text().strip()}
    assert len([*root.iterdir()]) == 3


async def test_id_is_public_and_moves_with_folder(tmp_path, root):
    umask = os.umask(0o077)
    try:
        first = await id_seen_by(tmp_path / "n1", root)
    finally:
        os.umask(umask)
    assert (root / ID_FILE).stat().st_mode & 0o777 == 0o644
    assert root / ID_FILE not in set(find_markers_above(str(root)))
    assert await id_seen_by(tmp_path / "n1", root.rename(tmp_path / "moved")) == first
    assert await id_seen_by(tmp_path / "n1", write(tmp_path, "other/42").parent) not in (first, None)


async def test_wiped_root_gets_its_id_back(tmp_path, root):
    first = await id_seen_by(tmp_path / "n1", root)
    wipe(root)
    assert await id_seen_by(tmp_path / "new", root) is None, "it leaves that to those who remember"
    assert await id_seen_by(tmp_path / "n1", root) == first
    assert await id_seen_by(tmp_path / "new", root) == first


async def test_new_node_draws_id_after_waiting(tmp_path, root, monkeypatch):
    monkeypatch.setattr(roots, "WAIT_FOR_ID_S", 0)
    touch_marker(root)
    assert await id_seen_by(tmp_path / "n1", root)


async def test_upgraded_root_gets_id_at_once(tmp_path, root):
    touch_marker(root)
    write(tmp_path, f"n1/roots/{hash_root_path(str(root))}", "")
    assert await id_seen_by(tmp_path / "n1", root)


async def test_full_disk_is_cleaned_without_id(root, mounts, monkeypatch):
    monkeypatch.setattr(roots, "WAIT_FOR_ID_S", 0)
    mounts.memory(root, "size=2m")
    async with file_handler(root) as handler:
        await clean(handler, "makes-the-lock")
    (root / ID_FILE).unlink()
    with pytest.raises(OSError, match="No space"):
        (root / "42").write_bytes(bytes(2**21))
    async with file_handler(root) as handler:
        assert await handler.identify_stores() == {}
        assert await clean(handler, "42") == DELETED
        assert await handler.identify_stores()


@pytest.mark.parametrize("fault", ["replaced", "missing", "other id", "damaged id"])
async def test_i16_attempts_need_identified_root(tmp_path, root, fault):
    async with file_handler(root) as handler:
        await handler.identify_stores()
        call = call_of(handler, HERE, identity=await handler.observe(HERE))
        if fault.endswith("id"):
            (root / ID_FILE).write_text("0" * 32 if fault == "other id" else "")
        else:
            root.rename(tmp_path / "aside")
            if fault == "replaced":
                (root / "lost+found").mkdir(parents=True)
        errors = []
        await handler.clean_all([call], lambda _, __, error: errors.append(error))
        await handler.observe_all(observe_calls([HERE]), lambda _, __, error: errors.append(error))
        assert [type(each) for each in errors] == [WrongStore] * 2
        with pytest.raises(WrongStore):
            await handler.clean(call)
        if fault == "other id":
            assert await handler.identify_stores() == {"root": "0" * 32}
            assert await handler.clean(call) == DELETED
        else:
            with pytest.raises(ObservationError, match=r"; mount|Mount|holds no id"):
                await handler.identify_stores()
            assert fault == "damaged id" or not (root / ID_FILE).exists()


async def test_i13_half_removed_folder_is_no_wrong_store(tmp_path, root, monkeypatch):
    def unmount_meanwhile(*tree, **how):
        walk.empty_tree(*tree, **how)
        root.rename(tmp_path / "aside")
        raise walk.StoppedError

    write(root, "tree/file")
    monkeypatch.setattr(removal, "empty_tree", unmount_meanwhile)
    async with file_handler(root, directories=True) as handler:
        await handler.identify_stores()
        assert (await clean(handler, "tree")).verdict is Verdict.GOES_ON


async def test_stores_follow_links_even_if_start_fails(tmp_path, root):
    link, missing = tmp_path / "link", tmp_path / "missing"
    link.symlink_to(root)
    handler = make_file_handler_factory(run_directly)({"roots": [str(link), str(missing)]}, "file")
    assert handler.list_stores()[0] == Store("", str(link))
    with pytest.raises(OSError, match="mount"):
        await handler.start()
    stores = handler.list_stores()
    assert stores[1:] == (Store("link", str(link), f"file:{root}"), Store("missing", str(missing), f"file:{missing}"))
    assert handler.canonical_target(HERE) == f"file:{root}/42"
    missing.mkdir()
    await handler.start()
    ids = await handler.identify_stores()
    assert handler.list_stores() is stores
    point(link, write(tmp_path, "next-release/42").parent)
    assert (await handler.identify_stores())["link"] != ids["link"]
    assert handler.list_stores()[1].prefix == f"file:{tmp_path}/next-release"
    await handler.stop()


async def test_hanging_root_takes_one_thread(root, monkeypatch):
    answers, hanging = threading.Event(), []
    async with started(root, Markers(), asyncio.to_thread) as handler:
        monkeypatch.setattr(os, "fstatvfs", lambda _: (hanging.append(1), answers.wait(20)))
        for _ in range(5):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(handler.identify_stores(), 0.05)
        answers.set()
        assert await handler.identify_stores()
    assert len(hanging) == 2


async def test_workers_root_gets_no_id(root):
    host = HostRoot(str(root), "scratch")
    host.open()
    async with started(root, host) as handler:
        assert await clean(handler, "42") == DELETED
    assert not (root / ID_FILE).exists()
