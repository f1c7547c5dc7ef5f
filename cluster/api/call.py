"""What a method works with: its `Call`, and through it the node (`Backend`).

Invariant: an operation passes `Call.check` before it is committed, so an invalid one never enters the log.

Must not know: gRPC, how operations reach the leader, or what they do.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from typing import TypeVar

import msgspec

from garbagetruck.cluster.access.guard import Access
from garbagetruck.cluster.api import errors
from garbagetruck.cluster.api.feed import EventFeed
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
from garbagetruck.cluster.machine import namespaces
from garbagetruck.cluster.machine.features import LEVEL_NEWEST
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.model import DEFAULT_NAMESPACE
from garbagetruck.cluster.machine.operations import Caller, ClientOperation, WithCaller
from garbagetruck.cluster.machine.outcomes import Outcome, Reason, Refused
from garbagetruck.cluster.machine.validation import check_operation
from garbagetruck.cluster.open_streams import MemberStreams
from garbagetruck.cluster.status import NodeStatus
from garbagetruck.cluster.turns import TurnBudget
from garbagetruck.v1 import error_pb2, header_pb2

OutcomeT = TypeVar("OutcomeT", bound=Outcome)
OperationT = TypeVar("OperationT", bound=WithCaller)

STALE = header_pb2.READ_CONSISTENCY_STALE
ITEMS_PER_SLICE = 64
"""How many items of a batch are translated before other calls get their turn on the loop."""
BATCHED_ITEMS_MAX = 3_000
"""Items of large batches that one node works on at once. Five nodes' worth fit into the default commit queue."""
TIMEOUT_S_MIN = 0.001
TIMEOUT_ROUNDING = 0.02
"""gRPC rounds a timeout up by about a hundredth, so the server's deadline is later than the caller's."""
DEADLINE_MARGIN_S = 0.05
"""The node gives up this long before the caller's deadline, so that its error still arrives."""


class BatchRoom:
    """Makes large batches wait in line before any work is spent on them. Renewals then queue behind few items."""

    def __init__(self) -> None:
        self._items = 0
        self._line = asyncio.Lock()
        self._freed = asyncio.Event()

    @asynccontextmanager
    async def taken(self, items: int, timeout_s: float) -> AsyncIterator[None]:
        """Raises `Overloaded` if there is no room in time."""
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
    """For each port. More are closed at once, and their clients go to another node."""
    handshake_ms_max: int = 5_000
    """A connection that has not begun HTTP/2 by then is closed, so that silent ones do not keep clients out."""
    items_per_request_max: int = 1_000
    watch_idle_ms_max: int = 5_000
    """An idle watch sends an empty response after this long."""


@dataclass(slots=True, kw_only=True)
class Backend:
    """What all calls of one node share. Runs on the node's main loop."""

    gateway: Gateway
    machine: Machine
    """This node's own state, which may be a moment behind: for hints and feature levels, never for an answer."""
    cleanups: CleanupResolver
    peers: PeerStatus
    streams: MemberStreams
    workers: WorkerCalls
    members: MemberCheck
    snapshots: SnapshotSource
    history: HistorySource | None = None
    """None: the node has no storage."""
    draw_id: Callable[[], str]
    """26 unguessable characters, 128 bits or more."""
    limits: ApiLimits
    has_caught_up: Callable[[], bool] = lambda: True
    """Whether `machine` has been current at some moment since the node's start."""
    access: Access = field(default_factory=Access)
    budget: TurnBudget = field(default_factory=TurnBudget)
    last_heard: dict[str, NodeStatus] = field(default_factory=dict)
    """The last status of each current member."""
    batches: BatchRoom = field(default_factory=BatchRoom)
    session_streams: set["Call"] = field(default_factory=set, init=False)
    """The calls of `AttachSession`. They have their own limit, and a node that stops does not wait for them."""
    worker_machines: dict[str, tuple[float, set[str]]] = field(default_factory=dict, init=False)
    """By host: when the leader was asked for the roots of its workers, and the answer."""
    feed: EventFeed = field(init=False)
    signs: SignsOfLife = field(init=False)
    stream_closes: StreamCloses = field(init=False)

    def __post_init__(self) -> None:
        self.feed = EventFeed(self.gateway, self.machine)
        self.signs = SignsOfLife(self.gateway, self.machine)
        self.stream_closes = StreamCloses(self.gateway)


class Call:
    """One call. Its methods raise `CallError` and `OperatingError`, which the server turns into a status.

    `remaining_s` gives the time until the caller's deadline, or None if it has none.
    """

    __slots__ = ("_remaining_s", "_view", "deadline", "namespace", "node", "request_id", "rights", "wrote")

    def __init__(self, node: Backend, remaining_s: Callable[[], float | None]) -> None:
        self.node = node
        self.rights = UNCHECKED
        self.wrote = False
        """Whether the call may have had an effect."""
        self._remaining_s = remaining_s
        self._view: ReadView | None = None

    def begin(self, request: object) -> None:
        """Start the work on a request, or on the next message of a stream."""
        self.namespace: str = getattr(request, "namespace", "") or DEFAULT_NAMESPACE
        self.request_id: str = getattr(request, "request_id", "")
        self.restart_timeout()

    def restart_timeout(self) -> None:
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
    def timeout_s(self) -> float:
        return max(TIMEOUT_S_MIN, self.deadline - asyncio.get_running_loop().time())

    @property
    def entered_ms(self) -> int:
        """The cluster time to stamp an operation of this moment with."""
        return self.node.gateway.entered_ms()

    def actor(self, claimed: str = "") -> str:
        """Who events name: the caller's grant, or without one the name that it gave."""
        return self.rights.grant.name or claimed

    def with_certificate(self, operation: OperationT) -> OperationT:
        """Add the expiry of the caller's certificate: after it, the caller cannot even connect to be refused."""
        caller = self.rights.caller
        if not caller.certificate_expires_ms or not self.node.machine.features.callers:
            return operation
        return msgspec.structs.replace(
            operation, caller=Caller(caller.grant.name, expires_unix_ms=caller.certificate_expires_ms)
        )

    def check(self, operation: ClientOperation) -> None:
        """Refuse arguments that the machine would refuse."""
        refused = check_operation(operation, self.node.machine.bounds)
        if refused is not None:
            raise errors.of_refusal(refused)

    def check_items(self, name: str, count: int) -> None:
        most = self.node.limits.items_per_request_max
        if count == 0:
            raise errors.invalid(name, "is empty; name at least one")
        if count > most:
            raise errors.invalid(name, f"has {count} items; at most {most} go into one request")

    async def require_namespace(self) -> None:
        """Refuse an unknown namespace.

        A new namespace may not have reached this node, so a miss is confirmed by a linearizable read. A node that has
        applied nothing yet also reads, because even an empty machine has the default namespace.
        """
        name = self.namespace
        machine = self.node.machine
        if machine.cluster_id and machine.namespace(name) is not None:
            return
        if (await self.read()).machine.namespace(name) is None:
            raise errors.of_refusal(namespaces.not_found_refusal(name))

    async def catch_up(self) -> None:
        """Call it before targets are derived for a write. How they are spelled follows from the recorded stores."""
        if not self.node.has_caught_up():
            await self.read()

    async def submit(self, operation: ClientOperation, expected: type[OutcomeT]) -> OutcomeT:
        """Check and commit one operation, and return its outcome. A refusal is raised."""
        self.check(operation)
        if operation.namespace:
            await self.require_namespace()
        (outcome,) = await self.commit((operation,))
        return accepted(outcome, expected)

    async def commit(self, operations: Sequence[ClientOperation]) -> Sequence[Outcome]:
        """Commit operations that have passed `check`. Returns one outcome for each, refusals included."""
        self.wrote = True
        return await self.node.gateway.submit(operations, timeout_s=self.timeout_s) if operations else ()

    async def commit_items(self, operations: Sequence[ClientOperation]) -> Sequence[Outcome]:
        """As `commit`, for a batch. If this node lags too far for every item, the call fails, so clients move on."""
        outcomes = await self.commit(operations)
        too_old = [each for each in outcomes if isinstance(each, Refused) and each.reason is Reason.REQUEST_TOO_OLD]
        if too_old and len(too_old) == len(outcomes):
            raise errors.of_refusal(too_old[0])
        return outcomes

    async def read(self, consistency: int = header_pb2.READ_CONSISTENCY_LINEARIZABLE) -> ReadView:
        """A view to answer from, before the next await."""
        if consistency not in header_pb2.ReadConsistency.values():
            raise errors.invalid("consistency", f"is {consistency}, which this version does not know")
        wanted = Consistency.STALE if consistency == STALE else Consistency.LINEARIZABLE
        self._view = await self.node.gateway.read(wanted, timeout_s=self.timeout_s)
        return self._view

    async def read_in_turn(self, consistency: int, line: str = "lists") -> ReadView:
        """As `read`, for a slice of long work. The view is at least as new as one that `read` gives now."""
        view = await self.read(consistency)
        await self.node.budget.wait(line)
        applied_index = max(view.applied_index, self.node.gateway.header().applied_index)
        self._view = replace(view, clock_ms=max(view.clock_ms, view.machine.clock_ms), applied_index=applied_index)
        return self._view

    async def item_errors(self, refusals: Sequence[tuple[int, Refused]]) -> list[error_pb2.ItemError]:
        """The refused items of a batch, by rising index. The first slice does not wait: they may be of renewals."""
        items: list[error_pb2.ItemError] = []
        for position, refused in refusals:
            if items and len(items) % ITEMS_PER_SLICE == 0:
                await self.node.budget.wait()
            items.append(error_pb2.ItemError(index=position, status=errors.of_refusal(refused).status()))
        return items

    def fill_header(self, header: header_pb2.ResponseHeader, node: Header) -> None:
        """A read reports the view that it answered from. An unknown age is reported as the cluster's whole time."""
        view = None if self.wrote else self._view
        header.cluster_id = node.cluster_id
        header.node_id = node.node_id
        header.leader_id = node.leader_id
        header.term = node.term
        header.incarnation = node.incarnation
        used = self.node.machine.level_used
        header.feature_level = used if used == LEVEL_NEWEST else self.node.machine.feature_level
        header.applied_index = (view or node).applied_index
        header.clock_ms = (view or node).clock_ms
        if view is not None:
            header.age_ms = view.age_ms if view.age_ms >= 0 else max(view.clock_ms, 1)


def accepted(outcome: Outcome, expected: type[OutcomeT]) -> OutcomeT:
    """The outcome, unless it is a refusal: that is raised."""
    if isinstance(outcome, Refused):
        raise errors.of_refusal(outcome)
    assert isinstance(outcome, expected), outcome
    return outcome


def require(name: str, value: str) -> None:
    if not value:
        raise errors.invalid(name, "is empty; it needs a value")
