"""The `http` handler against a real server: what it sends, and what it makes of each answer."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace

import pytest
from aiohttp import web

from garbagetruck.cluster.handlers.interface import NOT_OBSERVED, CleanupResult, Verdict
from garbagetruck.cluster.handlers.services import ANSWER_CHARACTERS_SHOWN, RETRY_DELAY_S_MAX
from tests.integration.cleanup.calls import call_of
from tests.integration.cleanup.http_service import SECRET, TOKEN, Service, http_handler

ROW = {"path": "rows/42"}


@pytest.fixture
async def service() -> AsyncIterator[Service]:
    async with Service().served() as served:
        yield served


async def test_request_carries_fencing_headers(service: Service) -> None:
    async with http_handler(f"{service.url}/base/", headers={"Authorization": TOKEN}) as handler:
        assert await handler.observe(ROW) == NOT_OBSERVED
        call = call_of(handler, ROW, token=1234, attempt=3, resource="uploads/ü 42")
        assert await handler.clean(call) == CleanupResult.done()
    (request,) = service.requests
    assert (request.method, request.raw_path) == ("DELETE", "/base/rows/42")
    assert request.headers["GarbageTruck-Fencing-Token"] == "1234"
    assert request.headers["GarbageTruck-Generation"] == "7"
    assert request.headers["GarbageTruck-Resource"] == "uploads/%C3%BC%2042"
    assert request.headers["GarbageTruck-Namespace"] == "default"
    assert request.headers["GarbageTruck-Cluster"] == "cluster-1"
    assert request.headers["GarbageTruck-Attempt"] == "3"
    assert request.headers["Idempotency-Key"] == call.idempotency_key
    assert request.headers["Authorization"] == "Bearer 7"
    assert service.bodies == [b""]


async def test_post_method_sends_json_body(service: Service) -> None:
    async with http_handler(service.url, method="POST") as handler:
        await handler.clean(call_of(handler, ROW, token=1234))
    (request,) = service.requests
    assert request.method == "POST"
    body = await request.json()
    assert body["fencing_token"] == 1234
    assert body["parameters"] == ROW
    assert body["idempotency_key"] == request.headers["Idempotency-Key"]


@pytest.mark.parametrize(
    ("path", "sent"),
    [
        ("a b", "/base/a%20b"),
        ("ünï/😀", "/base/%C3%BCn%C3%AF/%F0%9F%98%80"),
        ("a+b;c", "/base/a%2Bb%3Bc"),
        ("a:b@c=d,e&f$!'(*)", "/base/a:b@c%3Dd%2Ce%26f%24%21%27%28%2A%29"),
        ("rows/42/", "/base/rows/42/"),
        ("http:/evil.example", "/base/http:/evil.example"),
        ('x"<>^`{|}', "/base/x%22%3C%3E%5E%60%7B%7C%7D"),
        ("a.b~c_d-e", "/base/a.b~c_d-e"),
    ],
)
async def test_path_arrives_unchanged_below_base(service: Service, path: str, sent: str) -> None:
    """What a URL may hold, and many services read as something else, is encoded: `+` for a space, `;` for an end."""
    async with http_handler(f"{service.url}/base") as handler:
        await handler.clean(call_of(handler, {"path": path}))
    (request,) = service.requests
    assert request.raw_path == sent
    assert request.path == f"/base/{path}"


@pytest.mark.parametrize(
    ("status", "verdict", "retryable", "of_target"),
    [
        (200, Verdict.DONE, True, False),
        (204, Verdict.DONE, True, False),
        (202, Verdict.ACCEPTED, True, False),
        (425, Verdict.ACCEPTED, True, False),
        (429, Verdict.ACCEPTED, True, False),
        (404, Verdict.FAILED, True, True),
        (410, Verdict.ALREADY_GONE, True, False),
        (207, Verdict.FAILED, True, True),
        (409, Verdict.FAILED, True, True),
        (412, Verdict.FAILED, True, True),
        (423, Verdict.FAILED, True, True),
        (401, Verdict.FAILED, True, False),
        (403, Verdict.FAILED, True, False),
        (408, Verdict.FAILED, True, False),
        (421, Verdict.FAILED, True, False),
        (500, Verdict.FAILED, True, False),
        (503, Verdict.FAILED, True, False),
        (302, Verdict.FAILED, False, False),
        (308, Verdict.FAILED, False, False),
        (400, Verdict.FAILED, False, False),
        (405, Verdict.FAILED, False, False),
        (422, Verdict.FAILED, False, False),
    ],
)
async def test_each_status_maps_to_verdict(
    service: Service, status: int, verdict: Verdict, retryable: bool, of_target: bool
) -> None:
    service.status = status
    service.headers = {"Location": f"{service.url}/elsewhere"} if status in (302, 308) else {}
    async with http_handler(service.url) as handler:
        result = await handler.clean(call_of(handler, ROW))
    assert (result.verdict, result.retryable, result.of_target) == (verdict, retryable, of_target)
    assert (str(status) in result.error) == (verdict in {Verdict.FAILED, Verdict.ACCEPTED})
    assert result.again_in_s is None
    changing = [each.method for each in service.requests if each.method not in {"HEAD", "OPTIONS"}]
    assert changing == ["DELETE"], "no redirect is followed"


@pytest.mark.parametrize(
    ("retry_after", "again_in_s"),
    [
        ("3600", 3_600),
        ("0", 1),
        ("99999999999999999999", RETRY_DELAY_S_MAX),
        ("Fri, 15 Jan 2027 08:10:00 GMT", 600),
        ("Friday, 15-Jan-27 08:10:00 GMT", 600),
        ("Fri Jan 15 08:10:00 2027", 600),
        ("Fri, 15 Jan 2027 07:00:00 GMT", 1),
        ("Fri, 15 Jan 2055 08:10:00 GMT", RETRY_DELAY_S_MAX),
        ("Fri, 15 Jan 2027 08:10:00 +99999999999999999999", None),
        ("soon", None),
        ("-5", None),
    ],
)
async def test_retry_after_sets_retry_delay(service: Service, retry_after: str, again_in_s: float | None) -> None:
    """In both forms of RFC 9110; a date is read by the service's own clock, so that a node's need not be right."""
    service.headers = {"Retry-After": retry_after, "Date": "Fri, 15 Jan 2027 08:00:00 GMT"}
    async with http_handler(service.url) as handler:
        for status, verdict in (
            (202, Verdict.ACCEPTED),
            (503, Verdict.FAILED if again_in_s is None else Verdict.ACCEPTED),
            (423, Verdict.FAILED),
        ):
            service.status = status
            result = await handler.clean(call_of(handler, ROW))
            assert (result.verdict, result.again_in_s) == (verdict, again_in_s)


async def test_i4_accepted_delete_repeats_with_same_key(service: Service) -> None:
    async with http_handler(service.url) as handler:
        for attempt, (status, verdict) in enumerate(
            ((202, Verdict.ACCEPTED), (202, Verdict.ACCEPTED), (204, Verdict.DONE)), 1
        ):
            service.status = status
            assert (await handler.clean(call_of(handler, ROW, attempt=attempt, token=attempt))).verdict is verdict
    assert len({each.headers["Idempotency-Key"] for each in service.requests}) == 1


@pytest.mark.parametrize("status", [200, 404, 410, 400])
async def test_i4_response_without_answer_header_fails(service: Service, status: int) -> None:
    service.status = status
    async with http_handler(service.url, answer_header="X-Index") as handler:
        result = await handler.clean(call_of(handler, ROW))
        assert (result.verdict, result.retryable) == (Verdict.FAILED, True)
        assert f"{status}: the response lacks the header X-Index" in result.error
        service.headers = {"x-index": "1"}
        assert "lacks" not in (await handler.clean(call_of(handler, ROW))).error


def strict_service(
    there: set[str], *, answers_anything: bool = False
) -> Callable[[web.Request], Awaitable[web.Response]]:
    """As many frameworks route: an address with a slash at its end is another one than without."""

    async def answer(request: web.Request) -> web.Response:
        if request.method == "HEAD" and answers_anything:
            return web.Response()
        if request.method == "OPTIONS":
            return web.Response(headers={"Allow": "HEAD, DELETE"})
        if request.path not in there:
            return web.Response(status=404)
        if request.method == "DELETE":
            there.remove(request.path)
        return web.Response()

    return answer


@pytest.mark.parametrize(("named", "there"), [("rows/42", "/rows/42/"), ("rows/42/", "/rows/42")])
async def test_i4_trailing_slash_mismatch_is_not_gone(service: Service, named: str, there: str) -> None:
    things = {there}
    service.answer = strict_service(things)
    async with http_handler(service.url) as handler:
        result = await handler.clean(call_of(handler, {"path": named}))
        assert (result.verdict, result.retryable, result.of_target) == (Verdict.FAILED, False, True)
        assert f"{there[1:]} exists" in result.error
        assert things == {there}
        assert await handler.clean(call_of(handler, {"path": there[1:]})) == CleanupResult.done()
        assert await handler.clean(call_of(handler, {"path": there[1:]})) == CleanupResult.already_gone()
        assert handler.canonical_target({"path": named}) == handler.canonical_target({"path": there[1:]})


async def test_catch_all_page_does_not_prove_existence(service: Service) -> None:
    service.answer = strict_service(set(), answers_anything=True)
    async with http_handler(service.url) as handler:
        assert await handler.clean(call_of(handler, ROW)) == CleanupResult.already_gone()


@pytest.mark.parametrize("method", ["DELETE", "POST"])
@pytest.mark.parametrize(
    ("status", "allowed", "verdict"),
    [
        (404, "", Verdict.FAILED),  # a proxy without a route
        (405, "", Verdict.FAILED),
        (204, "", Verdict.FAILED),  # a proxy that answers browsers' preflights
        (200, "GET,HEAD", Verdict.FAILED),  # another application
        (200, "OPTIONS, POST, DELETE", Verdict.ALREADY_GONE),
        (405, "GET", Verdict.ALREADY_GONE),
    ],
)
async def test_i17_404_counts_only_from_a_route(service: Service, method, status, allowed, verdict) -> None:
    async def answer(request: web.Request) -> web.StreamResponse:
        if request.method == "OPTIONS":
            return web.Response(status=status, headers={"Allow": allowed} if allowed else {})
        return web.json_response({"message": "no Route matched"}, status=404)

    service.answer = answer
    async with http_handler(service.url, method=method) as handler:
        result = await handler.clean(call_of(handler, ROW, attempt=2))
    assert result.verdict is verdict
    assert ("answer 204 or 410" in result.error) == (verdict is Verdict.FAILED)


async def test_i17_route_that_returns_does_not_vouch_for_an_earlier_404(service: Service) -> None:
    things = {"/rows/42"}

    async def without_route(_request: web.Request) -> web.StreamResponse:
        service.answer = strict_service(things)
        return web.Response(status=404)

    service.answer = without_route
    async with http_handler(service.url) as handler:
        assert await handler.clean(call_of(handler, ROW)) == CleanupResult.done()
    assert things == set()


async def test_i8_request_is_not_repeated_after_the_claim(service: Service) -> None:
    service.answer = strict_service(set())
    async with http_handler(service.url) as handler:
        call = replace(call_of(handler, ROW), still_leading=lambda: not service.requests)
        assert (await handler.clean(call)).verdict is Verdict.FAILED
    assert [each.method for each in service.requests] == ["DELETE", "HEAD", "OPTIONS"]


@pytest.mark.parametrize(
    ("status", "kind", "body", "verdict"),
    [
        (200, "text/html", b"<h1>Sign in</h1>", Verdict.FAILED),
        (200, "text/plain", b"\n<!DOCTYPE html>", Verdict.FAILED),
        (200, "text/plain", b"\xef\xbb\xbf<!DOCTYPE html>", Verdict.FAILED),
        pytest.param(200, "text/html", b"\n" * 3_000 + b"<h1>Sign in</h1>", Verdict.FAILED, id="padded"),
        pytest.param(200, "text/plain", b" " * 2_045 + b"<html>", Verdict.FAILED, id="cut"),
        pytest.param(200, "application/json", b" " * 3_000 + b"{}", Verdict.DONE, id="padded-json"),
        (200, "text/html", b"\n", Verdict.DONE),
        (202, "text/html", b"<html>", Verdict.FAILED),
        (410, "text/html", b"<html>", Verdict.FAILED),
        (200, "text/html", b"ok", Verdict.DONE),
        (200, "text/html", b"", Verdict.DONE),
        (204, "text/html", b"", Verdict.DONE),
        (200, "application/json", b'{"title": "<b>"}', Verdict.DONE),
    ],
)
async def test_i17_web_page_is_no_success(service: Service, status, kind, body, verdict) -> None:
    service.status, service.headers, service.body = status, {"Content-Type": kind}, body
    async with http_handler(service.url) as handler:
        assert (await handler.clean(call_of(handler, ROW))).verdict is verdict


@pytest.mark.parametrize(("status", "verdict"), [(200, Verdict.DONE), (404, Verdict.ALREADY_GONE)])
async def test_answer_header_is_evidence_enough(service: Service, status, verdict) -> None:
    service.status, service.headers, service.body = status, {"X-Index": "1"}, b"<html>"
    async with http_handler(service.url, answer_header="X-Index") as handler:
        assert (await handler.clean(call_of(handler, ROW))).verdict is verdict
    assert "OPTIONS" not in [each.method for each in service.requests]


async def test_error_body_is_truncated_and_printable(service: Service) -> None:
    service.status = 500
    service.body = b"row is\nlocked\x00 by \xff\xfe " + b"x" * 1_000_000
    async with http_handler(service.url) as handler:
        result = await handler.clean(call_of(handler, ROW))
    assert result.error.startswith("500: the service failed: row is locked by")
    assert len(result.error) < ANSWER_CHARACTERS_SHOWN + 50
    assert result.error.isprintable()


async def test_an_endless_answer_is_not_waited_for(service: Service) -> None:
    async def endless(request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(status=500)
        await response.prepare(request)
        try:
            while True:
                await response.write(b"x" * 65_536)
        except ConnectionError:
            return response

    service.answer = endless
    async with http_handler(service.url) as handler:
        result = await asyncio.wait_for(handler.clean(call_of(handler, ROW)), 10)
    assert result.verdict is Verdict.FAILED


async def test_silent_service_times_out_at_deadline(service: Service) -> None:
    async def silent(_request: web.Request) -> web.StreamResponse:
        await asyncio.Event().wait()
        raise AssertionError

    service.answer = silent
    async with http_handler(service.url) as handler:
        result = await handler.clean(call_of(handler, ROW, remaining_s=lambda: 0.1))
    assert (result.verdict, result.retryable) == (Verdict.FAILED, True)
    assert "the request timed out" in result.error


async def test_unreachable_service_is_retryable_failure(service: Service, closed_port) -> None:
    async with http_handler(f"http://127.0.0.1:{closed_port}/") as handler:
        result = await handler.clean(call_of(handler, ROW))
    assert (result.verdict, result.retryable) == (Verdict.FAILED, True)
    assert "127.0.0.1" in result.error


async def test_i8_no_request_when_deposed_or_out_of_time(service: Service) -> None:
    async with http_handler(service.url) as handler:
        for call in (
            call_of(handler, ROW, still_leading=lambda: False),
            call_of(handler, ROW, remaining_s=lambda: 0.0),
        ):
            assert (await handler.clean(call)).verdict is Verdict.FAILED
    assert service.requests == []


async def test_i8_cancelling_an_attempt_closes_its_request(service: Service) -> None:
    arrived, gone = asyncio.Event(), asyncio.Event()

    async def wait(request: web.Request) -> web.StreamResponse:
        arrived.set()
        while request.transport is not None and not request.transport.is_closing():  # noqa: ASYNC110 - nothing tells
            await asyncio.sleep(0.01)
        gone.set()
        return web.Response()

    service.answer = wait
    async with http_handler(service.url) as handler:
        attempt = asyncio.create_task(handler.clean(call_of(handler, ROW)))
        await arrived.wait()
        attempt.cancel()
        with pytest.raises(asyncio.CancelledError):
            await attempt
        await asyncio.wait_for(gone.wait(), 20)


async def test_i8_request_is_not_resent_after_hangup(service: Service) -> None:
    async def hang_up(request: web.Request) -> web.StreamResponse:
        assert request.transport is not None
        request.transport.abort()
        return web.Response()

    async with http_handler(service.url) as handler:
        await handler.clean(call_of(handler, ROW))
        service.requests.clear()
        service.answer = hang_up
        result = await handler.clean(call_of(handler, ROW))
    assert result.verdict is Verdict.FAILED
    assert result.retryable
    assert len(service.requests) == 1


@pytest.mark.parametrize("answer_header", ["", "X-Service"])
async def test_echoed_credential_is_redacted(service: Service, answer_header: str) -> None:
    service.status, service.body = 401, f"the key {SECRET} is not known".encode()
    async with http_handler(service.url, headers={"X-Key": SECRET}, answer_header=answer_header) as handler:
        result = await handler.clean(call_of(handler, ROW))
    assert result.error.endswith("the key [hidden] is not known")


async def test_malformed_response_reveals_no_secret(service):
    async def garble(request):
        request.transport.write(f"the key {SECRET} is not known\r\n\r\n".encode())
        request.transport.close()
        return web.Response()

    service.answer = garble
    async with http_handler(f"{service.url}/swordfish", headers={"X-Key": SECRET}) as handler:
        result = await handler.clean(call_of(handler, ROW))
    assert SECRET not in result.error
    assert result.error.endswith(": the response is not valid HTTP")


@pytest.mark.parametrize("body", [b"", b"wrong server"])
async def test_misdirected_request_retries_on_new_connection(service: Service, body: bytes) -> None:
    async def answer(request: web.Request) -> web.StreamResponse:
        misdirected = request.protocol is service.requests[0].protocol
        return web.Response(status=421, body=body) if misdirected else web.Response(status=204)

    service.answer = answer
    async with http_handler(service.url) as handler:
        first = await handler.clean(call_of(handler, ROW))
        assert first.verdict is Verdict.FAILED
        assert body.decode() in first.error
        assert await handler.clean(call_of(handler, ROW)) == CleanupResult.done()
