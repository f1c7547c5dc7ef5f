"""The `grpc` handler, which makes one call per attempt to a service that implements `garbagetruck.v1.CleanupHandler`.

Invariants:

- The only part of the call that a client chooses is a path.
- Only a response message can report success. An error status, even NOT_FOUND, never does.
- An attempt sends its call once (I8), before its deadline, and only to an allowed address (see services.py).
- Credentials are sent only over TLS, unless the operator enables plaintext. They are redacted from quoted responses.

Only the service can fence, so each call carries the fencing token, the generation and the idempotency key.

This module does not deal with how the service carries out a deletion.
"""

import asyncio
import contextlib
import json
import re
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, override

import grpc
import grpc.aio
import msgspec
from google.protobuf.message import DecodeError
from google.rpc import error_details_pb2, status_pb2
from grpc_health.v1 import health_pb2, health_pb2_grpc

from garbagetruck.base.addresses import AddressError, split_address
from garbagetruck.cluster.handlers import STOPPED, Replaceable, services
from garbagetruck.cluster.handlers.blocking import RunBlocking
from garbagetruck.cluster.handlers.examining import Findings
from garbagetruck.cluster.handlers.interface import CleanupCall, CleanupResult, Store
from garbagetruck.cluster.handlers.services import (
    AddressRefusedError,
    Resolve,
    find_words_to_redact,
    format_response_excerpt,
)
from garbagetruck.cluster.handlers.settings import (
    HandlerSettingsError,
    find_secret,
    read_options,
    reject_empty_secret,
    serialize_store_options,
)
from garbagetruck.v1 import cleanup_handler_pb2 as wire
from garbagetruck.v1.cleanup_handler_pb2_grpc import CleanupHandlerStub

# -- Options -----------------------------------------------------------------------------------------------------------

METADATA_MAX = 32
_KEY = re.compile(r"[0-9a-z_.-]{1,128}")  # gRPC's HTTP/2 protocol allows these characters in metadata keys.


class GrpcOptions(services.ServiceOptions, frozen=True, kw_only=True):
    """The options of a `grpc` handler."""

    address: str
    """The address of the service, as `host:port`."""
    metadata: dict[str, str] = msgspec.field(default_factory=dict)
    """Extra metadata to send with each call, such as credentials."""
    insecure_plaintext: bool = False
    """Whether to connect without TLS, so that anyone on the network can read and change calls."""
    health: bool = True
    """Whether to call only servers that pass gRPC's health check."""

    @property
    def host_and_port(self) -> tuple[str, int]:
        """The host and port of the service. `address` must already have been validated."""
        return split_address(self.address)


def read_grpc_options(handler: str, options: Mapping[str, object]) -> GrpcOptions:
    """Parse and validate the options of a `grpc` handler. Raises `HandlerSettingsError`."""
    parsed = read_options(handler, options, GrpcOptions)
    reject_empty_secret(handler, options, "tls", "authority")
    _check_address(handler, parsed)
    if len(parsed.metadata) > METADATA_MAX:
        raise HandlerSettingsError(handler, "metadata", "has too many entries", f"name at most {METADATA_MAX}")
    for key, value in parsed.metadata.items():
        option = f"metadata.{key}"
        if not _KEY.fullmatch(key) or key.endswith("-bin"):
            remedy = "use lowercase letters, digits, `_`, `.` and `-`, and no name that ends in -bin"
            raise HandlerSettingsError(handler, option, "is not a valid key for text metadata", remedy)
        if key.startswith("grpc-") or key in ("te", "user-agent", "content-type", "host"):
            raise HandlerSettingsError(handler, option, "is set by gRPC itself", "leave it out")
        services.check_header_value(handler, option, value)
    services.check_tls(handler, parsed.tls)
    if parsed.tls != services.TlsOptions() and parsed.insecure_plaintext:
        remedy = "remove `insecure_plaintext`, or the table `tls`"
        raise HandlerSettingsError(handler, "tls", "is given together with `insecure_plaintext`", remedy)
    return parsed


def _check_address(handler: str, options: GrpcOptions) -> None:
    remedy = "write host:port, as in index.internal:8443 or [2001:db8::7]:8443"
    refusal = HandlerSettingsError(handler, "address", "is not an address", remedy)
    try:
        host, _ = split_address(options.address)
    except AddressError:
        raise refusal from None
    has_stray_bracket = "[" in host or "]" in host
    is_unbracketed_ipv6 = ":" in host and not options.address.startswith("[")
    if has_stray_bracket or is_unbracketed_ipv6:
        raise refusal
    services.check_host(handler, "address", host, options.allow_addresses, remedy)


# -- Channels ----------------------------------------------------------------------------------------------------------

ANSWER_BYTES_MAX = 65_536
METADATA_BYTES_MAX = 8_192
RECONNECT_MS_MIN = 250
RECONNECT_MS_MAX = 5_000
HEALTH_TIMEOUT_S = 3.0
IDLE_KEEPALIVE_MS = 360_000
"""The interval between keepalive pings.

By default a gRPC server allows one ping in five minutes, and closes a connection that sends more.
"""
KEEPALIVE_TIMEOUT_MS = 5_000
"""How long to wait for the response to a keepalive ping during a call, before dropping the connection."""

SERVICE = "garbagetruck.v1.CleanupHandler"
_HEALTH_REQUEST = health_pb2.HealthCheckRequest(service=SERVICE)

Options = list[tuple[str, str | int]]
Metadata = tuple[tuple[str, str], ...]


def build_grpc_target(addresses: Sequence[str], port: int) -> str:
    """Build a gRPC target string from the addresses that have the same IP version as the first address."""
    if ":" in addresses[0]:
        escaped = [each.replace("%", "%25") for each in addresses if ":" in each]
        return "ipv6:" + ",".join(f"[{each}]:{port}" for each in escaped)
    return "ipv4:" + ",".join(f"{each}:{port}" for each in addresses if ":" not in each)


def channel_options(options: GrpcOptions, *, direct: bool = False) -> Options:
    """Return the gRPC options for a channel to the service.

    A `direct` channel uses the first address that it can reach, without load balancing or health checks.
    """
    host, port = options.host_and_port
    # gRPC checks the server's certificate against both of these options, so both must have the same name.
    host = options.tls.server_name or host
    authority = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    policy: dict[str, object] = {"loadBalancingConfig": [{"round_robin": {}}]}
    if options.health:
        policy["healthCheckConfig"] = {"serviceName": SERVICE}
    service_config = {} if direct else policy
    arguments: Options = [
        ("grpc.default_authority", authority),
        ("grpc.enable_http_proxy", 0),
        ("grpc.enable_retries", 0),
        ("grpc.service_config", json.dumps(service_config)),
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
        arguments.append(("grpc.ssl_target_name_override", host))
    return arguments


def lacks_health_service(code: grpc.StatusCode) -> bool:
    """Return True if a health check failed only because the server does not implement it for our service.

    Such a server is treated as healthy.
    """
    return code in (grpc.StatusCode.UNIMPLEMENTED, grpc.StatusCode.NOT_FOUND)


@dataclass(frozen=True, slots=True)
class _Channels:
    """A load-balanced channel and a fallback channel to the same set of addresses."""

    channel: grpc.aio.Channel
    direct: grpc.aio.Channel
    """The fallback channel, without health checks. It connects only while `channel` has found no healthy server."""
    addresses: frozenset[str]

    async def close(self) -> None:
        await self.channel.close()
        await self.direct.close()


async def _choose_healthy_channel(opened: _Channels, metadata: Metadata, within_s: float) -> grpc.aio.Channel:
    """Return a channel to a healthy server. If there is none, return a channel on which calls fail with the reason.

    gRPC's built-in health check rejects a server that does not know the service's name, or that requires metadata. So
    while the load-balanced channel has no healthy server, this function checks a server itself, over the fallback
    channel that has no built-in health check.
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
    """Wait up to `within_s` for the channel to connect, and raise `AioRpcError` with the reason if connecting fails.

    The status of a failed call does not show whether the call was sent. So the reason is obtained with a health check,
    which is harmless, before any cleanup request is sent.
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

_PERMANENT_FAILURE_CODES = frozenset(
    {
        grpc.StatusCode.INVALID_ARGUMENT,
        grpc.StatusCode.NOT_FOUND,
        grpc.StatusCode.ALREADY_EXISTS,
        grpc.StatusCode.OUT_OF_RANGE,
    }
)
_RETRY_LATER_CODES = frozenset({grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.RESOURCE_EXHAUSTED})
"""The gRPC status codes with which a service can ask for a later retry, by attaching a `RetryInfo`.

The `RetryInfo` is required because gRPC itself also produces these codes, for an outage and for a response that is too
large.
"""
_TARGET_SPECIFIC_CODES = frozenset({grpc.StatusCode.FAILED_PRECONDITION, grpc.StatusCode.ABORTED})
_REFUSAL_WAIT_S = 0.5
"""How long the check's call stays open. A server that has no objection waits for the message until then."""
_REMEDIES_BY_REFUSAL = {
    grpc.StatusCode.UNIMPLEMENTED: f"let the server implement {SERVICE}, or correct `address`",
    grpc.StatusCode.UNAUTHENTICATED: "correct the credentials in `metadata` or `tls`",
    grpc.StatusCode.PERMISSION_DENIED: "allow the call for the credentials in `metadata` or `tls`",
}


class GrpcHandler(services.ServiceHandler[GrpcOptions]):
    """A handler that calls a gRPC service once per attempt. `clock_s` must be a monotonic clock.

    The handler resolves and checks the addresses itself, so gRPC performs no DNS lookup and uses no proxy. The host
    name is used as the authority, and the server's certificate must match it.
    """

    scheme: ClassVar[str] = "grpc"

    _credentials: grpc.ChannelCredentials | None
    """The TLS credentials for new channels, or None for plaintext."""
    _channels: Replaceable[_Channels] | None = None
    _resolved_s = 0.0

    @property
    def _metadata(self) -> Metadata:
        return tuple(self._options.metadata.items())

    @override
    def examine(self) -> Findings:
        host, port = self._options.host_and_port
        try:
            credentials = self._load_credentials()
            addresses = self._allowed.require_allowed(host, services.resolve_blocking(host, port))
        except (HandlerSettingsError, AddressRefusedError) as error:
            return Findings(problems=[str(error)])
        except OSError as error:
            return Findings(problems=[f"{host} cannot be resolved: {error}; correct `address`"])
        options = channel_options(self._options, direct=True)
        target = build_grpc_target(addresses, port)
        if credentials is None:
            channel = grpc.insecure_channel(target, options=options)
        else:
            channel = grpc.secure_channel(target, credentials, options=options)
        with channel:
            if problems := self._check_health(channel):
                return Findings(problems=problems)
            return Findings(warnings=self._check_method(channel))

    @override
    async def start(self) -> None:
        self._credentials = await self._run_blocking(self._load_credentials)
        self._resolving = asyncio.Lock()

    @override
    async def stop(self) -> None:
        channels = self._channels
        self._channels = None
        if channels is not None:
            await channels.release()

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        request = _build_request(self._name, "/".join(services.parse_path_segments(call.parameters)), call)
        try:
            async with self._resolving:  # The lock keeps concurrent attempts from all calling a hanging resolver.
                channels = await self._refresh_channels()
        except AddressRefusedError as error:
            return CleanupResult.failed(str(error), untouched=True)
        except OSError as error:
            return CleanupResult.failed(f"{self._options.address}: {error}", untouched=True)
        sent = False
        try:
            async with channels.use() as opened:
                within_s = min(call.remaining_s() / 2, HEALTH_TIMEOUT_S)
                if self._options.health:
                    channel = await _choose_healthy_channel(opened, self._metadata, within_s)
                else:
                    channel = opened.channel
                await _check_connection(channel, self._metadata, min(call.remaining_s() / 4, HEALTH_TIMEOUT_S))
                remaining_s = call.remaining_s()
                if not call.may_proceed():
                    return CleanupResult.failed(STOPPED, untouched=True)
                stub = CleanupHandlerStub(channel)
                sent = True
                answer = await stub.CleanUp(request, timeout=remaining_s, metadata=self._metadata)
        except grpc.aio.AioRpcError as error:
            code = error.code()
            again_in_s = _parse_retry_delay_s(error)
            excerpt = format_response_excerpt(error.details() or "", self._secrets_to_redact())
            text = f"{self._options.address}: {code.name}{excerpt}"
            if code in _RETRY_LATER_CODES and again_in_s is not None:
                return CleanupResult.accepted(text, again_in_s=again_in_s, put_off=True)
            return CleanupResult.failed(
                text,
                retryable=code not in _PERMANENT_FAILURE_CODES,
                again_in_s=again_in_s,
                of_target=code in _TARGET_SPECIFIC_CODES,
                untouched=not sent,
            )
        return _response_to_result(answer, self._secrets_to_redact())

    async def _refresh_channels(self) -> Replaceable[_Channels]:
        """Return the channels to the service, after reopening them if its name resolves to new addresses.

        The name is resolved again only when the cached addresses have expired. Raises `AddressRefusedError`. If
        resolving fails, the previous addresses stay in use. If there are no previous addresses, the `OSError` is
        raised.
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
            opened = _Channels(
                self._open_channel(addresses), self._open_channel(addresses, direct=True), frozenset(addresses)
            )
            self._channels = Replaceable(opened, _Channels.close)
        return self._channels

    def _open_channel(self, addresses: Sequence[str], *, direct: bool = False) -> grpc.aio.Channel:
        _, port = self._options.host_and_port
        target = build_grpc_target(addresses, port)
        options = channel_options(self._options, direct=direct)
        if self._credentials is None:
            return grpc.aio.insecure_channel(target, options=options)
        return grpc.aio.secure_channel(target, self._credentials, options=options)

    def _secrets_to_redact(self) -> tuple[str, ...]:
        return find_words_to_redact(self._options.metadata.values())

    def _load_credentials(self) -> grpc.ChannelCredentials | None:
        """Build the channel credentials from the TLS files. If no CA is configured, gRPC trusts its bundled CAs."""
        if self._options.insecure_plaintext:
            return None
        services.load_tls_context(self._name, self._options.tls)  # Unlike gRPC, this reports bad TLS files.
        pems = services.read_pems(self._name, self._options.tls)
        return grpc.ssl_channel_credentials(pems.get("authority"), pems.get("key"), pems.get("certificate"))

    def _check_health(self, channel: grpc.Channel) -> Sequence[str]:
        """Run a blocking health check, and return the problems that it finds."""
        address = self._options.address
        health: Any = health_pb2_grpc.HealthStub(channel)  # The type stubs cover only asynchronous calls.
        try:
            answer = health.Check(_HEALTH_REQUEST, timeout=services.CHECK_TIMEOUT_S, metadata=self._metadata)
        except grpc.RpcError as error:
            if lacks_health_service(error.code()):
                return ()
            reason = f"{error.code().name}{format_response_excerpt(error.details() or '', self._secrets_to_redact())}"
            return [f"{address} cannot be reached: {reason}; start the service, or correct `address` or `tls`"]
        if self._options.health and answer.status != health_pb2.HealthCheckResponse.SERVING:
            return [f"{address} fails its health check; find out why, or set `health = false`"]
        return ()

    def _check_method(self, channel: grpc.Channel) -> Sequence[str]:
        """Return a warning if the server lacks `CleanUp`, or refuses the handler's credentials for it.

        The call has only headers, and stays open until its deadline. It must have no message, not even an invalid one.
        Some libraries decode that as a request with an empty path, which may name everything that the service has.
        """
        has_ended = threading.Event()
        no_messages = iter(has_ended.wait, True)
        try:
            call: Any = channel.stream_unary(f"/{SERVICE}/CleanUp")
            call(no_messages, timeout=_REFUSAL_WAIT_S, metadata=self._metadata)
        except grpc.RpcError as error:
            if remedy := _REMEDIES_BY_REFUSAL.get(error.code()):
                return [f"{self._options.address} answers CleanUp with {error.code().name}; {remedy}"]
        finally:
            has_ended.set()
        return ()


def make_grpc_handler_factory(
    run_blocking: RunBlocking,
    *,
    resolve: Resolve = services.resolve_with_system_resolver,
    monotonic_s: Callable[[], float] = time.monotonic,
) -> Callable[[Mapping[str, object], str], GrpcHandler]:
    """Return the factory for `grpc` handlers. The factory raises `HandlerSettingsError` for invalid options."""

    def create_handler(options: Mapping[str, object], name: str) -> GrpcHandler:
        parsed = read_grpc_options(name, options)
        return GrpcHandler(
            name, parsed, run_blocking, resolve, clock_s=monotonic_s, store=_describe_store(name, parsed, options)
        )

    return create_handler


def _describe_store(name: str, parsed: GrpcOptions, given: Mapping[str, object]) -> Store:
    """Describe the service as a `Store`.

    The location includes the handler's name, because one service may serve several handlers, and tell them apart by
    name.
    """
    host, port = parsed.host_and_port
    options = serialize_store_options(
        metadata={key: value for key, value in parsed.metadata.items() if not find_secret(given, "metadata", key)},
        server_name=parsed.tls.server_name_override(host),
    )
    return Store("", f"{services.format_store_address(host, port)} as {name}", f"{GrpcHandler.scheme}:/{name}", options)


def _build_request(handler: str, path: str, call: CleanupCall) -> wire.CleanUpRequest:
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


def _parse_retry_delay_s(error: grpc.aio.AioRpcError) -> float | None:
    """Return the clamped retry delay from the error's `RetryInfo`, or None if there is no valid `RetryInfo`."""
    details = (error.trailing_metadata() or grpc.aio.Metadata()).get("grpc-status-details-bin")
    if not isinstance(details, bytes):
        return None
    retry = error_details_pb2.RetryInfo()
    try:
        found = any(each.Unpack(retry) for each in status_pb2.Status.FromString(details).details)
    except DecodeError:
        return None
    if not found:
        return None
    return services.clamp_retry_delay(retry.retry_delay.seconds + retry.retry_delay.nanos / 1e9)


def _response_to_result(answer: wire.CleanUpResponse, secrets: Sequence[str]) -> CleanupResult:
    detail = format_response_excerpt(answer.reason, secrets)
    again_in_s = services.clamp_retry_delay(answer.retry_after_ms / 1_000) if answer.retry_after_ms > 0 else None
    match answer.outcome:
        case wire.CLEAN_UP_OUTCOME_DONE:
            return CleanupResult.done()
        case wire.CLEAN_UP_OUTCOME_ALREADY_GONE:
            return CleanupResult.already_gone()
        case wire.CLEAN_UP_OUTCOME_ACCEPTED:
            return CleanupResult.accepted(
                f"the service has accepted the cleanup, but has not finished it{detail}", again_in_s=again_in_s
            )
        case wire.CLEAN_UP_OUTCOME_GOES_ON:
            return CleanupResult.goes_on(f"the service has removed a part of the target{detail}")
        case wire.CLEAN_UP_OUTCOME_FAILED_PERMANENTLY:
            return CleanupResult.failed(
                f"the service has refused the cleanup permanently{detail}", retryable=False, of_target=answer.of_target
            )
        case wire.CLEAN_UP_OUTCOME_RETRY_LATER:
            return CleanupResult.failed(
                f"the service asks for a later retry{detail}", again_in_s=again_in_s, of_target=answer.of_target
            )
        case unknown:
            return CleanupResult.failed(f"the service answered with the unknown outcome {unknown}{detail}")
