"""Finds the leases of a session that the cluster lacks, and acquires them again where that is safe.

- A lease that a restore lost is *registered anew*, with its cleanup, grace and labels (docs/decisions/0024).
- With `resume`, the resource of a lease whose session expired is *taken back*. The cluster grants that only for the
  same generation, and only if nothing of it can have been deleted (docs/decisions/0036).
- Either gives the lease a new id and a higher fencing token. Neither sends `unkeep`.
- Any other lease that has ended is lost, with the reason. So is one that can never be acquired again. With `resume`,
  every refusal that may pass is retried (I12).
- Interrupted work can be repeated from the beginning.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from garbagetruck.base.batching import batched
from garbagetruck.client.calls.leases import BATCH_ITEMS_MAX, LeaseCalls, batches
from garbagetruck.client.calls.services import Resources
from garbagetruck.client.connection import Incarnation, final_error, incarnation_of_answer
from garbagetruck.client.connection.caller import Caller
from garbagetruck.client.connection.coalescing import ITEM_FIELDS_LEVEL
from garbagetruck.client.connection.failures import error_of_status
from garbagetruck.client.errors import (
    CleanupConflict,
    GarbageTruckError,
    InvalidArgument,
    LeaseNotFound,
    NotFound,
    OutcomeUnknown,
    PermissionDenied,
    Refused,
    RequestTooOld,
    ResourceBeingCleaned,
    ResourceNotFound,
    SessionEnded,
    SessionNotFound,
    TargetInUse,
    TargetOverlaps,
    Unauthenticated,
    Unavailable,
)
from garbagetruck.client.lease import Lease
from garbagetruck.client.logs import logger_of
from garbagetruck.client.records import LeaseRequest, LeaseState, ResourceState
from garbagetruck.client.session.leaked_leases import LeakedLeases
from garbagetruck.client.session.tracked_lease import TrackedLease, Wish
from garbagetruck.v1 import lease_pb2

READS_AT_ONCE_MAX = 32

NOT_ABOUT_THE_LEASE = (RequestTooOld, SessionEnded, SessionNotFound, PermissionDenied, Unauthenticated)
"""Refusals that do not concern the lease, so the whole recovery is retried."""

SESSION_EXPIRED = "session_expired"
"""The `end_reason` of a lease whose session expired."""

CLEANED_BEFORE = "the resource was cleaned before the restored cluster knew of the lease"

logger = logger_of("recovery")


@dataclass(frozen=True, slots=True)
class Recovery:
    """Recovers leases into one session id. Use it on its connection's loop, one call at a time."""

    caller: Caller
    session_id: str
    leaked: LeakedLeases
    resumes: bool
    within_s: Callable[[], float]
    """How long the next call may take."""
    take: Callable[[TrackedLease, lease_pb2.Lease], None]
    """Receives the lease that replaces a tracked one."""

    async def recover(self, leases: Iterable[TrackedLease]) -> None:
        """Make sure that the cluster has each wanted lease, or that it is lost. Repeat it after an error."""
        wanted = [each for each in leases if each.is_wanted]
        failure: GarbageTruckError | None = None
        for batch in batched(wanted, BATCH_ITEMS_MAX):
            restored, expired = await self._missing(batch)
            if expired and self.leaked:  # an attempt that got no answer may have used up a comeback
                await self.leaked.release(self.within_s())
            requests = {each: _anew(each) for each in await self._not_cleaned(restored)}
            failure = await self._acquire({each: _back(each) for each in expired} | requests) or failure
        if failure is not None:
            raise failure

    async def _missing(self, leases: Sequence[TrackedLease]) -> tuple[list[TrackedLease], list[TrackedLease]]:
        """Renew one batch. Returns the leases to register anew, and those to take back."""
        answer = await LeaseCalls(self.caller).renew_many([each.lease.id for each in leases], 0.0, self.within_s())
        incarnation = incarnation_of_answer(answer.message)
        refused = {each.index: error_of_status(each.status) for each in answer.message.errors}
        restored: list[TrackedLease] = []
        expired: list[TrackedLease] = []
        for position, tracked in enumerate(leases):
            error = refused.get(position)
            if error is None:
                tracked.incarnation = incarnation
            elif isinstance(error, PermissionDenied | Unauthenticated | Unavailable):
                raise error  # it may be alive, so the check is repeated
            elif isinstance(error, LeaseNotFound) and incarnation.follows(tracked.incarnation):
                restored.append(tracked)
            elif self.resumes and self._has_expired(tracked, error):
                expired += [tracked] if self._can_take_back(tracked) else []
            elif not tracked.leaving:
                forgotten = "the cluster does not know it any more: it ended a while ago"
                lose(tracked, forgotten if isinstance(error, LeaseNotFound) else error.message)
        return restored, expired

    def _has_expired(self, tracked: TrackedLease, error: GarbageTruckError) -> bool:
        if isinstance(error, LeaseNotFound):
            return tracked.lease.session_id != self.session_id
        return error.metadata.get("end_reason") == SESSION_EXPIRED

    def _can_take_back(self, tracked: TrackedLease) -> bool:
        lease = tracked.lease
        # If this very session has expired, the next heartbeat opens another one first.
        if lease.session_id == self.session_id or tracked.wish is Wish.RELEASE or lease.lost.is_given_back:
            return False
        if not lease.generation:
            lose(tracked, "its session expired, and only a cluster of version 0.3 can give its resource back")
        return bool(lease.generation)

    async def _not_cleaned(self, leases: Sequence[TrackedLease]) -> list[TrackedLease]:
        """Drop the leases whose resource was cleaned: an acquire would start a new generation of it."""
        left: list[TrackedLease] = []
        for batch in batched(leases, READS_AT_ONCE_MAX):
            answers = await asyncio.gather(*(self._was_cleaned(each) for each in batch))
            for tracked, is_cleaned in zip(batch, answers, strict=True):
                if is_cleaned:
                    lose(tracked, CLEANED_BEFORE)
                else:
                    left.append(tracked)
        return left

    async def _was_cleaned(self, tracked: TrackedLease) -> bool:
        """A ticket gives no right to read its resource, and none to start a new generation."""
        with suppress(*(PermissionDenied,) if tracked.asked.ticket else ()):
            return await was_cleaned(Resources(self.caller), tracked.lease, self.within_s())
        return False

    async def _acquire(self, asked: dict[TrackedLease, LeaseRequest]) -> GarbageTruckError | None:
        """Returns an error if a lease has to be retried."""
        leases = list(asked)
        has_ids = (self.caller.connection.feature_level or 0) >= ITEM_FIELDS_LEVEL
        new_id = self.caller.world.new_request_id if has_ids else str
        requests = [replace(each, session_id=self.session_id, request_id=new_id()) for each in asked.values()]
        failure: GarbageTruckError | None = None
        for start, items in batches(requests):
            for item in items:
                item.unique_request_id = has_ids
            with self.leaked.acquiring(*(each.request_id for each in items)):
                answer = await LeaseCalls(self.caller).acquire_many(items, self.within_s())
            # Record each batch at once, so that it is not acquired again if the next one fails.
            incarnation = incarnation_of_answer(answer.message)
            for tracked, item, result in zip(leases[start:], items, answer.message.results, strict=False):
                if result.HasField("lease"):
                    failure = self._granted(tracked, item, result.lease, incarnation) or failure
                else:
                    error = final_error(error_of_status(result.error), unknown=answer.uncertain)
                    failure = self._refused(tracked, item, error) or failure
        return failure

    def _granted(
        self, tracked: TrackedLease, item: lease_pb2.AcquireItem, lease: lease_pb2.Lease, incarnation: Incarnation
    ) -> GarbageTruckError | None:
        """Record a new lease. Returns an error if it has to be retried."""
        if self.resumes and lease.end_reason == SESSION_EXPIRED:  # the first answer to a request that was repeated
            return Unavailable(f"session {self.session_id} expired before its leases were acquired again")
        if item.generation and lease.generation != item.generation:
            self.leaked.lease_ids.append(lease.id)
            lose(tracked, "its session expired, and an older node could not say whether the resource is still the same")
        else:
            self.take(tracked, lease)
            tracked.incarnation = incarnation
        return None

    def _refused(
        self, tracked: TrackedLease, item: lease_pb2.AcquireItem, error: GarbageTruckError
    ) -> GarbageTruckError | None:
        """Record that a lease is lost. Returns the error if it has to be retried instead."""
        if isinstance(error, OutcomeUnknown):
            self.leaked.add_acquires(item.request_id)
        elif isinstance(error, CleanupConflict) and "kept_by" in error.metadata:
            tracked.asked = replace(tracked.asked, cleanup=None)  # it became permanent, and can be held without one
        elif self.resumes and tracked.asked.cleanup and not item.generation and refuses_cleanup(error):
            logger.warning("%r is leased again without its cleanup: %s", tracked.lease.resource, error.message)
            tracked.asked = replace(tracked.asked, cleanup=None)
        elif isinstance(error, NOT_ABOUT_THE_LEASE):
            pass
        elif is_final(error) if self.resumes else isinstance(error, Refused):
            why = "its session expired" if item.generation else "the restored cluster did not know it"
            lose(tracked, f"{why}, and it could not be acquired again: {error.message}")
            return None
        return error


def is_final(error: GarbageTruckError) -> bool:
    """Whether this refusal of an acquire says that the holder's thing is gone, or belongs to another resource."""
    if isinstance(error, ResourceBeingCleaned):
        return "until_ms" not in error.metadata  # an embargo ends
    return isinstance(error, NotFound | TargetInUse | TargetOverlaps)


def refuses_cleanup(error: GarbageTruckError) -> bool:
    """Whether a restored cluster may grant the lease without its cleanup, which still protects the name."""
    return isinstance(error, CleanupConflict | InvalidArgument)


async def was_cleaned(resources: Resources, lease: Lease, timeout: float | None) -> bool:
    """Whether a restored cluster has cleaned the lease's resource. A lower token belongs to an earlier generation."""
    try:
        found = await resources.get(lease.resource, timeout=timeout)
    except ResourceNotFound:
        return False
    is_earlier = 0 < found.fencing_token < (lease.generation or lease.fencing_token)
    return found.state is ResourceState.CLEANED and not is_earlier


def _anew(tracked: TrackedLease) -> LeaseRequest:
    """Without `existing`: a restore may have lost the resource, too, and a reader may return before the writer.

    Without `unkeep`: somebody may have kept the target since.
    """
    return replace(tracked.asked, existing=False, generation=0, unkeep=False, lost_generation=tracked.lease.generation)


def _back(tracked: TrackedLease) -> LeaseRequest:
    """`existing` keeps an older node, which ignores `generation`, from creating the resource."""
    lease, asked = tracked.lease, tracked.asked
    return LeaseRequest(
        resource=lease.resource, labels=asked.labels, existing=True, generation=lease.generation, ticket=asked.ticket
    )


def lose(tracked: TrackedLease, reason: str) -> None:
    """Mark one lease of a living session as lost."""
    lease = tracked.lease
    logger.warning("the lease on %r is lost: %s", lease.resource, reason)
    lease.described.record = replace(lease.record, state=LeaseState.EXPIRED)
    lease.lost.set(reason)
