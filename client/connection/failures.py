"""Converts gRPC errors and their `google.rpc` details to the client's exceptions, and classifies failures.

These functions never raise on malformed input. Details that cannot be parsed are ignored.
"""

import re
from contextlib import suppress
from itertools import product

from google.protobuf.message import DecodeError
from google.rpc import code_pb2, status_pb2
from google.rpc.error_details_pb2 import BadRequest, ErrorInfo, RetryInfo

from garbagetruck.base.forking import grpc
from garbagetruck.base.units import NS_PER_S
from garbagetruck.client import errors

DETAILS_KEY = "grpc-status-details-bin"
DOMAIN = "garbagetruck"
NEVER_CONNECTED = "failed to connect to all addresses"
"""The start of gRPC's error message for a request that was never sent.

If gRPC changes this text, the outcome of such requests is treated as unknown, which is safe.
"""
BROKEN_STREAM = re.compile("RST_STREAM|^Stream removed")
"""Matches gRPC's error message for a call that a proxy has reset, as nginx does when it loses the node."""
UNKNOWN_CALL = "check that the endpoint is a node of GarbageTruck, and upgrade it to this client's version"

OUT_OF_SERVICE = frozenset({"NOT_LEADER", "NO_LEADER", "NO_QUORUM", "DRAINING", "STARTING", "OUTCOME_UNKNOWN", ""})
"""The error reasons that mean that the node cannot serve requests, so a new connection to its address may help.

Error reasons that report overload are left out, because reconnecting would only add load.
"""

NO_ANSWER = (errors.Unavailable, errors.OutcomeUnknown, errors.DeadlineExceeded)
"""The exceptions of a call that did not get a definite result."""
TEMPORARY_REFUSALS = frozenset({"HANDLER_DISABLED", "OWNER_UNKNOWN", "RATE_LIMITED"})
"""The error reasons with which a working cluster refuses a request temporarily. The client raises `Unavailable`."""

_CODE_NAMES = {number: name for name, number in code_pb2.Code.items()}


def build_connection_error(address: str, failure: "grpc.aio.AioRpcError", *, uses_tls: bool) -> "grpc.aio.AioRpcError":
    """Build the error for a request that was not sent because connecting failed, with the cause and advice."""
    cause = (failure.details() or "").removeprefix(f"{NEVER_CONNECTED}; last error: ")
    advice = "is the cluster up?"
    if failure.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
        cause = "no answer in time"
    elif "Connection refused" in cause:
        cause = "connection refused"
    elif re.search("resolv|resolution|lookup", cause):
        cause = "the host name was not found"
        advice = "check its spelling"
    elif uses_tls:
        advice = "check that this is a TLS port, and check the CA, the host name and the client's certificate"
    else:
        advice = "is the cluster up, and is this its API port without TLS?"
    return build_not_sent_error(f"cannot connect to {address} ({cause}); {advice}")


def build_not_sent_error(message: str) -> "grpc.aio.AioRpcError":
    """Build a gRPC error for a request that certainly did not reach any node."""
    nothing = grpc.aio.Metadata()
    return grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, nothing, nothing, message, NEVER_CONNECTED)


def build_unanswered_error(message: str) -> "grpc.aio.AioRpcError":
    """Build a gRPC error for a request that got no usable response, and may have been applied."""
    nothing = grpc.aio.Metadata()
    return grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, nothing, nothing, message)


def effective_status_code(error: "grpc.aio.AioRpcError") -> "grpc.StatusCode":
    """Return the status code of a failed call, but UNAVAILABLE if the HTTP/2 stream was broken.

    gRPC reports a reset stream as INTERNAL, CANCELLED, RESOURCE_EXHAUSTED or PERMISSION_DENIED, although no node sent
    that status. A server that stops during a call also causes CANCELLED.
    """
    is_from_node = any(key == DETAILS_KEY for key, _ in error.trailing_metadata() or ())
    if is_from_node or error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
        return error.code()
    is_broken = error.code() is grpc.StatusCode.CANCELLED or BROKEN_STREAM.search(error.details() or "")
    return grpc.StatusCode.UNAVAILABLE if is_broken else error.code()


def is_retryable(failure: "grpc.aio.AioRpcError") -> bool:
    """Return True if the failed request may be retried with the same message."""
    return effective_status_code(failure) in {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED}


def is_being_erased(error: BaseException | None) -> bool:
    """Return True if a call was refused because its thing is marked for erasure, whatever the error's class."""
    return isinstance(error, errors.Refused) and "erasure" in error.metadata


def is_outage(error: errors.GarbageTruckError) -> bool:
    """Return True if the error means that a node is unreachable, or that the cluster has no working leader."""
    is_out_of_service = error.reason in OUT_OF_SERVICE or error.reason == "DEADLINE_NOT_SEALED"
    return isinstance(error, NO_ANSWER) and is_out_of_service


def is_outage_or_overload(error: errors.GarbageTruckError) -> bool:
    """Return True if the cluster neither accepted nor refused the request, because of an outage or overload."""
    return isinstance(error, NO_ANSWER) and error.reason not in TEMPORARY_REFUSALS


def error_from_rpc(error: "grpc.aio.AioRpcError") -> errors.GarbageTruckError:
    """Convert the error of a failed gRPC call to the client's exception."""
    code = int(effective_status_code(error).value[0])
    status = status_pb2.Status(code=code, message=error.details() or error.code().name)
    if code == code_pb2.UNIMPLEMENTED:
        status.message += f" ({UNKNOWN_CALL})"
    # A call that failed locally has no trailing metadata, and gRPC's types allow both text and binary values.
    for key, value in error.trailing_metadata() or ():
        if key == DETAILS_KEY and isinstance(value, bytes):
            with suppress(DecodeError):
                status = status_pb2.Status.FromString(value)
    return error_from_status(status)


def error_from_status(status: status_pb2.Status) -> errors.GarbageTruckError:
    """Convert the status of a failed call or batch item to the client's exception."""
    info = ErrorInfo()
    retry = RetryInfo()
    bad_request = BadRequest()
    for detail, message in product(status.details, (info, retry, bad_request)):
        with suppress(DecodeError):
            detail.Unpack(message)  # This does nothing if the detail has another type.
    reason = info.reason if info.domain == DOMAIN else ""
    code_name = _CODE_NAMES.get(status.code, "UNKNOWN")
    kind = errors.BY_REASON.get(reason) or errors.BY_CODE.get(code_name, errors.OutcomeUnknown)
    if kind is errors.PermissionDenied and info.metadata.get("leased") == "elsewhere":
        kind = errors.LeasedByOtherTenant
    retry_after_s = None
    if retry.HasField("retry_delay"):
        retry_after_s = retry.retry_delay.seconds + retry.retry_delay.nanos / NS_PER_S
    error = kind(
        status.message or code_name,
        metadata=dict(info.metadata),
        retry_after_s=retry_after_s,
        violations=tuple(
            errors.FieldViolation(violation.field, violation.description) for violation in bad_request.field_violations
        ),
    )
    # Overwrite the exception's default reason even with "", which shows that the status came from a proxy or gRPC.
    error.reason = reason
    return error


def may_have_been_applied(failure: BaseException) -> bool:
    """Return True if the server may have applied the request despite this failure."""
    if not isinstance(failure, grpc.aio.AioRpcError):
        return True
    error = error_from_rpc(failure)
    if isinstance(error, errors.OutcomeUnknown) or failure.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
        return True
    # An error without a reason comes from the transport, which may have failed after it delivered the request.
    return isinstance(error, errors.Unavailable) and not error.reason and not was_never_sent(failure)


def was_never_sent(error: "grpc.aio.AioRpcError") -> bool:
    """Return True if the request certainly did not reach any server."""
    if error.debug_error_string() == NEVER_CONNECTED:  # `build_not_sent_error` sets this marker.
        return True
    return error.code() is grpc.StatusCode.UNAVAILABLE and (error.details() or "").startswith(NEVER_CONNECTED)
