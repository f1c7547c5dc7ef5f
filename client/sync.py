"""The synchronous client, for programs without an event loop.

Most methods are derived at import time from the asynchronous method of the same name (see `connection.portal`), and
share its signature and docstring. Any thread may call them. Heartbeats run on the client's background thread, whatever
the caller is doing.

Editors that use Jedi cannot follow that derivation. So the main methods are declared under `TYPE_CHECKING`, and each
of the others is followed by a one-line summary. A test checks that those declarations match the real signatures.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from types import TracebackType
from typing import TYPE_CHECKING, Literal, Self, TypeVar, overload, override

from garbagetruck.client.calls.leases import One
from garbagetruck.client.calls.services import Access, Cleanups, Namespaces, Resources, Sessions
from garbagetruck.client.calls.snapshots import Snapshots
from garbagetruck.client.connection.caller import Listing, Page, attribute_placeholder, hide_attributes
from garbagetruck.client.connection.credentials import Tls, Token
from garbagetruck.client.connection.portal import (
    Portal,
    SyncContext,
    SyncWrapper,
    make_blocking,
    make_blocking_with_converter,
    make_converting_method,
    make_sync_context,
    make_sync_iterator,
    may_wait_for_block_exit,
)
from garbagetruck.client.connection.tracebacks import ShortTracebacks, short_traceback
from garbagetruck.client.erasing.things import Erasable
from garbagetruck.client.errors import GarbageTruckError
from garbagetruck.client.foreground import make_blocking_until_signal
from garbagetruck.client.lease import HeldLease, Lease, Lost
from garbagetruck.client.records.erasure import Erasure
from garbagetruck.client.records.leases import NOTHING, CleanupArgument, Duration
from garbagetruck.client.session import Session
from garbagetruck.client.truck import TIMEOUT_S_DEFAULT, Truck, connect
from garbagetruck.client.world import World

# Unused here, but released.
T = TypeVar("T")
S = TypeVar("S")

SyncMany = list[str] | list["SyncLease"] | list[One] | tuple[One, ...]
"""Several leases, given as lease objects or as ids."""


class SyncLost(SyncWrapper[Lost]):
    """A flag that is set when a lease or session ends although its holder has not released it. It is never cleared."""

    @property
    def reason(self) -> str:
        """A sentence that explains why the lease or session was lost. Empty if it is not lost."""
        return self.wrapped.reason

    @property
    def is_given_back(self) -> bool:
        """True if the holder itself has released the lease or closed the session."""
        return self.wrapped.is_given_back

    def is_set(self) -> bool:
        """Return True if the lease or session is lost.

        In a session, a deadline that has passed counts as a loss only with `resume=False`.
        """
        return self.wrapped.is_set()

    def wait(self, timeout: float | None = None) -> bool:
        """Block until the lease or session is lost.

        Args:
            timeout: The most seconds to wait. None waits indefinitely.

        Returns:
            True if the lease or session is lost, or False if `timeout` has passed first.
        """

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
    """A holder's statement that it is using a resource. The cluster does not delete the resource while the lease lasts.

    This is the synchronous client's form of `Lease`. Check `lost.is_set()` during long work to notice if it ends early.
    """

    lost: SyncLost
    """A flag that is set if the lease ends without your releasing it."""
    wrapped: Lease
    """The underlying `Lease`. The client tracks leases weakly, so this reference keeps the lease's state up to date."""

    @property
    def in_doubt(self) -> bool:
        """True if the lease is past its deadline, and the cluster has not yet reported whether it still holds.

        This happens only in a session, and never with `resume=False`.
        """
        return self.wrapped.in_doubt

    @override
    def __repr__(self) -> str:
        return repr(self.wrapped)


class SyncListing[T, S](ShortTracebacks):
    """The result of a list call. Iterating over it fetches all pages, one at a time. `page` fetches a single page."""

    def __init__(self, portal: Portal, listing: Listing[T], wrap: Callable[[Portal, T], S]) -> None:
        self._portal = portal
        self._listing = listing
        self._wrap = wrap

    def page(self, page_token: str = "") -> Page[S]:
        """Fetch one page of the list.

        Args:
            page_token: The `next_page_token` of the previous page, or "" for the first page.
        """
        page = self._portal.run(self._listing.page(page_token))
        items = tuple(self._wrap(self._portal, item) for item in page.items)
        return Page(items, page.next_page_token, page.record_since_ms, page.record_since_wall_ms)

    def __iter__(self) -> Iterator[S]:
        page_token = ""
        while True:
            with short_traceback:
                page = self.page(page_token)
            yield from page.items
            page_token = page.next_page_token
            if not page_token:
                return


def _wrap_lease(portal: Portal, lease: Lease) -> SyncLease:
    return SyncLease(lease.described, lease.deadline, SyncLost(portal, lease.lost), lease)


def _wrap_leases_or_errors(
    portal: Portal, results: list[Lease | GarbageTruckError]
) -> list[SyncLease | GarbageTruckError]:
    return [_wrap_lease(portal, result) if isinstance(result, Lease) else result for result in results]


def _wrap_lease_listing(portal: Portal, listing: Listing[Lease]) -> SyncListing[Lease, SyncLease]:
    return SyncListing(portal, listing, _wrap_lease)


def _wrap_record_listing[T](portal: Portal, listing: Listing[T]) -> SyncListing[T, T]:
    return SyncListing(portal, listing, _return_unchanged)


def _return_unchanged[T](_portal: Portal, item: T) -> T:
    """Return `item` unchanged. This is the converter for results that need no synchronous wrapper."""
    return item


class SyncSessions(SyncWrapper[Sessions]):
    """The calls of `SyncTruck.sessions`, which look up sessions or manage them by hand."""

    open = make_blocking(Sessions.open)
    """Open a session that you renew yourself. See `Sessions.open`."""
    renew = make_blocking(Sessions.renew)
    """Renew a session. See `Sessions.renew`."""
    close = make_blocking(Sessions.close)
    """Close a session and release its leases. See `Sessions.close`."""
    get = make_blocking(Sessions.get)
    """Read one session. See `Sessions.get`."""
    list = make_converting_method(Sessions.list, _wrap_record_listing)
    """List the active sessions. See `Sessions.list`."""


class SyncResources(SyncWrapper[Resources]):
    """The calls of `SyncTruck.resources`, which look up resources, put holds on them, or stop tracking them."""

    get = make_blocking(Resources.get)
    """Read one resource with its leases and holds. See `Resources.get`."""
    list = make_converting_method(Resources.list, _wrap_record_listing)
    """List the resources that match the filters. See `Resources.list`."""
    hold = make_blocking(Resources.hold)
    """Put a hold on a resource, which prevents its cleanup. See `Resources.hold`."""
    unhold = make_blocking(Resources.unhold)
    """Remove a hold from a resource. See `Resources.unhold`."""
    forget = make_blocking(Resources.forget)
    """Stop tracking a resource without deleting anything. See `Resources.forget`."""
    explain = make_blocking(Resources.explain)
    """Explain why a resource was, was not, or will be cleaned. See `Resources.explain`."""
    bound_stories = make_blocking(Resources.bound_stories)
    """Set for how long the cluster remembers what has ended. See `Resources.bound_stories`."""


class SyncCleanups(SyncWrapper[Cleanups]):
    """The calls of `SyncTruck.cleanups`, which look up, retry, pause and resume cleanups."""

    get = make_blocking(Cleanups.get)
    """Read the pending cleanup of one resource. See `Cleanups.get`."""
    list = make_converting_method(Cleanups.list, _wrap_record_listing)
    """List the cleanups that match the filters. See `Cleanups.list`."""
    history = make_blocking(Cleanups.history)
    """Search the history of finished cleanups. See `Cleanups.history`."""
    preview = make_converting_method(Cleanups.preview, _wrap_record_listing)
    """List what will be cleaned soon. See `Cleanups.preview`."""
    forecast = make_blocking(Cleanups.forecast)
    """Say what will be deleted after an operator's change. See `Cleanups.forecast`."""
    retry = make_blocking(Cleanups.retry)
    """Retry a cleanup that has failed for good. See `Cleanups.retry`."""
    discard = make_blocking(Cleanups.discard)
    """Abandon a failed cleanup, and forget its resource. See `Cleanups.discard`."""
    settle = make_blocking(Cleanups.settle)
    """Apply an operator's decision to a cleanup. See `Cleanups.settle`."""
    now = make_blocking(Cleanups.now)
    """End a resource's grace, so that its cleanup is due. See `Cleanups.now`."""
    settle_many = make_blocking(Cleanups.settle_many)
    """Apply an operator's decision to many cleanups. See `Cleanups.settle_many`."""
    pause = make_blocking(Cleanups.pause)
    """Stop new cleanups from starting. See `Cleanups.pause`."""
    resume = make_blocking(Cleanups.resume)
    """Let paused cleanups start again. See `Cleanups.resume`."""
    close_breaker = make_blocking(Cleanups.close_breaker)
    """Close a handler's circuit breaker. See `Cleanups.close_breaker`."""
    accept_stores = make_blocking(Cleanups.accept_stores)
    """Let handlers delete in their changed folders or buckets. See `Cleanups.accept_stores`."""
    approve = make_blocking(Cleanups.approve)
    """Show or approve what waits for an operator in a handler's places. See `Cleanups.approve`."""
    set_fleet_brake = make_blocking(Cleanups.set_fleet_brake)
    """Configure the cluster-wide brake on cleanups. See `Cleanups.set_fleet_brake`."""


class SyncNamespaces(SyncWrapper[Namespaces]):
    """The calls of `SyncTruck.namespaces`, which look up, create, configure and delete namespaces."""

    get = make_blocking(Namespaces.get)
    """Read one namespace's settings. See `Namespaces.get`."""
    list = make_converting_method(Namespaces.list, _wrap_record_listing)
    """List all namespaces. See `Namespaces.list`."""
    set = make_blocking(Namespaces.set)
    """Create a namespace, or change its settings. See `Namespaces.set`."""
    delete = make_blocking(Namespaces.delete)
    """Delete an empty namespace. See `Namespaces.delete`."""
    set_limits = make_blocking(Namespaces.set_limits)
    """Change the limits of the whole cluster. See `Namespaces.set_limits`."""


class SyncAccess(SyncWrapper[Access]):
    """The calls of `SyncTruck.access`, which show this client's permissions and check a grants file."""

    who = make_blocking(Access.who)
    """Return this client's identity and grant. See `Access.who`."""
    check = make_blocking(Access.check)
    """Check a grants file without applying it. See `Access.check`."""


class SyncSnapshots(SyncWrapper[Snapshots]):
    """The calls of `SyncTruck.snapshots`, which create, list, verify and download the cluster's backups."""

    create = make_blocking(Snapshots.create)
    """Take a snapshot and copy it to the backup storage. See `Snapshots.create`."""
    list = make_converting_method(Snapshots.list, _wrap_record_listing)
    """List the snapshots in the backup storage. See `Snapshots.list`."""
    verify = make_sync_iterator(Snapshots.verify)
    """Check a stored snapshot for damage. See `Snapshots.verify`."""
    save = make_sync_iterator(Snapshots.save)
    """Download a snapshot in parts. See `Snapshots.save`."""


@hide_attributes("portal", "wrapped")
class SyncSession(SyncWrapper[Session]):
    """An open session, which renews all its leases with one background heartbeat. Get one from `SyncTruck.session`."""

    if TYPE_CHECKING:

        def acquire(
            self,
            resource: str,
            *,
            cleanup: CleanupArgument = None,
            grace: Duration | None = None,
            labels: Mapping[str, str] = NOTHING,
            request_id: str = "",
            timeout: float | None = None,
            existing: bool = False,
            unkeep: bool | Literal["all"] = False,
        ) -> SyncLease:
            """Take a lease that lasts until you pass it to this session's `release`, or until the session ends.

            If the call raises, the session releases any lease that it has created, unless you passed a `request_id`.

            Args:
                resource: The name of the resource, which is created if it does not exist.
                cleanup: How to delete the resource, such as "file:path=42.jpg", or a list of up to eight such steps.
                grace: The time between the end of the last lease and the cleanup. The default is the namespace's.
                labels: Key-value labels for the lease.
                request_id: An id that makes it safe to repeat the call: a repetition returns the same lease.
                timeout: The time limit in seconds. The default is the client's.
                existing: Whether to require that the resource already exists or was kept. Readers should pass True.
                unkeep: Whether to make kept targets temporary again. "all" also ends keeps under other names.

            Returns:
                The new lease.

            Raises:
                SessionLost: The session has ended. All errors of `SyncTruck.acquire` are possible, too.
            """

        def lease(
            self,
            resource: str,
            *,
            cleanup: CleanupArgument = None,
            grace: Duration | None = None,
            labels: Mapping[str, str] = NOTHING,
            keep_resource: bool = False,
            existing: bool = False,
            unkeep: bool | Literal["all"] = False,
        ) -> SyncContext[Lease, SyncLease]:
            """Return a context manager that takes a lease on entering, and releases it on leaving.

            Enter the block before you create the file, so that a crash leaves nothing behind.

            Args:
                resource: The name of the resource, which is created if it does not exist.
                cleanup: How to delete the resource, such as "file:path=42.jpg", or a list of up to eight such steps.
                grace: The time between the end of the last lease and the cleanup. The default is the namespace's.
                labels: Key-value labels for the lease.
                keep_resource: Whether to make the resource permanent if the block completes without an exception. If
                    that keep fails, the lease stays until you `release` it or the session ends. A target that was there
                    before the block becomes permanent at once, so that a failure deletes only what is new.
                existing: Whether to require that the resource already exists or was kept. Readers should pass True.
                unkeep: Whether to make kept targets temporary again. "all" also ends keeps under other names.

            Raises:
                SessionLost: On entering, if the session has ended. All errors of `SyncTruck.acquire` are possible, too.
                LeaseLost: On leaving, if the lease was lost. The errors of `release` are possible, too.

            Example:
                with garbagetruck.connect_sync() as truck, truck.session() as session:
                    with session.lease("invoices/1", cleanup="file:path=1.pdf", keep_resource=True):
                        ...  # write 1.pdf, which is deleted if this raises
            """

    else:
        acquire = make_blocking_with_converter(Session.acquire, _wrap_lease, Session.abandon)
        lease = make_sync_context(Session.lease, _wrap_lease, Session.abandon)
    release = make_blocking(Session.release)
    """Release a lease of this session. See `Session.release`."""
    registered_anew = make_blocking(Session.registered_anew)
    """Wait until the session has recovered from an expiry or a restore. See `Session.registered_anew`."""
    close = make_blocking(Session.close)
    """Close the session and release its leases. See `Session.close`."""

    @override
    def __repr__(self) -> str:
        return repr(self.wrapped)

    @property
    def id(self) -> str:
        """The session's unguessable id. It can change after an expiry or a restore: see `registered_anew`."""
        return self.wrapped.id

    @property
    def holder(self) -> str:
        """The holder name of the session, and of every lease in it."""
        return self.wrapped.holder

    @property
    def ttl(self) -> float:
        """How many seconds the session lasts without a heartbeat."""
        return self.wrapped.ttl

    @property
    def remaining(self) -> float:
        """The seconds until the session's deadline, if no further heartbeat succeeds."""
        return self.wrapped.remaining

    @property
    def lost(self) -> SyncLost:
        """A flag that is set if the session ends without your closing it. All its leases are then lost, too."""
        return SyncLost(self.portal, self.wrapped.lost)

    @property
    def in_doubt(self) -> bool:
        """True if the session is past its deadline, and the cluster has not yet reported its state."""
        return self.wrapped.in_doubt

    @property
    def leases(self) -> tuple[SyncLease, ...]:
        """The leases that were acquired in this session, and have not been released yet."""
        return tuple(_wrap_lease(self.portal, lease) for lease in self.wrapped.leases)


class SyncSessionContext(SyncContext[Session, SyncSession]):
    """A session that is not open yet. Open it with a `with` statement, or by calling `open`."""

    def open(self) -> SyncSession:
        """Open the session without a `with` block, as in a notebook. Call `close` on the result when you are done."""
        return self.__enter__()


@hide_attributes("portal", "wrapped")
class SyncTruck(SyncWrapper[Truck]):
    """A synchronous client for one namespace of a cluster. Get one from `connect_sync`. All threads can share it.

    Each call is retried until its `timeout`, which is in seconds and defaults to that of `connect_sync`. Besides the
    errors that it lists, any call can raise `Unavailable`, `Unauthenticated` or `PermissionDenied`. A write that gets
    no response raises `OutcomeUnknown`, and a read that gets none raises `DeadlineExceeded`.
    """

    # `__init__` sets these six attributes. They are declared here so that `create_autospec` finds them on the class.
    # Both places have the docstring, because Pyright reads this one and Jedi the other.
    sessions = attribute_placeholder(SyncSessions)
    """Calls that look up sessions, or manage them by hand. For a session that renews itself, use `session`."""
    resources = attribute_placeholder(SyncResources)
    """Calls that look up resources, put holds on them, or stop tracking them."""
    cleanups = attribute_placeholder(SyncCleanups)
    """Calls that look up, retry, pause and resume cleanups."""
    namespaces = attribute_placeholder(SyncNamespaces)
    """Calls that look up, create, configure and delete namespaces."""
    snapshots = attribute_placeholder(SyncSnapshots)
    """Calls that create, list, verify and download the cluster's backups."""
    access = attribute_placeholder(SyncAccess)
    """Calls that show this client's permissions, and check a grants file."""

    def __init__(self, portal: Portal, truck: Truck) -> None:
        super().__init__(portal, truck)
        self.sessions = SyncSessions(portal, truck.sessions)
        """Calls that look up sessions, or manage them by hand. For a session that renews itself, use `session`."""
        self.resources = SyncResources(portal, truck.resources)
        """Calls that look up resources, put holds on them, or stop tracking them."""
        self.cleanups = SyncCleanups(portal, truck.cleanups)
        """Calls that look up, retry, pause and resume cleanups."""
        self.namespaces = SyncNamespaces(portal, truck.namespaces)
        """Calls that look up, create, configure and delete namespaces."""
        self.snapshots = SyncSnapshots(portal, truck.snapshots)
        """Calls that create, list, verify and download the cluster's backups."""
        self.access = SyncAccess(portal, truck.access)
        """Calls that show this client's permissions, and check a grants file."""

    if TYPE_CHECKING:

        def acquire(  # noqa: PLR0913  # one keyword for each field of the request
            self,
            resource: str,
            *,
            holder: str = "",
            ttl: Duration = 0.0,
            session_id: str = "",
            cleanup: CleanupArgument = None,
            grace: Duration | None = None,
            labels: Mapping[str, str] = NOTHING,
            request_id: str = "",
            timeout: float | None = None,
            renewed: bool = False,
            existing: bool = False,
            unkeep: bool | Literal["all"] = False,
            generation: int = 0,
        ) -> SyncLease:
            """Take a lease that lasts for `ttl`, even after this process exits, unless you `renew` or `release` it.

            For a lease that the client renews for you, use `session` instead.

            Args:
                resource: The name of the resource, which is created if it does not exist.
                holder: The name under which to hold the lease. The default is the session's, or `default_holder()`.
                ttl: How long the lease lasts, in seconds or as a string such as "1h".
                session_id: The id of a session from `sessions.open`. The lease then lasts as long as that session.
                cleanup: How to delete the resource, such as "file:path=42.jpg", or a list of up to eight such steps.
                grace: The time between the end of the last lease and the cleanup. The default is the namespace's.
                labels: Key-value labels for the lease.
                request_id: An id that makes it safe to repeat the call: a repetition returns the same lease.
                timeout: The time limit in seconds. The default is the client's.
                renewed: Whether you will renew the lease regularly, so that its expiry counts as a failed holder.
                existing: Whether to require that the resource already exists or was kept. Readers should pass True.
                unkeep: Whether to make kept targets temporary again. "all" also ends keeps under other names.
                generation: Succeed only if the resource is still in this `generation` of an earlier lease, and nothing
                    of it has been deleted. Use it with `existing` to take a resource back after an expiry.

            Returns:
                The new lease.

            Raises:
                ResourceBeingCleaned: The resource's cleanup has begun. Retry after `retry_after_s`.
                ResourceNotFound: `existing` or `generation` was given, and there is no such resource.
                CleanupConflict: The resource already has a different cleanup.
                KeptByOthers: `unkeep` is True, and the target is also kept under another name.
                TargetInUse: Another resource has the same target. `TargetOverlaps` means that the targets are nested.
                SessionEnded: The session has ended. `SessionNotFound` and `HolderMismatch` also concern `session_id`.
                QuotaExceeded: A limit of the namespace is reached.
                InvalidArgument: An argument is not valid.
                NamespaceNotFound: The client's namespace does not exist.

            Example:
                with garbagetruck.connect_sync() as truck:
                    lease = truck.acquire("drafts/7", ttl="1h", cleanup="file:path=7.txt")
                    truck.renew(lease.id)
            """

        def session(self, *, holder: str = "", ttl: Duration = 10.0, resume: bool = True) -> SyncSessionContext:
            """Create a session, which renews any number of leases with one background heartbeat.

            Open the session in a `with` statement. Leaving that block closes the session and releases its leases.

            Args:
                holder: The name under which the leases are held. The default is `user@host`, or a name that your grant
                    allows.
                ttl: How long the session lasts without a heartbeat, in seconds or as a string such as "30s".
                resume: Whether the session survives outages. Its leases are then lost only if the cluster reports that
                    they have ended. `Truck.session` has the details.

            Returns:
                The session, not yet open.

            Raises:
                InvalidArgument: `holder` or `ttl` is not valid.
                NamespaceNotFound: On entering, if the client's namespace does not exist.
                QuotaExceeded: On entering, if a limit of the namespace is reached.
                Unavailable: On entering, if the cluster cannot be reached.

            Example:
                with garbagetruck.connect_sync() as truck, truck.session(ttl="30s") as session:
                    with session.lease("uploads/42", cleanup="file:path=42.jpg"):
                        ...  # 42.jpg is protected until this block ends
            """

    else:
        acquire = make_blocking_with_converter(Truck.acquire, _wrap_lease)
        session = make_converting_method(
            Truck.session, lambda portal, session: SyncSessionContext(portal, session, SyncSession)
        )
    acquire_many = make_blocking_with_converter(Truck.acquire_many, _wrap_leases_or_errors)
    """Take many leases, each of which succeeds or fails by itself. See `Truck.acquire_many`."""
    check_acquires = make_blocking(Truck.check_acquires)
    """Validate requests for `acquire_many` without taking leases. See `Truck.check_acquires`."""
    default_holder = make_blocking(Truck.default_holder)
    """Return the holder name of calls that pass none. See `Truck.default_holder`."""
    renew_holder = make_blocking(Truck.renew_holder)
    """Renew every lease of a holder. See `Truck.renew_holder`."""
    release_holder = make_blocking(Truck.release_holder)
    """Release every lease of a holder. See `Truck.release_holder`."""
    get_lease = make_blocking_with_converter(Truck.get_lease, _wrap_lease)
    """Read one lease without renewing it. See `Truck.get_lease`."""
    list_leases = make_converting_method(Truck.list_leases, _wrap_lease_listing)
    """List the active leases that match the filters. See `Truck.list_leases`."""
    list_holders = make_converting_method(Truck.list_holders, _wrap_record_listing)
    """List the holders that have active leases. See `Truck.list_holders`."""
    list_events = make_converting_method(Truck.list_events, _wrap_record_listing)
    """List the recent events that match the filters. See `Truck.list_events`."""
    temp_dir = make_converting_method(Truck.temp_dir, _return_unchanged)
    """Create a temporary folder for a `with` block. See `garbagetruck.temp_dir`."""
    temp_file = make_converting_method(Truck.temp_file, _return_unchanged)
    """Create a temporary file for a `with` block. See `garbagetruck.temp_file`."""
    use = make_converting_method(Truck.use, _return_unchanged)
    """Protect an existing file during a `with` block. See `garbagetruck.use`."""
    work = make_blocking_until_signal(Truck.work)
    """Run a worker that deletes things with your function, until Ctrl-C or SIGTERM. See `Truck.work`."""
    handlers = make_blocking(Truck.handlers)
    """List the cleanup handlers and their workers. See `Truck.handlers`."""
    inspect_targets = make_blocking(Truck.inspect_targets)
    """Report what each cleanup would delete, and whether it is tracked. See `Truck.inspect_targets`."""
    status = make_blocking(Truck.status)
    """Return the cluster's status. See `Truck.status`."""
    members = make_blocking(Truck.members)
    """List the nodes of the cluster. See `Truck.members`."""
    add_member = make_blocking(Truck.add_member)
    """Add a node to the cluster. See `Truck.add_member`."""
    remove_member = make_blocking(Truck.remove_member)
    """Remove a node from the cluster. See `Truck.remove_member`."""
    transfer_leadership = make_blocking(Truck.transfer_leadership)
    """Make another node the leader. See `Truck.transfer_leadership`."""
    watch = make_sync_iterator(Truck.watch)
    """Yield the cluster's events as they happen. See `Truck.watch`."""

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
        async def run_async_exit(given: BaseException | None) -> None:
            try:
                await self.wrapped.__aexit__(kind, given, traceback)
            finally:
                if not waits:
                    self.portal.__exit__(kind, given, traceback)

        waits = may_wait_for_block_exit(error)
        try:
            if self.portal.is_open:
                self.portal.run_block_exit(run_async_exit, error)
        finally:
            if waits:
                self.portal.__exit__(kind, error, traceback)

    def open(self) -> Self:
        """Open the client without a `with` block, as in a notebook, and return it. Call `close` when you are done."""
        return self.__enter__()

    def close(self) -> None:
        """Close the client and its connection, as leaving its `with` block does."""
        self.__exit__(None, None, None)

    def in_namespace(self, name: str) -> "SyncTruck":
        """Return a client for another namespace, which shares this client's connection.

        The new client works for as long as this client is open. Do not open or close it.

        Args:
            name: The name of the other namespace.
        """
        return SyncTruck(self.portal, self.wrapped.in_namespace(name))

    def erase(self, thing: Erasable | Erasure, *, reason: str = "", timeout: Duration | None = None) -> Erasure:
        """Delete a thing for good, with its copies in the trash and its versions in a bucket, and wait for that.

        From now on, new leases, tickets and keeps of the thing are refused. Open blocks, locks, heartbeats and timers
        of up to an hour finish first, so call this after your own block. Holds, pauses and brakes delay it, too. A
        file that a row names is refused with `TargetInUse`. Each call erases whatever has the name then. It needs a
        grant with the verb `operate`.

        Args:
            thing: A path, an object's URL, a tracked resource's name, or the `Temporary` of a block. Given the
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
            with garbagetruck.connect_sync() as truck:
                truck.acquire("drafts/7", ttl="7d", cleanup="file:path=7.txt")
                truck.erase("drafts/7", reason="request 4711")
        """
        return self.wrapped.erasing.erase_blocking(thing, reason, timeout)

    # `renew` and `release` are written out, because a derived method would lose their overloaded signatures.

    @overload
    def renew(self, leases: One, *, ttl: Duration = 0.0, timeout: float | None = None) -> float: ...
    @overload
    def renew(
        self, leases: SyncMany, *, ttl: Duration = 0.0, timeout: float | None = None
    ) -> list[float | GarbageTruckError]: ...
    def renew(
        self, leases: One | SyncMany, *, ttl: Duration = 0.0, timeout: float | None = None
    ) -> float | list[float | GarbageTruckError]:
        """Renew one lease, or several.

        Args:
            leases: A lease or its id, or a list of leases or ids.
            ttl: A new TTL, in seconds or as a string such as "1h". 0 keeps each lease's current TTL.
            timeout: The time limit in seconds. The default is the client's.

        Returns:
            For one lease, the seconds that it has left. For a list, the seconds or the exception for each lease, in
            order.

        Raises:
            LeaseEnded: The single lease has expired or was released.
            LeaseNotFound: The single lease does not exist.
        """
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
        """Release one lease, or several. Releasing a lease twice is not an error.

        Args:
            leases: A lease or its id, or a list of leases or ids.
            keep_resource: Whether to make the resource permanent, so that it is not cleaned. Other holders keep their
                leases.
            on_behalf: Pass True if you are not the holder. The cleanup then waits until the lease would have expired.
            reason: Why you are ending another holder's lease.
            timeout: The time limit in seconds. The default is the client's.

        Returns:
            For one lease, None. For a list, None or the exception for each lease, in order.

        Raises:
            LeaseEnded: The single lease had already expired.
            LeaseNotFound: The single lease does not exist.
        """
        ones = leases if isinstance(leases, One) else tuple(leases)
        return self.portal.run(
            self.wrapped.release(ones, keep_resource=keep_resource, on_behalf=on_behalf, reason=reason, timeout=timeout)
        )


def connect_sync(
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
) -> SyncTruck:
    """Create a synchronous client for a cluster. For asyncio, use `connect`.

    Open the client in a `with` statement, or call `open` now and `close` later. The first call connects to the cluster.
    A process needs only one client, which all its threads can share, and must create it after any fork.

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
        with garbagetruck.connect_sync() as truck:
            lease = truck.acquire("drafts/7", ttl="1h", cleanup="file:path=7.txt")
            truck.release(lease)
    """
    truck = connect(
        endpoints,
        namespace=namespace,
        timeout=timeout,
        prefer_leader=prefer_leader,
        world=world,
        token=token,
        tls=tls,
        fail_fast=fail_fast,
        insecure_plaintext=insecure_plaintext,
    )
    return SyncTruck(Portal(), truck)
