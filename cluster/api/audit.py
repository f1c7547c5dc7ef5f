"""The audit log: writes one log line for each operator call, with the caller, the arguments and the outcome.

Invariants:
- A method that needs the `operate` or `admin` permission is logged, unless its `Right` in `server.py` exempts it.
- Audit lines are written at any log level. Their length is bounded, whatever the request contains.
- A line never contains a ticket, or the id of a lease, session or request, since these let a reader act for a holder.
"""

import logging
import math
import re
from collections import Counter
from collections.abc import Callable
from typing import Any

import structlog
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message
from google.rpc.error_details_pb2 import ErrorInfo

from garbagetruck.base.printing import without_tickets
from garbagetruck.cluster.access.grants import ADMIN, OPERATE
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.api.parsing import is_repeated
from garbagetruck.cluster.api.rights import Right
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.v1.erasure_pb2 import Thing
from garbagetruck.v1.lease_pb2 import AcquireRequest, BatchAcquireRequest

CANCELLED = sentinel("CANCELLED")
"""The placeholder result of a call that was cancelled before it had a response. The call may have taken effect."""
ITEMS_MAX = 10
"""The most items of a list that are logged."""
CHARACTERS_MAX = 512
"""The most characters of a string that are logged."""
LEFT_OUT = re.compile(r"request_id|ticket|secret|token|labels|parameters|cleanups")
"""Matches the names of the request fields that are never logged."""
THING_TEXT = f"{Thing.DESCRIPTOR.full_name}.text"
DENIED = ("PERMISSION_DENIED", "UNAUTHENTICATED")
UNKNOWN = ("OUTCOME_UNKNOWN", "INTERNAL")

_log = structlog.wrap_logger(
    None, wrapper_class=structlog.make_filtering_bound_logger(logging.INFO), logger_factory_args=(__name__,)
)


def build_audit_predicate(right: Right, request_type: type) -> Callable[[Call, Any], object] | None:
    """Return a predicate that decides whether a call of this method is audited, or None if its calls never are.

    The predicate takes the call and the request. The request is None if the call failed before it was parsed.
    """
    if right.routine:
        return _acts_for_other_holder
    if {OPERATE, ADMIN}.intersection(right.verbs) and not right.reads:
        return lambda _call, _request: True
    if request_type in (AcquireRequest, BatchAcquireRequest):
        return lambda _call, request: request is not None and _items_with_unkeep(request)
    return None


def log_call(call: Call, method: str, peer: str, request: Any, result: object) -> None:
    """Write the audit line for a finished call.

    `result` is the response, a `CallError`, or `CANCELLED`. An error's message is not logged, because it may quote ids.
    """
    outcome = _build_outcome_log_fields(request, result)
    if isinstance(request, BatchAcquireRequest):
        request = BatchAcquireRequest(namespace=request.namespace, items=_items_with_unkeep(request))
    arguments = None if request is None else _loggable_fields(request, call.node.machine)
    grant = call.rights.caller.grant.name or None
    _log.info("operator_call", method=method, grant=grant, peer=peer, arguments=arguments, **outcome)


def _acts_for_other_holder(call: Call, request: Any) -> bool:
    """Return True if the call acts on behalf of another holder, or on all leases of a holder."""
    return bool(call.rights.for_others or getattr(request, "on_behalf", False) or getattr(request, "holder", ""))


def _items_with_unkeep(request: Any) -> list[Any]:
    """Return the items of an acquire request that set `unkeep`, which makes a permanent file temporary again."""
    items = request.items if isinstance(request, BatchAcquireRequest) else (request,)
    return [each for each in items if each.unkeep or each.unkeep_all]


def _build_outcome_log_fields(request: Any, result: Any) -> dict[str, object]:
    """Return the log fields that describe how the call ended."""
    if result is CANCELLED:
        return {"outcome": "cancelled"}
    if isinstance(result, CallError):
        return {"outcome": _classify_failure(result.answer.reason), "reason": result.answer.reason}
    failed = [each.status for each in getattr(result, "errors", ())]
    failed += [each.error for each in getattr(result, "results", ()) if each.HasField("error")]
    if not failed:
        return {"outcome": "ok"}
    reasons = Counter(ErrorInfo.FromString(each.details[0].value).reason for each in failed)
    is_partly = any(is_repeated(field) and len(items) > len(failed) for field, items in request.ListFields())
    outcome = "partly" if is_partly else _classify_failure(reasons.most_common()[0][0])
    return {"outcome": outcome, "items_refused": dict(reasons)}


def _classify_failure(reason: str) -> str:
    if reason in DENIED:
        return "denied"
    if reason in UNKNOWN:
        return "unknown"
    return "refused"


def _loggable_fields(message: Message, machine: Machine) -> dict[str, object]:
    """Return the request's fields for the log, without secrets, and with long lists truncated."""
    shown: dict[str, object] = {}
    for field, value in message.ListFields():
        if LEFT_OUT.search(field.name) or field.type == field.TYPE_BYTES:
            continue
        if is_repeated(field):
            shown[field.name] = [_loggable_value(field, each, machine) for each in value[:ITEMS_MAX]]
            shown[f"{field.name}_count"] = len(value)
        else:
            shown[field.name] = _loggable_value(field, value, machine)
    return shown


def _loggable_value(field: FieldDescriptor, value: Any, machine: Machine) -> object:
    """Return one field's value for the log. A lease or session id is replaced by its holder and resource."""
    if field.name.startswith(("lease_id", "session_id")):
        known = machine.lease(value, 0) or machine.session(value, 0)
        return {name: getattr(known, name) for name in ("holder", "resource") if hasattr(known, name)}
    if field.full_name == THING_TEXT:  # Somebody may try to erase a file by its ticket.
        return without_tickets(value)[:CHARACTERS_MAX]
    if isinstance(value, Message):
        return _loggable_fields(value, machine)
    if field.enum_type is not None and value in field.enum_type.values_by_number:
        return field.enum_type.values_by_number[value].name
    if isinstance(value, float) and not math.isfinite(value):
        return None  # JSON cannot represent NaN or infinity.
    return value[:CHARACTERS_MAX] if isinstance(value, str) else value
