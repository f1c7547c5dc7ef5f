"""The gRPC server of one node: the method table, the code that wraps every call, health checks, and graceful shutdown.

Invariants:
- Any exception in a method reaches the client as a documented error, with details.
- Only the methods in the table, health checks and reflection are served. Every call except a health check is authorized
  by the method's `Right`.
- If the node serves only its own user, the call of another user is refused as that of a caller without a grant.
- While the cluster's feature level is too low, methods outside `SERVED_BELOW_LEVEL` are refused before that.
- The health status follows the node's readiness. A drained server refuses all new calls except health checks.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import aclosing
from functools import cache, partial
from operator import methodcaller
from typing import Any, override

import grpc
import structlog
from google.protobuf import descriptor_pool
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from grpc import aio
from grpc_health.v1 import health_pb2
from grpc_health.v1.health import aio as health_aio
from grpc_reflection.v1alpha import reflection

from garbagetruck.base.pacing import sleep_in_step
from garbagetruck.cluster.access.certificates import Certificates
from garbagetruck.cluster.access.grants import ADMIN, LEASE, OPERATE, READ, WORK, token_proof
from garbagetruck.cluster.access.guard import Access, Credentials
from garbagetruck.cluster.access.local_users import LocalUsers, Owner
from garbagetruck.cluster.api import (
    acceptance,
    access,
    audit,
    cleanup,
    cluster,
    copies,
    errors,
    event,
    history,
    lease,
    namespace,
    repeated_keeps,
    resource,
    session_stream,
    targets,
    temporary,
    worker,
)
from garbagetruck.cluster.api.call import Backend, Call
from garbagetruck.cluster.api.callers import Context, Port, extract_call_credentials, has_tls
from garbagetruck.cluster.api.erasing import prefixes
from garbagetruck.cluster.api.erasing import service as erasing
from garbagetruck.cluster.api.parsing import build_parser
from garbagetruck.cluster.api.poller import CROWD_MIN, Poller
from garbagetruck.cluster.api.references import approvals
from garbagetruck.cluster.api.rights import UNCHECKED, Right, Rights, Scope
from garbagetruck.cluster.api.stream_closes import PING_TIMEOUT_MS
from garbagetruck.cluster.errors import Draining, NoLeader, OperatingError, Overloaded, Starting
from garbagetruck.cluster.gateway import CallObserver
from garbagetruck.cluster.machine.records import DEFAULT_NAMESPACE

type Row = tuple[Callable[[Any, Any], Any], Right]

PACKAGE = "garbagetruck.v1"
ANY_GRANT = Right((), Scope.ANYWHERE)
READS = Right((READ,), Scope.PART)
ASKS_FIRST = Right((), Scope.ANYWHERE, sustains=True)
FOLLOWS_MEMBERS = Right((), Scope.ANYWHERE, rated=False, sustains=True)  # Clients poll in the background.
LISTS = Right((READ,), Scope.PART, sustains=True)
LEASES = Right((LEASE,), Scope.PART, sustains=True)
RENEWS = Right((LEASE,), Scope.PART, rated=False, renews=True)
ATTACHES = Right((LEASE,), Scope.PART, rated=False, renews=True)
RELEASES = Right((LEASE, OPERATE), Scope.PART, rated=False, routine=True)
HOLDS = Right((LEASE, OPERATE), Scope.PART)
OPERATES = Right((OPERATE,), Scope.PART)
OPERATES_CLUSTER = Right((OPERATE,), Scope.CLUSTER)
INSPECTS_CLUSTER = Right((OPERATE,), Scope.CLUSTER, reads=True)
ADMINISTERS_CLUSTER = Right((ADMIN,), Scope.CLUSTER)
WORKS = Right((WORK,), Scope.ANYWHERE, rated=False)
METHODS: Mapping[str, Row] = {
    "LeaseService.Acquire": (lease.acquire, LEASES),
    "LeaseService.BatchAcquire": (lease.batch_acquire, LEASES),
    "LeaseService.CheckAcquires": (lease.check_acquires, Right((LEASE,), Scope.PART)),
    "LeaseService.Renew": (lease.renew, RENEWS),
    "LeaseService.BatchRenew": (lease.batch_renew, RENEWS),
    "LeaseService.Release": (lease.release, RELEASES),
    "LeaseService.BatchRelease": (lease.batch_release, RELEASES),
    "LeaseService.GetLease": (lease.get_lease, READS),
    "LeaseService.ListLeases": (lease.list_leases, LISTS),
    "LeaseService.KeepAlive": (lease.keep_alive, RENEWS),
    "LeaseService.ListHolders": (lease.list_holders, READS),
    "SessionService.OpenSession": (lease.open_session, LEASES),
    "SessionService.RenewSession": (lease.renew_session, RENEWS),
    "SessionService.KeepSessionAlive": (lease.keep_session_alive, RENEWS),
    "SessionService.AttachSession": (session_stream.attach_session, ATTACHES),
    "SessionService.CloseSession": (lease.close_session, RELEASES),
    "SessionService.CloseSilentSession": (lease.close_silent_session, Right((LEASE, OPERATE), Scope.PART)),
    "SessionService.GetSession": (lease.get_session, READS),
    "SessionService.ListSessions": (lease.list_sessions, READS),
    "TemporaryService.FindFolder": (temporary.find_folder, LEASES),
    "TemporaryService.FindOwner": (temporary.find_owner, LEASES),
    "TemporaryService.Keep": (repeated_keeps.keep, LEASES),
    "TemporaryService.NoteCopy": (copies.note_copy, Right((LEASE,), Scope.PART, rated=False)),
    "TemporaryService.HandOver": (temporary.hand_over, LEASES),
    "TemporaryService.EndTicket": (temporary.end_ticket, Right((LEASE,), Scope.PART, rated=False)),
    "ResourceService.GetResource": (resource.get_resource, READS),
    "ResourceService.ListResources": (resource.list_resources, LISTS),
    "ResourceService.Hold": (resource.hold, HOLDS),
    "ResourceService.Unhold": (resource.unhold, HOLDS),
    "ResourceService.Forget": (resource.forget, OPERATES),
    "ResourceService.Explain": (resource.explain, Right((READ,), Scope.PART, takes_locations=True)),
    "ResourceService.BoundStories": (resource.bound_stories, ADMINISTERS_CLUSTER),
    "ResourceService.InspectTargets": (targets.inspect_targets, Right((READ,), Scope.ANYWHERE)),
    "CleanupService.ListCleanups": (cleanup.list_cleanups, READS),
    "CleanupService.ListHistory": (history.list_history, READS),
    "CleanupService.GetCleanup": (cleanup.get_cleanup, READS),
    "CleanupService.Retry": (cleanup.retry, OPERATES),
    "CleanupService.Discard": (cleanup.discard, OPERATES),
    "CleanupService.Settle": (cleanup.settle, OPERATES),
    "CleanupService.BatchSettle": (cleanup.batch_settle, OPERATES),
    "CleanupService.Pause": (cleanup.pause, Right((OPERATE,), Scope.NAMESPACE, rated=False)),
    "CleanupService.Resume": (cleanup.resume, Right((OPERATE,), Scope.NAMESPACE)),
    "CleanupService.CloseBreaker": (cleanup.close_breaker, OPERATES_CLUSTER),
    "CleanupService.SetFleetBrake": (cleanup.set_fleet_brake, ADMINISTERS_CLUSTER),
    "CleanupService.Preview": (cleanup.preview, READS),
    "CleanupService.ListHandlers": (worker.list_handlers, ANY_GRANT),
    "CleanupService.AcceptStores": (acceptance.accept_stores, ADMINISTERS_CLUSTER),
    "CleanupService.Approve": (approvals.approve, ADMINISTERS_CLUSTER),
    "ErasureService.Erase": (erasing.erase, OPERATES),
    "ErasureService.GetErasure": (erasing.get_erasure, Right((OPERATE,), Scope.PART, waits=True, reads=True)),
    "ErasureService.CancelErasure": (erasing.cancel_erasure, OPERATES),
    "ErasureService.ListPrefix": (prefixes.list_prefix, Right((OPERATE,), Scope.PART, reads=True)),
    "WorkerService.Poll": (worker.poll, Right((WORK,), Scope.ANYWHERE, waits=True)),
    "WorkerService.Begin": (worker.begin, WORKS),
    "WorkerService.Answer": (worker.answer, WORKS),
    "ClusterService.GetStatus": (cluster.get_status, ANY_GRANT),
    "ClusterService.ListMembers": (cluster.list_members, FOLLOWS_MEMBERS),
    "ClusterService.AddMember": (cluster.add_member, ADMINISTERS_CLUSTER),
    "ClusterService.RemoveMember": (cluster.remove_member, ADMINISTERS_CLUSTER),
    "ClusterService.TransferLeadership": (cluster.transfer_leadership, OPERATES_CLUSTER),
    "ClusterService.CreateSnapshot": (cluster.create_snapshot, OPERATES_CLUSTER),
    "ClusterService.ListSnapshots": (cluster.list_snapshots, INSPECTS_CLUSTER),
    "ClusterService.VerifySnapshot": (cluster.verify_snapshot, INSPECTS_CLUSTER),
    "ClusterService.SaveSnapshot": (cluster.save_snapshot, OPERATES_CLUSTER),
    "ClusterService.SetLimits": (cluster.set_limits, ADMINISTERS_CLUSTER),
    "NamespaceService.List": (namespace.list_namespaces, ASKS_FIRST),
    "NamespaceService.Get": (namespace.get_namespace, Right((), Scope.PART)),
    "NamespaceService.Set": (namespace.set_namespace, Right((ADMIN,), Scope.NAMESPACE)),
    "NamespaceService.Delete": (namespace.delete_namespace, Right((ADMIN,), Scope.NAMESPACE)),
    "EventService.Watch": (event.watch, READS),
    "EventService.ListEvents": (event.list_events, READS),
    "AccessService.WhoAmI": (access.who_am_i, ASKS_FIRST),
    "AccessService.CheckGrants": (access.check_grants, INSPECTS_CLUSTER),
}
"""The implementation and the required access of each method. The .proto files document the methods' behavior."""
SERVICES = tuple(dict.fromkeys(f"{PACKAGE}.{name.partition('.')[0]}" for name in METHODS))
SERVED_BELOW_LEVEL = frozenset(
    {
        "AccessService.WhoAmI",
        "ClusterService.AddMember",
        "ClusterService.GetStatus",
        "ClusterService.ListMembers",
        "ClusterService.RemoveMember",
        "ClusterService.SaveSnapshot",
    }
)
"""The methods that are served, beside health checks and reflection, while the cluster's feature level is too low.

With them an operator sees what the cluster waits for, saves its state, and replaces a member that holds the level down.
"""
_GATED = frozenset(METHODS.keys() - SERVED_BELOW_LEVEL)
HEALTH = "grpc.health.v1.Health"

OPTIONS = {
    "grpc.max_concurrent_streams": 10_000,  # The limit is per connection. Beyond it, HTTP/2 makes the client wait.
    "grpc.so_reuseport": 0,  # Otherwise two nodes could bind the same port, and each would get some of the calls.
    "grpc.keepalive_time_ms": 5_000,
    "grpc.keepalive_timeout_ms": PING_TIMEOUT_MS,  # This is also the TCP timeout for unacknowledged data.
    "grpc.http2.ping_timeout_ms": PING_TIMEOUT_MS,
    "grpc.keepalive_permit_without_calls": 1,  # Both sides may send pings on an idle connection.
    "grpc.http2.max_pings_without_data": 0,
    "grpc.http2.min_ping_interval_without_data_ms": 4_000,  # Clients may ping every 5 s, with some jitter.
}
STREAMS_RESERVE_SHARE = 4
"""The node's limit on session streams, divided by this number, gives the number of extra streams held in reserve.

With 4, the reserve is a quarter of the limit. Only tenants with few streams may use the reserve.
"""
FEW_STREAMS_SHARE = 10
"""The divisor that decides whether a tenant has few enough session streams to exceed the node's limit on them.

With 10, a tenant may open another stream on a full node only if its own streams are fewer than a tenth of the limit.
"""
RENEWALS_MAX = 100_000
"""The most concurrent unary renewals. This only bounds memory, because the commit queue fills up much earlier."""
READINESS_INTERVAL_S = 0.2
STOP_GRACE_S = 0.1
"""How long clients that watch the gRPC health status get to see the shutdown, before their streams are closed."""
DRAINED = "the node is shutting down; use another node"

_log = structlog.get_logger(__name__)


class ApiServer:
    """The gRPC server of one node. Call `start` once, then `drain`, then `stop`. The last two are idempotent.

    While the server runs, its owner must also run `run_health_updates` and `report_lockouts` as background tasks.
    """

    def __init__(self, address: str, node: Backend, observer: CallObserver, is_ready: Callable[[], bool]) -> None:
        """Create the server without starting it.

        `address` is "host:port", where port 0 selects a free port. `is_ready` returns True while this node can serve
        clients.
        """
        self._address = address
        self._node = node
        self._observer = observer
        self._is_ready = is_ready
        self._health = health_aio.HealthServicer()
        self._server: aio.Server | None = None
        self._serving: bool | None = None
        self._calls: set[Call] = set()
        self._streams: set[Call] = set()
        self._renewals: set[Call] = set()
        self._renewal_streams: set[Call] = set()
        self._waiting: set[asyncio.Timeout] = set()
        """A timeout for each waiting long poll or stream, except session streams. `drain` expires them all."""
        self._poller = Poller()
        self._draining = False
        self._idle = asyncio.Event()
        self._ports: dict[str, Port] = {}
        """The bound ports, by what they demand: "plain", "tls" or "certificate"."""
        self._users: LocalUsers | None = None
        """The check of callers' users. It exists once the ports are bound, if the node serves only its own user."""
        self.tls_port = self.certificates_port = 0
        """The bound TLS ports. `start` sets each of them that is configured."""

    async def start(self) -> int:
        """Start listening, and return the plaintext port.

        Raise `OSError` if an address cannot be bound, or if the users of callers must be known and cannot be.
        """
        reflection_servicer = reflection.aio.ReflectionServicer((*SERVICES, HEALTH, reflection.SERVICE_NAME))
        methods: dict[str, Row] = {
            **{f"{PACKAGE}.{name}": row for name, row in METHODS.items()},
            f"{HEALTH}.Check": (self._health.Check, ANY_GRANT),
            f"{HEALTH}.Watch": (self._health.Watch, ANY_GRANT),
            f"{reflection.SERVICE_NAME}.ServerReflectionInfo": (
                lambda call, each: reflection_servicer.ServerReflectionInfo(each, call),
                ANY_GRANT,
            ),
        }
        guard = self._node.access
        limits = self._node.limits
        tokens, certificates = (guard.tls.listen, guard.tls.certificates_listen) if guard.tls else ("", "")
        options = OPTIONS | {
            "grpc.max_receive_message_length": limits.message_bytes_max,
            "grpc.max_allowed_incoming_connections": limits.connections_max,
            "grpc.server_handshake_timeout_ms": limits.handshake_ms_max,
        }
        if guard.own_user_only:
            self._users = LocalUsers()
            self._users.open()
        with self._poller.capture_new_threads():
            server = aio.server(handlers=[_Routes(methods, self._build_handler)], options=list(options.items()))
        port = _bind_port(server, self._address)
        self._ports["plain"] = Port(self._address, port)
        if tokens:
            self.tls_port = _bind_port(server, tokens, _build_tls_server_credentials(guard, clients=False))
            self._ports["tls"] = Port(tokens, self.tls_port)
        if certificates:
            self.certificates_port = _bind_port(
                server, certificates, _build_tls_server_credentials(guard, clients=True)
            )
            self._ports["certificate"] = Port(certificates, self.certificates_port)
        await self._update_health()
        await server.start()
        self._server = server
        return port

    async def run_health_updates(self) -> None:
        """Periodically update the health status, and the scheduling of gRPC's polling thread. Runs until cancelled."""
        while True:
            await sleep_in_step(READINESS_INTERVAL_S)
            await self._update_health()
            self._poller.update_policy()

    async def report_lockouts(self) -> None:
        """Periodically report to the cluster if a TLS problem keeps holders from connecting. Runs until cancelled."""
        while True:
            if not self._node.reason_not_serving():
                await self._node.signs.report_lockouts(self._node.access)
            await sleep_in_step(READINESS_INTERVAL_S)

    async def drain(self) -> None:
        """Set the health status to NOT_SERVING, end all streams, and refuse new calls.

        A session's stream is not ended at once, but after its next response.
        """
        await self._node.stream_closes.stop()
        await self._health.enter_graceful_shutdown()
        self._draining = True
        while self._waiting:
            self._waiting.pop().reschedule(0)
        self._signal_if_idle()

    async def leave(self, grace_s: float) -> None:
        """Stop accepting calls, and wait up to `grace_s` seconds for the running calls to finish.

        The server stays open, and refuses new calls until the process exits. If it were closed, arriving calls would
        get the status CANCELLED, which clients must not retry. When the process exits, such calls get UNAVAILABLE
        instead.
        """
        await self.drain()
        try:
            async with asyncio.timeout(grace_s):
                await self._idle.wait()
        except TimeoutError:
            pass  # The remaining calls are abandoned. Their clients retry on another node.
        await self._node.signs.stop()

    async def stop(self, grace_s: float) -> None:
        """Call `leave`, and then close the server. Use this if the process keeps running afterwards."""
        if self._server is None:
            return
        await self.leave(grace_s)
        server, self._server = self._server, None
        await server.stop(grace=STOP_GRACE_S)
        if self._users is not None:
            self._users.close()

    async def _update_health(self) -> None:
        serving = self._is_ready()
        if serving is self._serving:
            return
        self._serving = serving
        status = health_pb2.HealthCheckResponse.SERVING if serving else health_pb2.HealthCheckResponse.NOT_SERVING
        for name in ("", *SERVICES):
            await self._health.set(name, status)

    # -- Around every call ---------------------------------------------------------------------------------------------

    async def invoke(self, name: str, request: Message, *, token: str = "", peer: str = "console") -> Any:
        """Call a unary method, such as "CleanupService.Pause", in process, with the same checks as a gRPC call.

        The caller must have checked the user who asks. Raise `CallError` if the call fails.
        """
        method, right = METHODS[name]
        call = Call(self._node, lambda: None)
        running = self._calls
        result: Any = audit.CANCELLED
        try:
            call.rights = Rights(self._node.access, Credentials(token and token_proof(token)), name, right)
            running = self._admit_call(call, name, right, streams=False)
            call.begin(build_parser(type(request))(request.SerializeToString()))
            await access.authorize(call, request)
            result = response = await method(call, request)
        except errors.CallError as error:
            result = error
            raise
        except Exception as error:
            result = self._to_call_error(error, name, repeatable=not call.wrote or bool(call.request_id))
            raise result from error
        finally:
            running.discard(call)
            self._signal_if_idle()
            is_logged = audit.build_audit_predicate(right, type(request))
            if is_logged and is_logged(call, request):
                audit.log_call(call, name, peer, request, result)
        call.fill_header(response.header, self._node.gateway.header())
        return response

    def _build_handler(self, name: str, row: Row) -> Any:
        """Build the gRPC handler for the method with this full name, of the kind that its descriptor requires."""
        method, right = row
        descriptor = descriptor_pool.Default().FindMethodByName(name)
        parse = build_parser(GetMessageClass(descriptor.input_type))
        serialize = methodcaller("SerializeToString")
        serve = self._wrap_method(descriptor, method, right, parse)
        if descriptor.client_streaming:
            return grpc.stream_stream_rpc_method_handler(serve, parse, serialize)
        # A single request is parsed inside `serve`, so that a malformed one gets a documented error.
        if descriptor.server_streaming:
            return grpc.unary_stream_rpc_method_handler(serve, None, serialize)
        return grpc.unary_unary_rpc_method_handler(serve, None, serialize)

    def _wrap_method(
        self, descriptor: Any, method: Callable[[Any, Any], Any], right: Right, parse: Callable[[bytes], Any]
    ) -> Callable[[Any, Context], Any]:
        """Return the coroutine function that serves one call of a method.

        It admits, parses and authorizes the call, runs the method, converts any exception to a gRPC status, and records
        metrics and the audit line. The steps are inline, because this code runs for every request.
        """
        short_name = descriptor.full_name.removeprefix(f"{PACKAGE}.")
        service = descriptor.containing_service.full_name
        streams_requests = descriptor.client_streaming
        streams_responses = descriptor.server_streaming
        counts_as_stream = streams_responses or right.waits
        observer = self._observer.create_method_observer(service, descriptor.name, _rpc_kind(descriptor))
        identifies_callers = self._node.access.identifies_callers or self._users is not None
        # A keep-alive stream authorizes each of its messages itself.
        authorizes_here = identifies_callers and not (streams_requests and right.renews)
        is_logged = audit.build_audit_predicate(right, GetMessageClass(descriptor.input_type))

        async def serve(received: Any, context: Context) -> Any:
            began_s = time.monotonic()
            call = Call(self._node, context.time_remaining)
            running = self._calls
            code = "CANCELLED"
            request = None
            result: Any = audit.CANCELLED
            observer.record_call_started()
            try:
                if service == HEALTH:
                    result = await method(parse(received), context)
                else:
                    if identifies_callers:
                        call.rights = self._identify_caller(context, short_name, right)
                    running = self._admit_call(
                        call, short_name, right, streams=counts_as_stream, peek=lambda: parse(received)
                    )
                    request = received if streams_requests else parse(received)
                    call.begin(request)
                    if authorizes_here and call.rights.checked:
                        await access.authorize(call, request)
                    if streams_responses:
                        result = await self._send_stream(call, method(call, request), context)
                    else:
                        work = (
                            self._await_unless_drained(method(call, request)) if right.waits else method(call, request)
                        )
                        result = self._add_response_header(call, await work, context)
                code = "OK"
                return result  # noqa: TRY300 - it belongs with the lines above
            except aio.BaseError:  # A library aborted the call, or the client disconnected.
                code = getattr(context.code(), "name", code)
                raise
            except Exception as error:  # noqa: BLE001 - the client gets a documented error for every exception
                result = failure = self._error_for_failed_call(error, call, descriptor, context)
                code = failure.answer.code.name
                await _abort_call(context, failure)
            finally:
                running.discard(call)
                observer.record_call_finished(code, time.monotonic() - began_s)
                self._signal_if_idle()
                if is_logged and is_logged(call, request):
                    audit.log_call(call, short_name, context.peer(), request, result)

        return serve

    def _identify_caller(self, context: Context, name: str, right: Right) -> Rights:
        """Return the rights of whoever made this call. Raise `CallError` if the caller has left without a trace."""
        guard = self._node.access
        if self._users is not None:
            owner = self._find_port(context).find_owner(context.peer(), self._users)
            if owner is Owner.STRANGER:
                return Rights(guard, Credentials(is_stranger=True), name, right)
            if owner is Owner.GONE:
                # This is no sign of life. Otherwise a holder that is killed during a heartbeat would get holds.
                raise errors.from_reason("PERMISSION_DENIED", "the connection was closed before its user was known")
        return Rights(guard, extract_call_credentials(context), name, right) if guard.identifies_callers else UNCHECKED

    def _find_port(self, context: Context) -> Port:
        """Return the port at which a call has arrived."""
        if self._is_plaintext(context):
            return self._ports["plain"]
        return self._ports["certificate" if "x509_pem_cert" in context.auth_context() else "tls"]

    def _admit_call(
        self, call: Call, name: str, right: Right, *, streams: bool, peek: Callable[[], object] = object
    ) -> set[Call]:
        """Add the call to the set of running calls of its kind, and return that set.

        Raise `Draining` if the server has stopped accepting calls, and `Overloaded` if the set is full.

        Renewals have their own sets, so that other calls cannot crowd them out. An acquire that is exempt from limits,
        such as one that regains an expired lease, may also use the renewals' set. `peek` returns the parsed request,
        and is called only if the decision depends on it.
        """
        if self._draining:
            raise Draining(DRAINED)
        if name in _GATED and (reason := self._node.reason_not_serving()):
            if not self._node.gateway.header().leader_id:
                raise NoLeader(f"no leader is known: too few nodes are up, or an election is going on; {reason}")
            raise Starting(reason)
        self._node.budget.record_call_arrival()
        limits = self._node.limits
        if right is ATTACHES and call.rights.effective_grant.can(LEASE):
            # Session streams have their own limit, because every program has one, and each takes 30 KiB.
            running = self._node.session_streams
            limit = (limits.streams_max + 1) // 2
            if len(running) >= limit and _may_use_reserved_streams(call, peek(), running, limit):
                limit += limit // STREAMS_RESERVE_SHARE
        elif streams:
            renews = right.renews and call.rights.effective_grant.can(LEASE)
            running = self._renewal_streams if renews else self._streams
            limit = limits.streams_max
        elif right.renews:
            running = self._renewals
            limit = RENEWALS_MAX
        else:
            running = self._calls
            limit = limits.calls_max
            if len(running) >= limit and right is LEASES and access.is_exempt_from_limits(call, peek()):
                running = self._renewals
                limit = RENEWALS_MAX
        if len(running) >= limit:
            raise Overloaded(f"the node is already serving {limit} calls; try another node, or retry later")
        running.add(call)
        if not streams and len(running) >= CROWD_MIN:
            self._poller.saw_crowd = True
        return running

    def _signal_if_idle(self) -> None:
        """Wake `leave` if the server is draining, and the last call that it waits for has finished."""
        if self._draining and not (self._calls or self._streams or self._renewals or self._renewal_streams):
            self._idle.set()

    async def _send_stream(self, call: Call, responses: AsyncGenerator[Any], context: Context) -> Any:
        """Send a stream's responses until they end. Raise `Draining` if the server drains (stops serving calls) first.

        A drain never interrupts a write, because gRPC sends no status while a write is pending, and the client would
        wait forever. Nor does a drain interrupt a session's stream that is waiting for its next response, because
        ending ten thousand such streams would take seconds.
        """
        is_session_stream = call in self._node.session_streams
        async with aclosing(responses):
            while not self._draining:
                waiting = anext(responses, None)
                response = await (waiting if is_session_stream else self._await_unless_drained(waiting))
                if response is None:
                    return
                await context.write(self._add_response_header(call, response, context))
        raise Draining(DRAINED)

    async def _await_unless_drained(self, work: Awaitable[Any]) -> Any:
        """Await `work` and return its result.

        If the server stops serving calls (drains) before `work` is done, cancel `work` and raise `Draining`.
        """
        drained = asyncio.timeout(None)
        try:
            async with drained:
                self._waiting.add(drained)
                return await work
        except TimeoutError:
            if not drained.expired():
                raise
            raise Draining(DRAINED) from None
        finally:
            self._waiting.discard(drained)

    def _add_response_header(self, call: Call, response: Any, context: Context) -> Any:
        """Fill in the response's header, and return the response.

        After a write, a follower also sends the leader's address as trailing metadata.
        """
        if hasattr(response, "header"):
            header = self._node.gateway.header()
            call.fill_header(response.header, header)
            if call.wrote and header.leader_api and header.leader_id != header.node_id and self._is_plaintext(context):
                context.set_trailing_metadata(((errors.LEADER_METADATA, header.leader_api),))
        return response

    def _is_plaintext(self, context: Context) -> bool:
        """Return True if the call came without TLS.

        The leader's address is sent only to callers without TLS, because that address may be a plaintext port.
        """
        return self._node.access.tls is None or not has_tls(context.auth_context())

    def _error_for_failed_call(
        self, error: Exception, call: Call, descriptor: Any, context: Context
    ) -> errors.CallError:
        """Return the error that the client gets for a call that raised `error`."""
        # The only changes that a streaming call makes are renewals, which are safe to retry.
        repeatable = descriptor.server_streaming or not call.wrote or bool(call.request_id)
        plain = self._is_plaintext(context)
        return self._to_call_error(error, descriptor.full_name, repeatable=repeatable, plain=plain)

    def _to_call_error(self, error: Exception, name: str, *, repeatable: bool, plain: bool = True) -> errors.CallError:
        """Convert any exception from a method to a `CallError`. An unexpected exception is logged as a bug."""
        header = self._node.gateway.header()
        if isinstance(error, errors.CallError):
            error.add_incarnation(header.cluster_id, header.incarnation)
            return error
        if isinstance(error, OperatingError):
            if plain:
                error.leader = error.leader or header.leader_api or None
            else:
                error.leader = None
            return errors.from_operating_error(error, repeatable=repeatable)
        service, _, method = name.rpartition(".")
        _log.error("call_failed_by_a_bug", service=service, method=method, exc_info=error)
        return errors.from_reason("INTERNAL", f"{method} failed because of a bug in the server; see its log")


async def _abort_call(context: Context, failure: errors.CallError) -> None:
    """End a call with the gRPC status and the trailing metadata of `failure`."""
    status = failure.status()
    trailers = errors.trailing_metadata(status, failure.leader())
    await context.abort(failure.answer.code, status.message, trailers)


def _rpc_kind(descriptor: Any) -> str:
    """Return the label for a method's kind in the metrics."""
    if descriptor.client_streaming:
        return "bidi_stream"
    return "server_stream" if descriptor.server_streaming else "unary"


def _build_tls_server_credentials(guard: Access, *, clients: bool) -> grpc.ServerCredentials:
    """Return TLS server credentials that always use the node's current certificates.

    gRPC polls for new certificates on every connection, from its own thread. With `clients`, client certificates are
    required.
    """
    served: Certificates | None = None

    def fetch_new_configuration() -> Any:
        nonlocal served
        if served is guard.certificates:
            return None
        served = guard.certificates
        assert served is not None, "a server that started with TLS must always have certificates"
        authority = served.client_authority if clients else None
        return grpc.ssl_server_certificate_configuration([(served.key, served.chain)], authority)

    return grpc.dynamic_ssl_server_credentials(
        fetch_new_configuration(), fetch_new_configuration, require_client_authentication=clients
    )


def _bind_port(server: aio.Server, address: str, tls: grpc.ServerCredentials | None = None) -> int:
    try:
        return server.add_insecure_port(address) if tls is None else server.add_secure_port(address, tls)
    except RuntimeError as error:
        raise OSError(f"cannot listen on {address}: {error}") from error


class _Routes(grpc.GenericRpcHandler):
    """Routes calls to their handlers. A handler is built at its first call, so only methods in use have metrics."""

    def __init__(self, methods: Mapping[str, Row], wrap: Callable[[str, Row], Any]) -> None:
        self._routes = {
            "/" + "/".join(name.rsplit(".", 1)): cache(partial(wrap, name, method)) for name, method in methods.items()
        }

    @override
    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
        route = self._routes.get(handler_call_details.method)
        return None if route is None else route()


def _may_use_reserved_streams(call: Call, request: object, running: set[Call], limit: int) -> bool:
    """Return True if the caller's tenant has so few session streams that it may open one beyond the node's limit.

    The tenant is the caller's grant, or else its namespace. This allowance stops one tenant from shutting out all
    others.
    """
    tenant = call.rights.grant.name or getattr(request, "namespace", "") or DEFAULT_NAMESPACE
    return sum((each.rights.grant.name or each.namespace) == tenant for each in running) < limit // FEW_STREAMS_SHARE
