"""What `Erase` does with the name of a tracked, kept or cleaned resource."""

import pytest

from garbagetruck.cluster.api.erasing import history_rows
from garbagetruck.cluster.errors import StorageAway
from garbagetruck.cluster.machine import eviction
from garbagetruck.cluster.machine.records import ReportResult
from garbagetruck.cluster.machine.records.operations import ReportCleanup
from tests.support.history import Recorded, row
from tests.support.orphans import claim
from tests.unit.api.erasing.site import ERASED, HOST, INDEX, WAITING, list_locations

WARNING = "what lies there now may be somebody else's"


async def record(site, name, *paths, outcome="kept"):
    rows = [row(name, step=step, target=f"file:{site.root}/{path}", outcome=outcome) for step, path in enumerate(paths)]
    await Recorded(site.api).add(*rows)


async def give_past(site, standing, name, path):
    """Let the name have had a file, which is still there or in the trash."""
    location = site.write(path)
    if standing == "kept":
        await site.keep(name, path)
    elif standing == "cleaned":
        await site.clean(name, path)
    elif standing == "abandoned":
        await record(site, name, path, outcome="abandoned")
    else:
        await site.throw_away(path)
        await record(site, name, path, outcome="deleted")
    return location


async def list_advised(site, name, **more):
    """Return the locations with which the erasure of the name is refused."""
    said = await site.refuse(name, **more)
    assert said.startswith("INVALID_ARGUMENT")
    assert WARNING in said
    return said.partition(f"{WARNING}: ")[2].split(", ")


async def erase_path(site, path):
    site.finish((await site.erase(path)).resource)


@pytest.fixture
def without_recent_keeps(monkeypatch):
    monkeypatch.setattr(eviction, "RECENT_KEEPS_BYTES_MAX", 0)


class AbsentHistory:
    async def search(self, *_):
        raise StorageAway("it is down")


PASTS = ["kept", "cleaned", "history", "abandoned"]


# -- Tracked names -----------------------------------------------------------------------------------------------------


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


async def test_name_and_path_of_different_things_are_refused(site):
    await site.lease("photo", "elsewhere")
    site.write("photo")
    assert "may mean the resource 'photo'" in await site.refuse("photo", place=site.place("photo"))
    (site.root / "photo").unlink()
    assert list_locations(await site.erase("photo", place=site.place("photo"))) == [f"{site.root}/elsewhere"]


@pytest.mark.parametrize("kept", [[], ["a"], [INDEX, "a"]])
async def test_tracked_name_that_keeps_no_other_file_is_erased(site, kept):
    await site.keep("avatar", *kept)
    await site.lease("avatar", "a")
    assert (await site.erase("avatar")).state == WAITING


@pytest.mark.parametrize("files", [["a"], ["a", "b"]])
async def test_i1_leased_name_does_not_stand_for_what_keep_as_has_put_in_its_place(site, files):
    path = site.write("a")
    await site.lease("ann", *files, holder="reader")
    await site.keep("ann", *files, age_ms=0)
    assert (await site.erase("ann", dry_run=True)).targets[0].is_kept
    await site.call("Keep", place=site.place("a"), holder="bob", is_destination=True)
    assert path in await list_advised(site, "ann")
    if len(files) == 1:
        assert (await site.erase(path)).resource == "ann"
    else:
        assert "end its leases" in await site.refuse(path)


async def test_i1_dead_letter_does_not_stand_for_a_new_file_where_it_has_deleted_one(site):
    await site.call("Release", lease_id=(await site.lease("ann", "a", INDEX)).id)
    site.wait(2_001)
    site.finish("ann")
    site.wait(1)
    site.api.gateway.apply(
        ReportCleanup("default", "ann", claim(site.api, "ann").token, ReportResult.FAILED_FOR_GOOD, "no")
    )
    assert site.resource("ann").state == "dead_letter"
    path = site.write("a")
    assert await list_advised(site, "ann") == [path]
    (site.root / "a").unlink()
    assert (await site.erase("ann")).state == WAITING


# -- Former names ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("standing", PASTS)
async def test_i1_former_name_lists_its_path_and_marks_nothing(site, standing):
    path = await give_past(site, standing, "ann", "a")
    assert await list_advised(site, "ann") == [path]
    assert list_locations(await site.erase(path)) == [path]


@pytest.mark.parametrize("standing", PASTS)
@pytest.mark.parametrize("had", ["photo", "elsewhere"])
async def test_relative_path_that_is_a_former_name_is_a_path(site, standing, had):
    await give_past(site, standing, "photo", had)
    path = site.write("photo")
    assert list_locations(await site.erase("photo", place=site.place("photo"))) == [path]
    assert list_locations(await site.cancel("photo", place=site.place("photo"))) == [path]


async def test_path_without_a_trace_is_not_advised_for_its_own_name(site):
    path = f"{site.root}/a"
    await record(site, path, "a", outcome="deleted")
    assert (await site.refuse(path)).startswith("RESOURCE_NOT_FOUND")


async def test_long_list_is_cut_between_two_paths(site):
    paths = [f"{each}{'x' * 80}" for each in range(6)]
    await site.keep("ann", *paths)
    *shown, rest = await list_advised(site, "ann")
    assert shown == [f"{site.root}/{each}" for each in paths[: len(shown)]]
    assert rest.startswith(f"{len(paths) - len(shown)} ")


@pytest.mark.usefixtures("without_recent_keeps")
async def test_name_that_was_kept_long_ago_is_refused_with_or_without_its_paths(site):
    await site.keep("photo", "a", "b")
    assert "no path of it is known" in await site.refuse("photo")
    site.api.backend.history = AbsentHistory()
    assert "no path of it is known" in await site.refuse("photo")
    await record(site, "photo", "a", "b")
    assert sorted(await list_advised(site, "photo")) == [f"{site.root}/a", f"{site.root}/b"]


async def test_kept_row_is_erased_once_it_is_leased_again(site):
    await site.keep("photo", INDEX)
    assert "lease it again" in await site.refuse("photo")
    await site.lease("photo", INDEX, ttl_ms=7_200_000)
    assert not (await site.erase("photo")).obstacles
    site.finish("photo")
    assert not site.machine.is_name_kept("default", "photo")


@pytest.mark.parametrize("is_relative", [False, True])
async def test_i1_reader_of_a_kept_name_is_waited_for(site, is_relative):
    path = site.write("a")
    await site.keep("a", "a")
    await site.lease("a")
    assert await list_advised(site, "a") == [path]
    erasure = await site.erase("a", place=site.place("a")) if is_relative else await site.erase(path)
    assert (erasure.resource, [each.kind for each in erasure.obstacles]) == ("a", ["lease"])
    assert (await site.cancel(path)).id == erasure.id


async def test_i1_file_in_a_kept_folder_is_not_taken_from_its_reader(site):
    path = site.write("album/a")
    await site.keep("album", "album")
    await site.lease("album")
    assert (await site.refuse(path)).startswith("TARGET_IN_USE")


async def test_i14_name_does_not_end_the_keep_of_another(site):
    await site.keep("b", "a")
    await site.lease("a", "a")
    assert (await site.refuse("a")).startswith("KEPT_BY_OTHERS")


async def test_i1_erased_name_leaves_the_copy_of_a_later_resource(site):
    await site.call("Release", lease_id=(await site.lease("alice", "a")).id)
    await site.erase("alice")
    site.finish("alice")
    site.write("a")
    await site.clean("bob", "a")
    with site.api.untouched():
        assert (await site.erase("alice")).state == ERASED


# -- Earlier paths -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("standing", "name"), [*((each, "avatar") for each in PASTS), ("cleaned", "/avatars/7")])
async def test_i20_name_is_erased_only_after_what_it_had_earlier(site, standing, name):
    old = await give_past(site, standing, name, "v1")
    await site.lease(name, INDEX, "v2", "v2-small")
    assert await list_advised(site, name) == [old]
    await erase_path(site, old)  # The files stay, as a later user's would.
    assert list_locations(await site.erase(name)) == ["", f"{site.root}/v2", f"{site.root}/v2-small"]


async def test_i20_every_earlier_path_is_listed(site):
    old = [await give_past(site, standing, "avatar", standing) for standing in ("cleaned", "kept", "history")]
    await site.lease("avatar", "now")
    assert sorted(await list_advised(site, "avatar")) == sorted(old)


async def test_i20_name_whose_last_path_was_erased_is_not_called_erased(site):
    old = await give_past(site, "cleaned", "avatar", "v1")
    await site.call("Release", lease_id=(await site.lease("avatar", "v2")).id)
    await site.erase(site.root / "v2")
    assert await list_advised(site, "avatar") == [old]
    site.finish("avatar")
    assert await list_advised(site, "avatar") == [old]
    await erase_path(site, old)
    assert (await site.erase("avatar")).state == ERASED


@pytest.mark.parametrize("successor", ["nothing", "file", "lease", "keep"])
async def test_earlier_path_without_a_copy_does_not_matter(site, successor):
    await site.clean("avatar", "v1")
    if successor != "nothing":
        site.write("v1")
    if successor in ("lease", "keep"):
        await getattr(site, successor)("bob", "v1")
    await site.lease("avatar", "v2")
    assert list_locations(await site.erase("avatar")) == [f"{site.root}/v2"]


async def test_i20_file_that_may_have_come_back_from_the_trash_is_listed(site):
    path = site.write("v1")
    await Recorded(site.api).add(row("avatar", target=f"file:{path}", trash_until_ms=1))
    await site.lease("avatar", "v2")
    assert await list_advised(site, "avatar") == [path]


async def test_earlier_copy_at_the_same_path_goes_with_the_name(site):
    await give_past(site, "cleaned", "avatar", "a")
    await site.lease("avatar", "a")
    assert (await site.erase("avatar")).state == WAITING


async def test_i20_kept_file_of_a_worker_is_listed(site):
    await site.keep("photo", {"handler": "scratch", "parameters": {"host": HOST, "path": "a"}})
    await site.lease("photo", "b")
    assert await list_advised(site, "photo") == [f"worker:/scratch/{HOST}/a"]


@pytest.mark.usefixtures("without_recent_keeps")
async def test_i20_keep_whose_path_is_forgotten_stops_the_name(site):
    old = await give_past(site, "kept", "avatar", "v1")
    await site.lease("avatar", "v2")
    assert "not known any more" in await site.refuse("avatar")
    await erase_path(site, old)
    assert (await site.erase("avatar")).state == WAITING


async def test_i17_absent_history_stops_a_name_but_no_path(site):
    path = site.write("a")
    await site.lease("avatar", "a")
    await site.lease(site.write("b"), "b")
    site.api.backend.history = AbsentHistory()
    assert (await site.refuse("avatar")).startswith("STORAGE_AWAY")
    for each in path, site.root / "b":
        assert (await site.erase(each)).state == WAITING


async def test_i17_silent_store_at_an_earlier_path_stops_a_name(site):
    await give_past(site, "cleaned", "avatar", "v1")
    await site.lease("avatar", INDEX)
    site.root.rename(site.root.with_name("away"))
    assert (await site.refuse("avatar")).startswith("HANDLER_DISABLED")


async def test_i17_history_that_is_too_long_stops_a_name(site, monkeypatch):
    monkeypatch.setattr(history_rows, "ROWS_MAX", 2)
    await record(site, "avatar", "v1", "v2", outcome="deleted")
    await site.lease("avatar", "v3")
    assert "used too often" in await site.refuse("avatar")


# -- Listed resources --------------------------------------------------------------------------------------------------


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
    assert await list_advised(site, "a", generation=generation) == [f"{site.root}/a"]


async def test_i20_listed_resource_that_was_cleaned_meanwhile_is_erased_only_without_a_copy(site):
    path = await give_past(site, "cleaned", "draft", "a")
    assert await list_advised(site, "draft", generation=site.resource("draft").generation) == [path]
    await site.clean("empty", "b")
    assert (await site.erase("empty", generation=site.resource("empty").generation)).state == ERASED
    await site.clean("row", INDEX)
    assert "lease it again" in await site.refuse("row", generation=site.resource("row").generation)
