"""Forwards a follower's writes and reads to the leader.

On the follower, `Forwarder` sends the calls that wait in few messages. On the leader, `ForwardHandler` answers.

Invariants:
- The leader only decodes what it is sent. The follower's API has checked it, and `apply` refuses what is invalid.
- What was not sent was not applied. What was sent and not answered has an unknown outcome.
- Operations share a message only if the leader would refuse them for the same reasons (`ForwardKind`).
- Few bulk messages are under way at once, so neither the connection nor the leader has many ahead of a renewal.

Must not know: how operations are applied.
"""

import asyncio
import enum
import itertools
from collections import OrderedDict, defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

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
from garbagetruck.cluster.machine.codec import (
    Unreadable,
    decode_operations,
    decode_outcomes,
    encode_operations,
    encode_outcomes,
)
from garbagetruck.cluster.machine.operations import (
    ForwardedOperation,
    Operation,
    ReportDigest,
)
from garbagetruck.cluster.machine.outcomes import Outcome
from garbagetruck.cluster.raft.wire import Frame
from garbagetruck.cluster.replication.commit_queue import (
    BEGINNINGS,
    HEARTBEATS,
    RENEWALS,
    CommitQueue,
    cut,
    may_be_comeback,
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
    error_of,
    failure,
)

ANSWER_MARGIN_MS = 50
"""The leader gets this much less time than the caller has, so that its answer arrives in time."""
RENEWALS_SHARE = 4
"""One of so many calls is kept for renewals."""
BULK_BYTES_MIN = 16 * 1024
BULK_MESSAGES_MAX = 4
"""Unanswered messages of bulk calls to one leader. Further bulk calls wait here."""
TIMEOUT_MS_MAX = 300_000
"""The longest that a forwarded operation may wait at the leader, whatever the follower asks."""
ASKED_SHARE = 0.9
"""The share of the caller's time that a peer gets for a snapshot, so that its answer arrives in time."""

ResponseT = TypeVar("ResponseT", bound=PeerResponse)


class ForwardKind(enum.Enum):
    """The kinds of calls that may share one forwarded message, in the order in which they are sent.

    The leader refuses a message as a whole if its queue is full, a disk is low, or a feature is not enabled. A timely
    renewal must not fail because another caller's acquire was in the same message (I1).
    """

    READS = "reads"
    RENEWALS = "renewals"
    """The leader keeps room for them, and takes them while its disk is almost full."""
    RELEASES = "releases"
    """The same, but they do not pass other work, as renewals do."""
    BEGINNINGS = "beginnings"
    NONE = "none"
    """Never shared between callers. These are rare, and each may need a different feature level."""
    BULK = "bulk"
    """Large calls, which are not shared either."""


def forward_kind_of(operations: Sequence[Operation], size_bytes: int) -> ForwardKind:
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
    """What goes into one message, and what may be under way to one leader."""

    operations_max: int
    bytes_max: int
    outstanding_max: int


@dataclass(slots=True, eq=False)
class _Call:
    """One caller's write, or a read, which has no operations."""

    kind: ForwardKind
    operations: tuple[ForwardedOperation, ...] = ()
    encoded: bytes = b""
    deadline_s: float | None = None
    future: asyncio.Future[Any] = field(default_factory=asyncio.Future)
    sent: bool = False

    def fail(self, reason: str) -> None:
        """End the call without an answer from the leader."""
        if self.future.done():
            return
        if self.sent and self.kind is not ForwardKind.READS:
            self.future.set_exception(OutcomeUnknown(f"{reason}; it may or may not be applied"))
        else:
            self.future.set_exception(NoLeader(f"{reason}; nothing was applied"))


class _Outbox:
    """The calls to one leader. Each has its own, so that a former leader that hangs delays no call to the next."""

    def __init__(self) -> None:
        self.calls: dict[_Call, None] = {}
        self.unsent: dict[ForwardKind, OrderedDict[_Call, None]] = {each: OrderedDict() for each in ForwardKind}
        self.unanswered = 0
        """Messages at the leader, whose callers may have given up."""
        self.unanswered_bulk = 0
        self.sending = False

    def sendable(self) -> list[ForwardKind]:
        held_back = ForwardKind.BULK if self.unanswered_bulk >= BULK_MESSAGES_MAX else None
        return [kind for kind, calls in self.unsent.items() if calls and kind is not held_back]


class Forwarder:
    """The follower's side. Runs on the node's main loop.

    Each call raises the peer's `OperatingError`, or `OutcomeUnknown` if a change was sent and not answered.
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
        """Have the leader commit the operations, in several messages if need be. Raises `NoLeader` if none was sent."""
        bounds = self._bounds
        deadline_s = asyncio.get_running_loop().time() + timeout_s
        encoded = encode_operations(operations)
        pieces = [(operations, encoded)]
        if len(operations) > bounds.operations_max or len(encoded) > bounds.bytes_max:
            pieces = [
                (each, encode_operations(each)) for each, _ in cut(operations, bounds.operations_max, bounds.bytes_max)
            ]
        outcomes: tuple[Outcome, ...] = ()
        try:
            for piece, encoded in pieces:
                kind = forward_kind_of(piece, len(encoded))
                outcomes += await self._call(leader_id, _Call(kind, piece, encoded, deadline_s))
        except OperatingError as error:
            if outcomes:
                raise OutcomeUnknown(
                    f"one part was applied, and the next failed: {error}", leader=error.leader
                ) from error
            raise
        return outcomes

    async def read_index(self, leader_id: str) -> ReadIndexResponse:
        """Ask the leader for a read index. The caller sets the deadline. Raises `NoLeader` without an answer."""
        response: ReadIndexResponse = await self._call(leader_id, _Call(ForwardKind.READS))
        return response

    async def transfer_leadership(self, leader_id: str, to: str) -> str:
        """Ask the leader to hand over, and return the new leader. The caller sets the deadline."""
        try:
            response = self._link.request(leader_id, partial(TransferRequest, to=to))
        except PeerUnreachable as error:
            raise NoLeader(f"the leader, {leader_id}, cannot be reached: {error}; nothing was handed over") from error
        try:
            return expect(TransferResponse, await response).leader_id
        except PeerUnreachable as error:
            raise OutcomeUnknown(f"{leader_id} was asked to hand over, and did not answer: {error}") from error

    async def create_snapshot(self, node_id: str, request_id: str, *, timeout_s: float) -> SnapshotRecord:
        """Ask any node to take a snapshot and copy it to the storage."""
        request = partial(SnapshotRequest, request_id=request_id, timeout_ms=int(timeout_s * ASKED_SHARE * 1_000))
        try:
            response = self._link.request(node_id, request)
        except PeerUnreachable as error:
            raise MemberUnreachable(f"{node_id} cannot be reached from here: {error}; nothing was done") from error
        try:
            async with asyncio.timeout(timeout_s):
                return expect(SnapshotResponse, await response).snapshot
        except (PeerUnreachable, TimeoutError) as error:
            raise OutcomeUnknown(f"{node_id} was asked for a snapshot, and did not answer: {error}") from error

    async def stop(self) -> None:
        """Fail the reads and writes in progress. Idempotent."""
        for outbox in self._outboxes.values():
            for call in outbox.calls:
                call.fail("this node stopped before the leader answered")
        self._outboxes.clear()
        await self._senders.stop()

    async def _call(self, leader_id: str, call: _Call) -> Any:
        outbox = self._outboxes[leader_id]
        most = self._bounds.outstanding_max
        if call.kind not in (ForwardKind.RENEWALS, ForwardKind.RELEASES):
            most -= most // RENEWALS_SHARE
        if max(len(outbox.calls), outbox.unanswered) >= most:
            raise Overloaded(f"{most} calls are on their way to the leader; no more are sent, nothing was applied")
        outbox.calls[call] = outbox.unsent[call.kind][call] = None
        self._start_sending(leader_id, outbox)
        timer = None
        if call.deadline_s is not None:
            late = f"the leader, {leader_id}, did not answer in time"
            timer = asyncio.get_running_loop().call_at(call.deadline_s, call.fail, late)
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
            self._senders.start(self._send(leader_id, outbox), f"forward-{leader_id}")

    async def _send(self, leader_id: str, outbox: _Outbox) -> None:
        def answered(calls: list[_Call], response: asyncio.Future[Frame]) -> None:
            outbox.unanswered -= 1
            make_exceptions_fatal(partial(_deliver, leader_id, calls, response), self._on_fatal)()
            outbox.unanswered_bulk -= calls[0].kind is ForwardKind.BULK
            if outbox.unsent[ForwardKind.BULK]:
                self._start_sending(leader_id, outbox)

        while kinds := outbox.sendable():
            for kind in kinds:  # round robin, so that no kind starves
                if not (calls := self._gather(outbox.unsent[kind])):
                    continue
                try:
                    response = self._link.request(leader_id, partial(_request, calls))
                except PeerUnreachable as error:
                    for call in calls:
                        call.fail(f"the leader, {leader_id}, cannot be reached ({error})")
                    continue
                for call in calls:
                    call.sent = True
                outbox.unanswered += 1
                outbox.unanswered_bulk += kind is ForwardKind.BULK
                response.add_done_callback(partial(answered, calls))
                await self._link.drain(leader_id)
        outbox.sending = False

    def _gather(self, unsent: OrderedDict[_Call, None]) -> list[_Call]:
        """Take from the front what fits into one message."""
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


def _request(calls: list[_Call], request_id: int) -> PeerRequest:
    if calls[0].kind is ForwardKind.READS:
        return ReadIndexRequest(request_id)
    encoded = calls[0].encoded
    if len(calls) > 1:
        encoded = encode_operations([operation for call in calls for operation in call.operations])
    left_ms = int((max(call.deadline_s or 0 for call in calls) - asyncio.get_running_loop().time()) * 1_000)
    return SubmitRequest(request_id, encoded, max(1, left_ms - min(ANSWER_MARGIN_MS, left_ms // 10)))


def _deliver(leader_id: str, calls: list[_Call], response: asyncio.Future[Frame]) -> None:
    """Give each caller its share of one response."""
    try:
        shares = _shares(calls, response.result())
    except (PeerUnreachable, Unreadable) as error:
        for call in calls:
            call.fail(f"the leader, {leader_id}, gave no usable answer ({error})")
        return
    for call, share in zip(calls, shares, strict=True):
        if call.future.done():
            continue
        if isinstance(share, FailureResponse):
            call.future.set_exception(error_of(share))
        else:
            call.future.set_result(share)


def _shares(calls: list[_Call], response: Frame) -> Sequence[object]:
    if isinstance(response, FailureResponse):
        return [response] * len(calls)
    if calls[0].kind is ForwardKind.READS:
        return [expect(ReadIndexResponse, response)] * len(calls)
    outcomes = decode_outcomes(expect(OutcomesResponse, response).outcomes)
    offsets = [0, *itertools.accumulate(len(call.operations) for call in calls)]
    if len(outcomes) != offsets[-1]:
        raise Unreadable(f"{len(outcomes)} outcomes for {offsets[-1]} operations")
    return [outcomes[start:end] for start, end in itertools.pairwise(offsets)]


def expect(kind: type[ResponseT], response: Frame) -> ResponseT:
    """The response as `kind`. Raises the error that it carries, or `PeerUnreachable`."""
    if isinstance(response, FailureResponse):
        raise error_of(response)
    if not isinstance(response, kind):
        raise PeerUnreachable("it sent the wrong kind of response")
    return response


class ForwardHandler:
    """The leader's side. Runs on the node's main loop."""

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
        """`on_report` is called with each forwarded digest report, before it is in the log.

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
        """Take nothing more; callers try the next leader."""
        self._draining = True

    async def handle(self, request: PeerRequest) -> PeerResponse:
        try:
            if self._draining:
                raise Draining("the leader is shutting down; nothing was applied")
            if isinstance(request, SnapshotRequest):
                return SnapshotResponse(
                    request.id, await self._take_snapshot(request.request_id, self._timeout_s(request))
                )
            if self._leadership.leading and not self._leadership.in_touch:
                raise NoQuorum("no majority answers the leader; nothing was applied")
            if isinstance(request, WorkRequest):
                return await self._serve_work(request)
            if isinstance(request, ReadIndexRequest):
                confirmed = await self._leadership.confirm()
                return ReadIndexResponse(request.id, confirmed.commit_index, confirmed.clock_ms, confirmed.term)
            if isinstance(request, TransferRequest):
                return TransferResponse(request.id, await self._leadership.transfer(request.to))
            operations = decode_operations(request.operations)
            for each in operations:
                if isinstance(each, ReportDigest):
                    self._on_report(each)
            outcomes = await self._queue.submit(operations, timeout_s=self._timeout_s(request))
            return OutcomesResponse(request.id, encode_outcomes(outcomes))
        except Unreadable as error:
            return failure(request.id, NotLeader(f"the request could not be read: {error}; nothing was applied"))
        except OperatingError as error:
            if error.leader is None:
                error.leader = self._api_addresses.get(self._leadership.leader_id or "")
            return failure(request.id, error)

    def _timeout_s(self, request: SubmitRequest | SnapshotRequest) -> float:
        return min(max(1, request.timeout_ms), TIMEOUT_MS_MAX) / 1_000
