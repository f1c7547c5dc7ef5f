"""`CleanupService.Approve`: shows and approves what waits for an operator in a handler's places (I19).

Invariant: a call approves only what an earlier answer has shown. The database recognises the shown entries by their
token, and the state machine recognises the shown wait by the time at which it began.
"""

from collections.abc import Mapping

import structlog

from garbagetruck.base.references import PlaceFacts
from garbagetruck.base.units import MIB
from garbagetruck.cluster.api import errors
from garbagetruck.cluster.api.call import Call, require
from garbagetruck.cluster.api.cluster import fetch_all_statuses
from garbagetruck.cluster.api.parsing import OTHER_BYTES_MAX, check_text
from garbagetruck.cluster.machine.records.operations import TrustTables
from garbagetruck.cluster.machine.records.outcomes import Acknowledged
from garbagetruck.cluster.machine.records.validation import HANDLER_BYTES_MAX
from garbagetruck.cluster.references import RowsUnavailable
from garbagetruck.v1 import cleanup_pb2

TOKEN_BYTES_MAX = MIB
"""A token lists the transactions that were open in the database, so it can be long."""
CLUSTER_TIME_MS_MAX = 2**53

_log = structlog.get_logger(__name__)


async def approve(call: Call, request: cleanup_pb2.ApproveRequest) -> cleanup_pb2.ApproveResponse:
    _check_request(call, request)
    places = await _find_declared_places(call, request.handler)
    for position, each in enumerate(request.approvals):
        if each.name not in places:
            problem = f"the handler has no references {each.name!r}; there are: {', '.join(places) or 'none'}"
            raise errors.invalid(f"approvals[{position}].name", problem)
    try:
        if request.dry_run:
            shown = [await _show(call, each) for each in places.values()]
            return cleanup_pb2.ApproveResponse(places=[each for each in shown if each.values or each.rebuilt_ms])
        approved = [await _approve(call, places[each.name], each) for each in request.approvals]
    except RowsUnavailable as error:
        raise _build_unavailable_error(request.handler, str(error)) from error
    return cleanup_pb2.ApproveResponse(places=approved)


def _check_request(call: Call, request: cleanup_pb2.ApproveRequest) -> None:
    require("handler", request.handler)
    if not request.dry_run:
        call.check_item_count("approvals", len(request.approvals))
    elif request.approvals:
        raise errors.invalid("approvals", "must be empty in a dry run")
    for position, each in enumerate(request.approvals):
        check_text(f"approvals[{position}].name", each.name, OTHER_BYTES_MAX)
        check_text(f"approvals[{position}].token", each.token, TOKEN_BYTES_MAX)
        errors.require_range(f"approvals[{position}].rebuilt_ms", each.rebuilt_ms, CLUSTER_TIME_MS_MAX)


async def _find_declared_places(call: Call, handler: str) -> Mapping[str, PlaceFacts]:
    """Return this node's declarations for a handler, by name.

    Raise `CallError` if another node has more of them, so that the client asks that node.
    """
    members = (await call.read()).machine.members()
    statuses = await fetch_all_statuses(call, members)
    own = {
        each.name: each for each in call.node.references.list_places() if each.is_declared and each.handler == handler
    }
    for status in statuses.values():
        for each in status.places:
            if each.is_declared and each.handler == handler and each.name not in own:
                raise _build_unavailable_error(handler, f"it lacks references.{each.name}, which {status.node_id} has")
    known = {name: None for status in statuses.values() for name, _ in status.stores}
    if not own and handler not in known:
        raise errors.unknown_handler(handler[:HANDLER_BYTES_MAX], tuple(known), field="handler")
    return dict(sorted(own.items()))


def _build_unavailable_error(handler: str, why: str) -> errors.CallError:
    message = f"this node cannot ask the database of the handler {handler!r}: {why}"
    return errors.from_reason("HANDLER_DISABLED", message, retry_after_ms=errors.HANDLER_RETRY_MS, handler=handler)


async def _show(call: Call, place: PlaceFacts) -> cleanup_pb2.PlaceApproval:
    shown = _begin_answer(place)
    if excess := await call.node.references.find_excess(place.handler, place.name):
        shown.values = excess.values
        shown.rows_max = excess.rows_max
        shown.first_wall_ms = excess.first_wall_ms
        shown.last_wall_ms = excess.last_wall_ms
        shown.examples.extend(excess.examples)
        shown.token = excess.token
    shown.rebuilt_ms, shown.rebuilt_wait_ms = await _read_rebuilt_wait(call, place)
    return shown


async def _approve(call: Call, place: PlaceFacts, approval: cleanup_pb2.Approval) -> cleanup_pb2.PlaceApproval:
    approved = _begin_answer(place)
    if approval.token:
        call.wrote = True
        approved.values = await call.node.references.approve(place.handler, place.name, approval.token)
        _log.info("dropped_values_approved", handler=place.handler, references=place.name, values=approved.values)
    if approval.rebuilt_ms and approval.rebuilt_ms == (await _read_rebuilt_wait(call, place))[0]:
        trusting = TrustTables(call.entered_ms, "", call.resolve_actor_name(), place.target, approval.rebuilt_ms)
        await call.submit(trusting, Acknowledged)
        approved.rebuilt_ms = approval.rebuilt_ms
    return approved


def _begin_answer(place: PlaceFacts) -> cleanup_pb2.PlaceApproval:
    return cleanup_pb2.PlaceApproval(name=place.name, location=place.location, undo_window_ms=place.undo_window_ms)


async def _read_rebuilt_wait(call: Call, place: PlaceFacts) -> tuple[int, int]:
    """Return when the wait after the place's rebuilt tables began, and how much of it is left, or (0, 0)."""
    call.restart_timeout()  # The database may have taken long, which only the caller's own deadline limits.
    view = await call.read()
    for recorded in view.machine.recorded_places():
        left_ms = recorded.rebuilt_ms + place.undo_window_ms - view.clock_ms
        if recorded.target == place.target and recorded.rebuilt_ms and left_ms > 0:
            return recorded.rebuilt_ms, left_ms
    return 0, 0
