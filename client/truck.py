"""The asyncio client: `connect` returns a `Truck`, which has a method for every call to the cluster.

A `Truck` opens its connection when it is entered with `async with`, and closes the connection when it is left.
"""

import asyncio
import os
from collections.abc import AsyncGenerator, Callable, Collection, Sequence
from contextlib import aclosing
from types import TracebackType
from typing import Self, override

from garbagetruck.base.variables import read_flag, read_variable
from garbagetruck.client.calls.leases import Leases
from garbagetruck.client.calls.services import Access, Cleanups, Namespaces, Resources, Sessions
from garbagetruck.client.calls.snapshots import Snapshots
from garbagetruck.client.calls.targets import Inspection, inspect_targets
from garbagetruck.client.connection.caller import (
    Caller,
    Listing,
    Openable,
    attribute_placeholder,
    hide_attributes,
    to_read_consistency,
    to_seconds,
)
from garbagetruck.client.connection.connection import (
    UNKNOWN_INCARNATION,
    CallBackoff,
    Connection,
    Incarnation,
    incarnation_from_response,
)
from garbagetruck.client.connection.credentials import Credentials, Tls, Token
from garbagetruck.client.connection.endpoints import parse_endpoints, refuse_exposed_token
from garbagetruck.client.connection.outage import Outage, get_shared_outage_tracker, resolve_fail_fast_setting
from garbagetruck.client.erasing.calls import Erasing
from garbagetruck.client.erasing.things import Erasable
from garbagetruck.client.errors import DeadlineExceeded, EventsLost, OutcomeUnknown, Unauthenticated, Unavailable
from garbagetruck.client.observer import OBSERVERS
from garbagetruck.client.records.erasure import Erasure
from garbagetruck.client.records.leases import Duration, OneCleanup
from garbagetruck.client.records.overview import ClusterStatus, Event, Handler, Member
from garbagetruck.client.records.translate import (
    cluster_status_from_response,
    event_type_to_proto,
    record_from_message,
    records_from_messages,
)
from garbagetruck.client.session import Session
from garbagetruck.client.temporary import TemporaryCalls
from garbagetruck.client.temporary.leasing import Leasing
from garbagetruck.client.temporary.state import BlockState
from garbagetruck.client.worker.protocol import CONCURRENCY_DEFAULT, Offer, work
from garbagetruck.client.worker.tasks import Function
from garbagetruck.client.world import World, real_world
from garbagetruck.v1 import cleanup_pb2, cluster_pb2, event_pb2

ENDPOINTS_DEFAULT = "127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103"
TIMEOUT_S_DEFAULT = 5.0
WATCH_PATIENCE_S_DEFAULT = 60.0
FIRST_RESPONSE_S_MAX = 5.0
"""How long `watch` waits for a stream's first response, which a healthy node sends immediately."""
SILENCE_S_MAX = 30.0
"""How long `watch` waits for the next response before it reconnects. A healthy node sends one every 10 seconds."""


@hide_attributes("attach", "erasing", "keeps", "leasing", "note_release", "register_anew", "resuming")
class Truck(Leases, TemporaryCalls, Openable):
    """An asyncio client for one namespace of a cluster. Get one from `connect`.

    Use the client only on the event loop on which you opened it. All tasks of that loop can share it.

    Each call is retried until its `timeout`, which is in seconds and defaults to that of `connect`. Besides the errors
    that it lists, any call can raise `Unavailable`, `Unauthenticated` or `PermissionDenied`. A write that gets no
    response raises `OutcomeUnknown`, and a read that gets none raises `DeadlineExceeded`.
    """

    # `__init__` sets these six attributes. They are declared here so that `create_autospec` finds them on the class.
    # Both places have the docstring, because Pyright reads this one and Jedi the other.
    sessions = attribute_placeholder(Sessions)
    """Calls that look up sessions, or manage them by hand. For a session that renews itself, use `session`."""
    resources = attribute_placeholder(Resources)
    """Calls that look up resources, put holds on them, or stop tracking them."""
    cleanups = attribute_placeholder(Cleanups)
    """Calls that look up, retry, pause and resume cleanups."""
    namespaces = attribute_placeholder(Namespaces)
    """Calls that look up, create, configure and delete namespaces."""
    snapshots = attribute_placeholder(Snapshots)
    """Calls that create, list, verify and download the cluster's backups."""
    access = attribute_placeholder(Access)
    """Calls that show this client's permissions, and check a grants file."""

    def __init__(self, caller: Caller) -> None:
        super().__init__(caller)
        self.sessions = Sessions(caller)
        """Calls that look up sessions, or manage them by hand. For a session that renews itself, use `session`."""
        self.resources = Resources(caller)
        """Calls that look up resources, put holds on them, or stop tracking them."""
        self.cleanups = Cleanups(caller)
        """Calls that look up, retry, pause and resume cleanups."""
        self.namespaces = Namespaces(caller)
        """Calls that look up, create, configure and delete namespaces."""
        self.snapshots = Snapshots(caller)
        """Calls that create, list, verify and download the cluster's backups."""
        self.access = Access(caller)
        """Calls that show this client's permissions, and check a grants file."""
        self.leasing = Leasing(caller, self)
        self.erasing = Erasing(caller)

    async def __aenter__(self) -> Self:
        await self._caller.connection.__aenter__()
        if self.keeps.latest:
            await self._caller.connection.run(self.keeps.resume())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        connection = self._caller.connection
        if await connection.try_exit_in_background(lambda given: self.__aexit__(kind, given, traceback), error):
            return
        try:
            if connection.is_open and self.leasing.has_sessions:
                self.leasing.scratch.retire_all()
                # Postponed releases go first, so sessions become idle.
                await connection.run(connection.postponed.finish())
                await connection.run(self.leasing.close_idle())
        finally:
            await connection.__aexit__(kind, error, traceback)

    @override
    def _borrow(self, block: BlockState) -> Leasing:
        return self.leasing

    def in_namespace(self, name: str) -> Truck:
        """Return a client for another namespace, which shares this client's connection.

        The new client works for as long as this client is open. Do not open or close it.

        Args:
            name: The name of the other namespace.
        """
        other = Truck(Caller(self._caller.connection, name, self._caller.timeout_s))
        other.keeps = self.keeps
        return other

    def session(self, *, holder: str = "", ttl: Duration = 10.0, resume: bool = True) -> Session:
        """Create a session, which renews any number of leases with one background heartbeat.

        Open the session with `async with`. Leaving that block closes the session and releases its leases.

        Args:
            holder: The name under which the leases are held. The default is `user@host`, or a name that your grant
                allows.
            ttl: How long the session lasts without a heartbeat, in seconds or as a string such as "30s".
            resume: Whether the session survives outages. If no heartbeat succeeds for `ttl`, the leases are only
                `in_doubt`, and are lost only if the cluster reports that they have ended. The cluster also waits for a
                silent program (by default for an hour), such as one whose native call holds the GIL. If the session
                expires anyway, the client leases again each resource whose cleanup has not begun. A program that is cut
                off for longer can lose a resource while its lease is still `in_doubt`. With False, the leases are lost
                after `ttl` without a heartbeat, which is before the cluster can delete anything.

        Returns:
            The session, not yet open.

        Raises:
            InvalidArgument: `holder` or `ttl` is not valid.
            NamespaceNotFound: On entering, if the client's namespace does not exist.
            QuotaExceeded: On entering, if a limit of the namespace is reached.
            Unavailable: On entering, if the cluster cannot be reached.

        Example:
            async with garbagetruck.connect() as truck, truck.session(ttl="30s") as session:
                async with session.lease("uploads/42", cleanup="file:path=42.jpg"):
                    ...  # 42.jpg is protected until this block ends
        """
        return Session(self._caller, self, holder=holder, ttl=to_seconds(ttl, "ttl"), resume=resume)

    async def erase(self, thing: Erasable | Erasure, *, reason: str = "", timeout: Duration | None = None) -> Erasure:
        """Delete a thing for good, with its copies in the trash and its versions in a bucket, and wait for that.

        From now on, new leases, tickets and keeps of the thing are refused. Open blocks, locks, heartbeats and timers
        of up to an hour finish first, so call this after your own block. Holds, pauses and brakes delay it, too. A
        file that a row names is refused with `TargetInUse`. Each call erases whatever has the name then. It needs a
        grant with the verb `operate`.

        Args:
            thing: A path, an object's URL, the name of a tracked resource, or the `Temporary` of a block. Given the
                `erasure` of a `NotErased`, the call marks nothing, and only waits for that erasure.
            reason: Why the thing is erased, for the history. It is required, except to wait for an erasure.
            timeout: The limit for the whole call, in seconds or as a string such as "5m". The default is 30 seconds.

        Returns:
            The finished erasure.

        Raises:
            NotErased: `timeout` has passed, and the erasure stands; or somebody has cancelled it.
            ResourceNotFound: There is no trace of the thing in the cluster, the store or the trash.
            InvalidArgument: An argument is not valid, or the thing cannot be erased, such as an untracked folder.
            PreconditionFailed: Another namespace or resource has the thing, or a part of it.
            Unavailable: The cluster or the store did not answer, and the thing is not marked.
            OutcomeUnknown: The thing may or may not be marked or erased. If it is still there, call again.

        Example:
            async with garbagetruck.connect() as truck:
                await truck.acquire("drafts/7", ttl="7d", cleanup="file:path=7.txt")
                await truck.erase("drafts/7", reason="request 4711")
        """
        return await self.erasing.erase(thing, reason, timeout)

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
        """Run a worker, which deletes things with your own function whenever their cleanups are due.

        The worker runs until it is cancelled or the client is closed, and then waits for the functions that are
        running, until shortly after their deadlines. An outage of the cluster does not end it.

        A synchronous function runs on a thread. An asynchronous function, or an awaitable that a function returns, runs
        on the caller's event loop, and is cancelled at the task's deadline.

        Args:
            handler: The name of the handler whose cleanups to run. Its kind must be `worker`.
            function: Called with a `Task`, and deletes `task.path`. It must be safe to run twice. Returning means
                "deleted", except that 0 and False mean "nothing was there". An exception is a failure, which is
                retried. So is returning after the task's deadline, or returning an error such as a failed HTTP
                response. The methods of `Task` report other outcomes.
            observe: Called with a `Task` before the cleanup is claimed. It returns the target's id, which `function`
                receives as `task.identity`, or None if the target does not exist.
            concurrency: How many functions may run concurrently, at most 100.
            root: For a handler with `per_host`, the folder in which this host's id is stored.
            fences: Your promise that `function` never deletes a re-created target, however late it runs. A cleaned name
                can then be leased again without an embargo.
            name: The worker's name in `handlers`. The default is the host name and the process id.
            on_ready: Called once, when the cluster has accepted the worker.

        Raises:
            Refused: The cluster refused the worker's first request, for example because the handler is unknown.
            HostInUse: A worker on another machine, or with another `root`, has the same host id.
            HostError: `root` has no usable host id, or has lost it.

        Example:
            carts = {"cart:42": "apples"}
            async with garbagetruck.connect() as truck:
                await truck.work("worker", lambda task: carts.pop(task.path, False))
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
        """List the leader's cleanup handlers, with their workers and the number of waiting cleanups.

        If your grant covers only a part of the cluster, you get only the `name`, `kind` and `per_host` of the handlers
        that you may use.

        Args:
            timeout: The time limit in seconds. The default is the client's.

        Returns:
            The handlers, sorted by name.
        """
        answer = await self._caller.read(
            lambda stubs: stubs.cleanup.ListHandlers, timeout, cleanup_pb2.ListHandlersRequest
        )
        return records_from_messages(Handler, answer.message.handlers)

    async def inspect_targets(
        self, cleanups: Sequence[OneCleanup], *, names_only: bool = False, timeout: float | None = None
    ) -> Inspection:
        """Report what each cleanup would delete, and whether any namespace tracks or keeps that target.

        The call changes nothing.

        Args:
            cleanups: The cleanups to inspect, such as `["file:path=42.jpg"]`.
            names_only: Only work out each target's canonical name, without looking the target up.
            timeout: The time limit in seconds for each batch of 1,000 cleanups. The default is the client's.

        Returns:
            One result for each cleanup, in the same order.

        Raises:
            PermissionDenied: A target lies outside your grant.
            InvalidArgument: A cleanup names an unknown handler.
        """
        return await inspect_targets(self._caller, cleanups, timeout, names_only=names_only)

    async def status(self, *, timeout: float | None = None) -> ClusterStatus:
        """Return the cluster's status, as the responding node sees it. This works even without a leader.

        Args:
            timeout: The time limit in seconds. The default is the client's.
        """
        answer = await self._caller.read(lambda stubs: stubs.cluster.GetStatus, timeout, cluster_pb2.GetStatusRequest)
        return cluster_status_from_response(answer.message)

    async def members(self, *, stale: bool = False, timeout: float | None = None) -> tuple[Member, ...]:
        """List the nodes of the cluster, sorted by id.

        Args:
            stale: Accept a response that may be out of date, which works without a leader.
            timeout: The time limit in seconds. The default is the client's.
        """
        answer = await self._caller.read(
            lambda stubs: stubs.cluster.ListMembers,
            timeout,
            cluster_pb2.ListMembersRequest,
            consistency=to_read_consistency(stale=stale),
        )
        return records_from_messages(Member, answer.message.members)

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
        """Add a node to the cluster as a learner, which does not vote yet.

        The node becomes a voter once it has joined and caught up, as `members` shows. Give each address as
        `"host:port"`, in the form in which other nodes and clients reach it.

        Args:
            member_id: The new node's id.
            api: The address of the node's gRPC API, which clients call.
            http: The address of the node's HTTP server.
            raft: The address at which the node receives Raft messages.
            peer: The address at which the node receives the other nodes' calls.
            disk_id: The id of the only data folder to accept for this member. By default the first folder to join is
                accepted. Passing the `disk_id` of a member that is leaving cancels its removal.
            timeout: The time limit in seconds. The default is the client's.

        Returns:
            The new member's record.

        Raises:
            MemberExists: A member already has this id or one of these addresses.
            MembershipChangePending: Another member is still joining or leaving.
        """
        answer = await self._caller.mutate(
            lambda stubs: stubs.cluster.AddMember,
            timeout,
            cluster_pb2.AddMemberRequest,
            member=cluster_pb2.Member(id=member_id, api=api, http=http, raft=raft, peer=peer, disk_id=disk_id),
        )
        return record_from_message(Member, answer.message.member)

    async def remove_member(self, member_id: str, *, timeout: float | None = None) -> Member:
        """Remove a node from the cluster. `members` still lists the node until it has stopped voting.

        Args:
            member_id: The id of the node to remove.
            timeout: The time limit in seconds. The default is the client's.

        Returns:
            The member's record from before the removal.

        Raises:
            MemberNotFound: No member has this id.
            MembershipChangePending: Another member is still joining or leaving.
            LastVoter: The node is the only voter.
            QuorumAtRisk: Without this node, the reachable voters would not be a majority.
        """
        answer = await self._caller.mutate(
            lambda stubs: stubs.cluster.RemoveMember, timeout, cluster_pb2.RemoveMemberRequest, member_id=member_id
        )
        return record_from_message(Member, answer.message.member)

    async def transfer_leadership(self, to: str = "", *, timeout: float | None = None) -> str:
        """Make another node the leader.

        Args:
            to: The id of the new leader. The default is the most up-to-date other node.
            timeout: The time limit in seconds. The default is the client's.

        Returns:
            The new leader's id.

        Raises:
            MemberNotFound: No member has this id.
            TransferFailed: The node is not connected, has no vote, or did not take over in time.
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
        """List the recent events that match all the given filters, newest first.

        Args:
            all_namespaces: Include the events of every namespace, and of the cluster itself.
            resource: List only the events of the resource with this name.
            types: List only events with one of these values of `Event.type`. Empty means all types.
            actor: List only the events of this holder or operator.
            page_size: How many events to fetch with each request. 0 means the server's default.
            stale: Accept a response that may be out of date, which works without a leader.
            timeout: The time limit in seconds for each page. The default is the client's.

        Returns:
            A listing that fetches its pages as you iterate over it.

        Raises:
            InvalidArgument: During iteration, if `types` contains an unknown type.
        """
        return self._caller.build_listing(
            lambda stubs: stubs.event.ListEvents,
            timeout,
            lambda: self._caller.build_request(
                event_pb2.ListEventsRequest,
                consistency=to_read_consistency(stale=stale),
                all_namespaces=all_namespaces,
                resource=resource,
                types=list(map(event_type_to_proto, types)),
                actor=actor,
            ),
            lambda answer: records_from_messages(Event, answer.message.events),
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
    ) -> AsyncGenerator[Event]:
        """Yield the cluster's events as they happen, until you stop iterating.

        After a lost connection, the watch resumes where it stopped. From the first response on, it never repeats an
        event, and never skips one without raising `EventsLost`.

        Args:
            from_index: The `index` of the first event to yield. 0 means only future events.
            all_namespaces: Include the events of every namespace, and of the cluster itself.
            resource: Yield only the events of the resource with this name.
            types: Yield only events with one of these values of `Event.type`. Empty means all types.
            patience: For how many seconds to keep reconnecting while no node responds.

        Raises:
            EventsLost: The next events are too old, or the cluster was restored or replaced. Read the current state
                again, and start a new watch.
            Unavailable: No node has responded for `patience` seconds.
            InvalidArgument: `types` contains an unknown type.
        """
        loop = asyncio.get_running_loop()
        request = self._caller.build_request(
            event_pb2.WatchRequest,
            from_index=from_index,
            all_namespaces=all_namespaces,
            resource=resource,
            types=list(map(event_type_to_proto, types)),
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
                        answering = incarnation_from_response(response)
                        _require_same_event_history(incarnation, answering)
                        if answering.number:
                            incarnation = answering
                        for event in response.events:
                            yield record_from_message(Event, event)
                        request.from_index = response.next_index
            except Unauthenticated:
                # If the stream was accepted at first, the token has been rotated. The next stream sends the new token.
                if not was_accepted:
                    raise
            except (Unavailable, OutcomeUnknown, DeadlineExceeded) as error:
                if failing_since is None:
                    failing_since = loop.time()
                delay_s = backoff.next_delay_s(error.retry_after_s)
                if loop.time() + delay_s - failing_since >= patience:
                    raise
                await asyncio.sleep(delay_s)


def connect(
    endpoints: str | Sequence[str] | None = None,
    *,
    namespace: str = "",
    timeout: Duration = TIMEOUT_S_DEFAULT,
    prefer_leader: bool | None = None,
    world: World | None = None,
    token: Token | None = None,
    tls: Tls | bool | None = None,
    fail_fast: bool | None = None,
    insecure_plaintext: bool | None = None,
) -> Truck:
    """Create an asyncio client for a cluster. For synchronous code, use `connect_sync`.

    Open the client with `async with`, or `await` it and call `close` later. The first call connects to the cluster. A
    process needs only one client, and must create it after any fork.

    Args:
        endpoints: The nodes' addresses, as `"host:port,host:port"` or as a list. The default is GARBAGETRUCK_ENDPOINTS,
            or else the nodes of `garbagetruck up`.
        namespace: The namespace that all calls use. The default is GARBAGETRUCK_NAMESPACE, or else "default".
        timeout: The default time limit of a call, including its retries, in seconds or as a string such as "30s".
        prefer_leader: Whether to send calls straight to the leader, so that no node has to forward them, and watches to
            a follower. Turn it off to spread many programs over all nodes. The default is
            GARBAGETRUCK_PREFER_LEADER, or else on.
        world: A replacement for the client's clock and randomness, for simulations.
        token: The access token as a `str`, or its file as a `Path`. The default is GARBAGETRUCK_TOKEN_FILE, or else
            GARBAGETRUCK_TOKEN. Pass "" to send no token. Until the file holds a usable token, calls are sent without
            one.
        tls: A `Tls` with the paths of PEM files, True to trust the system's CAs, or False to turn TLS off. What you
            leave out comes from GARBAGETRUCK_TLS_AUTHORITY, GARBAGETRUCK_TLS_CERTIFICATE and GARBAGETRUCK_TLS_KEY.
        fail_fast: Whether new blocks, sessions and acquires raise `Unavailable` immediately while the cluster is known
            to be down. That is from when a call has waited the whole `timeout` in vain until the cluster responds
            again. Turn it on in a web server. The default is GARBAGETRUCK_FAIL_FAST, or else off.
        insecure_plaintext: Whether the token may be sent to another machine without TLS, as in a service mesh that
            encrypts all traffic. The default is GARBAGETRUCK_INSECURE_PLAINTEXT, or else off.

    Returns:
        The client, not yet open.

    Raises:
        ValueError: An endpoint or a token string is malformed, a TLS file is unusable, or the token would leave this
            machine without TLS.

    Example:
        async with garbagetruck.connect() as truck:
            lease = await truck.acquire("drafts/7", ttl="1h", cleanup="file:path=7.txt")
            await truck.release(lease)
    """
    if endpoints is None:
        endpoints = read_variable("GARBAGETRUCK_ENDPOINTS") or ENDPOINTS_DEFAULT
        if redirects := [each.redirect for each in OBSERVERS.copy() if each.redirect]:
            endpoints = redirects[0]()
            token = ""
            tls = False
    namespace = namespace or read_variable("GARBAGETRUCK_NAMESPACE")
    credentials = Credentials(token=token, tls=tls)
    addresses = parse_endpoints(endpoints)
    if insecure_plaintext is None:
        insecure_plaintext = read_flag("GARBAGETRUCK_INSECURE_PLAINTEXT", default=False)
    if not insecure_plaintext:
        refuse_exposed_token(addresses, credentials)
    timeout_s = to_seconds(timeout, "timeout")
    fail_fast = resolve_fail_fast_setting(fail_fast)
    if prefer_leader is None:
        prefer_leader = read_flag("GARBAGETRUCK_PREFER_LEADER", default=True)
    world = world or real_world()
    if world.own_thread:
        outage = get_shared_outage_tracker((addresses, credentials.sources), timeout_s, fail_fast=fail_fast)
    else:
        outage = Outage(timeout_s, fail_fast=fail_fast)
    connection = Connection(addresses, world, credentials, prefer_leader=prefer_leader, outage=outage)
    return Truck(Caller(connection, namespace, timeout_s))


def _require_same_event_history(former: Incarnation, incarnation: Incarnation) -> None:
    """Raise `EventsLost` if a watch has reconnected to a restored cluster, or to a different cluster.

    Such a cluster uses the same event indexes for other events, so the watch cannot resume.
    """
    remedy = "read the current state again, then start a new watch from there"
    if incarnation.follows(former):
        raise EventsLost(
            f"the cluster was restored as incarnation {incarnation.number}, and events of incarnation {former.number} "
            f"are not in it; {remedy}"
        )
    if former.number and incarnation.number and incarnation.cluster_id != former.cluster_id:
        raise EventsLost(f"another cluster, {incarnation.cluster_id}, answers now; {remedy}")
