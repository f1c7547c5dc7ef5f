"""What `Erase` finds for the name of a tracked, kept or cleaned resource."""

import pytest

from garbagetruck.cluster.machine import eviction
from tests.support.history import Recorded, row
from tests.unit.api.erasing.site import ERASED, HOST, INDEX, WAITING, list_locations


async def record(site, name, *paths, outcome="kept"):
    rows = [row(name, step=step, target=f"file:{site.root}/{path}", outcome=outcome) for step, path in enumerate(paths)]
    await Recorded(site.api).add(*rows)


async def test_tracked_resource_needs_no_file(site):
    await site.lease("row", INDEX)
    erasure = await site.erase("row")
    assert (erasure.state, erasure.targets[0].target, list_locations(erasure)) == (
        WAITING,
        "worker:/index/rows/1",
        [""],
    )


async def test_resource_without_a_cleanup_is_refused(site):
    site.write("lock")
    await site.lease("lock")
    assert "has no cleanup" in await site.refuse("lock", place=site.place("lock"))


@pytest.mark.parametrize("standing", ["leased", "kept", "cleaned"])
async def test_name_and_path_of_different_things_are_refused(site, standing):
    await {"leased": site.lease, "kept": site.keep, "cleaned": site.clean}[standing]("photo", "elsewhere")
    await record(site, "photo", "elsewhere")
    site.write("photo")
    assert "may mean the resource 'photo'" in await site.refuse("photo", place=site.place("photo"))
    (site.root / "photo").unlink()
    assert list_locations(await site.erase("photo", place=site.place("photo"))) == [f"{site.root}/elsewhere"]


@pytest.fixture
def without_recent_keeps(monkeypatch):
    monkeypatch.setattr(eviction, "RECENT_KEEPS_BYTES_MAX", 0)


async def test_recently_kept_name_needs_no_history(site):
    await site.keep("photo", "large", "small")
    assert list_locations(await site.erase("photo")) == [f"{site.root}/large", f"{site.root}/small"]


@pytest.mark.usefixtures("without_recent_keeps")
async def test_kept_name_stands_for_the_targets_that_match_its_fingerprints(site):
    await site.keep("photo", "large", "small")
    await record(site, "photo", "large", "small", "of-an-earlier-generation")
    erasure = await site.erase("photo")
    assert (erasure.resource, list_locations(erasure)) == ("photo", [f"{site.root}/large", f"{site.root}/small"])


@pytest.mark.usefixtures("without_recent_keeps")
async def test_kept_name_that_is_its_path_needs_no_history(site):
    await site.keep("uploads/42", "uploads/42")
    assert list_locations(await site.erase("uploads/42")) == [f"{site.root}/uploads/42"]


@pytest.mark.usefixtures("without_recent_keeps")
async def test_i20_kept_name_is_refused_unless_all_of_it_is_found(site):
    await site.keep("photo", "photo", "small", age_ms=1)
    assert "name the paths" in await site.refuse("photo")
    await record(site, "photo", "photo")
    assert (await site.refuse("photo")).startswith("OWNER_UNKNOWN")
    site.wait(20_000)
    assert "name the paths" in await site.refuse("photo")


async def test_recently_kept_name_is_erased_with_all_of_its_cleanups(site):
    await site.keep("photo", INDEX, "a")
    erasure = await site.erase("photo")
    assert [each.target for each in erasure.targets] == ["worker:/index/rows/1", f"file:{site.root}/a"]
    for _ in erasure.targets:
        site.finish("photo")
    assert not site.machine.is_name_kept("default", "photo")


async def test_i20_tracked_name_that_keeps_another_file_is_refused(site):
    old = site.write("v1")
    await site.keep("avatar", "v1")
    await site.lease("avatar", "v2")
    assert "paths" in await site.refuse("avatar")
    await site.erase(old)
    site.finish(old)
    assert list_locations(await site.erase("avatar")) == [f"{site.root}/v2"]


@pytest.mark.parametrize("kept", [[], ["a"]])
async def test_tracked_name_that_keeps_no_other_file_is_erased(site, kept):
    await site.keep("avatar", *kept)
    await site.lease("avatar", "a")
    assert (await site.erase("avatar")).state == WAITING


@pytest.mark.parametrize("standing", ["keep", "clean"])
async def test_name_cancels_the_erasure_that_it_has_joined(site, standing):
    path = site.write("a")
    await getattr(site, standing)("photo", "a")
    first = await site.erase(path)
    assert (await site.erase("photo")).id == first.id
    assert (await site.cancel("photo")).id == first.id
    assert "is not marked" in await site.refuse("photo", "CancelErasure")


async def test_i1_erased_name_leaves_the_copy_of_a_later_resource(site):
    await site.call("Release", lease_id=(await site.lease("alice", "a")).id)
    await site.erase("alice")
    site.finish("alice")
    site.write("a")
    await site.clean("bob", "a")
    with site.api.untouched():
        assert (await site.erase("alice")).state == ERASED


@pytest.mark.parametrize("source", ["tombstone", "history"])
@pytest.mark.parametrize(("first", "second"), [("a/f", "a/f"), ("a", "a/f"), ("a/f", "a")])
async def test_i1_cleaned_name_leaves_the_copy_of_a_later_resource(site, source, first, second):
    for name, path in ("alice", first), ("bob", second):
        site.write("a/f")
        await (site.clean(name, path) if source == "tombstone" else site.throw_away(path))
    if (site.root / "a").exists():
        (site.root / "a").rmdir()
    if source == "history":
        alice = row("alice", target=f"file:{site.root}/{first}")
        await Recorded(site.api).add(alice, row("bob", 1, target=f"file:{site.root}/{second}"))
    assert "another resource was cleaned" in await site.refuse("alice")
    assert (await site.erase("bob")).state == WAITING


@pytest.mark.usefixtures("without_recent_keeps")
async def test_name_that_was_kept_long_ago_with_more_than_files_is_refused(site):
    await site.keep("photo", "a", INDEX)
    rows = (
        row("photo", target=f"file:{site.root}/a"),
        row("photo", step=1, handler="index", target="worker:/index/rows/1"),
    )
    await Recorded(site.api).add(*rows)
    assert "not only with files or objects" in await site.refuse("photo")
    await site.lease("photo", "a", INDEX, ttl_ms=7_200_000)
    erasure = await site.erase("photo")
    assert not erasure.obstacles
    for _ in erasure.targets:
        site.finish("photo")
    assert not site.machine.is_name_kept("default", "photo")


async def test_kept_file_of_a_worker_is_found_by_its_name(site):
    await site.keep("photo", {"handler": "scratch", "parameters": {"host": HOST, "path": "a"}})
    await Recorded(site.api).add(row("photo", handler="scratch", target=f"worker:/scratch/{HOST}/a"))
    assert (await site.erase("photo")).state == WAITING


async def test_i1_reader_of_a_kept_name_is_waited_for(site):
    path = site.write("a")
    await site.keep("a", "a")
    await site.lease("a")
    assert (await site.refuse(path)).startswith("TARGET_IN_USE")
    assert [each.kind for each in (await site.erase("a")).obstacles] == ["lease"]


async def test_i1_file_in_a_kept_folder_is_not_taken_from_its_reader(site):
    path = site.write("album/a")
    await site.keep("album", "album")
    await site.lease("album")
    assert (await site.refuse(path)).startswith("TARGET_IN_USE")


async def test_i14_name_does_not_end_the_keep_of_another(site):
    await site.keep("a", "a")
    await site.keep("b", "a")
    assert (await site.refuse("a")).startswith("KEPT_BY_OTHERS")


async def test_kept_name_joins_the_erasure_of_its_path(site):
    await site.keep("a", "a")
    first = await site.erase(site.write("a"))
    assert (await site.erase("a")).id == first.id


@pytest.mark.parametrize("source", ["tombstone", "history"])
async def test_cleaned_name_stands_for_its_copy_in_the_trash(site, source):
    path = site.write("a")
    if source == "tombstone":
        await site.clean("draft", "a")
    else:
        await site.throw_away("a")
        await record(site, "draft", "a", outcome="deleted")
    erasure = await site.erase("draft")
    assert (erasure.state, erasure.resource, list_locations(erasure)) == (WAITING, "draft", [path])


@pytest.mark.parametrize("successor", ["file", "lease", "keep"])
async def test_i1_cleaned_name_never_stands_for_a_newer_thing(site, successor):
    await site.clean("draft", "a")
    if successor == "file":
        site.write("a")
    else:
        await {"lease": site.lease, "keep": site.keep}[successor]("newer", "a")
    assert "may be something else" in await site.refuse("draft")


async def test_i1_cleaned_name_of_a_worker_is_refused_unless_it_was_erased(site):
    await site.clean("cleaned", INDEX)
    assert "no node can see" in await site.refuse("cleaned")
    await site.call("Release", lease_id=(await site.lease("erased", INDEX)).id)
    await site.erase("erased")
    site.finish("erased")
    assert (await site.erase("erased")).state == ERASED


async def test_listed_resource_must_be_in_its_generation(site):
    await site.lease("job", "a")
    generation = site.resource("job").generation
    assert (await site.refuse("job", generation=generation + 1)).startswith("RESOURCE_CHANGED")
    assert (await site.erase("job", generation=generation)).state == WAITING


async def test_i14_listed_resource_that_was_kept_meanwhile_is_refused(site):
    lease = await site.lease("a", "a")
    generation = site.resource("a").generation
    other = await site.lease("a", holder="other")
    await site.call("Release", lease_id=lease.id, keep_resource=True)
    assert "permanent" in await site.refuse("a", generation=generation)
    await site.call("Release", lease_id=other.id)
    assert (await site.refuse("a", generation=generation)).startswith("RESOURCE_NOT_FOUND")


async def test_listed_resource_that_was_cleaned_meanwhile_loses_its_copy(site):
    site.write("a")
    await site.clean("draft", "a")
    assert (await site.erase("draft", generation=site.resource("draft").generation)).state == WAITING
