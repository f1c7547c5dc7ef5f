"""The synchronous client, for programs without an event loop.

`connection.portal` derives each method from its asynchronous namesake, whose documentation applies. Any thread may
call them. Heartbeats run on the client's thread, whatever the caller is doing.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from types import TracebackType
from typing import Generic, Self, TypeVar, overload

from typing_extensions import override

from garbagetruck.client.calls.leases import One
from garbagetruck.client.calls.services import Access, Cleanups, Namespaces, Resources, Sessions
from garbagetruck.client.calls.snapshots import Snapshots
from garbagetruck.client.connection.caller import Listing, Page, declared, hiding
from garbagetruck.client.connection.credentials import Tls, Token
from garbagetruck.client.connection.portal import (
    Portal,
    SyncContext,
    SyncWrapper,
    blocking,
    blocking_as,
    entering,
    iterating,
    plain_as,
    waits_for_exit,
)
from garbagetruck.client.connection.tracebacks import ShortTracebacks
from garbagetruck.client.errors import GarbageTruckError
from garbagetruck.client.foreground import in_foreground
from garbagetruck.client.lease import HeldLease, Lease, Lost
from garbagetruck.client.records import Duration
from garbagetruck.client.session import Session
from garbagetruck.client.truck import TIMEOUT_S_DEFAULT, Truck, connect
from garbagetruck.client.world import World

T = TypeVar("T")
S = TypeVar("S")

SyncMany = list[str] | list["SyncLease"] | list[One] | tuple[One, ...]
"""Several leases, by themselves or by id."""


class SyncLost(SyncWrapper[Lost]):
    """Set when a lease or a session is over without its holder having ended it."""

    @property
    def reason(self) -> str:
        """Why, in a sentence. Empty while not lost."""
        return self.wrapped.reason

    @property
    def is_given_back(self) -> bool:
        """Whether the holder ended it by itself."""
        return self.wrapped.is_given_back

    def is_set(self) -> bool:
        """Whether it is lost. A deadline that has passed counts as a loss, except with `resume`."""
        return self.wrapped.is_set()

    def wait(self, timeout: float | None = None) -> bool:
        """Return True when it is lost, False when it is not after `timeout` seconds. None waits for ever."""

        async def wait() -> bool:
            try:
                async with asyncio.timeout(timeout):
                    await self.wrapped.wait()
            except TimeoutError:
                return False
            return True

        return self.is_set() or self.portal.run(wait())


@dataclass(frozen=True, slots=True, eq=False)
class SyncLease(HeldLease):
    """A holder's right to use a resource, with the signal that it is lost."""

    lost: SyncLost
    """Set when it is over without having been released here."""
    wrapped: Lease
    """A strong reference: the client updates a lease only while one exists."""

    @property
    def in_doubt(self) -> bool:
        """Whether its deadline has passed, and its session with `resume` waits for the cluster's word."""
        return self.wrapped.in_doubt

    @override
    def __repr__(self) -> str:
        return repr(self.wrapped)


class SyncListing(ShortTracebacks, Generic[T, S]):
    """A list on the cluster. `for` goes through all of it, page by page; `page` gets one page."""

    def __init__(self, portal: Portal, listing: Listing[T], wrap: Callable[[Portal, T], S]) -> None:
        self._portal = portal
        self._listing = listing
        self._wrap = wrap

    def page(self, page_token: str = "") -> Page[S]:
        """Get the page that begins at a token of an earlier one; empty = the first."""
        page = self._portal.run(self._listing.page(page_token))
        items = tuple(self._wrap(self._portal, item) for item in page.items)
        return Page(items, page.next_page_token, page.record_since_ms, page.record_since_wall_ms)

    def __iter__(self) -> Iterator[S]:
        for item in self._portal.iterate(aiter(self._listing)):
            yield self._wrap(self._portal, item)


def _lease(portal: Portal, lease: Lease) -> SyncLease:
    return SyncLease(lease.described, lease.deadline, SyncLost(portal, lease.lost), lease)


def _leases_or_errors(portal: Portal, results: list[Lease | GarbageTruckError]) -> list[SyncLease | GarbageTruckError]:
    return [_lease(portal, result) if isinstance(result, Lease) else result for result in results]


def _leases(portal: Portal, listing: Listing[Lease]) -> SyncListing[Lease, SyncLease]:
    return SyncListing(portal, listing, _lease)


def _records(portal: Portal, listing: Listing[T]) -> SyncListing[T, T]:
    return SyncListing(portal, listing, _itself)


def _itself(_portal: Portal, item: T) -> T:
    return item


class SyncSessions(SyncWrapper[Sessions]):
    """The sessions of one namespace."""

    open = blocking(Sessions.open)
    renew = blocking(Sessions.renew)
    close = blocking(Sessions.close)
    get = blocking(Sessions.get)
    list = plain_as(Sessions.list, _records)


class SyncResources(SyncWrapper[Resources]):
    """The resources of one namespace."""

    get = blocking(Resources.get)
    list = plain_as(Resources.list, _records)
    hold = blocking(Resources.hold)
    unhold = blocking(Resources.unhold)
    forget = blocking(Resources.forget)
    explain = blocking(Resources.explain)
    bound_stories = blocking(Resources.bound_stories)


class SyncCleanups(SyncWrapper[Cleanups]):
    """The cleanups of one namespace."""

    get = blocking(Cleanups.get)
    list = plain_as(Cleanups.list, _records)
    history = blocking(Cleanups.history)
    preview = plain_as(Cleanups.preview, _records)
    retry = blocking(Cleanups.retry)
    discard = blocking(Cleanups.discard)
    settle = blocking(Cleanups.settle)
    now = blocking(Cleanups.now)
    settle_many = blocking(Cleanups.settle_many)
    pause = blocking(Cleanups.pause)
    resume = blocking(Cleanups.resume)
    close_breaker = blocking(Cleanups.close_breaker)
    accept_stores = blocking(Cleanups.accept_stores)
    set_fleet_brake = blocking(Cleanups.set_fleet_brake)


class SyncNamespaces(SyncWrapper[Namespaces]):
    """The namespaces of the cluster."""

    get = blocking(Namespaces.get)
    list = plain_as(Namespaces.list, _records)
    set = blocking(Namespaces.set)
    delete = blocking(Namespaces.delete)
    set_limits = blocking(Namespaces.set_limits)


class SyncAccess(SyncWrapper[Access]):
    """The grants of the answering node."""

    who = blocking(Access.who)
    check = blocking(Access.check)


class SyncSnapshots(SyncWrapper[Snapshots]):
    """The snapshots of the cluster."""

    create = blocking(Snapshots.create)
    list = plain_as(Snapshots.list, _records)
    verify = iterating(Snapshots.verify)
    save = iterating(Snapshots.save)


@hiding("portal", "wrapped")
class SyncSession(SyncWrapper[Session]):
    """A holder's heartbeat, which goes on by itself on the portal's thread."""

    acquire = blocking_as(Session.acquire, _lease, Session.abandon)
    release = blocking(Session.release)
    registered_anew = blocking(Session.registered_anew)
    lease = entering(Session.lease, _lease, Session.abandon)
    close = blocking(Session.close)

    @override
    def __repr__(self) -> str:
        return repr(self.wrapped)

    @property
    def id(self) -> str:
        """Unguessable. It changes when the session is registered anew."""
        return self.wrapped.id

    @property
    def holder(self) -> str:
        """The holder of the session and of every lease in it."""
        return self.wrapped.holder

    @property
    def ttl(self) -> float:
        """How long it lives without a heartbeat, in seconds."""
        return self.wrapped.ttl

    @property
    def remaining(self) -> float:
        """What is left, in seconds, if no further heartbeat gets through."""
        return self.wrapped.remaining

    @property
    def lost(self) -> SyncLost:
        """Set when the session is over without having been closed here. Every lease in it is lost then, too."""
        return SyncLost(self.portal, self.wrapped.lost)

    @property
    def in_doubt(self) -> bool:
        """Whether its deadline has passed, and it waits for the cluster's word. Only with `resume`."""
        return self.wrapped.in_doubt

    @property
    def leases(self) -> tuple[SyncLease, ...]:
        """The leases that were acquired in it and not released yet."""
        return tuple(_lease(self.portal, lease) for lease in self.wrapped.leases)


class SyncSessionContext(SyncContext[Session, SyncSession]):
    """A session before it is opened."""

    def open(self) -> SyncSession:
        """Open it without a `with` block, as in a notebook."""
        return self.__enter__()


@hiding("portal", "wrapped")
class SyncTruck(SyncWrapper[Truck]):
    """A client for one namespace of a cluster. `with` connects and disconnects."""

    sessions = declared(SyncSessions)
    resources = declared(SyncResources)
    cleanups = declared(SyncCleanups)
    namespaces = declared(SyncNamespaces)
    snapshots = declared(SyncSnapshots)
    access = declared(SyncAccess)

    def __init__(self, portal: Portal, truck: Truck) -> None:
        super().__init__(portal, truck)
        self.sessions = SyncSessions(portal, truck.sessions)
        self.resources = SyncResources(portal, truck.resources)
        self.cleanups = SyncCleanups(portal, truck.cleanups)
        self.namespaces = SyncNamespaces(portal, truck.namespaces)
        self.snapshots = SyncSnapshots(portal, truck.snapshots)
        self.access = SyncAccess(portal, truck.access)

    acquire = blocking_as(Truck.acquire, _lease)
    acquire_many = blocking_as(Truck.acquire_many, _leases_or_errors)
    check_acquires = blocking(Truck.check_acquires)
    default_holder = blocking(Truck.default_holder)
    renew_holder = blocking(Truck.renew_holder)
    release_holder = blocking(Truck.release_holder)
    get_lease = blocking_as(Truck.get_lease, _lease)
    list_leases = plain_as(Truck.list_leases, _leases)
    list_holders = plain_as(Truck.list_holders, _records)
    list_events = plain_as(Truck.list_events, _records)
    session = plain_as(Truck.session, lambda portal, session: SyncSessionContext(portal, session, SyncSession))
    temp_dir = plain_as(Truck.temp_dir, _itself)
    temp_file = plain_as(Truck.temp_file, _itself)
    use = plain_as(Truck.use, _itself)
    take_over = plain_as(Truck.take_over, _itself)
    work = in_foreground(Truck.work)
    handlers = blocking(Truck.handlers)
    inspect_targets = blocking(Truck.inspect_targets)
    status = blocking(Truck.status)
    members = blocking(Truck.members)
    add_member = blocking(Truck.add_member)
    remove_member = blocking(Truck.remove_member)
    transfer_leadership = blocking(Truck.transfer_leadership)
    watch = iterating(Truck.watch)

    def __enter__(self) -> Self:
        self.portal.__enter__()
        try:
            _ = self.portal.run(self.wrapped.__aenter__())
        except BaseException as error:
            self.portal.__exit__(type(error), error, error.__traceback__)
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        async def leave(given: BaseException | None) -> None:
            try:
                await self.wrapped.__aexit__(kind, given, traceback)
            finally:
                if not waits:
                    self.portal.__exit__(kind, given, traceback)

        waits = waits_for_exit(error)
        try:
            if self.portal.is_open:
                self.portal.leave(leave, error)
        finally:
            if waits:
                self.portal.__exit__(kind, error, traceback)

    def open(self) -> Self:
        """Connect without a `with` block, as in a notebook."""
        return self.__enter__()

    def close(self) -> None:
        """Do what leaving `with` does."""
        self.__exit__(None, None, None)

    def in_namespace(self, name: str) -> "SyncTruck":
        """Return a client for another namespace that shares this connection. Do not enter it."""
        return SyncTruck(self.portal, self.wrapped.in_namespace(name))

    # These two have two signatures each, which no wrapper can carry over.

    @overload
    def renew(self, leases: One, *, ttl: Duration = 0.0, timeout: float | None = None) -> float: ...
    @overload
    def renew(
        self, leases: SyncMany, *, ttl: Duration = 0.0, timeout: float | None = None
    ) -> list[float | GarbageTruckError]: ...
    def renew(
        self, leases: One | SyncMany, *, ttl: Duration = 0.0, timeout: float | None = None
    ) -> float | list[float | GarbageTruckError]:
        """As `Truck.renew`."""
        if isinstance(leases, One):
            return self.portal.run(self.wrapped.renew(leases, ttl=ttl, timeout=timeout))
        return self.portal.run(self.wrapped.renew(tuple(leases), ttl=ttl, timeout=timeout))

    @overload
    def release(
        self,
        leases: One,
        *,
        keep_resource: bool = False,
        on_behalf: bool = False,
        reason: str = "",
        timeout: float | None = None,
    ) -> None: ...
    @overload
    def release(
        self,
        leases: SyncMany,
        *,
        keep_resource: bool = False,
        on_behalf: bool = False,
        reason: str = "",
        timeout: float | None = None,
    ) -> list[GarbageTruckError | None]: ...
    def release(
        self,
        leases: One | SyncMany,
        *,
        keep_resource: bool = False,
        on_behalf: bool = False,
        reason: str = "",
        timeout: float | None = None,
    ) -> list[GarbageTruckError | None] | None:
        """As `Truck.release`."""
        ones = leases if isinstance(leases, One) else tuple(leases)
        return self.portal.run(
            self.wrapped.release(ones, keep_resource=keep_resource, on_behalf=on_behalf, reason=reason, timeout=timeout)
        )


def connect_sync(
    endpoints: str | Sequence[str] | None = None,
    *,
    namespace: str = "",
    timeout: Duration = TIMEOUT_S_DEFAULT,
    prefer_leader: bool = True,
    world: World | None = None,
    token: Token | None = None,
    tls: Tls | bool | None = None,
    fail_fast: bool | None = None,
) -> SyncTruck:
    """As `connect`, for use with `with` and without an event loop."""
    truck = connect(
        endpoints,
        namespace=namespace,
        timeout=timeout,
        prefer_leader=prefer_leader,
        world=world,
        token=token,
        tls=tls,
        fail_fast=fail_fast,
    )
    return SyncTruck(Portal(), truck)
