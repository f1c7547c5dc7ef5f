"""Converts every refusal and error to a gRPC status. This is station 9 on a write's path (see ARCHITECTURE.md).

The tables map each failure to a gRPC code and a published reason (`garbagetruck.v1.ErrorReason`). `CallError` packs
these and the error's details into `google.rpc` messages. A test compares the tables with the enum, and the manual's
list of errors is generated from both.

Invariants:
- The error for a refused operation gives the reason, and the operation has changed nothing. The one exception is a
  keep that is answered with `places.root_conflict_refusal`: that keep is still recorded.
- An unknown outcome is reported as unknown. Its code is UNAVAILABLE, which clients retry, only if a retry is safe.
- Every UNAVAILABLE error includes a retry delay.
- The details stay well below gRPC's limit for metadata (8 KiB), however long the names are.
"""

from collections.abc import Mapping
from typing import NamedTuple

from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import Message
from google.rpc import error_details_pb2, status_pb2
from grpc import StatusCode

from garbagetruck.base.printing import truncate_message, without_tickets
from garbagetruck.cluster.errors import (
    Draining,
    FeatureNotEnabled,
    MemberUnreachable,
    MemoryLow,
    NoLeader,
    NoQuorum,
    NotLeader,
    NotSealed,
    OperatingError,
    OutcomeUnknown,
    Overloaded,
    SnapshotNotTaken,
    Starting,
    StorageAbsent,
    StorageAway,
    StorageLow,
    StorageRefused,
    TransferFailed,
)
from garbagetruck.cluster.machine.records.outcomes import NO_RETRY, Reason, Refused

DOMAIN = "garbagetruck"
"""`ErrorInfo.domain` of every error of this API."""
LEADER_METADATA = "garbagetruck-leader"
"""The key of the trailing metadata with the leader's API address. A follower sends it if it knows the leader."""
DETAILS_METADATA = "grpc-status-details-bin"
TEXT_BYTES_MAX = 512
"""The longest message, description or metadata value in an error. Longer text is truncated."""
HANDLER_RETRY_MS = 1_000
"""The retry delay for a request whose handler is disabled on this node. Clients may try another node sooner."""

TYPE_URL_PREFIX = "type.googleapis.com/"


class ErrorCode(NamedTuple):
    """The gRPC status code and the published reason of one kind of failure."""

    code: StatusCode
    reason: str
    """The value of `ErrorInfo.reason`: the name of an `ErrorReason` without its prefix."""


INTERNAL = ErrorCode(StatusCode.INTERNAL, "INTERNAL")
"""The code for refused internal operations, and for collisions of random ids.

Clients see it only if there is a bug.
"""

REFUSALS: Mapping[Reason, ErrorCode] = frozendict(
    {
        Reason.INVALID_ARGUMENT: ErrorCode(StatusCode.INVALID_ARGUMENT, "INVALID_ARGUMENT"),
        Reason.STALE_EPOCH: ErrorCode(StatusCode.UNAVAILABLE, "NOT_LEADER"),
        Reason.CLUSTER_EXISTS: INTERNAL,
        Reason.MEMBER_UNKNOWN: ErrorCode(StatusCode.NOT_FOUND, "MEMBER_NOT_FOUND"),
        Reason.MEMBER_EXISTS: ErrorCode(StatusCode.ALREADY_EXISTS, "MEMBER_EXISTS"),
        Reason.MEMBERSHIP_CHANGE_PENDING: ErrorCode(StatusCode.FAILED_PRECONDITION, "MEMBERSHIP_CHANGE_PENDING"),
        Reason.LAST_VOTER: ErrorCode(StatusCode.FAILED_PRECONDITION, "LAST_VOTER"),
        Reason.NAMESPACE_NOT_FOUND: ErrorCode(StatusCode.NOT_FOUND, "NAMESPACE_NOT_FOUND"),
        Reason.NAMESPACE_CHANGED: ErrorCode(StatusCode.FAILED_PRECONDITION, "NAMESPACE_CHANGED"),
        Reason.LEASE_NOT_FOUND: ErrorCode(StatusCode.NOT_FOUND, "LEASE_NOT_FOUND"),
        Reason.LEASE_ENDED: ErrorCode(StatusCode.FAILED_PRECONDITION, "LEASE_ENDED"),
        Reason.LEASE_ID_TAKEN: INTERNAL,
        Reason.SESSION_NOT_FOUND: ErrorCode(StatusCode.NOT_FOUND, "SESSION_NOT_FOUND"),
        Reason.SESSION_ENDED: ErrorCode(StatusCode.FAILED_PRECONDITION, "SESSION_ENDED"),
        Reason.SESSION_ID_TAKEN: INTERNAL,
        Reason.SESSION_NOT_SILENT: ErrorCode(StatusCode.FAILED_PRECONDITION, "SESSION_NOT_SILENT"),
        Reason.HOLDER_MISMATCH: ErrorCode(StatusCode.FAILED_PRECONDITION, "HOLDER_MISMATCH"),
        Reason.RESOURCE_NOT_FOUND: ErrorCode(StatusCode.NOT_FOUND, "RESOURCE_NOT_FOUND"),
        Reason.RESOURCE_IN_USE: ErrorCode(StatusCode.FAILED_PRECONDITION, "RESOURCE_IN_USE"),
        Reason.RESOURCE_CHANGED: ErrorCode(StatusCode.FAILED_PRECONDITION, "RESOURCE_CHANGED"),
        Reason.RESOURCE_BEING_CLEANED: ErrorCode(StatusCode.FAILED_PRECONDITION, "RESOURCE_BEING_CLEANED"),
        Reason.RESOURCE_HAS_OTHER_HOLDERS: ErrorCode(StatusCode.FAILED_PRECONDITION, "RESOURCE_HAS_OTHER_HOLDERS"),
        Reason.CLEANUP_CONFLICT: ErrorCode(StatusCode.FAILED_PRECONDITION, "CLEANUP_CONFLICT"),
        Reason.TARGET_IN_USE: ErrorCode(StatusCode.FAILED_PRECONDITION, "TARGET_IN_USE"),
        Reason.TARGET_OVERLAPS: ErrorCode(StatusCode.FAILED_PRECONDITION, "TARGET_OVERLAPS"),
        Reason.HOLD_CONFLICT: ErrorCode(StatusCode.FAILED_PRECONDITION, "HOLD_CONFLICT"),
        Reason.STORES_DIFFER: ErrorCode(StatusCode.FAILED_PRECONDITION, "STORES_DIFFER"),
        Reason.HOLD_NOT_FOUND: ErrorCode(StatusCode.NOT_FOUND, "HOLD_NOT_FOUND"),
        Reason.NOT_DEAD_LETTER: ErrorCode(StatusCode.FAILED_PRECONDITION, "NOT_DEAD_LETTER"),
        Reason.NOT_PAUSED: ErrorCode(StatusCode.FAILED_PRECONDITION, "NOT_PAUSED"),
        Reason.CLAIM_NOT_CURRENT: INTERNAL,
        Reason.CLEANUP_NOT_DUE: INTERNAL,
        Reason.CLEANUPS_PAUSED: INTERNAL,
        Reason.SWEEP_BEHIND: INTERNAL,
        Reason.QUOTA_EXCEEDED: ErrorCode(StatusCode.RESOURCE_EXHAUSTED, "QUOTA_EXCEEDED"),
        Reason.REQUEST_ID_REUSED: ErrorCode(StatusCode.INVALID_ARGUMENT, "REQUEST_ID_REUSED"),
        Reason.REQUEST_TABLE_FULL: ErrorCode(StatusCode.UNAVAILABLE, "REQUEST_TABLE_FULL"),
        Reason.REQUEST_TOO_OLD: ErrorCode(StatusCode.FAILED_PRECONDITION, "REQUEST_TOO_OLD"),
        Reason.FEATURE_NOT_ENABLED: ErrorCode(StatusCode.FAILED_PRECONDITION, "FEATURE_NOT_ENABLED"),
        Reason.PERMISSION_DENIED: ErrorCode(StatusCode.PERMISSION_DENIED, "PERMISSION_DENIED"),
        Reason.NOT_IN_GRACE: ErrorCode(StatusCode.FAILED_PRECONDITION, "NOT_IN_GRACE"),
        Reason.NAMESPACE_NOT_EMPTY: ErrorCode(StatusCode.FAILED_PRECONDITION, "NAMESPACE_NOT_EMPTY"),
        Reason.KEPT_BY_OTHERS: ErrorCode(StatusCode.FAILED_PRECONDITION, "KEPT_BY_OTHERS"),
        Reason.OVERLOADED: ErrorCode(StatusCode.UNAVAILABLE, "OVERLOADED"),
        Reason.DIGEST_NOT_NOTED: INTERNAL,
    }
)

OPERATING_ERRORS: Mapping[type[OperatingError], ErrorCode] = frozendict(
    {
        OperatingError: INTERNAL,
        NoLeader: ErrorCode(StatusCode.UNAVAILABLE, "NO_LEADER"),
        NoQuorum: ErrorCode(StatusCode.UNAVAILABLE, "NO_QUORUM"),
        Starting: ErrorCode(StatusCode.UNAVAILABLE, "STARTING"),
        NotLeader: ErrorCode(StatusCode.UNAVAILABLE, "NOT_LEADER"),
        Overloaded: ErrorCode(StatusCode.UNAVAILABLE, "OVERLOADED"),
        StorageLow: ErrorCode(StatusCode.RESOURCE_EXHAUSTED, "STORAGE_LOW"),
        MemoryLow: ErrorCode(StatusCode.RESOURCE_EXHAUSTED, "MEMORY_LOW"),
        FeatureNotEnabled: ErrorCode(StatusCode.FAILED_PRECONDITION, "FEATURE_NOT_ENABLED"),
        Draining: ErrorCode(StatusCode.UNAVAILABLE, "DRAINING"),
        NotSealed: ErrorCode(StatusCode.UNAVAILABLE, "DEADLINE_NOT_SEALED"),
        TransferFailed: ErrorCode(StatusCode.FAILED_PRECONDITION, "TRANSFER_FAILED"),
        StorageAbsent: ErrorCode(StatusCode.FAILED_PRECONDITION, "STORAGE_ABSENT"),
        StorageAway: ErrorCode(StatusCode.UNAVAILABLE, "STORAGE_AWAY"),
        StorageRefused: ErrorCode(StatusCode.FAILED_PRECONDITION, "STORAGE_REFUSED"),
        SnapshotNotTaken: ErrorCode(StatusCode.UNAVAILABLE, "SNAPSHOT_NOT_TAKEN"),
        MemberUnreachable: ErrorCode(StatusCode.UNAVAILABLE, "MEMBER_UNREACHABLE"),
        OutcomeUnknown: ErrorCode(StatusCode.UNKNOWN, "OUTCOME_UNKNOWN"),
    }
)

OUTCOME_UNKNOWN_REPEATABLE = ErrorCode(StatusCode.UNAVAILABLE, "OUTCOME_UNKNOWN")
"""The code for `OutcomeUnknown` if the call is safe to retry, because it has a `request_id` or is idempotent."""

API_ERRORS: Mapping[str, StatusCode] = frozendict(
    {
        "INVALID_ARGUMENT": StatusCode.INVALID_ARGUMENT,
        "UNKNOWN_HANDLER": StatusCode.INVALID_ARGUMENT,
        "HANDLER_DISABLED": StatusCode.UNAVAILABLE,
        "GONE": StatusCode.NOT_FOUND,
        "HOST_IN_USE": StatusCode.FAILED_PRECONDITION,
        "CLEANUP_NOT_FOUND": StatusCode.NOT_FOUND,
        "LEASE_NOT_FOUND": StatusCode.NOT_FOUND,
        "MEMBER_NOT_FOUND": StatusCode.NOT_FOUND,
        "NAMESPACE_NOT_FOUND": StatusCode.NOT_FOUND,
        "TICKET_LOST": StatusCode.FAILED_PRECONDITION,
        "LOOKUP_NEEDED": StatusCode.FAILED_PRECONDITION,
        "OWNER_UNKNOWN": StatusCode.UNAVAILABLE,
        "QUORUM_AT_RISK": StatusCode.FAILED_PRECONDITION,
        "RESOURCE_NOT_FOUND": StatusCode.NOT_FOUND,
        "SESSION_NOT_FOUND": StatusCode.NOT_FOUND,
        "SNAPSHOT_NOT_FOUND": StatusCode.NOT_FOUND,
        "EVENT_INDEX_TOO_OLD": StatusCode.OUT_OF_RANGE,
        "FEATURE_NOT_BUILT": StatusCode.UNIMPLEMENTED,
        "UNAUTHENTICATED": StatusCode.UNAUTHENTICATED,
        "PERMISSION_DENIED": StatusCode.PERMISSION_DENIED,
        "RATE_LIMITED": StatusCode.UNAVAILABLE,
        "INTERNAL": StatusCode.INTERNAL,
    }
)
"""The gRPC code of each error that the API layer detects itself, without the state machine, by reason."""

REASONS_WITH_INCARNATION = frozenset(
    {"LEASE_NOT_FOUND", "LEASE_ENDED", "SESSION_NOT_FOUND", "SESSION_ENDED", "NAMESPACE_NOT_FOUND"}
)
"""The error reasons for which the error includes the cluster's id and incarnation.

A client needs both to interpret the error. The same error means something else if it comes from a restored cluster, or
from the wrong cluster.
"""


class CallError(Exception):
    """The failure of a call, or of one item of a batch call, as the client sees it."""

    def __init__(
        self,
        answer: ErrorCode,
        message: str,
        *,
        field: str = "",
        retry_after_ms: int = NO_RETRY,
        metadata: tuple[tuple[str, str], ...] = (),
    ) -> None:
        """Create the error. Any tickets in the message are redacted.

        `field` names the request field that is at fault. `retry_after_ms` is `NO_RETRY` if no retry delay is known.
        """
        self.message = without_tickets(message)
        super().__init__(self.message)
        self.answer = answer
        self.field = field
        self.retry_after_ms = retry_after_ms
        self.metadata = metadata

    def add_incarnation(self, cluster_id: str, incarnation: int) -> None:
        """Add the cluster's id and incarnation to the metadata, if the reason is in `REASONS_WITH_INCARNATION`."""
        if self.answer.reason in REASONS_WITH_INCARNATION:
            self.metadata = (*self.metadata, ("cluster_id", cluster_id), ("incarnation", str(incarnation)))

    def status(self) -> status_pb2.Status:
        """Return the error as a `google.rpc.Status` with its details."""
        code, reason = self.answer
        status = status_pb2.Status(code=code.value[0], message=_truncate(self.message))
        metadata = {key: _truncate(value) for key, value in self.metadata if value or key != "advice"}
        _attach_detail(status, error_details_pb2.ErrorInfo(reason=reason, domain=DOMAIN, metadata=metadata))
        if self.retry_after_ms != NO_RETRY:
            delay = Duration()
            delay.FromMilliseconds(max(0, self.retry_after_ms))
            _attach_detail(status, error_details_pb2.RetryInfo(retry_delay=delay))
        if self.field or code is StatusCode.INVALID_ARGUMENT:
            bad = error_details_pb2.BadRequest()
            bad.field_violations.add(field=_truncate(self.field), description=status.message)
            _attach_detail(status, bad)
        return status

    def leader(self) -> str:
        """Return the leader's API address from the error's metadata, or "" if it has none."""
        return next((value for key, value in self.metadata if key == "leader"), "")


def trailing_metadata(status: status_pb2.Status, leader: str) -> tuple[tuple[str, str | bytes], ...]:
    """Return the trailing metadata of a failed call: the error's details, and the leader's address if it is known."""
    details: tuple[str, str | bytes] = (DETAILS_METADATA, status.SerializeToString())
    return (details, (LEADER_METADATA, leader)) if leader else (details,)


def from_refusal(refused: Refused) -> CallError:
    """Convert a refusal by the state machine to a `CallError`."""
    return CallError(
        REFUSALS[refused.reason],
        refused.message,
        field=refused.field,
        retry_after_ms=refused.retry_after_ms,
        metadata=refused.metadata,
    )


def from_operating_error(error: OperatingError, *, repeatable: bool = False) -> CallError:
    """Convert an `OperatingError` to a `CallError`. `repeatable` is True if the call is safe to retry."""
    answer = next(OPERATING_ERRORS[kind] for kind in type(error).__mro__ if kind in OPERATING_ERRORS)
    if repeatable and isinstance(error, OutcomeUnknown):
        answer = OUTCOME_UNKNOWN_REPEATABLE
    retry_after_ms = error.retry_after_ms if answer.code is StatusCode.UNAVAILABLE else NO_RETRY
    metadata = tuple((key, value) for key, value in (("leader", error.leader), ("advice", error.advice)) if value)
    return CallError(answer, str(error), retry_after_ms=retry_after_ms, metadata=metadata)


def from_reason(
    reason: str, message: str, *, field: str = "", retry_after_ms: int = NO_RETRY, **metadata: str
) -> CallError:
    """Return a `CallError` for a failure that the API layer detected itself. `reason` is a key of `API_ERRORS`."""
    answer = ErrorCode(API_ERRORS[reason], reason)
    return CallError(answer, message, field=field, retry_after_ms=retry_after_ms, metadata=tuple(metadata.items()))


def invalid(field: str, problem: str) -> CallError:
    """Return an INVALID_ARGUMENT error for a request field that is malformed or out of bounds.

    `problem` describes what is wrong, and what is allowed. `field` is empty only if no single field is at fault.
    """
    return from_reason("INVALID_ARGUMENT", f"{field}: {problem}" if field else problem, field=field)


def require_range(field: str, value: int, most: int, remark: str = "") -> None:
    """Raise INVALID_ARGUMENT unless `0 <= value <= most`. `remark` is appended to the error's message."""
    if not 0 <= value <= most:
        message = f"{field}: is {value}; it must be from 0 to {most}{remark}"
        raise from_reason("INVALID_ARGUMENT", message, field=field, value=str(value), minimum="0", maximum=str(most))


def unknown_handler(handler: str, known: tuple[str, ...], field: str = "cleanup.handler") -> CallError:
    """Return the error for a request that names a handler which is not registered on this node."""
    message = f"{field}: no handler {handler!r} is registered; there are: {', '.join(known) or 'none'}"
    return from_reason("UNKNOWN_HANDLER", message, field=field, handler=handler)


def handler_disabled(handler: str, reason: str) -> CallError:
    """Return the retryable error for a cleanup whose target cannot be derived, because its handler is disabled here."""
    message = f"the handler {handler!r} is disabled on this node: {reason}"
    return from_reason("HANDLER_DISABLED", message, retry_after_ms=HANDLER_RETRY_MS, handler=handler)


def invalid_parameters(parameter: str, problem: str, remedy: str) -> CallError:
    """Return the error for cleanup parameters that the handler rejects.

    `parameter` is the key that is at fault, or "" if no single key is.
    """
    field = f"cleanup.parameters[{parameter}]" if parameter else "cleanup.parameters"
    return invalid(field, f"{problem}; {remedy}" if remedy else problem)


def _attach_detail(status: status_pb2.Status, detail: Message) -> None:
    status.details.add(type_url=TYPE_URL_PREFIX + detail.DESCRIPTOR.full_name, value=detail.SerializeToString())


def _truncate(text: str) -> str:
    """Truncate the text to at most `TEXT_BYTES_MAX` bytes of UTF-8, without splitting a character or a command."""
    if len(text) * 4 <= TEXT_BYTES_MAX:
        return text
    raw = text.encode("utf-8", "replace")
    if len(raw) <= TEXT_BYTES_MAX:
        return raw.decode("utf-8")
    fitting = raw[: TEXT_BYTES_MAX - 3].decode("utf-8", "ignore")
    return truncate_message(raw.decode("utf-8"), len(fitting)).removesuffix("…") + "…"
