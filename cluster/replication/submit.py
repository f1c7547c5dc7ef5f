"""Routes validated operations to the leader.

On the leader, `NodeGateway.submit` passes the operations to the commit queue (`commit_queue.py`). On a follower, it
forwards them to the leader (`peers/forwarding.py`). Reads and leadership transfers are routed in the same way.
ARCHITECTURE.md describes this as the second step ("station 2") on the path of a write.

Invariants:
- An operation is retried only within the caller's timeout, and only after an error which proves that nothing was
  applied.
- A linearizable read is answered only after this node has applied the commit index that the leader confirmed.

This module does not deal with protobuf, gRPC, or how batches are built.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import override

from garbagetruck.cluster.errors import (
    Draining,
    NoLeader,
    NoQuorum,
    NotLeader,
    OperatingError,
    OutcomeUnknown,
    Starting,
)
from garbagetruck.cluster.gateway import Consistency, Gateway, Header, ReadView
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records.operations import ForwardedOperation
from garbagetruck.cluster.machine.records.outcomes import Outcome
from garbagetruck.cluster.raft.log import ReplicatedLog
from garbagetruck.cluster.replication.applier import Applier
from garbagetruck.cluster.replication.commit_queue import CommitQueue
from garbagetruck.cluster.replication.leadership import Leadership
from garbagetruck.cluster.replication.peers.forwarding import Forwarder

LEADER_WAIT_SHARE = 0.8
"""The fraction of the caller's timeout that may be spent finding a leader, so that `NoLeader` is returned in time."""
LEADER_WAIT_S_MAX = 5.0
"""The longest time to wait for a leader, regardless of the caller's timeout."""
RETRY_PAUSE_S = 0.03
"""The delay before a call to the leader is retried.

The retry needs a timer, because the cause of the error may go away without any event on this node.
"""


class NodeGateway(Gateway):
    """The entry point through which the API reads and writes the replicated state. It runs on the node's main loop.

    `api_addresses` maps node ids to API addresses. `meter` is called with the error type and the number of operations
    whenever a write fails with an `OperatingError`, unless this node refused it because it is draining.
    """

    def __init__(
        self,
        *,
        node_id: str,
        log: ReplicatedLog,
        machine: Machine,
        applier: Applier,
        queue: CommitQueue,
        leadership: Leadership,
        forwarder: Forwarder,
        api_addresses: Mapping[str, str],
        meter: Callable[[type[Exception], int], None],
    ) -> None:
        self._meter = meter
        self._node_id = node_id
        self._log = log
        self._machine = machine
        self._applier = applier
        self._queue = queue
        self._leadership = leadership
        self._forwarder = forwarder
        self._api_addresses = api_addresses
        self._draining = False

    def drain(self) -> None:
        """Refuse all new writes with `Draining`. Writes in progress continue, and reads are still served."""
        self._draining = True

    @override
    def header(self) -> Header:
        leader_id = self._leadership.leader_id or ""
        return Header(
            cluster_id=self._machine.cluster_id,
            node_id=self._node_id,
            leader_id=leader_id,
            leader_api=self._api_addresses.get(leader_id, ""),
            term=self._log.status.term,
            applied_index=self._applier.applied_index,
            clock_ms=self._leadership.clock_ms(),
            age_ms=self._applier.age_ms(),
            incarnation=self._machine.incarnation,
        )

    @override
    def entered_ms(self) -> int:
        # This time has already been applied here, so no current or future leader will give a batch an earlier time.
        return self._machine.clock_ms

    @override
    async def submit(self, operations: Sequence[ForwardedOperation], *, timeout_s: float) -> Sequence[Outcome]:
        if self._draining:
            raise Draining("this node is shutting down; nothing was applied", leader=self._get_leader_api_address())
        group = tuple(operations)

        def submit_to_leader(leader_id: str, remaining_s: float) -> Awaitable[Sequence[Outcome]]:
            if leader_id == self._node_id:
                return self._queue.submit(group, timeout_s=remaining_s)
            return self._forwarder.submit(leader_id, group, timeout_s=remaining_s)

        try:
            return await self.call_at_leader(submit_to_leader, timeout_s=timeout_s)
        except OperatingError as error:
            self._meter(type(error), len(group))
            error.leader = error.leader or self._get_leader_api_address()
            raise

    @override
    async def read(self, consistency: Consistency, *, timeout_s: float) -> ReadView:
        if consistency is Consistency.STALE:
            return ReadView(
                self._machine, self._leadership.clock_ms(), self._applier.applied_index, self._applier.age_ms()
            )
        began_s = asyncio.get_running_loop().time()
        leader_deadline_s = began_s + min(timeout_s * LEADER_WAIT_SHARE, LEADER_WAIT_S_MAX)
        try:
            index, clock_ms = await self._fetch_read_index(began_s + timeout_s, leader_deadline_s)
            if self._applier.applied_index < index:
                await self._wait_until_applied(index, began_s + timeout_s)
        except OperatingError as error:
            error.leader = error.leader or self._get_leader_api_address()
            raise
        return ReadView(self._machine, max(clock_ms, self._machine.clock_ms), self._applier.applied_index, 0)

    @override
    async def transfer_leadership(self, to: str, *, timeout_s: float) -> str:
        async def request_transfer(leader_id: str, remaining_s: float) -> str:
            if leader_id == to:
                return to
            try:
                async with asyncio.timeout(remaining_s):
                    if leader_id == self._node_id:
                        return await self._leadership.transfer(to)
                    return await self._forwarder.transfer_leadership(leader_id, to)
            except TimeoutError as error:
                raise OutcomeUnknown(
                    f"{to or 'another node'} has not become the leader yet, but may still do so"
                ) from error

        return await self.call_at_leader(request_transfer, timeout_s=timeout_s)

    async def call_at_leader[AnswerT](
        self, call: Callable[[str, float], Awaitable[AnswerT]], *, timeout_s: float
    ) -> AnswerT:
        """Call `call` with the leader's id and the seconds left, and retry if that node cannot serve as leader."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + timeout_s
        leader_deadline_s = loop.time() + min(timeout_s * LEADER_WAIT_SHARE, LEADER_WAIT_S_MAX)
        while True:
            leader_id = await self._find_leader(leader_deadline_s)
            try:
                return await call(leader_id, deadline_s - loop.time())
            except (NotLeader, NoLeader, NoQuorum, Draining) as error:
                await self._wait_before_retry(leader_deadline_s, error)

    @override
    async def wait_applied_past(self, event_index: int) -> None:
        await self._applier.wait_applied_past(event_index)

    async def _fetch_read_index(self, deadline_s: float, leader_deadline_s: float) -> tuple[int, int]:
        """Return the commit index that a linearizable read must wait for, and the leader's cluster time."""
        while True:
            leader_id = await self._find_leader(leader_deadline_s)
            try:
                async with asyncio.timeout_at(deadline_s):
                    if leader_id == self._node_id:
                        confirmed = await self._leadership.confirm()
                        return confirmed.commit_index, confirmed.clock_ms
                    answer = await self._forwarder.read_index(leader_id)
                    return answer.commit_index, answer.clock_ms
            except TimeoutError as error:
                if leader_id == self._node_id:
                    raise NoQuorum("this node is the leader, but no majority answered it in time") from error
                raise NoLeader(f"the leader, {leader_id}, did not answer in time") from error
            except OperatingError as error:
                await self._wait_before_retry(leader_deadline_s, error)

    async def _wait_until_applied(self, index: int, deadline_s: float) -> None:
        """Wait until this node has applied the entry at `index`. Raise `Starting` if the deadline passes first."""
        try:
            async with asyncio.timeout_at(deadline_s):
                await self._applier.wait_applied(index)
        except TimeoutError as error:
            raise Starting(
                f"this node is catching up: it has applied {self._applier.applied_index} of {index} log entries"
            ) from error

    async def _find_leader(self, deadline_s: float) -> str:
        """Wait for a leader and return its id.

        This node's own id is returned only while it is the leader and a majority is responding. Raise `NoLeader`,
        `NoQuorum` or `Starting` if the deadline passes first.
        """
        leadership = self._leadership
        while True:
            leader_id = leadership.leader_id
            if leader_id is not None and (leader_id != self._node_id or leadership.has_recent_majority_contact):
                return leader_id
            try:
                async with asyncio.timeout_at(deadline_s):
                    await leadership.wait_changed()
            except TimeoutError as error:
                raise self._build_no_leader_error() from error

    def _build_no_leader_error(self) -> OperatingError:
        """Return the error that explains why no leader is available."""
        if self._leadership.leader_id is None:
            return NoLeader("no leader is known: too few nodes are up, or an election is going on; nothing was applied")
        if not self._leadership.is_elected and self._applier.backlog_entries:
            backlog = self._applier.backlog_entries
            return Starting(f"this node was elected, and has {backlog} entries to apply first; nothing was applied")
        return NoQuorum(
            "this node is the leader, but no majority answers it: too few nodes are up; nothing was applied"
        )

    async def _wait_before_retry(self, deadline_s: float, error: OperatingError) -> None:
        """Wait before a retry, for `RETRY_PAUSE_S` or until leadership changes. Raise `error` if no time is left.

        If `error` is `Draining`, raise `NoLeader` instead, because it is the leader that is shutting down, and not this
        node.
        """
        if asyncio.get_running_loop().time() + RETRY_PAUSE_S >= deadline_s:
            if isinstance(error, Draining):
                raise NoLeader(f"the leader is shutting down, and no other was found: {error}") from error
            raise error
        try:
            async with asyncio.timeout(RETRY_PAUSE_S):
                await self._leadership.wait_changed()
        except TimeoutError:
            pass

    def _get_leader_api_address(self) -> str | None:
        return self._api_addresses.get(self._leadership.leader_id or "") or None
