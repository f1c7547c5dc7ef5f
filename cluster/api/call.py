"""The context that every API method receives: a `Call` for the request, and the node's shared `Backend`.

Invariant: an operation passes `Call.check` before it is committed, so an invalid operation never enters the Raft log.

This module does not deal with gRPC, with how operations reach the leader, or with what the operations do.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace

import msgspec

from garbagetruck.cluster.access.guard import Access
from garbagetruck.cluster.api import errors
from garbagetruck.cluster.api.feed import EventFeed
from garbagetruck.cluster.api.references.reader_limits import ReaderLimits
from garbagetruck.cluster.api.rights import UNCHECKED
from garbagetruck.cluster.api.signs_of_life import SignsOfLife
from garbagetruck.cluster.api.stream_closes import StreamCloses
from garbagetruck.cluster.errors import Overloaded
from garbagetruck.cluster.gateway import (
    CleanupResolver,
    Consistency,
    Gateway,
    Header,
    HistorySource,
    MemberCheck,
    PeerStatus,
    ReadView,
    SnapshotSource,
    WorkerCalls,
)
from garbagetruck.cluster.machine import refusals
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import DEFAULT_NAMESPACE
from garbagetruck.cluster.machine.records.operations import Caller, ClientOperation, WithCaller
from garbagetruck.cluster.machine.records.outcomes import Outcome, Reason, Refused
from garbagetruck.cluster.machine.records.validation import check_operation
from garbagetruck.cluster.open_streams import MemberStreams
from garbagetruck.cluster.references import NoReferences, References
from garbagetruck.cluster.status import NodeStatus
from garbagetruck.cluster.turns import TurnBudget
from garbagetruck.v1 import error_pb2, header_pb2

STALE = header_pb2.READ_CONSISTENCY_STALE
ITEMS_PER_SLICE = 64
"""How many items of a batch call are processed before the call yields the event loop to other calls."""
BATCHED_ITEMS_MAX = 3_000
"""The most items of large batch calls that one node processes concurrently.

The default commit queue has room for this many items from each of five nodes.
"""
TIMEOUT_S_MIN = 0.001
TIMEOUT_ROUNDING = 0.02
"""The fraction of a timeout that is subtracted to allow for rounding.

gRPC rounds a timeout up by about 1%, so the server's deadline is later than the caller's.
"""
DEADLINE_MARGIN_S = 0.05
"""The node times out this long before the caller's deadline, so that its error still reaches the caller."""


class BatchRoom:
    """Limits how many items of large batch calls are in progress, so that renewals never queue behind many items.

    A large call waits for capacity before any work is spent on it.
    """

    def __init__(self) -> None:
        self._items = 0
        self._line = asyncio.Lock()
        self._freed = asyncio.Event()

    @asynccontextmanager
    async def reserve(self, items: int, timeout_s: float) -> AsyncIterator[None]:
        """Reserve capacity for a batch call while the block runs. Raise `Overloaded` if none is free in time."""
        items = min(items, BATCHED_ITEMS_MAX) if items > ITEMS_PER_SLICE else 0
        if items:
            try:
                async with asyncio.timeout(timeout_s), self._line:
                    while self._items + items > BATCHED_ITEMS_MAX:
                        self._freed.clear()
                        await self._freed.wait()
            except TimeoutError:
                raise Overloaded("the node is busy with other batches; nothing was applied") from None
        self._items += items
        try:
            yield
        finally:
            self._items -= items
            self._freed.set()


@dataclass(frozen=True, slots=True, kw_only=True)
class ApiLimits:
    """Limits of one node's API. The first five are the settings of `[api]`."""

    message_bytes_max: int = 4_194_304
    calls_max: int = 2_000
    streams_max: int = 10_000
    timeout_ms: int = 5_000
    timeout_ms_max: int = 10_000
    connections_max: int = 1_000_000
    """The most connections on each port. Further connections are closed, so their clients try another node."""
    handshake_ms_max: int = 5_000
    """The timeout for a new connection to begin HTTP/2, so that idle connections cannot use up the connection limit."""
    items_per_request_max: int = 1_000
    watch_idle_ms_max: int = 5_000
    """An idle watch sends an empty response after this long."""


@dataclass(slots=True, kw_only=True)
class Backend:
    """The parts of a node that all API calls share. Used only on the node's main loop."""

    gateway: Gateway
    machine: Machine
    """This node's local state machine, which may lag behind the leader.

    Use it only for hints. Responses must be based on `Call.read`.
    """
    cleanups: CleanupResolver
    peers: PeerStatus
    streams: MemberStreams
    workers: WorkerCalls
    members: MemberCheck
    snapshots: SnapshotSource
    history: HistorySource | None = None
    """The source of the cleanup history, or None if the node has no storage."""
    draw_id: Callable[[], str]
    """Returns a new random id of 26 characters, with at least 128 bits of entropy."""
    limits: ApiLimits
    has_caught_up: Callable[[], bool] = lambda: True
    """Returns True if `machine` has caught up with the leader at least once since the node started."""
    reason_not_serving: Callable[[], str] = lambda: ""
    """Returns why the node serves only `SERVED_BELOW_LEVEL`, or "" once the cluster's feature level is high enough."""
    references: References = field(default_factory=NoReferences)
    access: Access = field(default_factory=Access)
    budget: TurnBudget = field(default_factory=TurnBudget)
    last_heard: dict[str, NodeStatus] = field(default_factory=dict)
    """The last status that each current member has reported, by node id."""
    batches: BatchRoom = field(default_factory=BatchRoom)
    session_streams: set[Call] = field(default_factory=set, init=False)
    """The open `AttachSession` calls. They have a separate limit, and a stopping node does not wait for them."""
    worker_machines: dict[str, tuple[float, set[str]]] = field(default_factory=dict, init=False)
    """A cache of the leader's answers about which machines a host's workers run on.

    The key is the host id, and the value is (time of the request, machine identities).
    """
    feed: EventFeed = field(init=False)
    reader_limits: ReaderLimits = field(init=False)
    signs: SignsOfLife = field(init=False)
    stream_closes: StreamCloses = field(init=False)

    def __post_init__(self) -> None:
        self.feed = EventFeed(self.gateway, self.machine)
        self.reader_limits = ReaderLimits(self.machine, self.peers)
        self.signs = SignsOfLife(self.gateway, self.machine)
        self.stream_closes = StreamCloses(self.gateway)


class Call:
    """The context of one API call: its deadline, namespace and access rights, and methods to read and write the state.

    The methods raise `CallError` and `OperatingError`, which the server converts to a gRPC status. `remaining_s`
    returns the time until the caller's deadline, or None if the caller has set none.
    """

    __slots__ = ("_remaining_s", "_view", "deadline", "namespace", "node", "request_id", "rights", "wrote")

    def __init__(self, node: Backend, remaining_s: Callable[[], float | None]) -> None:
        self.node = node
        self.rights = UNCHECKED
        self.wrote = False
        """True once the call has attempted a write, so that it may have had an effect."""
        self._remaining_s = remaining_s
        self._view: ReadView | None = None

    def begin(self, request: object) -> None:
        """Take the namespace and request id from a request, and start the timeout.

        A stream calls this for each message.
        """
        self.namespace: str = getattr(request, "namespace", "") or DEFAULT_NAMESPACE
        self.request_id: str = getattr(request, "request_id", "")
        self.restart_timeout()

    def restart_timeout(self) -> None:
        """Set `deadline` from the caller's remaining time, or from the default timeout if the caller has none."""
        limits = self.node.limits
        remaining_s = self._remaining_s()
        if remaining_s is None:
            timeout_s = limits.timeout_ms / 1_000
        else:
            margin_s = min(DEADLINE_MARGIN_S + remaining_s * TIMEOUT_ROUNDING, remaining_s / 2)
            timeout_s = min(remaining_s - margin_s, limits.timeout_ms_max / 1_000)
        self.deadline = asyncio.get_running_loop().time() + timeout_s

    @property
    def has_deadline(self) -> bool:
        return self._remaining_s() is not None

    @property
    def patience_s(self) -> float:
        """How long the caller still waits. Unlike `timeout_s`, the node's longest timeout does not limit this."""
        return self._remaining_s() or self.timeout_s

    @property
    def timeout_s(self) -> float:
        return max(TIMEOUT_S_MIN, self.deadline - asyncio.get_running_loop().time())

    @property
    def entered_ms(self) -> int:
        """The current cluster time, for the `entered_ms` field of a new operation."""
        return self.node.gateway.entered_ms()

    def resolve_actor_name(self, claimed: str = "") -> str:
        """Return the name under which events record the caller.

        This is the name of the caller's grant. Without a grant it is `claimed`, the name that the caller gave in its
        request.
        """
        return self.rights.grant.name or claimed

    def with_certificate_expiry[OperationT: WithCaller](self, operation: OperationT) -> OperationT:
        """Return the operation with the expiry time of the caller's client certificate added, if the caller has one.

        Once the certificate has expired, the caller cannot even connect, and looks like a program that has died. The
        state machine needs the expiry time to tell the two cases apart.
        """
        caller = self.rights.caller
        if not caller.certificate_expires_ms:
            return operation
        return msgspec.structs.replace(
            operation, caller=Caller(caller.grant.name, expires_unix_ms=caller.certificate_expires_ms)
        )

    def check(self, operation: ClientOperation) -> None:
        """Raise `CallError` if the state machine would refuse the operation's arguments as invalid."""
        refused = check_operation(operation, self.node.machine.bounds)
        if refused is not None:
            raise errors.from_refusal(refused)

    def check_item_count(self, name: str, count: int) -> None:
        """Raise `CallError` if the request's list `name` is empty, or has too many items."""
        most = self.node.limits.items_per_request_max
        if count == 0:
            raise errors.invalid(name, "is empty; specify at least one item")
        if count > most:
            raise errors.invalid(name, f"has {count} items; at most {most} are allowed in one request")

    async def require_namespace(self) -> None:
        """Raise `CallError` if the call's namespace does not exist.

        A new namespace may not have been replicated to this node yet, so a miss is confirmed by a linearizable read. A
        node that has applied no entries yet also reads, because even an empty state machine has the default namespace.
        """
        name = self.namespace
        machine = self.node.machine
        if machine.cluster_id and machine.namespace(name) is not None:
            return
        if (await self.read()).machine.namespace(name) is None:
            raise errors.from_refusal(refusals.namespace_not_found(name))

    async def catch_up(self) -> None:
        """Wait until this node has caught up with the leader, unless it has already done so since it started.

        Call this before computing a cleanup's target for a write. The node needs the replicated state for that, because
        the standard form of a target depends on which stores the cluster has recorded.
        """
        if not self.node.has_caught_up():
            await self.read()

    async def submit[OutcomeT: Outcome](self, operation: ClientOperation, expected: type[OutcomeT]) -> OutcomeT:
        """Validate and commit one operation, and return its outcome. Raise `CallError` if it is refused."""
        self.check(operation)
        if operation.namespace:
            await self.require_namespace()
        (outcome,) = await self.commit((operation,))
        return expect_outcome(outcome, expected)

    async def commit(self, operations: Sequence[ClientOperation]) -> Sequence[Outcome]:
        """Commit operations that have passed `check`. Returns one outcome for each, refusals included."""
        self.wrote = True
        return await self.node.gateway.submit(operations, timeout_s=self.timeout_s) if operations else ()

    async def commit_items(self, operations: Sequence[ClientOperation]) -> Sequence[Outcome]:
        """Commit the operations of a batch call, and return one outcome for each operation.

        If this node lags behind the leader, the state machine may refuse all of the operations as too old. In that case
        raise `CallError`, so that the client tries another node.
        """
        outcomes = await self.commit(operations)
        too_old = [each for each in outcomes if isinstance(each, Refused) and each.reason is Reason.REQUEST_TOO_OLD]
        if too_old and len(too_old) == len(outcomes):
            raise errors.from_refusal(too_old[0])
        return outcomes

    async def read(self, consistency: int = header_pb2.READ_CONSISTENCY_LINEARIZABLE) -> ReadView:
        """Return a view of the state with the requested consistency. The view is valid only until the next `await`."""
        if consistency not in header_pb2.ReadConsistency.values():
            raise errors.invalid("consistency", f"is {consistency}, which this version does not know")
        wanted = Consistency.STALE if consistency == STALE else Consistency.LINEARIZABLE
        self._view = await self.node.gateway.read(wanted, timeout_s=self.timeout_s)
        return self._view

    async def read_for_expensive_query(self, consistency: int, line: str = "lists") -> ReadView:
        """Return a view of the state for expensive work, such as a listing, once the node has CPU time to spare for it.

        `line` names the queue in which the call waits for its turn. The returned view is at least as new as the view
        that `read` would return now.
        """
        view = await self.read(consistency)
        await self.node.budget.wait(line)
        applied_index = max(view.applied_index, self.node.gateway.header().applied_index)
        self._view = replace(view, clock_ms=max(view.clock_ms, view.machine.clock_ms), applied_index=applied_index)
        return self._view

    async def build_item_errors(self, refusals: Sequence[tuple[int, Refused]]) -> list[error_pb2.ItemError]:
        """Convert the refusals of a batch call to `ItemError`s. `refusals` has (position, refusal) in rising order.

        The first `ITEMS_PER_SLICE` refusals are converted without yielding to the event loop, because they may belong
        to an urgent renewal.
        """
        items: list[error_pb2.ItemError] = []
        for position, refused in refusals:
            if items and len(items) % ITEMS_PER_SLICE == 0:
                await self.node.budget.wait()
            items.append(error_pb2.ItemError(index=position, status=errors.from_refusal(refused).status()))
        return items

    def fill_header(self, header: header_pb2.ResponseHeader, node: Header) -> None:
        """Fill in the response header.

        If the call wrote nothing, the header's log index and time come from the view of the state that the call last
        read. If the age of that view is unknown, the header reports all the cluster time that has ever elapsed as the
        age.
        """
        view = None if self.wrote else self._view
        header.cluster_id = node.cluster_id
        header.node_id = node.node_id
        header.leader_id = node.leader_id
        header.term = node.term
        header.incarnation = node.incarnation
        machine = self.node.machine
        used = machine.level_used
        # The first case is only faster: the cluster's level cannot exceed that of this node.
        header.feature_level = used if used == machine.level else machine.feature_level
        header.applied_index = (view or node).applied_index
        header.clock_ms = (view or node).clock_ms
        if view is not None:
            header.age_ms = view.age_ms if view.age_ms >= 0 else max(view.clock_ms, 1)


def expect_outcome[OutcomeT: Outcome](outcome: Outcome, expected: type[OutcomeT]) -> OutcomeT:
    """Return the outcome as the expected type. Raise `CallError` if it is a refusal."""
    if isinstance(outcome, Refused):
        raise errors.from_refusal(outcome)
    assert isinstance(outcome, expected), outcome
    return outcome


def require(name: str, value: str) -> None:
    """Raise `CallError` if the request's field `name` is empty."""
    if not value:
        raise errors.invalid(name, "is empty; it needs a value")
