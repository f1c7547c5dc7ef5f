"""An erasure leaves no version, delete marker or upload in a bucket, whatever the fence, or does not succeed (I20)."""

from dataclasses import replace

import pytest
from aiohttp import web

from garbagetruck.base.traces import Traces
from garbagetruck.cluster.handlers.erasing import TraceFinder
from garbagetruck.cluster.handlers.interface import ABSENT, NotYet, ObservationError, Verdict
from garbagetruck.cluster.handlers.observations import ObserveCall
from garbagetruck.cluster.handlers.s3.store import Deletion, Store
from garbagetruck.cluster.handlers.settings import UNFENCED
from tests.integration.cleanup.s3_erasing import erase, final_call, identify_for_erasure, marked, try_erasing
from tests.integration.cleanup.s3_server import MinioServer
from tests.integration.cleanup.stores import (
    BELOW,
    HERE,
    account_without,
    attempt,
    bucket_of,
    count_requests,
    lockable_bucket,
)
from tests.integration.cleanup.vendor_stores import Amazon, VersionedGoogle, error

KEY = HERE["key"]
HELD = {"ObjectLockLegalHoldStatus": "ON"}
RETAINED = {"ObjectLockMode": "GOVERNANCE", "ObjectLockRetainUntilDate": "2090-01-01T00:00:00Z"}
TARGETS = pytest.mark.parametrize(("parameters", "key"), [(HERE, KEY), (BELOW, "tmp/job/a/1")], ids=["key", "prefix"])


@pytest.fixture(scope="module")
def minio_server(tmp_path_factory):
    """A server of this module's own, because MinIO lists the unfinished uploads of all its buckets in each."""
    with MinioServer(tmp_path_factory.mktemp("minio")) as server:
        yield server


@pytest.fixture
async def unversioned(minio_server):
    async with bucket_of(minio_server, versioned=False) as bucket:
        yield bucket
        for key, upload_id in await bucket.uploads():  # MinIO would list them in the buckets of other tests
            await bucket.client.abort_multipart_upload(Bucket=bucket.name, Key=key, UploadId=upload_id)


@pytest.fixture
async def minio(unversioned):
    await unversioned.keep_versions("Enabled")
    return unversioned


async def is_embargoed(handler, parameters=HERE):
    found = await handler.inspect_target(marked(parameters))
    assert found.is_fenced != found.identity.startswith(UNFENCED)
    return not found.is_fenced


async def hide(bucket, key):
    await bucket.client.delete_object(Bucket=bucket.name, Key=key)


async def write_history(bucket, key):
    """Two versions, with a delete marker between them."""
    await bucket.write(key)
    await hide(bucket, key)
    await bucket.write(key)


# -- what is deleted --------------------------------------------------------------------------------------------


@TARGETS
@pytest.mark.parametrize("fence", ["version", "etag", "none"])
async def test_i20_every_version_marker_and_upload_goes_and_neighbours_stay(minio, fence, parameters, key):
    for neighbour in ("tmp/420", "tmp/42.part", "tmp/job2/1"):
        await minio.write(neighbour)
    await minio.begin_upload("tmp/420")
    others = (await minio.versions(), await minio.uploads())
    await write_history(minio, key)
    await minio.begin_upload(key)
    async with minio.handler(fence) as handler:
        assert not await is_embargoed(handler, parameters)
        assert await erase(handler, parameters) == [Verdict.DONE]
        assert not await is_embargoed(handler, parameters)
        assert await erase(handler, parameters) == [Verdict.ALREADY_GONE]
    assert (await minio.versions(), await minio.uploads()) == others


@TARGETS
async def test_i20_versions_that_an_ordinary_cleanup_left_are_erased(minio, parameters, key):
    await minio.write(key, b"12345")
    async with minio.handler("none") as handler:
        assert "`erase`" in (await attempt(handler, parameters)).error
        assert await handler.observe(parameters) == ABSENT
        result = await try_erasing(handler, parameters)
    assert (result.verdict, result.error, result.removed_bytes) == (Verdict.DONE, "", 5)
    assert await minio.versions() == []


async def test_i20_lone_delete_marker_is_erased(minio):
    await minio.write(KEY)
    ((_, version_id),) = await minio.versions()
    await hide(minio, KEY)
    await minio.client.delete_object(Bucket=minio.name, Key=KEY, VersionId=version_id)
    async with minio.handler("none") as handler:
        assert await erase(handler) == [Verdict.DONE]
    assert await minio.versions() == []


@TARGETS
@pytest.mark.parametrize("fence", ["version", "etag", "none"])
async def test_i20_suspended_bucket_is_erased_under_an_embargo(minio, fence, parameters, key):
    await write_history(minio, key)
    await minio.keep_versions("Suspended")
    await minio.write(key)
    async with minio.handler(fence) as handler:
        assert await is_embargoed(handler, parameters)
        assert await erase(handler, parameters) == [Verdict.DONE]
    assert await minio.versions() == []


@TARGETS
@pytest.mark.parametrize("denied", ["s3:DeleteObjectVersion", "s3:GetBucketVersioning"])
async def test_i20_bucket_without_versions_is_erased_under_an_embargo(unversioned, denied, parameters, key):
    await unversioned.write(key)
    await unversioned.begin_upload(key)
    async with unversioned.handler("none", credentials=account_without(unversioned, denied)) as handler:
        assert await is_embargoed(handler, parameters)
        assert await erase(handler, parameters) == [Verdict.DONE]
    assert (await unversioned.versions(), await unversioned.uploads()) == ([], set())


async def test_i5_fence_that_does_not_work_stops_an_erasure_without_version_ids(unversioned):
    await unversioned.write(KEY)
    async with unversioned.handler("etag") as handler:
        result = await try_erasing(handler)
    assert (result.verdict, result.untouched, await unversioned.keys()) == (Verdict.FAILED, True, {KEY})


@TARGETS
@pytest.mark.parametrize("objects_max", [1, 3])
async def test_i20_more_versions_than_one_attempt_takes(minio, objects_max, parameters, key):
    for _ in range(2):
        await write_history(minio, key)
    await hide(minio, key)
    async with minio.handler("none", objects_max=objects_max) as handler:
        assert (await handler.find_traces(parameters, "default")).is_partial
        *partial, last = await erase(handler, parameters)
    assert (set(partial), last, await minio.versions()) == ({Verdict.GOES_ON}, Verdict.DONE, [])


async def test_i20_uploads_are_erased_although_cleanups_skip_them(minio):
    await minio.begin_upload(KEY)
    async with minio.handler("none", uploads=False) as handler:
        assert await erase(handler) == [Verdict.DONE]
    assert await minio.uploads() == set()


async def test_i20_uploads_that_minio_lists_from_another_bucket_do_not_count(minio, minio_server):
    async with bucket_of(minio_server, versioned=False) as other, minio.handler("none") as handler:
        upload_id = await other.begin_upload("tmp/job/1")
        try:
            assert await minio.uploads() == {("tmp/job/1", upload_id)}
            assert not (await handler.find_traces(BELOW, "default")).are_found
            await minio.begin_upload("tmp/job/1")
            assert await erase(handler, BELOW) == [Verdict.DONE]
            assert await other.uploads() == {("tmp/job/1", upload_id)}
        finally:
            await other.client.abort_multipart_upload(Bucket=other.name, Key="tmp/job/1", UploadId=upload_id)


async def test_i1_erasure_of_one_upload_spares_its_key(minio):
    await minio.write(KEY)
    ours, other = await minio.begin_upload(KEY), await minio.begin_upload(KEY)
    async with minio.handler("none") as handler:
        assert await erase(handler, HERE | {"upload_id": ours}) == [Verdict.DONE]
    assert (await minio.keys(), await minio.uploads()) == ({KEY}, {(KEY, other)})


async def test_i1_objects_below_a_key_stay_and_are_named(minio):
    await minio.write(f"{KEY}/part")
    await minio.write(KEY)
    async with minio.handler("none") as handler:
        assert await erase(handler) == [Verdict.DONE]
        identity = await identify_for_erasure(handler, has_existed=lambda: True)
        again = await handler.clean(final_call(handler, HERE, identity))
        assert (again.verdict, "objects remain below the key" in again.error) == (Verdict.ALREADY_GONE, True)
    assert [key for key, _ in await minio.versions()] == [f"{KEY}/part"]


@pytest.mark.parametrize("is_hidden", [False, True])
async def test_i20_key_that_was_used_as_a_prefix_is_not_called_erased(minio, is_hidden):
    await minio.write(f"{KEY}/part-0")
    if is_hidden:
        await hide(minio, f"{KEY}/part-0")
    before = await minio.versions()
    async with minio.handler("none") as handler:
        with pytest.raises(ObservationError, match=f"cancel this erasure.* s3://{minio.name}/{KEY}/$") as raised:
            await try_erasing(handler)
    assert (raised.value.retryable, raised.value.of_target, await minio.versions()) == (False, True, before)


async def test_i20_completed_upload_is_not_called_erased(minio):
    upload = {"Bucket": minio.name, "Key": KEY, "UploadId": await minio.begin_upload(KEY)}
    part = await minio.client.upload_part(**upload, PartNumber=1, Body=b"secret")
    parts = {"Parts": [{"ETag": part["ETag"], "PartNumber": 1}]}
    await minio.client.complete_multipart_upload(**upload, MultipartUpload=parts)
    parameters = HERE | {"upload_id": upload["UploadId"]}
    async with minio.handler("none") as handler:
        result = await try_erasing(handler, parameters)
        assert (result.verdict, result.retryable, result.untouched) == (Verdict.FAILED, False, True)
        assert (result.error.endswith(f" s3://{minio.name}/{KEY}"), await minio.keys()) == (True, {KEY})
        assert await erase(handler) == [Verdict.DONE]
        assert await erase(handler, parameters) == [Verdict.ALREADY_GONE]


@pytest.mark.parametrize("parameters", [{"key": "tmp/job/a/1"}, {"key": "tmp/job/a/b/1"}, BELOW])
async def test_i20_versions_that_minio_hides_behind_an_object_are_erased(minio, parameters):
    key = parameters.get("key", "tmp/job/a/1")
    await write_history(minio, key)
    await hide(minio, key)
    await minio.write("tmp/job/a")
    async with minio.handler("none") as handler:
        assert (await erase(handler, parameters))[-1] in (Verdict.DONE, Verdict.ALREADY_GONE)
        await erase(handler, {"key": "tmp/job/a"})
    assert await minio.versions() == []


async def test_i20_versions_that_minio_may_hide_need_the_right_to_read(minio):
    await minio.write("tmp/a/1")
    await hide(minio, "tmp/a/1")
    await minio.write("tmp/a")
    async with minio.handler("none", credentials=account_without(minio, "s3:GetObject")) as handler:
        with pytest.raises(ObservationError, match="s3:GetObject"):
            await try_erasing(handler, {"key": "tmp/a/1"})
        assert await erase(handler, {"key": "tmp/a"}) == [Verdict.DONE]
        assert await erase(handler, {"key": "tmp/a/1"}) == [Verdict.DONE]
    assert await minio.versions() == []


# -- late requests, and stores that do not delete ---------------------------------------------------------------


async def test_i5_version_written_after_the_claim_stops_the_attempt(minio):
    await minio.write(KEY)
    async with minio.handler("none") as handler:
        call = final_call(handler, HERE, await identify_for_erasure(handler))
        await minio.write(KEY)
        result = await handler.clean(call)
    assert (result.verdict, result.untouched, len(await minio.versions())) == (Verdict.FAILED, True, 2)


async def test_i5_late_deletion_spares_a_new_version_and_is_no_success(minio, monkeypatch):
    await minio.write(KEY)
    delete = Store.delete

    async def delete_late(store, bucket, found):
        await minio.write(KEY, b"new")
        return await delete(store, bucket, found)

    monkeypatch.setattr(Store, "delete", delete_late)
    async with minio.handler("none") as handler:
        assert (await try_erasing(handler)).verdict is Verdict.GOES_ON
    assert await minio.read(KEY) == b"new"


async def test_i8_deposed_leader_erases_nothing(minio):
    await write_history(minio, KEY)
    async with minio.handler("none") as handler:
        identity = await identify_for_erasure(handler)
        result = await handler.clean(final_call(handler, HERE, identity, still_leading=lambda: False))
    assert (result.verdict, result.untouched, len(await minio.versions())) == (Verdict.FAILED, True, 3)


async def test_i20_confirmed_deletion_is_not_believed(minio, monkeypatch):
    async def pretend(*_):
        return Deletion.REMOVED

    await minio.write(KEY)
    monkeypatch.setattr(Store, "delete", pretend)
    async with minio.handler("none") as handler:
        result = await try_erasing(handler)
    assert (result.verdict, "still lists" in result.error) == (Verdict.FAILED, True)


async def test_i20_versioning_that_begins_during_the_attempt_leaves_nothing(unversioned, monkeypatch):
    await unversioned.write(KEY)
    delete = Store.delete

    async def enable_first(store, bucket, found):
        await unversioned.keep_versions("Enabled")
        return await delete(store, bucket, found)

    monkeypatch.setattr(Store, "delete", enable_first)
    async with unversioned.handler("none") as handler:
        assert await erase(handler) == [Verdict.GOES_ON, Verdict.DONE]
    assert await unversioned.versions() == []


# -- rights and locks -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("actions", [("s3:ListBucketVersions", "s3:ListBucket"), ("s3:ListBucketMultipartUploads",)])
async def test_i20_missing_right_to_list_is_named(minio, actions):
    await minio.write(KEY)
    async with minio.handler("none", uploads=False, credentials=account_without(minio, *actions)) as handler:
        with pytest.raises(ObservationError, match=actions[0]) as caught:
            await identify_for_erasure(handler)
        with pytest.raises(ObservationError, match=actions[0]):
            await handler.find_traces(HERE, "default")
        result = await handler.clean(final_call(handler, HERE, ABSENT))
    assert (caught.value.of_target, result.verdict, result.untouched) == (True, Verdict.FAILED, True)


@TARGETS
@pytest.mark.parametrize("action", ["s3:DeleteObjectVersion", "s3:DeleteObject", "s3:AbortMultipartUpload"])
async def test_i20_missing_right_to_delete_is_named(minio, action, parameters, key):
    await (minio.begin_upload(key) if "Upload" in action else write_history(minio, key))
    before = (await minio.versions(), await minio.uploads())
    async with minio.handler("none", credentials=account_without(minio, action)) as handler:
        result = await try_erasing(handler, parameters)
    assert (result.verdict, result.untouched, result.of_target) == (Verdict.FAILED, True, True)
    assert action in result.error.split()
    assert (await minio.versions(), await minio.uploads()) == before


async def test_i20_bucket_that_does_not_tell_its_versioning_is_erased(minio):
    await write_history(minio, KEY)
    async with minio.handler("none", credentials=account_without(minio, "s3:GetBucketVersioning")) as handler:
        assert await erase(handler) == [Verdict.DONE]
    assert await minio.versions() == []


@pytest.mark.parametrize("fence", ["version", "none"])
@pytest.mark.parametrize(("lock", "name"), [(HELD, "legal hold"), (RETAINED, "governance retention")])
async def test_i20_locked_version_is_waited_for(unversioned, fence, lock, name):
    bucket = await lockable_bucket(unversioned)
    written = await bucket.client.put_object(Bucket=bucket.name, Key=KEY, Body=b"evidence", **lock)
    version = {"Bucket": bucket.name, "Key": KEY, "VersionId": written["VersionId"]}
    await hide(bucket, KEY)
    async with bucket.handler(fence) as handler:
        result = await try_erasing(handler)
        assert (result.verdict, result.put_off, result.untouched) == (Verdict.ACCEPTED, True, True)
        with pytest.raises(NotYet, match=name):
            await identify_for_erasure(handler)
        assert (await bucket.keys(), len(await bucket.versions())) == (set(), 2)
        if lock is HELD:
            await bucket.client.put_object_legal_hold(**version, LegalHold={"Status": "OFF"})
        else:
            await bucket.client.put_object_retention(**version, Retention={}, BypassGovernanceRetention=True)
        assert await erase(handler) == [Verdict.DONE]
    assert await bucket.versions() == []


async def test_i20_one_locked_version_among_others_is_no_success(unversioned):
    bucket = await lockable_bucket(unversioned)
    await bucket.write(KEY)
    await bucket.client.put_object(Bucket=bucket.name, Key=KEY, Body=b"evidence", **HELD)
    async with bucket.handler("none") as handler:
        assert await erase(handler) == [Verdict.GOES_ON, Verdict.ACCEPTED]
    assert len(await bucket.versions()) == 1


# -- batches and traces -----------------------------------------------------------------------------------------


async def test_i20_batch_erases_only_for_its_final_calls(minio):
    batch = [{"key": f"tmp/{number}"} for number in range(6)]
    for each in batch:
        await minio.write(each["key"])
        await minio.write(each["key"])
    answers = {}

    def note(position, result, failure):
        answers[position] = failure or result

    async with minio.handler("none") as handler:
        await handler.observe_all(
            [ObserveCall(parameters=each, witness=None, is_final=bool(at % 2)) for at, each in enumerate(batch)], note
        )
        calls = [final_call(handler, each, answers[at].identity) for at, each in enumerate(batch)]
        await handler.clean_all([replace(each, is_final=bool(at % 2)) for at, each in enumerate(calls)], note)
    assert [answers[at].verdict for at in range(6)] == [Verdict.DONE] * 6
    assert sorted(key for key, _ in await minio.versions()) == sorted(["tmp/0", "tmp/2", "tmp/4"] * 3)


async def test_traces_are_counted_and_nothing_changes(minio):
    await write_history(minio, KEY)
    await minio.begin_upload(KEY)
    await minio.write("tmp/job/1")
    await hide(minio, "tmp/job/1")
    async with minio.handler("none") as handler:
        sent = count_requests(handler)
        assert isinstance(handler, TraceFinder)
        assert await handler.find_traces(HERE, "default") == Traces(exists=True, versions=3)
        assert await handler.find_traces({"key": "tmp/job/1"}, "default") == Traces(versions=2)
        assert await handler.find_traces(BELOW, "default") == Traces(is_folder=True, versions=2)
        assert await handler.find_traces({"key": "tmp/job"}, "default") == Traces()
        assert await handler.find_traces({"key": "tmp/4"}, "default") == Traces()
    assert all(each.startswith(("List", "Get", "Head")) for each in sent)


# -- other stores -----------------------------------------------------------------------------------------------


@pytest.mark.long
@TARGETS
@pytest.mark.parametrize("fence", ["version", "etag", "none"])
async def test_i20_seaweedfs_keeps_no_version(versioned, fence, parameters, key):
    await versioned.write("tmp/420")
    others = await versioned.versions()
    await write_history(versioned, key)
    await hide(versioned, key)
    await versioned.begin_upload(key)
    async with versioned.handler(fence) as handler:
        assert await erase(handler, parameters) == [Verdict.DONE]
    assert (await versioned.versions(), await versioned.uploads()) == (others, set())


@pytest.mark.long
@TARGETS
async def test_i20_seaweedfs_without_versions_deletes_by_etag(plain, parameters, key):
    await plain.write(key)
    async with plain.handler("etag") as handler:
        assert await is_embargoed(handler, parameters)
        assert await erase(handler, parameters) == [Verdict.DONE]
    assert await plain.keys() == set()


@pytest.mark.parametrize("unknown", [{"versioning"}, {"versioning", "versions"}, {"versioning", "versions", "uploads"}])
async def test_i20_store_without_versions_is_erased(unknown):
    def answer(request):
        if unknown & request.query.keys():
            return error(501, "NotImplemented")
        return web.Response(text=store.listing({"prefix": KEY})) if "versions" in request.query else None

    store = Amazon(KEY)
    store.intercept = answer
    async with store.served() as bucket, bucket.handler("none", uploads=False) as handler:
        assert await is_embargoed(handler)
        assert await erase(handler) == [Verdict.DONE]
    assert store.objects == {}


@pytest.mark.parametrize("status", [403, 500, 501])
async def test_i20_versions_that_cannot_be_listed_are_not_called_erased(status):
    store = Amazon()
    store.intercept = lambda request: error(status, str(status)) if "versions" in request.query else None
    async with store.served() as bucket, bucket.handler("none", uploads=False) as handler:
        result = await handler.clean(final_call(handler, HERE, ABSENT))
    assert (result.verdict, result.untouched) == (Verdict.FAILED, True)


@TARGETS
@pytest.mark.parametrize("fence", ["gcs", "none"])
async def test_i20_google_keeps_no_generation(fence, parameters, key):
    store = VersionedGoogle(key, "tmp/420")
    async with store.served() as bucket, bucket.handler(fence, objects_max=2, soft_delete=False) as handler:
        await handler.probe()
        assert not await is_embargoed(handler, parameters)
        assert await erase(handler, parameters) == [Verdict.GOES_ON, Verdict.DONE]
    assert (set(store.objects), [key for key, _ in store.older]) == ({"tmp/420"}, ["tmp/420"] * 2)
