"""An `s3` handler works with Google's own credentials, and asks no metadata server without `ambient_credentials`."""

import asyncio
import importlib
import logging
import os
import socket
import threading
import time

import pytest
from aiohttp import web
from google.auth.compute_engine import _metadata

from garbagetruck.base.addresses import is_loopback
from garbagetruck.base.traces import Traces
from garbagetruck.cluster.handlers.interface import ABSENT, CleanupResult, NotYet, ObservationError, Verdict
from garbagetruck.cluster.handlers.s3 import google_tokens
from garbagetruck.cluster.handlers.witnesses import TimedWait
from tests.integration.cleanup.crooked_store import crooked_store
from tests.integration.cleanup.google_services import (
    GoogleWithSoftDelete,
    GoogleWithTokens,
    Issuer,
    describe_external_account,
    describe_login,
    describe_service_account,
)
from tests.integration.cleanup.s3_erasing import erase, final_call, try_erasing
from tests.integration.cleanup.stores import BELOW, HERE, attempt
from tests.integration.cleanup.vendor_stores import Amazon, Google, VersionedGoogle
from tests.support.aws import use_test_account
from tests.support.waiting import eventually

AMBIENT = {"credentials": None, "ambient_credentials": "google"}
FILE_VARIABLE = "GOOGLE_APPLICATION_CREDENTIALS"


@pytest.fixture(autouse=True)
def only_loopback(monkeypatch, tmp_path):
    """Hides the machine's own accounts and gcloud. Any other host is refused before it is resolved."""
    use_test_account(monkeypatch, tmp_path)
    for name in [name for name in os.environ if name.startswith(("GOOGLE_", "GCLOUD_", "NO_GCE_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("CLOUDSDK_CONFIG", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(google_tokens, "PAUSE_S_MIN", 0.0)
    resolve, refused = socket.getaddrinfo, []

    def resolve_loopback(host, *rest, **named):
        if not is_loopback(host):
            refused.append(host)
            raise socket.gaierror(f"{host} is not on loopback")
        return resolve(host, *rest, **named)

    monkeypatch.setattr(socket, "getaddrinfo", resolve_loopback)
    yield
    assert refused == []


@pytest.fixture
async def issuer():
    """It is also the machine's metadata server. The library reads that address when it is imported."""
    made = Issuer()
    earlier = set(threading.enumerate())
    async with crooked_store(made.answer, listed=None) as (made.url, made.asked):
        with pytest.MonkeyPatch.context() as patch:
            for name in ("GCE_METADATA_HOST", "GCE_METADATA_IP", "GCE_METADATA_ROOT"):
                patch.setenv(name, made.url.removeprefix("http://"))
            importlib.reload(_metadata)
            yield made
            made.is_answering.set()
            # An abandoned renewal would otherwise ask the next test's issuer.
            await eventually(lambda: all(each.name != "handler-call" for each in set(threading.enumerate()) - earlier))
        importlib.reload(_metadata)


@pytest.fixture
def google(issuer):
    return GoogleWithTokens(issuer, "tmp/42", "tmp/job/1", "tmp/job/2")


@pytest.fixture
def skip_time(monkeypatch):
    return lambda seconds: monkeypatch.setattr(google_tokens, "monotonic", lambda: time.monotonic() + seconds)


@pytest.fixture
def use_file(monkeypatch, tmp_path):
    def use(content):
        (tmp_path / "account.json").write_text(content)
        monkeypatch.setenv(FILE_VARIABLE, str(tmp_path / "account.json"))

    return use


async def refusal_of(handler):
    with pytest.raises(ObservationError) as caught:
        await handler.observe(HERE)
    assert caught.value.retryable
    assert "hush" not in str(caught.value)
    return str(caught.value)


async def assert_cleans(google):
    async with google.served() as bucket, bucket.handler("gcs", **AMBIENT) as handler:
        await handler.probe()
        assert [await attempt(handler, each) for each in (HERE, BELOW)] == [CleanupResult.done()] * 2
    assert google.objects == {}


# -- sources ----------------------------------------------------------------------------------------------------


async def test_metadata_server_gives_one_token_for_all_requests(google, issuer, caplog):
    caplog.set_level(logging.DEBUG)
    await assert_cleans(google)
    assert issuer.grants == ["metadata"]
    assert "hush" not in caplog.text


async def test_service_account_file_is_used(google, issuer, use_file):
    use_file(describe_service_account(issuer.url))
    await assert_cleans(google)
    assert issuer.grants == ["urn:ietf:params:oauth:grant-type:jwt-bearer"]


async def test_external_account_is_used(google, issuer, use_file, tmp_path):
    (tmp_path / "identity").write_text("the pod's token")
    use_file(describe_external_account(issuer.url, tmp_path / "identity"))
    await assert_cleans(google)
    assert set(issuer.grants) == {"urn:ietf:params:oauth:grant-type:token-exchange"}


async def test_login_of_a_user_names_its_quota_project(google, issuer, tmp_path, monkeypatch):
    monkeypatch.setattr("google.oauth2.credentials._GOOGLE_OAUTH2_TOKEN_ENDPOINT", f"{issuer.url}/token")
    (tmp_path / "application_default_credentials.json").write_text(describe_login("payer"))
    await assert_cleans(google)
    assert (issuer.grants, {project for _, project in google.seen}) == (["refresh_token"], {"payer"})


async def test_metadata_server_is_not_asked_through_a_proxy(google, monkeypatch):
    async with crooked_store(Issuer().answer, listed=None) as (url, asked):
        monkeypatch.setenv("http_proxy", url)
        await assert_cleans(google)
    assert asked == []


async def test_i5_token_does_not_replace_the_fence(google):
    google.intercept = lambda request: google.write("tmp/42") if request.method == "DELETE" else None
    async with google.served() as bucket, bucket.handler("gcs", **AMBIENT) as handler:
        assert "PreconditionFailed" in (await attempt(handler)).error
    assert "tmp/42" in google.objects


# -- renewal ----------------------------------------------------------------------------------------------------


async def test_old_token_serves_while_one_renewal_runs(google, issuer, skip_time):
    async with google.served() as bucket, bucket.handler("gcs", **AMBIENT) as handler:
        await asyncio.gather(*(handler.observe(HERE) for _ in range(10)))
        issuer.is_answering.clear()
        skip_time(3_500)
        await asyncio.gather(*(handler.observe(HERE) for _ in range(10)))
        await eventually(lambda: issuer.waiting)
        assert {token for token, _ in google.seen} == set(issuer.issued)
        issuer.is_answering.set()

        async def uses_second_token():
            await handler.observe(HERE)
            return google.seen[-1][0] != issuer.issued[0]

        await eventually(uses_second_token)
    assert len(issuer.issued) == 2


async def test_token_outlives_a_failed_renewal_but_not_its_end(google, issuer, skip_time):
    async with google.served() as bucket, bucket.handler("gcs", **AMBIENT) as handler:
        await handler.observe(HERE)
        issuer.refusal = (403, {})
        issuer.asked.clear()
        skip_time(3_500)

        async def was_refused_twice():
            await handler.observe(HERE)
            return sum(each.endswith("/token") for each in issuer.asked) > 1

        await eventually(was_refused_twice)
        skip_time(3_600)
        assert "127.0.0.1 answered 403" in await refusal_of(handler)
        issuer.refusal = None
        skip_time(3_700)
        assert await attempt(handler) == CleanupResult.done()


async def test_rejected_token_is_replaced_once_and_not_shown(google, issuer):
    async with google.served() as bucket, bucket.handler("gcs", **AMBIENT) as handler:
        await handler.observe(HERE)
        google.revoked.update(issuer.issued)
        assert "AuthenticationRequired" in await refusal_of(handler)
        assert await attempt(handler) == CleanupResult.done()
    assert len(issuer.issued) == 2


async def test_late_rejection_spares_the_newer_token(issuer):
    tokens = google_tokens.GoogleTokens(wait_s=30)
    first = await tokens.get_headers()
    tokens.discard(first)
    second = await tokens.get_headers()
    tokens.discard(first)
    assert await tokens.get_headers() == second != first


async def test_failing_source_is_not_asked_for_every_request(google, issuer, monkeypatch):
    monkeypatch.setattr(google_tokens, "PAUSE_S_MIN", 60.0)
    issuer.refusal = (403, {})
    async with google.served() as bucket, bucket.handler("gcs", **AMBIENT) as handler:
        for _ in range(5):
            await refusal_of(handler)
    assert sum(each.endswith("/token") for each in issuer.asked) == 1


async def test_hanging_metadata_server_fails_requests_and_holds_nothing(google, issuer):
    issuer.is_answering.clear()
    async with google.served() as bucket, bucket.handler("gcs", answer_timeout="50ms", **AMBIENT) as handler:
        refusals = await asyncio.gather(*(refusal_of(handler) for _ in range(5)))
        await eventually(lambda: issuer.waiting)
    assert all("no token came" in each for each in refusals)
    assert (issuer.issued, google.seen) == ([], [])


async def test_renewal_that_hangs_is_given_up_for_another(google, issuer, monkeypatch):
    monkeypatch.setattr(google_tokens, "ABANDON_S", 0.05)
    issuer.is_answering.clear()
    async with google.served() as bucket, bucket.handler("gcs", **AMBIENT) as handler:
        assert "hangs" in await refusal_of(handler)
        issuer.is_answering.set()

        async def is_served():
            (answer,) = await asyncio.gather(handler.observe(HERE), return_exceptions=True)
            return isinstance(answer, str)

        await eventually(is_served)


# -- errors -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("refusal", "told"),
    [
        ((400, {"error": "invalid_grant", "error_description": "hush"}), "127.0.0.1 answered 400 invalid_grant"),
        ((200, {"id_token": "hush"}), "gave no token"),
        ((200, {"access_token": "hush\r\nX: y", "expires_in": 60}), "gave no token"),
    ],
)
async def test_failed_source_is_told_without_its_words(google, issuer, use_file, refusal, told):
    use_file(describe_service_account(issuer.url))
    issuer.refusal = refusal
    async with google.served() as bucket, bucket.handler("gcs", **AMBIENT) as handler:
        assert told in await refusal_of(handler)
    assert google.seen == []


async def test_check_does_not_show_a_key_that_was_given_in_place_of_its_path(google, monkeypatch):
    monkeypatch.setenv(FILE_VARIABLE, '{"private_key": "hush"}')
    async with google.served() as bucket:
        found = await asyncio.to_thread(bucket.made_handler("gcs", **AMBIENT).examine)
    assert FILE_VARIABLE in found.problems[0]
    assert "hush" not in repr(found)


async def test_aws_chain_at_google_points_to_googles_credentials(monkeypatch):
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    async with Google().served() as bucket, bucket.handler("gcs", **AMBIENT | {"ambient_credentials": True}) as handler:
        assert 'ambient_credentials = "google"' in await refusal_of(handler)


# -- without ambient credentials --------------------------------------------------------------------------------


@pytest.mark.parametrize("mode", ["legacy", "auto", "AUTO"])
@pytest.mark.parametrize(("vendor", "fence"), [(Amazon, "none"), (Google, "gcs")])
async def test_given_keys_ask_no_metadata_service(issuer, monkeypatch, vendor, fence, mode):
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    monkeypatch.setenv("AWS_DEFAULTS_MODE", mode)
    monkeypatch.setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", issuer.url)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "false")
    monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", issuer.url)
    async with vendor("tmp/42").served() as bucket, bucket.handler(fence) as handler:
        assert await attempt(handler) == CleanupResult.done()
    assert issuer.asked == []


# -- soft delete ------------------------------------------------------------------------------------------------

TARGETS = pytest.mark.parametrize(("target", "key"), [(HERE, "tmp/42"), (BELOW, "tmp/job/1")], ids=["key", "prefix"])


@TARGETS
@pytest.mark.parametrize("fence", ["gcs", "none"])
async def test_i20_erasure_waits_for_soft_deleted_copies_under_any_leader(issuer, fence, target, key):
    google = GoogleWithSoftDelete(issuer, key)
    async with google.served() as bucket:
        async with bucket.handler(fence, **AMBIENT) as first:
            assert (await try_erasing(first, target)).verdict is Verdict.GOES_ON
        assert (google.objects, google.older) == ({}, set())
        async with bucket.handler(fence, **AMBIENT) as second:
            with pytest.raises(TimedWait, match=f"soft-deleted copy until 2090-01-0.*{key}"):
                await try_erasing(second, target)
            assert (await second.clean(final_call(second, target, ABSENT))).verdict is Verdict.ACCEPTED
            google.soft_deleted = ["tmp/42 ", "tmp/420", "tmp/job2/1"]
            assert await erase(second, target) == [Verdict.ALREADY_GONE]


async def test_i20_copy_of_an_ordinary_cleanup_is_found_and_waited_for_beyond_its_date(issuer):
    google = GoogleWithSoftDelete(issuer)
    google.write("tmp/job/1")
    google.until = "2020-01-08T00:00:00Z"
    async with google.served() as bucket, bucket.handler("gcs", **AMBIENT) as handler:
        assert await attempt(handler, BELOW) == CleanupResult.done()
        assert await handler.find_traces({"key": "tmp/job/1"}, "") == Traces(versions=1)
        assert await handler.list_traces(BELOW, "", 10) == {"1": Traces(versions=1)}
        with pytest.raises(NotYet, match="soft-deleted"):
            await try_erasing(handler, {"key": "tmp/job/1"})
        with pytest.raises(ObservationError, match="objects below it"):
            await try_erasing(handler, {"key": "tmp/job"})


async def test_bucket_without_soft_delete_is_erased_at_once(issuer):
    google = GoogleWithSoftDelete(issuer, "tmp/42")
    google.has_soft_delete = False
    async with google.served() as bucket, bucket.handler("gcs", **AMBIENT) as handler:
        assert await erase(handler) == [Verdict.DONE]


@pytest.mark.parametrize(
    ("status", "text", "problem"),
    [
        (200, "{}", "not Google's listing"),
        (200, "<html></html>", "not Google's listing"),
        (400, '{"error": {"message": "Invalid argument"}}', "400"),
        (403, "{}", "storage.objects.list"),
        (404, "", "404"),
    ],
)
async def test_i20_no_other_answer_passes_for_a_bucket_without_copies(issuer, status, text, problem):
    google = GoogleWithSoftDelete(issuer, "tmp/42")
    google.intercept = lambda request: web.Response(status=status, text=text) if "/v1/" in request.path else None
    async with google.served() as bucket, bucket.handler("gcs", **AMBIENT) as handler:
        with pytest.raises(ObservationError, match=problem) as caught:
            await erase(handler)
    assert caught.value.of_target


@TARGETS
async def test_i20_hmac_key_deletes_but_does_not_call_it_erased(target, key):
    google = VersionedGoogle(key)
    async with google.served() as bucket, bucket.handler("gcs") as handler:
        assert (await handler.find_traces(target, "")).is_partial
        with pytest.raises(ObservationError, match="soft_delete = false") as caught:
            await erase(handler, target)
        for search in (handler.find_traces(target, ""), handler.list_traces(BELOW, "", 10)):
            with pytest.raises(ObservationError, match="HMAC"):
                await search
    assert (google.objects, google.older, caught.value.retryable) == ({}, set(), False)
