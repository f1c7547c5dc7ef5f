"""Routes the calls that only the leader's executor can answer to the leader.

These are the workers' calls, `ListHandlers`, and the question to a worker whether the target of an acquire exists.

A follower relays such a call over its connection to the leader, together with the caller's grant (permissions).

Invariants:

- All these calls are idempotent, so a call without a response is sent again, to whichever node leads then.
- A relayed call ends when its leader is deposed. A Poll moves to the new leader immediately, even if the old one hangs.
- Relayed calls have a separate concurrency limit, so they never crowd out lease renewals (I12).

This module does not deal with the content of the workers' tasks.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, override

from google.protobuf.message import Message

from garbagetruck.cluster.access.grants import Grant
from garbagetruck.cluster.cleanup.executor import CleanupExecutor
from garbagetruck.cluster.cleanup.existence import ask_worker
from garbagetruck.cluster.cleanup.ledger import ProposalError
from garbagetruck.cluster.cleanup.workers.inherited import build_inherited_report
from garbagetruck.cluster.errors import FeatureNotEnabled, NoLeader, NotLeader, Overloaded
from garbagetruck.cluster.gateway import PeerUnreachable, WorkerCalls, WorkerRefused
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.replication.leadership import Leadership
from garbagetruck.cluster.replication.peers.forwarding import expect_response
from garbagetruck.cluster.replication.peers.mesh import PeerMesh
from garbagetruck.cluster.replication.peers.wire import WorkRequest, WorkResponse
from garbagetruck.cluster.replication.submit import NodeGateway
from garbagetruck.v1 import cleanup_pb2, lease_pb2, worker_pb2

RELAYED_MAX = 4_096
POLL_S_MAX = 10.0
POLL_SHARE = 0.9
"""The share of the caller's timeout for which a Poll waits for tasks, so that its response arrives in time."""
HANG_UP = "HangUp"
"""A pseudo-method by which a follower notifies the leader that the worker behind a relayed Poll has disconnected."""
_MESSAGES: Mapping[str, tuple[type[Message], type[Message]]] = {
    "Poll": (worker_pb2.PollRequest, worker_pb2.PollResponse),
    "Begin": (worker_pb2.BeginRequest, worker_pb2.BeginResponse),
    "Answer": (worker_pb2.AnswerRequest, worker_pb2.AnswerResponse),
    "ListHandlers": (cleanup_pb2.ListHandlersRequest, cleanup_pb2.ListHandlersResponse),
    "Observe": (lease_pb2.AcquireRequest, worker_pb2.TaskAnswer),
}
_METHODS = {request: method for method, (request, _) in _MESSAGES.items()}


class NodeWorkerCalls(WorkerCalls):
    """Serves workers' RPCs if this node leads, and otherwise relays them to the leader.

    Runs on the node's main loop.
    """

    def __init__(
        self,
        *,
        node_id: str,
        machine: Machine,
        executor: CleanupExecutor,
        leadership: Leadership,
        gateway: NodeGateway,
        mesh: PeerMesh,
    ) -> None:
        self._node_id = node_id
        self._machine = machine
        self._executor = executor
        self._leadership = leadership
        self._gateway = gateway
        self._mesh = mesh
        self._relayed = 0

    @override
    async def call(self, request: Message, grant: Grant, *, timeout_s: float) -> Any:
        async def call_leader(leader_id: str, remaining_s: float) -> Message:
            if leader_id == self._node_id:
                return await self._serve_as_leader(request, grant, remaining_s)
            return await self._relay_to_leader(leader_id, request, grant, remaining_s)

        return await self._gateway.call_at_leader(call_leader, timeout_s=timeout_s)

    async def serve_relayed(self, relayed: WorkRequest) -> WorkResponse:
        """Serve, on the leader, a request that a follower has relayed. Raises `OperatingError`."""
        if relayed.method == HANG_UP:
            self._executor.roster.hang_up(worker_pb2.PollRequest.FromString(relayed.body), relayed.grant)
            return WorkResponse(relayed.id)
        if relayed.method not in _MESSAGES:
            raise FeatureNotEnabled(
                f"the leader's version does not support the call {relayed.method}; upgrade the leader"
            )
        request_type, _ = _MESSAGES[relayed.method]
        request = request_type.FromString(relayed.body)
        try:
            response = await self._serve_as_leader(request, relayed.grant, relayed.timeout_ms / 1_000)
        except WorkerRefused as error:
            return WorkResponse(relayed.id, refusal=(error.reason, error.field, error.problem))
        return WorkResponse(relayed.id, response.SerializeToString())

    async def _serve_as_leader(self, request: Message, grant: Grant, timeout_s: float) -> Message:
        if not self._leadership.leading:
            raise NotLeader("this node is not the leader")
        roster = self._executor.roster
        match request:
            case worker_pb2.PollRequest():
                if request.host:
                    await self._end_host_absence(request)
                return await roster.poll(request, grant, min(POLL_S_MAX, timeout_s * POLL_SHARE))
            case worker_pb2.BeginRequest():
                return roster.begin(request, grant)
            case worker_pb2.AnswerRequest():
                return await self._handle_answers(request, grant)
            case lease_pb2.AcquireRequest():
                return await ask_worker(self._executor.listing.registry, roster, request, timeout_s)
            case _:
                return self._executor.listing.build_response(getattr(request, "host", ""))

    async def _end_host_absence(self, request: worker_pb2.PollRequest) -> None:
        try:
            await self._executor.absences.end_absence((request.handler, request.host))
        except ProposalError as error:
            raise NoLeader(f"the leader could not record that the worker's host is back: {error}") from error

    async def _handle_answers(self, request: worker_pb2.AnswerRequest, grant: Grant) -> worker_pb2.AnswerResponse:
        """Pass a worker's answers on to the tasks that this leader assigned.

        If an earlier leader assigned a task, propose a report of the answer to the log instead.
        """
        roster = self._executor.roster
        others = [each for each in request.answers if not roster.has_task(request.worker_id, each.task_id, grant)]
        response = roster.answer(request, grant)
        inherited = (build_inherited_report(self._machine, each, grant) for each in others)
        reports = [report for report in inherited if report]
        if reports:
            try:
                await self._executor.listing.ledger.propose(reports)
            except ProposalError as error:
                raise NoLeader(f"the answers could not be recorded: {error}") from error
        return response

    async def _relay_to_leader(self, leader_id: str, request: Message, grant: Grant, timeout_s: float) -> Message:
        if self._relayed >= RELAYED_MAX:
            raise Overloaded(
                f"this node is already relaying {RELAYED_MAX} worker requests to the leader; try another node"
            )
        method = _METHODS[type(request)]
        relayed = partial(WorkRequest, body=request.SerializeToString(), grant=replace(grant, longer=()))
        self._relayed += 1
        try:
            answer = await self._request_from_leader(leader_id, partial(relayed, method=method), timeout_s)
        except PeerUnreachable as error:
            raise NoLeader(f"the leader, {leader_id}, gave no answer: {error}") from error
        except asyncio.CancelledError:
            if method == "Poll":
                with suppress(PeerUnreachable):
                    self._mesh.request(leader_id, partial(relayed, method=HANG_UP)).cancel()
            raise
        finally:
            self._relayed -= 1
        if answer.refusal is not None:
            raise WorkerRefused(*answer.refusal)
        _, response_type = _MESSAGES[method]
        return response_type.FromString(answer.body)

    async def _request_from_leader(self, leader_id: str, build: partial[WorkRequest], timeout_s: float) -> WorkResponse:
        """Send a request to the leader and await its response.

        Raise `PeerUnreachable` on a timeout or a leader change.
        """
        response = self._mesh.request(leader_id, partial(build, timeout_ms=int(timeout_s * 1_000)))
        deposed = asyncio.ensure_future(self._wait_for_leader_change(leader_id))
        try:
            await asyncio.wait((response, deposed), timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
            if not response.done():
                raise PeerUnreachable(
                    "that node is no longer the leader" if deposed.done() else "the request timed out"
                )
            return expect_response(WorkResponse, response.result())
        finally:
            response.cancel()
            deposed.cancel()

    async def _wait_for_leader_change(self, leader_id: str) -> None:
        while self._leadership.leader_id == leader_id:
            await self._leadership.wait_changed()
