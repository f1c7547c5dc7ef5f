"""Finds the leases of a session that the cluster lacks, and acquires them again where that is safe.

- A lease that a restore lost is *registered anew*, with its cleanup, grace and labels (docs/decisions/0024).
- With `resume`, the resource of a lease whose session expired is *taken back*. The cluster grants that only for the
  same generation, and only if nothing of it can have been deleted (docs/decisions/0036).
- Either gives the lease a new id and a higher fencing token. Neither sends `unkeep`, because somebody may have kept
  the target since.
- Any other lease that has ended is lost, with the reason. So is one that can never be acquired again. With `resume`,
  every refusal that may pass is retried (I12).
- Interrupted work can be repeated from the beginning.

The functions decide about one lease. `lease exec` calls them for its lease, which has no session.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import compress

from garbagetruck.base.batching import batched
from garbagetruck.client.calls.keeps import TOKEN_COUNTER_BITS
from garbagetruck.client.calls.leases import BATCH_ITEMS_MAX, LeaseCalls, batches
from garbagetruck.client.calls.services import Resources
from garbagetruck.client.connection import Incarnation, final_error, incarnation_of_answer, incarnation_of_refusal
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
GONE_OR_FOREIGN = (NotFound, TargetInUse, TargetOverlaps)
"""Refusals that say that the holder's thing is gone, or belongs to another resource."""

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
            requests = await self._missing(batch)
            if self.leaked and any(each.generation for each in requests.values()):
                await self.leaked.release(self.within_s())  # an attempt that got no answer may have used up a comeback
            await self._drop_cleaned(requests)
            failure = await self._acquire(requests) or failure
        if failure is not None:
            raise failure

    async def _missing(self, leases: Sequence[TrackedLease]) -> dict[TrackedLease, LeaseRequest]:
        """Renew one batch. Returns the request for each lease that has to be replaced."""
        answer = await LeaseCalls(self.caller).renew_many([each.lease.id for each in leases], 0.0, self.within_s())
        incarnation = incarnation_of_answer(answer.message)
        refused = {each.index: error_of_status(each.status) for each in answer.message.errors}
        requests: dict[TrackedLease, LeaseRequest] = {}
        for position, tracked in enumerate(leases):
            if (error := refused.get(position)) is None:
                tracked.incarnation = incarnation
                continue
            if isinstance(error, PermissionDenied | Unauthenticated | Unavailable):
                raise error  # it may be alive, so the check is repeated
            request = replacement(tracked.lease, tracked.asked, error, incarnation.follows(tracked.incarnation))
            is_forgotten = isinstance(error, LeaseNotFound) and tracked.lease.session_id == self.session_id
            if request and not request.existing:
                requests[tracked] = request
            elif request and self.resumes and not is_forgotten:
                requests |= {tracked: request} if self._can_take_back(tracked) else {}
            elif not tracked.leaving:
                forgotten = "the cluster does not know it any more: it ended a while ago"
                lose(tracked, forgotten if isinstance(error, LeaseNotFound) else error.message)
        return requests

    def _can_take_back(self, tracked: TrackedLease) -> bool:
        lease = tracked.lease
        # If this very session has expired, the next heartbeat opens another one first.
        if lease.session_id == self.session_id or tracked.wish is Wish.RELEASE or lease.lost.is_given_back:
            return False
        if not lease.generation:
            lose(tracked, "its session expired, and only a cluster of version 0.3 can give its resource back")
        return bool(lease.generation)

    async def _drop_cleaned(self, requests: dict[TrackedLease, LeaseRequest]) -> None:
        resources = Resources(self.caller)
        for batch in batched(list(requests), READS_AT_ONCE_MAX):
            reads = (was_cleaned(resources, each.lease, requests[each], self.within_s()) for each in batch)
            for tracked in compress(batch, await asyncio.gather(*reads)):
                lose(tracked, CLEANED_BEFORE)
                del requests[tracked]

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
        if reason := loss_despite_grant(item.generation, lease.generation):
            self.leaked.lease_ids.append(lease.id)
            lose(tracked, reason)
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
        asked = after_refusal(tracked.asked, error, is_expiry=item.existing, resumes=self.resumes)
        if isinstance(asked, str):
            lose(tracked, asked)
            return None
        if tracked.asked.cleanup and not asked.cleanup and "kept_by" not in error.metadata:
            logger.warning("%r is leased again without its cleanup: %s", tracked.lease.resource, error.message)
        tracked.asked = asked
        return error


def follows_restore(end: GarbageTruckError, lease: Lease) -> bool:
    """Whether a refusal comes from a later incarnation than the lease. A session knows this from its heartbeats."""
    return incarnation_of_refusal(end).number > lease.fencing_token >> TOKEN_COUNTER_BITS


def replacement(lease: Lease, asked: LeaseRequest, end: GarbageTruckError, is_later: bool) -> LeaseRequest | None:
    """The request for a lease that was refused with `end`, perhaps by a later incarnation. None: somebody ended it.

    It has `existing` after an expiry, so that an older node, which ignores `generation`, creates no resource. It lacks
    `existing` after a restore, which may have lost the resource, too, or the keep of its target.
    """
    asked = replace(
        asked, resource=lease.resource, unkeep=False, generation=0, lost_generation=0, root=None, drawn=False
    )
    if isinstance(end, LeaseNotFound) and is_later:
        cleanup = None if lease.kept or lease.contains_kept else asked.cleanup
        return replace(asked, existing=False, cleanup=cleanup, lost_generation=lease.generation)
    if isinstance(end, LeaseNotFound) or end.metadata.get("end_reason") in {SESSION_EXPIRED, "expired"}:
        return replace(asked, existing=True, cleanup=None, grace=None, generation=lease.generation)
    return None


async def was_cleaned(resources: Resources, lease: Lease, request: LeaseRequest, timeout: float | None) -> bool:
    """Whether a restored cluster has cleaned the resource, so that `request` would start a new generation of it."""
    # Who may not read the resource may not start a new generation either. The refusal of that acquire places a hold.
    with suppress(ResourceNotFound, PermissionDenied):
        if not request.existing:
            found = await resources.get(lease.resource, timeout=timeout)
            is_earlier_generation = 0 < found.fencing_token < (lease.generation or lease.fencing_token)
            return found.state is ResourceState.CLEANED and not is_earlier_generation
    return False


def loss_despite_grant(asked_generation: int, generation: int) -> str:
    """Why a new lease does not replace the old one. Empty if it does."""
    is_same = asked_generation in {0, generation}
    return "" if is_same else "it expired, and an older node could not say whether the resource is still the same"


def after_refusal(asked: LeaseRequest, error: GarbageTruckError, is_expiry: bool, resumes: bool) -> LeaseRequest | str:
    """What to ask for after a replacement was refused, or why the lease is lost."""
    if isinstance(error, CleanupConflict) and "kept_by" in error.metadata:
        return replace(asked, cleanup=None)  # it became permanent, and can be held without one
    if resumes and not is_expiry and isinstance(error, CleanupConflict | InvalidArgument):
        return replace(asked, cleanup=None, grace=asked.grace if asked.cleanup else None)  # it still protects the name
    is_cleaned = isinstance(error, ResourceBeingCleaned) and "until_ms" not in error.metadata  # an embargo ends
    is_final = is_cleaned or isinstance(error, GONE_OR_FOREIGN if resumes else Refused)
    if not is_final or isinstance(error, NOT_ABOUT_THE_LEASE):
        return asked
    why = "it expired" if is_expiry else "the restored cluster did not know it"
    return f"{why}, and it could not be acquired again: {error.message}"


def lose(tracked: TrackedLease, reason: str) -> None:
    """Mark one lease of a living session as lost."""
    lease = tracked.lease
    logger.warning("the lease on %r is lost: %s", lease.resource, reason)
    lease.described.record = replace(lease.record, state=LeaseState.EXPIRED)
    lease.lost.set(reason)
