"""Reports the clients' requests and the nodes' responses to the simulator's lease checker (the oracle).

A response counts when a node sends it, whether or not it arrives. A client stops relying on a lease when it sends the
release.
"""

from collections.abc import Callable, Sequence
from copy import deepcopy
from typing import Any

from grpc import aio

from garbagetruck.chaos.simulator.oracle import Oracle
from garbagetruck.client import errors
from garbagetruck.client.connection.failures import error_from_rpc, error_from_status, may_have_been_applied
from garbagetruck.cluster.api.lease import derive_item_request_id
from garbagetruck.cluster.machine.records import REFUSED_HOLD
from garbagetruck.v1 import lease_pb2, resource_pb2, session_pb2, temporary_pb2

ENDED = (errors.LeaseEnded, errors.LeaseNotFound, errors.SessionEnded, errors.SessionNotFound)
DENIED = (errors.PermissionDenied, errors.Unauthenticated)


class Witness:
    """Observes the gRPC calls of all clients, and reports them to the simulator's lease checker (the oracle)."""

    def __init__(self, oracle: Oracle) -> None:
        self._oracle = oracle

    def on_request_sent(self, request: Any) -> Callable[[Any], None]:
        """Record that a client is sending a request. Return the callback to call with the node's response or error."""
        oracle = self._oracle
        sent_ns = self._oracle.now_ns()
        request = deepcopy(request)  # The client may modify a batch for its retry while this attempt is in flight.
        for request_id in _get_request_ids_of_acquires(request):
            oracle.record_attempt(request_id)
        match request:
            case lease_pb2.RenewRequest() | lease_pb2.BatchRenewRequest():
                oracle.timers.difference_update(_renewed_lease_ids(request))
            case lease_pb2.ReleaseRequest():
                oracle.record_release(request.lease_id)
            case lease_pb2.BatchReleaseRequest():
                for each in (*request.lease_ids, *request.acquire_request_ids):
                    oracle.record_release(each)
            case session_pb2.CloseSessionRequest():
                oracle.record_session_close(request.session_id)
            case resource_pb2.ForgetRequest() if request.force:
                oracle.record_all_leases_released(request.resource)
            case resource_pb2.UnholdRequest() if request.hold_id == REFUSED_HOLD:
                oracle.record_all_leases_released(request.resource)

        def on_answer(answer: Any) -> None:
            if isinstance(answer, aio.AioRpcError):
                self._on_error(request, answer)
            else:
                self._on_response(request, answer, sent_ns)

        return on_answer

    def on_stream_response(self, session_id: str) -> None:
        """Record that a node has sent a response on a session's stream."""
        self._oracle.attached.add(session_id)

    def _on_error(self, request: Any, failure: aio.AioRpcError) -> None:
        error = error_from_rpc(failure)
        if not may_have_been_applied(failure):
            for request_id in _get_request_ids_of_acquires(request):
                self._oracle.record_acquire_not_applied(request_id, error.reason)
        if isinstance(request, lease_pb2.RenewRequest):
            self._on_renewal_failed(request.lease_id, error)
        elif isinstance(request, lease_pb2.ReleaseRequest) and request.keep_resource and isinstance(error, DENIED):
            self._oracle.record_denied_keep(request.lease_id)
        elif isinstance(request, lease_pb2.GetLeaseRequest) and isinstance(error, ENDED):
            self._oracle.check_reported_lease_end(request.lease_id, "read as unknown")
        elif isinstance(request, session_pb2.RenewSessionRequest) and isinstance(error, ENDED):
            self._oracle.check_reported_session_end(request.session_id, error.reason)
        elif isinstance(request, session_pb2.RenewSessionRequest) and isinstance(error, DENIED):
            self._oracle.record_session_denial(request.session_id)

    def _on_response(self, request: Any, response: Any, sent_ns: int) -> None:
        oracle = self._oracle
        match response:
            case lease_pb2.AcquireResponse():
                self._on_lease_granted(request.request_id, response.lease, sent_ns)
            case lease_pb2.BatchAcquireResponse():
                for request_id, result in zip(_get_request_ids_of_acquires(request), response.results, strict=True):
                    self._on_batch_item_result(request_id, result, sent_ns)
            case lease_pb2.RenewResponse():
                oracle.record_renewal(request.lease_id, sent_ns, response.remaining_ms)
            case lease_pb2.BatchRenewResponse():
                for lease_id, remaining_ms in zip(request.lease_ids, response.remaining_ms, strict=True):
                    oracle.record_renewal(lease_id, sent_ns, remaining_ms)
                for each in response.errors:
                    self._on_renewal_failed(request.lease_ids[each.index], error_from_status(each.status))
            case lease_pb2.GetLeaseResponse() if response.lease.state != lease_pb2.LEASE_STATE_ACTIVE:
                oracle.check_reported_lease_end(
                    request.lease_id, f"a read at node {response.header.node_id} reported that the lease had ended"
                )
            case session_pb2.OpenSessionResponse():
                oracle.record_session_renewal(response.session.id, sent_ns, response.session.remaining_ms)
            case session_pb2.RenewSessionResponse():
                oracle.record_session_renewal(request.session_id, sent_ns, response.remaining_ms)
            case temporary_pb2.KeepResponse() if request.earlier_token:
                oracle.repeated_ns[request.resource] = oracle.now_ns()

    def _on_batch_item_result(self, request_id: str, result: lease_pb2.AcquireResult, sent_ns: int) -> None:
        if result.HasField("lease"):
            self._on_lease_granted(request_id, result.lease, sent_ns)
        elif isinstance(error := error_from_status(result.error), errors.Refused):
            self._oracle.record_acquire_not_applied(request_id, error.reason)

    def _on_lease_granted(self, request_id: str, lease: lease_pb2.Lease, sent_ns: int) -> None:
        self._oracle.record_acquire(
            request_id=request_id,
            lease_id=lease.id,
            key=lease.resource,
            token=lease.fencing_token,
            sent_ns=sent_ns,
            remaining_ms=lease.remaining_ms if lease.state == lease_pb2.LEASE_STATE_ACTIVE else 0,
            session_id=lease.session_id,
        )

    def _on_renewal_failed(self, lease_id: str, error: errors.GarbageTruckError) -> None:
        if isinstance(error, ENDED):
            self._oracle.check_reported_lease_end(lease_id, error.reason)
        elif isinstance(error, DENIED):
            self._oracle.record_denial(lease_id)


def _get_request_ids_of_acquires(request: Any) -> list[str]:
    """Return the request id of each acquire in a single or batch request. Other requests have none."""
    if isinstance(request, lease_pb2.BatchAcquireRequest):
        return [
            each.request_id or derive_item_request_id(request.request_id, at) for at, each in enumerate(request.items)
        ]
    return [request.request_id] if isinstance(request, lease_pb2.AcquireRequest) else []


def _renewed_lease_ids(request: lease_pb2.RenewRequest | lease_pb2.BatchRenewRequest) -> Sequence[str]:
    return [request.lease_id] if isinstance(request, lease_pb2.RenewRequest) else request.lease_ids
