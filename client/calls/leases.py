"""The calls of LeaseService, which acquire, renew, release and read leases.

- `Leases` is the public interface.
- `LeaseCalls` builds and sends the mutations, both for `Leases` and for sessions.
- `HeldLeases` updates the `Lease` objects that this client acquired. It uses only the responses to mutations, never
  those to reads.

Long lists of leases are split into batches.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import lru_cache
from itertools import batched
from typing import Any, Literal, Protocol, overload
from weakref import WeakSet, WeakValueDictionary

from garbagetruck.base.units import NS_PER_MS, NS_PER_S
from garbagetruck.client.calls.keeps import Keeps, Kept
from garbagetruck.client.calls.syncing import sync_leased_files
from garbagetruck.client.connection.caller import (
    Caller,
    Listing,
    Service,
    build_message,
    hide_attributes,
    on_client_thread,
    to_read_consistency,
    to_seconds,
)
from garbagetruck.client.connection.coalescing import ACQUIRE, RELEASE, RENEW, Acquired, Options, send
from garbagetruck.client.connection.connection import Reply, choose_error_to_raise, parse_batch_item_errors
from garbagetruck.client.connection.failures import error_from_status
from garbagetruck.client.connection.tracebacks import ShortTracebacks
from garbagetruck.client.errors import (
    GarbageTruckError,
    LeaseEnded,
    LeaseNotFound,
    OutcomeUnknown,
    Refused,
    Unauthenticated,
    invalid,
)
from garbagetruck.client.lease import NO_HEARTBEAT, Deadline, Described, HeldLease, Lease, Lost
from garbagetruck.client.logs import get_client_logger
from garbagetruck.client.records.leases import (
    NOTHING,
    CleanupArgument,
    Duration,
    Holder,
    LeaseRequest,
    LeaseState,
    LeaseSummary,
)
from garbagetruck.client.records.translate import (
    parse_cleanup_argument,
    record_from_message,
    records_from_messages,
    to_milliseconds,
    write_cleanup_to_message,
)
from garbagetruck.client.world import default_holder_name, user_at_host
from garbagetruck.v1 import lease_pb2

One = str | HeldLease
"""A single lease, given as the object or as its id."""
Many = list[str] | list[Lease] | list[One] | tuple[One, ...]
"""Several leases, each given as the object or as its id.

This is not a `Sequence`, because a single string would then be accepted as several leases.
"""


logger = get_client_logger("leases")
grace_logger = get_client_logger("grace")


class ResumingSession(Protocol):
    """A session whose keeps wait through an outage."""

    def holds(self, lease_id: str) -> bool: ...
    async def release(self, lease: One, *, keep_resource: bool) -> None: ...


@hide_attributes("attach", "register_anew", "note_release")
class Leases(ShortTracebacks):
    """The calls of a `Truck` that acquire, renew, release and read the leases of one namespace.

    Besides the errors that each method lists, any call can raise `Unavailable`, `InvalidArgument`, `PermissionDenied`
    or `Unauthenticated`. A change that times out can raise `OutcomeUnknown`, and a read `DeadlineExceeded`.
    """

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._calls = LeaseCalls(caller)
        self._held = HeldLeases(caller.world.boottime_ns)
        self.keeps = Keeps(caller)
        self.resuming: WeakSet[ResumingSession] = WeakSet()
        """This client's sessions with `resume`. Only the client's thread uses the set."""
        caller.connection.observer.on_client_created(self._held)

    async def default_holder(self, *, timeout: float | None = None) -> str:
        """Return the holder name that is used when a call does not specify one.

        The name is `user@host`. If the client's grant restricts holder names, it is a name that the grant allows.

        Args:
            timeout: The timeout for fetching the grant, in seconds. None uses the client's default.

        Raises:
            Unauthenticated: The cluster does not accept the client's token or certificate.
            Unavailable: The grant could not be fetched in time.
        """
        return await self._caller.default_holder(timeout)

    async def acquire(  # noqa: PLR0913  # Each field of the request is a keyword argument.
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
    ) -> Lease:
        """Acquire a lease on a resource, so that the resource is not cleaned while the lease lasts.

        This creates the resource if it does not exist, and cancels a cleanup that has not started yet. A lease without
        a session expires after `ttl` unless you `renew` it. For leases that are renewed automatically, use
        `Truck.session`.

        Example:
            lease = await truck.acquire("uploads/42", ttl="1h", cleanup="file:path=42.jpg")
            await resize("42.jpg")
            await truck.release(lease)

        Args:
            resource: The name of the resource, which you choose.
            holder: The holder's name. The default is the session's holder, or else `default_holder`.
            ttl: How long the lease lasts without a renewal: seconds, a string such as "1h30m", or a `timedelta`. It
                must be 0 with a session.
            session_id: The id of a session that keeps the lease alive.
            cleanup: What to delete after the resource's last lease has ended: one cleanup, or up to eight that run in
                order.
            grace: The delay between the end of the last lease and the cleanup. None leaves it to the resource or its
                namespace.
            labels: Key-value pairs to store with the lease.
            request_id: An idempotency key. Repeating the call with the same key and arguments returns the same lease.
            timeout: The timeout in seconds, retries included. None uses the client's default.
            renewed: Declare that you will renew the lease. The cluster then treats its expiry as a missing holder, and
                not as a timer that was meant to run out.
            existing: Fail unless the cluster tracks a resource of exactly this name, or remembers that it was kept. Use
                this for readers, whose lease under a misspelled name would protect nothing.
            unkeep: Undo earlier keeps of the cleanup's targets, so that they are cleaned after the last lease. "all"
                also undoes keeps that were made under other resource names.
            generation: Fail unless the resource is still in this `Lease.generation`, and no part of it can have been
                deleted. Use it with `existing` to get a resource back after an expiry.

        Returns:
            The new lease.

        Raises:
            ResourceBeingCleaned: The resource's cleanup has started. The error's `retry_after_s` says when to retry.
            ResourceNotFound: `existing` or `generation` was given, and there is no such resource.
            CleanupConflict: The resource already has a different cleanup.
            KeptByOthers: `unkeep` is True, but a target is also kept under another resource name.
            TargetInUse: Another resource owns the cleanup's target.
            TargetOverlaps: The cleanup's target contains the target of another resource, or is inside it.
            SessionEnded: The session has ended.
            SessionNotFound: The cluster does not know the session.
            HolderMismatch: The session belongs to another holder.
            QuotaExceeded: A limit of the namespace has been reached.
            NamespaceNotFound: The namespace does not exist.
            InvalidArgument: An argument is invalid.
            Unavailable: The cluster did not answer in time, and nothing was changed.
            OutcomeUnknown: The request was sent but not answered in time, so it may have been applied.
        """
        self._caller.connection.outage.raise_if_down(timeout)
        if not holder and not session_id:
            holder = await self._holder_for_acquire(timeout)
        item = _build_item(
            "",
            ttl,
            cleanup,
            grace,
            request_id=request_id,
            resource=resource,
            holder=holder,
            session_id=session_id,
            labels=labels,
            renewed=renewed,
            existing=existing,
            unkeep=unkeep,
            generation=generation,
        )
        answer = await self._calls.acquire(item, timeout)
        lease = self._held.remember(answer.message.lease, answer.first_sent_ns)
        self._record_cleanup_and_unkeep(lease, resource, cleanup, unkeep=bool(unkeep))
        return lease

    def _record_cleanup_and_unkeep(
        self, lease: Lease, resource: str, cleanup: CleanupArgument, *, unkeep: bool
    ) -> None:
        """After an acquire, update what the client remembers about making resources permanent.

        The lease's cleanup is stored, because the resource may be kept later, and the request to keep it must be sent
        again after a restore. If `unkeep` has made the resource temporary again, the client forgets that it was kept.
        """
        lease.described.cleanup = cleanup
        if unkeep:
            self.keeps.forget((self._caller.namespace, resource))

    @on_client_thread
    async def acquire_many(
        self, requests: Sequence[LeaseRequest], *, request_id: str = "", timeout: float | None = None
    ) -> list[Lease | GarbageTruckError]:
        """Acquire many leases in batches. Each lease succeeds or fails independently.

        Args:
            requests: The leases to acquire.
            request_id: An idempotency key that makes it safe to repeat the whole call with the same requests.
            timeout: The timeout for each batch of up to 1,000 leases, in seconds. None uses the client's default.

        Returns:
            For each request, in order, either the lease or the error that `acquire` would have raised.

        Raises:
            Unavailable: A batch was not applied. Earlier batches stay applied.
            OutcomeUnknown: A batch was not answered in time, and may have been applied.
        """
        self._caller.connection.outage.raise_if_down(timeout)
        results: list[Lease | GarbageTruckError] = []
        for start, items in split_into_batches(await self._fill_in_holders(requests, timeout)):
            batch_id = request_id
            if request_id and start:
                batch_id = f"{request_id}-{start}"
            answer = await self._calls.acquire_many(items, timeout, request_id=batch_id)
            for outcome in answer.message.results:
                if outcome.HasField("lease"):
                    results.append(self._held.remember(outcome.lease, answer.first_sent_ns))
                else:
                    results.append(choose_error_to_raise(error_from_status(outcome.error), unknown=answer.uncertain))
        for asked, result in zip(requests, results, strict=True):
            if isinstance(result, Lease):
                self._record_cleanup_and_unkeep(result, asked.resource, asked.cleanup, unkeep=bool(asked.unkeep))
        return results

    @on_client_thread
    async def check_acquires(
        self, requests: Sequence[LeaseRequest], *, timeout: float | None = None
    ) -> list[GarbageTruckError | None]:
        """Validate the arguments and permissions for `acquire_many`, without acquiring anything.

        The check does not detect conflicts with other resources, or exhausted quotas.

        Args:
            requests: The leases to check.
            timeout: The timeout for each batch of up to 1,000 leases, in seconds. None uses the client's default.

        Returns:
            For each request, in order, its error or None.
        """
        errors: list[GarbageTruckError | None] = [None] * len(requests)
        for start, items in split_into_batches(await self._fill_in_holders(requests, timeout)):
            answer = await self._caller.read(
                lambda stubs: stubs.lease.CheckAcquires, timeout, lease_pb2.CheckAcquiresRequest, items=items
            )
            for each in answer.message.errors:
                errors[start + each.index] = error_from_status(each.status)
        return errors

    @overload
    async def renew(self, leases: One, *, ttl: Duration = 0.0, timeout: float | None = None) -> float: ...
    @overload
    async def renew(
        self, leases: Many, *, ttl: Duration = 0.0, timeout: float | None = None
    ) -> list[float | GarbageTruckError]: ...
    @on_client_thread
    async def renew(
        self, leases: One | Many, *, ttl: Duration = 0.0, timeout: float | None = None
    ) -> float | list[float | GarbageTruckError]:
        """Renew one lease or several, which restarts their TTLs.

        Args:
            leases: A lease or its id, or a list or tuple of them.
            ttl: A new TTL. 0 keeps each lease's current TTL. A lease in a session always has the session's TTL.
            timeout: The timeout for each batch of up to 1,000 leases, in seconds. None uses the client's default.

        Returns:
            For one lease, the seconds until it expires, counted from when the request was sent. For several leases, a
            list with the seconds or the error for each lease, in order.

        Raises:
            LeaseEnded: A single lease was given, and it has ended.
            LeaseNotFound: A single lease was given, and the cluster does not know it.
        """
        ttl = to_seconds(ttl, "ttl")
        if isinstance(leases, One):
            return await self._renew_one(lease_id_of(leases), ttl, timeout)
        results: list[float | GarbageTruckError] = []
        for batch in batched(leases, BATCH_ITEMS_MAX):
            ids = [lease_id_of(lease) for lease in batch]
            with self._held.handling_unknown_renewal_outcome(ids.copy, ttl):
                answer = await self._calls.renew_many(ids, ttl, timeout)
            results += self._apply_batch_renewal(ids, answer, ttl)
        return results

    @on_client_thread
    async def renew_holder(
        self, holder: str, *, ttl: Duration = 0.0, timeout: float | None = None
    ) -> dict[str, float | GarbageTruckError]:
        """Renew all leases of a holder.

        Args:
            holder: The holder's name.
            ttl: A new TTL. 0 keeps each lease's current TTL.
            timeout: The timeout for each batch of up to 1,000 leases, in seconds. None uses the client's default.

        Returns:
            A dictionary from each lease's id to the seconds until it expires, or to the error of its renewal.
        """
        results: dict[str, float | GarbageTruckError] = {}
        page_token = ""
        is_first = True
        while page_token or is_first:
            with self._held.handling_unknown_renewal_outcome(
                lambda: [each.id for each in self._held.all_leases() if each.holder == holder], ttl
            ):
                answer = await self._calls.renew_many((), ttl, timeout, holder=holder, page_token=page_token)
            ids = answer.message.lease_ids
            results.update(zip(ids, self._apply_batch_renewal(ids, answer, ttl), strict=True))
            page_token = answer.message.next_page_token
            is_first = False
        return results

    @overload
    async def release(
        self,
        leases: One,
        *,
        keep_resource: bool = False,
        on_behalf: bool = False,
        reason: str = "",
        timeout: float | None = None,
    ) -> None: ...
    @overload
    async def release(
        self,
        leases: Many,
        *,
        keep_resource: bool = False,
        on_behalf: bool = False,
        reason: str = "",
        timeout: float | None = None,
    ) -> list[GarbageTruckError | None]: ...
    @on_client_thread
    async def release(
        self,
        leases: One | Many,
        *,
        keep_resource: bool = False,
        on_behalf: bool = False,
        reason: str = "",
        timeout: float | None = None,
    ) -> list[GarbageTruckError | None] | None:
        """Release one lease or several. Releasing a lease twice is not an error.

        When a resource's last lease is released, its grace starts, and then its cleanup runs.

        Args:
            leases: A lease or its id, or a list or tuple of them.
            keep_resource: Make the resource permanent, so that it is not cleaned. Its files are synced to the disk
                first. Other holders' leases are not affected.
            on_behalf: Set this if you are not the holder. The cleanup then waits until the lease would have expired.
            reason: Why you end another holder's lease, for the history.
            timeout: The timeout for each batch of up to 1,000 leases, in seconds. None uses the client's default,
                except for a keep of a lease in one of this client's sessions, which then waits like `Session.release`.

        Returns:
            For one lease, None. For several leases, a list with None or the error for each lease, in order.

        Raises:
            LeaseEnded: A single lease was given, and it had already expired.
            LeaseNotFound: A single lease was given, and the cluster does not know it.
            OSError: A file could not be synced. Its lease goes on, and so do the others of its batch.
        """
        if not on_behalf:
            self._held.refuse_shared((leases,) if isinstance(leases, One) else leases)
        waits = keep_resource and timeout is None and not on_behalf
        if waits and any(map(self._find_resuming_session, (leases,) if isinstance(leases, One) else leases)):
            return await self._keep_through_sessions(leases)
        if isinstance(leases, One) and (reason or on_behalf):  # Only the batch RPC takes a reason and an actor.
            (error,) = await self.release(
                (leases,), keep_resource=keep_resource, on_behalf=on_behalf, reason=reason, timeout=timeout
            )
            if error is not None:
                raise error
            return None
        incarnation = self._caller.connection.incarnation.number
        if isinstance(leases, One):
            lease_id = lease_id_of(leases)
            if keep_resource:
                await sync_leased_files(self._caller, (lease_id,))
            with self._held.marking_lost_on_error(lease_id):
                await self._calls.release(lease_id, timeout, keep_resource=keep_resource)
            self._held.note_release(lease_id, None)
            if keep_resource:
                self._remember_keep_for_restore(leases, incarnation)
            return None
        results: list[GarbageTruckError | None] = []
        for batch in batched(leases, BATCH_ITEMS_MAX):
            ids = [lease_id_of(lease) for lease in batch]
            if keep_resource:
                await sync_leased_files(self._caller, ids)
            answer = await self._calls.release_many(
                ids, timeout, keep_resource=keep_resource, on_behalf=on_behalf, reason=reason
            )
            refused = parse_batch_item_errors(answer)
            for position, lease_id in enumerate(ids):
                self._held.note_release(lease_id, refused.get(position), on_behalf=on_behalf)
                if keep_resource and position not in refused:
                    self._remember_keep_for_restore(batch[position], incarnation)
                results.append(refused.get(position))
        return results

    def _find_resuming_session(self, lease: One) -> ResumingSession | None:
        return next((each for each in self.resuming if each.holds(lease_id_of(lease))), None)

    async def _keep_through_sessions(self, leases: One | Many) -> list[GarbageTruckError | None] | None:
        """Keep the leases one by one. Those of sessions go first, because they wait through an outage."""
        if isinstance(leases, One):
            session = self._find_resuming_session(leases)
            assert session is not None
            await session.release(leases, keep_resource=True)
            return None
        results: list[GarbageTruckError | None] = [None] * len(leases)
        for position in sorted(range(len(leases)), key=lambda each: not self._find_resuming_session(leases[each])):
            try:
                await self.release(leases[position], keep_resource=True)
            except Refused as error:
                results[position] = error
        return results

    def _remember_keep_for_restore(self, lease_or_id: One, incarnation: int) -> None:
        """Remember that a lease's release kept its resource, so that the keep can be repeated after a restore."""
        lease_id = lease_id_of(lease_or_id)
        lease = self._held.get(lease_id)
        if lease is None and isinstance(lease_or_id, Lease):
            lease = lease_or_id
        if lease is None:
            name = f"\n{lease_id}"  # This placeholder cannot clash, because no resource name contains a line break.
            token = 0
            cleanup = None
        else:
            name = lease.resource
            token = lease.fencing_token
            cleanup = lease.described.cleanup
        self.keeps.remember((self._caller.namespace, name), Kept("", token, lease_id, cleanup), incarnation)

    async def release_holder(
        self, holder: str, *, on_behalf: bool = True, reason: str = "", timeout: float | None = None
    ) -> int:
        """Release all leases of a holder.

        Args:
            holder: The holder's name.
            on_behalf: Whether the cleanups wait until the leases would have expired. Pass False if you are the holder.
            reason: Why the leases are ended. If access control is enforced, this is required for another holder's
                leases.
            timeout: The timeout for each batch of leases, in seconds. None uses the client's default.

        Returns:
            The number of leases released. Leases that were released by an attempt whose response was lost are not
            counted.
        """
        released = 0
        left: int | None = None
        while True:
            answer = await self._caller.mutate(
                lambda stubs: stubs.lease.BatchRelease,
                timeout,
                lease_pb2.BatchReleaseRequest,
                holder=holder,
                on_behalf=on_behalf,
                reason=reason,
                actor=user_at_host() if on_behalf else "",
            )
            released += answer.message.released
            before = left
            left = answer.message.remaining
            # A batch that released nothing may still have ended the leases of expired sessions, which is progress.
            made_progress = answer.message.released or before is None or left < before
            if not left or not made_progress:
                return released

    async def get_lease(self, lease_id: str, *, stale: bool = False, timeout: float | None = None) -> Lease:
        """Read a lease, without renewing it. A lease can still be read for some time after it has ended.

        Args:
            lease_id: The lease's id.
            stale: Let the node answer from its own state, which needs no leader but may be out of date.
            timeout: The timeout in seconds, retries included. None uses the client's default.

        Raises:
            LeaseNotFound: There is no such lease, or it ended too long ago.
        """
        answer = await self._caller.read(
            lambda stubs: stubs.lease.GetLease,
            timeout,
            lease_pb2.GetLeaseRequest,
            consistency=to_read_consistency(stale=stale),
            lease_id=lease_id,
        )
        return self._held.build_lease(answer.message.lease, answer.sent_ns)

    def list_leases(
        self,
        *,
        resource: str = "",
        holder: str = "",
        session_id: str = "",
        labels: Mapping[str, str] = NOTHING,
        page_size: int = 0,
        stale: bool = False,
        timeout: float | None = None,
    ) -> Listing[Lease]:
        """List the active leases that match all the given filters.

        Args:
            resource: Only leases on the resource with this name.
            holder: Only leases of this holder.
            session_id: Only leases in this session.
            labels: Only leases that have all these labels.
            page_size: The maximum number of items on a page, up to 1,000. 0 means 100.
            stale: Let the node answer from its own state, which needs no leader but may be out of date.
            timeout: The timeout for each page, in seconds. None uses the client's default.
        """
        return self._caller.build_listing(
            lambda stubs: stubs.lease.ListLeases,
            timeout,
            lambda: self._caller.build_request(
                lease_pb2.ListLeasesRequest,
                consistency=to_read_consistency(stale=stale),
                resource=resource,
                holder=holder,
                session_id=session_id,
                labels=labels,
            ),
            lambda answer: tuple(self._held.build_lease(lease, answer.sent_ns) for lease in answer.message.leases),
            page_size,
        )

    def list_holders(
        self, *, holder: str = "", page_size: int = 0, stale: bool = False, timeout: float | None = None
    ) -> Listing[Holder]:
        """List the holders that have active leases.

        Args:
            holder: Only the holder with this name.
            page_size: The maximum number of items on a page, up to 1,000. 0 means 100.
            stale: Let the node answer from its own state, which needs no leader but may be out of date.
            timeout: The timeout for each page, in seconds. None uses the client's default.
        """
        return self._caller.build_listing(
            lambda stubs: stubs.lease.ListHolders,
            timeout,
            lambda: self._caller.build_request(
                lease_pb2.ListHoldersRequest, consistency=to_read_consistency(stale=stale), holder=holder
            ),
            lambda answer: records_from_messages(Holder, answer.message.holders),
            page_size,
        )

    # Only sessions call `attach`, `register_anew` and `note_release`.

    def attach(self, acquired: Reply[Acquired], deadline: Deadline, *, renewed: bool) -> Lease:
        """Build and track the `Lease` object for a lease that a session has acquired. For internal use."""
        return self._held.attach(acquired.message.lease, acquired.first_sent_ns, deadline, renewed=renewed)

    def register_anew(self, lease: Lease, message: lease_pb2.Lease) -> None:
        """Update `lease` with the cluster's record of the new lease that replaces it. For internal use."""
        self._held.register_anew(lease, message)

    def note_release(self, lease_id: str) -> None:
        """Record that a session has released a lease. For internal use."""
        self._held.note_release(lease_id, None)

    async def _fill_in_holders(self, requests: Sequence[LeaseRequest], timeout: float | None) -> Sequence[LeaseRequest]:
        """Return the requests, with the default holder set in those that have neither a holder nor a session."""
        if all(each.holder or each.session_id for each in requests):
            return requests
        holder = await self._holder_for_acquire(timeout)
        return [each if each.holder or each.session_id else replace(each, holder=holder) for each in requests]

    async def _holder_for_acquire(self, timeout: float | None) -> str:
        """Return the default holder name, or `user@host` if the client is not authenticated.

        An unauthenticated client still sends its acquire. The cluster refuses the call, but learns from it that the
        holder is still running (I12).
        """
        try:
            return await self.default_holder(timeout=timeout)
        except Unauthenticated:
            return default_holder_name()

    async def _renew_one(self, lease_id: str, ttl: Duration, timeout: float | None) -> float:
        with (
            self._held.marking_lost_on_error(lease_id),
            self._held.handling_unknown_renewal_outcome(lambda: [lease_id], ttl),
        ):
            # A renewal with a new TTL is never batched, because the order of such calls decides when the lease ends.
            options = (("ttl_ms", to_milliseconds(ttl, "ttl_ms")),)
            answer = await send(self._caller, RENEW, lease_id, timeout, options, alone=bool(ttl) or not lease_id)
        return self._held.note_renewal(lease_id, answer.sent_ns, answer.message.remaining_ms, changed=bool(ttl))

    def _apply_batch_renewal(
        self, ids: Sequence[str], answer: Reply[lease_pb2.BatchRenewResponse], ttl: Duration
    ) -> list[float | GarbageTruckError]:
        """Update the leases from a batch renewal, and return the seconds left or the error for each lease."""
        refused = parse_batch_item_errors(answer)
        results: list[float | GarbageTruckError] = []
        for position, (lease_id, remaining_ms) in enumerate(zip(ids, answer.message.remaining_ms, strict=True)):
            if (error := refused.get(position)) is None:
                results.append(self._held.note_renewal(lease_id, answer.sent_ns, remaining_ms, changed=bool(ttl)))
            else:
                self._held.mark_lost_if_ended(lease_id, error)
                results.append(error)
        unknown = (ids[position] for position, error in refused.items() if isinstance(error, OutcomeUnknown))
        self._held.shorten_deadlines_after_unknown_renewal(
            unknown, answer.first_sent_ns, to_milliseconds(ttl, "ttl_ms")
        )
        return results


def lease_id_of(lease: One) -> str:
    return lease if isinstance(lease, str) else lease.id


# -- Leases held by this process ---------------------------------------------------------------------------------------


def format_similar_name_warning(lease: Lease) -> str:
    """Return the warning for a lease that has a `similar_resource`.

    The names are escaped to ASCII, because two Unicode forms of a name can look the same.
    """
    return (
        f"the lease made a new resource {lease.resource!a} and does not protect {lease.similar_resource!a}; "
        "if you meant the existing resource, use its exact name"
    )


def format_kept_notice(lease: Lease) -> str:
    """Return the notice for the holder of a lease whose resource or target was kept."""
    return f"{lease.resource!a} or one of its targets was kept earlier, and will not be cleaned"


def format_contains_kept_warning(lease: Lease) -> str:
    """Return the warning for a lease whose target contains something that was kept."""
    return f"{lease.resource!a} will not be cleaned, because its target contains something that was kept"


@lru_cache
def _warn_once_about_grace(warning: str) -> None:
    grace_logger.warning("%s", warning)


class HeldLeases:
    """Tracks the `Lease` objects that this client acquired, by id, and updates them after renewals and releases.

    The references are weak, so a lease that the program drops is freed. Any thread may call `build_lease`, `remember`
    and `all_leases`. The other methods must run on the connection's event loop.
    """

    def __init__(self, boottime_ns: Callable[[], int]) -> None:
        self._boottime_ns = boottime_ns
        self._leases: WeakValueDictionary[str, Lease] = WeakValueDictionary()

    def build_lease(self, message: lease_pb2.Lease, sent_ns: int) -> Lease:
        """Build an untracked `Lease` from the response to a call that was sent at `sent_ns`."""
        deadline = Deadline(self._boottime_ns, sent_ns + message.remaining_ms * NS_PER_MS)
        return Lease(Described(message), deadline, Lost(deadline))

    def remember(self, message: lease_pb2.Lease, sent_ns: int) -> Lease:
        """Build and track the `Lease` that a call sent at `sent_ns` has just acquired."""
        return self._track(self.build_lease(message, sent_ns), message)

    def attach(self, message: lease_pb2.Lease, sent_ns: int, deadline: Deadline, *, renewed: bool) -> Lease:
        """Build and track a `Lease` that shares its session's deadline. If `renewed`, also extend that deadline."""
        if renewed:
            deadline.extend(sent_ns, message.remaining_ms)
        attached = Lease(Described(message), deadline, Lost(deadline, NO_HEARTBEAT))
        # A retried request returns the lease of its first attempt, which may have ended since.
        if message.state != lease_pb2.LEASE_STATE_ACTIVE:
            attached.lost.set(
                f"the lease ended before the response to its acquire arrived ({attached.record.end_reason})"
            )
        return self._track(attached, message)

    def _track(self, lease: Lease, message: lease_pb2.Lease) -> Lease:
        """Start tracking a newly acquired lease, and log any warnings that the cluster's response calls for."""
        if message.similar_resource:
            logger.warning("%s and existing=True", format_similar_name_warning(lease))
        if message.kept:
            logger.info("%s; to make it temporary again, acquire it with unkeep=True", format_kept_notice(lease))
        if message.contains_kept:
            logger.warning(
                "%s; to make all of it temporary, acquire it with unkeep=True", format_contains_kept_warning(lease)
            )
        if message.grace_warning:
            _warn_once_about_grace(message.grace_warning)
        self._leases[lease.id] = lease
        return lease

    def register_anew(self, lease: Lease, message: lease_pb2.Lease) -> None:
        """Update a lease that was lost in a restore or an expiry with the id and record of its replacement.

        The lease's deadline does not change.
        """
        self._leases.pop(lease.id, None)
        lease.described.record = record_from_message(LeaseSummary, message)
        self._leases[lease.id] = lease

    def note_renewal(self, lease_id: str, sent_ns: int, remaining_ms: int, *, changed: bool) -> float:
        """Record a renewal that was sent at `sent_ns`, and return the seconds left.

        `changed` means that the renewal set a new TTL, so the deadline may move earlier.
        """
        lease = self._leases.get(lease_id)
        if lease is not None and changed:
            lease.deadline.move(sent_ns, remaining_ms)
        elif lease is not None:
            lease.deadline.extend(sent_ns, remaining_ms)
        until_ns = sent_ns + remaining_ms * NS_PER_MS
        return max(0, until_ns - self._boottime_ns()) / NS_PER_S

    @contextmanager
    def handling_unknown_renewal_outcome(self, lease_ids: Callable[[], Iterable[str]], ttl: Duration) -> Iterator[None]:
        """Return a context manager for a renewal call that handles an unknown outcome of that call.

        The renewal may then have set a shorter `ttl`, so the local deadlines of these leases are shortened to be safe.
        """
        sent_ns = self._boottime_ns()
        ttl_ms = to_milliseconds(ttl, "ttl_ms")
        try:
            yield
        except OutcomeUnknown, asyncio.CancelledError:
            self.shorten_deadlines_after_unknown_renewal(lease_ids(), sent_ns, ttl_ms)
            raise

    def shorten_deadlines_after_unknown_renewal(self, lease_ids: Iterable[str], sent_ns: int, ttl_ms: int) -> None:
        """Shorten the leases' local deadlines after a renewal that may or may not have been applied.

        If it was applied, it has changed the TTL to `ttl_ms`, so the leases may expire sooner than before.
        """
        if not ttl_ms:
            return
        for lease_id in lease_ids:
            lease = self._leases.get(lease_id)
            if lease is not None and not lease.session_id:  # A session's TTL cannot change.
                lease.deadline.cap_after_unknown_renewal(sent_ns, ttl_ms)

    @contextmanager
    def marking_lost_on_error(self, lease_id: str) -> Iterator[None]:
        """Wrap a call, and mark the lease as lost if the call's error shows that the lease has ended."""
        try:
            yield
        except GarbageTruckError as error:
            self.mark_lost_if_ended(lease_id, error)
            raise

    def get(self, lease_id: str) -> Lease | None:
        return self._leases.get(lease_id)

    def refuse_shared(self, leases: Iterable[One]) -> None:
        """Raise `InvalidArgument` if one of the leases also protects the files of other blocks."""
        for each in leases:
            if (lease := self.get(lease_id_of(each))) is not None and lease.described.is_shared:
                problem = "is the lease of a scratch folder, which other blocks share"
                raise invalid("leases", f"{problem}; leave the block instead, or call `keep_as`")

    def all_leases(self) -> list[Lease]:
        """Return the tracked leases that the program still refers to."""
        return [lease for each in self._leases.valuerefs() if (lease := each())]

    def mark_lost_if_ended(self, lease_id: str, error: GarbageTruckError) -> None:
        """Mark the lease as lost if the error shows that the lease has ended."""
        lease = self._leases.get(lease_id)
        if lease is not None and isinstance(error, LeaseEnded | LeaseNotFound):
            lease.lost.set(error.message)

    def note_release(self, lease_id: str, error: GarbageTruckError | None, *, on_behalf: bool = False) -> None:
        """Update the tracked `Lease` with the result of its release.

        With `on_behalf`, somebody other than the holder ended the lease, so the lease is marked as lost.
        """
        lease = self._leases.get(lease_id)
        if lease is None:
            return
        if error is not None:
            self.mark_lost_if_ended(lease_id, error)
        elif on_behalf:
            lease.described.record = replace(lease.record, state=LeaseState.RELEASED)
            lease.lost.set("it was released on behalf of its holder")
        else:
            lease.lost.give_back()


# -- Requests ----------------------------------------------------------------------------------------------------------

BATCH_ITEMS_MAX = 1_000
"""The maximum number of items that the API accepts in one batch."""
BATCH_BYTES_MAX = 2 * 1024 * 1024
"""The maximum size of a batch with several items. A node accepts 4 MiB, which 1,000 large items would exceed."""


class LeaseCalls(Service):
    """Builds and sends the lease mutations of one namespace. Each raises the same errors as its method in `Leases`."""

    async def acquire(self, item: lease_pb2.AcquireItem, timeout: float | None) -> Reply[Acquired]:
        if not item.request_id:
            item.request_id = self._caller.world.new_request_id()
        return await send(self._caller, ACQUIRE, item, timeout)

    async def acquire_many(
        self, items: Sequence[lease_pb2.AcquireItem], timeout: float | None, *, request_id: str = ""
    ) -> Reply[lease_pb2.BatchAcquireResponse]:
        """Acquire one batch of leases, as produced by `split_into_batches`."""
        answer = await self._caller.mutate(
            lambda stubs: stubs.lease.BatchAcquire,
            timeout,
            lease_pb2.BatchAcquireRequest,
            request_id=request_id,
            items=items,
        )
        for item, result in zip(items, answer.message.results, strict=False):
            # The node omits the labels from a response that would otherwise be too large.
            if item.labels and result.HasField("lease") and not result.lease.labels:
                result.lease.labels.update(item.labels)
        return answer

    async def renew_many(
        self, ids: Sequence[str], ttl: Duration, timeout: float | None, *, holder: str = "", page_token: str = ""
    ) -> Reply[lease_pb2.BatchRenewResponse]:
        """Renew a batch of leases, or one page of a holder's leases. A `ttl` of 0 keeps each lease's current TTL."""
        return await self._caller.mutate(
            lambda stubs: stubs.lease.BatchRenew,
            timeout,
            lease_pb2.BatchRenewRequest,
            lease_ids=ids,
            holder=holder,
            page_token=page_token,
            ttl_ms=to_milliseconds(ttl, "ttl_ms"),
        )

    async def release(
        self,
        lease_id: str,
        timeout: float | None,
        *,
        keep_resource: bool,
        moved_away: bool = False,
        kept_as: bool = False,
        lease_stays: bool = False,
        ticket_to_end: str = "",
    ) -> None:
        options: Options = ()
        if ticket_to_end:
            options += (("ticket_to_end", ticket_to_end),)
        if keep_resource:
            options += (("keep_resource", True), ("lease_stays", lease_stays))
        if moved_away:
            options += (("moved_away", True), ("kept_as", kept_as))
        await send(self._caller, RELEASE, lease_id, timeout, options, alone=bool(ticket_to_end) or not lease_id)

    async def release_many(
        self,
        ids: Sequence[str],
        timeout: float | None,
        *,
        keep_resource: bool = False,
        on_behalf: bool = False,
        reason: str = "",
        is_own: bool = False,
        lease_stays: bool = False,
    ) -> Reply[lease_pb2.BatchReleaseResponse]:
        """Release a batch of leases.

        A release `on_behalf` of the holder is recorded as an operator's action, unless `is_own` is set.
        """
        return await self._caller.mutate(
            lambda stubs: stubs.lease.BatchRelease,
            timeout,
            lease_pb2.BatchReleaseRequest,
            lease_ids=ids,
            keep_resource=keep_resource,
            lease_stays=lease_stays,
            on_behalf=on_behalf,
            reason=reason,
            actor=user_at_host() if on_behalf and not is_own else "",
        )

    async def release_by_request_ids(
        self, session_id: str, request_ids: Sequence[str], timeout: float | None
    ) -> Reply[lease_pb2.BatchReleaseResponse]:
        """Release, on behalf of their holder, any leases that the acquires with these request ids have created."""
        return await self._caller.mutate(
            lambda stubs: stubs.lease.BatchRelease,
            timeout,
            lease_pb2.BatchReleaseRequest,
            session_id=session_id,
            acquire_request_ids=request_ids,
            on_behalf=True,
        )


def split_into_batches(requests: Sequence[LeaseRequest]) -> Iterator[tuple[int, list[lease_pb2.AcquireItem]]]:
    """Split the requests into batches, and yield each batch with the position of its first item.

    The same requests always give the same batches.
    """
    batch: list[lease_pb2.AcquireItem] = []
    start = 0
    size_bytes = 0
    for position, request in enumerate(requests):
        item = build_acquire_item(request, f"items[{position}]")
        item_bytes = item.ByteSize()
        if batch and (len(batch) == BATCH_ITEMS_MAX or size_bytes + item_bytes > BATCH_BYTES_MAX):
            yield start, batch
            batch = []
            start = position
            size_bytes = 0
        batch.append(item)
        size_bytes += item_bytes
    if batch:
        yield start, batch


def build_acquire_item(asked: LeaseRequest, at: str = "") -> lease_pb2.AcquireItem:
    """Convert a `LeaseRequest` to the API's message. `at` is its path in the request, for error messages."""
    item = _build_item(
        at,
        asked.ttl,
        asked.cleanup,
        asked.grace,
        request_id=asked.request_id,
        resource=asked.resource,
        holder=asked.holder,
        session_id=asked.session_id,
        labels=asked.labels,
        unkeep=asked.unkeep,
        generation=asked.generation,
        lost_generation=asked.lost_generation,
        ticket=asked.ticket,
    )
    if asked.renewed:
        item.renewed = True
    if asked.existing:
        item.existing = True
    if asked.drawn:
        item.drawn = True
    if asked.keeps_on_success:
        item.keeps_on_success = True
    if asked.reads:
        item.reads = asked.reads
    if asked.root is not None:
        item.root.path, item.root.id, item.root.machine = asked.root
    return item


def _build_item(
    at: str, ttl: Duration, cleanup: CleanupArgument, grace: Duration | None, **fields: Any
) -> lease_pb2.AcquireItem:
    """Build an `AcquireItem`.

    Only non-empty fields are assigned, which takes half the time of passing all fields to the constructor.
    """
    item = lease_pb2.AcquireItem()
    cleanups = parse_cleanup_argument(cleanup)
    for each in cleanups:
        write_cleanup_to_message(each, item.cleanup if len(cleanups) == 1 else item.cleanups.add())
    if grace is not None:
        item.grace_ms = to_milliseconds(grace, "grace_ms")
    item.ttl_ms = to_milliseconds(ttl, "ttl_ms")
    if (unkeep := fields["unkeep"]) and isinstance(unkeep, str):
        if unkeep != "all":
            field_path = f"{at}.unkeep" if at else "unkeep"
            raise invalid(field_path, 'must be True, False or "all"')
        fields |= {"unkeep": True, "unkeep_all": True}
    for name, value in fields.items():
        if value:
            try:
                setattr(item, name, value)
            except AttributeError, TypeError, ValueError:
                # A map field cannot be assigned. For an invalid value, `build_message` raises a clear error.
                item.MergeFrom(build_message(at, lease_pb2.AcquireItem, **{name: value}))
    return item
