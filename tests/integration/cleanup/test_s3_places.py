"""A place in an S3 bucket has its marks and its record, and each deletion there can be undone (I19).

The store is MinIO or SeaweedFS. A stand-in serves only for answers that neither gives.
"""

import asyncio
import json

import pytest
from aiohttp import web

from garbagetruck.cluster.handlers.interface import ABSENT, Verdict
from garbagetruck.cluster.handlers.references import NotBroughtBackError
from garbagetruck.cluster.handlers.s3 import place_client
from garbagetruck.cluster.handlers.s3 import store as s3_store
from garbagetruck.cluster.handlers.settings import UNFENCED
from garbagetruck.survey.errors import Failure, SurveyError
from garbagetruck.survey.places import bucket as bucket_place
from garbagetruck.survey.places.interface import MARK, RECORD
from tests.integration.cleanup.manual import ROOT, blocks
from tests.integration.cleanup.places import ODD_NAMES, Place
from tests.integration.cleanup.s3_erasing import erase
from tests.integration.cleanup.stores import account_with, account_without, bucket_of, lockable_bucket
from tests.integration.cleanup.vendor_stores import Amazon, Batching, error


@pytest.fixture
async def minio(minio_server):
    async with bucket_of(minio_server, versioned=True) as bucket:
        yield bucket


@pytest.fixture(params=["none", "version"])
async def place(minio, request):
    async with minio.handler(request.param) as handler:
        yield Place(handler)


async def test_i19_deleted_object_comes_back_as_it_was(minio, place):
    for name in ODD_NAMES:
        await minio.write(f"up/{name}", b"older")
        await minio.client.put_object(
            Bucket=minio.name, Key=f"up/{name}", Body=name.encode(), ContentType="image/png", Metadata={"by": "ann"}
        )
    listed = await place.files()
    versions = await minio.versions()
    assert {name: (await place.observe(name)).sighted for name in ODD_NAMES} == listed

    assert {(await place.delete(name)).verdict for name in ODD_NAMES} == {Verdict.DONE}
    copies = await place.copies()
    assert await place.files() == {}
    assert {each.file.path: (each.file.size, each.file.version) for each in copies} == listed

    assert all([await place.bring_back(each) for each in copies])
    assert (await place.files(), await minio.versions(), await place.copies()) == (listed, versions, [])
    head = await minio.client.head_object(Bucket=minio.name, Key=f"up/{ODD_NAMES[0]}")
    assert (head["ContentType"], head["Metadata"]) == ("image/png", {"by": "ann"})


async def test_hidden_object_is_absent_and_keeps_its_versions(minio, place):
    await minio.write("up/a")
    await place.delete("a", needs_undo=False)
    assert (await place.observe("a")).identity == ABSENT
    assert (await place.delete("a", needs_undo=False)).verdict is Verdict.ALREADY_GONE
    assert len(await minio.versions()) == 2


async def test_deletion_without_a_version_id_gets_an_embargo(minio):
    await minio.write("up/a")
    async with minio.handler("version") as handler:
        assert (await Place(handler).observe("a")).identity.startswith(UNFENCED)


async def test_record_has_no_old_versions(minio, place):
    assert await place.undo_problem() == ""
    assert await place.ask(lambda store: store.read_record()) is None
    large = bytes(range(256)) * 8_192
    for record in (b"first", b"<Error/>", large):
        await place.ask(lambda store, record=record: store.write_record(record))
        assert await place.ask(lambda store: store.read_record()) == record
    assert len(await minio.versions()) == 1
    assert await place.files() == {}


async def test_record_under_object_lock_is_still_replaced(minio):
    locked = await lockable_bucket(minio)
    rule = {"ObjectLockEnabled": "Enabled", "Rule": {"DefaultRetention": {"Mode": "GOVERNANCE", "Days": 1}}}
    await locked.client.put_object_lock_configuration(Bucket=locked.name, ObjectLockConfiguration=rule)
    async with locked.handler("none") as handler:
        await Place(handler).ask(lambda store: [store.write_record(each) for each in (b"1", b"2", b"3")])
    assert await locked.read(f"up/{RECORD}") == b"3"


async def test_marks_are_found_in_above_and_below_the_place(minio):
    for folder in ("", "a/", "a/up/x y/", "a/upper/", "b/"):
        await minio.write(folder + MARK, f"in {folder}".encode())
    async with minio.handler("none") as handler:
        place = Place(handler, "a/up/")
        await place.ask(lambda store: store.write_mark(b"own"))
        marks = await place.marks()
        assert sorted(marks.values()) == [b"in ", b"in a/", b"in a/up/x y/", b"own"]
        await place.ask(lambda store: [store.delete_mark(folder) for folder in marks if folder])
        assert await place.marks() == {"": b"own"}
        assert sorted((await Place(handler, "").marks()).values()) == [b"in a/upper/", b"in b/", b"own"]


# -- only what the survey saw, and only with an undo ------------------------------------------------------------


async def delete_new_object(bucket, place):
    await bucket.write("up/a", b"deleted")
    assert (await place.delete("a")).verdict is Verdict.DONE
    (copy,) = await place.copies()
    return copy


async def test_object_that_is_uploaded_again_is_a_new_file(minio, place):
    await minio.write("up/a")
    before = (await place.files())["a"]
    call = await place.claim("a")
    while (await place.observe("a")).sighted == before:  # the time has whole seconds
        await minio.write("up/a")
        await asyncio.sleep(0.2)
    assert (await place.handler.clean(call)).verdict is Verdict.FAILED
    assert (await place.files())["a"] != before


async def test_i19_deletion_waits_once_versioning_is_suspended(minio, place):
    await minio.write("up/a")
    call = await place.claim("a")
    await minio.keep_versions("Suspended")
    result = await place.handler.clean(call)
    assert (result.verdict, result.untouched) == (Verdict.ACCEPTED, True)
    assert "irreversible" in await place.undo_problem()
    assert await minio.keys() == {"up/a"}


async def test_i19_prefix_that_minio_excludes_from_versioning_has_no_undo(minio):
    excluding = "<Status>Enabled</Status><ExcludedPrefixes><Prefix>up/*/cache/</Prefix></ExcludedPrefixes>"

    def replace_body(params, **_):
        params["body"] = f"<VersioningConfiguration>{excluding}</VersioningConfiguration>".encode()

    minio.client.blocking.meta.events.register("before-call.s3.PutBucketVersioning", replace_body)
    await minio.keep_versions("Enabled")
    await minio.write("up/7/cache/a")
    async with minio.handler("none") as handler:
        assert (await Place(handler).delete("7/cache/a")).verdict is Verdict.ACCEPTED
        assert "excludes" in await Place(handler, "up/7/cache/").undo_problem()
    assert await minio.keys() == {"up/7/cache/a"}


async def test_bucket_without_versioning_serves_an_irreversible_place(minio_server):
    async with bucket_of(minio_server, versioned=False) as bucket, bucket.handler("none") as handler:
        place = Place(handler)
        await bucket.write("up/a")
        await bucket.write("up/folder/", b"")
        await place.ask(lambda store: store.write_record(b"1"))
        assert "enable its versioning" in await place.undo_problem()
        assert (await place.delete("a", needs_undo=False)).verdict is Verdict.DONE
        assert (await place.files(), await place.copies()) == ({}, [])


async def test_i19_late_deletion_spares_a_new_object_where_the_store_has_conditions():
    vendor = Batching("up/a")
    async with vendor.served() as bucket, bucket.handler("version") as handler:
        vendor.matches = lambda _key, request: "If-Match" not in request.headers
        assert (await Place(handler).delete("a")).verdict is Verdict.FAILED
    assert "up/a" in vendor.objects


# -- coming back ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_race", [False, True])
async def test_i19_nothing_comes_back_over_a_newer_object(minio, place, is_race):
    copy = await delete_new_object(minio, place)

    def upload():
        return minio.client.blocking.put_object(Bucket=minio.name, Key="up/a", Body=b"newer")

    if not is_race:
        upload()
    assert not await place.bring_back(copy, upload if is_race else lambda: True)
    assert await minio.read("up/a") == b"newer"


async def test_newer_object_that_the_application_has_deleted_stays_away(minio, place):
    copy = await delete_new_object(minio, place)
    await minio.write("up/a", b"newer")
    await minio.client.delete_object(Bucket=minio.name, Key="up/a")
    assert not await place.bring_back(copy)
    assert await minio.keys() == set()


async def test_object_comes_back_from_behind_several_markers(minio, place):
    copy = await delete_new_object(minio, place)
    await minio.client.delete_object(Bucket=minio.name, Key="up/a")
    assert not await place.bring_back(copy, may_proceed=lambda: False)
    assert await place.bring_back(copy)
    assert await minio.read("up/a") == b"deleted"


async def test_i20_erased_object_does_not_come_back(minio, place):
    copy = await delete_new_object(minio, place)
    assert await erase(place.handler, {"key": "up/a"}) == [Verdict.DONE]
    assert (await place.copies(), await place.bring_back(copy), await minio.versions()) == ([], False, [])


@pytest.mark.parametrize("server", ["minio_server", pytest.param("s3_server", marks=pytest.mark.long)])
async def test_listings_are_complete_across_pages(request, server, monkeypatch):
    monkeypatch.setattr(bucket_place, "PAGE_KEYS_MAX", 3)
    monkeypatch.setattr(s3_store, "PAGE_MAX", 3)
    gone, left = [f"a {number}+" for number in range(4)], [f"b {number}%" for number in range(4)]
    async with bucket_of(request.getfixturevalue(server), versioned=True) as bucket, bucket.handler("version") as blobs:
        place = Place(blobs)
        for content in (b"old", b"newest"):
            for name in (*gone, *left):
                await bucket.write(f"up/{name}", content)
        listed = await place.files()
        assert {name: (await place.observe(name)).sighted for name in (*gone, *left)} == listed
        assert {(await place.delete(name)).verdict for name in gone} == {Verdict.DONE}
        copies = await place.copies()
        assert sorted(await place.files()) == left
        assert sorted(each.file.path for each in copies) == gone
        assert all([await place.bring_back(each) for each in copies])
        assert await place.files() == listed


@pytest.mark.long
@pytest.mark.parametrize("page_size", [1, 1_000])
@pytest.mark.parametrize("later", [[], [b"newest"]])
async def test_object_that_is_older_than_the_versioning_of_seaweedfs_goes_and_comes_back(
    s3_server, monkeypatch, later, page_size
):
    monkeypatch.setattr(bucket_place, "PAGE_KEYS_MAX", page_size)
    async with bucket_of(s3_server, versioned=False) as bucket, bucket.handler("none") as blobs:
        await bucket.write("up/a", b"old")
        await bucket.keep_versions("Enabled")
        for each in later:
            await bucket.write("up/a", each)
        place = Place(blobs)
        (listed,) = await place.ask(lambda store: list(store.list_files()))
        assert (await place.observe("a")).sighted == (listed.size, listed.version)
        await place.delete("a")
        (copy,) = await place.copies()
        assert (copy.file, await place.files()) == (listed, {})
        assert await place.bring_back(copy)
        assert (await place.files(), await place.copies()) == ({"a": (listed.size, listed.version)}, [])


# -- rights and failures ----------------------------------------------------------------------------------------


def build_manuals_policy(bucket):
    shown = [each for each in blocks(ROOT / "docs/operations/deploy/clouds.md", "json") if "arn:aws:s3" in each]
    (policy,), for_place = (json.loads(f"[{each}]".replace(":::uploads", f":::{bucket.name}")) for each in shown)
    policy["Statement"] += for_place
    return policy


async def test_policy_of_the_manual_is_enough(minio):
    await minio.write(MARK, b"above")
    await minio.write("tmp/a")
    account = account_with(minio, build_manuals_policy(minio))
    async with minio.handler("none", credentials=account, buckets={minio.name: ["tmp/"]}) as handler:
        place = Place(handler, "tmp/")
        await place.ask(lambda store: (store.write_mark(b"own"), store.write_record(b"1"), store.write_record(b"2")))
        assert (await place.undo_problem(), await place.marks()) == ("", {"": b"own", f"s3://{minio.name}/": b"above"})
        assert (await place.delete("a")).verdict is Verdict.DONE
        assert await place.bring_back(*await place.copies())


@pytest.mark.parametrize("right", ["s3:ListBucket", "s3:GetObject", "s3:PutObject", "s3:GetBucketVersioning"])
async def test_missing_right_is_named(minio, right):
    def survey(store):
        list(store.list_files())
        store.write_record(b"1")
        store.read_record()

    async with minio.handler("none", credentials=account_without(minio, right)) as handler:
        with pytest.raises(SurveyError, match=right) as raised:
            await Place(handler).ask(survey)
    assert raised.value.failure is Failure.PERMISSION


async def test_account_that_may_not_remove_markers_has_no_undo(minio, place):
    copy = await delete_new_object(minio, place)
    async with minio.handler("none", credentials=account_without(minio, "s3:DeleteObjectVersion")) as handler:
        assert "s3:DeleteObjectVersion" in await Place(handler).undo_problem()
        with pytest.raises(NotBroughtBackError, match="s3:DeleteObjectVersion"):
            await Place(handler).bring_back(copy)


async def test_survey_outlasts_a_passing_failure_but_takes_no_proxys_answer(monkeypatch):
    monkeypatch.setattr(place_client, "RETRY_DELAY_S_MIN", 0.0)
    vendor = Amazon("up/a")
    failures = iter([error(503, "SlowDown"), error(500, "InternalError")])
    async with vendor.served() as bucket:
        place = Place(bucket.made_handler("etag"))
        vendor.intercept = lambda _: next(failures, None)
        assert list(await place.files()) == ["a"]
        vendor.intercept = lambda _: web.Response(status=404)
        with pytest.raises(SurveyError, match="cannot read"):
            await place.ask(lambda store: store.read_record())
        vendor.intercept = lambda _: web.Response()
        with pytest.raises(SurveyError, match="cannot write"):
            await place.ask(lambda store: store.write_mark(b"own"))


async def test_google_has_no_undo():
    async with Amazon().served() as bucket:
        assert "Google" in await Place(bucket.made_handler("gcs")).undo_problem()
