"""Writes one line of the log for each call of an operator: who asked for what, and how it ended.

Invariants:
- A method that needs `operate` or `admin` is logged, unless its row in `server.py` says otherwise.
- No line is left out, whatever the log's level. Its length is bounded, whatever the request.
- No line has what would let its reader act for a holder: the id of a lease, session or request, or a ticket.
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

from garbagetruck.cluster.access.grants import ADMIN, OPERATE
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.api.parsing import is_repeated
from garbagetruck.cluster.api.rights import Right
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.v1.lease_pb2 import AcquireRequest, BatchAcquireRequest

CANCELLED = object()
"""The result of a call that got no answer. It may have taken effect."""
ITEMS_MAX, CHARACTERS_MAX = 10, 512
"""A longer list or text is cut."""
LEFT_OUT = re.compile(r"request_id|ticket|secret|token|labels|parameters|cleanups")
DENIED = ("PERMISSION_DENIED", "UNAUTHENTICATED")
UNKNOWN = ("OUTCOME_UNKNOWN", "INTERNAL")

_log = structlog.wrap_logger(
    None, wrapper_class=structlog.make_filtering_bound_logger(logging.INFO), logger_factory_args=(__name__,)
)


def selector(right: Right, request_type: type) -> Callable[[Call, Any], object] | None:
    """What tells whether a call of this method is logged; None if none is. A request that was not read is None."""
    if right.routine:
        return _is_for_others
    if {OPERATE, ADMIN}.intersection(right.verbs) and not right.reads:
        return lambda _call, _request: True
    if request_type in (AcquireRequest, BatchAcquireRequest):
        return lambda _call, request: request is not None and _unkeeps(request)
    return None


def log_call(call: Call, method: str, peer: str, request: Any, result: object) -> None:
    """`result` is the response, a `CallError`, or `CANCELLED`. An error's message is left out, as it may quote ids."""
    outcome = _outcome(request, result)
    if isinstance(request, BatchAcquireRequest):
        request = BatchAcquireRequest(namespace=request.namespace, items=_unkeeps(request))
    arguments = None if request is None else _fields(request, call.node.machine)
    grant = call.rights.caller.grant.name or None
    _log.info("operator_call", method=method, grant=grant, peer=peer, arguments=arguments, **outcome)


def _is_for_others(call: Call, request: Any) -> bool:
    return bool(call.rights.for_others or getattr(request, "on_behalf", False) or getattr(request, "holder", ""))


def _unkeeps(request: Any) -> list[Any]:
    items = request.items if isinstance(request, BatchAcquireRequest) else (request,)
    return [each for each in items if each.unkeep or each.unkeep_all]


def _outcome(request: Any, result: Any) -> dict[str, object]:
    if result is CANCELLED:
        return {"outcome": "cancelled"}
    if isinstance(result, CallError):
        return {"outcome": _failure(result.answer.reason), "reason": result.answer.reason}
    failed = [each.status for each in getattr(result, "errors", ())]
    failed += [each.error for each in getattr(result, "results", ()) if each.HasField("error")]
    if not failed:
        return {"outcome": "ok"}
    reasons = Counter(ErrorInfo.FromString(each.details[0].value).reason for each in failed)
    is_partly = any(is_repeated(field) and len(items) > len(failed) for field, items in request.ListFields())
    outcome = "partly" if is_partly else _failure(reasons.most_common()[0][0])
    return {"outcome": outcome, "items_refused": dict(reasons)}


def _failure(reason: str) -> str:
    return "denied" if reason in DENIED else "unknown" if reason in UNKNOWN else "refused"


def _fields(message: Message, machine: Machine) -> dict[str, object]:
    shown: dict[str, object] = {}
    for field, value in message.ListFields():
        if LEFT_OUT.search(field.name) or field.type == field.TYPE_BYTES:
            continue
        if is_repeated(field):
            shown[field.name] = [_value(field, each, machine) for each in value[:ITEMS_MAX]]
            shown[f"{field.name}_count"] = len(value)
        else:
            shown[field.name] = _value(field, value, machine)
    return shown


def _value(field: FieldDescriptor, value: Any, machine: Machine) -> object:
    if field.name.startswith(("lease_id", "session_id")):
        known = machine.lease(value, 0) or machine.session(value, 0)
        return {name: getattr(known, name) for name in ("holder", "resource") if hasattr(known, name)}
    if isinstance(value, Message):
        return _fields(value, machine)
    if field.enum_type is not None and value in field.enum_type.values_by_number:
        return field.enum_type.values_by_number[value].name
    if isinstance(value, float) and not math.isfinite(value):
        return None  # JSON has no such number
    return value[:CHARACTERS_MAX] if isinstance(value, str) else value
