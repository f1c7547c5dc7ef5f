"""A real node finds each kind of thing, and calls it erased only when its file and its copies are gone (I20)."""

import asyncio

import pytest

import garbagetruck
from garbagetruck.client.records.overview import CleanupSettings
from tests.support.one_node import prepared, running, until_cleaned
from tests.support.trash import in_trash, write


@pytest.fixture
async def node(tmp_path):
    root = tmp_path.resolve() / "root"
    root.mkdir()
    handlers = tmp_path / "handlers.toml"
    handlers.write_text(f'[handlers.uploads]\nkind = "file"\nroots = ["{root}"]\ntrash = "7d"\ndirectories = true\n')
    place = prepared(tmp_path / "cluster", handlers=handlers, storage="folder")
    async with running(place, bootstrap=True) as started, garbagetruck.connect(place.api, timeout=60) as truck:
        await started.become_ready()
        await truck.namespaces.set("default", cleanup=CleanupSettings(grace_ms_min=0))
        yield truck, root


async def end_lease(truck, root, name, path, *, keep):
    write(root, path)
    lease = await truck.acquire(name, holder="tests", ttl=60.0, cleanup=garbagetruck.Cleanup("uploads", path=path))
    await truck.release(lease.id, keep_resource=keep)
    if not keep:
        await until_cleaned(truck, name)


async def test_i20_kept_untracked_and_trashed_things_are_erased(node):
    truck, root = node
    await end_lease(truck, root, "draft", "draft", keep=False)
    await end_lease(truck, root, "old", "by-path", keep=False)
    await end_lease(truck, root, "new", "by-path", keep=True)
    async with truck.temp_dir(root) as folder, truck.temp_file(root) as file:
        write(folder.path, "a")
        await folder.hand_over("7d")
        file.path.write_text("content")
        await file.keep_as(root / "renamed")
    assert in_trash(root) == ["by-path", "draft"]
    things = [root / "draft", root / "by-path", str(write(root, "untracked")), folder.path, f"file://{root}/renamed"]
    for _ in range(2):
        await asyncio.gather(*(truck.erase(each, reason="asked for", timeout=60) for each in things))
    assert in_trash(root) == []
    assert [each for each in root.iterdir() if not each.name.startswith(".garbagetruck-")] == []
    with pytest.raises(garbagetruck.NotFound):
        await truck.erase(root / "misspelt", reason="asked for")


@pytest.mark.long
async def test_fresh_keep_without_a_file_is_erased_after_a_wait(node):
    truck, root = node
    await end_lease(truck, root, "photo", "a", keep=True)
    (root / "a").unlink()
    assert (await truck.erase(root / "a", reason="asked for", timeout=60)).resource == f"{root}/a"


async def test_i1_kept_name_does_not_erase_the_file_that_has_taken_its_path(node):
    truck, root = node
    await end_lease(truck, root, "ann", "avatar", keep=True)
    async with truck.temp_file(root) as file:
        file.path.write_text("Bob")
        await file.keep_as(root / "avatar")
    with pytest.raises(garbagetruck.InvalidArgument, match=f"somebody else's: {root}/avatar"):
        await truck.erase("ann", reason="asked for", timeout=60)
    assert (root / "avatar").read_text() == "Bob"


async def test_i20_name_with_two_paths_is_erased_as_advised(node):
    truck, root = node
    await end_lease(truck, root, "avatar", "v1", keep=False)
    cleanups = [garbagetruck.Cleanup("uploads", path=str(write(root, each))) for each in ("v2", "v2-small")]
    await truck.acquire("avatar", holder="tests", ttl="7d", cleanup=cleanups)
    with pytest.raises(garbagetruck.InvalidArgument) as raised:
        await truck.erase("avatar", reason="asked for", timeout=60)
    for each in raised.value.message.rpartition(": ")[2], "avatar", "avatar":
        await truck.erase(each, reason="asked for", timeout=60)
    assert (in_trash(root), list(root.glob("v*"))) == ([], [])
