"""Sends a call to the cluster, and retries it on other nodes while that is safe and the timeout has not passed.

An *attempt* is one gRPC request to one node. An *incarnation* is the life of a cluster from its founding or a restore
until the next restore. An *empty* node has no cluster state yet, for example because it is waiting to join.

- A retry sends the same message, with the same request id.
- Only these failures are retried: UNAVAILABLE, an unanswered attempt, the refusal of a certificate that has since been
  replaced, and REQUEST_TOO_OLD if no attempt can have been applied.
- A mutation that may have been applied is never reported as not applied.
- A reply includes the send time of the attempt that was answered, because a lease's TTL counts from then (I1).
- Once an incarnation has answered, nodes of earlier incarnations are treated as unavailable.
- An empty node's response to a read is used only if no other node answers.
- A response from a cluster below `FEATURE_LEVEL_MIN` is treated as lost, unless the call is about the cluster itself.

This module does not interpret the messages, apart from their headers.
"""

import asyncio
import random
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import aclosing, contextmanager
from copy import copy
from dataclasses import dataclass
from functools import partial
from traceback import clear_frames
from types import TracebackType
from typing import Any, Self

from garbagetruck.base.backoff import Backoff
from garbagetruck.base.forking import grpc
from garbagetruck.client.connection.credentials import Credentials
from garbagetruck.client.connection.endpoints import Endpoint, Endpoints, Stubs
from garbagetruck.client.connection.failures import (
    OUT_OF_SERVICE,
    build_connection_error,
    build_not_sent_error,
    build_unanswered_error,
    error_from_rpc,
    error_from_status,
    is_retryable,
    may_have_been_applied,
)
from garbagetruck.client.connection.members import Members
from garbagetruck.client.connection.outage import BriefWait, Outage
from garbagetruck.client.connection.portal import Leave, Portal
from garbagetruck.client.connection.postponed import Postponed
from garbagetruck.client.connection.probe import Probe
from garbagetruck.client.connection.process import is_forked, may_block_this_thread, refuse_if_forked
from garbagetruck.client.errors import (
    DeadlineExceeded,
    GarbageTruckError,
    OutcomeUnknown,
    RequestTooOld,
    Unanswered,
    Unauthenticated,
    Unavailable,
)
from garbagetruck.client.observer import Observer, find_observer
from garbagetruck.client.world import World, grpc_timeout
from garbagetruck.v1 import cluster_pb2
from garbagetruck.v1.error_pb2 import ItemError
from garbagetruck.v1.header_pb2 import ResponseHeader

# -- Attempts ----------------------------------------------------------------------------------------------------------


class Attempts[ResponseT]:
    """Runs the attempts (single gRPC requests) of one call, and tracks which of them the cluster may have applied.

    Leaving the `async with` block cancels the attempts that are still in flight. If the client was configured with only
    one address, earlier attempts stay in flight when a new one starts, because the node may only be slow. All times
    come from `World.boottime_ns`.
    """

    def __init__(self, uncertain_ns: int | None = None) -> None:
        self._in_flight: dict[asyncio.Task[ResponseT], int] = {}
        self._uncertain = [] if uncertain_ns is None else [uncertain_ns]

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        for attempt in self._in_flight:
            attempt.cancel()
        if self._in_flight:
            await asyncio.gather(*self._in_flight, return_exceptions=True)
            self._in_flight.clear()  # A cancelled task would keep its gRPC call alive.

    @property
    def uncertain_since_ns(self) -> int | None:
        """The send time of the first unanswered attempt that may have been applied, or None if there is none."""
        return min((*self._in_flight.values(), *self._uncertain), default=None)

    async def run_single(self, attempt_call: Coroutine[Any, Any, ResponseT], sent_ns: int) -> tuple[ResponseT, int]:
        """Run one attempt to completion, and return its response and send time."""
        try:
            return await attempt_call, sent_ns
        except grpc.aio.AioRpcError as failure:
            self._record_failure(failure, sent_ns)
            raise

    async def run_overlapping(
        self,
        attempt_call: Coroutine[Any, Any, ResponseT],
        sent_ns: int,
        within_s: float,
        may_give_up: Callable[[], bool],
    ) -> tuple[ResponseT, int]:
        """Start another attempt, and return the first response to any attempt in flight, with that attempt's send time.

        Raises the new attempt's error, or DEADLINE_EXCEEDED after `within_s` seconds without a response.

        The wait is extended for as long as `may_give_up` returns False, for example while gRPC is still connecting to
        the only node. Giving up would not help then: the next attempt would wait for the same connection, and would
        hide the fact that no node was reached.
        """
        latest = asyncio.create_task(attempt_call)
        self._in_flight[latest] = sent_ns
        loop = asyncio.get_running_loop()
        until = loop.time() + within_s
        while True:
            ended = await self._wait_for_any(until - loop.time())
            if not ended and not may_give_up():
                until = loop.time() + within_s
                continue
            if not ended:
                nothing = grpc.aio.Metadata()
                raise grpc.aio.AioRpcError(grpc.StatusCode.DEADLINE_EXCEEDED, nothing, nothing, "Deadline Exceeded")
            if (answer := self._collect_finished_attempts(ended)) is not None:
                return answer
            if latest in ended:
                latest.result()  # The latest attempt failed, so this raises its error.

    async def wait_for_attempts_in_flight(self, within_s: float) -> tuple[ResponseT, int] | None:
        """Wait up to `within_s` seconds for the attempts in flight, and return the first response or None."""
        loop = asyncio.get_running_loop()
        until = loop.time() + within_s
        while self._in_flight and (ended := await self._wait_for_any(until - loop.time())):
            if (answer := self._collect_finished_attempts(ended)) is not None:
                return answer
        return None

    async def _wait_for_any(self, within_s: float) -> set[asyncio.Task[ResponseT]]:
        """Wait up to `within_s` seconds for an attempt to finish, and return the finished attempts."""
        ended, _ = await asyncio.wait(self._in_flight, timeout=max(0.0, within_s), return_when=asyncio.FIRST_COMPLETED)
        return ended

    def _collect_finished_attempts(self, ended: Iterable[asyncio.Task[ResponseT]]) -> tuple[ResponseT, int] | None:
        """Record the results of finished attempts. Return a response and its send time if any attempt succeeded."""
        answer = None
        for attempt in ended:
            sent_ns = self._in_flight.pop(attempt)
            failure = attempt.exception()
            if failure is None:
                answer = (attempt.result(), sent_ns)
            else:
                self._record_failure(failure, sent_ns)
        return answer

    def _record_failure(self, failure: BaseException, sent_ns: int) -> None:
        """Remember the send time of a failed attempt if the attempt may have been applied."""
        if may_have_been_applied(failure):
            self._uncertain.append(sent_ns)


# -- Incarnations ------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Incarnation:
    """Identifies one period in a cluster's life: from its founding or a restore from a backup, until the next restore.

    A restored cluster may lack writes that were acknowledged before the restore.
    """

    cluster_id: str
    number: int
    """A number that starts at 1, and increases each time the cluster is restored from a backup. 0 means unknown."""

    def follows(self, earlier: "Incarnation") -> bool:
        """Return True if this is the same cluster as `earlier`, but restored since.

        Return False if either is unknown.
        """
        return bool(self.cluster_id) and self.cluster_id == earlier.cluster_id and 0 < earlier.number < self.number


UNKNOWN_INCARNATION = Incarnation("", 0)


def incarnation_from_response(message: object) -> Incarnation:
    """Return the cluster id and the incarnation number from a response's header.

    Return `UNKNOWN_INCARNATION` if the response has no header.
    """
    header = getattr(message, "header", None)
    return UNKNOWN_INCARNATION if header is None else Incarnation(header.cluster_id, header.incarnation)


def is_from_empty_node(message: object) -> bool:
    """Return True if the response comes from a node without cluster state, such as a node that is waiting to join."""
    header: ResponseHeader | None = getattr(message, "header", None)
    return header is not None and bool(header.node_id) and not header.cluster_id


def incarnation_from_error(error: GarbageTruckError) -> Incarnation:
    """Return the cluster id and the incarnation number from an error's metadata.

    Only errors about a missing lease, session or namespace have these values. For others, return `UNKNOWN_INCARNATION`.
    """
    incarnation = error.metadata.get("incarnation", "")
    if not (incarnation.isascii() and incarnation.isdigit()):
        return UNKNOWN_INCARNATION
    return Incarnation(error.metadata.get("cluster_id", ""), int(incarnation))


class LatestIncarnation:
    """Tracks the highest incarnation number that a connection has seen. Each restore from a backup raises that number.

    A node that responds with a lower number still has the state from before the restore. An operator has abandoned that
    state, so the response must be ignored.
    """

    def __init__(self) -> None:
        self._incarnation = UNKNOWN_INCARNATION
        self.on_change: Callable[[], None] = lambda: None

    @property
    def number(self) -> int:
        return self._incarnation.number

    def is_other_cluster(self, incarnation: Incarnation) -> bool:
        """Return True if the cluster id in `incarnation` differs from that of the first cluster that answered."""
        return bool(self._incarnation.cluster_id) and incarnation.cluster_id not in ("", self._incarnation.cluster_id)

    def is_response_outdated_else_record(self, response: object) -> bool:
        """Return True if the response comes from a node that still has the state from before the latest known restore.

        If the response shows a newer restore, this also records that restore as the latest.
        """
        return self.is_outdated_else_record(incarnation_from_response(response))

    def is_outdated_else_record(self, incarnation: Incarnation) -> bool:
        """Return True if `incarnation` is from before the latest known restore of the cluster.

        If `incarnation` is newer than all that were seen so far, this also records it as the latest.
        """
        if self._incarnation.follows(incarnation):
            return True
        if incarnation.number and (self._incarnation is UNKNOWN_INCARNATION or incarnation.follows(self._incarnation)):
            self._incarnation = incarnation
            self.on_change()
        return False


# -- Retry delays ------------------------------------------------------------------------------------------------------

RETRY_DELAY_S_MIN = 0.05
RETRY_DELAY_S_MAX = 1.0
ATTEMPT_S_MIN = 0.2
ATTEMPT_S_MAX = 2.0
RENEWAL_ATTEMPTS = 8
"""The number of attempts that a renewal may make within its timeout if the client has only one address.

Each attempt gets an equal share of the timeout, and uses a new connection.
"""
LAST_ATTEMPT_S_MIN = 0.1
"""The minimum remaining time for which a retry is still started.

With less time the response would come too late, which would turn a known outcome into an unknown one.
"""


class CallBackoff:
    """Computes the retry delays of one call: exponential backoff with jitter, or the delay that the server requests."""

    def __init__(self, source: random.Random) -> None:
        self._backoff = Backoff(RETRY_DELAY_S_MIN, RETRY_DELAY_S_MAX, jitter=source)

    def next_delay_s(self, retry_after_s: float | None) -> float:
        """Return the seconds to wait before the next attempt.

        `retry_after_s` is the delay that the server asked for, if any. Random jitter may lengthen that delay, but never
        shortens it. If the server asked for 0, the usual backoff applies instead, because a lagging node asks for 0
        every time.
        """
        delay_s = self._backoff.next_s()
        return retry_after_s + delay_s * 0.1 if retry_after_s else delay_s


def attempt_timeout_s(
    timeout_s: float, remaining_s: float, endpoints: int, *, renews: bool = False, extra_s: float = 0.0
) -> float:
    """Return the timeout of one attempt, in seconds.

    The call's timeout is divided among the endpoints, so that a hanging node cannot use all of it. One extra share lets
    the first node be tried again on a new connection, in case all connections have died silently. Sending the request
    again is safe, because it keeps its request id. With a single node, an earlier attempt may still be answered (see
    `Attempts`).

    If there is only one address, a call that `renews` a lease or session gets more attempts. That address may be a load
    balancer, which can route to a partitioned node several times in a row. A renewal is cheap to repeat, and its
    failure leads to deletions (I15).
    """
    attempt_count = RENEWAL_ATTEMPTS if renews and endpoints == 1 else endpoints + 1
    share = max(ATTEMPT_S_MIN, (timeout_s - extra_s) / attempt_count)
    if endpoints > 1:  # A short timeout only helps if there is another node to try.
        share = min(ATTEMPT_S_MAX, share)
    return min(remaining_s, share + extra_s)


# -- Connection --------------------------------------------------------------------------------------------------------

LEADER_KEY = "garbagetruck-leader"
"""The key of the trailing metadata in which a follower returns the leader's address."""

NODE_LOCAL_REASONS = frozenset({"NOT_LEADER", "DRAINING", "STARTING", "REQUEST_TOO_OLD", "INTERNAL", ""})
"""The error reasons that concern only the node that answered.

A retry on another node can therefore ignore the delay that the error asks for (`RetryInfo`). REQUEST_TOO_OLD comes from
a node that is catching up and stamps requests with an old clock. INTERNAL is a bug that other nodes may not hit. An
empty reason comes from the transport or a proxy.
"""

ACCESS_REASONS = frozenset({"PERMISSION_DENIED", "UNAUTHENTICATED"})
"""The error reasons of access control.

Each node has its own grants file, so another node may accept the next call.
"""

EARLY_REFUSAL_REASONS = ACCESS_REASONS | {
    "MEMORY_LOW",
    "STORAGE_LOW",
    "FEATURE_NOT_ENABLED",
    "UNKNOWN_HANDLER",
    "LOOKUP_NEEDED",
}
"""The error reasons with which a node refuses a request before checking whether it is a retry.

Such a refusal does not show whether an earlier attempt with the same request id was applied.
"""

NO_MEMBER = "no longer answers as a member of this cluster"

FEATURE_LEVEL_MIN = 13
"""The lowest feature level at which a cluster heeds every field of this client's requests."""


def _require_feature_level(address: str, response: Any) -> None:
    """Raise the error of an unanswered attempt if the response comes from a cluster below `FEATURE_LEVEL_MIN`.

    Its nodes may have ignored a part of the request, so the response does not show that anything is protected or kept.
    The call is retried, because a cluster that is new or being upgraded raises its level soon. The calls of
    ClusterService are exempt: an operator needs them to find and remove a member that holds the level down.
    """
    header: ResponseHeader = response.header
    is_too_low = bool(header.cluster_id) and header.feature_level < FEATURE_LEVEL_MIN
    if is_too_low and response.DESCRIPTOR.file is not cluster_pb2.DESCRIPTOR:
        raise build_unanswered_error(
            f"the cluster at {address} uses feature level {header.feature_level}, and this client needs"
            f" {FEATURE_LEVEL_MIN}; upgrade every node to version 0.8 or later, or if the cluster is new, start each of"
            " its nodes once"
        )


type Unary[RequestT, ResponseT] = Callable[[Stubs], grpc.aio.UnaryUnaryMultiCallable[RequestT, ResponseT]]
type ServerStream[RequestT, ResponseT] = Callable[[Stubs], grpc.aio.UnaryStreamMultiCallable[RequestT, ResponseT]]


@dataclass(slots=True)
class Reply[ResponseT]:
    """A response, together with the times at which its request was sent."""

    message: ResponseT
    sent_ns: int
    """The send time of the attempt that was answered, from `World.boottime_ns`."""
    first_sent_ns: int
    """The send time of the first attempt that may have been applied."""
    uncertain: bool = False
    """True if the request was sent more than once, and an attempt that got no response may also have been applied."""


class Connection:
    """A connection to a cluster, which sends each call to any node that is available.

    The connection is not thread-safe. Change its state, and that of the sessions and other objects that use it, only in
    work that was passed to its method `run`.
    """

    def __init__(
        self,
        addresses: Sequence[str],
        world: World,
        credentials: Credentials,
        *,
        prefer_leader: bool,
        outage: Outage | None = None,
    ) -> None:
        refuse_if_forked()
        self._addresses = addresses
        self._endpoints = Endpoints(addresses, world, credentials)
        self.members = Members(self._endpoints, addresses, credentials)
        self._credentials = credentials
        self._foreign_addresses: set[str] = set()
        self._portal = Portal(self._endpoints) if world.own_thread else None
        self.world = world
        self._prefer_leader = prefer_leader
        self.incarnation = LatestIncarnation()
        self.answers = 0
        """The number of responses that this connection has received."""
        self.feature_level = 0
        """The cluster's feature level according to the latest response."""
        self.is_closing = False
        self.worker_cluster_id = ""
        """The id of the cluster that has accepted a worker of this client, or "" if none has."""
        self.closers: set[Callable[[], Awaitable[object]]] = set()
        """The callbacks that are awaited before the connection closes.

        They end open sessions and workers, and wait for releases in flight.
        """
        self.observer = find_observer(addresses) if world.own_thread else Observer()
        self.outage = outage or Outage()
        self.postponed = Postponed(self.outage, self._portal)
        self._probe = Probe(self._endpoints, credentials, self.incarnation.is_response_outdated_else_record)

    @property
    def access_summary(self) -> tuple[str, bool]:
        """The configured endpoints, joined by commas, and whether a token or TLS was configured.

        Error messages use these two values to suggest a command that would reach the same cluster.
        """
        return ",".join(self._addresses), self._credentials.has_token_or_tls

    def create_second_connection(self) -> "Connection":
        """Create a second connection to the same cluster, with separate channels and its own current node."""
        connection = Connection(self._addresses, self.world, copy(self._credentials), prefer_leader=self._prefer_leader)
        connection.members.known = self.members.known
        return connection

    async def __aenter__(self) -> Self:
        async def open_endpoints() -> None:
            self.is_closing = False
            self._endpoints.open()
            self.outage.add_client(self._probe)
            if self.members.known.addresses:  # The configured nodes may have left the cluster since the last use.
                self.members.start()

        if self._portal is not None:
            self._portal.__enter__()
        try:
            await self.run(open_endpoints())
        except BaseException:
            await self.__aexit__(None, None, None)
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self._portal is not None and self._portal.is_open:
            try:
                await self.run(self._close())
            finally:
                self._portal.__exit__(kind, error, traceback)
        elif self._portal is None and not is_forked():
            await self._close()

    async def _close(self) -> None:
        self.is_closing = True
        try:
            await self.postponed.finish()
            await asyncio.gather(*(close() for close in self.closers.copy()))
        finally:
            try:
                await self.outage.remove_client(self._probe)
                await self.members.close()
            finally:
                await self._endpoints.close()

    @contextmanager
    def delaying_close(self) -> Iterator[None]:
        """Delay the closing of the connection until the body of this `with` statement has finished.

        Every call in the body must have a timeout. Use this only in work that was passed to `Connection.run`.
        """
        ended = asyncio.Event()
        self.closers.add(ended.wait)
        try:
            yield
        finally:
            self.closers.discard(ended.wait)
            ended.set()

    @property
    def is_open(self) -> bool:
        return len(self._endpoints) > 0 and (self._portal is None or self._portal.is_open)

    def create_fallback_time_limit(self, *, falls_back: bool = False) -> BriefWait:
        """Create the short time limit for which `temp_file` and `temp_dir` wait with `fallback=True`."""
        return BriefWait(self.outage, falls_back=falls_back, is_simulated=bool(self.observer.outage))

    def run[T](self, work: Awaitable[T]) -> Awaitable[T]:
        """Run `work` on the client's thread, where it continues even while the program's event loop is blocked."""
        return work if self._portal is None else self._portal.run_async(work)

    def run_blocking[T](self, work: Awaitable[T]) -> T:
        """Run `work` on the client's thread, and block until it has finished."""
        assert self._portal is not None, (
            "a blocking call needs a client with a background thread, and this client has none; in async code, use"
            " `async with` instead of `with`"
        )
        return self._portal.run(work)

    def run_exit_blocking(self, leave: Leave, error: BaseException | None) -> None:
        """Run the exit of a synchronous `with` block on the client's thread. See `Portal.run_block_exit`."""
        assert self._portal is not None, (
            "a blocking call needs a client with a background thread, and this client has none; in async code, use"
            " `async with` instead of `with`"
        )
        self._portal.run_block_exit(leave, error)

    async def try_exit_in_background(self, leave: Leave, error: BaseException | None) -> bool:
        """Run the exit of an `async with` block in the background if the block can no longer await that exit.

        Return True if the exit was started in the background. A block cannot await in two cases. One is that its
        coroutine is being closed. The other is that it is inside a cancelled anyio scope, which cancels every `await`
        again. In the anyio case, this method starts the exit and then re-raises the cancellation.
        """
        portal = self._portal
        if portal is None or not portal.is_open:
            return False
        if isinstance(error, GeneratorExit):
            portal.exit_in_background(leave, error)
            return True
        if isinstance(error, asyncio.CancelledError) and may_block_this_thread():
            try:
                await asyncio.sleep(0)
            except asyncio.CancelledError, GeneratorExit:
                portal.exit_in_background(leave, error)
                raise
        return False

    @property
    def route(self) -> tuple[int, object]:
        """A value that changes whenever calls start to use another channel or another token."""
        return self._endpoints.current.number, self._credentials.metadata

    async def listen[RequestT, ResponseT](
        self, select: ServerStream[RequestT, ResponseT], request: RequestT, on_message: Callable[[ResponseT], None]
    ) -> str:
        """Read a stream from the current node, and pass each message to `on_message`. Use this only inside `run`.

        Return the reason of the error that ended the stream, or "" if there is none. The stream has no timeout, and
        gRPC's own threads establish its connection, so it works however long this process is stalled.
        """
        current = self._endpoints.current
        endpoint = self._endpoints.endpoint_for_stream()
        call = select(endpoint.stubs)(request, metadata=self._credentials.metadata, wait_for_ready=True)
        endpoint.streams.add(call)
        try:
            async for message in call:
                on_message(message)
        except grpc.aio.AioRpcError as failure:
            if (reason := error_from_rpc(failure).reason) in OUT_OF_SERVICE and is_retryable(failure):
                self._endpoints.mark_failed(current)
            return reason
        else:
            return ""
        finally:
            call.cancel()
            endpoint.streams.discard(call)

    @property
    def has_credentials(self) -> bool:
        return self._credentials.has_token_or_tls

    async def call[RequestT, ResponseT](
        self,
        select: Unary[RequestT, ResponseT],
        request: RequestT,
        *,
        timeout_s: float,
        mutates: bool,
        renews: bool = False,
        uncertain_ns: int | None = None,
        extra_s: float = 0.0,
    ) -> Reply[ResponseT]:
        """Make one unary call, and retry it for up to `timeout_s` seconds.

        Args:
            select: A function that picks the RPC from a node's stubs. It is called before each attempt.
            request: The request message.
            timeout_s: The timeout for all attempts together.
            mutates: Whether the call changes the cluster's state.
            renews: Whether the call is a renewal, which gets more attempts (see `attempt_timeout_s`).
            uncertain_ns: The send time of an earlier call that may already have applied the same request.
            extra_s: How much longer each attempt may take, because the node has slow work to do before it answers.

        Raises:
            Refused: A node refused the request. This is raised immediately.
            OutcomeUnknown: The timeout passed, and the mutation may have been applied.
            Unavailable: The timeout passed, and nothing was applied.
            DeadlineExceeded: The timeout of a read passed, and the node reported no error but did not answer.
        """

        async def send() -> Reply[ResponseT]:
            if self.observer.outage:
                outage = Unavailable(f"{self.observer.outage}; nothing was applied")
                raise choose_error_to_raise(outage, unknown=mutates and uncertain_ns is not None)
            deadline = asyncio.get_running_loop().time() + timeout_s
            with _clearing_error_frames():
                attempts: Attempts[ResponseT]
                async with Attempts(uncertain_ns) as attempts:
                    reply = await self._call_with_retries(
                        select, request, attempts, timeout_s, mutates=mutates, renews=renews, extra_s=extra_s
                    )
                if not mutates and self._should_skip_empty_node(reply.message):
                    reply = await self._read_from_other_nodes(select, request, deadline) or reply
            if mutates:  # A read does not prove that an outage is over: some reads need no leader.
                self.outage.record_cluster_available()
            return reply

        return await self.run(send())

    async def _call_with_retries[RequestT, ResponseT](
        self,
        select: Unary[RequestT, ResponseT],
        request: RequestT,
        attempts: Attempts[ResponseT],
        timeout_s: float,
        *,
        mutates: bool,
        renews: bool,
        extra_s: float,
    ) -> Reply[ResponseT]:
        """Make attempts until one succeeds, one fails with a non-retryable error, or the timeout passes."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        backoff = CallBackoff(self.world.random)
        errors: dict[str, GarbageTruckError] = {}  # The keys are addresses, and the latest error is last.
        failures = 0
        remaining_s = timeout_s
        while remaining_s > 0:
            endpoint = self._endpoints.current
            sent_ns = self.world.boottime_ns()
            within_s = attempt_timeout_s(timeout_s, remaining_s, len(self._endpoints), renews=renews, extra_s=extra_s)
            failure: grpc.aio.AioRpcError | None = None
            error: GarbageTruckError | None
            try:
                if len(self._endpoints) - len(self._endpoints.learned) > 1:
                    answer = await attempts.run_single(self._send_attempt(endpoint, select, request, within_s), sent_ns)
                else:
                    attempt = self._send_attempt(endpoint, select, request, remaining_s)
                    may_give_up = partial(self._may_time_out_attempt, endpoint)
                    answer = await attempts.run_overlapping(attempt, sent_ns, within_s, may_give_up)
                error = self._error_if_outdated_or_other_cluster(endpoint, incarnation_from_response(answer[0]))
                if error is None:
                    return _build_reply(*answer, attempts)
            except grpc.aio.AioRpcError as failed:
                error = error_from_rpc(failed)
                override = self._find_overriding_error(endpoint, error, failures)
                error = override or error
                failure = failed if override is None else None
            unknown = mutates and attempts.uncertain_since_ns is not None
            may_retry = self._prepare_retry_after_refusal(endpoint, error, is_outcome_unknown=unknown)
            if failure is not None and not (may_retry or is_retryable(failure)):
                if error.reason in NODE_LOCAL_REASONS | ACCESS_REASONS:
                    self._endpoints.mark_failed(endpoint)  # The next call, perhaps a heartbeat, must try another node.
                raise choose_error_to_raise(self._explain_missing_token(error), unknown=unknown) from failure
            errors[endpoint.address] = _choose_node_error_to_report(errors.pop(endpoint.address, None), error)
            self.outage.record_failed_attempt(error)
            failures += 1
            delay_s = self._fail_over_and_get_retry_delay_s(endpoint, error, backoff, failures)
            if delay_s + LAST_ATTEMPT_S_MIN > deadline - loop.time():
                break
            await asyncio.sleep(delay_s)
            remaining_s = deadline - loop.time()
        late = await attempts.wait_for_attempts_in_flight(deadline - loop.time())
        if late is not None and not self.incarnation.is_response_outdated_else_record(late[0]):
            return _build_reply(*late, attempts)
        last = errors.popitem()[1] if errors else DeadlineExceeded(f"no answer within {timeout_s:g} s")
        self.outage.record_call_timeout(last, timeout_s, deadline, renews=renews)
        raise _choose_timeout_error(_prefer_answer_of_node(last, errors.values()), attempts, mutates=mutates)

    def _prepare_retry_after_refusal(
        self, endpoint: Endpoint, error: GarbageTruckError, *, is_outcome_unknown: bool
    ) -> bool:
        """Return True if the call may be sent again despite this refusal. Replace the channel if that is the remedy."""
        if error.reason in ACCESS_REASONS:
            return self._endpoints.replace_refused_channel(endpoint)
        # Retry `RequestTooOld` only if no attempt can have been applied: the cluster may have forgotten the id.
        return isinstance(error, RequestTooOld) and not is_outcome_unknown

    def _find_overriding_error(
        self, endpoint: Endpoint, error: GarbageTruckError, failures: int
    ) -> GarbageTruckError | None:
        """Return the error that replaces a node's own, if the node is outdated or belongs to another cluster."""
        incarnation = incarnation_from_error(error)
        outdated = self._error_if_outdated_or_other_cluster(endpoint, incarnation)
        return outdated or self._error_if_other_cluster(endpoint, incarnation, failures)

    def _should_skip_empty_node(self, response: object) -> bool:
        """Return True if the responding node has no cluster state yet, and there are other nodes to try."""
        return is_from_empty_node(response) and len(self._endpoints) > 1

    async def _read_from_other_nodes[RequestT, ResponseT](
        self, select: Unary[RequestT, ResponseT], request: RequestT, deadline: float
    ) -> Reply[ResponseT] | None:
        """Send a read to each node once, and return the first reply from a node that has cluster state.

        Return None if there is no such reply. If a node refuses the read, its error is raised immediately.
        """
        loop = asyncio.get_running_loop()
        timeout_s = deadline - loop.time()
        for endpoint in self._endpoints.list_in_round_robin_order():
            remaining_s = deadline - loop.time()
            if remaining_s < LAST_ATTEMPT_S_MIN:
                break
            sent_ns = self.world.boottime_ns()
            within_s = attempt_timeout_s(timeout_s, remaining_s, len(self._endpoints))
            try:
                message = await self._send_attempt(endpoint, select, request, within_s)
            except grpc.aio.AioRpcError as failure:
                error = error_from_rpc(failure)
                if not is_retryable(failure):
                    raise self._explain_missing_token(error) from failure
                self._endpoints.mark_failed(endpoint, silent=isinstance(error, DeadlineExceeded))
                continue
            is_superseded = (
                self._error_if_outdated_or_other_cluster(endpoint, incarnation_from_response(message)) is not None
            )
            if not is_superseded and not is_from_empty_node(message):
                return Reply(message, sent_ns, sent_ns)
            self._endpoints.mark_failed(endpoint)
        return None

    def _may_time_out_attempt(self, endpoint: Endpoint) -> bool:
        """Return True if an attempt that got no response from `endpoint` may time out now.

        Return False while the endpoint is the client's only one and gRPC is still connecting to it.
        """
        return endpoint.is_connected() or len(self._endpoints) > 1

    async def poll[RequestT, ResponseT](
        self, select: Unary[RequestT, ResponseT], request: RequestT, *, within_s: float
    ) -> ResponseT:
        """Make a single attempt at a long poll, which the node may keep open for nearly `within_s` seconds.

        On any error, switch to the next node and raise the error. Retrying is left to the caller, so that it can send
        an up-to-date request.
        """

        async def send() -> ResponseT:
            endpoint = self._endpoints.current
            try:
                if not endpoint.is_connected():  # Connecting to a frozen node must not use up the whole timeout.
                    await self._connect(endpoint, min(within_s, ATTEMPT_S_MAX))
                message = await self._send_attempt(endpoint, select, request, within_s)
                error: GarbageTruckError | None = self._error_if_outdated_or_other_cluster(
                    endpoint, incarnation_from_response(message)
                )
                if error is None:
                    return message
            except grpc.aio.AioRpcError as failure:
                error = self._explain_missing_token(error_from_rpc(failure))
            self._fail_over_and_get_retry_delay_s(endpoint, error, CallBackoff(self.world.random), 1)
            if error.reason in ACCESS_REASONS:
                self._endpoints.replace_refused_channel(endpoint)
            raise error

        with _clearing_error_frames():
            return await self.run(send())

    async def stream[RequestT, ResponseT](
        self,
        select: ServerStream[RequestT, ResponseT],
        request: RequestT,
        *,
        first_s_max: float,
        silence_s_max: float,
        finite: bool = False,
        at_follower: bool = False,
    ) -> AsyncGenerator[ResponseT]:
        """Yield the messages of one server stream, and then raise the error that ended the stream.

        A broken stream selects the next node, and the caller is responsible for opening a new stream.

        Args:
            select: A function that picks the RPC from a node's stubs.
            request: The request message.
            first_s_max: The timeout for the first message, in seconds.
            silence_s_max: The timeout for each further message, in seconds.
            finite: Whether the stream is expected to end. If so, its end is not an error.
            at_follower: Whether to prefer a follower. The stream then ends without an error when another node would
                serve it better.
        """
        messages = self._iter_stream_responses(
            select, request, first_s_max, silence_s_max, finite=finite, at_follower=at_follower
        )
        if self._portal is not None:
            messages = self._portal.iterate_async(messages)
        with _clearing_error_frames():
            async with aclosing(messages):
                async for message in messages:
                    yield message

    async def _iter_stream_responses[RequestT, ResponseT](
        self,
        select: ServerStream[RequestT, ResponseT],
        request: RequestT,
        first_s_max: float,
        silence_s_max: float,
        *,
        finite: bool,
        at_follower: bool,
    ) -> AsyncGenerator[ResponseT]:
        follower = self._endpoints.pick_follower() if at_follower and self._prefer_leader else None
        endpoint = follower or self._endpoints.current
        call = select(endpoint.stubs)(request, metadata=self._credentials.metadata)
        messages = aiter(call)
        within_s = first_s_max
        is_first = True
        try:
            while True:
                async with asyncio.timeout(within_s):
                    message = await anext(messages)
                within_s = silence_s_max
                superseded = self._error_if_outdated_or_other_cluster(endpoint, incarnation_from_response(message))
                if superseded is not None:
                    self._endpoints.mark_failed(endpoint)
                    raise superseded
                yield message
                if at_follower and self._should_switch_node(endpoint, message, is_first=is_first):
                    return
                is_first = False
        except StopAsyncIteration:
            if finite:
                return
        except grpc.aio.AioRpcError as failure:
            error = error_from_rpc(failure)
            if is_retryable(failure):
                self._fail_over_and_get_retry_delay_s(endpoint, error, CallBackoff(self.world.random), 1)
            raise self._explain_missing_token(error) from failure
        except TimeoutError as silence:
            self._endpoints.mark_failed(endpoint, silent=True)
            raise Unavailable(f"{endpoint.address} sent nothing for {within_s:g} s") from silence
        finally:
            call.cancel()
        self._endpoints.mark_failed(endpoint)
        raise Unavailable(f"{endpoint.address} ended the stream")

    def _should_switch_node(self, endpoint: Endpoint, response: Any, *, is_first: bool) -> bool:
        """Record a response of a stream, and return True if the stream should be reopened on another node.

        If the first response comes from the leader, and calls prefer the leader, the stream moves to a follower. If a
        later response shows that the node has no leader, the stream always moves, because that node may be partitioned
        and receive no events.
        """
        self._record_response(endpoint, response)
        if is_first:
            avoids_node = self._prefer_leader and self._endpoints.is_leader(endpoint)
            return avoids_node and self._endpoints.pick_follower() is not None
        header: ResponseHeader = response.header
        if header.node_id and not header.leader_id:
            self._endpoints.mark_failed(endpoint)
            self._endpoints.mark_unavailable(endpoint)
            return True
        return False

    async def _send_attempt[RequestT, ResponseT](
        self, endpoint: Endpoint, select: Unary[RequestT, ResponseT], request: RequestT, within_s: float
    ) -> ResponseT:
        """Send the request to one node, connecting first if necessary, and return the response."""
        if not endpoint.is_connected():
            within_s = await self._connect(endpoint, within_s)
        call = select(endpoint.stubs)(request, timeout=grpc_timeout(within_s), metadata=self._credentials.metadata)
        message = await call
        _require_feature_level(endpoint.address, message)
        self._record_response(endpoint, message)
        if self._prefer_leader and not self._endpoints.is_leader(endpoint):
            leader = (await call.trailing_metadata()).get(LEADER_KEY)
            if leader or self._credentials.uses_tls:
                self._endpoints.switch_to_leader(str(leader))
        return message

    async def _connect(self, endpoint: Endpoint, within_s: float) -> float:
        """Establish the connection by sending a health check, and return the seconds that are left of `within_s`.

        The client connects before it sends the real request, so that after a failure to connect it knows that the
        request was not sent. gRPC itself does not report whether a failed request was sent.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + within_s
        check: Any = endpoint.channel.unary_unary("/grpc.health.v1.Health/Check")
        try:
            async with self._probe.interruptible_connect():
                await check(b"", timeout=grpc_timeout(within_s))
        except grpc.aio.AioRpcError as failure:
            if is_retryable(failure):
                raise build_connection_error(
                    endpoint.address, failure, uses_tls=self._credentials.uses_tls
                ) from failure
        if endpoint.address in self._endpoints.learned:  # The address may belong to another cluster by now.
            await self.members.fetch_members_from(endpoint, deadline - loop.time())
            if endpoint.address not in self._endpoints.learned:
                raise build_not_sent_error(f"{endpoint.address} {NO_MEMBER}")
        return deadline - loop.time()

    def _explain_missing_token(self, error: GarbageTruckError) -> GarbageTruckError:
        """Extend an `Unauthenticated` error with the reason why no token was sent, which only the client knows."""
        if isinstance(error, Unauthenticated) and (problem := self._credentials.token_problem):
            return Unauthenticated(f"{problem} ({error.message})", reason=error.reason, metadata=error.metadata)
        return error

    def _record_response(self, endpoint: Endpoint, response: Any) -> None:
        """Record the leader from a response's header.

        Also start discovering the cluster's other nodes.
        """
        header: ResponseHeader = response.header  # Every response has a header.
        self.answers += 1
        self.feature_level = header.feature_level
        self._endpoints.record_response(endpoint, header)
        if not self.members.is_started and header.cluster_id and not self.is_closing:
            self.members.start()

    def _error_if_outdated_or_other_cluster(self, endpoint: Endpoint, incarnation: Incarnation) -> Unavailable | None:
        """Return a retryable error if a response must be ignored, and otherwise None.

        A response is ignored if its node still has the state from before the latest known restore. It is also ignored
        if it comes from another cluster, at an address that the client discovered by itself.
        """
        is_learned = endpoint.address in self._endpoints.learned
        if is_learned and incarnation.cluster_id not in ("", self.members.known.cluster_id):
            self._endpoints.remove_discovered_endpoint(endpoint.address)
            return Unavailable(f"{endpoint.address} {NO_MEMBER}")
        if not self.incarnation.is_outdated_else_record(incarnation):
            return None
        return Unavailable(
            f"{endpoint.address} answers for incarnation {incarnation.number} of cluster {incarnation.cluster_id}, "
            "but the cluster has since been restored as a later incarnation; stop that node"
        )

    def _error_if_other_cluster(
        self, endpoint: Endpoint, incarnation: Incarnation, failures: int
    ) -> Unavailable | None:
        """Return a retryable error if the node that refused a call belongs to another cluster, and otherwise None.

        This can happen if another cluster has reused the address of a removed member. If nodes of another cluster have
        answered at all the configured addresses, return None, so that the caller raises the original refusal.
        """
        if not self.incarnation.is_other_cluster(incarnation):
            return None
        self._foreign_addresses.add(endpoint.address)
        count = len(self._endpoints)
        given_count = count - len(self._endpoints.learned)
        has_tried_all = failures + 1 >= count
        if len(self._foreign_addresses) >= given_count and has_tried_all:
            return None
        return Unavailable(f"{endpoint.address} {NO_MEMBER}")

    def _fail_over_and_get_retry_delay_s(
        self, endpoint: Endpoint, error: GarbageTruckError, backoff: CallBackoff, failures: int
    ) -> float:
        """Select the node for the next attempt, and return the seconds to wait before that attempt."""
        self._endpoints.mark_failed(endpoint, silent=isinstance(error, DeadlineExceeded))
        if error.reason in OUT_OF_SERVICE:
            self._endpoints.mark_unavailable(endpoint)
        leader = error.metadata.get("leader")
        if error.reason == "NOT_LEADER" and leader and leader != endpoint.address:
            self._endpoints.switch_to_unless_failed(leader)
        has_untried_node = failures % len(self._endpoints) != 0
        if has_untried_node and (error.retry_after_s is None or error.reason in NODE_LOCAL_REASONS):
            return 0.0
        return backoff.next_delay_s(error.retry_after_s)


@contextmanager
def _clearing_error_frames() -> Iterator[None]:
    """If the `with` body raises, clear the local variables in the tracebacks of the error and of its causes.

    Those variables refer to gRPC channels, and gRPC's threads run as long as any channel exists, even a closed one. So
    if the program stored the error, it would be unsafe to fork even after closing the client.
    """
    try:
        yield
    except (GarbageTruckError, asyncio.CancelledError) as error:
        cause: BaseException | None = error
        while cause is not None:
            clear_frames(cause.__traceback__)
            cause = cause.__cause__
        raise


def _build_reply[ResponseT](message: ResponseT, sent_ns: int, attempts: Attempts[ResponseT]) -> Reply[ResponseT]:
    uncertain_since_ns = attempts.uncertain_since_ns
    if uncertain_since_ns is None:
        return Reply(message, sent_ns, sent_ns)
    return Reply(message, sent_ns, min(sent_ns, uncertain_since_ns), uncertain=True)


def _choose_node_error_to_report(earlier: GarbageTruckError | None, latest: GarbageTruckError) -> GarbageTruckError:
    """Return the error to report for a node that failed more than once.

    This is usually the latest error. But if the node was first unavailable and then timed out, the error names the
    node's unavailability as the cause, rather than the timeout.
    """
    if isinstance(earlier, Unavailable) and isinstance(latest, DeadlineExceeded):
        return Unanswered.like(earlier)
    return latest


def _prefer_answer_of_node(last: GarbageTruckError, of_others: Iterable[GarbageTruckError]) -> GarbageTruckError:
    """Return `last`, unless it only says that a node was not reached, and another node has said why it cannot serve."""
    answers = [each for each in of_others if isinstance(each, Unavailable) and each.reason]
    was_not_reached = isinstance(last, Unavailable) and not last.reason
    return answers[-1] if answers and was_not_reached else last


def _choose_timeout_error(last: GarbageTruckError, attempts: Attempts[Any], *, mutates: bool) -> GarbageTruckError:
    """Return the error to raise for a call whose timeout has passed. `last` is the error of the last attempt."""
    if not mutates:
        return last
    unknown = attempts.uncertain_since_ns is not None
    if isinstance(last, DeadlineExceeded) and not unknown:
        # The attempt timed out while it was still connecting, so nothing was applied.
        return Unanswered.like(last)
    return choose_error_to_raise(last, unknown=unknown)


def choose_error_to_raise(last: GarbageTruckError, *, unknown: bool) -> GarbageTruckError:
    """Return the error that a failed call should raise.

    `last` is the error of the last attempt, and `unknown` is True if some attempt may have been applied. In that case
    the result is `OutcomeUnknown`, unless `last` is a definite answer to the request.
    """
    is_undecided = isinstance(last, Unavailable | DeadlineExceeded | OutcomeUnknown | RequestTooOld)
    is_definite = not is_undecided and last.reason not in EARLY_REFUSAL_REASONS
    if not unknown or is_definite or isinstance(last, OutcomeUnknown):
        return last
    message = f"the call may have been applied: an attempt got no answer, and the last error was: {last.message}"
    return OutcomeUnknown(message, metadata=last.metadata)


def parse_batch_item_errors(answer: Reply[Any]) -> dict[int, GarbageTruckError]:
    """Return the errors of the failed items in a batch response, by the items' positions."""
    errors: Sequence[ItemError] = answer.message.errors
    return {
        each.index: choose_error_to_raise(error_from_status(each.status), unknown=answer.uncertain) for each in errors
    }
