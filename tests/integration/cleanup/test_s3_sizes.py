"""The bytes that the `s3` handler reports: what an attempt has freed, once, and without a further request."""

import asyncio

import pytest

from garbagetruck.cluster.handlers.interface import Verdict
from tests.integration.cleanup.calls import call_of
from tests.integration.cleanup.stores import BELOW, HERE, bucket_of, count_requests
from tests.integration.cleanup.vendor_stores import Batching, Google, error

JOB = [f"tmp/job/{number}" for number in range(4)]


@pytest.fixture(params=["minio_server", pytest.param("s3_server", marks=pytest.mark.long)])
def server(request):
    return request.getfixturevalue(request.param)


async def sizes(handler, parameters=HERE):
    """The size that one attempt has observed, its verdict, and the size that it reports."""
    identity = await handler.observe(parameters)
    result = await handler.clean(call_of(handler, parameters, identity=str(identity)))
    return getattr(identity, "size_bytes", None), result.verdict, result.removed_bytes


async def plant(bucket, keys, size):
    for key in keys:
        await bucket.write(key, b"x" * size)


@pytest.mark.long
async def test_all_versions_count_and_markers_do_not(server):
    async with bucket_of(server, versioned=True) as bucket, bucket.handler("version") as handler:
        for size in (100, 20):
            await plant(bucket, ["tmp/42", "tmp/421", *JOB], size)
        await bucket.client.delete_object(Bucket=bucket.name, Key=JOB[0])
        assert await sizes(handler) == (120, Verdict.DONE, 120)
        assert await sizes(handler, BELOW) == (480, Verdict.DONE, 480)
        assert await sizes(handler, BELOW) == (None, Verdict.ALREADY_GONE, 0)


@pytest.mark.long
async def test_each_portion_reports_its_own_bytes(server):
    async with bucket_of(server, versioned=True) as bucket, bucket.handler("version", objects_max=3) as handler:
        await plant(bucket, JOB, 10)
        assert await sizes(handler, BELOW) == (None, Verdict.GOES_ON, 20)
        assert await sizes(handler, BELOW) == (20, Verdict.DONE, 20)


@pytest.mark.long
async def test_attempts_that_share_a_batch_report_their_own_bytes(minio_server):
    async with bucket_of(minio_server, versioned=True) as bucket, bucket.handler("version") as handler:
        for size, key in enumerate(JOB):
            await plant(bucket, [key], size)
        told = await asyncio.gather(*(sizes(handler, {"key": key}) for key in JOB))
        assert told == [(size, Verdict.DONE, size) for size in range(4)]


@pytest.mark.long
async def test_a_bucket_without_versions_is_known_by_its_answers(server):
    async with bucket_of(server, versioned=False) as bucket, bucket.handler("none") as handler:
        await plant(bucket, ["tmp/42", *JOB], 10)
        assert await sizes(handler) == (None, Verdict.DONE, 10)
        assert await sizes(handler, BELOW) == (40, Verdict.DONE, 40)


@pytest.mark.parametrize("parameters", [HERE, BELOW], ids=["single", "batch"])
async def test_i13_what_stays_behind_a_marker_is_not_freed(server, parameters):
    async with bucket_of(server, versioned=True) as bucket, bucket.handler("none") as handler:
        for _ in range(2):
            await plant(bucket, ["tmp/42", *JOB], 10)
            assert await sizes(handler, parameters) == (None, Verdict.DONE, 0)


async def test_i13_size_is_unknown_while_versioning_is_suspended(minio_server):
    async with bucket_of(minio_server, versioned=True) as bucket, bucket.handler("none") as handler:
        await plant(bucket, JOB, 10)
        await bucket.keep_versions("Suspended")
        assert await sizes(handler, BELOW) == (None, Verdict.DONE, None)


async def test_an_aborted_upload_has_no_known_size(minio_server):
    async with bucket_of(minio_server, versioned=True) as bucket, bucket.handler("version") as handler:
        await plant(bucket, ["tmp/42"], 10)
        await bucket.begin_upload("tmp/42")
        assert await sizes(handler) == (None, Verdict.DONE, None)


async def test_i13_a_soft_deletion_has_no_known_size():
    async with Google("tmp/42").served() as bucket, bucket.handler("gcs") as handler:
        assert await sizes(handler) == (None, Verdict.DONE, None)


@pytest.mark.parametrize(("status", "code", "freed"), [(403, "AccessDenied", 3), (500, "InternalError", None)])
async def test_a_failure_reports_its_progress_if_that_is_certain(status, code, freed):
    vendor = Batching(*JOB)
    vendor.refusals = {JOB[0]: code}
    vendor.intercept = lambda request: error(status, code) if request.path.endswith(JOB[0]) else None
    async with vendor.served() as bucket, bucket.handler("version") as handler:
        assert await sizes(handler, BELOW) == (4, Verdict.FAILED, freed)


async def test_objects_of_a_failed_batch_count_once():
    vendor = Batching(*JOB, "tmp/first/1", "tmp/first/2")
    async with vendor.served() as bucket, bucket.handler("version") as handler:
        assert await sizes(handler, {"prefix": "tmp/first/"}) == (2, Verdict.DONE, 2)
        vendor.intercept = lambda request: error(500, "InternalError") if request.method == "POST" else None
        assert await sizes(handler, BELOW) == (4, Verdict.DONE, 4)


@pytest.mark.long
@pytest.mark.parametrize(("fence", "requests"), [("version", 16), ("none", 14)])
async def test_sizes_take_no_request(minio_server, fence, requests):
    """The numbers are those of the handler before it reported sizes, and one question about versioning."""
    async with bucket_of(minio_server, versioned=fence == "version") as bucket, bucket.handler(fence) as handler:
        await plant(bucket, ["tmp/42", *JOB], 10)
        sent = count_requests(handler)
        await sizes(handler)
        await sizes(handler, BELOW)
        assert sent.total() == requests
