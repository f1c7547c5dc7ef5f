"""Renews many leases in one request, either as a batch call or on a keep-alive stream.

The chaos run's log of calls gets a separate `Attempt` for each lease. A stream has only one request in flight at a
time, so that each response can be matched to its request.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from typing import Any

import grpc.aio

from garbagetruck.chaos.history import Attempt, Outcome, Verb
from garbagetruck.chaos.workload.caller import ATTEMPT_TIMEOUT_S, RecordingCaller, classify_error, classify_rpc_error
from garbagetruck.client.connection.failures import error_from_status
from garbagetruck.v1 import lease_pb2

STREAM_TIMEOUT_S = 60.0


@dataclass(frozen=True, slots=True)
class Renewed:
    """A lease to renew, and its TTL."""

    lease_id: str
    ttl_ms: int


async def renew_batch(caller: RecordingCaller, leases: Sequence[Renewed]) -> list[Attempt]:
    """Renew the leases with one `BatchRenew` call to a random node. Return one attempt for each lease, in order."""
    pending = _begin_attempts(caller, leases, caller.pick_random_node())
    request = lease_pb2.BatchRenewRequest(namespace=caller.namespace, lease_ids=[each.lease_id for each in leases])
    stubs = caller.context.nodes[pending[0].node]
    return await _await_and_record(caller, pending, stubs.lease.BatchRenew(request, timeout=ATTEMPT_TIMEOUT_S))


class Stream:
    """A keep-alive stream to one node."""

    def __init__(self, caller: RecordingCaller, node: str, call: Any) -> None:
        self._caller = caller
        self._node = node
        self._call = call
        self._sequence = 0

    async def renew(self, leases: Sequence[Renewed]) -> list[Attempt]:
        """Renew the leases with one request on the stream, and return one attempt for each lease.

        After a failed request, the stream cannot be used again.
        """
        self._sequence += 1
        request = lease_pb2.KeepAliveRequest(
            namespace=self._caller.namespace, sequence=self._sequence, lease_ids=[each.lease_id for each in leases]
        )
        return await _await_and_record(
            self._caller, _begin_attempts(self._caller, leases, self._node), self._send_and_receive(request)
        )

    async def _send_and_receive(self, request: lease_pb2.KeepAliveRequest) -> Any:
        await self._call.write(request)
        answer = await self._call.read()
        assert answer is grpc.aio.EOF or answer.sequence == request.sequence, "a response arrived out of order"
        return answer


@asynccontextmanager
async def open_stream(caller: RecordingCaller) -> AsyncIterator[Stream]:
    """Open a keep-alive stream to a random node for the duration of the block."""
    node = caller.pick_random_node()
    call = caller.context.nodes[node].lease.KeepAlive(timeout=STREAM_TIMEOUT_S)
    try:
        yield Stream(caller, node, call)
    finally:
        call.cancel()


def _begin_attempts(caller: RecordingCaller, leases: Sequence[Renewed], node: str) -> list[Attempt]:
    """Return one pending renewal attempt for each lease."""
    pending = caller.begin_attempt(Verb.RENEW, node)
    return [replace(pending, lease_id=each.lease_id, ttl_ms=each.ttl_ms) for each in leases]


async def _await_and_record(caller: RecordingCaller, pending: list[Attempt], response: Any) -> list[Attempt]:
    """Await the response, record each attempt and its outcome in the run's log of calls, and return the attempts.

    The attempts are recorded even if the call fails or is cancelled.
    """
    done = [replace(each, reason="CANCELLED") for each in pending]
    try:
        async with asyncio.timeout(ATTEMPT_TIMEOUT_S):
            done = _apply_response(pending, await response)
    except TimeoutError:
        done = [replace(each, reason="NO_ANSWER") for each in pending]
    except asyncio.InvalidStateError:  # The stream had already ended, so the request was not sent.
        done = [replace(each, outcome=Outcome.NOT_APPLIED, reason="STREAM_ENDED") for each in pending]
    except grpc.aio.AioRpcError as failure:
        outcome, reason = classify_rpc_error(failure)
        done = [replace(each, outcome=outcome, reason=reason) for each in pending]
    finally:
        ended_ns = caller.context.now_ns()
        done = [replace(each, ended_ns=ended_ns) for each in done]
        for each in done:
            caller.context.history.add(each)
    return done


def _apply_response(pending: list[Attempt], answer: Any) -> list[Attempt]:
    """Return the attempts with their outcomes filled in from the response."""
    if answer is grpc.aio.EOF:
        return [replace(each, reason="STREAM_ENDED") for each in pending]
    refused = {each.index: error_from_status(each.status) for each in answer.errors}
    done = []
    for index, (each, remaining_ms) in enumerate(zip(pending, answer.remaining_ms, strict=True)):
        if index in refused:
            outcome = classify_error(refused[index], sent=True)
            done.append(replace(each, outcome=outcome, reason=refused[index].reason))
        else:
            done.append(replace(each, outcome=Outcome.OK, remaining_ms=remaining_ms, term=answer.header.term))
    return done
