"""The `grpc` handler: turns an attempt into one call to a service that implements `garbagetruck.v1.CleanupHandler`.

Invariants:

- A client chooses only a path.
- Only a response counts as success, never a status code.
- An attempt sends its call once (I8), within the attempt's time, to an allowed address (services.py).
- Credentials are sent only over TLS, unless the operator asks for plaintext. No error contains one.

Only the service can fence. The call carries token, generation and idempotency key for that.

Must not know: what the service does.
"""

import asyncio
import contextlib
import json
import re
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import grpc
import grpc.aio
import msgspec
from google.protobuf.message import DecodeError
from google.rpc import error_details_pb2, status_pb2
from grpc_health.v1 import health_pb2, health_pb2_grpc
from typing_extensions import override

from garbagetruck.base.addresses import AddressError, split_address
from garbagetruck.cluster.handlers import STOPPED, Replaceable, services
from garbagetruck.cluster.handlers.blocking import RunBlocking
from garbagetruck.cluster.handlers.interface import CleanupCall, CleanupResult, Store
from garbagetruck.cluster.handlers.services import AddressRefusedError, Resolve, secrets_in, shown
from garbagetruck.cluster.handlers.settings import (
    HandlerSettingsError,
    read_options,
    refuse_empty_secret,
    secret_at,
    store_options,
)
from garbagetruck.v1 import cleanup_handler_pb2 as wire
from garbagetruck.v1.cleanup_handler_pb2_grpc import CleanupHandlerStub

# -- Options -----------------------------------------------------------------------------------------------------------

METADATA_MAX = 32
_KEY = re.compile(r"[0-9a-z_.-]{1,128}")  # as gRPC's HTTP/2 protocol says of ASCII metadata


class GrpcOptions(services.ServiceOptions, frozen=True, kw_only=True):
    """The options of a `grpc` handler."""

    address: str
    """Where the service is: `host:port`."""
    metadata: dict[str, str] = msgspec.field(default_factory=dict)
    """Sent with each call, a credential for example."""
    insecure_plaintext: bool = False
    """Whether to connect without TLS, so that anyone on the network can read and change calls."""
    health: bool = True
    """Whether to call only servers that pass gRPC's health check."""

    @property
    def host_and_port(self) -> tuple[str, int]:
        """Host and port, for an `address` that was checked."""
        return split_address(self.address)


def read_grpc_options(handler: str, options: Mapping[str, object]) -> GrpcOptions:
    """Read and check the options. Raises `HandlerSettingsError`."""
    read = read_options(handler, options, GrpcOptions)
    refuse_empty_secret(handler, options, "tls", "authority")
    _check_address(handler, read)
    if len(read.metadata) > METADATA_MAX:
        raise HandlerSettingsError(handler, "metadata", "are too many", f"name at most {METADATA_MAX}")
    for key, value in read.metadata.items():
        option = f"metadata.{key}"
        if not _KEY.fullmatch(key) or key.endswith("-bin"):
            remedy = "use small letters, digits, `_`, `.` and `-`, and no name that ends in -bin"
            raise HandlerSettingsError(handler, option, "is not a valid key for text metadata", remedy)
        if key.startswith("grpc-") or key in ("te", "user-agent", "content-type", "host"):
            raise HandlerSettingsError(handler, option, "is set by gRPC itself", "leave it out")
        services.check_sendable(handler, option, value)
    services.check_tls(handler, read.tls)
    if read.tls != services.TlsOptions() and read.insecure_plaintext:
        remedy = "remove `insecure_plaintext`, or the table `tls`"
        raise HandlerSettingsError(handler, "tls", "is given together with `insecure_plaintext`", remedy)
    return read


def _check_address(handler: str, options: GrpcOptions) -> None:
    remedy = "write host:port, as in index.internal:8443 or [2001:db8::7]:8443"
    refusal = HandlerSettingsError(handler, "address", "is not an address", remedy)
    try:
        host, _ = split_address(options.address)
    except AddressError:
        raise refusal from None
    if "[" in host or "]" in host or (":" in host and not options.address.startswith("[")):
        raise refusal
    services.check_host(handler, "address", host, options.allow_addresses, remedy)


# -- Channels ----------------------------------------------------------------------------------------------------------

ANSWER_BYTES_MAX = 65_536
METADATA_BYTES_MAX = 8_192
RECONNECT_MS_MIN = 250
RECONNECT_MS_MAX = 5_000
HEALTH_TIMEOUT_S = 3.0
IDLE_KEEPALIVE_MS = 360_000
"""By default a gRPC server allows one ping in five minutes, and closes a connection that sends more."""
KEEPALIVE_TIMEOUT_MS = 5_000
"""A connection is dropped if a ping during a call gets no answer in this time: the server may be gone."""

SERVICE = "garbagetruck.v1.CleanupHandler"
_HEALTH_REQUEST = health_pb2.HealthCheckRequest(service=SERVICE)

Options = list[tuple[str, str | int]]
Metadata = tuple[tuple[str, str], ...]


def target_of(addresses: Sequence[str], port: int) -> str:
    """Build a gRPC target from the addresses that have the same family as the first."""
    six = ":" in addresses[0]
    same = [each for each in addresses if (":" in each) == six]
    places = [f"[{each.replace('%', '%25')}]:{port}" if six else f"{each}:{port}" for each in same]
    return f"{'ipv6' if six else 'ipv4'}:{','.join(places)}"


def channel_options(options: GrpcOptions, *, direct: bool = False) -> Options:
    """How a channel behaves. A `direct` one uses the first address that it can reach, whatever its health is."""
    host, port = options.host_and_port
    host = options.tls.server_name or host  # gRPC compares a certificate with both, authority and override
    policy: dict[str, object] = {"loadBalancingConfig": [{"round_robin": {}}]}
    if options.health:
        policy["healthCheckConfig"] = {"serviceName": SERVICE}
    made: Options = [
        ("grpc.default_authority", f"[{host}]:{port}" if ":" in host else f"{host}:{port}"),
        ("grpc.enable_http_proxy", 0),
        ("grpc.enable_retries", 0),
        ("grpc.service_config", json.dumps({} if direct else policy)),
        ("grpc.service_config_disable_resolution", 1),
        ("grpc.use_local_subchannel_pool", 1),
        ("grpc.max_receive_message_length", ANSWER_BYTES_MAX),
        ("grpc.max_metadata_size", METADATA_BYTES_MAX),
        ("grpc.absolute_max_metadata_size", METADATA_BYTES_MAX),
        ("grpc.initial_reconnect_backoff_ms", RECONNECT_MS_MIN),
        ("grpc.min_reconnect_backoff_ms", RECONNECT_MS_MAX),
        ("grpc.max_reconnect_backoff_ms", RECONNECT_MS_MAX),
        ("grpc.keepalive_time_ms", IDLE_KEEPALIVE_MS),
        ("grpc.keepalive_timeout_ms", KEEPALIVE_TIMEOUT_MS),
    ]
    if not options.insecure_plaintext:
        made.append(("grpc.ssl_target_name_override", host))
    return made


def lacks_health_service(code: grpc.StatusCode) -> bool:
    """Whether a health check failed because the server has no health, or none for our service. That is healthy."""
    return code in (grpc.StatusCode.UNIMPLEMENTED, grpc.StatusCode.NOT_FOUND)


@dataclass(frozen=True, slots=True)
class _Channels:
    """The channels to one set of addresses."""

    channel: grpc.aio.Channel
    direct: grpc.aio.Channel
    """Connects only when it is used: while `channel` has found no healthy server."""
    addresses: frozenset[str]

    async def close(self) -> None:
        await self.channel.close()
        await self.direct.close()


async def _healthy(opened: _Channels, metadata: Metadata, within_s: float) -> grpc.aio.Channel:
    """Choose the channel that leads to a healthy server.

    If there is none, a call on the result fails with the reason.

    gRPC's own health check rejects a server that does not know the service's name or needs metadata. So while it finds
    no healthy server, one is asked directly.
    """
    if opened.channel.get_state(try_to_connect=True) is grpc.ChannelConnectivity.READY:
        return opened.channel
    health: Any = health_pb2_grpc.HealthStub(opened.direct)
    try:
        answer = await health.Check(_HEALTH_REQUEST, timeout=within_s, metadata=metadata)
    except grpc.aio.AioRpcError as error:
        return opened.direct if lacks_health_service(error.code()) else opened.channel
    return opened.direct if answer.status == health_pb2.HealthCheckResponse.SERVING else opened.channel


async def _check_connection(channel: grpc.aio.Channel, metadata: Metadata, within_s: float) -> None:
    """Raise `AioRpcError` with the reason if the channel fails to connect within this time.

    The status of a call does not tell whether it was sent, so a harmless one obtains the reason.
    """
    connecting = (grpc.ChannelConnectivity.IDLE, grpc.ChannelConnectivity.CONNECTING)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(within_s):
            while (state := channel.get_state(try_to_connect=True)) in connecting:
                await channel.wait_for_state_change(state)
    if state is not grpc.ChannelConnectivity.TRANSIENT_FAILURE:
        return
    health: Any = health_pb2_grpc.HealthStub(channel)
    try:
        await health.Check(_HEALTH_REQUEST, timeout=within_s, metadata=metadata)
    except grpc.aio.AioRpcError as error:
        if error.code() is grpc.StatusCode.UNAVAILABLE:
            raise


# -- The handler -------------------------------------------------------------------------------------------------------

_FOR_GOOD = frozenset(
    {
        grpc.StatusCode.INVALID_ARGUMENT,
        grpc.StatusCode.NOT_FOUND,
        grpc.StatusCode.ALREADY_EXISTS,
        grpc.StatusCode.OUT_OF_RANGE,
    }
)
_PUT_OFF = frozenset({grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.RESOURCE_EXHAUSTED})
"""Only with a `RetryInfo`: without one, gRPC itself gives these for an outage and for an answer that is too large."""
_OF_TARGET = frozenset({grpc.StatusCode.FAILED_PRECONDITION, grpc.StatusCode.ABORTED})


class GrpcHandler(services.ServiceHandler[GrpcOptions]):
    """Calls a service at its current addresses, once for each attempt. `clock_s` is monotonic.

    gRPC gets checked addresses, so it resolves nothing and uses no proxy. The host name serves as the authority, and
    the certificate must match it.
    """

    scheme: ClassVar[str] = "grpc"

    _credentials: grpc.ChannelCredentials | None
    """None for plaintext."""
    _channels: Replaceable[_Channels] | None = None
    _resolved_s = 0.0

    @property
    def _metadata(self) -> Metadata:
        return tuple(self._options.metadata.items())

    @override
    def check(self) -> Sequence[str]:
        host, port = self._options.host_and_port
        try:
            credentials = self._load()
            addresses = self._allowed.checked(host, services.resolve_blocking(host, port))
        except (HandlerSettingsError, AddressRefusedError) as error:
            return [str(error)]
        except OSError as error:
            return [f"{host} cannot be resolved: {error}; correct `address`"]
        options = channel_options(self._options, direct=True)
        target = target_of(addresses, port)
        if credentials is None:
            channel = grpc.insecure_channel(target, options=options)
        else:
            channel = grpc.secure_channel(target, credentials, options=options)
        with channel:
            return self._ask_health(channel)

    @override
    async def start(self) -> None:
        self._credentials = await self._run_blocking(self._load)
        self._resolving = asyncio.Lock()

    @override
    async def stop(self) -> None:
        channels = self._channels
        self._channels = None
        if channels is not None:
            await channels.release()

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        request = _request(self._name, "/".join(services.path_segments(call.parameters)), call)
        try:
            async with self._resolving:  # a resolver that does not answer is asked once, not by every attempt
                channels = await self._current_channels()
        except AddressRefusedError as error:
            return CleanupResult.failed(str(error), untouched=True)
        except OSError as error:
            return CleanupResult.failed(f"{self._options.address}: {error}", untouched=True)
        sent = False
        try:
            async with channels.use() as opened:
                within_s = min(call.remaining_s() / 2, HEALTH_TIMEOUT_S)
                channel = await _healthy(opened, self._metadata, within_s) if self._options.health else opened.channel
                await _check_connection(channel, self._metadata, min(call.remaining_s() / 4, HEALTH_TIMEOUT_S))
                remaining_s = call.remaining_s()
                if not call.may_proceed():
                    return CleanupResult.failed(STOPPED, untouched=True)
                stub = CleanupHandlerStub(channel)
                sent = True
                answer = await stub.CleanUp(request, timeout=remaining_s, metadata=self._metadata)
        except grpc.aio.AioRpcError as error:
            code, again_in_s = error.code(), _retry_delay_s(error)
            text = f"{self._options.address}: {code.name}{shown(error.details() or '', self._secrets())}"
            if code in _PUT_OFF and again_in_s is not None:
                return CleanupResult.accepted(text, again_in_s=again_in_s, put_off=True)
            return CleanupResult.failed(
                text,
                retryable=code not in _FOR_GOOD,
                again_in_s=again_in_s,
                of_target=code in _OF_TARGET,
                untouched=not sent,
            )
        return _result(answer, self._secrets())

    async def _current_channels(self) -> Replaceable[_Channels]:
        """Resolve the name if the last answer is old, and replace the channels if the addresses have changed.

        Raises `AddressRefusedError`. If resolving fails, the previous addresses stay in use; without any it raises
        `OSError`.
        """
        now_s = self._clock_s()
        if self._channels is not None and now_s - self._resolved_s < services.RESOLVED_FOR_S:
            return self._channels
        try:
            addresses = await self._allowed.resolve(*self._options.host_and_port, self._resolve)
        except AddressRefusedError:
            await self.stop()
            raise
        except OSError:
            if self._channels is None:
                raise
            return self._channels
        self._resolved_s = now_s
        if self._channels is None or self._channels.value.addresses != frozenset(addresses):
            await self.stop()
            opened = _Channels(self._channel(addresses), self._channel(addresses, direct=True), frozenset(addresses))
            self._channels = Replaceable(opened, _Channels.close)
        return self._channels

    def _channel(self, addresses: Sequence[str], *, direct: bool = False) -> grpc.aio.Channel:
        _, port = self._options.host_and_port
        target = target_of(addresses, port)
        options = channel_options(self._options, direct=direct)
        if self._credentials is None:
            return grpc.aio.insecure_channel(target, options=options)
        return grpc.aio.secure_channel(target, self._credentials, options=options)

    def _secrets(self) -> tuple[str, ...]:
        return secrets_in(self._options.metadata.values())

    def _load(self) -> grpc.ChannelCredentials | None:
        """Read the TLS files. Without an authority, gRPC trusts its own public ones."""
        if self._options.insecure_plaintext:
            return None
        services.load_context(self._name, self._options.tls)  # for its errors: gRPC does not report unusable files
        pems = services.read_pems(self._name, self._options.tls)
        return grpc.ssl_channel_credentials(pems.get("authority"), pems.get("key"), pems.get("certificate"))

    def _ask_health(self, channel: grpc.Channel) -> Sequence[str]:
        address = self._options.address
        health: Any = health_pb2_grpc.HealthStub(channel)  # its type stubs cover only asynchronous calls
        try:
            answer = health.Check(_HEALTH_REQUEST, timeout=services.CHECK_TIMEOUT_S, metadata=self._metadata)
        except grpc.RpcError as error:
            if lacks_health_service(error.code()):
                return ()
            reason = f"{error.code().name}{shown(error.details() or '', self._secrets())}"
            return [f"{address} cannot be reached: {reason}; start the service, or correct `address` or `tls`"]
        if self._options.health and answer.status != health_pb2.HealthCheckResponse.SERVING:
            return [f"{address} fails its health check; find out why, or set `health = false`"]
        return ()


def grpc_handlers(
    run_blocking: RunBlocking,
    *,
    resolve: Resolve = services.resolve_by_system,
    monotonic_s: Callable[[], float] = time.monotonic,
) -> Callable[[Mapping[str, object], str], GrpcHandler]:
    """The factory of `grpc` handlers. It raises `HandlerSettingsError`."""

    def make(options: Mapping[str, object], name: str) -> GrpcHandler:
        read = read_grpc_options(name, options)
        return GrpcHandler(name, read, run_blocking, resolve, clock_s=monotonic_s, store=_store_of(name, read, options))

    return make


def _store_of(name: str, read: GrpcOptions, given: Mapping[str, object]) -> Store:
    """The name is a part of the place, since one service may serve several handlers, and tells them apart by it."""
    host, port = read.host_and_port
    options = store_options(
        metadata={key: value for key, value in read.metadata.items() if not secret_at(given, "metadata", key)},
        server_name=read.tls.other_name_than(host),
    )
    return Store("", f"{services.place_of(host, port)} as {name}", f"{GrpcHandler.scheme}:/{name}", options)


def _request(handler: str, path: str, call: CleanupCall) -> wire.CleanUpRequest:
    return wire.CleanUpRequest(
        handler=handler,
        path=path,
        fencing_token=call.fencing_token,
        idempotency_key=call.idempotency_key,
        cluster_id=call.cluster_id,
        namespace=call.namespace,
        resource=call.resource,
        generation=call.generation,
        attempt=call.attempt,
    )


def _retry_delay_s(error: grpc.aio.AioRpcError) -> float | None:
    """What the status's `RetryInfo` says, within the bounds; None without one that can be read."""
    details = (error.trailing_metadata() or grpc.aio.Metadata()).get("grpc-status-details-bin")
    if not isinstance(details, bytes):
        return None
    retry = error_details_pb2.RetryInfo()
    try:
        found = any(each.Unpack(retry) for each in status_pb2.Status.FromString(details).details)
    except DecodeError:
        return None
    return services.again_in(retry.retry_delay.seconds + retry.retry_delay.nanos / 1e9) if found else None


def _result(answer: wire.CleanUpResponse, secrets: Sequence[str]) -> CleanupResult:
    said = shown(answer.reason, secrets)
    again_in_s = services.again_in(answer.retry_after_ms / 1_000) if answer.retry_after_ms > 0 else None
    match answer.outcome:
        case wire.CLEAN_UP_OUTCOME_DONE:
            return CleanupResult.done()
        case wire.CLEAN_UP_OUTCOME_ALREADY_GONE:
            return CleanupResult.already_gone()
        case wire.CLEAN_UP_OUTCOME_ACCEPTED:
            return CleanupResult.accepted(f"the service has yet to carry it out{said}", again_in_s=again_in_s)
        case wire.CLEAN_UP_OUTCOME_GOES_ON:
            return CleanupResult.goes_on(f"the service has removed a part{said}")
        case wire.CLEAN_UP_OUTCOME_FAILED_PERMANENTLY:
            return CleanupResult.failed(
                f"the service refuses permanently{said}", retryable=False, of_target=answer.of_target
            )
        case wire.CLEAN_UP_OUTCOME_RETRY_LATER:
            return CleanupResult.failed(
                f"the service asks for a later retry{said}", again_in_s=again_in_s, of_target=answer.of_target
            )
        case unknown:
            return CleanupResult.failed(f"the service answered with outcome {unknown}{said}")
