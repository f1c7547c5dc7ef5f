"""What `Erase` finds at a path, and what it refuses there."""

import asyncio
import shlex
from dataclasses import replace

import pytest

from garbagetruck.cluster.references import NoReferences
from tests.support.waiting import eventually
from tests.unit.api.declared import PHOTOS
from tests.unit.api.erasing.site import ERASED, HOST, INDEX, WAITING, list_locations

SPELLINGS = ["{root}/a b", "{root}//./a b/", "file://{root}/a%20b", "file:{root}/a b"]


@pytest.mark.parametrize("spelling", SPELLINGS)
async def test_path_marks_its_owner_with_all_cleanups(site, spelling):
    await site.lease("job", "a b", INDEX)
    erasure = await site.erase(spelling.format(root=site.root))
    assert (erasure.state, erasure.resource, erasure.actor, erasure.reason) == (WAITING, "job", "me", "asked for")
    assert list_locations(erasure) == [f"{site.root}/a b", ""]
    assert site.resource("job").erasure_id == erasure.id


@pytest.mark.parametrize("other", ["b", {"handler": "scratch", "parameters": {"host": HOST, "path": "b"}}])
async def test_i1_path_does_not_erase_the_other_files_of_its_resource(site, other):
    await site.lease("job", "a", other)
    assert "name the resource 'job'" in await site.refuse(site.root / "a")
    erasure = await site.erase("job")
    assert (await site.erase(site.root / "a")).id == erasure.id
    assert (await site.cancel(site.root / "a")).id == erasure.id


async def test_path_through_a_link_is_the_file_that_the_client_has_found(site):
    path = site.write("real/f")
    (site.root / "cur").symlink_to("real")
    assert list_locations(await site.erase(site.root / "cur/f", place=site.place("real/f"))) == [path]


@pytest.mark.parametrize("was", ["file", "folder"])
async def test_i1_kept_path_that_is_a_folder_needs_prefix(site, was):
    site.write("a b" if was == "file" else "a b/own")
    await site.keep("photo", "a b")
    if was == "file":
        (site.root / "a b").unlink()
    site.write("a b/other")
    advised = shlex.quote(f"{site.root}/a b/")
    assert (await site.refuse(site.root / "a b")).endswith(f"`garbagetruck erase --prefix {advised}`")


@pytest.mark.parametrize("standing", ["keep", "lease"])
@pytest.mark.parametrize("by_name", [False, True])
async def test_i1_erasure_of_a_file_takes_no_folder_that_comes_after_the_mark(site, standing, by_name):
    path = site.write("a")
    name = "photo" if standing == "lease" else path
    await getattr(site, standing)(name, "a")
    erasure = await site.erase(name if by_name else path)
    assert not site.machine.erasure(site.resource(erasure.resource)).may_be_folder


@pytest.mark.parametrize("is_made", [False, True])
async def test_leased_path_may_be_a_folder_unless_a_file_is_there(site, is_made):
    if is_made:
        site.write("work/a")
    await site.lease("job", "work", site.write("log"))
    await site.erase("job")
    assert site.machine.erasure(site.resource("job")).may_be_folder


async def test_link_at_a_kept_path_is_refused(site):
    await site.keep("photo", "a")
    (site.root / "a").symlink_to(site.write("real"))
    assert "symbolic link" in await site.refuse(site.root / "a")
    (site.root / "a").unlink()
    assert (await site.erase(site.root / "a")).state == WAITING


@pytest.mark.parametrize("standing", ["untracked", "kept", "cleaned", "leased"])
async def test_copy_of_another_namespace_is_named_before_marking(site, standing):
    site.write("a")
    await site.throw_away("a", "shop")
    path = site.write("a")
    if standing != "untracked":
        await {"kept": site.keep, "cleaned": site.clean, "leased": site.lease}[standing]("photo", "a")
    for thing in [path, "photo"] if standing == "leased" else [path]:
        if standing == "leased":
            assert "trash purge" in (await site.erase(thing, dry_run=True)).obstacles[-1].description
        else:
            assert "trash purge" in await site.refuse(thing)


@pytest.mark.parametrize("standing", ["kept", "untracked", "trashed", "cleaned"])
@pytest.mark.parametrize("by_place", [False, True])
async def test_file_without_a_resource_gets_one(site, standing, by_place):
    path = site.write("a")
    if standing == "kept":
        await site.keep("photo", "a")
    elif standing == "trashed":
        await site.throw_away("a")
    elif standing == "cleaned":
        (site.root / "a").unlink()
        await site.clean("draft", "a")
    erasure = await (site.erase(place=site.place("a")) if by_place else site.erase(path))
    assert (erasure.state, erasure.resource, list_locations(erasure)) == (WAITING, path, [path])
    mark = site.machine.erasure(site.resource(path))
    assert (mark.may_be_folder, mark.must_find) == (False, False)


@pytest.mark.parametrize("text", ["{root}/misspelt", "/in/no/root", "a", "./a", "s3://no/bucket"])
async def test_i20_no_trace_is_not_found(site, text):
    site.write("a")
    assert (await site.refuse(text.format(root=site.root))).startswith("RESOURCE_NOT_FOUND")


@pytest.mark.parametrize(
    ("path", "words"),
    [
        ("", "is a root"),
        ("/.", "is a root"),
        ("/folder", "erase --prefix"),
        ("/emptied", "erase --prefix"),
        ("/link", "symbolic link"),
        ("/to-folder/a", "symbolic link"),
        ("/folder/../folder/a", "`..`"),
        ("/.garbagetruck-trash", ".garbagetruck-"),
    ],
)
async def test_what_is_not_one_file_is_refused(site, path, words):
    (site.root / "link").symlink_to(site.write("folder/a"))
    (site.root / "to-folder").symlink_to("folder")
    site.write("emptied/a")
    await site.throw_away("emptied/a")
    (site.root / "emptied").rmdir()
    said = await site.refuse(f"{site.root}{path}")
    assert said.startswith("INVALID_ARGUMENT: thing:")
    assert words in said


async def test_folder_that_is_leased_or_in_the_trash_as_a_whole_is_erased(site):
    for each in "trashed", "leased":
        site.write(f"{each}/a")
    await site.throw_away("trashed")
    await site.lease("leased", "leased")
    for each in "trashed", "leased":
        assert (await site.erase(site.root / each)).state == WAITING


async def test_file_in_a_trashed_folder_is_erased_alone(site):
    path = site.write("work/a")
    await site.clean("job", "work")
    assert list_locations(await site.erase(path)) == [path]


async def test_new_folder_at_a_cleaned_path_is_refused(site):
    site.write("work/a")
    await site.clean("job", "work")
    site.write("work/b")
    assert "erase --prefix" in await site.refuse(site.root / "work")


async def test_i1_part_of_a_leased_folder_and_folder_around_a_lease_are_refused(site):
    await site.lease("job", "jobs/1")
    assert "within the folder of resource 'job'" in await site.refuse(site.write("jobs/1/a"))
    assert (await site.refuse(site.root / "jobs")).startswith("TARGET_OVERLAPS")


async def test_file_in_a_kept_folder_is_erased_alone(site):
    path = site.write("album/a")
    await site.keep("album", "album")
    assert list_locations(await site.erase(path)) == [path]
    site.finish(path)
    assert site.machine.is_kept(f"file:{site.root}/album")


async def test_i1_lease_on_a_spelling_of_the_path_is_waited_for(site):
    name = f"file://{site.root}/a"
    await site.lease(name)
    erasure = await site.erase(name)
    assert (erasure.resource, [each.kind for each in erasure.obstacles]) == (name, ["lease"])


async def test_name_of_another_thing_is_not_taken(site):
    path = site.write("a")
    await site.lease(path, "other")
    erasure = await site.erase(place=site.place("a"))
    assert list_locations(erasure) == [path]
    assert not site.resource(path).erasure_id


async def test_path_that_is_too_long_for_a_name_is_erased(site):
    path = site.write("/".join(["d" * 200] * 6))
    assert list_locations(await site.erase(path)) == [path]
    assert list_locations(await site.cancel(path)) == [path]


async def test_repetition_marks_again_only_if_something_is_there(site):
    path = site.write("a")
    first = await site.erase(path)
    assert (await site.erase(path)).id == first.id
    (site.root / "a").unlink()
    site.finish(path)
    with site.api.untouched():
        again = await site.erase(path)
    assert (again.state, again.id, again.reason) == (ERASED, first.id, "asked for")
    site.write("a")
    assert (await site.erase(path)).id > first.id


async def test_i17_silent_store_is_not_taken_for_an_empty_one(site):
    kept = site.write("kept")
    await site.keep("photo", "kept")
    site.root.rename(site.root.with_name("away"))
    assert (await site.refuse(site.root / "untracked")).startswith("HANDLER_DISABLED")
    assert (await site.erase(kept)).state == WAITING


async def test_worker_must_find_what_the_cluster_does_not_know(site):
    await site.keep("kept", {"handler": "scratch", "parameters": {"host": HOST, "path": "kept"}})
    for path in "kept", "unknown":
        erasure = await site.erase(place={"root": "/scratch", "path": path, "host": HOST, "handler": "scratch"})
        assert site.machine.erasure(site.resource(erasure.resource)).must_find == (path == "unknown")


async def test_destination_of_a_keep_as_is_marked_only_after_its_rename(site):
    await site.call("Keep", place=site.place("final"), holder="h", is_destination=True)
    reads = len(site.api.gateway.reads)
    erasing = asyncio.create_task(site.erase(site.root / "final"))
    await eventually(lambda: len(site.api.gateway.reads) > reads + 1)
    assert not list(site.machine.list_erasures())
    site.write("final")
    assert (await erasing).state == WAITING


class OnePlace(NoReferences):
    def __init__(self, place):
        self._place = place

    def find_place_of(self, target):
        return self._place if target.startswith(f"{self._place.target}/") else None

    def find_place_within(self, target):
        return self._place if f"{self._place.target}/".startswith(f"{target}/") else None


@pytest.mark.parametrize(
    ("path", "namespace", "words"),
    [
        ("all/photos", "default", "no folder in or around"),
        ("all", "default", "no folder in or around"),
        ("all/photos/kept", "default", "no folder in or around"),
        ("all/photos/a", "shop", "another namespace"),
        ("all/photos/a", "", "HANDLER_DISABLED"),
    ],
)
async def test_i19_folders_of_a_place_and_files_of_its_namespace_are_refused(site, path, namespace, words):
    site.write("all/photos/a")
    site.write("all/photos/kept/a")
    await site.keep("kept", "all/photos/kept")
    place = replace(PHOTOS, target=f"file:{site.root}/all/photos", namespace=namespace, is_declared=bool(namespace))
    site.api.backend.references = OnePlace(place)
    assert words in await site.refuse(site.root / path)
