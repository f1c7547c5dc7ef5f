"""A place in a container has its marks and its record, and each deletion there can be undone (I19).

Azurite has neither soft delete nor versions, so the undo is tried on the stand-in.
"""

import asyncio

import pytest

from garbagetruck.cluster.handlers.azure import undo
from garbagetruck.cluster.handlers.interface import Verdict
from garbagetruck.cluster.handlers.references import NotBroughtBackError
from garbagetruck.survey.errors import SurveyError
from garbagetruck.survey.places.interface import MARK, RECORD
from tests.integration.cleanup.azure_blobs.attempts import attempt, finish
from tests.integration.cleanup.azure_blobs.stand_in import DATA_CONTRIBUTOR
from tests.integration.cleanup.places import ODD_NAMES, Place


@pytest.fixture
def real(handler):
    return Place(handler, "tmp/up/")


@pytest.fixture(params=["soft delete", "versioning", "soft delete and versioning"])
def place(azure, blobs, request):
    azure.has_soft_delete = "soft delete" in request.param
    azure.has_versioning = "versioning" in request.param
    return Place(blobs, "tmp/up/")


async def delete_new_blob(azure, place):
    azure.put("tmp/up/a")
    assert (await place.delete("a")).verdict is Verdict.DONE
    (copy,) = await place.copies()
    return copy


# -- on Azurite -------------------------------------------------------------------------------------------------


async def test_handler_and_survey_see_the_same_identity(container, real):
    for name in [*ODD_NAMES, "a//b", "/rooted"]:
        await container.upload_blob(f"tmp/up/{name}", name.encode())
    await container.upload_blob("tmp/up/folder/", b"")
    await container.upload_blob("tmp/up/directory", b"", metadata={"hdi_isfolder": "true"})
    listed = await real.files()
    assert listed.keys() == {*ODD_NAMES, "a//b", "/rooted"}
    assert [(await real.observe(name)).sighted for name in ODD_NAMES] == [listed[name] for name in ODD_NAMES]


async def test_blob_that_is_uploaded_again_is_a_new_file(container, real):
    await container.upload_blob("tmp/up/a", b"same")
    before = await real.files()
    call = await real.claim("a", needs_undo=False)
    await container.upload_blob("tmp/up/a", b"same", overwrite=True)
    assert (await real.handler.clean(call)).verdict is Verdict.FAILED
    assert (await real.files())["a"] != before["a"]


async def test_i19_account_without_an_undo_deletes_only_what_is_irreversible(container, real):
    await container.upload_blob("tmp/up/a", b"x")
    assert "irreversible" in await real.undo_problem()
    assert (await real.delete("a")).verdict is Verdict.ACCEPTED
    assert [each async for each in container.list_blob_names(response_format="xml")] == ["tmp/up/a"]
    assert (await real.delete("a", needs_undo=False)).verdict is Verdict.DONE
    assert await real.copies() == []


async def test_marks_and_record_are_kept_in_the_container(container, real):
    assert (await real.marks(), await real.ask(lambda store: store.read_record())) == ({}, None)
    for folder in ("", "tmp/", "tmp/up/a b/", "tmp/upper/"):
        await container.upload_blob(folder + MARK, f"in {folder}".encode())
    await real.ask(lambda store: (store.write_mark(b"own"), store.write_record(b"1"), store.write_record(b"2")))
    marks = await real.marks()
    assert sorted(marks.values()) == [b"in ", b"in tmp/", b"in tmp/up/a b/", b"own"]
    await real.ask(lambda store: [store.delete_mark(folder) for folder in marks if folder])
    assert (await real.marks(), await real.ask(lambda store: store.read_record())) == ({"": b"own"}, b"2")
    assert await real.files() == {}


# -- on the stand-in --------------------------------------------------------------------------------------------


async def test_i19_deleted_blob_comes_back_and_can_go_again(azure, place, monkeypatch):
    monkeypatch.setattr(undo, "PAGE_ENTRIES_MAX", 3)
    for name in [*ODD_NAMES, "stays"]:
        azure.put(f"tmp/up/{name}", content=b"older")
        azure.put(f"tmp/up/{name}", content=name.encode())
    listed = await place.files()
    del listed["stays"]
    assert await place.undo_problem() == ""
    assert {(await place.delete(name)).verdict for name in ODD_NAMES} == {Verdict.DONE}
    copies = await place.copies()
    assert {each.file.path: (each.file.size, each.file.version) for each in copies} == listed
    assert not await place.bring_back(copies[0], may_proceed=lambda: False)

    assert all([await place.bring_back(each) for each in copies])
    assert [azure.find(f"tmp/up/{name}").content.decode() for name in ODD_NAMES] == ODD_NAMES
    assert await place.copies() == []
    assert not [each for each in azure.copies if each.snapshot and not each.is_deleted]


@pytest.mark.parametrize("is_race", [False, True])
async def test_i19_nothing_comes_back_over_a_newer_blob(azure, place, is_race):
    copy = await delete_new_blob(azure, place)

    def upload():
        return azure.put("tmp/up/a", content=b"newer")

    if not is_race:
        upload()
    assert not await place.bring_back(copy, upload if is_race else lambda: True)
    assert azure.find("tmp/up/a").content == b"newer"
    assert not [each for each in azure.copies if each.snapshot and not each.is_deleted]


async def test_i20_erased_version_does_not_come_back(azure, blobs):
    azure.has_soft_delete = azure.has_versioning = True
    place = Place(blobs, "tmp/up/")
    copy = await delete_new_blob(azure, place)
    await attempt(blobs, key="tmp/up/a", erasing=True)
    assert (await place.copies(), await place.bring_back(copy)) == ([], False)
    azure.allows_purge = True
    assert (await finish(blobs, key="tmp/up/a", erasing=True)).verdict is Verdict.DONE
    assert not [each for each in azure.copies if each.key == "tmp/up/a"]


async def test_i19_deletion_waits_once_the_undo_is_turned_off(azure, place):
    await delete_new_blob(azure, place)
    azure.put("tmp/up/b")
    call = await place.claim("b")
    azure.has_soft_delete = azure.has_versioning = False
    result = await place.handler.clean(call)
    assert (result.verdict, result.untouched) == (Verdict.ACCEPTED, True)
    assert azure.find("tmp/up/b")


async def test_deletions_share_their_tests_of_the_undo(azure, place):
    calls = [await place.claim(azure.put(f"tmp/up/{number}").key[7:]) for number in range(10)]
    results = await asyncio.gather(*map(place.handler.clean, calls))
    assert {each.verdict for each in results} == {Verdict.DONE}
    assert azure.count("PUT") < len(calls)


async def test_record_has_no_old_versions(azure, place):
    assert await place.undo_problem() == ""
    await place.ask(lambda store: [store.write_record(each) for each in (b"1", b"2", b"3")])
    assert [(each.key, each.content) for each in azure.copies if not each.is_deleted] == [(f"tmp/up/{RECORD}", b"3")]
    assert await place.copies() == []


async def test_missing_right_is_named(azure, blobs):
    azure.has_versioning = True
    place = Place(blobs, "tmp/up/")
    copy = await delete_new_blob(azure, place)
    azure.rights = DATA_CONTRIBUTOR
    assert "Data Owner" in await place.undo_problem()
    azure.rights = DATA_CONTRIBUTOR - {"write"}
    with pytest.raises(SurveyError, match="permission `w`"):
        await place.ask(lambda store: store.write_mark(b"own"))
    with pytest.raises(NotBroughtBackError, match="permission `w`"):
        await place.bring_back(copy)
