"""Where the `s3` handler uses `DeleteObjects`, how it reads the answer, and what attempts that share one keep apart."""

import asyncio

import pytest
from aiohttp import web

from garbagetruck.cluster.handlers.interface import CleanupResult, Verdict
from garbagetruck.cluster.handlers.s3 import batch_requests, removal, store
from garbagetruck.cluster.handlers.s3.store import ObjectVersion, Store
from tests.integration.cleanup.calls import call_of
from tests.integration.cleanup.crooked_store import LISTED, crooked_store
from tests.integration.cleanup.stores import BELOW, Bucket, attempt
from tests.integration.cleanup.vendor_stores import Batching, Google, error

JOB = [f"tmp/job/{number}" for number in range(4)]
DONE = CleanupResult.done()


@pytest.fixture(autouse=True)
def patient_sharing(monkeypatch):
    for module in (batch_requests, store):
        monkeypatch.setattr(module, "SHARED_WAIT_S", 30.0)


def deleted_alone(vendor):
    return sorted(
        each.removeprefix("DELETE /bucket/") for each in vendor.asked if each.startswith("DELETE /bucket/tmp/j")
    )


def answering(method, status, code):
    return lambda request: error(status, code) if request.method == method else None


async def cleaned(vendor, fence="version", **options):
    async with vendor.served() as bucket, bucket.handler(fence, **options) as handler:
        return await attempt(handler, BELOW)


# -- where batches are used -------------------------------------------------------------------------------------


@pytest.mark.parametrize("fence", ["version", "etag", "none"])
async def test_objects_are_deleted_in_bounded_batches(fence):
    vendor = Batching(*(f"tmp/job/{number}" for number in range(300)))
    assert await cleaned(vendor, fence) == DONE
    assert sorted(map(len, vendor.batches)) == [50, 125, 125]
    assert (vendor.objects, vendor.markers, deleted_alone(vendor)) == ({}, set(), [])


def test_attempts_share_batch_concurrency_limit():
    sending = batch_requests.BatchRequests(None, None)
    for _ in range(2):
        with (
            sending.reserve_request_slots(0),
            sending.reserve_request_slots(8) as first,
            sending.reserve_request_slots(8) as second,
            sending.reserve_request_slots(8) as third,
        ):
            assert (first, second, third) == (8, 2, 1)


@pytest.mark.parametrize(
    ("fence", "ignored", "options"),
    [("version", "VersionId", {}), ("etag", "ETag", {}), ("etag", "ETag", {"probe_object": True})],
)
async def test_i5_no_batch_when_store_ignores_fence(fence, ignored, options):
    vendor = Batching(*JOB)
    vendor.ignored = {ignored}
    assert await cleaned(vendor, fence, **options) == DONE
    assert (vendor.batches, vendor.objects, vendor.markers) == ([], {}, set())


async def test_i5_google_gets_no_batch():
    google = Google(*JOB)
    assert await cleaned(google, "gcs") == DONE
    assert "POST /bucket" not in google.asked


@pytest.mark.parametrize("fence", ["version", "none"])
async def test_refused_batching_is_retried_after_pause(fence, monkeypatch):
    vendor = Batching()
    vendor.intercept = answering("POST", 403, "AccessDenied")
    async with vendor.served() as bucket, bucket.handler(fence) as handler:
        for pause_s, posts in ((0.0, 1), (1_000.0, 2), (1_000.0, 2)):
            monkeypatch.setattr(batch_requests, "PAUSE_S", pause_s)
            vendor.objects = dict.fromkeys(JOB, 1)
            assert await attempt(handler, BELOW) == DONE
            assert (vendor.objects, vendor.asked.count("POST /bucket")) == ({}, posts)


@pytest.mark.parametrize(
    "name",
    ["a\rb", "a\nb", "a\x00", "a\x85b", "a\ufffe", "a\udc80", "a ", "a/", "a//b", "../a", "./a", "a\\b", "%41", "a+b"],
)
def test_i1_ambiguous_key_is_not_batched(name):
    assert not batch_requests.can_delete_in_batch(ObjectVersion(f"tmp/{name}", '"e"', 1, ""))


def test_i5_object_without_etag_is_not_batched():
    assert batch_requests.can_delete_in_batch(ObjectVersion("tmp/.a/ü <&>..b", '"e"', 1, ""))
    assert not batch_requests.can_delete_in_batch(ObjectVersion("tmp/a", "", 1, ""))


async def test_full_page_needs_no_second_listing(monkeypatch):
    monkeypatch.setattr(store, "PAGE_MAX", 1)
    more = "<IsTruncated>true</IsTruncated><NextContinuationToken>t</NextContinuationToken></ListBucketResult>"
    async with (
        crooked_store(None, listed=LISTED.replace("</ListBucketResult>", more)) as (url, asked),
        Bucket(None, url, "bucket").handler("none", objects_max=1, uploads=False) as handler,
    ):
        assert "1 objects 0 uploads and more" in await handler.observe({"prefix": "tmp/"})
    assert len(asked) == 1


# -- the answer -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("code", ["AccessDenied", "InternalError", None])
async def test_i13_refused_or_omitted_key_is_not_deleted(code):
    vendor = Batching(*JOB)
    vendor.refusals, vendor.intercept = {JOB[1]: code}, answering("DELETE", 403, "AccessDenied")
    result = await cleaned(vendor)
    assert (result.verdict, result.of_target, result.untouched) == (Verdict.FAILED, True, False)
    assert "3 of 4 were removed, 1 could not be" in result.error
    assert deleted_alone(vendor) == list(vendor.objects) == [JOB[1]]


async def test_i13_bad_batch_response_confirms_no_deletion(monkeypatch):
    monkeypatch.setattr(batch_requests, "PAUSE_S", 0.0)
    both = "".join(f"<Deleted><Key>{key}</Key></Deleted><Error><Key>{key}</Key></Error>" for key in JOB)
    denied = "".join(f"<Error><Key>{key}</Key><Code>AccessDenied</Code></Error>" for key in JOB)
    answers = [
        (web.Response(text=f"<DeleteResult>{denied}</DeleteResult>"), True),
        (error(403, "AccessDenied"), True),
        (error(501, "NotImplemented"), True),
        (error(500, "InternalError"), False),
        (error(200, "InternalError"), False),
        (error(404, "NoSuchKey"), False),
        (web.Response(status=204), False),
        (web.Response(text="<html><body>Blocked"), False),
        (web.Response(text=f"<DeleteResult>{both}</DeleteResult>"), False),
    ]
    vendor, deny = Batching(*JOB), answering("DELETE", 403, "AccessDenied")
    async with vendor.served() as bucket, bucket.handler("none") as handler:
        for answer, untouched in answers:
            vendor.intercept = lambda request, answer=answer: answer if request.method == "POST" else deny(request)
            result = await attempt(handler, BELOW)
            assert (result.verdict, result.retryable, result.untouched) == (Verdict.FAILED, True, untouched), (
                answer.text
            )
            assert "0 of 4 were removed" in result.error


async def test_i13_missing_versions_are_gone_once_unlisted():
    vendor = Batching(*JOB)
    vendor.refusals = dict.fromkeys(JOB, "NoSuchVersion")
    assert "still lists" in (await cleaned(vendor)).error
    vendor.intercept = lambda request: vendor.objects.clear() if request.method == "POST" else None
    assert await cleaned(vendor) == CleanupResult.already_gone()


async def test_i13_lost_batch_response_is_not_already_gone():
    vendor = Batching(*JOB)

    def lose_answer(request):
        if request.method == "POST":
            vendor.objects.clear()
        return {"POST": error(500, "InternalError"), "DELETE": error(404, "NoSuchKey")}.get(request.method)

    vendor.intercept = lose_answer
    assert await cleaned(vendor, "none") == DONE


async def test_latest_version_stays_until_older_are_deleted():
    vendor = Batching(*JOB)
    vendor.older, vendor.refusals = set(JOB), {JOB[0]: None}
    vendor.intercept = lambda request: error(500, "InternalError") if request.path.endswith(JOB[0]) else None
    assert (await cleaned(vendor)).verdict is Verdict.FAILED
    assert (list(vendor.objects), vendor.older) == ([JOB[0]], {JOB[0]})
    assert deleted_alone(vendor).count(JOB[0]) == 1


@pytest.mark.long
@pytest.mark.parametrize("fence", ["version", "none"])
async def test_slow_down_does_not_disable_batching(fence):
    vendor = Batching(*JOB)
    vendor.intercept = answering("POST", 503, "SlowDown")
    async with vendor.served() as bucket, bucket.handler(fence) as handler:
        result = await attempt(handler, BELOW)
        assert (result.verdict, result.put_off) == (Verdict.ACCEPTED, True)
        vendor.intercept, vendor.refusals = lambda _request: None, {JOB[0]: "SlowDown"}
        result = await attempt(handler, BELOW)
        assert (result.verdict, result.put_off) == (Verdict.ACCEPTED, False)
    assert (list(vendor.objects), deleted_alone(vendor)) == ([JOB[0]], [])


@pytest.mark.parametrize(("posts", "left"), [(0, 8), (1, 8), (2, 4)])
async def test_i8_no_batch_after_leadership_loss(posts, left):
    """The probe is the first of these requests."""
    vendor = Batching(*JOB)
    vendor.older = set(JOB)
    async with vendor.served() as bucket, bucket.handler("version") as handler:
        identity = await handler.observe(BELOW)
        call = call_of(
            handler, BELOW, identity=identity, still_leading=lambda: vendor.asked.count("POST /bucket") < posts
        )
        result = await handler.clean(call)
    assert (result.verdict, result.untouched) == ((Verdict.FAILED, True) if left == 8 else (Verdict.GOES_ON, False))
    assert (len(vendor.objects) + len(vendor.older), vendor.asked.count("POST /bucket")) == (left, posts)


async def test_i8_single_deletes_stop_on_leadership_loss(monkeypatch):
    monkeypatch.setattr(removal, "REQUESTS_IN_FLIGHT_MAX", 1)
    google = Google(*JOB)
    async with google.served() as bucket, bucket.handler("gcs") as handler:
        identity = await handler.observe(BELOW)
        call = call_of(handler, BELOW, identity=identity, still_leading=lambda: len(google.objects) > 2)
        assert "2 of 4 were removed" in (await handler.clean(call)).error
    assert len(google.objects) == 2


# -- attempts that share a batch --------------------------------------------------------------------------------


async def start_together(handler, monkeypatch, deposed=lambda _key: False):
    """One attempt for each key of the job. Their lists end in the same turn of the loop."""
    calls = [
        call_of(
            handler,
            {"key": key},
            identity=await handler.observe({"key": key}),
            still_leading=lambda key=key: not deposed(key),
        )
        for key in JOB
    ]
    listed, uploads = asyncio.Barrier(len(JOB)), Store.list_uploads

    async def in_step(*arguments):
        found = await uploads(*arguments)
        await listed.wait()
        return found

    monkeypatch.setattr(Store, "list_uploads", in_step)
    return [asyncio.create_task(handler.clean(call)) for call in calls]


@pytest.mark.long
async def test_a_lone_object_needs_neither_probe_nor_batch():
    vendor = Batching(JOB[0])
    assert await cleaned(vendor) == DONE
    assert [each for each in vendor.asked if not each.startswith("GET")] == [f"DELETE /bucket/{JOB[0]}"]


async def test_i8_shared_batch_keeps_attempts_independent(monkeypatch):
    vendor = Batching(*JOB)
    vendor.refusals = {JOB[1]: "AccessDenied", JOB[2]: "NoSuchVersion"}
    vendor.intercept = answering("DELETE", 403, "AccessDenied")

    def deposed_during_the_probe(key):
        return key == JOB[3] and "POST /bucket" in vendor.asked

    async with vendor.served() as bucket, bucket.handler("version") as handler:
        results = await asyncio.gather(*await start_together(handler, monkeypatch, deposed_during_the_probe))
    assert [sorted(each) for each in vendor.batches] == [JOB[:3]]
    assert [(each.verdict, each.of_target, each.untouched) for each in results] == [
        (Verdict.DONE, False, False),
        (Verdict.FAILED, True, True),
        (Verdict.ALREADY_GONE, False, False),
        (Verdict.FAILED, False, True),
    ]


@pytest.mark.long
@pytest.mark.parametrize("hanging", ["delete_batch", "_request_versioning_status"])
async def test_hanging_shared_request_blocks_one_attempt(hanging, monkeypatch):
    vendor, hangs, request = Batching(*JOB), asyncio.Event(), getattr(Store, hanging)

    async def hang_once(*arguments):
        if not hangs.is_set():
            hangs.set()
            await asyncio.Event().wait()
        return await request(*arguments)

    monkeypatch.setattr(Store, hanging, hang_once)
    for module in (batch_requests, store):
        monkeypatch.setattr(module, "SHARED_WAIT_S", 0.05)
    async with vendor.served() as bucket, bucket.handler("none" if hanging == "delete_batch" else "version") as handler:
        tasks = await start_together(handler, monkeypatch)
        ending = asyncio.as_completed(tasks, timeout=10)
        assert [await next(ending) for _ in JOB[1:]] == [CleanupResult.done(removed_bytes=1)] * 3
        assert hangs.is_set()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, *ending, return_exceptions=True)


@pytest.mark.long
async def test_cancelled_batch_sender_fails_no_other_attempt(monkeypatch):
    vendor = Batching(*JOB)

    async def cancel_sender(_store, _bucket, batch):
        tasks[JOB.index(batch[0].key)].cancel()
        await asyncio.Event().wait()

    monkeypatch.setattr(Store, "delete_batch", cancel_sender)
    async with vendor.served() as bucket, bucket.handler("version") as handler:
        tasks = await start_together(handler, monkeypatch)
        results = await asyncio.gather(*tasks, return_exceptions=True)
    assert (results.count(CleanupResult.done(removed_bytes=1)), len(vendor.objects)) == (3, 1)
