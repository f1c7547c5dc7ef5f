"""Turns a gRPC status and its `google.rpc` details into one of the client's exceptions.

No input makes these functions raise: unreadable details are ignored.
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
"""How gRPC's message begins when a call was never sent. If gRPC changes it, such outcomes count as unknown."""
BROKEN_STREAM = re.compile("RST_STREAM|^Stream removed")
"""How gRPC's message reads when a proxy reset the call, as nginx does when it loses the node."""

OUT_OF_SERVICE = frozenset({"NOT_LEADER", "NO_LEADER", "NO_QUORUM", "DRAINING", "STARTING", "OUTCOME_UNKNOWN", ""})
"""Reasons for which a new connection to the same address may help. To a busy cluster it would only add load."""

NO_ANSWER = (errors.Unavailable, errors.OutcomeUnknown, errors.DeadlineExceeded)
RETRIED_REFUSALS = frozenset({"HANDLER_DISABLED", "OWNER_UNKNOWN", "RATE_LIMITED"})
"""Reasons with which a working cluster says no. They come as `Unavailable`, because they may pass."""

_CODE_NAMES = {number: name for name, number in code_pb2.Code.items()}


def not_connected(address: str, failure: "grpc.aio.AioRpcError", *, uses_tls: bool) -> "grpc.aio.AioRpcError":
    """The error for a request that was not sent, because no connection could be made."""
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
        advice = "check that this is a TLS port, its authority and host name, and the client's certificate"
    else:
        advice = "is the cluster up, and is this its API port without TLS?"
    return not_sent(f"cannot connect to {address} ({cause}); {advice}")


def not_sent(message: str) -> "grpc.aio.AioRpcError":
    """The error for a request that certainly reached no node."""
    nothing = grpc.aio.Metadata()
    return grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, nothing, nothing, message, NEVER_CONNECTED)


def code_of(error: "grpc.aio.AioRpcError") -> "grpc.StatusCode":
    """The call's status, but UNAVAILABLE for a broken stream.

    gRPC reports a reset as INTERNAL, CANCELLED, RESOURCE_EXHAUSTED or PERMISSION_DENIED, although no node said that.
    CANCELLED is also what a server that stops during a call leaves behind.
    """
    is_from_node = any(key == DETAILS_KEY for key, _ in error.trailing_metadata() or ())
    if is_from_node or error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
        return error.code()
    is_broken = error.code() is grpc.StatusCode.CANCELLED or BROKEN_STREAM.search(error.details() or "")
    return grpc.StatusCode.UNAVAILABLE if is_broken else error.code()


def is_repeatable(failure: "grpc.aio.AioRpcError") -> bool:
    """Whether the same message may be sent again."""
    return code_of(failure) in {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED}


def is_outage(error: errors.GarbageTruckError) -> bool:
    """Whether the error says that a node is unreachable, or that no leader decides."""
    is_out_of_service = error.reason in OUT_OF_SERVICE or error.reason == "DEADLINE_NOT_SEALED"
    return isinstance(error, NO_ANSWER) and is_out_of_service


def is_unanswered(error: errors.GarbageTruckError) -> bool:
    """Whether the cluster has said neither yes nor no, because of an outage or because it is overloaded."""
    return isinstance(error, NO_ANSWER) and error.reason not in RETRIED_REFUSALS


def error_of_call(error: "grpc.aio.AioRpcError") -> errors.GarbageTruckError:
    """The exception for a call that ended with an error status."""
    code = int(code_of(error).value[0])
    status = status_pb2.Status(code=code, message=error.details() or error.code().name)
    # gRPC types the trailing metadata of a failed call loosely; a call that failed locally has none.
    for key, value in error.trailing_metadata() or ():
        if key == DETAILS_KEY and isinstance(value, bytes):
            with suppress(DecodeError):
                status = status_pb2.Status.FromString(value)
    return error_of_status(status)


def error_of_status(status: status_pb2.Status) -> errors.GarbageTruckError:
    """The exception for a status, as a call or one item of a batch has it."""
    info = ErrorInfo()
    retry = RetryInfo()
    bad_request = BadRequest()
    for detail, message in product(status.details, (info, retry, bad_request)):
        with suppress(DecodeError):
            detail.Unpack(message)  # only if it has that type
    reason = info.reason if info.domain == DOMAIN else ""
    code_name = _CODE_NAMES.get(status.code, "UNKNOWN")
    kind = errors.BY_REASON.get(reason) or errors.BY_CODE.get(code_name, errors.OutcomeUnknown)
    if kind is errors.PermissionDenied and info.metadata.get("leased") == "elsewhere":
        kind = errors.LeasedByOtherTenant
    delay = retry.retry_delay
    error = kind(
        status.message or code_name,
        metadata=dict(info.metadata),
        retry_after_s=delay.seconds + delay.nanos / NS_PER_S if retry.HasField("retry_delay") else None,
        violations=tuple(
            errors.FieldViolation(violation.field, violation.description) for violation in bad_request.field_violations
        ),
    )
    error.reason = reason  # not that of its class: an empty one shows that the status is a proxy's or gRPC's own
    return error


def may_have_effect(failure: BaseException) -> bool:
    """Whether the server may have applied a call that ended with this failure."""
    if not isinstance(failure, grpc.aio.AioRpcError):
        return True
    error = error_of_call(failure)
    if isinstance(error, errors.OutcomeUnknown) or failure.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
        return True
    # An error without a reason comes from the transport, which may have failed after it delivered the request.
    return isinstance(error, errors.Unavailable) and not error.reason and not never_sent(failure)


def never_sent(error: "grpc.aio.AioRpcError") -> bool:
    """Whether the call certainly did not reach any server."""
    if error.debug_error_string() == NEVER_CONNECTED:  # see `not_sent`
        return True
    return error.code() is grpc.StatusCode.UNAVAILABLE and (error.details() or "").startswith(NEVER_CONNECTED)
