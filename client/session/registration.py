"""Keeps a session and its leases registered with the cluster, across restores and, with `resume`, expiries.

- A session is replaced only if a later incarnation of the same cluster lacks it, or if it resumes and has expired.
  Otherwise an unknown or ended session is over.
- After a restore or a replacement, the deadline is extended only once the cluster has every lease again (`recovery`).
- A restore may have lost releases and keeps, and the session would renew those leases for ever. So it repeats them.
  If it has lost the lease, too, `calls/keeps.py` repeats the keep.
- A heartbeat also finds the leases that others ended, and releases those that the program does not use.

`heartbeat` decides when heartbeats are due, and when to give up.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

from garbagetruck.base.batching import batched
from garbagetruck.client.calls.keeps import Kept
from garbagetruck.client.calls.leases import BATCH_ITEMS_MAX, LeaseCalls, Leases, item_of
from garbagetruck.client.calls.services import Sessions
from garbagetruck.client.connection import (
    ATTEMPT_S_MIN,
    UNKNOWN_INCARNATION,
    Incarnation,
    Reply,
    incarnation_of_answer,
    incarnation_of_refusal,
    item_errors,
)
from garbagetruck.client.connection.caller import Caller
from garbagetruck.client.connection.coalescing import ITEM_FIELDS_LEVEL, Acquired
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
from garbagetruck.client.logs import logger_of
from garbagetruck.client.session.leaked_leases import RELEASES_REMEMBERED_MAX, LeakedLeases, is_over
from garbagetruck.client.session.recovery import NOT_ABOUT_THE_LEASE, SESSION_EXPIRED, Recovery
from garbagetruck.client.session.state import SessionState
from garbagetruck.client.session.stream import Stream
from garbagetruck.client.session.tracked_lease import TrackedLease, Wish
from garbagetruck.v1 import lease_pb2, session_pb2

FIND_ENDED_SHARE = 0.2
RELEASE_UNUSED_SHARE = 0.1
"""The shares of the TTL that a heartbeat may spend on finding ended leases and on releasing unused ones.

The next heartbeat is due after that.
"""
OVERDUE_CALL_SHARE = 0.5
"""The share of the TTL that a call may take past the deadline. The pauses between its attempts are shorter still."""

logger = logger_of("registration")


class Registration:
    """The cluster's side of one session. Use it only on the loop of its connection."""

    def __init__(self, caller: Caller, leases: Leases, state: SessionState, *, holder: str) -> None:
        self._caller = caller
        self._calls = Sessions(caller)
        self._lease_calls = LeaseCalls(caller)
        self._leases = leases
        self._state = state
        self.holder = holder
        self.ticket = ""
        """Of the latest block that had one. While it is open, no alarm or quota refuses a session."""
        self.stream = Stream(caller, state)
        self.owed: list[Callable[[float], Awaitable[object]]] = []
        """Calls that heartbeats repeat until they succeed. Each takes its timeout."""
        self._recovery = self._recovery_into("")
        self._complete_in = ("", UNKNOWN_INCARNATION)
        """The session id and the incarnation that last had every lease."""
        self._released: deque[tuple[str, bool]] = deque(maxlen=RELEASES_REMEMBERED_MAX)
        """Each lease's id, and whether it kept its resource."""
        self._changes_begun = self._changes_ended = 0
        self._of_others: int | None = 0
        """How many of the session's leases were not acquired here, as of the last check. None: unknown."""
        self._drop_at_ms: int | None = None
        """The cluster time by which a lost session would have expired, had its blocks not kept it alive."""
        self._lock = asyncio.Lock()
        self._unannounced = 0
        """How many leases were acquired again since the last announcement."""
        self._times_anew = 0
        self._changed = asyncio.Condition()

    @property
    def session_id(self) -> str:
        """Empty before `open`."""
        return self._recovery.session_id

    def call_s(self) -> float:
        """How long the next call of a heartbeat may take."""
        return self._state.deadline.remaining_s or max(ATTEMPT_S_MIN, self._state.ttl * OVERDUE_CALL_SHARE)

    # -- The session ---------------------------------------------------------------------------------------------------

    async def open(self) -> None:
        """Raises as `Sessions.open`."""
        answer = await self._calls.call_open(self.holder, self._state.ttl, None, ticket=self.ticket)
        self._recovery = self._recovery_into(answer.message.session.id)
        self._complete_in = (self.session_id, incarnation_of_answer(answer.message))
        self._state.note_renewal(answer.first_sent_ns, answer.message.session.remaining_ms)
        self.stream.follow(self.session_id)

    def _recovery_into(self, session_id: str) -> Recovery:
        return Recovery(
            self._caller,
            session_id,
            LeakedLeases(self._caller, session_id),
            self._state.resumes,
            self.call_s,
            self._take,
        )

    async def renew(self, within_s: float) -> None:
        """Renew the session. If the cluster lacks the session or its leases, recover them first.

        Raises `SessionEnded` or `SessionNotFound` if the session is over. Retry after any other `GarbageTruckError`.
        """
        async with self._lock:
            while True:
                if self._state.deadline.is_final and not self._state.deadline.remaining_ns:
                    self._state.deadline.freeze()
                ended_before = self._changes_ended
                try:
                    answer = await self._calls.call_renew(self.session_id, within_s)
                except (SessionEnded, SessionNotFound) as error:
                    await self._replace(error)
                    continue
                incarnation = incarnation_of_answer(answer.message)
                if self._is_complete(self.session_id, incarnation):
                    break
                try:
                    await self._recovery.recover(self._state.tracked.values())
                except (SessionEnded, SessionNotFound):  # the new session has expired, too; the next renewal says so
                    continue
                if incarnation.follows(self._complete_in[1]):
                    await self._repeat_releases()
                await self._note_complete(incarnation)  # and renew again, for the leases acquired since
            self._state.note_renewal(answer.sent_ns, answer.message.remaining_ms)
            self.stream.follow(self.session_id)
            await self._tidy(answer.message, exact=self._changes_begun == ended_before)

    async def _repeat_releases(self) -> None:
        """The restored cluster refuses to release a lease that it lacks or has ended. That is harmless."""
        self._recovery.leaked.note_restore()
        for keeps in (True, False):
            for ids in batched([each for each, kept in self._released if kept is keeps], BATCH_ITEMS_MAX):
                await self._lease_calls.release_many(ids, self.call_s(), keep_resource=keeps)

    def _is_complete(self, session_id: str, incarnation: Incarnation) -> bool:
        """Whether an answer about that session, from that incarnation, holds for all leases."""
        return session_id == self._complete_in[0] and not incarnation.follows(self._complete_in[1])

    def _was_restored(self, error: SessionEnded | SessionNotFound) -> bool:
        return isinstance(error, SessionNotFound) and incarnation_of_refusal(error).follows(self._complete_in[1])

    def _has_expired(self, error: SessionEnded | SessionNotFound) -> bool:
        if isinstance(error, SessionEnded):
            return error.metadata.get("end_reason") == "expired"
        return incarnation_of_refusal(error) == self._complete_in[1]  # long ago; its leases will say how they ended

    def _may_replace(self, error: SessionEnded | SessionNotFound) -> bool:
        return self._was_restored(error) or (
            self._state.resumes and not self._state.is_over and self._has_expired(error)
        )

    async def _replace(self, error: SessionEnded | SessionNotFound) -> None:
        """Open another session in place of the one that was refused, or raise that refusal."""
        if not self._may_replace(error):
            raise error
        if not self._was_restored(error):
            self._state.deadline.doubt(0, 0)  # a machine that was paused may not have seen it pass
        opened = await self._calls.call_open(
            self.holder, self._state.ttl, self.call_s(), replaces=self.session_id, ticket=self.ticket
        )
        self._recovery = self._recovery_into(opened.message.session.id)

    async def _renew_replaced(self, session_id: str, error: SessionEnded | SessionNotFound, within_s: float) -> None:
        """After a call in that session was refused: replace the session, unless a heartbeat did. Or raise `error`."""
        if self.session_id == session_id:
            if not self._may_replace(error):
                raise error
            await self.renew(within_s)

    def _take(self, tracked: TrackedLease, message: lease_pb2.Lease) -> None:
        self._state.tracked.pop(tracked.lease.id, None)
        self._leases.register_anew(tracked.lease, message)
        self._state.tracked[tracked.lease.id] = tracked
        self._unannounced += 1

    async def _note_complete(self, incarnation: Incarnation) -> None:
        (former_id, former), self._complete_in = self._complete_in, (self.session_id, incarnation)
        count = self._unannounced
        self._unannounced = 0
        is_anew = count > 0 or former_id != self.session_id
        if incarnation.follows(former):
            text = f"in incarnation {incarnation.number} of cluster {incarnation.cluster_id}, which was restored"
        else:
            text = f"in place of session {former_id}, which expired"
        logger.log(
            logging.WARNING if is_anew else logging.INFO,
            "session %s goes on %s: %d of %d leases were registered anew",
            self.session_id,
            text,
            count,
            len(self._state.tracked),
        )
        if is_anew:
            self._times_anew += 1
            async with self._changed:
                self._changed.notify_all()

    async def registered_anew(self, after: int) -> int:
        """Return how often something was registered anew, as soon as that is more than `after`."""
        async with self._changed:
            await self._changed.wait_for(lambda: self._times_anew > after)
        return self._times_anew

    async def close(self, within_s: float, *, is_busy: bool) -> None:
        """Close the session. Cleanups wait for the rest of the TTL if it `is_busy`, or if a lease may still be in use.

        Raises as `Sessions.close`.
        """
        waits = is_busy or bool(self._recovery.leaked)
        waits |= any(each.in_block or each.wish is Wish.ABANDON for each in self._state.tracked.values())
        if waits and (self._caller.connection.feature_level or 0) < ITEM_FIELDS_LEVEL:
            return  # this cluster ignores `on_behalf`, so the session expires instead
        session_id = self.session_id
        try:
            await self._calls.call_close(session_id, None, on_behalf=waits)
        except (SessionEnded, SessionNotFound) as error:
            if self._state.resumes and self._has_expired(error):
                return
            # Register the leases first, so that their resources are cleaned and not forgotten.
            await self._renew_replaced(session_id, error, within_s)
            await self._calls.call_close(self.session_id, None, on_behalf=waits)

    # -- What a heartbeat does besides renewing ------------------------------------------------------------------------

    async def _tidy(self, renewal: session_pb2.RenewSessionResponse, *, exact: bool) -> None:
        """Whatever fails here is left to the next heartbeat."""
        if renewal.HasField("lease_count"):
            with suppress(GarbageTruckError, TimeoutError):
                async with asyncio.timeout(self._state.ttl * FIND_ENDED_SHARE):
                    await self._find_ended(renewal.lease_count, exact=exact)
        leaked = self._recovery.leaked
        within_s = self._state.ttl * RELEASE_UNUSED_SHARE
        for tracked in [each for each in self._state.tracked.values() if each.wish is Wish.ABANDON]:
            leaked.lease_ids.append(tracked.lease.id)
            del self._state.tracked[tracked.lease.id]
        with suppress(GarbageTruckError, TimeoutError):
            async with asyncio.timeout(within_s):
                await self._release(self._unused(renewal.header.clock_ms), within_s)
                await leaked.release(within_s)
                while self.owed:
                    self.owed.append(call := self.owed.pop(0))  # one that keeps failing lets the others go first
                    await call(within_s)
                    self.owed.remove(call)

    @contextmanager
    def _changing(self) -> Iterator[None]:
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
        active = [
            each
            for each in self._state.tracked.values()
            if not (each.leaving or each.lease.lost.is_given_back or each.lease.lost.is_set())
        ]
        if exact and lease_count - len(active) == self._of_others:
            return
        self._of_others = None
        await self._recovery.recover(active)
        if exact:
            # A lagging node counts too few leases. A negative result would hide the next lease that ends.
            self._of_others = max(0, lease_count - sum(not each.lease.lost.is_set() for each in active))

    def _unused(self, clock_ms: int) -> list[TrackedLease]:
        """The leases whose release failed, and the lost ones without a block.

        Those of a lost session stay as long as they would have without heartbeats: their holder may still keep them.
        """
        if self._state.deadline.is_frozen and self._drop_at_ms is None:
            self._drop_at_ms = clock_ms + round(self._state.ttl * 1_000)
        drops = self._drop_at_ms is None or clock_ms >= self._drop_at_ms
        return [
            each for each in self._state.tracked.values() if each.wish is Wish.RELEASE or (drops and each.is_dropped)
        ]

    async def _release(self, unused: list[TrackedLease], within_s: float) -> None:
        for batch in batched(unused, BATCH_ITEMS_MAX):
            answer = await self._lease_calls.release_many([each.lease.id for each in batch], within_s)
            if not self._is_complete(self.session_id, incarnation_of_answer(answer.message)):
                return  # the next heartbeat first registers what this incarnation lacks
            refused = item_errors(answer)
            for position, tracked in enumerate(batch):
                if is_over(refused.get(position)):
                    self._note_release(tracked)

    def _note_release(self, tracked: TrackedLease, *, kept: bool = False) -> None:
        self._released.append((tracked.lease.id, kept))
        self._leases.note_release(tracked.lease.id)
        self._state.tracked.pop(tracked.lease.id, None)

    # -- The program's calls -------------------------------------------------------------------------------------------

    async def acquire(self, tracked: TrackedLease, timeout: float | None) -> None:
        """Acquire the lease, which renews the session. Raises as `Truck.acquire`."""
        session_id = self.session_id
        within_s = self._caller.within_s(timeout)
        with self._changing():
            try:
                answer = await self._send_acquire(tracked, timeout)
            except (SessionEnded, SessionNotFound) as error:
                await self._renew_replaced(session_id, error, within_s)
                if tracked.wish is Wish.ABANDON:
                    raise
                session_id = self.session_id
                answer = await self._send_acquire(tracked, timeout)
            if tracked.asked.unkeep:
                self._leases.keeps.forget((self._caller.namespace, tracked.asked.resource))
            if answer.message.lease.kept or answer.message.lease.contains_kept:
                tracked.asked = replace(tracked.asked, cleanup=None)  # a restore may lose that keep, too
            tracked.incarnation = incarnation_of_answer(answer.message)
            is_complete = self._is_complete(session_id, tracked.incarnation)
            tracked.lease = self._leases.attach(answer, self._state.deadline, renewed=is_complete)
            self._state.tracked[tracked.lease.id] = tracked
            if not is_complete:
                with suppress(GarbageTruckError):  # the next heartbeat does it, or says what is wrong
                    await self.renew(within_s)
        self.stream.follow(self.session_id)
        await self.stream.wait()

    async def _send_acquire(self, tracked: TrackedLease, timeout: float | None) -> Reply[Acquired]:
        """A caller that gave a request id may repeat the call, so its lease is not leaked."""
        recovery = self._recovery
        item = item_of(tracked.asked)
        own_id = ""
        item.session_id = recovery.session_id
        if not tracked.asked.request_id:
            item.request_id = own_id = self._caller.world.new_request_id()
            item.unique_request_id = True
        with recovery.leaked.acquiring(own_id):
            answer = await self._lease_calls.acquire(item, timeout)
        if self._state.resumes and (
            recovery is not self._recovery or answer.message.lease.end_reason == SESSION_EXPIRED
        ):
            message = f"session {recovery.session_id} expired before the acquire was answered"
            if tracked.asked.unkeep:  # it was applied, so a refusal of its repetition would mislead
                raise OutcomeUnknown(f"{message}, and the resource may be erased now")
            raise SessionEnded(message, metadata={"end_reason": "expired"})
        return answer

    async def release(self, tracked: TrackedLease, timeout: float | None, *, keep_resource: bool) -> None:
        """Release a lease. If a restore or an expiry took it, recover it first, so that its cleanup or keep counts.

        Raises as `Truck.release`.
        """
        is_first = not tracked.leaving
        tracked.leaving = True
        incarnation = self._caller.connection.incarnation.number
        try:
            with self._changing():
                await self._send_release(tracked, timeout, is_first=is_first, keep_resource=keep_resource)
        except (LeaseEnded, LeaseNotFound) as error:
            tracked.lease.lost.set(error.message)
            self._state.tracked.pop(tracked.lease.id, None)
            raise
        except Refused:
            tracked.leaving = False  # it is held as before, so a restored cluster has to know it, too
            raise
        except Unavailable:
            tracked.leaving = not is_first  # still held, unless an earlier release had an unknown outcome
            raise
        self._note_release(tracked, kept=keep_resource)
        if keep_resource:
            lease = tracked.lease
            asked = tracked.asked
            kept = Kept(self.holder, lease.fencing_token, lease.id, asked.cleanup, asked.ticket, tracked.place)
            self._leases.keeps.note((self._caller.namespace, lease.resource), kept, incarnation)

    async def _send_release(
        self, tracked: TrackedLease, timeout: float | None, *, is_first: bool, keep_resource: bool
    ) -> None:
        while True:
            lease_id = tracked.lease.id
            try:
                return await self._lease_calls.release(
                    lease_id,
                    timeout,
                    keep_resource=keep_resource,
                    moved_away=tracked.moved_away,
                    kept_as=tracked.kept_as,
                )
            except (LeaseEnded, LeaseNotFound) as error:
                if tracked.lease.id == lease_id and self._may_recover(tracked, error, is_first=is_first):
                    await self._recover(tracked, self._caller.within_s(timeout))
                if tracked.lease.id == lease_id:
                    raise

    def _may_recover(self, tracked: TrackedLease, error: LeaseEnded | LeaseNotFound, *, is_first: bool) -> bool:
        if self._state.is_over or tracked.lease.lost.is_given_back:
            return False
        if isinstance(error, LeaseEnded):
            return self._state.resumes and error.metadata.get("end_reason") == SESSION_EXPIRED
        # An earlier release may have been applied, and the resource cleaned.
        may_be_held = is_first or tracked.wish is Wish.KEEP
        return may_be_held and (self._state.resumes or incarnation_of_refusal(error).follows(tracked.incarnation))

    async def _recover(self, tracked: TrackedLease, within_s: float) -> None:
        lease_id = tracked.lease.id
        tracked.leaving = False
        try:
            await self.renew(within_s)
            async with self._lock:  # its release may have been in flight when the others were recovered
                if tracked.lease.id == lease_id:
                    try:
                        await self._recovery.recover([tracked])
                    except SessionEnded as error:
                        if self._may_replace(error):
                            raise Unavailable(f"session {self.session_id} has just expired") from error
                        raise
        except Refused as error:
            if not self._state.resumes or isinstance(error, NOT_ABOUT_THE_LEASE):
                raise
            raise Unavailable(f"{tracked.lease.resource!r} is not leased again yet: {error.message}") from error
        finally:
            tracked.leaving = True
