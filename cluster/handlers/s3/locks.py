"""Makes cleanups wait for S3 objects that are under a retention period or a hold. Both are called locks here.

A lock is discovered only when the store refuses a deletion, so ordinary deletions cost no extra request. The refusal is
cached. When the handler later inspects the target, it raises `NotYet` for as long as the store confirms the locks. That
postpones the cleanup without a claim.

Invariants:

- A cleanup waits only if there is evidence of a lock (I17): the error response reports one, or the store shows one on
  the object's version.
- The cache can only delay a deletion. If the cache is lost, the store simply refuses the next attempt again.
- A lock that cannot be read postpones the cleanup only once. After that, the deletion is tried again, to test whether
  the lock still exists.

This module does not deal with botocore, or with the cluster's claims on cleanups. Its code runs on one event loop.
"""

import asyncio
import math
from collections import OrderedDict
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from math import isfinite
from time import monotonic

from garbagetruck.base.printing import format_moment
from garbagetruck.cluster.handlers.interface import NotYet
from garbagetruck.cluster.handlers.s3.errors import UNKNOWN_LOCK, Lock
from garbagetruck.cluster.handlers.s3.options import Place
from garbagetruck.cluster.handlers.s3.store import SHARED_WAIT_S, Deletable, Store
from garbagetruck.cluster.handlers.services import RETRY_DELAY_S_MAX, RETRY_DELAY_S_MIN
from garbagetruck.cluster.handlers.witnesses import TimedWait

POLL_S_MIN = 5.0
POLL_S_MAX = 3_600.0
"""The longest interval between checks of an S3 object lock that may be lifted early, such as a legal hold.

The interval starts at `POLL_S_MIN`, and doubles after each check.
"""
READS_IN_FLIGHT_MAX = 8
"""The maximum number of concurrent requests that read the locks of one cleanup's objects."""
REMEMBERED_MAX = 50_000
"""The maximum number of S3 object locks that are cached across all cleanups.

If a cleanup's locks do not fit into the cache, the cleanup stays in the "accepted" state (deletion in progress). It
then finds out whether the locks have ended by retrying its deletion.
"""
ABANDONED_S = 2 * RETRY_DELAY_S_MAX
"""How long cached locks are kept without being polled.

Polling stops when the resource is leased again, or when another node becomes the leader.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class LockedContents:
    """The object locks that prevented a cleanup attempt from deleting anything."""

    identity: str
    locks: Mapping[Deletable, Lock]
    is_complete: bool
    """True if the attempt's listing covered the whole target, and was not truncated."""
    is_readable: bool
    """True if the store lets the locks be read, and the locks explain every failed deletion.

    The handler can then poll the locks instead of retrying the deletion.
    """

    def describe(self) -> str:
        """Return a message for the operator about the lock that lasts longest.

        The object's key is put at the end of the message, because long messages are truncated.
        """
        found = max(self.locks, key=lambda each: self.locks[each].until_s)
        lock = self.locks[found]
        text = f"the object is under {lock.kind}"
        if len(self.locks) > 1:
            text = f"{len(self.locks)} objects or versions are locked, and one is under {lock.kind}"
        if math.isfinite(lock.until_s):
            text += f" until {format_moment(int(lock.until_s * 1_000))}"
        if lock == UNKNOWN_LOCK:
            text += "; to see when the lock ends, allow s3:GetObjectRetention and s3:GetObjectLegalHold"
        if not self.is_complete:
            text += (
                "; one attempt lists at most `objects_max` objects, so the unlisted ones also stay until the lock ends"
            )
        return f"{text} (key {found.key!r})"


@dataclass(slots=True)
class _Wait:
    """The cached state of a cleanup that is waiting for object locks to end."""

    contents: LockedContents
    began_s: float
    polled_s: float
    has_raised_not_yet: bool = False
    """True if `observe` has postponed the cleanup, by raising `NotYet`, since the store last refused the deletion."""


class Locks:
    """Tracks the cleanups in one S3 store that are waiting for a retention period or hold to end."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._waits: OrderedDict[Place, _Wait] = OrderedDict()
        """The waiting cleanups by their S3 location, with the least recently polled first."""
        self._lock_count = 0

    async def read_locks(
        self, bucket: str, named: Collection[Deletable], suspected: Collection[Deletable], timeout_s: float
    ) -> dict[Deletable, Lock | None]:
        """Read the retention or hold of each object version concurrently, and return the results that arrived in time.

        `named` are the versions for which the store has reported a lock. `suspected` are the versions whose deletion
        was denied without a clear reason. Reading stops at the timeout, or as soon as one of `suspected` shows no lock.
        """
        locks: dict[Deletable, Lock | None] = {}
        waiting = [*named, *suspected]

        async def read_queued_locks() -> None:
            while waiting:
                found = waiting.pop()
                locks[found] = await self._store.get_lock(bucket, found)
                if locks[found] is None and found in suspected:
                    waiting.clear()

        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s), asyncio.TaskGroup() as workers:
                for _ in range(min(READS_IN_FLIGHT_MAX, len(waiting))):
                    workers.create_task(read_queued_locks())
        return locks

    def cache_locks(self, place: Place, contents: LockedContents) -> float:
        """Cache the locks that blocked a deletion, and return the seconds until the target should be observed again."""
        now_s = monotonic()
        began_s = self._waits[place].began_s if place in self._waits else now_s
        self.forget(place)
        self._evict_unpolled_locks()
        if self._lock_count + len(contents.locks) > REMEMBERED_MAX:
            return self._compute_poll_delay_s(contents.locks.values(), POLL_S_MAX)
        self._waits[place] = _Wait(contents, began_s, polled_s=now_s)
        self._lock_count += len(contents.locks)
        # Retry soon. The long wait begins at the next call of `observe`, since only that method may raise `NotYet`.
        return RETRY_DELAY_S_MIN

    def forget(self, place: Place) -> None:
        """Remove the cached locks of a target, if there are any."""
        if (wait := self._waits.pop(place, None)) is not None:
            self._lock_count -= len(wait.contents.locks)

    async def raise_if_locked(self, place: Place, identity: str) -> None:
        """Raise `NotYet` if locks blocked the last attempt to delete this target, and would block another attempt.

        This applies only if the target has not changed since that attempt.
        """
        wait = self._waits.get(place)
        if wait is None or wait.contents.identity != identity:
            return
        wait.polled_s = monotonic()
        self._waits.move_to_end(place)
        contents = wait.contents
        suspected = contents.locks if contents.is_readable else {}
        answers = await self.read_locks(place.bucket, (), suspected, SHARED_WAIT_S)
        confirmed = {found: lock for found, lock in answers.items() if lock is not None}
        if len(confirmed) < len(answers):
            return  # a lock may have ended, so let the deletion be tried again
        if wait.has_raised_not_yet and len(confirmed) < len(contents.locks):
            return  # some locks could not be read, so only another deletion can show whether they still exist
        wait.has_raised_not_yet = True
        contents = replace(contents, locks={**contents.locks, **confirmed})
        delay_s = self._compute_poll_delay_s(contents.locks.values(), wait.polled_s - wait.began_s)
        all_have_dates = all(isfinite(each.until_s) for each in contents.locks.values())
        if all_have_dates:
            raise TimedWait(contents.describe(), again_in_s=delay_s)
        raise NotYet(contents.describe(), again_in_s=delay_s)

    def _compute_poll_delay_s(self, locks: Collection[Lock], waited_s: float) -> float:
        """Return the seconds until the locks should be polled again.

        The delay grows with the time waited so far. If no lock can end within that delay, the delay is extended. If all
        locks expire within it, it is shortened.
        """
        now_s = self._store.now_s()
        delay_s = min(max(waited_s, POLL_S_MIN), POLL_S_MAX)
        if all(each.is_irrevocable for each in locks):
            delay_s = max(delay_s, min(each.until_s for each in locks) - now_s)
        left_s = max(each.until_s for each in locks) - now_s
        if left_s > -POLL_S_MIN:  # an expiry date that is long past would otherwise cause a poll every second
            delay_s = min(delay_s, left_s)
        return min(max(delay_s, RETRY_DELAY_S_MIN), RETRY_DELAY_S_MAX)

    def _evict_unpolled_locks(self) -> None:
        while self._waits:
            place, wait = next(iter(self._waits.items()))
            if monotonic() - wait.polled_s < ABANDONED_S:
                return
            self.forget(place)
