"""Keeps a session and its leases registered with the cluster across restores and, with `resume`, across expiries.

An *incarnation* is the life of a cluster from its founding or a restore until the next restore. A session is *synced*
once the current incarnation is known to have all its leases.

- A session is replaced by a new one only if a later incarnation of the same cluster lacks it, or if it has `resume` and
  has expired. Otherwise an unknown or ended session is lost.
- After a restore or a replacement, the deadline is extended only once the session is synced again (see `recovery`).
- A restore may have lost releases and keeps, and the session would then renew those leases forever. So the session
  repeats its recent releases and keeps. If the restore also lost the lease, `calls/keeps.py` repeats the keep.
- A heartbeat also detects leases that somebody else has ended, and releases leases that the program no longer uses.

The `heartbeat` module decides when heartbeats are sent, and when they stop.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import batched

from garbagetruck.client.calls.keeps import Kept
from garbagetruck.client.calls.leases import BATCH_ITEMS_MAX, LeaseCalls, Leases, build_acquire_item
from garbagetruck.client.calls.services import Sessions
from garbagetruck.client.connection.caller import Caller
from garbagetruck.client.connection.coalescing import Acquired
from garbagetruck.client.connection.connection import (
    ATTEMPT_S_MIN,
    UNKNOWN_INCARNATION,
    Incarnation,
    Reply,
    incarnation_from_error,
    incarnation_from_response,
    parse_batch_item_errors,
)
from garbagetruck.client.errors import (
    GarbageTruckError,
    LeaseEnded,
    LeaseNotFound,
    OutcomeUnknown,
    Refused,
    SessionEnded,
    SessionNotFound,
    Unavailable,
)
from garbagetruck.client.logs import get_client_logger
from garbagetruck.client.session.leaked_leases import RELEASES_REMEMBERED_MAX, LeakedLeases, is_release_final
from garbagetruck.client.session.recovery import SESSION_EXPIRED, UNRELATED_REFUSALS, Recovery
from garbagetruck.client.session.state import SessionState
from garbagetruck.client.session.stream import Stream
from garbagetruck.client.session.tracked_lease import TrackedLease, Wish
from garbagetruck.v1 import lease_pb2, session_pb2

FIND_ENDED_SHARE = 0.2
"""The fraction of the session's TTL that a heartbeat may spend on checking which of the session's leases have ended."""
RELEASE_UNUSED_SHARE = 0.1
"""The fraction of the session's TTL that a heartbeat may spend on releasing leases that the program no longer uses.

This fraction plus `FIND_ENDED_SHARE` equals the time until the next heartbeat is due.
"""
OVERDUE_CALL_SHARE = 0.5
"""The timeout of a heartbeat's call once the session's deadline has passed, as a fraction of the TTL.

The delays between retries of the call are shorter than this timeout.
"""

logger = get_client_logger("registration")


class Registration:
    """Makes the calls that keep one session and its leases registered with the cluster.

    Use it only on the connection's event loop.
    """

    def __init__(self, caller: Caller, leases: Leases, state: SessionState, *, holder: str) -> None:
        self._caller = caller
        self._calls = Sessions(caller)
        self._lease_calls = LeaseCalls(caller)
        self._leases = leases
        self._state = state
        self.holder = holder
        self.ticket = ""
        """The ticket that was most recently passed to `use` in this session, or "".

        It is sent when a session is opened. While the ticket is valid, the cluster opens the session despite quotas and
        alarms.
        """
        self.stream = Stream(caller, state)
        self.owed: list[Callable[[float], Awaitable[object]]] = []
        """The pending calls that heartbeats retry until they succeed. Each takes a timeout in seconds."""
        self._recovery = self._create_recovery("")
        self._last_synced = ("", UNKNOWN_INCARNATION)
        """The session id and the cluster's `Incarnation`.

        Both date from the last time that the cluster was known to have all the session's leases.
        """
        self._released: deque[tuple[str, bool]] = deque(maxlen=RELEASES_REMEMBERED_MAX)
        """The recent releases, as (lease id, True if the release kept the resource)."""
        self._changes_begun = 0
        self._changes_ended = 0
        self._untracked_lease_count: int | None = 0
        """The number of the session's leases that were not acquired through this object, or None if unknown."""
        self._release_lost_at_ms: int | None = None
        """The cluster time from which the leases of a lost session may be released.

        Heartbeats continue for a lost session's open `with` blocks. This is when it would have expired without them.
        """
        self._lock = asyncio.Lock()
        self._reacquired_count = 0
        """The number of leases that were acquired again since the last recovery was logged."""
        self._recovery_count = 0
        self._changed = asyncio.Condition()

    @property
    def session_id(self) -> str:
        """The current session id, or "" before `open`."""
        return self._recovery.session_id

    @property
    def has_unsent_calls(self) -> bool:
        """True if a heartbeat has yet to send a queued call, or to release a lease that the program never received."""
        return bool(self.owed) or self._recovery.leaked.has_unsent_releases

    def leave_event_loop(self) -> None:
        """Replace everything that is bound to the current event loop. No call may be running."""
        self.stream = Stream(self._caller, self._state)
        self._lock = asyncio.Lock()
        self._changed = asyncio.Condition()

    def call_timeout_s(self) -> float:
        """Return the timeout for a heartbeat's next call, which is the time until the session's deadline.

        Once that deadline has passed, the timeout is a fixed fraction of the TTL.
        """
        return self._state.deadline.remaining_s or max(ATTEMPT_S_MIN, self._state.ttl * OVERDUE_CALL_SHARE)

    # -- The session ---------------------------------------------------------------------------------------------------

    async def open(self) -> None:
        """Open the session on the cluster. Raises the same errors as `Sessions.open`."""
        answer = await self._calls.call_open(self.holder, self._state.ttl, None, ticket=self.ticket)
        self._recovery = self._create_recovery(answer.message.session.id)
        self._last_synced = (self.session_id, incarnation_from_response(answer.message))
        self._state.note_renewal(answer.first_sent_ns, answer.message.session.remaining_ms)
        self.stream.ensure_open(self.session_id)

    def _create_recovery(self, session_id: str) -> Recovery:
        return Recovery(
            self._caller,
            session_id,
            LeakedLeases(self._caller, session_id),
            self._state.resumes,
            self.call_timeout_s,
            self._replace_lease,
        )

    async def renew(self, within_s: float) -> None:
        """Renew the session. If the cluster lacks the session or its leases, recover them first.

        Raises `SessionEnded` or `SessionNotFound` if the session cannot be recovered. The caller should retry after any
        other `GarbageTruckError`.
        """
        async with self._lock:
            while True:
                if self._state.deadline.is_final and not self._state.deadline.remaining_ns:
                    self._state.deadline.freeze()
                ended_before = self._changes_ended
                try:
                    answer = await self._calls.call_renew(self.session_id, within_s)
                except (SessionEnded, SessionNotFound) as error:
                    await self._replace_session(error)
                    continue
                incarnation = incarnation_from_response(answer.message)
                if self._cluster_has_all_leases(self.session_id, incarnation):
                    break
                try:
                    await self._recovery.recover(self._state.tracked.values())
                except SessionEnded, SessionNotFound:
                    continue  # The new session has expired too. The next renewal handles that.
                if incarnation.follows(self._last_synced[1]):
                    await self._repeat_releases()
                # The loop renews again, to cover the leases acquired meanwhile.
                await self._record_leases_recovered(incarnation)
            self._state.note_renewal(answer.sent_ns, answer.message.remaining_ms)
            self.stream.ensure_open(self.session_id)
            await self._reconcile_leases_and_retry_calls(answer.message, exact=self._changes_begun == ended_before)

    async def _repeat_releases(self) -> None:
        """Send the session's recent releases again after a restore, including those that made a resource permanent.

        The restored cluster refuses a release if it does not know the lease or has already ended it. That is harmless.
        """
        self._recovery.leaked.requeue_releases_after_restore()
        staying = {each.keep_lease_id for each in self._state.tracked.values() if each.keep_lease_id == each.lease.id}
        for ids in batched(sorted(staying), BATCH_ITEMS_MAX):
            await self._lease_calls.release_many(ids, self.call_timeout_s(), keep_resource=True, lease_stays=True)
        for keeps in (True, False):
            lease_ids = [each for each, kept in self._released if kept is keeps and each not in staying]
            for ids in batched(lease_ids, BATCH_ITEMS_MAX):
                await self._lease_calls.release_many(ids, self.call_timeout_s(), keep_resource=keeps)

    def _cluster_has_all_leases(self, session_id: str, incarnation: Incarnation) -> bool:
        """Return True if the cluster is known to have all the session's leases under `session_id`.

        `incarnation` must match too, because a restore from a backup may have lost leases.
        """
        return session_id == self._last_synced[0] and not incarnation.follows(self._last_synced[1])

    def _was_restored(self, error: SessionEnded | SessionNotFound) -> bool:
        """Return True if the error shows that a restore has lost the session."""
        return isinstance(error, SessionNotFound) and incarnation_from_error(error).follows(self._last_synced[1])

    def _has_expired(self, error: SessionEnded | SessionNotFound) -> bool:
        """Return True if the error shows that the session has expired, and was not closed or lost in a restore."""
        if isinstance(error, SessionEnded):
            return error.metadata.get("end_reason") == "expired"
        # The session ended so long ago that the cluster forgot it. How its leases ended is found out later,
        # when the client tries to acquire them again.
        return incarnation_from_error(error) == self._last_synced[1]

    def _may_replace_session(self, error: SessionEnded | SessionNotFound) -> bool:
        if self._was_restored(error):
            return True
        return self._state.resumes and not self._state.is_over and self._has_expired(error)

    async def _replace_session(self, error: SessionEnded | SessionNotFound) -> None:
        """Open a new session in place of the one that has ended, or raise `error` if it may not be replaced."""
        if not self._may_replace_session(error):
            raise error
        if not self._was_restored(error):
            # The local deadline is marked as passed, because the clock of a paused machine may not have reached it yet.
            self._state.deadline.cap_after_unknown_renewal(0, 0)
        opened = await self._calls.call_open(
            self.holder, self._state.ttl, self.call_timeout_s(), replaces=self.session_id, ticket=self.ticket
        )
        self._recovery = self._create_recovery(opened.message.session.id)

    async def _replace_session_or_raise(
        self, session_id: str, error: SessionEnded | SessionNotFound, within_s: float
    ) -> None:
        """Replace the session after a call in `session_id` was refused, unless a heartbeat has already done so.

        Raises `error` if the session may not be replaced.
        """
        if self.session_id == session_id:
            if not self._may_replace_session(error):
                raise error
            await self.renew(within_s)

    def _replace_lease(self, tracked: TrackedLease, message: lease_pb2.Lease) -> None:
        """Update a tracked lease with the id and the record of the lease that replaces it."""
        self._state.tracked.pop(tracked.lease.id, None)
        self._leases.register_anew(tracked.lease, message)
        self._state.tracked[tracked.lease.id] = tracked
        self._reacquired_count += 1
        if tracked.has_unanswered_keep:  # That keep was for the former lease.
            tracked.has_unanswered_keep = False
            tracked.leaving = False

    async def _record_leases_recovered(self, incarnation: Incarnation) -> None:
        """Record that the cluster has all leases again, log that, and wake the callers of `registered_anew`."""
        former_id, former = self._last_synced
        self._last_synced = (self.session_id, incarnation)
        count = self._reacquired_count
        self._reacquired_count = 0
        is_anew = count > 0 or former_id != self.session_id
        if incarnation.follows(former):
            text = f"in incarnation {incarnation.number} of cluster {incarnation.cluster_id}, which was restored"
        else:
            text = f"in place of session {former_id}, which expired"
        level = logging.WARNING if is_anew else logging.INFO
        logger.log(
            level,
            "session %s continues %s: %d of %d leases were registered anew",
            self.session_id,
            text,
            count,
            len(self._state.tracked),
        )
        if is_anew:
            self._recovery_count += 1
            async with self._changed:
                self._changed.notify_all()

    async def registered_anew(self, after: int) -> int:
        """Wait until the session or its leases have been recovered more than `after` times, and return that count."""
        async with self._changed:
            await self._changed.wait_for(lambda: self._recovery_count > after)
        return self._recovery_count

    async def close(self, within_s: float, *, is_busy: bool) -> None:
        """Close the session on the cluster. Raises the same errors as `Sessions.close`.

        If an acquire is in flight (`is_busy`), or a lease may still be in use, the cleanups of the session's resources
        are delayed until its TTL has run out.
        """
        delays_cleanups = is_busy or bool(self._recovery.leaked)
        delays_cleanups |= any(each.in_block or each.wish is Wish.ABANDON for each in self._state.tracked.values())
        session_id = self.session_id
        try:
            await self._calls.call_close(session_id, None, on_behalf=delays_cleanups)
        except (SessionEnded, SessionNotFound) as error:
            if self._state.resumes and self._has_expired(error):
                return
            # A restore lost the session. Its leases are recovered before closing, so that their cleanups still run.
            await self._replace_session_or_raise(session_id, error, within_s)
            await self._calls.call_close(self.session_id, None, on_behalf=delays_cleanups)

    # -- What a heartbeat does besides renewing ------------------------------------------------------------------------

    async def _reconcile_leases_and_retry_calls(
        self, renewal: session_pb2.RenewSessionResponse, *, exact: bool
    ) -> None:
        """After a renewal, detect ended leases, release unused leases, and retry the calls that are queued in `owed`.

        Errors and timeouts are ignored, because the next heartbeat tries again.
        """
        if renewal.HasField("lease_count"):
            with suppress(GarbageTruckError, TimeoutError):
                async with asyncio.timeout(self._state.ttl * FIND_ENDED_SHARE):
                    await self._detect_and_recover_ended_leases(renewal.lease_count, exact=exact)
        leaked = self._recovery.leaked
        within_s = self._state.ttl * RELEASE_UNUSED_SHARE
        for tracked in [each for each in self._state.tracked.values() if each.wish is Wish.ABANDON]:
            leaked.lease_ids.append(tracked.lease.id)
            del self._state.tracked[tracked.lease.id]
        with suppress(GarbageTruckError, TimeoutError):
            async with asyncio.timeout(within_s):
                await self._release_unused_leases(self._find_unused_leases(renewal.header.clock_ms), within_s)
                await leaked.release(within_s)
                while self.owed:
                    # The call is first moved to the end of the queue, so that a call that keeps failing does not block
                    # the others.
                    call = self.owed.pop(0)
                    self.owed.append(call)
                    await call(within_s)
                    self.owed.remove(call)

    @contextmanager
    def _tracking_lease_change(self) -> Iterator[None]:
        """Mark an acquire or a release as in progress.

        This tells a concurrent heartbeat that its count of the session's leases may be outdated.
        """
        self._changes_begun += 1
        try:
            yield
        finally:
            self._changes_ended += 1

    async def _detect_and_recover_ended_leases(self, lease_count: int, *, exact: bool) -> None:
        """Check which of the session's leases have ended, unless the cluster's `lease_count` shows that none has.

        A lease can end while its session is active, if an operator releases it or forgets its resource.

        `exact` is False if an acquire or release overlapped the heartbeat. `lease_count` is then unreliable, because
        that change could hide the drop in the count from a lease that has ended.
        """
        active = [
            each
            for each in self._state.tracked.values()
            if not (each.leaving or each.lease.lost.is_given_back or each.lease.lost.is_set())
        ]
        if exact and lease_count - len(active) == self._untracked_lease_count:
            return
        self._untracked_lease_count = None
        await self._recovery.recover(active)
        if exact:
            # Never go below 0: a lagging node counts too few leases, and a negative number here would keep
            # the client from noticing the next lease that ends.
            still_active = [each for each in active if not each.lease.lost.is_set()]
            self._untracked_lease_count = max(0, lease_count - len(still_active))

    def _find_unused_leases(self, clock_ms: int) -> list[TrackedLease]:
        """Return the leases to release: those with `Wish.RELEASE`, and lost leases that no open `with` block uses.

        If the whole session is lost, its leases are left out until the time at which the session would have expired
        without heartbeats. Until then, the program may still make their resources permanent.
        """
        if self._state.deadline.is_frozen and self._release_lost_at_ms is None:
            self._release_lost_at_ms = clock_ms + round(self._state.ttl * 1_000)
        may_release_lost = self._release_lost_at_ms is None or clock_ms >= self._release_lost_at_ms
        return [
            each
            for each in self._state.tracked.values()
            if each.wish is Wish.RELEASE or (may_release_lost and each.is_lost_and_unused)
        ]

    async def _release_unused_leases(self, unused: list[TrackedLease], within_s: float) -> None:
        """Release the leases in batches, and stop tracking those that are gone."""
        for batch in batched(unused, BATCH_ITEMS_MAX):
            answer = await self._lease_calls.release_many([each.lease.id for each in batch], within_s)
            if not self._cluster_has_all_leases(self.session_id, incarnation_from_response(answer.message)):
                return  # The cluster was restored. The next heartbeat must recover the leases first.
            refused = parse_batch_item_errors(answer)
            for position, tracked in enumerate(batch):
                if is_release_final(refused.get(position)):
                    self._record_release(tracked)

    def _record_release(self, tracked: TrackedLease, *, kept: bool = False) -> None:
        self._released.append((tracked.lease.id, kept))
        self._leases.note_release(tracked.lease.id)
        self._state.tracked.pop(tracked.lease.id, None)

    # -- The program's calls -------------------------------------------------------------------------------------------

    async def acquire(self, tracked: TrackedLease, timeout: float | None) -> None:
        """Acquire the lease, which also renews the session. Raises the same errors as `Truck.acquire`."""
        session_id = self.session_id
        within_s = self._caller.resolve_timeout_s(timeout)
        with self._tracking_lease_change():
            try:
                answer = await self._send_acquire(tracked, timeout)
            except (SessionEnded, SessionNotFound) as error:
                await self._replace_session_or_raise(session_id, error, within_s)
                if tracked.wish is Wish.ABANDON:
                    raise
                session_id = self.session_id
                answer = await self._send_acquire(tracked, timeout)
            if tracked.asked.unkeep:
                self._leases.keeps.forget((self._caller.namespace, tracked.asked.resource))
            if not tracked.asked.resource:  # The cluster has found the resource by its ticket.
                granted = answer.message.lease
                tracked.asked = replace(tracked.asked, resource=granted.resource, generation=granted.generation)
                tracked.place_of_ticket = granted.place
            if answer.message.lease.kept or answer.message.lease.contains_kept:
                # The resource is already permanent, but a restore may lose the record of that. So if this lease has
                # to be acquired again, the new lease must have no cleanup.
                tracked.asked = replace(tracked.asked, cleanup=None)
            tracked.incarnation = incarnation_from_response(answer.message)
            is_synced = self._cluster_has_all_leases(session_id, tracked.incarnation)
            tracked.lease = self._leases.attach(answer, self._state.deadline, renewed=is_synced)
            self._state.tracked[tracked.lease.id] = tracked
            if not is_synced:
                with suppress(GarbageTruckError):  # The next heartbeat retries this, and logs any failure.
                    await self.renew(within_s)
        self.stream.ensure_open(self.session_id)
        await self.stream.wait_until_answered()

    async def _send_acquire(self, tracked: TrackedLease, timeout: float | None) -> Reply[Acquired]:
        """Send the acquire request. If its outcome is unknown, arrange to release any lease that it has created.

        Nothing is released if the caller gave a request id, because the caller can then repeat the call to get the
        lease.
        """
        recovery = self._recovery
        item = build_acquire_item(tracked.asked)
        own_id = ""
        item.session_id = recovery.session_id
        if not tracked.asked.request_id:
            item.request_id = own_id = self._caller.world.new_request_id()
            item.unique_request_id = True
        with recovery.leaked.recording_unknown_acquires(own_id):
            answer = await self._lease_calls.acquire(item, timeout)
        if self._state.resumes and (
            recovery is not self._recovery or answer.message.lease.end_reason == SESSION_EXPIRED
        ):
            message = f"session {recovery.session_id} expired before the acquire was answered"
            # The cluster has already applied `unkeep`, which makes the resource temporary again. So do not retry:
            # if the retry were refused, its error would wrongly suggest that nothing has changed.
            if tracked.asked.unkeep:
                raise OutcomeUnknown(f"{message}, so the resource's keep may have been undone and it may be erased")
            raise SessionEnded(message, metadata={"end_reason": "expired"})
        return answer

    async def release(self, tracked: TrackedLease, timeout: float | None, *, keep_resource: bool) -> None:
        """Release a lease. Raises the same errors as `Truck.release`.

        If the lease was lost in a restore or has expired, it is first acquired again, so that the release can still
        trigger the cleanup or make the resource permanent.
        """
        is_first = not tracked.leaving
        had_unanswered_keep = tracked.has_unanswered_keep
        is_protected = is_first or had_unanswered_keep
        tracked.leaving = True
        tracked.is_keep_in_flight = keep_resource and is_protected
        tracked.has_unanswered_keep = False
        incarnation = self._caller.connection.incarnation.number
        try:
            with self._tracking_lease_change():
                await self._send_release(tracked, timeout, is_protected=is_protected, keep_resource=keep_resource)
        except (LeaseEnded, LeaseNotFound) as error:
            tracked.lease.lost.set(error.message)
            self._state.tracked.pop(tracked.lease.id, None)
            raise
        except Refused:
            tracked.leaving = False  # The lease is still held, so it must be recovered after a restore.
            raise
        except Unavailable:
            tracked.leaving = not is_first  # The lease is still held, unless an earlier release may have been applied.
            tracked.has_unanswered_keep = had_unanswered_keep
            raise
        except OutcomeUnknown:
            tracked.has_unanswered_keep = keep_resource and is_protected
            raise
        finally:
            tracked.is_keep_in_flight = False
        self._record_release(tracked, kept=keep_resource)
        if keep_resource:
            lease = tracked.lease
            asked = tracked.asked
            kept = Kept(self.holder, lease.fencing_token, lease.id, asked.cleanup, asked.ticket, tracked.place)
            self._leases.keeps.remember((self._caller.namespace, lease.resource), kept, incarnation)
            if tracked.stays_after_keep:
                tracked.remainder = tracked.remainder or tracked.build_remainder()
                self._state.tracked[tracked.remainder.lease.id] = tracked.remainder

    async def release_optional(self, tracked: TrackedLease, timeout: float) -> None:
        """Release an optional lease. One that has kept repeats its keep, in case a restore has lost that (I14)."""
        lease_id = tracked.lease.id
        has_kept = lease_id == tracked.keep_lease_id
        tracked.leaving = True
        with self._tracking_lease_change():
            await self._lease_calls.release(lease_id, timeout, keep_resource=has_kept)
        if tracked.lease.id == lease_id:
            self._record_release(tracked, kept=has_kept)

    async def _send_release(
        self, tracked: TrackedLease, timeout: float | None, *, is_protected: bool, keep_resource: bool
    ) -> None:
        """Send the release.

        If the lease was meanwhile acquired again under a new id, repeat the release with that id. `is_protected` is
        True if no earlier release can have led to the resource's cleanup.
        """
        while True:
            lease_id = tracked.lease.id
            ticket = tracked.ticket_to_end
            try:
                await self._lease_calls.release(
                    lease_id,
                    timeout,
                    keep_resource=keep_resource,
                    moved_away=tracked.moved_away,
                    kept_as=tracked.kept_as,
                    lease_stays=tracked.stays_after_keep,
                    ticket_to_end=ticket,
                )
                if ticket:
                    tracked.ticket_to_end = ""
            except (LeaseEnded, LeaseNotFound) as error:
                if tracked.lease.id == lease_id and self._may_reacquire_before_release(
                    tracked, error, is_protected=is_protected
                ):
                    await self._recover_before_release(tracked, self._caller.resolve_timeout_s(timeout))
                if tracked.lease.id == lease_id:
                    raise
            if tracked.lease.id == lease_id:
                return

    def _may_reacquire_before_release(
        self, tracked: TrackedLease, error: LeaseEnded | LeaseNotFound, *, is_protected: bool
    ) -> bool:
        """Return True if a lease whose release failed with `error` may safely be acquired again."""
        if self._state.is_over or tracked.lease.lost.is_given_back:
            return False
        if isinstance(error, LeaseEnded):
            return self._state.resumes and error.metadata.get("end_reason") == SESSION_EXPIRED
        # If an earlier release was applied, the resource may have been cleaned. The lease must then not be acquired
        # again.
        may_be_held = is_protected or tracked.wish is Wish.KEEP
        return may_be_held and (self._state.resumes or incarnation_from_error(error).follows(tracked.incarnation))

    async def _recover_before_release(self, tracked: TrackedLease, within_s: float) -> None:
        """Acquire a missing lease again, so that its release can be retried."""
        lease_id = tracked.lease.id
        tracked.leaving = False
        try:
            await self.renew(within_s)
            # An earlier recovery may have skipped this lease, because its release was in flight.
            async with self._lock:
                if tracked.lease.id == lease_id:
                    try:
                        await self._recovery.recover([tracked])
                    except SessionEnded as error:
                        if self._may_replace_session(error):
                            raise Unavailable(f"session {self.session_id} has just expired") from error
                        raise
        except Refused as error:
            if not self._state.resumes or isinstance(error, UNRELATED_REFUSALS):
                raise
            raise Unavailable(f"{tracked.lease.resource!r} could not be leased again yet: {error.message}") from error
        finally:
            tracked.leaving = True
