"""The `grpc` handler against a real server: what it sends, and what it makes of each answer."""

import asyncio
from collections.abc import AsyncIterator
from typing import NoReturn

import grpc
import pytest
from google.rpc import error_details_pb2, status_pb2

from garbagetruck.cluster.handlers import grpc as grpc_module
from garbagetruck.cluster.handlers.grpc import SERVICE
from garbagetruck.cluster.handlers.interface import NOT_OBSERVED, CleanupResult, Verdict
from garbagetruck.cluster.handlers.services import ANSWER_CHARACTERS_SHOWN
from garbagetruck.v1 import cleanup_handler_pb2 as wire
from tests.integration.cleanup.calls import call_of
from tests.integration.cleanup.grpc_service import (
    NOT_SERVING,
    SERVING,
    Context,
    GrpcService,
    grpc_handler,
    refusing_server,
    silent_server,
)
from tests.integration.cleanup.http_service import SECRET, TOKEN

ROW = {"path": "rows/42"}


@pytest.fixture
async def service() -> AsyncIterator[GrpcService]:
    async with GrpcService().served() as served:
        yield served


async def test_call_carries_fencing_fields(service: GrpcService) -> None:
    async with grpc_handler(service.address, metadata={"authorization": TOKEN}) as handler:
        assert await handler.observe(ROW) == NOT_OBSERVED
        call = call_of(handler, {"path": "rows/ü 42"}, token=2**53 - 1, attempt=3, resource="uploads/ü\n42")
        assert call.target == "grpc:/index/rows/ü 42"
        assert await handler.clean(call) == CleanupResult.done()
    (request,) = service.requests
    assert request == wire.CleanUpRequest(
        handler="index",
        path="rows/ü 42",
        fencing_token=2**53 - 1,
        idempotency_key=call.idempotency_key,
        cluster_id="cluster-1",
        namespace="default",
        resource="uploads/ü\n42",
        generation=7,
        attempt=3,
    )
    assert service.metadata[0]["authorization"] == "Bearer 7"


@pytest.mark.parametrize(
    ("outcome", "verdict", "retryable"),
    [
        (wire.CLEAN_UP_OUTCOME_DONE, Verdict.DONE, True),
        (wire.CLEAN_UP_OUTCOME_ALREADY_GONE, Verdict.ALREADY_GONE, True),
        (wire.CLEAN_UP_OUTCOME_RETRY_LATER, Verdict.FAILED, True),
        (wire.CLEAN_UP_OUTCOME_FAILED_PERMANENTLY, Verdict.FAILED, False),
        (wire.CLEAN_UP_OUTCOME_UNSPECIFIED, Verdict.FAILED, True),
        (77, Verdict.FAILED, True),
    ],
)
async def test_each_outcome_maps_to_verdict(
    service: GrpcService, outcome: wire.CleanUpOutcome.ValueType, verdict: Verdict, retryable: bool
) -> None:
    service.response = wire.CleanUpResponse(outcome=outcome, reason="because\nof\x00 it" + "x" * 10_000)
    async with grpc_handler(service.address) as handler:
        result = await handler.clean(call_of(handler, ROW))
    assert (result.verdict, result.retryable) == (verdict, retryable)
    assert ("because of it" in result.error) == (verdict is Verdict.FAILED)
    assert len(result.error) < ANSWER_CHARACTERS_SHOWN + 100
    assert result.error.isprintable()


@pytest.mark.parametrize("code", [code for code in grpc.StatusCode if code is not grpc.StatusCode.OK])
async def test_error_status_is_never_success(service: GrpcService, code: grpc.StatusCode) -> None:
    async def refuse(context: Context) -> NoReturn:
        await context.abort(code, "no\r\nway")

    service.answer = refuse
    async with grpc_handler(service.address) as handler:
        result = await handler.clean(call_of(handler, ROW))
    for_good = code.name in ("INVALID_ARGUMENT", "NOT_FOUND", "ALREADY_EXISTS", "OUT_OF_RANGE")
    assert (result.verdict, result.retryable) == (Verdict.FAILED, not for_good)
    assert result.of_target == (code.name in ("FAILED_PRECONDITION", "ABORTED"))
    assert result.error == f"{service.address}: {code.name}: no way"
    assert len(service.requests) == 1


async def test_response_sets_progress_delay_and_blame(service):
    meanings = [
        ({"outcome": wire.CLEAN_UP_OUTCOME_ACCEPTED}, (Verdict.ACCEPTED, None, False)),
        ({"outcome": wire.CLEAN_UP_OUTCOME_ACCEPTED, "retry_after_ms": 2**60}, (Verdict.ACCEPTED, 86_400, False)),
        ({"outcome": wire.CLEAN_UP_OUTCOME_GOES_ON}, (Verdict.GOES_ON, None, False)),
        ({"outcome": wire.CLEAN_UP_OUTCOME_RETRY_LATER, "retry_after_ms": 1}, (Verdict.FAILED, 1, False)),
        ({"outcome": wire.CLEAN_UP_OUTCOME_RETRY_LATER, "of_target": True}, (Verdict.FAILED, None, True)),
    ]
    async with grpc_handler(service.address) as handler:
        for fields, meaning in meanings:
            service.response = wire.CleanUpResponse(**fields)
            result = await handler.clean(call_of(handler, ROW))
            assert (result.verdict, result.again_in_s, result.of_target) == meaning


@pytest.mark.parametrize(
    ("code", "damage", "meaning"),
    [
        (grpc.StatusCode.UNAVAILABLE, b"", (Verdict.ACCEPTED, 3600)),
        (grpc.StatusCode.RESOURCE_EXHAUSTED, b"", (Verdict.ACCEPTED, 3600)),
        (grpc.StatusCode.INTERNAL, b"", (Verdict.FAILED, 3600)),
        (grpc.StatusCode.UNAVAILABLE, b"\xff", (Verdict.FAILED, None)),
    ],
)
async def test_retry_info_says_when_to_call_again(service, code, damage, meaning):
    status = status_pb2.Status(code=code.value[0], message="busy")
    status.details.add().Pack(error_details_pb2.RetryInfo(retry_delay={"seconds": 3600}))
    trailers = (("grpc-status-details-bin", status.SerializeToString() + damage),)
    service.answer = lambda context: context.abort(code, "busy", trailers)
    async with grpc_handler(service.address) as handler:
        result = await handler.clean(call_of(handler, ROW))
    assert (result.verdict, result.again_in_s) == meaning


@pytest.mark.long
async def test_a_long_call_is_not_cut_for_too_many_pings(monkeypatch):
    """A server allows one ping in five minutes. All runs 200 times faster; gRPC pings once a second at most."""
    monkeypatch.setattr(grpc_module, "IDLE_KEEPALIVE_MS", grpc_module.IDLE_KEEPALIVE_MS // 200)
    made, unthrottled = grpc_module.channel_options, ("grpc.http2.max_pings_without_data", 0)  # else one a real minute
    monkeypatch.setattr(grpc_module, "channel_options", lambda *given, **named: [*made(*given, **named), unthrottled])
    options = [("grpc.http2.min_ping_interval_without_data_ms", 300_000 // 200)]
    async with GrpcService().served(options=options) as service, grpc_handler(service.address) as handler:
        service.answer = lambda _context: asyncio.sleep(6.0, service.response)
        assert await handler.clean(call_of(handler, ROW)) == CleanupResult.done()


async def test_oversize_response_is_retryable_failure(service: GrpcService) -> None:
    service.response = wire.CleanUpResponse(outcome=wire.CLEAN_UP_OUTCOME_DONE, reason="x" * 1_000_000)
    async with grpc_handler(service.address) as handler:
        result = await handler.clean(call_of(handler, ROW))
    assert (result.verdict, result.retryable) == (Verdict.FAILED, True)
    assert "RESOURCE_EXHAUSTED" in result.error


async def test_call_deadline_is_remaining_attempt_time(service: GrpcService) -> None:
    told: list[float] = []

    async def note(context: Context) -> wire.CleanUpResponse:
        told.append(context.time_remaining())
        return service.response

    async with grpc_handler(service.address) as handler:
        service.answer = note
        assert await handler.clean(call_of(handler, ROW, remaining_s=lambda: 600.0)) == CleanupResult.done()
        service.answer = lambda _context: asyncio.Event().wait()
        result = await handler.clean(call_of(handler, ROW, remaining_s=lambda: 0.3))
    assert 540 < told[0] < 620, "rounded up by gRPC on its way"
    assert (result.verdict, result.retryable) == (Verdict.FAILED, True)
    assert "DEADLINE_EXCEEDED" in result.error


async def test_i8_cancelling_an_attempt_cancels_its_call(service: GrpcService) -> None:
    arrived, given_up = asyncio.Event(), asyncio.Event()

    async def wait(_context: Context) -> NoReturn:
        arrived.set()
        try:
            await asyncio.Event().wait()
        finally:
            given_up.set()
        raise AssertionError

    service.answer = wait
    async with grpc_handler(service.address) as handler:
        attempt = asyncio.create_task(handler.clean(call_of(handler, ROW)))
        await arrived.wait()
        attempt.cancel()
        with pytest.raises(asyncio.CancelledError):
            await attempt
        await asyncio.wait_for(given_up.wait(), 10)


async def test_i8_no_call_when_deposed_or_out_of_time(service: GrpcService) -> None:
    async with grpc_handler(service.address) as handler:
        for call in (
            call_of(handler, ROW, still_leading=lambda: False),
            call_of(handler, ROW, remaining_s=lambda: 0.0),
        ):
            assert (await handler.clean(call)).verdict is Verdict.FAILED
    assert service.requests == []


async def test_unreachable_service_is_retryable_failure(closed_port) -> None:
    async with grpc_handler(f"127.0.0.1:{closed_port}") as handler:
        result = await handler.clean(call_of(handler, ROW))
    assert (result.verdict, result.retryable) == (Verdict.FAILED, True)
    assert f"127.0.0.1:{closed_port}: UNAVAILABLE" in result.error


@pytest.mark.parametrize("plaintext", [True, False])
async def test_a_half_open_server_times_out_at_the_deadline(plaintext: bool) -> None:
    async with silent_server(hang_up=False) as (address, _), grpc_handler(address, plaintext=plaintext) as handler:
        result = await asyncio.wait_for(handler.clean(call_of(handler, ROW, remaining_s=lambda: 0.3)), 10)
    assert (result.verdict, result.retryable) == (Verdict.FAILED, True)
    assert "DEADLINE_EXCEEDED" in result.error


async def test_i8_refused_stream_is_not_retried() -> None:
    async with refusing_server() as (address, refused), grpc_handler(address, health=False) as handler:
        result = await asyncio.wait_for(handler.clean(call_of(handler, ROW)), 10)
    assert (result.verdict, result.retryable) == (Verdict.FAILED, True)
    assert len(refused) == 1


async def test_non_grpc_server_is_retryable_failure() -> None:
    async with silent_server(hang_up=True) as (address, _), grpc_handler(address) as handler:
        result = await asyncio.wait_for(handler.clean(call_of(handler, ROW, remaining_s=lambda: 3.0)), 10)
    assert (result.verdict, result.retryable) == (Verdict.FAILED, True)


# -- health -----------------------------------------------------------------------------------------------------


async def test_unhealthy_service_is_not_called(service: GrpcService) -> None:
    await service.health.set(SERVICE, NOT_SERVING)
    async with grpc_handler(service.address) as handler:
        result = await handler.clean(call_of(handler, ROW))
        assert (result.verdict, result.retryable) == (Verdict.FAILED, True)
        assert service.requests == []
        await service.health.set(SERVICE, SERVING)
        async with asyncio.timeout(10):
            while (await handler.clean(call_of(handler, ROW))).verdict is not Verdict.DONE:  # noqa: ASYNC110 - nothing tells
                await asyncio.sleep(0.05)
    assert len(service.requests) == 1


async def test_the_health_check_can_be_turned_off(service: GrpcService) -> None:
    await service.health.set(SERVICE, NOT_SERVING)
    async with grpc_handler(service.address, health=False) as handler:
        assert not await asyncio.to_thread(handler.check)
        assert await handler.clean(call_of(handler, ROW)) == CleanupResult.done()


async def test_a_service_that_has_no_health_check_is_called() -> None:
    async with GrpcService(tells_health=False).served() as service, grpc_handler(service.address) as handler:
        assert await handler.clean(call_of(handler, ROW)) == CleanupResult.done()


async def test_server_wide_health_is_enough():
    async with GrpcService().served(health_name="") as service, grpc_handler(service.address) as handler:
        assert await handler.clean(call_of(handler, ROW)) == CleanupResult.done()
        assert not await asyncio.to_thread(handler.check)
        await service.health.set(SERVICE, NOT_SERVING)
        assert (await handler.clean(call_of(handler, ROW))).verdict is Verdict.FAILED


async def test_echoed_credential_is_redacted(service: GrpcService) -> None:
    said = f"the key {SECRET} is not known"

    async def refuse(context: Context) -> NoReturn:
        await context.abort(grpc.StatusCode.UNAUTHENTICATED, said)

    service.response = wire.CleanUpResponse(outcome=wire.CLEAN_UP_OUTCOME_RETRY_LATER, reason=said)
    async with grpc_handler(service.address, metadata={"key": SECRET}) as handler:
        later = await handler.clean(call_of(handler, ROW))
        service.answer = refuse
        refused = await handler.clean(call_of(handler, ROW))
    assert later.error.endswith("the key [hidden] is not known")
    assert refused.error.endswith("the key [hidden] is not known")
