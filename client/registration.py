"""Keeps a session and its leases registered with the cluster, also across a restore (docs/decisions/0024).

If a restored cluster lacks the session or some leases, they are registered anew: with the same resource, cleanup, grace
and labels, but a new id and a higher fencing token.

- Only a later incarnation of the same cluster causes that. Otherwise an unknown session or lease has ended.
- A later incarnation extends the session's deadline only once it knows every lease.
- A lease that is released, being released, lost, or expired by the local clock is not registered anew.
- A lease whose resource is being cleaned, was cleaned, or cannot be acquired is lost, with the reason.
- Interrupted work can be repeated from the beginning.

`Session` decides when heartbeats are due, and when to give up.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace

from garbagetruck.client.caller import Caller
from garbagetruck.client.connection import (
    UNKNOWN_INCARNATION,
    Incarnation,
    incarnation_of_answer,
    incarnation_of_refusal,
    item_errors,
)
from garbagetruck.client.errors import (
    CleanupConflict,
    GarbageTruckError,
    LeaseEnded,
    LeaseNotFound,
    PermissionDenied,
    Refused,
    RequestTooOld,
    ResourceNotFound,
    SessionEnded,
    SessionNotFound,
    Unauthenticated,
    Unavailable,
)
from garbagetruck.client.failures import error_of_status
from garbagetruck.client.lease import Deadline, Lease
from garbagetruck.client.leases import BATCH_ITEMS_MAX, LeaseCalls, Leases, batches, item_of
from garbagetruck.client.records import LeaseRequest, LeaseState, ResourceState
from garbagetruck.client.services import Resources, Sessions
from garbagetruck.v1 import lease_pb2

# -- After a restore ---------------------------------------------------------------------------------------------------

READS_AT_ONCE_MAX = 32

NOT_ABOUT_THE_LEASE = (RequestTooOld, SessionEnded, SessionNotFound, PermissionDenied, Unauthenticated)
"""Refusals that do not concern the lease, so the whole registration is retried."""

logger = logging.getLogger(__name__)


@dataclass(slots=True, eq=False)
class SessionLease:
    """A lease of a session, with the request that acquired it."""

    lease: Lease
    asked: LeaseRequest
    leaving: bool = False
    """The caller has asked to release it; the outcome may be unknown."""
    unused: bool = False
    """The caller will not retry the release, so the heartbeat does."""


class Reregistration:
    """Registers one session anew in a restored cluster. Use it on its connection's loop, one call at a time.

    `deadline` is the session's, and is only read. `take` receives the lease that replaces a member's.
    """

    def __init__(
        self, caller: Caller, deadline: Deadline, take: Callable[[SessionLease, lease_pb2.Lease], None]
    ) -> None:
        self._take = take
        self._lease_calls = LeaseCalls(caller)
        self._resources = Resources(caller)
        self._deadline = deadline
        self.registered = 0
        """How many leases were registered anew so far."""

    async def register(self, members: Iterable[SessionLease], session_id: str) -> None:
        """Acquire in that session the leases that the cluster does not know. Repeat it after a `GarbageTruckError`."""
        active = [each for each in members if not each.leaving and not each.lease.lost.is_set()]
        for start in range(0, len(active), BATCH_ITEMS_MAX):
            _, unknown = await self.renew(active[start : start + BATCH_ITEMS_MAX])
            await self._acquire(await self._not_cleaned(unknown), session_id)

    async def renew(self, members: Sequence[SessionLease]) -> tuple[Incarnation, list[SessionLease]]:
        """Renew at most one batch, and mark the leases that have ended as lost.

        Returns the incarnation that answered, and the members that it does not know.
        """
        ids = [each.lease.id for each in members]
        answer = await self._lease_calls.renew_many(ids, 0.0, self._deadline.remaining_s)
        unknown: list[SessionLease] = []
        for item in answer.message.errors:
            member, error = members[item.index], error_of_status(item.status)
            if isinstance(error, LeaseNotFound):
                unknown.append(member)
            elif isinstance(error, PermissionDenied | Unauthenticated | Unavailable):
                raise error  # it may be alive, so the check is repeated
            elif not member.leaving:
                lose(member, error.message)
        return incarnation_of_answer(answer.message), unknown

    async def _not_cleaned(self, members: Sequence[SessionLease]) -> list[SessionLease]:
        """Drop the members whose resource was cleaned: an acquire would start a new generation of it."""
        left: list[SessionLease] = []
        for start in range(0, len(members), READS_AT_ONCE_MAX):
            batch = members[start : start + READS_AT_ONCE_MAX]
            states = await asyncio.gather(*(self._state(each.lease.resource) for each in batch))
            for member, state in zip(batch, states, strict=True):
                if state is ResourceState.CLEANED:
                    lose(member, "the resource was cleaned before the restored cluster knew of the lease")
                else:
                    left.append(member)
        return left

    async def _state(self, resource: str) -> ResourceState | None:
        try:
            return (await self._resources.get(resource, timeout=self._deadline.remaining_s)).state
        except ResourceNotFound:
            return None

    async def _acquire(self, members: Sequence[SessionLease], session_id: str) -> None:
        requests = [replace(each.asked, session_id=session_id) for each in members]
        failure: GarbageTruckError | None = None
        for start, items in batches(requests):
            answer = await self._lease_calls.acquire_many(items, self._deadline.remaining_s)
            # Record each batch at once, so that it is not acquired again if the next one fails.
            asked_for = members[start : start + len(items)]
            for member, result in zip(asked_for, answer.message.results, strict=True):
                failure = self._answered(member, result) or failure
        if failure is not None:
            raise failure

    def _answered(self, member: SessionLease, result: lease_pb2.AcquireResult) -> GarbageTruckError | None:
        """Record that a lease was acquired anew or is lost. Returns the error if it has to be retried."""
        if result.HasField("lease"):
            self._take(member, result.lease)
            self.registered += 1
            return None
        error = error_of_status(result.error)
        if isinstance(error, CleanupConflict) and "kept_by" in error.metadata:
            member.asked = replace(member.asked, cleanup=None)  # it became permanent, and can be held without one
            return error
        if isinstance(error, Refused) and not isinstance(error, NOT_ABOUT_THE_LEASE):
            lose(member, f"the restored cluster did not know it, and it could not be acquired again: {error.message}")
            return None
        return error


def lose(member: SessionLease, reason: str) -> None:
    """Mark one lease of a living session as lost."""
    lease = member.lease
    logger.warning("the lease on %r is lost: %s", lease.resource, reason)
    lease.described.record = replace(lease.record, state=LeaseState.EXPIRED)
    lease.lost.set(reason)


# -- Registration ------------------------------------------------------------------------------------------------------

FIND_ENDED_SHARE = 0.2
RELEASE_UNUSED_SHARE = 0.1
"""The shares of the TTL that a heartbeat may spend on finding ended leases and on releasing unused ones.

The next heartbeat is due after that.
"""


class Registration:
    """The id, deadline and leases of one session. Use it only on the loop of its connection."""

    def __init__(self, caller: Caller, leases: Leases, *, holder: str, ttl: float) -> None:
        self._calls = Sessions(caller)
        self._lease_calls = LeaseCalls(caller)
        self._leases = leases
        self.holder = holder
        self._ttl = ttl
        self.session_id = ""
        """Empty before `open`."""
        self.members: dict[str, SessionLease] = {}
        """The leases that were not released, by their current ids."""
        self.deadline = Deadline(caller.world.boottime_ns, 0)
        """Shared by the session and all its leases."""
        self.heartbeat_deadline = Deadline(caller.world.boottime_ns, 0)
        """The deadline without acquires. They must not postpone heartbeats, which alone find leases that ended."""
        self._changes_begun = self._changes_ended = 0
        self._of_others: int | None = 0
        """How many of the session's leases were not acquired here, as of the last check. None: unknown."""
        self._incarnation = UNKNOWN_INCARNATION
        self._reregistration = Reregistration(caller, self.deadline, self._take)
        self._lock = asyncio.Lock()
        self._announced = (0, "")
        """The count of leases registered anew, and the session id, when they were last announced."""
        self._times_anew = 0
        self._changed = asyncio.Condition()

    async def open(self) -> None:
        """Raises as `Sessions.open`."""
        answer = await self._calls.call_open(self.holder, self._ttl, None)
        self.session_id = answer.message.session.id
        self._announced = (0, self.session_id)
        self._incarnation = incarnation_of_answer(answer.message)
        self.deadline.extend(answer.first_sent_ns, answer.message.session.remaining_ms)
        self.heartbeat_deadline.extend(answer.first_sent_ns, answer.message.session.remaining_ms)

    async def renew(self, within_s: float) -> None:
        """Renew the session. If a later incarnation answers, register everything there first.

        Raises `SessionEnded` or `SessionNotFound` if the session is over. Retry after any other `GarbageTruckError`.
        """
        async with self._lock:
            while True:
                ended_before = self._changes_ended
                try:
                    answer = await self._calls.call_renew(self.session_id, within_s)
                except SessionNotFound as error:
                    if not incarnation_of_refusal(error).follows(self._incarnation):
                        raise
                    opened = await self._calls.call_open(self.holder, self._ttl, self.deadline.remaining_s)
                    self.session_id = opened.message.session.id
                    continue
                incarnation = incarnation_of_answer(answer.message)
                if incarnation.follows(self._incarnation):
                    await self._enter(incarnation)
                    continue  # that renewal does not cover the leases registered since
                if self._incarnation is UNKNOWN_INCARNATION:
                    self._incarnation = incarnation
                self.deadline.extend(answer.sent_ns, answer.message.remaining_ms)
                self.heartbeat_deadline.extend(answer.sent_ns, answer.message.remaining_ms)
                if answer.message.HasField("lease_count"):
                    with suppress(GarbageTruckError, TimeoutError):  # the next heartbeat looks again
                        async with asyncio.timeout(self._ttl * FIND_ENDED_SHARE):
                            await self._find_ended(
                                answer.message.lease_count, exact=self._changes_begun == ended_before
                            )
                with suppress(GarbageTruckError):  # the next heartbeat does it
                    await self._release_unused()
                return

    @contextmanager
    def changing(self) -> Iterator[None]:
        """Wrap each acquire and release in this, so that a heartbeat knows when its count may be out of date."""
        self._changes_begun += 1
        try:
            yield
        finally:
            self._changes_ended += 1

    async def _find_ended(self, lease_count: int, *, exact: bool) -> None:
        """Find the leases that have ended, unless the cluster's count shows that none has.

        An operator can end a lease of a living session, by releasing it or by forgetting its resource. The count is
        not `exact` if an acquire or release overlapped the heartbeat: that lease could offset one that has ended.
        """
        active = self._active()
        if exact and lease_count - len(active) == self._of_others:
            return
        self._of_others = None
        for start in range(0, len(active), BATCH_ITEMS_MAX):
            incarnation, unknown = await self._reregistration.renew(active[start : start + BATCH_ITEMS_MAX])
            for member in unknown:
                if incarnation == self._incarnation and not member.leaving:
                    lose(member, "the cluster does not know it any more: it ended a while ago")
        if exact:
            # A lagging node counts too few leases. A negative result would hide the next lease that ends.
            self._of_others = max(0, lease_count - sum(not each.lease.lost.is_set() for each in active))

    def release_later(self, lease: Lease) -> None:
        """Let a heartbeat release this lease if its release failed. Otherwise the session would keep it for ever."""
        member = self.members.get(lease.id)
        if member is not None:
            member.unused = True

    async def _release_unused(self) -> None:
        """Release unused leases, and those that were lost locally because a renewal's answer was read too late."""
        left = [
            each
            for each in self.members.values()
            if each.unused or (each.lease.lost.is_set() and each.lease.state is LeaseState.ACTIVE)
        ]
        if not left:
            return
        del left[BATCH_ITEMS_MAX:]
        answer = await self._lease_calls.release_many(
            [each.lease.id for each in left], self._ttl * RELEASE_UNUSED_SHARE
        )
        if incarnation_of_answer(answer.message).follows(self._incarnation):
            return  # the next heartbeat first registers what this incarnation lacks
        refused = item_errors(answer)
        for position, member in enumerate(left):
            if not isinstance(refused.get(position), LeaseEnded | LeaseNotFound | None):
                continue
            self._leases.note_release(member.lease.id)
            self.members.pop(member.lease.id, None)

    def _active(self) -> list[SessionLease]:
        """The leases that should be there."""
        return [
            each
            for each in self.members.values()
            if not (each.leaving or each.lease.lost.is_given_back or each.lease.lost.is_set())
        ]

    async def close(self, within_s: float) -> None:
        """Raises as `Sessions.close`."""
        session_id = self.session_id
        try:
            await self._calls.close(session_id, on_behalf=False)
        except SessionNotFound as error:
            # Register the leases first, so that their resources are cleaned and not forgotten.
            await self._renew_after_restore(session_id, error, within_s)
            await self._calls.close(self.session_id, on_behalf=False)

    async def _renew_after_restore(self, session_id: str, error: SessionNotFound, within_s: float) -> None:
        """Register the session under a new id. Raises `error` unless a restore lost the session."""
        if self.session_id != session_id:
            return
        if not incarnation_of_refusal(error).follows(self._incarnation):
            raise error
        await self.renew(within_s)

    async def acquire(self, asked: LeaseRequest, request_id: str, timeout: float | None, within_s: float) -> Lease:
        """Take a lease with the session, which it renews. Raises as `Truck.acquire`.

        `existing` is not sent again after a restore: the cluster may have lost the resource, and a reader that returns
        before the writer still needs its lease.
        """
        session_id = self.session_id
        try:
            answer = await self._lease_calls.acquire(
                item_of(asked, session_id=session_id, request_id=request_id), timeout
            )
        except SessionNotFound as error:
            await self._renew_after_restore(session_id, error, within_s)
            session_id = self.session_id
            answer = await self._lease_calls.acquire(
                item_of(asked, session_id=session_id, request_id=request_id), timeout
            )
        # A restored cluster may know the session, and not all of its leases.
        renewed = not incarnation_of_answer(answer.message).follows(self._incarnation)
        lease = self._leases.attach(answer, self.deadline, renewed=renewed)
        self.members[lease.id] = SessionLease(lease, replace(asked, existing=False, unkeep=False))
        if not renewed:
            with suppress(GarbageTruckError):  # the next heartbeat does it, or says what is wrong
                await self.renew(within_s)
        return lease

    async def release(self, lease_id: str, timeout: float | None, within_s: float, *, keep_resource: bool) -> None:
        """Release a lease. If a restore lost it, register it first, so that its cleanup is not forgotten.

        Raises as `Truck.release`.
        """
        member = self.members.get(lease_id)
        if member is None:
            await self._leases.release(lease_id, keep_resource=keep_resource, timeout=timeout)
            return
        is_first, member.leaving = not member.leaving, True
        try:
            try:
                await self._lease_calls.release(lease_id, timeout, keep_resource=keep_resource)
            except LeaseNotFound as error:
                if not (is_first and await self._is_known_anew(member, lease_id, error, within_s)):
                    raise
                await self._lease_calls.release(member.lease.id, timeout, keep_resource=keep_resource)
        except (LeaseEnded, LeaseNotFound) as error:
            member.lease.lost.set(error.message)
            raise
        except Refused:
            member.leaving = False  # it is held as before, so a restored cluster has to know it, too
            raise
        except Unavailable:
            member.leaving = not is_first  # still held, unless an earlier release had an unknown outcome
            raise
        self._leases.note_release(member.lease.id)
        self.members.pop(member.lease.id, None)

    async def _is_known_anew(self, member: SessionLease, lease_id: str, error: LeaseNotFound, within_s: float) -> bool:
        """Whether a restored cluster, which does not know that id, knows the lease under another one now."""
        incarnation = incarnation_of_refusal(error)
        member.leaving = False
        try:
            if incarnation.follows(self._incarnation):
                await self.renew(within_s)
            elif incarnation == self._incarnation:
                async with self._lock:  # its release may have been in flight when the others were registered
                    if self._times_anew and member.lease.id == lease_id:
                        await self._reregistration.register([member], self.session_id)
        finally:
            member.leaving = True
        return member.lease.id != lease_id and not member.lease.lost.is_set()

    def _take(self, member: SessionLease, message: lease_pb2.Lease) -> None:
        self.members.pop(member.lease.id, None)
        self._leases.register_anew(member.lease, message)
        self.members[member.lease.id] = member

    async def registered_anew(self, after: int) -> int:
        """Return how often something was registered anew, as soon as that is more than `after`."""
        async with self._changed:
            await self._changed.wait_for(lambda: self._times_anew > after)
        return self._times_anew

    async def _enter(self, incarnation: Incarnation) -> None:
        """Register every lease in a later incarnation, which already knows the session."""
        await self._reregistration.register(self.members.values(), self.session_id)
        self._incarnation = incarnation
        before, self._announced = self._announced, (self._reregistration.registered, self.session_id)
        logger.log(
            logging.INFO if self._announced == before else logging.WARNING,
            "session %s goes on in incarnation %d of cluster %s, which was restored: %d of %d leases were registered anew",
            self.session_id,
            incarnation.number,
            incarnation.cluster_id,
            self._announced[0] - before[0],
            len(self.members),
        )
        if self._announced != before:
            self._times_anew += 1
            async with self._changed:
                self._changed.notify_all()
