"""Idempotent requests: a request that is retried with the same `request_id` is applied only once (I6).

The request table stores the outcome of each request for `Bounds.request_age_ms_max`, and a retry gets that outcome. The
table never evicts a row early, because a retry would then be applied as a second operation. Instead, a full table
refuses new requests. It still accepts three kinds: comebacks, requests that a ticket exempts from limits, and
administrative requests, which have reserved rows.

An operation that was delayed for longer than `Bounds.request_age_ms_max` is refused. An operation that removes a
protection is refused sooner, once the clients' default timeout has passed (I1).
"""

from collections.abc import Callable
from typing import Any

import msgspec
import xxhash
from msgspec.structs import replace

from garbagetruck.base.durations import format_remaining
from garbagetruck.cluster.machine.leasing import acquiring, admissions, comebacks, sessions
from garbagetruck.cluster.machine.records import RequestKey, RequestRecord, forms
from garbagetruck.cluster.machine.records.operations import (
    AcquireLease,
    ApproveSurvey,
    CancelErasure,
    ClientOperation,
    DeleteNamespace,
    EndPlace,
    EraseResource,
    ForgetResource,
    Mutation,
    OpenSession,
    OperatorVerdict,
    OverruleRival,
    PlaceHold,
    RemoveHold,
    RenamePlace,
    ResumeCleanups,
    SetFleetBrake,
    SetNamespace,
    SettleCleanup,
    TrustTables,
)
from garbagetruck.cluster.machine.records.outcomes import Outcome, Reason, Refused
from garbagetruck.cluster.machine.state import State

_encode = msgspec.msgpack.Encoder().encode
_outcome_decoder: msgspec.msgpack.Decoder[Outcome] = msgspec.msgpack.Decoder(Outcome)

Repeatable = AcquireLease | OpenSession | Mutation
"""The operations that can have a `request_id`."""

EVICTIONS_PER_BATCH_MAX = 1_500
"""The maximum number of old rows that one batch evicts from the request table.

With the default configuration a batch adds fewer rows than this, so eviction keeps pace. Evicting this many rows takes
a few milliseconds.
"""
OPERATOR_REQUESTS_MAX = 10_000
"""The number of rows beyond `Bounds.requests_max` that are reserved for administrative requests (`Mutation`).

An operator must be able to pause cleanups even if clients have filled the request table.
"""

PROTECTION_REMOVING_OPERATIONS = (
    DeleteNamespace,
    ResumeCleanups,
    RemoveHold,
    ForgetResource,
    SettleCleanup,
    SetNamespace,
    SetFleetBrake,
    TrustTables,
    ApproveSurvey,
    OverruleRival,
    RenamePlace,
    EndPlace,
    EraseResource,
    CancelErasure,
)
"""The operations that can remove a protection against deletion, and so must not be applied after a long delay.

These operations allow a cleanup to run, abandon a cleanup, or disable a brake (`SetNamespace`, `SetFleetBrake`). A late
one is dangerous: an operator whose request timed out may since have paused cleanups, placed a hold or leased the name.
"""
PROTECTION_REMOVAL_AGE_MS_MAX = 5_000
"""The longest delay after which an operation that removes a protection against deletion is still applied.

The value equals the clients' default timeout.
"""

LEASE, SESSION, OUTCOME = "lease:", "session:", "outcome:"
"""The prefixes of a stored request result (`RequestRecord.subject`).

The prefix shows whether the rest of the string is a lease id, a session id or an encoded outcome.
"""


def apply_once(state: State, operation: Repeatable, apply: Callable[[State, Any], Outcome]) -> Outcome:
    """Apply an operation that has a request id, or return its first outcome if the operation is a retry.

    A refusal is not stored, so a refused request is evaluated again when it is retried.
    """
    if isinstance(operation, AcquireLease):
        caller = operation.holder or operation.session_id
        kind = LEASE
        created_id = operation.lease_id
    elif isinstance(operation, OpenSession):
        caller = operation.holder
        kind = SESSION
        created_id = operation.session_id
    else:
        caller = operation.actor
        kind = OUTCOME
        created_id = ""
    key = (operation.namespace, caller, operation.request_id)
    payload = payload_hash(operation)
    if not created_id and isinstance(operation, SettleCleanup) and state.features.all_verdicts:
        known = state.requests.get(key)
        # This operation has a long and a short encoding. During an upgrade, each attempt of a request may use either.
        if known is None or known.payload_hash != payload:
            payload = payload_hash(forms.to_short_verdict_form(operation))
    first = find_first_attempt(state, key, payload, kind)
    is_full = isinstance(first, Refused) and first.reason is Reason.REQUEST_TABLE_FULL
    if is_full and isinstance(operation, AcquireLease | OpenSession) and _may_bypass_limits(state, operation):
        first = None
    if first is not None:
        return first if isinstance(first, Refused) else _build_outcome_for_retry(state, operation, first)
    outcome = apply(state, operation)
    if type(outcome) is not Refused:
        store_result(state, key, payload, kind + (created_id or _encode(outcome).hex()))
    return outcome


def _build_outcome_for_retry(state: State, operation: Repeatable, first: RequestRecord) -> Outcome:
    """Return the outcome for a retried request, based on the stored record of its first attempt."""
    stored_result = first.subject.partition(":")[2]
    match operation:
        case AcquireLease():
            return acquiring.respond_to_retried_acquire(state, operation, stored_result, first.recorded_ms)
        case OpenSession():
            return sessions.respond_to_retried_open(state, operation, stored_result, first.recorded_ms)
        case _:
            return _outcome_decoder.decode(bytes.fromhex(stored_result))


def payload_hash(operation: Repeatable) -> int:
    """Return a hash of the request, by which a retry is recognised. Fields that may differ between retries are ignored.

    The field `caller` is ignored because not every node sends it. The field `renewed` is ignored unless the field
    `existing` or `later` is also set.
    """
    if isinstance(operation, AcquireLease):
        renewed = operation.renewed and (operation.existing or bool(operation.later))
        operation = replace(operation, entered_ms=0, lease_id="", renewed=renewed, caller=None)
        if operation.only_comeback or operation.lost_generation or operation.ticket_id or operation.is_drawn:
            operation = replace(operation, only_comeback=False, lost_generation=0, ticket_id="", is_drawn=False)
    elif isinstance(operation, OpenSession):
        operation = replace(
            operation, entered_ms=0, session_id="", caller=None, resumes=False, only_comeback=False, ticket_id=""
        )
    elif isinstance(operation, EraseResource):
        operation = EraseResource(0, operation.namespace, "", "", "", operation.reason, operation.thing, 0)
    elif isinstance(operation, CancelErasure):
        operation = replace(operation, entered_ms=0, resource="", erasure_id=0)
    elif isinstance(operation, PlaceHold | RemoveHold):
        operation = replace(operation, entered_ms=0, caller=None)
    else:
        operation = replace(operation, entered_ms=0)
    return xxhash.xxh3_64_intdigest(_encode(forms.operation_to_tagged_array(operation)))


def check_operation_age(state: State, operation: ClientOperation) -> Refused | None:
    """Return a refusal if the operation was delayed for too long, or else None.

    The longest allowed delay is the time for which the request table stores outcomes. For an operation that removes a
    protection against deletion, it is at most the clients' default timeout.
    """
    age_ms = state.clock_ms - operation.entered_ms
    age_ms_max = state.bounds.request_age_ms_max
    if age_ms > PROTECTION_REMOVAL_AGE_MS_MAX and state.features.delay_checks and _removes_protection(operation):
        age_ms_max = min(age_ms_max, PROTECTION_REMOVAL_AGE_MS_MAX)
    if age_ms <= age_ms_max:
        return None
    return Refused(
        Reason.REQUEST_TOO_OLD,
        f"the operation entered the cluster {format_remaining(age_ms)} ago;"
        f" the limit is {format_remaining(age_ms_max)}, so it was refused: send it again",
        retry_after_ms=0,
    )


def _removes_protection(operation: ClientOperation) -> bool:
    """Return True if the operation can remove a protection against deletion.

    As an exception, return False for an operator's request to retry a cleanup, if that request uses the short encoding
    in the log (`SettleCleanup.short`).
    """
    is_short_retry = (
        isinstance(operation, SettleCleanup) and operation.short and operation.verdict is OperatorVerdict.RETRY
    )
    return isinstance(operation, PROTECTION_REMOVING_OPERATIONS) and not is_short_retry


def find_first_outcome(state: State, operation: EraseResource | CancelErasure) -> Outcome | None:
    """Return the outcome that this request has had already, or None if it is new. This changes nothing."""
    record = state.requests.get((operation.namespace, operation.actor, operation.request_id))
    if record is None or record.payload_hash != payload_hash(operation) or not record.subject.startswith(OUTCOME):
        return None
    return _build_outcome_for_retry(state, operation, record)


def find_first_attempt(state: State, key: RequestKey, payload: int, kind: str) -> RequestRecord | Refused | None:
    """Return the stored record of the request's first attempt, or None if the request is new.

    Return a refusal if the request is new and the table is full, or if its id was already used for a different request.
    """
    record = state.requests.get(key)
    if record is None:
        reserved_rows = OPERATOR_REQUESTS_MAX if kind == OUTCOME else 0
        if len(state.requests) >= state.bounds.requests_max + reserved_rows:
            return Refused(
                Reason.REQUEST_TABLE_FULL,
                f"{state.bounds.requests_max} recent requests fill the cluster's table of request ids; "
                "try again when some have expired",
                retry_after_ms=1_000,
            )
        return None
    if record.payload_hash != payload or not record.subject.startswith(kind):
        return Refused(
            Reason.REQUEST_ID_REUSED,
            "request_id was used for another request within the last "
            f"{format_remaining(state.bounds.request_age_ms_max)}; generate a new id for each operation",
            "request_id",
        )
    return record


def store_result(state: State, key: RequestKey, payload: int, subject: str) -> None:
    """Store a request's result, so that a retry can return it.

    `subject` is the result, and begins with the prefix `LEASE`, `SESSION` or `OUTCOME`.
    """
    state.requests.put(key, RequestRecord(payload, state.clock_ms, subject))


def evict_requests(state: State) -> None:
    """Remove the oldest expired rows from the request table, at most `EVICTIONS_PER_BATCH_MAX` of them."""
    state.requests.evict(state.clock_ms - state.bounds.request_age_ms_max, EVICTIONS_PER_BATCH_MAX)


def _may_bypass_limits(state: State, operation: AcquireLease | OpenSession) -> bool:
    """Return True if the operation is exempt from quotas: it replaces a lost lease or session, or it has a ticket."""
    return comebacks.is_comeback(state, operation) or admissions.is_admitted_by_ticket(state, operation)
