"""What happens around every call: limits, drains, bugs, counts; and the server's health and reflection."""

import asyncio
import itertools
import time
from typing import Any

import grpc
import pytest
from google.protobuf.descriptor import FieldDescriptor, ServiceDescriptor
from google.protobuf.message_factory import GetMessageClass
from grpc import aio
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc
from structlog.testing import capture_logs

from garbagetruck.cluster.api.call import ApiLimits, Call
from garbagetruck.cluster.api.server import ApiServer
from garbagetruck.cluster.errors import (
    Draining,
    NoLeader,
    NotLeader,
    NotSealed,
    OperatingError,
    OutcomeUnknown,
    Overloaded,
)
from garbagetruck.v1 import (
    access_pb2,
    cleanup_pb2,
    cluster_pb2,
    event_pb2,
    event_pb2_grpc,
    lease_pb2,
    namespace_pb2,
    resource_pb2,
    session_pb2,
)
from tests.unit.api.stand import Stand, Told, refusal, stand

FILES = (lease_pb2, session_pb2, resource_pb2, cleanup_pb2, cluster_pb2, namespace_pb2, event_pb2, access_pb2)
UNAVAILABLE = grpc.StatusCode.UNAVAILABLE
SERVING = health_pb2.HealthCheckResponse.SERVING
NOT_SERVING = health_pb2.HealthCheckResponse.NOT_SERVING


def acquire(resource: str = "a", **fields: Any) -> lease_pb2.AcquireRequest:
    return lease_pb2.AcquireRequest(resource=resource, holder="h", ttl_ms=1_000, **fields)


def services() -> list[ServiceDescriptor]:
    return [service for file in FILES for service in file.DESCRIPTOR.services_by_name.values()]


@pytest.mark.parametrize("service", services(), ids=lambda service: service.name)
async def test_every_method_is_implemented(api: Stand, service: ServiceDescriptor) -> None:
    for method in service.methods:
        request, response = GetMessageClass(method.input_type), GetMessageClass(method.output_type)
        path = f"/{service.full_name}/{method.name}"
        kinds = {
            (False, False): api.channel.unary_unary,
            (False, True): api.channel.unary_stream,
            (True, True): api.channel.stream_stream,
        }
        make: Any = kinds[(method.client_streaming, method.server_streaming)]
        call = make(path, request_serializer=request.SerializeToString, response_deserializer=response.FromString)
        code = await _code(call(iter([request()])) if method.client_streaming else call(request()))
        assert code in {grpc.StatusCode.OK, grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.FAILED_PRECONDITION}


async def _code(call: Any) -> grpc.StatusCode:
    """The code of a call; a stream that answers is working, and is left."""
    try:
        if hasattr(call, "read"):
            if await call.read() is not aio.EOF:
                call.cancel()
                return grpc.StatusCode.OK
        else:
            await call
    except aio.AioRpcError as error:
        return error.code()
    return await call.code()  # type: ignore[no-any-return]


def test_mutations_have_request_id_lists_have_paging() -> None:
    for service in services():
        for method in service.methods:
            fields = method.input_type.fields_by_name
            if method.name.startswith("List") and method.name not in ("ListMembers", "ListHandlers"):
                assert fields["page_size"].type == FieldDescriptor.TYPE_INT32
                assert "page_token" in fields
            elif (service.name != "WorkerService" and not method.server_streaming) and not method.name.startswith(
                ("Get", "List", "Explain", "Preview", "Who", "Check", "Inspect")
            ):
                assert "request_id" in fields, method.full_name


@pytest.mark.parametrize(
    ("failure", "request_id", "code", "reason"),
    [
        (NoLeader("nobody leads"), "", UNAVAILABLE, "NO_LEADER"),
        (NotLeader("deposed"), "", UNAVAILABLE, "NOT_LEADER"),
        (Overloaded("full"), "", UNAVAILABLE, "OVERLOADED"),
        (Draining("leaving"), "", UNAVAILABLE, "DRAINING"),
        (NotSealed("late"), "", UNAVAILABLE, "DEADLINE_NOT_SEALED"),
        (OutcomeUnknown("no answer"), "r-1", UNAVAILABLE, "OUTCOME_UNKNOWN"),
        (OutcomeUnknown("no answer"), "", grpc.StatusCode.UNKNOWN, "OUTCOME_UNKNOWN"),
    ],
)
async def test_i11_operating_error_maps_to_status(
    api: Stand, failure: OperatingError, request_id: str, code: grpc.StatusCode, reason: str
) -> None:
    api.gateway.failure = failure
    told = await refusal(api.leases.Acquire(acquire(request_id=request_id)))
    assert (told.code, told.reason) == (code, reason)
    assert (told.retry is not None) == (code is UNAVAILABLE)
    assert told.info.metadata["leader"] == told.trailing["garbagetruck-leader"] == "127.0.0.1:7101"


async def test_error_without_leader_has_no_leader_hint(api: Stand) -> None:
    api.gateway.leader_id = ""
    api.gateway.failure = NoLeader("nobody leads")
    told = await refusal(api.leases.Acquire(acquire()))
    assert "leader" not in told.info.metadata
    assert "garbagetruck-leader" not in told.trailing


async def test_lost_keep_alive_response_is_retryable(api: Stand) -> None:
    api.gateway.failure = OutcomeUnknown("no answer")
    call = api.leases.KeepAlive(iter([lease_pb2.KeepAliveRequest(lease_ids=["x"])]))
    told = await refusal(call)
    assert (told.code, told.reason) == (UNAVAILABLE, "OUTCOME_UNKNOWN")


async def test_timeout_is_client_deadline_minus_margin(api: Stand) -> None:
    await api.leases.Acquire(acquire("a"))
    began_s = time.monotonic()
    await api.leases.Acquire(acquire("b"), timeout=9)
    took_s = time.monotonic() - began_s
    await api.leases.Acquire(acquire("c"), timeout=3_600)
    default, short, long = api.gateway.timeouts_s
    assert 4.5 < default <= 5
    assert 8.5 - took_s < short <= 8.95
    assert 9.5 < long <= 10


async def test_tiny_deadline_is_halved(api: Stand) -> None:
    call, loop = Call(api.backend, lambda: 0.02), asyncio.get_running_loop()
    before = loop.time()
    call.restart_timeout()
    assert before + 0.01 <= call.deadline <= loop.time() + 0.01


async def test_calls_beyond_limit_are_refused() -> None:
    async with stand(ApiLimits(calls_max=2)) as api:
        api.gateway.blocked = asyncio.Event()
        waiting = [asyncio.ensure_future(api.leases.Acquire(acquire(name))) for name in "ab"]
        await api.gateway.asked(2)
        told = await refusal(api.leases.Acquire(acquire("c")))
        assert (told.code, told.reason) == (UNAVAILABLE, "OVERLOADED")
        assert told.retry is not None
        health: Any = health_pb2_grpc.HealthStub(api.channel)
        assert (await health.Check(health_pb2.HealthCheckRequest())).status == SERVING
        api.gateway.blocked.set()
        await asyncio.gather(*waiting)
        api.gateway.blocked = None
        await api.leases.Acquire(acquire("d"))


async def test_streams_beyond_limit_are_refused() -> None:
    async with stand(ApiLimits(streams_max=1)) as api:
        call = api.events.Watch(event_pb2.WatchRequest())
        await call.read()
        told = await refusal(api.events.Watch(event_pb2.WatchRequest()))
        assert (told.code, told.reason) == (UNAVAILABLE, "OVERLOADED")
        call.cancel()


async def test_calls_are_counted_by_method_and_code(api: Stand) -> None:
    await api.leases.Acquire(acquire())
    await refusal(api.leases.Acquire(acquire(request_id="\t")))
    api.gateway.failure = NoLeader("nobody leads")
    await refusal(api.leases.Acquire(acquire()))
    name = "garbagetruck.v1.LeaseService/Acquire"
    await api.server.drain()  # a client may hear the end of its call before that is counted
    await asyncio.wait_for(api.server.leave(60), 20)
    assert sorted(api.tally.finished) == [(name, "INVALID_ARGUMENT"), (name, "OK"), (name, "UNAVAILABLE")]
    assert api.tally.started == [name] * 3


async def test_bug_is_logged_and_hidden_from_client(api: Stand) -> None:
    api.gateway.failure = RuntimeError("a secret")  # type: ignore[assignment]
    with capture_logs() as logs:
        told = await refusal(api.leases.Acquire(acquire()))
    assert (told.code, told.reason) == (grpc.StatusCode.INTERNAL, "INTERNAL")
    assert "secret" not in told.message
    (entry,) = logs
    assert (entry["event"], entry["method"]) == ("call_failed_by_a_bug", "Acquire")


async def test_an_unknown_method_is_unimplemented(api: Stand) -> None:
    call = api.channel.unary_unary("/garbagetruck.v1.LeaseService/Steal", bytes, bytes)
    told = await refusal(call(b""))
    assert told.code is grpc.StatusCode.UNIMPLEMENTED


async def test_drain_refuses_new_calls_and_finishes_running(api: Stand, monkeypatch) -> None:
    monkeypatch.setattr("garbagetruck.cluster.api.server.STOP_GRACE_S", 30)  # the answer must leave within it
    api.gateway.blocked = asyncio.Event()
    running = asyncio.ensure_future(api.leases.Acquire(acquire()))
    await api.gateway.asked(1)
    stream = api.leases.KeepAlive()
    await stream.write(lease_pb2.KeepAliveRequest(lease_ids=["x"]))
    await api.gateway.asked(2)
    await api.server.drain()
    told = await refusal(api.leases.Acquire(acquire("b")))
    assert (told.code, told.reason) == (UNAVAILABLE, "DRAINING")
    with pytest.raises(aio.AioRpcError) as ended:
        await stream.read()
    assert Told(ended.value).reason == "DRAINING"
    health: Any = health_pb2_grpc.HealthStub(api.channel)
    assert (await health.Check(health_pb2.HealthCheckRequest())).status == NOT_SERVING
    stopping = asyncio.ensure_future(api.server.stop(grace_s=5))
    await asyncio.sleep(0)
    api.gateway.blocked.set()
    assert (await running).lease.id
    await stopping


async def test_drain_ends_stream_of_slow_reader(api) -> None:
    """gRPC sends no status while a write is pending, so a cancelled write would leave the client waiting for ever."""
    items = [lease_pb2.AcquireItem(resource=f"{n:01000}", holder="h", ttl_ms=1_000) for n in range(1_000)]
    await api.leases.BatchAcquire(lease_pb2.BatchAcquireRequest(items=items))
    narrow = (("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", 1_024))
    async with aio.insecure_channel(f"127.0.0.1:{api.port}", narrow) as channel:
        watch = event_pb2_grpc.EventServiceStub(channel).Watch(event_pb2.WatchRequest(from_index=1))
        await watch.initial_metadata()  # the first response is on its way, and far larger than the window
        await api.server.drain()

        assert (await watch.read()).events
        assert (await refusal(watch)).reason == "DRAINING"


async def test_stop_aborts_calls_after_grace(api: Stand) -> None:
    api.gateway.blocked = asyncio.Event()
    running = asyncio.ensure_future(api.leases.Acquire(acquire()))
    await api.gateway.asked(1)
    await api.server.stop(grace_s=0.01)
    with pytest.raises(aio.AioRpcError) as failed:
        await running
    assert failed.value.code() is UNAVAILABLE
    await api.server.stop(grace_s=0.01)


async def test_a_health_watch_does_not_hold_up_a_stop(api: Stand) -> None:
    health: Any = health_pb2_grpc.HealthStub(api.channel)
    watch = health.Watch(health_pb2.HealthCheckRequest())
    assert (await watch.read()).status == SERVING
    await asyncio.wait_for(api.server.leave(grace_s=60), 10)
    assert (await watch.read()).status == NOT_SERVING
    await asyncio.wait_for(api.server.stop(grace_s=60), 10)


async def test_health_follows_readiness_service_by_service(api: Stand) -> None:
    health: Any = health_pb2_grpc.HealthStub(api.channel)
    follower = asyncio.create_task(api.server.run_health_updates())
    for name in ("", "garbagetruck.v1.LeaseService", "garbagetruck.v1.EventService"):
        watch = health.Watch(health_pb2.HealthCheckRequest(service=name))
        assert (await watch.read()).status == SERVING
        api.ready = False
        assert (await watch.read()).status == NOT_SERVING
        api.ready = True
        assert (await watch.read()).status == SERVING
        watch.cancel()
    with pytest.raises(aio.AioRpcError) as unknown:
        await health.Check(health_pb2.HealthCheckRequest(service="garbagetruck.v1.NoService"))
    assert unknown.value.code() is grpc.StatusCode.NOT_FOUND
    follower.cancel()
    await asyncio.gather(follower, return_exceptions=True)


async def test_reflection_lists_all_services(api: Stand) -> None:
    stub: Any = reflection_pb2_grpc.ServerReflectionStub(api.channel)  # type: ignore[arg-type]  # its stubs know no aio
    call = stub.ServerReflectionInfo(iter([reflection_pb2.ServerReflectionRequest(list_services="")]))
    answer = await call.read()
    listed = {service.name for service in answer.list_services_response.service}
    assert {service.full_name for service in services()} | {"grpc.health.v1.Health"} <= listed


async def test_address_in_use_raises_os_error(api: Stand) -> None:
    second = ApiServer(f"127.0.0.1:{api.port}", api.backend, api.tally, lambda: True)
    with pytest.raises(OSError, match="cannot listen"):
        await second.start()


async def test_cancelled_call_is_cleaned_up(api: Stand) -> None:
    api.gateway.blocked = asyncio.Event()
    call = api.leases.Acquire(acquire())
    running = asyncio.ensure_future(call)
    await api.gateway.asked(1)
    call.cancel()
    await asyncio.gather(running, return_exceptions=True)
    await api.tally.some_finished.wait()
    assert api.tally.finished == [("garbagetruck.v1.LeaseService/Acquire", "CANCELLED")]
    await api.server.drain()
    await asyncio.wait_for(api.server.leave(60), 20)


async def test_stream_answers_all_beyond_read_ahead() -> None:
    async with stand() as api:
        lease = (await api.leases.Acquire(acquire())).lease
        request = lease_pb2.KeepAliveRequest(lease_ids=[lease.id])
        call = api.leases.KeepAlive(itertools.repeat(request, 50))
        assert len([answer async for answer in call]) == 50
