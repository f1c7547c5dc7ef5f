"""Sends concurrent acquires, renewals or releases as one batch, and gives each caller the result of its own call.

- Calls of one kind, namespace, timeout and event loop share a lane. Lanes never wait for each other.
- An idle lane sends in the next turn of its loop; a lone call goes out as the unary RPC. A busy lane collects calls
  until its batch is answered, or for `WAIT_S_MAX`.
- An item that may be retried is retried alone, and remembers whether the batch may have applied it.
- A cancelled call is not sent again.
"""

import asyncio
from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from google.rpc.status_pb2 import Status

from garbagetruck.client import errors
from garbagetruck.client.connection import LAST_ATTEMPT_S_MIN, Reply, final_error
from garbagetruck.client.connection.caller import Caller
from garbagetruck.client.connection.endpoints import Stubs
from garbagetruck.client.connection.failures import error_of_status
from garbagetruck.client.connection.process import refuse_if_forked
from garbagetruck.v1 import header_pb2, lease_pb2

ITEMS_MAX = 256
ITEM_BYTES_MAX = 8 * 1024
"""A larger item goes alone, so that a full batch fits a message."""
WAIT_S_MAX = 0.02
WAIT_SHARE_MAX = 0.1
"""A call waits for an earlier batch for at most `WAIT_S_MAX`, and at most this share of its timeout."""
ITEM_FIELDS_LEVEL = 7
"""The feature level of `existing`, `cleanups` and an item's `request_id`. Older nodes ignore them silently."""

ResponseT = TypeVar("ResponseT")
Options = tuple[tuple[str, object], ...]
"""Fields of the request that apply to every item."""


@dataclass(frozen=True, slots=True, eq=False)
class BatchedCall(Generic[ResponseT]):
    """A unary RPC of LeaseService, and how it maps to the RPC whose name begins with `Batch`."""

    method: str
    items_field: str
    fields_alone: Callable[[Any], dict[str, Any]]
    """The fields of the unary request for an item."""
    split: Callable[[Any, int], Sequence[Any]]
    """Turns the response to so many items into a unary response, or a `Status`, for each."""
    feature_level: int = 0


@dataclass(slots=True)
class Acquired:
    """The fields of an `AcquireResponse`. That message would copy both for each item of a batch."""

    header: header_pb2.ResponseHeader
    lease: lease_pb2.Lease


def _split_acquires(response: lease_pb2.BatchAcquireResponse, _: int) -> list[Any]:
    header = response.header
    return [Acquired(header, each.lease) if each.HasField("lease") else each.error for each in response.results]


def _split_renewals(response: lease_pb2.BatchRenewResponse, _: int) -> list[Any]:
    return _with_errors(response, [lease_pb2.RenewResponse(remaining_ms=each) for each in response.remaining_ms])


def _with_errors(
    response: lease_pb2.BatchRenewResponse | lease_pb2.BatchReleaseResponse, results: list[Any]
) -> list[Any]:
    for each in response.errors:
        results[each.index] = each.status
    return results


ACQUIRE: BatchedCall[Acquired] = BatchedCall(
    "Acquire",
    "items",
    lambda item: {field.name: value for field, value in item.ListFields()},
    _split_acquires,
    ITEM_FIELDS_LEVEL,
)
RENEW: BatchedCall[lease_pb2.RenewResponse] = BatchedCall(
    "Renew",
    "lease_ids",
    lambda lease_id: {"lease_id": lease_id},
    _split_renewals,
)
RELEASE: BatchedCall[lease_pb2.ReleaseResponse] = BatchedCall(
    "Release",
    "lease_ids",
    RENEW.fields_alone,
    lambda batch, count: _with_errors(batch, [lease_pb2.ReleaseResponse()] * count),
)


async def send(
    caller: Caller,
    kind: BatchedCall[ResponseT],
    item: Any,
    timeout: float | None,
    options: Options = (),
    *,
    alone: bool = False,
) -> Reply[ResponseT]:
    """Return or raise what the unary call for `item`, an `AcquireItem` or a lease id, would."""
    refuse_if_forked()
    within_s = caller.within_s(timeout)
    level = caller.connection.feature_level
    size_bytes = len(item) if isinstance(item, str) else item.ByteSize()
    if alone or size_bytes > ITEM_BYTES_MAX or (level is not None and level < kind.feature_level):
        return await _send_alone(caller, kind, item, within_s, options)
    key = (asyncio.get_running_loop(), kind, within_s, options)
    lane: _Lane | None = caller.lanes.get(key)
    if lane is None:
        lane = caller.lanes[key] = _Lane(caller, key)
    call = lane.add(item)
    try:
        return await call.result
    except asyncio.CancelledError:
        if call.task is not None and all(each.result.done() for each in lane.in_flight.get(call.task, ())):
            call.task.cancel()
            await asyncio.wait([call.task])
        raise


async def _send_alone(
    caller: Caller,
    kind: BatchedCall[ResponseT],
    item: Any,
    within_s: float,
    options: Options,
    *,
    uncertain_ns: int | None = None,
) -> Reply[ResponseT]:
    request = caller.request(getattr(lease_pb2, f"{kind.method}Request"), **kind.fields_alone(item), **dict(options))
    request.request_id = request.request_id or caller.world.new_request_id()
    return await caller.connection.call(
        lambda stubs: getattr(stubs.lease, kind.method),
        request,
        timeout_s=within_s,
        mutates=True,
        renews=kind is RENEW,
        uncertain_ns=uncertain_ns,
    )


@dataclass(slots=True)
class _Call:
    item: Any
    result: asyncio.Future[Reply[Any]]
    task: asyncio.Task[None] | None = None
    """The task that sends it."""
    uncertain_ns: int | None = None
    """When a batch that may have applied it was sent."""


class _Lane:
    """Calls that may share a batch. It lives on its callers' loop, until none is waiting or in flight."""

    def __init__(self, caller: Caller, key: tuple[asyncio.AbstractEventLoop, BatchedCall[Any], float, Options]) -> None:
        self._caller = caller
        self._key = key
        self._loop, self._kind, self._timeout_s, self._options = key
        self._wait_s_max = min(WAIT_S_MAX, self._timeout_s * WAIT_SHARE_MAX)
        self._waiting: list[_Call] = []
        self._waiting_since = 0.0
        self._timer: asyncio.Handle | None = None
        self.in_flight: dict[asyncio.Task[None], list[_Call]] = {}

    def add(self, item: Any) -> _Call:
        if not self._waiting:
            self._waiting_since = self._loop.time()
            if self.in_flight:
                self._timer = self._loop.call_later(self._wait_s_max, self._flush)
            else:
                self._timer = self._loop.call_soon(self._flush)
        call = _Call(item, self._loop.create_future())
        self._waiting.append(call)
        if len(self._waiting) == ITEMS_MAX:
            self._flush()
        return call

    def _flush(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        calls = [each for each in self._waiting if not each.result.done()]
        self._waiting = []
        if calls:
            # Time in which the program blocked its loop does not count: the last call may have only just begun.
            self._start(calls, self._timeout_s - min(self._wait_s_max, self._loop.time() - self._waiting_since))
        elif not self.in_flight:
            del self._caller.lanes[self._key]

    def _start(self, calls: list[_Call], within_s: float) -> None:
        task = self._loop.create_task(self._send(calls, within_s))
        self.in_flight[task] = calls
        for call in calls:
            call.task = task
        task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        """Runs after the callers that the task woke, so their next calls join the next batch."""
        error = None if task.cancelled() else task.exception()
        calls = self.in_flight.pop(task)
        for call in calls:
            if call.task is not task or call.result.done():
                continue
            if error is None:
                call.result.cancel()
            else:
                call.result.set_exception(error if len(calls) == 1 else copy(error))
        self._flush()

    async def _send(self, calls: list[_Call], within_s: float) -> None:
        if len(calls) == 1:
            (call,) = calls
            answer = await _send_alone(
                self._caller, self._kind, call.item, within_s, self._options, uncertain_ns=call.uncertain_ns
            )
            if not call.result.done():
                call.result.set_result(answer)
            return
        deadline = self._loop.time() + within_s
        try:
            answer = await self._send_batch(calls, within_s)
        except (errors.InvalidArgument, errors.FeatureNotEnabled):  # one malformed id fails the whole batch
            for call in calls:
                if not call.result.done():
                    self._start([call], deadline - self._loop.time())
            return
        for call, result in zip(calls, self._kind.split(answer.message, len(calls)), strict=True):
            if call.result.done():
                continue
            if isinstance(result, Status):
                self._refused(call, error_of_status(result), answer, deadline - self._loop.time())
            else:
                call.result.set_result(Reply(result, answer.sent_ns, answer.first_sent_ns))

    async def _send_batch(self, calls: list[_Call], within_s: float) -> Reply[Any]:
        caller = self._caller
        kind = self._kind
        within_s = await caller.require_level(kind.feature_level, "coalescing", within_s)
        fields = {kind.items_field: [each.item for each in calls], **dict(self._options)}
        make = getattr(lease_pb2, f"Batch{kind.method}Request")
        request = caller.request(make, request_id=caller.world.new_request_id(), **fields)

        def select(stubs: Stubs) -> Any:
            """Before each attempt, replace cancelled items by repeating a wanted one. That keeps the positions."""
            wanted = [each.item for each in calls if not each.result.done()]
            if 0 < len(wanted) < len(calls):
                items = [wanted[0] if each.result.done() else each.item for each in calls]
                request.ClearField(kind.items_field)
                getattr(request, kind.items_field).extend(items)
            return getattr(stubs.lease, f"Batch{kind.method}")

        return await caller.connection.call(select, request, timeout_s=within_s, mutates=True, renews=kind is RENEW)

    def _refused(self, call: _Call, error: errors.GarbageTruckError, answer: Reply[Any], remaining_s: float) -> None:
        too_old = isinstance(error, errors.RequestTooOld) and not answer.uncertain
        if (too_old or isinstance(error, errors.Unavailable)) and remaining_s > LAST_ATTEMPT_S_MIN:
            call.uncertain_ns = answer.first_sent_ns if answer.uncertain else None
            self._start([call], remaining_s)
            return
        if isinstance(error, errors.LeaseNotFound | errors.SessionNotFound | errors.LeaseEnded | errors.SessionEnded):
            header: header_pb2.ResponseHeader = answer.message.header  # sessions recognize a restore by these
            error.metadata = {"cluster_id": header.cluster_id, "incarnation": str(header.incarnation), **error.metadata}
        call.result.set_exception(final_error(error, unknown=answer.uncertain))
