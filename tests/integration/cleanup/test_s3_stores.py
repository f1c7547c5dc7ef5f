"""The `s3` handler tells stores apart by their answers: a real MinIO, and stand-ins for AWS, Ceph and Google."""

import asyncio
import os
from datetime import UTC, datetime, timedelta

import pytest
from aiohttp import web

from garbagetruck.cluster.cleanup.registry import HandlerRegistry, Registered
from garbagetruck.cluster.handlers.interface import CleanupResult, NotYet, ObservationError, Verdict
from garbagetruck.cluster.handlers.s3.store import Store
from garbagetruck.cluster.handlers.settings import HandlerSettings
from tests.integration.cleanup.calls import call_of
from tests.integration.cleanup.crooked_store import crooked_store
from tests.integration.cleanup.s3_server import ACCESS_KEY_ID, SECRET_ACCESS_KEY
from tests.integration.cleanup.stores import BELOW, HERE, Bucket, attempt, bucket_of, note_single_deletions
from tests.integration.cleanup.vendor_stores import Amazon, AmazonWithPolicy, Ceph, Google, error
from tests.support.waiting import eventually

JOB = [f"tmp/job/{number:02}" for number in range(30)]


@pytest.fixture
async def minio(minio_server):
    async with bucket_of(minio_server, versioned=True) as bucket:
        yield bucket


async def assert_disabled(bucket, fence, reason, **options):
    """`config check` names it, and a node disables the handler while it still takes leases for it."""
    handler = bucket.made_handler(fence, **options)
    (problem,) = await asyncio.to_thread(handler.check)
    assert reason in problem
    registry = HandlerRegistry([Registered(HandlerSettings(name="blobs", kind="s3", options={}), handler)])
    await registry.start()
    try:
        await eventually(lambda: reason in registry.disabled["blobs"], 30)
        assert registry.canonical_target("blobs", HERE)
    finally:
        await registry.stop()


# -- fences -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("fence", ["etag", "version"])
async def test_i5_google_store_disables_amazon_fences(fence):
    google = Google("tmp/42")
    async with google.served() as bucket, bucket.handler(fence) as handler:
        await asyncio.gather(attempt(handler), return_exceptions=True)
        assert "tmp/42" in google.objects
        await assert_disabled(bucket, fence, '"gcs" for Google')


async def test_i5_gcs_fence_spares_identical_rewrite():
    google = Google("tmp/42", "tmp/job/ü +1", "tmp/job/2")
    google.intercept = lambda request: google.write("tmp/42") if request.method == "DELETE" else None
    async with google.served() as bucket, bucket.handler("gcs") as handler:
        await handler.probe()
        assert handler.fences(HERE)
        assert "PreconditionFailed" in (await attempt(handler)).error
        assert await attempt(handler, BELOW) == CleanupResult.done()
        assert await attempt(handler, {"key": "tmp/4"}) == CleanupResult.already_gone()
        assert await attempt(handler, {"prefix": "typo/"}) == CleanupResult.already_gone()
    assert set(google.objects) == {"tmp/42"}


async def test_i5_gcs_fence_requires_generations():
    async with Amazon("tmp/42").served() as bucket:
        await assert_disabled(bucket, "gcs", "without a generation")


async def test_i4_object_listing_is_no_version_listing():
    async with crooked_store(None) as (url, _), Bucket(None, url, "bucket").handler("version") as handler:
        with pytest.raises(ObservationError, match="version ids"):
            await handler.observe(HERE)


@pytest.mark.parametrize(
    ("vendor", "options"), [(Amazon, {}), (Ceph, {"probe_object": True}), (AmazonWithPolicy, {"probe_object": True})]
)
async def test_etag_fence_works_where_if_match_is_honored(vendor, options):
    store = vendor("tmp/42")
    async with store.served() as bucket, bucket.handler("etag", **options) as handler:
        await handler.probe()
        assert await attempt(handler) == CleanupResult.done()
    assert (store.objects, store.markers) == ({}, set())


@pytest.mark.long
async def test_conditional_policy_needs_probe_object():
    async with AmazonWithPolicy("tmp/42").served() as bucket:
        await assert_disabled(bucket, "etag", "probe_object = true")


async def test_i5_probe_detects_required_but_ignored_etag():
    store = AmazonWithPolicy("tmp/42")
    store.matches = lambda _key, _request: True
    async with store.served() as bucket, bucket.handler("etag", probe_object=True) as handler:
        assert "ignores If-Match" in (await attempt(handler)).error
    assert set(store.objects) == {"tmp/42"}


async def test_probe_object_delete_falls_back_to_etag():
    store = AmazonWithPolicy()

    def write_version(request):
        if request.method == "PUT":
            store.write(request.path.removeprefix("/bucket/"))
            return web.Response(headers={"ETag": '"e"', "x-amz-version-id": "v1"})
        return error(403, "AccessDenied") if "versionId" in request.query else None

    store.intercept = write_version
    async with store.served() as bucket, bucket.handler("etag", probe_object=True) as handler:
        await handler.probe()
    assert store.objects == {}


async def test_i5_minio_disables_etag_fence(minio):
    await assert_disabled(minio, "etag", "probe_object = true")
    async with minio.handler("etag", probe_object=True) as handler:
        with pytest.raises(ValueError, match="ignores If-Match"):
            await handler.probe()
    assert await minio.versions() == []


@pytest.mark.long
async def test_one_missing_bucket_does_not_disable_the_others(minio):
    await minio.write("tmp/42")
    async with minio.handler("version", buckets={"absent-bucket": ["*"], minio.name: ["*"]}) as handler:
        await handler.probe()
        assert await attempt(handler, {"bucket": minio.name, **HERE}) == CleanupResult.done()


# -- what an attempt comes to -----------------------------------------------------------------------------------


@pytest.mark.long
async def test_prefix_cleanup_aborts_uploads_on_minio(minio):
    other = await minio.begin_upload("tmp/job-2/1")
    for key in JOB[:3]:
        await minio.begin_upload(key)
    async with minio.handler("version", objects_max=2) as handler:
        verdicts = [(await attempt(handler, BELOW)).verdict for _ in range(2)]
    assert await minio.uploads() == {("tmp/job-2/1", other)}
    # MinIO would list this upload in the buckets of other tests.
    await minio.client.abort_multipart_upload(Bucket=minio.name, Key="tmp/job-2/1", UploadId=other)
    assert verdicts == [Verdict.GOES_ON, Verdict.DONE]


@pytest.mark.parametrize("fence", ["version", "etag", "none"])
async def test_absent_or_marker_only_key_is_already_gone(versioned, fence):
    await versioned.write("tmp/421")
    await versioned.client.delete_object(Bucket=versioned.name, Key="tmp/7")
    async with versioned.handler(fence) as handler:
        for parameters in (HERE, BELOW, {"key": "tmp/7"}):
            assert await attempt(handler, parameters) == CleanupResult.already_gone()


@pytest.mark.parametrize("lock", ["legal hold", "retention"])
async def test_locked_object_does_not_block_rest_of_prefix(minio, lock):
    locks = {
        "legal hold": {"ObjectLockLegalHoldStatus": "ON"},
        "retention": {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": datetime.now(UTC) + timedelta(1)},
    }
    bucket = Bucket(minio.client, minio.url, f"{minio.name}-locked")
    await bucket.client.create_bucket(Bucket=bucket.name, ObjectLockEnabledForBucket=True)
    await bucket.client.put_object(Bucket=bucket.name, Key=JOB[0], Body=b"old", **locks[lock])
    for key in JOB[:4]:
        await bucket.write(key, b"new")
    async with bucket.handler("version", objects_max=4) as handler:
        first, last = [await attempt(handler, BELOW) for _ in range(2)]
    assert last.verdict is Verdict.GOES_ON
    assert first.verdict is Verdict.GOES_ON
    assert JOB[0] in last.error
    assert await bucket.keys() == {JOB[0]}
    assert await bucket.read(JOB[0]) == b"new", "the locked version stays hidden"


@pytest.mark.long
@pytest.mark.parametrize("store", ["minio", "versioned"])
async def test_versions_and_markers_go_in_batches(store, minio, versioned, monkeypatch):
    bucket = minio if store == "minio" else versioned
    for key in JOB[:2] * 2:
        await bucket.write(key)
    await bucket.client.delete_object(Bucket=bucket.name, Key=JOB[0])
    alone = note_single_deletions(monkeypatch)
    async with bucket.handler("version") as handler:
        assert await attempt(handler, BELOW) == CleanupResult.done()
    assert (await bucket.versions(), alone) == ([], [])


@pytest.mark.parametrize(("store", "fence"), [("minio", "version"), ("versioned", "version"), ("plain", "etag")])
async def test_i5_batch_spares_concurrent_write(store, fence, minio, versioned, plain, monkeypatch):
    bucket, delete_batch = {"minio": minio, "versioned": versioned, "plain": plain}[store], Store.delete_batch

    async def overtaken(*arguments):
        await bucket.write(JOB[0], b"made anew")
        return await delete_batch(*arguments)

    monkeypatch.setattr(Store, "delete_batch", overtaken)
    for key in JOB[:2]:
        await bucket.write(key)
    async with bucket.handler(fence) as handler:
        await attempt(handler, BELOW)
    assert await bucket.keys() == {JOB[0]}
    assert await bucket.read(JOB[0]) == b"made anew"


@pytest.mark.parametrize("objects_max", [1, 2])
async def test_no_older_version_shows_between_two_attempts(minio, objects_max):
    for content in (b"1", b"2", b"3"):
        await minio.write("tmp/42", content)
    async with minio.handler("version", objects_max=objects_max) as handler:
        await attempt(handler)
        assert await minio.read("tmp/42") == b"3"
        assert await attempt(handler) == CleanupResult.done()


async def test_each_delete_error_maps_to_verdict():
    hour = {"Retry-After": "3600"}
    meanings = [
        (error(403, "AccessDenied"), (Verdict.FAILED, True, None)),
        (error(403, "InvalidAccessKeyId"), (Verdict.FAILED, False, None)),
        (error(503, "ServiceUnavailable"), (Verdict.ACCEPTED, False, None)),
        (error(500, "InternalError", hour), (Verdict.FAILED, False, 3600)),
        (error(503, "SlowDown"), (Verdict.ACCEPTED, False, None)),
        (error(503, "ServiceUnavailable", hour), (Verdict.ACCEPTED, False, 3600)),
        (web.Response(status=429, text="<b>Too fast", headers=hour), (Verdict.ACCEPTED, False, 3600)),
    ]
    store, answers = Amazon("tmp/42"), (answer for answer, _ in meanings)
    store.intercept = lambda request: next(answers) if request.method == "DELETE" else None
    async with store.served() as bucket, bucket.handler("none") as handler:
        results = [await attempt(handler) for _ in meanings]
    assert [(each.verdict, each.of_target, each.again_in_s) for each in results] == [each for _, each in meanings]


@pytest.mark.parametrize(("denied", "of_target"), [("tmp/42", True), ("", False)])
async def test_denied_listing_blames_target_if_others_work(denied, of_target):
    store = Amazon("tmp/42")
    store.intercept = lambda request: error(403, "AccessDenied") if denied in request.query["prefix"] else None
    async with store.served() as bucket, bucket.handler("none") as handler:
        with pytest.raises(ObservationError, match="AccessDenied") as caught:
            await handler.observe(HERE)
    assert caught.value.of_target is of_target


async def test_slow_down_postpones_by_retry_after():
    store = Amazon(*JOB)
    async with store.served() as bucket, bucket.handler("none") as handler:
        store.intercept = lambda request: error(503, "SlowDown") if request.method == "DELETE" else None
        assert (await attempt(handler, BELOW)).verdict is Verdict.ACCEPTED
        assert sum(each.startswith("DELETE") for each in store.asked) <= 8
        store.intercept = lambda _request: error(503, "SlowDown", {"Retry-After": "90"})
        with pytest.raises(NotYet) as caught:
            await handler.observe(BELOW)
    assert caught.value.again_in_s == 90


@pytest.mark.long
async def test_attempt_reports_progress_before_deadline():
    store = Amazon(*JOB, *(f"{key}b" for key in JOB))

    def remaining_s():
        return 40.0 - (60 - len(store.objects))  # each deletion takes a second

    async with store.served() as bucket, bucket.handler("none") as handler:
        call = call_of(handler, BELOW, identity=await handler.observe(BELOW), remaining_s=remaining_s)
        assert (await handler.clean(call)).verdict is Verdict.GOES_ON
    assert remaining_s() > 0


async def test_deletes_without_progress_fail():
    store = Amazon(*JOB)
    store.intercept = lambda request: web.Response(status=204) if request.method == "DELETE" else None
    async with store.served() as bucket, bucket.handler("none", objects_max=2) as handler:
        assert [(await attempt(handler, BELOW)).verdict for _ in range(2)] == [Verdict.GOES_ON, Verdict.FAILED]


# -- the machine's credentials ----------------------------------------------------------------------------------


@pytest.mark.long
async def test_credentials_are_reloaded_after_start(minio, tmp_path, monkeypatch):
    for name in [each for each in os.environ if each.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    for name in ("AWS_SHARED_CREDENTIALS_FILE", "AWS_CONFIG_FILE", "BOTO_CONFIG"):
        monkeypatch.setenv(name, str(tmp_path / name))
    await minio.write("tmp/42")
    async with minio.handler("version", credentials=None, ambient_credentials=True) as handler:
        with pytest.raises(ObservationError, match="credentials"):
            await handler.observe(HERE)
        for key, expected in (("REVOKED", "InvalidAccessKeyId"), (ACCESS_KEY_ID, "1 objects")):
            profile = f"[default]\naws_access_key_id={key}\naws_secret_access_key={SECRET_ACCESS_KEY}\n"
            (tmp_path / "AWS_SHARED_CREDENTIALS_FILE").write_text(profile)
            async with asyncio.timeout(20):
                seen = ""
                while expected not in seen:
                    seen = str(await asyncio.gather(handler.observe(HERE), return_exceptions=True))
                    await asyncio.sleep(0.1)
        assert await attempt(handler) == CleanupResult.done()
