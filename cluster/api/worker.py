"""WorkerService, and the list of handlers. The receiving node checks each call, and the leader answers it.

Invariant: a worker is accepted only for a handler and a host of which its grant covers something. The leader compares
each task with the grant, too.
"""

import re
from collections.abc import Iterable
from typing import Any

from google.protobuf.message import Message

from garbagetruck.base.hosts import HOST_FORM
from garbagetruck.cluster.access.grants import READ
from garbagetruck.cluster.api import errors
from garbagetruck.cluster.api.call import Call, require
from garbagetruck.cluster.gateway import WorkerRefused
from garbagetruck.cluster.machine.model import worker_prefix
from garbagetruck.cluster.machine.outcomes import NO_RETRY
from garbagetruck.cluster.machine.validation import HANDLER_BYTES_MAX
from garbagetruck.v1 import cleanup_pb2, worker_pb2

CONCURRENCY_MAX = 100
TEXT_BYTES_MAX = 128
_WORKER_ID = re.compile(r"[0-9a-z]{16,64}")
_TASK_ID = re.compile(r"[!-~]{1,64}")


async def poll(call: Call, request: worker_pb2.PollRequest) -> worker_pb2.PollResponse:
    _check_offer(call, request)
    try:
        _need_handler(call, request)
    except errors.CallError:
        await note_refused(call, request)
        raise
    grant = call.rights.sight
    response: worker_pb2.PollResponse = await _ask_leader(call, request)
    if call.rights.enforced and response.tasks:  # the grant may have changed while the Poll waited
        call.rights.identify()
        call.rights.need_method(request)
        if call.rights.sight != grant:
            return worker_pb2.PollResponse()
    return response


async def note_refused(call: Call, request: worker_pb2.PollRequest) -> None:
    """Tell the leader that a refused worker's host still exists, so that `when_absent` does not give it up (I12).

    The message is a Poll without a worker, which gets no tasks. A stranger who knows a host's id can only keep that
    host's resources on record.
    """
    if (request.handler, request.host) in call.node.machine.absent_hosts():
        await _ask_leader(call, worker_pb2.PollRequest(handler=request.handler, host=request.host))


async def begin(call: Call, request: worker_pb2.BeginRequest) -> worker_pb2.BeginResponse:
    call.check_items("task_ids", len(request.task_ids))
    _check_ids(request.worker_id, "task_ids[{}]", request.task_ids)
    response: worker_pb2.BeginResponse = await _ask_leader(call, request)
    return response


async def answer(call: Call, request: worker_pb2.AnswerRequest) -> worker_pb2.AnswerResponse:
    """Only the ids are checked here. Refusing an odd reason would lose the report of a deletion."""
    call.check_items("answers", len(request.answers))
    _check_ids(request.worker_id, "answers[{}].task_id", (each.task_id for each in request.answers))
    response: worker_pb2.AnswerResponse = await _ask_leader(call, request)
    return response


async def list_handlers(call: Call, request: cleanup_pb2.ListHandlersRequest) -> cleanup_pb2.ListHandlersResponse:
    response: cleanup_pb2.ListHandlersResponse = await _ask_leader(call, request)
    sight = call.rights.sight
    usable = [each for each in response.handlers if not sight.handlers or each.name in sight.handlers]
    if not (sight.can(READ) and sight.covers("")):
        usable = [cleanup_pb2.Handler(name=each.name, kind=each.kind, per_host=each.per_host) for each in usable]
    return cleanup_pb2.ListHandlersResponse(handlers=usable)


async def _ask_leader(call: Call, request: Message) -> Any:
    try:
        return await call.node.workers.call(request, call.rights.sight, timeout_s=call.timeout_s)
    except WorkerRefused as error:
        metadata = {"handler": getattr(request, "handler", "")} if error.reason == "UNKNOWN_HANDLER" else {}
        raise errors.of_reason(
            error.reason, str(error), field=error.field, retry_after_ms=NO_RETRY, **metadata
        ) from error


def _check_ids(worker_id: str, field: str, task_ids: Iterable[str]) -> None:
    """`field` has `{}` in place of a task's position."""
    if not _WORKER_ID.fullmatch(worker_id):
        raise errors.invalid("worker_id", "must be 16 to 64 random characters of 0-9 and a-z")
    for position, task_id in enumerate(task_ids):
        if not _TASK_ID.fullmatch(task_id):
            raise errors.invalid(field.format(position), "is not the id of a task; give one that Poll has sent")


def _check_offer(call: Call, request: worker_pb2.PollRequest) -> None:
    if request.held:
        call.check_items("held", len(request.held))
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


def _need_handler(call: Call, request: worker_pb2.PollRequest) -> None:
    grant = call.rights.grant
    prefix = worker_prefix(request.handler, request.host)
    if grant.handlers and request.handler not in grant.handlers:
        call.rights.deny(f"work for the handler {request.handler!r}", grant.handlers)
    if not (grant.may_clean(prefix) or any(each.startswith(prefix) for each in grant.cleanups)):
        call.rights.deny(f"clean anything in {prefix}", grant.cleanups)
