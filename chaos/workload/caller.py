"""Makes a client's gRPC calls, and records each of them in the history, even if it is cancelled.

Each call is a single request to a single node, without retries. The outcome of a failed call counts as unknown unless
the call provably had no effect.
"""

import random
import secrets
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import grpc
import grpc.aio

from garbagetruck.chaos.history import Attempt, History, Outcome, Verb
from garbagetruck.client.connection.endpoints import Stubs
from garbagetruck.client.connection.failures import error_from_rpc, was_never_sent
from garbagetruck.client.errors import GarbageTruckError, OutcomeUnknown, Refused, Unavailable
from garbagetruck.v1 import lease_pb2, resource_pb2, session_pb2

ATTEMPT_TIMEOUT_S = 2.0
REQUEST_LABEL = "request"
"""The lease label that holds the id of the creating request, so that duplicate leases can be detected."""


TENANT = "tenant"
"""The name of the second namespace.

Its keys are prefixed with this name, because targets must be unique across the whole cluster.
"""
NAMESPACES = ("", TENANT)
"""The namespaces that the clients use. The empty string means the default namespace."""


def namespace_of_key(key: str) -> str:
    """Return the namespace that a client's key belongs to."""
    return TENANT if key.startswith(f"{TENANT}-") else ""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunContext:
    """The state that all clients of a run share: the nodes' stubs, the history and the clock."""

    nodes: Mapping[str, Stubs]
    history: History
    now_ns: Callable[[], int]


@dataclass(slots=True)
class RecordingCaller:
    """Makes one client's calls and records them in the history. `random` chooses the node for each call."""

    name: str
    context: RunContext
    random: random.Random
    namespace: str = ""
    """The namespace in which all calls are made. It must agree with `namespace_of_key` for the keys used."""
    _run: str = field(default_factory=lambda: secrets.token_hex(4))
    _serial: int = 0

    def fresh_request_id(self) -> str:
        self._serial += 1
        return f"{self.name}-{self._run}-{self._serial}"

    def pick_random_node(self) -> str:
        return self.random.choice(sorted(self.context.nodes))

    async def acquire(
        self,
        key: str,
        request_id: str,
        *,
        ttl_ms: int,
        session_id: str = "",
        cleanup: Any = None,
        node: str = "",
        renewed: bool = False,
    ) -> Attempt:
        """Send one request to acquire a lease on `key`.

        For a lease in a session, `ttl_ms` must be the session's TTL. `renewed` declares that the holder will renew the
        lease, as the real client does.
        """
        request = lease_pb2.AcquireRequest(
            namespace=self.namespace,
            request_id=request_id,
            resource=key,
            holder=self.name,
            ttl_ms=0 if session_id else ttl_ms,
            session_id=session_id,
            cleanup=cleanup,
            renewed=renewed,
            labels={REQUEST_LABEL: request_id},
        )
        pending = self.begin_attempt(Verb.ACQUIRE, node)
        pending = replace(pending, request_id=request_id, key=key, ttl_ms=ttl_ms, session_id=session_id)
        return await self._send_and_record(pending, lambda stubs: stubs.lease.Acquire, request)

    async def renew(self, lease_id: str, *, ttl_ms: int, session_id: str = "") -> Attempt:
        pending = replace(self.begin_attempt(Verb.RENEW), lease_id=lease_id, ttl_ms=ttl_ms, session_id=session_id)
        return await self._send_and_record(
            pending,
            lambda stubs: stubs.lease.Renew,
            lease_pb2.RenewRequest(namespace=self.namespace, lease_id=lease_id),
        )

    async def release(self, lease_id: str, *, keep: bool = False) -> Attempt:
        pending = replace(self.begin_attempt(Verb.KEEP if keep else Verb.RELEASE), lease_id=lease_id)
        request = lease_pb2.ReleaseRequest(
            namespace=self.namespace, lease_id=lease_id, keep_resource=keep, request_id=self.fresh_request_id()
        )
        return await self._send_and_record(pending, lambda stubs: stubs.lease.Release, request)

    async def read(self, lease_id: str, node: str = "") -> Attempt:
        """Read a lease linearizably. If it has ended, the attempt is recorded as refused with the reason "ended"."""
        pending = replace(self.begin_attempt(Verb.READ, node), lease_id=lease_id)
        return await self._send_and_record(
            pending,
            lambda stubs: stubs.lease.GetLease,
            lease_pb2.GetLeaseRequest(namespace=self.namespace, lease_id=lease_id),
        )

    async def read_resource(self, key: str) -> Attempt:
        """Read a resource and its leases linearizably."""
        pending = replace(self.begin_attempt(Verb.LOOK), key=key)
        request = resource_pb2.GetResourceRequest(namespace=self.namespace, resource=key)
        return await self._send_and_record(pending, lambda stubs: stubs.resource.GetResource, request)

    async def open_session(self, request_id: str, *, ttl_ms: int) -> Attempt:
        pending = replace(self.begin_attempt(Verb.OPEN_SESSION), request_id=request_id, ttl_ms=ttl_ms)
        request = session_pb2.OpenSessionRequest(
            namespace=self.namespace, request_id=request_id, holder=self.name, ttl_ms=ttl_ms
        )
        return await self._send_and_record(pending, lambda stubs: stubs.session.OpenSession, request)

    async def renew_session(self, session_id: str, *, ttl_ms: int) -> Attempt:
        pending = replace(self.begin_attempt(Verb.RENEW_SESSION), session_id=session_id, ttl_ms=ttl_ms)
        request = session_pb2.RenewSessionRequest(namespace=self.namespace, session_id=session_id)
        return await self._send_and_record(pending, lambda stubs: stubs.session.RenewSession, request)

    async def close_session(self, session_id: str) -> Attempt:
        pending = replace(self.begin_attempt(Verb.CLOSE_SESSION), session_id=session_id)
        request = session_pb2.CloseSessionRequest(
            namespace=self.namespace, session_id=session_id, request_id=self.fresh_request_id()
        )
        return await self._send_and_record(pending, lambda stubs: stubs.session.CloseSession, request)

    def begin_attempt(self, verb: Verb, node: str = "") -> Attempt:
        """Return a new attempt that starts now and has no outcome yet. If `node` is empty, choose a random node."""
        return Attempt(
            client=self.name,
            verb=verb,
            node=node or self.pick_random_node(),
            sent_ns=self.context.now_ns(),
            ended_ns=0,
            outcome=Outcome.UNKNOWN,
        )

    async def _send_and_record(self, pending: Attempt, method: Callable[[Stubs], Any], request: Any) -> Attempt:
        done = replace(pending, reason="CANCELLED")
        try:
            answer = await method(self.context.nodes[pending.node])(request, timeout=ATTEMPT_TIMEOUT_S)
            done = _apply_response(pending, answer)
        except grpc.aio.AioRpcError as failure:
            outcome, reason = classify_rpc_error(failure)
            done = replace(pending, outcome=outcome, reason=reason)
        finally:
            done = replace(done, ended_ns=self.context.now_ns())
            self.context.history.add(done)
        return done


def _apply_response(pending: Attempt, answer: Any) -> Attempt:
    """Return the attempt with its outcome and the fields of the response filled in."""
    done = replace(pending, outcome=Outcome.OK, term=answer.header.term)
    match pending.verb:
        case Verb.ACQUIRE:
            lease = answer.lease
            return replace(done, lease_id=lease.id, token=lease.fencing_token, remaining_ms=lease.remaining_ms)
        case Verb.RENEW | Verb.RENEW_SESSION:
            return replace(done, remaining_ms=answer.remaining_ms)
        case Verb.OPEN_SESSION:
            return replace(done, session_id=answer.session.id, remaining_ms=answer.session.remaining_ms)
        case Verb.READ:
            has_ended = answer.lease.state != lease_pb2.LEASE_STATE_ACTIVE
            return replace(done, outcome=Outcome.REFUSED, reason="ended") if has_ended else done
        case Verb.LOOK:
            return replace(done, seen=tuple(each.labels[REQUEST_LABEL] for each in answer.resource.leases))
        case _:
            return done


def classify_rpc_error(failure: grpc.aio.AioRpcError) -> tuple[Outcome, str]:
    """Return the outcome of a failed call, and the API's error reason or else the gRPC status name."""
    error = error_from_rpc(failure)
    return classify_error(error, sent=not was_never_sent(failure)), error.reason or failure.code().name


def classify_error(error: GarbageTruckError, *, sent: bool) -> Outcome:
    """Return whether a call that failed with this error was refused, was not applied, or has an unknown outcome.

    The outcome is unknown unless the call provably had no effect.
    """
    if isinstance(error, Refused):
        return Outcome.REFUSED
    is_plain_unavailable = isinstance(error, Unavailable) and not isinstance(error, OutcomeUnknown)
    if is_plain_unavailable and (error.reason or not sent):
        return Outcome.NOT_APPLIED
    return Outcome.UNKNOWN
