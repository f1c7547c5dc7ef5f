"""Sends a call, and retries it on other nodes while that is safe and time remains.

- A retry sends the same message, with the same request id.
- Only these are retried: UNAVAILABLE, an unanswered attempt, the refusal of a certificate that was replaced since, and
  REQUEST_TOO_OLD if no attempt may have been applied.
- A mutation that may have been applied is never reported as not applied.
- An answer carries the time at which its own attempt was sent, because a lease counts from then (I1).
- Once an incarnation of the cluster has answered, nodes of earlier incarnations count as unavailable.
- An empty node's answer to a read counts only if no other node answers.
- It does not know what the messages mean.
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
from typing import TYPE_CHECKING, Any, Generic, Self, TypeVar

from garbagetruck.base.backoff import Backoff
from garbagetruck.base.forking import grpc
from garbagetruck.client.connection.credentials import Credentials
from garbagetruck.client.connection.endpoints import Endpoint, Endpoints, Stubs
from garbagetruck.client.connection.failures import (
    OUT_OF_SERVICE,
    error_of_call,
    error_of_status,
    is_repeatable,
    may_have_effect,
    not_connected,
    not_sent,
)
from garbagetruck.client.connection.members import Members
from garbagetruck.client.connection.outage import BriefWait, Outage
from garbagetruck.client.connection.portal import Leave, Portal
from garbagetruck.client.connection.postponed import Postponed
from garbagetruck.client.connection.probe import Probe
from garbagetruck.client.connection.process import is_forked, may_wait, refuse_if_forked
from garbagetruck.client.errors import (
    DeadlineExceeded,
    GarbageTruckError,
    OutcomeUnknown,
    RequestTooOld,
    Unanswered,
    Unauthenticated,
    Unavailable,
)
from garbagetruck.client.observer import Observer, observer_of
from garbagetruck.client.world import World, grpc_timeout
from garbagetruck.v1.error_pb2 import ItemError
from garbagetruck.v1.header_pb2 import ResponseHeader

# -- Attempts ----------------------------------------------------------------------------------------------------------

ResponseT = TypeVar("ResponseT")


class Attempts(Generic[ResponseT]):
    """Tracks which attempts of one call may have been applied. Leaving the block cancels those in flight.

    With one given endpoint, earlier attempts stay in flight beside the latest: the node may be busy rather than the
    connection dead. Times come from `World.boottime_ns`.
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
            self._in_flight.clear()  # a cancelled task refers to its gRPC call

    @property
    def uncertain_since_ns(self) -> int | None:
        """When the first unanswered attempt that may have had an effect was sent; None if there is none."""
        return min((*self._in_flight.values(), *self._uncertain), default=None)

    async def one(self, asking: Coroutine[Any, Any, ResponseT], sent_ns: int) -> tuple[ResponseT, int]:
        """Make one attempt, and wait for it alone."""
        try:
            return await asking, sent_ns
        except grpc.aio.AioRpcError as failure:
            self._failed(failure, sent_ns)
            raise

    async def first(
        self, asking: Coroutine[Any, Any, ResponseT], sent_ns: int, within_s: float, may_leave: Callable[[], bool]
    ) -> tuple[ResponseT, int]:
        """Start another attempt. Return the first answer to any attempt, and when that attempt was sent.

        Raises the new attempt's error, or DEADLINE_EXCEEDED after `within_s` seconds of silence. It keeps waiting
        while `may_leave` is false, as when gRPC still connects to the only node: another attempt would wait for the
        same connection, and would hide that no node was reached.
        """
        latest = asyncio.create_task(asking)
        self._in_flight[latest] = sent_ns
        loop = asyncio.get_running_loop()
        until = loop.time() + within_s
        while True:
            ended = await self._ended(until - loop.time())
            if not ended and not may_leave():
                until = loop.time() + within_s
                continue
            if not ended:
                nothing = grpc.aio.Metadata()
                raise grpc.aio.AioRpcError(grpc.StatusCode.DEADLINE_EXCEEDED, nothing, nothing, "Deadline Exceeded")
            if (answer := self._answer_of(ended)) is not None:
                return answer
            if latest in ended:
                latest.result()

    async def rest(self, within_s: float) -> tuple[ResponseT, int] | None:
        """Wait up to `within_s` seconds for the attempts in flight. Return the first answer, if any."""
        loop = asyncio.get_running_loop()
        until = loop.time() + within_s
        while self._in_flight and (ended := await self._ended(until - loop.time())):
            if (answer := self._answer_of(ended)) is not None:
                return answer
        return None

    async def _ended(self, within_s: float) -> set[asyncio.Task[ResponseT]]:
        ended, _ = await asyncio.wait(self._in_flight, timeout=max(0.0, within_s), return_when=asyncio.FIRST_COMPLETED)
        return ended

    def _answer_of(self, ended: Iterable[asyncio.Task[ResponseT]]) -> tuple[ResponseT, int] | None:
        answer = None
        for attempt in ended:
            sent_ns = self._in_flight.pop(attempt)
            failure = attempt.exception()
            if failure is None:
                answer = (attempt.result(), sent_ns)
            else:
                self._failed(failure, sent_ns)
        return answer

    def _failed(self, failure: BaseException, sent_ns: int) -> None:
        if may_have_effect(failure):
            self._uncertain.append(sent_ns)


# -- Incarnations ------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Incarnation:
    """One incarnation of one cluster. A restored cluster may lack what an earlier incarnation acknowledged."""

    cluster_id: str
    number: int
    """Starts at 1 and rises with each restore. 0: unknown."""

    def follows(self, earlier: "Incarnation") -> bool:
        """Whether this is a later incarnation of the same cluster. False if either is unknown."""
        return bool(self.cluster_id) and self.cluster_id == earlier.cluster_id and 0 < earlier.number < self.number


UNKNOWN_INCARNATION = Incarnation("", 0)


def incarnation_of_answer(message: object) -> Incarnation:
    """Read the incarnation from a response's header."""
    header = getattr(message, "header", None)
    return UNKNOWN_INCARNATION if header is None else Incarnation(header.cluster_id, header.incarnation)


def is_from_empty_node(message: object) -> bool:
    """Whether the answering node has no state of a cluster yet, like one that waits to join."""
    header: ResponseHeader | None = getattr(message, "header", None)
    return header is not None and bool(header.node_id) and not header.cluster_id


def incarnation_of_refusal(error: GarbageTruckError) -> Incarnation:
    """Read the incarnation from a refusal. Only those about a missing lease, session or namespace carry it."""
    incarnation = error.metadata.get("incarnation", "")
    if not (incarnation.isascii() and incarnation.isdigit()):
        return UNKNOWN_INCARNATION
    return Incarnation(error.metadata.get("cluster_id", ""), int(incarnation))


class LatestIncarnation:
    """The latest incarnation that has answered a connection. An operator has abandoned all earlier ones."""

    def __init__(self) -> None:
        self._incarnation = UNKNOWN_INCARNATION
        self.on_change: Callable[[], None] = lambda: None

    @property
    def number(self) -> int:
        return self._incarnation.number

    def is_foreign(self, incarnation: Incarnation) -> bool:
        """Whether it is of another cluster than the one that answered first."""
        return bool(self._incarnation.cluster_id) and incarnation.cluster_id not in ("", self._incarnation.cluster_id)

    def precludes_answer(self, response: object) -> bool:
        return self.precludes(incarnation_of_answer(response))

    def precludes(self, incarnation: Incarnation) -> bool:
        """Return whether a later incarnation has answered before. Otherwise remember this one."""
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
"""A renewal at a single address shares its time among so many attempts, each on a new connection."""
LAST_ATTEMPT_S_MIN = 0.1
"""With less time left there is no retry: its answer would come too late, and make a known outcome unknown."""


class CallBackoff:
    """The retry delays of one call: a backoff with jitter, unless the server asks for a delay."""

    def __init__(self, source: random.Random) -> None:
        self._backoff = Backoff(RETRY_DELAY_S_MIN, RETRY_DELAY_S_MAX, jitter=source)

    def next_delay_s(self, retry_after_s: float | None) -> float:
        """Return the seconds to wait before the next attempt.

        `retry_after_s` is the delay that the server asked for, if any; jitter only adds to it. A delay of 0 gets the
        usual backoff, because a lagging node sends 0 every time.
        """
        delay_s = self._backoff.next_s()
        return retry_after_s + delay_s * 0.1 if retry_after_s else delay_s


def attempt_s(timeout_s: float, remaining_s: float, endpoints: int, *, renews: bool = False) -> float:
    """Return how many seconds one attempt may take.

    Each endpoint gets a share, so that a hanging node cannot use up the whole timeout. One share is spare: if all
    connections died silently, the first node is asked again on a new one. The request id makes that harmless. A single
    node may still answer an earlier attempt (see `Attempts`).

    A single address may be a balancer that leads to a cut-off node several times. A call that `renews` tries more
    often there, because it is cheap, and its failure deletes things (I15).
    """
    share = max(ATTEMPT_S_MIN, timeout_s / (RENEWAL_ATTEMPTS if renews and endpoints == 1 else endpoints + 1))
    if endpoints > 1:  # a single node has no faster alternative
        share = min(ATTEMPT_S_MAX, share)
    return min(remaining_s, share)


# -- Connection --------------------------------------------------------------------------------------------------------

LEADER_KEY = "garbagetruck-leader"
"""Trailing metadata in which a node that is not the leader names the leader's endpoint."""

ABOUT_ONE_NODE = frozenset({"NOT_LEADER", "DRAINING", "STARTING", "REQUEST_TOO_OLD", "INTERNAL", ""})
"""Reasons that concern only the answering node, so their `RetryInfo` does not delay an attempt on another.

REQUEST_TOO_OLD comes from a node that is catching up and stamps requests with an old clock. INTERNAL is a bug that
other nodes may not hit. An empty reason comes from the transport or a proxy.
"""

BY_GRANTS = frozenset({"PERMISSION_DENIED", "UNAUTHENTICATED"})
"""Each node has its own grants file, so another one may accept the next call."""

BEFORE_THE_LOG = BY_GRANTS | {"MEMORY_LOW", "STORAGE_LOW", "FEATURE_NOT_ENABLED", "UNKNOWN_HANDLER"}
"""These refusals come before the request id is looked up, so they say nothing about an earlier attempt."""

NO_MEMBER = "no longer answers as a member of this cluster"

T = TypeVar("T")
RequestT = TypeVar("RequestT")

if TYPE_CHECKING:
    Unary = Callable[[Stubs], grpc.aio.UnaryUnaryMultiCallable[RequestT, ResponseT]]
    ServerStream = Callable[[Stubs], grpc.aio.UnaryStreamMultiCallable[RequestT, ResponseT]]
else:  # gRPC is not imported yet
    Unary = ServerStream = Callable[[Stubs], Callable[[RequestT], ResponseT]]


@dataclass(slots=True)
class Reply(Generic[ResponseT]):
    """A response, and when its request went out."""

    message: ResponseT
    sent_ns: int
    """When the attempt that was answered was sent, by `World.boottime_ns`."""
    first_sent_ns: int
    """When the first attempt that may have been applied was sent."""
    uncertain: bool = False
    """Whether another attempt may have been applied."""


class Connection:
    """Calls whichever node answers. Its state, and all state built on it, changes only inside `run`."""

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
        self._foreign: set[str] = set()
        self._portal = Portal(self._endpoints) if world.own_thread else None
        self.world = world
        self._prefer_leader = prefer_leader
        self.incarnation = LatestIncarnation()
        self.answers = 0
        """How many calls were answered."""
        self.is_closing = False
        self.works_for = ""
        """The id of the cluster that has accepted a worker of this client. Empty until one has."""
        self.feature_level: int | None = None
        """The cluster's, by the latest answer. None before the first one."""
        self.closers: set[Callable[[], Awaitable[object]]] = set()
        """What has to end before the connection does: open sessions, their releases under way, and workers."""
        self.observer = observer_of(addresses) if world.own_thread else Observer()
        self.outage = outage or Outage()
        self.postponed = Postponed(self.outage, self._portal)
        self._probe = Probe(self._endpoints, credentials, self.incarnation.precludes_answer)

    @property
    def access(self) -> tuple[str, bool]:
        """For a command in a message: the given endpoints, and whether a token or TLS was given, too."""
        return ",".join(self._addresses), self._credentials.are_given

    def sibling(self) -> "Connection":
        """Make another connection to the same cluster, with its own channels and its own choice of node."""
        made = Connection(self._addresses, self.world, copy(self._credentials), prefer_leader=self._prefer_leader)
        made.members.known = self.members.known
        return made

    async def __aenter__(self) -> Self:
        async def open_endpoints() -> None:
            self.is_closing = False
            self._endpoints.open()
            self.outage.add_client(self._probe)
            if self.members.known.addresses:  # the given nodes may be gone by now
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
    def staying_open(self) -> Iterator[None]:
        """Make closing wait for the body, whose calls must have a timeout. Use it inside `run`."""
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

    def brief_wait(self, *, falls_back: bool = False) -> BriefWait:
        """Begin the time that a block with `fallback` gives the cluster."""
        return BriefWait(self.outage, falls_back=falls_back, is_simulated=bool(self.observer.outage))

    def run(self, work: Awaitable[T]) -> Awaitable[T]:
        """Do something on the client's thread, where it goes on while the program's loop is blocked."""
        return work if self._portal is None else self._portal.run_async(work)

    def run_blocking(self, work: Awaitable[T]) -> T:
        """As `run`, for a caller that does not await."""
        assert self._portal is not None, "a client without a thread of its own serves only `async with`"
        return self._portal.run(work)

    def leave_blocking(self, leave: Leave, error: BaseException | None) -> None:
        """As `run_blocking`, for the exit of a block: see `Portal.leave`."""
        assert self._portal is not None, "a client without a thread of its own serves only `async with`"
        self._portal.leave(leave, error)

    async def sends_exit(self, leave: Leave, error: BaseException | None) -> bool:
        """Send the exit of an `async with` block that cannot await it any more, and return whether it did that.

        That is so if its coroutine is being closed, or in a scope of anyio, which cancels every `await` anew.
        """
        portal = self._portal
        if portal is None or not portal.is_open:
            return False
        if isinstance(error, GeneratorExit):
            portal.send(leave, error)
            return True
        if isinstance(error, asyncio.CancelledError) and may_wait():
            try:
                await asyncio.sleep(0)
            except (asyncio.CancelledError, GeneratorExit):
                portal.send(leave, error)
                raise
        return False

    @property
    def route(self) -> tuple[int, object]:
        """Changes when calls take another channel, or other credentials."""
        return self._endpoints.current.number, self._credentials.metadata

    async def listen(
        self, select: ServerStream[RequestT, ResponseT], request: RequestT, on_message: Callable[[ResponseT], None]
    ) -> str:
        """Read a stream from the current node, and return the reason of its failure, if any. Use it inside `run`.

        It has no timeout, and gRPC's threads connect for it, so it works however long this process stalls.
        """
        current = self._endpoints.current
        endpoint = self._endpoints.with_room_for_stream()
        call = select(endpoint.stubs)(request, metadata=self._credentials.metadata, wait_for_ready=True)
        endpoint.streams.add(call)
        try:
            async for message in call:
                on_message(message)
        except grpc.aio.AioRpcError as failure:
            if (reason := error_of_call(failure).reason) in OUT_OF_SERVICE and is_repeatable(failure):
                self._endpoints.failed(current)
            return reason
        else:
            return ""
        finally:
            call.cancel()
            endpoint.streams.discard(call)

    @property
    def has_credentials(self) -> bool:
        return self._credentials.are_given

    async def call(
        self,
        select: Unary[RequestT, ResponseT],
        request: RequestT,
        *,
        timeout_s: float,
        mutates: bool,
        renews: bool = False,
        uncertain_ns: int | None = None,
    ) -> Reply[ResponseT]:
        """Make one unary call, with retries, within `timeout_s` seconds.

        Raises a `Refused` as soon as a node says so; at the deadline `OutcomeUnknown` when it `mutates` and may have
        been applied, otherwise `Unavailable`, or `DeadlineExceeded` if its node was only silent. `uncertain_ns`: when
        an earlier call was sent that may have applied the same request. `renews`: see `attempt_s`.
        """

        async def send() -> Reply[ResponseT]:
            if self.observer.outage:
                outage = Unavailable(f"{self.observer.outage}; nothing was applied")
                raise final_error(outage, unknown=mutates and uncertain_ns is not None)
            deadline = asyncio.get_running_loop().time() + timeout_s
            with _errors_without_channels():
                attempts: Attempts[ResponseT]
                async with Attempts(uncertain_ns) as attempts:
                    reply = await self._retry(select, request, attempts, timeout_s, mutates=mutates, renews=renews)
                if not mutates and self._may_have_better_answer(reply.message):
                    reply = await self._reply_of_member(select, request, deadline) or reply
            if mutates:  # a node without a leader still answers some reads
                self.outage.note_answer()
            return reply

        return await self.run(send())

    async def _retry(
        self,
        select: Unary[RequestT, ResponseT],
        request: RequestT,
        attempts: Attempts[ResponseT],
        timeout_s: float,
        *,
        mutates: bool,
        renews: bool,
    ) -> Reply[ResponseT]:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        backoff = CallBackoff(self.world.random)
        errors: dict[str, GarbageTruckError] = {}  # by address, the latest last
        failures = 0
        remaining_s = timeout_s
        while remaining_s > 0:
            endpoint = self._endpoints.current
            sent_ns = self.world.boottime_ns()
            within_s = attempt_s(timeout_s, remaining_s, len(self._endpoints), renews=renews)
            failure: grpc.aio.AioRpcError | None = None
            error: GarbageTruckError | None
            try:
                if len(self._endpoints) - len(self._endpoints.learned) > 1:
                    answer = await attempts.one(self._attempt(endpoint, select, request, within_s), sent_ns)
                else:
                    asking = self._attempt(endpoint, select, request, remaining_s)
                    answer = await attempts.first(asking, sent_ns, within_s, partial(self._may_leave, endpoint))
                error = self._error_if_superseded(endpoint, incarnation_of_answer(answer[0]))
                if error is None:
                    return _reply(*answer, attempts)
            except grpc.aio.AioRpcError as failed:
                error = error_of_call(failed)
                former = self._error_if_superseded(endpoint, incarnation_of_refusal(error))
                former = former or self._error_if_foreign(endpoint, incarnation_of_refusal(error), failures)
                error, failure = (error, failed) if former is None else (former, None)
            # If an attempt was applied, the cluster may have forgotten its request id. A retry would apply it twice.
            unknown = mutates and attempts.uncertain_since_ns is not None
            stale = isinstance(error, RequestTooOld) and not unknown
            stale |= error.reason in BY_GRANTS and self._endpoints.retire(endpoint)
            if failure is not None and not (stale or is_repeatable(failure)):
                if error.reason in ABOUT_ONE_NODE | BY_GRANTS:
                    self._endpoints.failed(endpoint)  # the next call, which may be a heartbeat, asks another
                raise final_error(self._explained(error), unknown=unknown) from failure
            errors[endpoint.address] = _error_of_node(errors.pop(endpoint.address, None), error)
            self.outage.note_failed_attempt(error)
            failures += 1
            delay_s = self._move_on(endpoint, error, backoff, failures)
            if delay_s + LAST_ATTEMPT_S_MIN > deadline - loop.time():
                break
            await asyncio.sleep(delay_s)
            remaining_s = deadline - loop.time()
        late = await attempts.rest(deadline - loop.time())
        if late is not None and not self.incarnation.precludes_answer(late[0]):
            return _reply(*late, attempts)
        last = errors.popitem()[1] if errors else DeadlineExceeded(f"no answer within {timeout_s:g} s")
        self.outage.note_timeout(last, timeout_s, deadline, renews=renews)
        raise final_error(last, unknown=mutates and attempts.uncertain_since_ns is not None)

    def _may_have_better_answer(self, response: object) -> bool:
        return is_from_empty_node(response) and len(self._endpoints) > 1

    def _waits_to_join(self, response: Any) -> bool:
        """Whether a watch should begin elsewhere. From version 0.7 on, an empty node refuses it by itself."""
        return self._may_have_better_answer(response) and not response.header.leader_id

    async def _reply_of_member(
        self, select: Unary[RequestT, ResponseT], request: RequestT, deadline: float
    ) -> Reply[ResponseT] | None:
        """Send a read to each node once, and return the first answer of one that is not empty. Raises a refusal."""
        loop = asyncio.get_running_loop()
        timeout_s = deadline - loop.time()
        for endpoint in self._endpoints.in_turn():
            remaining_s = deadline - loop.time()
            if remaining_s < LAST_ATTEMPT_S_MIN:
                break
            sent_ns = self.world.boottime_ns()
            within_s = attempt_s(timeout_s, remaining_s, len(self._endpoints))
            try:
                message = await self._attempt(endpoint, select, request, within_s)
            except grpc.aio.AioRpcError as failure:
                error = error_of_call(failure)
                if not is_repeatable(failure):
                    raise self._explained(error) from failure
                self._endpoints.failed(endpoint, silent=isinstance(error, DeadlineExceeded))
                continue
            is_superseded = self._error_if_superseded(endpoint, incarnation_of_answer(message)) is not None
            if not is_superseded and not is_from_empty_node(message):
                return Reply(message, sent_ns, sent_ns)
            self._endpoints.failed(endpoint)
        return None

    def _may_leave(self, endpoint: Endpoint) -> bool:
        return endpoint.is_connected() or len(self._endpoints) > 1

    async def poll(self, select: Unary[RequestT, ResponseT], request: RequestT, *, within_s: float) -> ResponseT:
        """Make one attempt at a call that the node may hold for nearly `within_s` seconds.

        Any error selects the next node. The caller retries, with a request that is up to date.
        """

        async def send() -> ResponseT:
            endpoint = self._endpoints.current
            try:
                if not endpoint.is_connected():  # a frozen node must not get all the time
                    await self._connect(endpoint, min(within_s, ATTEMPT_S_MAX))
                message = await self._attempt(endpoint, select, request, within_s)
                error: GarbageTruckError | None = self._error_if_superseded(endpoint, incarnation_of_answer(message))
                if error is None:
                    return message
            except grpc.aio.AioRpcError as failure:
                error = self._explained(error_of_call(failure))
            self._move_on(endpoint, error, CallBackoff(self.world.random), 1)
            if error.reason in BY_GRANTS:
                self._endpoints.retire(endpoint)
            raise error

        with _errors_without_channels():
            return await self.run(send())

    async def stream(
        self,
        select: ServerStream[RequestT, ResponseT],
        request: RequestT,
        *,
        first_s_max: float,
        silence_s_max: float,
        finite: bool = False,
        at_follower: bool = False,
    ) -> AsyncGenerator[ResponseT, None]:
        """Yield the messages of one stream, then raise the error that ended it.

        Silence for `silence_s_max` seconds (`first_s_max` before the first message) ends it. A broken stream selects
        the next node, and the caller opens a new one. The end of a `finite` stream is no error. A stream `at_follower`
        ends without an error when another node would serve it better.
        """
        messages = self._stream(select, request, first_s_max, silence_s_max, finite=finite, at_follower=at_follower)
        if self._portal is not None:
            messages = self._portal.iterate_async(messages)
        with _errors_without_channels():
            async with aclosing(messages):
                async for message in messages:
                    yield message

    async def _stream(
        self,
        select: ServerStream[RequestT, ResponseT],
        request: RequestT,
        first_s_max: float,
        silence_s_max: float,
        *,
        finite: bool,
        at_follower: bool,
    ) -> AsyncGenerator[ResponseT, None]:
        avoids_leader = at_follower and self._prefer_leader
        endpoint = (avoids_leader and self._endpoints.follower()) or self._endpoints.current
        call = select(endpoint.stubs)(request, metadata=self._credentials.metadata)
        messages = aiter(call)
        within_s = first_s_max
        is_first = True
        try:
            while True:
                async with asyncio.timeout(within_s):
                    message = await anext(messages)
                within_s = silence_s_max
                former = self._error_if_superseded(endpoint, incarnation_of_answer(message))
                if former is not None:
                    self._endpoints.failed(endpoint)
                    raise former
                if at_follower and is_first and self._waits_to_join(message):
                    self._endpoints.failed(endpoint)
                    raise Unavailable(f"{endpoint.address} has not joined the cluster yet")
                yield message
                if avoids_leader and self._should_leave(endpoint, message, is_first=is_first):
                    return
                is_first = False
        except StopAsyncIteration:
            if finite:
                return
        except grpc.aio.AioRpcError as failure:
            error = error_of_call(failure)
            if is_repeatable(failure):
                self._move_on(endpoint, error, CallBackoff(self.world.random), 1)
            raise self._explained(error) from failure
        except TimeoutError as silence:
            self._endpoints.failed(endpoint, silent=True)
            raise Unavailable(f"{endpoint.address} sent nothing for {within_s:g} s") from silence
        finally:
            call.cancel()
        self._endpoints.failed(endpoint)
        raise Unavailable(f"{endpoint.address} ended the stream")

    def _should_leave(self, endpoint: Endpoint, response: Any, *, is_first: bool) -> bool:
        """Leave the leader at once, and later a node without a leader: it may be cut off, and see no events."""
        self._note(endpoint, response)
        if is_first:
            return self._endpoints.leads(endpoint) and self._endpoints.follower() is not None
        header: ResponseHeader = response.header
        if header.node_id and not header.leader_id:
            self._endpoints.failed(endpoint)
            self._endpoints.unavailable(endpoint)
            return True
        return False

    async def _attempt(
        self, endpoint: Endpoint, select: Unary[RequestT, ResponseT], request: RequestT, within_s: float
    ) -> ResponseT:
        if not endpoint.is_connected():
            within_s = await self._connect(endpoint, within_s)
        call = select(endpoint.stubs)(request, timeout=grpc_timeout(within_s), metadata=self._credentials.metadata)
        message = await call
        self._note(endpoint, message)
        if self._prefer_leader and not self._endpoints.leads(endpoint):
            leader = (await call.trailing_metadata()).get(LEADER_KEY)
            if leader or self._credentials.uses_tls:
                self._endpoints.seek_leader(str(leader))
        return message

    async def _connect(self, endpoint: Endpoint, within_s: float) -> float:
        """Connect with a health check, and return the time left. gRPC does not say whether a failed call was sent."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + within_s
        check: Any = endpoint.channel.unary_unary("/grpc.health.v1.Health/Check")
        try:
            async with self._probe.connecting():
                await check(b"", timeout=grpc_timeout(within_s))
        except grpc.aio.AioRpcError as failure:
            if is_repeatable(failure):
                raise not_connected(endpoint.address, failure, uses_tls=self._credentials.uses_tls) from failure
        if endpoint.address in self._endpoints.learned:  # the new connection may lead to another cluster
            await self.members.ask(endpoint, deadline - loop.time())
            if endpoint.address not in self._endpoints.learned:
                raise not_sent(f"{endpoint.address} {NO_MEMBER}")
        return deadline - loop.time()

    def _explained(self, error: GarbageTruckError) -> GarbageTruckError:
        """The node cannot know why a call came without its token."""
        if isinstance(error, Unauthenticated) and (problem := self._credentials.token_problem):
            return Unauthenticated(f"{problem} ({error.message})", reason=error.reason, metadata=error.metadata)
        return error

    def _note(self, endpoint: Endpoint, response: Any) -> None:
        header: ResponseHeader = response.header  # every response has one
        if not is_from_empty_node(response):
            self.feature_level = header.feature_level
        self.answers += 1
        self._endpoints.answered(endpoint, header)
        if not self.members.is_started and header.cluster_id and not self.is_closing:
            self.members.start()

    def _error_if_superseded(self, endpoint: Endpoint, incarnation: Incarnation) -> Unavailable | None:
        """Return an error if a later incarnation has answered before, or if a learned address has changed hands."""
        is_learned = endpoint.address in self._endpoints.learned
        if is_learned and incarnation.cluster_id not in ("", self.members.known.cluster_id):
            self._endpoints.forget(endpoint.address)
            return Unavailable(f"{endpoint.address} {NO_MEMBER}")
        if not self.incarnation.precludes(incarnation):
            return None
        return Unavailable(
            f"{endpoint.address} answers for incarnation {incarnation.number} of cluster {incarnation.cluster_id}, and a later one"
            " has answered before: stop that node"
        )

    def _error_if_foreign(self, endpoint: Endpoint, incarnation: Incarnation, failures: int) -> Unavailable | None:
        """A retired member's address may serve another cluster. Its refusal counts once all given addresses do so."""
        if not self.incarnation.is_foreign(incarnation):
            return None
        self._foreign.add(endpoint.address)
        count = len(self._endpoints)
        is_replaced = len(self._foreign) >= count - len(self._endpoints.learned) and failures + 1 >= count
        return None if is_replaced else Unavailable(f"{endpoint.address} {NO_MEMBER}")

    def _move_on(self, endpoint: Endpoint, error: GarbageTruckError, backoff: CallBackoff, failures: int) -> float:
        """Choose the node for the next attempt. Return the seconds to wait before it."""
        self._endpoints.failed(endpoint, silent=isinstance(error, DeadlineExceeded))
        if error.reason in OUT_OF_SERVICE:
            self._endpoints.unavailable(endpoint)
        leader = error.metadata.get("leader")
        if error.reason == "NOT_LEADER" and leader and leader != endpoint.address:
            self._endpoints.prefer(leader)
        untried = failures % len(self._endpoints) != 0
        if untried and (error.retry_after_s is None or error.reason in ABOUT_ONE_NODE):
            return 0.0
        return backoff.next_delay_s(error.retry_after_s)


@contextmanager
def _errors_without_channels() -> Iterator[None]:
    """Drop the local variables from the traceback of an error and of its causes.

    They refer to channels. gRPC's threads run as long as any channel exists, even a closed one, so an error that the
    program keeps would make it unsafe to fork after closing.
    """
    try:
        yield
    except (GarbageTruckError, asyncio.CancelledError) as error:
        cause: BaseException | None = error
        while cause is not None:
            clear_frames(cause.__traceback__)
            cause = cause.__cause__
        raise


def _reply(message: ResponseT, sent_ns: int, attempts: Attempts[ResponseT]) -> Reply[ResponseT]:
    uncertain_since_ns = attempts.uncertain_since_ns
    if uncertain_since_ns is None:
        return Reply(message, sent_ns, sent_ns)
    return Reply(message, sent_ns, min(sent_ns, uncertain_since_ns), uncertain=True)


def _error_of_node(earlier: GarbageTruckError | None, latest: GarbageTruckError) -> GarbageTruckError:
    """Choose what to report of one node. If it is back from an outage too late to answer, that outage is the cause."""
    if isinstance(earlier, Unavailable) and isinstance(latest, DeadlineExceeded):
        return Unanswered.like(earlier)
    return latest


def final_error(last: GarbageTruckError, *, unknown: bool) -> GarbageTruckError:
    """Choose the call's error. `last` ended the last attempt; `unknown`: some attempt may have been applied."""
    decided = not isinstance(last, Unavailable | DeadlineExceeded | OutcomeUnknown | RequestTooOld)
    if not unknown or (decided and last.reason not in BEFORE_THE_LOG) or isinstance(last, OutcomeUnknown):
        return last
    message = f"it may have been applied: no answer before the deadline, and then: {last.message}"
    return OutcomeUnknown(message, metadata=last.metadata)


def item_errors(answer: Reply[Any]) -> dict[int, GarbageTruckError]:
    """Choose the error of each item of a batch that has one, by position."""
    errors: Sequence[ItemError] = answer.message.errors
    return {each.index: final_error(error_of_status(each.status), unknown=answer.uncertain) for each in errors}
