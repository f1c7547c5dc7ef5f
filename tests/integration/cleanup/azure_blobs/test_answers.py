"""How the `azure` handler sends its requests, and reads answers that fail, come late, or are not Azure's."""

import asyncio
import subprocess
import sys
import threading
from dataclasses import replace

import pytest
from aiohttp import web

from garbagetruck.cluster.handlers import AttemptError
from garbagetruck.cluster.handlers.azure import deletions, neighbours
from garbagetruck.cluster.handlers.interface import ABSENT, NotYet, ObservationError, Verdict
from tests.integration.cleanup.azure_blobs.attempts import attempt, claim, finish, handler_of, started
from tests.integration.cleanup.azure_blobs.stand_in import CONTAINER
from tests.integration.cleanup.azure_server import ACCOUNT, connection_string
from tests.integration.cleanup.calls import observe_calls
from tests.integration.ports import reserved_port

alone_and_in_a_batch = pytest.mark.parametrize("count", [1, 4], ids=["alone", "in a batch"])


def is_deletion(request):
    return request.method in ("DELETE", "POST")


def answer_with(azure, status, code="", *, when=is_deletion, text=None, **headers):
    async def intercept(request):
        named = {"x-ms-error-code": code} if code else {}
        return web.Response(status=status, headers=named | headers, text=text) if when(request) else None

    azure.intercept = intercept


def fill(azure, count):
    return [azure.put(f"tmp/d/{number:03}") for number in range(count)]


@alone_and_in_a_batch
@pytest.mark.parametrize(
    ("status", "code", "verdict", "untouched"),
    [
        (500, "InternalError", Verdict.FAILED, False),
        (502, "", Verdict.FAILED, False),
        (408, "", Verdict.FAILED, False),
        (307, "", Verdict.FAILED, False),
        (200, "", Verdict.FAILED, False),
        (404, "", Verdict.FAILED, True),
        (503, "ServerBusy", Verdict.ACCEPTED, True),
        (429, "", Verdict.ACCEPTED, True),
        (503, "", Verdict.ACCEPTED, False),
        (500, "OperationTimedOut", Verdict.ACCEPTED, False),
    ],
)
async def test_deletion_is_sent_once_and_its_answer_is_told(azure, blobs, count, status, code, verdict, untouched):
    fill(azure, count)
    answer_with(azure, status, code, Location=f"{azure.url}/{ACCOUNT}/{CONTAINER}/other")
    result = await attempt(blobs, prefix="tmp/d/")
    assert (result.verdict, result.untouched) == (verdict, untouched)
    assert result.put_off == (verdict is Verdict.ACCEPTED and untouched)
    assert sum(map(is_deletion, azure.requests)) == 1


@alone_and_in_a_batch
async def test_deletion_is_not_sent_again_on_a_broken_connection(azure, blobs, count):
    async def hang_up(request):
        if is_deletion(request):
            request.transport.close()
            return web.Response()
        return None

    fill(azure, count)
    azure.intercept = hang_up
    result = await attempt(blobs, prefix="tmp/d/")
    assert (result.verdict, result.untouched) == (Verdict.FAILED, False)
    assert sum(map(is_deletion, azure.requests)) == 1


@alone_and_in_a_batch
async def test_i5_late_request_spares_a_blob_that_was_written_again(azure, blobs, count):
    async def write_first(request):
        if is_deletion(request):
            written.append(azure.put("tmp/d/000"))

    written = []
    fill(azure, count)
    azure.intercept = write_first
    result = await attempt(blobs, prefix="tmp/d/")
    assert result.verdict is (Verdict.FAILED if count == 1 else Verdict.GOES_ON)
    assert azure.copies == written


async def test_i13_prefix_is_not_done_while_a_newer_blob_is_below_it(azure, blobs):
    async def write_once(request):
        if is_deletion(request):
            azure.intercept = None
            azure.put("tmp/d/late")

    fill(azure, 1)
    azure.intercept = write_once
    assert (await attempt(blobs, prefix="tmp/d/")).verdict is Verdict.GOES_ON
    assert azure.find("tmp/d/late")


async def test_i13_blob_that_stays_listed_fails_the_attempt(azure, blobs):
    fill(azure, 1)
    answer_with(azure, 202)
    result = await finish(blobs, prefix="tmp/d/")
    assert result.verdict is Verdict.FAILED
    assert "still lists 'tmp/d/000'" in result.error


async def test_parts_of_a_batch_are_matched_by_their_ids(azure, blobs):
    async def lose_a_part(request):
        return azure.answer_batch(await request.text(), lost_parts=1) if request.method == "POST" else None

    copies = fill(azure, 5)
    calls = [await claim(blobs, key=each.key) for each in copies]
    azure.copies.remove(copies[0])
    copies[1].is_held = True
    azure.intercept = lose_a_part
    results = {}
    await blobs.clean_all(calls, lambda at, result, _error: results.update({at: result}))
    verdicts = [Verdict.ALREADY_GONE, Verdict.ACCEPTED, Verdict.DONE, Verdict.DONE, Verdict.FAILED]
    assert [results[at].verdict for at in range(5)] == verdicts
    assert not results[4].untouched


@pytest.mark.parametrize(("batch_s", "batches"), [(3_600.0, 3), (0.0, 4)], ids=["quick", "slow"])
async def test_batches_grow_only_while_they_are_quick(azure, blobs, monkeypatch, batch_s, batches):
    monkeypatch.setattr(deletions, "BATCH_S", batch_s)
    fill(azure, 4 * deletions.FIRST_BATCH_SIZE)
    assert (await attempt(blobs, prefix="tmp/d/")).verdict is Verdict.DONE
    assert azure.count("POST") == batches


async def test_attempt_whose_time_went_in_the_queue_is_put_off(azure, blobs):
    call = await claim(blobs, key=azure.put("tmp/a").key)
    times_s = iter([30.0])
    result = await blobs.clean(replace(call, remaining_s=lambda: next(times_s, 1.0)))
    assert (result.verdict, result.put_off, result.untouched) == (Verdict.ACCEPTED, True, True)
    assert azure.deletions == []


async def test_read_is_repeated_when_its_connection_was_closed(azure, blobs):
    async def hang_up_once(request):
        azure.intercept = None
        request.transport.close()
        return web.Response()

    await blobs.probe()
    azure.intercept = hang_up_once
    assert await blobs.identify_stores() == {}
    assert azure.count("HEAD") == 2


async def test_refused_batch_gives_way_to_single_requests(azure, blobs):
    answer_with(azure, 403, "AuthorizationPermissionMismatch", when=lambda request: request.method == "POST")
    for _ in range(2):
        fill(azure, 4)
        assert (await attempt(blobs, prefix="tmp/d/")).verdict is Verdict.DONE
    assert (azure.count("POST"), azure.count("DELETE")) == (1, 8)


async def test_part_that_is_denied_in_a_batch_is_tried_alone(azure, blobs):
    async def deny_in_batches(request):
        azure.rights = {"list"} if request.method == "POST" else {"list", "delete"}

    fill(azure, 4)
    azure.intercept = deny_in_batches
    assert (await attempt(blobs, prefix="tmp/d/")).verdict is Verdict.DONE
    assert (azure.count("POST"), azure.count("DELETE")) == (1, 4)


@pytest.mark.parametrize("target", [{"key": "tmp/a"}, {"prefix": "tmp/a/"}])
@pytest.mark.parametrize("erasing", [False, True])
@pytest.mark.parametrize(("status", "text"), [(404, "Not Found"), (200, "<html>Sign in</html>"), (200, "")])
async def test_i13_answer_of_a_proxy_never_means_absent(azure, blobs, target, erasing, status, text):
    answer_with(azure, status, text=text, when=lambda _: True)
    with pytest.raises(ObservationError):
        await claim(blobs, erasing=erasing, **target)


async def test_i13_empty_pages_do_not_end_a_listing(azure, blobs):
    azure.empty_pages = 3
    fill(azure, 1)
    assert await blobs.observe({"prefix": "tmp/d/"}) != ABSENT


async def test_throttled_observation_is_put_off(azure, blobs):
    answer_with(azure, 503, "ServerBusy", when=lambda _: True, **{"Retry-After": "7"})
    with pytest.raises(NotYet) as wait:
        await blobs.observe({"key": "tmp/a"})
    assert wait.value.again_in_s == 7
    findings = await asyncio.to_thread(blobs.examine)
    assert not findings.problems
    assert "cannot tell" in findings.warnings[0]


@pytest.mark.parametrize("name", ["../../kept", "./a", "a.", "a./b", "..\\..\\kept"])
async def test_listed_name_that_could_reach_another_blob_is_never_sent(azure, blobs, name):
    odd = azure.put(f"tmp/d/{name}")
    fill(azure, 3)
    result = await finish(blobs, prefix="tmp/d/")
    assert (result.verdict, result.of_target) == (Verdict.FAILED, True)
    assert azure.copies == [odd]
    assert len(azure.deletions) == 3


async def test_account_that_is_down_fails_untouched_and_shows_no_signature(azure, blobs):
    azure.put("tmp/a")
    call = await claim(blobs, key="tmp/a")
    text = f"BlobEndpoint=http://127.0.0.1:{reserved_port()}/{ACCOUNT};SharedAccessSignature=sv=1&sig=hush%2Fhush"
    async with started(handler_of(CONTAINER, connection_string=text)) as handler:
        result = await handler.clean(call)
        with pytest.raises(Exception, match="Cannot connect"):
            await handler.identify_stores()
    assert (result.verdict, result.untouched, result.of_target) == (Verdict.FAILED, True, False)
    assert "hush" not in result.error


async def test_answer_that_is_no_http_shows_no_signature():
    async def babble(_reader, writer):
        writer.write(b"nonsense\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(babble, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/{ACCOUNT}"
        text = f"BlobEndpoint={url};SharedAccessSignature=sig=hush%2fhush%2Bhush%3D"
        async with started(handler_of(CONTAINER, connection_string=text)) as handler:
            with pytest.raises(ObservationError) as failure:
                await handler.observe({"key": "tmp/a"})
    assert "hush" not in str(failure.value)


async def test_i8_leadership_is_asked_right_before_the_request(azure, blobs):
    fill(azure, 4)
    call = await claim(blobs, prefix="tmp/d/")
    answer_with(azure, 400, "InvalidInput")
    result = await blobs.clean(replace(call, still_leading=lambda: not azure.count("POST")))
    assert (result.verdict, result.untouched) == (Verdict.FAILED, True)
    assert (azure.count("POST"), azure.count("DELETE")) == (1, 0)


@pytest.mark.parametrize("strangers", [0, 200], ids=["dense", "scattered"])
async def test_neighbours_share_a_listing_and_get_the_same_identities(azure, blobs, strangers):
    parameters = [{"key": each.key} for each in fill(azure, neighbours.KEYS_MIN)] + [{"key": "tmp/d/0missing"}]
    for number in range(strangers):
        azure.put(f"tmp/d/000-{number}")
    identities = {}
    await blobs.observe_all(
        observe_calls(parameters), lambda at, found, _error: identities.update({at: found.identity})
    )
    assert azure.count("HEAD") == (neighbours.KEYS_MIN if strangers else 1)
    assert azure.count("GET") == (neighbours.PAGES_MAX if strangers else 1)
    assert identities == {at: await blobs.observe(each) for at, each in enumerate(parameters)}


def test_library_is_imported_only_on_the_handlers_own_thread():
    script = """
import asyncio, sys, threading
from garbagetruck.cluster.handlers.azure import create_handler
class Watch:
    def find_spec(name, *_):
        if name == "azure.core":
            print(threading.current_thread().name)
sys.meta_path.insert(0, Watch)
async def main():
    handler = create_handler({"containers": {"abc": ["*"]}, "connection_string": sys.argv[1]}, "blobs")
    await handler.start()
    await handler.stop()
asyncio.run(main())
"""
    command = [sys.executable, "-c", script, connection_string(f"http://127.0.0.1:{reserved_port()}")]
    assert set(subprocess.check_output(command, text=True).split()) == {"handler-blobs"}


@pytest.mark.parametrize("module", ["garbagetruck.cluster.handlers.azure.connection", "azure.identity.aio"])
async def test_broken_library_disables_only_this_handler(monkeypatch, module):
    monkeypatch.setitem(sys.modules, module, None)
    url = f"https://127.0.0.1:{reserved_port()}/{ACCOUNT}"
    handler = handler_of(CONTAINER, account_url=url, ambient_credentials=True)
    before = set(threading.enumerate())
    with pytest.raises(AttemptError, match="a library cannot be imported"):
        await handler.start()
    for thread in set(threading.enumerate()) - before:
        thread.join(10)
        assert not thread.is_alive()
    assert handler.canonical_target({"key": "tmp/a"}) == f"az:/{ACCOUNT}/{CONTAINER}/tmp/a"
    assert "a library cannot be imported" in (await asyncio.to_thread(handler.check))[0]
