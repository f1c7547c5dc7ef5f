"""What `ListPrefix` takes a prefix to mean, and what it says stays (I17, I20)."""

import os

import pytest

from garbagetruck.cluster.api.erasing import folders
from garbagetruck.cluster.errors import StorageAway
from garbagetruck.v1 import history_pb2
from tests.unit.api.callers import Caller, grant
from tests.unit.api.erasing.site import HOST, INDEX, WAITING, served
from tests.unit.api.stand import closed, refusal


def ask(site, text, by="admin", place=None, **more):
    return Caller(site.api.channel, by)("ListPrefix", prefix={"text": str(text), "place": place}, **more)


async def list_prefix(site, text, **more):
    """Return the labels of what would be erased, and the reason for each that stays. The root is left out."""
    entries = (await ask(site, text, **more)).entries
    erased = [each.label.removeprefix(f"{site.root}/") for each in entries if each.HasField("thing")]
    stays = {each.label.removeprefix(f"{site.root}/"): each.stays_because for each in entries if each.stays_because}
    return sorted(erased), stays


async def refuse(site, text, **more):
    told = await refusal(ask(site, text, **more))
    return f"{told.reason}: {told.message}"


class History:
    def __init__(self, *rows, is_away=False):
        self.rows = [history_pb2.HistoryRow(handler="file", **each) for each in rows]
        self.is_away = is_away

    async def search(self, wanted, _after, _rows_max, _grant):
        if self.is_away:
            raise StorageAway("the storage does not answer")
        return [(None, each) for each in self.rows if wanted.name_prefix], None

    async def coverage(self, _wanted):
        return history_pb2.ListHistoryResponse(history_since_wall_ms=1)


# -- Folders -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("spelling", ["{}/u/1", "{}/u/1/", "file://{}/u/1/"])
async def test_i20_a_folder_has_its_files_its_trash_and_its_leases_but_no_neighbour(site, spelling):
    for path in "u/1/untracked", "u/1/deep/kept", "u/1/trashed", "u/17/a", "u/1.jpg":
        site.write(path)
    await site.keep("kept", "u/1/deep/kept")
    await site.clean("trashed", "u/1/trashed")
    await site.lease("coming", "u/1/not yet")
    await site.lease("neighbour", "u/17/b")
    expected = ["u/1/deep/kept", "u/1/not yet", "u/1/trashed", "u/1/untracked"]
    assert await list_prefix(site, spelling.format(site.root)) == (expected, {})


async def test_a_leased_folder_is_one_thing_and_no_prefix_lies_within_it(site):
    site.write("u/1/job/parts/a")
    await site.lease("job", "u/1/job")
    for prefix in "u/1/", "u/1/job/":
        assert await list_prefix(site, f"{site.root}/{prefix}") == (["u/1/job"], {})
    assert (await refuse(site, site.root / "u/1/job/parts")).startswith("TARGET_OVERLAPS")


async def test_a_resource_is_erased_only_if_all_its_files_are_below_the_prefix(site):
    await site.lease("inside", "u/1/a", "u/1/b", INDEX)
    await site.lease("astride", "u/1/c", "u/17/c")
    erased, stays = await list_prefix(site, site.root / "u/1")
    assert (erased, list(stays)) == (["inside"], ["u/1/c"])


async def test_a_file_with_the_very_path_is_taken_only_without_the_slash(site):
    site.write("u/1")
    assert await list_prefix(site, f"{site.root}/u/1") == (["u/1"], {})
    erased, stays = await list_prefix(site, f"{site.root}/u/1/")
    assert (erased, list(stays)) == ([], ["u/1"])


async def test_a_name_that_no_cleanup_can_have_stays(site):
    site.write("u/1/100% #1 (ü)")
    for name in b"line\nbreak", b"\xff":
        (site.root / "u/1" / os.fsdecode(name)).touch()
    erased, stays = await list_prefix(site, site.root / "u/1")
    assert (erased, len(stays)) == (["u/1/100% #1 (ü)"], 2)


async def test_what_cannot_be_listed_whole_is_refused(site, monkeypatch):
    for name in "abc":
        site.write(f"u/1/{name}")
    (site.root / "alias").symlink_to("u")
    monkeypatch.setattr(folders, "THINGS_MAX", 2)
    assert "is a root" in await refuse(site, site.root)
    assert "symbolic link" in await refuse(site, site.root / "alias/1")
    assert "more than 2 things" in await refuse(site, site.root / "u")
    workers = {"root": "/scratch", "path": "u/1", "host": HOST}
    assert "no node can list" in await refuse(site, "/scratch/u/1/", place=workers)


async def test_a_kept_folder_in_a_worker_s_root_is_erased_whole_but_never_confirmed(site):
    await site.keep("job", {"handler": "scratch", "parameters": {"host": HOST, "path": "u/1"}})
    place = {"root": "/scratch", "path": "u/1", "host": HOST}
    assert "may be a file" in await refuse(site, "/scratch/u/1/", place=place)  # I1: a slash never takes a file
    whole, doubt = (await ask(site, "/scratch/u/1", place=place)).entries
    assert (await site.call("Erase", thing=whole.thing, reason="why")).erasure.state == WAITING
    assert "no node can list" in doubt.stays_because


async def test_a_folder_is_erased_only_once_it_is_empty(site):
    site.write("u/1/a")
    await site.keep("folder", "u/1")
    folder = (await ask(site, site.root / "u/1")).folder
    assert await site.call.reason("Erase", thing=folder, reason="why") == "RESOURCE_CHANGED"
    (site.root / "u/1/a").unlink()
    erasure = (await site.call("Erase", thing=folder, reason="why")).erasure
    assert erasure.state == WAITING
    site.finish(erasure.resource)
    assert not site.machine.has_keeps_at(erasure.targets[0].target)


async def test_only_erasures_within_the_prefix_are_listed_as_marked(site):
    for path in "u/1/a", "u/17/a":
        await site.erase(site.write(path))
    await site.lease("unmarked", "u/1/b")
    assert await list_prefix(site, site.root / "u/1", only_marked=True) == (["u/1/a"], {})


# -- Names -------------------------------------------------------------------------------------------------------------


async def test_a_prefix_of_names_ends_at_a_slash(site):
    for number, name in enumerate(["people/1", "people/1/a", "people/17", "people/17/a"]):
        await site.lease(name, f"file{number}")
    assert await list_prefix(site, "people/1") == (["people/1", "people/1/a"], {})
    erased, stays = await list_prefix(site, "people/1/")
    assert (erased, list(stays)) == (["people/1/a"], ["people/1"])


async def test_i20_earlier_names_stay_while_their_paths_have_a_trace(site):
    for path in "kept", "first", "second", "neighbour":
        site.write(path)
    await site.keep("people/1/kept", "kept")
    await site.keep("people/17/kept", "neighbour")
    for path in "first", "second", "never written":
        await site.clean("people/1/photo", path)
    erased, stays = await list_prefix(site, "people/1/")
    assert (erased, sorted(stays)) == ([], ["first", "kept", "second"])


async def test_a_new_file_at_the_path_of_an_erased_name_is_no_leftover(site):
    await site.call("Release", lease_id=(await site.lease("people/1/a", "a")).id)
    await site.erase("people/1/a")
    site.finish("people/1/a")
    site.write("a")
    listed = await ask(site, "people/1/")
    assert (list(listed.entries), listed.was_erased) == ([], True)


async def test_i20_the_history_knows_names_that_the_state_has_forgotten(site):
    site.api.backend.history = History({"resource": "people/1/a", "target": f"file:{site.write('a')}"})
    assert list((await list_prefix(site, "people/1/"))[1]) == ["a"]


async def test_i17_a_history_that_is_away_is_a_doubt(site):
    site.api.backend.history = History(is_away=True)
    assert "the history cannot be read" in (await list_prefix(site, "people/1/"))[1]["people/1/"]


async def test_i17_a_keep_whose_name_cannot_be_listed_is_a_doubt(site):
    await site.keep("people/2/a", "a")
    assert await list_prefix(site, "people/1/") == ([], {})
    await site.keep(str(site.root / "b"), "b")  # The recent keeps leave out names that are paths.
    assert "whose names no history has" in (await list_prefix(site, "people/1/"))[1]["people/1/"]


async def test_i20_names_never_stand_for_a_folder_of_the_same_name(site):
    site.write("people/1/a")
    await site.lease("people/1/a", "people/1/a")
    assert await list_prefix(site, "people/1/") == (["people/1/a"], {})
    site.write("people/1/untracked")
    erased, stays = await list_prefix(site, "people/1/")
    assert erased == ["people/1/a"]
    assert f"give {site.root}/people/1/ as the prefix" in stays["people/1"]


async def test_a_text_with_two_meanings_is_refused(site):
    site.write("people/1/a")
    await site.lease("people/1/a", "people/1/a")
    here = site.place("people/1")
    assert (await ask(site, "people/1/", place=here)).location == f"{site.root}/people/1"
    await site.lease("people/1/b", "elsewhere")
    assert "may mean" in await refuse(site, "people/1/", place=here)
    assert await list_prefix(site, "./people/1/", place=here) == (["people/1/a"], {})


# -- Grants ------------------------------------------------------------------------------------------------------------


async def test_a_grant_must_cover_the_prefix_and_learns_no_name_of_others(tmp_path):
    root = tmp_path.resolve() / "root"
    grants = grant("admin", "admin", holders=["*"], cleanups=["*"]) + grant(
        "app", "operator", ["default"], cleanups=[f"file:{root}/u/1/"], resources=["app/1/"]
    )
    async with served(root, access=closed(tmp_path, grants)) as site:
        await site.lease("secret", "u/1/a", "u/1/b")
        await site.lease("secret folder", "u/1/job")
        for prefix in root / "u", root / "u/17", "app/", "secret":
            assert (await refuse(site, prefix, by="app")).startswith("PERMISSION_DENIED")
        listed = await ask(site, root / "u/1", by="app")
        assert len(listed.entries) == 3
        assert "secret" not in str(listed) + await refuse(site, root / "u/1/job/part", by="app")
