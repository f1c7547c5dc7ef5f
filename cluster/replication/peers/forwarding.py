"""Forwards a follower's writes and reads to the leader.

On the follower, `Forwarder` combines the waiting calls into as few messages as possible. On the leader,
`ForwardHandler` serves those messages.

Invariants:
- The leader does not validate forwarded operations again. The follower's API has validated them, and `apply` refuses
  any that are invalid.
- An operation that was not sent was not applied. One that was sent but got no response has an unknown outcome.
- Calls share a message only if the leader would refuse them for the same reasons (`ForwardKind`).
- Only a few bulk messages are in flight at a time, so a renewal never waits behind many of them, either on the
  connection or at the leader.

This module does not deal with how operations are applied.
"""

import asyncio
import enum
import itertools
from collections import OrderedDict, defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from garbagetruck.cluster.errors import (
    Draining,
    MemberUnreachable,
    NoLeader,
    NoQuorum,
    NotLeader,
    OperatingError,
    OutcomeUnknown,
    Overloaded,
)
from garbagetruck.cluster.fatal import OnFatal, Tasks, make_exceptions_fatal
from garbagetruck.cluster.gateway import PeerUnreachable, SnapshotRecord
from garbagetruck.cluster.machine.records.codec import (
    Unreadable,
    decode_operations,
    decode_outcomes,
    encode_operations,
    encode_outcomes,
)
from garbagetruck.cluster.machine.records.operations import (
    ForwardedOperation,
    Operation,
    ReportDigest,
)
from garbagetruck.cluster.machine.records.outcomes import Outcome
from garbagetruck.cluster.raft.wire import Frame
from garbagetruck.cluster.replication.commit_queue import (
    BEGINNINGS,
    HEARTBEATS,
    RENEWALS,
    CommitQueue,
    may_be_comeback,
    split_operations,
)
from garbagetruck.cluster.replication.leadership import Leadership
from garbagetruck.cluster.replication.peers.mesh import PeerMesh
from garbagetruck.cluster.replication.peers.wire import (
    FailureResponse,
    OutcomesResponse,
    PeerRequest,
    PeerResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    SnapshotRequest,
    SnapshotResponse,
    SubmitRequest,
    TransferRequest,
    TransferResponse,
    WorkRequest,
    WorkResponse,
    build_failure_response,
    error_from_response,
)

ANSWER_MARGIN_MS = 50
"""The most by which a caller's timeout is shortened when its call is forwarded to the leader.

The margin lets the leader's response arrive before the caller gives up.
"""
RENEWALS_SHARE = 4
"""Renewals and releases have a reserved share of the limit on outstanding forwarded calls: 1 / this value."""
BULK_BYTES_MIN = 16 * 1024
"""The encoded size from which a forwarded call counts as large ("bulk"). Only a few such messages are sent at a time.

A call of the kind `RENEWALS` or `RELEASES` never counts as bulk.
"""
BULK_MESSAGES_MAX = 4
"""The most messages with large ("bulk") calls that may be in flight to one leader.

Further large calls wait on the follower.
"""
TIMEOUT_MS_MAX = 300_000
"""The longest time that a forwarded write or snapshot request may wait, whatever timeout its sender asks for."""
SNAPSHOT_TIMEOUT_SHARE = 0.9
"""The fraction of the caller's timeout that a peer gets for taking a snapshot, so that its response arrives in time."""


class ForwardKind(enum.Enum):
    """The kinds of forwarded calls, in the order in which they are sent. Only calls of one kind can share a message.

    The kinds are kept apart because the leader refuses a message as a whole: if its queue is full, a disk is almost
    full, or a feature is not enabled. A renewal must not fail just because another caller's acquire was in the same
    message (I1).
    """

    READS = "reads"
    RENEWALS = "renewals"
    """Heartbeats. The leader reserves queue capacity for them, and accepts them even while a disk is almost full."""
    RELEASES = "releases"
    """Calls that release leases, and calls of holders that may be returning after their lease expired.

    Like heartbeats, these calls can use the leader's reserved queue capacity. Unlike heartbeats, they have no priority.
    """
    BEGINNINGS = "beginnings"
    """Calls that only acquire leases or open sessions."""
    NONE = "none"
    """Calls that belong to none of the other kinds.

    Each is sent in its own message, because such calls are rare, and may differ in the feature level that they require.
    """
    BULK = "bulk"
    """Large calls. Each is sent in its own message."""


def classify_call(operations: Sequence[Operation], size_bytes: int) -> ForwardKind:
    if all(isinstance(each, HEARTBEATS) for each in operations):
        return ForwardKind.RENEWALS
    if all(isinstance(each, RENEWALS) or may_be_comeback(each) for each in operations):
        return ForwardKind.RELEASES
    if size_bytes >= BULK_BYTES_MIN:
        return ForwardKind.BULK
    if all(isinstance(each, BEGINNINGS) for each in operations):
        return ForwardKind.BEGINNINGS
    return ForwardKind.NONE


@dataclass(frozen=True, slots=True)
class MessageBounds:
    """The limits on the size of one forwarded message, and on the number of calls in flight to one leader."""

    operations_max: int
    bytes_max: int
    outstanding_max: int


@dataclass(slots=True, eq=False)
class _Call:
    """One write or read that is being forwarded to the leader. A read has no operations."""

    kind: ForwardKind
    operations: tuple[ForwardedOperation, ...] = ()
    encoded: bytes = b""
    deadline_s: float | None = None
    future: asyncio.Future[Any] = field(default_factory=asyncio.Future)
    sent: bool = False

    def fail(self, reason: str) -> None:
        """Fail the call because no response arrived.

        The error is `OutcomeUnknown` for a write that was already sent, and `NoLeader` for any other call.
        """
        if self.future.done():
            return
        if self.sent and self.kind is not ForwardKind.READS:
            self.future.set_exception(OutcomeUnknown(f"{reason}; it may or may not be applied"))
        else:
            self.future.set_exception(NoLeader(f"{reason}; nothing was applied"))


class _Outbox:
    """The pending calls to one leader.

    Each leader has its own outbox, so that an unresponsive former leader does not delay calls to its successor.
    """

    def __init__(self) -> None:
        self.calls: dict[_Call, None] = {}
        self.unsent: dict[ForwardKind, OrderedDict[_Call, None]] = {each: OrderedDict() for each in ForwardKind}
        self.unanswered = 0
        """The number of sent messages that have no response yet, including those whose callers have given up."""
        self.unanswered_bulk = 0
        self.sending = False

    def sendable_kinds(self) -> list[ForwardKind]:
        """Return the kinds that have unsent calls.

        Bulk calls are left out while too many bulk messages are in flight.
        """
        held_back = ForwardKind.BULK if self.unanswered_bulk >= BULK_MESSAGES_MAX else None
        return [kind for kind, calls in self.unsent.items() if calls and kind is not held_back]


class Forwarder:
    """Sends a follower's requests to the leader. It runs on the node's main loop.

    Each method raises the `OperatingError` that the peer returned, or `OutcomeUnknown` if a change was sent but got no
    response.
    """

    def __init__(self, *, link: PeerMesh, bounds: MessageBounds, on_fatal: OnFatal) -> None:
        self._link = link
        self._bounds = bounds
        self._on_fatal = on_fatal
        self._senders = Tasks(on_fatal)
        self._outboxes: dict[str, _Outbox] = defaultdict(_Outbox)

    async def submit(
        self, leader_id: str, operations: tuple[ForwardedOperation, ...], *, timeout_s: float
    ) -> tuple[Outcome, ...]:
        """Forward the operations to the leader, in several messages if necessary, and return their outcomes.

        Raise `NoLeader` if nothing could be sent.
        """
        bounds = self._bounds
        deadline_s = asyncio.get_running_loop().time() + timeout_s
        encoded = encode_operations(operations)
        pieces = [(operations, encoded)]
        if len(operations) > bounds.operations_max or len(encoded) > bounds.bytes_max:
            pieces = [
                (each, encode_operations(each))
                for each, _ in split_operations(operations, bounds.operations_max, bounds.bytes_max)
            ]
        outcomes: tuple[Outcome, ...] = ()
        try:
            for piece, encoded in pieces:
                kind = classify_call(piece, len(encoded))
                outcomes += await self._forward_call(leader_id, _Call(kind, piece, encoded, deadline_s))
        except OperatingError as error:
            if outcomes:
                raise OutcomeUnknown(
                    f"one part of the request was applied, and the next failed: {error}", leader=error.leader
                ) from error
            raise
        return outcomes

    async def read_index(self, leader_id: str) -> ReadIndexResponse:
        """Request the commit index for a linearizable read from the leader.

        Raise `NoLeader` if there is no response. The caller must apply a timeout.
        """
        response: ReadIndexResponse = await self._forward_call(leader_id, _Call(ForwardKind.READS))
        return response

    async def transfer_leadership(self, leader_id: str, to: str) -> str:
        """Ask the leader to transfer leadership to `to`, and return the new leader. The caller must apply a timeout."""
        try:
            response = self._link.request(leader_id, partial(TransferRequest, to=to))
        except PeerUnreachable as error:
            raise NoLeader(f"the leader, {leader_id}, cannot be reached: {error}; no transfer was started") from error
        try:
            return expect_response(TransferResponse, await response).leader_id
        except PeerUnreachable as error:
            raise OutcomeUnknown(
                f"{leader_id} was asked to transfer leadership, but did not answer: {error}"
            ) from error

    async def create_snapshot(self, node_id: str, request_id: str, *, timeout_s: float) -> SnapshotRecord:
        """Ask the node `node_id`, which need not be the leader, to take a snapshot and copy it to the storage."""
        request = partial(
            SnapshotRequest, request_id=request_id, timeout_ms=int(timeout_s * SNAPSHOT_TIMEOUT_SHARE * 1_000)
        )
        try:
            response = self._link.request(node_id, request)
        except PeerUnreachable as error:
            raise MemberUnreachable(f"{node_id} cannot be reached from here: {error}; nothing was done") from error
        try:
            async with asyncio.timeout(timeout_s):
                return expect_response(SnapshotResponse, await response).snapshot
        except (PeerUnreachable, TimeoutError) as error:
            raise OutcomeUnknown(f"{node_id} was asked for a snapshot, and did not answer: {error}") from error

    async def stop(self) -> None:
        """Fail all forwarded reads and writes that are in progress. This is idempotent."""
        for outbox in self._outboxes.values():
            for call in outbox.calls:
                call.fail("this node stopped before the leader answered")
        self._outboxes.clear()
        await self._senders.stop()

    async def _forward_call(self, leader_id: str, call: _Call) -> Any:
        """Queue a call for the leader, and wait for its result.

        Raise `Overloaded` if too many calls are outstanding.
        """
        outbox = self._outboxes[leader_id]
        calls_max = self._bounds.outstanding_max
        if call.kind not in (ForwardKind.RENEWALS, ForwardKind.RELEASES):
            calls_max -= calls_max // RENEWALS_SHARE
        if max(len(outbox.calls), outbox.unanswered) >= calls_max:
            raise Overloaded(f"{calls_max} forwarded calls are already waiting for the leader; nothing was applied")
        outbox.calls[call] = outbox.unsent[call.kind][call] = None
        self._start_sending(leader_id, outbox)
        timer = None
        if call.deadline_s is not None:
            timeout_reason = f"the leader, {leader_id}, did not answer in time"
            timer = asyncio.get_running_loop().call_at(call.deadline_s, call.fail, timeout_reason)
        try:
            return await call.future
        finally:
            if timer is not None:
                timer.cancel()
            del outbox.calls[call]
            outbox.unsent[call.kind].pop(call, None)

    def _start_sending(self, leader_id: str, outbox: _Outbox) -> None:
        if not outbox.sending:
            outbox.sending = True
            self._senders.start(self._send_queued_calls(leader_id, outbox), f"forward-{leader_id}")

    async def _send_queued_calls(self, leader_id: str, outbox: _Outbox) -> None:
        def on_response(calls: list[_Call], response: asyncio.Future[Frame]) -> None:
            outbox.unanswered -= 1
            make_exceptions_fatal(partial(_deliver_response, leader_id, calls, response), self._on_fatal)()
            if calls[0].kind is ForwardKind.BULK:
                outbox.unanswered_bulk -= 1
            if outbox.unsent[ForwardKind.BULK]:
                self._start_sending(leader_id, outbox)

        while kinds := outbox.sendable_kinds():
            for kind in kinds:  # the kinds are served round-robin, so that none of them starves
                calls = self._take_calls_for_message(outbox.unsent[kind])
                if not calls:
                    continue
                try:
                    response = self._link.request(leader_id, partial(_build_request, calls))
                except PeerUnreachable as error:
                    for call in calls:
                        call.fail(f"the leader, {leader_id}, cannot be reached ({error})")
                    continue
                for call in calls:
                    call.sent = True
                outbox.unanswered += 1
                if kind is ForwardKind.BULK:
                    outbox.unanswered_bulk += 1
                response.add_done_callback(partial(on_response, calls))
                await self._link.drain(leader_id)
        outbox.sending = False

    def _take_calls_for_message(self, unsent: OrderedDict[_Call, None]) -> list[_Call]:
        """Remove and return as many calls from the front of `unsent` as fit into one message."""
        calls: list[_Call] = []
        operations = size_bytes = 0
        while unsent:
            call = next(iter(unsent))
            operations += len(call.operations)
            size_bytes += len(call.encoded)
            full = operations > self._bounds.operations_max or size_bytes > self._bounds.bytes_max
            if calls and (full or call.kind in (ForwardKind.NONE, ForwardKind.BULK)):
                break
            del unsent[call]
            if not call.future.done():
                calls.append(call)
        return calls


def _build_request(calls: list[_Call], request_id: int) -> PeerRequest:
    """Build one request for the calls, which are all of one kind.

    For writes, the request's timeout is derived from the latest of the calls' deadlines.
    """
    if calls[0].kind is ForwardKind.READS:
        return ReadIndexRequest(request_id)
    encoded = calls[0].encoded
    if len(calls) > 1:
        encoded = encode_operations([operation for call in calls for operation in call.operations])
    latest_deadline_s = max(call.deadline_s or 0 for call in calls)
    left_ms = int((latest_deadline_s - asyncio.get_running_loop().time()) * 1_000)
    margin_ms = min(ANSWER_MARGIN_MS, left_ms // 10)
    return SubmitRequest(request_id, encoded, max(1, left_ms - margin_ms))


def _deliver_response(leader_id: str, calls: list[_Call], response: asyncio.Future[Frame]) -> None:
    """Complete each call with its part of the leader's response, or with the error."""
    try:
        results = _split_response(calls, response.result())
    except (PeerUnreachable, Unreadable) as error:
        for call in calls:
            call.fail(f"the leader, {leader_id}, gave no usable answer ({error})")
        return
    for call, result in zip(calls, results, strict=True):
        if call.future.done():
            continue
        if isinstance(result, FailureResponse):
            call.future.set_exception(error_from_response(result))
        else:
            call.future.set_result(result)


def _split_response(calls: list[_Call], response: Frame) -> Sequence[object]:
    """Split the response to a combined request into one result for each call."""
    if isinstance(response, FailureResponse):
        return [response] * len(calls)
    if calls[0].kind is ForwardKind.READS:
        return [expect_response(ReadIndexResponse, response)] * len(calls)
    outcomes = decode_outcomes(expect_response(OutcomesResponse, response).outcomes)
    offsets = [0, *itertools.accumulate(len(call.operations) for call in calls)]
    if len(outcomes) != offsets[-1]:
        raise Unreadable(f"{len(outcomes)} outcomes for {offsets[-1]} operations")
    return [outcomes[start:end] for start, end in itertools.pairwise(offsets)]


def expect_response[ResponseT: PeerResponse](kind: type[ResponseT], response: Frame) -> ResponseT:
    """Return the response if it has the type `kind`.

    For a `FailureResponse`, raise the error that it carries. For any other type, raise `PeerUnreachable`.
    """
    if isinstance(response, FailureResponse):
        raise error_from_response(response)
    if not isinstance(response, kind):
        raise PeerUnreachable("the peer sent the wrong kind of response")
    return response


class ForwardHandler:
    """Serves the requests that other nodes forward to this node. It runs on the node's main loop.

    Any node serves a snapshot request. The other requests are meant for the leader.
    """

    def __init__(
        self,
        *,
        queue: CommitQueue,
        leadership: Leadership,
        api_addresses: Mapping[str, str],
        on_report: Callable[[ReportDigest], None],
        take_snapshot: Callable[[str, float], Awaitable[SnapshotRecord]],
        serve_work: Callable[[WorkRequest], Awaitable[WorkResponse]],
    ) -> None:
        """Create the handler.

        `on_report` is called with each forwarded report of a node's digest, before the report is in the log.
        `take_snapshot` takes a snapshot of this node, given a request id and a timeout in seconds.
        """
        self._on_report = on_report
        self._queue = queue
        self._leadership = leadership
        self._api_addresses = api_addresses
        self._draining = False
        self._take_snapshot = take_snapshot
        self._serve_work = serve_work

    def drain(self) -> None:
        """Refuse all further requests with `Draining`, so that their senders retry with the next leader."""
        self._draining = True

    async def handle(self, request: PeerRequest) -> PeerResponse:
        """Serve one forwarded request.

        An `OperatingError` is returned as a `FailureResponse` instead of being raised.
        """
        try:
            if self._draining:
                raise Draining("the leader is shutting down; nothing was applied")
            if isinstance(request, SnapshotRequest):
                return SnapshotResponse(
                    request.id, await self._take_snapshot(request.request_id, self._clamp_timeout_s(request))
                )
            if self._leadership.is_elected and not self._leadership.has_recent_majority_contact:
                raise NoQuorum("no majority answers the leader; nothing was applied")
            if isinstance(request, WorkRequest):
                return await self._serve_work(request)
            if isinstance(request, ReadIndexRequest):
                confirmed = await self._leadership.confirm(for_follower=True)
                return ReadIndexResponse(request.id, confirmed.commit_index, confirmed.clock_ms, confirmed.term)
            if isinstance(request, TransferRequest):
                return TransferResponse(request.id, await self._leadership.transfer(request.to))
            operations = decode_operations(request.operations)
            for each in operations:
                if isinstance(each, ReportDigest):
                    self._on_report(each)
            outcomes = await self._queue.submit(operations, timeout_s=self._clamp_timeout_s(request))
            return OutcomesResponse(request.id, encode_outcomes(outcomes))
        except Unreadable as error:
            return build_failure_response(
                request.id, NotLeader(f"the request could not be read: {error}; nothing was applied")
            )
        except OperatingError as error:
            if error.leader is None:
                error.leader = self._api_addresses.get(self._leadership.leader_id or "")
            return build_failure_response(request.id, error)

    def _clamp_timeout_s(self, request: SubmitRequest | SnapshotRequest) -> float:
        return min(max(1, request.timeout_ms), TIMEOUT_MS_MAX) / 1_000
