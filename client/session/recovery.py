"""Finds the leases of a session that the cluster no longer has, and acquires them again where that is safe.

- A lease that a restore lost is registered anew, with its cleanup, grace and labels (docs/decisions/0024).
- With `resume`, the resource of a lease whose session expired is *taken back*. The cluster allows that only for the
  same generation, and only if no part of the resource can have been deleted (docs/decisions/0036).
- In both cases the lease gets a new id and a higher fencing token. The new acquire never sends `unkeep`, because
  somebody may have kept the target in the meantime. Nor does it send `keeps_on_success`, which would make the job's
  unfinished file permanent.
- Any other lease that has ended is marked as lost, and so is a lease that can never be acquired again. With `resume`,
  every refusal that may be temporary is retried (I12).
- An interrupted recovery can safely be restarted from the beginning.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import batched, compress

from garbagetruck.client.calls.leases import BATCH_ITEMS_MAX, LeaseCalls, split_into_batches
from garbagetruck.client.calls.services import Resources
from garbagetruck.client.connection.caller import Caller
from garbagetruck.client.connection.connection import (
    Incarnation,
    choose_error_to_raise,
    incarnation_from_response,
)
from garbagetruck.client.connection.failures import error_from_status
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
from garbagetruck.client.logs import get_client_logger
from garbagetruck.client.records.leases import LeaseRequest, LeaseState, ResourceState
from garbagetruck.client.session.leaked_leases import LeakedLeases
from garbagetruck.client.session.tracked_lease import TrackedLease, Wish
from garbagetruck.v1 import lease_pb2

CONCURRENT_READS_MAX = 32

SESSION_REFUSALS = (RequestTooOld, SessionEnded, SessionNotFound)
UNRELATED_REFUSALS = (*SESSION_REFUSALS, PermissionDenied, Unauthenticated)
"""The errors of an acquire that concern the session or the client, and not the particular lease.

After such an error, the recovery of all the session's leases is retried.
"""
FINAL_REFUSALS = (NotFound, TargetInUse, TargetOverlaps)
"""The refusals that mean that the resource is gone, or that another resource now owns its target."""

SESSION_EXPIRED = "session_expired"
"""The `end_reason` of a lease whose session expired."""

CLEANED_BEFORE = "the resource was cleaned before the restored cluster knew of the lease"

logger = get_client_logger("recovery")


@dataclass(frozen=True, slots=True)
class Recovery:
    """Acquires the leases that the cluster no longer has for a session again, all under one session id.

    Use it only on the connection's event loop, and never concurrently.
    """

    caller: Caller
    session_id: str
    leaked: LeakedLeases
    resumes: bool
    call_timeout_s: Callable[[], float]
    """A function that returns the timeout for the next call."""
    on_replaced: Callable[[TrackedLease, lease_pb2.Lease], None]
    """The callback that receives a tracked lease and the new lease that replaces it."""

    async def recover(self, leases: Iterable[TrackedLease]) -> None:
        """Ensure that each lease that should exist is either active on the cluster or marked as lost.

        If this raises an error, call it again.
        """
        wanted = [each for each in leases if each.should_exist]
        failure: GarbageTruckError | None = None
        for batch in batched(wanted, BATCH_ITEMS_MAX):
            requests = await self._renew_and_plan_replacements(batch)
            if self.leaked and any(each.generation for each in requests.values()):
                # First release any granted leases whose responses were lost. A holder may exceed its quota
                # only once to replace an expired lease, and such a lease may have used up that exception.
                await self.leaked.release(self.call_timeout_s())
            await self._drop_cleaned_resources(requests)
            failure = await self._reacquire(requests) or failure
        if failure is not None:
            raise failure

    async def _renew_and_plan_replacements(self, leases: Sequence[TrackedLease]) -> dict[TrackedLease, LeaseRequest]:
        """Renew a batch of leases, and return a new acquire request for each lease that must be replaced.

        A lease that has ended and cannot be replaced is marked as lost.
        """
        answer = await LeaseCalls(self.caller).renew_many(
            [each.lease.id for each in leases], 0.0, self.call_timeout_s()
        )
        incarnation = incarnation_from_response(answer.message)
        refused = {each.index: error_from_status(each.status) for each in answer.message.errors}
        requests: dict[TrackedLease, LeaseRequest] = {}
        for position, tracked in enumerate(leases):
            if (error := refused.get(position)) is None:
                tracked.incarnation = incarnation
                continue
            if isinstance(error, PermissionDenied | Unauthenticated | Unavailable):
                raise error  # The lease may still be active, so the check must be repeated.
            request = build_replacement_request(
                tracked.lease, tracked.asked, error, incarnation.follows(tracked.incarnation)
            )
            is_forgotten = isinstance(error, LeaseNotFound) and tracked.lease.session_id == self.session_id
            if request and not request.existing:
                requests[tracked] = request
            elif request and self.resumes and not is_forgotten:
                if self._can_reacquire(tracked):
                    requests[tracked] = request
            elif not tracked.leaving:
                forgotten = "the cluster no longer has a record of the lease, because it ended a while ago"
                reason = forgotten if isinstance(error, LeaseNotFound) else error.message
                mark_lease_lost(tracked, reason)
        return requests

    def _can_reacquire(self, tracked: TrackedLease) -> bool:
        """Return True if the resource of an expired lease can be acquired again now.

        A lease without a generation is marked as lost, because the name may belong to a newer resource by now.
        """
        lease = tracked.lease
        # If the current session has expired, the next heartbeat must open a new session first.
        if lease.session_id == self.session_id or tracked.wish is Wish.RELEASE or lease.lost.is_given_back:
            return False
        if not lease.generation:
            mark_lease_lost(tracked, "its session expired, and the generation of its resource is unknown")
        return bool(lease.generation)

    async def _drop_cleaned_resources(self, requests: dict[TrackedLease, LeaseRequest]) -> None:
        """Remove the requests whose resources the restored cluster has cleaned, and mark their leases as lost."""
        resources = Resources(self.caller)
        for batch in batched(list(requests), CONCURRENT_READS_MAX):
            reads = (was_cleaned(resources, each.lease, requests[each], self.call_timeout_s()) for each in batch)
            for tracked in compress(batch, await asyncio.gather(*reads)):
                mark_lease_lost(tracked, CLEANED_BEFORE)
                del requests[tracked]

    async def _reacquire(self, asked: dict[TrackedLease, LeaseRequest]) -> GarbageTruckError | None:
        """Send the acquire requests in batches. Return an error if any lease must be retried, and otherwise None."""
        leases = list(asked)
        new_id = self.caller.world.new_request_id
        requests = [replace(each, session_id=self.session_id, request_id=new_id()) for each in asked.values()]
        failure: GarbageTruckError | None = None
        for start, items in split_into_batches(requests):
            for item in items:
                item.unique_request_id = True
            with self.leaked.recording_unknown_acquires(*(each.request_id for each in items)):
                answer = await LeaseCalls(self.caller).acquire_many(items, self.call_timeout_s())
            # Each batch is recorded immediately, so that it is not acquired again if the next batch fails.
            incarnation = incarnation_from_response(answer.message)
            for tracked, item, result in zip(leases[start:], items, answer.message.results, strict=False):
                if result.HasField("lease"):
                    failure = self._handle_reacquired_lease(tracked, result.lease, incarnation) or failure
                else:
                    error = choose_error_to_raise(error_from_status(result.error), unknown=answer.uncertain)
                    failure = self._handle_refused_reacquire(tracked, item, error) or failure
        return failure

    def _handle_reacquired_lease(
        self, tracked: TrackedLease, lease: lease_pb2.Lease, incarnation: Incarnation
    ) -> GarbageTruckError | None:
        """Replace the tracked lease with the newly granted one. Return an error if the acquire must be retried."""
        # A retried request returns the lease of its first attempt, which may have expired since.
        if self.resumes and lease.end_reason == SESSION_EXPIRED:
            return Unavailable(f"session {self.session_id} expired before its leases were acquired again")
        self.on_replaced(tracked, lease)
        tracked.incarnation = incarnation
        return None

    def _handle_refused_reacquire(
        self, tracked: TrackedLease, item: lease_pb2.AcquireItem, error: GarbageTruckError
    ) -> GarbageTruckError | None:
        """Handle a refused acquire: mark the lease as lost, or return the error if the acquire must be retried."""
        if isinstance(error, OutcomeUnknown):
            self.leaked.record_unknown_acquires(item.request_id)
        if tracked.is_optional and isinstance(error, Refused) and not isinstance(error, SESSION_REFUSALS):
            mark_lease_lost(tracked, error.message)  # Its file is permanent, so the other leases must not wait for it.
            return None
        asked = choose_retry_request_or_loss_reason(tracked.asked, error, is_expiry=item.existing, resumes=self.resumes)
        if isinstance(asked, str):
            # An unanswered keep may be why the resource is no longer tracked. Its next attempt finds that out.
            may_have_kept = tracked.stays_after_keep and tracked.leaving and tracked.wish is Wish.KEEP
            if not may_have_kept:
                mark_lease_lost(tracked, asked)
            return None
        if tracked.asked.cleanup and not asked.cleanup and "kept_by" not in error.metadata:
            logger.warning("%r is leased again without its cleanup: %s", tracked.lease.resource, error.message)
        tracked.asked = asked
        return error


def build_replacement_request(
    lease: Lease, asked: LeaseRequest, end: GarbageTruckError, is_later: bool
) -> LeaseRequest | None:
    """Return the request that acquires an ended lease again, or None if somebody ended the lease on purpose.

    `end` is the error with which the lease's renewal was refused. `is_later` is True if the cluster was restored from a
    backup since the lease was granted.

    After an expiry, the request sets `existing`, so that it fails if the resource is gone. After a restore, it does
    not, because the restore may also have lost the resource, or the record that its target is permanent.
    """
    asked = replace(
        asked,
        resource=lease.resource,
        unkeep=False,
        generation=0,
        lost_generation=0,
        root=None,
        drawn=False,
        keeps_on_success=False,
    )
    if isinstance(end, LeaseNotFound) and is_later:
        cleanup = None if lease.kept or lease.contains_kept else asked.cleanup
        return replace(asked, existing=False, cleanup=cleanup, lost_generation=lease.generation)
    if isinstance(end, LeaseNotFound) or end.metadata.get("end_reason") in {SESSION_EXPIRED, "expired"}:
        return replace(asked, existing=True, cleanup=None, grace=None, generation=lease.generation)
    return None


async def was_cleaned(resources: Resources, lease: Lease, request: LeaseRequest, timeout: float | None) -> bool:
    """Return True if a cluster that was restored from a backup has already cleaned the lease's resource.

    Sending `request` would then create a new resource of the same name, instead of protecting the old one.
    """
    # It is safe to ignore `PermissionDenied` from this lookup. The cluster will also refuse the acquire that follows,
    # and will then put a hold on the resource, which prevents its cleanup.
    with suppress(ResourceNotFound, PermissionDenied):
        if not request.existing:
            found = await resources.get(lease.resource, timeout=timeout)
            is_earlier_generation = 0 < found.fencing_token < (lease.generation or lease.fencing_token)
            return found.state is ResourceState.CLEANED and not is_earlier_generation
    return False


def choose_retry_request_or_loss_reason(
    asked: LeaseRequest, error: GarbageTruckError, is_expiry: bool, resumes: bool
) -> LeaseRequest | str:
    """Decide what to do after the cluster has refused to replace an ended lease.

    Return either the request with which to try again, or a string that explains why the lease is lost.
    """
    if isinstance(error, CleanupConflict) and "kept_by" in error.metadata:
        return replace(asked, cleanup=None)  # The resource was kept, so it can only be leased without a cleanup.
    if resumes and not is_expiry and isinstance(error, CleanupConflict | InvalidArgument):
        # Retry without the cleanup, because the lease still protects the resource. If that is refused too, retry
        # without the grace.
        grace = asked.grace if asked.cleanup else None
        return replace(asked, cleanup=None, grace=grace)
    # An error with `until_ms` means that the name is blocked only for a while after a deletion (an embargo).
    is_cleaned = isinstance(error, ResourceBeingCleaned) and "until_ms" not in error.metadata
    final_errors = FINAL_REFUSALS if resumes else Refused
    is_final = is_cleaned or isinstance(error, final_errors)
    if not is_final or isinstance(error, UNRELATED_REFUSALS):
        return asked
    why = "it expired" if is_expiry else "the restored cluster had no record of it"
    return f"{why}, and it could not be acquired again: {error.message}"


def mark_lease_lost(tracked: TrackedLease, reason: str) -> None:
    """Mark a single lease as lost while its session continues, and log a warning unless it is optional."""
    lease = tracked.lease
    if not tracked.is_optional:
        logger.warning("the lease on %r is lost: %s", lease.resource, reason)
    lease.described.record = replace(lease.record, state=LeaseState.EXPIRED)
    lease.lost.set(reason)
