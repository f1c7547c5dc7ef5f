"""The calls of LeaseService: acquire, renew, release and read leases.

`Leases` is the public interface. `LeaseCalls` builds the mutations, for sessions too. `HeldLeases` updates the `Lease`
objects that were acquired here from the answer to each mutation, never from a read. Long lists are cut into batches.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import lru_cache
from typing import Any, Literal, overload
from weakref import WeakValueDictionary

from garbagetruck.base.batching import batched
from garbagetruck.base.roots import TICKET_PREFIX
from garbagetruck.base.tickets import resembles_ticket, ticket_as_name_warning
from garbagetruck.base.units import NS_PER_MS, NS_PER_S
from garbagetruck.client.calls.keeps import Keeps, Kept
from garbagetruck.client.connection import Reply, final_error, item_errors
from garbagetruck.client.connection.caller import (
    Caller,
    Listing,
    Service,
    build_message,
    consistency,
    hiding,
    on_client_thread,
    seconds,
)
from garbagetruck.client.connection.coalescing import ACQUIRE, ITEM_FIELDS_LEVEL, RELEASE, RENEW, Acquired, send
from garbagetruck.client.connection.failures import error_of_status
from garbagetruck.client.connection.tracebacks import ShortTracebacks
from garbagetruck.client.errors import (
    GarbageTruckError,
    LeaseEnded,
    LeaseNotFound,
    OutcomeUnknown,
    Unauthenticated,
    invalid,
)
from garbagetruck.client.lease import NO_HEARTBEAT, Deadline, Described, HeldLease, Lease, Lost
from garbagetruck.client.logs import logger_of
from garbagetruck.client.records import (
    NOTHING,
    CleanupArgument,
    Duration,
    Holder,
    LeaseRequest,
    LeaseState,
    LeaseSummary,
)
from garbagetruck.client.records.translate import cleanups_of, milliseconds, record_of, records_of, write_cleanup
from garbagetruck.client.world import own_holder, user_at_host
from garbagetruck.v1 import lease_pb2

One = str | HeldLease
Many = list[str] | list[Lease] | list[One] | tuple[One, ...]
"""Several leases, by themselves or by id. (A `Sequence` would let a single string pass for many.)"""


logger = logger_of("leases")
grace_logger = logger_of("grace")


@hiding("attach", "register_anew", "note_release")
class Leases(ShortTracebacks):
    """The leases of one namespace."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._calls = LeaseCalls(caller)
        self._held = HeldLeases(caller.world.boottime_ns)
        self.keeps = Keeps(caller)
        caller.connection.observer.client_made(self._held)

    async def default_holder(self, *, timeout: float | None = None) -> str:
        """The holder of calls that name none: `user@host`, or under a grant a name that it allows."""
        return await self._caller.default_holder(timeout)

    async def acquire(  # noqa: PLR0913  # one keyword for each field of the request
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
        """Take a lease, for `ttl` seconds from now or for as long as a session lives.

        This creates the resource, or adopts an orphan whose cleanup has not begun. You must `renew` a lease without a
        session yourself. `renewed` announces that you will, so the cluster can distinguish a holder that is cut off
        from a timer. `grace`: seconds between the last lease and the cleanup; None uses the namespace's. `existing`:
        for readers; raise `ResourceNotFound` unless the cluster tracks a resource of exactly this name.
        `cleanup`: one, or a list of up to eight that run in order. `holder`: else the session's, or `default_holder`.
        `unkeep`: take back the keeps of the cleanup's targets, so that they are cleaned after the last lease. If
        another name keeps one, too, that raises `KeptByOthers`; `unkeep="all"` ends the keeps of all names.
        `generation`: only if the resource is still in this `Lease.generation`, and untouched. Use it with `existing` to
        take a resource back after an expiry, and compare the answer's: a node of version 0.2 ignores it.

        Raises `ResourceBeingCleaned` (with `retry_after_s`), `CleanupConflict`, `TargetInUse`, `TargetOverlaps`,
        `SessionEnded`, `SessionNotFound`, `HolderMismatch`, `QuotaExceeded`, `InvalidArgument`, `NamespaceNotFound`;
        `Unavailable`, `OutcomeUnknown`.
        """
        self._caller.connection.outage.admit(timeout)
        if not holder and not session_id:
            holder = await self._acquiring_holder(timeout)
        item = _item(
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
        self._note_acquire(lease, resource, cleanup, unkeep=bool(unkeep))
        return lease

    def _note_acquire(self, lease: Lease, resource: str, cleanup: CleanupArgument, *, unkeep: bool) -> None:
        lease.described.cleanup = cleanup
        if unkeep:
            self.keeps.forget((self._caller.namespace, resource))

    @on_client_thread
    async def acquire_many(
        self, requests: Sequence[LeaseRequest], *, request_id: str = "", timeout: float | None = None
    ) -> list[Lease | GarbageTruckError]:
        """Take many leases; each succeeds or fails by itself. The answers are in the order of the requests.

        `request_id`: makes a repetition of the whole call, with the same requests, harmless; drawn when empty.
        """
        self._caller.connection.outage.admit(timeout)
        results: list[Lease | GarbageTruckError] = []
        for start, items in batches(await self._with_holders(requests, timeout)):
            answer = await self._calls.acquire_many(
                items,
                timeout,
                request_id=f"{request_id}-{start}" if request_id and start else request_id,
            )
            results += (
                self._held.remember(result.lease, answer.first_sent_ns)
                if result.HasField("lease")
                else final_error(error_of_status(result.error), unknown=answer.uncertain)
                for result in answer.message.results
            )
        for asked, result in zip(requests, results, strict=True):
            if isinstance(result, Lease):
                self._note_acquire(result, asked.resource, asked.cleanup, unkeep=bool(asked.unkeep))
        return results

    @on_client_thread
    async def check_acquires(
        self, requests: Sequence[LeaseRequest], *, timeout: float | None = None
    ) -> list[GarbageTruckError | None]:
        """Check the arguments and rights for `acquire_many`, and acquire nothing. Returns each error, or None.

        Conflicts with other resources and full quotas are not found. A node older than 0.3 raises `FeatureNotBuilt`.
        """
        errors: list[GarbageTruckError | None] = [None] * len(requests)
        for start, items in batches(await self._with_holders(requests, timeout)):
            answer = await self._caller.read(
                lambda stubs: stubs.lease.CheckAcquires, timeout, lease_pb2.CheckAcquiresRequest, items=items
            )
            for each in answer.message.errors:
                errors[start + each.index] = error_of_status(each.status)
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
        """Renew one lease or many. `ttl`: a new TTL in seconds; 0 keeps each lease's own.

        For one lease, returns the seconds left, counted from sending, or raises `LeaseEnded` or `LeaseNotFound`. For
        many, returns the seconds or the exception for each, in order.
        """
        ttl = seconds(ttl, "ttl")
        if isinstance(leases, One):
            return await self._renew_one(lease_id_of(leases), ttl, timeout)
        results: list[float | GarbageTruckError] = []
        for batch in batched(leases, BATCH_ITEMS_MAX):
            ids = [lease_id_of(lease) for lease in batch]
            with self._held.renewing(ids.copy, ttl):
                answer = await self._calls.renew_many(ids, ttl, timeout)
            results += self._note_renewals(ids, answer, ttl)
        return results

    @on_client_thread
    async def renew_holder(
        self, holder: str, *, ttl: Duration = 0.0, timeout: float | None = None
    ) -> dict[str, float | GarbageTruckError]:
        """Renew every lease of a holder. Returns the seconds left, or the exception, by lease id.

        `timeout` is for each batch of a thousand.
        """
        results: dict[str, float | GarbageTruckError] = {}
        page_token = ""
        is_first = True
        while page_token or is_first:
            with self._held.renewing(lambda: [each.id for each in self._held.all() if each.holder == holder], ttl):
                answer = await self._calls.renew_many((), ttl, timeout, holder=holder, page_token=page_token)
            ids = answer.message.lease_ids
            results.update(zip(ids, self._note_renewals(ids, answer, ttl), strict=True))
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
        """Release one lease or many. A second release is not an error.

        `keep_resource`: the resource became permanent and is never cleaned; other holders keep their leases.
        `on_behalf`: you are not the holder, so the cleanup waits for what was left of the lease. `reason` says why.

        For one lease, raises `LeaseNotFound`, or `LeaseEnded` if it had expired. For many, returns None or the
        exception for each, in order.
        """
        if isinstance(leases, One) and (reason or on_behalf):  # only the batch has a reason and an actor
            (error,) = await self.release(
                (leases,), keep_resource=keep_resource, on_behalf=on_behalf, reason=reason, timeout=timeout
            )
            if error is not None:
                raise error
            return None
        incarnation = self._caller.connection.incarnation.number
        if isinstance(leases, One):
            lease_id = lease_id_of(leases)
            with self._held.noting_loss(lease_id):
                await self._calls.release(lease_id, timeout, keep_resource=keep_resource)
            self._held.note_release(lease_id, None)
            if keep_resource:
                self._note_keep(leases, incarnation)
            return None
        results: list[GarbageTruckError | None] = []
        for batch in batched(leases, BATCH_ITEMS_MAX):
            ids = [lease_id_of(lease) for lease in batch]
            answer = await self._calls.release_many(
                ids, timeout, keep_resource=keep_resource, on_behalf=on_behalf, reason=reason
            )
            refused = item_errors(answer)
            for position, lease_id in enumerate(ids):
                self._held.note_release(lease_id, refused.get(position), on_behalf=on_behalf)
                if keep_resource and position not in refused:
                    self._note_keep(batch[position], incarnation)
                results.append(refused.get(position))
        return results

    def _note_keep(self, named: One, incarnation: int) -> None:
        lease_id = lease_id_of(named)
        if (lease := self._held.get(lease_id)) is None and isinstance(named, Lease):
            lease = named
        name = f"\n{lease_id}" if lease is None else lease.resource  # no name has a line break
        token, cleanup = (0, None) if lease is None else (lease.fencing_token, lease.described.cleanup)
        self.keeps.note((self._caller.namespace, name), Kept("", token, lease_id, cleanup), incarnation)

    async def release_holder(
        self, holder: str, *, on_behalf: bool = True, reason: str = "", timeout: float | None = None
    ) -> int:
        """Release every lease of a holder; returns how many. `timeout` is for each batch of a thousand.

        The cleanups wait for what was left of the leases. The holder itself says `on_behalf=False`. Where access is
        enforced, ending another holder's leases needs a `reason`. The count leaves out attempts whose answer was lost.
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
            # A batch may have ended only leases whose session was over, which do not count as released.
            if not left or (not answer.message.released and before is not None and left >= before):
                return released

    async def get_lease(self, lease_id: str, *, stale: bool = False, timeout: float | None = None) -> Lease:
        """Read one lease, also for some time after it ended; raises `LeaseNotFound`. Prolongs nothing."""
        answer = await self._caller.read(
            lambda stubs: stubs.lease.GetLease,
            timeout,
            lease_pb2.GetLeaseRequest,
            consistency=consistency(stale=stale),
            lease_id=lease_id,
        )
        return self._held.read(answer.message.lease, answer.sent_ns)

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
        """List the active leases that match every filter given. `timeout` is for each page."""
        return self._caller.listing(
            lambda stubs: stubs.lease.ListLeases,
            timeout,
            lambda: self._caller.request(
                lease_pb2.ListLeasesRequest,
                consistency=consistency(stale=stale),
                resource=resource,
                holder=holder,
                session_id=session_id,
                labels=labels,
            ),
            lambda answer: tuple(self._held.read(lease, answer.sent_ns) for lease in answer.message.leases),
            page_size,
        )

    def list_holders(
        self, *, holder: str = "", page_size: int = 0, stale: bool = False, timeout: float | None = None
    ) -> Listing[Holder]:
        """List the holders that have active leases. `timeout` is for each page."""
        return self._caller.listing(
            lambda stubs: stubs.lease.ListHolders,
            timeout,
            lambda: self._caller.request(
                lease_pb2.ListHoldersRequest, consistency=consistency(stale=stale), holder=holder
            ),
            lambda answer: records_of(Holder, answer.message.holders),
            page_size,
        )

    # The next three methods are for sessions.

    def attach(self, acquired: Reply[Acquired], deadline: Deadline, *, renewed: bool) -> Lease:
        """See `HeldLeases.attach`."""
        return self._held.attach(acquired.message.lease, acquired.first_sent_ns, deadline, renewed=renewed)

    def register_anew(self, lease: Lease, message: lease_pb2.Lease) -> None:
        """See `HeldLeases.register_anew`."""
        self._held.register_anew(lease, message)

    def note_release(self, lease_id: str) -> None:
        """Record that a lease was released."""
        self._held.note_release(lease_id, None)

    async def _with_holders(self, requests: Sequence[LeaseRequest], timeout: float | None) -> Sequence[LeaseRequest]:
        if all(each.holder or each.session_id for each in requests):
            return requests
        holder = await self._acquiring_holder(timeout)
        return [each if each.holder or each.session_id else replace(each, holder=holder) for each in requests]

    async def _acquiring_holder(self, timeout: float | None) -> str:
        """A caller without a grant still sends its acquire, because the refusal is a sign of life (I12)."""
        try:
            return await self.default_holder(timeout=timeout)
        except Unauthenticated:
            return own_holder()

    async def _renew_one(self, lease_id: str, ttl: Duration, timeout: float | None) -> float:
        with self._held.noting_loss(lease_id), self._held.renewing(lambda: [lease_id], ttl):
            # A new TTL goes alone: the order of such calls decides when the lease ends.
            options = (("ttl_ms", milliseconds(ttl, "ttl_ms")),)
            answer = await send(self._caller, RENEW, lease_id, timeout, options, alone=bool(ttl) or not lease_id)
        return self._held.note_renewal(lease_id, answer.sent_ns, answer.message.remaining_ms, changed=bool(ttl))

    def _note_renewals(
        self, ids: Sequence[str], answer: Reply[lease_pb2.BatchRenewResponse], ttl: Duration
    ) -> list[float | GarbageTruckError]:
        """What is left of each, or why it was refused."""
        refused = item_errors(answer)
        results: list[float | GarbageTruckError] = []
        for position, (lease_id, remaining_ms) in enumerate(zip(ids, answer.message.remaining_ms, strict=True)):
            if (error := refused.get(position)) is None:
                results.append(self._held.note_renewal(lease_id, answer.sent_ns, remaining_ms, changed=bool(ttl)))
            else:
                self._held.note_loss(lease_id, error)
                results.append(error)
        unknown = (ids[position] for position, error in refused.items() if isinstance(error, OutcomeUnknown))
        self._held.doubt(unknown, answer.first_sent_ns, milliseconds(ttl, "ttl_ms"))
        return results


def lease_id_of(lease: One) -> str:
    return lease if isinstance(lease, str) else lease.id


# -- Leases held by this process ---------------------------------------------------------------------------------------


def similar_name_warning(lease: Lease) -> str:
    """The warning for a lease with a `similar_resource`. Names are escaped, since two Unicode forms look alike."""
    return (
        f"the lease made a new resource {lease.resource!a} and does not protect {lease.similar_resource!a}; "
        "if you meant that one, use its exact name"
    )


def kept_note(lease: Lease) -> str:
    """What to tell the holder of a lease that is `kept`."""
    return f"{lease.resource!a} or one of its targets was kept, and what was kept will not be cleaned"


def contains_kept_warning(lease: Lease) -> str:
    """The warning for a lease with `contains_kept`."""
    return f"{lease.resource!a} will not be cleaned, because its target contains something that was kept"


@lru_cache
def _warn_once(of_grace: str) -> None:
    grace_logger.warning("%s", of_grace)


class HeldLeases:
    """The leases acquired here, by id. References are weak, so a lease that the program drops costs nothing.

    Any thread may call `read`, `remember` and `all`. The rest belongs to the loop of the connection.
    """

    def __init__(self, boottime_ns: Callable[[], int]) -> None:
        self._boottime_ns = boottime_ns
        self._leases: WeakValueDictionary[str, Lease] = WeakValueDictionary()

    def read(self, message: lease_pb2.Lease, sent_ns: int) -> Lease:
        """A lease as the answer to a call sent at `sent_ns` describes it."""
        deadline = Deadline(self._boottime_ns, sent_ns + message.remaining_ms * NS_PER_MS)
        return Lease(Described(message), deadline, Lost(deadline))

    def remember(self, message: lease_pb2.Lease, sent_ns: int) -> Lease:
        """A lease that was just acquired by a call sent at `sent_ns`."""
        return self._add(self.read(message, sent_ns), message)

    def attach(self, message: lease_pb2.Lease, sent_ns: int, deadline: Deadline, *, renewed: bool) -> Lease:
        """Track a new lease that shares its session's deadline. `renewed`: the acquire extends that deadline."""
        if renewed:
            deadline.extend(sent_ns, message.remaining_ms)
        attached = Lease(Described(message), deadline, Lost(deadline, NO_HEARTBEAT))
        if message.state != lease_pb2.LEASE_STATE_ACTIVE:  # the first answer to a request that was repeated
            attached.lost.set(f"it ended before the answer arrived ({attached.record.end_reason})")
        return self._add(attached, message)

    def _add(self, lease: Lease, message: lease_pb2.Lease) -> Lease:
        if TICKET_PREFIX in message.resource and resembles_ticket(message.resource):
            logger.warning("%s", ticket_as_name_warning("write `with garbagetruck.use(ticket)`"))
        if message.similar_resource:
            logger.warning("%s and existing=True", similar_name_warning(lease))
        if message.kept:
            logger.info("%s; to erase it, acquire it with unkeep=True", kept_note(lease))
        if message.contains_kept:
            logger.warning("%s; to erase all of it, acquire it with unkeep=True", contains_kept_warning(lease))
        if message.grace_warning:
            _warn_once(message.grace_warning)
        self._leases[lease.id] = lease
        return lease

    def register_anew(self, lease: Lease, message: lease_pb2.Lease) -> None:
        """Give a lease that a restore or an expiry took the record of its replacement. Its deadline stays."""
        self._leases.pop(lease.id, None)
        lease.described.record = record_of(LeaseSummary, message)
        self._leases[lease.id] = lease

    def note_renewal(self, lease_id: str, sent_ns: int, remaining_ms: int, *, changed: bool) -> float:
        """Record a renewal sent at `sent_ns`, and return the seconds left. `changed`: the TTL may be shorter now."""
        lease = self._leases.get(lease_id)
        if lease is not None and changed:
            lease.deadline.move(sent_ns, remaining_ms)
        elif lease is not None:
            lease.deadline.extend(sent_ns, remaining_ms)
        until_ns = sent_ns + remaining_ms * NS_PER_MS
        return max(0, until_ns - self._boottime_ns()) / NS_PER_S

    @contextmanager
    def renewing(self, lease_ids: Callable[[], Iterable[str]], ttl: Duration) -> Iterator[None]:
        """Wrap a renewal. If its outcome is unknown, it may have shortened the TTL of these leases."""
        sent_ns = self._boottime_ns()
        ttl_ms = milliseconds(ttl, "ttl_ms")
        try:
            yield
        except (OutcomeUnknown, asyncio.CancelledError):
            self.doubt(lease_ids(), sent_ns, ttl_ms)
            raise

    def doubt(self, lease_ids: Iterable[str], sent_ns: int, ttl_ms: int) -> None:
        """Record a renewal whose outcome is unknown."""
        for lease_id in lease_ids if ttl_ms else ():
            lease = self._leases.get(lease_id)
            if lease is not None and not lease.session_id:  # the TTL of a session cannot change
                lease.deadline.doubt(sent_ns, ttl_ms)

    @contextmanager
    def noting_loss(self, lease_id: str) -> Iterator[None]:
        try:
            yield
        except GarbageTruckError as error:
            self.note_loss(lease_id, error)
            raise

    def get(self, lease_id: str) -> Lease | None:
        return self._leases.get(lease_id)

    def all(self) -> list[Lease]:
        """Those that the program still refers to."""
        return [lease for each in self._leases.valuerefs() if (lease := each())]

    def note_loss(self, lease_id: str, error: GarbageTruckError) -> None:
        """Mark the lease lost if the refusal says that it has ended."""
        lease = self._leases.get(lease_id)
        if lease is not None and isinstance(error, LeaseEnded | LeaseNotFound):
            lease.lost.set(error.message)

    def note_release(self, lease_id: str, error: GarbageTruckError | None, *, on_behalf: bool = False) -> None:
        """Record a release, or its refusal. A release `on_behalf` is a loss for the code that holds the lease."""
        lease = self._leases.get(lease_id)
        if lease is None:
            return
        if error is not None:
            self.note_loss(lease_id, error)
        elif on_behalf:
            lease.described.record = replace(lease.record, state=LeaseState.RELEASED)
            lease.lost.set("it was released on behalf of its holder")
        else:
            lease.lost.give_back()


# -- Requests ----------------------------------------------------------------------------------------------------------

BATCH_ITEMS_MAX = 1_000
"""How many items the API takes in one batch."""
BATCH_BYTES_MAX = 2 * 1024 * 1024
"""The most bytes in a batch of several items. A node accepts 4 MiB, which a thousand large items would exceed."""


class LeaseCalls(Service):
    """The lease mutations of one namespace. Each raises the same errors as its public method."""

    async def acquire(self, item: lease_pb2.AcquireItem, timeout: float | None) -> Reply[Acquired]:
        if field := _newer_field(item):
            timeout = await self._caller.require_level(ITEM_FIELDS_LEVEL, field, timeout)
        if not item.request_id:
            item.request_id = self._caller.world.new_request_id()
        return await send(self._caller, ACQUIRE, item, timeout)

    async def acquire_many(
        self, items: Sequence[lease_pb2.AcquireItem], timeout: float | None, *, request_id: str = ""
    ) -> Reply[lease_pb2.BatchAcquireResponse]:
        """Acquire one batch made by `batches`."""
        if field := max(_newer_field(each) or (each.request_id and "an item's request_id") for each in items):
            timeout = await self._caller.require_level(ITEM_FIELDS_LEVEL, field, timeout)
        answer = await self._caller.mutate(
            lambda stubs: stubs.lease.BatchAcquire,
            timeout,
            lease_pb2.BatchAcquireRequest,
            request_id=request_id,
            items=items,
        )
        for item, result in zip(items, answer.message.results, strict=False):
            if item.labels and result.HasField("lease") and not result.lease.labels:  # a large answer leaves them out
                result.lease.labels.update(item.labels)
        return answer

    async def renew_many(
        self, ids: Sequence[str], ttl: Duration, timeout: float | None, *, holder: str = "", page_token: str = ""
    ) -> Reply[lease_pb2.BatchRenewResponse]:
        """Renew a batch, or one page of a holder's leases. `ttl` 0 keeps each lease's own."""
        return await self._caller.mutate(
            lambda stubs: stubs.lease.BatchRenew,
            timeout,
            lease_pb2.BatchRenewRequest,
            lease_ids=ids,
            holder=holder,
            page_token=page_token,
            ttl_ms=milliseconds(ttl, "ttl_ms"),
        )

    async def release(
        self,
        lease_id: str,
        timeout: float | None,
        *,
        keep_resource: bool,
        moved_away: bool = False,
        kept_as: bool = False,
    ) -> None:
        options = (("keep_resource", keep_resource), ("moved_away", moved_away), ("kept_as", kept_as))
        await send(self._caller, RELEASE, lease_id, timeout, options, alone=not lease_id)

    async def release_many(
        self,
        ids: Sequence[str],
        timeout: float | None,
        *,
        keep_resource: bool = False,
        on_behalf: bool = False,
        reason: str = "",
        is_own: bool = False,
    ) -> Reply[lease_pb2.BatchReleaseResponse]:
        return await self._caller.mutate(
            lambda stubs: stubs.lease.BatchRelease,
            timeout,
            lease_pb2.BatchReleaseRequest,
            lease_ids=ids,
            keep_resource=keep_resource,
            on_behalf=on_behalf,
            reason=reason,
            actor=user_at_host() if on_behalf and not is_own else "",
        )

    async def release_acquires(
        self, session_id: str, request_ids: Sequence[str], timeout: float | None
    ) -> Reply[lease_pb2.BatchReleaseResponse]:
        """Release, on behalf of their holder, the leases that these acquires may have made."""
        return await self._caller.mutate(
            lambda stubs: stubs.lease.BatchRelease,
            timeout,
            lease_pb2.BatchReleaseRequest,
            session_id=session_id,
            acquire_request_ids=request_ids,
            on_behalf=True,
        )


def batches(requests: Sequence[LeaseRequest]) -> Iterator[tuple[int, list[lease_pb2.AcquireItem]]]:
    """Cut requests into batches, each with the position of its first item. The same list gives the same batches."""
    batch: list[lease_pb2.AcquireItem] = []
    start = size_bytes = 0
    for position, request in enumerate(requests):
        item = item_of(request, f"items[{position}]")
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


def item_of(asked: LeaseRequest, at: str = "") -> lease_pb2.AcquireItem:
    item = _item(
        at,
        asked.ttl,
        asked.cleanup,
        asked.grace,
        request_id=asked.request_id,
        resource=asked.resource,
        holder=asked.holder,
        session_id=asked.session_id,
        labels=asked.labels,
        renewed=asked.renewed,
        existing=asked.existing,
        unkeep=asked.unkeep,
        generation=asked.generation,
        lost_generation=asked.lost_generation,
        ticket=asked.ticket,
        drawn=asked.drawn,
    )
    if asked.root is not None:
        item.root.path, item.root.id, item.root.machine = asked.root
    return item


def _item(
    at: str, ttl: Duration, cleanup: CleanupArgument, grace: Duration | None, **fields: Any
) -> lease_pb2.AcquireItem:
    """Assigns the fields that are set, which takes half the time of passing them to the constructor."""
    item = lease_pb2.AcquireItem()
    cleanups = cleanups_of(cleanup)
    for each in cleanups:
        write_cleanup(each, item.cleanup if len(cleanups) == 1 else item.cleanups.add())
    if grace is not None:
        item.grace_ms = milliseconds(grace, "grace_ms")
    item.ttl_ms = milliseconds(ttl, "ttl_ms")
    if isinstance(unkeep := fields["unkeep"], str) and unkeep:
        if unkeep != "all":
            raise invalid(f"{at and f'{at}.'}unkeep", 'must be True, False or "all"')
        fields |= {"unkeep": True, "unkeep_all": True}
    for name, value in fields.items():
        if value:
            try:
                setattr(item, name, value)
            except (AttributeError, TypeError, ValueError):  # a map cannot be assigned, and a fault has to be named
                item.MergeFrom(build_message(at, lease_pb2.AcquireItem, **{name: value}))
    return item


def _newer_field(item: lease_pb2.AcquireItem) -> str:
    if item.cleanups:
        return "a list of cleanups"
    return "existing" if item.existing else ""
