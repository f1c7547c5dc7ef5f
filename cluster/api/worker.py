"""WorkerService, and `ListHandlers`. The node that receives a call validates it, and the leader answers it.

Invariant: a worker is accepted only if its grant covers at least some targets of its handler and host. The leader also
checks each task against the grant.
"""

import re
from collections.abc import Iterable
from typing import Any

from google.protobuf.message import Message

from garbagetruck.base.hosts import HOST_FORM
from garbagetruck.cluster.access.grants import READ
from garbagetruck.cluster.api import errors
from garbagetruck.cluster.api.call import Call, require
from garbagetruck.cluster.api.cluster import fetch_all_statuses
from garbagetruck.cluster.api.references.report import PlaceReport
from garbagetruck.cluster.gateway import WorkerRefused
from garbagetruck.cluster.machine.records import worker_prefix
from garbagetruck.cluster.machine.records.outcomes import NO_RETRY
from garbagetruck.cluster.machine.records.validation import HANDLER_BYTES_MAX
from garbagetruck.v1 import cleanup_pb2, worker_pb2

CONCURRENCY_MAX = 100
TEXT_BYTES_MAX = 128
_WORKER_ID = re.compile(r"[0-9a-z]{16,64}")
_TASK_ID = re.compile(r"[!-~]{1,64}")


async def poll(call: Call, request: worker_pb2.PollRequest) -> worker_pb2.PollResponse:
    """Wait for cleanup tasks for a worker, and return them. No tasks are returned if its grant changed meanwhile."""
    _validate_poll_request(call, request)
    try:
        _require_handler_access(call, request)
    except errors.CallError:
        await report_refused_worker(call, request)
        raise
    grant = call.rights.effective_grant
    response: worker_pb2.PollResponse = await _forward_to_leader(call, request)
    if call.rights.enforced and response.tasks:  # The grant may have changed while the poll waited.
        call.rights.identify()
        call.rights.check_method_access(request)
        if call.rights.effective_grant != grant:
            return worker_pb2.PollResponse()
    return response


async def report_refused_worker(call: Call, request: worker_pb2.PollRequest) -> None:
    """Tell the leader that a worker's host still exists, although the worker's call was refused (I12).

    Otherwise the host would seem to be gone, and the handler's `when_absent` option could abandon its resources. The
    leader is told by a Poll request without a worker id, which gets no tasks. This is safe even for an unauthorized
    caller: one who knows a host's id can only keep that host's resources tracked.
    """
    if (request.handler, request.host) in call.node.machine.absent_hosts():
        await _forward_to_leader(call, worker_pb2.PollRequest(handler=request.handler, host=request.host))


async def begin(call: Call, request: worker_pb2.BeginRequest) -> worker_pb2.BeginResponse:
    """Forward to the leader a worker's request to begin its tasks."""
    call.check_item_count("task_ids", len(request.task_ids))
    _check_ids(request.worker_id, "task_ids[{}]", request.task_ids)
    response: worker_pb2.BeginResponse = await _forward_to_leader(call, request)
    return response


async def answer(call: Call, request: worker_pb2.AnswerRequest) -> worker_pb2.AnswerResponse:
    """Forward the results of a worker's tasks to the leader.

    Only the ids are validated, and not the free text in which the worker gives a reason. Refusing a result because of
    that text would lose the report of a deletion.
    """
    call.check_item_count("answers", len(request.answers))
    _check_ids(request.worker_id, "answers[{}].task_id", (each.task_id for each in request.answers))
    response: worker_pb2.AnswerResponse = await _forward_to_leader(call, request)
    return response


async def list_handlers(call: Call, request: cleanup_pb2.ListHandlersRequest) -> cleanup_pb2.ListHandlersResponse:
    response: cleanup_pb2.ListHandlersResponse = await _forward_to_leader(call, request)
    effective_grant = call.rights.effective_grant
    sees_all = effective_grant.can(READ) and effective_grant.covers("")
    handlers = await _add_places(call, response.handlers) if sees_all else response.handlers
    usable = [each for each in handlers if not effective_grant.handlers or each.name in effective_grant.handlers]
    if not sees_all:
        usable = [cleanup_pb2.Handler(name=each.name, kind=each.kind, per_host=each.per_host) for each in usable]
    return cleanup_pb2.ListHandlersResponse(handlers=usable)


async def _add_places(call: Call, handlers: Iterable[cleanup_pb2.Handler]) -> Iterable[cleanup_pb2.Handler]:
    """Return the handlers with their places. A handler that the leader lacks is added if it has a place."""
    if not call.node.references.list_places():
        return handlers
    members = call.node.machine.members()
    statuses = await fetch_all_statuses(call, members)
    view = await call.read()
    report = PlaceReport(view.machine, members, statuses, call.node.gateway.header().leader_id)
    by_name = {each.name: each for each in handlers}
    for place in report.build_place_messages(view.clock_ms):
        by_name.setdefault(place.handler, cleanup_pb2.Handler(name=place.handler)).places.append(place)
    return [by_name[name] for name in sorted(by_name)]


async def _forward_to_leader(call: Call, request: Message) -> Any:
    try:
        return await call.node.workers.call(request, call.rights.effective_grant, timeout_s=call.timeout_s)
    except WorkerRefused as error:
        metadata = {"handler": getattr(request, "handler", "")} if error.reason == "UNKNOWN_HANDLER" else {}
        raise errors.from_reason(
            error.reason, str(error), field=error.field, retry_after_ms=NO_RETRY, **metadata
        ) from error


def _check_ids(worker_id: str, field: str, task_ids: Iterable[str]) -> None:
    """Raise `CallError` if the worker id or a task id is malformed. In `field`, `{}` stands for the task's position."""
    if not _WORKER_ID.fullmatch(worker_id):
        raise errors.invalid("worker_id", "must be 16 to 64 random characters of 0-9 and a-z")
    for position, task_id in enumerate(task_ids):
        if not _TASK_ID.fullmatch(task_id):
            raise errors.invalid(
                field.format(position), "is not the id of a task; use a task id that Poll has returned"
            )


def _validate_poll_request(call: Call, request: worker_pb2.PollRequest) -> None:
    """Raise `CallError` if any field of a worker's Poll request is invalid."""
    if request.held:
        call.check_item_count("held", len(request.held))
    _check_ids(request.worker_id, "held[{}]", request.held)
    require("handler", request.handler)
    require("name", request.name)
    for field, bytes_max in ("handler", HANDLER_BYTES_MAX), ("name", TEXT_BYTES_MAX), ("machine", TEXT_BYTES_MAX):
        text = getattr(request, field)
        if len(text.encode()) > bytes_max or not text.isprintable():
            raise errors.invalid(field, f"must be printable text of at most {bytes_max} bytes")
    if not 0 <= request.concurrency <= CONCURRENCY_MAX:
        raise errors.invalid("concurrency", f"is {request.concurrency}; it must be from 1 to {CONCURRENCY_MAX}")
    if request.host and not HOST_FORM.fullmatch(request.host):
        raise errors.invalid("host", "is not the id of a host; give the id that is stored in the worker's root")
    if bool(request.host) != bool(request.machine):
        raise errors.invalid("machine", "must be given together with `host`")


def _require_handler_access(call: Call, request: worker_pb2.PollRequest) -> None:
    """Refuse the worker unless its grant allows the handler, and covers at least some targets on its host."""
    grant = call.rights.grant
    prefix = worker_prefix(request.handler, request.host)
    if grant.handlers and request.handler not in grant.handlers:
        call.rights.deny(f"work for the handler {request.handler!r}", grant.handlers)
    if not (grant.may_clean(prefix) or any(each.startswith(prefix) for each in grant.cleanups)):
        call.rights.deny(f"clean anything in {prefix}", grant.cleanups)
