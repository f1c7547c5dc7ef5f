"""Waits for objects that the store retains or holds.

Only a refused deletion shows a lock, so ordinary deletions cost no further request. The refusal is remembered, and
later observations answer "not yet" without a claim, for as long as the store confirms the locks.

Invariants:

- A cleanup waits only on evidence (I17): the refusal names a lock, or the store shows one on the refused version.
- What is remembered can only delay a deletion. Without it, the next attempt is refused again.
- A lock that cannot be read answers one observation. Then another deletion tests it.

Must not know: botocore, claims. Runs on one event loop.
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
from garbagetruck.cluster.handlers.s3.store import SHARED_WAIT_S, ObjectVersion, Store
from garbagetruck.cluster.handlers.services import AGAIN_S_MAX, AGAIN_S_MIN
from garbagetruck.cluster.handlers.witnesses import TimedWait

POLL_S_MIN = 5.0
POLL_S_MAX = 3_600.0
"""The time between two looks at a lock that may be lifted early doubles within these bounds."""
READS_IN_FLIGHT_MAX = 8
"""The most concurrent requests for the locks of one place."""
REMEMBERED_MAX = 50_000
"""Locks of all places. A further place waits as "accepted", and each of its polls is a deletion."""
ABANDONED_S = 2 * AGAIN_S_MAX
"""A wait without a poll for this long is forgotten: its resource was leased again, or another node leads."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LockedContents:
    """The locks that kept an attempt from removing anything."""

    identity: str
    locks: Mapping[ObjectVersion, Lock]
    is_complete: bool
    """Whether the attempt listed everything at the place."""
    is_readable: bool
    """Whether reading the locks is enough to tell that another attempt would remove nothing."""

    def describe(self) -> str:
        """Name the lock that lasts longest. The key comes last, since a long message is cut."""
        found = max(self.locks, key=lambda each: self.locks[each].until_s)
        lock = self.locks[found]
        text = f"the object is under {lock.kind}"
        if len(self.locks) > 1:
            text = f"{len(self.locks)} objects or versions are locked, and one is under {lock.kind}"
        if math.isfinite(lock.until_s):
            text += f" until {format_moment(int(lock.until_s * 1_000))}"
        if lock == UNKNOWN_LOCK:
            text += "; to see until when, allow s3:GetObjectRetention and s3:GetObjectLegalHold"
        if not self.is_complete:
            text += "; the objects beyond objects_max wait, too"
        return f"{text} (key {found.key!r})"


@dataclass(slots=True)
class _Wait:
    contents: LockedContents
    began_s: float
    polled_s: float
    is_told: bool = False
    """Whether an observation has answered "not yet" since the last refusal."""


class Locks:
    """The places of one store that wait for locks."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._waits: OrderedDict[Place, _Wait] = OrderedDict()
        """In the order of their last polls."""
        self._lock_count = 0

    async def read(
        self, bucket: str, named: Collection[ObjectVersion], suspected: Collection[ObjectVersion], timeout_s: float
    ) -> dict[ObjectVersion, Lock | None]:
        """Read the locks of versions, until the timeout or until one of `suspected` shows none."""
        locks: dict[ObjectVersion, Lock | None] = {}
        waiting = [*named, *suspected]

        async def work() -> None:
            while waiting:
                found = waiting.pop()
                locks[found] = await self._store.lock_of(bucket, found)
                if locks[found] is None and found in suspected:
                    waiting.clear()

        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s), asyncio.TaskGroup() as workers:
                for _ in range(min(READS_IN_FLIGHT_MAX, len(waiting))):
                    workers.create_task(work())
        return locks

    def remember(self, place: Place, contents: LockedContents) -> float:
        """Record a refusal. Return the seconds until the place should be observed again."""
        now_s = monotonic()
        began_s = self._waits[place].began_s if place in self._waits else now_s
        self.forget(place)
        self._forget_abandoned()
        if self._lock_count + len(contents.locks) > REMEMBERED_MAX:
            return self._delay_s(contents.locks.values(), POLL_S_MAX)
        self._waits[place] = _Wait(contents, began_s, polled_s=now_s)
        self._lock_count += len(contents.locks)
        return AGAIN_S_MIN  # only an observation can answer "not yet"

    def forget(self, place: Place) -> None:
        if (wait := self._waits.pop(place, None)) is not None:
            self._lock_count -= len(wait.contents.locks)

    async def raise_if_locked(self, place: Place, identity: str) -> None:
        """Raise `NotYet` if the deletion of these contents was refused, and would be refused again."""
        wait = self._waits.get(place)
        if wait is None or wait.contents.identity != identity:
            return
        wait.polled_s = monotonic()
        self._waits.move_to_end(place)
        contents = wait.contents
        suspected = contents.locks if contents.is_readable else {}
        answers = await self.read(place.bucket, (), suspected, SHARED_WAIT_S)
        confirmed = {found: lock for found, lock in answers.items() if lock is not None}
        if len(confirmed) < len(answers):
            return
        if wait.is_told and len(confirmed) < len(contents.locks):
            return
        wait.is_told = True
        contents = replace(contents, locks={**contents.locks, **confirmed})
        delay_s = self._delay_s(contents.locks.values(), wait.polled_s - wait.began_s)
        all_have_dates = all(isfinite(each.until_s) for each in contents.locks.values())
        if all_have_dates:
            raise TimedWait(contents.describe(), again_in_s=delay_s)
        raise NotYet(contents.describe(), again_in_s=delay_s)

    def _delay_s(self, locks: Collection[Lock], waited_s: float) -> float:
        """The time until the next poll: not before any lock can end, and not after all have ended."""
        now_s = self._store.now_s()
        delay_s = min(max(waited_s, POLL_S_MIN), POLL_S_MAX)
        if all(each.is_irrevocable for each in locks):
            delay_s = max(delay_s, min(each.until_s for each in locks) - now_s)
        left_s = max(each.until_s for each in locks) - now_s
        if left_s > -POLL_S_MIN:  # a date that is long past must not cause a poll every second
            delay_s = min(delay_s, left_s)
        return min(max(delay_s, AGAIN_S_MIN), AGAIN_S_MAX)

    def _forget_abandoned(self) -> None:
        while self._waits:
            place, wait = next(iter(self._waits.items()))
            if monotonic() - wait.polled_s < ABANDONED_S:
                return
            self.forget(place)
