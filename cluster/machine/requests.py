"""The request table: a request repeated with its `request_id` is one operation and gets the first answer (I6).

Entries are kept for `Bounds.request_age_ms_max`. A full table refuses all but comebacks. It never evicts early, since
that would turn a retry into a second operation. An operation that was delayed for longer than that is refused. One that
removes a protection is refused as soon as its caller has stopped waiting (I1).
"""

from collections.abc import Callable
from typing import Any

import msgspec
import xxhash
from msgspec.structs import replace

from garbagetruck.base.durations import format_remaining
from garbagetruck.cluster.machine import comebacks, forms, leases
from garbagetruck.cluster.machine.model import RequestKey, RequestRecord
from garbagetruck.cluster.machine.operations import (
    AcquireLease,
    ClientOperation,
    DeleteNamespace,
    ForgetResource,
    Mutation,
    OpenSession,
    OperatorVerdict,
    PlaceHold,
    RemoveHold,
    ResumeCleanups,
    SetFleetBrake,
    SetNamespace,
    SettleCleanup,
)
from garbagetruck.cluster.machine.outcomes import Outcome, Reason, Refused
from garbagetruck.cluster.machine.state import State

_encode = msgspec.msgpack.Encoder().encode
_outcome_decoder: msgspec.msgpack.Decoder[Outcome] = msgspec.msgpack.Decoder(Outcome)

Repeatable = AcquireLease | OpenSession | Mutation

EVICTIONS_PER_BATCH_MAX = 1_500
"""More than a batch adds with the default configuration, so eviction keeps pace. It takes a few milliseconds."""
OPERATOR_REQUESTS_MAX = 10_000
"""Room past `Bounds.requests_max` for operators alone: clients that fill the table must not keep one from pausing."""

UNGUARDING = (
    DeleteNamespace,
    ResumeCleanups,
    RemoveHold,
    ForgetResource,
    SettleCleanup,
    SetNamespace,
    SetFleetBrake,
)
"""Operations that let something be cleaned, or give it up; the last two may switch a brake off. An operator who got no
answer may have paused, held or leased the name since.
"""
UNGUARDING_AGE_MS_MAX = 5_000
"""How long clients wait for an answer by default."""

LEASE, SESSION, OUTCOME = "lease:", "session:", "outcome:"
"""The prefixes of `RequestRecord.subject`."""


def once(state: State, operation: Repeatable, apply: Callable[[State, Any], Outcome]) -> Outcome:
    """Apply an operation that has a request id, or repeat its first answer. A refusal is not remembered."""
    if isinstance(operation, AcquireLease):
        caller = operation.holder or operation.session_id
        kind = LEASE
        made = operation.lease_id
    elif isinstance(operation, OpenSession):
        caller = operation.holder
        kind = SESSION
        made = operation.session_id
    else:
        caller = operation.actor
        kind = OUTCOME
        made = ""
    key = (operation.namespace, caller, operation.request_id)
    payload = payload_hash(operation)
    if not made and isinstance(operation, SettleCleanup) and state.features.all_verdicts:
        known = state.requests.get(key)
        if known is None or known.payload_hash != payload:  # during an upgrade, attempts may come in either form
            payload = payload_hash(forms.shortened(operation))
    first = recall(state, key, payload, kind)
    is_full = isinstance(first, Refused) and first.reason is Reason.REQUEST_TABLE_FULL
    if is_full and isinstance(operation, AcquireLease | OpenSession) and comebacks.passes_limits(state, operation):
        first = None
    if first is not None:
        return first if isinstance(first, Refused) else _first_answer(state, operation, first)
    outcome = apply(state, operation)
    if type(outcome) is not Refused:
        remember(state, key, payload, kind + (made or _encode(outcome).hex()))
    return outcome


def _first_answer(state: State, operation: Repeatable, first: RequestRecord) -> Outcome:
    made = first.subject.partition(":")[2]
    match operation:
        case AcquireLease():
            return leases.repeat_acquire(state, operation, made, first.recorded_ms)
        case OpenSession():
            return leases.repeat_open(state, operation, made, first.recorded_ms)
        case _:
            return _outcome_decoder.decode(bytes.fromhex(made))


def payload_hash(operation: Repeatable) -> int:
    """Hash the request without the fields that may differ between its attempts.

    `caller` is such a field, because not every node sends it. So is `renewed`, unless it comes with another option.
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
    elif isinstance(operation, PlaceHold | RemoveHold):
        operation = replace(operation, entered_ms=0, caller=None)
    else:
        operation = replace(operation, entered_ms=0)
    return xxhash.xxh3_64_intdigest(_encode(forms.write(operation)))


def too_old(state: State, operation: ClientOperation) -> Refused | None:
    """Refuse an operation that was delayed for longer than answers are kept, or than its caller waited."""
    age_ms = state.clock_ms - operation.entered_ms
    age_ms_max = state.bounds.request_age_ms_max
    if age_ms > UNGUARDING_AGE_MS_MAX and state.features.delay_checks and _unguards(operation):
        age_ms_max = min(age_ms_max, UNGUARDING_AGE_MS_MAX)
    if age_ms <= age_ms_max:
        return None
    return Refused(
        Reason.REQUEST_TOO_OLD,
        f"the operation entered the cluster {format_remaining(age_ms)} ago; after {format_remaining(age_ms_max)} it is "
        "refused: send it again",
        retry_after_ms=0,
    )


def _unguards(operation: ClientOperation) -> bool:
    is_short_retry = (
        isinstance(operation, SettleCleanup) and operation.short and operation.verdict is OperatorVerdict.RETRY
    )
    return isinstance(operation, UNGUARDING) and not is_short_retry


def recall(state: State, key: RequestKey, payload: int, kind: str) -> RequestRecord | Refused | None:
    """The record of the first attempt, None when this is the first, or a refusal."""
    record = state.requests.get(key)
    if record is None:
        if len(state.requests) >= state.bounds.requests_max + (OPERATOR_REQUESTS_MAX if kind == OUTCOME else 0):
            return Refused(
                Reason.REQUEST_TABLE_FULL,
                f"{state.bounds.requests_max} recent requests are being remembered; try again when some have aged out",
                retry_after_ms=1_000,
            )
        return None
    if record.payload_hash != payload or not record.subject.startswith(kind):
        return Refused(
            Reason.REQUEST_ID_REUSED,
            "request_id was used for another request within the last "
            f"{format_remaining(state.bounds.request_age_ms_max)}; draw a new one for each operation",
            "request_id",
        )
    return record


def remember(state: State, key: RequestKey, payload: int, subject: str) -> None:
    """`subject` begins with its kind."""
    state.requests.put(key, RequestRecord(payload, state.clock_ms, subject))


def evict(state: State) -> None:
    """Forget answers past their age, oldest first, a bounded number at a time."""
    state.requests.evict(state.clock_ms - state.bounds.request_age_ms_max, EVICTIONS_PER_BATCH_MAX)
