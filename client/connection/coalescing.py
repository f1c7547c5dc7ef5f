"""Combines concurrent acquires, renewals or releases into batch requests, and returns each caller its own result.

Calls with the same RPC, namespace, timeout, options and event loop share a queue, which is called a *lane*.

- Lanes never wait for each other.
- An idle lane sends its calls in the next iteration of the event loop. A single call is sent as the unary RPC.
- While a batch is in flight, the lane collects calls until the response arrives, or for at most `WAIT_S_MAX`.
- An item that fails with a retryable error is retried by itself. The retry takes into account that the batch may
  already have applied the item.
- A cancelled call is not sent again.
"""

import asyncio
from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import dataclass
from typing import Any

from google.rpc.status_pb2 import Status

from garbagetruck.client import errors
from garbagetruck.client.connection.caller import Caller
from garbagetruck.client.connection.connection import LAST_ATTEMPT_S_MIN, Reply, choose_error_to_raise
from garbagetruck.client.connection.endpoints import Stubs
from garbagetruck.client.connection.failures import error_from_status
from garbagetruck.client.connection.process import refuse_if_forked
from garbagetruck.v1 import header_pb2, lease_pb2

ITEMS_MAX = 256
"""The maximum number of calls in one batch."""
ITEM_BYTES_MAX = 8 * 1024
"""The maximum size of an item in a batch.

A larger item is sent by itself, so that a full batch fits in a message.
"""
WAIT_S_MAX = 0.02
"""The longest time that a call waits for an earlier batch to finish."""
WAIT_SHARE_MAX = 0.1
"""The largest fraction of its timeout that a call spends waiting for an earlier batch."""

Options = tuple[tuple[str, object], ...]
"""The request fields that apply to every item of a batch, as (name, value) pairs."""


@dataclass(frozen=True, slots=True, eq=False)
class BatchedCall[ResponseT]:
    """Describes how a unary RPC of LeaseService maps to its batch RPC, such as `Renew` to `BatchRenew`."""

    method: str
    """The name of the unary RPC."""
    items_field: str
    """The name of the batch request's field that holds the items."""
    unary_fields: Callable[[Any], dict[str, Any]]
    """A function that returns the fields of the unary request for one item."""
    split: Callable[[Any, int], Sequence[Any]]
    """A function that splits a batch response into a unary response or a `Status` for each item.

    Its second argument is the number of items.
    """


@dataclass(slots=True)
class Acquired:
    """A lightweight substitute for `AcquireResponse`.

    Building the real message would copy the header and the lease for each item of a batch.
    """

    header: header_pb2.ResponseHeader
    lease: lease_pb2.Lease


def _split_acquire_batch_response(response: lease_pb2.BatchAcquireResponse, _: int) -> list[Any]:
    header = response.header
    return [Acquired(header, each.lease) if each.HasField("lease") else each.error for each in response.results]


def _split_renew_batch_response(response: lease_pb2.BatchRenewResponse, _: int) -> list[Any]:
    return _replace_failed_items_with_errors(
        response, [lease_pb2.RenewResponse(remaining_ms=each) for each in response.remaining_ms]
    )


def _replace_failed_items_with_errors(
    response: lease_pb2.BatchRenewResponse | lease_pb2.BatchReleaseResponse, results: list[Any]
) -> list[Any]:
    """Replace the result of each failed item with its error status, and return `results`."""
    for each in response.errors:
        results[each.index] = each.status
    return results


ACQUIRE: BatchedCall[Acquired] = BatchedCall(
    "Acquire",
    "items",
    lambda item: {field.name: value for field, value in item.ListFields()},
    _split_acquire_batch_response,
)
RENEW: BatchedCall[lease_pb2.RenewResponse] = BatchedCall(
    "Renew",
    "lease_ids",
    lambda lease_id: {"lease_id": lease_id},
    _split_renew_batch_response,
)
RELEASE: BatchedCall[lease_pb2.ReleaseResponse] = BatchedCall(
    "Release",
    "lease_ids",
    RENEW.unary_fields,
    lambda batch, count: _replace_failed_items_with_errors(batch, [lease_pb2.ReleaseResponse()] * count),
)


async def send[ResponseT](
    caller: Caller,
    kind: BatchedCall[ResponseT],
    item: Any,
    timeout: float | None,
    options: Options = (),
    *,
    alone: bool = False,
) -> Reply[ResponseT]:
    """Send one item, in a batch with concurrent calls if possible, and return or raise what the unary RPC would.

    `item` is an `AcquireItem` or a lease id. With `alone`, the item is never batched.
    """
    refuse_if_forked()
    within_s = caller.resolve_timeout_s(timeout)
    size_bytes = len(item) if isinstance(item, str) else item.ByteSize()
    if alone or size_bytes > ITEM_BYTES_MAX:
        return await _send_unary(caller, kind, item, within_s, options)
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


async def _send_unary[ResponseT](
    caller: Caller,
    kind: BatchedCall[ResponseT],
    item: Any,
    within_s: float,
    options: Options,
    *,
    uncertain_ns: int | None = None,
) -> Reply[ResponseT]:
    request = caller.build_request(
        getattr(lease_pb2, f"{kind.method}Request"), **kind.unary_fields(item), **dict(options)
    )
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
    """One queued acquire, renewal or release, with the future on which its caller waits for the result."""

    item: Any
    result: asyncio.Future[Reply[Any]]
    task: asyncio.Task[None] | None = None
    """The task that is sending this call, or None while the call is queued."""
    uncertain_ns: int | None = None
    """The send time of an earlier batch that may already have applied this call, or None."""


class _Lane:
    """A queue of calls that can share a batch.

    A lane runs on its callers' event loop, and is removed when no call is queued or in flight.
    """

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
        """Queue an item, and schedule the next flush."""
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
        """Start sending the queued calls. If no call is queued or in flight, remove this queue from its `Caller`."""
        if self._timer is not None:
            self._timer.cancel()
        calls = [each for each in self._waiting if not each.result.done()]
        self._waiting = []
        if calls:
            # Subtract the time spent queueing from the timeout, but only up to a cap. If the program blocked its loop,
            # the first call has waited long, but the last may be very recent.
            self._start_sending(calls, self._timeout_s - min(self._wait_s_max, self._loop.time() - self._waiting_since))
        elif not self.in_flight:
            del self._caller.lanes[self._key]

    def _start_sending(self, calls: list[_Call], within_s: float) -> None:
        task = self._loop.create_task(self._send(calls, within_s))
        self.in_flight[task] = calls
        for call in calls:
            call.task = task
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        """Pass a finished task's failure or cancellation on to its calls, and flush the queue.

        This callback runs after the callers that the task woke up, so their next calls join the next batch.
        """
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
        """Send the calls as one request, and give each call its result."""
        if len(calls) == 1:
            (call,) = calls
            reply = await _send_unary(
                self._caller, self._kind, call.item, within_s, self._options, uncertain_ns=call.uncertain_ns
            )
            if not call.result.done():
                call.result.set_result(reply)
            return
        deadline = self._loop.time() + within_s
        try:
            reply = await self._send_batch(calls, within_s)
        except errors.InvalidArgument:  # One malformed id fails the whole batch.
            for call in calls:
                if not call.result.done():
                    self._start_sending([call], deadline - self._loop.time())
            return
        for call, result in zip(calls, self._kind.split(reply.message, len(calls)), strict=True):
            if call.result.done():
                continue
            if isinstance(result, Status):
                self._handle_item_error(call, error_from_status(result), reply, deadline - self._loop.time())
            else:
                call.result.set_result(Reply(result, reply.sent_ns, reply.first_sent_ns))

    async def _send_batch(self, calls: list[_Call], within_s: float) -> Reply[Any]:
        caller = self._caller
        kind = self._kind
        fields = {kind.items_field: [each.item for each in calls], **dict(self._options)}
        make = getattr(lease_pb2, f"Batch{kind.method}Request")
        request = caller.build_request(make, request_id=caller.world.new_request_id(), **fields)

        def prepare_attempt(stubs: Stubs) -> Any:
            """Return the RPC for the next attempt, after removing the cancelled items from the request.

            Each cancelled item is overwritten with a copy of a pending item, so that the other items keep their
            positions.
            """
            wanted = [each.item for each in calls if not each.result.done()]
            if 0 < len(wanted) < len(calls):
                items = [wanted[0] if each.result.done() else each.item for each in calls]
                request.ClearField(kind.items_field)
                getattr(request, kind.items_field).extend(items)
            return getattr(stubs.lease, f"Batch{kind.method}")

        return await caller.connection.call(
            prepare_attempt, request, timeout_s=within_s, mutates=True, renews=kind is RENEW
        )

    def _handle_item_error(
        self, call: _Call, error: errors.GarbageTruckError, reply: Reply[Any], remaining_s: float
    ) -> None:
        """Retry an item that failed within a batch, or pass the error to its caller if it cannot be retried."""
        too_old = isinstance(error, errors.RequestTooOld) and not reply.uncertain
        has_request_id = isinstance(call.item, lease_pb2.AcquireItem) and bool(call.item.request_id)
        is_repeatable = isinstance(error, errors.OutcomeUnknown) and has_request_id
        is_retryable = too_old or is_repeatable or isinstance(error, errors.Unavailable)
        if is_retryable and remaining_s > LAST_ATTEMPT_S_MIN:
            call.uncertain_ns = reply.first_sent_ns if reply.uncertain or is_repeatable else None
            self._start_sending([call], remaining_s)
            return
        if isinstance(error, errors.LeaseNotFound | errors.SessionNotFound | errors.LeaseEnded | errors.SessionEnded):
            # To detect a restore from a backup, a session reads two values from the error: the cluster's id, and its
            # incarnation number, which each restore raises.
            header: header_pb2.ResponseHeader = reply.message.header
            error.metadata = {"cluster_id": header.cluster_id, "incarnation": str(header.incarnation), **error.metadata}
        call.result.set_exception(choose_error_to_raise(error, unknown=reply.uncertain))
