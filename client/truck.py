"""The client's entry point: `connect` returns a `Truck`, which offers all calls.

A truck opens its connection on entering and closes it on leaving. The result of `in_namespace` borrows it.
"""

import asyncio
import os
from collections.abc import AsyncGenerator, Callable, Collection, Sequence
from contextlib import aclosing
from types import TracebackType
from typing import Self

from typing_extensions import override

from garbagetruck.client.calls.leases import Leases
from garbagetruck.client.calls.services import Access, Cleanups, Namespaces, Resources, Sessions
from garbagetruck.client.calls.snapshots import Snapshots
from garbagetruck.client.calls.targets import Inspection, inspect_targets
from garbagetruck.client.connection import (
    UNKNOWN_INCARNATION,
    CallBackoff,
    Connection,
    Incarnation,
    incarnation_of_answer,
)
from garbagetruck.client.connection.caller import Caller, Listing, Openable, consistency, declared, hiding, seconds
from garbagetruck.client.connection.credentials import Credentials, Tls, Token
from garbagetruck.client.connection.endpoints import addresses_of
from garbagetruck.client.connection.outage import Outage, read_fail_fast, shared_outage
from garbagetruck.client.errors import DeadlineExceeded, EventsLost, OutcomeUnknown, Unauthenticated, Unavailable
from garbagetruck.client.observer import OBSERVERS
from garbagetruck.client.records import Duration, OneCleanup
from garbagetruck.client.records.overview import ClusterStatus, Event, Handler, Member
from garbagetruck.client.records.translate import cluster_status, event_type_value, record_of, records_of
from garbagetruck.client.session import Session
from garbagetruck.client.temporary import TemporaryCalls
from garbagetruck.client.temporary.blocks import Temporary
from garbagetruck.client.temporary.leasing import Leasing
from garbagetruck.client.worker import CONCURRENCY_DEFAULT, Offer, work
from garbagetruck.client.worker.tasks import Function
from garbagetruck.client.world import World, real_world
from garbagetruck.v1 import cleanup_pb2, cluster_pb2, event_pb2

ENDPOINTS_DEFAULT = "127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103"
TIMEOUT_S_DEFAULT = 5.0
WATCH_PATIENCE_S_DEFAULT = 60.0
FIRST_RESPONSE_S_MAX = 5.0
"""The API promises the first response at once."""
SILENCE_S_MAX = 30.0
"""The API promises a response every 10 seconds; after this long without one the stream is taken for broken."""


@hiding("attach", "keeps", "leasing", "note_release", "register_anew")
class Truck(Leases, TemporaryCalls, Openable):
    """A client for one namespace of a cluster. Use it on the event loop on which it was entered."""

    sessions = declared(Sessions)
    resources = declared(Resources)
    cleanups = declared(Cleanups)
    namespaces = declared(Namespaces)
    snapshots = declared(Snapshots)
    access = declared(Access)

    def __init__(self, caller: Caller) -> None:
        super().__init__(caller)
        self.sessions = Sessions(caller)
        """Sessions as the cluster sees them; `session` opens one that keeps itself alive."""
        self.resources = Resources(caller)
        self.cleanups = Cleanups(caller)
        self.namespaces = Namespaces(caller)
        self.snapshots = Snapshots(caller)
        self.access = Access(caller)
        self.leasing = Leasing(caller, self)

    async def __aenter__(self) -> Self:
        await self._caller.connection.__aenter__()
        if self.keeps.latest:
            await self._caller.connection.run(self.keeps.resume())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        connection = self._caller.connection
        if await connection.sends_exit(lambda given: self.__aexit__(kind, given, traceback), error):
            return
        try:
            if connection.is_open and self.leasing.has_sessions:
                await connection.run(connection.postponed.finish())  # its releases leave sessions idle
                await connection.run(self.leasing.close_idle())
        finally:
            await connection.__aexit__(kind, error, traceback)

    @override
    def _borrow(self, block: Temporary) -> Leasing:
        return self.leasing

    def in_namespace(self, name: str) -> "Truck":
        """Return a client for another namespace that shares this connection. Do not enter it."""
        other = Truck(Caller(self._caller.connection, name, self._caller.timeout_s))
        other.keeps = self.keeps
        return other

    def session(self, *, holder: str = "", ttl: Duration = 10.0, resume: bool = False) -> Session:
        """A heartbeat for any number of leases. Opened by `async with`, which raises what `Sessions.open` raises.

        `ttl`: seconds after which the cluster gives the holder up for dead. While it lives, this process may lose
        every node it knows for nearly that long without losing a lease.
        `resume`: for services. Past its deadline the session is `in_doubt`, and only the cluster's word makes a lease
        lost. After an expiry it opens another session and takes back each resource that is still untouched. A holder
        that is cut off alone can lose its thing while in doubt. It also outlasts a native call that holds the GIL.
        """
        return Session(self._caller, self, holder=holder, ttl=seconds(ttl, "ttl"), resume=resume)

    async def work(
        self,
        handler: str,
        function: Function,
        *,
        observe: Function | None = None,
        concurrency: int = CONCURRENCY_DEFAULT,
        root: str | os.PathLike[str] | None = None,
        fences: bool = False,
        name: str = "",
        on_ready: Callable[[], object] | None = None,
    ) -> None:
        """Run the cleanups of a handler of the kind `worker`, until this is cancelled or the client is closed.

        `function(task)` deletes `task.path`. Returning means deleted, but 0 and False mean that nothing was there. An
        exception is a failure that is retried; `Task` has the other ends. A synchronous function runs on a thread. An
        asynchronous one, and an awaitable that a function returns, run on this loop and are cancelled at the deadline.
        `observe(task)` runs before the claim, and returns the target's id for `task.identity`; None if it is not there.
        `root`: for a handler with `per_host`, the folder that stores this host's id. `fences`: the function spares a
        target that was re-created, however late it runs, so no embargo is needed. `name`: for `handlers`; by default
        the host's name and the process id. `on_ready()` is called once, when the leader has accepted the worker.

        It outlives outages, and lets running functions end before it does. Raises a `Refused` at the first contact,
        `HostInUse`, and `HostError` if `root` has no usable id or loses it.
        """
        offer = Offer(
            handler=handler,
            function=function,
            observe=observe,
            concurrency=concurrency,
            root=root,
            fences=fences,
            name=name,
            on_ready=on_ready,
        )
        await work(self._caller.connection, offer)

    async def handlers(self, *, timeout: float | None = None) -> tuple[Handler, ...]:
        """The leader's handlers by name, with their workers and what waits for them.

        A grant for a part of the cluster sees only `name`, `kind` and `per_host` of the handlers that it may use.
        """
        answer = await self._caller.read(
            lambda stubs: stubs.cleanup.ListHandlers, timeout, cleanup_pb2.ListHandlersRequest
        )
        return records_of(Handler, answer.message.handlers)

    async def inspect_targets(
        self, cleanups: Sequence[OneCleanup], *, names_only: bool = False, timeout: float | None = None
    ) -> Inspection:
        """Say what each cleanup would delete, and whether any namespace tracks or keeps that. Changes nothing.

        `names_only`: only derive the canonical targets. `timeout` is for each thousand. Raises `PermissionDenied` for
        a target outside the grant, `InvalidArgument` for an unknown handler, and `FeatureNotBuilt` before version 0.3.
        """
        return await inspect_targets(self._caller, cleanups, timeout, names_only=names_only)

    async def status(self, *, timeout: float | None = None) -> ClusterStatus:
        """The cluster at a glance, as the asked member sees it, also when there is no leader."""
        answer = await self._caller.read(lambda stubs: stubs.cluster.GetStatus, timeout, cluster_pb2.GetStatusRequest)
        return cluster_status(answer.message)

    async def members(self, *, stale: bool = False, timeout: float | None = None) -> tuple[Member, ...]:
        """The nodes of the cluster, by rising id."""
        answer = await self._caller.read(
            lambda stubs: stubs.cluster.ListMembers,
            timeout,
            cluster_pb2.ListMembersRequest,
            consistency=consistency(stale=stale),
        )
        return records_of(Member, answer.message.members)

    async def add_member(
        self,
        member_id: str,
        *,
        api: str,
        http: str,
        raft: str,
        peer: str,
        disk_id: str = "",
        timeout: float | None = None,
    ) -> Member:
        """Add a node as a learner. It becomes a voter once it has joined and caught up; `members` shows that.

        Addresses are `"host:port"`, as other nodes and clients reach them. `disk_id`: the only data folder to accept
        under this id; empty accepts the first. Naming the `disk_id` of a leaving member cancels its removal. Raises
        `MemberExists`, `MembershipChangePending`.
        """
        answer = await self._caller.mutate(
            lambda stubs: stubs.cluster.AddMember,
            timeout,
            cluster_pb2.AddMemberRequest,
            member=cluster_pb2.Member(id=member_id, api=api, http=http, raft=raft, peer=peer, disk_id=disk_id),
        )
        return record_of(Member, answer.message.member)

    async def remove_member(self, member_id: str, *, timeout: float | None = None) -> Member:
        """Remove a member, and return its previous record. `members` lists it until it no longer votes.

        Raises `MemberNotFound`, `MembershipChangePending`, `LastVoter`, `QuorumAtRisk`.
        """
        answer = await self._caller.mutate(
            lambda stubs: stubs.cluster.RemoveMember, timeout, cluster_pb2.RemoveMemberRequest, member_id=member_id
        )
        return record_of(Member, answer.message.member)

    async def transfer_leadership(self, to: str = "", *, timeout: float | None = None) -> str:
        """Transfer leadership, by default to the most up-to-date other node. Returns the new leader's id.

        Raises `MemberNotFound`, `TransferFailed`.
        """
        answer = await self._caller.mutate(
            lambda stubs: stubs.cluster.TransferLeadership, timeout, cluster_pb2.TransferLeadershipRequest, member_id=to
        )
        return answer.message.leader_id

    def list_events(
        self,
        *,
        all_namespaces: bool = False,
        resource: str = "",
        types: Collection[str] = (),
        actor: str = "",
        page_size: int = 0,
        stale: bool = False,
        timeout: float | None = None,
    ) -> Listing[Event]:
        """List the recent events that match every filter given, the newest first. `timeout` is for each page."""
        return self._caller.listing(
            lambda stubs: stubs.event.ListEvents,
            timeout,
            lambda: self._caller.request(
                event_pb2.ListEventsRequest,
                consistency=consistency(stale=stale),
                all_namespaces=all_namespaces,
                resource=resource,
                types=list(map(event_type_value, types)),
                actor=actor,
            ),
            lambda answer: records_of(Event, answer.message.events),
            page_size,
        )

    async def watch(
        self,
        *,
        from_index: int = 0,
        all_namespaces: bool = False,
        resource: str = "",
        types: Collection[str] = (),
        patience: float = WATCH_PATIENCE_S_DEFAULT,
    ) -> AsyncGenerator[Event, None]:
        """Yield events for ever, starting at `from_index` (0: now). A broken stream resumes where it broke.

        From the first response on, no event is repeated, and none is missed silently.
        `types`: values of `Event.type`; empty means all. Raises `EventsLost` when events were missed, and `Unavailable`
        when no node has answered for `patience` seconds.
        """
        loop = asyncio.get_running_loop()
        request = self._caller.request(
            event_pb2.WatchRequest,
            from_index=from_index,
            all_namespaces=all_namespaces,
            resource=resource,
            types=list(map(event_type_value, types)),
        )
        failing_since: float | None = None
        incarnation = UNKNOWN_INCARNATION
        backoff = CallBackoff(self._caller.world.random)
        while True:
            responses = self._caller.connection.stream(
                lambda stubs: stubs.event.Watch,
                request,
                first_s_max=FIRST_RESPONSE_S_MAX,
                silence_s_max=SILENCE_S_MAX,
                at_follower=True,
            )
            was_accepted = False
            try:
                async with aclosing(responses):
                    async for response in responses:
                        failing_since = None
                        was_accepted = True
                        backoff = CallBackoff(self._caller.world.random)
                        answering = incarnation_of_answer(response)
                        _require_same_events(incarnation, answering)
                        incarnation = answering if answering.number else incarnation
                        for event in response.events:
                            yield record_of(Event, event)
                        request.from_index = response.next_index
            except Unauthenticated:
                if not was_accepted:  # otherwise its token was rotated, and the next stream has the new one
                    raise
            except (Unavailable, OutcomeUnknown, DeadlineExceeded) as error:
                failing_since = loop.time() if failing_since is None else failing_since
                delay_s = backoff.next_delay_s(error.retry_after_s)
                if loop.time() + delay_s - failing_since >= patience:
                    raise
                await asyncio.sleep(delay_s)


def connect(
    endpoints: str | Sequence[str] | None = None,
    *,
    namespace: str = "",
    timeout: Duration = TIMEOUT_S_DEFAULT,
    prefer_leader: bool = True,
    world: World | None = None,
    token: Token | None = None,
    tls: Tls | bool | None = None,
    fail_fast: bool | None = None,
) -> Truck:
    """A client for the cluster behind `"host:port,host:port"`. Use it with `async with`, or `await` and `close` it.

    Without `endpoints` it follows GARBAGETRUCK_ENDPOINTS and GARBAGETRUCK_NAMESPACE, or calls the cluster of `up`.
    `namespace`: empty means "default". `timeout`: seconds for calls that name none, all repetitions included.
    `prefer_leader`: send calls to the leader, which saves a hop, and watches to a follower. `world`: another clock.
    `token`: the token, or the `Path` of its file. `tls`: the files, or True for the system's authorities. Both default
    to the command line's variables; `token=""` and `tls=False` ignore those.
    `fail_fast`: once a call has waited the whole `timeout` in vain, new blocks, sessions and acquires raise
    `Unavailable` at once, until the cluster answers again. Turn it on in a web server. Default: GARBAGETRUCK_FAIL_FAST.

    Raises `ValueError` for a malformed endpoint or token, or an unusable TLS file. While the token's file is unusable,
    calls go without a token. Connecting itself happens with the first call.
    """
    if endpoints is None:
        endpoints = os.environ.get("GARBAGETRUCK_ENDPOINTS") or ENDPOINTS_DEFAULT
        if redirects := [each.redirect for each in OBSERVERS.copy() if each.redirect]:
            endpoints = redirects[0]()
            token = ""
            tls = False
        namespace = namespace or os.environ.get("GARBAGETRUCK_NAMESPACE", "")
    credentials = Credentials(token=token, tls=tls)
    addresses = addresses_of(endpoints)
    timeout_s = seconds(timeout, "timeout")
    fail_fast = read_fail_fast(fail_fast)
    world = world or real_world()
    if world.own_thread:
        outage = shared_outage((addresses, credentials.sources), timeout_s, fail_fast=fail_fast)
    else:
        outage = Outage(timeout_s, fail_fast=fail_fast)
    connection = Connection(addresses, world, credentials, prefer_leader=prefer_leader, outage=outage)
    return Truck(Caller(connection, namespace, timeout_s))


def _require_same_events(former: Incarnation, incarnation: Incarnation) -> None:
    """Raises `EventsLost`: a restored cluster, or another one, uses the same indexes for other events."""
    remedy = "read the state anew, then watch from there"
    if incarnation.follows(former):
        raise EventsLost(
            f"the cluster was restored as incarnation {incarnation.number}, and events of incarnation {former.number} "
            f"are not in it; {remedy}"
        )
    if former.number and incarnation.number and incarnation.cluster_id != former.cluster_id:
        raise EventsLost(f"another cluster, {incarnation.cluster_id}, answers now; {remedy}")
