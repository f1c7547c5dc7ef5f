"""What the `s3` handler makes of a store that answers crookedly, or of something else that answers in its place."""

import asyncio

import pytest
from aiohttp import web

from garbagetruck.cluster.handlers.interface import CleanupResult, NotYet, ObservationError, Verdict
from tests.integration.cleanup.calls import call_of
from tests.integration.cleanup.crooked_store import Answer, crooked_store
from tests.integration.cleanup.stores import BELOW, HERE, Bucket, attempt
from tests.integration.cleanup.vendor_stores import Amazon, Batching, error

# -- one request for one deletion -------------------------------------------------------------------------------


async def hang_up(request: web.Request) -> web.StreamResponse:
    assert request.transport is not None
    request.transport.abort()
    return web.Response()


def redirect(status):
    async def send_elsewhere(request):
        return web.Response(status=status, headers={"Location": f"http://{request.host}/elsewhere"})

    return pytest.param(send_elsewhere, id=str(status))


async def send_to_another_region(request: web.Request) -> web.StreamResponse:
    error = f"<Error><Code>PermanentRedirect</Code><Message>m</Message><Endpoint>{request.host}</Endpoint></Error>"
    return web.Response(status=301, text=error, headers={"x-amz-bucket-region": "eu-central-1"})


async def fail(_request: web.Request) -> web.StreamResponse:
    return web.Response(status=500, text="<Error><Code>InternalError</Code><Message>m</Message></Error>")


FAILURES = [hang_up, *map(redirect, (301, 302, 303, 307, 308)), send_to_another_region, fail]


@pytest.mark.parametrize("answer", FAILURES)
async def test_i8_failed_delete_is_not_resent(answer: Answer) -> None:
    """It goes over the connection of the lists before it. By itself, aiohttp repeats it if such a connection breaks."""
    bucket = Bucket(None, "", "bucket")
    async with crooked_store(answer) as (url, asked), bucket.handler("none", endpoint_url=url) as handler:
        result = await attempt(handler)
    assert (result.verdict, result.retryable) == (Verdict.FAILED, True)
    assert [each for each in asked if each != "GET /bucket"] == ["DELETE /bucket/tmp/42"]


@pytest.mark.parametrize("answer", FAILURES)
async def test_i8_failed_batch_is_not_resent(answer):
    """Its objects are then deleted one by one, each after its own check."""
    store = Batching("tmp/job/1", "tmp/job/2")
    store.delete_batch = answer
    async with store.served() as bucket, bucket.handler("none") as handler:
        await attempt(handler, BELOW)
    sent = sorted(each for each in store.asked if each != "GET /bucket")
    assert sent == ["DELETE /bucket/tmp/job/1", "DELETE /bucket/tmp/job/2", "POST /bucket"]


async def test_i1_upload_without_an_id_is_not_aborted():
    """With an empty `uploadId`, a store may delete the object."""
    store, upload = Amazon(), "<Upload><Key>tmp/42</Key><UploadId/></Upload>"
    listed = f"<ListMultipartUploadsResult><Bucket>bucket</Bucket>{upload}</ListMultipartUploadsResult>"
    store.intercept = lambda request: web.Response(text=listed) if "uploads" in request.query else None
    async with store.served() as bucket, bucket.handler("none") as handler:
        assert "empty" in (await attempt(handler)).error
    assert set(store.asked) <= {"GET /bucket", "HEAD /bucket/tmp/42"}


@pytest.mark.parametrize("encoding", ["shift_jis", "unknown"])
async def test_proxys_page_in_any_encoding_puts_off(encoding):
    store, page = Amazon("tmp/42"), f'<?xml version="1.0" encoding="{encoding}"?><html/>'
    store.intercept = lambda request: web.Response(status=429, text=page) if request.method == "DELETE" else None
    async with store.served() as bucket, bucket.handler("none") as handler:
        assert (await attempt(handler)).put_off


OUTAGES = {"of the store": lambda: error(503, "ServiceUnavailable"), "of a proxy": lambda: web.Response(status=503)}


@pytest.mark.parametrize("outage", OUTAGES.values(), ids=OUTAGES)
@pytest.mark.parametrize("method", ["GET", "HEAD"])
async def test_i13_unavailable_store_puts_a_look_off(method, outage):
    """The key is missing from the list, which is no proof until the `HEAD` has confirmed it."""
    store = Amazon()
    store.intercept = lambda request: outage() if request.method == method else None
    async with store.served() as bucket, bucket.handler("none") as handler:
        with pytest.raises(NotYet):
            await handler.observe(HERE)


@pytest.mark.parametrize("outage", OUTAGES.values(), ids=OUTAGES)
@pytest.mark.parametrize("parameters", [HERE, BELOW], ids=["alone", "in a batch"])
async def test_i13_deletion_in_an_outage_may_have_happened(parameters, outage):
    """It uses up no attempt. With `put_off`, an object that it did delete would be called already gone."""
    store = Batching("tmp/42", "tmp/job/1", "tmp/job/2")
    async with store.served() as bucket, bucket.handler("none") as handler:
        store.intercept = lambda request: outage() if request.method in ("DELETE", "POST") else None
        result = await attempt(handler, parameters)
        assert (result.verdict, result.put_off, result.untouched) == (Verdict.ACCEPTED, False, False)
        assert result.removed_bytes is None
        store.intercept = lambda _request: None
        assert (await attempt(handler, parameters)).verdict is Verdict.DONE


async def test_i13_outage_during_the_probe_deletes_nothing():
    store = Batching("tmp/job/1", "tmp/job/2")
    store.intercept = lambda request: error(503, "ServiceUnavailable") if request.method == "POST" else None
    async with store.served() as bucket, bucket.handler("version") as handler:
        result = await attempt(handler, BELOW)
    assert (result.verdict, result.put_off) == (Verdict.ACCEPTED, True)


def elsewhere(status, code="", detail="", region=""):
    text = code and f"<Error><Code>{code}</Code><Message>{'m' * 300}</Message>{detail}</Error>"
    return lambda _request: web.Response(status=status, text=text, headers={"x-amz-bucket-region": region})


@pytest.mark.parametrize(
    "answer",
    [
        elsewhere(301, "PermanentRedirect", region="eu-west-3"),
        elsewhere(301, region="eu-west-3"),
        elsewhere(307, "TemporaryRedirect", region="eu-west-3"),
        elsewhere(400, "AuthorizationHeaderMalformed", "<Region>eu-west-3</Region>"),
        elsewhere(400, "IllegalLocationConstraintException", region="eu-west-3"),
        elsewhere(301, "PermanentRedirect", "<Endpoint>bucket.s3.eu-west-3.amazonaws.com</Endpoint>"),
    ],
)
async def test_bucket_of_another_region_is_named(answer):
    store = Amazon("tmp/42")
    async with store.served() as bucket, bucket.handler("none") as handler:
        store.intercept = answer
        with pytest.raises(ValueError, match=r"eu-west-3.*set `region`"):
            await handler.probe()
        with pytest.raises(ObservationError, match=r"eu-west-3.*set `region`"):
            await handler.observe(HERE)


@pytest.mark.parametrize(("status", "region"), [(400, "us-east-1"), (403, "eu-west-3")])
async def test_other_refusal_blames_no_region(status, region):
    store = Amazon("tmp/42")
    async with store.served() as bucket, bucket.handler("none") as handler:
        store.intercept = elsewhere(status, "ExpiredToken", region=region)
        with pytest.raises(ObservationError, match="ExpiredToken: mmm"):
            await handler.observe(HERE)


async def test_proxy_variable_is_not_followed(monkeypatch):
    proxy, store = Amazon(), Amazon("tmp/42")
    async with proxy.served() as other, store.served() as bucket:
        monkeypatch.setenv("http_proxy", other.url)
        monkeypatch.setenv("no_proxy", "")
        async with bucket.handler("none") as handler:
            assert (await attempt(handler)).verdict is Verdict.DONE
    assert proxy.asked == []
    async with bucket.handler("none") as handler:  # the store has stopped
        with pytest.raises(ObservationError, match="ignoring http_proxy"):
            await handler.observe(HERE)


async def test_answer_that_is_no_http_is_not_quoted():
    async def echo(request):
        request.transport.write(b"HTTP/1.1 200 OK\r\nhush hush\r\n\r\n")
        return web.Response()

    async with crooked_store(echo) as (url, _), Bucket(None, url, "bucket").handler("none") as handler:
        said = (await attempt(handler)).error
    assert ("no HTTP" in said, "hush" in said) == (True, False)


async def test_i13_error_after_status_200_is_failure():
    store = Batching("tmp/job/1", "tmp/job/2")
    store.intercept = lambda request: error(200, "InternalError") if request.method != "GET" else None
    async with store.served() as bucket, bucket.handler("none") as handler:
        assert "InternalError" in (await attempt(handler, BELOW)).error


async def test_unknown_upload_is_already_gone() -> None:
    """As S3 says it; others agree to abort what is not there."""

    async def deny(_request: web.Request) -> web.StreamResponse:
        return web.Response(status=404, text="<Error><Code>NoSuchUpload</Code><Message>m</Message></Error>")

    bucket = Bucket(None, "", "bucket")
    async with crooked_store(deny, listed=None) as (url, _), bucket.handler("none", endpoint_url=url) as handler:
        assert await attempt(handler, {**HERE, "upload_id": "u1"}) == CleanupResult.already_gone()


async def test_i5_no_delete_when_store_ignores_if_match() -> None:
    """As with servers that do not know the header: they agree to everything."""

    async def agree(_request: web.Request) -> web.StreamResponse:
        return web.Response(status=204)

    bucket = Bucket(None, "", "bucket")
    async with crooked_store(agree) as (url, asked), bucket.handler("etag", endpoint_url=url) as handler:
        result = await attempt(handler)
    assert (result.verdict, result.retryable) == (Verdict.FAILED, True)
    assert "ignores If-Match, so a late delete" in result.error
    assert [each for each in asked if not each.startswith("GET")] == ["DELETE /bucket/tmp/.garbagetruck-probe"]


async def test_listing_404_does_not_mean_gone() -> None:
    """As when the endpoint leads to something else that speaks HTTP."""
    application = web.Application()
    runner = web.AppRunner(application, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    host, port = runner.addresses[0][:2]
    try:
        async with Bucket(None, "", "bucket").handler("none", endpoint_url=f"http://{host}:{port}") as handler:
            with pytest.raises(ObservationError, match="404") as caught:
                await handler.observe(HERE)
            assert caught.value.retryable
            assert (await handler.clean(call_of(handler, HERE))).verdict is Verdict.FAILED
    finally:
        await runner.cleanup()


NO_LISTS = {
    "nothing": "",
    "a web page": "<html><body>Back soon</body></html>",
    "all buckets": "<ListAllMyBucketsResult><Buckets><Bucket><Name>bucket</Name></Bucket></Buckets></ListAllMyBucketsResult>",
    "a list that breaks off": "<ListBucketResult><Name>bucket</Name><IsTruncated>true</IsTruncated></ListBucketResult>",
    "a list that goes in a circle": "<ListBucketResult><Name>bucket</Name><IsTruncated>true</IsTruncated>"
    "<NextContinuationToken>a</NextContinuationToken><NextKeyMarker>a</NextKeyMarker></ListBucketResult>",
}


@pytest.mark.parametrize("fence", ["version", "none"])
@pytest.mark.parametrize("listed", NO_LISTS.values(), ids=NO_LISTS)
async def test_i4_invalid_listing_is_not_treated_as_empty(listed: str, fence: str) -> None:
    """As from a proxy in maintenance, or from a store that does not know buckets by the host's name."""
    bucket = Bucket(None, "", "bucket")
    async with crooked_store(fail, listed=listed) as (url, _), bucket.handler(fence, endpoint_url=url) as handler:
        for parameters in (HERE, BELOW):
            with pytest.raises(ObservationError, match=r"not a bucket listing|no continuation marker") as caught:
                await handler.observe(parameters)
            assert caught.value.retryable
            assert (await handler.clean(call_of(handler, parameters))).verdict is Verdict.FAILED


@pytest.mark.parametrize("status", [200, 404])
async def test_i4_non_s3_response_does_not_mean_upload_gone(status: int) -> None:
    async def answer(_request: web.Request) -> web.StreamResponse:
        return web.Response(status=status, text="")

    upload = {**HERE, "upload_id": "7"}
    bucket = Bucket(None, "", "bucket")
    async with crooked_store(answer, listed=None) as (url, _), bucket.handler("none", endpoint_url=url) as handler:
        with pytest.raises(ObservationError, match="list_parts"):
            await handler.observe(upload)
        assert (await handler.clean(call_of(handler, upload))).verdict is Verdict.FAILED


async def test_i4_proxy_404_on_delete_is_failure() -> None:
    async def answer(_request: web.Request) -> web.StreamResponse:
        return web.Response(status=404, text="no such route")

    bucket = Bucket(None, "", "bucket")
    async with crooked_store(answer) as (url, _), bucket.handler("none", endpoint_url=url) as handler:
        result = await attempt(handler)
    assert (result.verdict, result.retryable) == (Verdict.FAILED, True)


async def test_i4_html_200_on_delete_is_failure() -> None:
    async def answer(_request: web.Request) -> web.StreamResponse:
        return web.Response(status=200, text="<html><body>This method is blocked</body></html>")

    bucket = Bucket(None, "", "bucket")
    async with crooked_store(answer) as (url, _), bucket.handler("none", endpoint_url=url) as handler:
        result = await attempt(handler)
    assert (result.verdict, result.retryable) == (Verdict.FAILED, True)


@pytest.mark.parametrize("parameters", [{"prefix": "tmp/job/"}, {"key": "tmp/7"}])
async def test_i1_no_delete_when_listing_ignores_prefix(parameters: dict[str, str]) -> None:
    """As from a gateway or a cache that leaves the query out: it lists `tmp/42`, which somebody else uses."""

    async def agree(_request: web.Request) -> web.StreamResponse:
        return web.Response(status=204)

    bucket = Bucket(None, "", "bucket")
    async with crooked_store(agree) as (url, asked), bucket.handler("none", endpoint_url=url) as handler:
        with pytest.raises(ObservationError, match="the store listed 'tmp/42'"):
            await handler.observe(parameters)
        assert (await handler.clean(call_of(handler, parameters))).verdict is Verdict.FAILED
    assert [each for each in asked if not each.startswith("GET")] == []


@pytest.mark.long
async def test_silent_store_times_out() -> None:
    async def silent(_request: web.Request) -> web.StreamResponse:
        await asyncio.Event().wait()
        raise AssertionError

    bucket = Bucket(None, "", "bucket")
    async with (
        crooked_store(silent) as (url, _),
        bucket.handler("none", endpoint_url=url, answer_timeout="100ms") as handler,
        bucket.handler("none", endpoint_url=url) as patient,
    ):
        result = await handler.clean(call_of(handler, HERE, identity=await patient.observe(HERE)))
    assert (result.verdict, result.retryable) == (Verdict.FAILED, True)
    assert "imeout" in result.error
